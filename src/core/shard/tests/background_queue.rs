//! Tests of the pace at which a shard starts the reads of backups and exports.

use quorate_protocol::wire::{
    ClusterSnapshot, PIN_LEASE, PinAction, PinAddress, SnapshotClass, SnapshotRequest, decode_control, encode_control,
};

use super::overload::ms;
use super::*;
use crate::background_queue::{WAIT_MAX, WAITING_MAX};

/// Returns a cluster with an item whose read counts as 14 kB, which is 6.8 ms at the lowest rate.
fn cluster_with_item() -> TestCluster {
    let mut cluster = three_synced_nodes(Durability::Os);
    cluster.put(0, &put_request(&address("large"), 1, &"v".repeat(10_000), &Bytes::new())).unwrap_put();
    cluster.run_steps(3, ms(1_000));
    cluster
}

/// Makes the first node serve enough requests to count as busy.
fn serve_clients(cluster: &mut TestCluster) {
    for _ in 0..60 {
        cluster.get(0, &address("small"), 2).unwrap_get();
    }
}

fn take_pin(cluster: &mut TestCluster) -> PinAddress {
    let take = encode_control(&SnapshotRequest::Take(SnapshotClass::Admin));
    let id = cluster.send_request(0, Kind::Snapshot, take.into());
    let Response::Snapshot(body) = cluster.finish(id) else { panic!("no snapshot") };
    let snapshot: ClusterSnapshot = decode_control(&body, "snapshot").unwrap();
    let pin = snapshot.pins.into_iter().find(|pin| pin.node == cluster.views[0].me).unwrap();
    PinAddress { partition: locate(cluster, &address("large")).0, ..pin }
}

fn use_pin(cluster: &mut TestCluster, pin: PinAddress, action: PinAction) -> u64 {
    cluster.send_request(0, Kind::Snapshot, encode_control(&SnapshotRequest::Pin { pin, action }).into())
}

fn read_pin(cluster: &mut TestCluster, pin: PinAddress, count: usize) -> Vec<u64> {
    let action = PinAction::Read(vec![cluster.item_key(&address("large"))]);
    (0..count).map(|_| use_pin(cluster, pin, action.clone())).collect()
}

fn send_background_gets(cluster: &mut TestCluster, count: usize) -> Vec<u64> {
    let body = GetRequest { address: address("large"), consistency: Consistency::strict(1) }.to_body();
    (0..count).map(|_| cluster.send_with_header(0, Kind::Get, body.to_vec(), Header::as_background)).collect()
}

/// Returns the number of successful replies after each of the steps, which are in milliseconds.
fn replies_after<const N: usize>(cluster: &mut TestCluster, ids: &[u64], steps: [u64; N]) -> [usize; N] {
    steps.map(|millis| {
        cluster.step(ms(millis));
        let replies = ids.iter().filter_map(|id| cluster.responses.get(id));
        replies.filter(|reply| matches!(reply, Response::Snapshot(_) | Response::Get(_))).count()
    })
}

#[test]
fn reads_of_a_pin_are_paced_only_while_clients_are_served() {
    let mut cluster = cluster_with_item();
    let pin = take_pin(&mut cluster);
    let reads = read_pin(&mut cluster, pin, 100);
    assert_eq!(replies_after(&mut cluster, &reads, [0, 10]), [100, 100]);
    serve_clients(&mut cluster);
    let reads = read_pin(&mut cluster, pin, 10);
    let others = [use_pin(&mut cluster, pin, PinAction::Renew), cluster.send_get(0, &address("large"), 2)];
    assert_eq!(replies_after(&mut cluster, &others, [0]), [2]);
    assert_eq!(replies_after(&mut cluster, &reads, [0, 7, 7, 21]), [1, 2, 3, 6], "a late tick catches up");
    cluster.run_steps(3, ms(1_000));
    let reads = read_pin(&mut cluster, pin, 100);
    assert_eq!(replies_after(&mut cluster, &reads, [0]), [100]);
}

#[test]
fn background_gets_yield_to_clients_but_not_to_each_other() {
    let mut cluster = cluster_with_item();
    for _ in 0..3 {
        let gets = send_background_gets(&mut cluster, 100);
        assert_eq!(replies_after(&mut cluster, &gets, [0, 1_000]), [100, 100]);
    }
    serve_clients(&mut cluster);
    let gets = send_background_gets(&mut cluster, 3);
    assert_eq!(replies_after(&mut cluster, &gets, [0, 7, 7]), [1, 2, 3]);
}

#[test]
fn background_reads_start_early_rather_than_fail() {
    let mut cluster = cluster_with_item();
    serve_clients(&mut cluster);
    cluster.budget_ms = 20;
    let gets = send_background_gets(&mut cluster, WAITING_MAX + 10);
    assert_eq!(replies_after(&mut cluster, &gets, [0, 4, 1]), [10, 10, WAITING_MAX + 10]);
}

#[test]
fn waiting_read_fails_if_its_pin_has_ended() {
    let mut cluster = cluster_with_item();
    let pin = take_pin(&mut cluster);
    serve_clients(&mut cluster);
    let reads = read_pin(&mut cluster, pin, 2);
    use_pin(&mut cluster, pin, PinAction::Drop);
    assert_eq!(cluster.wait_response(reads[1]).unwrap_failure().code, FailureCode::Conflict);
}

/// A pin ends after a day, so a cluster that is always busy must not hold up a backup for that long.
#[test]
fn reads_of_a_pin_stop_yielding_within_half_of_its_life() {
    let mut cluster = cluster_with_item();
    let pin = take_pin(&mut cluster);
    let wait_after = |cluster: &TestCluster, hours: u32| {
        let shard = shard(cluster, 0);
        let now = cluster.now.instant.after(PIN_LEASE * 60 * hours);
        shard.dispatcher.pins.limit_wait(now, &shard.env, pin.token, WAIT_MAX).unwrap()
    };
    assert_eq!([0, 1, 2].map(|hours| wait_after(&cluster, hours)), [ms(1_000), ms(500), ms(250)]);
    assert!(wait_after(&cluster, 10) < ms(1));
}
