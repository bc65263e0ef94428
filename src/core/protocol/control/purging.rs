//! Purge epochs, and the fate of a data directory that has missed too many of them. [`PurgeTracker`] has the rules.
//!
//! A written-off node discards its data in two steps: the running process stores its decision and stops, and the next
//! one drops the items before it starts its shards. A crash at any point repeats the second step.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Control, ControlBug, ControlMessage, ControlOutput, ControlRecord, ControlReport, ShardUpdate, StaleRemedy,
    StopReason, others,
};
use crate::epoch::Verification;
use crate::purge::{
    DiskOrigin, PurgeConfig, PurgeGossip, PurgeOutput, PurgeStatus, PurgeTracker, ShardProgress, StaleDisk,
};
use crate::ring::{ClusterMetadata, ReplicaConfig};
use crate::types::{Instant, NodeId, Now};
use crate::wire::{PurgeSummary, WireError};

impl Control {
    /// Handles the purge progress of all shards, and runs the timers of purging. Call this several times per epoch.
    ///
    /// `reports` are the latest that the shards have made, on request or not.
    pub fn handle_purge_progress(&mut self, now: Now, progress: &[ShardProgress], reports: &[ControlReport]) {
        self.report_lost_disk(now);
        let is_complete = self.has_complete_data(reports);
        self.update_purge(now, |tracker| tracker.handle_tick(now.instant, now.wall_time, progress, is_complete));
    }

    /// Handles a member's gossip about its purge progress.
    pub fn handle_purge_gossip(&mut self, now: Now, from: NodeId, gossip: PurgeGossip) {
        self.update_purge(now, |tracker| tracker.handle_gossip(now.instant, from, gossip));
    }

    /// Handles a new control link to a member, which may be waiting to learn the purge epoch.
    pub fn handle_link_up(&mut self, now: Now, member: NodeId) {
        self.update_purge(now, |tracker| tracker.handle_link_up(member));
    }

    /// Returns the progress of purging, which is newer than that in the snapshot.
    #[must_use]
    pub fn purge_status(&self, now: Instant) -> Option<PurgeStatus> {
        self.member.as_ref().map(|member| member.purge.status(now))
    }

    /// Returns whether a written-off member may rely on this node when it discards its data.
    fn has_complete_data(&self, reports: &[ControlReport]) -> bool {
        let is_verified = self.snapshot.verification == Verification::Verified;
        if self.config.hooks.has_bug(ControlBug::CompleteDespiteMajorityLoss) {
            return is_verified;
        }
        // After a majority loss, an outdated directory can hold the last copy of items. `reports` can be older than the
        // requested ones that have verified this node, so those count too.
        is_verified && !self.has_majority_loss && reports.iter().all(|report| !report.has_majority_loss)
    }

    /// Drops the data if the previous process has asked for that. Returns the purge record with which to continue.
    pub(super) fn complete_discard(&mut self, metadata: &ClusterMetadata, stored: Option<&Bytes>) -> Option<Bytes> {
        let Some(record) = PurgeTracker::record_after_discard(stored?) else { return stored.cloned() };
        // The feed logs stay. They only name keys, and their loss could expire the cursors of watches.
        self.emit(ControlOutput::DropItems);
        let layout = metadata.layout();
        let unknown = |partition| (partition, ReplicaConfig::unknown(layout, partition, self.config.me));
        self.emit(ControlOutput::StoreReplicaConfigs(layout.partitions().map(unknown).collect()));
        self.persist(ControlRecord::Purge, record.clone());
        Some(record)
    }

    pub(super) fn purge_tracker(
        &self,
        now: Now,
        metadata: &ClusterMetadata,
        origin: DiskOrigin,
        stored: Option<&[u8]>,
    ) -> Result<PurgeTracker, WireError> {
        let me = self.config.me;
        let purge_after = self.config.hooks.purge_after(metadata.effective_settings().purge_after());
        let config = PurgeConfig { me, purge_after, accept_loss: self.config.disk.accept_loss };
        let mut tracker = PurgeTracker::new(now.instant, config, (origin, stored), others(metadata, me))?;
        self.config.hooks.inject_into(&mut tracker);
        if self.epochs.verification().has_lost_writes() {
            tracker.handle_lost_disk();
        }
        Ok(tracker)
    }

    /// Tells the purge tracker if the disk is known to have lost writes.
    pub(super) fn report_lost_disk(&mut self, now: Now) {
        if self.snapshot.verification.has_lost_writes() {
            self.update_purge(now, PurgeTracker::handle_lost_disk);
        }
    }

    /// Passes on the outputs that the purge tracker has, and publishes its state.
    pub(super) fn flush_purge(&mut self, now: Now) {
        self.update_purge(now, |_| {});
        self.publish_purge_summary(now);
    }

    fn update_purge(&mut self, now: Now, input: impl FnOnce(&mut PurgeTracker)) {
        let Some(member) = &mut self.member else { return };
        let wrong_marks = self.config.hooks.wrong_marks().iter().copied();
        member.purge.set_excusable(member.metadata.layout().excused().chain(wrong_marks));
        input(&mut member.purge);
        let mut has_new_state = false;
        for output in member.purge.drain().collect::<Vec<_>>() {
            match output {
                PurgeOutput::Persist(record) => self.persist(ControlRecord::Purge, record),
                PurgeOutput::Apply(state) => {
                    self.member.as_mut().expect("only a member purges").purge_state = state;
                    self.tell_shards(ShardUpdate::Purge(state));
                    has_new_state = true;
                }
                PurgeOutput::Send(to, gossip) => {
                    self.emit(ControlOutput::Send(to, ControlMessage::PurgeGossip(gossip)));
                }
                PurgeOutput::Stop(stale) => self.stop_with_stale_disk(stale),
                PurgeOutput::Discard => self.stop(StopReason::WrittenOff),
            }
        }
        if has_new_state {
            self.publish_purge_summary(now);
        }
    }

    pub(super) fn publish_purge_summary(&mut self, now: Now) {
        let Some(tracker) = self.member.as_ref().map(|member| &member.purge) else { return };
        let summary = PurgeSummary {
            admitted: tracker.is_admitted(),
            purge_after: tracker.purge_after(),
            horizon_age: tracker.horizon_age(now.instant, now.wall_time),
            status: tracker.status(now.instant),
        };
        if self.snapshot.purge.as_ref() != Some(&summary) {
            self.publish(|snapshot| snapshot.purge = Some(summary));
        }
    }

    fn stop_with_stale_disk(&mut self, stale: StaleDisk) {
        let metadata = self.metadata().expect("only a member learns that its directory is stale");
        // The directory's layout is as old as its data, so any member may own one of its partitions by now.
        let members = metadata.registry().counted_members(metadata.layout());
        let others = members.filter(|member| member.id != self.config.me);
        let others: Vec<_> = others.map(|member| (member.id, member.name.as_str())).collect();
        let remedy = choose_remedy(metadata.layout().replica_set_size(), &others, &stale.verified);
        self.stop(StopReason::StaleDisk(stale, remedy));
    }
}

/// Chooses the recovery advice for a data directory that is too old to rejoin the cluster. Emptying it is advised only
/// if it cannot hold the last copy of an item.
fn choose_remedy(copies: usize, others: &[(NodeId, &str)], verified: &BTreeSet<NodeId>) -> StaleRemedy {
    let unverified: Vec<_> = others.iter().filter(|(id, _)| !verified.contains(id)).map(|(_, name)| *name).collect();
    if copies < 2 {
        StaleRemedy::OnlyCopy
    } else if unverified.is_empty() {
        StaleRemedy::Refill
    } else {
        StaleRemedy::UnverifiedMembers(unverified.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refill_is_advised_only_if_other_copies_are_verified() {
        let n2 = NodeId::new(2);
        let n3 = NodeId::new(3);
        let others = [(n2, "n2"), (n3, "n3")];
        assert_eq!(choose_remedy(3, &others, &[n2, n3].into()), StaleRemedy::Refill);
        assert_eq!(choose_remedy(3, &others, &[n2].into()), StaleRemedy::UnverifiedMembers("n3".to_owned()));
        assert_eq!(choose_remedy(1, &others, &[n2, n3].into()), StaleRemedy::OnlyCopy);
    }
}
