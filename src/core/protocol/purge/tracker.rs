//! The state machine that advances one node's purge epoch.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{PurgeBlocker, PurgeEpoch, PurgeGossip, PurgeReport, PurgeState, QUIET_EPOCHS, ShardProgress};
use crate::types::{Hlc, Instant, NodeId, WallTime};
use crate::wire::{WireError, decode_control, encode_control};

/// Lower bound of the interval at which unchanged purge gossip is resent. The interval is the duration of a purge
/// epoch, clamped between this and `RESEND_INTERVAL_MAX`.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(200);
const RESEND_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Age at which a member's last purge gossip is too old for status output, which then shows the member as unreachable.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a node whose data is too old to rejoin the cluster listens to gossip before it stops, so that it can
/// tell its operator what is safe to do.
const STALE_LISTEN_TIME: Duration = Duration::from_secs(3);
/// The number of further purge epochs in which a node keeps reporting a disturbance.
///
/// A node that lost its disk does not know which epoch it last reported as finished. If it rejoins in epoch `r`, it may
/// already have reported epoch `r + 1` before the loss.
const DISTURBED_EPOCHS: u32 = 2;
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
    /// replication immediately, regardless of its age.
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
}

/// The persistent state of a [`PurgeTracker`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct PurgeRecord {
    state: PurgeState,
    quiet_cuts: Vec<Hlc>,
    admitted: bool,
    /// The highest purge epoch that this data directory may adopt from another member.
    joinable: PurgeEpoch,
}

/// One node's state machine for deciding when tombstones can safely be removed. It starts the next purge epoch once all
/// members have reported their repairs, and rejects a data directory that is old enough to resurrect deleted values.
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
                self.admit_if_all_wait(now);
            }
        }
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

    /// Handles a new connection to a member, which may be waiting to learn the current purge epoch.
    pub fn handle_link_up(&mut self, node: NodeId) {
        self.outputs.push_back(PurgeOutput::Send(node, self.gossip()));
    }

    /// Handles a member's gossip message about its purge progress.
    pub fn handle_gossip(&mut self, now: Instant, from: NodeId, gossip: PurgeGossip) {
        let is_valid = gossip.quiet_cuts.len() < QUIET_EPOCHS as usize && gossip.state.horizon <= gossip.state.cut;
        if !is_valid {
            return;
        }
        let Some(latest) = self.peers.get_mut(&from) else { return };
        let (_, gossip) = latest.insert((now, gossip)).clone();
        if self.stale.is_some() {
            return;
        }
        if self.record.admitted && (!gossip.admitted || gossip.state.epoch < self.record.state.epoch) {
            self.outputs.push_back(PurgeOutput::Send(from, self.gossip()));
        }
        match gossip.admitted {
            true => self.follow(now, &gossip),
            false => self.admit_if_all_wait(now),
        }
        self.advance_if_all_reported(now);
    }

    /// Runs the timers, and must be called several times per purge epoch. Reports the epoch as finished once its
    /// minimum duration has passed and all `shards` have finished it. Also resends gossip.
    ///
    /// `verified` is whether this node is known to hold all writes that it acknowledged, so that its replies count
    /// toward R.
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
            self.report = match shards.iter().find_map(blocker) {
                _ if !is_due => Err(PurgeBlocker::Pending),
                Some(blocker) => Err(blocker),
                None => Ok(PurgeReport { members: self.members_hash, wall_time, disturbed }),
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
        let peers = self.peers.iter().filter_map(|(node, latest)| Some((*node, peer_blocker(latest)?)));
        let blocked_by = self.report.err().map(|blocker| (self.config.me, blocker)).into_iter().chain(peers);
        let quiet = u32::try_from(self.record.quiet_cuts.len()).unwrap_or(QUIET_EPOCHS);
        PurgeStatus {
            state,
            epochs_to_go: QUIET_EPOCHS.saturating_sub(quiet),
            blocked_by: blocked_by.filter(|(_, blocker)| *blocker != PurgeBlocker::Pending).collect(),
            slowest_clock: self.slowest_clock,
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

    /// Lets this node take part in replication without asking another member for the current purge epoch. The node
    /// continues in the epoch stored in its data directory.
    fn admit_as_is(&mut self, now: Instant) {
        let state = PurgeState { epoch: self.record.state.epoch.max(PurgeEpoch::FIRST), ..self.record.state };
        self.enter(now, state, self.record.quiet_cuts.clone());
        self.disturb();
    }

    /// Lets this node take part in replication if every other member is also waiting to learn the current purge epoch.
    /// The newest data directory then determines the epoch.
    fn admit_if_all_wait(&mut self, now: Instant) {
        if self.record.admitted || self.stale.is_some() || self.peers.values().any(Option::is_none) {
            return;
        }
        let all_gossip = self.peers.values().flatten().map(|(_, gossip)| gossip);
        match all_gossip.max_by_key(|gossip| gossip.state.epoch).cloned() {
            Some(newest) if newest.state.epoch > self.record.state.epoch => self.follow(now, &newest),
            _ => self.admit_as_is(now),
        }
    }

    /// Adopts the purge state of a member whose epoch number is authoritative, unless this node's data directory is too
    /// old for that epoch.
    fn follow(&mut self, now: Instant, theirs: &PurgeGossip) {
        let ours = self.record.state;
        let was_admitted = self.record.admitted;
        if self.is_too_stale_for(theirs.state.epoch) {
            self.stale = Some((theirs.state.epoch, now));
            self.outputs.push_back(PurgeOutput::Apply(None));
            // The other members reply with their own state.
            return self.broadcast(now);
        }
        let horizon = ours.horizon.max(theirs.state.horizon);
        if theirs.state.epoch > ours.epoch {
            let cut = theirs.state.cut.max(ours.cut);
            self.enter(now, PurgeState { epoch: theirs.state.epoch, cut, horizon }, theirs.quiet_cuts.clone());
        } else if !was_admitted {
            self.admit_as_is(now);
        } else if theirs.state.epoch == ours.epoch && horizon > ours.horizon && horizon <= ours.cut {
            // Members that differ on who has been removed can compute different horizons. Each of them is safe.
            self.record.state.horizon = horizon;
            self.persist();
            self.outputs.push_back(PurgeOutput::Apply(Some(self.record.state)));
        }
        if !was_admitted || self.record.state.epoch > ours.epoch.plus(1) {
            self.disturb();
        }
    }

    /// Returns whether this data directory has missed too many epochs to join `epoch`.
    fn is_too_stale_for(&self, epoch: PurgeEpoch) -> bool {
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::AdmitStaleDisk) {
            return false;
        }
        let is_fenced = self.record.state.epoch != PurgeEpoch::NONE && !self.config.accept_loss;
        is_fenced && epoch > self.record.joinable
    }

    fn advance_if_all_reported(&mut self, now: Instant) {
        if self.stale.is_some() {
            return;
        }
        let (ours, Ok(own_report)) = (self.record.state, self.report) else { return };
        let peer_report = |(node, latest): (&NodeId, &Option<(Instant, PurgeGossip)>)| {
            let (_, gossip) = latest.as_ref().filter(|(_, gossip)| gossip.state.epoch == ours.epoch)?;
            let report = gossip.report.ok().filter(|report| report.members == self.members_hash)?;
            Some((*node, gossip.state.cut, report))
        };
        let own = Some((self.config.me, ours.cut, own_report));
        let reports: Option<Vec<_>> = self.peers.iter().map(peer_report).chain([own]).collect();
        let Some(reports) = reports else { return };
        // Members can have different cuts for one epoch. Only the lowest is a bound for all of its writes.
        let cuts = || reports.iter().map(|(_, cut, _)| *cut);
        let lowest_cut = cuts().fold(ours.cut, Hlc::min);
        let highest_cut = cuts().fold(ours.cut, Hlc::max);
        let is_disturbed = reports.iter().any(|(_, _, report)| report.disturbed);
        let mut quiet_cuts = Vec::new();
        if !is_disturbed {
            quiet_cuts = [&self.record.quiet_cuts[..], &[lowest_cut]].concat();
        }
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::IgnoreDisturbances) {
            quiet_cuts = [&self.record.quiet_cuts[..], &[lowest_cut]].concat();
        }
        let mut horizon = ours.horizon;
        if quiet_cuts.len() >= QUIET_EPOCHS as usize {
            horizon = horizon.max(quiet_cuts.remove(0));
        }
        let clocks = reports.iter().map(|(node, _, report)| (*node, report.wall_time));
        self.slowest_clock = clocks.min_by_key(|(_, wall_time)| *wall_time);
        let next_cut = Hlc::from_bits(highest_cut.to_bits().saturating_add(CUT_STEP));
        let cut = self.slowest_clock.map_or(next_cut, |(_, wall_time)| next_cut.max(Hlc::at(wall_time)));
        self.enter(now, PurgeState { epoch: ours.epoch.plus(1), cut, horizon }, quiet_cuts);
    }

    fn enter(&mut self, now: Instant, state: PurgeState, quiet_cuts: Vec<Hlc>) {
        // The member that admits this directory may itself be one epoch behind, and the report that this node made with
        // its previous disk may let the others advance once more without it.
        let lead = if self.record.admitted { 1 } else { 2 };
        let joinable = self.record.joinable.max(state.epoch.plus(lead));
        if state.horizon > self.record.state.horizon {
            self.advanced_at = now;
        }
        self.record = PurgeRecord { state, quiet_cuts, admitted: true, joinable };
        (self.entered_at, self.report) = (now, Err(PurgeBlocker::Pending));
        self.persist();
        self.outputs.push_back(PurgeOutput::Apply(Some(state)));
        self.broadcast(now);
    }

    fn stop_when_informed(&mut self, now: Instant, cluster_epoch: PurgeEpoch, since: Instant) {
        if self.peers.values().any(Option::is_none) && now.since(since) < STALE_LISTEN_TIME {
            return;
        }
        let is_current = |gossip: &PurgeGossip| gossip.admitted && cluster_epoch.accepts(gossip.state.epoch);
        let verified = self.peers.iter().filter_map(|(node, latest)| {
            latest.as_ref().is_some_and(|(_, gossip)| gossip.verified && is_current(gossip)).then_some(*node)
        });
        let stale = StaleDisk { epoch: self.record.state.epoch, cluster_epoch, verified: verified.collect() };
        self.outputs.push_back(PurgeOutput::Stop(stale));
    }

    fn disturb(&mut self) {
        self.disturbed_until = self.record.state.epoch.plus(DISTURBED_EPOCHS);
    }

    fn epoch_duration(&self) -> Duration {
        self.config.purge_after / QUIET_EPOCHS
    }

    fn gossip(&self) -> PurgeGossip {
        let state = self.record.state;
        let quiet_cuts = self.record.quiet_cuts.clone();
        let report = if self.is_admitted() { self.report } else { Err(PurgeBlocker::NotAdmitted) };
        PurgeGossip { state, quiet_cuts, admitted: self.is_admitted(), verified: self.verified, report }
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
