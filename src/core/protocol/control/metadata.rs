//! Changes to the cluster metadata: members, layout, settings, access policy and format levels.
//!
//! ```text
//!   an administrator's change, at any member --+
//!   another member's metadata, by gossip ------+-> merged with the local copy -> persisted -> published -> shards
//! ```
//!
//! There is no leader. Members exchange and merge their [`ClusterMetadata`] until all converge. Each shard then
//! rebalances its own partitions (see `shard::rebalance`).

use std::sync::Arc;

use super::bootstrap::current_spec;
use super::{Control, ControlBug, ControlEvent, ControlMessage, ControlOutput, ControlRecord, ShardUpdate, others};
use crate::access::AccessPolicy;
use crate::formats::{ClusterFormats, FormatLevel, FormatPhase};
use crate::ring::{ClusterMetadata, LayoutId, Tables};
use crate::settings::SettingsChange;
use crate::types::{NodeId, Now};
use crate::view::View;
use crate::wire::{ClusterSpec, Failure, FailureCode, RekeyRequest, encode_control};

impl Control {
    /// Applies an administrator's change of the members or layout, provided that the current layout is `expected`.
    /// Repeating an applied change succeeds.
    pub fn change_layout(&mut self, now: Now, expected: LayoutId, next: &ClusterMetadata) -> Result<(), Failure> {
        let ours = self.require_metadata()?;
        self.check_supported(next.formats())?;
        check_level(&ours, next)?;
        let current = ours.layout();
        let wanted = next.layout();
        if current.id() != wanted.id() {
            if current.id() != expected || !wanted.is_child_of(expected) {
                let last_author = if current.author().is_empty() { "cluster creation" } else { current.author() };
                let text = format!(
                    "the plan is based on layout {expected}, but the current layout is {} (set by {last_author}); \
                     create a new plan",
                    current.id()
                );
                return Err(Failure::new(FailureCode::Conflict, text));
            }
            check_parameters(&ours, next)?;
        }
        self.merge(now, next);
        Ok(())
    }

    /// Applies one phase of raising the format level. The administrator sends it to every member.
    pub fn enable_formats(&mut self, now: Now, phase: FormatPhase) -> Result<(), Failure> {
        let metadata = self.require_metadata()?;
        let next = ClusterMetadata::clone(&metadata).with_formats(metadata.formats().apply(phase)?);
        self.check_supported(next.formats())?;
        self.merge(now, &next);
        Ok(())
    }

    /// Applies a change of table settings that the driver has checked, and sends it to all members.
    pub fn change_tables(&mut self, now: Now, change: Tables) -> Result<(), Failure> {
        let metadata = self.require_metadata()?;
        if change.entries().any(|(name, entry)| metadata.tables().entry(name) != Some(entry)) {
            self.merge_and_send(now, &ClusterMetadata::clone(&metadata).with_tables(change));
        }
        Ok(())
    }

    /// Applies an administrator's change of the cluster settings, and sends it to all members. Repeating an applied
    /// change succeeds.
    pub fn change_settings(&mut self, now: Now, change: &SettingsChange) -> Result<(), Failure> {
        let metadata = self.require_metadata()?;
        let missing = metadata.settings().missing(&change.settings);
        check_enabled(&metadata, missing.format_level(), "the cluster settings")?;
        let checked = metadata.effective_settings().check_change(&missing.values(), &change.allowed);
        checked.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        self.merge_and_send(now, &ClusterMetadata::clone(&metadata).with_settings(missing));
        Ok(())
    }

    /// Applies an administrator's change of the access policy, and sends it to all members.
    pub fn change_access(&mut self, now: Now, change: AccessPolicy) -> Result<(), Failure> {
        let metadata = self.require_metadata()?;
        check_enabled(&metadata, change.format_level(), "the access policy")?;
        if !change.quotas().is_empty() {
            let validated = metadata.access().quotas().validate(change.quotas());
            validated.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        }
        let capacity = metadata.access().check_capacity(&change);
        capacity.map_err(|error| Failure::new(FailureCode::TooLarge, error.to_string()))?;
        self.merge_and_send(now, &ClusterMetadata::clone(&metadata).with_access(change));
        Ok(())
    }

    /// Replaces the keys that authenticate context tokens. The keys are persisted before use, because clients may
    /// present a token after the node restarts.
    pub fn rekey(&mut self, rekey: &RekeyRequest) -> Result<(), Failure> {
        let spec = &mut self.member.as_mut().ok_or_else(Failure::uninitialized)?.spec;
        if spec.token_keys == rekey.keys {
            return Ok(());
        }
        if spec.token_keys != rekey.expected {
            let text = "this node's token keys were changed concurrently; retry when no other rotation is running";
            return Err(Failure::new(FailureCode::Conflict, text));
        }
        spec.token_keys = rekey.keys;
        let record = encode_control(spec);
        self.persist(ControlRecord::Spec, record);
        self.publish_view(|view| view.with_token_keys(rekey.keys));
        Ok(())
    }

    /// Merges the cluster metadata that a member has sent. The reply to that member is [`Self::metadata`].
    pub fn handle_metadata(&mut self, now: Now, theirs: &ClusterMetadata) {
        if theirs.registry().removal(self.config.me).is_some() {
            self.departure.confirm();
        }
        self.merge(now, theirs);
    }

    /// Merges the cluster metadata with which `member` has replied to this node's.
    pub fn handle_metadata_reply(&mut self, now: Now, member: NodeId, theirs: &ClusterMetadata) {
        self.handle_metadata(now, theirs);
        self.policy_sync.record_merge(member);
        self.poll_policy_sync(now.instant);
    }

    /// Merges cluster metadata into the local copy, persists the result, and then applies it.
    pub(super) fn merge(&mut self, now: Now, theirs: &ClusterMetadata) {
        let Some(ours) = self.metadata().filter(|ours| **ours != *theirs) else { return };
        // The handshake rejects another cluster's members, but it may have begun before this node joined.
        if !theirs.layout().parameters().is_same_ring(ours.layout().parameters()) {
            return self.emit(ControlOutput::Log(ControlEvent::ForeignMetadata));
        }
        if let Err(mismatch) = theirs.formats().prepared().check_supported(self.config.supported_level) {
            return self.emit(ControlOutput::Log(ControlEvent::UnsupportedMetadata(mismatch)));
        }
        let next = self.keep_departure(ClusterMetadata::clone(&ours).join(theirs.clone()));
        if next == *ours {
            return;
        }
        if next.formats().prepared() > ours.formats().prepared() {
            self.emit(ControlOutput::RaiseFormat(next.formats().prepared()));
        }
        let next = Arc::new(next);
        let settings = next.effective_settings();
        let member = self.member.as_mut().expect("the node has metadata");
        member.spec = current_spec(&member.spec, &next);
        member.metadata = next.clone();
        member.purge.set_purge_after(self.config.hooks.purge_after(settings.purge_after()));
        member.purge.set_peers(now.instant, others(&next, self.config.me));
        self.epochs.set_peers(now.instant, others(&next, self.config.me));
        let spec = member.spec.clone();
        self.persist_metadata(&spec, &next);
        self.publish_view(|view| view.with_metadata(&next).with_settings(&settings));
        self.flush_epochs(now);
        self.flush_purge(now);
    }

    /// Merges a change of this node's own, and pushes the result instead of waiting for gossip to detect it.
    pub(super) fn merge_and_send(&mut self, now: Now, change: &ClusterMetadata) {
        self.merge(now, change);
        self.send_metadata_to_all();
    }

    pub(super) fn send_metadata_to_all(&mut self) {
        let Some(metadata) = self.metadata() else { return };
        for member in others(&metadata, self.config.me) {
            self.emit(ControlOutput::Send(member, ControlMessage::Metadata(metadata.clone())));
        }
    }

    /// Stores the metadata and the spec atomically. The `FORMAT` file must have been raised to the prepared level, so
    /// that an older release never finds them.
    pub(super) fn persist_metadata(&mut self, spec: &ClusterSpec, metadata: &ClusterMetadata) {
        self.persist(ControlRecord::Metadata, metadata.to_record().into());
        self.persist(ControlRecord::Spec, encode_control(spec));
    }

    /// Publishes the current metadata with a changed view, and passes that to the shards.
    fn publish_view(&mut self, change: impl FnOnce(&View) -> View) {
        let view = Arc::new(change(self.snapshot.view.as_ref().expect("a member gets no input before its start")));
        let metadata = self.metadata();
        self.publish(|snapshot| {
            snapshot.view = Some(view.clone());
            snapshot.metadata = metadata;
        });
        self.tell_shards(ShardUpdate::View(view));
    }

    /// Announces this node's address if the cluster metadata lists another one.
    pub(super) fn announce_address(&mut self, now: Now) {
        if self.config.hooks.has_bug(ControlBug::AnnounceAddressOnce) && self.announcer.announcements() > 0 {
            return;
        }
        let Some(next) = self.metadata().and_then(|ours| self.announcer.poll(now.instant, &ours)) else { return };
        self.emit(ControlOutput::Log(ControlEvent::AddressAnnounced(self.announcer.announcements())));
        self.merge_and_send(now, &next);
    }

    /// Fails if this release is too old for a cluster with these levels.
    pub(super) fn check_supported(&self, formats: ClusterFormats) -> Result<(), Failure> {
        let checked = formats.prepared().check_supported(self.config.supported_level);
        checked.map_err(|mismatch| Failure::new(FailureCode::Unsupported, mismatch.to_string()))
    }

    pub(super) fn require_metadata(&self) -> Result<Arc<ClusterMetadata>, Failure> {
        self.metadata().ok_or_else(Failure::uninitialized)
    }
}

/// Refuses a change of `subject` that needs a format level which the cluster has not enabled.
fn check_enabled(metadata: &ClusterMetadata, level: FormatLevel, subject: &str) -> Result<(), Failure> {
    if level <= metadata.formats().enabled() {
        return Ok(());
    }
    let message = format!(
        "this change of {subject} needs format level {level}; nothing was changed; upgrade all nodes, and run \
         `quorate cluster enable-formats`"
    );
    Err(Failure::new(FailureCode::Unsupported, message))
}

/// Checks that a new layout changes no ring parameter but the replication factor, and that the quorums follow it.
fn check_parameters(ours: &ClusterMetadata, plan: &ClusterMetadata) -> Result<(), Failure> {
    let current = ours.layout().parameters();
    let wanted = plan.layout().parameters();
    if !current.is_same_ring(wanted) {
        let text = "the partition count and hash seed cannot be changed after the cluster is created";
        return Err(Failure::new(FailureCode::BadInput, text));
    }
    if current.replicas == wanted.replicas {
        return Ok(());
    }
    let missing = ours.settings().clone().join(plan.settings().clone()).majority_quorums(current.replicas);
    if missing.is_ok_and(|missing| missing.is_empty()) {
        return Ok(());
    }
    Err(Failure::new(FailureCode::Conflict, "the default quorums were changed concurrently; create a new plan"))
}

/// Refuses a plan that is older than the current format level. Its author has not checked that new members support
/// the level.
fn check_level(ours: &ClusterMetadata, plan: &ClusterMetadata) -> Result<(), Failure> {
    let level = ours.formats().prepared();
    if plan.formats().prepared() < level {
        let text =
            format!("cannot apply a plan that predates format level {level}; nothing was changed; create a new plan");
        return Err(Failure::new(FailureCode::Conflict, text));
    }
    Ok(())
}
