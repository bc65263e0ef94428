//! Slow requests: which clients' requests took long, and where their time went.
//!
//! ```text
//!   arrived      taken up        own copy at hand                          told
//!      |--- inbox ---|--- own copy ---|                                     |
//!                    |-- n2: asked ------------- answered --|               |
//!                                     |-- own copy written, committed, fsynced --|
//! ```
//!
//! An operation notes a few instants on its way, plain numbers in its slot. Only when its client is told late does
//! anything more happen: an account is made, for the caller to log. Accounts are bounded in number, so that a node on
//! which everything is slow does not fill its disk with saying so; what was left out is counted in the next one.
//!
//! *Caveats.* Times are those of the inputs. Within one turn it is the same time, but for its commit. A request that is
//! refused after it was begun (a conflict, too many copies in memory) has no account, and one for which this node comes
//! to stand in counts from there.

use core::time::Duration;

use quorate_protocol::coordinator::Slot;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId, TableName, WriteId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Frame, GetRequest, Kind, PutRequest};

use super::operation::{ClientRequest, ForwardedRequest, Operation};
use super::stats::Verb;
use crate::env::{Now, Source};
use crate::local::ShardContext;

/// Accounts that a shard may give at once.
const BURST: u32 = 10;
/// And then one in each of these: a few hundred bytes a second on the disk.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// The account of a request whose client was told late. Times count from its arrival at this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowRequest {
    /// What was asked.
    pub verb: Verb,
    /// Of which table.
    pub table: TableName,
    /// Of which key: its place on the ring, not the key itself, which may be nobody's business.
    pub hash: KeyHash,
    /// The partition of that.
    pub partition: PartitionId,
    /// The asker's name for the request.
    pub correlation: u64,
    /// The client's name for a write.
    pub write_id: Option<WriteId>,
    /// Why it failed, if it did.
    pub failure: Option<FailureCode>,
    /// Until its client was told.
    pub elapsed: Duration,
    /// Until this shard took it up; all of the time, when it came too late.
    pub queued: Duration,
    /// From then until this node's own copy was at hand; none when it never was, or was not needed.
    pub local_read: Option<Duration>,
    /// The other owners by their place in the preference list; of a request that was passed on, the one that it was
    /// passed to last.
    pub peers: Vec<PeerTiming>,
    /// From asking the replicas until this node's own copy was committed, and fsynced where that is asked of it; none
    /// when nothing was written.
    pub local_write: Option<Duration>,
    /// Slow requests since the account before this one of which there is none.
    pub suppressed: u64,
}

/// What another node did for a slow request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTiming {
    /// The replica that was asked.
    pub peer: PeerIndex,
    /// When it was asked last; none when it was not.
    pub sent: Option<Duration>,
    /// When it answered that; none when it had not.
    pub replied: Option<Duration>,
}

/// Which requests are slow, and the accounts that were given of them.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    /// None: nobody wants to know.
    pub(crate) threshold: Option<Duration>,
    tokens_used: u32,
    /// When one less was given.
    refilled_at: Instant,
    suppressed: u64,
    pub(crate) entries: Vec<SlowRequest>,
}

impl SlowLog {
    /// Whether a request that arrived then is to be accounted for, and how many before it were not.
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

    /// An operation's client is told.
    pub(crate) fn record(&mut self, now: Now, operation: &Operation, failure: Option<FailureCode>) {
        let Some(suppressed) = self.try_admit(now, operation.arrived_at) else { return };
        let timings = &operation.timings;
        let since = |at: Instant, from: Instant| (at != Instant::default()).then(|| at.since(from));
        let peer_timing = |slot: Slot| {
            let was_contacted = timings.contacted.contains(slot);
            let sent_at = operation.slot_sent_at.get(slot.as_index()).filter(|_| was_contacted);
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
        let item_key = operation.key.hint_parts().map(|(_, _, key)| key);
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

    /// A request that was passed on is answered, by the node that it was passed to or in its place.
    pub(super) fn record_forward(
        &mut self,
        cx: &ShardContext<'_>,
        forward: &ForwardedRequest,
        failure: Option<FailureCode>,
    ) {
        let (source, started_at) = (forward.source, forward.started_at);
        let sent = Some(forward.sent_at.since(source.arrived)).filter(|_| forward.sent_at != Instant::default());
        // Whoever was asked last and failed it has answered, or was given up; a deadline that passed tells which.
        let replied = Some(cx.now.instant.since(source.arrived)).filter(|_| failure.is_none());
        let peer = sent.map(|_| PeerTiming { peer: forward.peer, sent, replied });
        self.record_uncoordinated(
            cx,
            source,
            (forward.kind, &forward.body, forward.correlation),
            started_at,
            peer,
            failure,
        );
    }

    /// A request came too late to be begun.
    pub(crate) fn record_expired(
        &mut self,
        cx: &ShardContext<'_>,
        source: Source,
        frame: &Frame,
        failure: FailureCode,
    ) {
        let Some(kind) = frame.kind().filter(|kind| Verb::from_kind(*kind).is_some()) else { return };
        let request = (kind, &frame.body, frame.header.correlation);
        self.record_uncoordinated(cx, source, request, cx.now.instant, None, Some(failure));
    }

    fn record_uncoordinated(
        &mut self,
        cx: &ShardContext<'_>,
        source: Source,
        (kind, body, correlation): (Kind, &bytes::Bytes, u64),
        started_at: Instant,
        peer: Option<PeerTiming>,
        failure: Option<FailureCode>,
    ) {
        let Some(suppressed) = self.try_admit(cx.now, source.arrived) else { return };
        let Some((verb, address, write_id)) = decode_summary(kind, body) else { return };
        let hash = KeyHash::of(&address, cx.env.view.layout.parameters().hash_seed);
        self.entries.push(SlowRequest {
            verb,
            table: address.table().clone(),
            hash,
            partition: partition_of(hash, cx.env.view.layout.partition_bits()),
            correlation,
            write_id,
            failure,
            elapsed: cx.now.instant.since(source.arrived),
            queued: started_at.since(source.arrived),
            local_read: None,
            peers: peer.into_iter().collect(),
            local_write: None,
            suppressed,
        });
    }
}

/// What a client's frame is about.
fn decode_summary(kind: Kind, body: &bytes::Bytes) -> Option<(Verb, Address, Option<WriteId>)> {
    match Verb::from_kind(kind)? {
        Verb::Get => GetRequest::decode(body.clone()).ok().map(|request| (Verb::Get, request.address, None)),
        Verb::Put => {
            let request = PutRequest::decode(body.clone()).ok()?;
            Some((Verb::Put, request.address, Some(request.write_id)))
        }
    }
}
