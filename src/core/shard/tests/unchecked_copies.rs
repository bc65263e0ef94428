//! Tests of the reads that follow an unclean start, which may hide a short rollback.

use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::wire::CompareRequest;

use super::*;

/// Returns a cluster in which only node 0 has a write, because node 2 has missed it and node 1 was rolled back.
fn rolled_back() -> TestCluster {
    let mut cluster = three_synced_nodes(Durability::Os);
    let backup = cluster.nodes[1].disk.clone();
    isolate(&mut cluster, 2);
    put(&mut cluster, 0, &address("k"), 1, "v");
    cluster.crash(1);
    cluster.nodes[1].disk = backup;
    // Node 0 reports that it has no votes, but no exchange gets as far as the items.
    cluster.drop_filter = Box::new(is_diff);
    start_unclean(&mut cluster, 1);
    assert_eq!(shard(&cluster, 1).partitions_without_vote(), 0);
    cluster
}

fn is_diff(packet: &Packet) -> bool {
    packet.frame.kind() == Some(Kind::Diff)
}

fn start_unclean(cluster: &mut TestCluster, at: usize) {
    cluster.crash(at);
    cluster.unclean_start = true;
    cluster.start(at, Verification::Verified, DiskOrigin::Resumed);
    cluster.unclean_start = false;
    cluster.run_steps(20, Duration::from_millis(10));
}

/// Returns whether a get, a range read and a scan find the item, or `None` for each that fails.
fn find(cluster: &mut TestCluster, at: usize, consistency: Consistency) -> [Option<bool>; 3] {
    let k = address("k");
    let partition = locate(cluster, &k).0;
    let table = k.table().as_bytes().clone();
    let scan = ScanRequest { partition, limit: 9, table, after: Bytes::new(), use_quorum: true };
    let range = RangeRequest { consistency, ..RangeRequest::from(k.clone()) };
    let get = GetRequest { address: k, consistency };
    // The get comes last, because it repairs the item.
    let requests = [(Kind::Scan, scan.to_body()), (Kind::Range, range.to_body()), (Kind::Get, get.to_body())];
    let [scan, range, get] = requests.map(|(kind, body)| {
        let id = cluster.send_with_header(at, kind, body.into(), Header::as_forwarded);
        match cluster.finish(id) {
            Response::Get(reply) => Some(!reply.versions.is_empty()),
            Response::Range(reply) => Some(!reply.items.is_empty()),
            Response::Scan(reply) => Some(!reply.items.is_empty()),
            _ => None,
        }
    });
    [get, range, scan]
}

#[test]
fn i4_unchecked_copy_does_not_hide_a_write_from_a_strict_read() {
    for (bug, expected) in [(None, None), (Some(InjectedBug::CountUncheckedCopy), Some(false))] {
        for at in [1, 2] {
            let mut cluster = rolled_back();
            cluster.inject_bug(bug);
            isolate(&mut cluster, 0);
            assert_eq!(find(&mut cluster, at, Consistency::strict(2)), [expected; 3], "at {at} with {bug:?}");
        }
    }
}

#[test]
fn unchecked_copies_count_together_with_all_other_owners() {
    for consistency in [Consistency::strict(2), Consistency::sloppy(2)] {
        for at in 0..3 {
            let mut cluster = rolled_back();
            start_unclean(&mut cluster, 2);
            assert_eq!(find(&mut cluster, at, consistency), [Some(true); 3], "at {at}");
        }
    }
}

#[test]
fn sloppy_read_counts_an_unchecked_copy_if_it_has_no_other_quorum() {
    let mut cluster = rolled_back();
    cluster.set_peer_up(0, 2, false);
    assert_eq!(find(&mut cluster, 0, Consistency::strict(2)), [None; 3]);
    assert_eq!(find(&mut cluster, 0, Consistency::sloppy(2)), [Some(true), Some(true), None]);
}

#[test]
fn sloppy_read_counts_an_unchecked_copy_if_another_owner_is_frozen() {
    for at in [0, 1] {
        let mut cluster = rolled_back();
        cluster.drop_filter = Box::new(|packet| is_diff(packet) || packet.to == 2 || packet.from == 2);
        assert_eq!(find(&mut cluster, at, Consistency::sloppy(2)), [Some(true), Some(true), None], "at {at}");
        assert!(shard(&cluster, 1).has_unchecked_copies());
    }
}

/// An ordinary exchange lists no items for at least 1.5 s after its peer has connected.
#[test]
fn check_of_a_voting_replica_is_not_delayed_like_an_ordinary_exchange() {
    let mut cluster = rolled_back();
    assert!(shard(&cluster, 1).has_unchecked_copies());
    heal_network(&mut cluster);
    cluster.run_steps(110, Duration::from_millis(10));
    assert!(!shard(&cluster, 1).has_unchecked_copies());
}

#[test]
fn check_ends_without_the_owners_that_are_down() {
    for down in [&[2][..], &[0, 2]] {
        let mut cluster = rolled_back();
        heal_network(&mut cluster);
        cluster.crash_all(down);
        cluster.run_steps(30, Duration::from_millis(100));
        assert!(!shard(&cluster, 1).has_unchecked_copies(), "without {down:?}");
    }
}

#[test]
fn two_failures_with_a_reply_between_them_do_not_skip_an_owner() {
    let mut cluster = rolled_back();
    let partition = locate(&cluster, &address("k")).0;
    let break_link = |cluster: &mut TestCluster| {
        cluster.set_peer_up(1, 0, false);
        cluster.set_peer_up(1, 0, true);
    };
    cluster.drop_filter = Box::new(move |packet| {
        packet.frame.kind() == Some(Kind::Compare)
            && CompareRequest::decode(packet.frame.body.clone()).unwrap().partition == partition
            && packet.to == 0
    });
    start_unclean(&mut cluster, 1);
    break_link(&mut cluster);

    cluster.drop_filter = Box::new(is_diff);
    cluster.run_steps(50, Duration::from_millis(100));
    assert_eq!(shard(&cluster, 1).partitions_without_vote(), 0);
    break_link(&mut cluster);
    cluster.run_steps(5, Duration::from_millis(10));
    assert!(shard(&cluster, 1).replica_health().recovering_partitions.contains(&partition));
}

#[test]
fn unchecked_copy_counts_while_another_owner_is_down() {
    let mut cluster = rolled_back();
    cluster.crash(2);
    assert_eq!(find(&mut cluster, 1, Consistency::strict(2)), [Some(true); 3]);
}

#[test]
fn check_outlasts_a_clean_restart_and_ends_with_the_exchanges() {
    let mut cluster = rolled_back();
    let partition = locate(&cluster, &address("k")).0;
    cluster.restart(1);
    cluster.run_steps(20, Duration::from_millis(10));
    assert!(shard(&cluster, 1).replica_health().recovering_partitions.contains(&partition));
    heal_network(&mut cluster);
    run_exchanges(&mut cluster);
    cluster.restart(1);
    assert!(shard(&cluster, 1).replica_health().recovering_partitions.is_empty());
    isolate(&mut cluster, 0);
    assert_eq!(find(&mut cluster, 1, Consistency::strict(2)), [Some(true); 3]);
}
