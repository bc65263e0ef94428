//! The state in which a request runs: the node's [`Database`], a [`Store`](crate::Store) and a [`Requester`].

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_protocol::access::{AccessLevel, Overhead};

use crate::indexes::Removals;
use crate::items::ItemWaits;
use crate::receipts::{ArchiveCache, Invocation};
use crate::streams::{Batchers, StreamLimits, StreamSizes};
use crate::tables::{LeaseCache, TableName};
use crate::transactions::Transactions;
use crate::{Error, ErrorKind, InjectedBug, Stats};

/// The authenticated sender of a request.
pub trait Requester: Send + Sync {
    /// Checks that the requester has at least `level` on a table, whether or not the table exists.
    fn authorize(&self, table: &TableName, level: AccessLevel) -> Result<(), Error>;

    /// Returns whether `ListTables` may show a table to the requester.
    fn may_read(&self, table: &TableName) -> bool;

    /// Returns whether the requester may read every table, whatever its name. By default, it may not.
    fn may_read_all(&self) -> bool {
        false
    }

    /// Returns the host and port to which the requester sent the request, for `DescribeEndpoints`.
    fn endpoint(&self) -> &str;

    /// Returns the name of the principal, which is the scope of its transaction tokens.
    fn principal(&self) -> String;

    /// Returns the storage quota of a table, if it has one. By default, no table does.
    fn storage_quota(&self, _table: &TableName) -> Option<Arc<dyn StorageQuota>> {
        None
    }

    /// Returns the limit on the memory of the response, if there is one. By default, there is none.
    fn response_quota(&self) -> Option<Arc<dyn ResponseQuota>> {
        None
    }

    /// Returns the identity by which the retries of a write are recognized, if the request has one.
    fn invocation(&self) -> Option<Invocation> {
        None
    }
}

/// A limit on the memory of one response. The JSON of an item can take forty times its size.
pub trait ResponseQuota: Send + Sync {
    /// Reserves memory for a response of `bytes` in total, including earlier reservations, or fails with `Throttling`.
    /// Fails with `Validation` if the response can never fit.
    ///
    /// It is called before items are encoded, and before a write that returns one is applied.
    fn reserve(&self, bytes: usize) -> Result<(), Error>;

    /// Frees the memory that was charged for reading stored items of `bytes`, which the request has dropped.
    fn release_reads(&self, _bytes: usize) {}
}

/// A limit on the bytes in one table.
pub trait StorageQuota: Send + Sync {
    /// Admits a write that makes the table grow by `bytes`, or fails if it does not fit.
    fn admit(&self, bytes: u64) -> Result<(), Error>;

    /// Fails with `Throttling` if the table has no room for more overhead. By default, it always has.
    fn require_room(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Counts the overhead of an admitted write.
    fn add_overhead(&self, _kind: Overhead, _bytes: u64) {}

    /// Admits a new index, whose entries count as garbage of the table's size until they are measured or purged.
    fn admit_index(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Counts the items of the table, which is being deleted, as garbage until they are purged.
    fn add_deleted_table(&self) {}
}

/// The storage quotas of all tables, for the background jobs, whose deletes leave tombstones too.
pub trait StorageQuotas: Debug + Send + Sync {
    /// Returns the storage quota of a table, if it has one.
    fn get(&self, table: &TableName) -> Option<Arc<dyn StorageQuota>>;
}

/// The subjects of a node's background tasks of one kind. Each has at most one task.
#[derive(Debug)]
pub(crate) struct TaskSet<K>(Arc<Mutex<BTreeSet<K>>>);

/// A place in a [`TaskSet`], which is free again once this is dropped.
pub(crate) struct TaskSlot<K: Ord> {
    set: TaskSet<K>,
    pub(crate) key: K,
}

impl<K> Default for TaskSet<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord + Clone> TaskSet<K> {
    /// Returns a slot, unless `key` already has one or there are `limit` tasks.
    pub(crate) fn reserve(&self, key: K, limit: usize) -> Option<TaskSlot<K>> {
        let mut keys = self.0.lock();
        (keys.len() < limit && keys.insert(key.clone())).then(|| TaskSlot { set: Self(self.0.clone()), key })
    }
}

impl<K: Ord> Drop for TaskSlot<K> {
    fn drop(&mut self) {
        self.set.0.lock().remove(&self.key);
    }
}

/// The state that all requests to one node share. The default is for work that neither accepts nor shows ARNs.
#[derive(Debug, Default)]
pub struct Database {
    region: String,
    account: String,
    pub(crate) leases: LeaseCache,
    pub(crate) transactions: Transactions,
    pub(crate) item_waits: ItemWaits,
    pub(crate) removals: Removals,
    pub(crate) archive: ArchiveCache,
    pub(crate) batchers: Batchers,
    /// The IDs of the events whose items the node is settling for its readers.
    pub(crate) noticed_events: TaskSet<u128>,
    stream_limits: OnceLock<StreamLimits>,
    quotas: OnceLock<Box<dyn StorageQuotas>>,
    /// The sizes of the streams that the node sweeps, and their limit.
    pub stream_sizes: StreamSizes,
    /// The counters of the node.
    pub stats: Stats,
    #[cfg(any(test, feature = "fault-injection"))]
    injected_bug: OnceLock<InjectedBug>,
}

impl Database {
    /// Creates the state of a node that writes `region` and `account` into ARNs.
    #[must_use]
    pub fn new(region: &str, account: &str) -> Arc<Self> {
        Arc::new(Self { region: region.to_owned(), account: account.to_owned(), ..Self::default() })
    }

    /// Makes the background jobs count their overhead in `quotas`. Only the first call counts.
    pub fn set_quotas(&self, quotas: impl StorageQuotas + 'static) {
        self.quotas.get_or_init(|| Box::new(quotas));
    }

    pub(crate) fn storage_quota(&self, table: &TableName) -> Option<Arc<dyn StorageQuota>> {
        self.quotas.get()?.get(table)
    }

    /// Injects a bug, so that a test can show that a checker detects it. Only the first call counts.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn inject_bug(&self, bug: InjectedBug) {
        self.injected_bug.get_or_init(|| bug);
    }

    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.injected_bug.get() == Some(&bug)
    }

    #[cfg(not(any(test, feature = "fault-injection")))]
    #[expect(clippy::unused_self, reason = "the signature is that of builds with injected bugs")]
    pub(crate) const fn has_bug(&self, _: InjectedBug) -> bool {
        false
    }

    /// Replaces the retention of 24 hours, and the 16 shards of new streams. Only the first call counts.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn set_stream_limits(&self, retention: std::time::Duration, shards: u8) {
        self.stream_limits.get_or_init(|| StreamLimits { retention, shards });
    }

    pub(crate) fn stream_limits(&self) -> StreamLimits {
        self.stream_limits.get().copied().unwrap_or_default()
    }

    pub(crate) fn region(&self) -> &str {
        &self.region
    }

    /// Returns the ARN of a table.
    pub(crate) fn arn(&self, table: &TableName) -> String {
        format!("arn:aws:dynamodb:{}:{}:table/{table}", self.region, self.account)
    }

    /// Refuses an ARN of another account or region. It names a table outside this cluster, such as one at AWS.
    pub(crate) fn check_arn(&self, table: &TableName) -> Result<(), Error> {
        match table.location() {
            Some(location) if location.account != self.account => {
                let message = format!("{} belongs to another account than {}", table.as_given(), self.account);
                Err(Error::new(ErrorKind::AccessDenied, message))
            }
            Some(location) if location.region != self.region || location.partition != "aws" => {
                let message = format!("Invalid AWS region in '{}'; use {}", table.as_given(), self.arn(table));
                Err(Error::validation(message))
            }
            _ => Ok(()),
        }
    }
}

/// One requester's access to the tables.
pub struct Session<'a, S> {
    /// The state of the node.
    pub database: &'a Arc<Database>,
    /// The store whose requests count toward the requester's quotas.
    pub store: S,
    /// The store for work that requesters share. It has no deadline, and counts toward no requester's quotas.
    pub node_store: &'a S,
    /// The sender of the request.
    pub requester: &'a dyn Requester,
}
