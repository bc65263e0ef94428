//! Tests of the slow-request log: the timing breakdown of its entries and its rate limit.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Consistency, Durability, WriteId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Kind, PutRequest};

use super::cluster::{Packet, TestCluster, address, put_request, table_address};
use crate::{PeerTiming, SlowRequest, Verb};

const THRESHOLD: Duration = Duration::from_millis(10);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn three_nodes(durability: Durability) -> TestCluster {
    let mut cluster = TestCluster::new(3, 3, durability);
    cluster.nodes[0].shard.as_mut().unwrap().set_slow_threshold(Some(THRESHOLD));
    cluster
}

fn take_entries(cluster: &mut TestCluster) -> Vec<SlowRequest> {
    cluster.nodes[0].shard.as_mut().unwrap().take_slow_requests()
}

/// Drains node 0's slow-request log and returns its only entry.
fn take_single_entry(cluster: &mut TestCluster) -> SlowRequest {
    let mut found = take_entries(cluster);
    assert_eq!(found.len(), 1, "{found:?}");
    found.remove(0)
}

fn peer_timing(at: u16, sent: Option<u64>, replied: Option<u64>) -> PeerTiming {
    PeerTiming { peer: PeerIndex::new(at), sent: sent.map(ms), replied: replied.map(ms) }
}

/// Returns the peer timings of a slow-request entry, sorted by peer index.
fn sorted_peers(entry: &SlowRequest) -> Vec<PeerTiming> {
    let mut peers = entry.peers.clone();
    peers.sort_by_key(|peer| peer.peer);
    peers
}

#[test]
fn slow_put_logs_local_read_fsync_and_replica_times() {
    let mut cluster = three_nodes(Durability::Sync);
    cluster.nodes[0].hold_fsync = true;
    cluster.nodes[0].disk.slow = true;
    let k = table_address("carts", "k");
    let id = cluster
        .send_put(0, &PutRequest { consistency: Consistency::strict(3), ..put_request(&k, 7, "v", &Bytes::new()) });
    cluster.advance(ms(4));
    cluster.complete_disk_reads(0);
    cluster.advance(ms(8));
    for (kind, to) in [(Kind::Merge, 1), (Kind::MergeReply, 0)] {
        let is_match = |packet: &Packet| packet.frame.kind() == Some(kind) && packet.to == to;
        let at = cluster.network.iter().position(is_match).unwrap();
        let packet = cluster.network.remove(at).unwrap();
        cluster.deliver(packet);
    }
    cluster.advance(ms(3));
    cluster.deliver_all();
    cluster.advance(ms(5));
    cluster.fsync(0);
    cluster.responses.remove(&id).expect("all three replicas have acknowledged").unwrap_put();
    let hash = KeyHash::of(&k, cluster.views[0].layout.parameters().hash_seed);
    let found = take_single_entry(&mut cluster);
    assert_eq!((found.verb, found.table.as_str(), found.hash), (Verb::Put, "carts", hash));
    assert_eq!((found.correlation, found.write_id, found.failure), (id, Some(WriteId::new(7)), None));
    assert_eq!((found.elapsed, found.queued, found.local_read), (ms(20), ms(0), Some(ms(4))));
    assert_eq!(found.local_write, Some(ms(16)), "from the write at 4 ms to the fsync at 20 ms");
    assert_eq!(sorted_peers(&found), [peer_timing(1, Some(4), Some(12)), peer_timing(2, Some(4), Some(15))]);
    assert_eq!(found.suppressed, 0);
}

#[test]
fn slow_get_logs_replica_that_did_not_reply() {
    let mut cluster = three_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert_eq!(take_entries(&mut cluster), [], "a fast request must not be logged");
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    let id = cluster.send_get(0, &k, 3);
    cluster.deliver_all();
    cluster.wait_response(id).unwrap_failure();
    let found = take_single_entry(&mut cluster);
    assert_eq!((found.verb, found.failure), (Verb::Get, Some(FailureCode::QuorumNotMet)));
    assert_eq!((found.local_read, found.local_write), (Some(ms(0)), None));
    assert_eq!(sorted_peers(&found), [peer_timing(1, Some(0), Some(0)), peer_timing(2, Some(0), None)]);
    assert!(found.elapsed >= ms(500));
}

#[test]
fn owner_that_is_down_is_logged_as_not_queried() {
    let mut cluster = three_nodes(Durability::Os);
    cluster.crash(2);
    cluster.nodes[0].disk.slow = true;
    let id = cluster.send_put(0, &put_request(&address("k"), 1, "v", &Bytes::new()));
    cluster.advance(ms(30));
    cluster.complete_disk_reads(0);
    cluster.deliver_all();
    cluster.wait_response(id).unwrap_put();
    let found = take_single_entry(&mut cluster);
    assert_eq!((found.elapsed, found.local_read), (ms(30), Some(ms(30))));
    assert_eq!(sorted_peers(&found), [peer_timing(1, Some(30), Some(30)), peer_timing(2, None, None)]);
}

#[test]
fn forwarded_request_logs_peer_and_expired_request_logs_queue_time() {
    let mut cluster = TestCluster::new(4, 3, Durability::Os);
    let layout = cluster.views[0].layout.clone();
    let is_foreign = |key: &String| {
        let hash = KeyHash::of(&address(key), layout.parameters().hash_seed);
        let partition = quorate_protocol::ring::partition_of(hash, layout.partition_bits());
        !layout.is_owner(partition, cluster.views[0].me)
    };
    let foreign = (0..1_000).map(|at| format!("k{at}")).find(is_foreign).unwrap();
    cluster.nodes[0].shard.as_mut().unwrap().set_slow_threshold(Some(THRESHOLD));
    let id = cluster.send_get(0, &address(&foreign), 2);
    cluster.advance(ms(20));
    cluster.deliver_all();
    cluster.wait_response(id).unwrap_get();
    let found = take_single_entry(&mut cluster);
    assert_eq!((found.correlation, found.elapsed, found.failure), (id, ms(20), None));
    assert!(
        matches!(found.peers.as_slice(), [PeerTiming { sent: Some(sent), replied: Some(replied), .. }]
        if (*sent, *replied) == (ms(0), ms(20))),
        "{found:?}"
    );

    let arrived = cluster.now.instant;
    cluster.advance(ms(600));
    let late = cluster.send_late_get(0, arrived, &address(&foreign));
    assert_eq!(cluster.wait_response(late).unwrap_failure().code, FailureCode::TimedOut);
    let found = take_single_entry(&mut cluster);
    assert_eq!((found.elapsed, found.queued, found.failure), (ms(600), ms(600), Some(FailureCode::TimedOut)));
    assert_eq!((found.peers.len(), found.local_read), (0, None));
}

#[test]
fn slow_log_is_rate_limited_and_counts_suppressed_entries() {
    let mut cluster = three_nodes(Durability::Os);
    cluster.nodes[0].disk.slow = true;
    let slow = |cluster: &mut TestCluster, count: usize| {
        let ids: Vec<_> = (0..count).map(|at| cluster.send_get(0, &address(&format!("k{at}")), 2)).collect();
        cluster.advance(ms(50));
        cluster.complete_disk_reads(0);
        cluster.deliver_all();
        for id in ids {
            cluster.wait_response(id);
        }
        take_entries(cluster)
    };
    let first = slow(&mut cluster, 30);
    assert_eq!((first.len(), first[9].suppressed), (10, 0), "the burst is ten entries");
    cluster.advance(ms(2_500));
    let next = slow(&mut cluster, 5);
    assert_eq!(next.iter().map(|entry| entry.suppressed).collect::<Vec<_>>(), [20, 0], "the rate is one per second");
    cluster.advance(Duration::from_secs(60));
    let later = slow(&mut cluster, 20);
    assert_eq!((later.len(), later[0].suppressed), (10, 3), "idle time must not increase the burst");
    cluster.nodes[0].shard.as_mut().unwrap().set_slow_threshold(None);
    cluster.advance(Duration::from_secs(60));
    assert_eq!(slow(&mut cluster, 3), []);
}
