//! Tests of I24 (reads settle writes), and of what it costs.

use std::cell::Cell;

use quorate_protocol::purge::QUIET_EPOCHS;

use super::rounds::{read_by_range, rounds};
use super::*;

/// A request that returns the counter, through a node and with the frames between the given nodes.
type Read = fn(&mut Scenario, usize, &[usize]) -> Option<i64>;

pub(super) const READS: [Read; 3] = [
    |s, at, nodes| number(s.read(at, nodes)),
    |s, at, nodes| read_by_range(s, at, nodes).or(Some(0)),
    |s, at, nodes| {
        let failed = s.write(at, nodes, Condition::Revision(Revision::new(1)), Change::Delete);
        number(failed.current.map(Response::Get))
    },
];

/// Lets anti-entropy spread every proposal, and then reads the counter.
fn final_value(s: &mut Scenario) -> Option<i64> {
    run_exchanges(&mut s.cluster);
    number(s.read(0, &ALL))
}

/// Only node 0 has the proposal. It is either silent or known to be down during the read.
#[test]
fn i24_write_that_a_read_has_missed_never_applies() {
    for (read, is_down) in READS.into_iter().flat_map(|read| [(read, false), (read, true)]) {
        check(&[InjectedBug::ReadWithoutProposer], [Some(1); 2], |s| {
            s.cluster.deliver_all();
            assert_eq!(s.lose_add(0, 10, &[]), FailureCode::QuorumNotMet);
            if is_down {
                s.cluster.crash(0);
            }
            let before = read(s, 1, &[1, 2]);
            s.cluster.restart(0);
            [before, final_value(s)]
        });
    }
}

/// Node 0 loses its own proposal with its power, so it cannot know that node 2 has it.
#[test]
fn i24_restarted_proposer_does_not_confirm_its_old_ballot() {
    for read in READS {
        check(&[InjectedBug::ReadWithoutProposer], [Some(1); 2], |s| {
            s.cluster.deliver_all();
            let fsynced = s.cluster.nodes[0].disk.clone();
            let id = s.send_add(0, 10);
            s.deliver(id, &[Kind::Accept], &[0, 2]);
            s.cluster.crash(0);
            s.cluster.nodes[0].disk = fsynced;
            s.cluster.boot(0, false);
            s.cluster.inject_bug(s.bug);
            [read(s, 1, &[0, 1]), final_value(s)]
        });
    }
}

#[test]
fn i24_create_that_a_read_has_missed_never_applies() {
    for read in READS {
        check(&[InjectedBug::ReadIgnoresFirstPromise], [Some(0); 2], |s| {
            s.k = table_address("t.cas", "new");
            assert_eq!(s.lose_add(0, 10, &[Kind::Prepare, Kind::Vote]), FailureCode::QuorumNotMet);
            [read(s, 1, &[1, 2]), final_value(s)]
        });
    }
}

#[test]
fn i24_ballot_of_a_sealed_proposal_is_not_reused() {
    for read in READS {
        check(&[InjectedBug::ReuseSealedBallot], [Some(1); 2], |s| {
            s.k = table_address("t.cas", "new");
            s.add(0, &ALL);
            s.lose_add(0, 10, &[]);
            [read(s, 1, &[1, 2]), final_value(s)]
        });
    }
}

fn next_epoch(s: &mut Scenario) {
    assert!(s.cluster.next_epoch());
    s.cluster.jump_time(Duration::ZERO);
}

/// Runs purge epochs until the next one will bring the horizon past the item.
fn age_until_nearly_final(s: &mut Scenario) {
    let purge_at = s.stored(0).proposal_summary().unwrap().purge_at;
    while s.cluster.purge_state().cut <= purge_at {
        next_epoch(s);
    }
    (1..QUIET_EPOCHS).for_each(|_| next_epoch(s));
    assert!(s.cluster.purge_state().horizon <= purge_at);
}

/// Node 0 misses the start of the epoch in which the others take the value for final, or purge a tombstone.
#[test]
fn i24_ballot_of_an_old_proposal_is_not_reused() {
    for value in [0, 1] {
        check(&[InjectedBug::ReuseOldBallot], [Some(value); 2], |s| {
            s.cluster.purge();
            // The first tombstone is sealed.
            s.delete();
            s.add(0, &ALL);
            if value == 0 {
                s.delete();
            }
            age_until_nearly_final(s);
            s.cluster.nodes[0].drops_gossip = true;
            next_epoch(s);
            assert!(s.stored(0).proposal_summary().unwrap().is_final(s.cluster.purge_state().horizon));
            s.lose_add(0, 10, &[]);
            [number(s.read(1, &[1, 2])), final_value(s)]
        });
    }
}

#[test]
fn i24_paused_coordinator_does_not_propose_a_write_again_after_its_deadline() {
    check(&[InjectedBug::ProposeAfterDeadline], [Some(1); 2], |s| {
        let id = s.send_add(0, 10);
        let before = number(s.read(1, &[1, 2]));
        s.deliver(id, &[Kind::Accept, Kind::Vote], &ALL);
        s.deliver(id, &[Kind::Prepare], &ALL);
        s.cluster.now.instant = s.cluster.now.instant.after(Duration::from_secs(20));
        s.finish(id, &ALL);
        [before, final_value(s)]
    });
}

#[test]
fn read_after_a_failover_writes_once() {
    check(&[], ([3, 0, 1], [3, 0, 0]), |s| {
        s.cluster.deliver_all();
        s.cluster.crash(0);
        assert_eq!([1, 2, 1, 2].map(|at| number(s.read(at, &ALL))), [Some(1); 4]);
        s.cluster.boot(0, false);
        assert_eq!([1, 2].map(|at| number(s.read(at, &ALL))), [Some(1); 2]);
        (rounds(s, 1), rounds(s, 2))
    });
}

/// The last owner in the preference list is the one that a quorum would otherwise leave out.
#[test]
fn read_through_another_owner_asks_only_the_proposer() {
    for proposer in 0..3 {
        check(&[], (2, 0, 0), |s| {
            let at = (proposer + 1) % 3;
            s.add(proposer, &ALL);
            s.cluster.deliver_all();
            let prepares = rounds(s, at)[2];
            s.read(at, &ALL);
            s.cluster.deliver_all();
            let requests = Rc::new(Cell::new(0));
            let counter = requests.clone();
            s.cluster.drop_filter = Box::new(move |Packet { frame, .. }| {
                counter.update(|count| count + u32::from(matches!(frame.kind(), Some(Kind::Peek | Kind::RangeDigest))));
                false
            });
            assert_eq!([number(s.read(at, &ALL)), read_by_range(s, at, &ALL)], [Some(2); 2]);
            (requests.get(), rounds(s, at)[2] - prepares, shard(&s.cluster, at).counters().range_point_reads)
        });
    }
}
