//! Checker 30: I33 (the feed skips nothing), as the user of a watch sees it.
//!
//! A [`Mirror`] applies the changes of a watch. Each change must be a real state of its item, and none may go back
//! within a run. In an audit, the mirror must equal the table. A write is *promised* if two nodes acknowledged it, and
//! the acknowledged attempt was sent after the first checkpoint or the watch began with a snapshot. At a checkpoint,
//! the mirror must have the promised writes that are older than its lag.
//!
//! The checker knows nothing of logs and cursors. It inspects the cluster only to learn which nodes may have lost their
//! logs. It takes two of them to expire a cursor, and one to hide an expiry or a write that was not promised.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::feed::ItemChange;
use quorate_protocol::epoch::Verification;
use quorate_protocol::register::Revision;
use quorate_protocol::types::{Address, Hlc, NodeId, WallTime};
use quorate_protocol::version::{Dot, Version, VersionVector};
use quorate_protocol::wire::{GetReply, StoredCopies};

use super::history::{ClockRange, ItemHistory};
use super::registers;
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::node::node_id;
use crate::options::SimOptions;
use crate::workload::requests::decode_token;

/// Returns whether the run has so far stayed within the faults for which strict reads see every write.
pub(crate) fn is_within_tolerance(sim: &SimCluster) -> bool {
    let options = &sim.options;
    registers::is_within_tolerance(sim) && (2 * options.r.min(options.w) > options.n || !options.has_rebalancing())
}

/// The state that a write has created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WrittenState {
    Dot(Dot),
    Revision(Revision),
}

/// A write that two nodes have acknowledged.
#[derive(Debug)]
struct AckedWrite {
    /// The time from the request to its acknowledgment.
    time: Range<u64>,
    state: WrittenState,
    /// Whether a fallback has a copy. The feed delivers such a write only after the handoff.
    is_hinted: bool,
}

/// The acknowledged writes of a run, and the faults that may have cost a node its feed logs.
#[derive(Debug)]
pub(crate) struct FeedHistory {
    /// The writes of each item.
    writes: BTreeMap<usize, Vec<AckedWrite>>,
    /// For each node, the last time at which its logs may have been lost.
    lost_until: BTreeMap<u16, u64>,
    /// The nodes that have discarded their logs since they started.
    discarded_on: BTreeSet<u16>,
    /// The write-offs that each node has seen, as the member and the time at which it went out.
    seen_write_offs: BTreeMap<u16, BTreeSet<(NodeId, u64)>>,
    /// Whether a layout has had a single node, whose writes are in no other log.
    has_had_single_node: bool,
    /// The nodes that have not been in any layout yet. Watches learn of them only then, as if they had just joined.
    pub(crate) future_members: BTreeSet<NodeId>,
}

impl FeedHistory {
    pub(crate) fn new(options: &SimOptions) -> Self {
        let future_members = (options.initial_nodes..options.nodes).map(node_id).collect();
        Self {
            writes: BTreeMap::new(),
            lost_until: BTreeMap::new(),
            discarded_on: BTreeSet::new(),
            seen_write_offs: BTreeMap::new(),
            has_had_single_node: false,
            future_members,
        }
    }

    /// Records an acknowledgment.
    pub(crate) fn record_write(&mut self, item: usize, time: Range<u64>, state: WrittenState, stored: &StoredCopies) {
        if stored.copies.iter().any(|copy| copy.node != stored.copies[0].node) {
            self.writes.entry(item).or_default().push(AckedWrite { time, state, is_hinted: stored.fallbacks() > 0 });
        }
    }

    /// Records that a fault may cost a node its logs until the given time.
    pub(crate) fn record_loss(&mut self, node_idx: u16, until: u64) {
        let last = self.lost_until.entry(node_idx).or_default();
        *last = until.max(*last);
    }

    pub(crate) fn record_discard(&mut self, node_idx: u16, now: u64) {
        self.record_loss(node_idx, now + MS);
        self.discarded_on.insert(node_idx);
    }

    /// Records a start, which resets the discarded logs that are still empty.
    pub(crate) fn record_start(&mut self, node_idx: u16, now: u64) {
        if self.discarded_on.remove(&node_idx) {
            self.record_loss(node_idx, now + MS);
        }
    }
}

/// Records the nodes that have joined, and those whose logs may be lost. Called after every event.
pub(crate) fn observe_nodes(sim: &mut SimCluster) {
    let history = &mut sim.feed_history;
    for (node_idx, node) in (0..sim.options.nodes).zip(&sim.nodes) {
        let verification = node.snapshot().map(|snapshot| snapshot.verification);
        // A watch reads the logs of a new member from their beginning.
        let has_earlier_loss =
            history.future_members.contains(&node.view.me) && history.lost_until.contains_key(&node_idx);
        if node.is_degraded()
            || node.has_left()
            || node.is_feed_log_off
            || matches!(verification, Some(Verification::Unsynced | Verification::Lost))
            || has_earlier_loss
        {
            history.record_loss(node_idx, sim.now);
        }
        for (member, since_ms) in node.view.layout.written_off() {
            if history.seen_write_offs.entry(node_idx).or_default().insert((member, since_ms)) {
                let index = (0..sim.options.nodes).find(|index| node_id(*index) == member);
                history.record_loss(index.expect("a layout names only simulated nodes"), sim.now);
            }
        }
        history.has_had_single_node |= node.view.layout.replica_set_size() == 1;
        if sim.metadata_changed_at == sim.now {
            history.future_members.retain(|member| !node.view.layout.nodes().contains(member));
        }
    }
}

/// A delivered state of an item.
#[derive(Debug, Clone)]
struct Delivery {
    reply: GetReply,
    /// The writes that the state reflects, including those of which purging may have left no trace.
    seen: VersionVector,
}

impl Delivery {
    /// Returns whether this is the written state or a later one.
    fn reflects(&self, history: &ItemHistory, state: WrittenState) -> bool {
        let dot = match state {
            WrittenState::Revision(revision) => return self.reply.revision() >= Some(revision),
            WrittenState::Dot(dot) => dot,
        };
        // Under last-writer-wins, the later state can be the one that arrived first.
        let mut rivals = history.versions.iter().filter(|version| version.is_lww && self.seen.covers(version.dot));
        self.seen.covers(dot)
            || history
                .version(dot)
                .is_some_and(|own| own.is_lww && rivals.any(|rival| rival.precedence > own.precedence))
    }
}

/// The copy of a table that a user derives from a watch and its resumptions.
#[derive(Debug)]
pub(crate) struct Mirror {
    began_at: u64,
    has_snapshot: bool,
    first_checkpoint_at: Option<u64>,
    /// The nodes that had not replied by the first checkpoint.
    absent_nodes: BTreeSet<u16>,
    /// The write-offs that the watch has been given ever since it began. They are no loss to this watch.
    initial_write_offs: BTreeMap<NodeId, u64>,
    /// The members of its other write-offs, which may be older than the watch if it began with an old layout.
    later_write_offs: BTreeSet<NodeId>,
    /// The items as of the last saved checkpoint, and those that have changed since.
    saved: BTreeMap<usize, Delivery>,
    unsaved: BTreeMap<usize, Delivery>,
    /// The start of the current run, and the last state that it has delivered of each item.
    run_began_at: u64,
    run: BTreeMap<usize, GetReply>,
}

impl Mirror {
    pub(crate) const fn new(now: u64, has_snapshot: bool, initial_write_offs: BTreeMap<NodeId, u64>) -> Self {
        Self {
            began_at: now,
            has_snapshot,
            first_checkpoint_at: None,
            absent_nodes: BTreeSet::new(),
            initial_write_offs,
            later_write_offs: BTreeSet::new(),
            saved: BTreeMap::new(),
            unsaved: BTreeMap::new(),
            run_began_at: now,
            run: BTreeMap::new(),
        }
    }

    pub(crate) fn record_first_checkpoint(&mut self, now: u64, absent_nodes: BTreeSet<u16>) {
        self.first_checkpoint_at = Some(now);
        self.absent_nodes = absent_nodes;
    }

    /// Records the write-offs that the watch is given. They lack a member that has returned, and a node with an old
    /// layout reports too few.
    pub(crate) fn observe_write_offs(&mut self, written_off: &BTreeMap<NodeId, u64>) {
        self.initial_write_offs.retain(|member, since_ms| written_off.get(member) == Some(&*since_ms));
        let later = written_off.keys().filter(|member| !self.initial_write_offs.contains_key(member));
        self.later_write_offs.extend(later);
    }

    /// Records the reply of a member's log. The watch then reads that log, even if the member is written off.
    pub(crate) fn observe_reply(&mut self, member: NodeId) {
        self.initial_write_offs.remove(&member);
    }

    /// Keeps the changes so far, even if the user crashes.
    pub(crate) fn save(&mut self) {
        self.saved.extend(std::mem::take(&mut self.unsaved));
    }

    /// Begins a new run, without the changes that were not saved.
    pub(crate) fn resume(&mut self, now: u64) {
        self.unsaved.clear();
        self.run.clear();
        self.run_began_at = now;
    }

    /// Returns the number of nodes whose logs may have been lost since the watch began.
    pub(crate) fn possible_losses(&self, sim: &SimCluster) -> usize {
        let is_lost = |node_idx: &u16| {
            sim.options.feed.is_trimmed()
                || self.absent_nodes.contains(node_idx) && !self.initial_write_offs.contains_key(&node_id(*node_idx))
                || self.later_write_offs.contains(&node_id(*node_idx))
                || sim.feed_history.lost_until.get(node_idx).is_some_and(|until| *until >= self.began_at)
        };
        (0..sim.options.nodes).filter(is_lost).count()
    }

    /// Checks that enough logs may have been lost to end the watch.
    pub(crate) fn check_expiry(&self, sim: &SimCluster) -> Result<(), String> {
        let needed = if sim.options.n == 1 || sim.feed_history.has_had_single_node { 1 } else { 2 };
        match self.possible_losses(sim) {
            losses if losses >= needed => Ok(()),
            losses => Err(format!("ends although only {losses} of the nodes can have lost their logs")),
        }
    }

    /// Checks a change and applies it.
    pub(crate) fn apply(&mut self, sim: &mut SimCluster, item: usize, change: ItemChange) -> Result<(), String> {
        let ItemChange { address, item: reply } = change;
        let previous = self.run.insert(item, reply.clone());
        let mut seen = VersionVector::new();
        let goes_back = if address.table().is_linearizable() {
            let is_proposed = |version: &Version| sim.proposals.has_version(item, version);
            if registers::is_within_tolerance(sim) && !reply.versions.iter().all(is_proposed) {
                return Err(format!("delivers {} of {address:?}, which no node has proposed", describe(&reply)));
            }
            previous.as_ref().is_some_and(|previous| previous.revision() > reply.revision())
        } else {
            let context = decode_token(sim, item, &reply.token);
            let clocks = ClockRange { earliest: WallTime::default(), ..sim.clock_range() };
            let started_at = if is_within_tolerance(sim) { self.run_began_at } else { 0 };
            let reader = format!("delivers {address:?}, whose read");
            let result = sim.oracle.check_read(item, &reply.versions, &context, (&seen, started_at), clocks, &reader);
            result.map_err(|violation| violation.message)?;
            let history = &sim.oracle.items[item];
            seen = context.vector;
            for version in history.versions.iter().filter(|version| history.is_forgotten(version.dot)) {
                seen.add(version.dot, Hlc::ZERO);
            }
            previous.as_ref().is_some_and(|previous| !seen.descends(&decode_token(sim, item, &previous.token).vector))
        };
        if let Some(previous) = previous.filter(|_| goes_back && is_within_tolerance(sim)) {
            return Err(format!("goes back from {} to {} of {address:?}", describe(&previous), describe(&reply)));
        }
        self.unsaved.insert(item, Delivery { reply, seen });
        Ok(())
    }

    /// Checks that the saved items have every promised write that was acknowledged more than `lag` ago.
    pub(crate) fn check_lag(
        &self,
        sim: &mut SimCluster,
        lag: Duration,
        covers: impl Fn(&Address) -> bool,
    ) -> Result<(), String> {
        if !is_within_tolerance(sim) {
            return Ok(());
        }
        let first = self.first_checkpoint_at.expect("a lag belongs to a checkpoint");
        for (item, writes) in &sim.feed_history.writes {
            let address = &sim.oracle.items[*item].address;
            if !covers(address) {
                continue;
            }
            let delivery = self.saved.get(item);
            for AckedWrite { time, state, is_hinted } in writes {
                let age = Duration::from_nanos(sim.now - time.end);
                // A snapshot omits absent items. The audit checks that it omits no others.
                let is_in_snapshot = self.has_snapshot && time.end < first && delivery.is_some();
                if *is_hinted || age <= lag || time.start <= first && !is_in_snapshot {
                    continue;
                }
                if !delivery.is_some_and(|delivery| delivery.reflects(&sim.oracle.items[*item], *state)) {
                    let has = delivery.map_or_else(|| "nothing".to_owned(), |delivery| describe(&delivery.reply));
                    return Err(format!(
                        "states a lag of {lag:?}, but has {has} of {address:?}, whose {state:?} was acknowledged \
                         {age:?} ago"
                    ));
                }
                sim.stats.feed.lag_checks += 1;
            }
        }
        Ok(())
    }

    /// Compares an item with `current`, the result of a strict read. Unless the cluster `is_converged`, an expiry or a
    /// failed write may not have reached every owner, and may be missing as if a log were lost.
    pub(crate) fn compare(
        &self,
        sim: &SimCluster,
        item: usize,
        current: &GetReply,
        is_converged: bool,
    ) -> Result<(), String> {
        let history = &sim.oracle.items[item];
        let is_due = |sent_at: u64| self.has_snapshot || self.first_checkpoint_at.is_some_and(|first| first < sent_at);
        let writes = sim.feed_history.writes.get(&item).into_iter().flatten();
        let promised: Vec<_> = writes.filter(|write| is_due(write.time.start)).map(|write| write.state).collect();
        let absent = Delivery {
            reply: GetReply { token: Bytes::new(), versions: Vec::new(), horizon: Hlc::ZERO },
            seen: VersionVector::new(),
        };
        let delivery = self.unsaved.get(&item).or_else(|| self.saved.get(&item));
        let Some(Delivery { reply, seen }) = delivery.or(self.has_snapshot.then_some(&absent)) else {
            let message = |state| format!("has never delivered {:?}, although {state:?} was promised", history.address);
            return promised.first().map(message).map_or(Ok(()), Err);
        };
        let is_exact = is_converged && self.possible_losses(sim) == 0;
        let latest_clock = sim.clock_range().latest;
        // Each owner logs a touch when it gets it. Of three or more, the last two are each followed by a read of it.
        let has_all_touches = is_exact
            || is_converged && self.possible_losses(sim) == 1 && sim.options.n >= 3 && !sim.options.has_rebalancing();
        let is_relevant = |version: &&Version| {
            let mut duplicates =
                history.versions.iter().filter(|duplicate| duplicate.write_id == version.origin.write_id);
            let may_lack_touch =
                !has_all_touches && duplicates.any(|duplicate| duplicate.may_have_expired(latest_clock));
            is_exact || !version.lifetime.expires_at.is_expired(latest_clock) && !may_lack_touch
        };
        let content =
            |version: &Version| (version.value.clone(), has_all_touches.then_some(version.lifetime.expires_at));
        let values = |reply: &GetReply| -> BTreeSet<_> {
            reply.versions.iter().filter(is_relevant).map(|version| (content(version), reply.revision())).collect()
        };
        let mirrored = values(reply);
        if mirrored == values(current) {
            return Ok(());
        }
        let is_excused = if let Some(revision) = current.revision() {
            let is_ahead =
                |state: &WrittenState| matches!(state, WrittenState::Revision(it) if Some(*it) > reply.revision());
            // A watch does not repeat that an item is deleted, so the revision of such an item may be outdated.
            let has_promised = mirrored.is_empty() || !promised.iter().any(is_ahead);
            !is_exact && has_promised && !promised.contains(&WrittenState::Revision(revision))
        } else {
            let is_promised = |dot| promised.contains(&WrittenState::Dot(dot));
            let is_missing =
                |version: &Version| is_promised(version.dot) && !mirrored.contains(&(content(version), None));
            let may_be_hidden =
                history.versions.iter().any(|version| !is_promised(version.dot) && !seen.covers(version.dot));
            // A change of the policy hides or shows siblings without a write.
            let has_other_policy =
                history.policy_changes && seen.descends(&decode_token(sim, item, &current.token).vector);
            has_other_policy
                || !is_exact && may_be_hidden && !current.versions.iter().filter(is_relevant).any(is_missing)
        };
        if is_excused {
            return Ok(());
        }
        Err(format!(
            "has {} of {:?}, but the table has {}; promised writes: {promised:?}",
            describe(reply),
            history.address,
            describe(current)
        ))
    }
}

fn describe(reply: &GetReply) -> String {
    let dots: Vec<_> =
        reply.versions.iter().map(|version| format!("{} {:?}", version.dot, version.lifetime.expires_at)).collect();
    let revision = reply.revision().map_or_default(|revision| format!(" at revision {revision}"));
    format!("the versions [{}]{revision}", dots.join(", "))
}
