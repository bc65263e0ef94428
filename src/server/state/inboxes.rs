//! The way to all shards of this node, and to their reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::inbox::{Inbox, ShardInput};
use super::shard_report::ShardReport;

/// The inboxes of the shards, by shard number. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ShardInboxes(Arc<[Arc<Inbox>]>);

impl std::ops::Deref for ShardInboxes {
    type Target = [Arc<Inbox>];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl ShardInboxes {
    pub(crate) fn new(shards: u16, bytes_max: usize) -> Self {
        Self((0..shards).map(|_| Arc::new(Inbox::new(bytes_max))).collect())
    }

    /// Queues an input for every shard.
    pub(crate) fn notify(&self, input: impl Fn() -> ShardInput) {
        self.iter().for_each(|inbox| inbox.push(input()));
    }

    /// Requests a fresh status report from each shard. Omits any shard that does not reply within one second.
    pub(crate) async fn reports(&self) -> Vec<ShardReport> {
        let mut reports = Vec::with_capacity(self.len());
        for inbox in self.iter() {
            let (reply_tx, reply_rx) = oneshot::channel();
            inbox.push(ShardInput::Report(reply_tx));
            if let Ok(Ok(report)) = tokio::time::timeout(Duration::from_secs(1), reply_rx).await {
                reports.push(report);
            }
        }
        reports
    }

    /// Returns the latest report that each shard has published, without waiting for any shard.
    pub(crate) fn cached_reports(&self) -> impl Iterator<Item = (u16, Arc<ShardReport>)> {
        (0..).zip(self.iter()).filter_map(|(shard, inbox)| Some((shard, inbox.status_cache().latest()?)))
    }
}
