//! Tests of overload, expired deadlines and low disk space: which requests are rejected, which still succeed, and how a
//! node recovers.

use quorate_protocol::types::Instant;
use quorate_protocol::wire::PageRequest;

use super::*;
use crate::requests::{InFlightRequests, OPERATIONS_MAX};

/// Sends a client request with a time budget of `budget` milliseconds, as if it had already been queued for `waited`.
fn send_queued_request(
    cluster: &mut TestCluster,
    at: usize,
    (kind, body): (Kind, Bytes),
    budget: u32,
    waited: Duration,
) -> u64 {
    let id = (1 << 40) + cluster.responses.len() as u64;
    let nanos = cluster.now.instant.as_nanos() - u64::try_from(waited.as_nanos()).unwrap();
    let source = Source::new(SourceId::new(id), Instant::from_nanos(nanos));
    let header = Header::new(kind, id, budget, cluster.views[at].layout.id());
    let now = cluster.now;
    let node = &mut cluster.nodes[at];
    node.shard.as_mut().unwrap().handle_request(now, source, Frame::new(header, body).into(), &mut node.disk);
    cluster.run_turn(at);
    id
}

fn expired(cluster: &mut TestCluster, at: usize, kind: &str) -> u64 {
    cluster.shard_mut(at).counters().expired.get(kind).copied().unwrap_or(0)
}

pub(super) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn expired_request_fails_without_being_executed() {
    let mut cluster = three_nodes();
    cluster.advance(ms(5_000));
    let k = address("k");
    let put = put_request(&k, 1, "v", &Bytes::new()).to_body();
    let id = send_queued_request(&mut cluster, 0, (Kind::Put, put.clone()), 500, ms(500));
    let failure = cluster.responses.remove(&id).expect("the request must fail immediately").unwrap_failure();
    assert_eq!(failure.code, FailureCode::TimedOut);
    assert!(failure.message.contains("500 ms") && failure.message.contains("nothing was applied"), "{failure}");
    cluster.deliver_all();
    assert!((0..3).all(|at| cluster.stored_item(at, &k).is_empty()), "no replica may store the write");
    assert_eq!((expired(&mut cluster, 0, "put"), cluster.shard_mut(0).counters().puts), (1, 0));
    let get = GetRequest { address: k.clone(), consistency: Consistency::strict(2) };
    let id = send_queued_request(&mut cluster, 0, (Kind::Get, get.to_body()), 500, ms(700));
    assert_eq!(cluster.responses.remove(&id).unwrap().unwrap_failure().code, FailureCode::TimedOut);
    assert_eq!(expired(&mut cluster, 0, "get"), 1);
    // A request with one millisecond of its time budget left is executed.
    let id = send_queued_request(&mut cluster, 0, (Kind::Put, put), 500, ms(499));
    cluster.finish(id).unwrap_put();
}

#[test]
fn forwarded_request_carries_remaining_time_budget() {
    let mut cluster = TestCluster::new(5, 3, Durability::Os);
    cluster.advance(ms(5_000));
    let k = address("k");
    let owners = ranked_owners(&cluster, &k);
    let non_owner = (0..5).find(|at| !owners.contains(at)).unwrap();
    let put = put_request(&k, 1, "v", &Bytes::new()).to_body();
    let id = send_queued_request(&mut cluster, non_owner, (Kind::Put, put), 500, ms(400));
    let forwarded = cluster.network.front().unwrap().frame.header;
    assert_eq!(
        (forwarded.kind, forwarded.budget_ms),
        (Kind::Put.as_u8(), 100),
        "the owner must get the remaining budget"
    );
    let packet = cluster.network.pop_front().unwrap();
    cluster.advance(ms(30));
    cluster.deliver(packet);
    // Ignore anti-entropy frames, which have their own time budget.
    let merges = cluster.network.iter().map(|packet| packet.frame.header);
    let merges: Vec<u32> =
        merges.filter(|header| header.kind == Kind::Merge.as_u8()).map(|header| header.budget_ms).collect();
    assert_eq!(merges, [100, 100], "network delay is unknown and must not be subtracted");
    cluster.finish(id).unwrap_put();
}

/// Applying an expired merge would delay requests that can still meet their deadlines. Anti-entropy delivers the write
/// instead.
#[test]
fn expired_merge_is_dropped_and_repaired_by_anti_entropy() {
    let mut cluster = three_nodes();
    let k = address("k");
    let id = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
    let merges: Vec<Packet> = cluster.network.drain(..).collect();
    for merge in merges {
        if merge.to == 1 {
            cluster.deliver(merge);
        } else {
            // The merge stays in n3's queue past the coordinator's deadline.
            let node = &mut cluster.nodes[2];
            let source = Source::new(SourceId::new(0), cluster.now.instant);
            let later = crate::Now { instant: cluster.now.instant.after(ms(600)), ..cluster.now };
            node.shard.as_mut().unwrap().handle_request(later, source, merge.frame.into(), &mut node.disk);
            cluster.run_turn(2);
        }
    }
    cluster.finish(id).unwrap_put();
    assert!(cluster.stored_item(2, &k).is_empty());
    assert_eq!(expired(&mut cluster, 2, "merge"), 1);
    cluster.run_steps(160, ms(250));
    assert_eq!(cluster.stored_item(2, &k), cluster.stored_item(0, &k), "anti-entropy must deliver the write");
}

#[test]
fn replica_sends_no_record_if_disk_read_misses_deadline() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    (1..3).for_each(|at| cluster.nodes[at].disk.slow = true);
    let id = cluster.send_get(0, &k, 3);
    cluster.deliver_all();
    cluster.advance(ms(600));
    assert_eq!(cluster.wait_response(id).unwrap_failure().code, FailureCode::QuorumNotMet);
    cluster.complete_disk_reads(1);
    let reply = cluster.network.pop_front().unwrap().frame;
    assert_eq!(reply.kind(), Some(Kind::Error), "an expired read must not return the record");
    assert_eq!(expired(&mut cluster, 1, "read"), 1);
}

#[test]
fn write_is_not_applied_if_local_read_misses_deadline() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.nodes[0].disk.slow = true;
    let id = cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
    cluster.now.instant = cluster.now.instant.after(ms(600));
    cluster.complete_disk_reads(0);
    let failure = cluster.wait_response(id).unwrap_failure();
    assert!(failure.message.contains("nothing was written"), "{failure}");
    assert!((0..3).all(|at| cluster.stored_item(at, &k).is_empty()));
}

#[test]
fn shard_at_operation_limit_rejects_with_retry_after_and_recovers() {
    let mut cluster = three_nodes();
    cluster.nodes[0].disk.slow = true;
    let ids: Vec<u64> = (0..OPERATIONS_MAX)
        .map(|n| cluster.send_put(0, &put_request(&address(&n.to_string()), n as u128 + 1, "v", &Bytes::new())))
        .collect();
    let failure = cluster.put(0, &put_request(&address("k"), 1 << 80, "v", &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::Overloaded);
    assert!(failure.retry_after_ms > 0 && failure.message.contains("16384"), "{failure}");
    cluster.nodes[0].disk.slow = false;
    cluster.complete_disk_reads(0);
    cluster.deliver_all();
    assert_eq!(
        ids.into_iter()
            .filter_map(|id| cluster.responses.remove(&id))
            .map(|response| drop(response.unwrap_put()))
            .count(),
        OPERATIONS_MAX
    );
    cluster.put(0, &put_request(&address("k"), 1 << 80, "v", &Bytes::new())).unwrap_put();
    assert_eq!(cluster.shard_mut(0).bytes_in_flight(), 0, "all in-flight bytes must be released");
}

#[test]
fn in_flight_bytes_are_limited_at_admission_and_as_replies_arrive() {
    let mut cluster = three_nodes();
    let large = "x".repeat(900);
    for n in 0..3 {
        cluster.put(n, &put_request(&address("k"), n as u128 + 1, &large, &Bytes::new())).unwrap_put();
    }
    cluster.shard_mut(0).dispatcher.requests.replicator.in_flight = InFlightRequests::new(3_000);
    cluster.nodes[0].disk.slow = true;
    let puts: Vec<u64> = (0..3)
        .map(|n| cluster.send_put(0, &put_request(&address(&n.to_string()), n + 10, &large, &Bytes::new())))
        .collect();
    let failure = {
        let id = cluster.send_put(0, &put_request(&address("3"), 20, &large, &Bytes::new()));
        let id2 = cluster.send_put(0, &put_request(&address("4"), 21, &large, &Bytes::new()));
        cluster
            .responses
            .remove(&id)
            .or_else(|| cluster.responses.remove(&id2))
            .expect("a put must be rejected immediately")
            .unwrap_failure()
    };
    assert_eq!(failure.code, FailureCode::Overloaded);
    assert!(failure.message.contains("3000"), "{failure}");
    cluster.step(ms(600));
    for id in puts {
        drop(cluster.wait_response(id));
    }
    cluster.nodes[0].disk.pending_reads.clear();
    cluster.nodes[0].disk.slow = false;
    cluster.responses.clear();
    // Each read collects copies with three versions. Concurrent reads may together hold up to twice the limit.
    let reads: Vec<u64> = (0..4).map(|_| cluster.send_get(0, &address("k"), 3)).collect();
    cluster.deliver_all();
    let response: Vec<Response> = reads.into_iter().map(|id| cluster.wait_response(id)).collect();
    let rejected = response
        .iter()
        .filter(|response| matches!(response, Response::Failed(failure) if failure.code == FailureCode::Overloaded));
    assert!((1..4).contains(&rejected.count()), "some but not all reads must be rejected: {response:?}");
    assert_eq!(cluster.shard_mut(0).bytes_in_flight(), 0);
    assert_eq!(cluster.get(0, &address("k"), 3).unwrap_get().versions.len(), 3, "a single read may exceed the limit");
}

/// Sets a node's disk level, reporting 7 free bytes and a reserve of 100 bytes.
fn set_disk_level(cluster: &mut TestCluster, at: usize, disk_level: DiskLevel) {
    cluster.shard_mut(at).set_disk_level(disk_level, DiskSpace { free: 7, reserve: 100 });
}

#[test]
fn nearly_full_disk_rejects_puts_but_accepts_deletes_and_replication() {
    let mut cluster = three_nodes();
    let (k, l) = (address("k"), address("l"));
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let seen = cluster.get(0, &k, 2).unwrap_get();
    for disk_level in [DiskLevel::Reserve, DiskLevel::Emergency] {
        set_disk_level(&mut cluster, 0, disk_level);
        let failure = cluster.put(0, &put_request(&l, 2, "v", &Bytes::new())).unwrap_failure();
        assert_eq!(failure.code, FailureCode::DiskFull);
        for word in ["the disk of n1", "free bytes: 7", "disk_reserve: 100", "disk_reserve", "free up disk space"] {
            assert!(failure.message.contains(word), "{word} is missing: {failure}");
        }
    }
    cluster.put(0, &delete_request(&k, 3, &seen.token)).unwrap_put();
    assert!(cluster.get(1, &k, 2).unwrap_get().versions.is_empty(), "deletes must work at the emergency level");
    set_disk_level(&mut cluster, 0, DiskLevel::Reserve);
    cluster.put(1, &put_request(&l, 4, "v", &Bytes::new())).unwrap_put();
    cluster.deliver_all();
    assert!(!cluster.stored_item(0, &l).is_empty(), "replication must work at the reserve level");
    set_disk_level(&mut cluster, 0, DiskLevel::Normal);
    cluster.put(0, &put_request(&l, 5, "w", &Bytes::new())).unwrap_put();
}

#[test]
fn emergency_disk_level_rejects_growth_until_space_is_freed() {
    let mut cluster = three_nodes();
    let (k, l) = (address("k"), address("l"));
    cluster.put(1, &put_request(&k, 1, &"x".repeat(800), &Bytes::new())).unwrap_put();
    cluster.deliver_all();
    set_disk_level(&mut cluster, 0, DiskLevel::Emergency);
    let reply = cluster.put(1, &put_request(&l, 2, &"y".repeat(800), &Bytes::new())).unwrap_put();
    assert_eq!(reply.stored.copies.len(), 2, "the full node must not acknowledge: {:?}", reply.stored);
    assert!(cluster.stored_item(0, &l).is_empty());
    let seen = cluster.get(1, &k, 2).unwrap_get();
    let reply = cluster.put(1, &delete_request(&k, 3, &seen.token)).unwrap_put();
    cluster.deliver_all();
    assert!(
        cluster.stored_item(0, &k).versions().iter().all(|version| version.tombstone),
        "the full node must apply the delete: {reply:?}"
    );
    cluster.run_steps(100, ms(250));
    assert!(cluster.stored_item(0, &l).is_empty(), "anti-entropy must not add items to a full disk");
    set_disk_level(&mut cluster, 0, DiskLevel::Normal);
    cluster.run_steps(200, ms(250));
    assert_eq!(cluster.stored_item(0, &l), cluster.stored_item(1, &l), "anti-entropy must resume once space is free");
}

#[test]
fn nearly_full_fallback_rejects_hint_and_next_fallback_stores_it() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    set_disk_level(&mut cluster, fallbacks[0], DiskLevel::Reserve);
    cluster.crash(owners[2]);
    let put = put_request(&k, 1, "v", &Bytes::new()).sloppy(3);
    let reply = cluster.put(owners[0], &put).unwrap_put();
    assert_eq!(reply.stored.fallbacks(), 1);
    assert!(cluster.nodes[fallbacks[0]].disk.hints().is_empty());
    assert_eq!(cluster.nodes[fallbacks[1]].disk.hints().len(), 1);
}

#[test]
fn request_rejected_by_full_owner_is_forwarded_to_next_owner() {
    let mut cluster = TestCluster::new(5, 3, Durability::Os);
    let k = address("k");
    let owners = ranked_owners(&cluster, &k);
    let non_owner = (0..5).find(|at| !owners.contains(at)).unwrap();
    set_disk_level(&mut cluster, owners[0], DiskLevel::Reserve);
    cluster.put(non_owner, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert_eq!(values(&cluster.get(non_owner, &k, 2).unwrap_get()), ["v"]);
}

/// Runs the cluster for about a second, in which 100 puts at node 0 wait 200 ms for their fsync.
fn run_slow_second(cluster: &mut TestCluster) {
    let mut id = u128::from(cluster.now.instant.as_nanos());
    cluster.nodes.iter_mut().for_each(|node| node.hold_fsync = true);
    let ids: Vec<u64> = (0..100)
        .map(|_| {
            id += 1;
            cluster.send_put(0, &put_request(&address(&format!("slow {id}")), id, "v", &Bytes::new()))
        })
        .collect();
    cluster.deliver_all();
    cluster.advance(ms(200));
    cluster.nodes.iter_mut().for_each(|node| node.hold_fsync = false);
    (0..3).for_each(|at| cluster.fsync(at));
    cluster.deliver_all();
    for id in ids {
        drop(cluster.wait_response(id).unwrap_put());
    }
    cluster.run_steps(4, ms(250));
}

/// High client latency reduces the share of background work, but repairs still complete.
#[test]
fn background_work_is_throttled_under_high_latency_but_completes() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    cluster.run_steps(160, ms(250));
    assert_eq!(cluster.shard_mut(0).background_permille(), 1_000);
    // Node 2 misses sixty writes, which anti-entropy must repair.
    cluster.drop_filter = Box::new(|packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Merge));
    let missed: Vec<Address> = (0..60).map(|n| address(&format!("missed {n}"))).collect();
    for (n, address) in (0..).zip(&missed) {
        cluster.put(0, &put_request(address, (1 << 90) + n, "v", &Bytes::new())).unwrap_put();
    }
    cluster.drop_filter = Box::new(|_| false);
    for _ in 0..6 {
        run_slow_second(&mut cluster);
    }
    let share = cluster.shard_mut(0).background_permille();
    assert!(share < 200, "{share}");
    for _ in 0..30 {
        run_slow_second(&mut cluster);
    }
    let stored_items: Vec<Siblings> = missed.iter().map(|address| cluster.stored_item(2, address)).collect();
    let arrived = stored_items.iter().filter(|copy| !copy.is_empty()).count();
    assert_eq!(arrived, missed.len(), "repair must continue while throttled");
    cluster.run_steps(80, ms(250));
    assert_eq!(cluster.shard_mut(0).background_permille(), 1_000, "the throttle must recover");
}

/// Regression test: only the receiver of a partition transfer was throttled, based on its own client latency, but a new
/// node has no clients.
#[test]
fn busy_owner_throttles_outgoing_transfer_pages() {
    assert_load_throttles_transfers(run_slow_second);
}

/// Regression test: the throttle saw no requests for `.cas` tables, so moves ran at full speed under a DynamoDB load.
#[test]
fn linearizable_requests_throttle_outgoing_transfer_pages() {
    assert_load_throttles_transfers(|cluster| {
        for tick in 0..400 {
            cluster.get(0, &table_address("t.cas", &tick.to_string()), 2).unwrap_get();
            cluster.advance(ms(3));
        }
    });
}

fn assert_load_throttles_transfers(run_second: impl Fn(&mut TestCluster)) {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    let large = address("large");
    cluster.put(0, &put_request(&large, 1, &"v".repeat(10_000), &Bytes::new())).unwrap_put();
    let (partition, _) = locate(&cluster, &large);
    let pages_after = |cluster: &mut TestCluster| {
        let body = PageRequest { partition, after: Bytes::new() }.to_body();
        let ids: Vec<u64> = (0..3).map(|_| cluster.send_request(0, Kind::Page, body.to_vec())).collect();
        [0, 9, 9].map(|millis| {
            cluster.step(ms(millis));
            ids.iter().filter(|id| matches!(cluster.responses.get(id), Some(Response::Other(Kind::PageReply)))).count()
        })
    };
    assert_eq!(pages_after(&mut cluster), [3, 3, 3]);
    (0..2).for_each(|_| run_second(&mut cluster));
    assert_eq!(pages_after(&mut cluster), [1, 2, 3]);
}
