//! A model of purging without out nodes. It runs the real [`PurgeTracker`] over layouts, moves, data and requests in
//! flight, under random schedules.
//!
//! There is one partition with three owners, among four to seven members. Each item is written once and deleted at most
//! once, by any two members that reach each other. Every write can be replayed to any member at any later time.
//!
//! The adversary stops, pauses and isolates members, drops or delays messages in one direction, and replaces disks with
//! empty or old ones. It commits layouts on any member, and these may let any member be excused. It prefers to strike
//! just after a member was excused, reinstated or admitted. The model checks these properties:
//!
//! 1. Once the horizon has passed a tombstone, no member whose frames are accepted holds the value.
//! 2. Some disk has each acknowledged write at all times, and in the end all owners do.
//! 3. A disk that was never replaced is not stopped by the disk fence.
//! 4. No epoch has written off a member that served between two and five epochs earlier.
//! 5. The horizon advances while one member stays dead, and all members return without an operator.
//!
//! # Limitations
//!
//! A move is atomic among a majority of the owners, which `ring::ownership` has its own model for. After the first, a
//! disk is replaced only if the other owners have its items. The members do not change. The search is not exhaustive,
//! so each injected bug must fail to show that it goes deep enough.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use rand_core::{Rng as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::purge::{
    DiskOrigin, PurgeBlocker, PurgeBug, PurgeConfig, PurgeEpoch, PurgeGossip, PurgeOutput, PurgeState, PurgeStatus,
    PurgeTracker, QUIET_EPOCHS, ShardProgress,
};
use crate::types::{Hlc, Instant, NodeId, WallTime};

/// The time that passes in a round, which is longer than an epoch and than the interval of repeated gossip.
const ROUND: Duration = Duration::from_secs(1);
const MEMBERS_MAX: usize = 7;
const FAULTY_ROUNDS: usize = 250;
/// The number of rounds in which a cluster without new faults must recover.
const RECOVERY_ROUNDS: usize = 150;

/// A version of an item. A tombstone replaces the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    Value,
    Tombstone(Hlc),
}

/// A write in a hint, a request or a frame.
#[derive(Debug, Clone, Copy)]
struct Write {
    item: usize,
    version: Version,
    epoch: PurgeEpoch,
}

/// The owners under a numbered layout or replica configuration. The number 0 stands for an unknown configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Owners {
    number: usize,
    nodes: BTreeSet<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Layout {
    owners: Owners,
    excusable: BTreeSet<usize>,
}

#[derive(Debug, Clone, Default)]
struct Disk {
    record: Option<Bytes>,
    layout: Layout,
    config: Owners,
    partition: Option<BTreeMap<usize, Version>>,
    hints: Vec<Write>,
}

impl Disk {
    fn versions(&self) -> impl Iterator<Item = (usize, Version)> {
        let stored = self.partition.iter().flatten().map(|(item, version)| (*item, *version));
        stored.chain(self.hints.iter().map(|hint| (hint.item, hint.version)))
    }
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Default)]
struct Member {
    disk: Disk,
    backup: Disk,
    was_replaced: bool,
    /// The tracker of the running process.
    tracker: Option<PurgeTracker>,
    state: Option<PurgeState>,
    /// The number of members that it excuses, if it is admitted.
    excused_count: Option<usize>,
    /// The numbers of all epochs in which it has served.
    served_in: BTreeSet<u32>,
    requests: Vec<Write>,
    /// The owners with which it has completed an exchange in this epoch.
    repaired: BTreeSet<usize>,
    /// Whether its shard has confirmed this epoch. A confirmation is never withdrawn.
    is_confirmed: bool,
    disturbances: u64,
    /// Members reach each other only on the same side. Those on side 0 are the healthy ones.
    side: usize,
    is_paused: bool,
    /// Whether it returns shortly before each write-off, and is cut off again as soon as it is admitted.
    is_flapping: bool,
    /// The members that receive nothing from this one.
    unheard_by: BTreeSet<usize>,
}

struct Model {
    rng: Xoshiro256PlusPlus,
    bug: Option<PurgeBug>,
    now: Instant,
    members: Vec<Member>,
    gossip: VecDeque<(usize, usize, PurgeGossip)>,
    /// A message for each sender and receiver that is stuck in a buffer. A later one cannot overtake it.
    delayed: BTreeMap<(usize, usize), PurgeGossip>,
    frames: Vec<Write>,
    /// The latest acknowledged version of each item.
    acknowledged: Vec<Version>,
    /// The newest replica configuration, and the newest epoch and horizon.
    config: Owners,
    newest: PurgeState,
    has_faults: bool,
}

type Outcome = Result<(), String>;

fn id(at: usize) -> NodeId {
    NodeId::new(at as u128)
}

impl Model {
    fn new(seed: u64, bug: Option<PurgeBug>) -> Self {
        let config = Owners { number: 1, nodes: [0, 1, 2].into() };
        let mut model = Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            bug,
            now: Instant::default(),
            members: Vec::new(),
            gossip: VecDeque::new(),
            delayed: BTreeMap::new(),
            frames: Vec::new(),
            acknowledged: Vec::new(),
            config: config.clone(),
            newest: PurgeState::default(),
            has_faults: true,
        };
        for at in 0..MEMBERS_MAX - model.below(4) {
            let layout = Layout { owners: config.clone(), excusable: BTreeSet::new() };
            let partition = config.nodes.contains(&at).then(BTreeMap::new);
            let disk = Disk { layout, config: config.clone(), partition, ..Disk::default() };
            model.members.push(Member { disk, ..Member::default() });
        }
        model
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.rng.next_u32()).unwrap() % limit
    }

    fn one_in(&mut self, chances: usize) -> bool {
        self.below(chances) == 0
    }

    fn any_member(&mut self) -> usize {
        self.below(self.members.len())
    }

    fn shuffled_members(&mut self) -> Vec<usize> {
        let mut all: Vec<_> = (0..self.members.len()).collect();
        all.sort_by_cached_key(|_| self.rng.next_u32());
        all
    }

    fn is_running(&self, at: usize) -> bool {
        self.members[at].tracker.is_some() && !self.members[at].is_paused
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_running(from) && self.is_running(to) && self.members[from].side == self.members[to].side
    }

    /// Returns whether a request and its reply pass the network and the frame fence.
    fn can_call(&self, from: usize, to: usize) -> bool {
        let states = self.members[from].state.zip(self.members[to].state);
        self.reaches(from, to) && states.is_some_and(|(a, b)| a.epoch.accepts(b.epoch) && b.epoch.accepts(a.epoch))
    }

    fn start(&mut self, at: usize, origin: DiskOrigin) -> Outcome {
        let peers = (0..self.members.len()).filter(|peer| *peer != at).map(id);
        let member = &mut self.members[at];
        if let Some(record) = member.disk.record.as_deref().and_then(PurgeTracker::record_after_discard) {
            member.disk = Disk { record: Some(record), layout: member.disk.layout.clone(), ..Disk::default() };
        }
        let config = PurgeConfig { me: id(at), purge_after: Duration::from_millis(1), accept_loss: false };
        let mut tracker = PurgeTracker::new(self.now, config, (origin, member.disk.record.as_deref()), peers).unwrap();
        if let Some(bug) = self.bug {
            tracker.inject_bug(bug);
        }
        member.tracker = Some(tracker);
        member.state = None;
        member.requests.clear();
        self.gossip.retain(|(_, to, _)| *to != at);
        self.delayed.retain(|(_, to), _| *to != at);
        self.input(at, |_, _| {})
    }

    fn replace_disk(&mut self, at: usize, disk: Disk) -> Outcome {
        self.members[at].disk = disk;
        self.members[at].was_replaced = true;
        self.start(at, DiskOrigin::Replaced)?;
        self.input(at, |tracker, _| tracker.handle_lost_disk())
    }

    /// Gives an input to a member's tracker, and executes the outputs.
    fn input(&mut self, at: usize, input: impl FnOnce(&mut PurgeTracker, Instant)) -> Outcome {
        let member = &mut self.members[at];
        let Some(tracker) = &mut member.tracker else { return Ok(()) };
        tracker.set_excusable(member.disk.layout.excusable.iter().copied().map(id));
        input(tracker, self.now);
        let outputs: Vec<_> = tracker.drain().collect();
        let mut is_delicate = false;
        if outputs.iter().any(|output| matches!(output, PurgeOutput::Persist(_))) {
            let PurgeStatus { state, excused, .. } = tracker.status(self.now);
            let missing = (0..MEMBERS_MAX).filter(|node| excused.missed_by(id(*node)) > 0).count();
            let standing = tracker.is_admitted().then_some(missing);
            is_delicate = std::mem::replace(&mut member.excused_count, standing) != standing;
            let recent = state.epoch.as_u32().saturating_sub(5)..state.epoch.as_u32().saturating_sub(1);
            let has_served = |node: &usize| self.members[*node].served_in.range(recent.clone()).next().is_some();
            if let Some(node) =
                (0..self.members.len()).filter(has_served).find(|node| excused.is_written_off(id(*node)))
            {
                return Err(format!("epoch {} of member {at} has written off member {node} too early", state.epoch));
            }
        }
        for output in outputs {
            match output {
                PurgeOutput::Persist(record) => self.members[at].disk.record = Some(record),
                PurgeOutput::Apply(state) => self.apply(at, state),
                PurgeOutput::Send(to, gossip) => self.gossip.push_back((at, to.as_u128().try_into().unwrap(), gossip)),
                PurgeOutput::Stop(_) if self.members[at].was_replaced => return self.replace_disk(at, Disk::default()),
                PurgeOutput::Stop(stale) => return Err(format!("the intact disk of {at} is stopped: {stale:?}")),
                PurgeOutput::Discard => return self.start(at, DiskOrigin::Resumed),
            }
        }
        if is_delicate && self.has_faults && self.one_in(12) { self.inject_fault(at) } else { Ok(()) }
    }

    fn apply(&mut self, at: usize, state: Option<PurgeState>) {
        let member = &mut self.members[at];
        if member.state.map(|state| state.epoch) != state.map(|state| state.epoch) {
            member.repaired.clear();
            member.is_confirmed = false;
        }
        member.state = state;
        let Some(state) = state else { return };
        member.served_in.insert(state.epoch.as_u32());
        self.newest.epoch = self.newest.epoch.max(state.epoch);
        self.newest.horizon = self.newest.horizon.max(state.horizon);
        member.disk.partition.iter_mut().for_each(|items| items.retain(|_, version| !is_purged(*version, state)));
    }

    /// Stores a write in the partition of an owner, or as a hint.
    fn store(&mut self, at: usize, write: Write) {
        let member = &mut self.members[at];
        let Some(state) = member.state else { return };
        match member.disk.partition.as_mut().filter(|_| member.disk.config.nodes.contains(&at)) {
            Some(items) => {
                let version = items.remove(&write.item).map_or(write.version, |old| old.max(write.version));
                items.extend((!is_purged(version, state)).then_some((write.item, version)));
            }
            None => member.disk.hints.push(Write { epoch: write.epoch.min(state.epoch), ..write }),
        }
    }

    /// Acknowledges a put or a delete on two members, if they reach each other.
    fn write(&mut self, coordinator: usize, peer: usize) {
        if coordinator == peer || !self.can_call(coordinator, peer) {
            return;
        }
        let state = self.members[coordinator].state.unwrap();
        let item = self.below(2 * self.acknowledged.len() + 1).min(self.acknowledged.len());
        let version = match self.acknowledged.get(item) {
            None => Version::Value,
            Some(Version::Value) => Version::Tombstone(state.cut),
            Some(Version::Tombstone(_)) => return,
        };
        self.acknowledged.resize(self.acknowledged.len().max(item + 1), version);
        self.acknowledged[item] = version;
        let write = Write { item, version, epoch: state.epoch };
        self.store(coordinator, write);
        self.store(peer, write);
        self.frames.push(write);
        self.members[coordinator].requests.push(write);
    }

    /// Delivers an old frame, and resends or finishes a request in flight.
    fn deliver_late(&mut self, from: usize, to: usize) {
        let frame = self.below(self.frames.len() + 1);
        if let Some(&frame) = self.frames.get(frame)
            && self.is_running(to)
            && self.members[to].state.is_some_and(|state| state.epoch.accepts(frame.epoch))
        {
            self.store(to, frame);
        }
        if self.can_call(from, to) {
            for request in std::mem::take(&mut self.members[from].requests) {
                if self.members[to].disk.config.nodes.contains(&to) && self.one_in(2) {
                    self.store(to, request);
                }
            }
        }
    }

    fn adopt(&mut self, at: usize, config: Owners) {
        let member = &mut self.members[at];
        if config.nodes.contains(&at) {
            member.disk.partition.get_or_insert_default();
        }
        member.disturbances += u64::from(member.disk.partition.is_some());
        member.disk.config = config;
        member.repaired.clear();
    }

    fn copy_items(&mut self, from: usize, to: usize) {
        for (item, version) in self.members[from].disk.partition.clone().into_iter().flatten() {
            self.store(to, Write { item, version, epoch: PurgeEpoch::NONE });
        }
    }

    /// Runs the background work of one member: gossip of layouts and configurations, exchanges, handoff and moves.
    fn replicate(&mut self, at: usize) {
        for peer in self.shuffled_members().into_iter().filter(|peer| *peer != at) {
            let Disk { layout, config, .. } = &self.members[peer].disk;
            if self.can_call(at, peer) && *config > self.members[at].disk.config {
                self.adopt(at, config.clone());
            } else if self.reaches(at, peer) && *layout > self.members[at].disk.layout {
                self.members[at].disk.layout = layout.clone();
            }
        }
        let config = self.members[at].disk.config.clone();
        let is_partner = |owner: &usize| self.can_call(at, *owner) && self.members[*owner].disk.config == config;
        let partners: Vec<_> = config.nodes.iter().copied().filter(is_partner).collect();
        let epoch_of = |member: &Member| member.state.map(|state| state.epoch);
        for &owner in &partners {
            if epoch_of(&self.members[owner]) == epoch_of(&self.members[at]) {
                self.copy_items(at, owner);
                if config.nodes.contains(&at) {
                    self.copy_items(owner, at);
                }
                self.members[at].repaired.insert(owner);
            }
        }
        if partners.len() == 3 {
            for hint in std::mem::take(&mut self.members[at].disk.hints) {
                for &owner in &partners {
                    self.store(owner, hint);
                }
            }
        }
        if !config.nodes.contains(&at) && self.members[at].repaired.len() == 3 {
            self.members[at].disk.partition = None;
        }
        let desired = self.members[at].disk.layout.owners.clone();
        let is_move_due = config == self.config && desired > config && desired.nodes != config.nodes;
        if is_move_due && partners.len() >= 2 && desired.nodes.iter().all(|owner| self.can_call(at, *owner)) {
            for &owner in desired.nodes.iter().chain(&partners) {
                self.adopt(owner, desired.clone());
            }
            for &owner in &desired.nodes {
                for &source in &partners {
                    self.copy_items(source, owner);
                }
            }
            self.config = desired;
        }
    }

    fn tick(&mut self, at: usize) -> Outcome {
        let member = &mut self.members[at];
        let epoch = member.state.unwrap_or_default().epoch;
        let Disk { layout, config, partition, hints, .. } = &member.disk;
        let is_repaired = partition.is_none() || config.nodes.contains(&at) && member.repaired.len() == 3;
        let is_drained = hints.iter().chain(&member.requests).all(|write| write.epoch >= epoch);
        member.is_confirmed |= layout.owners.nodes == config.nodes && is_repaired && is_drained;
        let blocker = (!member.is_confirmed).then_some(PurgeBlocker::Hints);
        let progress = ShardProgress { epoch, blocker, disturbances: member.disturbances };
        let wall_time = WallTime::from_millis(self.now.as_nanos() / 1_000_000);
        self.input(at, |tracker, now| tracker.handle_tick(now, wall_time, &[progress], true))
    }

    /// Commits a layout on `at` that replaces and excuses the members that it does not reach, or any members.
    fn heal(&mut self, at: usize) {
        let is_wrong = self.has_faults && self.one_in(10);
        let mut candidates = self.shuffled_members();
        let ours = self.members[at].disk.layout.clone();
        let is_down = |node: usize| !self.reaches(at, node) || self.members[node].unheard_by.contains(&at);
        let mut excusable: BTreeSet<_> = candidates.iter().copied().filter(|node| is_down(*node)).collect();
        if is_wrong {
            excusable = candidates
                .iter()
                .copied()
                .filter(|node| excusable.contains(node) != (*node == candidates[0]))
                .collect();
        }
        let is_admitted = |node: usize| self.members[node].state.is_some();
        candidates
            .sort_by_key(|node| (excusable.contains(node), !is_admitted(*node), !ours.owners.nodes.contains(node)));
        let nodes: BTreeSet<_> = candidates[..3].iter().copied().collect();
        if nodes != ours.owners.nodes || excusable != ours.excusable || ours.owners < self.config {
            let number = ours.owners.number.max(self.config.number) + 1;
            self.members[at].disk.layout = Layout { owners: Owners { number, nodes }, excusable };
        }
    }

    /// Begins or ends a fault, which is more likely to affect `focus`.
    fn inject_fault(&mut self, focus: usize) -> Outcome {
        let at = if self.one_in(2) { focus } else { self.any_member() };
        let other = self.any_member();
        let impaired = self.shuffled_members().into_iter().find(|node| self.is_impaired(*node));
        match self.below(14) {
            0 => self.members[at].tracker = None,
            1 => self.members[at].is_paused = true,
            2 => self.members[at].side = 1 + self.below(2),
            3 | 4 => {
                // The company of a member that is already impaired is the most dangerous.
                let other = impaired.unwrap_or(other);
                self.revive(other)?;
                self.members[other].side = 1;
                self.members[at].side = 1;
            }
            5 => self.members[at].unheard_by = self.shuffled_members().split_off(other % 3).into_iter().collect(),
            6 => self.members[at].backup = self.members[at].disk.clone(),
            7 => self.members[at].is_flapping = true,
            8 if self.is_expendable(impaired.unwrap_or(at)) => {
                let at = impaired.unwrap_or(at);
                self.replace_disk(at, Disk::default())?;
                return self.revive(at);
            }
            9 if self.is_expendable(at) => {
                let disk = if self.one_in(2) { self.members[at].backup.clone() } else { Disk::default() };
                return self.replace_disk(at, disk);
            }
            _ => return self.revive(impaired.unwrap_or(at)),
        }
        Ok(())
    }

    fn is_impaired(&self, at: usize) -> bool {
        let member = &self.members[at];
        !self.is_running(at) || member.side != 0 || !member.unheard_by.is_empty() || member.state.is_none()
    }

    fn revive(&mut self, at: usize) -> Outcome {
        let member = &mut self.members[at];
        member.is_paused = false;
        member.is_flapping = false;
        member.side = 0;
        member.unheard_by.clear();
        if member.tracker.is_none() { self.start(at, DiskOrigin::Resumed) } else { Ok(()) }
    }

    /// Returns whether the loss of a disk is within the tolerance: it is the first, or the other owners have its items.
    fn is_expendable(&self, at: usize) -> bool {
        let is_elsewhere = |(item, version): (usize, Version)| {
            let mut others = self.members.iter().enumerate().filter(|(other, _)| *other != at);
            others.any(|(_, other)| other.disk.versions().any(|stored| stored.0 == item && stored.1 >= version))
        };
        if self.members.iter().all(|member| !member.was_replaced) {
            return self.members[at].disk.versions().all(is_elsewhere);
        }
        self.config.nodes.iter().filter(|owner| **owner != at).map(|owner| &self.members[*owner]).all(|owner| {
            let items = owner.disk.partition.clone().unwrap_or_default();
            owner.state.is_some_and(|state| state.epoch == self.newest.epoch)
                && owner.disk.config == self.config
                && self.members[at].disk.versions().all(|(item, version)| items.get(&item) >= Some(&version))
        })
    }

    fn round(&mut self) -> Outcome {
        self.now = self.now.after(ROUND);
        for member in self.members.iter_mut().filter(|member| member.is_flapping) {
            match member.state.map(|state| self.newest.epoch.as_u32() - state.epoch.as_u32()) {
                Some(0) => member.side = 3,
                Some(5..) => member.side = 0,
                _ => {}
            }
        }
        for at in self.shuffled_members() {
            if !self.is_running(at) || self.has_faults && self.one_in(10) {
                continue;
            }
            let peer = self.any_member();
            self.deliver_late(at, peer);
            self.replicate(at);
            if self.has_faults && (self.one_in(6) || self.is_impaired(at) && self.one_in(2)) {
                self.write(at, peer);
            }
            if self.one_in(3) {
                self.heal(at);
            }
            self.tick(at)?;
        }
        self.deliver_gossip()?;
        self.check()
    }

    fn deliver_gossip(&mut self) -> Outcome {
        let to = self.any_member();
        let from = self.any_member();
        if self.is_running(to)
            && let Some(gossip) = self.delayed.remove(&(from, to))
        {
            self.input(to, |tracker, now| tracker.handle_gossip(now, id(from), gossip))?;
        }
        while let Some((from, to, gossip)) = self.gossip.pop_front() {
            if self.reaches(from, to) && !self.members[from].unheard_by.contains(&to) {
                self.delayed.remove(&(from, to));
                self.input(to, |tracker, now| tracker.handle_gossip(now, id(from), gossip))?;
            } else if self.one_in(4) {
                self.delayed.entry((from, to)).or_insert(gossip);
            }
        }
        Ok(())
    }

    fn check(&self) -> Outcome {
        let is_gone = |item: usize| is_purged(self.acknowledged[item], self.newest);
        let mut stored = vec![None; self.acknowledged.len()];
        for (at, member) in self.members.iter().enumerate() {
            let is_accepted = member.state.is_some_and(|state| self.newest.epoch.accepts(state.epoch));
            for (item, version) in member.disk.versions() {
                stored[item] = stored[item].max(Some(version));
                if is_accepted && version == Version::Value && is_gone(item) {
                    return Err(format!("member {at} has brought back item {item}"));
                }
            }
        }
        match (0..stored.len()).find(|item| stored[*item] < Some(self.acknowledged[*item]) && !is_gone(*item)) {
            Some(item) => Err(format!("no disk has {:?} of item {item}", self.acknowledged[item])),
            None => Ok(()),
        }
    }

    /// Runs without new faults until the horizon has advanced, and all running members are admitted and repaired.
    fn recover(&mut self) -> Outcome {
        let goal = Hlc::at(WallTime::from_millis(self.now.as_nanos() / 1_000_000));
        for _ in 0..RECOVERY_ROUNDS {
            self.round()?;
            let values = self.acknowledged.iter().enumerate().filter(|(_, version)| **version == Version::Value);
            let values: BTreeMap<_, _> = values.map(|(item, version)| (item, *version)).collect();
            let is_complete = |owner: &usize| self.members[*owner].disk.partition.as_ref() == Some(&values);
            let is_admitted = |member: &Member| member.tracker.is_none() || member.state.is_some();
            if self.newest.horizon > goal
                && self.config.nodes.iter().all(is_complete)
                && self.members.iter().all(is_admitted)
            {
                return Ok(());
            }
        }
        Err("the cluster does not recover".to_owned())
    }

    fn run(mut self) -> Outcome {
        (0..self.members.len()).try_for_each(|at| self.start(at, DiskOrigin::Bootstrap))?;
        let pause = [3, QUIET_EPOCHS as usize, 3 * QUIET_EPOCHS as usize][self.below(3)];
        for _ in 0..FAULTY_ROUNDS {
            if self.one_in(pause) {
                let focus = self.any_member();
                self.inject_fault(focus)?;
            }
            self.round()?;
        }
        self.has_faults = false;
        (0..self.members.len()).try_for_each(|at| self.revive(at))?;
        self.recover()?;
        let dead = self.any_member();
        self.members[dead].tracker = None;
        self.recover()?;
        self.revive(dead)?;
        self.recover()
    }
}

fn is_purged(version: Version, state: PurgeState) -> bool {
    matches!(version, Version::Tombstone(stamp) if stamp < state.horizon)
}

fn first_violation(seeds: Range<u64>, bug: Option<PurgeBug>) -> Option<(u64, String)> {
    seeds.into_iter().find_map(|seed| Some((seed, Model::new(seed, bug).run().err()?)))
}

#[test]
#[ignore = "check"]
fn i45_out_nodes_lose_no_write_and_undo_no_delete_in_random_schedules() {
    assert_eq!(first_violation(0..300, None), None);
}

/// Each search starts at the seed that last found the bug. The rarest needs about a thousand others.
#[test]
#[ignore = "check"]
fn i45_each_rule_for_out_nodes_is_needed() {
    for (bug, seed) in [
        (PurgeBug::ExcuseSeveral, 20),
        (PurgeBug::ExcuseAfterLoss, 373),
        (PurgeBug::EnterWhileExcused, 0),
        (PurgeBug::AdvanceWhileExcused, 4),
        (PurgeBug::ExcuseQuietly, 997),
        (PurgeBug::DiscardBeforeWriteOff, 55),
        (PurgeBug::ReturnAfterWriteOff, 1),
        (PurgeBug::AdmitByOneMember, 110),
        (PurgeBug::KeepOwnExcused, 12),
    ] {
        let violation = first_violation(seed..seed + 5_000, Some(bug));
        println!("{bug:?}: {violation:?}");
        assert!(violation.is_some(), "{bug:?} goes unnoticed");
    }
}
