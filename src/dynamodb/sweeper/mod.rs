//! The sweeper.
#![allow(dead_code, unused_variables, clippy::unused_async)]

mod purge;

use std::collections::BTreeMap;

pub use purge::{SweepStats, Sweeper};
use quorate_protocol::types::WallTime;

use crate::tables::{TableDefinition, TableId};
use crate::value::Item;
use crate::{Error, Store};

/// Returns whether the table has a TTL, and that of `item` has passed at `now`.
pub(crate) fn is_expired(table: &TableDefinition, item: &Item, now: WallTime) -> bool {
    false
}

/// The contents of a table or an index at the latest pass that counted them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of items.
    pub items: u64,
    /// The sum of their sizes, by AWS's formula.
    pub bytes: u64,
}

/// The progress of a backfill.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackfillProgress {
    /// The number of items that have their entries.
    pub items: u64,
    /// The share of the table that is done, from 0 to 100.
    pub percent: u8,
}

/// The results of the sweeper's work on one table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepStatus {
    /// The counts of the table and of each index, by ID.
    counts: BTreeMap<TableId, Counts>,
    /// The end of the latest pass whose state was saved.
    pub last_pass: Option<WallTime>,
    /// The progress of the backfill, if one is running and has saved any.
    pub backfill: Option<BackfillProgress>,
}

impl SweepStatus {
    /// Returns the counts of the table or the index with this ID. They are zero until a pass has counted them.
    #[must_use]
    pub fn counts(&self, id: &TableId) -> Counts {
        self.counts.get(id).copied().unwrap_or_default()
    }
}

/// Reads the status of a table, with one get.
pub async fn read_status<S: Store>(store: &S, table: &TableDefinition) -> Result<SweepStatus, Error> {
    Ok(SweepStatus::default())
}
