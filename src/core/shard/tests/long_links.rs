//! Tests that background work sizes its windows by the link, and prefers the nearest source.

use super::*;

const NEARBY: LinkStats = LinkStats { min_rtt: Duration::from_micros(200), bytes_per_second: 0 };
/// A link with the largest window, 2 MiB.
const FAST: LinkStats = LinkStats { min_rtt: Duration::from_millis(80), bytes_per_second: 125_000_000 };
/// A link with the smallest window, 128 KiB.
const THIN: LinkStats = LinkStats { min_rtt: Duration::from_millis(20), bytes_per_second: 1_000_000 };

fn set_link(cluster: &mut TestCluster, one: usize, other: usize, link: LinkStats) {
    for (at, peer) in [(one, other), (other, one)] {
        cluster.shard_mut(at).set_link_stats(PeerIndex::new(peer.try_into().unwrap()), link);
    }
}

/// Returns the addresses of `count` items of one partition.
fn items(count: usize) -> Vec<Address> {
    let key = address("k");
    (0..count)
        .map(|sort| Address::new(key.table().as_bytes().clone(), "k".into(), sort.to_string().into()).unwrap())
        .collect()
}

fn put_all(cluster: &mut TestCluster, items: &[Address], value_bytes: usize) {
    for (id, item) in (1..).zip(items) {
        put(cluster, 0, item, id, &"v".repeat(value_bytes));
    }
    cluster.deliver_all();
}

/// Runs the cluster for 30 s with a one-way delay of 20 ms. Returns the most matching frames that were in flight.
fn peak_in_flight(cluster: &mut TestCluster, matches: impl Fn(&Packet) -> bool) -> usize {
    let step = |_| {
        cluster.advance(Duration::from_millis(20));
        let packets = std::mem::take(&mut cluster.network);
        let count = packets.iter().filter(|packet| matches(packet)).count();
        for packet in packets {
            cluster.deliver(packet);
        }
        count
    };
    (0..1_500).map(step).max().unwrap()
}

fn is(packet: &Packet, kind: Kind) -> bool {
    packet.frame.kind() == Some(kind)
}

#[test]
fn transfer_requests_more_pages_over_a_long_link() {
    let peaks = [NEARBY, THIN, FAST].map(|link| {
        let mut cluster = three_synced_nodes(Durability::Os);
        cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
        (0..2).for_each(|at| set_link(&mut cluster, at, 2, link));
        peak_in_flight(&mut cluster, |packet| is(packet, Kind::Page))
    });
    assert!(peaks[0] == 2 && peaks[1] == 2 && peaks[2] >= 6, "{peaks:?}");
}

#[test]
fn transfer_uses_the_nearest_owner_that_responds() {
    for (near, is_silent) in [(0, false), (1, false), (1, true)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let keys: Vec<Address> = (0..40).map(|key| address(&key.to_string())).collect();
        put_all(&mut cluster, &keys, 10);
        cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
        set_link(&mut cluster, 1 - near, 2, FAST);
        cluster.drop_filter = Box::new(move |packet| is_silent && packet.to == near && is(packet, Kind::Page));
        let far_pages = peak_in_flight(&mut cluster, |packet| is(packet, Kind::Page) && packet.to != near);
        assert_eq!(far_pages > 0, is_silent);
        assert_eq!(shard(&cluster, 2).counters().transfer_received_items, 40);
    }
}

#[test]
fn one_refusal_does_not_send_a_transfer_to_a_distant_owner() {
    let mut cluster = three_synced_nodes(Durability::Os);
    put_all(&mut cluster, &items(40), 10);
    cluster.swap_disk(2, TestDisk::bootstrapped(&cluster.views[2]));
    set_link(&mut cluster, 1, 2, FAST);
    let refused = (0..100).find_map(|_| {
        cluster.advance(Duration::from_millis(20));
        let mut packets = std::mem::take(&mut cluster.network);
        let reply = packets.iter_mut().find(|packet| is(packet, Kind::PageReply));
        let refused = reply.map(|reply| reply.frame = Frame::new(reply.frame.header, Bytes::new()));
        for packet in packets {
            cluster.deliver(packet);
        }
        refused
    });
    assert!(refused.is_some());
    assert_eq!(peak_in_flight(&mut cluster, |packet| is(packet, Kind::Page) && packet.to == 1), 0);
    assert_eq!(shard(&cluster, 2).counters().transfer_received_items, 40);
}

#[test]
fn exchange_sizes_its_window_by_the_link_and_the_items() {
    let peak = |link, count, value_bytes| {
        let mut cluster = three_synced_nodes(Durability::Os);
        let items = items(count);
        drop_merges_to(&mut cluster, 2);
        put_all(&mut cluster, &items, value_bytes);
        (0..2).for_each(|at| set_link(&mut cluster, at, 2, link));
        cluster.drop_filter = Box::new(|packet| is(packet, Kind::Compare) && (packet.from, packet.to) != (2, 0));
        let peak = peak_in_flight(&mut cluster, |packet| is(packet, Kind::Read));
        assert_converged(&cluster, &items);
        peak
    };
    assert_eq!(peak(NEARBY, 40, 10), 8);
    assert!(peak(FAST, 400, 9_000) > 100);
    assert_eq!(peak(THIN, 100, 9_000), 14);
}

#[test]
fn stale_replica_fetches_from_the_nearest_owner_first() {
    for near in [0, 1] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let items = items(300);
        drop_merges_to(&mut cluster, 2);
        put_all(&mut cluster, &items, 10);
        set_link(&mut cluster, 1 - near, 2, FAST);
        cluster.drop_filter = Box::new(|packet| is(packet, Kind::Compare) && packet.to == 2);
        // Unlike others, the exchanges that a verification awaits are never deferred.
        cluster.set_verification(2, Verification::Unsynced);
        assert_eq!(peak_in_flight(&mut cluster, |packet| is(packet, Kind::Read) && packet.to != near), 0);
        assert_converged(&cluster, &items);
        assert!(!shard(&cluster, 2).is_unverified());
    }
}

#[test]
fn key_hints_size_their_window_by_the_link() {
    let peaks = [THIN, NEARBY, FAST].map(|link| {
        let mut cluster = three_nodes();
        cluster.hint_bytes_max = u64::MAX;
        cluster.restart(0);
        run_exchanges(&mut cluster);
        let items = items(500);
        cluster.set_peer_up(0, 2, false);
        cluster.drop_filter = Box::new(|packet| is(packet, Kind::Compare));
        put_all(&mut cluster, &items, 9_000);
        set_link(&mut cluster, 0, 2, link);
        cluster.set_peer_up(0, 2, true);
        let peak = peak_in_flight(&mut cluster, |packet| is(packet, Kind::Merge));
        assert_converged(&cluster, &items);
        peak
    });
    assert!(peaks[0] <= 15 && (100..120).contains(&peaks[1]) && (200..240).contains(&peaks[2]), "{peaks:?}");
}

#[test]
fn hints_size_their_window_by_the_link() {
    let peak = |link, count, value_bytes| {
        let KeyFixture { mut cluster, owners, fallbacks, .. } = five_nodes();
        cluster.hint_bytes_max = u64::MAX;
        for &at in &fallbacks {
            cluster.restart(at);
        }
        cluster.deliver_all();
        cluster.crash(owners[2]);
        for (id, item) in (1..).zip(items(count)) {
            cluster.put(owners[0], &sloppy_put(&item, id, &"v".repeat(value_bytes), &Bytes::new())).unwrap_put();
            cluster.deliver_all();
        }
        assert_eq!(hint_count(&cluster), count);
        cluster.boot(owners[2], false);
        for at in &fallbacks {
            set_link(&mut cluster, *at, owners[2], link);
        }
        let peak = peak_in_flight(&mut cluster, |packet| is(packet, Kind::Merge) && fallbacks.contains(&packet.from));
        assert_eq!(hint_count(&cluster), 0);
        peak
    };
    assert_eq!(peak(NEARBY, 400, 10), 64);
    assert!(peak(FAST, 400, 10) > 100);
    assert_eq!(peak(THIN, 100, 9_000), 15);
}
