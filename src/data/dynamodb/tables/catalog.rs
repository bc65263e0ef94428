//! The catalog, which has one linearizable item for each name of a table.
//!
//! Every change is one compare-and-set. Nodes go on using the old definition until their leases end, so:
//!
//! - [`alter`] returns only after [`LEASE_WAIT`].
//! - [`create`] waits *before* its write if the name had another table. Any client may find the new table as soon as it
//!   is written, and must not reach the old one through another node.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::register::{Change, Condition, Revision};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, DYNAMODB_CATALOG_TABLE, PartitionId};
use quorate_protocol::wire::{GetReply, ScanRequest};
use serde::{Deserialize, Serialize};

use super::definition::{decode, encode};
use super::lease::LEASE_WAIT;
use super::{TableDefinition, TableId, TableName, TableStatus};
use crate::streams::OrphanedStream;
use crate::{Error, ErrorKind, InjectedBug, Requester, ResponseQuota, Session, Store, store};

/// Maximum number of tables. It is the highest quota that AWS grants, and bounds the work of `ListTables`. Each of
/// several concurrent creations can exceed it by one.
pub(crate) const NAMES_MAX: usize = 10_000;
/// The number of dropped IDs of one name from which only `DeleteTable` can add more. A client that creates and deletes
/// a table in a loop causes about 150, and as many for each index.
pub(crate) const DROPPED_IDS_MAX: usize = 1_000;
/// Maximum number of compare-and-sets for one change. Each one that fails means that another change was made.
const WRITES_MAX: usize = 32;
/// Maximum number of concurrent scans or gets of one listing.
pub(crate) const READS_MAX: usize = 16;
/// The number of names in one reply to a scan.
const PAGE_KEYS: u16 = 256;
/// Time after which a creation estimates the number of names, if half of the partitions have answered.
const COUNT_WAIT: Duration = Duration::from_secs(1);

/// The value of a catalog item. An absent item is an empty entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CatalogEntry {
    pub(crate) table: Option<TableDefinition>,
    /// The IDs of the deleted tables, indexes and streams of this name that may not be purged yet, oldest first.
    pub(crate) dropped: Vec<TableId>,
    /// The streams of the deleted tables of this name that can still be read, oldest first.
    pub(crate) orphaned_streams: Vec<OrphanedStream>,
}

impl CatalogEntry {
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the catalog item of `name`.
    pub(crate) fn from_reply(name: &TableName, reply: &GetReply) -> Result<Self, Error> {
        let entry: Self = reply.versions.last().map(|version| decode(&version.value)).transpose()?.unwrap_or_default();
        match &entry.table {
            Some(table)
                if table.name.as_given() != name.as_str()
                    || table.storage_ids().any(|id| entry.dropped.contains(id)) =>
            {
                Err(Error::new(ErrorKind::InternalServerError, format!("the catalog item of table {name} is corrupt")))
            }
            _ => Ok(entry),
        }
    }

    /// Deletes the table, and returns its definition.
    pub(super) fn drop_table(&mut self) -> Option<TableDefinition> {
        let table = self.table.clone();
        self.orphan_streams();
        self.dropped.extend(self.table.take().iter().flat_map(|table| table.storage_ids().rev().cloned()));
        table
    }
}

/// Returns the address of the catalog item of `name`.
pub(crate) fn catalog_address(name: &TableName) -> Address {
    let key = Bytes::copy_from_slice(name.as_str().as_bytes());
    Address::new(DYNAMODB_CATALOG_TABLE.into(), key, Bytes::new()).expect("a table name is a valid key")
}

/// Returns the error of an operation on a table that does not exist.
pub(crate) fn not_found(name: &TableName) -> Error {
    Error::new(ErrorKind::ResourceNotFound, format!("Requested resource not found: Table: {name} not found"))
}

/// Returns the revision in the reply for a linearizable item.
pub(crate) fn revision_of(reply: &GetReply) -> Result<Revision, Error> {
    let message = "a node returned a linearizable item without a revision; check the versions of the nodes";
    reply.revision().ok_or_else(|| Error::new(ErrorKind::InternalServerError, message))
}

/// Reads the entry of `name`.
pub(crate) async fn read<S: Store>(store: &S, name: &TableName) -> Result<CatalogEntry, Error> {
    CatalogEntry::from_reply(name, &store::get(store, catalog_address(name)).await?)
}

/// Reads the entry of `name` for a listing, in which an entry that cannot be decoded is reported and counts as empty.
pub(crate) async fn read_listed<S: Store>(store: &S, name: &TableName) -> Result<CatalogEntry, Error> {
    let entry = CatalogEntry::from_reply(name, &store::get(store, catalog_address(name)).await?);
    Ok(entry.inspect_err(|error| store.report_undecodable(&catalog_address(name), error)).unwrap_or_default())
}

/// Replaces the item that `basis` read, and returns whether it was still current.
async fn replace<S: Store>(store: &S, name: &TableName, basis: &GetReply, new: &CatalogEntry) -> Result<bool, Error> {
    let change = if *new == CatalogEntry::default() { Change::Delete } else { Change::put(new.encode()) };
    store::write(store, &catalog_address(name), Condition::Revision(revision_of(basis)?), change).await
}

fn too_many_changes(name: &TableName) -> Error {
    Error::new(ErrorKind::Throttling, format!("Table {name} is being changed by too many requests; retry"))
}

fn too_many_dropped(name: &TableName) -> Error {
    let message = format!("{DROPPED_IDS_MAX} deleted tables, indexes and streams of {name} are still being purged");
    Error::new(ErrorKind::LimitExceeded, message + "; retry later")
}

/// A function that changes an entry, or refuses to. It runs again if another writer came first.
pub(crate) type Edit<'a> = &'a mut (dyn FnMut(&mut CatalogEntry) -> Result<(), Error> + Send);

/// Changes the entry of `name` without waiting for leases.
pub(crate) async fn update<S: Store>(store: &S, name: &TableName, edit: Edit<'_>) -> Result<(), Error> {
    for _ in 0..WRITES_MAX {
        let basis = store::get(store, catalog_address(name)).await?;
        let old = CatalogEntry::from_reply(name, &basis)?;
        let mut new = old.clone();
        edit(&mut new)?;
        if new == old {
            return Ok(());
        }
        if let Some(table) = new.table.as_mut().filter(|table| old.table.as_ref() != Some(&**table)) {
            table.version = table.version.saturating_add(1);
        }
        if replace(store, name, &basis, &new).await? {
            return Ok(());
        }
    }
    Err(too_many_changes(name))
}

/// Changes the entry of `name`, and waits until no node uses an older definition than the one that `edit` left.
///
/// It also waits if `edit` changes nothing or refuses. The request may be a retry that finds its own change, whose
/// outcome was unknown, and the client then takes that change as done.
pub(crate) async fn alter<S: Store>(session: &Session<'_, S>, name: &TableName, edit: Edit<'_>) -> Result<(), Error> {
    let mut may_have_leases = false;
    let result = update(&session.store, name, &mut |entry: &mut CatalogEntry| {
        may_have_leases = *entry != CatalogEntry::default();
        edit(entry)
    })
    .await;
    if may_have_leases && !session.database.has_bug(InjectedBug::SkipLeaseWait) {
        session.store.sleep(LEASE_WAIT).await;
    }
    result
}

/// Changes the definition of an active table like [`alter`], and returns the result.
///
/// Drops the IDs of the indexes and streams that `edit` removes.
pub(crate) async fn alter_table<S: Store>(
    session: &Session<'_, S>,
    name: &TableName,
    edit: &mut (dyn FnMut(&mut TableDefinition) -> Result<(), Error> + Send),
) -> Result<TableDefinition, Error> {
    let mut altered = None;
    alter(session, name, &mut |entry: &mut CatalogEntry| {
        let table = entry.table.as_mut().ok_or_else(|| not_found(name))?;
        if table.status == TableStatus::Restoring {
            let message = format!("Attempt to change a resource which is still in use: Table is being created: {name}");
            return Err(Error::new(ErrorKind::ResourceInUse, message));
        }
        let mut removed: Vec<_> = table.storage_ids().cloned().collect();
        edit(table)?;
        removed.retain(|old| table.storage_ids().all(|id| id != old));
        if !removed.is_empty() && entry.dropped.len() >= DROPPED_IDS_MAX {
            return Err(too_many_dropped(name));
        }
        entry.dropped.append(&mut removed);
        altered = Some(table.clone());
        Ok(())
    })
    .await?;
    Ok(altered.expect("a successful change has run its function"))
}

/// Returns the names in the partitions that answer in time, and those partitions' share of [`NAMES_MAX`].
///
/// Fails unless at least half answer, because an overload would otherwise lift the limit.
async fn sample_names<S: Store>(store: &S) -> Result<(BTreeSet<TableName>, usize), Error> {
    let total = partitions(store)?.len();
    let partitions = used_partitions(store).await?;
    let mut answered = total - partitions.len();
    let listings = stream::iter(partitions).map(|partition| list_partition(store, partition, Copies::Majority));
    let mut listings = listings.buffer_unordered(READS_MAX);
    let mut deadline = pin!(store.sleep_until(store.instant().after(COUNT_WAIT)));
    let mut names = BTreeSet::new();
    let mut failed = 0;
    loop {
        let listing = if 2 * answered < total {
            listings.next().await
        } else {
            match select(listings.next(), deadline.as_mut()).await {
                Either::Left((listing, _)) => listing,
                Either::Right(_) => None,
            }
        };
        match listing {
            Some(Ok(listed)) => {
                answered += 1;
                names.extend(listed.into_keys());
            }
            Some(Err(error)) if failed == total / 2 => return Err(error),
            Some(Err(_)) => failed += 1,
            None => return Ok((names, NAMES_MAX * answered / total)),
        }
    }
}

/// Fails if there are [`NAMES_MAX`] tables other than `new`. The names of deleted tables do not count, but those beyond
/// the limit lose their streams, so that they end with their purges.
///
/// A `tenant`, which sees only some tables, gets a fair share: it cannot have more names than remain free. It therefore
/// never takes the last name, or the stream of another tenant.
async fn make_room<S: Store>(store: &S, new: &TableName, tenant: Option<&dyn Requester>) -> Result<(), Error> {
    let (mut names, limit) = sample_names(store).await?;
    names.remove(new);
    if let Some(tenant) = tenant
        && names.iter().filter(|name| tenant.may_read(name)).count() >= limit.saturating_sub(names.len())
    {
        let message = format!("The principal has its share of the cluster's {NAMES_MAX} tables; delete some of them");
        return Err(Error::new(ErrorKind::LimitExceeded, message));
    }
    let mut excess = (names.len() + 1).saturating_sub(limit);
    let read = |name| async move { read_listed(store, &name).await.map(|entry| (name, entry)) };
    let mut entries = stream::iter(names).map(read).buffered(READS_MAX);
    while excess > 0 {
        let Some((name, entry)) = entries.try_next().await? else {
            return Err(Error::new(ErrorKind::LimitExceeded, format!("The cluster has {NAMES_MAX} tables")));
        };
        excess -= usize::from(entry.table.is_none());
        if entry.table.is_none() && !entry.orphaned_streams.is_empty() {
            let mut evict = |entry: &mut CatalogEntry| {
                let is_deleted = entry.table.is_none();
                entry.drop_streams(|_| is_deleted);
                Ok(())
            };
            update(store, &name, &mut evict).await?;
        }
    }
    Ok(())
}

/// Adds a table to the catalog if its name is free, and returns its definition.
pub(super) async fn create<S: Store>(
    store: &S,
    mut table: TableDefinition,
    tenant: Option<&dyn Requester>,
    has_bug: &(dyn Fn(InjectedBug) -> bool + Sync),
) -> Result<TableDefinition, Error> {
    let name = table.name.clone();
    for _ in 0..WRITES_MAX {
        let basis = store::get(store, catalog_address(&name)).await?;
        let mut entry = CatalogEntry::from_reply(&name, &basis)?;
        if entry.table.is_some() {
            return Err(Error::new(ErrorKind::ResourceInUse, format!("Table already exists: {name}")));
        }
        if entry.dropped.len() >= DROPPED_IDS_MAX {
            return Err(too_many_dropped(&name));
        }
        make_room(store, &name, tenant).await?;
        if !entry.dropped.is_empty() && !has_bug(InjectedBug::SkipLeaseWait) {
            store.sleep(LEASE_WAIT).await;
        }
        if has_bug(InjectedBug::ReuseTableId) {
            table.id = entry.dropped.pop().unwrap_or(table.id);
        }
        entry.table = Some(table.clone());
        if replace(store, &name, &basis, &entry).await? {
            return Ok(table);
        }
    }
    Err(too_many_changes(&name))
}

/// The copies of a partition that a listing reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Copies {
    /// A majority, so that the listing has every table.
    Majority,
    /// The copy of this node, which may lag.
    Local,
}

/// Returns all partitions of the cluster.
pub(crate) fn partitions<S: Store>(store: &S) -> Result<Vec<PartitionId>, Error> {
    let order = store.scan_order().map_err(|error| Error::from_store::<S>(&error))?;
    Ok((0..order.partitions).filter_map(|number| u16::try_from(number).ok()).map(PartitionId::new).collect())
}

/// Returns partitions that have no name.
pub(crate) async fn empty_partitions<S: Store>(store: &S, copies: Copies) -> BTreeSet<PartitionId> {
    let request = ScanRequest::for_empty_partitions(DYNAMODB_CATALOG_TABLE.into());
    store.empty_partitions(ScanRequest { use_quorum: copies == Copies::Majority, ..request }).await
}

/// Returns the partitions that may have a name.
async fn used_partitions<S: Store>(store: &S) -> Result<Vec<PartitionId>, Error> {
    let empty = empty_partitions(store, Copies::Majority).await;
    Ok(partitions(store)?.into_iter().filter(|partition| !empty.contains(partition)).collect())
}

/// Returns the names that may have a table or dropped IDs. They take up to 4 MB, which is reserved from `quota`.
pub(crate) async fn list_names<S: Store>(
    store: &S,
    quota: Option<&dyn ResponseQuota>,
) -> Result<BTreeSet<TableName>, Error> {
    let partitions = used_partitions(store).await?;
    let listings = stream::iter(partitions).map(|partition| list_partition(store, partition, Copies::Majority));
    let mut listings = listings.buffer_unordered(READS_MAX);
    let mut names = BTreeSet::new();
    let mut bytes = 0;
    while let Some(listed) = listings.try_next().await? {
        // The B-tree nodes of the set are at least half full, so each name takes at most two slots.
        bytes += listed.keys().map(|name| 2 * size_of::<TableName>() + name.as_str().len()).sum::<usize>();
        quota.map_or(Ok(()), |quota| quota.reserve(bytes))?;
        names.extend(listed.into_keys());
    }
    Ok(names)
}

/// Returns the names in one partition that may have a table or dropped IDs, each with the hash of its record.
pub(crate) async fn list_partition<S: Store>(
    store: &S,
    partition: PartitionId,
    copies: Copies,
) -> Result<BTreeMap<TableName, Option<u64>>, Error> {
    let table = Bytes::from(DYNAMODB_CATALOG_TABLE);
    let use_quorum = copies == Copies::Majority;
    let mut request = ScanRequest { partition, limit: PAGE_KEYS, table, after: Bytes::new(), use_quorum };
    let mut names = BTreeMap::new();
    loop {
        let mut page = store.scan(request.clone()).await.map_err(|error| Error::from_store::<S>(&error))?;
        // A listed delete may never be chosen, but a delete is proposed only for an entry without a table.
        let live = page.items.iter().filter(|item| item.live);
        names.extend(live.filter_map(|item| Some((parse_name(&item.key)?, item.hash))));
        match page.items.pop() {
            Some(last) if page.more => request.after = last.key,
            _ => return Ok(names),
        }
    }
}

/// Returns the name whose catalog item has this storage key. Items with a sort key are the sweeper's.
fn parse_name(item_key: &[u8]) -> Option<TableName> {
    let (_, address) = ItemKey::parse(item_key)?;
    str::from_utf8(address.key()).ok().filter(|_| address.sort().is_empty())?.parse().ok()
}
