//! `GET /v1/watch/{table}`: streams the changes of a table as server-sent events.
//!
//! ```text
//!   event: change
//!   data: {"key":"ann","sort":"","deleted":false,"context":"AQF5..","versions":[..]}
//!
//!   event: checkpoint
//!   id: AQnm..
//!   data: {"cursor":"AQnm..","snapshot":false,"lag_ms":1503,"cut_off":false,"elapsed_ms":3004}
//! ```
//!
//! The response starts with the first checkpoint, so that earlier failures get their status. A later one is an `error`
//! event, which ends the stream. A checkpoint recurs every second, and access is checked before every write, so even an
//! idle watch notices a revocation or a shutdown.
//!
//! # Memory
//!
//! Each watch is a task that takes events only while the connection has room for them. It is charged for its unsent
//! events, the replies that wait in its [`Watch`], and its in-memory tables ([`Watch::memory_bytes`]). Watches have a
//! budget of their own, so that they cannot starve other requests. As a principal's share of it fills up, its watches
//! first drop the states with which they suppress duplicates, then postpone reads, and finally end.
//!
//! # Rate quota
//!
//! Each read of a watch waits until the principal's rate quota admits it. Checkpoints continue meanwhile.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use quorate_frontend::{
    Backend, BufferKind, ClientIdentity, HttpMemoryBudget, HttpPeer, ListenerResources, MemoryCharge, NodeItemStore,
    Priority, StoreAccounting,
};
use quorate_model::feed::{FeedError, ItemChange, Watch, WatchCursor, WatchError, WatchEvent, WatchStart};
use quorate_protocol::wire::{Failure, FailureCode};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::Route;
use crate::error::{ApiError, ErrorBody, ErrorCode, bad_input};
use crate::parameter_names::{LAST_EVENT_ID, WATCH, decode};
use crate::parameters::{parse_bool, parse_timeout, single_header};
use crate::reply::VersionsJson;
use crate::state::AppState;
use crate::{access, path, response};

pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// The size from which no further event joins a write.
const BATCH_BYTES: usize = 64 * 1024;
/// The unit in which the in-memory tables of a watch are charged. One unit holds the states of about 300 items.
const TABLE_BYTES_STEP: usize = 64 * 1024;
/// The interval at which access is checked while the client reads nothing.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The data of a `change` event: the current state of an item that may have changed.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "WatchChange")]
pub(crate) struct ChangeJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in base64. Replaces `key` if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Option<&'a str>,
    /// The sort key in base64. Replaces `sort` if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_base64: Option<String>,
    /// Whether the item was deleted or has expired. It then has no versions.
    deleted: bool,
    #[serde(flatten)]
    versions: VersionsJson,
}

impl<'a> ChangeJson<'a> {
    fn new(ItemChange { address, item }: &'a ItemChange) -> Self {
        let key = str::from_utf8(address.key()).ok();
        let sort = str::from_utf8(address.sort()).ok();
        Self {
            key,
            key_base64: key.is_none().then(|| STANDARD.encode(address.key())),
            sort,
            sort_base64: sort.is_none().then(|| STANDARD.encode(address.sort())),
            deleted: item.versions.is_empty(),
            versions: VersionsJson::new(&item.token, &item.versions),
        }
    }
}

/// The data of a `checkpoint` event.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "WatchCheckpoint")]
pub(crate) struct CheckpointJson<'a> {
    /// The point from which to resume once the earlier changes are handled. It is also the ID of the event.
    cursor: &'a str,
    /// Whether the snapshot is unfinished.
    snapshot: bool,
    /// The age beyond which every acknowledged write that the watch covers has been sent. It is up to about 3,000 in a
    /// healthy cluster, and null during a snapshot and until a resumed watch has caught up.
    lag_ms: Option<u64>,
    /// Whether most members do not answer this node. Resume on another node.
    cut_off: bool,
    /// The age of the stream on the node. If the client's own clock has advanced more since an earlier checkpoint, this
    /// one has waited on its way, and the difference adds to its lag.
    elapsed_ms: u64,
}

/// The limits that the watches on all listeners of a node share.
#[derive(Debug)]
pub(crate) struct WatchLimits {
    /// A budget in which each watch counts as one byte.
    slots: HttpMemoryBudget,
    memory: HttpMemoryBudget,
}

impl WatchLimits {
    /// Creates limits that let watches have up to half of a listener's connections.
    pub(crate) fn new(backend: &dyn ListenerResources) -> Self {
        /// Each watch polls every shard of the cluster, and the open file limit can lower the connections of the plan.
        const WATCHES_MAX: usize = 512;
        let slots = HttpMemoryBudget::new(WATCHES_MAX.min(backend.memory().plan().connections / 2), Arc::default());
        Self { slots, memory: backend.memory_budget(BufferKind::Watches) }
    }

    /// Admits a watch of `client`.
    fn admit(&self, client: &ClientIdentity, priority: Priority) -> Result<MemoryCharge, Failure> {
        self.slots.try_charge_at(client, 1, priority).ok_or_else(|| {
            let limit = priority.part_of(self.slots.limit());
            let text = format!(
                "too many watches: this node serves {} of at most {limit}, and {client} may have only as many \
                 as remain free; close some, or use another node",
                self.slots.used()
            );
            Failure::new(FailureCode::Overloaded, text)
        })
    }

    /// Charges `bytes` to `client`.
    fn charge(&self, client: &ClientIdentity, bytes: usize, priority: Priority) -> Result<MemoryCharge, Failure> {
        self.memory.try_charge_at(client, bytes, priority).ok_or_else(|| {
            self.memory.record_rejected();
            let text = format!(
                "the watches of {client} have used up their share of {} bytes of memory; read them faster, or spread \
                 them over more nodes",
                self.memory.limit()
            );
            Failure::new(FailureCode::Overloaded, text)
        })
    }
}

/// The accounting of the requests of one watch.
#[derive(Debug)]
struct WatchAccounting {
    backend: Arc<dyn Backend>,
    limits: Arc<WatchLimits>,
    /// The queue of reads. Only the first one competes with the principal's other requests for the rate quota.
    queue: Mutex<()>,
}

impl StoreAccounting for WatchAccounting {
    fn admit_read<'a>(&'a self, client: &'a ClientIdentity) -> Option<BoxFuture<'a, Result<(), Failure>>> {
        let ClientIdentity::Principal(principal) = client else { return None };
        Some(Box::pin(async move {
            let _first = self.queue.lock().await;
            // Without any memory left, the reply would only be discarded.
            self.charge_until_dropped(client, 1)?;
            while let Err(refusal) = self.backend.admit_request(principal) {
                sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
            }
            Ok(())
        }))
    }

    fn charge_until_dropped(&self, client: &ClientIdentity, bytes: usize) -> Result<Option<MemoryCharge>, Failure> {
        self.limits.charge(client, bytes, Priority::Bulk).map(Some)
    }
}

/// Handles HTTP requests to `/v1/watch/..`.
pub(crate) async fn serve(state: Arc<AppState>, parts: Parts) -> Result<Response, ApiError> {
    if parts.method != Method::GET {
        return Err(ApiError::no_such_method(Route::Watch, "a watch"));
    }
    let table = path::parse_table(Route::Watch, parts.uri.path())?;
    let query = WatchQuery::parse(&parts, state.request_timeout)?;
    let client = access::client_identity(&parts)?.clone();
    let accounting =
        WatchAccounting { backend: state.backend.clone(), limits: state.watches.clone(), queue: Mutex::new(()) };
    let store = state.store(&client, state.request_timeout).with_accounting(Arc::new(accounting));
    // A cursor of another cluster also has unknown nodes, but `Watch::new` has the better error for it.
    let nodes_known = check_nodes(&state, &query.start);
    let watch = Watch::new(store, table, query.prefix, query.start).map_err(watch_error)?.verifying_cursor();
    nodes_known?;
    let slot = state.watches.admit(&client, query.priority)?;
    let mut events = EventStream::new(state, parts, client, watch, slot)?;
    let first = timeout(query.timeout, events.next_batch()).await.map_err(|_| {
        let text = "too few members replied in time to start the watch; retry, or increase timeout_ms";
        ApiError::failed(FailureCode::TimedOut, text)
    })??;
    let (sender, mut receiver) = mpsc::channel(1);
    sender.try_send(first).expect("a new channel has room");
    // Unlike the body, the task stays on this worker if the connection belongs to the monitoring thread.
    tokio::spawn(async move {
        if let Err(error) = events.send_to(&sender).await {
            let mut text = Vec::new();
            encode_event(&mut text, "error", None, &ErrorBody { error: error.to_json(None) });
            drop(sender.send(text.into()).await);
        }
    });
    let body = stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|batch| batch.map(Ok::<_, Infallible>)));
    let mut response = response::text(EVENT_STREAM, Body::from_stream(body));
    // nginx would otherwise hold events back until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    // A client behind a load balancer must not resume on the same connection, whose node may be shutting down.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    Ok(response)
}

/// Refuses a cursor that names an unknown node. A forged one could otherwise make this node poll a thousand of them.
fn check_nodes(state: &AppState, start: &WatchStart) -> Result<(), ApiError> {
    let (WatchStart::Cursor(cursor), Some(view)) = (start, state.backend.view()) else { return Ok(()) };
    let known: BTreeSet<_> = view.registry.all_members().map(|member| member.id).collect();
    let Some(node) = cursor.nodes().find(|node| !known.contains(node)) else { return Ok(()) };
    let text = format!("the cursor names node {node}, which this node does not know yet; retry on another node");
    Err(ApiError::failed(FailureCode::Unreadable, text))
}

/// The arguments of a watch.
struct WatchQuery {
    prefix: Bytes,
    start: WatchStart,
    /// The priority of this watch within the node's limit on watches.
    priority: Priority,
    /// The time limit for the first checkpoint.
    timeout: Duration,
}

impl WatchQuery {
    fn parse(parts: &Parts, mut timeout: Duration) -> Result<Self, ApiError> {
        let mut prefix = Bytes::new();
        let mut is_snapshot = false;
        let mut is_low_priority = false;
        let mut cursor = None;
        for (name, value) in WATCH.parse(parts.uri.query())? {
            match name {
                "prefix" => prefix = path::decode(value, "prefix")?,
                "snapshot" => is_snapshot = parse_bool(name, &decode(value)?)?,
                "cursor" => cursor = Some(decode(value)?),
                "low_priority" => is_low_priority = parse_bool(name, &decode(value)?)?,
                "timeout_ms" => timeout = parse_timeout(&decode(value)?)?,
                unknown => return Err(WATCH.unknown_param(unknown)),
            }
        }
        if is_snapshot && cursor.is_some() {
            let text = "cannot combine snapshot with cursor; a cursor continues an unfinished snapshot by itself";
            return Err(bad_input(text));
        }
        // `EventSource` repeats the original URL when it reconnects, so the header wins.
        let start = match single_header(&parts.headers, LAST_EVENT_ID)?.or(cursor.as_deref()) {
            Some(text) => WatchStart::Cursor(text.parse::<WatchCursor>().map_err(|error| feed_error(&error.into()))?),
            None if is_snapshot => WatchStart::Snapshot,
            None => WatchStart::Now,
        };
        let priority = if is_low_priority { Priority::Optional } else { Priority::Normal };
        Ok(Self { prefix, start, priority, timeout })
    }
}

/// A watch with the request that has started it, and the resources that it holds.
struct EventStream {
    state: Arc<AppState>,
    parts: Parts,
    client: ClientIdentity,
    watch: Watch<NodeItemStore>,
    opened_at: Instant,
    tables: MemoryCharge,
    /// Whether the watch has found a change since it last reported a delay.
    has_progressed: bool,
    _slot: MemoryCharge,
}

impl EventStream {
    fn new(
        state: Arc<AppState>,
        parts: Parts,
        client: ClientIdentity,
        watch: Watch<NodeItemStore>,
        slot: MemoryCharge,
    ) -> Result<Self, ApiError> {
        let tables = state.watches.charge(&client, TABLE_BYTES_STEP, Priority::Normal)?;
        state.backend.counters().watches_active.fetch_add(1, Ordering::Relaxed);
        Ok(Self { state, parts, client, watch, opened_at: Instant::now(), tables, has_progressed: false, _slot: slot })
    }

    /// Sends events until the watch fails or the connection is closed.
    async fn send_to(mut self, sender: &mpsc::Sender<Bytes>) -> Result<(), ApiError> {
        loop {
            match timeout(BLOCKED_CHECK_INTERVAL, sender.reserve()).await {
                Ok(Ok(permit)) => tokio::select! {
                    batch = self.next_batch() => permit.send(batch?),
                    () = sender.closed() => return Ok(()),
                },
                Ok(Err(_)) => return Ok(()),
                Err(_) => self.check_access()?,
            }
        }
    }

    /// Waits for an event, and encodes it together with the others that are ready.
    async fn next_batch(&mut self) -> Result<Bytes, ApiError> {
        let mut text = Vec::new();
        let mut changes = 0;
        let mut next = Some(self.next_event().await);
        while let Some(event) = next {
            match event? {
                WatchEvent::Change(change) => {
                    encode_event(&mut text, "change", None, &ChangeJson::new(&change));
                    self.has_progressed = true;
                    changes += 1;
                }
                WatchEvent::Checkpoint(checkpoint) => {
                    let data = CheckpointJson {
                        cursor: &checkpoint.cursor.to_string(),
                        snapshot: checkpoint.cursor.is_in_snapshot(),
                        lag_ms: checkpoint.lag_ms(),
                        cut_off: checkpoint.is_cut_off,
                        elapsed_ms: self.opened_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
                    };
                    encode_event(&mut text, "checkpoint", Some(data.cursor), &data);
                }
            }
            next = if text.len() < BATCH_BYTES { self.next_event().now_or_never() } else { None };
        }
        self.check_access()?;
        self.charge_tables()?;
        self.state.backend.counters().watch_changes.fetch_add(changes, Ordering::Relaxed);
        // The batch replaces items that were within the budget, so it is never refused.
        text.shrink_to_fit();
        Ok(self.state.watches.memory.charge_without_limit(&self.client, text.len()).attach(text.into()))
    }

    async fn next_event(&mut self) -> Result<WatchEvent, ApiError> {
        loop {
            match self.watch.next().await {
                // Some reads keep failing if the items are larger than the share. Starting again would not help.
                Err(WatchError::Unavailable(failure))
                    if failure.code == FailureCode::Overloaded && self.has_progressed =>
                {
                    self.has_progressed = false;
                }
                result => return result.map_err(watch_error),
            }
        }
    }

    fn check_access(&self) -> Result<(), ApiError> {
        if self.parts.extensions.get().is_some_and(HttpPeer::is_closing) {
            let text = "this node is shutting down, or the connection's certificates have to be checked again; resume \
                from the last checkpoint on a new connection";
            return Err(ApiError::failed(FailureCode::Stopping, text));
        }
        access::reauthorize(&self.state, &self.parts)
    }

    /// Adjusts the charge to the current size of the watch's in-memory tables.
    fn charge_tables(&mut self) -> Result<(), Failure> {
        let needed = |watch: &Watch<NodeItemStore>| watch.memory_bytes().max(1).next_multiple_of(TABLE_BYTES_STEP);
        let limits = &self.state.watches;
        let growth = needed(&self.watch).saturating_sub(self.tables.bytes());
        if growth > 0 {
            let charge = limits.memory.try_charge_at(&self.client, growth, Priority::Optional);
            let charge = charge.ok_or(()).or_else(|()| {
                self.watch.forget_delivered();
                limits.charge(&self.client, needed(&self.watch).saturating_sub(self.tables.bytes()), Priority::Normal)
            })?;
            self.tables.merge(charge);
        }
        self.tables.shrink(needed(&self.watch));
        Ok(())
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        self.state.backend.counters().watches_active.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Appends an event. JSON and cursors contain no line breaks.
fn encode_event(text: &mut Vec<u8>, name: &str, id: Option<&str>, data: &impl Serialize) {
    let id = id.map_or(["", ""], |id| ["\nid: ", id]);
    for part in ["event: ", name].into_iter().chain(id).chain(["\ndata: "]) {
        text.extend_from_slice(part.as_bytes());
    }
    serde_json::to_writer(&mut *text, data).expect("events have only string keys and no floats");
    text.extend_from_slice(b"\n\n");
}

fn watch_error(error: WatchError<Failure>) -> ApiError {
    match error {
        WatchError::Feed(error) => feed_error(&error),
        WatchError::Store(failure) => failure.into(),
        WatchError::Unavailable(ref failure) => {
            ApiError::failed(failure.code, format!("{error}; resume from the last checkpoint on another node"))
        }
    }
}

fn feed_error(error: &FeedError) -> ApiError {
    let code = match error {
        FeedError::CursorExpired => ErrorCode::CursorExpired,
        FeedError::Cursor(_) | FeedError::InternalTable(_) => ErrorCode::Failed(FailureCode::BadInput),
        FeedError::PrefixTooLong(_) => ErrorCode::Failed(FailureCode::TooLarge),
        FeedError::TurnedOff | FeedError::TooManyShards => ErrorCode::Failed(FailureCode::Unsupported),
        FeedError::InvalidEntry(_) => ErrorCode::Internal,
    };
    ApiError::new(code, error.to_string())
}
