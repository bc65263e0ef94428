//! The background task that measures the usage of buckets for the metrics.
//!
//! The first owner of a bucket's manifests lists them slowly, again and again, so writes maintain no counters. The
//! buckets take turns page by page, so a large one does not delay the others. The results are only in memory: a bucket
//! has no metrics while its first owner is down, or until that node has listed it once.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_model::objects::{BucketName, BucketUsage, ListOptions, ObjectStore};
use quorate_protocol::wire::RANGE_ITEMS_MAX;
use tokio::time::{Instant, sleep, sleep_until};

use super::object_gc::bucket_owners;
use crate::state::S3Shared;

/// The interval at which new listings start. It also limits the pause after a page that timed out.
const INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a page, as a multiple of its duration. The task thus runs about 1% of the time.
const PAUSE_FACTOR: u32 = 99;

/// An unfinished listing of a bucket.
struct UsageScan {
    bucket: BucketName,
    after: String,
    total: BucketUsage,
}

/// Measures buckets until the node stops.
pub(crate) async fn run_bucket_usage(shared: Arc<S3Shared>) {
    let objects = ObjectStore::new(shared.node_store());
    let (mut scans, mut round_ends) = (VecDeque::<UsageScan>::new(), Instant::now() + INTERVAL);
    loop {
        sleep_until(round_ends).await;
        round_ends = Instant::now() + INTERVAL;
        let buckets = match objects.buckets().await {
            Ok(buckets) => buckets.into_iter().map(|bucket| bucket.name),
            Err(error) => {
                tracing::debug!(%error, "failed to list the buckets to measure; will retry");
                continue;
            }
        };
        let is_mine = |bucket: &BucketName| bucket_owners(&shared, bucket).first() == Some(&shared.backend.node());
        let mut buckets: BTreeSet<_> = buckets.filter(is_mine).collect();
        shared.counters.usage().retain(|bucket, _| buckets.contains(bucket));
        scans.retain(|scan| buckets.remove(&scan.bucket));
        let start = |bucket| UsageScan { bucket, after: String::new(), total: BucketUsage::default() };
        scans.extend(buckets.into_iter().map(start));
        while Instant::now() < round_ends
            && let Some(UsageScan { bucket, after, mut total }) = scans.pop_front()
        {
            let started = Instant::now();
            let options = ListOptions { after, limit: RANGE_ITEMS_MAX.into(), ..ListOptions::default() };
            match objects.list(&bucket, &options).await {
                Ok(page) => {
                    total += page.usage();
                    if let Some(after) = page.next {
                        scans.push_back(UsageScan { bucket, after, total });
                    } else {
                        shared.counters.usage().insert(bucket, total);
                    }
                }
                Err(error) => tracing::debug!(%bucket, %error, "failed to measure a bucket; will retry"),
            }
            sleep((started.elapsed() * PAUSE_FACTOR).min(INTERVAL)).await;
        }
    }
}
