//! The connection of the S3 API to its node, with its budgets, caches and counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quorate_config::server::{ListenerTls, S3Config};
use quorate_frontend::sigv4::Verifier;
use quorate_frontend::{
    Backend, BufferKind, ClientIdentity, MemoryCharge, NodeItemStore, RateLimitedLog, RetryPolicy, ShardClient,
    StoreAccounting,
};
use quorate_model::objects::BucketName;
use quorate_protocol::formats::ClusterFormats;
use quorate_protocol::types::{Address, TableOwner};
use tokio::sync::watch;

use crate::buckets::BucketConfigCache;
use crate::keep_alive::KeepAliveTimes;
use crate::stats::ObjectStats;
use crate::transfer::budget::{BufferUse, TransferBudget};

/// The state that a node's S3 requests and background tasks share.
#[derive(Debug)]
pub struct S3Shared {
    pub(crate) backend: Arc<dyn Backend>,
    shards: Arc<ShardClient>,
    pub(crate) config: Option<S3Config>,
    pub(crate) transfers: TransferBudget,
    pub(crate) keep_alive: KeepAliveTimes,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    /// The other counters, which change too rarely for their lock to matter.
    stats: Mutex<ObjectStats>,
    undecodable_log: RateLimitedLog,
    pub(crate) bucket_configs: BucketConfigCache,
    pub(crate) verifier: Verifier,
    /// The bucket whose lifecycle rules were last changed through this node.
    pub(crate) lifecycle_changed: watch::Sender<Option<BucketName>>,
}

impl S3Shared {
    /// Creates the state. `config` is `None` on a node without an S3 listener.
    pub fn new(backend: Arc<dyn Backend>, config: Option<S3Config>) -> Arc<Self> {
        Arc::new(Self {
            shards: ShardClient::new(backend.clone(), RetryPolicy::Persistent, TableOwner::ObjectStore),
            transfers: TransferBudget::new(backend.memory_budget(BufferKind::S3Transfers)),
            verifier: Verifier::new(backend.clone()),
            backend,
            config,
            keep_alive: KeepAliveTimes::DEFAULT,
            received_bytes: AtomicU64::default(),
            sent_bytes: AtomicU64::default(),
            stats: Mutex::default(),
            undecodable_log: RateLimitedLog::default(),
            bucket_configs: BucketConfigCache::default(),
            lifecycle_changed: watch::Sender::new(None),
        })
    }

    /// Returns a snapshot of the counters.
    pub fn stats(&self) -> ObjectStats {
        let usage = self.backend.bucket_usage().clone();
        ObjectStats {
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            transfer_bytes: self.transfers.used() as u64,
            usage,
            ..*self.lock_stats()
        }
    }

    /// Returns whether the listener itself has TLS.
    pub(crate) fn has_tls(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.tls != ListenerTls::Off)
    }

    /// Returns whether the node has a cluster whose setting `public_access` is on.
    pub(crate) fn allows_public_access(&self) -> bool {
        self.backend.view().is_some_and(|view| view.allows_public_access)
    }

    /// Returns the format levels of the cluster, or the oldest if the node has none.
    pub(crate) fn formats(&self) -> ClusterFormats {
        self.backend.view().map_or_default(|view| view.formats)
    }

    pub(crate) fn lock_stats(&self) -> MutexGuard<'_, ObjectStats> {
        self.stats.lock()
    }

    /// Returns an item store whose requests count against the quotas of `client`.
    pub(crate) fn store(self: &Arc<Self>, client: ClientIdentity) -> NodeItemStore {
        let store = NodeItemStore::new(self.shards.clone(), client, NodeItemStore::DEFAULT_TIMEOUT);
        store.with_growing_timeout().with_accounting(self.clone())
    }

    /// Returns an item store for work that belongs to no client.
    pub(crate) fn node_store(self: &Arc<Self>) -> NodeItemStore {
        NodeItemStore::for_node(self.shards.clone()).with_accounting(self.clone())
    }
}

impl StoreAccounting for S3Shared {
    fn try_reserve_write(&self, client: &ClientIdentity, bytes: usize) -> Option<MemoryCharge> {
        self.transfers.try_reserve(client, bytes, BufferUse::Concurrency)
    }

    fn report_undecodable(&self, address: &Address, error: &dyn std::error::Error) {
        self.lock_stats().undecodable += 1;
        if let Some(count) = self.undecodable_log.record() {
            let table = address.table().as_str();
            let key = address.key().escape_ascii();
            let sort = address.sort().escape_ascii();
            tracing::warn!(%table, %key, %sort, %error, count, "skipped an undecodable record of the object store");
        }
    }
}
