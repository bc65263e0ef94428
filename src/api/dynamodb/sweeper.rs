//! The task that runs the node's [`Sweeper`], and logs and counts its work.

use std::sync::Arc;

use quorate_dynamodb::sweeper::Sweeper;
use quorate_frontend::{NodeItemStore, RateLimitedLog, RetryPolicy, ShardClient};
use quorate_protocol::types::TableOwner;

use crate::state::DynamoDbShared;

impl DynamoDbShared {
    /// Sweeps each table for which this node is the first live owner of the catalog item.
    ///
    /// A node without a listener runs this too, because the listeners may all be on nodes that do not own that item.
    pub async fn run_sweeper(self: Arc<Self>) {
        let shards = ShardClient::new(self.backend.clone(), RetryPolicy::Persistent, TableOwner::DynamoDb);
        let clock = self.backend.clone();
        let members = self.backend.clone();
        let mut sweeper = Sweeper::new(self.database.clone(), &NodeItemStore::for_node(shards))
            .with_clock(move || clock.agreed_time())
            .with_rank(move |owners| members.job_rank(owners));
        let failure_log = RateLimitedLog::default();
        let cut_log = RateLimitedLog::default();
        loop {
            tokio::time::sleep(Sweeper::<NodeItemStore>::INTERVAL).await;
            let round = sweeper.run_round().await;
            self.backend.record_job_ages(round.success_ages);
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
            self.lock_stats().purged_items += round.purged_items;
        }
    }
}
