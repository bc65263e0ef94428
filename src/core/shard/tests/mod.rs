//! Tests of the invariants in `src/docs/internals/invariants.md`, on clusters of shards that run in one thread.
//!
//! This file has the helpers that several topics share. `cluster` and `disk` have the test cluster itself.

mod anti_entropy;
mod background_queue;
mod backups;
mod chunk_files;
pub(crate) mod cluster;
mod congestion;
mod dead_owners;
mod disk;
mod duplicate_dots;
mod expiry_clock;
mod feed;
mod headers;
mod hinted_handoff;
mod hot_keys;
mod inspect;
mod invariants;
mod key_hints;
mod known_bugs;
mod late_attempts;
mod late_messages;
mod liveness;
mod long_links;
mod merkle;
mod node_join;
mod node_removal;
mod offers;
mod orphan_hints;
mod overload;
mod overwrite;
mod preserved_time;
mod purge;
mod range;
mod rebalance;
mod recheck;
mod registers;
mod repair;
mod replica;
mod retries;
mod scan;
mod scrub;
mod slow_peers;
mod snapshots;
mod stats;
mod strict_tables;
mod timelines;
mod touch;
mod transfer;
mod ttl;
mod unchecked_copies;
mod updates;
mod vector_pruning;
mod witness;
mod write_queue;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::epoch::Verification;
use quorate_protocol::latency::LinkStats;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::register::{Change, Condition, Outcome, Revision};
use quorate_protocol::replica::{ItemKey, KeyKind};
use quorate_protocol::ring::{
    ClusterMetadata, KeyHash, Layout, LayoutNode, MemberRegistry, PreferenceList, Removal, RemovedBy, ReplicaConfig,
    partition_of,
};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{
    Address, CHUNKS_TABLE, Consistency, Durability, Expiry, Hlc, NodeId, PartitionId, TableName, WallTime, WriteId,
};
use quorate_protocol::version::{Dot, Siblings, checksum};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Body, FailureCode, Frame, GetRequest, Header, Kind, LogStart, LoggedState, MergeRequest, PutReply, PutRequest,
    RangeRequest, ScanRequest, UpdateRequest, WriteMode,
};

use self::cluster::{
    HINT_BYTES_MAX, Packet, Response, TestCluster, TestDisk, address, put_request, table_address, values,
};
use crate::{Counters, DiskLevel, DiskSpace, InjectedBug, Shard, Source, SourceId};

// Clusters.

fn three_nodes() -> TestCluster {
    TestCluster::new(3, 3, Durability::Os)
}

/// Returns a cluster of three nodes that each own every partition and have equal Merkle trees. They store no key hints,
/// so only anti-entropy repairs a missed write.
fn three_synced_nodes(durability: Durability) -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, durability);
    cluster.nodes.iter_mut().for_each(|node| node.disk.rejects_key_hints = true);
    run_exchanges(&mut cluster);
    cluster
}

/// Returns a cluster of `nodes` nodes in which the first three own every partition.
fn three_owners_of(nodes: u16) -> TestCluster {
    let mut cluster = TestCluster::new(nodes, 3, Durability::Os);
    rebalance_to(&mut cluster, &[0, 1, 2]);
    cluster
}

/// A five-node test cluster with N = 3, an item address, and the owners and fallbacks of that item.
struct KeyFixture {
    cluster: TestCluster,
    k: Address,
    owners: Vec<usize>,
    fallbacks: Vec<usize>,
}

fn five_nodes() -> KeyFixture {
    let cluster = TestCluster::new(5, 3, Durability::Os);
    let k = address("k");
    let layout = &cluster.views[0].layout;
    let partition = partition_of(KeyHash::of(&k, 3), layout.partition_bits());
    let list = PreferenceList::of(layout, partition);
    let at = |node: &NodeId| layout.nodes().iter().position(|id| id == node).unwrap();
    let owners = list.primaries.iter().map(at).collect();
    let fallbacks = list.fallbacks.iter().map(at).collect();
    KeyFixture { cluster, k, owners, fallbacks }
}

// Requests.

/// Sets the number of copies that a put waits for.
trait WithConsistency {
    fn strict(self, copies: u8) -> Self;
    fn sloppy(self, copies: u8) -> Self;
}

impl WithConsistency for PutRequest {
    fn strict(self, copies: u8) -> Self {
        Self { consistency: Consistency::strict(copies), ..self }
    }

    fn sloppy(self, copies: u8) -> Self {
        Self { consistency: Consistency::sloppy(copies), ..self }
    }
}

fn sloppy_put(address: &Address, id: u128, value: &str, token: &Bytes) -> PutRequest {
    put_request(address, id, value, token).sloppy(0)
}

fn overwrite_request(address: &Address, id: u128, value: &str) -> PutRequest {
    PutRequest { mode: WriteMode::Replace, ..put_request(address, id, value, &Bytes::new()) }
}

/// Returns an overwrite with a generated write ID, whose first attempt leaves no receipt.
fn generated_overwrite(cluster: &TestCluster, address: &Address, value: &str) -> PutRequest {
    overwrite_request(address, WriteId::generate(cluster.now.wall_time, 1).as_u128(), value)
}

fn delete_request(address: &Address, id: u128, token: &Bytes) -> PutRequest {
    let checksum = checksum(address, WriteId::new(id), true, &[]);
    PutRequest { mode: WriteMode::Delete, checksum, ..put_request(address, id, "", token) }
}

/// Returns a delete without a context, which replaces the versions that its pre-read finds.
fn blind_delete_request(address: &Address, id: u128) -> PutRequest {
    PutRequest { mode: WriteMode::DeleteCurrent, ..delete_request(address, id, &Bytes::new()) }
}

fn put(cluster: &mut TestCluster, at: usize, address: &Address, id: u128, value: &str) -> Dot {
    cluster.put(at, &put_request(address, id, value, &Bytes::new())).unwrap_put().dot
}

/// Reads an item and deletes it with the context of that read.
fn delete(cluster: &mut TestCluster, at: usize, address: &Address, id: u128) -> PutReply {
    let token = cluster.get(at, address, 2).unwrap_get().token;
    cluster.put(at, &delete_request(address, id, &token)).unwrap_put()
}

fn sloppy_get(cluster: &mut TestCluster, at: usize, address: &Address) -> Response {
    let get = GetRequest { address: address.clone(), consistency: Consistency::sloppy(2) };
    let id = cluster.send_request(at, Kind::Get, get.to_body().into());
    cluster.finish(id)
}

// Time, faults and frames.

/// Runs the cluster for 40 s of virtual time, which is enough for several rounds of anti-entropy.
fn run_exchanges(cluster: &mut TestCluster) {
    cluster.run_steps(160, Duration::from_millis(250));
}

/// Runs the cluster for 20 s of virtual time, which is enough to deliver pending hints.
fn run_handoff(cluster: &mut TestCluster) {
    cluster.run_steps(40, Duration::from_millis(500));
}

/// Shifts the wall clocks of all nodes by `minutes`.
fn shift_clocks(cluster: &mut TestCluster, minutes: i64) {
    let millis = i64::try_from(cluster.now.wall_time.as_millis()).unwrap() + minutes * 60_000;
    cluster.now.wall_time = WallTime::from_millis(u64::try_from(millis).unwrap());
}

/// Like [`shift_clocks`], but the nodes then sample each other, so that they do not correct the jump.
fn shift_sampled_clocks(cluster: &mut TestCluster, minutes: i64) {
    shift_clocks(cluster, minutes);
    for at in 0..cluster.nodes.len() {
        if cluster.nodes[at].shard.is_some() {
            cluster.sample_clocks(at);
        }
    }
}

/// Drops all frames from and to a node, but not its purge gossip.
fn isolate(cluster: &mut TestCluster, node: usize) {
    cluster.drop_filter = Box::new(move |packet| packet.to == node || packet.from == node);
}

/// Drops all further merge requests and offers to `node`.
fn drop_merges_to(cluster: &mut TestCluster, node: usize) {
    cluster.drop_filter = Box::new(move |packet: &Packet| {
        packet.to == node && matches!(packet.frame.kind(), Some(Kind::Merge | Kind::Offer))
    });
}

fn heal_network(cluster: &mut TestCluster) {
    cluster.drop_filter = Box::new(|_| false);
}

/// Returns a copy of the first queued frame of `kind` that is addressed to node `to`.
fn find_packet(cluster: &TestCluster, kind: Kind, to: usize) -> Packet {
    let fits = |packet: &&Packet| packet.to == to && packet.frame.kind() == Some(kind);
    cluster.network.iter().find(fits).expect("a matching frame must be in transit").clone()
}

/// Runs the cluster until a frame of `kind` is queued for node `to`, and returns a copy of that frame.
fn run_until_packet(cluster: &mut TestCluster, kind: Kind, to: usize) -> Packet {
    for _ in 0..2_000 {
        let is_in_flight = |packet: &Packet| packet.to == to && packet.frame.kind() == Some(kind);
        if cluster.network.iter().any(is_in_flight) {
            return find_packet(cluster, kind, to);
        }
        match cluster.network.pop_front() {
            Some(packet) => cluster.deliver(packet),
            None => cluster.advance(Duration::from_millis(50)),
        }
    }
    panic!("no {kind:?} was sent to node {to}");
}

/// Truncates a node's stored item record to half its length and returns the truncated bytes.
fn corrupt_record(cluster: &mut TestCluster, at: usize, address: &Address) -> Bytes {
    let location = locate(cluster, address);
    let record = cluster.nodes[at].disk.items.get_mut(&location).unwrap();
    *record = record.slice(..record.len() / 2);
    record.clone()
}

/// Accepts the losses that the running nodes report, and lets them finish their repairs.
fn accept_losses(cluster: &mut TestCluster) {
    cluster.nodes.iter_mut().filter_map(|node| node.shard.as_mut()).for_each(Shard::accept_majority_loss);
    run_exchanges(cluster);
}

// Layouts.

/// Applies a new layout on every member that assigns all partitions to `nodes`.
fn change_layout(cluster: &mut TestCluster, nodes: &[u16]) {
    let layout_node = |at: &u16| LayoutNode { node: NodeId::new(u128::from(*at) + 1), zone: String::new(), weight: 1 };
    let newest = cluster.views.iter().map(|view| &view.layout).max_by_key(|layout| layout.id()).unwrap();
    let layout = newest.next(nodes.iter().map(layout_node).collect(), Vec::new(), "ann").unwrap();
    (0..cluster.nodes.len()).for_each(|at| apply_layout(cluster, at, &layout));
}

fn apply_layout(cluster: &mut TestCluster, at: usize, layout: &Layout) {
    let view = Arc::new((*cluster.views[at]).clone().with_new_layout(layout.clone()));
    cluster.views[at] = view.clone();
    let now = cluster.now;
    let node = &mut cluster.nodes[at];
    if let Some(shard) = &mut node.shard {
        shard.set_view(now, view, &mut node.disk);
        cluster.run_turn(at);
    }
}

/// Runs the cluster until no running node has a move in progress. Panics after 300 s of virtual time.
fn finish_rebalance(cluster: &mut TestCluster) {
    for _ in 0..1_200 {
        cluster.step(Duration::from_millis(250));
        if cluster.nodes.iter().filter_map(|node| node.shard.as_ref()).all(|shard| shard.moves().is_empty()) {
            return;
        }
    }
    let moves: Vec<_> = cluster.nodes.iter().filter_map(|node| Some(node.shard.as_ref()?.moves())).collect();
    panic!("the rebalance did not finish: {moves:#?}");
}

/// Assigns all partitions to `nodes`, and runs the cluster until they have moved.
fn rebalance_to(cluster: &mut TestCluster, nodes: &[u16]) {
    change_layout(cluster, nodes);
    finish_rebalance(cluster);
}

/// Returns a filter for the exchanges under any later replica configuration. It lets learners warm up, and then keeps
/// the next move in its joint phase.
fn joint_phase_exchanges(cluster: &TestCluster) -> Box<dyn Fn(&Packet) -> bool> {
    let current: Vec<_> = (0..8).map(|at| shard(cluster, 0).replica_config(PartitionId::new(at)).id()).collect();
    Box::new(move |Packet { frame, .. }| {
        frame.kind() == Some(Kind::Compare) && !current.iter().any(|id| frame.header.has_layout(*id))
    })
}

fn mark_removed(cluster: &mut TestCluster, nodes: &[u16], removal: &Removal) {
    let newest = cluster.views.iter().max_by_key(|view| view.layout.id()).unwrap().clone();
    let removal = |at: &u16| (NodeId::new(u128::from(*at) + 1), removal.clone());
    let without = |registry: MemberRegistry, at| {
        let (node, removal) = removal(at);
        registry.with_removal(node, removal)
    };
    let registry = nodes.iter().fold(newest.registry.clone(), without);
    let metadata = ClusterMetadata::new(registry, newest.layout.clone()).unwrap();
    for at in 0..cluster.nodes.len() {
        cluster.views[at] = Arc::new(cluster.views[at].with_metadata(&metadata));
        let now = cluster.now;
        let view = cluster.views[at].clone();
        let node = &mut cluster.nodes[at];
        if let Some(shard) = &mut node.shard {
            shard.set_view(now, view, &mut node.disk);
            cluster.run_turn(at);
        }
    }
}

// State and assertions.

fn shard(cluster: &TestCluster, at: usize) -> &Shard {
    cluster.nodes[at].shard.as_ref().unwrap()
}

fn counters(cluster: &TestCluster, at: usize) -> &Counters {
    shard(cluster, at).counters()
}

fn locate(cluster: &TestCluster, address: &Address) -> (PartitionId, Bytes) {
    let hash = KeyHash::of(address, 3);
    let partition = partition_of(hash, cluster.views[0].layout.partition_bits());
    (partition, ItemKey::new(address, hash).as_bytes().clone())
}

fn owners(cluster: &TestCluster, at: usize, partition: PartitionId) -> Vec<u128> {
    let config: &ReplicaConfig = shard(cluster, at).replica_config(partition);
    let mut owners: Vec<u128> = config.owners().iter().map(|node| node.as_u128() - 1).collect();
    owners.sort_unstable();
    owners
}

/// Returns the owners of an item, in preference order.
fn ranked_owners(cluster: &TestCluster, address: &Address) -> Vec<usize> {
    let partition = locate(cluster, address).0;
    cluster.owners(partition).into_iter().map(usize::from).collect()
}

fn hint_count(cluster: &TestCluster) -> usize {
    cluster.nodes.iter().map(|node| node.disk.hints().len()).sum()
}

/// Asserts what a strict read returns through each running node.
#[track_caller]
fn assert_values(cluster: &mut TestCluster, address: &Address, expected: &[&str]) {
    for at in 0..cluster.nodes.len() {
        if cluster.nodes[at].shard.is_some() {
            assert_eq!(values(&cluster.get(at, address, 2).unwrap_get()), expected, "at n{}", at + 1);
        }
    }
}

/// Asserts what a strict read of `r` replicas returns through each node.
#[track_caller]
fn assert_all_read(cluster: &mut TestCluster, address: &Address, r: u8, expected: &[&str]) {
    for at in 0..cluster.nodes.len() {
        assert_eq!(values(&cluster.get(at, address, r).unwrap_get()), expected, "at n{}", at + 1);
    }
}

fn assert_converged(cluster: &TestCluster, addresses: &[Address]) {
    for address in addresses {
        let items: Vec<_> = (0..3).map(|at| cluster.stored_item(at, address)).collect();
        assert!(items.windows(2).all(|pair| pair[0] == pair[1]), "{address:?} differs: {items:#?}");
        let partition = locate(cluster, address).0;
        let trees: Vec<_> = (0..3).map(|at| shard(cluster, at).tree(partition).unwrap()).collect();
        assert!(trees.windows(2).all(|pair| pair[0] == pair[1]), "the trees of {partition} differ");
    }
}

/// Asserts that no disk has an item, a hint or an index row.
#[track_caller]
fn assert_nothing_stored(cluster: &TestCluster) {
    let kinds = [KeyKind::Item, KeyKind::Hint, KeyKind::ExpiryIndex, KeyKind::PurgeIndex].map(|kind| kind as u8);
    for node in &cluster.nodes {
        assert_eq!(node.disk.items.keys().find(|(_, key)| kinds.contains(&key[0])), None);
    }
}
