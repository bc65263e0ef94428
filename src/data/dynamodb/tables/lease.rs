//! The leases under which a node uses the definition of a table without reading the catalog.
//!
//! A lease lasts for [`LEASE`] on the monotonic clock, from the start of the read that returned the definition. A
//! request may use a lease that had not ended when the request asked for it, so a slow read still serves its own
//! request.
//!
//! Only active tables are cached. A request for another name reads the catalog with the caller's store, so that such
//! reads count toward its quota. A cached table is refreshed by one read at a time with the node's store, because
//! several callers wait for that read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quorate_protocol::types::Instant;
use quorate_protocol::wire::WritePurpose;

use super::{TableDefinition, TableName, TableStatus, catalog};
use crate::indexes::IndexDefinition;
use crate::{Database, Error, ErrorKind, InjectedBug, Session, Store};

/// The time for which a node may use a definition.
pub(crate) const LEASE: Duration = Duration::from_millis(250);
/// The time after a change by which all older leases have ended, even on a node whose clock runs a sixth slower.
pub(crate) const LEASE_WAIT: Duration = Duration::from_millis(300);
/// The age from which the use of a lease starts a refresh in the background.
const REFRESH_AGE: Duration = Duration::from_millis(150);
/// The time limit of a refresh. A request may wait for two, which together stay within its own limit.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of cached definitions. Indexes reduce it by the memory that they take.
pub(crate) const CACHE_MAX: usize = 4_096;
/// The approximate maximum memory of a definition without its indexes, which can take 100 KiB more.
const DEFINITION_BYTES: usize = 16 << 10;
const CACHE_BYTES_MAX: usize = CACHE_MAX * DEFINITION_BYTES;

/// The definition of an active table, with the time until which it may be used.
#[derive(Debug, Clone)]
struct Lease {
    definition: Arc<TableDefinition>,
    /// The start of the read that returned the definition.
    start: Instant,
    /// The end of an earlier read that returned the same version, or else of this one.
    known_since: Instant,
}

impl Lease {
    fn has_ended(&self, now: Instant) -> bool {
        now.since(self.start) >= LEASE
    }

    fn memory_bytes(&self) -> usize {
        DEFINITION_BYTES + self.definition.indexes.iter().map(IndexDefinition::memory_bytes).sum::<usize>()
    }
}

/// The lock that a refresh holds, with the end time and the error of the last refresh, if it failed.
type RefreshLock = tokio::sync::Mutex<Option<(Instant, Error)>>;

#[derive(Debug, Clone)]
struct CachedTable {
    lease: Lease,
    refresh: Arc<RefreshLock>,
}

#[derive(Debug, Default)]
struct CachedTables {
    tables: BTreeMap<TableName, CachedTable>,
    /// The memory of all their leases.
    bytes: usize,
}

/// The latest lease of each table that a node has used.
#[derive(Debug, Default)]
pub(crate) struct LeaseCache(Mutex<CachedTables>);

impl LeaseCache {
    fn get(&self, name: &TableName) -> Option<CachedTable> {
        self.0.lock().tables.get(name).cloned()
    }

    /// Records the result of a read from `start` to `end`, and returns its lease if the table is active.
    fn record(&self, name: &TableName, start: Instant, end: Instant, table: Option<TableDefinition>) -> Option<Lease> {
        let CachedTables { tables, bytes } = &mut *self.0.lock();
        let lease = table.filter(|table| table.status == TableStatus::Active).map(|table| {
            let cached = tables.get(name).map(|cached| &cached.lease);
            let same =
                cached.filter(|lease| lease.definition.id == table.id && lease.definition.version == table.version);
            Lease { definition: Arc::new(table), start, known_since: same.map_or(end, |same| same.known_since) }
        });
        if lease.is_some() && tables.get(name).is_some_and(|cached| cached.lease.start > start) {
            return lease;
        }
        let old = tables.remove(name).inspect(|old| *bytes -= old.lease.memory_bytes());
        let lease = lease?;
        let added = lease.memory_bytes();
        if *bytes + added > CACHE_BYTES_MAX {
            let ended = tables.extract_if(.., |_, cached| cached.lease.has_ended(start));
            *bytes -= ended.map(|(_, cached)| cached.lease.memory_bytes()).sum::<usize>();
        }
        if *bytes + added <= CACHE_BYTES_MAX {
            *bytes += added;
            let refresh = old.map_or_default(|old| old.refresh);
            tables.insert(name.without_arn(), CachedTable { lease: lease.clone(), refresh });
        }
        Some(lease)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.lock().tables.len()
    }
}

/// Reads a definition from the catalog into the cache.
async fn read<S: Store>(database: &Database, store: &S, name: &TableName) -> Result<Option<Lease>, Error> {
    let start = store.instant();
    let entry = catalog::read(store, name).await?;
    Ok(database.leases.record(name, start, store.instant(), entry.table))
}

/// Refreshes a cached definition. `failure` is the content of its [`RefreshLock`].
async fn refresh<S: Store>(
    database: &Database,
    node_store: &S,
    name: &TableName,
    failure: &mut Option<(Instant, Error)>,
) -> Result<Option<Lease>, Error> {
    let result = read(database, &node_store.with_timeout(REFRESH_TIMEOUT), name).await;
    *failure = result.as_ref().err().map(|error| (node_store.instant(), error.clone()));
    result
}

/// Returns a lease on an active table that had not ended when this call began.
///
/// Reads the catalog if the cached definition is older than `version`, which an envelope names. The result can still be
/// older if the table was replaced.
async fn acquire<S: Store>(
    database: &Arc<Database>,
    store: &S,
    node_store: &S,
    name: &TableName,
    version: u64,
) -> Result<Lease, Error> {
    let asked = store.instant();
    let is_usable = |lease: &Lease| {
        let is_valid = !lease.has_ended(asked) || database.has_bug(InjectedBug::KeepLease);
        is_valid && (lease.definition.version >= version || lease.start > asked)
    };
    let lease = match database.leases.get(name) {
        Some(cached) if is_usable(&cached.lease) => {
            if asked.since(cached.lease.start) >= REFRESH_AGE {
                refresh_ahead(database, node_store, &cached);
            }
            Some(cached.lease)
        }
        Some(cached) => {
            let mut failure = cached.refresh.lock().await;
            if let Some((_, error)) = failure.as_ref().filter(|(ended, _)| *ended > asked) {
                return Err(error.clone());
            }
            match database.leases.get(name) {
                Some(current) if is_usable(&current.lease) => Some(current.lease),
                Some(_) => refresh(database, node_store, name, &mut failure).await?,
                None => {
                    drop(failure);
                    read(database, store, name).await?
                }
            }
        }
        None => read(database, store, name).await?,
    };
    lease.ok_or_else(not_found)
}

fn not_found() -> Error {
    Error::new(ErrorKind::ResourceNotFound, "Requested resource not found")
}

fn refresh_ahead<S: Store>(database: &Arc<Database>, node_store: &S, cached: &CachedTable) {
    let Ok(mut failure) = cached.refresh.clone().try_lock_owned() else { return };
    let database = database.clone();
    let store = node_store.clone();
    let table = cached.lease.definition.clone();
    node_store.spawn(async move {
        // The requests that wait for this refresh find its error in the lock.
        refresh(&database, &store, &table.name, &mut failure).await.unwrap_or_default();
    });
}

/// A lease on one table, with the stores through which its holder reaches the items.
#[derive(Clone)]
pub(crate) struct LeasedTable<S> {
    pub(crate) database: Arc<Database>,
    /// The store whose requests count toward the holder's quotas.
    pub(crate) store: S,
    /// The store for work that requesters share. It has no deadline, and counts toward no requester's quotas.
    pub(crate) node_store: S,
    lease: Lease,
    /// The highest version for which the catalog need not be read. It exceeds that of the definition only if an
    /// envelope names a version that the catalog has never had, which must not make its item unusable.
    checked_version: u64,
}

impl<S: Store> LeasedTable<S> {
    /// Leases an active table. A later call can return a table with another ID, if the name was deleted and reused.
    pub(crate) async fn open(
        database: &Arc<Database>,
        store: &S,
        node_store: &S,
        name: &TableName,
    ) -> Result<Self, Error> {
        let lease = acquire(database, store, node_store, name, 0).await?;
        let checked_version = lease.definition.version;
        Ok(Self {
            database: database.clone(),
            store: store.clone(),
            node_store: node_store.clone(),
            lease,
            checked_version,
        })
    }

    pub(crate) const fn definition(&self) -> &Arc<TableDefinition> {
        &self.lease.definition
    }

    /// Returns whether a change of the table may have been answered by `now` without the definition showing it.
    pub(crate) fn has_ended(&self, now: Instant) -> bool {
        self.lease.has_ended(now)
    }

    /// Returns a time by which all leases on older definitions have ended.
    pub(crate) fn older_leases_end(&self) -> Instant {
        self.lease.known_since.after(LEASE_WAIT)
    }

    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.database.has_bug(bug)
    }

    /// Returns the same lease for work that has neither the deadline nor the quotas of a request.
    pub(crate) fn for_node(&self) -> Self {
        Self { store: self.node_store.with_timeout(REFRESH_TIMEOUT), ..self.clone() }
    }

    /// Returns the same lease for the steps of a deletion, which may use a part of the disk reserve.
    pub(crate) fn freeing_space(&self) -> Self {
        let [store, node_store] =
            [&self.store, &self.node_store].map(|store| store.with_purpose(WritePurpose::FreeSpace));
        Self { store, node_store, ..self.clone() }
    }

    /// Replaces the lease if it has ended, or if it is older than `version`, which an envelope names.
    ///
    /// Fails with `ResourceNotFound` if the table was deleted, even if another one has taken its name.
    pub(crate) async fn renew(&mut self, version: u64) -> Result<(), Error> {
        let is_checked = version <= self.checked_version;
        if is_checked && !self.has_ended(self.store.instant()) {
            return Ok(());
        }
        self.replace_lease(if is_checked { self.lease.definition.version } else { version }).await?;
        self.checked_version = self.checked_version.max(version);
        Ok(())
    }

    /// Replaces the lease with one that shows every change that was complete when this call began.
    pub(crate) async fn reread(&mut self) -> Result<(), Error> {
        // No definition has this version, so only a read that starts from now on will do.
        self.replace_lease(u64::MAX).await
    }

    async fn replace_lease(&mut self, version: u64) -> Result<(), Error> {
        let Self { database, store, node_store, lease, .. } = self;
        let new = Box::pin(acquire(database, store, node_store, &lease.definition.name, version)).await?;
        if new.definition.id != lease.definition.id {
            return Err(not_found());
        }
        self.checked_version = self.checked_version.max(new.definition.version);
        self.lease = new;
        Ok(())
    }
}

impl<S: Store> Session<'_, S> {
    /// Returns a lease on an active table that had not ended when this call began.
    pub(crate) async fn table(&self, name: &TableName) -> Result<LeasedTable<S>, Error> {
        LeasedTable::open(self.database, &self.store, self.node_store, name).await
    }

    /// Returns a [lease](Self::table) on each table of a batch, in order. The reads of the catalog overlap.
    pub(crate) async fn tables(&self, names: Vec<&TableName>) -> Result<Vec<LeasedTable<S>>, Error> {
        let tables: Vec<_> = names.into_iter().map(|name| self.table(name)).collect();
        stream::iter(tables).buffered(catalog::READS_MAX).try_collect().await
    }
}
