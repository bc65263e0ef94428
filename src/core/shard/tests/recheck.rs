//! Tests of H8 (partners are rechecked).

use quorate_protocol::purge::DiskOrigin;

use super::*;

/// The trace in the documentation of `crate::recheck`, with a, b, c and m as nodes 0 to 3.
#[test]
fn partner_that_lost_its_disk_after_its_exchange_does_not_count() {
    for bug in [None, Some(InjectedBug::SkipRecheck)] {
        let (mut cluster, k) = (three_owners_of(4), address("k"));
        let partition = locate(&cluster, &k).0;
        cluster.inject_bug(bug);

        // Only a and m enter the joint configuration, and complete an exchange under it.
        cluster.drop_filter = Box::new(|Packet { to, frame, .. }| {
            matches!((to, frame.kind()), (1 | 2, Some(Kind::ReplicaConfig | Kind::ReplicaConfigReply)))
        });
        change_layout(&mut cluster, &[0, 1, 3]);
        run_exchanges(&mut cluster);
        assert_eq!([0, 1, 2, 3].map(|at| owners(&cluster, at, partition).len()), [4, 3, 3, 4]);

        isolate(&mut cluster, 3);
        cluster.swap_disk(0, TestDisk::default());
        run_exchanges(&mut cluster);
        assert!(!shard(&cluster, 0).is_unverified() && owners(&cluster, 0, partition) == [0, 1, 2]);

        // The network splits into {a, c} and {b, m}, for long enough that m stops waiting for c.
        cluster.drop_filter = Box::new(|packet| packet.from % 2 != packet.to % 2);
        cluster.set_peer_up(3, 2, false);
        (0..2).for_each(|_| run_exchanges(&mut cluster));
        put(&mut cluster, 0, &k, 1, "acknowledged");
        let misses_write = matches!(cluster.get(1, &k, 2), Response::Get(reply) if reply.versions.is_empty());
        assert_eq!(misses_write, bug.is_some());

        heal_network(&mut cluster);
        cluster.set_peer_up(3, 2, true);
        finish_rebalance(&mut cluster);
        assert_values(&mut cluster, &k, &["acknowledged"]);
    }
}

#[test]
fn unverified_replica_repeats_the_exchange_with_a_partner_that_has_changed() {
    for bug in [None, Some(InjectedBug::SkipRecheck)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        cluster.crash(1);
        // A lost disk would need node 1 again, for the second pass.
        cluster.crash(2);
        cluster.start(2, Verification::Unsynced, DiskOrigin::Resumed);
        cluster.inject_bug(bug);
        run_exchanges(&mut cluster);

        // Node 0 replies to the recheck, but no new exchange with it can complete.
        cluster.drop_filter = Box::new(|packet| matches!(packet.frame.kind(), Some(Kind::Merge | Kind::Diff)));
        cluster.restart(0);
        cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_failure();
        cluster.boot(1, false);
        run_exchanges(&mut cluster);
        assert_eq!(shard(&cluster, 2).is_unverified(), bug.is_none());

        // A partner that is merely unreachable does not void its exchange.
        cluster.crash(1);
        heal_network(&mut cluster);
        run_exchanges(&mut cluster);
        assert!(!shard(&cluster, 2).is_unverified());
    }
}
