//! The number and size of the items in a partition, by table.
//!
//! ```text
//!   other | table count u16 | (name length u8 | name | usage)*, ascending
//!   other, usage:  items u64 | live items u64 | bytes u64
//! ```
//!
//! A client can create a table by writing to it, so only [`USAGE_TABLES_MAX`] tables are tracked by name, and the
//! others share one entry. While that entry has items, no further table is tracked, because some of them could belong
//! to it. Every entry is therefore exact. A rebuild of the Merkle tree assigns the names afresh.
//!
//! All tables of the DynamoDB API are tracked under one name ([`counted_name`]).

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::delta::UsageDelta;
use crate::types::{TableName, counted_name};

/// Maximum number of tables whose usage a partition tracks by name. With the longest names, they add 89 KiB to a
/// checkpoint.
pub const USAGE_TABLES_MAX: usize = 1_024;

/// The number and size of a set of stored items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The number of item records, including those of deleted items that have not been purged.
    pub items: u64,
    /// The number of items with a version that is not a tombstone. An expired value counts until it is removed.
    pub live_items: u64,
    /// The total length of the item records and of their keys, before compression.
    pub bytes: u64,
}

impl Usage {
    /// Saturates, because a corrupt record may be subtracted with another length than it was added with.
    fn apply(&mut self, delta: UsageDelta) {
        self.items = self.items.saturating_add_signed(delta.items.into());
        self.live_items = self.live_items.saturating_add_signed(delta.live_items.into());
        self.bytes = self.bytes.saturating_add_signed(delta.bytes.into());
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend([self.items, self.live_items, self.bytes].into_iter().flat_map(u64::to_be_bytes));
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut next = || input.try_get_u64().ok();
        Some(Self { items: next()?, live_items: next()?, bytes: next()? })
    }
}

impl std::ops::AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.items = self.items.saturating_add(other.items);
        self.live_items = self.live_items.saturating_add(other.live_items);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut total = Self::default();
        parts.for_each(|part| total += part);
        total
    }
}

/// The usage of each table in one copy of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionUsage {
    tables: BTreeMap<TableName, Usage>,
    other: Usage,
}

impl PartitionUsage {
    /// Returns the tables that have items and are tracked by name.
    #[must_use]
    pub const fn tables(&self) -> &BTreeMap<TableName, Usage> {
        &self.tables
    }

    /// Returns the combined usage of the tables that are not tracked by name.
    #[must_use]
    pub const fn other(&self) -> Usage {
        self.other
    }

    /// Returns the usage of the entire partition.
    #[must_use]
    pub fn total(&self) -> Usage {
        self.tables.values().copied().chain([self.other]).sum()
    }

    /// Returns whether the partition is certain to have no item of a linearizable table.
    #[must_use]
    pub fn has_no_registers(&self) -> bool {
        self.other.items == 0 && !self.tables.keys().any(TableName::is_linearizable)
    }

    /// Returns whether the partition is certain to have no item of `table`.
    #[must_use]
    pub fn lacks_table(&self, table: &TableName) -> bool {
        self.other.items == 0 && !self.tables.contains_key(counted_name(table.as_bytes()))
    }

    /// Removes the tables that `keep` rejects. `None` stands for the tables that are not tracked by name.
    pub fn retain(&mut self, keep: impl Fn(Option<&TableName>) -> bool) {
        self.tables.retain(|name, _| keep(Some(name)));
        if !keep(None) {
            self.other = Usage::default();
        }
    }

    pub(super) fn apply(&mut self, table: &[u8], delta: UsageDelta) {
        let table = counted_name(table);
        if let Some(usage) = self.tables.get_mut(table) {
            usage.apply(delta);
            if usage.items == 0 {
                self.tables.remove(table);
            }
        } else if self.other.items == 0
            && self.tables.len() < USAGE_TABLES_MAX
            && let Ok(name) = TableName::new(Bytes::copy_from_slice(table))
        {
            self.tables.entry(name).or_default().apply(delta);
        } else {
            self.other.apply(delta);
        }
    }

    /// Encodes the usage for a checkpoint or a reply.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.other.encode(&mut out);
        out.extend(u16::try_from(self.tables.len()).expect("USAGE_TABLES_MAX fits in a u16").to_be_bytes());
        for (name, usage) in &self.tables {
            out.push(u8::try_from(name.as_bytes().len()).expect("TABLE_BYTES_MAX fits in a u8"));
            out.extend_from_slice(name.as_bytes());
            usage.encode(&mut out);
        }
        out
    }

    /// Decodes the result of [`Self::to_record`], or returns `None` if it is malformed.
    #[must_use]
    pub fn from_record(mut record: &[u8]) -> Option<Self> {
        let other = Usage::decode(&mut record)?;
        let count = usize::from(record.try_get_u16().ok()?);
        if count > USAGE_TABLES_MAX {
            return None;
        }
        let mut tables = BTreeMap::new();
        for _ in 0..count {
            let length = usize::from(record.try_get_u8().ok()?);
            let name = TableName::new(Bytes::copy_from_slice(record.split_off(..length)?)).ok()?;
            if tables.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return None;
            }
            tables.insert(name, Usage::decode(&mut record)?);
        }
        record.is_empty().then_some(Self { tables, other })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamodb_tables_share_one_name_and_leave_room_for_others() {
        let delta = UsageDelta { items: 1, live_items: 1, bytes: 10 };
        let mut usage = PartitionUsage::default();
        (0..10_000).for_each(|id| usage.apply(TableName::of_dynamodb(id).as_bytes(), delta));
        usage.apply(crate::types::DYNAMODB_CATALOG_TABLE.as_bytes(), delta);
        usage.apply(b"late", delta);
        let items: Vec<_> = usage.tables.iter().map(|(name, usage)| (name.as_str(), usage.items)).collect();
        assert_eq!(items, [("late", 1), ("quorate.ddb.cas", 10_001)]);
        assert!(!usage.has_no_registers());
    }

    #[test]
    fn tables_beyond_the_limit_share_an_entry_and_all_entries_stay_exact() {
        let delta = |items: i8| UsageDelta { items, live_items: items, bytes: 10 * i32::from(items) };
        let of = |items: u64| Usage { items, live_items: items, bytes: 10 * items };
        let mut usage = PartitionUsage::default();
        (0..USAGE_TABLES_MAX).for_each(|table| usage.apply(table.to_string().as_bytes(), delta(1)));
        usage.apply(b"late", delta(1));
        assert_eq!((usage.tables.len(), usage.other, usage.total()), (USAGE_TABLES_MAX, of(1), of(1_025)));
        assert_eq!(PartitionUsage::from_record(&usage.to_record()).as_ref(), Some(&usage));

        usage.apply(b"0", delta(-1));
        usage.apply(b"late", delta(1));
        assert_eq!((usage.tables.len(), usage.other), (USAGE_TABLES_MAX - 1, of(2)), "a table must not be split");
        usage.apply(b"late", delta(-2));
        usage.apply(b"late", delta(1));
        assert_eq!((usage.tables[&b"late"[..]], usage.other), (of(1), of(0)));
    }
}
