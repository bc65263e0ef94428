//! Tests of I24 (reads settle writes), and of what it costs.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::Durability;
use quorate_protocol::wire::{FailureCode, Kind};

use super::rounds::{read_by_range, rounds};
use super::{ALL, Scenario, check, number};
use crate::InjectedBug;
use crate::tests::anti_entropy::{run_exchanges, shard, three_nodes};
use crate::tests::cluster::{Packet, Response, table_address};
use crate::tests::purge::restart;

/// A request that returns the counter, through a node and with the frames between the given nodes.
type Read = fn(&mut Scenario, usize, &[usize]) -> Option<i64>;

const READS: [Read; 3] = [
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
            restart(&mut s.cluster, 0);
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

/// Node 0 misses the start of the epoch in which the others purge the item.
#[test]
fn i24_ballot_of_a_purged_tombstone_is_not_reused() {
    let next_epoch = |s: &mut Scenario| {
        assert!(s.cluster.next_epoch());
        s.cluster.jump_time(Duration::ZERO);
    };
    let mut epochs = 0;
    let mut rehearsal = Scenario::new(three_nodes(Durability::Os));
    rehearsal.add(0, &ALL);
    rehearsal.delete();
    while !rehearsal.stored(0).is_empty() {
        next_epoch(&mut rehearsal);
        epochs += 1;
    }
    check(&[InjectedBug::ReusePurgedBallot], [Some(0); 2], |s| {
        s.delete();
        (1..epochs).for_each(|_| next_epoch(s));
        s.cluster.nodes[0].drops_gossip = true;
        next_epoch(s);
        assert!(s.stored(1).is_empty() && !s.stored(0).is_empty());
        s.lose_add(0, 10, &[]);
        [number(s.read(1, &[1, 2])), final_value(s)]
    });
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
