//! The task that runs the node's [`Sweeper`], and logs and counts its work.

use std::sync::Arc;

use quorate_dynamodb::sweeper::Sweeper;
use quorate_frontend::{NodeItemStore, RateLimitedLog, RetryPolicy, ShardClient};
use quorate_protocol::types::{NodeId, TableOwner};

use crate::state::DynamoDbShared;

impl DynamoDbShared {
    /// Starts a task that sweeps each table for which this node is the first live owner of the catalog item.
    /// `is_alive` returns whether another member is alive.
    ///
    /// A node without a listener runs this too, because the listeners may all be on nodes that do not own that item.
    pub fn spawn_sweeper(self: Arc<Self>, is_alive: Box<dyn Fn(NodeId) -> bool + Send + Sync>) {
        let is_alive: Arc<dyn Fn(NodeId) -> bool + Send + Sync> = is_alive.into();
        quorate_frontend::spawn_restarting(move || self.clone().run_sweeper(is_alive.clone()));
    }

    async fn run_sweeper(self: Arc<Self>, is_alive: Arc<dyn Fn(NodeId) -> bool + Send + Sync>) {
        let shards = ShardClient::new(self.backend.clone(), RetryPolicy::Persistent, TableOwner::DynamoDb);
        let backend = self.backend.clone();
        let mut sweeper = Sweeper::new(self.database.clone(), &NodeItemStore::for_node(shards))
            .with_clock(move || backend.agreed_time());
        let failure_log = RateLimitedLog::default();
        let cut_log = RateLimitedLog::default();
        loop {
            tokio::time::sleep(Sweeper::<NodeItemStore>::INTERVAL).await;
            let Some(view) = self.backend.view() else {
                continue;
            };
            let has_rank = |partition, rank| {
                let mut live = view.layout.owners(partition).filter(|node| *node == view.me || is_alive(*node));
                live.nth(rank) == Some(view.me)
            };
            sweeper.stand_by(&|partition| has_rank(partition, 1));
            let round = sweeper.run_round(&|partition| has_rank(partition, 0)).await;
            for table in &round.taken_over {
                tracing::info!(%table, "joined the background work on a DynamoDB table, which is slow or has stopped");
            }
            for table in &round.backfilled {
                tracing::info!(%table, "backfilled the new indexes of a DynamoDB table");
            }
            for (table, cause) in self.database.stream_sizes.take_cuts() {
                if let Some(count) = cut_log.record() {
                    tracing::warn!(%table, ?cause, count, "dropped records of a DynamoDB stream before their 24 hours");
                }
            }
            if round.purged_tables > 0 {
                tracing::info!(finished = round.purged_tables, "purged deleted DynamoDB tables, indexes or streams");
            }
            if let Some(error) = &round.error
                && let Some(count) = failure_log.record()
            {
                tracing::warn!(%error, count, "a step of the DynamoDB sweeper failed; will retry");
            }
            let mut stats = self.lock_stats();
            stats.purges_pending = round.purges_pending;
            stats.purged_items += round.purged_items;
            stats.purge_failures += round.purge_failures;
        }
    }
}
