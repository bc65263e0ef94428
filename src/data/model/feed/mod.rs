//! The change feed: a resumable stream of the changed items of one table.
//!
//! Every shard keeps a *feed log* of the keys whose writes it has acknowledged. A [`Watch`] long-polls the logs of all
//! members, reads each logged item with a strict quorum, and returns its current state. The nodes keep nothing about a
//! watch, so its [`WatchCursor`] works on every node. `src/docs/guide/change-feed.md` has the guarantees for users.
//!
//! ```text
//!   feed logs --entries--> pending items --strict read--> Change
//!   scan (snapshot) ------------^              |
//!                                              +--entry is done--> the cursor advances --> Checkpoint
//! ```
//!
//! # Invariants
//!
//! I33 (the feed skips nothing) rests on three rules:
//!
//! - An owner logs a write before the write has its quorum, so a read can come too early. An entry is *done* when a
//!   read shows its state or a later one, or starts after the write's time has run out (`items`).
//! - The cursor passes only entries that are done, and whose change the caller has received (`progress`).
//! - A write with a W of 2 is in the logs of two nodes, so those of one node may be *lost*. The loss is forgotten when
//!   all other logs have been read beyond it. A second loss before that expires the cursor (`logs`).
//!
//! The *lag* of a checkpoint follows from the last two rules: a write has been delivered once the logs of all nodes but
//! one are done beyond its acknowledgment (`logs`, `log_clock`).
//!
//! `reader` combines these parts without any I/O, and [`Watch`] executes its requests.

mod cursor;
mod items;
mod log_clock;
mod logs;
mod progress;
mod reader;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::{BUDGET_MS_MAX, KEY_BYTES_MAX};
use quorate_protocol::types::{Address, ClusterId, Consistency, NodeId, PartitionId, TableName, TableOwner};
use quorate_protocol::wire::{ChangesReply, ChangesRequest, GetReply, GetRequest};
use tokio::sync::mpsc;

pub use self::cursor::{WatchCursor, WatchCursorError};
use self::reader::{Reader, Request, Response};
use crate::item_store::ScanStore;
use crate::registers::SpawningStore;
use crate::scan::fetch_pages;

/// Maximum number of shards in a cluster that can be watched. Each costs a request in flight and about 20 bytes of the
/// cursor.
pub const LOGS_MAX: usize = 1_024;

/// The time for which a shard holds the poll of an idle watch. The lag of such a watch is up to twice as long, and
/// its cost is inversely proportional.
pub const POLL_WAIT: Duration = Duration::from_millis(1_500);

/// A store that can read the feed logs of the members.
pub trait FeedStore: ScanStore + SpawningStore {
    /// Returns the properties of the cluster that a watch needs. They may be outdated.
    fn feed_cluster(&self) -> Result<FeedCluster, Self::Error>;

    /// Sends one attempt of `request`, with a timeout that starts after its wait.
    ///
    /// If the member or the shard is unknown, removed or unreachable, the error must satisfy `is_unavailable`. Any
    /// other error ends a watch.
    fn changes(&self, request: ChangesRequest) -> impl Future<Output = Result<ChangesReply, Self::Error>> + Send;

    /// Returns the members whose logs a lock's waiter tries in turn for an item of `partition`. The default is all
    /// members, for a store that does not know the owners.
    fn owners(&self, _partition: PartitionId) -> Vec<NodeId> {
        self.feed_cluster().map_or_default(|cluster| cluster.members)
    }

    /// Returns a time within which every write has been acknowledged or has failed.
    fn write_time_max(&self) -> Duration {
        2 * Duration::from_millis(BUDGET_MS_MAX.into())
    }
}

/// A store's knowledge of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedCluster {
    /// The ID of the cluster.
    pub id: ClusterId,
    /// Some or all of the members. Their replies name the others.
    pub members: Vec<NodeId>,
    /// The members that are written off, each with the Unix time in milliseconds at which it went out.
    pub written_off: BTreeMap<NodeId, u64>,
    /// The replication factor.
    pub replicas: u8,
}

/// The point at which a [`Watch`] begins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum WatchStart {
    /// The writes that are sent after the first checkpoint.
    #[default]
    Now,
    /// Like `Now`, and also every item that exists.
    Snapshot,
    /// A checkpoint of an earlier watch with the same table and prefix. An unfinished snapshot continues.
    Cursor(WatchCursor),
}

/// An event of a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The current state of an item that may have changed.
    Change(ItemChange),
    /// The progress of the watch. It is the first event, follows the end of a snapshot, and recurs a second after the
    /// caller has returned from the previous one.
    Checkpoint(WatchCheckpoint),
}

/// A point from which a watch can resume, and a bound on how far it is behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchCheckpoint {
    /// A cursor that covers no more than the changes before this event.
    pub cursor: WatchCursor,
    /// The age beyond which every acknowledged write that the watch covers has been delivered. It is up to about three
    /// seconds in a healthy cluster, and `None` during a snapshot and until a resumed watch has caught up.
    pub lag: Option<Duration>,
    /// Whether the polls of most members are failing or overdue.
    pub is_cut_off: bool,
}

impl WatchCheckpoint {
    /// Returns the lag in milliseconds, rounded up.
    #[must_use]
    pub fn lag_ms(&self) -> Option<u64> {
        self.lag?.as_nanos().div_ceil(1_000_000).try_into().ok()
    }
}

/// The state of an item, as a strict read has returned it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemChange {
    /// The address of the item.
    pub address: Address,
    /// The versions and the context or revision. A deleted or expired item has no versions.
    pub item: GetReply,
}

/// The reason why a watch cannot begin or continue. A retry with the same arguments cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// Changes that follow the cursor may be missing from the logs.
    #[error(
        "the cursor has expired: the feed logs no longer have all changes since it was taken, because they were \
         trimmed or their nodes were replaced; discard what you derived from the feed and start with a snapshot"
    )]
    CursorExpired,
    /// The cursor is malformed or belongs to another watch.
    #[error(transparent)]
    Cursor(#[from] WatchCursorError),
    /// The table is internal.
    #[error("table {0:?} is internal and has no change feed; watch a table of your application")]
    InternalTable(TableName),
    /// The prefix has this many bytes, more than any key.
    #[error("the prefix has {0} bytes; the limit is {KEY_BYTES_MAX}")]
    PrefixTooLong(usize),
    /// Too many members keep no log.
    #[error("the change feed is turned off; set feed.bytes_max above 0 on all nodes")]
    TurnedOff,
    /// The members have more than [`LOGS_MAX`] shards.
    #[error("cannot watch a cluster of more than {LOGS_MAX} shards; lower the setting `shards` on its nodes")]
    TooManyShards,
    /// A node has listed an item that cannot exist.
    #[error(
        "the feed log of node {0} has an invalid key; if `quorate cluster can-stop {0}` succeeds, restart that node \
         once with feed.bytes_max = 0"
    )]
    InvalidEntry(NodeId),
}

/// A failure of a [`Watch`].
#[derive(Debug, thiserror::Error)]
pub enum WatchError<E> {
    /// The watch has ended.
    #[error(transparent)]
    Feed(#[from] FeedError),
    /// Most members, or the owners of a changed item, have been unavailable for ten seconds. Nothing was lost: the
    /// caller may keep calling [`Watch::next`], or resume elsewhere.
    #[error("the change feed is delayed: {0}")]
    Unavailable(E),
    /// A request was refused, for example because a grant was revoked. The last checkpoint stays valid.
    #[error(transparent)]
    Store(E),
}

/// A bug that `Watch::inject_bug` switches on, to prove that the simulator's checker works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedBug {
    /// An entry is done after one read, even if that came before the write's quorum.
    OneReadPerEntry,
    /// A second lost log does not expire the cursor.
    NoExpiry,
    /// A loss is forgotten before the other logs have been read beyond it.
    LossForgottenEarly,
    /// The removal of a member that the watch has never seen is no loss.
    UnseenNodesNotCounted,
    /// The write-off of a member is no loss.
    WriteOffIsNoLoss,
    /// The lag is that of the most current node, such as the one that is cut off together with the watch.
    LagOfFastestNode,
    /// The lag counts an entry as delivered once it has been received.
    LagIgnoresOpenEntries,
}

/// The injected bug of a watch, if any.
#[derive(Debug, Clone, Copy, Default)]
struct Bugs(Option<FeedBug>);

impl Bugs {
    fn has(self, bug: FeedBug) -> bool {
        cfg!(any(test, feature = "fault-injection")) && self.0 == Some(bug)
    }
}

/// A stream of the changes of one table.
///
/// A watch sends requests only while [`Watch::next`] is awaited, so a slow caller delays it without making it grow.
/// Dropping it cancels its requests.
#[derive(Debug)]
pub struct Watch<S: FeedStore> {
    store: S,
    reader: Reader,
    /// Each request is a task, because a future that its caller suspends could block other users of the store. The
    /// reader bounds their number.
    sender: mpsc::UnboundedSender<(Response, Option<S::Error>)>,
    responses: mpsc::UnboundedReceiver<(Response, Option<S::Error>)>,
}

impl<S: FeedStore> Watch<S> {
    /// Prepares a watch of the items in `table` whose keys start with `prefix`. Sends nothing yet.
    ///
    /// # Errors
    /// Fails if the table is internal, the prefix is too long, or the cursor belongs to another watch.
    pub fn new(store: S, table: TableName, prefix: Bytes, start: WatchStart) -> Result<Self, WatchError<S::Error>> {
        if TableOwner::of(table.as_bytes()) != TableOwner::Application {
            return Err(FeedError::InternalTable(table).into());
        }
        if prefix.len() > KEY_BYTES_MAX {
            return Err(FeedError::PrefixTooLong(prefix.len()).into());
        }
        let cluster = store.feed_cluster().map_err(WatchError::Store)?;
        let scope = reader::Scope {
            cluster: cluster.id,
            table,
            prefix,
            order: store.scan_order().map_err(WatchError::Store)?,
            replicas: cluster.replicas,
            write_time_max: store.write_time_max(),
        };
        let mut reader = Reader::new(scope, start, store.instant())?;
        reader.add_members(&cluster.members)?;
        reader.set_written_off(&cluster.written_off)?;
        let (sender, responses) = mpsc::unbounded_channel();
        Ok(Self { store, reader, sender, responses })
    }

    /// Delays the first checkpoint after a cursor until all logs have replied, or for half a second. A cursor that has
    /// already expired then usually fails before the first event.
    #[must_use]
    pub const fn verifying_cursor(mut self) -> Self {
        self.reader.verify_cursor();
        self
    }

    /// Returns the memory of the open entries, the delivered states and the current pages of a snapshot. It omits the
    /// replies that wait for [`Watch::next`].
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.reader.memory_bytes()
    }

    /// Frees the memory of the delivered states. An unchanged item may then be delivered again.
    pub fn forget_delivered(&mut self) {
        self.reader.forget_delivered();
    }

    /// Injects a bug, so that a test can show that a checker detects it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn inject_bug(&mut self, bug: FeedBug) {
        self.reader.set_bugs(Bugs(Some(bug)));
    }

    /// Waits for the next event. No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<WatchEvent, WatchError<S::Error>> {
        loop {
            let now = self.store.instant();
            if self.reader.needs_cluster(now) {
                self.refresh_cluster()?;
            }
            if let Some(cursor) = self.reader.poll_checkpoint(now)? {
                // A reply that waits for a slow caller is not overdue.
                let is_cut_off = self.responses.is_empty() && self.reader.is_cut_off(now);
                return Ok(WatchEvent::Checkpoint(WatchCheckpoint { cursor, lag: self.reader.lag(now), is_cut_off }));
            }
            while let Some(request) = self.reader.poll_request(now) {
                self.send(request);
            }
            let (response, error) = tokio::select! {
                biased;
                Some(response) = self.responses.recv() => response,
                () = self.store.sleep_until(self.reader.next_wake(now)) => continue,
            };
            let now = self.store.instant();
            if let Some(change) = self.reader.handle_response(now, response)? {
                return Ok(WatchEvent::Change(change));
            }
            match error {
                Some(error) if !S::is_unavailable(&error) => return Err(WatchError::Store(error)),
                Some(error) if self.reader.take_stall(now) => return Err(WatchError::Unavailable(error)),
                _ => {}
            }
        }
    }

    /// Follows write-offs and changes of N, and finds the cluster even if every member in the cursor has left.
    fn refresh_cluster(&mut self) -> Result<(), WatchError<S::Error>> {
        let cluster = self.store.feed_cluster().map_err(WatchError::Store)?;
        self.reader.set_replicas(cluster.replicas);
        self.reader.add_members(&cluster.members)?;
        Ok(self.reader.set_written_off(&cluster.written_off)?)
    }

    fn send(&self, request: Request) {
        fn split<T, E>(result: Result<T, E>) -> (Option<T>, Option<E>) {
            result.map_or_else(|error| (None, Some(error)), |reply| (Some(reply), None))
        }
        let store = self.store.clone();
        let consistency = Consistency::strict(Consistency::OVERLAPPING);
        let response = async move {
            match request {
                Request::Changes(poll, request) => {
                    let (reply, error) = split(store.changes(request).await);
                    (Response::Changes(poll, reply), error)
                }
                Request::Get(address) => {
                    let (reply, error) = split(store.get(GetRequest { address: address.clone(), consistency }).await);
                    (Response::Get(address, reply), error)
                }
                Request::Scan(requests) => {
                    let (reply, error) = split(fetch_pages(requests, |request| store.scan(request)).await);
                    (Response::Scan(reply), error)
                }
            }
        };
        let sender = self.sender.clone();
        self.store.spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                response = response => drop(sender.send(response)),
            }
        });
    }
}
