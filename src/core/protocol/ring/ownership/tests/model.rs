//! A breadth-first model checker for small clusters that run the real [`Ownership`] code. It models one partition, one
//! write and any number of strict reads.
//!
//! The property is that once the write has been acknowledged or returned by a read, every later strict read returns it.
//! Merges are joins, so one write represents all. Each injected [`ModelBug`] must produce a counterexample, which shows
//! that the search is effective.
//!
//! The search for empty partitions is a special case of these reads. It counts the replies of verified owners with the
//! same configuration, and gives up if that has a pending set or a reply has the write.
//!
//! Two simplifications keep the state space small. Any node may receive any past announcement or configuration at any
//! time, so frames are not modeled. A set may also become pending before its learners are warm, because warming up
//! affects only performance.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use xxhash_rust::xxh3::Xxh3;

use super::set_of;
use crate::ring::ownership::{Action, CatchUpStatus, Ownership, PeerView};
use crate::ring::{LayoutId, MemberRegistry, Removal, RemovedBy, ReplicaConfig, ReplicaSet};
use crate::types::NodeId;

/// A deliberate protocol defect that the model checker must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelBug {
    NoBug,
    /// New owners become ready without any exchange.
    ReadyUncompared,
    /// A reply counts regardless of its configuration ID.
    IgnoreConfigId,
    /// A request needs a majority of the old N in every set.
    MajorityOfFirstSet,
    /// A read needs a quorum only in the current set.
    ReadOldSetOnly,
    /// A write needs a quorum only in the current set.
    CountOldSetOnly,
    /// The write-back of a read needs a quorum only in the current set.
    StoreMergeOnOldSetOnly,
    /// New owners run exchanges only with the current set.
    CompareCurrentSetOnly,
    /// An unverified owner stops waiting for a dead one, although the loss was not accepted.
    VerifyWithoutDeadOwner,
}

struct Case {
    bug: ModelBug,
    /// The initial replica set, followed by the desired set of each later layout.
    replica_sets: Vec<ReplicaSet>,
    /// The number of those later sets that are pending from the start.
    pending: usize,
    /// The number of disks that may be lost.
    losses: u8,
    /// A node that may be declared dead at any time. Its loss is never accepted.
    may_die: Option<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ModelState {
    nodes: Vec<Rc<ModelNode>>,
    /// All configurations that any node has adopted.
    reached: Rc<BTreeSet<ReplicaConfig>>,
    /// The nodes that announced `Ready`, each with the configuration under which it did.
    ready: Rc<BTreeSet<(ReplicaConfig, NodeId)>>,
    write: WriteState,
    read: Option<ReadState>,
    losses: u8,
    dead: Option<NodeId>,
}

impl ModelState {
    fn registry(&self) -> MemberRegistry {
        let removal = || Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
        self.dead.map_or_default(|node| MemberRegistry::default().with_removal(node, removal()))
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ModelNode {
    ownership: Ownership,
    has_write: bool,
    unverified: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum WriteState {
    NotStarted,
    /// The write was sent under this configuration, and these nodes have stored it.
    InFlight(ReplicaConfig, BTreeSet<NodeId>),
    /// The write was acknowledged or returned by a read, so later reads must return it.
    Acked,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ReadState {
    config: ReplicaConfig,
    answered: BTreeSet<NodeId>,
    have: BTreeSet<NodeId>,
    /// Whether the replies differed and the write-back is in progress.
    stores: bool,
}

/// One step of a counterexample trace: a description, the node and the configuration ID.
type Event = (&'static str, NodeId, LayoutId);

const NO_NODE: NodeId = NodeId::new(0);

/// The outcome of a search: the number of states, and the trace to the first read that misses an acknowledged write.
struct SearchResult {
    states: usize,
    exhaustive: bool,
    lost: Option<Vec<Event>>,
}

impl Case {
    fn initial_state(&self) -> ModelState {
        let mut members: Vec<NodeId> = self.replica_sets.iter().flat_map(ReplicaSet::owners).copied().collect();
        members.sort_unstable();
        members.dedup();
        let mut first = ReplicaConfig::new(self.replica_sets[0].clone());
        for set in self.replica_sets.iter().skip(1).take(self.pending) {
            first = first.with_pending(set.clone()).unwrap();
        }
        let model_node = |me: &NodeId| {
            let ownership = Ownership::new(*me, first.clone(), first.owners().contains(me));
            Rc::new(ModelNode { ownership, has_write: false, unverified: false })
        };
        ModelState {
            nodes: members.iter().map(model_node).collect(),
            reached: Rc::new(BTreeSet::from([first])),
            ready: Rc::default(),
            write: WriteState::NotStarted,
            read: None,
            losses: self.losses,
            dead: None,
        }
    }

    fn is_met(&self, sender_config: &ReplicaConfig, nodes: &BTreeSet<NodeId>, old_set_only: bool) -> bool {
        let met = |replica_set: &ReplicaSet| {
            let desired = match self.bug {
                ModelBug::MajorityOfFirstSet => self.replica_sets[0].majority(),
                _ => replica_set.majority(),
            };
            replica_set.owners().iter().filter(|owner| nodes.contains(owner)).count() >= desired
        };
        if old_set_only { met(sender_config.current()) } else { sender_config.replica_sets().all(met) }
    }

    /// Returns whether the reply of `model_node` counts for a coordinator that uses `sender_config`.
    fn counts(&self, model_node: &ModelNode, sender_config: &ReplicaConfig) -> bool {
        let same = model_node.ownership.config() == sender_config || self.bug == ModelBug::IgnoreConfigId;
        same && sender_config.owners().contains(&model_node.ownership.me)
    }

    /// Returns all successor states, or an error if a read misses an acknowledged write.
    fn next(&self, state: &ModelState) -> Result<Vec<(Event, ModelState)>, Event> {
        let mut next = Vec::new();
        if let (Some(node), None) = (self.may_die, state.dead) {
            next.push((
                ("is declared dead", node, LayoutId::default()),
                ModelState { dead: Some(node), ..state.clone() },
            ));
        }
        for at in (0..state.nodes.len()).filter(|at| Some(state.nodes[*at].ownership.me) != state.dead) {
            self.change(state, at, &mut next);
            self.compare(state, at, &mut next);
            lose_disk(state, at, &mut next);
        }
        self.write(state, &mut next);
        self.read(state, &mut next)?;
        Ok(next)
    }

    /// Adds the states in which a node adopts a configuration after receiving a layout, a configuration or
    /// announcements.
    fn change(&self, state: &ModelState, at: usize, next: &mut Vec<(Event, ModelState)>) {
        let me = state.nodes[at].ownership.me;
        let from_peers = state.reached.iter().map(|config| (Some(config), None));
        let from_layouts = self.replica_sets.iter().skip(1 + self.pending).map(|desired| (None, Some(desired)));
        let inputs = from_peers.chain(from_layouts).chain([(None, None)]);
        // The `Ready` announcements may arrive now or later.
        let inputs =
            inputs.flat_map(|(config, desired)| [true, false].map(|receives_ready| (config, desired, receives_ready)));
        for (config, desired, receives_ready) in inputs {
            let mut then = state.clone();
            let ownership = &mut Rc::make_mut(&mut then.nodes[at]).ownership;
            if let Some(config) = config {
                ownership.handle_config(config);
            }
            if let Some(desired) = desired {
                ownership.handle_layout(desired.clone());
                desired.owners().iter().for_each(|learner| ownership.handle_catch_up(*learner, CatchUpStatus::Warm));
            }
            let name = ownership.config().clone();
            for (_, ready) in state.ready.iter().filter(|(reported_under, _)| receives_ready && *reported_under == name)
            {
                ownership.handle_catch_up(*ready, CatchUpStatus::Ready);
            }
            if self.bug == ModelBug::ReadyUncompared {
                name.owners().iter().for_each(|owner| ownership.handle_catch_up(*owner, CatchUpStatus::Ready));
            }
            let actions = actions_of(ownership, state);
            if let Some(Action::Adopt(config)) = actions.first() {
                ownership.adopt(config.clone());
                Rc::make_mut(&mut then.reached).insert(config.clone());
                next.push((("adopts the configuration", me, config.id()), then));
            }
        }
    }

    fn compare(&self, state: &ModelState, at: usize, next: &mut Vec<(Event, ModelState)>) {
        let model_node = &state.nodes[at];
        let (me, config) = (model_node.ownership.me, model_node.ownership.config());
        let desired = actions_of(&mut model_node.ownership.clone(), state);
        let is_skipped =
            |owner: &NodeId| self.bug == ModelBug::CompareCurrentSetOnly && !config.current().owners().contains(owner);
        for other in 0..state.nodes.len() {
            let with = state.nodes[other].ownership.me;
            let is_wanted =
                desired.contains(&Action::Compare(with)) || model_node.unverified && config.owners().contains(&with);
            if with == me || Some(with) == state.dead || !is_wanted || state.nodes[other].ownership.config() != config {
                continue;
            }
            let mut then = state.clone();
            let has_write = model_node.has_write || state.nodes[other].has_write;
            for at in [at, other] {
                Rc::make_mut(&mut then.nodes[at]).has_write = has_write;
            }
            if !state.nodes[other].unverified {
                let ModelNode { ownership, unverified, has_write } = Rc::make_mut(&mut then.nodes[at]);
                ownership.handle_compared(with);
                config.owners().into_iter().filter(is_skipped).for_each(|owner| ownership.handle_compared(owner));
                if self.can_verify(ownership, state) {
                    ownership.set_unverified(false);
                    *unverified = false;
                }
                for step in actions_of(ownership, state) {
                    match step {
                        Action::Announce(CatchUpStatus::Ready, _) => {
                            Rc::make_mut(&mut then.ready).insert((config.clone(), me));
                        }
                        Action::DropReplica => {
                            ownership.handle_dropped();
                            *has_write = false;
                            break;
                        }
                        _ => {}
                    }
                }
            }
            if then != *state {
                next.push((("is the partner of an exchange", with, config.id()), then));
            }
        }
    }

    /// Returns whether an unverified node may count again.
    fn can_verify(&self, ownership: &Ownership, state: &ModelState) -> bool {
        let (me, config) = (ownership.me, ownership.config());
        let is_done = |owner: &NodeId| *owner == me || Some(*owner) == state.dead || ownership.compared.contains(owner);
        let has_loss = |set: &ReplicaSet| set.has_unaccepted_loss(&state.registry(), |node| node == me);
        config.owners().iter().all(is_done)
            && (self.bug == ModelBug::VerifyWithoutDeadOwner || !config.replica_sets().any(has_loss))
    }

    fn write(&self, state: &ModelState, next: &mut Vec<(Event, ModelState)>) {
        let begun = match &state.write {
            WriteState::Acked => return,
            WriteState::NotStarted => None,
            WriteState::InFlight(sender_config, _) => Some(sender_config),
        };
        for sender_config in state.reached.iter().filter(|sender_config| Some(*sender_config) != begun) {
            let write = WriteState::InFlight(sender_config.clone(), BTreeSet::new());
            next.push((("the write is sent", NO_NODE, sender_config.id()), ModelState { write, ..state.clone() }));
        }
        let WriteState::InFlight(sender_config, stored) = &state.write else { return };
        for at in (0..state.nodes.len()).filter(|at| self.counts(&state.nodes[*at], sender_config)) {
            let (mut then, me) = (state.clone(), state.nodes[at].ownership.me);
            Rc::make_mut(&mut then.nodes[at]).has_write = true;
            let WriteState::InFlight(_, stored) = &mut then.write else { continue };
            if stored.insert(me) {
                next.push((("stores the write", me, sender_config.id()), then));
            }
        }
        if self.is_met(sender_config, stored, self.bug == ModelBug::CountOldSetOnly) {
            next.push((("the write is acknowledged", NO_NODE, sender_config.id()), with_write_acked(state)));
        }
    }

    fn read(&self, state: &ModelState, next: &mut Vec<(Event, ModelState)>) -> Result<(), Event> {
        let Some(read) = &state.read else {
            let matters = state.write == WriteState::Acked || state.nodes.iter().any(|model_node| model_node.has_write);
            if !matters {
                return Ok(());
            }
            for sender_config in state.reached.iter() {
                let none = BTreeSet::new();
                let read =
                    ReadState { config: sender_config.clone(), answered: none.clone(), have: none, stores: false };
                next.push((
                    ("a read begins", NO_NODE, sender_config.id()),
                    ModelState { read: Some(read), ..state.clone() },
                ));
            }
            return Ok(());
        };
        let name = read.config.id();
        next.push((("the read is abandoned", NO_NODE, name), ModelState { read: None, ..state.clone() }));
        for model_node in
            state.nodes.iter().filter(|model_node| self.counts(model_node, &read.config) && !model_node.unverified)
        {
            let (mut then, me) = (state.clone(), model_node.ownership.me);
            let Some(read) = &mut then.read else { continue };
            // Once the write is acknowledged, only replies without it can violate the property.
            if !read.stores && (!model_node.has_write || state.write != WriteState::Acked) && read.answered.insert(me) {
                if model_node.has_write {
                    read.have.insert(me);
                }
                let what = if model_node.has_write { "replies with the write" } else { "replies without the write" };
                next.push(((what, me, name), then));
            } else if read.stores && read.have.insert(me) {
                let at = state.nodes.iter().position(|other| other.ownership.me == me);
                if let Some(at) = at {
                    Rc::make_mut(&mut then.nodes[at]).has_write = true;
                }
                next.push((("stores the write-back", me, name), then));
            }
        }
        let old_set_only = self.bug == ModelBug::ReadOldSetOnly;
        if read.stores && self.is_met(&read.config, &read.have, self.bug == ModelBug::StoreMergeOnOldSetOnly) {
            next.push((("the read returns the write", NO_NODE, name), with_write_acked(state)));
        }
        if !read.stores && self.is_met(&read.config, &read.answered, old_set_only) {
            match (read.have.is_empty(), read.have == read.answered) {
                (true, _) if state.write == WriteState::Acked => {
                    return Err(("the read misses a write that was already acknowledged or read", NO_NODE, name));
                }
                (true, _) => {}
                (false, true) => next.push((("the read returns the write", NO_NODE, name), with_write_acked(state))),
                (false, false) => {
                    let read = ReadState { stores: true, ..read.clone() };
                    next.push((
                        ("the replies differ", NO_NODE, name),
                        ModelState { read: Some(read), ..state.clone() },
                    ));
                }
            }
        }
        Ok(())
    }

    fn search(&self, states_max: usize) -> SearchResult {
        let hash = |state: &ModelState| {
            let mut hasher = Xxh3::new();
            state.hash(&mut hasher);
            hasher.finish()
        };
        let first = self.initial_state();
        let mut seen = BTreeSet::from([hash(&first)]);
        let mut parents: Vec<(usize, Event)> = vec![(0, ("initial state", NO_NODE, LayoutId::default()))];
        let mut pending = VecDeque::from([(0, first)]);
        while let Some((from, state)) = pending.pop_front() {
            let actions = match self.next(&state) {
                Ok(actions) => actions,
                Err(wrong) => {
                    let mut path = vec![wrong];
                    let mut at = from;
                    while at != 0 {
                        path.push(parents[at].1);
                        at = parents[at].0;
                    }
                    path.reverse();
                    return SearchResult { states: seen.len(), exhaustive: false, lost: Some(path) };
                }
            };
            for (what, then) in actions {
                if seen.insert(hash(&then)) {
                    if seen.len() == states_max {
                        return SearchResult { states: states_max, exhaustive: false, lost: None };
                    }
                    parents.push((from, what));
                    pending.push_back((parents.len() - 1, then));
                }
            }
        }
        SearchResult { states: seen.len(), exhaustive: true, lost: None }
    }
}

/// Returns `state` with the write marked as acknowledged. More copies only help, so the set of acknowledging nodes is
/// no longer tracked.
fn with_write_acked(state: &ModelState) -> ModelState {
    ModelState { write: WriteState::Acked, read: None, ..state.clone() }
}

/// Returns the actions of a node that treats every owner as unreachable, and so waits for as few as possible. If that
/// is safe, waiting for more is safe too.
fn actions_of(ownership: &mut Ownership, state: &ModelState) -> Vec<Action> {
    let absent = ownership.config().owners().into_iter().collect();
    ownership.actions(PeerView { registry: &state.registry(), absent: &absent, all_reported: false })
}

/// Adds the state in which a node loses its data but keeps its configuration. The model assumes that no node loses its
/// disk and is verified again within one request.
fn lose_disk(state: &ModelState, at: usize, next: &mut Vec<(Event, ModelState)>) {
    if state.losses == 0 {
        return;
    }
    let (mut then, me) = (state.clone(), state.nodes[at].ownership.me);
    then.losses -= 1;
    for model_node in then.nodes.iter_mut().map(Rc::make_mut) {
        model_node.ownership.handle_loss(me);
        if model_node.ownership.me == me {
            (model_node.has_write, model_node.unverified) = (false, true);
        }
    }
    Rc::make_mut(&mut then.ready).retain(|(_, ready)| *ready != me);
    if let WriteState::InFlight(_, stored) = &mut then.write {
        stored.remove(&me);
    }
    if let Some(read) = &mut then.read {
        read.answered.remove(&me);
        read.have.remove(&me);
    }
    next.push((("loses its disk", me, LayoutId::default()), then));
}

fn case(replica_sets: &[&[u128]]) -> Case {
    let replica_sets = (1..).zip(replica_sets).map(|(layout, owners)| set_of(layout, owners)).collect();
    Case { bug: ModelBug::NoBug, replica_sets, pending: 0, losses: 0, may_die: None }
}

/// Checks each case up to its state limit. A limit of 0 means an exhaustive search.
fn search_all(cases: &[(&str, Case, usize)]) {
    for (what, case, states_max) in cases {
        let result = case.search(if *states_max == 0 { usize::MAX } else { *states_max });
        println!("{what}: {} states, exhaustive: {}", result.states, result.exhaustive);
        assert!(result.lost.is_none(), "{what}: {:#?}", result.lost);
        assert!(result.exhaustive || *states_max > 0);
    }
}

#[test]
#[ignore = "check"]
fn no_interleaving_of_a_move_loses_a_write() {
    search_all(&[
        ("one of two replaced", case(&[&[1, 2], &[2, 3]]), 0),
        ("from one to three", case(&[&[1], &[1, 2, 3]]), 0),
        ("one owner, two concurrent layouts", case(&[&[1], &[2], &[3]]), 30_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(&[&[1, 2], &[2, 3]]) }, 30_000),
        ("one of three replaced", case(&[&[1, 2, 3], &[2, 3, 4]]), 30_000),
    ]);
}

#[test]
#[ignore = "manual: needs minutes and gigabytes of memory; run it after changing the ownership rules"]
fn no_write_is_lost_in_millions_of_interleavings() {
    search_all(&[
        ("both of two replaced", case(&[&[1, 2], &[3, 4]]), 4_000_000),
        ("one owner, two concurrent layouts", case(&[&[1], &[2], &[3]]), 4_000_000),
        ("two concurrent layouts", case(&[&[1, 2], &[2, 3], &[1, 3]]), 4_000_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(&[&[1, 2], &[2, 3]]) }, 4_000_000),
        ("one of three replaced", case(&[&[1, 2, 3], &[2, 3, 4]]), 4_000_000),
        ("from three to one", case(&[&[1, 2, 3], &[1]]), 4_000_000),
    ]);
}

#[test]
#[ignore = "check"]
fn each_injected_model_bug_loses_a_write() {
    for bug in [
        ModelBug::ReadyUncompared,
        ModelBug::IgnoreConfigId,
        ModelBug::ReadOldSetOnly,
        ModelBug::CountOldSetOnly,
        ModelBug::StoreMergeOnOldSetOnly,
        ModelBug::CompareCurrentSetOnly,
    ] {
        // The choice of exchange partners matters only if two sets are pending concurrently.
        let replica_sets: &[&[u128]] =
            if bug == ModelBug::CompareCurrentSetOnly { &[&[1], &[2], &[3]] } else { &[&[1], &[2]] };
        let result = Case { bug, ..case(replica_sets) }.search(400_000);
        let lost = result.lost.unwrap_or_else(|| panic!("{bug:?} was not found in {} states", result.states));
        println!("{bug:?}: {} states, {} steps", result.states, lost.len());
    }
}

#[test]
#[ignore = "check"]
fn lost_disk_and_dead_owner_never_hide_an_acknowledged_write() {
    let with_faults = |sets: &[&[u128]]| Case { losses: 1, may_die: Some(NodeId::new(1)), ..case(sets) };
    search_all(&[
        ("no move", with_faults(&[&[1, 2, 3]]), 0),
        ("the dead owner is replaced", with_faults(&[&[1, 2, 3], &[2, 3, 4]]), 30_000),
    ]);
    let broken = Case { bug: ModelBug::VerifyWithoutDeadOwner, ..with_faults(&[&[1, 2, 3]]) };
    assert!(broken.search(400_000).lost.is_some());
}

#[test]
#[ignore = "check"]
fn h14_sets_of_different_sizes_lose_no_write_with_a_lost_disk() {
    let with_loss = |sets: &[&[u128]]| Case { losses: 1, ..case(sets) };
    search_all(&[
        ("from two to three", with_loss(&[&[1, 2], &[1, 2, 3]]), 30_000),
        ("from three to two", with_loss(&[&[1, 2, 3], &[1, 2]]), 30_000),
        ("from three to five", with_loss(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]), 30_000),
    ]);
    assert!(Case { bug: ModelBug::MajorityOfFirstSet, ..case(&[&[1], &[1, 2]]) }.search(400_000).lost.is_some());
}

#[test]
#[ignore = "check"]
fn third_pending_set_that_replaces_an_absent_node_loses_no_write() {
    let stalled = || Case { pending: 2, ..case(&[&[1], &[1, 2], &[2], &[3]]) };
    let successors = stalled().next(&stalled().initial_state()).unwrap();
    assert!(successors.iter().any(|(_, state)| state.reached.iter().any(|config| config.pending().len() == 3)));
    // The absent node can promote its set concurrently, so the new owner must catch up with that one too.
    let broken = Case { bug: ModelBug::CompareCurrentSetOnly, ..stalled() }.search(400_000);
    assert!(broken.lost.is_some());
    search_all(&[("a third pending set", stalled(), broken.states * 3 / 2)]);
}
