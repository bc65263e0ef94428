//! Pins: the RocksDB snapshots from which backups are read.
//!
//! A snapshot costs microseconds and no file, where a checkpoint would flush every column family. It keeps compactions
//! from dropping the records that it sees, which `compactor` takes into account.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use quorate_protocol::replica::{ItemKey, ItemPage, PinnedRead, ReadError, ScanPage, ScanRange};
use quorate_protocol::types::PartitionId;
use rocksdb::{ReadOptions, Snapshot};

use crate::column_family::{CfName, ColumnFamily};
use crate::database::Database;
use crate::digest_index::read_scan_page;
use crate::read_pool::lookup_with;

self_cell::self_cell!(
    struct OwnedSnapshot {
        owner: Arc<Database>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// The committed data of all partitions at one moment.
pub(crate) struct Pin {
    snapshot: OwnedSnapshot,
    families: BTreeMap<CfName, Arc<ColumnFamily>>,
}

impl Pin {
    pub(crate) fn new(database: &Arc<Database>) -> Self {
        let families = database.families().into_iter().map(|family| (family.name(), family)).collect();
        Self { snapshot: OwnedSnapshot::new(Arc::clone(database), |database| database.db().snapshot()), families }
    }

    /// Reads a page of item keys. May block on the disk.
    pub(crate) fn scan(&self, partition: PartitionId, range: &ScanRange) -> Result<ScanPage, ReadError> {
        let page =
            read_scan_page(self.snapshot.borrow_owner(), partition, range, Some(self.snapshot.borrow_dependent()));
        self.check_family(partition).and(page)
    }

    /// Reads the rows of some items. May block on the disk.
    pub(crate) fn read(&self, partition: PartitionId, keys: &[ItemKey]) -> Result<ItemPage, ReadError> {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot.borrow_dependent());
        let page = PinnedRead::page_of(keys, |key| lookup_with(self.snapshot.borrow_owner(), partition, key, &options));
        self.check_family(partition).and(page)
    }

    /// Fails if the column family has been replaced. To the snapshot, the new one would appear empty.
    fn check_family(&self, partition: PartitionId) -> Result<(), ReadError> {
        let name = CfName::Partition(partition);
        match (self.families.get(&name), self.snapshot.borrow_owner().family(name)) {
            (Some(pinned), Some(current)) if Arc::ptr_eq(pinned, &current) => Ok(()),
            _ => Err(ReadError(format!("partition {partition} has been rebuilt or dropped since it was pinned"))),
        }
    }
}

impl fmt::Debug for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pin").finish_non_exhaustive()
    }
}
