//! Tests of the writes that reads cause, and of the round trips that avoiding them costs.

use quorate_protocol::types::DYNAMODB_TRANSACTIONS_TABLE;

use super::rounds::rounds;
use super::settling::READS;
use super::*;

type Step = fn(&mut Scenario);

/// The ways in which the proposer, node 0, goes away: it is down, all owners restart, or node 3 replaces it.
const LOSSES: [Step; 3] = [
    |s| s.cluster.crash(0),
    |s| {
        (0..3).for_each(|at| s.cluster.restart(at));
        s.cluster.inject_bug(s.bug);
        run_exchanges(&mut s.cluster);
    },
    |s| {
        change_layout(&mut s.cluster, &[1, 2, 3]);
        run_exchanges(&mut s.cluster);
    },
];

/// Reads the item in every way through two owners, and returns the number of rounds that wrote it.
fn rewrites_by_reads(s: &mut Scenario, value: i64) -> u64 {
    let stored = s.stored(1);
    assert_eq!(Siblings::proposal_summary_of(&stored.to_record()), stored.proposal_summary());
    for read in READS {
        assert_eq!([1, 2].map(|at| read(s, at, &ALL)), [Some(value); 2]);
    }
    [1, 2].into_iter().flat_map(|at| rounds(s, at).into_iter().skip(1)).sum()
}

#[test]
fn reads_of_created_deleted_or_old_items_write_nothing_without_their_proposer() {
    let create: Step = |s| {
        s.k = table_address("t.cas", "new");
        s.add(0, &ALL);
    };
    let histories: [(Step, i64); 3] = [(create, 1), (|s| drop(s.delete()), 0), (|s| s.cluster.purge(), 1)];
    for (write, value) in histories {
        for lose_proposer in LOSSES {
            check_with_nodes(4, &[InjectedBug::AlwaysAskProposer], 0, |s| {
                write(s);
                s.cluster.deliver_all();
                lose_proposer(s);
                rewrites_by_reads(s, value)
            });
        }
    }
}

#[test]
fn recently_overwritten_item_is_rewritten_once_even_across_restarts() {
    for lose_proposer in LOSSES {
        check_with_nodes(4, &[InjectedBug::AlwaysAskProposer], [1, 0], |s| {
            s.cluster.deliver_all();
            [lose_proposer, LOSSES[1]].map(|lose| {
                lose(s);
                rewrites_by_reads(s, 1)
            })
        });
    }
}

#[test]
fn item_that_is_deleted_and_created_in_turn_returns_to_one_round_trip() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    for _ in 0..10 {
        s.add(0, &ALL);
        s.delete();
    }
    assert_eq!(rounds(&s, 0), [0, 17, 3]);
}

#[test]
fn transaction_record_takes_one_prepare() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    s.k = table_address(DYNAMODB_TRANSACTIONS_TABLE, "k");
    s.add(0, &ALL);
    s.add(0, &ALL);
    s.delete();
    assert_eq!(rounds(&s, 0), [0, 2, 1]);
}
