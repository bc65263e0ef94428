//! A cache of the local scans that found no item of their table.
//!
//! The usage of a partition cannot tell that for the tables of the DynamoDB API, which it counts together. A write to
//! the table removes the entry of its partition, even while the scan is in progress: I20 (scans hide no writes).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, ReadId, ScanRange};
use quorate_protocol::types::{PartitionId, TableName};

use super::ShardContext;
use crate::env::{InjectedBug, ShardEnv};

/// The number of entries at which the cache starts over. They take about 2 MiB.
const ENTRIES_MAX: usize = 65_536;
/// The number of tables at which it does.
const TABLES_MAX: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanState {
    /// No item has been written since this read began.
    Reading(ReadId),
    /// The copy with this incarnation has no item.
    Empty(u64),
}

/// The empty scans of a shard.
#[derive(Debug, Default)]
pub(crate) struct EmptyScans {
    tables: BTreeMap<Bytes, BTreeMap<PartitionId, ScanState>>,
    entries: usize,
}

impl EmptyScans {
    /// Removes the entries that a batch changes, directly before it is committed.
    pub(super) fn invalidate(&mut self, env: &ShardEnv, mutations: &[Mutation]) {
        if env.has_bug(InjectedBug::KeepEmptyCopy) {
            return;
        }
        for Mutation { partition, key, .. } in mutations {
            if key.first() == Some(&(KeyKind::Item as u8)) {
                self.remove(ItemKey::table_of(key), *partition);
            }
        }
    }

    fn get(&self, table: &[u8], partition: PartitionId) -> Option<ScanState> {
        self.tables.get(table)?.get(&partition).copied()
    }

    fn insert(&mut self, table: &[u8], partition: PartitionId, state: ScanState) {
        if self.entries >= ENTRIES_MAX || self.tables.len() >= TABLES_MAX {
            *self = Self::default();
        }
        // The name is copied, because it may be a slice of a large receive buffer.
        let previous = self.tables.entry(Bytes::copy_from_slice(table)).or_default().insert(partition, state);
        self.entries += usize::from(previous.is_none());
    }

    fn remove(&mut self, table: &[u8], partition: PartitionId) {
        let removed = self.tables.get_mut(table).and_then(|states| states.remove(&partition));
        self.entries -= usize::from(removed.is_some());
    }
}

impl ShardContext<'_> {
    /// Returns whether a scan of the local copy is known to find no item of `table`, not even a deleted one.
    pub(crate) fn lacks_table(&self, partition: PartitionId, table: &TableName) -> bool {
        let tree = self.local.trees().get(partition);
        self.has_empty_scan(partition, table.as_bytes())
            || tree.is_some_and(|tree| tree.is_ready() && tree.usage().lacks_table(table))
    }

    fn has_empty_scan(&self, partition: PartitionId, table: &[u8]) -> bool {
        self.local.empty_scans.get(table, partition) == Some(ScanState::Empty(self.local.incarnation(partition)))
    }

    /// Records that the read `id` of `range` starts now.
    pub(crate) fn start_scan(&mut self, id: ReadId, partition: PartitionId, range: &ScanRange) {
        let is_whole_table = range.after.is_none() && TableName::new(range.table.clone()).is_ok();
        if is_whole_table && !self.has_empty_scan(partition, &range.table) {
            self.local.empty_scans.insert(&range.table, partition, ScanState::Reading(id));
        }
    }

    /// Records that the read `id` has found nothing in a copy whose incarnation has not changed meanwhile.
    pub(crate) fn finish_empty_scan(&mut self, id: ReadId, partition: PartitionId, table: &[u8]) {
        if self.local.empty_scans.get(table, partition) == Some(ScanState::Reading(id)) {
            let state = ScanState::Empty(self.local.incarnation(partition));
            self.local.empty_scans.insert(table, partition, state);
        }
    }
}
