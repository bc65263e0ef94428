//! The parts of table administration that the Rust client and the HTTP API share.
//!
//! No operation removes all items of a key or a table in one step, because a node that missed it would resurrect them.
//! Callers list the keys, and apply an [`ItemAction`] to one page of items after the other.

use std::pin::pin;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::ring::TableSettings;
use quorate_protocol::types::{Address, ConflictPolicy, Expiry, Strictness, TableName};
use quorate_protocol::version::Version;
use quorate_protocol::wire::{Failure, FailureCode, GetReply, PutRequest, RangeRequest, WriteMode};

use crate::expiry::kept_expiry;
use crate::item_store::{ItemStore, ItemsPage, QuorumOptions, read_page};
use crate::records::DeletedAttributes;
use crate::registers::{self, RegisterStore, WriteError};

/// The number of items of one page that are written concurrently.
const ITEM_CONCURRENCY: usize = 32;

/// The settings that a request gives for a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SettingsChange {
    /// The conflict policy.
    pub conflicts: Option<ConflictPolicy>,
    /// The default TTL in milliseconds. `Some(None)` removes it.
    pub ttl_ms: Option<Option<u64>>,
    /// The default number of versions per column.
    pub versions: Option<u16>,
    /// The quorum. `Some(None)` selects the cluster's default.
    pub quorum: Option<Option<Strictness>>,
}

impl SettingsChange {
    /// Returns `current` with the given settings applied. Fails if the table does not support one of them.
    pub fn apply_to(&self, table: &TableName, current: TableSettings) -> Result<TableSettings, Failure> {
        if self.conflicts.is_some() || self.versions.is_some() {
            table.require_ordinary("conflict policies or cell versions")?;
        }
        if self.quorum.flatten().is_some() {
            table.require_ordinary("a choice of quorum")?;
        }
        Ok(TableSettings {
            conflicts: self.conflicts.unwrap_or(current.conflicts),
            ttl_ms: self.ttl_ms.unwrap_or(current.ttl_ms),
            versions: self.versions.or(current.versions),
            quorum: self.quorum.unwrap_or(current.quorum),
        })
    }
}

/// Returns whether a change of settings would hide the siblings of existing items. A table without settings may
/// already have items.
#[must_use]
pub fn hides_siblings(before: Option<TableSettings>, after: TableSettings) -> bool {
    before.unwrap_or_default().conflicts == ConflictPolicy::Siblings
        && after.conflicts == ConflictPolicy::LastWriterWins
}

/// Fails if `table` is internal, so that it must not be dropped.
pub fn require_droppable(table: &TableName) -> Result<(), Failure> {
    if !table.is_model_table() {
        return Ok(());
    }
    let name = table.as_str();
    let message = format!("cannot drop {name}: it is an internal table; to delete objects, use the S3 API");
    Err(Failure::new(FailureCode::BadInput, message))
}

/// An operation on each item of a key or a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ItemAction {
    /// Only count the item.
    Count,
    /// Delete the values that were listed. A concurrent write survives.
    Delete,
    /// Apply [`keep_latest`] if the item has siblings.
    KeepLatest,
}

/// The items to which an [`ItemAction`] was applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ItemCounts {
    /// The number of items that had at least one live value, apart from `kept`.
    pub items: u64,
    /// The number of their values, which exceeds `items` if some had siblings.
    pub values: u64,
    /// The number of items that were not deleted because of a concurrent write.
    pub kept: u64,
    /// The addresses of the items that have siblings. Only [`ItemAction::Count`] lists them.
    pub with_siblings: Vec<Address>,
}

impl ItemCounts {
    /// Adds the counts of other items.
    pub fn add(&mut self, other: Self) {
        self.items += other.items;
        self.values += other.values;
        self.kept += other.kept;
        self.with_siblings.extend(other.with_siblings);
    }
}

/// One page of the items of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPosition {
    /// The key, with the sort key at which the page starts.
    pub first: Address,
    /// Whether `first` itself belongs to the previous page.
    pub after_first: bool,
}

impl KeyPosition {
    /// Returns the first page of the key of `address`.
    ///
    /// # Panics
    /// Never panics, because an address stays valid without its sort key.
    #[must_use]
    pub fn start(address: &Address) -> Self {
        Self { first: with_sort(address, Bytes::new()).expect("the empty sort key is valid"), after_first: false }
    }
}

fn with_sort(key: &Address, sort: Bytes) -> Option<Address> {
    Address::new(key.table().as_bytes().clone(), key.key().clone(), sort).ok()
}

impl ItemAction {
    /// Applies the action to a page of at most `limit` items, and returns the next page of the key, if any.
    ///
    /// Adds the finished items to `counts` even on failure. The call is safe to repeat.
    pub async fn apply_to_page<S: RegisterStore>(
        self,
        store: &S,
        quorum: QuorumOptions,
        position: KeyPosition,
        limit: u16,
        counts: &mut ItemCounts,
    ) -> Result<Option<KeyPosition>, S::Error> {
        let KeyPosition { first, after_first } = position;
        let consistency = quorum.read();
        let range =
            RangeRequest { after_first, limit, consistency, without_values: true, ..RangeRequest::from(first.clone()) };
        let ItemsPage { items, last_key, .. } = read_page(store, range).await?;
        // Nodes never return a sort key that is too long.
        let items: Vec<_> =
            items.into_iter().filter_map(|(sort, item)| Some((with_sort(&first, sort)?, item))).collect();
        let work = stream::iter(items).map(|(address, item)| self.apply(store, quorum, address, item));
        let mut results = pin!(work.buffer_unordered(ITEM_CONCURRENCY));
        while let Some(result) = results.next().await {
            counts.add(result?);
        }
        Ok(last_key.and_then(|sort| with_sort(&first, sort)).map(|first| KeyPosition { first, after_first: true }))
    }

    async fn apply<S: RegisterStore>(
        self,
        store: &S,
        quorum: QuorumOptions,
        address: Address,
        item: GetReply,
    ) -> Result<ItemCounts, S::Error> {
        let values = item.versions.len() as u64;
        let mut counts = ItemCounts { items: 1, values, ..ItemCounts::default() };
        match self {
            Self::Count if values > 1 => counts.with_siblings.push(address),
            Self::KeepLatest if values > 1 => keep_latest(store, quorum, address).await?,
            Self::Count | Self::KeepLatest => {}
            Self::Delete => {
                if !delete(store, quorum, address, item).await? {
                    counts = ItemCounts { kept: 1, ..ItemCounts::default() };
                }
            }
        }
        Ok(counts)
    }
}

/// Deletes the values of `item`. Returns `false` if it has another value by now.
async fn delete<S: RegisterStore>(
    store: &S,
    quorum: QuorumOptions,
    address: Address,
    item: GetReply,
) -> Result<bool, S::Error> {
    if let Some(revision) = item.revision() {
        let deleted = registers::write(store, address, Condition::Revision(revision), Change::Delete).await;
        return Ok(deleted.map_err(WriteError::into_cause)?.current.is_none_or(|current| current.versions.is_empty()));
    }
    let at = (address, store.new_write_id());
    let request = quorum.put(at, WriteMode::Delete, (Bytes::new(), Expiry::NEVER), item.token);
    Ok(store.put(request).await?.versions == 0)
}

/// Replaces all siblings of an item with its latest value, keeping that value's expiry regardless of the table's TTL.
pub async fn keep_latest<S: ItemStore>(store: &S, quorum: QuorumOptions, address: Address) -> Result<(), S::Error> {
    let read = store.get(quorum.get(address.clone())).await?;
    // Unless the table is already last-writer-wins, the read has all siblings. Rank them as that policy does.
    let Some(latest) = read.versions.into_iter().max_by_key(Version::precedence) else { return Ok(()) };
    let (mode, value) = match DeletedAttributes::of(&read.token).remove_from((&latest).into()) {
        Some(value) => (WriteMode::Put, (value, kept_expiry([latest.lifetime.expires_at.time()]))),
        None => (WriteMode::Delete, (Bytes::new(), Expiry::NEVER)),
    };
    let request = quorum.put((address, store.new_write_id()), mode, value, read.token);
    store.put(PutRequest { keeps_expiry: true, ..request }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_settings_are_unchanged() {
        let existing = TableSettings {
            conflicts: ConflictPolicy::LastWriterWins,
            ttl_ms: Some(5),
            versions: Some(3),
            quorum: None,
        };
        let apply = |table: &'static str, change: SettingsChange| {
            change.apply_to(&TableName::new(table.into()).unwrap(), existing).ok()
        };
        let versions = SettingsChange { versions: Some(7), ..SettingsChange::default() };
        assert_eq!(apply("t", versions), Some(TableSettings { versions: Some(7), ..existing }));
        assert_eq!(apply("t.cas", versions), None);
        let no_ttl = SettingsChange { ttl_ms: Some(None), ..SettingsChange::default() };
        assert_eq!(apply("t", no_ttl), Some(TableSettings { ttl_ms: None, ..existing }));
    }
}
