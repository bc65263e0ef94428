//! The sweeper: chunks of objects that nobody names any more go by themselves.
//!
//! Each bucket is swept every 20 seconds by one of the owners of its manifests, in turns. No turn is agreed upon: when
//! two sweep, whatever both do is done once, and when the one whose turn it is does not run, the next one comes soon.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::objects::{BucketName, Objects, home_of};
use quorate_protocol::ring::{KeyHash, partition_of};

use super::item_store::NodeItems;
use crate::state::NodeShared;

/// How often a bucket is swept.
const EVERY: Duration = Duration::from_secs(20);

/// Sweeps as long as the node runs.
pub(crate) async fn sweep(shared: Arc<NodeShared>) {
    let objects = Objects::new(NodeItems::of_node(shared.clone()));
    loop {
        tokio::time::sleep(EVERY).await;
        if shared.view().is_none() {
            continue;
        }
        let buckets = match objects.buckets_to_sweep().await {
            Ok(buckets) => buckets,
            Err(error) => {
                shared.objects.sweep_failed();
                tracing::debug!(%error, "the buckets cannot be read; they are swept another time");
                continue;
            }
        };
        for bucket in buckets.iter().filter(|bucket| is_my_turn(&shared, bucket)) {
            match objects.sweep(bucket).await {
                Ok(swept) if swept.chunks + swept.abandoned > 0 => {
                    shared.objects.swept(&swept);
                    tracing::info!(%bucket, chunks = swept.chunks, abandoned = swept.abandoned, "a bucket was swept");
                }
                Ok(_) => {}
                Err(error) => {
                    shared.objects.sweep_failed();
                    tracing::debug!(%bucket, %error, "not all of a bucket could be swept");
                }
            }
        }
        if let Err(error) = objects.sweep_deleted().await {
            tracing::debug!(%error, "what deleted buckets have left is looked at another time");
        }
    }
}

fn is_my_turn(shared: &NodeShared, bucket: &BucketName) -> bool {
    let Some(view) = shared.view() else { return false };
    let hash = KeyHash::of(&home_of(bucket), view.layout.parameters().hash_seed);
    let owners: Vec<_> = view.layout.owners(partition_of(hash, view.layout.partition_bits())).collect();
    let turns = shared.clock.now().wall.as_millis() / u64::try_from(EVERY.as_millis()).unwrap_or(u64::MAX);
    let turn = usize::try_from(turns).unwrap_or_default().checked_rem(owners.len());
    turn.and_then(|turn| owners.get(turn)) == Some(&shared.node)
}
