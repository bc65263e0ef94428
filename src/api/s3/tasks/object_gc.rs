//! Periodic garbage collection of unreferenced object chunks.
//!
//! Every 20 seconds, one owner of a bucket's manifests collects that bucket. The owners take turns by wall-clock time,
//! without coordination. Collection is idempotent, so overlapping turns are harmless, and the next owner makes up for a
//! missed turn.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_model::objects::{BucketName, GcCursor, ObjectStore, first_manifest_address};
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::NodeId;

use crate::state::S3Shared;

/// The interval between garbage collection passes over a bucket.
pub(super) const GC_INTERVAL: Duration = Duration::from_secs(20);
/// The interval between garbage collection passes over deleted S3 buckets, as a multiple of the last pass's duration. A
/// pass can be slow, because it has to skip the tombstone of every deleted object until tombstones are purged.
const DELETED_BUCKETS_PAUSE_FACTOR: u32 = 100;

/// Runs object garbage collection until the node stops.
pub(crate) async fn run_object_gc(shared: Arc<S3Shared>) {
    let objects = ObjectStore::new(shared.node_store());
    let mut cursors = HashMap::<BucketName, GcCursor>::new();
    let mut check_deleted_at = Instant::now();
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        if !can_collect(&shared) {
            continue;
        }
        let buckets = match objects.gc_buckets().await {
            Ok(buckets) => buckets,
            Err(error) => {
                shared.counters.record_gc_failure();
                tracing::debug!(%error, "object GC failed to list the buckets; will retry");
                continue;
            }
        };
        cursors = buckets.iter().filter_map(|bucket| cursors.remove_entry(bucket)).collect();
        for bucket in buckets.iter().filter(|bucket| can_collect(&shared) && is_my_turn(&shared, bucket)) {
            match objects.collect_garbage_from(bucket, cursors.entry(bucket.clone()).or_default()).await {
                Ok(stats) if stats.chunks + stats.abandoned > 0 => {
                    shared.counters.record_gc(&stats);
                    tracing::info!(
                        %bucket,
                        chunks = stats.chunks,
                        abandoned = stats.abandoned,
                        "object GC cleaned up a bucket"
                    );
                }
                Ok(_) => {}
                Err(error) => {
                    shared.counters.record_gc_failure();
                    tracing::debug!(%bucket, %error, "object GC failed to finish a bucket; will retry");
                }
            }
        }
        let started = Instant::now();
        if started < check_deleted_at {
            continue;
        }
        if let Err(error) = objects.collect_deleted_buckets().await {
            tracing::debug!(%error, "object GC failed to clean up deleted buckets; will retry");
        }
        check_deleted_at = started + started.elapsed() * DELETED_BUCKETS_PAUSE_FACTOR;
    }
}

/// Returns whether this node may garbage collect objects, which requires it to be a member with a trustworthy clock. A
/// fast clock would cut the grace periods short, and delete chunks that are still being written or read.
pub(super) fn can_collect(shared: &S3Shared) -> bool {
    shared.backend.view().is_some_and(|view| view.others().next().is_none() || shared.backend.is_clock_confirmed())
}

pub(super) fn is_my_turn(shared: &S3Shared, bucket: &BucketName) -> bool {
    let owners = bucket_owners(shared, bucket);
    let turns = shared.backend.now().as_millis() / u64::try_from(GC_INTERVAL.as_millis()).unwrap_or(u64::MAX);
    let turn = usize::try_from(turns).unwrap_or_default().checked_rem(owners.len());
    turn.and_then(|turn| owners.get(turn)) == Some(&shared.backend.node())
}

/// Returns the owners of a bucket's manifests.
pub(super) fn bucket_owners(shared: &S3Shared, bucket: &BucketName) -> Vec<NodeId> {
    let Some(view) = shared.backend.view() else { return Vec::new() };
    let hash = KeyHash::of(&first_manifest_address(bucket), view.layout.parameters().hash_seed);
    view.layout.owners(partition_of(hash, view.layout.partition_bits())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_clock_alone_does_not_permit_deletion() {
        let (node, s3) = crate::tests::open();
        assert!(can_collect(&s3));
        node.set_time(s3.backend.now());
        assert!(!can_collect(&s3));
    }
}
