//! Laws of holdings.

use proptest::prelude::*;

use super::*;
use crate::ring::{Member, Parameters, Roster, Seat};

/// One layout has one crew for a partition: all of it follows from its number and which of two forks it is in.
fn crew(number: u32, fork: u8) -> Crew {
    let owners = (0..3).map(|slot| NodeId::new(u128::from(number * 5 + u32::from(fork)) + slot)).collect();
    Crew { layout: LayoutId::new(number, u128::from(fork) << 100), owners }
}

fn any_crew() -> impl Strategy<Value = Crew> {
    (1_u32..5, 0_u8..2).prop_map(|(number, fork)| crew(number, fork))
}

fn any_holding() -> impl Strategy<Value = Holding> {
    let holdings = prop::collection::vec(any_crew(), 1..5).prop_map(|mut crews| {
        crews.sort();
        crews.dedup();
        let open = crews.split_off(1);
        Holding { settled: crews.remove(0), open }
    });
    holdings.boxed()
}

proptest! {
    #[test]
    fn holdings_join_as_a_semilattice(a in any_holding(), b in any_holding(), c in any_holding()) {
        let join = |a: &Holding, b: &Holding| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        // What follows is above what was: whoever joins it later learns of it.
        for next in [a.with_open(crew(9, 0)), a.with_newest_settled()].into_iter().flatten() {
            prop_assert_eq!(join(&a, &next), next);
        }
    }

    #[test]
    fn names_differ_when_holdings_do(a in any_holding(), b in any_holding()) {
        prop_assert_eq!(a.name() == b.name(), a == b);
        let in_frames = |holding: &Holding| (holding.name().number(), holding.name().hash_prefix());
        prop_assert_eq!(in_frames(&a) == in_frames(&b), a == b);
    }

    #[test]
    fn a_holding_comes_back_as_it_went(holding in any_holding()) {
        prop_assert_eq!(Holding::from_record(&holding.to_record()), Ok(holding));
    }

    #[test]
    fn whatever_bytes_come_as_a_holding_has_whole_crews_in_order(
        holding in any_holding(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut record = holding.to_record();
        let at = at.index(record.len());
        record[at] = byte;
        if let Ok(read) = Holding::from_record(&record) {
            prop_assert_eq!(read.clone().join(read.clone()), read.clone());
            prop_assert!(read.live().all(Crew::is_whole));
        }
        prop_assert!(Holding::from_record(&record[..at]).is_err());
    }
}

#[test]
fn one_crew_is_named_as_its_layout_is() {
    let one = Holding::new(crew(1, 0));
    assert_eq!(one.name(), crew(1, 0).layout());
    let two = one.with_open(crew(2, 0)).unwrap();
    assert_eq!(two.name().number(), 2);
    assert_ne!(two.name(), crew(2, 0).layout());
    assert_eq!(two.with_newest_settled().unwrap().name(), crew(2, 0).layout());
}

#[test]
fn a_crew_is_opened_when_it_is_newer_than_all_and_fewer_than_two_are_open() {
    let one = Holding::new(crew(2, 1));
    assert_eq!(one.with_newest_settled(), None);
    assert_eq!(one.with_open(crew(2, 1)), None);
    assert_eq!(one.with_open(crew(2, 0)), None);
    let three = one.with_open(crew(3, 0)).unwrap().with_open(crew(4, 0)).unwrap();
    assert_eq!(three.with_open(crew(5, 0)), None);
    assert_eq!(three.with_newest_settled().unwrap(), Holding::new(crew(4, 0)));
}

#[test]
fn every_owner_is_named_once() {
    let node = |id| NodeId::new(id);
    let of = |number, owners: [u128; 3]| Crew { layout: LayoutId::new(number, 0), owners: owners.map(node).to_vec() };
    let holding = Holding::new(of(1, [1, 2, 3])).with_open(of(2, [4, 2, 1])).unwrap();
    assert_eq!(holding.owners(), [1, 2, 3, 4].map(node));
}

#[test]
fn a_holding_that_is_none_is_refused() {
    let refused = |holding: &Holding| Holding::from_record(&holding.to_record()).unwrap_err();
    let (settled, later) = (crew(1, 0), crew(2, 0));
    assert_eq!(refused(&Holding { settled: later.clone(), open: vec![settled.clone()] }), HoldingError::Order);
    assert_eq!(refused(&Holding { settled: later.clone(), open: vec![later] }), HoldingError::Order);
    for owners in [Vec::new(), vec![NodeId::new(1); 2], (0..8).map(NodeId::new).collect()] {
        let crew = Crew { owners, ..settled.clone() };
        assert_eq!(refused(&Holding::new(crew)), HoldingError::Crew(settled.layout));
    }
    assert_eq!(Holding::from_record(&[2]), Err(HoldingError::Format(2)));
    assert_eq!(Holding::from_record(&[]), Err(HoldingError::Malformed));
}

/// The only node of a layout is to take over from another one: it was never told who owns anything, and asks that one.
/// With nobody to ask its record was none, and its shards did not start.
#[test]
fn node_that_replaces_the_only_other_one_knows_whom_to_ask() {
    let address = "127.0.0.1:1".parse().unwrap();
    let member = Member { id: NodeId::new(1), name: "n1".to_owned(), zone: String::new(), weight: 1, address };
    let parameters = Parameters { partitions: 8, replicas: 3, hash_seed: 1 };
    let first = Layout::first(&Roster::new(vec![member]).unwrap(), parameters).unwrap();
    let seat = Seat { node: NodeId::new(2), zone: String::new(), weight: 1 };
    let layout = first.next(vec![seat], vec![NodeId::new(1)], "ann").unwrap();
    let holding = Holding::unknown(&layout, PartitionId::new(0), NodeId::new(2));
    assert_eq!(holding.owners(), [NodeId::new(1)]);
    assert!(!holding.is_known() && Holding::from_record(&holding.to_record()) == Ok(holding));
}

#[test]
fn golden_bytes_pin_the_record() {
    let holding = Holding::new(crew(1, 0)).with_open(crew(2, 0)).unwrap();
    // format | layout 1, hash 0 | 3 owners | 1 open: layout 2, hash 0 | 3 owners
    assert_eq!(holding.to_record(), [1, 1, 0, 3, 5, 6, 7, 1, 2, 0, 3, 10, 11, 12]);
}
