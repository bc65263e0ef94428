//! Watches, and the routing of their long polls to the members' feed logs.
//!
//! A poll goes to the shard that has the log. If the client cannot reach that shard, any other member forwards the
//! poll. The reader in [`quorate_model::feed`] retries, so a poll is sent only once.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::feed::{Watch, WatchCursor, WatchError, WatchStart};
use quorate_protocol::types::{NodeId, PartitionId, TableName};
use quorate_protocol::wire::{ChangesReply, ChangesRequest, Kind};
use tokio::time::{Instant, timeout_at};

use crate::admin::request_name;
use crate::client::Client;
use crate::cluster_map::{Candidate, ClusterMap};
use crate::connection::{random_seed, reply_body};
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::node::{CONNECT_GRACE, Reachability, RemoteNode};
use crate::shared::ClientInner;

/// The interval at which a poll looks for a route again while no member is reachable.
const UNREACHABLE_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Returns a builder for a watch of the changes in `table`.
    ///
    /// After a write is acknowledged with a W of at least 2, the watch delivers that state of the item or a later one,
    /// at least once, or fails with [`FeedError::CursorExpired`](crate::FeedError::CursorExpired). There is no order
    /// between items. `src/docs/guide/change-feed.md` has the details.
    ///
    /// ```no_run
    /// use quorate_client::{Client, TableName, Versions, WatchCursor, WatchError, WatchEvent};
    ///
    /// # async fn example(client: &Client, saved: Option<WatchCursor>) -> Result<(), Box<dyn std::error::Error>> {
    /// let carts = client.watch(&TableName::new("carts".into())?).prefix("eu/");
    /// let mut watch = match saved {
    ///     Some(cursor) => carts.after(cursor).start()?,
    ///     None => carts.snapshot().start()?,
    /// };
    /// loop {
    ///     match watch.next().await {
    ///         Ok(WatchEvent::Change(change)) => {
    ///             // A deleted item has no values.
    ///             println!("{:?} is {:?}", change.address.key(), Versions::from(change.item).values);
    ///         }
    ///         // Save the cursor once the changes before it have been processed.
    ///         Ok(WatchEvent::Checkpoint(it)) => println!("resume from {}; the lag is {:?}", it.cursor, it.lag),
    ///         // Nothing was lost, and the watch keeps trying.
    ///         Err(WatchError::Unavailable(error)) => eprintln!("{error}"),
    ///         Err(error) => return Err(error.into()),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, table: &TableName) -> WatchBuilder {
        let store = ClientItemStore::new(&self.0, self.0.timeouts.request);
        WatchBuilder { store, table: table.clone(), prefix: Bytes::new(), start: WatchStart::Now }
    }
}

/// A builder for a [`Watch`]. By default, the watch covers the writes that are sent after its first checkpoint.
#[must_use = "a watch does nothing until it is started"]
pub struct WatchBuilder {
    store: ClientItemStore,
    table: TableName,
    prefix: Bytes,
    start: WatchStart,
}

impl WatchBuilder {
    /// Covers only the keys that start with `prefix`.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Also delivers every item that exists, unless the watch resumes [`after`](Self::after) a cursor.
    pub fn snapshot(mut self) -> Self {
        if self.start == WatchStart::Now {
            self.start = WatchStart::Snapshot;
        }
        self
    }

    /// Resumes from a checkpoint of a watch with the same table and prefix. An unfinished snapshot continues.
    pub fn after(mut self, cursor: WatchCursor) -> Self {
        self.start = WatchStart::Cursor(cursor);
        self
    }

    /// Returns the watch, which sends its first requests in [`Watch::next`].
    ///
    /// # Errors
    /// Fails if the table is internal, the prefix is too long, or the cursor belongs to another watch.
    pub fn start(self) -> Result<Watch<ClientItemStore>, WatchError<ClientError>> {
        Watch::new(self.store, self.table, self.prefix, self.start)
    }
}

/// Sends one long poll, and waits for its reply until `timeout` after the end of its wait.
pub(crate) async fn poll_log(
    shared: &Arc<ClientInner>,
    request: &ChangesRequest,
    timeout: Duration,
) -> Result<ChangesReply, ClientError> {
    // Shard `s` has partition `s`, so this selects its port.
    let route = wait_for_route(shared, Kind::Changes, request.node, PartitionId::new(request.shard), timeout).await?;
    let timeout = request.wait() + timeout;
    let frame = route.connection.long_poll(shared.map().layout_id(), request, timeout).await;
    let frame = frame.map_err(|error| ClientError::of_call(Kind::Changes, route.node.name.clone(), timeout, error))?;
    if shared.map().is_stale(&frame.header) {
        shared.spawn_refresh();
    }
    let reply = reply_body(frame, Kind::ChangesReply).and_then(ChangesReply::decode);
    reply.map_err(|source| ClientError::Malformed { node: route.node.name.clone(), source })
}

/// Returns a connection to the shard of `target` that has `partition`, or else to a member that can forward to it.
pub(crate) async fn wait_for_route(
    shared: &Arc<ClientInner>,
    kind: Kind,
    target: NodeId,
    partition: PartitionId,
    timeout: Duration,
) -> Result<Candidate, ClientError> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut changed = pin!(shared.changed.notified());
        changed.as_mut().enable();
        let map = shared.map();
        let member = map.node(target);
        if member.is_none() {
            shared.spawn_refresh();
        }
        let interval = match member.map(|node| (node, node.reachability(partition))) {
            Some((node, Reachability::Up(connection))) => {
                return Ok(Candidate { slot: None, node: node.clone(), connection });
            }
            Some((_, Reachability::Connecting)) => CONNECT_GRACE,
            Some((_, Reachability::Down)) | None => match pick_forwarder(&map, partition) {
                Some(forwarder) => return Ok(forwarder),
                None => UNREACHABLE_INTERVAL,
            },
        };
        if Instant::now() >= deadline {
            let unknown = || format!("no member is reachable that could forward to node {target}");
            let last = member.map_or_else(unknown, |node| node.down_reason(partition));
            let what = request_name(kind);
            return Err(ClientError::NoResponse { what, timeout, attempts: 0, last, write_id: None });
        }
        timeout_at(deadline.min(Instant::now() + interval), changed).await.unwrap_or_default();
    }
}

/// Returns a connected member. The choice is random, because some members may be unable to reach the log too.
fn pick_forwarder(map: &ClusterMap, partition: PartitionId) -> Option<Candidate> {
    let nodes = map.nodes();
    let first = usize::try_from(random_seed().checked_rem(nodes.len() as u64)?).ok()?;
    let connected = |node: &Arc<RemoteNode>| match node.reachability(partition) {
        Reachability::Up(connection) => Some(Candidate { slot: None, node: node.clone(), connection }),
        Reachability::Connecting | Reachability::Down => None,
    };
    nodes.iter().cycle().skip(first).take(nodes.len()).find_map(connected)
}
