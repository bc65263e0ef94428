//! Tests of I43 (a snapshot is one instant) and I44 (pins keep their data), and of the limits on holds and pins.

use quorate_protocol::wire::{
    ClusterSnapshot, Failure, HoldRequest, HoldStep, PIN_LEASE, PinAction, PinAddress, PinnedRecord, SnapshotClass,
    SnapshotRequest, decode_control, encode_control,
};

use super::*;
use crate::HELD_BYTES_MAX;

fn send(cluster: &mut TestCluster, request: &SnapshotRequest) -> Result<Bytes, Failure> {
    let id = cluster.send_request(0, Kind::Snapshot, encode_control(request).into());
    match cluster.finish(id) {
        Response::Snapshot(body) => Ok(body),
        other => Err(other.unwrap_failure()),
    }
}

fn take(cluster: &mut TestCluster, class: SnapshotClass) -> Result<ClusterSnapshot, Failure> {
    send(cluster, &SnapshotRequest::Take(class)).map(|body| decode_control(&body, "snapshot").unwrap())
}

/// Returns the values of an item in one pin.
fn read(cluster: &mut TestCluster, pin: PinAddress, address: &Address) -> Result<Vec<Bytes>, FailureCode> {
    let (partition, key) = locate(cluster, address);
    let request = SnapshotRequest::Pin { pin: PinAddress { partition, ..pin }, action: PinAction::Read(vec![key]) };
    let body = send(cluster, &request).map_err(|failure| failure.code)?;
    let records: Vec<PinnedRecord> = decode_control(&body, "records").unwrap();
    let item = records[0].record.as_ref().map_or_default(|record| Siblings::decode(record).unwrap());
    Ok(item.versions().iter().map(|version| version.value.clone()).collect())
}

fn pins(cluster: &TestCluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.disk.pins.len()).collect()
}

/// Makes the first node hold for a coordinator that never releases it.
fn hold(cluster: &mut TestCluster, attempt: u64) {
    let request = HoldRequest { attempt, shard: 0, step: HoldStep::Hold(SnapshotClass::Reader) };
    cluster.send_request(0, Kind::Hold, encode_control(&request).into());
}

#[test]
fn i43_holding_shard_is_silent_until_it_gives_up() {
    let mut cluster = three_synced_nodes(Durability::Os);
    hold(&mut cluster, 1);
    let put = cluster.send_put(0, &put_request(&address("k"), 1, "v", &Bytes::new()));
    cluster.advance(Duration::from_millis(60));
    hold(&mut cluster, 2);
    assert!(cluster.network.is_empty() && !cluster.responses.contains_key(&put));
    cluster.advance(Duration::from_millis(60));
    assert_eq!(pins(&cluster), [0, 0, 0], "the second hold must not prolong the silence");
    cluster.wait_response(put).unwrap_put();
}

#[test]
fn holding_shard_defers_requests_once_its_outputs_are_large() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let value = "v".repeat(9_000);
    cluster.put(0, &put_request(&address("k"), 1, &value, &Bytes::new())).unwrap_put();
    hold(&mut cluster, 1);
    let gets: Vec<_> = (0..HELD_BYTES_MAX / value.len() + 100).map(|_| cluster.send_get(0, &address("k"), 1)).collect();
    assert!(shard(&cluster, 0).is_holding() && shard(&cluster, 0).deferred.len() > 50);
    for get in gets {
        cluster.wait_response(get).unwrap_get();
    }
}

#[test]
fn snapshot_needs_a_quorum_of_verified_holders_and_pauses_none_in_vain() {
    let mut cluster = three_synced_nodes(Durability::Os);
    cluster.crash(2);
    assert_eq!(take(&mut cluster, SnapshotClass::Admin).unwrap().absent, ["n3"]);
    cluster.drop_filter = Box::new(|packet| !matches!(packet.frame.kind(), Some(Kind::Hold | Kind::HoldReply)));
    cluster.crash(1);
    cluster.boot(1, true);
    let failure = take(&mut cluster, SnapshotClass::Admin).unwrap_err();
    assert!(failure.code == FailureCode::QuorumNotMet && failure.message.contains("n3 takes no part"), "{failure}");
    assert_eq!(shard(&cluster, 0).request_stats().hold_times.count(), 1);
}

#[test]
fn readers_get_two_pins_and_idle_pins_yield() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let first = take(&mut cluster, SnapshotClass::Reader).unwrap();
    take(&mut cluster, SnapshotClass::Reader).unwrap();
    assert!(take(&mut cluster, SnapshotClass::Reader).unwrap_err().message.contains("too many other backups"));
    take(&mut cluster, SnapshotClass::Admin).unwrap();
    take(&mut cluster, SnapshotClass::Admin).unwrap();
    take(&mut cluster, SnapshotClass::Admin).unwrap_err();
    cluster.advance(PIN_LEASE / 2);
    take(&mut cluster, SnapshotClass::Admin).unwrap();
    assert_eq!(read(&mut cluster, first.pins[0], &address("k")), Err(FailureCode::Conflict));
    assert_eq!(pins(&cluster), [4, 4, 4]);
    cluster.advance(PIN_LEASE);
    assert_eq!(pins(&cluster), [0, 0, 0]);
}

#[test]
fn readers_cannot_use_up_the_pauses_of_administrators() {
    let mut cluster = three_synced_nodes(Durability::Os);
    for attempt in 0..100 {
        hold(&mut cluster, attempt);
        cluster.advance(Duration::from_millis(110));
    }
    assert!((25..=30).contains(&shard(&cluster, 0).request_stats().hold_times.count()));
    assert_eq!(take(&mut cluster, SnapshotClass::Reader).unwrap().absent, ["n1"]);
    cluster.send_request(0, Kind::Snapshot, encode_control(&SnapshotRequest::Take(SnapshotClass::Reader)).into());
    assert!(take(&mut cluster, SnapshotClass::Admin).unwrap().absent.is_empty());
}

#[test]
fn i44_replaced_file_stays_until_its_pin_yields_to_a_filling_disk() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let chunk = table_address(CHUNKS_TABLE, "k");
    let old = "1".repeat(2_000);
    let token = cluster.put(0, &put_request(&chunk, 1, &old, &Bytes::new())).unwrap_put().token;
    let pin = take(&mut cluster, SnapshotClass::Admin).unwrap().pins[0];
    cluster.put(0, &put_request(&chunk, 2, &"2".repeat(2_000), &token)).unwrap_put();
    cluster.advance(Duration::from_secs(10));
    take(&mut cluster, SnapshotClass::Admin).unwrap();
    assert_eq!(read(&mut cluster, pin, &chunk), Ok(vec![old.into()]));
    assert_eq!(cluster.nodes[0].disk.files.files.len(), 2);

    let space = DiskSpace { free: 199, reserve: 100 };
    cluster.shard_mut(0).set_chunk_dir_level(DiskLevel::Normal, space);
    cluster.advance(Duration::from_millis(1));
    assert_eq!(read(&mut cluster, pin, &chunk), Err(FailureCode::Conflict));
    assert_eq!(cluster.nodes[0].disk.files.files.len(), 1);
    assert_eq!(take(&mut cluster, SnapshotClass::Admin).unwrap().absent, ["n1"]);
}

#[test]
fn i44_moved_partition_stays_for_ten_minutes() {
    let mut cluster = three_owners_of(4);
    cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    let pin = take(&mut cluster, SnapshotClass::Admin).unwrap().pins[2];
    change_layout(&mut cluster, &[0, 1, 3]);
    let mut seconds = 0;
    while read(&mut cluster, pin, &address("k")) == Ok(vec!["v".into()]) {
        assert!(seconds < 700, "the pin never loses the partition");
        if seconds == 500 {
            assert!(
                shard(&cluster, 2)
                    .moves()
                    .iter()
                    .any(|status| status.is_pinned && status.partition == PartitionId::new(0))
            );
        }
        cluster.step(Duration::from_secs(1));
        seconds += 1;
    }
    assert!(seconds >= 600, "{seconds}");
    assert_eq!(read(&mut cluster, pin, &address("k")), Err(FailureCode::Conflict));
    finish_rebalance(&mut cluster);
}

/// Writes 5 MB, which keep the link of `run_slow_link` busy for about a minute.
fn fill(cluster: &mut TestCluster) {
    let value = "v".repeat(9_000);
    for id in 1..600 {
        let mut request = put_request(&address(&format!("k{id}")), id, &value, &Bytes::new());
        request.consistency = Consistency::sloppy(0);
        cluster.put(0, &request).unwrap_put();
    }
}

/// Runs the cluster while all frames share one link of 100 kB/s, and returns the number of bytes delivered.
fn run_slow_link(cluster: &mut TestCluster, seconds: usize) -> usize {
    let mut delivered = 0;
    let mut credit = 0;
    for _ in 0..seconds * 50 {
        cluster.advance(Duration::from_millis(20));
        credit = if cluster.network.is_empty() { 0 } else { credit + 2_000 };
        while let Some(packet) = cluster.network.pop_front_if(|packet| packet.frame.body.len() <= credit) {
            credit -= packet.frame.body.len();
            delivered += packet.frame.body.len();
            cluster.deliver(packet);
        }
    }
    delivered
}

/// Retries a snapshot as a backup does, while background work saturates the link both before and afterward.
fn assert_snapshot_on_saturated_link(cluster: &mut TestCluster) {
    let attempt = |cluster: &mut TestCluster| {
        let request = SnapshotRequest::Take(SnapshotClass::Admin);
        let id = cluster.send_request(0, Kind::Snapshot, encode_control(&request).into());
        run_slow_link(cluster, 5);
        matches!(cluster.responses.remove(&id), Some(Response::Snapshot(_)))
    };
    run_slow_link(cluster, 6);
    assert!(!attempt(cluster), "the link is not saturated");
    assert!((0..5).any(|_| attempt(cluster)), "no attempt has succeeded");
    assert!(run_slow_link(cluster, 30) > 1_000_000, "the work had finished, or has not resumed");
}

/// Regression test: every attempt timed out for as long as the move lasted.
#[test]
fn snapshot_is_taken_while_a_move_saturates_the_link() {
    let mut cluster = three_owners_of(4);
    fill(&mut cluster);
    cluster.crash(2);
    change_layout(&mut cluster, &[0, 1, 3]);
    assert_snapshot_on_saturated_link(&mut cluster);
    assert!(!shard(&cluster, 3).moves().is_empty());
    finish_rebalance(&mut cluster);
}

/// The node that returns is repaired by exchanges, by key hints, and by the hints of a fallback.
#[test]
fn snapshot_is_taken_while_repairs_saturate_the_link() {
    for (nodes, hint_bytes_max) in [(3, 0), (3, 1 << 30), (4, 1 << 30)] {
        let mut cluster = three_owners_of(nodes);
        cluster.hint_bytes_max = hint_bytes_max;
        for at in 0..usize::from(nodes) {
            cluster.restart(at);
        }
        cluster.crash(2);
        fill(&mut cluster);
        cluster.boot(2, false);
        assert_snapshot_on_saturated_link(&mut cluster);
        let delivered: u64 = (0..usize::from(nodes)).map(|at| shard(&cluster, at).counters().hints_delivered).sum();
        assert_eq!(delivered > 0, nodes == 4);
    }
}

#[test]
fn attempt_that_fails_at_once_suspends_nothing() {
    let mut cluster = three_synced_nodes(Durability::Os);
    cluster.crash(1);
    cluster.crash(2);
    take(&mut cluster, SnapshotClass::Admin).unwrap_err();
    assert!(!shard(&cluster, 0).env.throttle.is_suspended(cluster.now.instant));
}

/// Regression test: a backup read around an unreadable copy, which then stayed so until the next scrub.
#[test]
fn unreadable_copy_in_a_pin_gets_the_live_one_repaired() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let chunk = table_address(CHUNKS_TABLE, "k");
    cluster.put(0, &put_request(&chunk, 1, &"1".repeat(2_000), &Bytes::new())).unwrap_put();
    let (partition, key) = locate(&cluster, &chunk);
    let pin = PinAddress { partition, ..take(&mut cluster, SnapshotClass::Admin).unwrap().pins[0] };
    cluster.nodes[0].disk.files.files.clear();
    let files_later = |cluster: &mut TestCluster| {
        cluster.run_steps(3, Duration::from_secs(1));
        cluster.nodes[0].disk.files.files.len()
    };
    assert_eq!(files_later(&mut cluster), 0);
    send(&mut cluster, &SnapshotRequest::Pin { pin, action: PinAction::Read(vec![key]) }).unwrap();
    assert_eq!(files_later(&mut cluster), 1);
}
