//! The background task that deletes the items of deleted tables.

use std::sync::Arc;

use quorate_dynamodb::sweeper::Sweeper;
use quorate_frontend::{NodeItemStore, RateLimitedLog, RetryPolicy, ShardClient};
use quorate_protocol::formats::FormatLevel;
use quorate_protocol::types::{NodeId, TableOwner};

use crate::state::DynamoDbShared;

impl DynamoDbShared {
    /// Purges each deleted table for which this node is the first live owner of the catalog item. Never returns.
    /// `is_alive` returns whether another member is alive.
    ///
    /// A node without a listener runs this too, because the listeners may all be on nodes that do not own that item.
    pub async fn run_purges(self: Arc<Self>, is_alive: Box<dyn Fn(NodeId) -> bool + Send + Sync>) {
        let shards = ShardClient::new(self.backend.clone(), RetryPolicy::Persistent, TableOwner::DynamoDb);
        let mut purger = Sweeper::new(self.database.clone(), NodeItemStore::for_node(shards))
            .with_progress(self.purged_items.clone());
        let failure_log = RateLimitedLog::default();
        loop {
            tokio::time::sleep(Sweeper::<NodeItemStore>::INTERVAL).await;
            let Some(view) = self.backend.view().filter(|view| view.formats.enabled() >= FormatLevel::V2) else {
                continue;
            };
            let is_turn = |partition| {
                view.layout.owners(partition).find(|node| *node == view.me || is_alive(*node)) == Some(view.me)
            };
            let round = purger.run_round(&is_turn).await;
            if round.purged_items + round.tables > 0 {
                tracing::info!(items = round.purged_items, finished = round.tables, "purged deleted DynamoDB tables");
            }
            // Without a deleted table, a failure only means that the cluster is unavailable, which is reported anyway.
            let error = round.error.filter(|_| round.pending > 0);
            if let Some(error) = &error
                && let Some(count) = failure_log.record()
            {
                tracing::warn!(%error, count, "failed to purge a deleted DynamoDB table; will retry");
            }
            let mut stats = self.lock_stats();
            stats.purges_pending = round.pending as u64;
            stats.purge_failures += u64::from(error.is_some());
        }
    }
}
