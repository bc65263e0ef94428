//! One partition's move, step by step; and every order of steps in small clusters (`model`).

mod model;

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::ring::{LayoutId, Removal};

fn node(number: u128) -> NodeId {
    NodeId::new(number)
}

fn set_of(layout: u32, owners: &[u128]) -> ReplicaSet {
    ReplicaSet { layout: LayoutId::new(layout, 7), owners: owners.iter().copied().map(node).collect() }
}

/// Nodes that do what their steps say, and hear what others say at once; who is away does and hears nothing.
struct TestCluster {
    nodes: BTreeMap<NodeId, Ownership>,
    offline: BTreeSet<NodeId>,
    /// Those who are away have been so for a minute.
    absent: bool,
    registry: MemberRegistry,
}

impl TestCluster {
    fn new(nodes: u128, first: &ReplicaSet) -> Self {
        let config = ReplicaConfig::new(first.clone());
        let role = |me| (me, Ownership::new(me, 2, config.clone(), first.owners().contains(&me)));
        let nodes = (1..=nodes).map(|number| role(node(number))).collect();
        Self { nodes, offline: BTreeSet::new(), absent: false, registry: MemberRegistry::default() }
    }

    fn set_desired(&mut self, desired: &ReplicaSet) {
        self.nodes.values_mut().for_each(|ownership| ownership.handle_layout(desired.clone()));
    }

    fn actions(&mut self, me: NodeId) -> Vec<Action> {
        let none = BTreeSet::new();
        let others = PeerView {
            registry: &self.registry,
            absent: if self.absent { &self.offline } else { &none },
            all_reported: true,
        };
        self.nodes.get_mut(&me).expect("a node of the field").actions(others)
    }

    fn declare_dead(&mut self, number: u128, accept_loss: bool) {
        let removal = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss };
        self.registry = std::mem::take(&mut self.registry).with_removal(node(number), removal);
    }

    /// Carries out the first step that changes something. None when there is none.
    fn step(&mut self) -> Option<(NodeId, Action)> {
        let here: Vec<NodeId> = self.nodes.keys().copied().filter(|node| !self.offline.contains(node)).collect();
        for me in here {
            for step in self.actions(me) {
                let before = self.nodes.clone();
                self.apply(me, &step);
                if self.nodes != before {
                    return Some((me, step));
                }
            }
        }
        None
    }

    fn apply(&mut self, me: NodeId, step: &Action) {
        let name = self.nodes[&me].config().clone();
        let hears = |other: &NodeId| !self.offline.contains(other);
        match step {
            Action::Adopt(config) => {
                let here: Vec<NodeId> = self.nodes.keys().copied().filter(hears).collect();
                for other in here {
                    let ownership = self.nodes.get_mut(&other).expect("it is there");
                    if other == me {
                        ownership.adopt(config.clone());
                    } else {
                        ownership.handle_config(config);
                    }
                }
            }
            Action::Compare(with) if hears(with) && *self.nodes[with].config() == name => {
                self.nodes.get_mut(&me).expect("it is there").handle_compared(*with);
            }
            Action::Compare(_) => {}
            Action::Announce(fingerprint, others) => {
                for other in others.clone().iter().filter(|other| hears(other)) {
                    let ownership = self.nodes.get_mut(other).expect("it is there");
                    if *ownership.config() == name {
                        ownership.handle_catch_up(me, *fingerprint);
                    }
                }
            }
            Action::DropReplica => self.nodes.get_mut(&me).expect("it is there").handle_dropped(),
        }
    }

    /// Until nothing changes any more.
    fn run_until_stable(&mut self) {
        for _ in 0..1_000 {
            if self.step().is_none() {
                return;
            }
        }
        panic!("it never ends: {:#?}", self.nodes);
    }

    fn roles(&self) -> Vec<ReplicaRole> {
        self.nodes.values().map(Ownership::role).collect()
    }

    fn config(&self, number: u128) -> &ReplicaConfig {
        self.nodes[&node(number)].config()
    }
}

use ReplicaRole::{Joining, Learner, Leaving, NotOwner, Owner};

#[test]
fn owner_is_replaced_by_way_of_guest_and_joint_crews() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    assert_eq!(cluster.step(), None, "nothing is wanted but what is");
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    assert_eq!(cluster.roles(), [Owner, Owner, Owner, Learner]);
    assert!([1, 2, 3].iter().all(|owner| cluster.actions(node(*owner)).is_empty()), "nobody waits for a guest");
    let mut seen = vec![cluster.roles()];
    while cluster.step().is_some() {
        let roles = cluster.roles();
        if seen.last() != Some(&roles) {
            seen.push(roles);
        }
    }
    let ways: BTreeSet<ReplicaRole> = seen.iter().map(|roles| roles[3]).collect();
    assert_eq!(ways, BTreeSet::from([Owner, Joining, Learner]), "{seen:?}");
    assert!(seen.iter().any(|roles| roles[2] == Leaving), "{seen:?}");
    assert_eq!(cluster.roles(), [Owner, Owner, NotOwner, Owner]);
    assert!(cluster.nodes.values().all(|ownership| *ownership.config() == ReplicaConfig::new(set_of(2, &[1, 2, 4]))));
}

#[test]
fn partition_whose_owners_stay_keeps_its_holding_and_its_name() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.set_desired(&set_of(2, &[1, 2, 3]));
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.config(1).id(), set_of(1, &[]).layout());
}

#[test]
fn one_absent_owner_does_not_stop_the_others() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.offline.insert(node(3));
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[3], Learner, "it may answer yet");
    cluster.absent = true;
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[3], Owner);
    // It comes back, learns what it missed, gives what it has, and goes.
    cluster.offline.clear();
    cluster.nodes.get_mut(&node(3)).unwrap().handle_config(&ReplicaConfig::new(set_of(2, &[1, 2, 4])));
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Owner, NotOwner, Owner]);
}

#[test]
fn two_absent_owners_of_three_stop_it_until_their_loss_is_accepted() {
    let mut cluster = TestCluster::new(5, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(2), node(3)]), true);
    cluster.set_desired(&set_of(2, &[1, 4, 5]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(1), &ReplicaConfig::new(set_of(1, &[1, 2, 3])));
    (2..=3).for_each(|number| cluster.declare_dead(number, false));
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[3], Learner, "what only they have would be lost, and nobody has said that it may be");
    (2..=3).for_each(|number| cluster.declare_dead(number, true));
    cluster.run_until_stable();
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(2, &[1, 4, 5])));
}

#[test]
fn move_that_is_undone_in_the_middle_ends_where_it_began() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    while cluster.roles()[3] != Joining {
        cluster.step().expect("it goes on");
    }
    cluster.set_desired(&set_of(3, &[1, 2, 3]));
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Owner, Owner, NotOwner]);
    assert!(cluster.nodes.values().all(|ownership| *ownership.config() == ReplicaConfig::new(set_of(3, &[1, 2, 3]))));
}

/// A node leaves while somebody who has not heard of it opens a crew of that node alone. Settled, the crew had nobody,
/// and the only copy was dropped (seed 412112839797951).
#[test]
fn crew_of_those_who_have_left_does_not_settle_and_the_next_one_takes_over() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    let pending = ReplicaConfig::new(set_of(1, &[1])).with_pending(set_of(2, &[2])).expect("the first that is open");
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(pending.clone()));
    cluster.offline.insert(node(2));
    cluster.registry = std::mem::take(&mut cluster.registry)
        .with_removal(node(2), Removal { by: RemovedBy::Itself, accept_loss: false });
    cluster.run_until_stable();
    assert_eq!(cluster.config(1), &pending);
    cluster.set_desired(&set_of(3, &[3]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(3, &[3])));
}

/// A newcomer that may have lost something does not count itself: where its crew needs it, the crew waits.
#[test]
fn crew_does_not_settle_on_a_newcomer_that_lost_its_disk() {
    let mut cluster = TestCluster::new(2, &set_of(1, &[1]));
    cluster.set_desired(&set_of(2, &[1, 2]));
    while cluster.roles()[1] != Joining {
        cluster.step().expect("it goes on");
    }
    cluster.nodes.values_mut().for_each(|ownership| ownership.handle_loss(node(2)));
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Joining]);
    cluster.nodes.get_mut(&node(2)).unwrap().set_unverified(false);
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Owner]);
}

/// The disk of a newcomer is new, and in doubt until all members have vouched for it. One that is away for a week never
/// does, and nothing moved for so long.
#[test]
fn newcomer_in_doubt_takes_over_where_enough_others_took_part() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.nodes.get_mut(&node(4)).unwrap().set_unverified(true);
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(2, &[1, 2, 4])));
}

/// Only settled owners open a crew, and all of them have burned down: the partition stayed without owners for ever.
#[test]
fn partition_whose_owners_are_all_gone_begins_anew_once_that_is_accepted() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    cluster.offline.insert(node(1));
    cluster.declare_dead(1, false);
    cluster.set_desired(&set_of(2, &[2, 3]));
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[1], Learner, "nobody has said that it may be lost");
    cluster.declare_dead(1, true);
    cluster.run_until_stable();
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(2, &[2, 3])));
}

/// Whoever was to have the partition burns down before it was compared with the one that gives it away.
#[test]
fn last_copy_is_not_dropped_when_its_new_owner_is_gone() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    let moved = ReplicaConfig::new(set_of(2, &[2]));
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(moved.clone()));
    cluster.offline.insert(node(2));
    cluster.declare_dead(2, true);
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[0], Leaving);
    cluster.set_desired(&set_of(3, &[3]));
    cluster.run_until_stable();
    assert_eq!((cluster.roles()[0], cluster.roles()[2]), (NotOwner, Owner), "it has given what it had");
}

/// Seed 9200000887. To who has missed a move, the way back is only another order of the owners that it knows.
#[test]
fn owner_that_missed_a_move_does_not_settle_the_way_back_alone() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    cluster.run_until_stable();
    cluster.offline = BTreeSet::from([1, 2, 4].map(node));
    cluster.set_desired(&set_of(3, &[2, 1, 3]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(3).current(), &set_of(1, &[1, 2, 3]), "what 2 and 4 confirmed is on neither 1 nor 3");
    cluster.offline.clear();
    cluster.nodes.get_mut(&node(3)).unwrap().handle_config(&ReplicaConfig::new(set_of(2, &[1, 2, 4])));
    cluster.run_until_stable();
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(3, &[2, 1, 3])));
}

#[test]
fn another_order_of_the_same_owners_does_not_wait_for_one_that_is_absent() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.set_desired(&set_of(2, &[2, 1, 3]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(1), &ReplicaConfig::new(set_of(2, &[2, 1, 3])));
}

/// No third crew is opened beside two, and neither of these could ever settle.
#[test]
fn two_newcomers_that_burn_down_one_after_the_other_do_not_stop_the_third() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1]));
    let pending = cluster.config(1).with_pending(set_of(2, &[2])).unwrap().with_pending(set_of(3, &[3])).unwrap();
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(pending.clone()));
    cluster.offline = BTreeSet::from([2, 3].map(node));
    (2..=3).for_each(|number| cluster.declare_dead(number, true));
    cluster.set_desired(&set_of(4, &[4]));
    cluster.run_until_stable();
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(4, &[4])));
}

proptest! {
    /// Whatever is wanted, by one administrator after the other and told at any time, it is had in the end, and nobody
    /// else keeps a copy.
    #[test]
    fn what_is_wanted_last_is_had_in_the_end(
        changes in prop::collection::vec((prop::sample::subsequence(vec![1, 2, 3, 4, 5, 6], 1..=4), 0..40_u8), 1..5),
    ) {
        let mut cluster = TestCluster::new(6, &set_of(1, &[1, 2, 3]));
        let mut last = set_of(1, &[1, 2, 3]);
        for (layout, (owners, actions)) in (2..).zip(changes) {
            last = set_of(layout, &owners);
            cluster.set_desired(&last);
            (0..actions).for_each(|_| drop(cluster.step()));
        }
        cluster.run_until_stable();
        for (me, ownership) in &cluster.nodes {
            prop_assert_eq!(ownership.config().current().owners(), last.owners());
            prop_assert!(ownership.config().pending().is_empty());
            let role = if last.owners().contains(me) { Owner } else { NotOwner };
            prop_assert_eq!(ownership.role(), role);
        }
    }
}
