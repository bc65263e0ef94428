//! Table settings, replicated as one last-writer-wins entry per table.
//!
//! ```text
//!   ann, at n1   set carts --conflicts lww   timestamp 10 --+
//!   bob, at n3   set carts --ttl 1h          timestamp 11 --+--> 11 wins on every node, in any order
//! ```
//!
//! A new entry always gets a later timestamp than the one that it replaces. A clock that runs ahead can therefore win a
//! race, but cannot block later changes. A dropped table keeps a tombstone entry, so that older settings cannot return.
//! Tombstones do not count toward the limit on tables with settings.
//! A table without an entry keeps siblings and has no default TTL.
//!
//! An entry is greater with reserved names than without, so a reservation needs no new timestamp, and never undoes a
//! concurrent change.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::access::{AccessLevel, AccessPolicy, GrantIndex, Resource};
use crate::types::limits::TTL_MAX;
use crate::types::{ConflictPolicy, Hlc, Strictness, TableName, WallTime};
use crate::wire::{decode_control, encode_control};

/// A table's conflict policy, default TTL, number of cell versions to keep, and quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct TableSettings {
    /// The policy for concurrent versions of an item.
    pub conflicts: ConflictPolicy,
    /// The TTL in milliseconds for writes that specify none. `None` means that such values never expire.
    pub ttl_ms: Option<u64>,
    /// The number of versions kept per cell in column families that specify none. `None` means one.
    pub versions: Option<u16>,
    /// Whether the nodes make every request strict. `None` selects the cluster setting `table_quorum`.
    pub quorum: Option<Strictness>,
}

/// The latest settings of one table, with the timestamp and author of the change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableEntry {
    /// The time at which the table's settings were changed, which is always later than the previous change. It is zero
    /// for tables created with the cluster.
    pub stamp: Hlc,
    /// The table's settings, or `None` if the table was dropped.
    pub settings: Option<TableSettings>,
    /// The name of the administrator or principal who made the change.
    pub author: String,
    /// The suffix bits of the table's own name and of its reserved names, or 0 before [`Tables::reserve`].
    reserved: u32,
}

/// A last-writer-wins map from table name to settings, including entries for dropped tables.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tables(BTreeMap<String, TableEntry>);

/// An error from changing or decoding table settings. No state has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TablesError {
    /// The default TTL is zero or too long.
    #[error("invalid TTL of {0} ms; use 1 ms to {limit} days, or omit it", limit = TTL_MAX.as_secs() / 86_400)]
    Ttl(u64),
    /// The number of cell versions to keep is zero or too large.
    #[error("cannot keep {0} versions of a cell; use 1 to {VERSIONS_KEPT_MAX}")]
    Versions(u16),
    /// Too many tables have settings.
    #[error("cannot configure more than {} tables; drop a table", Tables::CONFIGURED_MAX)]
    Full,
    /// Too many names have an entry. Dropped tables count, because their entries prevent an outdated node from
    /// restoring old settings.
    #[error(
        "cannot configure more than {} different table names; reuse the name of a dropped table",
        Tables::NAMES_MAX
    )]
    TooManyNames,
    /// The table's entry has the maximum timestamp, so no change can supersede it.
    #[error("cannot change the table: its last change has the maximum possible timestamp; use another table name")]
    LastStamp,
    /// The bytes from a peer or from disk cannot be decoded as table settings.
    #[error("cannot decode the table settings: the record is malformed")]
    Malformed,
}

/// Maximum number of versions per cell that a table can keep, which is the most that one page of a range read holds.
const VERSIONS_KEPT_MAX: u16 = 1_000;
/// Maximum length in bytes of an administrator's name, which matches the limit for names in certificates.
const AUTHOR_BYTES_MAX: usize = 64;

impl TableSettings {
    /// Returns the table's default TTL, which applies to writes that specify none.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        self.ttl_ms.map(Duration::from_millis)
    }

    fn validate(&self) -> Result<(), TablesError> {
        match (self.ttl_ms, self.versions) {
            (Some(ttl), _) if ttl == 0 || Duration::from_millis(ttl) > TTL_MAX => Err(TablesError::Ttl(ttl)),
            (_, Some(versions)) if versions == 0 || versions > VERSIONS_KEPT_MAX => {
                Err(TablesError::Versions(versions))
            }
            _ => Ok(()),
        }
    }
}

impl Tables {
    /// Maximum number of tables that have settings at the same time.
    pub const CONFIGURED_MAX: usize = 4_096;
    /// Maximum number of entries, including those of dropped tables. Members exchange all entries in one frame, and
    /// the longest names and authors take 2.3 MiB at this limit.
    pub const NAMES_MAX: usize = 16_384;

    /// Creates the entries for the tables that are defined when a cluster is created.
    #[must_use]
    pub fn initial(tables: impl IntoIterator<Item = (String, ConflictPolicy)>) -> Self {
        let entry = |conflicts| {
            let settings = Some(TableSettings { conflicts, ..TableSettings::default() });
            TableEntry { stamp: Hlc::ZERO, settings, author: String::new(), reserved: 0 }
        };
        Self(tables.into_iter().map(|(name, conflicts)| (name, entry(conflicts))).collect())
    }

    /// Returns the tables that have not been dropped, in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TableEntry, &TableSettings)> {
        self.0.iter().filter_map(|(name, entry)| Some((name.as_str(), entry, entry.settings.as_ref()?)))
    }

    /// Returns the entries of the tables whose names `keep` accepts. Their reservations are omitted, because they show
    /// which similar tables have items.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(&str) -> bool) -> Self {
        let kept = self.0.iter().filter(|(name, _)| keep(name));
        Self(kept.map(|(name, entry)| (name.clone(), TableEntry { reserved: 0, ..entry.clone() })).collect())
    }

    /// Returns the entries of all tables, including dropped ones.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &TableEntry)> {
        self.0.iter().map(|(name, entry)| (name.as_str(), entry))
    }

    /// Returns the latest entry of a table, even if the table was dropped.
    #[must_use]
    pub fn entry(&self, name: &str) -> Option<&TableEntry> {
        self.0.get(name)
    }

    /// Returns the settings of a table, or the defaults if it has none.
    #[must_use]
    pub fn settings(&self, name: &str) -> TableSettings {
        self.0.get(name).and_then(|entry| entry.settings).unwrap_or_default()
    }

    /// Returns whether the table has settings.
    #[must_use]
    pub fn is_configured(&self, name: &TableName) -> bool {
        self.entry(name.as_str()).is_some_and(|entry| entry.settings.is_some())
    }

    /// Returns a configured table whose name differs from `name` only in its suffixes.
    #[must_use]
    pub fn find_similar(&self, name: &TableName) -> Option<TableName> {
        name.similar_names().find(|other| self.is_configured(other))
    }

    fn configured(&self) -> impl Iterator<Item = (TableName, &TableEntry)> {
        self.iter().filter_map(|(name, entry, _)| Some((TableName::new(name.to_owned().into()).ok()?, entry)))
    }

    /// Returns whether a configured table has yet to reserve its similar names.
    #[must_use]
    pub fn needs_reservation(&self) -> bool {
        self.iter().any(|(_, entry, _)| entry.reserved == 0)
    }

    /// Returns a delta in which each table that has yet to do so reserves the similar names that `is_unused` accepts.
    #[must_use]
    pub fn reserve(&self, is_unused: impl Fn(&TableName) -> bool) -> Self {
        let entries = self.configured().filter(|(_, entry)| entry.reserved == 0).map(|(name, entry)| {
            let unused = name.similar_names().filter(&is_unused);
            let reserved = unused.fold(name.suffix_bit(), |bits, other| bits | other.suffix_bit());
            (name.as_str().to_owned(), TableEntry { reserved, ..entry.clone() })
        });
        Self(entries.collect())
    }

    /// Returns a delta that adds the name of a dropped table to the reservations of the similar tables.
    #[must_use]
    pub fn reserve_dropped(&self, dropped: &TableName) -> Self {
        let entries = dropped.similar_names().filter_map(|name| {
            let entry = self.entry(name.as_str()).filter(|entry| entry.reserved != 0)?;
            let reserved = entry.reserved | dropped.suffix_bit();
            Some((name.as_str().to_owned(), TableEntry { reserved, ..entry.clone() }))
        });
        Self(entries.collect())
    }

    /// Returns whether no table has ever had settings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a one-entry delta that replaces the settings of table `name`, or drops them if `settings` is `None`.
    /// Apply it with [`Tables::join`].
    ///
    /// # Errors
    /// Fails if the settings are out of range, the table limit is reached, or the existing entry has the maximum
    /// timestamp.
    pub fn change(
        &self,
        name: &TableName,
        settings: Option<TableSettings>,
        author: &str,
        now: WallTime,
    ) -> Result<Self, TablesError> {
        settings.map_or(Ok(()), |settings| settings.validate())?;
        let known = self.entry(name.as_str());
        if known.is_none() && self.0.len() >= Self::NAMES_MAX {
            return Err(TablesError::TooManyNames);
        }
        let needs_slot = settings.is_some() && known.is_none_or(|entry| entry.settings.is_none());
        if needs_slot && self.iter().count() >= Self::CONFIGURED_MAX {
            return Err(TablesError::Full);
        }
        let reserved = if settings.is_some() { known.map_or(0, |entry| entry.reserved) } else { 0 };
        let known = known.map_or(Hlc::ZERO, |entry| entry.stamp);
        let stamp = known.tick(now);
        if stamp <= known {
            return Err(TablesError::LastStamp);
        }
        let entry = TableEntry { stamp, settings, author: author.to_owned(), reserved };
        Ok(Self(BTreeMap::from([(name.as_str().to_owned(), entry)])))
    }

    /// Merges two sets of table settings, keeping the later entry for each table.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (name, theirs) in other.0 {
            match self.0.get_mut(&name) {
                Some(ours) if *ours >= theirs => {}
                Some(ours) => *ours = theirs,
                None => drop(self.0.insert(name, theirs)),
            }
        }
        self
    }

    /// Returns a hash of all table entries, or 0 if there are none.
    #[must_use]
    pub fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&self.to_record()) }
    }

    /// Encodes all table entries for storage or transmission.
    #[must_use]
    pub fn to_record(&self) -> Bytes {
        encode_control(self)
    }

    /// Decodes and validates table entries that [`Tables::to_record`] encoded.
    pub fn from_record(record: &[u8]) -> Result<Self, TablesError> {
        let tables: Self = decode_control(record, "tables").map_err(|_| TablesError::Malformed)?;
        let is_entry = |(name, entry): (&String, &TableEntry)| {
            let named = TableName::new(name.clone().into()).is_ok() && entry.author.len() <= AUTHOR_BYTES_MAX;
            named && entry.settings.is_none_or(|settings| settings.validate().is_ok())
        };
        if !tables.0.iter().all(is_entry) {
            return Err(TablesError::Malformed);
        }
        Ok(tables)
    }
}

/// The configured tables by stem, each with the suffix bits of the reservations that are in effect.
///
/// A refused write reveals the table that has reserved its name. A reservation is therefore in effect only while every
/// principal that may write the name may also read that table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ReservedNames(BTreeMap<String, Vec<(TableName, u32)>>);

impl ReservedNames {
    pub(crate) fn new(tables: &Tables, policy: &AccessPolicy) -> Self {
        let mut stems = BTreeMap::<_, Vec<_>>::new();
        for (name, entry) in tables.configured() {
            stems.entry(name.stem().to_owned()).or_default().push((name, entry.reserved));
        }
        let grants = GrantIndex::new(policy);
        for (principal, pattern, _) in policy.grants() {
            let allows = |name: &TableName, level| grants.allowed(principal.as_str(), Resource::table(name), level);
            // Only a pattern that starts with a stem can match some of its names and not the others.
            for stem in (1..=pattern.name.len()).filter_map(|end| pattern.name.get(..end)) {
                for (table, reserved) in stems.get_mut(stem).into_iter().flatten() {
                    if !allows(table, AccessLevel::Read) {
                        let writable = table.similar_names().filter(|name| allows(name, AccessLevel::Write));
                        *reserved = writable.fold(*reserved, |bits, name| bits & !name.suffix_bit());
                    }
                }
            }
        }
        Self(stems)
    }

    /// Returns the table that has reserved `name`, unless `name` has settings of its own.
    pub(crate) fn holder(&self, name: &TableName) -> Option<&TableName> {
        if self.0.is_empty() {
            return None;
        }
        let tables = self.0.get(name.stem())?;
        if tables.iter().any(|(table, _)| table == name) {
            return None;
        }
        tables.iter().find(|(_, reserved)| reserved & name.suffix_bit() != 0).map(|(table, _)| table)
    }
}

#[cfg(test)]
mod tests;
