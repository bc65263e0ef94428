//! Secondary indexes. SKELETON: the owner `indexes` fills this folder.
#![allow(dead_code, unused_variables, clippy::unused_async)]

mod definition;

use std::sync::Arc;

pub use definition::{IndexDefinition, IndexKind, IndexProjection, IndexStatus};
use quorate_protocol::types::Address;
use quorate_protocol::wire::GetReply;

use crate::envelope::Content;
use crate::items::StoredItem;
use crate::tables::{LeasedTable, TableDefinition};
use crate::value::Item;
use crate::{Error, Store};

/// Refuses an item in which an index key has the wrong type, is empty or is too long. Values that are the same in `old`
/// are not checked, because they may be older than the index.
pub(crate) fn check_item(table: &TableDefinition, old: Option<&Item>, new: &Item) -> Result<(), Error> {
    Ok(())
}

/// Returns whether `content` names an entry in every index that should list its image.
pub(crate) fn is_complete(table: &TableDefinition, content: &Content) -> bool {
    table.indexes.is_empty()
}

/// Returns the content that has `image`. Keeps the entries of `basis` whose key is unchanged, and writes the others.
pub(crate) async fn add_entries<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    basis: &StoredItem,
    image: Option<Arc<Item>>,
) -> Result<Content, Error> {
    Ok(Content { image, entries: Vec::new() })
}

/// Deletes, in the background, the entries that `dropped` names and `kept` does not. No envelope can name them again.
pub(crate) fn delete_entries<S: Store>(table: &LeasedTable<S>, address: &Address, dropped: &Content, kept: &Content) {}

/// Reads the entries that a settled item names, and writes those that are missing. Returns their number.
pub(crate) async fn restore_entries<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    item: &StoredItem,
) -> Result<u64, Error> {
    todo!()
}

/// The result of [`check_entry`].
pub(crate) enum EntryCheck {
    /// The item names the entry. The index shows this many bytes of it.
    Live { bytes: usize },
    /// The entry's writer may still name it.
    Undecided,
    /// The entry was dead, and is deleted.
    Deleted,
}

/// Reads the item of an entry that a walk over `index` has found, and deletes the entry if it is dead.
pub(crate) async fn check_entry<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    address: &Address,
    entry: &GetReply,
) -> Result<EntryCheck, Error> {
    todo!()
}
