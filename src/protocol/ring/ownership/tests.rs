//! One partition's move, step by step; and every order of steps in small clusters (`model`).

mod model;

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::ring::LayoutId;

fn node(number: u128) -> NodeId {
    NodeId::new(number)
}

fn crew(layout: u32, owners: &[u128]) -> Crew {
    Crew { layout: LayoutId::new(layout, 7), owners: owners.iter().copied().map(node).collect() }
}

/// Nodes that do what their steps say, and hear what others say at once; who is away does and hears nothing.
struct Field {
    nodes: BTreeMap<NodeId, Ownership>,
    away: BTreeSet<NodeId>,
    /// Those who are away have been so for a minute.
    absent: bool,
    register: Register,
}

impl Field {
    fn new(nodes: u128, first: &Crew) -> Self {
        let holding = Holding::new(first.clone());
        let part = |me| (me, Ownership::new(me, 2, holding.clone(), first.owners().contains(&me)));
        let nodes = (1..=nodes).map(|number| part(node(number))).collect();
        Self { nodes, away: BTreeSet::new(), absent: false, register: Register::default() }
    }

    fn want(&mut self, wanted: &Crew) {
        self.nodes.values_mut().for_each(|ownership| ownership.handle_layout(wanted.clone()));
    }

    fn steps(&mut self, me: NodeId) -> Vec<Duty> {
        let none = BTreeSet::new();
        let others =
            Others { register: &self.register, absent: if self.absent { &self.away } else { &none }, have_told: true };
        self.nodes.get_mut(&me).expect("a node of the field").steps(others)
    }

    fn give_up(&mut self, number: u128, accept_loss: bool) {
        let gone = Gone { word: Word::Admin("ann".to_owned()), accept_loss };
        self.register = std::mem::take(&mut self.register).without(node(number), gone);
    }

    /// Carries out the first step that changes something. None when there is none.
    fn step(&mut self) -> Option<(NodeId, Duty)> {
        let here: Vec<NodeId> = self.nodes.keys().copied().filter(|node| !self.away.contains(node)).collect();
        for me in here {
            for step in self.steps(me) {
                let before = self.nodes.clone();
                self.carry_out(me, &step);
                if self.nodes != before {
                    return Some((me, step));
                }
            }
        }
        None
    }

    fn carry_out(&mut self, me: NodeId, step: &Duty) {
        let name = self.nodes[&me].holding().clone();
        let hears = |other: &NodeId| !self.away.contains(other);
        match step {
            Duty::Adopt(holding) => {
                let here: Vec<NodeId> = self.nodes.keys().copied().filter(hears).collect();
                for other in here {
                    let ownership = self.nodes.get_mut(&other).expect("it is there");
                    if other == me {
                        ownership.adopt(holding.clone());
                    } else {
                        ownership.handle_holding(holding);
                    }
                }
            }
            Duty::Compare(with) if hears(with) && *self.nodes[with].holding() == name => {
                self.nodes.get_mut(&me).expect("it is there").handle_compared(*with);
            }
            Duty::Compare(_) => {}
            Duty::Tell(mark, others) => {
                for other in others.clone().iter().filter(|other| hears(other)) {
                    let ownership = self.nodes.get_mut(other).expect("it is there");
                    if *ownership.holding() == name {
                        ownership.handle_mark(me, *mark);
                    }
                }
            }
            Duty::Drop => self.nodes.get_mut(&me).expect("it is there").handle_dropped(),
        }
    }

    /// Until nothing changes any more.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            if self.step().is_none() {
                return;
            }
        }
        panic!("it never ends: {:#?}", self.nodes);
    }

    fn parts(&self) -> Vec<Part> {
        self.nodes.values().map(Ownership::part).collect()
    }

    fn holding(&self, number: u128) -> &Holding {
        self.nodes[&node(number)].holding()
    }
}

use Part::{Guest, Joining, Leaving, Owner, Stranger};

#[test]
fn owner_is_replaced_by_way_of_guest_and_joint_crews() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    assert_eq!(field.step(), None, "nothing is wanted but what is");
    field.want(&crew(2, &[1, 2, 4]));
    assert_eq!(field.parts(), [Owner, Owner, Owner, Guest]);
    assert!([1, 2, 3].iter().all(|owner| field.steps(node(*owner)).is_empty()), "nobody waits for a guest");
    let mut seen = vec![field.parts()];
    while field.step().is_some() {
        let parts = field.parts();
        if seen.last() != Some(&parts) {
            seen.push(parts);
        }
    }
    let ways: BTreeSet<Part> = seen.iter().map(|parts| parts[3]).collect();
    assert_eq!(ways, BTreeSet::from([Owner, Joining, Guest]), "{seen:?}");
    assert!(seen.iter().any(|parts| parts[2] == Leaving), "{seen:?}");
    assert_eq!(field.parts(), [Owner, Owner, Stranger, Owner]);
    assert!(field.nodes.values().all(|ownership| *ownership.holding() == Holding::new(crew(2, &[1, 2, 4]))));
}

#[test]
fn partition_whose_owners_stay_keeps_its_holding_and_its_name() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    field.want(&crew(2, &[1, 2, 3]));
    assert_eq!(field.step(), None);
    assert_eq!(field.holding(1).name(), crew(1, &[]).layout());
}

#[test]
fn one_absent_owner_does_not_stop_the_others() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    field.away.insert(node(3));
    field.want(&crew(2, &[1, 2, 4]));
    field.settle();
    assert_eq!(field.parts()[3], Guest, "it may answer yet");
    field.absent = true;
    field.settle();
    assert_eq!(field.parts()[3], Owner);
    // It comes back, learns what it missed, gives what it has, and goes.
    field.away.clear();
    field.nodes.get_mut(&node(3)).unwrap().handle_holding(&Holding::new(crew(2, &[1, 2, 4])));
    field.settle();
    assert_eq!(field.parts(), [Owner, Owner, Stranger, Owner]);
}

#[test]
fn two_absent_owners_of_three_stop_it_until_their_loss_is_accepted() {
    let mut field = Field::new(5, &crew(1, &[1, 2, 3]));
    (field.away, field.absent) = (BTreeSet::from([node(2), node(3)]), true);
    field.want(&crew(2, &[1, 4, 5]));
    field.settle();
    assert_eq!(field.holding(1), &Holding::new(crew(1, &[1, 2, 3])));
    (2..=3).for_each(|number| field.give_up(number, false));
    field.settle();
    assert_eq!(field.parts()[3], Guest, "what only they have would be lost, and nobody has said that it may be");
    (2..=3).for_each(|number| field.give_up(number, true));
    field.settle();
    assert_eq!(field.holding(4), &Holding::new(crew(2, &[1, 4, 5])));
}

#[test]
fn move_that_is_undone_in_the_middle_ends_where_it_began() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    field.want(&crew(2, &[1, 2, 4]));
    while field.parts()[3] != Joining {
        field.step().expect("it goes on");
    }
    field.want(&crew(3, &[1, 2, 3]));
    field.settle();
    assert_eq!(field.parts(), [Owner, Owner, Owner, Stranger]);
    assert!(field.nodes.values().all(|ownership| *ownership.holding() == Holding::new(crew(3, &[1, 2, 3]))));
}

/// A node leaves while somebody who has not heard of it opens a crew of that node alone. Settled, the crew had nobody,
/// and the only copy was dropped (seed 412112839797951).
#[test]
fn crew_of_those_who_have_left_does_not_settle_and_the_next_one_takes_over() {
    let mut field = Field::new(3, &crew(1, &[1]));
    let open = Holding::new(crew(1, &[1])).with_open(crew(2, &[2])).expect("the first that is open");
    field.nodes.values_mut().for_each(|ownership| ownership.adopt(open.clone()));
    field.away.insert(node(2));
    field.register =
        std::mem::take(&mut field.register).without(node(2), Gone { word: Word::Itself, accept_loss: false });
    field.settle();
    assert_eq!(field.holding(1), &open);
    field.want(&crew(3, &[3]));
    field.settle();
    assert_eq!(field.holding(3), &Holding::new(crew(3, &[3])));
}

/// A newcomer that may have lost something does not count itself: where its crew needs it, the crew waits.
#[test]
fn crew_does_not_settle_on_a_newcomer_that_lost_its_disk() {
    let mut field = Field::new(2, &crew(1, &[1]));
    field.want(&crew(2, &[1, 2]));
    while field.parts()[1] != Joining {
        field.step().expect("it goes on");
    }
    field.nodes.values_mut().for_each(|ownership| ownership.handle_loss(node(2)));
    field.settle();
    assert_eq!(field.parts(), [Owner, Joining]);
    field.nodes.get_mut(&node(2)).unwrap().set_doubt(false);
    field.settle();
    assert_eq!(field.parts(), [Owner, Owner]);
}

/// The disk of a newcomer is new, and in doubt until all members have vouched for it. One that is away for a week never
/// does, and nothing moved for so long.
#[test]
fn newcomer_in_doubt_takes_over_where_enough_others_took_part() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    (field.away, field.absent) = (BTreeSet::from([node(3)]), true);
    field.nodes.get_mut(&node(4)).unwrap().set_doubt(true);
    field.want(&crew(2, &[1, 2, 4]));
    field.settle();
    assert_eq!(field.holding(4), &Holding::new(crew(2, &[1, 2, 4])));
}

/// Only settled owners open a crew, and all of them have burned down: the partition stayed without owners for ever.
#[test]
fn partition_whose_owners_are_all_gone_begins_anew_once_that_is_accepted() {
    let mut field = Field::new(3, &crew(1, &[1]));
    field.away.insert(node(1));
    field.give_up(1, false);
    field.want(&crew(2, &[2, 3]));
    field.settle();
    assert_eq!(field.parts()[1], Guest, "nobody has said that it may be lost");
    field.give_up(1, true);
    field.settle();
    assert_eq!(field.holding(3), &Holding::new(crew(2, &[2, 3])));
}

/// Whoever was to have the partition burns down before it was compared with the one that gives it away.
#[test]
fn last_copy_is_not_dropped_when_its_new_owner_is_gone() {
    let mut field = Field::new(3, &crew(1, &[1]));
    let moved = Holding::new(crew(2, &[2]));
    field.nodes.values_mut().for_each(|ownership| ownership.adopt(moved.clone()));
    field.away.insert(node(2));
    field.give_up(2, true);
    field.settle();
    assert_eq!(field.parts()[0], Leaving);
    field.want(&crew(3, &[3]));
    field.settle();
    assert_eq!((field.parts()[0], field.parts()[2]), (Stranger, Owner), "it has given what it had");
}

/// Seed 9200000887. To who has missed a move, the way back is only another order of the owners that it knows.
#[test]
fn owner_that_missed_a_move_does_not_settle_the_way_back_alone() {
    let mut field = Field::new(4, &crew(1, &[1, 2, 3]));
    (field.away, field.absent) = (BTreeSet::from([node(3)]), true);
    field.want(&crew(2, &[1, 2, 4]));
    field.settle();
    field.away = BTreeSet::from([1, 2, 4].map(node));
    field.want(&crew(3, &[2, 1, 3]));
    field.settle();
    assert_eq!(field.holding(3).settled(), &crew(1, &[1, 2, 3]), "what 2 and 4 confirmed is on neither 1 nor 3");
    field.away.clear();
    field.nodes.get_mut(&node(3)).unwrap().handle_holding(&Holding::new(crew(2, &[1, 2, 4])));
    field.settle();
    assert_eq!(field.holding(3), &Holding::new(crew(3, &[2, 1, 3])));
}

#[test]
fn another_order_of_the_same_owners_does_not_wait_for_one_that_is_absent() {
    let mut field = Field::new(3, &crew(1, &[1, 2, 3]));
    (field.away, field.absent) = (BTreeSet::from([node(3)]), true);
    field.want(&crew(2, &[2, 1, 3]));
    field.settle();
    assert_eq!(field.holding(1), &Holding::new(crew(2, &[2, 1, 3])));
}

/// No third crew is opened beside two, and neither of these could ever settle.
#[test]
fn two_newcomers_that_burn_down_one_after_the_other_do_not_stop_the_third() {
    let mut field = Field::new(4, &crew(1, &[1]));
    let open = field.holding(1).with_open(crew(2, &[2])).unwrap().with_open(crew(3, &[3])).unwrap();
    field.nodes.values_mut().for_each(|ownership| ownership.adopt(open.clone()));
    field.away = BTreeSet::from([2, 3].map(node));
    (2..=3).for_each(|number| field.give_up(number, true));
    field.want(&crew(4, &[4]));
    field.settle();
    assert_eq!(field.holding(4), &Holding::new(crew(4, &[4])));
}

proptest! {
    /// Whatever is wanted, by one administrator after the other and told at any time, it is had in the end, and nobody
    /// else keeps a copy.
    #[test]
    fn what_is_wanted_last_is_had_in_the_end(
        changes in prop::collection::vec((prop::sample::subsequence(vec![1, 2, 3, 4, 5, 6], 1..=4), 0..40_u8), 1..5),
    ) {
        let mut field = Field::new(6, &crew(1, &[1, 2, 3]));
        let mut last = crew(1, &[1, 2, 3]);
        for (layout, (owners, steps)) in (2..).zip(changes) {
            last = crew(layout, &owners);
            field.want(&last);
            (0..steps).for_each(|_| drop(field.step()));
        }
        field.settle();
        for (me, ownership) in &field.nodes {
            prop_assert_eq!(ownership.holding().settled().owners(), last.owners());
            prop_assert!(ownership.holding().open().is_empty());
            let part = if last.owners().contains(me) { Owner } else { Stranger };
            prop_assert_eq!(ownership.part(), part);
        }
    }
}
