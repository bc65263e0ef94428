//! The table of a shard's requests in flight, with their IDs, timers and admission control.
//!
//! # IDs
//!
//! A request's ID is the correlation ID of the frames sent on its behalf. The low 32 bits are an index into a slab.
//! Bits 32 to 60 hold a tag that changes with each new ID, so a late reply or timer does not match a later request at
//! the same index. The ID of a forwarded request also has `FORWARD_BIT` set.
//!
//! # Memory limits
//!
//! Each request is charged for the large buffers that it holds. The limits derive from the shard's budget, `bytes_max`:
//!
//! | Memory                              | Limit           | At the limit                                       |
//! |-------------------------------------|-----------------|----------------------------------------------------|
//! | Body of a put or forwarded request  | `bytes_max`     | New requests are rejected before they start.       |
//! | Copy of an item returned by a read  | `2 * bytes_max` | The request is rejected before it writes anything. |
//! | Record that is being replicated     | none            |                                                    |
//! | Acknowledged put that awaits owners | `bytes_max / 2` | The put is dropped and left to anti-entropy.       |
//!
//! Each limit is compared with the total for all requests. A rejected request fails as overloaded (HTTP 429). A request
//! that is the only one holding memory may exceed the limits, or else an item of the maximum size could be unreadable.
//!
//! The number of requests is limited as well ([`OPERATIONS_MAX`]), because the cost of a small request is mostly fixed
//! overhead.

use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body, Failure};
use slab::Slab;

use super::offer::{OfferState, PutsByItem};
use super::operation::{ClientRequest, ForwardedRequest, Operation, OperationStage};
use super::timers::{RequestTimers, TimerKind};
use super::witness::WitnessState;
use crate::env::{FORWARD_BIT, RETRY_AFTER};

/// The maximum number of unanswered requests in one shard. Further requests are rejected as overloaded.
///
/// Each request uses a few hundred bytes that are not charged to the memory budget.
pub(crate) const OPERATIONS_MAX: usize = 16_384;

/// The maximum number of acknowledged puts that one shard keeps while they wait for slow owners.
const ACKED_MAX: usize = 8_192;

/// The coordinated and forwarded requests of one shard, indexed by ID.
#[derive(Debug)]
pub(crate) struct InFlightRequests {
    operations: Slab<Operation>,
    forwards: Slab<ForwardedRequest>,
    timers: RequestTimers,
    pub(super) puts: PutsByItem,
    /// The counter that distinguishes the IDs of successive requests that use the same slab entry.
    next_tag: u32,
    /// The number of operations whose clients have already been answered.
    acked: usize,
    /// The bytes of the shard's memory budget that all coordinated and forwarded requests use.
    bytes: usize,
    bytes_max: usize,
}

impl InFlightRequests {
    /// Creates an empty table that admits new requests while fewer than `bytes_max` bytes are charged.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let operations = Slab::new();
        let forwards = Slab::new();
        let timers = RequestTimers::default();
        Self { operations, forwards, timers, puts: PutsByItem::default(), next_tag: 0, acked: 0, bytes: 0, bytes_max }
    }

    /// Returns the bytes of the shard's memory budget that the requests in flight use.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Fails as overloaded if the shard has reached its request limit or its memory budget.
    pub(super) fn check_capacity(&self) -> Result<(), Failure> {
        if self.len() >= OPERATIONS_MAX {
            let message =
                format!("too many requests in flight in this shard (limit: {}); retry at a lower rate", self.len());
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        if self.bytes >= self.bytes_max { Err(self.memory_limit_error(self.bytes_max)) } else { Ok(()) }
    }

    /// Charges a replica's read reply to the shard's memory budget on behalf of a get or put, or fails as overloaded if
    /// usage would exceed twice the budget.
    pub(super) fn charge_reply(&mut self, id: u64, bytes: usize) -> Result<(), Failure> {
        let limit = 2 * self.bytes_max;
        if self.try_charge(id, bytes, limit) { Ok(()) } else { Err(self.memory_limit_error(limit)) }
    }

    fn memory_limit_error(&self, limit: usize) -> Failure {
        let used = self.bytes;
        let message =
            format!("too much data in flight in this shard ({used} bytes, limit: {limit}); retry at a lower rate");
        Failure::overloaded(message, RETRY_AFTER)
    }

    /// Charges `bytes` of memory to a get or put, even if that exceeds the shard's memory budget.
    pub(super) fn charge(&mut self, id: u64, bytes: usize) {
        self.try_charge(id, bytes, usize::MAX);
    }

    /// Charges `bytes` to an operation, or returns `false` if the total would exceed `limit`.
    ///
    /// The limit does not apply if no other request holds memory. An unknown ID is ignored and returns `true`.
    fn try_charge(&mut self, id: u64, bytes: usize, limit: usize) -> bool {
        let total = self.bytes;
        let Some(operation) = self.get_mut(id) else { return true };
        let is_only_request = operation.charged_bytes == total;
        if !is_only_request && total.saturating_add(bytes) > limit {
            return false;
        }
        operation.charged_bytes += bytes;
        self.bytes += bytes;
        true
    }

    /// Returns the number of requests whose clients are still waiting for a reply.
    pub(crate) fn len(&self) -> usize {
        self.operations.len() + self.forwards.len() - self.acked
    }

    /// Keeps a put in flight after it was acknowledged to the client, so that it can wait for the remaining owners to
    /// reply.
    ///
    /// Returns `false` if there are too many such puts or more than half of the shard's memory budget is in use. The
    /// caller then removes the put and relies on anti-entropy to update those owners.
    pub(super) fn try_keep_acked(&mut self, id: u64) -> bool {
        if self.acked >= ACKED_MAX || self.bytes > self.bytes_max / 2 {
            return false;
        }
        let operation = self.operations.get_mut(slab_index(id)).filter(|operation| operation.id == id);
        let Some(operation) = operation else { return false };
        if operation.stage == OperationStage::Pending {
            self.puts.remove(operation);
            operation.stage = OperationStage::Acked;
            self.acked += 1;
        }
        true
    }

    /// Adds an operation, sets its deadline timer and returns its new ID. The caller must call `check_capacity` first.
    pub(super) fn insert(&mut self, mut operation: Operation) -> u64 {
        operation.charged_bytes = match &operation.request {
            ClientRequest::Get { .. } => 0,
            ClientRequest::Put(put) => put.request.body_bytes(),
        };
        self.bytes += operation.charged_bytes;
        self.puts.add(&operation);
        let tag = self.allocate_tag();
        let deadline = operation.deadline;
        let entry = self.operations.vacant_entry();
        let id = make_id(entry.key(), tag);
        operation.id = id;
        entry.insert(operation);
        self.set_timer(deadline, id, TimerKind::Deadline);
        id
    }

    /// Adds a forwarded request, sets its deadline timer and returns its new ID. The caller must call `check_capacity`
    /// first.
    pub(super) fn insert_forward(&mut self, mut forward: ForwardedRequest) -> u64 {
        self.bytes += forward.body.body_bytes();
        let tag = self.allocate_tag();
        let deadline = forward.deadline;
        let entry = self.forwards.vacant_entry();
        let id = make_id(entry.key(), tag) | FORWARD_BIT;
        forward.id = id;
        entry.insert(forward);
        self.set_timer(deadline, id, TimerKind::Deadline);
        id
    }

    pub(super) fn get(&self, id: u64) -> Option<&Operation> {
        self.operations.get(slab_index(id)).filter(|operation| operation.id == id)
    }

    /// Returns the state of an operation's offer. A get or a finished operation has none.
    pub(super) fn offer_of(&self, id: u64) -> OfferState {
        match self.get(id).map(|operation| &operation.request) {
            Some(ClientRequest::Put(put)) => put.offer,
            _ => OfferState::None,
        }
    }

    /// Lets a put wait if another put of its item has an open offer, and returns whether it does.
    pub(super) fn try_wait_for_offer(&mut self, id: u64) -> bool {
        let operation = self.operations.get(slab_index(id)).filter(|operation| operation.id == id);
        operation.is_some_and(|operation| self.puts.try_wait(operation))
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Operation> {
        self.operations.get_mut(slab_index(id)).filter(|operation| operation.id == id)
    }

    /// Removes an operation and releases its memory charge. Its timers are discarded lazily.
    pub(crate) fn remove(&mut self, id: u64) -> Option<Operation> {
        let was_acked = self.get_mut(id)?.stage != OperationStage::Pending;
        self.acked -= usize::from(was_acked);
        let operation = self.operations.try_remove(slab_index(id))?;
        self.bytes -= operation.charged_bytes;
        if !was_acked {
            self.puts.remove(&operation);
        }
        Some(operation)
    }

    pub(super) fn forward_mut(&mut self, id: u64) -> Option<&mut ForwardedRequest> {
        self.forwards.get_mut(slab_index(id)).filter(|forward| forward.id == id)
    }

    pub(super) fn remove_forward(&mut self, id: u64) -> Option<ForwardedRequest> {
        self.forward_mut(id)?;
        let forward = self.forwards.try_remove(slab_index(id))?;
        self.bytes -= forward.body.body_bytes();
        Some(forward)
    }

    /// Gives an operation a new ID and returns it, so that replies and timers with the old ID no longer match.
    ///
    /// Only the deadline timer is set again under the new ID, and a witness has to be asked again.
    pub(super) fn reassign_id(&mut self, id: u64) -> Option<u64> {
        let new_id = make_id(slab_index(id), self.allocate_tag());
        let operation = self.get_mut(id)?;
        operation.id = new_id;
        operation.witness = WitnessState::default();
        let deadline = operation.deadline;
        self.set_timer(deadline, new_id, TimerKind::Deadline);
        Some(new_id)
    }

    /// Gives a forwarded request a new ID, so that replies and timers with the old ID no longer match.
    pub(super) fn reassign_forward_id(&mut self, id: u64) -> Option<u64> {
        let new_id = make_id(slab_index(id), self.allocate_tag()) | FORWARD_BIT;
        let forward = self.forward_mut(id)?;
        forward.id = new_id;
        let deadline = forward.deadline;
        self.set_timer(deadline, new_id, TimerKind::Deadline);
        Some(new_id)
    }

    /// Returns the IDs of the operations on `partition`.
    pub(super) fn ids_in_partition(&self, partition: PartitionId) -> Vec<u64> {
        let matching = self.operations.iter().filter(|(_, operation)| operation.partition == partition);
        matching.map(|(_, operation)| operation.id).collect()
    }

    /// Returns the IDs of the forwarded requests for `partition`.
    pub(super) fn forward_ids_in_partition(&self, partition: PartitionId) -> Vec<u64> {
        self.forwards
            .iter()
            .filter(|(_, forward)| forward.partition == partition)
            .map(|(_, forward)| forward.id)
            .collect()
    }

    /// Returns the purge epoch of every coordinated and forwarded request.
    pub(crate) fn purge_epochs(&self) -> impl Iterator<Item = PurgeEpoch> {
        let forwards = self.forwards.iter().map(|(_, forward)| forward.purge_epoch);
        self.operations.iter().map(|(_, operation)| operation.purge_epoch).chain(forwards)
    }

    /// Returns the IDs of all operations, excluding forwarded requests.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.operations.iter().map(|(_, operation)| operation.id).collect()
    }

    /// Returns the IDs of the forwarded requests that wait for a reply from `peer`.
    pub(super) fn forward_ids_to_peer(&self, peer: PeerIndex) -> Vec<u64> {
        let waiting = self.forwards.iter().filter(|(_, forward)| forward.unanswered.contains(&peer));
        waiting.map(|(_, forward)| forward.id).collect()
    }

    pub(super) fn set_timer(&mut self, at: Instant, id: u64, timer: TimerKind) {
        self.timers.set(at, id, timer);
    }

    /// Returns the time of the earliest timer whose request is still in flight.
    pub(crate) fn next_timer(&mut self) -> Option<Instant> {
        self.first_timer().map(|(at, _, _)| at)
    }

    /// Removes and returns the earliest timer that is due at `now` and whose request is still in flight.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(u64, TimerKind)> {
        let (at, id, timer) = self.first_timer()?;
        if at > now {
            return None;
        }
        self.timers.pop(timer);
        Some((id, timer))
    }

    fn first_timer(&mut self) -> Option<(Instant, u64, TimerKind)> {
        let Self { operations, forwards, timers, .. } = self;
        timers.peek(|id| match is_forward_id(id) {
            true => forwards.get(slab_index(id)).is_some_and(|forward| forward.id == id),
            false => operations.get(slab_index(id)).is_some_and(|operation| operation.id == id),
        })
    }

    /// Returns the tag that distinguishes a new request ID from earlier IDs with the same slab index.
    ///
    /// A tag is never zero, so no ID is zero. It has 29 bits, which makes reuse rare and leaves bits 61 to 63 of the ID
    /// free for the flags of `Correlation`.
    fn allocate_tag(&mut self) -> u32 {
        self.next_tag = (self.next_tag + 1) & 0x1fff_ffff;
        self.next_tag.max(1)
    }
}

/// Returns whether `id` identifies a request that this node forwarded, as opposed to one that it coordinates.
pub(super) const fn is_forward_id(id: u64) -> bool {
    id & FORWARD_BIT != 0
}

fn make_id(index: usize, tag: u32) -> u64 {
    u64::from(tag) << 32 | index as u64
}

/// Returns the slab index that is encoded in `id`.
fn slab_index(id: u64) -> usize {
    usize::try_from(id & 0xffff_ffff).unwrap_or(usize::MAX)
}
