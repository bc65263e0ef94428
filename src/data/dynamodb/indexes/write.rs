//! The creation of entries, and of those that are missing.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_model::registers::{self, WriteError};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::Address;

use super::removal::remove_later;
use super::{Entry, IndexDefinition};
use crate::envelope::{Content, EntryName};
use crate::items::StoredItem;
use crate::tables::{LeasedTable, TableDefinition};
use crate::value::{Image, Item};
use crate::{Error, ErrorKind, InjectedBug, Store, store};

/// Maximum number of concurrent writes of the entries of one item. A transaction writes 100 items at a time.
const WRITES_MAX: usize = 8;

impl Content {
    /// Returns the name of the entry in `index`.
    pub(super) fn entry_in(&self, index: &IndexDefinition) -> Option<EntryName> {
        self.entries.iter().copied().find(|name| name.index == index.id.as_u128())
    }

    /// Returns the address of that entry. `item` is the address of the envelope.
    pub(super) fn entry_address(&self, index: &IndexDefinition, item: &Address) -> Option<Address> {
        let nonce = self.entry_in(index)?.nonce;
        Some(index.key_of(self.image.as_ref()?)?.entry_address(index, item, nonce))
    }

    /// Returns the name of the entry in `index`, if `image` can keep it because its key is the same.
    pub(super) fn entry_for(&self, index: &IndexDefinition, image: &Item) -> Option<EntryName> {
        self.entry_in(index).filter(|_| self.image.as_ref().is_some_and(|old| index.has_same_key(old, image)))
    }
}

/// Returns whether `content` names an entry in every index that should list its image.
pub(crate) fn is_complete(table: &TableDefinition, content: &Content) -> bool {
    let Some(image) = &content.image else { return true };
    table.indexes.iter().all(|index| content.entry_in(index).is_some() || !index.lists(image))
}

/// Returns the content that has `image`. Keeps the entries of `basis` whose key is unchanged, and writes the others.
///
/// The error never leaves the outcome open, because an entry has no effect until an envelope names it.
pub(crate) async fn add_entries<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    basis: &StoredItem,
    image: Option<Image>,
) -> Result<Content, Error> {
    let Some(item) = &image else { return Ok(Content::default()) };
    let mut entries = Vec::new();
    let mut created = Vec::new();
    for index in &table.definition().indexes {
        if let Some(kept) = basis.envelope.content.entry_for(index, item) {
            entries.push(kept);
        } else if let Some(key) = index.key_of(item) {
            let nonce = if table.has_bug(InjectedBug::EntryWithoutNonce) { 0 } else { random_nonce(&table.store) };
            entries.push(EntryName { index: index.id.as_u128(), nonce });
            created.push(key.entry_address(index, address, nonce));
        }
    }
    if !created.is_empty() {
        let value = Entry::encode(basis.revision, address);
        if table.has_bug(InjectedBug::EntryAfterItem) {
            let store = table.for_node().store;
            table.node_store.spawn(async move {
                store.sleep(Duration::from_millis(100)).await;
                put_all(&store, &created, &value).await.unwrap_or_default();
            });
        } else if let Err(error) = put_all(&table.store, &created, &value).await {
            for entry in created {
                remove_later(table, entry, Change::Delete);
            }
            return Err(error);
        }
    }
    Ok(Content { image, entries })
}

fn random_nonce(store: &impl Store) -> u64 {
    u64::try_from(store.random_id() >> 64).expect("half of the bits are left")
}

/// Writes entries of one item. Waits for all of them, so that none arrives after the delete that follows a failure.
async fn put_all<S: Store>(store: &S, entries: &[Address], value: &Bytes) -> Result<(), Error> {
    let puts: Vec<_> = entries.iter().map(|entry| put(store, entry, value)).collect();
    let results: Vec<_> = stream::iter(puts).buffer_unordered(WRITES_MAX).collect().await;
    results.into_iter().collect()
}

async fn put<S: Store>(store: &S, entry: &Address, value: &Bytes) -> Result<(), Error> {
    let result = registers::write(store, entry.clone(), Condition::None, Change::put(value.clone())).await;
    let Err(WriteError::NotApplied(cause) | WriteError::OutcomeUnknown { cause, .. }) = result else { return Ok(()) };
    let kind = match Error::from_store::<S>(&cause).kind {
        ErrorKind::InternalServerError => ErrorKind::ServiceUnavailable,
        kind => kind,
    };
    Err(Error::new(kind, format!("failed to write an index entry: {cause}")))
}

/// Reads the entries that a settled item names, and writes those that are missing or corrupt. Returns their number.
pub(crate) async fn restore_entries<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    item: &StoredItem,
) -> Result<u64, Error> {
    let definition = table.definition();
    let content = &item.envelope.content;
    let mut restored = 0;
    for index in &definition.indexes {
        let Some(entry) = content.entry_address(index, address) else { continue };
        let reply = store::get(&table.store, entry.clone()).await?;
        if Entry::decode(definition, index, entry.clone(), &reply).is_ok() {
            continue;
        }
        // A writer may have deleted the entry since the item was read.
        let current = table.get(address).await?;
        if current.envelope.content.entry_in(index) == content.entry_in(index) {
            put(&table.store, &entry, &Entry::encode(item.revision, address)).await?;
            restored += 1;
        }
    }
    Ok(restored)
}
