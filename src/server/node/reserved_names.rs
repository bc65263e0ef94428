//! Reservation of the names that differ from that of a configured table only in their suffixes.
//!
//! A shard cannot tell whether a write would start a table, because the table may have items in other partitions. One
//! node therefore asks all partitions once, and records the unused names in the entry of the configured table. That
//! happens before a change of the settings is acknowledged. A background task covers the other cases: a partition was
//! unavailable, or the table was configured with the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_frontend::{Backend as _, ClientIdentity, RetryPolicy, ShardClient};
use quorate_model::jobs::JobOwners;
use quorate_pki::Role;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::{ClusterMetadata, Tables};
use quorate_protocol::types::{TableName, TableOwner};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, UsageRequest};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::cluster::gossip::send_metadata;
use crate::cluster::rpc::ControlCommand;
use crate::state::NodeShared;

/// The number of partitions whose usage is requested concurrently.
const USAGE_CONCURRENCY: usize = 64;
/// The time limit of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest delay of the reply to a change of settings. It is well below the timeouts of clients.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The pause between two rounds of the background task.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// A test of whether a table that has items or tombstones in a partition must stay writable.
type IsUsed = fn(&TableName, &Usage) -> bool;

/// Reserves the names that are still due, whenever this node is the first reachable member.
pub(crate) async fn run(shared: Arc<NodeShared>, commands: mpsc::Sender<ControlCommand>) {
    loop {
        sleep(ROUND_INTERVAL).await;
        if shared.job_rank(JobOwners::Members) == Some(0) {
            reserve(&shared, &commands, |_, _| true).await;
        }
    }
}

/// Reserves the names that a change of settings has made due, and replies with the settings of all tables.
pub(super) async fn finish_change(
    shared: Arc<NodeShared>,
    commands: mpsc::Sender<ControlCommand>,
    reply_tx: oneshot::Sender<Result<Tables, Failure>>,
) {
    // The user may just have dropped the similar table, to replace it with this one. An idle lock is a tombstone too.
    let is_used: IsUsed = |name, usage| usage.live_items > 0 || name.is_linearizable();
    if timeout(REPLY_DELAY_MAX, reserve(&shared, &commands, is_used)).await.is_err() {
        tracing::debug!("timed out looking for tables with similar names; will retry");
    }
    drop(reply_tx.send(shared.require_view().map(|view| view.tables().clone())));
}

async fn reserve(shared: &Arc<NodeShared>, commands: &mpsc::Sender<ControlCommand>, is_used: IsUsed) {
    let (Some(view), Some(metadata)) = (shared.view(), shared.metadata()) else { return };
    if !view.tables().needs_reservation() {
        return;
    }
    let change = match find_unused(shared, &view, is_used).await {
        Ok(change) => change,
        Err(error) => return tracing::debug!(%error, "failed to look for tables with similar names; will retry"),
    };
    let (reply_tx, reply_rx) = oneshot::channel();
    let next = Box::new(ClusterMetadata::clone(&metadata).with_tables(change));
    if commands.send(ControlCommand::Metadata(next, Some(reply_tx))).await.is_ok() && reply_rx.await.is_ok() {
        shared.links().keys().for_each(|member| send_metadata(shared, *member));
    }
}

/// Returns the change that reserves the similar names that no partition uses.
async fn find_unused(shared: &Arc<NodeShared>, view: &View, is_used: IsUsed) -> Result<Tables, Failure> {
    let shards = ShardClient::new(shared.clone(), RetryPolicy::FailFast, TableOwner::Node);
    let client = ClientIdentity::Principal(Role::Node(shared.node));
    let requests: Vec<_> = view.layout.partitions().map(|partition| UsageRequest { partition }).collect();
    let replies: Vec<_> = requests.iter().map(|request| shards.usage(&client, request, REQUEST_TIMEOUT)).collect();
    let mut replies = stream::iter(replies).buffer_unordered(USAGE_CONCURRENCY);
    let mut used = BTreeSet::new();
    while let Some(usage) = replies.next().await.transpose()? {
        // The partition has more tables than it tracks by name, so any name may be in use.
        if usage.other().items > 0 {
            return Ok(view.tables().reserve(|_| false));
        }
        used.extend(usage.tables().iter().filter(|(name, usage)| is_used(name, usage)).map(|(name, _)| name.clone()));
    }
    Ok(view.tables().reserve(|name| !used.contains(name)))
}
