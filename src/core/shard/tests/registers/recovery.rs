//! Tests of I17 (votes are durable).

use quorate_protocol::register::Ballot;

use super::*;

/// Lets node 2 promise a ballot of node 1, whose round then times out. Returns the ballot.
fn abandoned_promise(s: &mut Scenario) -> Ballot {
    s.cluster.budget_ms = 500;
    let id = s.send_add(1, 100);
    s.run(id, |packet| packet.to == 2 && packet.frame.kind() == Some(Kind::Prepare)).unwrap().unwrap_failure();
    s.cluster.network.retain(|packet| packet.frame.kind() != Some(Kind::Prepare));
    assert!(!s.stored(2).is_at_rest());
    s.stored(2).promised()
}

#[test]
fn vote_waits_for_fsync_under_os() {
    check(&[InjectedBug::VoteBeforeFsync, InjectedBug::VoteByDurability], [None, None, Some(2)], |s| {
        s.cluster.nodes.iter_mut().for_each(|node| node.hold_fsync = true);
        let id = s.send_add(0, 1);
        [0, 1, 2].map(|at| {
            let sum = number(s.finish(id, &ALL));
            s.cluster.fsync(at);
            sum
        })
    });
}

#[test]
fn i17_read_waits_for_the_fsync_of_its_own_item_only() {
    check(&[InjectedBug::VoteByDurability], [None, Some(0)], |s| {
        s.cluster.nodes.iter_mut().for_each(|node| node.hold_fsync = true);
        s.add(0, &ALL);
        let same_item = number(s.read(1, &ALL));
        s.k = table_address("t.cas", "other");
        [same_item, number(s.read(1, &ALL))]
    });
}

#[test]
fn i17_restored_replica_neither_votes_nor_coordinates() {
    check(&[InjectedBug::VoteWhileUnverified], [None, None, Some(2)], |s| {
        let backup = s.cluster.nodes[2].disk.clone();
        s.add(0, &[0, 2]);
        s.cluster.swap_disk(2, backup);
        s.cluster.inject_bug(s.bug);
        [s.read(1, &[1, 2]), s.read(2, &[1, 2]), s.read(2, &ALL)].map(number)
    });
}

#[test]
fn promise_comes_back_after_a_lost_disk() {
    let bugs = [InjectedBug::OwnPromiseLast, InjectedBug::JoinDropsPromise, InjectedBug::RecoverFromOneOwner];
    check(&bugs, [None, Some(true)], |s| {
        let ballot = abandoned_promise(s);
        isolate(&mut s.cluster, 1);
        s.cluster.swap_disk(2, TestDisk::default());
        s.cluster.inject_bug(s.bug);
        [(); 2].map(|()| {
            (0..2).for_each(|_| run_exchanges(&mut s.cluster));
            heal_network(&mut s.cluster);
            (!shard(&s.cluster, 2).is_unverified()).then(|| s.stored(2).promised() == ballot)
        })
    });
}

#[test]
fn i17_promise_comes_back_after_corruption() {
    check(&[InjectedBug::OwnPromiseLast], true, |s| {
        let ballot = abandoned_promise(s);
        corrupt_record(&mut s.cluster, 2, &s.k);
        let id = s.cluster.send_inspect(2, &s.k);
        s.finish(id, &ALL);
        s.stored(2).promised() == ballot
    });
}

#[test]
fn i17_corrupt_majority_waits_until_the_loss_is_accepted() {
    check(&[InjectedBug::TrustIncompleteRepair], [None, Some(1)], |s| {
        s.add(0, &[0, 1]);
        s.cluster.network.clear();
        corrupt_record(&mut s.cluster, 0, &s.k);
        corrupt_record(&mut s.cluster, 1, &s.k);
        [false, true].map(|accept_loss| {
            s.cluster.accept_loss = accept_loss;
            s.cluster.restart(0);
            s.cluster.inject_bug(s.bug);
            (0..2).for_each(|_| run_exchanges(&mut s.cluster));
            number(s.read(2, &ALL))
        })
    });
}

#[test]
fn i17_recent_promise_outlives_an_old_tombstone() {
    check(&[InjectedBug::PurgeRecentPromise], true, |s| {
        s.delete();
        assert!((0..8).all(|_| s.cluster.next_epoch()));
        let ballot = abandoned_promise(s);
        while !s.stored(2).versions().is_empty() {
            assert!(s.cluster.next_epoch());
        }
        let is_kept = s.stored(2).promised() == ballot;
        s.cluster.purge();
        assert_nothing_stored(&s.cluster);
        is_kept
    });
}

#[test]
fn unchosen_proposal_in_an_old_backup_stays_out() {
    check(&[], Some(0), |s| {
        s.send_add(0, 10);
        let backup = s.cluster.nodes[0].disk.clone();
        s.cluster.swap_disk(0, TestDisk::default());
        s.write(1, &[1, 2], Condition::None, Change::Delete);
        run_exchanges(&mut s.cluster);
        s.cluster.purge();
        s.cluster.swap_disk(0, backup);
        run_exchanges(&mut s.cluster);
        assert!(!shard(&s.cluster, 0).env.admitted);
        number(s.read(1, &ALL))
    });
}

/// The trace in the documentation of `crate::recheck`. Without the recheck, both halves of the cluster have a quorum.
#[test]
fn newcomer_rechecks_an_owner_that_lost_its_disk() {
    check_with_nodes(4, &[InjectedBug::SkipRecheck], [Some(2), None], |s| {
        s.cluster.drop_filter = Box::new(|Packet { to, frame, .. }| {
            matches!((to, frame.kind()), (1 | 2, Some(Kind::ReplicaConfig | Kind::ReplicaConfigReply)))
        });
        change_layout(&mut s.cluster, &[0, 1, 3]);
        run_exchanges(&mut s.cluster);
        isolate(&mut s.cluster, 3);
        s.cluster.swap_disk(0, TestDisk::default());
        run_exchanges(&mut s.cluster);
        s.cluster.drop_filter = Box::new(|packet| packet.from % 2 != packet.to % 2);
        s.cluster.set_peer_up(3, 2, false);
        (0..2).for_each(|_| run_exchanges(&mut s.cluster));
        [s.add(0, &ALL), s.add(1, &ALL)]
    });
}

#[test]
fn i17_move_carries_promises_to_the_new_owner() {
    check_with_nodes(4, &[InjectedBug::JoinDropsPromise], (true, Some(2)), |s| {
        let ballot = abandoned_promise(s);
        rebalance_to(&mut s.cluster, &[0, 1, 3]);
        (s.stored(3).promised() == ballot, s.add(3, &[0, 3]))
    });
}

#[test]
fn i17_replica_abstains_once_a_scrub_finds_a_record_missing() {
    check(&[InjectedBug::VoteWhileUnverified], [None, Some(2)], |s| {
        s.add(0, &[0, 1]);
        s.cluster.network.clear();
        s.cluster.crash(1);
        let (location, now) = (locate(&s.cluster, &s.k), s.cluster.now);
        s.cluster.nodes[0].disk.items.remove(&location);
        s.cluster.shard_mut(0).scrub(now);
        // Without exchanges, node 0 cannot replace the missing record with the stale one before the scrub reaches it.
        isolate(&mut s.cluster, 0);
        run_exchanges(&mut s.cluster);
        heal_network(&mut s.cluster);
        s.cluster.restart(0);
        s.cluster.inject_bug(s.bug);
        let without_peer = s.cluster.get(2, &s.k, 0);
        s.cluster.boot(1, false);
        run_exchanges(&mut s.cluster);
        [Some(without_peer), s.read(2, &[0, 2])].map(number)
    });
}
