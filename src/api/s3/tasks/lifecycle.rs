//! The background task that applies the lifecycle rules of buckets.
//!
//! The owners of a bucket take the same turns as for [object GC](super::object_gc). Each owner has its own cursor in
//! memory and makes its own daily pass, so no owner depends on another, and a restart only repeats a pass.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_model::objects::{BucketName, LifecycleCursor, ObjectStore};
use tokio::time::{Instant, sleep, sleep_until};

use super::object_gc::{GC_INTERVAL, can_collect, is_my_turn};
use crate::state::S3Shared;

/// The pause after a step, as a multiple of its duration. The task thus slows down when the cluster is busy.
const PAUSE_FACTOR: u32 = 3;
/// The longest pause, so that a step that timed out does not delay the other buckets further.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Applies lifecycle rules until the node stops.
pub(crate) async fn run_lifecycle(shared: Arc<S3Shared>) {
    let objects = ObjectStore::new(shared.node_store());
    let mut cursors = HashMap::<BucketName, LifecycleCursor>::new();
    let mut receiver = shared.lifecycle_changed.subscribe();
    let mut turn_ends = Instant::now() + GC_INTERVAL;
    loop {
        // The node that receives new rules starts on them at once.
        let changed = tokio::select! {
            () = sleep_until(turn_ends) => None,
            Ok(()) = receiver.changed() => receiver.borrow_and_update().clone(),
        };
        turn_ends = Instant::now() + rest_of_turn(&shared);
        if !can_collect(&shared) {
            continue;
        }
        let buckets = match objects.configured_buckets().await {
            Ok(buckets) => buckets,
            Err(error) => {
                shared.counters.record_gc_failure();
                tracing::debug!(%error, "failed to list the buckets with lifecycle rules; will retry");
                continue;
            }
        };
        cursors = buckets.iter().filter_map(|bucket| cursors.remove_entry(bucket)).collect();
        let is_selected = |bucket: &BucketName| changed.as_ref() == Some(bucket) || is_my_turn(&shared, bucket);
        let mut queue: VecDeque<_> = buckets.into_iter().filter(is_selected).collect();
        while let Some(bucket) = queue.pop_front().filter(|_| can_collect(&shared)) {
            let (started, cursor) = (Instant::now(), cursors.entry(bucket.clone()).or_default());
            match objects.lifecycle_step(&bucket, cursor).await {
                Ok(stats) => {
                    shared.counters.record_lifecycle(&stats);
                    queue.extend((!cursor.is_finished() && Instant::now() < turn_ends).then_some(bucket));
                }
                Err(error) => {
                    shared.counters.record_gc_failure();
                    tracing::debug!(%bucket, %error, "failed to apply the lifecycle rules; will retry");
                }
            }
            sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }
}

fn rest_of_turn(shared: &S3Shared) -> Duration {
    let turn_ms = GC_INTERVAL.as_secs() * 1_000;
    Duration::from_millis(turn_ms - shared.backend.now().as_millis() % turn_ms)
}
