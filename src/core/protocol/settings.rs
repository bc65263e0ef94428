//! The cluster settings: default quorums and limits that every member must apply alike.
//!
//! A [`Setting`] has its default until the [`ClusterSettings`] in the cluster metadata store a value. The default
//! quorums are majorities of N. Stored values converge like table settings: each setting has one timestamped entry, and
//! the later entry wins.
//!
//! Any two majorities overlap, so a quorum that stays a majority can change at any time, and members need not learn of
//! the change together. A change that weakens a guarantee has a [`Consequence`], which the administrator must allow.

use core::fmt;
use core::ops::RangeInclusive;
use core::str::FromStr;
use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::formats::{FormatLevel, GatedFix};
use crate::ring::Tables;
use crate::types::limits::{REPLICAS_MAX, VALUE_BYTES_MAX, VALUE_BYTES_MAX_DEFAULT};
use crate::types::{Hlc, Strictness, TableName, WallTime};
use crate::wire::encode_control;

const PURGE_AFTER_DEFAULT_MS: u64 = 3_600_000;
/// The range of `purge_after`. The purge horizon advances on a timer that ticks ten times a second, so purge epochs
/// cannot be any shorter. The maximum is three times Cassandra's `gc_grace_seconds`; more is probably a wrong unit.
const PURGE_AFTER_MS: RangeInclusive<u64> = 1_000..=30 * 86_400_000;

const BACKUP_INTERVAL_DEFAULT_MS: u64 = 15 * 60_000;
/// The range of `backup_interval`. The schedule is checked once a minute, and a repository is retired after two weeks.
const BACKUP_INTERVAL_MS: RangeInclusive<u64> = 60_000..=7 * 86_400_000;

const HEAL_AFTER_DEFAULT_MS: u64 = 15 * 60_000;
/// The range of `heal_after`. The failure detector needs a few seconds.
const HEAL_AFTER_MS: RangeInclusive<u64> = 5_000..=30 * 86_400_000;

/// The stored value of a setting's [keyword](Setting::keyword).
pub const KEYWORD: u64 = 0;

named_enum! {
    /// The name of a cluster setting.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Setting {
        /// The default R, in replicas.
        ReadQuorum = "read_quorum",
        /// The default W, in replicas.
        WriteQuorum = "write_quorum",
        /// The maximum size of a value, in bytes.
        ValueBytesMax = "value_bytes_max",
        /// The minimum time for which tombstones are kept and retries are recognized, in milliseconds.
        PurgeAfter = "purge_after",
        /// The quorum of the applications' tables that have none of their own: 0 for sloppy, and 1 for strict.
        TableQuorum = "table_quorum",
        /// Whether a table without settings accepts values: 0 for on, and 1 for off.
        ImplicitTables = "implicit_tables",
        /// The time between two scheduled backups, in milliseconds.
        BackupInterval = "backup_interval",
        /// The time for which a node must be down before its copies are rebuilt, in milliseconds.
        HealAfter = "heal_after",
        /// Whether buckets can be public: 0 for on, and 1 for off. A restore raises settings, so off is the higher one.
        PublicAccess = "public_access",
    }
}

/// The values of some settings, each in the unit of its [`Setting`].
pub type SettingValues = BTreeMap<Setting, u64>;

/// An invalid or unsafe change of the cluster settings. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No setting has this name.
    #[error("unknown cluster setting {0:?}; use one of {names}", names = Setting::ALL.map(Setting::as_str).join(", "))]
    Unknown(String),
    /// The value is outside the setting's range.
    #[error("must be between {} and {}", .0.format(*.0.range().start()), .0.format(*.0.range().end()))]
    Range(Setting),
    /// A quorum exceeds the replication factor.
    #[error("{0} cannot exceed the replication factor, which is {1}")]
    AboveReplicas(Setting, u8),
    /// A default quorum is a number, which would mean something else under another replication factor.
    #[error("cannot change the replication factor while {0} is {1}; first run `quorate cluster set {0}=majority`")]
    FixedQuorum(Setting, u64),
    /// The change has a consequence that the administrator has not allowed.
    #[error("{reason}; pass --{consequence} to accept that")]
    NotAllowed {
        /// The consequence.
        consequence: Consequence,
        /// The cause, and the effect on applications.
        reason: String,
    },
}

impl Setting {
    /// Returns whether the setting is R or W.
    #[must_use]
    pub const fn is_quorum(self) -> bool {
        matches!(self, Self::ReadQuorum | Self::WriteQuorum)
    }

    /// Returns the consequence of a value that is too low.
    #[must_use]
    pub const fn consequence(self) -> Option<Consequence> {
        match self {
            Self::ReadQuorum | Self::WriteQuorum | Self::TableQuorum => Some(Consequence::StaleReads),
            Self::ValueBytesMax => Some(Consequence::OversizedValues),
            Self::PurgeAfter => Some(Consequence::RepeatedWrites),
            Self::ImplicitTables | Self::BackupInterval | Self::HealAfter | Self::PublicAccess => None,
        }
    }

    /// Returns the lowest format level whose nodes can decode a stored value of the setting.
    #[must_use]
    pub const fn format_level(self) -> FormatLevel {
        match self {
            Self::PublicAccess => GatedFix::SharedCluster.level(),
            _ => FormatLevel::OLDEST,
        }
    }

    /// Returns the word that the setting accepts in place of a number, if any.
    #[must_use]
    pub const fn keyword(self) -> Option<&'static str> {
        match self {
            Self::ReadQuorum | Self::WriteQuorum => Some("majority"),
            Self::HealAfter => Some("never"),
            _ => None,
        }
    }

    /// Returns `value` if it is a number that is valid in some cluster.
    pub fn validate(self, value: u64) -> Result<u64, SettingError> {
        if self.range().contains(&value) { Ok(value) } else { Err(SettingError::Range(self)) }
    }

    /// Formats a value exactly, as `quorate cluster set` accepts it.
    #[must_use]
    pub fn format(self, value: u64) -> String {
        if let (KEYWORD, Some(keyword)) = (value, self.keyword()) {
            return keyword.to_owned();
        }
        let units: &[(u64, &str)] = match self {
            Self::ReadQuorum | Self::WriteQuorum => &[],
            Self::ValueBytesMax => &[(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")],
            Self::PurgeAfter | Self::BackupInterval | Self::HealAfter => {
                &[(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")]
            }
            Self::TableQuorum => return if value == 0 { "sloppy" } else { "strict" }.to_owned(),
            Self::ImplicitTables | Self::PublicAccess => return if value == 0 { "on" } else { "off" }.to_owned(),
        };
        let (size, unit) = units.iter().find(|(size, _)| value.is_multiple_of(*size)).unwrap_or(&(1, ""));
        format!("{}{unit}", value / size)
    }

    /// Returns the default in a cluster with this replication factor.
    #[must_use]
    pub fn default_value(self, replicas: u8) -> u64 {
        match self {
            Self::ReadQuorum | Self::WriteQuorum => u64::from(replicas / 2 + 1),
            Self::ValueBytesMax => VALUE_BYTES_MAX_DEFAULT as u64,
            Self::PurgeAfter => PURGE_AFTER_DEFAULT_MS,
            Self::BackupInterval => BACKUP_INTERVAL_DEFAULT_MS,
            Self::HealAfter => HEAL_AFTER_DEFAULT_MS,
            Self::TableQuorum | Self::ImplicitTables | Self::PublicAccess => 0,
        }
    }

    /// Returns the meaning of a stored value in a cluster with this replication factor.
    #[must_use]
    pub fn resolve(self, value: u64, replicas: u8) -> u64 {
        match value {
            _ if !self.is_quorum() => value,
            KEYWORD => self.default_value(replicas),
            _ => value.min(replicas.into()),
        }
    }

    const fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::ReadQuorum | Self::WriteQuorum => 1..=REPLICAS_MAX as u64,
            Self::ValueBytesMax => 1..=VALUE_BYTES_MAX as u64,
            Self::PurgeAfter => PURGE_AFTER_MS,
            Self::BackupInterval => BACKUP_INTERVAL_MS,
            Self::HealAfter => HEAL_AFTER_MS,
            Self::TableQuorum | Self::ImplicitTables | Self::PublicAccess => 0..=1,
        }
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Setting {
    type Err = SettingError;

    fn from_str(name: &str) -> Result<Self, SettingError> {
        let found = Self::ALL.into_iter().find(|setting| setting.as_str() == name);
        found.ok_or_else(|| SettingError::Unknown(name.to_owned()))
    }
}

/// A way in which a change of the settings weakens a guarantee. It is displayed as the flag that allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consequence {
    /// A strict read can miss an acknowledged write or delete.
    StaleReads,
    /// A stored value can exceed the limit, and thus cannot be written again.
    OversizedValues,
    /// A late retry can take effect a second time.
    RepeatedWrites,
}

impl fmt::Display for Consequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::StaleReads => "allow-stale-reads",
            Self::OversizedValues => "allow-oversized-values",
            Self::RepeatedWrites => "allow-repeated-writes",
        })
    }
}

/// The settings that are stored in the cluster metadata. Each value is within the range of its setting.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<Setting, SettingEntry>")]
pub struct ClusterSettings(BTreeMap<Setting, SettingEntry>);

/// The latest change of one setting. The greater of two entries wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingEntry {
    stamp: Hlc,
    value: u64,
}

impl TryFrom<BTreeMap<Setting, SettingEntry>> for ClusterSettings {
    type Error = SettingError;

    fn try_from(entries: BTreeMap<Setting, SettingEntry>) -> Result<Self, SettingError> {
        let mut numbers =
            entries.iter().filter(|(setting, entry)| entry.value != KEYWORD || setting.keyword().is_none());
        numbers.try_for_each(|(setting, entry)| setting.validate(entry.value).map(drop))?;
        Ok(Self(entries))
    }
}

impl ClusterSettings {
    /// Returns a change that supersedes the current entries of the settings in `values`.
    pub fn change(&self, values: &SettingValues, now: WallTime) -> Result<Self, SettingError> {
        let entries = values.iter().map(|(setting, value)| {
            let stamp = self.0.get(setting).map_or(Hlc::ZERO, |entry| entry.stamp).tick(now);
            (*setting, SettingEntry { stamp, value: *value })
        });
        entries.collect::<BTreeMap<_, _>>().try_into()
    }

    /// Returns the change that lets both default quorums follow a change of the replication factor from `replicas`.
    ///
    /// Fails unless they are majorities.
    pub fn majority_quorums(&self, replicas: u8) -> Result<Self, SettingError> {
        let mut values = SettingValues::new();
        for setting in [Setting::ReadQuorum, Setting::WriteQuorum] {
            match self.0.get(&setting).map(|entry| entry.value) {
                None | Some(KEYWORD) => {}
                Some(value) if value != setting.default_value(replicas) => {
                    return Err(SettingError::FixedQuorum(setting, value));
                }
                Some(_) => drop(values.insert(setting, KEYWORD)),
            }
        }
        // The earliest timestamp lets any `cluster set` win.
        self.change(&values, WallTime::default())
    }

    /// Merges two copies.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (setting, theirs) in other.0 {
            self.0.entry(setting).and_modify(|ours| *ours = theirs.max(*ours)).or_insert(theirs);
        }
        self
    }

    /// Returns the part of `change` that a merge would adopt.
    #[must_use]
    pub fn missing(&self, change: &Self) -> Self {
        let is_newer = |(setting, entry): &(&Setting, &SettingEntry)| self.0.get(*setting) < Some(*entry);
        Self(change.0.iter().filter(is_newer).map(|(setting, entry)| (*setting, *entry)).collect())
    }

    /// Returns whether no setting is stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the lowest format level whose nodes can decode these entries.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        self.0.keys().copied().map(Setting::format_level).max().unwrap_or(FormatLevel::OLDEST)
    }

    /// Returns the stored values.
    #[must_use]
    pub fn values(&self) -> SettingValues {
        self.0.iter().map(|(setting, entry)| (*setting, entry.value)).collect()
    }

    /// Returns the value of every setting in a cluster with this replication factor.
    #[must_use]
    pub fn effective(&self, replicas: u8) -> EffectiveSettings {
        let value = |setting: Setting| match self.0.get(&setting) {
            Some(entry) => setting.resolve(entry.value, replicas),
            None => setting.default_value(replicas),
        };
        EffectiveSettings { replicas, values: Setting::ALL.map(value) }
    }

    /// Returns the contribution to the metadata digest, which is 0 without entries.
    pub(crate) fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&encode_control(self)) }
    }
}

/// The cluster settings for the tables of applications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TableDefaults {
    /// Whether `table_quorum` is strict.
    pub is_strict: bool,
    /// Whether `implicit_tables` is off.
    pub requires_create: bool,
}

impl TableDefaults {
    /// Returns the quorum of a table, or `None` if the table is linearizable or internal and thus has no such setting.
    #[must_use]
    pub fn quorum(self, tables: &Tables, table: &TableName) -> Option<Strictness> {
        if table.is_linearizable() || table.is_model_table() {
            return None;
        }
        let default = if self.is_strict { Strictness::Strict } else { Strictness::Sloppy };
        Some(tables.settings(table.as_str()).quorum.unwrap_or(default))
    }
}

/// The value of every cluster setting on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ReportedSettings", into = "ReportedSettings")]
pub struct EffectiveSettings {
    replicas: u8,
    /// The values in the order of [`Setting::ALL`].
    values: [u64; Setting::ALL.len()],
}

/// The encoding of [`EffectiveSettings`]. The node that reports them may know more settings than the reader, or fewer.
#[derive(Serialize, Deserialize)]
struct ReportedSettings {
    replicas: u8,
    values: Vec<u64>,
}

impl From<EffectiveSettings> for ReportedSettings {
    fn from(settings: EffectiveSettings) -> Self {
        Self { replicas: settings.replicas, values: settings.values.into() }
    }
}

impl From<ReportedSettings> for EffectiveSettings {
    fn from(ReportedSettings { replicas, values }: ReportedSettings) -> Self {
        let value = |setting: Setting| values.get(setting as usize).copied().unwrap_or(setting.default_value(replicas));
        Self { replicas, values: Setting::ALL.map(value) }
    }
}

impl EffectiveSettings {
    /// Returns the value of a setting.
    #[must_use]
    pub const fn get(&self, setting: Setting) -> u64 {
        self.values[setting as usize]
    }

    /// Returns the settings for the tables of applications.
    #[must_use]
    pub const fn tables(&self) -> TableDefaults {
        TableDefaults {
            is_strict: self.get(Setting::TableQuorum) != 0,
            requires_create: self.get(Setting::ImplicitTables) != 0,
        }
    }

    /// Returns the replication factor to which the quorums refer.
    #[must_use]
    pub const fn replicas(&self) -> u8 {
        self.replicas
    }

    /// Returns the default R.
    #[must_use]
    pub fn read_quorum(&self) -> u8 {
        self.get(Setting::ReadQuorum).try_into().unwrap_or(u8::MAX)
    }

    /// Returns the default W.
    #[must_use]
    pub fn write_quorum(&self) -> u8 {
        self.get(Setting::WriteQuorum).try_into().unwrap_or(u8::MAX)
    }

    /// Returns the maximum size of a value.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.get(Setting::ValueBytesMax).try_into().unwrap_or(usize::MAX)
    }

    /// Returns the minimum time for which tombstones are kept.
    #[must_use]
    pub const fn purge_after(&self) -> Duration {
        Duration::from_millis(self.get(Setting::PurgeAfter))
    }

    /// Returns the time between two scheduled backups.
    #[must_use]
    pub const fn backup_interval(&self) -> Duration {
        Duration::from_millis(self.get(Setting::BackupInterval))
    }

    /// Returns the time for which a node must be down before its copies are rebuilt, or `None` for never.
    #[must_use]
    pub fn heal_after(&self) -> Option<Duration> {
        let millis = self.get(Setting::HealAfter);
        (millis != KEYWORD).then(|| Duration::from_millis(millis))
    }

    /// Returns whether `public_access` is on.
    #[must_use]
    pub const fn allows_public_access(&self) -> bool {
        self.get(Setting::PublicAccess) == 0
    }

    /// Checks that every read quorum overlaps every write quorum.
    pub fn check_overlap(&self) -> Result<(), SettingError> {
        let r = self.read_quorum();
        let w = self.write_quorum();
        if r.saturating_add(w) > self.replicas {
            return Ok(());
        }
        let reason = format!(
            "read_quorum {r} and write_quorum {w} do not overlap among {} replicas, so strict reads can miss \
             acknowledged writes and return deleted values",
            self.replicas
        );
        Err(SettingError::NotAllowed { consequence: Consequence::StaleReads, reason })
    }

    /// Checks that `values` may replace these settings, given the consequences that the administrator has `allowed`.
    pub fn check_change(&self, values: &SettingValues, allowed: &[Consequence]) -> Result<(), SettingError> {
        let mut next = *self;
        for (setting, value) in values {
            if setting.is_quorum() && *value > self.replicas.into() {
                return Err(SettingError::AboveReplicas(*setting, self.replicas));
            }
            next.values[*setting as usize] = setting.resolve(*value, self.replicas);
        }
        if values.keys().any(|setting| setting.is_quorum()) && !allowed.contains(&Consequence::StaleReads) {
            next.check_overlap()?;
        }
        let mut consequences = values.keys().filter_map(|setting| self.consequence(*setting, next.get(*setting)));
        match consequences.find(|(consequence, _)| !allowed.contains(consequence)) {
            Some((consequence, reason)) => Err(SettingError::NotAllowed { consequence, reason }),
            None => Ok(()),
        }
    }

    fn consequence(&self, setting: Setting, value: u64) -> Option<(Consequence, String)> {
        let (least, effect) = match setting {
            Setting::ReadQuorum | Setting::WriteQuorum => (
                setting.default_value(self.replicas),
                "without a majority, strict reads can miss acknowledged writes and deletes after this change, and \
                 after a partition has moved",
            ),
            Setting::ValueBytesMax => (
                self.get(setting),
                "larger stored values stay readable, but cannot be updated, imported or restored from a backup",
            ),
            Setting::PurgeAfter => {
                (self.get(setting), "a retry that comes later than that can write its value again, even after a delete")
            }
            Setting::TableQuorum => (
                self.get(setting),
                "reads of the tables without a quorum of their own can return old or deleted values",
            ),
            Setting::ImplicitTables | Setting::BackupInterval | Setting::HealAfter | Setting::PublicAccess => {
                return None;
            }
        };
        let consequence = setting.consequence()?;
        let reason = || format!("{setting} {} is below {}: {effect}", setting.format(value), setting.format(least));
        (value < least).then(|| (consequence, reason()))
    }
}

/// The body of a `ChangeSettings` request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// The entries to merge.
    pub settings: ClusterSettings,
    /// The consequences that the administrator accepts.
    pub allowed: Vec<Consequence>,
}

/// The settings in a node's status report.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSettings {
    /// The cluster settings that the node applies, or `None` until it is a member.
    pub effective: Option<EffectiveSettings>,
    /// The name and value of each node setting that should be the same on all nodes that have it.
    pub compared: Vec<(String, String)>,
    /// The advertised control port. The ports of the shards follow it.
    pub control_port: u16,
}

#[cfg(test)]
mod tests {
    use super::Setting::{PurgeAfter, ReadQuorum, ValueBytesMax, WriteQuorum};
    use super::*;
    use crate::wire::{decode_control, encode_control};

    fn stored(values: &[(Setting, u64)], millis: u64) -> ClusterSettings {
        ClusterSettings::default().change(&values.iter().copied().collect(), WallTime::from_millis(millis)).unwrap()
    }

    fn defaults(replicas: u8) -> EffectiveSettings {
        ClusterSettings::default().effective(replicas)
    }

    #[test]
    fn report_of_a_release_with_more_or_fewer_settings_is_decoded() {
        let settings = stored(&[(ReadQuorum, 3)], 1).effective(3);
        for count in [1, Setting::ALL.len(), Setting::ALL.len() + 1] {
            let mut reported = ReportedSettings::from(settings);
            reported.values.resize(count, 7);
            assert_eq!(decode_control(&encode_control(&reported), "settings"), Ok(settings));
        }
    }

    #[test]
    fn default_quorums_are_majorities_for_every_replication_factor() {
        for (replicas, majority) in (1..).zip([1, 2, 2, 3, 3, 4, 4]) {
            let settings = defaults(replicas);
            assert_eq!((settings.read_quorum(), settings.write_quorum()), (majority, majority));
            assert_eq!(settings.check_overlap(), Ok(()));
        }
    }

    #[test]
    fn stored_value_overrides_the_default() {
        let settings = stored(&[(ReadQuorum, 4), (WriteQuorum, 7)], 1).effective(5);
        assert_eq!(
            Setting::ALL.map(|setting| settings.get(setting)),
            [4, 5, 1 << 20, PURGE_AFTER_DEFAULT_MS, 0, 0, 900_000, 900_000, 0]
        );
    }

    #[test]
    fn only_majorities_follow_a_change_of_the_replication_factor() {
        let before = stored(&[(ReadQuorum, 2)], 900);
        let after = before.majority_quorums(3).unwrap().join(before);
        assert_eq!(after.effective(5), defaults(5));
        assert_eq!(stored(&[(WriteQuorum, 3)], 1).majority_quorums(3), Err(SettingError::FixedQuorum(WriteQuorum, 3)));
    }

    #[test]
    fn change_supersedes_an_entry_from_a_faster_clock() {
        let first = stored(&[(ReadQuorum, 3), (WriteQuorum, 3)], 900);
        let second = first.change(&[(ReadQuorum, 2)].into(), WallTime::from_millis(1)).unwrap();
        let merged = first.clone().join(second.clone());
        assert_eq!(merged, second.clone().join(first.clone()));
        assert_eq!(merged.values(), [(ReadQuorum, 2), (WriteQuorum, 3)].into());
        assert_eq!(first.missing(&merged), second);
        assert!(merged.missing(&first).is_empty());
    }

    #[test]
    fn weakening_change_needs_its_own_consequence_to_be_allowed() {
        let all = [Consequence::StaleReads, Consequence::OversizedValues, Consequence::RepeatedWrites];
        let cases: [(SettingValues, _); 4] = [
            ([(WriteQuorum, 2)].into(), Consequence::StaleReads),
            ([(ReadQuorum, 1), (WriteQuorum, 5)].into(), Consequence::StaleReads),
            ([(ValueBytesMax, 1_024)].into(), Consequence::OversizedValues),
            ([(PurgeAfter, 60_000)].into(), Consequence::RepeatedWrites),
        ];
        for (values, needed) in cases {
            let others: Vec<_> = all.into_iter().filter(|setting| *setting != needed).collect();
            let error = defaults(5).check_change(&values, &others).unwrap_err().to_string();
            assert!(error.ends_with(&format!("pass --{needed} to accept that")), "{error}");
            assert_eq!(defaults(5).check_change(&values, &[needed]), Ok(()));
        }
        let raised = [(ReadQuorum, 5), (WriteQuorum, 3), (ValueBytesMax, 2 << 20), (PurgeAfter, 1 << 30)].into();
        assert_eq!(defaults(5).check_change(&raised, &[]), Ok(()));
        assert_eq!(defaults(4).check_change(&raised, &all), Err(SettingError::AboveReplicas(ReadQuorum, 4)));
    }

    #[test]
    fn value_out_of_range_is_not_decoded() {
        for (setting, value) in [(PurgeAfter, 0), (WriteQuorum, 8), (ValueBytesMax, 9 << 20), (PurgeAfter, 999)] {
            let record = encode_control(&BTreeMap::from([(setting, SettingEntry { stamp: Hlc::ZERO, value })]));
            assert!(decode_control::<ClusterSettings>(&record, "settings").is_err(), "{setting}");
        }
    }
}
