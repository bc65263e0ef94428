//! The log of the state machine's events, and of the changes between its snapshots.

use std::sync::Arc;

use quorate_protocol::control::{ControlEvent, ControlSnapshot};
use quorate_protocol::epoch::Verification;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::settings::EffectiveSettings;

use crate::audit::{Action, AuditOutcome, Auditor};
use crate::state::local::LocalNode;

/// Logs an event, and records a decision of healing in the audit log.
pub(super) fn log(event: ControlEvent, local: &LocalNode, auditor: &Arc<Auditor>) {
    let address = &local.config.advertise;
    match event {
        ControlEvent::LossAccepted => tracing::warn!(
            "--accept-loss: this node counts toward read quorums again, although acknowledged writes may be missing"
        ),
        ControlEvent::StillUnverified => tracing::error!(
            "this node may have lost acknowledged writes; it does not count toward read quorums until anti-entropy \
             has compared it with all other owners; keep it running, and see \
             src/docs/operate/runbook.md#unverified-node"
        ),
        ControlEvent::Verification(_, Some(reason)) => {
            tracing::error!(
                "{reason}; this node does not count toward read quorums until anti-entropy has repaired it"
            );
        }
        ControlEvent::Verification(Verification::Verified, None) => {
            tracing::info!("this node is verified and counts toward read quorums");
        }
        ControlEvent::Verification(_, None) => {}
        ControlEvent::MemberLostDisk(member) => {
            tracing::error!(%member, "a member returned with a replaced or rolled-back data directory");
        }
        ControlEvent::ForeignMetadata => {
            tracing::warn!("rejected the metadata of a cluster that was created separately");
        }
        ControlEvent::UnsupportedMetadata(error) => tracing::warn!(%error, "rejected the cluster metadata"),
        // A node with a restored disk needs two announcements.
        ControlEvent::AddressAnnounced(..=2) => tracing::info!(%address, "announcing this node's new address"),
        ControlEvent::AddressAnnounced(_) => tracing::warn!(
            %address,
            "this node's address was replaced again; check whether another process uses its certificate"
        ),
        ControlEvent::Healed(change) => {
            tracing::warn!(change, "healing has changed the layout");
            auditor.record_local(Action::new("cluster.heal", change), AuditOutcome::Ok);
        }
        ControlEvent::HealingOvertaken(change) => {
            tracing::warn!(change, "failed to commit an automatic layout, because of a newer one; will decide again");
        }
        ControlEvent::FeedClosed => {
            tracing::info!("this node has handed over all data; waiting for watches to read its feed logs");
        }
    }
}

/// Logs the differences between two snapshots that concern an operator.
pub(super) fn log_changes(before: &ControlSnapshot, after: &ControlSnapshot) {
    if before.quarantine.is_active() && !after.quarantine.is_active() {
        tracing::info!("the quarantine after the rejoin has ended");
    }
    if let Some((before, after)) = before.view.as_ref().zip(after.view.as_ref())
        && before.token_keys != after.token_keys
    {
        tracing::info!(key = after.token_keys.current.id(), "updated the context token keys");
    }
    match (&before.metadata, &after.metadata) {
        (None, Some(first)) => log_settings(&first.effective_settings()),
        (Some(before), Some(after)) if !Arc::ptr_eq(before, after) => log_metadata(before, after),
        _ => {}
    }
}

fn log_metadata(before: &ClusterMetadata, after: &ClusterMetadata) {
    let layout = after.layout();
    if layout != before.layout() || after.registry() != before.registry() {
        tracing::info!(layout = %layout.id(), author = layout.author(), "cluster membership or layout changed");
    }
    if after.tables() != before.tables() {
        tracing::info!(tables = after.tables().iter().count(), "table settings changed");
    }
    if after.access() != before.access() {
        tracing::info!(grants = after.access().grants().count(), "access policy changed");
    }
    let formats = after.formats();
    if formats != before.formats() {
        tracing::info!(prepared = %formats.prepared(), enabled = %formats.enabled(), "format level raised");
    }
    if after.settings() != before.settings() {
        log_settings(&after.effective_settings());
    }
}

fn log_settings(settings: &EffectiveSettings) {
    tracing::info!(
        read_quorum = settings.read_quorum(),
        write_quorum = settings.write_quorum(),
        value_bytes_max = settings.value_bytes_max(),
        purge_after = %humantime::format_duration(settings.purge_after()),
        strict_tables = settings.tables().is_strict,
        implicit_tables = !settings.tables().requires_create,
        public_access = settings.allows_public_access(),
        "applying the cluster settings"
    );
    if settings.check_overlap().is_err() {
        tracing::warn!("the default quorums do not overlap, so strict reads can miss acknowledged writes");
    }
}
