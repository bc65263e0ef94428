//! Summaries, which let a narrow index list large items without fetching them.
//!
//! A *summary* is the envelope that an item had at the basis of its entry, with only the attributes that the index
//! projects. A reader uses it if the item still has that revision, and otherwise gets the item. A summary is thus only
//! a cache. Writers and readers store it in the background, and nothing depends on their success.

use bytes::Bytes;
use quorate_model::item_store::read_page;
use quorate_model::registers::Snapshot;
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Consistency};
use quorate_protocol::wire::RangeRequest;

use super::{Entry, IndexDefinition, IndexProjection};
use crate::envelope::{Content, Envelope};
use crate::tables::{LeasedTable, catalog};
use crate::value::Item;
use crate::{Error, Store, store};

/// The size from which an item gets summaries. Their writes then add little to its own.
const ITEM_BYTES_MIN: usize = 64 * 1024;
/// The least ratio of the size of an item to that of its summary.
const SIZE_RATIO_MIN: usize = 8;
/// Maximum number of summaries that a node writes at a time. Each has up to 50 KB of attributes.
const SUMMARY_TASKS_MAX: usize = 64;

/// Reads the item of `entry`, of which only the attributes that the index projects are needed.
pub(crate) async fn read_projected<S: Store>(store: &S, entry: &Entry) -> Result<Snapshot, S::Error> {
    if entry.summary.is_some() {
        let range = RangeRequest::from(entry.item.clone()).within_prefix();
        let request = RangeRequest { without_values: true, limit: 1, consistency: Consistency::strict(0), ..range };
        let found = read_page(store, request).await?.items;
        if found.iter().any(|(sort, item)| sort == entry.item.sort() && item.revision() == Some(entry.basis)) {
            return Ok(Snapshot::new(entry.summary.clone(), entry.basis));
        }
    }
    Snapshot::read(store, &entry.item).await
}

/// Stores the summaries of the item at `address` in the background, if it is large enough.
pub(crate) fn summarize<S: Store>(table: &LeasedTable<S>, address: &Address, revision: Revision, envelope: &Envelope) {
    for index in &table.definition().indexes {
        if let Some(summary) = summary_of(table, index, envelope) {
            store_later(table, index, address, revision, envelope, Some(&summary));
        }
    }
}

/// Adds, replaces or drops the summary of `entry` in the background, unless it fits the item that was read.
pub(crate) fn refresh_summary<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    entry: &Entry,
    revision: Revision,
    envelope: &Envelope,
) {
    let is_current = entry.summary.is_some() && entry.basis == revision;
    if is_current || envelope.pending.is_some() || !envelope.content.entries.contains(&entry.name) {
        return;
    }
    let summary = summary_of(table, index, envelope);
    if summary.is_some() || entry.summary.is_some() {
        store_later(table, index, &entry.item, revision, envelope, summary.as_deref());
    }
}

fn summary_of<S: Store>(table: &LeasedTable<S>, index: &IndexDefinition, envelope: &Envelope) -> Option<Bytes> {
    // Pending work is about to change the revision.
    if index.projection == IndexProjection::All || envelope.pending.is_some() {
        return None;
    }
    let schema = &table.definition().key_schema;
    let image = envelope.content.image.as_ref()?;
    let entries = vec![envelope.content.entry_in(index)?];
    let bytes_min = ITEM_BYTES_MIN.max(SIZE_RATIO_MIN * index.shown_size(schema, image));
    if image.size() < bytes_min {
        return None;
    }
    let shown: Item = index.shown(schema, image).map(|(name, value)| (name.clone(), value.clone())).collect();
    let content = Content { image: Some(shown.into()), entries };
    Some(Envelope { definition_version: envelope.definition_version, content, ..Envelope::default() }.encode())
}

fn store_later<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    item: &Address,
    revision: Revision,
    envelope: &Envelope,
    summary: Option<&[u8]>,
) {
    let Some(entry) = envelope.content.entry_address(index, item) else { return };
    let Some(slot) = table.database.removals.summaries.reserve(entry.clone(), SUMMARY_TASKS_MAX) else { return };
    let value = Entry::encode_with(revision, item, summary);
    let store = table.for_node().store;
    table.node_store.spawn(async move {
        // After a failure, the next reader tries again.
        replace_entry(&store, entry, value).await.unwrap_or_default();
        drop(slot);
    });
}

/// Replaces the value of an entry, unless it has been deleted or retired.
async fn replace_entry<S: Store>(store: &S, entry: Address, value: Bytes) -> Result<(), Error> {
    let reply = store::get(store, entry.clone()).await?;
    if reply.versions.iter().any(|version| version.lifetime.expires_at.time().is_none()) {
        store::write(store, &entry, Condition::Revision(catalog::revision_of(&reply)?), Change::put(value)).await?;
    }
    Ok(())
}
