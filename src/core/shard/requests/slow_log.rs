//! The slow-request log, which reports gets and puts that took too long and where their time went.
//!
//! ```text
//!   arrived      started                                                 replied
//!      |-- queued --|-- local read --|                                      |
//!                   |-- peer: sent ............ replied --|                 |
//!                                    |-- local write (commit, fsync) --|    |
//!      |----------------------------- elapsed ------------------------------|
//! ```
//!
//! Every operation records a few timestamps in its `RequestTimings`, which is cheap. Only a request that reaches the
//! threshold produces a [`SlowRequest`], which the shard's driver collects and logs. A token bucket limits the number
//! of entries, so that a node on which every request is slow does not fill its disk with them. Each entry reports how
//! many were suppressed before it.
//!
//! # Limitations
//!
//! - Timestamps come from the `now` that is passed to the shard. All events in one turn have the same time, except for
//!   the turn's commit.
//! - A request that is rejected after it has started, for example because of a write ID conflict or the memory limit,
//!   is not logged.
//! - If this node forwards a request and then coordinates it as a fallback, the time spent forwarding is not counted.

use core::time::Duration;

use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId, TableName, WriteId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Frame, GetRequest, Kind, PutRequest, UpdateRequest};

use super::operation::{ClientRequest, ForwardedRequest, Operation};
use super::stats::Verb;
use crate::env::{Now, Source};
use crate::local::ShardContext;
use crate::quorum::Slot;

/// Maximum number of slow requests that a shard may log in a burst.
const BURST: u32 = 10;
/// Interval at which one more slow request may be logged after a burst. This limits the log to a few hundred bytes per
/// second.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// An entry in the slow-request log. Durations are measured from the request's arrival at this node, unless a field
/// says otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowRequest {
    /// The type of the request.
    pub verb: Verb,
    /// The table that the request addressed.
    pub table: TableName,
    /// The key's position on the ring. The key itself is not logged, because it may be sensitive.
    pub hash: KeyHash,
    /// The partition that contains the key.
    pub partition: PartitionId,
    /// The correlation ID that the sender gave the request.
    pub correlation: u64,
    /// The write ID, if the request is a put.
    pub write_id: Option<WriteId>,
    /// The failure code, if the request failed.
    pub failure: Option<FailureCode>,
    /// Time until the reply was sent.
    pub elapsed: Duration,
    /// Time until the shard started the request. Equal to `elapsed` if the request expired in the queue.
    pub queued: Duration,
    /// Time from the start of the request until the local copy was read, or `None` if it was never read or was not
    /// needed.
    pub local_read: Option<Duration>,
    /// Timings of the other owners, in preference-list order. For a forwarded request, only the last owner that was
    /// tried.
    pub peers: Vec<PeerTiming>,
    /// Time from contacting the replicas until the local write was committed and, with `sync` durability, fsynced.
    /// `None` if no local write completed.
    pub local_write: Option<Duration>,
    /// Number of slow requests that the rate limit suppressed since the previous entry.
    pub suppressed: u64,
}

/// The times at which a peer was contacted and replied, logged to show which replica delayed a [`SlowRequest`]. Both
/// are measured from the request's arrival at this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTiming {
    /// The peer that these times refer to.
    pub peer: PeerIndex,
    /// Time until the latest request was sent to the peer, or `None` if the peer was not contacted.
    pub sent: Option<Duration>,
    /// Time until the peer replied to the latest request sent to it, or `None` if it had not replied.
    pub replied: Option<Duration>,
}

/// Detects slow requests and buffers a rate-limited number of log entries for them.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    /// The latency at which a request counts as slow. `None` disables the log.
    pub(crate) threshold: Option<Duration>,
    /// Number of tokens taken from the token bucket that rate-limits the slow-request log, at most [`BURST`].
    tokens_used: u32,
    /// The time at which the rate limiter's token bucket was last refilled.
    refilled_at: Instant,
    /// Number of slow requests that were not logged since the last entry.
    suppressed: u64,
    /// Slow-request entries that the shard's event loop has not yet collected for logging.
    pub(crate) entries: Vec<SlowRequest>,
}

impl SlowLog {
    /// Decides whether to log a request that arrived at `arrived` and finishes now.
    ///
    /// Returns `None` if the request is not slow or the rate limit is reached. Otherwise takes a token and returns the
    /// number of entries that were suppressed since the last one.
    fn try_admit(&mut self, now: Now, arrived: Instant) -> Option<u64> {
        let elapsed = now.instant.since(arrived);
        if self.threshold.is_none_or(|threshold| elapsed < threshold) {
            return None;
        }
        let periods = now.instant.since(self.refilled_at).as_nanos() / REFILL_INTERVAL.as_nanos();
        if periods > 0 {
            self.tokens_used = self.tokens_used.saturating_sub(u32::try_from(periods).unwrap_or(u32::MAX));
            self.refilled_at = now.instant;
        }
        if self.tokens_used >= BURST {
            self.suppressed += 1;
            return None;
        }
        self.tokens_used += 1;
        Some(std::mem::take(&mut self.suppressed))
    }

    /// Logs an operation if it was slow. Called when its client is sent the reply.
    pub(crate) fn record(&mut self, now: Now, operation: &Operation, failure: Option<FailureCode>) {
        let Some(suppressed) = self.try_admit(now, operation.arrived_at) else { return };
        let timings = &operation.timings;
        let since = |at: Instant, from: Instant| (at != Instant::default()).then(|| at.since(from));
        let peer_timing = |slot: Slot| {
            let was_contacted = timings.contacted.contains(slot);
            let sent_at = if was_contacted { operation.slot_sent_at.get(slot.as_index()) } else { None };
            let replied_at = timings.replied_at.get(slot.as_index()).copied().unwrap_or_default();
            PeerTiming {
                peer: operation.owners.peer(slot),
                sent: sent_at.map(|at| at.since(operation.arrived_at)),
                replied: since(replied_at, operation.arrived_at),
            }
        };
        let (verb, write_id) = match &operation.request {
            ClientRequest::Get { .. } => (Verb::Get, None),
            ClientRequest::Put(put) => (Verb::Put, Some(put.request.write_id)),
        };
        // A fallback coordinator's key is a hint key, which wraps the item key.
        let item_key = operation.key.hint_parts().map(|(_, key)| key);
        let item_key: &ItemKey = item_key.as_ref().unwrap_or(&operation.key);
        self.entries.push(SlowRequest {
            verb,
            table: operation.address.table().clone(),
            hash: item_key.parts().map_or(KeyHash::from_bits(0), |(hash, _)| hash),
            partition: operation.partition,
            correlation: operation.correlation,
            write_id,
            failure,
            elapsed: now.instant.since(operation.arrived_at),
            queued: timings.started_at.since(operation.arrived_at),
            local_read: since(timings.local_read_at, timings.started_at),
            peers: operation.remote_slots().map(peer_timing).collect(),
            local_write: since(timings.stored_at, operation.sent_at),
            suppressed,
        });
    }

    /// Logs a forwarded request if it was slow. Called when this node relays an owner's reply or fails the request.
    pub(super) fn record_forward(
        &mut self,
        cx: &ShardContext<'_>,
        forward: &ForwardedRequest,
        failure: Option<FailureCode>,
    ) {
        let (source, started_at) = (forward.source, forward.started_at);
        let sent = (forward.sent_at != Instant::default()).then(|| forward.sent_at.since(source.arrived));
        // Report a reply time only on success. After a failure, the last owner may have returned an error or may never
        // have replied. The failure code shows whether the deadline passed.
        let replied = failure.is_none().then(|| cx.now().instant.since(source.arrived));
        let peer = sent.is_some().then_some(PeerTiming { peer: forward.peer, sent, replied });
        self.record_uncoordinated(
            cx,
            source,
            (forward.kind, &forward.body, forward.correlation),
            started_at,
            peer,
            failure,
        );
    }

    /// Logs a get or write without per-peer timings, if it was slow: one that expired in the queue, or one for a
    /// linearizable item.
    pub(crate) fn record_frame(
        &mut self,
        cx: &ShardContext<'_>,
        source: Source,
        frame: &Frame,
        started_at: Instant,
        failure: Option<FailureCode>,
    ) {
        let Some(kind) = frame.kind().filter(|kind| Verb::from_kind(*kind).is_some()) else { return };
        let request = (kind, &frame.body, frame.header.correlation);
        self.record_uncoordinated(cx, source, request, started_at, None, failure);
    }

    /// Logs a get or put that this shard did not coordinate, if it was slow. The details are decoded from the request
    /// body.
    fn record_uncoordinated(
        &mut self,
        cx: &ShardContext<'_>,
        source: Source,
        (kind, body, correlation): (Kind, &bytes::Bytes, u64),
        started_at: Instant,
        peer: Option<PeerTiming>,
        failure: Option<FailureCode>,
    ) {
        let Some(suppressed) = self.try_admit(cx.now(), source.arrived) else { return };
        let Some((verb, address, write_id)) = decode_summary(kind, body) else { return };
        let hash = KeyHash::of(&address, cx.env().view.layout.parameters().hash_seed);
        self.entries.push(SlowRequest {
            verb,
            table: address.table().clone(),
            hash,
            partition: partition_of(hash, cx.env().view.layout.partition_bits()),
            correlation,
            write_id,
            failure,
            elapsed: cx.now().instant.since(source.arrived),
            queued: started_at.since(source.arrived),
            local_read: None,
            peers: peer.into_iter().collect(),
            local_write: None,
            suppressed,
        });
    }
}

/// Decodes the verb, address and write ID of a request. Returns `None` unless it is a well-formed get or put.
fn decode_summary(kind: Kind, body: &bytes::Bytes) -> Option<(Verb, Address, Option<WriteId>)> {
    match Verb::from_kind(kind)? {
        Verb::Get => GetRequest::decode(body.clone()).ok().map(|request| (Verb::Get, request.address, None)),
        Verb::Put if kind == Kind::Update => {
            let request = UpdateRequest::decode(body.clone()).ok()?;
            Some((Verb::Put, request.address, Some(request.write_id)))
        }
        Verb::Put => {
            let request = PutRequest::decode(body.clone()).ok()?;
            Some((Verb::Put, request.address, Some(request.write_id)))
        }
    }
}
