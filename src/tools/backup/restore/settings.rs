//! Restores the cluster settings.
//!
//! Those that strengthen a guarantee or raise a limit are stored before the data, which may need them. An exact restore
//! also stores the others, but only after the data, so that its own writes keep the stronger guarantees.

use quorate_protocol::settings::{ClusterSettings, Setting, SettingValues, SettingsChange};
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{TableName, WallTime};

use super::{Collection, RestorePlan};
use crate::error::{BackupError, Result};
use crate::segment::IndexEntry;

/// The changes of the cluster settings that a restore makes.
#[derive(Debug, Default)]
pub(super) struct SettingsPlan {
    pub(super) before_data: SettingValues,
    pub(super) after_data: SettingValues,
}

/// The bounds of the size of the largest value. An index has only the total size of an item's siblings.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct LargestValue {
    at_least: u64,
    at_most: u64,
}

impl LargestValue {
    pub(super) fn including(self, entry: &IndexEntry) -> Self {
        if entry.address.table().is_model_table() {
            return self;
        }
        let at_least = self.at_least.max(entry.size.div_ceil(entry.values.max(1)));
        Self { at_least, at_most: self.at_most.max(entry.size) }
    }
}

impl RestorePlan<'_> {
    /// Selects the saved settings. Unless the restore is exact, it takes only those that are safer than the cluster's,
    /// and keeps those that the cluster has stored.
    pub(super) async fn check_cluster_settings(&mut self, largest: LargestValue) -> Result<()> {
        let cluster = self.cluster;
        let is_exact = self.options.exact_bucket_config;
        let Some(access) = self.manifest.access.as_ref().filter(|_| self.options.selection.is_none()) else {
            return Ok(());
        };
        let (saved_replicas, mut saved) = access.settings.clone().unwrap_or_default();
        let session = cluster.retry(async || Ok(cluster.client.policy_session().await?)).await?;
        let replicas = session.replicas();
        let stored = session.settings().values();
        let effective = session.settings().effective(replicas);
        let limit = effective.get(Setting::ValueBytesMax);
        // The limit may have been in the configurations of the old nodes, which no backup has.
        if is_exact && largest.at_least > limit {
            let needed = largest.at_least.next_multiple_of(1 << 20).min(VALUE_BYTES_MAX as u64);
            saved.entry(Setting::ValueBytesMax).or_insert(needed);
        }
        // One quorum must not be combined with another than the one that it was chosen for.
        if is_exact && saved_replicas == replicas && saved.keys().any(|setting| setting.is_quorum()) {
            for quorum in [Setting::ReadQuorum, Setting::WriteQuorum] {
                saved.entry(quorum).or_insert_with(|| quorum.default_value(replicas));
            }
        }
        for (setting, value) in saved {
            let current = effective.get(setting);
            if current == value {
                continue;
            }
            let obstacle = match setting {
                Setting::ImplicitTables if value != 0 && self.has_other_tables().await => {
                    Some("it would refuse the writes to the cluster's other implicit tables")
                }
                _ if setting.is_quorum() && saved_replicas != replicas => {
                    Some("the cluster has another replication factor")
                }
                _ => None,
            };
            let is_safer = match setting {
                Setting::BackupInterval => current > value,
                // The right time depends on the machines, not on the data.
                Setting::HealAfter => false,
                _ => current < value,
            };
            let name = format!("the setting {setting}={}", setting.format(value));
            if let Some(obstacle) = obstacle {
                cluster.progress.warn(format!("{name} is not restored, because {obstacle}"));
            } else if is_safer && (is_exact || !stored.contains_key(&setting)) {
                self.settings.before_data.insert(setting, value);
            } else if is_exact {
                self.settings.after_data.insert(setting, value);
            } else {
                cluster.progress.warn(format!("{name} is not restored without --exact-bucket-config"));
            }
        }
        if is_exact {
            self.settings.make_room(limit, largest.at_most.min(VALUE_BYTES_MAX as u64));
        }
        Ok(())
    }

    /// Returns whether a table that is not restored has items, or may have some.
    async fn has_other_tables(&self) -> bool {
        let usage = self.cluster.client.tables().usage().await;
        let is_restored = |name: &TableName| self.targets.contains_key(&Collection::Table(name.clone()));
        !usage.missing.is_empty() || usage.tables.keys().any(|table| !table.is_model_table() && !is_restored(table))
    }

    /// Stores settings of the plan.
    pub(super) async fn restore_settings(&self, values: &SettingValues) -> Result<()> {
        if values.is_empty() {
            return Ok(());
        }
        let apply = async || {
            let mut session = self.cluster.client.policy_session().await?;
            let mut allowed = Vec::new();
            let settings = if self.options.exact_bucket_config {
                allowed.extend(values.keys().filter_map(|setting| setting.consequence()));
                session.settings().change(values, session.now())
            } else {
                // The earliest timestamp keeps any value that an administrator has set since the plan.
                ClusterSettings::default().change(values, WallTime::default())
            };
            let settings = settings.map_err(|error| BackupError::Refused(format!("invalid saved setting: {error}")))?;
            Ok(session.apply_settings(&SettingsChange { settings, allowed }).await?)
        };
        self.cluster.retry(apply).await
    }
}

impl SettingsPlan {
    /// Raises the size limit of values from `current` to `needed` while the data is written. Stored values can exceed a
    /// limit that was lowered later.
    fn make_room(&mut self, current: u64, needed: u64) {
        let limit = self.before_data.get(&Setting::ValueBytesMax).copied().unwrap_or(current);
        if needed > limit {
            self.before_data.insert(Setting::ValueBytesMax, needed);
            self.after_data.entry(Setting::ValueBytesMax).or_insert(limit);
        }
    }
}
