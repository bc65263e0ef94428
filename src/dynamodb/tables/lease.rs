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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::types::Instant;

use super::{TableDefinition, TableName, TableStatus, catalog};
use crate::{Database, Error, ErrorKind, InjectedBug, Session, Store};

/// The time for which a node may use a definition.
const LEASE: Duration = Duration::from_millis(250);
/// The time after a change by which all older leases have ended, even on a node whose clock runs a sixth slower.
pub(super) const LEASE_WAIT: Duration = Duration::from_millis(300);
/// The age from which the use of a lease starts a refresh in the background.
const REFRESH_AGE: Duration = Duration::from_millis(150);
/// The time limit of a refresh. A request may wait for two, which together stay within its own limit.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of cached definitions, each of which takes at most about 16 KiB.
pub(crate) const CACHE_MAX: usize = 4_096;

/// The definition of an active table, with the time until which it may be used.
#[derive(Debug, Clone)]
pub(crate) struct Lease {
    pub(crate) definition: Arc<TableDefinition>,
    /// The start of the read that returned the definition.
    start: Instant,
}

impl Lease {
    /// Returns whether a change of the table may have been answered by `now` without this definition showing it.
    pub(crate) fn has_ended(&self, now: Instant) -> bool {
        now.since(self.start) >= LEASE
    }
}

/// The lock that a refresh holds, with the end time and the error of the last refresh, if it failed.
type RefreshLock = tokio::sync::Mutex<Option<(Instant, Error)>>;

#[derive(Debug, Clone)]
struct CachedTable {
    lease: Lease,
    refresh: Arc<RefreshLock>,
}

/// The latest lease of each table that a node has used.
#[derive(Debug, Default)]
pub(crate) struct LeaseCache(Mutex<BTreeMap<TableName, CachedTable>>);

impl LeaseCache {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<TableName, CachedTable>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, name: &TableName) -> Option<CachedTable> {
        self.lock().get(name).cloned()
    }

    /// Records the result of a read that began at `start`, and returns its lease if the table is active.
    fn record(&self, name: &TableName, start: Instant, table: Option<TableDefinition>) -> Option<Lease> {
        let mut tables = self.lock();
        let Some(table) = table.filter(|table| table.status == TableStatus::Active) else {
            tables.remove(name);
            return None;
        };
        let lease = Lease { definition: Arc::new(table), start };
        if let Some(cached) = tables.get_mut(name) {
            if cached.lease.start <= start {
                cached.lease = lease.clone();
            }
            return Some(lease);
        }
        if tables.len() >= CACHE_MAX {
            tables.retain(|_, cached| !cached.lease.has_ended(start));
        }
        if tables.len() < CACHE_MAX {
            tables.insert(name.without_arn(), CachedTable { lease: lease.clone(), refresh: Arc::default() });
        }
        Some(lease)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.lock().len()
    }
}

/// Reads a definition from the catalog into the cache.
async fn read<S: Store>(database: &Database, store: &S, name: &TableName) -> Result<Option<Lease>, Error> {
    let start = store.instant();
    let entry = catalog::read(store, name).await?;
    Ok(database.leases.record(name, start, entry.table))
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

impl<S: Store> Session<'_, S> {
    /// Returns a lease on an active table that had not ended when this call began.
    ///
    /// A later call can return a table with another ID, if the name was deleted and created again.
    pub(crate) async fn lease(&self, name: &TableName) -> Result<Lease, Error> {
        self.lease_of_version(name, 0).await
    }

    /// Returns a [lease](Self::lease) on each table of a batch, in order. The reads of the catalog overlap.
    pub(crate) async fn leases(&self, names: Vec<&TableName>) -> Result<Vec<Lease>, Error> {
        let leases: Vec<_> = names.into_iter().map(|name| self.lease(name)).collect();
        stream::iter(leases).buffered(catalog::READS_MAX).try_collect().await
    }

    /// Like [`Self::lease`], but reads the catalog if the cached definition is older than `version`, which an envelope
    /// names. The result can still be older than `version` if the table was replaced.
    pub(crate) async fn lease_of_version(&self, name: &TableName, version: u64) -> Result<Lease, Error> {
        let asked = self.store.instant();
        let is_usable = |lease: &Lease| {
            let is_valid = !lease.has_ended(asked) || self.database.has_bug(InjectedBug::KeepLease);
            is_valid && (lease.definition.version >= version || lease.start > asked)
        };
        let lease = match self.database.leases.get(name) {
            Some(cached) if is_usable(&cached.lease) => {
                if asked.since(cached.lease.start) >= REFRESH_AGE {
                    self.refresh_ahead(&cached);
                }
                Some(cached.lease)
            }
            Some(cached) => {
                let mut failure = cached.refresh.lock().await;
                if let Some((_, error)) = failure.as_ref().filter(|(ended, _)| *ended > asked) {
                    return Err(error.clone());
                }
                match self.database.leases.get(name) {
                    Some(current) if is_usable(&current.lease) => Some(current.lease),
                    Some(_) => refresh(self.database, self.node_store, name, &mut failure).await?,
                    None => {
                        drop(failure);
                        read(self.database, &self.store, name).await?
                    }
                }
            }
            None => read(self.database, &self.store, name).await?,
        };
        lease.ok_or_else(|| Error::new(ErrorKind::ResourceNotFound, "Requested resource not found"))
    }

    fn refresh_ahead(&self, cached: &CachedTable) {
        let Ok(mut failure) = cached.refresh.clone().try_lock_owned() else { return };
        let database = self.database.clone();
        let store = self.node_store.clone();
        let table = cached.lease.definition.clone();
        self.node_store.spawn(async move {
            // The requests that wait for this refresh find its error in the lock.
            refresh(&database, &store, &table.name, &mut failure).await.unwrap_or_default();
        });
    }
}
