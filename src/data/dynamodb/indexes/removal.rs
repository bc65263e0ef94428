//! The deletion of dead entries.
//!
//! An entry is *dead* if no envelope can name it any more. A writer knows that of the entries that it has replaced.
//! Others must read the item after the entry, and find both of these:
//!
//! 1. Neither the content nor the intent names the entry.
//! 2. The item has an envelope whose revision is above the entry's basis, so the writer's compare-and-set cannot
//!    succeed. A lower revision proves nothing, because the basis may be a guess of a write that has yet to be applied.
//!    Nor does the revision of an absent item, because it also changes with the purge horizon.
//!
//! If only the second fails, a *fence* makes the compare-and-set fail: a write that changes nothing but the revision.
//!
//! The read excludes a guessed proposal that it does not show: I24 (reads settle writes). The write behind it can still
//! be evaluated again, and gets the same revision if the item is ahead of the coordinator's clock.
//!
//! If the item is still in the index, a dead entry is *retired*: it is written again with a TTL that outlasts a page.
//! A page that has passed the place of the new entry too early then still finds the item by the old one.

use std::time::Duration;

use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::types::{Address, Expiry, Hlc, backoff};
use quorate_protocol::wire::GetReply;

use super::repair::repair;
use super::{Entry, IndexDefinition};
use crate::envelope::{Content, Intent, Pending};
use crate::items::StoredItem;
use crate::session::TaskSet;
use crate::tables::LeasedTable;
use crate::{Error, InjectedBug, REQUEST_TIMEOUT, Store, store};

/// The age from which an entry's writer is fenced. Its request has ended by then. A wrong clock only causes a conflict.
const FENCE_AGE: Duration = REQUEST_TIMEOUT;
/// The time for which a retired entry stays. It exceeds the time of a page by 5 seconds, by which clocks may differ.
const RETIRED_TTL: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs(5));
/// Maximum number of fences for one entry. One fails if another entry of the same absent item is fenced first.
const FENCES_MAX: usize = 4;
/// Maximum number of background deletes of a node. A delete takes less time than the write that causes it, so this is
/// reached only while deletes fail, or if more entries than this are written at a time.
const DELETE_TASKS_MAX: usize = 8_192;
/// The number of background deletes from which readers start no more, so that they leave room for writers.
const READER_DELETE_TASKS_MAX: usize = 1_024;
/// Maximum number of background fences of a node. Each holds an envelope of up to 2 MiB.
const FENCE_TASKS_MAX: usize = 32;
/// The number of tries of a background delete, which outlast a short overload.
const DELETE_TRIES: u32 = 4;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The entries that a node is removing, repairing or summarizing in the background.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    deletes: TaskSet<Address>,
    fences: TaskSet<Address>,
    pub(super) repairs: TaskSet<Address>,
    pub(super) summaries: TaskSet<Address>,
}

/// The state of an entry, by an item that was read after it.
enum EntryState {
    /// The content names the entry.
    Named,
    /// An intent names the entry, its writer may still be at work, or it is retired and will expire.
    Undecided,
    /// The entry is dead once a fence has succeeded.
    NeedsFence,
    Dead,
}

/// Returns whether `item` can never again have the revision on which the writer of `entry` depends.
fn has_passed_basis<S: Store>(table: &LeasedTable<S>, entry: &Entry, item: &StoredItem) -> bool {
    if item.envelope.is_empty() {
        if table.has_bug(InjectedBug::AbsentNotFenced) {
            return item.revision != entry.basis;
        }
        return false;
    }
    if table.has_bug(InjectedBug::GuessedBasisNotFenced) {
        return item.revision != entry.basis;
    }
    item.revision > entry.basis
}

fn state_of<S: Store>(table: &LeasedTable<S>, entry: &Entry, item: &StoredItem) -> EntryState {
    match &item.envelope.pending {
        _ if entry.is_retired => EntryState::Undecided,
        _ if item.envelope.content.entries.contains(&entry.name) => EntryState::Named,
        Some(Pending::Intent(Intent { change: Some(change), .. }))
            if change.entries.contains(&entry.name) && !table.has_bug(InjectedBug::IntentNonceNotNamed) =>
        {
            EntryState::Undecided
        }
        _ if has_passed_basis(table, entry, item) || table.has_bug(InjectedBug::NoFence) => EntryState::Dead,
        _ if Hlc::at(table.store.now()).ahead_of(entry.written_at) >= FENCE_AGE => EntryState::NeedsFence,
        _ => EntryState::Undecided,
    }
}

/// Returns the write that removes a dead entry of the item at `address`, which has had `content` since the entry died.
fn removal<S: Store>(table: &LeasedTable<S>, index: &IndexDefinition, address: &Address, content: &Content) -> Change {
    if content.entry_in(index).is_none() || table.has_bug(InjectedBug::NoRetiredEntry) {
        return Change::Delete;
    }
    let expires_at = Expiry::relative(RETIRED_TTL).expect("the TTL is valid");
    Change::Put { value: Entry::encode(Revision::default(), address), expires_at, preserved_time: None }
}

/// Removes, in the background, the entries that `dropped` names and `kept` does not. No envelope can name them again.
pub(crate) fn delete_entries<S: Store>(table: &LeasedTable<S>, address: &Address, dropped: &Content, kept: &Content) {
    for index in &table.definition().indexes {
        let kept_name = kept.image.as_ref().and_then(|image| dropped.entry_for(index, image));
        let is_kept = kept_name.is_some() && kept_name == kept.entry_in(index);
        if !is_kept && let Some(entry) = dropped.entry_address(index, address) {
            remove_later(table, entry, removal(table, index, address, kept));
        }
    }
}

/// Removes a dead entry in the background. If that fails, a reader or the sweeper removes it later.
pub(super) fn remove_later<S: Store>(table: &LeasedTable<S>, entry: Address, change: Change) {
    spawn_removal(table, entry, change, DELETE_TASKS_MAX);
}

fn spawn_removal<S: Store>(table: &LeasedTable<S>, entry: Address, change: Change, limit: usize) {
    let Some(slot) = table.database.removals.deletes.reserve(entry, limit) else { return };
    let store = table.for_node().store;
    table.node_store.spawn(async move {
        for failures in 0..DELETE_TRIES {
            if store::write(&store, &slot.key, Condition::None, change.clone()).await.is_ok() {
                break;
            }
            store.sleep(backoff(RETRY_DELAY_MIN, failures, RETRY_DELAY_MAX)).await;
        }
        drop(slot);
    });
}

/// Removes an entry in the background if `item`, which was read after it, does not need it.
pub(crate) fn remove_if_dead<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    entry: &Entry,
    item: &StoredItem,
) {
    match state_of(table, entry, item) {
        EntryState::Named | EntryState::Undecided => {}
        EntryState::Dead => {
            let change = removal(table, index, &entry.item, &item.envelope.content);
            spawn_removal(table, entry.detached().address, change, READER_DELETE_TASKS_MAX);
        }
        EntryState::NeedsFence => {
            let entry = entry.detached();
            let Some(slot) = table.database.removals.fences.reserve(entry.address.clone(), FENCE_TASKS_MAX) else {
                return;
            };
            let node = table.for_node();
            let index = index.clone();
            table.node_store.spawn(async move {
                // After a failure, the next reader tries again.
                fence_and_delete(&node, &index, &entry).await.map_or_default(drop);
                drop(slot);
            });
        }
    }
}

/// The result of [`check_entry`].
pub(crate) enum EntryCheck {
    /// The item names the entry. The index shows this many bytes of it.
    Live { bytes: usize },
    /// The entry's writer may still name it, its item cannot be decoded, or it is retired or was just repaired.
    Undecided,
    /// The entry was dead, and is deleted or retired.
    Deleted,
}

/// Reads the item of an entry that a walk over `index` has found, and deletes the entry if it is dead.
///
/// A corrupt entry is reported and repaired.
pub(crate) async fn check_entry<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    address: &Address,
    entry: &GetReply,
) -> Result<EntryCheck, Error> {
    match Entry::decode(table.definition(), index, address.clone(), entry) {
        Ok(entry) if entry.is_retired => Ok(EntryCheck::Undecided),
        Ok(entry) => fence_and_delete(table, index, &entry).await,
        Err(error) => {
            table.store.report_undecodable(address, &error);
            Box::pin(repair(table, index, address)).await
        }
    }
}

/// Reads the item of an entry, fences the entry's writer if that is due, and deletes the entry if it is then dead.
async fn fence_and_delete<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    entry: &Entry,
) -> Result<EntryCheck, Error> {
    let store = &table.store;
    for _ in 0..FENCES_MAX {
        let stored = store::read(store, &entry.item).await?;
        let item = match table.decode(&entry.item, &stored) {
            Ok(item) => item,
            Err(error) => {
                store.report_undecodable(&entry.item, &error);
                break;
            }
        };
        let is_dead = match state_of(table, entry, &item) {
            EntryState::Named => {
                let schema = &table.definition().key_schema;
                let bytes = item.envelope.content.image.map_or(0, |image| index.shown_size(schema, &image));
                return Ok(EntryCheck::Live { bytes });
            }
            EntryState::Undecided => break,
            EntryState::NeedsFence => false,
            EntryState::Dead => true,
        };
        let change = removal(table, index, &entry.item, &item.envelope.content);
        let fence = stored.value.map_or(Change::Delete, Change::put);
        if !is_dead {
            let is_fenced = store::write(store, &entry.item, Condition::Revision(stored.revision), fence).await?;
            // A fence below a guessed basis can produce exactly the tombstone that the writer has guessed.
            if !is_fenced || stored.revision < entry.basis {
                continue;
            }
        }
        store::write(store, &entry.address, Condition::None, change).await?;
        return Ok(EntryCheck::Deleted);
    }
    Ok(EntryCheck::Undecided)
}
