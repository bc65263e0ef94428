//! Tests of I17 (votes are durable) with faults that Paxos alone does not tolerate.

use quorate_protocol::purge::DiskOrigin;
use quorate_protocol::wire::CompareReply;

use super::*;
use crate::VoteState;

/// A way in which a node loses its latest vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Wiped,
    Restored,
    Corrupt,
}

impl Scenario {
    /// Raises the counter to 2 on `voters` only, and returns all disks as they were before.
    fn add_on(&mut self, voters: &[usize]) -> Vec<TestDisk> {
        let backups = self.cluster.nodes.iter().map(|node| node.disk.clone()).collect();
        assert_eq!(self.add(0, voters), Some(2));
        self.cluster.network.clear();
        backups
    }

    /// Lets the first nodes raise the counter to 2 and then lose that vote, and runs their recovery.
    fn lose_votes(&mut self, losses: &[Loss]) {
        let backups = self.add_on(&(0..losses.len()).collect::<Vec<_>>());
        for (at, (loss, backup)) in losses.iter().zip(backups).enumerate() {
            match loss {
                Loss::Wiped => self.cluster.swap_disk(at, TestDisk::default()),
                Loss::Restored => self.cluster.swap_disk(at, backup),
                Loss::Corrupt => drop(corrupt_record(&mut self.cluster, at, &self.k)),
            }
        }
        self.recover();
    }

    fn start(&mut self, at: usize, verification: Verification) {
        self.cluster.crash(at);
        self.cluster.start(at, verification, DiskOrigin::Resumed);
    }

    /// Restarts a node whose disk shows no sign of a loss.
    fn start_unclean(&mut self, at: usize) {
        self.cluster.unclean_start = true;
        self.start(at, Verification::Verified);
        self.cluster.unclean_start = false;
        self.cluster.inject_bug(self.bug);
    }

    /// Runs the cluster until a node votes in all partitions, for at most a minute. Returns whether it does.
    fn wait_for_votes(&mut self, at: usize) -> bool {
        (0..600).any(|_| {
            self.cluster.jump_time(Duration::from_millis(100));
            shard(&self.cluster, at).partitions_without_vote() == 0
        })
    }

    /// Runs the cluster for some seconds, and holds back all frames that are not between `nodes`.
    fn run_between(&mut self, nodes: &[usize], seconds: u32) {
        for _ in 0..seconds {
            self.run(0, |packet| nodes.contains(&packet.from) && nodes.contains(&packet.to));
        }
    }

    fn recover(&mut self) {
        self.cluster.inject_bug(self.bug);
        (0..2).for_each(|_| run_exchanges(&mut self.cluster));
    }

    fn accept_loss(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            self.cluster.shard_mut(at).accept_majority_loss();
            self.cluster.run_turn(at);
        }
    }

    fn reports_loss(&self, at: usize) -> bool {
        let partition = locate(&self.cluster, &self.k).0;
        shard(&self.cluster, at).partitions_in(VoteState::MajorityLost).any(|lost| lost == partition)
            || shard(&self.cluster, at).lost_items().next().is_some()
    }

    /// Returns whether a range read and a scan of the counter's table succeed.
    fn can_list(&mut self, at: usize, nodes: &[usize]) -> [bool; 2] {
        let partition = locate(&self.cluster, &self.k).0;
        let scan = ScanRequest { partition, limit: 9, table: "t.cas".into(), after: Bytes::new(), use_quorum: true };
        [(Kind::Range, RangeRequest::from(self.k.clone()).to_body()), (Kind::Scan, scan.to_body())].map(
            |(kind, body)| {
                let id = self.cluster.send_request(at, kind, body.into());
                matches!(self.finish(id, nodes), Some(Response::Range(_) | Response::Scan(_)))
            },
        )
    }
}

#[test]
fn i17_majority_loss_of_any_kind_blocks_items_until_accepted() {
    let kinds = [Loss::Wiped, Loss::Restored, Loss::Corrupt];
    for losses in kinds.into_iter().flat_map(|first| kinds.map(|second| [first, second])) {
        let bugs = [InjectedBug::IgnoreMajorityLoss, InjectedBug::TrustIncompleteRepair];
        let bugs = if losses.contains(&Loss::Corrupt) { &bugs[1..] } else { &bugs[..1] };
        check(bugs, (losses, [true, true, false], None, Some(1)), |s| {
            s.lose_votes(&losses);
            (0..3).for_each(|at| s.start(at, Verification::Verified));
            s.recover();
            let reports = [0, 1, 2].map(|at| s.reports_loss(at));
            let before = number(s.read(2, &ALL));
            s.accept_loss();
            s.recover();
            (0..3).for_each(|at| s.start(at, Verification::Verified));
            (losses, reports, before, number(s.read(2, &ALL)))
        });
    }
}

#[test]
fn majority_loss_blocks_listings_but_not_ordinary_tables() {
    check(&[InjectedBug::IgnoreMajorityLoss], [[false; 2], [false; 2], [true; 2]], |s| {
        s.lose_votes(&[Loss::Wiped, Loss::Wiped]);
        let ordinary = address("k");
        s.cluster.put(0, &put_request(&ordinary, 1, "v", &Bytes::new())).unwrap_put();
        s.cluster.get(0, &ordinary, 3).unwrap_get();
        let before = [0, 2].map(|at| s.can_list(at, &ALL));
        s.accept_loss();
        [before[0], before[1], s.can_list(2, &ALL)]
    });
}

#[test]
fn move_does_not_hide_a_majority_loss() {
    check_with_nodes(5, &[InjectedBug::IgnoreMajorityLoss], vec![0, 1, 2], |s| {
        s.lose_votes(&[Loss::Restored, Loss::Restored]);
        change_layout(&mut s.cluster, &[2, 3, 4]);
        s.recover();
        let before = owners(&s.cluster, 2, locate(&s.cluster, &s.k).0);
        s.accept_loss();
        finish_rebalance(&mut s.cluster);
        assert_eq!(number(s.read(3, &[2, 3, 4])), Some(1));
        before
    });
}

#[test]
fn losses_in_turn_and_power_losses_need_no_operator() {
    check(&[], [Some(2); 3], |s| {
        s.add_on(&[0, 1]);
        [0, 1, 2].map(|wiped| {
            (0..3).for_each(|at| s.start(at, Verification::Unsynced));
            s.cluster.swap_disk(wiped, TestDisk::default());
            s.recover();
            number(s.read(wiped, &ALL))
        })
    });
}

/// Both voters return from volume snapshots, but a peer reports the second rollback only after the exchanges.
#[test]
fn recovery_waits_for_an_owner_whose_disk_is_unconfirmed() {
    check(&[InjectedBug::TrustUnconfirmedOwner], None, |s| {
        let backups = s.add_on(&[0, 1]);
        s.cluster.swap_disk(0, backups[0].clone());
        s.cluster.nodes[1].disk = backups[1].clone();
        s.start(1, Verification::Resumed);
        s.recover();
        s.cluster.set_verification(1, Verification::Lost);
        s.recover();
        number(s.read(2, &ALL))
    });
}

#[test]
fn i17_short_rollback_is_repaired_before_the_next_vote() {
    for restarts_cleanly in [false, true] {
        check(&[InjectedBug::VoteAfterUncleanStart], (None, [false; 2], Some(2)), |s| {
            s.cluster.nodes[1].disk = s.add_on(&[0, 1]).swap_remove(1);
            s.start_unclean(1);
            if restarts_cleanly {
                s.start(1, Verification::Verified);
                s.cluster.inject_bug(s.bug);
            }
            // Node 0 is connected, but slow.
            isolate(&mut s.cluster, 0);
            (0..30).for_each(|_| s.cluster.jump_time(Duration::from_millis(100)));
            let early = number(s.read(2, &[1, 2]));
            let lists = s.can_list(2, &[1, 2]);
            heal_network(&mut s.cluster);
            assert!(s.wait_for_votes(1));
            s.cluster.crash(0);
            (early, lists, number(s.read(2, &[1, 2])))
        });
    }
}

/// Node 1 loses its vote, and recovers from node 2 before that votes. It recovers from the proposer, node 0, only after
/// that has acknowledged the write and lost it in a power failure.
#[test]
fn i17_vote_for_a_proposal_that_its_proposer_loses_comes_back() {
    let losses: [fn(&mut Scenario, TestDisk); 3] = [
        |s, backup| {
            s.cluster.nodes[1].disk = backup;
            s.start(1, Verification::Verified);
            s.cluster.inject_bug(s.bug);
            s.cluster.set_verification(1, Verification::Lost);
        },
        |s, backup| {
            s.cluster.nodes[1].disk = backup;
            s.start_unclean(1);
        },
        |s, _| {
            corrupt_record(&mut s.cluster, 1, &s.k);
            s.cluster.send_inspect(1, &s.k);
        },
    ];
    for (index, lose_vote) in losses.into_iter().enumerate() {
        check(&[InjectedBug::RecoverInOnePass], (index, None, Some(2)), |s| {
            let [unsynced, backup] = [0, 1].map(|at| s.cluster.nodes[at].disk.clone());
            s.cluster.nodes[0].hold_fsync = true;
            let id = s.send_add(0, 1);
            s.deliver(id, &[Kind::Accept, Kind::Vote], &[0, 1]);
            lose_vote(s, backup);
            s.run_between(&[1, 2], 2);
            let is_vote = |packet: &Packet| matches!(packet.frame.kind(), Some(Kind::Accept | Kind::Vote));
            assert_eq!(number(s.run(id, |packet| is_vote(packet) && packet.to != 1)), Some(2));

            // Node 1 misses the restart, so that its requests reach the new process.
            let recovering = s.cluster.nodes[1].shard.take();
            let requests = s.cluster.network.iter().filter(|packet| packet.from == 1).cloned().collect();
            s.cluster.nodes[0].disk = unsynced;
            s.cluster.nodes[0].hold_fsync = false;
            s.cluster.restart(0);
            s.cluster.nodes[1].shard = recovering;
            s.cluster.network = requests;
            s.cluster.set_peer_up(0, 1, true);
            s.run_between(&[0, 1], 4);
            let early = number(s.read(0, &[0, 1]));
            s.recover();
            (index, early, number(s.read(0, &[0, 1])))
        });
    }
}

#[test]
fn unclean_start_skips_an_owner_that_is_down_or_completes_no_exchange() {
    for is_down in [true, false] {
        check(&[], Some(2), |s| {
            s.add_on(&[0, 1]);
            match is_down {
                true => s.cluster.crash(0),
                false => isolate(&mut s.cluster, 0),
            }
            (1..3).for_each(|at| s.start_unclean(at));
            assert!(s.wait_for_votes(1) && s.wait_for_votes(2));
            number(s.read(2, &[1, 2]))
        });
    }
}

/// Regression test: an owner that was rebuilding its Merkle tree was skipped, although it had the only copy of a vote.
#[test]
fn unclean_start_waits_longer_for_an_owner_that_is_not_ready_to_compare() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    s.add(0, &ALL);
    s.cluster.nodes[1].disk = s.add_on(&[0, 1]).swap_remove(1);
    s.start_unclean(1);
    let mut votes_within = |time: Duration| {
        for _ in 0..time.as_millis() / 100 {
            s.cluster.advance(Duration::from_millis(100));
            while let Some(mut packet) = s.cluster.network.pop_front() {
                if packet.from == 0 && packet.frame.kind() == Some(Kind::CompareReply) {
                    let reply = CompareReply::decode(packet.frame.body).unwrap();
                    packet.frame.body = CompareReply { ready: false, sums: Vec::new(), ..reply }.to_body();
                }
                if packet.from != 0 || packet.frame.kind() != Some(Kind::Compare) {
                    s.cluster.deliver(packet);
                }
            }
        }
        shard(&s.cluster, 1).partitions_without_vote() == 0
    };
    assert!(!votes_within(Duration::from_secs(30)));
    assert!(votes_within(Duration::from_mins(3)), "a peer whose disk is unreadable is never ready");
}

#[test]
fn unclean_start_does_not_wait_for_the_repair_of_ordinary_tables() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    s.cluster.crash(2);
    s.cluster.put(0, &put_request(&address("k"), 1, "v", &Bytes::new())).unwrap_put();
    s.start_unclean(2);
    assert!(s.wait_for_votes(2));
    assert!(s.cluster.stored_item(2, &address("k")).is_empty());
}
