//! The settings that a node does not take from its configuration alone: the cluster settings and its shard count.

use quorate_config::ServerConfig;
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::settings::{EffectiveSettings, SettingsChange};
use quorate_protocol::wire::{Failure, FailureCode, decode_control, encode_control};
use quorate_storage::Store;

use super::control_thread::ControlPlane;
use crate::cluster::gossip::send_metadata;
use crate::error::NodeError;

/// The key under which a node stores the shard count of its latest start. It is part of the disk format.
const SHARDS_RECORD: &str = "shards";

impl ControlPlane {
    /// Applies an administrator's change of the cluster settings. Repeating an applied change succeeds.
    pub(super) async fn change_settings(&mut self, change: SettingsChange) -> Result<(), Failure> {
        let metadata = self.shared.metadata().ok_or_else(Failure::uninitialized)?;
        metadata.formats().require(FormatLevel::V2, "a cluster setting")?;
        let missing = metadata.settings().missing(&change.settings);
        let checked = self.shared.effective_settings(&metadata).check_change(&missing.values(), &change.allowed);
        checked.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        let merged = self.merge_metadata(ClusterMetadata::clone(&metadata).with_settings(missing)).await;
        merged.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
        self.shared.links().keys().for_each(|member| send_metadata(&self.shared, *member));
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
            "applying the cluster settings"
        );
        for (setting, configured) in &self.shared.config.moved {
            let effective = settings.get(*setting);
            if effective != *configured {
                let [configured, effective] = [*configured, effective].map(|value| setting.format(value));
                tracing::warn!(%setting, configured, effective, "the value in this node's configuration is not used");
            }
        }
        if settings.check_overlap().is_err() {
            tracing::warn!("the default quorums do not overlap, so strict reads can miss acknowledged writes");
        }
    }
}

/// Returns and stores the node's shard count. Must precede `Store::start_boot`, after which no directory is new.
///
/// Firewalls and port mappings depend on the count, so only a new node derives it, and only `shards` changes it.
pub(super) fn resolve_shards(store: &Store, config: &ServerConfig) -> Result<u16, NodeError> {
    let meta = store.meta();
    let stored = meta.record(SHARDS_RECORD)?.map(|record| decode_control::<u16>(&record, "shard count"));
    let shards = match (config.shards, &stored) {
        (Some(shards), _) | (None, &Some(Ok(shards))) => shards,
        (None, Some(Err(error))) => return Err(NodeError::InvalidMetadata(error.to_string())),
        // Release 0.2 stored no count, and its default was one.
        (None, None) if meta.identity()?.is_some() => 1,
        (None, None) => config.shard_count(),
    };
    if !(1..=config.shards_max()).contains(&shards) {
        return Err(NodeError::ShardCount { shards, max: config.shards_max() });
    }
    if stored.and_then(Result::ok) != Some(shards) {
        meta.put_record(SHARDS_RECORD, &encode_control(&shards))?;
    }
    Ok(shards)
}
