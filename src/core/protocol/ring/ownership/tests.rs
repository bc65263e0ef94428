//! Step-by-step tests of one partition's move. The `model` module explores the interleavings in small clusters.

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

/// A set of `Ownership` state machines with immediate message delivery. Offline nodes neither act nor receive.
struct TestCluster {
    nodes: BTreeMap<NodeId, Ownership>,
    offline: BTreeSet<NodeId>,
    /// Whether the offline nodes have been unreachable for a minute.
    absent: bool,
    registry: MemberRegistry,
}

impl TestCluster {
    fn new(nodes: u128, first: &ReplicaSet) -> Self {
        let config = ReplicaConfig::new(first.clone());
        let role = |me| (me, Ownership::new(me, config.clone(), first.owners().contains(&me)));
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
        self.nodes.get_mut(&me).expect("node exists").actions(others)
    }

    fn declare_dead(&mut self, number: u128, accept_loss: bool) {
        let removal = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss };
        self.registry = std::mem::take(&mut self.registry).with_removal(node(number), removal);
    }

    /// Performs and returns the first action that changes any node's state, or returns `None` if there is none.
    fn step(&mut self) -> Option<(NodeId, Action)> {
        let online: Vec<NodeId> = self.nodes.keys().copied().filter(|node| !self.offline.contains(node)).collect();
        for me in online {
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
        let own_config = self.nodes[&me].config().clone();
        let is_online = |other: &NodeId| !self.offline.contains(other);
        match step {
            Action::Adopt(config) => {
                let online: Vec<NodeId> = self.nodes.keys().copied().filter(is_online).collect();
                for other in online {
                    let ownership = self.nodes.get_mut(&other).expect("node exists");
                    if other == me {
                        ownership.adopt(config.clone());
                    } else {
                        ownership.handle_config(config);
                    }
                }
            }
            Action::Compare(with) if is_online(with) && *self.nodes[with].config() == own_config => {
                self.nodes.get_mut(&me).expect("node exists").handle_compared(*with);
            }
            Action::Compare(_) => {}
            Action::Announce(status, others) => {
                for other in others.clone().iter().filter(|other| is_online(other)) {
                    let ownership = self.nodes.get_mut(other).expect("node exists");
                    if *ownership.config() == own_config {
                        ownership.handle_catch_up(me, *status);
                    }
                }
            }
            Action::DropReplica => self.nodes.get_mut(&me).expect("node exists").handle_dropped(),
        }
    }

    /// Performs actions until no node's state changes.
    fn run_until_stable(&mut self) {
        for _ in 0..1_000 {
            if self.step().is_none() {
                return;
            }
        }
        panic!("cluster did not stabilize: {:#?}", self.nodes);
    }

    /// Makes `owners` the desired set, and runs until the move has ended or is blocked.
    fn apply_layout(&mut self, layout: u32, owners: &[u128]) {
        self.set_desired(&set_of(layout, owners));
        self.run_until_stable();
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
fn replacement_node_becomes_learner_then_joining_then_owner() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    assert_eq!(cluster.step(), None, "ownership already matches the layout");
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    assert_eq!(cluster.roles(), [Owner, Owner, Owner, Learner]);
    assert!([1, 2, 3].iter().all(|owner| cluster.actions(node(*owner)).is_empty()), "owners have nothing to do yet");
    let mut seen = vec![cluster.roles()];
    while cluster.step().is_some() {
        let roles = cluster.roles();
        if seen.last() != Some(&roles) {
            seen.push(roles);
        }
    }
    let new_node_roles: BTreeSet<ReplicaRole> = seen.iter().map(|roles| roles[3]).collect();
    assert_eq!(new_node_roles, BTreeSet::from([Owner, Joining, Learner]), "{seen:?}");
    assert!(seen.iter().any(|roles| roles[2] == Leaving), "{seen:?}");
    assert_eq!(cluster.roles(), [Owner, Owner, NotOwner, Owner]);
    assert!(cluster.nodes.values().all(|ownership| *ownership.config() == ReplicaConfig::new(set_of(2, &[1, 2, 4]))));
}

#[test]
fn partition_with_unchanged_owners_keeps_its_config_id() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.set_desired(&set_of(2, &[1, 2, 3]));
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.config(1).id(), set_of(1, &[]).layout());
}

#[test]
fn move_completes_with_one_owner_unreachable() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.offline.insert(node(3));
    cluster.apply_layout(2, &[1, 2, 4]);
    assert_eq!(cluster.roles()[3], Learner, "the offline owner has not timed out yet");
    cluster.absent = true;
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[3], Owner);
    // The old owner returns, learns the new configuration, hands over its copy and drops it.
    cluster.offline.clear();
    cluster.nodes.get_mut(&node(3)).unwrap().handle_config(&ReplicaConfig::new(set_of(2, &[1, 2, 4])));
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Owner, NotOwner, Owner]);
}

#[test]
fn two_dead_owners_block_a_move_until_loss_is_accepted() {
    let mut cluster = TestCluster::new(5, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(2), node(3)]), true);
    cluster.apply_layout(2, &[1, 4, 5]);
    assert_eq!(cluster.config(1), &ReplicaConfig::new(set_of(1, &[1, 2, 3])));
    (2..=3).for_each(|number| cluster.declare_dead(number, false));
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[3], Learner, "the loss has not been accepted");
    (2..=3).for_each(|number| cluster.declare_dead(number, true));
    cluster.run_until_stable();
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(2, &[1, 4, 5])));
}

#[test]
fn undo_during_a_move_restores_the_original_owners() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    cluster.set_desired(&set_of(2, &[1, 2, 4]));
    while cluster.roles()[3] != Joining {
        cluster.step().expect("move makes progress");
    }
    cluster.apply_layout(3, &[1, 2, 3]);
    assert_eq!(cluster.roles(), [Owner, Owner, Owner, NotOwner]);
    assert!(cluster.nodes.values().all(|ownership| *ownership.config() == ReplicaConfig::new(set_of(3, &[1, 2, 3]))));
}

/// Regression test for seed 412112839797951: a node left while an owner that was unaware of this added a pending set of
/// only that node. The set was promoted, and the only copy was dropped.
#[test]
fn pending_set_of_removed_nodes_is_superseded_not_promoted() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    let pending = ReplicaConfig::new(set_of(1, &[1])).with_pending(set_of(2, &[2])).expect("no set is pending yet");
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(pending.clone()));
    cluster.offline.insert(node(2));
    cluster.registry = std::mem::take(&mut cluster.registry)
        .with_removal(node(2), Removal { by: RemovedBy::Itself, accept_loss: false });
    cluster.run_until_stable();
    assert_eq!(cluster.config(1), &pending);
    cluster.apply_layout(3, &[3]);
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(3, &[3])));
}

/// An unverified new owner does not count itself, so a set that needs it for a quorum must wait.
#[test]
fn promotion_waits_for_a_new_owner_that_lost_its_disk() {
    let mut cluster = TestCluster::new(2, &set_of(1, &[1]));
    cluster.set_desired(&set_of(2, &[1, 2]));
    while cluster.roles()[1] != Joining {
        cluster.step().expect("move makes progress");
    }
    cluster.nodes.values_mut().for_each(|ownership| ownership.handle_loss(node(2)));
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Joining]);
    cluster.nodes.get_mut(&node(2)).unwrap().set_unverified(false);
    cluster.run_until_stable();
    assert_eq!(cluster.roles(), [Owner, Owner]);
}

/// Regression test: a new node is unverified until all members have confirmed its disk epoch, so one member that was
/// down blocked every move.
#[test]
fn unverified_new_owner_is_promoted_if_enough_others_took_part() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.nodes.get_mut(&node(4)).unwrap().set_unverified(true);
    cluster.apply_layout(2, &[1, 2, 4]);
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(2, &[1, 2, 4])));
}

/// Regression test: only current owners could add a pending set, so a partition whose owners were all dead never got
/// new ones.
#[test]
fn orphaned_partition_gets_new_owners_once_loss_is_accepted() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    cluster.offline.insert(node(1));
    cluster.declare_dead(1, false);
    cluster.apply_layout(2, &[2, 3]);
    assert_eq!(cluster.roles()[1], Learner, "the loss has not been accepted");
    cluster.declare_dead(1, true);
    cluster.run_until_stable();
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(2, &[2, 3])));
}

/// The new owner dies before its final exchange with the leaving node.
#[test]
fn last_copy_is_kept_when_the_new_owner_is_removed() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1]));
    let moved = ReplicaConfig::new(set_of(2, &[2]));
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(moved.clone()));
    cluster.offline.insert(node(2));
    cluster.declare_dead(2, true);
    cluster.run_until_stable();
    assert_eq!(cluster.roles()[0], Leaving);
    cluster.apply_layout(3, &[3]);
    assert_eq!((cluster.roles()[0], cluster.roles()[2]), (NotOwner, Owner), "the old owner has handed over");
}

/// Regression test for seed 9200000887. To an owner that missed a move, its reversal looks like a reordering of the
/// known owners.
#[test]
fn owner_that_missed_a_move_cannot_promote_its_reversal_alone() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.apply_layout(2, &[1, 2, 4]);
    cluster.offline = BTreeSet::from([1, 2, 4].map(node));
    cluster.apply_layout(3, &[2, 1, 3]);
    assert_eq!(cluster.config(3).current(), &set_of(1, &[1, 2, 3]), "1 and 3 lack writes acknowledged by 2 and 4");
    cluster.offline.clear();
    cluster.nodes.get_mut(&node(3)).unwrap().handle_config(&ReplicaConfig::new(set_of(2, &[1, 2, 4])));
    cluster.run_until_stable();
    assert_eq!(cluster.config(3), &ReplicaConfig::new(set_of(3, &[2, 1, 3])));
}

#[test]
fn reordering_owners_does_not_wait_for_an_unreachable_one() {
    let mut cluster = TestCluster::new(3, &set_of(1, &[1, 2, 3]));
    (cluster.offline, cluster.absent) = (BTreeSet::from([node(3)]), true);
    cluster.apply_layout(2, &[2, 1, 3]);
    assert_eq!(cluster.config(1), &ReplicaConfig::new(set_of(2, &[2, 1, 3])));
}

#[test]
fn third_pending_set_replaces_an_absent_node_that_both_others_wait_for() {
    let mut cluster = TestCluster::new(6, &set_of(1, &[1, 2, 3]));
    let first = ReplicaConfig::new(set_of(1, &[1, 2, 3])).with_pending(set_of(2, &[1, 2, 4])).unwrap();
    let stuck = first.with_pending(set_of(3, &[1, 4, 5])).unwrap();
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(stuck.clone()));
    cluster.offline.insert(node(4));
    cluster.apply_layout(4, &[1, 5, 6]);
    assert_eq!(*cluster.nodes[&node(1)].config(), stuck);

    cluster.absent = true;
    cluster.run_until_stable();
    assert_eq!(*cluster.nodes[&node(1)].config(), ReplicaConfig::new(set_of(4, &[1, 5, 6])));
}

#[test]
fn set_that_is_smaller_than_any_other_waits_for_its_nodes() {
    let three = [1, 2, 3];
    let five = set_of(2, &[1, 2, 3, 4, 5]);
    let growing = ReplicaConfig::new(set_of(1, &three)).with_pending(five.clone()).unwrap();
    for config in [growing, ReplicaConfig::new(five)] {
        let mut cluster = TestCluster::new(5, config.current());
        cluster.set_desired(&set_of(3, &three));
        for is_down in [true, false] {
            let owner = cluster.nodes.get_mut(&node(1)).unwrap();
            owner.adopt(config.clone());
            owner.set_down(|peer| is_down && peer == node(3));
            assert_eq!(cluster.actions(node(1)).iter().any(|action| matches!(action, Action::Adopt(_))), !is_down);
        }
    }
}

/// The limit of two pending sets must not apply when neither of them can ever be promoted.
#[test]
fn two_dead_pending_sets_do_not_block_a_third() {
    let mut cluster = TestCluster::new(4, &set_of(1, &[1]));
    let pending = cluster.config(1).with_pending(set_of(2, &[2])).unwrap().with_pending(set_of(3, &[3])).unwrap();
    cluster.nodes.values_mut().for_each(|ownership| ownership.adopt(pending.clone()));
    cluster.offline = BTreeSet::from([2, 3].map(node));
    (2..=3).for_each(|number| cluster.declare_dead(number, true));
    cluster.apply_layout(4, &[4]);
    assert_eq!(cluster.config(4), &ReplicaConfig::new(set_of(4, &[4])));
}

proptest! {
    /// After any sequence of layout changes with any timing, the last layout's nodes own the partition, and no other
    /// node keeps a copy.
    #[test]
    fn ownership_converges_to_the_last_layout(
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
