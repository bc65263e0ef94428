//! The settings of tables: one record a table, of which the latest holds.
//!
//! ```text
//!   ann, at n1   set carts --conflicts lww   stamp 10 --+
//!   bob, at n3   set carts --ttl 1h          stamp 11 --+--> 11 everywhere, whatever came first where
//! ```
//!
//! A record is stamped above the one that it replaces, whatever that one's clock was: a wrong clock wins a race, and
//! freezes nothing. A name that is dropped keeps a record that says so, or an older one would come back. A table
//! without a record keeps siblings, and everything for ever.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::limits::TTL_MAX;
use crate::types::{ConflictPolicy, Hlc, TableName, WallTime};

/// What a table does with what is written to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct TableSettings {
    /// With concurrent versions.
    pub conflicts: ConflictPolicy,
    /// How long a value lives whose write names no time, milliseconds; none for ever.
    pub ttl_ms: Option<u64>,
    /// How many versions of a cell are kept in a family that names no number; none for one.
    pub versions: Option<u16>,
}

/// The newest that is known of one table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableEntry {
    /// When it was made, above the entry that it replaced. Zero for those of the cluster's first day.
    pub stamp: Hlc,
    /// The settings; none where the table was dropped.
    pub settings: Option<TableSettings>,
    /// The administrator who made it.
    pub author: String,
}

/// The entries of all tables that ever had settings, by name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tables(BTreeMap<String, TableEntry>);

/// Why the settings of a table cannot be what is asked for. Whose fault: the administrator's. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TablesError {
    /// A value that is over at once, or that nobody plans for.
    #[error("a ttl of {0} ms cannot be; use 1 ms to {limit} days, or leave it out", limit = TTL_MAX.as_secs() / 86_400)]
    Ttl(u64),
    /// None, or more than an item can have.
    #[error("{0} versions of a cell cannot be kept; use 1 to {VERSIONS_KEPT_MAX}")]
    Versions(u16),
    /// Names are never forgotten, for a node that was away could bring them back.
    #[error("this cluster has given settings to {TABLES_MAX} tables, and remembers no more; use one of their names")]
    Full,
    /// Nothing can come after it.
    #[error("the last change of this table has the last stamp that there is, which no clock gives; use another name")]
    LastStamp,
    /// Bytes that are no tables. Whose fault: the peer's, or the disk's.
    #[error("the settings of the cluster's tables are malformed")]
    Malformed,
}

/// Tables that can ever have settings: a few hundred kilobytes of records, which members tell each other whole.
const TABLES_MAX: usize = 4_096;
/// Most versions of a cell that a table can ask for: a page of a range has no more.
const VERSIONS_KEPT_MAX: u16 = 1_000;
/// Longest name of an administrator, bytes: that of a certificate.
const AUTHOR_BYTES_MAX: usize = 64;

impl TableSettings {
    /// How long a value lives whose write names no time.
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
    /// Those of a cluster's first day.
    #[must_use]
    pub fn initial(tables: impl IntoIterator<Item = (String, ConflictPolicy)>) -> Self {
        let entry = |conflicts| {
            let settings = Some(TableSettings { conflicts, ..TableSettings::default() });
            TableEntry { stamp: Hlc::ZERO, settings, author: String::new() }
        };
        Self(tables.into_iter().map(|(name, conflicts)| (name, entry(conflicts))).collect())
    }

    /// Those of now, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TableEntry, &TableSettings)> {
        self.0.iter().filter_map(|(name, entry)| Some((name.as_str(), entry, entry.settings.as_ref()?)))
    }

    /// The newest that is known of a table, dropped or not.
    #[must_use]
    pub fn entry(&self, name: &str) -> Option<&TableEntry> {
        self.0.get(name)
    }

    /// What a table does. One that has no settings has the default ones.
    #[must_use]
    pub fn settings(&self, name: &str) -> TableSettings {
        self.0.get(name).and_then(|entry| entry.settings).unwrap_or_default()
    }

    /// Whether no table ever had settings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The entry that gives a table other settings, or none, in place of the one that is known here.
    ///
    /// # Errors
    /// Settings that cannot be, or no room for them.
    pub fn change(
        &self,
        name: &TableName,
        settings: Option<TableSettings>,
        author: &str,
        now: WallTime,
    ) -> Result<Self, TablesError> {
        settings.map_or(Ok(()), |settings| settings.validate())?;
        let known = self.entry(name.as_str());
        if known.is_none() && self.0.len() >= TABLES_MAX {
            return Err(TablesError::Full);
        }
        let known = known.map_or(Hlc::ZERO, |entry| entry.stamp);
        let stamp = known.tick(now);
        if stamp <= known {
            return Err(TablesError::LastStamp);
        }
        let entry = TableEntry { stamp, settings, author: author.to_owned() };
        Ok(Self(BTreeMap::from([(name.as_str().to_owned(), entry)])))
    }

    /// What both know together: of two entries of a table the later one.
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

    /// Names what is known; 0 while no table has an entry.
    #[must_use]
    pub fn digest(&self) -> u64 {
        if self.is_empty() { 0 } else { xxh3_64(&self.to_record()) }
    }

    /// The entries as bytes.
    #[must_use]
    pub fn to_record(&self) -> Bytes {
        postcard::to_allocvec(self).expect("postcard can write every type of a table's entry").into()
    }

    /// Reads [`Tables::to_record`].
    pub fn from_record(record: &[u8]) -> Result<Self, TablesError> {
        let (tables, rest) = postcard::take_from_bytes::<Self>(record).map_err(|_| TablesError::Malformed)?;
        let is_entry = |(name, entry): (&String, &TableEntry)| {
            let named = TableName::new(name.clone().into()).is_ok() && entry.author.len() <= AUTHOR_BYTES_MAX;
            named && entry.settings.is_none_or(|settings| settings.validate().is_ok())
        };
        if !rest.is_empty() || !tables.0.iter().all(is_entry) {
            return Err(TablesError::Malformed);
        }
        Ok(tables)
    }
}

#[cfg(test)]
mod tests;
