//! Every order of events in a small cluster whose nodes run the real [`Ownership`]: breadth first, one partition, one
//! write, and any number of strict reads.
//!
//! What must hold: once the write is confirmed, or was shown, every later strict read shows it. Merges are joins, so
//! that one write stands for all. A rule that is broken on purpose ([`ModelBug`]) has to give a counterexample, or the
//! search proves nothing.
//!
//! Two things keep the number of states small. Marks and holdings that were ever told may be heard by anybody at any
//! time, so that no frame is modelled. And a crew may be opened before its guests are warm: that is a matter of speed.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use xxhash_rust::xxh3::Xxh3;

use super::set_of;
use crate::ring::ownership::{Action, CatchUpStatus, Ownership, PeerView};
use crate::ring::{LayoutId, MemberRegistry, Removal, RemovedBy, ReplicaConfig, ReplicaSet};
use crate::types::NodeId;

/// What is changed about the rules, to see that the search finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelBug {
    NoBug,
    /// Newcomers are ready without having compared.
    ReadyUncompared,
    /// An answer counts under whatever name it was given.
    IgnoreConfigId,
    /// A read asks the settled crew only.
    ReadOldSetOnly,
    /// A write counts the settled crew only.
    CountOldSetOnly,
    /// What a read has merged is stored in the settled crew only.
    StoreMergeOnOldSetOnly,
    /// Newcomers are compared with the settled crew only.
    CompareCurrentSetOnly,
    /// An unverified owner stops waiting for a dead one, although the loss was not accepted.
    VerifyWithoutDeadOwner,
}

struct Case {
    bug: ModelBug,
    /// The first owns the partition; the others are wanted, each by a layout of its own.
    replica_sets: Vec<ReplicaSet>,
    quorum: u8,
    /// Disks that may be lost.
    losses: u8,
    /// A node that may be declared dead at any time. Its loss is never accepted.
    may_die: Option<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ModelState {
    nodes: Vec<Rc<ModelNode>>,
    /// Holdings that some node has, or had.
    reached: Rc<BTreeSet<ReplicaConfig>>,
    /// Who was ready under which of them.
    ready: Rc<BTreeSet<(ReplicaConfig, NodeId)>>,
    write: WriteState,
    read: Option<ReadState>,
    losses: u8,
    dead: Option<NodeId>,
}

impl ModelState {
    fn registry(&self) -> MemberRegistry {
        let removal = || Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
        self.dead.map(|node| MemberRegistry::default().with_removal(node, removal())).unwrap_or_default()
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
    /// Sent by somebody who knows this holding; these confirmed it under its name.
    InFlight(ReplicaConfig, BTreeSet<NodeId>),
    /// Confirmed, or shown: it must be seen.
    Acked,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ReadState {
    config: ReplicaConfig,
    answered: BTreeSet<NodeId>,
    have: BTreeSet<NodeId>,
    /// The answers differed, and their merge is being stored.
    stores: bool,
}

/// What happened, to whom, and under which name: told only on the way to a counterexample.
type Event = (&'static str, NodeId, LayoutId);

const NO_NODE: NodeId = NodeId::new(0);

/// The search: how many states there were, and the way to the first in which something confirmed is not read.
struct SearchResult {
    states: usize,
    ended: bool,
    lost: Option<Vec<Event>>,
}

impl Case {
    fn initial_state(&self) -> ModelState {
        let mut members: Vec<NodeId> = self.replica_sets.iter().flat_map(ReplicaSet::owners).copied().collect();
        members.sort_unstable();
        members.dedup();
        let first = ReplicaConfig::new(self.replica_sets[0].clone());
        let model_node = |me: &NodeId| {
            let ownership = Ownership::new(*me, self.quorum, first.clone(), self.replica_sets[0].owners().contains(me));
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
            let desired = usize::from(self.quorum).min(replica_set.owners().len());
            replica_set.owners().iter().filter(|owner| nodes.contains(owner)).count() >= desired
        };
        if old_set_only { met(sender_config.current()) } else { sender_config.replica_sets().all(met) }
    }

    /// Whether what a node says to somebody who knows `by` counts.
    fn counts(&self, model_node: &ModelNode, sender_config: &ReplicaConfig) -> bool {
        let same = model_node.ownership.config() == sender_config || self.bug == ModelBug::IgnoreConfigId;
        same && sender_config.owners().contains(&model_node.ownership.me)
    }

    /// All that may happen next. An error is a read that misses what was confirmed.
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

    /// A node hears of a layout, a holding, or that others are ready, and goes on by it.
    fn change(&self, state: &ModelState, at: usize, next: &mut Vec<(Event, ModelState)>) {
        let me = state.nodes[at].ownership.me;
        let from_peers = state.reached.iter().map(|config| (Some(config), None));
        let from_layouts = self.replica_sets.iter().skip(1).map(|desired| (None, Some(desired)));
        let news = from_peers.chain(from_layouts).chain([(None, None)]);
        // Who is ready may be heard first, or later.
        let news = news.flat_map(|(config, desired)| [true, false].map(|hears| (config, desired, hears)));
        for (config, desired, hears) in news {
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
            for (_, ready) in state.ready.iter().filter(|(reported_under, _)| hears && *reported_under == name) {
                ownership.handle_catch_up(*ready, CatchUpStatus::Ready);
            }
            if self.bug == ModelBug::ReadyUncompared {
                name.owners().iter().for_each(|owner| ownership.handle_catch_up(*owner, CatchUpStatus::Ready));
            }
            let actions = actions_of(ownership, state);
            if let Some(Action::Adopt(config)) = actions.first() {
                ownership.adopt(config.clone());
                Rc::make_mut(&mut then.reached).insert(config.clone());
                next.push((("goes by", me, config.id()), then));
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
                next.push((("is compared with", with, config.id()), then));
            }
        }
    }

    /// Returns whether an unverified node may count again.
    fn can_verify(&self, ownership: &Ownership, state: &ModelState) -> bool {
        let (me, config) = (ownership.me, ownership.config());
        let is_done = |owner: &NodeId| *owner == me || Some(*owner) == state.dead || ownership.compared.contains(owner);
        let has_loss = |set: &ReplicaSet| set.has_unaccepted_loss(self.quorum, &state.registry(), |node| node == me);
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
            next.push((("the write is confirmed", NO_NODE, sender_config.id()), with_write_acked(state)));
        }
    }

    fn read(&self, state: &ModelState, next: &mut Vec<(Event, ModelState)>) -> Result<(), Event> {
        let Some(read) = &state.read else {
            let matters = state.write == WriteState::Acked || state.nodes.iter().any(|model_node| model_node.has_write);
            for sender_config in state.reached.iter().filter(|_| matters) {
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
        next.push((("the read is given up", NO_NODE, name), ModelState { read: None, ..state.clone() }));
        for model_node in
            state.nodes.iter().filter(|model_node| self.counts(model_node, &read.config) && !model_node.unverified)
        {
            let (mut then, me) = (state.clone(), model_node.ownership.me);
            let Some(read) = &mut then.read else { continue };
            // Once the write is known, only answers without it can do harm.
            if !read.stores && (!model_node.has_write || state.write != WriteState::Acked) && read.answered.insert(me) {
                if model_node.has_write {
                    read.have.insert(me);
                }
                let what = if model_node.has_write { "answers that it has it" } else { "answers that it has nothing" };
                next.push(((what, me, name), then));
            } else if read.stores && read.have.insert(me) {
                let at = state.nodes.iter().position(|other| other.ownership.me == me);
                if let Some(at) = at {
                    Rc::make_mut(&mut then.nodes[at]).has_write = true;
                }
                next.push((("stores what was read", me, name), then));
            }
        }
        let old_set_only = self.bug == ModelBug::ReadOldSetOnly;
        if read.stores && self.is_met(&read.config, &read.have, self.bug == ModelBug::StoreMergeOnOldSetOnly) {
            next.push((("the read shows the write", NO_NODE, name), with_write_acked(state)));
        }
        if !read.stores && self.is_met(&read.config, &read.answered, old_set_only) {
            match (read.have.is_empty(), read.have == read.answered) {
                (true, _) if state.write == WriteState::Acked => {
                    return Err((
                        "the read shows nothing, and the write was confirmed or shown before it",
                        NO_NODE,
                        name,
                    ));
                }
                (true, _) => {}
                (false, true) => next.push((("the read shows the write", NO_NODE, name), with_write_acked(state))),
                (false, false) => {
                    let read = ReadState { stores: true, ..read.clone() };
                    next.push((
                        ("the answers differ", NO_NODE, name),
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
        let mut ways: Vec<(usize, Event)> = vec![(0, ("the beginning", NO_NODE, LayoutId::default()))];
        let mut pending = VecDeque::from([(0, first)]);
        while let Some((from, state)) = pending.pop_front() {
            let actions = match self.next(&state) {
                Ok(actions) => actions,
                Err(wrong) => {
                    let mut path = vec![wrong];
                    let mut at = from;
                    while at != 0 {
                        path.push(ways[at].1);
                        at = ways[at].0;
                    }
                    path.reverse();
                    return SearchResult { states: seen.len(), ended: false, lost: Some(path) };
                }
            };
            for (what, then) in actions {
                if seen.insert(hash(&then)) {
                    if seen.len() == states_max {
                        return SearchResult { states: states_max, ended: false, lost: None };
                    }
                    ways.push((from, what));
                    pending.push_back((ways.len() - 1, then));
                }
            }
        }
        SearchResult { states: seen.len(), ended: true, lost: None }
    }
}

/// From here on it must be seen. More copies only help, so that who had confirmed it matters no more.
fn with_write_acked(state: &ModelState) -> ModelState {
    ModelState { write: WriteState::Acked, read: None, ..state.clone() }
}

/// Nobody is waited for that need not be: whatever is safe then is safe when more take part.
fn actions_of(ownership: &mut Ownership, state: &ModelState) -> Vec<Action> {
    let absent = ownership.config().owners().into_iter().collect();
    ownership.actions(PeerView { registry: &state.registry(), absent: &absent, all_reported: false })
}

/// A node loses its disk. The holding is kept elsewhere than the data; nobody loses a disk and is believed again within
/// one request.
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

fn case(quorum: u8, replica_sets: &[&[u128]]) -> Case {
    let replica_sets = (1..).zip(replica_sets).map(|(layout, owners)| set_of(layout, owners)).collect();
    Case { bug: ModelBug::NoBug, replica_sets, quorum, losses: 0, may_die: None }
}

/// Cases, and so many states of each: 0 for all that there are.
fn search_all(cases: &[(&str, Case, usize)]) {
    for (what, case, states_max) in cases {
        let result = case.search(if *states_max == 0 { usize::MAX } else { *states_max });
        println!("{what}: {} states, all of them: {}", result.states, result.ended);
        assert!(result.lost.is_none(), "{what}: {:#?}", result.lost);
        assert!(result.ended || *states_max > 0);
    }
}

#[test]
fn nothing_is_lost_in_any_order_of_a_move() {
    search_all(&[
        ("one of two replaced", case(2, &[&[1, 2], &[2, 3]]), 0),
        ("from one to three", case(2, &[&[1], &[1, 2, 3]]), 0),
        ("one owner, and two layouts at once", case(1, &[&[1], &[2], &[3]]), 30_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(2, &[&[1, 2], &[2, 3]]) }, 30_000),
        ("one of three replaced", case(2, &[&[1, 2, 3], &[2, 3, 4]]), 30_000),
    ]);
}

#[test]
#[ignore = "minutes and gigabytes: after a change of these rules"]
fn nothing_is_lost_in_millions_of_orders() {
    search_all(&[
        ("both of two replaced", case(2, &[&[1, 2], &[3, 4]]), 4_000_000),
        ("one owner, and two layouts at once", case(1, &[&[1], &[2], &[3]]), 4_000_000),
        ("two layouts at once", case(2, &[&[1, 2], &[2, 3], &[1, 3]]), 4_000_000),
        ("one of two replaced, and a disk lost", Case { losses: 1, ..case(2, &[&[1, 2], &[2, 3]]) }, 4_000_000),
        ("one of three replaced", case(2, &[&[1, 2, 3], &[2, 3, 4]]), 4_000_000),
        ("from three to one", case(2, &[&[1, 2, 3], &[1]]), 4_000_000),
    ]);
}

#[test]
fn each_broken_rule_of_a_move_loses_something() {
    for bug in [
        ModelBug::ReadyUncompared,
        ModelBug::IgnoreConfigId,
        ModelBug::ReadOldSetOnly,
        ModelBug::CountOldSetOnly,
        ModelBug::StoreMergeOnOldSetOnly,
        ModelBug::CompareCurrentSetOnly,
    ] {
        // Whom newcomers are compared with matters where two layouts are taken over at once.
        let replica_sets: &[&[u128]] =
            if bug == ModelBug::CompareCurrentSetOnly { &[&[1], &[2], &[3]] } else { &[&[1], &[2]] };
        let result = Case { bug, ..case(1, replica_sets) }.search(400_000);
        let lost = result.lost.unwrap_or_else(|| panic!("{bug:?} was not found in {} states", result.states));
        println!("{bug:?}: {} states, {} steps", result.states, lost.len());
    }
}

#[test]
fn lost_disk_and_dead_owner_never_hide_an_acknowledged_write() {
    let with_faults = |sets: &[&[u128]]| Case { losses: 1, may_die: Some(NodeId::new(1)), ..case(2, sets) };
    search_all(&[
        ("no move", with_faults(&[&[1, 2, 3]]), 0),
        ("the dead owner is replaced", with_faults(&[&[1, 2, 3], &[2, 3, 4]]), 30_000),
    ]);
    let broken = Case { bug: ModelBug::VerifyWithoutDeadOwner, ..with_faults(&[&[1, 2, 3]]) };
    assert!(broken.search(400_000).lost.is_some());
}
