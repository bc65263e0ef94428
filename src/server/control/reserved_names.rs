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
use quorate_frontend::{Backend, ClientIdentity, RetryPolicy, ShardClient};
use quorate_model::jobs::JobOwners;
use quorate_pki::Role;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::Tables;
use quorate_protocol::types::{TableName, TableOwner};
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, UsageRequest};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::cluster::command::{ControlCommand, MetadataChange};
use crate::cluster::context::ControlContext;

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
pub(crate) async fn run(cx: ControlContext, backend: Arc<dyn Backend>) {
    loop {
        sleep(ROUND_INTERVAL).await;
        if backend.job_rank(JobOwners::Members) == Some(0) {
            reserve(&cx, &backend, |_, _| true).await;
        }
    }
}

/// Reserves the names that a change of settings has made due once it is applied, and replies with the settings of all
/// tables.
pub(super) async fn finish_change(
    cx: ControlContext,
    backend: Arc<dyn Backend>,
    applied_rx: oneshot::Receiver<Result<(), Failure>>,
    reply_tx: oneshot::Sender<Result<Tables, Failure>>,
) {
    match applied_rx.await {
        Ok(Ok(())) => {}
        Ok(Err(failure)) => return drop(reply_tx.send(Err(failure))),
        Err(_) => return,
    }
    // The user may just have dropped the similar table, to replace it with this one. An idle lock is a tombstone too.
    let is_used: IsUsed = |name, usage| usage.live_items > 0 || name.is_linearizable();
    if timeout(REPLY_DELAY_MAX, reserve(&cx, &backend, is_used)).await.is_err() {
        tracing::debug!("timed out looking for tables with similar names; will retry");
    }
    drop(reply_tx.send(cx.cluster.require_view().map(|view| view.tables().clone())));
}

async fn reserve(cx: &ControlContext, backend: &Arc<dyn Backend>, is_used: IsUsed) {
    let Some(view) = cx.cluster.view() else { return };
    if !view.tables().needs_reservation() {
        return;
    }
    let change = match find_unused(backend, &view, is_used).await {
        Ok(change) => change,
        Err(error) => return tracing::debug!(%error, "failed to look for tables with similar names; will retry"),
    };
    let (reply_tx, reply_rx) = oneshot::channel();
    // Both steps fail only when the node stops.
    drop(cx.commands.send(ControlCommand::Change(MetadataChange::Tables(change), reply_tx)).await);
    drop(reply_rx.await);
}

/// Returns the change that reserves the similar names that no partition uses.
async fn find_unused(backend: &Arc<dyn Backend>, view: &View, is_used: IsUsed) -> Result<Tables, Failure> {
    let shards = ShardClient::new(backend.clone(), RetryPolicy::FailFast, TableOwner::Node);
    let client = ClientIdentity::Principal(Role::Node(backend.node()));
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
