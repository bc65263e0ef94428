//! A node's cache of bucket configurations, for public reads, CORS and TLS statements.
//!
//! Anonymous requests can name any bucket, so the cache first consults the list of the buckets that have a
//! configuration. A name that is not in that list costs neither a read nor an entry. The list and each entry are loaded
//! at most once per [`MAX_AGE`], and only on demand. Failures are cached too, and an expired entry is never used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::{ClientIdentity, NodeItemStore};
use quorate_model::objects::{BucketConfig, BucketGeneration, BucketName, ObjectError, ObjectStore};
use quorate_protocol::wire::Failure;

use crate::error::{S3Result, s3_error};
use crate::state::S3Shared;

/// The time from the start of a load until its result expires. Other nodes apply a change after this delay.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The time limit of a load. Without a quorum, requests fail after this time instead of accumulating.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of entries. Even with the largest configurations, they hold only 32 MiB of encoded data.
const ENTRIES_MAX: usize = 256;

/// The loaded configuration of a bucket.
#[derive(Debug)]
pub(crate) struct LoadedConfig {
    pub(crate) generation: BucketGeneration,
    pub(crate) config: BucketConfig,
    /// The result of [`BucketConfig::requires_tls`], which is too slow for each request.
    pub(crate) requires_tls: bool,
}

/// The configuration of a bucket, or `None` if the bucket is missing or has no configuration.
type CachedConfig = Option<Arc<LoadedConfig>>;
/// A running or finished load, which any number of requests can await.
type Load<V> = Shared<BoxFuture<'static, Result<V, LoadFailed>>>;

/// The error of a load. Its cause is only logged, because anonymous clients must not learn about the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LoadFailed;

/// The recently used bucket configurations of a node.
#[derive(Debug, Default)]
pub(crate) struct BucketConfigCache {
    names: RecentLoads<(), Arc<BTreeSet<BucketName>>>,
    configs: RecentLoads<BucketName, CachedConfig>,
}

impl BucketConfigCache {
    /// Makes later requests see a change of `bucket` that has just finished.
    pub(super) fn invalidate(&self, bucket: &BucketName) {
        self.names.lock().clear();
        self.configs.lock().remove(bucket);
    }
}

/// Returns the configuration of a bucket, as it was at most [`MAX_AGE`] before the call.
pub(crate) async fn cached_config(shared: &Arc<S3Shared>, bucket: &BucketName) -> S3Result<CachedConfig> {
    let unavailable =
        |LoadFailed| s3_error!(ServiceUnavailable, "cannot read the bucket configurations; retry or use another node");
    let cache = &shared.bucket_configs;
    let now = Instant::now();
    // Signed requests share these loads, so the loads must not wait in the queue of anonymous requests.
    let store = || shared.node_store();
    let names = cache.names.get_or_start(&(), now, || load_names(store())).expect("a single entry always fits");
    if !names.await.map_err(unavailable)?.contains(bucket) {
        return Ok(None);
    }
    let config = if let Some(load) = cache.configs.get_or_start(bucket, now, || load_config(store(), bucket.clone())) {
        load.await
    } else {
        let store = shared.store(ClientIdentity::Anonymous);
        Box::pin(load_config(store, bucket.clone())).await
    };
    config.map_err(unavailable)
}

async fn load_names(store: NodeItemStore) -> Result<Arc<BTreeSet<BucketName>>, LoadFailed> {
    with_timeout(ObjectStore::new(store).configured_buckets()).await.map(Arc::new)
}

async fn load_config(store: NodeItemStore, bucket: BucketName) -> Result<CachedConfig, LoadFailed> {
    with_timeout(async {
        match ObjectStore::new(store).bucket_config(&bucket).await {
            Err(ObjectError::NoSuchBucket(_)) => Ok(None),
            found => {
                let (generation, config) = found?;
                Ok(Some(Arc::new(LoadedConfig { generation, requires_tls: config.requires_tls(), config })))
            }
        }
    })
    .await
}

async fn with_timeout<V>(read: impl Future<Output = Result<V, ObjectError<Failure>>>) -> Result<V, LoadFailed> {
    let error = match tokio::time::timeout(LOAD_TIMEOUT, read).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::debug!(error, "failed to load a bucket configuration");
    Err(LoadFailed)
}

/// The latest load for each key, with its start time.
#[derive(Debug)]
struct RecentLoads<K, V>(Mutex<BTreeMap<K, (Instant, Load<V>)>>);

impl<K, V> Default for RecentLoads<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, V: Clone + Send + 'static> RecentLoads<K, V> {
    /// Returns the recent load for `key`, or starts one. Returns `None` if there is no room for another key.
    fn get_or_start<F>(&self, key: &K, now: Instant, start: impl FnOnce() -> F) -> Option<Load<V>>
    where
        F: Future<Output = Result<V, LoadFailed>> + Send + 'static,
    {
        let mut loads = self.lock();
        if let Some((_, load)) = loads.get(key).filter(|(started, _)| now < *started + MAX_AGE) {
            return Some(load.clone());
        }
        loads.retain(|_, (started, _)| now < *started + MAX_AGE);
        if loads.len() == ENTRIES_MAX {
            return None;
        }
        // A task finishes the load even if all of its requests are canceled.
        let load = tokio::spawn(start()).map(|joined| joined.unwrap_or(Err(LoadFailed))).boxed().shared();
        loads.insert(key.clone(), (now, load.clone()));
        Some(load)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<K, (Instant, Load<V>)>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_a_load_until_it_expires_and_entries_are_bounded() {
        let loads = RecentLoads::default();
        let start = Instant::now();
        let get = |key, age, result| loads.get_or_start(&key, start + MAX_AGE * age, || std::future::ready(result));
        drop(get(0, 0, Ok(1)));
        assert_eq!(get(0, 0, Ok(2)).unwrap().await, Ok(1));
        assert_eq!(get(0, 1, Err(LoadFailed)).unwrap().await, Err(LoadFailed));
        assert_eq!(get(0, 1, Ok(3)).unwrap().await, Err(LoadFailed));
        assert_eq!((0..2 * ENTRIES_MAX).filter_map(|key| get(key, 1, Ok(4))).count(), ENTRIES_MAX);
        assert_eq!(get(ENTRIES_MAX, 2, Ok(5)).unwrap().await, Ok(5));
    }
}
