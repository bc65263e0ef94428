//! The return of a data directory that takes no part in replication, because it is empty, restored or excused.
//!
//! ```text
//!   the newest epoch that the node has heard of
//!     does not excuse it   enough members confirm that      it is admitted, or stops at the disk fence
//!     excuses it           it is empty, or not written off  it waits until the members have reinstated it
//!                          otherwise                        it discards its data, and is then empty
//! ```
//!
//! A member that was written off while it was cut off still takes its epoch for the current one. The word of a single
//! member is therefore not enough for any of these steps.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;

#[cfg(feature = "fault-injection")]
use super::PurgeBug;
use super::{GOSSIP_TIMEOUT, PurgeOutput, PurgeRecord, PurgeTracker, StaleDisk};
use crate::purge::{ExcusedMembers, PurgeBlocker, PurgeEpoch, PurgeGossip, PurgeState};
use crate::types::{Instant, NodeId};
use crate::wire::{decode_control, encode_control};

/// Time for which a node whose data is too old to rejoin the cluster listens to gossip before it stops, so that it can
/// tell its operator what is safe to do.
const STALE_LISTEN_TIME: Duration = Duration::from_secs(3);
/// The number of members that prove an epoch to be current, because only one is excused at a time.
const WITNESSES_MIN: usize = 2;
/// The number of members of which one remembers an admission, although one is excused and another loses its disk.
const WITNESSES_MAX: usize = 3;

impl PurgeTracker {
    /// Takes the next step toward admission, given the latest gossip of all members.
    pub(super) fn try_admit(&mut self, now: Instant) {
        if self.record.admitted || self.record.is_discarding || self.stale.is_some() {
            return;
        }
        let own = self.gossip();
        let newest = self.received().chain([&own]).max_by_key(|gossip| gossip.state.epoch).unwrap_or(&own).clone();
        if self.merged_with_all(&newest.excused).contains(self.config.me) && !self.may_enter_while_excused() {
            return self.wait_while_excused(now, &newest);
        }
        if !self.has_witnesses(&newest) {
            return;
        }
        if newest.state.epoch > self.record.state.epoch {
            self.follow(now, &newest);
        } else {
            self.record.excused = self.merged_with_all(&self.record.excused);
            self.admit_as_is(now);
        }
    }

    /// Lets this node take part in replication without asking another member for the current purge epoch. The node
    /// continues in the epoch stored in its data directory.
    pub(super) fn admit_as_is(&mut self, now: Instant) {
        if self.record.state.epoch == PurgeEpoch::NONE {
            self.record.excused = ExcusedMembers::none(PurgeEpoch::FIRST);
        }
        let state = PurgeState { epoch: self.record.state.epoch.max(PurgeEpoch::FIRST), ..self.record.state };
        self.enter(now, state, self.record.quiet_cuts.clone(), self.record.excused.clone());
        self.disturb();
    }

    /// Takes this node out of replication, because an epoch has begun without it.
    pub(super) fn withdraw(&mut self, now: Instant) {
        self.record.admitted = false;
        self.report = Err(PurgeBlocker::NotAdmitted);
        self.outputs.push_back(PurgeOutput::Apply(None));
        self.persist();
        self.try_admit(now);
        self.broadcast(now);
    }

    /// Returns the highest epoch that this data directory may enter.
    pub(super) fn joinable(&self) -> PurgeEpoch {
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::AdmitStaleDisk) {
            return PurgeEpoch::MAX;
        }
        let is_fenced = self.record.state.epoch != PurgeEpoch::NONE && !self.config.accept_loss;
        if is_fenced { self.record.joinable } else { PurgeEpoch::MAX }
    }

    pub(super) fn may_enter_while_excused(&self) -> bool {
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::EnterWhileExcused) {
            return true;
        }
        self.config.accept_loss
    }

    /// Returns whether enough members confirm that `newest` is current and that they do not excuse this node.
    fn has_witnesses(&self, newest: &PurgeGossip) -> bool {
        let admitted = || self.received().filter(|gossip| gossip.admitted);
        let epoch = admitted().map(|gossip| gossip.state.epoch).max().unwrap_or_default();
        let is_witness =
            |gossip: &&PurgeGossip| epoch.accepts(gossip.state.epoch) && !gossip.excused.contains(self.config.me);
        let witnesses = admitted().filter(is_witness).count();
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::AdmitByOneMember) && witnesses > 0 {
            return true;
        }
        let is_waiting = |node: &NodeId| self.peers[node].as_ref().is_some_and(|(_, gossip)| !gossip.admitted);
        let others = || self.peers.keys().filter(|node| !is_waiting(node));
        // In a small cluster, or one whose members are mostly waiting, too few others remain to excuse the witness.
        if others().count() <= witnesses + usize::from(witnesses > 0) {
            return true;
        }
        let active = others().filter(|node| !newest.excused.is_written_off(**node)).count();
        witnesses >= active.saturating_sub(1).clamp(WITNESSES_MIN, WITNESSES_MAX).min(active)
    }

    /// Keeps the data for as long as the node can return with it, and otherwise discards it once that is safe.
    fn wait_while_excused(&mut self, now: Instant, newest: &PurgeGossip) {
        let is_written_off = self.merged_with_all(&newest.excused).is_written_off(self.config.me)
            && self.verified_members(now, newest.state.epoch).len() >= WITNESSES_MIN;
        if is_written_off && !self.record.was_written_off {
            self.record.was_written_off = true;
            self.record.loss_epochs = 0;
            self.persist();
        }
        if self.is_horizon_waiting(&newest.excused) && newest.state.epoch >= self.joinable() {
            self.record.joinable = newest.state.epoch.plus(1);
            self.persist();
            self.broadcast(now);
        }
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::DiscardBeforeWriteOff) && self.record.state.epoch != PurgeEpoch::NONE {
            return self.discard();
        }
        if newest.state.epoch > self.joinable() && self.has_other_copies(now, newest) {
            self.discard();
        }
    }

    fn discard(&mut self) {
        self.record.is_discarding = true;
        self.persist();
        self.outputs.push_back(PurgeOutput::Discard);
    }

    /// Returns whether the horizon cannot have advanced since this data directory last took part. The epoch that
    /// excused it was disturbed, and a write-off comes sooner than the end of the quiet period.
    fn is_horizon_waiting(&self, excused: &ExcusedMembers) -> bool {
        let is_latest_disk = excused.last_epoch(self.config.me) <= self.joinable();
        #[cfg(feature = "fault-injection")]
        if self.has_bug(PurgeBug::ReturnAfterWriteOff) {
            return is_latest_disk;
        }
        is_latest_disk && !excused.is_written_off(self.config.me)
    }

    /// Returns whether at most one member that can own partitions is not known to have complete data. Otherwise this
    /// directory may hold the last copy of some items, however old.
    fn has_other_copies(&self, now: Instant, newest: &PurgeGossip) -> bool {
        let verified = self.verified_members(now, newest.state.epoch);
        let missing =
            self.peers.keys().filter(|node| !verified.contains(node) && !newest.excused.is_written_off(**node));
        verified.len() >= WITNESSES_MIN && missing.count() <= 1
    }

    /// Returns the members that have recently reported complete data in `epoch`, or in the one before.
    fn verified_members(&self, now: Instant, epoch: PurgeEpoch) -> BTreeSet<NodeId> {
        let is_verified = |(at, gossip): &(Instant, PurgeGossip)| {
            now.since(*at) < GOSSIP_TIMEOUT && gossip.verified && gossip.admitted && epoch.accepts(gossip.state.epoch)
        };
        self.peers
            .iter()
            .filter(|(_, latest)| latest.as_ref().is_some_and(is_verified))
            .map(|(node, _)| *node)
            .collect()
    }

    pub(super) fn stop_when_informed(&mut self, now: Instant, cluster_epoch: PurgeEpoch, since: Instant) {
        if self.peers.values().any(Option::is_none) && now.since(since) < STALE_LISTEN_TIME {
            return;
        }
        let verified = self.verified_members(now, cluster_epoch);
        self.outputs.push_back(PurgeOutput::Stop(StaleDisk {
            epoch: self.record.state.epoch,
            cluster_epoch,
            verified,
        }));
    }

    /// Returns the record of an empty directory if the process that stored `record` has asked for a
    /// [`PurgeOutput::Discard`]. The caller must complete the discard, and then store the result in place of `record`.
    #[must_use]
    pub fn record_after_discard(record: &[u8]) -> Option<Bytes> {
        let record: PurgeRecord = decode_control(record, "purge epoch").ok()?;
        record.is_discarding.then(|| encode_control(&PurgeRecord::default()))
    }
}
