//! The fair queue, which shares a shard's slots and memory among its requesters.
//!
//! ```text
//!   inbox --> request --within its client quota--> shard --reply--> slot released
//!                \--> the requester's queue --> shard, once there is room; the smallest user goes first
//!                            \--> "overloaded" after its wait; the request has no effect
//! ```
//!
//! Admission counts all requests of a node together, but a shard has lower limits for some kinds of request, and
//! enforces them without knowing the requester. Each kind therefore has a [`Pool`] that is smaller than the shard's
//! limit, and a requester may use at most as much of a pool as remains free
//! ([`client_quota`](quorate_transport::client_quota)). Further requests wait, so a burst is not rejected. Admission
//! bounds their number and size.
//!
//! A request waits for at most half of its time budget. Once a client's request has waited that long, the client sends
//! more than the shard can serve, and long waits only delay both replies and errors. Its requests then wait for at most
//! [`OVERLOAD_WAIT_MAX`], until its queue is empty. This follows CoDel as adapted to servers (Maurer, "Fail at Scale").
//!
//! A request of a client can wait for a forwarded request on another node, and both can wait for a page from a third.
//! Each [`Stage`] has its own pools, so that the nodes cannot fill them with requests that wait for each other.
//!
//! # Limitations
//!
//! - Requests from a member do not name their client, so they count toward the member. A client has only its quota of
//!   them in that member's queue, which bounds the wait of other clients.
//! - Reads and merges of single copies do not wait here. The pools of their coordinators bound their number.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_protocol::types::Instant;
use quorate_protocol::wire::{Body as _, Failure, Kind, Request, ScanRequest};
use quorate_shard::{Source, deadline_of};
use quorate_transport::client_quota::within_fair_share;

use crate::limits::admission::{RETRY_AFTER, RequesterId};

/// Maximum number of gets and puts of clients. One client's share and all forwarded requests fit an item's latch.
const ITEM_REQUESTS_MAX: usize = 1_024;
/// Maximum number of requests of clients for `.cas` tables. One client's share fills two rounds.
const REGISTER_REQUESTS_MAX: usize = 4_096;
/// Maximum total size of those requests in each stage: half of the shard's limit.
const REGISTER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of range reads of clients, and of pages for peers. The same limits apply to scans. A coordinated
/// request takes two of the shard's 512 slots, so the three stages add up to that number.
const PAGE_REQUESTS_MAX: usize = 128;
/// The longest wait in the queue of a client that overloads the shard. It is not zero, because a refusal costs CPU time
/// too, and a client without backoff sends its next request as soon as it has the error.
const OVERLOAD_WAIT_MAX: Duration = Duration::from_millis(250);
/// The interval at which waiting requests are checked for the end of their wait.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(25);

/// A kind of request for which a shard has a separate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestClass {
    Item,
    Register,
    Range,
    Scan,
}

/// The position of a request on the path from a client to the replicas. A request waits only for later stages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// A request from a client.
    Client,
    /// A client's request that another member has forwarded.
    Forwarded,
    /// A coordinator's request for a page of the local copy.
    Replica,
}

/// The part of a shard's capacity that is set aside for one class and stage of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Pool {
    class: RequestClass,
    stage: Stage,
}

impl Pool {
    /// Returns the pool of a request, or `None` if the request never waits.
    fn of(frame: &Request) -> Option<Self> {
        let stage = if frame.header.forwarded() { Stage::Forwarded } else { Stage::Client };
        let reads_register = || frame.body.address().is_some_and(|address| address.table().is_linearizable());
        let is_local_scan = || ScanRequest::decode(frame.body.to_body()).is_ok_and(|scan| !scan.use_quorum);
        let (class, stage) = match frame.kind()? {
            Kind::Update => (RequestClass::Register, stage),
            Kind::Get if reads_register() => (RequestClass::Register, stage),
            Kind::Get | Kind::Put => (RequestClass::Item, stage),
            Kind::Range => (RequestClass::Range, stage),
            Kind::RangeDigest => (RequestClass::Range, Stage::Replica),
            Kind::Scan if stage == Stage::Forwarded && is_local_scan() => (RequestClass::Scan, Stage::Replica),
            Kind::Scan | Kind::Snapshot => (RequestClass::Scan, stage),
            Kind::EmptyPartitions if stage == Stage::Client => (RequestClass::Scan, stage),
            _ => return None,
        };
        Some(Self { class, stage })
    }

    /// Returns the size of the pool in a shard with this memory budget.
    const fn limit(self, shard_bytes_max: usize) -> PoolUsage {
        let (requests, bytes) = match self.class {
            RequestClass::Item => (ITEM_REQUESTS_MAX, shard_bytes_max / 2),
            RequestClass::Register => (REGISTER_REQUESTS_MAX, REGISTER_BYTES_MAX),
            RequestClass::Range | RequestClass::Scan => (PAGE_REQUESTS_MAX, shard_bytes_max / 8),
        };
        PoolUsage { requests: if matches!(self.stage, Stage::Forwarded) { requests / 2 } else { requests }, bytes }
    }
}

/// The number and total size of started requests.
#[derive(Debug, Clone, Copy, Default)]
struct PoolUsage {
    requests: usize,
    bytes: usize,
}

/// The claim of one request on its pool. Pass it to [`FairQueue::release`] when the shard replies.
#[derive(Debug)]
pub(super) struct PoolSlot {
    pool: Pool,
    requester: RequesterId,
    bytes: usize,
}

/// A request that has not been passed to the shard yet.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) source: Source,
    pub(super) frame: Request,
}

/// The started and the waiting requests of one requester in one pool.
#[derive(Debug, Default)]
struct RequesterQueue {
    started: PoolUsage,
    waiting: VecDeque<QueuedRequest>,
    /// Whether a request of a client has expired since `waiting` was last empty.
    is_overloaded: bool,
}

/// The state of a shard's memory budget for requests in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestMemory {
    /// The shard accepts new requests.
    Available,
    /// The shard would reject a new request. Reads can cause this, because their size is unknown when they start.
    Full,
}

/// The pools of one shard and the requests that wait for them.
#[derive(Debug)]
pub(super) struct FairQueue {
    totals: PoolTotals,
    /// The requesters that have started or waiting requests.
    queues: BTreeMap<(Pool, RequesterId), RequesterQueue>,
    waiting: usize,
    expired_at: Instant,
}

/// The usage of every pool by all requesters.
#[derive(Debug)]
struct PoolTotals {
    /// Indexed by class and stage.
    usage: [[PoolUsage; 3]; 4],
    shard_bytes_max: usize,
}

impl PoolTotals {
    /// Returns whether a requester that uses `own` of `pool` may start another request.
    const fn has_room(&self, pool: Pool, own: PoolUsage, memory: RequestMemory) -> bool {
        let total = self.usage[pool.class as usize][pool.stage as usize];
        let limit = pool.limit(self.shard_bytes_max);
        (matches!(memory, RequestMemory::Available) || matches!(pool.stage, Stage::Replica))
            && within_fair_share(own.requests, total.requests, limit.requests)
            && within_fair_share(own.bytes, total.bytes, limit.bytes)
    }

    fn add(&mut self, own: &mut PoolUsage, slot: &PoolSlot) {
        for usage in [own, &mut self.usage[slot.pool.class as usize][slot.pool.stage as usize]] {
            usage.requests += 1;
            usage.bytes += slot.bytes;
        }
    }

    fn remove(&mut self, own: &mut PoolUsage, slot: &PoolSlot) {
        for usage in [own, &mut self.usage[slot.pool.class as usize][slot.pool.stage as usize]] {
            usage.requests -= 1;
            usage.bytes -= slot.bytes;
        }
    }
}

impl FairQueue {
    /// Creates the queue of a shard whose requests in flight may hold `shard_bytes_max` bytes.
    pub(super) fn new(shard_bytes_max: usize) -> Self {
        let totals = PoolTotals { usage: Default::default(), shard_bytes_max };
        Self { totals, queues: BTreeMap::new(), waiting: 0, expired_at: Instant::default() }
    }

    /// Returns the request if the shard may handle it now, with its slot if it needs one. Otherwise, queues it.
    pub(super) fn push(
        &mut self,
        now: Instant,
        requester: RequesterId,
        request: QueuedRequest,
        memory: RequestMemory,
    ) -> Option<(QueuedRequest, Option<PoolSlot>)> {
        let Some(pool) = Pool::of(&request.frame) else { return Some((request, None)) };
        let queue = self.queues.entry((pool, requester)).or_default();
        // The shard rejects a late request at once.
        if queue.waiting.is_empty() && self.totals.has_room(pool, queue.started, memory)
            || now >= deadline_of(request.source, &request.frame.header)
        {
            let slot = PoolSlot { pool, requester, bytes: request.frame.body.body_bytes() };
            self.totals.add(&mut queue.started, &slot);
            return Some((request, Some(slot)));
        }
        queue.is_overloaded &= !queue.waiting.is_empty();
        queue.waiting.push_back(request);
        self.waiting += 1;
        None
    }

    /// Returns whether [`Self::pop`] would return a request.
    pub(super) fn is_ready(&self, memory: RequestMemory) -> bool {
        self.next(memory).is_some()
    }

    /// Removes a waiting request that may start, from the requester that has the fewest started ones.
    pub(super) fn pop(&mut self, memory: RequestMemory) -> Option<(QueuedRequest, PoolSlot)> {
        let (pool, requester) = self.next(memory)?;
        let queue = self.queues.get_mut(&(pool, requester))?;
        let request = queue.waiting.pop_front()?;
        self.waiting -= 1;
        let slot = PoolSlot { pool, requester, bytes: request.frame.body.body_bytes() };
        self.totals.add(&mut queue.started, &slot);
        Some((request, slot))
    }

    fn next(&self, memory: RequestMemory) -> Option<(Pool, RequesterId)> {
        if self.waiting == 0 {
            return None;
        }
        let ready = self.queues.iter().filter_map(|(&(pool, requester), queue)| {
            let rank = (queue.started.requests, queue.waiting.front()?.source.arrived);
            self.totals.has_room(pool, queue.started, memory).then_some((rank, (pool, requester)))
        });
        ready.min().map(|(_, key)| key)
    }

    /// Returns the slot of a request that the shard has answered or passed to another shard.
    pub(super) fn release(&mut self, slot: &PoolSlot) {
        let key = (slot.pool, slot.requester);
        let queue = self.queues.get_mut(&key).expect("a requester with a started request has a queue");
        self.totals.remove(&mut queue.started, slot);
        if queue.started.requests == 0 && queue.waiting.is_empty() {
            self.queues.remove(&key);
        }
    }

    /// Returns the time at which [`Self::take_expired`] must be called next.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        (self.waiting > 0).then(|| self.expired_at.after(EXPIRY_INTERVAL))
    }

    /// Removes the requests that have waited for as long as they may. Their senders can still try another node.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<QueuedRequest> {
        let mut expired = Vec::new();
        if self.next_deadline().is_none_or(|due| now < due) {
            return expired;
        }
        self.expired_at = now;
        self.queues.retain(|(pool, _), queue| {
            for request in std::mem::take(&mut queue.waiting) {
                let waited = now.since(request.source.arrived);
                let remaining = deadline_of(request.source, &request.frame.header).since(now);
                if waited < remaining && !(queue.is_overloaded && waited >= OVERLOAD_WAIT_MAX) {
                    queue.waiting.push_back(request);
                    continue;
                }
                // A request with a short time budget can expire in a queue that is still healthy.
                queue.is_overloaded |= pool.stage == Stage::Client && waited >= 2 * OVERLOAD_WAIT_MAX;
                expired.push(request);
            }
            queue.started.requests > 0 || !queue.waiting.is_empty()
        });
        self.waiting -= expired.len();
        expired
    }
}

/// Returns the error for a request from [`FairQueue::take_expired`].
pub(super) fn expiry_failure() -> Failure {
    let text = "shard overloaded: the request waited too long and was not started; a client may use at most as many \
        of a shard's slots and bytes as remain free; retry with backoff, or send fewer requests at once";
    Failure::overloaded(text, RETRY_AFTER)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_pki::Role;
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::wire::{Frame, Header};
    use quorate_shard::SourceId;

    use super::RequestMemory::{Available, Full};
    use super::*;
    use crate::limits::admission::{Admission, AdmissionPermit};

    const MIB: usize = 1024 * 1024;
    const BUDGET_MS: u32 = 1_000;

    fn permits() -> [AdmissionPermit; 2] {
        let admission = Admission::new(128 * MIB);
        ["greedy", "other"].map(|name| admission.for_role(&Role::client(name).unwrap()).admit(0).unwrap())
    }

    fn frame(kind: Kind, body: impl Into<Bytes>) -> Frame {
        Frame::new(Header::new(kind, 0, BUDGET_MS, LayoutId::default()), body.into())
    }

    /// Returns the slot of the request, or `None` if it has to wait.
    fn push(queue: &mut FairQueue, permit: &AdmissionPermit, frame: &Frame, memory: RequestMemory) -> Option<PoolSlot> {
        let source = Source::new(SourceId::new(0), Instant::default());
        let mut request = QueuedRequest { source, frame: frame.clone().into() };
        request.frame.decode().unwrap_or_default();
        queue.push(source.arrived, permit.requester(), request, memory).map(|(_, slot)| slot.unwrap())
    }

    #[test]
    fn requester_that_fills_every_pool_leaves_room_in_each() {
        let [greedy, other] = permits();
        let large = |kind| frame(kind, vec![0; MIB]);
        let cases = [
            (frame(Kind::Get, "\x01t"), 512),
            (frame(Kind::Get, "\x05t.cas\0\x01k\0\0\0\0"), 2_048),
            (frame(Kind::Range, ""), 64),
            (frame(Kind::Scan, ""), 64),
            (frame(Kind::RangeDigest, ""), 64),
            (Frame::new(frame(Kind::Range, "").header.as_forwarded(), Bytes::new()), 32),
        ];
        for cases in [&cases[..], &[(large(Kind::Put), 4), (large(Kind::Update), 8)]] {
            let mut queue = FairQueue::new(16 * MIB);
            for (frame, share) in cases {
                let slots: Vec<_> = std::iter::from_fn(|| push(&mut queue, &greedy, frame, Available)).collect();
                assert_eq!(slots.len(), *share, "{:?}", frame.header);
                let slot = push(&mut queue, &other, frame, Available).unwrap();
                queue.release(&slot);
                assert!(!queue.is_ready(Available));
                queue.release(&slots[0]);
                assert!(queue.pop(Available).is_some() && queue.pop(Available).is_none());
            }
        }
    }

    #[test]
    fn freed_memory_goes_to_the_smallest_user_first() {
        let [greedy, other] = permits();
        let mut queue = FairQueue::new(16 * MIB);
        let get = frame(Kind::Get, "\x01t");
        push(&mut queue, &greedy, &get, Available).unwrap();
        assert!([&greedy, &other].iter().all(|permit| push(&mut queue, permit, &get, Full).is_none()));
        assert!(push(&mut queue, &other, &frame(Kind::RangeDigest, ""), Full).is_some());
        assert!(queue.pop(Full).is_none());
        assert_eq!(queue.pop(Available).unwrap().1.requester, other.requester());
    }

    #[test]
    fn request_waits_for_half_of_its_budget() {
        let [permit, _] = permits();
        let mut queue = FairQueue::new(16 * MIB);
        assert!(push(&mut queue, &permit, &frame(Kind::Range, ""), Full).is_none());
        let at = |percent: u32| Instant::default().after(Duration::from_millis((BUDGET_MS * percent / 100).into()));
        assert!(queue.take_expired(at(40)).is_empty());
        assert_eq!(queue.take_expired(at(50)).len(), 1);
        assert!(queue.queues.is_empty() && queue.next_deadline().is_none());
    }

    #[test]
    fn wait_is_short_from_the_first_expiry_until_the_queue_is_empty() {
        let [permit, _] = permits();
        let mut queue = FairQueue::new(16 * MIB);
        let at = |millis| Instant::default().after(Duration::from_millis(millis));
        let push_at = |queue: &mut FairQueue, millis, memory| {
            let source = Source::new(SourceId::new(0), at(millis));
            let request = QueuedRequest { source, frame: frame(Kind::Range, "").into() };
            queue.push(source.arrived, permit.requester(), request, memory).is_some()
        };
        assert!(push_at(&mut queue, 0, Available));
        assert!([0, 200, 400].into_iter().all(|millis| !push_at(&mut queue, millis, Full)));
        assert!(queue.take_expired(at(470)).is_empty());
        assert_eq!(queue.take_expired(at(500)).len(), 2);
        assert_eq!(queue.take_expired(at(650)).len(), 1);

        assert!(!push_at(&mut queue, 700, Full));
        assert!(queue.take_expired(at(1_100)).is_empty());
    }
}
