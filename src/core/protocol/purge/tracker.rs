//! The state machine that advances one node's purge epoch.

mod admission;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ExcusedMembers, PurgeBlocker, PurgeEpoch, PurgeGossip, PurgeReport, PurgeState, QUIET_EPOCHS, ShardProgress,
};
use crate::types::{Hlc, Instant, NodeId, WallTime};
use crate::wire::{WireError, decode_control, encode_control};

/// Lower bound of the interval at which unchanged purge gossip is resent. The interval is the duration of a purge
/// epoch, clamped between this and `RESEND_INTERVAL_MAX`.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(200);
const RESEND_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Age at which a member's last purge gossip no longer vouches for its copies. The status then shows it as unreachable.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of further purge epochs in which a node keeps reporting a disturbance.
///
/// A node that lost its disk does not know which epoch it last reported as finished. If it rejoins in epoch `r`, it may
/// already have reported epoch `r + 1` before the loss.
const DISTURBED_EPOCHS: u32 = 2;
/// The number of purge epochs in which a node reports that it has lost its disk. It may be admitted one epoch late, and
/// the other copy of a write is delivered in the epoch after that of the write.
const LOSS_EPOCHS: u8 = 3;
/// The least number of reports with which an epoch excuses a member that is not written off. Even after one of those
/// members has lost its disk, two such sets then have a member in common.
const REPORTS_MIN: usize = 3;
/// The least amount by which the cut rises per purge epoch: one millisecond.
const CUT_STEP: u64 = 1 << 16;

/// The purge settings of one node, such as the minimum time to keep a tombstone.
#[derive(Debug, Clone, Copy)]
pub struct PurgeConfig {
    /// This node.
    pub me: NodeId,
    /// The least time for which a tombstone is kept. A purge epoch lasts at least `purge_after / QUIET_EPOCHS`.
    pub purge_after: Duration,
    /// Whether the operator has accepted that this data directory may bring back deleted values. It then takes part in
    /// replication immediately, regardless of its age. This lasts until an epoch has ended with its report.
    pub accept_loss: bool,
}

/// The origin of a data directory at process start, used to decide whether the node must learn the cluster's purge
/// epoch before it takes part in replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOrigin {
    /// The directory belongs to an initial member of a new cluster.
    Bootstrap,
    /// The directory is where the previous process left it.
    Resumed,
    /// The directory is empty or was restored from a copy.
    Replaced,
}

/// A data directory that has missed too many purge epochs to rejoin the cluster, because it could bring deleted values
/// back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleDisk {
    /// The last purge epoch that the outdated data directory reached.
    pub epoch: PurgeEpoch,
    /// The cluster's purge epoch, as reported by another member.
    pub cluster_epoch: PurgeEpoch,
    /// The members that are known to have complete and current data. This node's outdated data directory may hold the
    /// last copy of some items, unless all other owners of its partitions are in this set.
    pub verified: BTreeSet<NodeId>,
}

/// An action requested by the `PurgeTracker`, which the caller must execute in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PurgeOutput {
    /// Store the encoded purge state for the next process, and fsync it before executing any later output.
    Persist(Bytes),
    /// Pass the new purge state to all shards. `None` means that they must take no part in replication.
    Apply(Option<PurgeState>),
    /// Send this node's purge progress to a member. The message may be dropped if there is no connection.
    Send(NodeId, PurgeGossip),
    /// Stop the node, because its data directory is so old that it could bring deleted values back.
    Stop(StaleDisk),
    /// Restart the node, because it was written off. The next start must drop all partitions, hints and replica
    /// configurations; see [`PurgeTracker::record_after_discard`].
    Discard,
}

/// A summary for operators of the progress of tombstone purging.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PurgeStatus {
    /// This node's purge state.
    pub state: PurgeState,
    /// The number of purge epochs that must still pass without a disturbance before more tombstones can be purged. One
    /// in normal operation.
    pub epochs_to_go: u32,
    /// The members that hold up the next purge epoch, which may include this node.
    pub blocked_by: Vec<(NodeId, PurgeBlocker)>,
    /// The member that reported the earliest wall clock time in the latest purge reports, and that time. Purging cannot
    /// raise the cut beyond that time.
    pub slowest_clock: Option<(NodeId, WallTime)>,
    /// The members that this node's epoch excuses.
    pub excused: ExcusedMembers,
    /// Whether this node has lost its disk so recently that an excused member may have the last copy of a write.
    pub has_lost_disk: bool,
}

/// A deliberate violation of one safety rule of purging, to show that the simulator detects it.
#[cfg(feature = "fault-injection")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeBug {
    /// An injected bug that lets a data directory take part in replication however many purge epochs it has missed.
    AdmitStaleDisk,
    /// An injected bug that lets an empty or restored data directory take part in replication before it has learned the
    /// current purge epoch.
    SkipAdmission,
    /// An injected bug that counts purge epochs with a disturbance toward the wait before tombstones are purged.
    IgnoreDisturbances,
    /// An injected bug that excuses a second member before the first is written off.
    ExcuseSeveral,
    /// An injected bug that lets a member follow into an epoch that excuses it.
    EnterWhileExcused,
    /// An injected bug that lets a member advance with the reports of members that have excused it.
    AdvanceWhileExcused,
    /// An injected bug that does not restart the quiet period when a member is excused.
    ExcuseQuietly,
    /// An injected bug that discards a member's data as soon as it is excused.
    DiscardBeforeWriteOff,
    /// An injected bug that lets a member return with its data after it was written off.
    ReturnAfterWriteOff,
    /// An injected bug that admits a data directory on the word of any one member.
    AdmitByOneMember,
    /// An injected bug that ignores what the other members know about the excused ones.
    KeepOwnExcused,
    /// An injected bug that excuses a member although another has just lost its disk.
    ExcuseAfterLoss,
}

/// The persistent state of a [`PurgeTracker`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct PurgeRecord {
    state: PurgeState,
    quiet_cuts: Vec<Hlc>,
    excused: ExcusedMembers,
    admitted: bool,
    /// The highest purge epoch that this data directory may adopt from another member.
    joinable: PurgeEpoch,
    /// The number of epochs in which the node has yet to report the loss of its previous disk.
    loss_epochs: u8,
    /// Whether the node has returned after a write-off, and has yet to finish an epoch. Its old disk is not missed.
    was_written_off: bool,
    /// Whether the data is to be dropped, or may already be incomplete for that reason.
    is_discarding: bool,
}

/// One node's state machine for deciding when tombstones can safely be removed. It starts the next purge epoch once all
/// members that are not excused have reported their repairs, and rejects a data directory that is old enough to
/// resurrect deleted values.
///
/// Reports and disturbances are not stored. Instead, every process start counts as a disturbance, which also covers a
/// crash between a repair and the report of it.
#[derive(Debug)]
pub struct PurgeTracker {
    config: PurgeConfig,
    record: PurgeRecord,
    /// The other members that have not been removed, each with its latest gossip and the time at which that arrived.
    peers: BTreeMap<NodeId, Option<(Instant, PurgeGossip)>>,
    members_hash: u64,
    /// The members without whose reports an epoch may end.
    excusable: BTreeSet<NodeId>,
    entered_at: Instant,
    /// The time at which the purge horizon last advanced, or else the start of the process.
    advanced_at: Instant,
    report: Result<PurgeReport, PurgeBlocker>,
    verified: bool,
    /// The last purge epoch for which this node reports a disturbance.
    disturbed_until: PurgeEpoch,
    /// The number of data losses and partition moves across all shards, as of the last tick. A change in this count
    /// delays purging.
    disturbances: u64,
    slowest_clock: Option<(NodeId, WallTime)>,
    /// The purge epoch that this data directory is too old to join, and the time at which that was detected.
    stale: Option<(PurgeEpoch, Instant)>,
    resend_at: Instant,
    outputs: VecDeque<PurgeOutput>,
    #[cfg(feature = "fault-injection")]
    bug: Option<PurgeBug>,
}

impl PurgeTracker {
    /// Creates a member's tracker. `stored` is the latest [`PurgeOutput::Persist`] of this data directory, if any, and
    /// `peers` are the other members that have not been removed.
    ///
    /// The shards must start without a purge state, and wait for the first [`PurgeOutput::Apply`].
    ///
    /// # Errors
    ///
    /// Fails if `stored` is malformed.
    pub fn new(
        now: Instant,
        config: PurgeConfig,
        (origin, stored): (DiskOrigin, Option<&[u8]>),
        peers: impl IntoIterator<Item = NodeId>,
    ) -> Result<Self, WireError> {
        let record = stored.map(|record| decode_control(record, "purge epoch")).transpose()?.unwrap_or_default();
        let mut tracker = Self {
            config,
            record,
            peers: BTreeMap::new(),
            members_hash: 0,
            excusable: BTreeSet::new(),
            entered_at: now,
            advanced_at: now,
            report: Err(PurgeBlocker::NotAdmitted),
            verified: false,
            disturbed_until: PurgeEpoch::NONE,
            disturbances: 0,
            slowest_clock: None,
            stale: None,
            resend_at: now,
            outputs: VecDeque::new(),
            #[cfg(feature = "fault-injection")]
            bug: None,
        };
        assert!(!tracker.record.is_discarding, "the caller completes a discard first");
        let kept_disk = origin == DiskOrigin::Resumed && tracker.record.admitted;
        if kept_disk || origin == DiskOrigin::Bootstrap || config.accept_loss {
            tracker.admit_as_is(now);
        } else if std::mem::take(&mut tracker.record.admitted) {
            // The next process cannot tell that the directory was restored.
            tracker.persist();
        }
        tracker.set_peers(now, peers);
        Ok(tracker)
    }

    /// Disables one safety rule of purging, to test that the simulator detects it. Must be called right after
    /// [`Self::new`].
    #[cfg(feature = "fault-injection")]
    pub fn inject_bug(&mut self, bug: PurgeBug) {
        self.bug = Some(bug);
        if self.has_bug(PurgeBug::SkipAdmission) && !self.record.admitted {
            self.outputs.push_back(PurgeOutput::Apply(Some(self.record.state)));
        }
    }

    #[cfg(feature = "fault-injection")]
    fn has_bug(&self, bug: PurgeBug) -> bool {
        self.bug == Some(bug)
    }

    /// Returns whether the node takes part in replication.
    #[must_use]
    pub const fn is_admitted(&self) -> bool {
        self.record.admitted && self.stale.is_none()
    }

    /// Sets the other members that have not been removed. A change delays purging and withdraws this node's report that
    /// it has finished the current purge epoch.
    pub fn set_peers(&mut self, now: Instant, peers: impl IntoIterator<Item = NodeId>) {
        let mut previous = std::mem::take(&mut self.peers);
        self.peers = peers.into_iter().map(|node| (node, previous.remove(&node).flatten())).collect();
        let members: BTreeSet<NodeId> = self.peers.keys().copied().chain([self.config.me]).collect();
        let members_hash = xxh3_64(&encode_control(&members));
        if std::mem::replace(&mut self.members_hash, members_hash) != members_hash {
            self.disturb();
            self.report = self.report.and(Err(PurgeBlocker::Pending));
            // A restored directory that knows no other member may date from before they joined.
            let may_predate_peers = previous.is_empty() && self.peers.is_empty();
            if !may_predate_peers || self.record.state.epoch == PurgeEpoch::NONE {
                self.try_admit(now);
            }
        }
    }

    /// Sets the members without whose reports an epoch may end: those that healing has marked in the newest layout.
    /// Safety does not depend on the members agreeing on this set, or on those nodes being dead.
    pub fn set_excusable(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.excusable = nodes.into_iter().collect();
    }

    /// Returns the least time for which a tombstone is kept.
    #[must_use]
    pub const fn purge_after(&self) -> Duration {
        self.config.purge_after
    }

    /// Changes the duration of this and all later purge epochs. Safety depends only on their number.
    pub const fn set_purge_after(&mut self, purge_after: Duration) {
        self.config.purge_after = purge_after;
    }

    /// Records that this node's disk is known to lack writes that it had stored.
    pub fn handle_lost_disk(&mut self) {
        if !self.record.was_written_off && self.record.loss_epochs < LOSS_EPOCHS {
            self.record.loss_epochs = LOSS_EPOCHS;
            self.persist();
        }
    }

    /// Handles a new connection to a member, which may be waiting to learn the current purge epoch.
    pub fn handle_link_up(&mut self, node: NodeId) {
        self.outputs.push_back(PurgeOutput::Send(node, self.gossip()));
    }

    /// Handles a member's gossip message about its purge progress.
    pub fn handle_gossip(&mut self, now: Instant, from: NodeId, gossip: PurgeGossip) {
        let is_valid = gossip.quiet_cuts.len() < QUIET_EPOCHS as usize
            && gossip.state.horizon <= gossip.state.cut
            && gossip.excused.is_valid_in(gossip.state.epoch);
        if !is_valid || !self.peers.contains_key(&from) {
            return;
        }
        // A member that was waiting in an earlier epoch may have been admitted since. If not, it soon repeats that.
        if self.received().all(|earlier| earlier.state.epoch < gossip.state.epoch) {
            self.peers.values_mut().for_each(|latest| drop(latest.take_if(|(_, earlier)| !earlier.admitted)));
        }
        let (_, gossip) = self.peers.entry(from).or_default().insert((now, gossip)).clone();
        if !self.is_admitted() {
            return self.try_admit(now);
        }
        self.update_excused(now, from, &gossip);
        if !gossip.admitted || gossip.state.epoch < self.record.state.epoch {
            self.outputs.push_back(PurgeOutput::Send(from, self.gossip()));
        }
        if gossip.admitted {
            self.follow(now, &gossip);
        }
        self.advance_if_all_reported(now);
    }

    /// Runs the timers, and must be called several times per purge epoch. Reports the epoch as finished once its
    /// minimum duration has passed and all `shards` have finished it. Also resends gossip.
    ///
    /// `verified` is whether this node is known to hold all writes that it acknowledged, so that its replies count
    /// toward R, and whether its partitions are free of a majority loss.
    pub fn handle_tick(&mut self, now: Instant, wall_time: WallTime, shards: &[ShardProgress], verified: bool) {
        self.verified = verified;
        if let Some((cluster_epoch, since)) = self.stale {
            return self.stop_when_informed(now, cluster_epoch, since);
        }
        let disturbances = shards.iter().map(|shard| shard.disturbances).sum();
        if std::mem::replace(&mut self.disturbances, disturbances) != disturbances {
            self.disturb();
        }
        if self.record.admitted && self.report.is_err() {
            let epoch = self.record.state.epoch;
            let blocker = |shard: &ShardProgress| match shard.epoch == epoch {
                true => shard.blocker,
                false => Some(PurgeBlocker::Pending),
            };
            let is_due = now.since(self.entered_at) >= self.epoch_duration() && !shards.is_empty();
            let disturbed = epoch <= self.disturbed_until;
            let has_lost_disk = self.record.loss_epochs > 0;
            self.report = match shards.iter().find_map(blocker) {
                _ if !is_due => Err(PurgeBlocker::Pending),
                Some(blocker) => Err(blocker),
                None => Ok(PurgeReport { members: self.members_hash, wall_time, disturbed, has_lost_disk }),
            };
            if self.report.is_ok() {
                self.broadcast(now);
            }
        }
        self.advance_if_all_reported(now);
        if self.resend_at <= now {
            self.broadcast(now);
        }
    }

    /// Returns the pending effects, in the order in which they must be executed.
    pub fn drain(&mut self) -> impl Iterator<Item = PurgeOutput> {
        self.outputs.drain(..)
    }

    /// Returns the purge progress and the members that hold it back.
    #[must_use]
    pub fn status(&self, now: Instant) -> PurgeStatus {
        let state = self.record.state;
        let peer_blocker = |latest: &Option<(Instant, PurgeGossip)>| match latest {
            Some((at, gossip)) if now.since(*at) < GOSSIP_TIMEOUT => match gossip.report {
                Ok(report) if report.members != self.members_hash => Some(PurgeBlocker::MemberList),
                report => report.err(),
            },
            _ => Some(PurgeBlocker::Unreachable),
        };
        let awaited = self.peers.iter().filter(|(node, _)| !self.excusable.contains(node));
        let peers = awaited.filter_map(|(node, latest)| Some((*node, peer_blocker(latest)?)));
        let blocked_by = self.report.err().map(|blocker| (self.config.me, blocker)).into_iter().chain(peers);
        let quiet = u32::try_from(self.record.quiet_cuts.len()).unwrap_or(QUIET_EPOCHS);
        PurgeStatus {
            state,
            epochs_to_go: QUIET_EPOCHS.saturating_sub(quiet),
            blocked_by: blocked_by.filter(|(_, blocker)| *blocker != PurgeBlocker::Pending).collect(),
            slowest_clock: self.slowest_clock,
            excused: self.record.excused.clone(),
            has_lost_disk: self.record.loss_epochs > 0,
        }
    }

    /// Returns the age of the purge horizon, or `None` if there is none yet. If wrong clocks have put the horizon into
    /// the future, returns the time since it last advanced, so that a stall is still noticed.
    #[must_use]
    pub fn horizon_age(&self, now: Instant, wall_time: WallTime) -> Option<Duration> {
        let horizon = self.record.state.horizon;
        (horizon != Hlc::ZERO)
            .then(|| Hlc::at(wall_time).ahead_of(horizon.wall_time()).max(now.since(self.advanced_at)))
    }

    /// Returns the latest gossip of each member that has sent any.
    fn received(&self) -> impl Iterator<Item = &PurgeGossip> {
        self.peers.values().flatten().map(|(_, gossip)| gossip)
    }

    /// Returns `excused`, merged with the list of this node and with those of all members.
    fn merged_with_all(&self, excused: &ExcusedMembers) -> ExcusedMembers {
        let mut merged = excused.clone();
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::KeepOwnExcused) {
            return merged;
        }
        for other in self.received().map(|gossip| &gossip.excused).chain([&self.record.excused]) {
            merged.merge(other);
        }
        merged
    }

    /// Merges a member's list of excused members, and reinstates the sender if it can return.
    fn update_excused(&mut self, now: Instant, from: NodeId, gossip: &PurgeGossip) {
        let mut excused = self.merged_with_all(&self.record.excused);
        // A member that is still excusable would be excused again before it could report.
        if gossip.joinable >= self.record.state.epoch && !gossip.admitted && !self.excusable.contains(&from) {
            excused.reinstate(from);
        }
        // A later epoch is about to replace the list, or to excuse this node.
        let is_following = gossip.admitted && gossip.state.epoch > self.record.state.epoch;
        if excused != self.record.excused && !is_following {
            self.record.excused = excused;
            self.persist();
            self.broadcast(now);
        }
    }

    /// Adopts the purge state of another member, unless it excuses this node or this data directory is too old for it.
    fn follow(&mut self, now: Instant, theirs: &PurgeGossip) {
        let ours = self.record.state;
        let horizon = ours.horizon.max(theirs.state.horizon);
        if theirs.state.epoch == ours.epoch && horizon > ours.horizon && horizon <= ours.cut {
            // Members that differ on who has been removed can compute different horizons. Each of them is safe.
            self.record.state.horizon = horizon;
            self.persist();
            self.outputs.push_back(PurgeOutput::Apply(Some(self.record.state)));
        }
        if theirs.state.epoch <= ours.epoch {
            return;
        }
        let mut excused = self.merged_with_all(&theirs.excused);
        if excused.reinstate(self.config.me) && !self.may_enter_while_excused() {
            return self.withdraw(now);
        }
        if theirs.state.epoch > self.joinable() {
            self.stale = Some((theirs.state.epoch, now));
            self.outputs.push_back(PurgeOutput::Apply(None));
            // The other members reply with their own state.
            return self.broadcast(now);
        }
        let is_disturbed = !self.record.admitted || theirs.state.epoch > ours.epoch.plus(1);
        let state = PurgeState { epoch: theirs.state.epoch, cut: theirs.state.cut.max(ours.cut), horizon };
        self.enter(now, state, theirs.quiet_cuts.clone(), excused);
        if is_disturbed {
            self.disturb();
        }
    }

    /// Returns the cut and the report of a member that has finished this node's epoch.
    fn report_in(&self, gossip: &PurgeGossip) -> Option<(Hlc, PurgeReport)> {
        let report = gossip.report.ok().filter(|report| report.members == self.members_hash)?;
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::AdvanceWhileExcused) {
            return (gossip.state.epoch == self.record.state.epoch).then_some((gossip.state.cut, report));
        }
        // A node whose own gossip is lost would otherwise keep pace with the members that are writing it off.
        let counts = gossip.state.epoch == self.record.state.epoch && !gossip.excused.contains(self.config.me);
        counts.then_some((gossip.state.cut, report))
    }

    /// Returns whether the epoch may end with this number of `reports`, and without those of `skipped`.
    fn may_excuse(&self, skipped: &[NodeId], reports: usize) -> bool {
        if !skipped.iter().all(|node| self.excusable.contains(node)) {
            return false;
        }
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::ExcuseSeveral) {
            return reports >= REPORTS_MIN;
        }
        // Two members that are cut off together can hold both copies of a sloppy write.
        match skipped.iter().filter(|node| !self.record.excused.is_written_off(**node)).count() {
            0 => true,
            1 => reports >= REPORTS_MIN,
            _ => false,
        }
    }

    /// Returns whether one of `skipped` may have the last copy of a write, given that another member has lost its disk.
    fn is_still_needed(&self, skipped: &[NodeId]) -> bool {
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::ExcuseAfterLoss) {
            return false;
        }
        skipped.iter().any(|node| self.record.excused.has_unrepaired_writes(*node))
    }

    /// Returns the cuts of the undisturbed epochs up to and including the current one.
    fn next_quiet_cuts(&self, cut: Hlc, is_disturbed: bool, skipped: &[NodeId]) -> Vec<Hlc> {
        let extended = [&self.record.quiet_cuts[..], &[cut]].concat();
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::IgnoreDisturbances) {
            return extended;
        }
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::ExcuseQuietly) {
            return if is_disturbed { Vec::new() } else { extended };
        }
        // The disturbances of an excused member are unknown, and some members learn of its return an epoch late.
        let is_newly_excused = |node: &NodeId| self.record.excused.missed_by(*node) < DISTURBED_EPOCHS;
        if is_disturbed || skipped.iter().any(is_newly_excused) { Vec::new() } else { extended }
    }

    fn advance_if_all_reported(&mut self, now: Instant) {
        let ours = self.record.state;
        let Ok(own_report) = self.report else { return };
        let mut reports = vec![(self.config.me, ours.cut, own_report)];
        let mut skipped = Vec::new();
        for (&node, latest) in &self.peers {
            match latest.as_ref().and_then(|(_, gossip)| self.report_in(gossip)) {
                Some((cut, report)) => reports.push((node, cut, report)),
                None => skipped.push(node),
            }
        }
        if !self.is_admitted() || !self.may_excuse(&skipped, reports.len()) {
            return;
        }
        if reports.iter().any(|(_, _, report)| report.has_lost_disk) && self.is_still_needed(&skipped) {
            return;
        }
        // Members can have different cuts for one epoch. Only the lowest is a bound for all of its writes.
        let cuts = || reports.iter().map(|(_, cut, _)| *cut);
        let lowest_cut = cuts().fold(ours.cut, Hlc::min);
        let highest_cut = cuts().fold(ours.cut, Hlc::max);
        let is_disturbed = reports.iter().any(|(_, _, report)| report.disturbed);
        let mut quiet_cuts = self.next_quiet_cuts(lowest_cut, is_disturbed, &skipped);
        let mut horizon = ours.horizon;
        if quiet_cuts.len() >= QUIET_EPOCHS as usize {
            horizon = horizon.max(quiet_cuts.remove(0));
        }
        let clocks = reports.iter().map(|(node, _, report)| (*node, report.wall_time));
        self.slowest_clock = clocks.min_by_key(|(_, wall_time)| *wall_time);
        let next_cut = Hlc::from_bits(highest_cut.to_bits().saturating_add(CUT_STEP));
        let cut = self.slowest_clock.map_or(next_cut, |(_, wall_time)| next_cut.max(Hlc::at(wall_time)));
        let state = PurgeState { epoch: ours.epoch.plus(1), cut, horizon };
        self.enter(now, state, quiet_cuts, self.record.excused.next(&skipped));
    }

    fn enter(&mut self, now: Instant, state: PurgeState, quiet_cuts: Vec<Hlc>, excused: ExcusedMembers) {
        // The member that admits this directory may itself be one epoch behind, and the report that this node made with
        // its previous disk may let the others advance once more without it.
        let lead = if self.record.admitted { 1 } else { 2 };
        let joinable = self.record.joinable.max(state.epoch.plus(lead));
        if state.horizon > self.record.state.horizon {
            self.advanced_at = now;
        }
        let has_reported = self.report.is_ok();
        let loss_epochs = self.record.loss_epochs.saturating_sub(has_reported.into());
        let was_written_off = self.record.was_written_off && !has_reported;
        self.config.accept_loss &= !has_reported;
        self.record = PurgeRecord {
            state,
            quiet_cuts,
            excused,
            admitted: true,
            joinable,
            loss_epochs,
            was_written_off,
            is_discarding: false,
        };
        self.entered_at = now;
        self.report = Err(PurgeBlocker::Pending);
        self.persist();
        self.outputs.push_back(PurgeOutput::Apply(Some(state)));
        self.broadcast(now);
    }

    fn disturb(&mut self) {
        self.disturbed_until = self.record.state.epoch.plus(DISTURBED_EPOCHS);
    }

    fn epoch_duration(&self) -> Duration {
        self.config.purge_after / QUIET_EPOCHS
    }

    fn gossip(&self) -> PurgeGossip {
        PurgeGossip {
            state: self.record.state,
            quiet_cuts: self.record.quiet_cuts.clone(),
            excused: self.record.excused.clone(),
            admitted: self.is_admitted(),
            joinable: self.joinable(),
            verified: self.verified,
            report: if self.is_admitted() { self.report } else { Err(PurgeBlocker::NotAdmitted) },
        }
    }

    fn broadcast(&mut self, now: Instant) {
        let interval = if self.is_admitted() { self.epoch_duration() } else { RESEND_INTERVAL_MIN };
        self.resend_at = now.after(interval.clamp(RESEND_INTERVAL_MIN, RESEND_INTERVAL_MAX));
        let gossip = self.gossip();
        self.outputs.extend(self.peers.keys().map(|node| PurgeOutput::Send(*node, gossip.clone())));
    }

    fn persist(&mut self) {
        self.outputs.push_back(PurgeOutput::Persist(encode_control(&self.record)));
    }
}
