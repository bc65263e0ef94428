//! Checkers 3 (convergence) and 8 (termination): after all faults are healed, replicas converge and the cluster goes
//! idle.
//!
//! All owners must have the same record of every item, and Merkle trees that match their disks. No hint may be left, no
//! node may be unverified, and everything that was due when the faults ended must have been purged.

use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::replica::{ItemRange, KeyKind, decode_verified};
use quorate_protocol::types::{PartitionId, TableOwner, WallTime};
use quorate_protocol::version::Siblings;
use quorate_shard::Shard;

use super::history::ItemHistory;
use super::violation::Checker;
use crate::chunk_files::orphaned_file;
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::node::{SimNode, owners_of, shard_of};
use crate::options::CLOCK_SKEW_MS_MAX_WITH_TTL;
use crate::report::SimStats;
use crate::workload::models::MODEL_TABLE;

/// The time within which replicas must converge after all faults are healed. It allows for a few rounds of the longest
/// backoff and for the throttled scrub.
pub(crate) const CONVERGENCE_NS_MAX: u64 = 90_000 * MS;
/// The limit on average inter-node traffic per request and replica: the size of an item with five bulk-sized values. It
/// can be generous, because it only has to detect message loops, which exceed any limit.
const BYTES_PER_REQUEST_MAX: u64 = 400_000;
/// The maximum number of anti-entropy exchanges that one owner starts with another in an idle second. Each side starts
/// one every ten seconds.
const EXCHANGES_MAX: u64 = 1;
/// The number of frames in an anti-entropy exchange between identical replicas: a request and a reply.
const FRAMES_PER_EXCHANGE: u64 = 2;
/// The size of an anti-entropy exchange between identical replicas: frame headers, a Merkle root and an incarnation.
const BYTES_PER_EXCHANGE: u64 = 120;
/// The number of extra frames tolerated in an idle second, for earlier work that is just finishing.
const FRAMES_SLACK: u64 = 20;

/// Returns a description of the first unmet convergence condition, or `None` if the cluster has converged.
pub(crate) fn find_divergence(sim: &SimCluster) -> Option<String> {
    pending_rebalance(sim)
        .or_else(|| crate::healing::out_member(sim))
        .or_else(|| outdated_node(sim))
        .or_else(|| undelivered_hints(sim))
        .or_else(|| unverified_node(sim))
        .or_else(|| crate::bad_blocks::has_damage(sim).then(|| "a node still has unreadable records".to_owned()))
        .or_else(|| unexpired_value(sim))
        .or_else(|| unpurged_item(sim))
        .or_else(|| differing_item(sim))
        .or_else(|| differing_tree(sim))
        .or_else(|| orphaned_file(sim))
}

/// Describes unfinished rebalancing, or returns `None` if there is none.
///
/// Rebalancing is finished when all members have the same metadata, all leaving nodes have left, each partition is
/// stored on exactly its owners in the newest layout, and their replica configurations match that layout.
pub(crate) fn pending_rebalance(sim: &SimCluster) -> Option<String> {
    let layout = sim.layout();
    // A node that has not learned of a removal keeps probing the removed member and gossips about the failures.
    let mut members = sim.nodes.iter().filter(|node| !node.removed);
    if members.next().is_some_and(|first| members.any(|node| node.metadata.digests() != first.metadata.digests())) {
        return Some("not all members have received the latest cluster metadata".to_owned());
    }
    if let Some(node_idx) = sim.nodes.iter().position(|node| node.view.is_leaving() && !node.removed) {
        let shards = sim.nodes[node_idx].shards.iter().filter_map(|sim_shard| sim_shard.shard.as_ref());
        let left: Vec<_> =
            shards.map(|shard| (shard.local_partition_count(), shard.hint_usage(), shard.moves())).collect();
        return Some(format!(
            "n{} is leaving but has not drained; (partitions, hints, moves) per shard: {left:?}",
            node_idx + 1
        ));
    }
    for partition in layout.partitions() {
        let owners = owners_of(layout, partition);
        for (node, node_idx) in sim.nodes.iter().zip(0_u16..).filter(|(node, _)| !node.removed) {
            let has_partition = node.disk.has_partition(partition);
            if has_partition != owners.contains(&node_idx) {
                let description = if has_partition { "still stores" } else { "does not store" };
                return Some(format!("n{} {description} {partition}; owners (0-based): {owners:?}", node_idx + 1));
            }
            if !has_partition || sim.stats.layouts == 0 && shard_of(node, partition).is_none() {
                continue;
            }
            let Some(shard) = shard_of(node, partition) else {
                return Some(format!("n{} is down and may not have finished moving {partition}", node_idx + 1));
            };
            let replica_config = shard.replica_config(partition);
            if !replica_config.pending().is_empty()
                || !replica_config.current().owners().iter().copied().eq(layout.owners(partition))
            {
                let rebalancing = sim.nodes.iter().map(|node| {
                    let rebalancing = shard_of(node, partition).map_or_default(Shard::moves);
                    rebalancing.into_iter().find(|found| found.partition == partition)
                });
                let rebalancing: Vec<_> = rebalancing.collect();
                return Some(format!(
                    "n{} uses {replica_config:?} for {partition}, but the layout assigns it to {owners:?} \
                     (0-based); moves per node: {rebalancing:?}",
                    node_idx + 1
                ));
            }
        }
    }
    None
}

/// Describes a stored item that should already have been purged, and the members that delay it. Returns `None` if there
/// is no such item.
fn unpurged_item(sim: &SimCluster) -> Option<String> {
    sim.oracle.items.iter().find_map(|item| {
        item.owners.iter().find_map(|owner| {
            let node = &sim.nodes[usize::from(*owner)];
            let stored = Siblings::decode(node.disk.stored(item.partition, item.key.as_bytes())?).ok()?;
            stored.due_times().purge.filter(|due| *due < sim.required_horizon)?;
            let status = node.purge_status(sim.now);
            Some(format!("n{} has not purged {:?}: {status:?}", owner + 1, item.address))
        })
    })
}

/// Reports a violation if the replicas have not converged after all faults were healed (checker 3).
pub(crate) fn check_convergence(sim: &mut SimCluster) {
    let Some(description) = find_divergence(sim) else { return };
    let message =
        format!("no convergence {} s after all faults were healed: {description}", CONVERGENCE_NS_MAX / 1_000_000_000);
    sim.report_violation(Checker::Convergence, message);
}

/// Describes a node that has not finished moving a partition, for example because it is still looking for the
/// successors of the partition's removed owners.
fn outdated_node(sim: &SimCluster) -> Option<String> {
    sim.nodes.iter().zip(1..).find_map(|(node, number)| {
        let status = node.shards.iter().find_map(|state| state.shard.as_ref()?.moves().pop())?;
        Some(format!("n{number} has not finished {status:?}"))
    })
}

/// Describes a member that still stores or counts hints or key hints, or returns `None` if there is none.
fn undelivered_hints(sim: &SimCluster) -> Option<String> {
    let undelivered = |node_idx: usize| {
        let SimNode { disk, shards, .. } = &sim.nodes[node_idx];
        let counted =
            shards.iter().flat_map(|state| &state.shard).map(|shard| shard.hint_usage().0 + shard.key_hint_count());
        (disk.stored_hints().chain(disk.stored_key_hints()).count() as u64).max(counted.sum())
    };
    let node_idx = (0..sim.nodes.len()).find(|node_idx| !sim.nodes[*node_idx].removed && undelivered(*node_idx) > 0)?;
    Some(format!("n{} still has undelivered hints (count: {})", node_idx + 1, undelivered(node_idx)))
}

/// Describes an item whose record differs between its owners or is corrupt on one of them, if there is such an item.
fn differing_item(sim: &SimCluster) -> Option<String> {
    let copy = |item: &ItemHistory, owner: u16| {
        let record = sim.nodes[usize::from(owner)].disk.stored(item.partition, item.key.as_bytes());
        record.map(|record| (record.clone(), decode_verified(&item.address, record)))
    };
    let differs = |item: &&ItemHistory| {
        let copies: Vec<_> = item.owners.iter().map(|owner| copy(item, *owner)).collect();
        let equal = copies.windows(2).all(|pair| matches!(pair, [a, b] if a == b));
        let readable = copies.iter().flatten().all(|(_, copy)| copy.is_ok());
        !(equal && readable)
    };
    let item = sim.oracle.items.iter().find(differs)?;
    let describe = |owner: &u16| {
        let description = copy(item, *owner).map(|(_, copy)| match copy {
            Ok(copy) => crate::trace::format_item(&copy),
            Err(error) => error.to_string(),
        });
        format!("n{}: {}", owner + 1, description.unwrap_or_else(|| "absent".to_owned()))
    };
    let copies: Vec<String> = item.owners.iter().map(describe).collect();
    Some(format!("{:?} in {} differs between its owners: {}", item.address, item.partition, copies.join("; ")))
}

/// Describes a node that is still excluded from read quorums because it may have lost data and awaits anti-entropy
/// repair. Returns `None` if there is no such node.
fn unverified_node(sim: &SimCluster) -> Option<String> {
    let node_idx =
        sim.nodes.iter().position(|node| (node.is_unverified() || !node.has_all_votes()) && !node.removed)?;
    Some(format!("n{} is still unverified or does not vote", node_idx + 1))
}

/// Describes a replica whose digest index or Merkle tree does not match its records: I14 (digests match records).
fn differing_tree(sim: &SimCluster) -> Option<String> {
    for (node, node_idx) in sim.nodes.iter().zip(1..).filter(|(node, _)| !node.removed) {
        for partition in node.view.layout.owned_by(node.view.me) {
            if !node.disk.index_matches_records(partition) {
                return Some(format!("the digest index of {partition} on n{node_idx} does not match the stored items"));
            }
            if !tree_matches_disk(sim, node_idx - 1, partition) {
                return Some(format!("the Merkle tree of {partition} on n{node_idx} does not match the stored items"));
            }
        }
    }
    None
}

/// Checks I15 (recovered trees match the disk) on a node that has just started. Skips the partitions in which a fault
/// has changed an item without a write, which only a scrub can detect.
pub(crate) fn check_recovered_trees(sim: &mut SimCluster, node_idx: usize) {
    let node = &sim.nodes[node_idx];
    let wrong = node.view.layout.partitions().find(|partition| {
        shard_of(node, *partition).is_some_and(|shard| shard.tree(*partition).is_some())
            && !node.disk.altered_partitions.contains(partition)
            && !tree_matches_disk(sim, node_idx, *partition)
    });
    if let Some(partition) = wrong {
        let message = format!("n{} recovered a Merkle tree of {partition} that does not match its disk", node_idx + 1);
        sim.report_violation(Checker::Convergence, message);
    }
}

/// Returns whether a node has a Merkle tree of a partition, and it matches the disk.
pub(crate) fn tree_matches_disk(sim: &SimCluster, node_idx: usize, partition: PartitionId) -> bool {
    let node = &sim.nodes[node_idx];
    let mut tree = MerkleTree::new();
    let first = bytes::Bytes::from_static(&[KeyKind::Item as u8]);
    let after = bytes::Bytes::new();
    let range = ItemRange { partition, from: first, after, until: None, limit: usize::MAX, record_bytes: 0 };
    let page = node.disk.items(&range);
    tree.start_page([]);
    tree.finish_page(page.items, false, node.view.layout.partition_bits());
    shard_of(node, partition).and_then(|shard| shard.tree(partition)) == Some(&tree)
}

/// Checks that an idle, converged cluster has no requests in flight and sends little apart from periodic anti-entropy
/// (checker 8). Also checks the run's average traffic per request. `before` holds the stats from one second earlier.
pub(crate) fn check_quiet(sim: &mut SimCluster, before: &SimStats) {
    let (frames, bytes) = (sim.stats.frames - before.frames, sim.stats.bytes - before.bytes);
    let busy = sim.nodes.iter().zip(1..).find_map(|(node, node_idx)| {
        let in_flight: usize =
            node.shards.iter().filter_map(|sim_shard| sim_shard.shard.as_ref()).map(Shard::in_flight).sum();
        (in_flight > 0).then_some((node_idx, in_flight))
    });
    let n = u64::from(sim.options.n.max(sim.layout().parameters().replicas));
    let exchanges = u64::from(sim.options.partitions) * n * (n - 1) * EXCHANGES_MAX;
    // In runs with rebalancing, members may also query each other for replica configurations.
    let config_updates =
        u64::from(sim.options.partitions) * u64::from(sim.options.nodes) * u64::from(sim.options.has_rebalancing());
    let frames_max = FRAMES_SLACK + (exchanges + config_updates) * FRAMES_PER_EXCHANGE;
    let bytes_max = (FRAMES_SLACK + exchanges + config_updates) * BYTES_PER_EXCHANGE;
    let requests = sim.workload.started + sim.register_requests.started + sim.feed_requests.started;
    let requests = (requests + sim.stats.sites.requests).max(1);
    // A node that starts contacts the owners of each partition, however few requests the run has.
    let startup_bytes = sim.stats.starts * u64::from(sim.options.partitions) * n * BYTES_PER_EXCHANGE;
    let message = match busy {
        Some((node_idx, count)) => {
            format!("n{node_idx} still has requests in flight long after the load ended (count: {count})")
        }
        None if frames > frames_max || bytes > bytes_max => {
            format!(
                "an idle cluster sent {frames} frames ({bytes} bytes) in one second; anti-entropy between \
                 identical replicas needs at most {frames_max} frames ({bytes_max} bytes)"
            )
        }
        None if sim.stats.bytes.saturating_sub(startup_bytes) / requests > BYTES_PER_REQUEST_MAX * n => {
            format!("excessive traffic: nodes sent each other {} bytes for {requests} requests", sim.stats.bytes)
        }
        None => return,
    };
    sim.report_violation(Checker::Termination, message);
}

/// Returns whether a record or a value of the DynamoDB API was to be deleted soon after the faults. Unlike other
/// values, they have long TTLs, and those of DynamoDB exist under any clock skew. An expired value is kept for as long
/// as the tolerated skew.
fn is_due(sim: &SimCluster, end: WallTime) -> bool {
    sim.options.nemesis.clock_skew_ms_max <= CLOCK_SKEW_MS_MAX_WITH_TTL
        && end.as_millis() < sim.required_horizon.wall_time().as_millis() + 15_000
}

/// Returns the number of stored copies that have a value with a TTL.
pub(crate) fn expiring_copies(sim: &SimCluster) -> usize {
    let copies = sim.oracle.items.iter().flat_map(|item| item.owners.iter().map(move |owner| (item, *owner)));
    let expiries = copies.filter_map(|(item, owner)| {
        let record = sim.nodes[usize::from(owner)].disk.stored(item.partition, item.key.as_bytes())?;
        decode_verified(&item.address, record).ok()?.due_times().expiry
    });
    expiries.count()
}

/// Describes a value with a TTL that an owner has not yet turned into a tombstone, if there is one.
fn unexpired_value(sim: &SimCluster) -> Option<String> {
    sim.oracle.items.iter().find_map(|item| {
        item.owners.iter().find_map(|owner| {
            let node = &sim.nodes[usize::from(*owner)];
            let record = node.disk.stored(item.partition, item.key.as_bytes())?;
            let end = decode_verified(&item.address, record).ok()?.due_times().expiry?;
            let table = item.address.table();
            let has_long_ttls =
                TableOwner::of(table.as_bytes()) == TableOwner::DynamoDb || table.as_str() == MODEL_TABLE;
            if has_long_ttls && !is_due(sim, end) {
                return None;
            }
            let remaining_ms = i128::from(end.as_millis()) - i128::from(sim.wall_clock());
            Some(format!("{:?} still has a value on n{} that expires in {remaining_ms} ms", item.address, owner + 1))
        })
    })
}
