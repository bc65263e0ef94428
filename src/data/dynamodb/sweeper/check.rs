//! The pass that compares a table with its indexes, and counts their items.
//!
//! It first walks the table, and writes the entries that are missing. It then walks each active index, and deletes the
//! entries that are dead. A table is checked once a day. A small one is checked more often while its counts change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_protocol::types::{Address, WallTime};
use serde::{Deserialize, Serialize};

use super::page::{Cursor, ItemPage, PassPace, visit};
use super::schedule::Slice;
use super::state::{Counts, SavedState, StateAccess};
use super::worker::Context;
use crate::envelope::Content;
use crate::indexes::{self, EntryCheck, IndexDefinition, IndexStatus};
use crate::items::{Purpose, StoredItem};
use crate::tables::{LeasedTable, TableDefinition, TableId, TableName};
use crate::value::Image;
use crate::{Error, ErrorKind, Store};

/// The least time between two checks, and before the first. The tables of most tests never live that long.
pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The longest time between two checks.
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The time between two checks for each item of a table whose counts have changed.
const INTERVAL_PER_ITEM: Duration = Duration::from_millis(100);
/// The factor by which the time between two checks grows while the counts stay the same.
const INTERVAL_GROWTH: u32 = 4;
/// The interval at which the cursor is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of entries that are checked at a time. Each reads an item of up to 2 MiB.
const ENTRY_CHECKS_MAX: usize = 16;

/// The irregularities that a check has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The entries that an active index lacked. They were written.
    pub missing_entries: u64,
    /// The entries that no item names, which interrupted writes leave behind. They were deleted.
    pub dead_entries: u64,
    /// The items that cannot be decoded.
    pub undecodable_items: u64,
    /// The items and entries whose check failed.
    pub unchecked: u64,
}

/// A check that has begun.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CheckPass {
    /// The ID of the table or the index that is being walked, or `None` at the end.
    current: Option<TableId>,
    cursor: Cursor,
    /// The counts of the table and the indexes whose walks have begun.
    counts: BTreeMap<TableId, Counts>,
    findings: Findings,
}

/// The result of the latest complete check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CheckResult {
    pub(super) ended_at: WallTime,
    /// The time from `ended_at` to the next check.
    interval: Duration,
    pub(super) counts: BTreeMap<TableId, Counts>,
}

fn active_indexes(table: &TableDefinition) -> impl Iterator<Item = &IndexDefinition> {
    table.indexes.iter().filter(|index| index.status == IndexStatus::Active)
}

fn increase(count: &mut u64, by: usize) {
    *count = count.saturating_add(by as u64);
}

impl CheckPass {
    fn new(table: &TableDefinition) -> Self {
        let counts = BTreeMap::new();
        Self { current: Some(table.id.clone()), cursor: Cursor::default(), counts, findings: Findings::default() }
    }

    /// Checks the next page. Returns its share of the pass, and the error of any item that could not be checked.
    async fn advance<S: Store>(&mut self, table: &mut LeasedTable<S>) -> Result<(u32, Option<Error>), Error> {
        let Some(id) = self.current.clone() else { return Ok((0, None)) };
        let definition = table.definition().clone();
        let index = definition.indexes.iter().find(|index| index.id == id);
        let mut sizes = Vec::new();
        let mut errors = Vec::new();
        let mut next = None;
        let mut share = 0;
        if id == definition.id || index.is_some() {
            let page = ItemPage::read(&table.store, &id, &self.cursor).await?;
            table.renew(0).await?;
            next = page.next;
            share = page.share / u32::try_from(1 + active_indexes(&definition).count()).unwrap_or(u32::MAX);
            if let Some(index) = index {
                let checks: Vec<_> = page
                    .items
                    .iter()
                    .map(|(address, entry)| indexes::check_entry(table, index, address, entry))
                    .collect();
                for result in stream::iter(checks).buffer_unordered(ENTRY_CHECKS_MAX).collect::<Vec<_>>().await {
                    match result {
                        Ok(EntryCheck::Live { bytes }) => sizes.push(bytes),
                        Ok(EntryCheck::Undecided) => {}
                        Ok(EntryCheck::Deleted) => increase(&mut self.findings.dead_entries, 1),
                        Err(error) => errors.push(error),
                    }
                }
                increase(&mut self.findings.unchecked, errors.len());
            } else {
                let visits = visit(table, page.items, check_item).await;
                let missing = visits.results.iter().map(|item| item.missing_entries).sum();
                table.database.stats.index_entries_repaired.add(missing);
                self.findings.missing_entries = self.findings.missing_entries.saturating_add(missing);
                increase(&mut self.findings.undecodable_items, visits.undecodable.len());
                increase(&mut self.findings.unchecked, visits.failures.len());
                sizes.extend(visits.results.iter().filter_map(|item| item.bytes));
                errors.extend(visits.failures.into_iter().chain(visits.undecodable));
            }
            increase(&mut self.findings.unchecked, page.unreadable.len());
            errors.extend(page.unreadable);
        }
        let counts = self.counts.entry(id).or_default();
        increase(&mut counts.items, sizes.len());
        increase(&mut counts.bytes, sizes.iter().sum());
        if next.is_none() {
            let mut ids = active_indexes(&definition).map(|index| &index.id);
            self.current = ids.find(|id| !self.counts.contains_key(id)).cloned();
        }
        self.cursor = next.unwrap_or_default();
        Ok((share, errors.pop()))
    }
}

/// The result of [`check_item`].
struct CheckedItem {
    /// The size of the item, unless it is absent.
    bytes: Option<usize>,
    missing_entries: u64,
}

/// Settles an item, and writes those of its entries that are missing.
async fn check_item<S: Store>(
    mut table: LeasedTable<S>,
    address: Address,
    item: StoredItem,
) -> Result<CheckedItem, Error> {
    let size = |content: &Content| content.image.as_ref().map(Image::size);
    let before = item.envelope.content.clone();
    let settled = match table.settle(&address, item, Purpose::Clean).await {
        Err(error) if error.kind == ErrorKind::TransactionConflict => {
            return Ok(CheckedItem { bytes: size(&before), missing_entries: 0 });
        }
        result => result?,
    };
    let after = &settled.envelope.content;
    let lists = |content: &Content, index: &IndexDefinition| {
        content.entries.iter().any(|entry| entry.index == index.id.as_u128())
    };
    // If the image is the same, the new entries are not those of a later write.
    let added = active_indexes(table.definition())
        .filter(|index| lists(after, index) && !lists(&before, index) && after.image == before.image)
        .count();
    let restored = Box::pin(indexes::restore_entries(&table, &address, &settled)).await?;
    // This only saves space, and a full disk refuses it. The next check tries again.
    Box::pin(table.remove_expired_receipts(&address, &settled)).await.unwrap_or_default();
    Ok(CheckedItem { bytes: size(after), missing_entries: restored + added as u64 })
}

impl CheckResult {
    fn new(counts: BTreeMap<TableId, Counts>, previous: Option<&Self>, now: WallTime) -> Self {
        let items = counts.values().fold(0, |sum: u64, counts| sum.saturating_add(counts.items));
        let interval = match previous.filter(|previous| previous.counts == counts) {
            Some(previous) => previous.interval.saturating_mul(INTERVAL_GROWTH),
            None => INTERVAL_PER_ITEM.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX)),
        };
        Self { ended_at: now, interval: interval.clamp(INTERVAL_MIN, INTERVAL_MAX), counts }
    }

    /// Returns whether every active index of `table` was counted.
    fn covers(&self, table: &TableDefinition) -> bool {
        active_indexes(table).all(|index| self.counts.contains_key(&index.id))
    }
}

/// The job that checks one table.
#[derive(Debug, Default)]
pub(super) struct Check {
    state: StateAccess,
    pass: Option<CheckPass>,
    pace: PassPace,
    result: Option<CheckResult>,
}

impl Check {
    /// Checks the next page, if a check is running or due.
    pub(super) async fn run<S: Store>(&mut self, cx: &Context<S>, mut table: LeasedTable<S>) -> Result<Slice, Error> {
        let began = cx.store.instant();
        if let Some(saved) = self.state.load_once(&table).await? {
            self.pass = saved.check;
            self.result = saved.checked;
        }
        let mut slice = Slice::after(self.time_to_next(cx, table.definition()));
        if slice.pause == Some(Duration::ZERO) {
            let pass = self.pass.get_or_insert_with(|| CheckPass::new(table.definition()));
            let (share, warning) = pass.advance(&mut table).await?;
            slice.warning = warning;
            slice.is_productive = self.pace.advance(share, began);
            if pass.current.is_none() {
                let result = CheckResult::new(pass.counts.clone(), self.result.as_ref(), cx.store.now());
                let edit = |state: &mut SavedState| {
                    state.check = None;
                    state.checked = Some(result.clone());
                };
                self.state.save(&mut table, &edit).await?;
                slice.pause = Some(cx.scale(result.interval));
                self.pass = None;
                self.pace = PassPace::default();
                self.result = Some(result);
            } else if self.state.is_older(cx.scale(SAVE_INTERVAL), cx.store.instant()) {
                slice.note(self.state.save(&mut table, &|state| state.check = Some(pass.clone())).await);
            }
        }
        slice.reading = cx.store.instant().since(began);
        Ok(slice)
    }

    fn time_to_next<S: Store>(&self, cx: &Context<S>, table: &TableDefinition) -> Duration {
        let Some(result) = self.result.as_ref().filter(|result| self.pass.is_none() && result.covers(table)) else {
            return Duration::ZERO;
        };
        // A result from the future counts as old, so that a wrong clock cannot put off the check for long.
        let age = Duration::from_millis(cx.store.now().as_millis().abs_diff(result.ended_at.as_millis()));
        cx.scale(result.interval.min(INTERVAL_MAX)).saturating_sub(age)
    }
}

/// The result of [`verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verification {
    /// The contents of the table.
    pub table: Counts,
    /// The name and the contents of each index. An index that is still being backfilled is not checked.
    pub indexes: Vec<(String, Option<Counts>)>,
    /// The irregularities.
    pub findings: Findings,
    /// The error of one of the items that are undecodable or unchecked.
    pub error: Option<Error>,
}

/// Checks and repairs the indexes of an active table at full speed. It checks no grants; the store's nodes do.
///
/// `on_progress` gets the percentage of the work that is done.
pub async fn verify<S: Store>(
    store: &S,
    name: &TableName,
    on_progress: &mut dyn FnMut(u64),
) -> Result<Verification, Error> {
    // A check shows no ARNs, and so needs neither a region nor an account.
    let mut table = LeasedTable::open(&Arc::default(), store, store, name).await?;
    let mut pass = CheckPass::new(table.definition());
    let mut error = None;
    while let Some(current) = &pass.current {
        let finished = pass.counts.keys().filter(|id| *id != current).count() as u64;
        let walks = 1 + active_indexes(table.definition()).count() as u64;
        on_progress(((100 * finished + u64::from(pass.cursor.percent)) / walks).min(100));
        error = error.or(pass.advance(&mut table).await?.1);
    }
    let table = table.definition();
    let indexes = table.indexes.iter().map(|index| (index.name.clone(), pass.counts.get(&index.id).copied())).collect();
    Ok(Verification {
        table: pass.counts.remove(&table.id).unwrap_or_default(),
        indexes,
        findings: pass.findings,
        error,
    })
}
