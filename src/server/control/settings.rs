//! Changes of the cluster settings.

use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::settings::{EffectiveSettings, SettingsChange};
use quorate_protocol::wire::{Failure, FailureCode};

use super::ControlPlane;

impl ControlPlane {
    /// Applies an administrator's change of the cluster settings. Repeating an applied change succeeds.
    pub(super) async fn change_settings(&mut self, change: SettingsChange) -> Result<(), Failure> {
        let metadata = self.cluster.metadata().ok_or_else(Failure::uninitialized)?;
        let missing = metadata.settings().missing(&change.settings);
        let checked = metadata.effective_settings().check_change(&missing.values(), &change.allowed);
        checked.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        let merged = self.merge_metadata(ClusterMetadata::clone(&metadata).with_settings(missing)).await;
        merged.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        self.peers.links().keys().for_each(|member| self.peers.send_metadata(*member));
        Ok(())
    }

    /// Passes the cluster settings to the purge tracker, and logs them. The caller passes them on in the view.
    pub(super) fn adopt_settings(&mut self, settings: &EffectiveSettings) {
        if let Some(tracker) = &mut self.purge {
            tracker.set_purge_after(settings.purge_after());
        }
        tracing::info!(
            read_quorum = settings.read_quorum(),
            write_quorum = settings.write_quorum(),
            value_bytes_max = settings.value_bytes_max(),
            purge_after = %humantime::format_duration(settings.purge_after()),
            strict_tables = settings.tables().is_strict,
            implicit_tables = !settings.tables().requires_create,
            "applying the cluster settings"
        );
        if settings.check_overlap().is_err() {
            tracing::warn!("the default quorums do not overlap, so strict reads can miss acknowledged writes");
        }
    }
}
