//! The repair of entries that cannot be decoded.
//!
//! Such an entry can neither be skipped nor deleted, because its item would then be missing from the index without any
//! error. Its address has the digest of the item's key, so a listing of the table's keys finds the item.

use bytes::Bytes;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::Address;
use quorate_protocol::wire::ScanRequest;

use super::{Entry, EntryCheck, IndexDefinition};
use crate::tables::{LeasedTable, catalog};
use crate::{Error, Store, store};

/// Maximum number of background repairs of a node. Each lists the keys of a whole table.
const REPAIR_TASKS_MAX: usize = 2;
/// The number of keys in one reply to a scan.
const PAGE_KEYS: u16 = 512;

/// Repairs a corrupt entry in the background.
pub(crate) fn repair_later<S: Store>(table: &LeasedTable<S>, index: &IndexDefinition, entry: &Address) {
    let Some(slot) = table.database.removals.repairs.reserve(entry.clone(), REPAIR_TASKS_MAX) else { return };
    let node = table.for_node();
    let index = index.clone();
    let entry = entry.clone();
    table.node_store.spawn(async move {
        // After a failure, the next reader tries again.
        repair(&node, &index, &entry).await.map_or_default(drop);
        drop(slot);
    });
}

/// Points a corrupt entry to its item again, or deletes it if there is no such item.
///
/// The entry may be dead. The usual rules then remove it, because no writer with an earlier basis can succeed.
pub(super) async fn repair<S: Store>(
    table: &LeasedTable<S>,
    index: &IndexDefinition,
    entry: &Address,
) -> Result<EntryCheck, Error> {
    let store = &table.store;
    let reply = store::get(store, entry.clone()).await?;
    // Another node may have repaired or deleted the entry.
    if reply.versions.is_empty() || Entry::decode(table.definition(), index, entry.clone(), &reply).is_ok() {
        return Ok(EntryCheck::Undecided);
    }
    let unchanged = Condition::Revision(catalog::revision_of(&reply)?);
    let Some(item) = find_item(table, entry).await? else {
        let is_deleted = store::write(store, entry, unchanged, Change::Delete).await?;
        return Ok(if is_deleted { EntryCheck::Deleted } else { EntryCheck::Undecided });
    };
    let basis = store::read(store, &item).await?.revision;
    if store::write(store, entry, unchanged, Change::put(Entry::encode(basis, &item))).await? {
        table.database.stats.index_entries_repaired.add(1);
    }
    Ok(EntryCheck::Undecided)
}

/// Returns the address of the item whose digest is in the address `entry`.
async fn find_item<S: Store>(table: &LeasedTable<S>, entry: &Address) -> Result<Option<Address>, Error> {
    for partition in catalog::partitions(&table.store)? {
        let storage = table.definition().storage().as_bytes().clone();
        let mut request =
            ScanRequest { partition, limit: PAGE_KEYS, table: storage, after: Bytes::new(), use_quorum: true };
        loop {
            let mut page = table.store.scan(request.clone()).await.map_err(|error| Error::from_store::<S>(&error))?;
            let found = page.items.iter().find_map(|item| {
                ItemKey::parse(&item.key).map(|(_, item)| item).filter(|item| Entry::is_for(entry, item))
            });
            match page.items.pop() {
                _ if found.is_some() => return Ok(found),
                Some(last) if page.more => request.after = last.key,
                _ => break,
            }
        }
    }
    Ok(None)
}
