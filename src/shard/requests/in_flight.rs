//! The requests under way in a shard by their names, what they hold in memory, and what is said when that is too much.
//!
//! ```text
//!   begun    value of a put, body of a relayed request        refused from `shard_bytes_max` on: 429, nothing was begun
//!   written  the record that is sent to the other owners
//!   read     each copy that an owner sends                     refused from twice that on: 429, nothing was written
//!   told     its client has the answer, an owner is late       kept up to half of it; an exchange does it later
//! ```
//!
//! Requests are counted too ([`OPERATIONS_MAX`]): small ones cost more than their bytes. A request that is alone may be
//! larger than the bounds, or an item at its limit could never be read.

use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body, Failure};
use slab::Slab;

use super::operation::{ClientRequest, ForwardedRequest, Operation, OperationStage};
use super::timers::{RequestTimers, TimerKind};
use crate::env::{FORWARD_BIT, RETRY_AFTER};

/// Requests of one shard at once; more are refused as overloaded. Each holds a few hundred bytes beside those that are
/// counted.
pub(crate) const OPERATIONS_MAX: usize = 16_384;

/// Operations of one shard whose clients were told and that wait for an owner that is late.
const ACKED_MAX: usize = 8_192;

/// Bytes that the requests under way in all shards of a node hold, before no more are begun: a hundred values of 1 MiB,
/// or a full count of small ones.
const NODE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// A shard's part of them is not less than two of the largest values.
const SHARD_BYTES_MIN: usize = 16 * 1024 * 1024;

/// Everything under way.
#[derive(Debug)]
pub(crate) struct InFlightRequests {
    operations: Slab<Operation>,
    forwards: Slab<ForwardedRequest>,
    timers: RequestTimers,
    next_tag: u32,
    /// Operations whose clients were told.
    acked: usize,
    /// Bytes that operations and relays hold.
    bytes: usize,
    bytes_max: usize,
}

impl InFlightRequests {
    /// Nothing under way; from `shard_bytes_max` bytes on nothing more is begun.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let (operations, forwards, timers) = (Slab::new(), Slab::new(), RequestTimers::default());
        Self { operations, forwards, timers, next_tag: 0, acked: 0, bytes: 0, bytes_max }
    }

    /// Bytes that all of them hold.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether one more request may be begun.
    pub(super) fn check_capacity(&self) -> Result<(), Failure> {
        if self.len() >= OPERATIONS_MAX {
            let message =
                format!("{} requests are under way in this shard, which is its limit; ask again, slower", self.len());
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        if self.bytes >= self.bytes_max { Err(self.memory_limit_error(self.bytes_max)) } else { Ok(()) }
    }

    /// Takes the weight of a copy that was read for an operation, if there is room for it.
    pub(super) fn charge_reply(&mut self, id: u64, bytes: usize) -> Result<(), Failure> {
        let limit = 2 * self.bytes_max;
        if self.try_charge(id, bytes, limit) { Ok(()) } else { Err(self.memory_limit_error(limit)) }
    }

    fn memory_limit_error(&self, limit: usize) -> Failure {
        let used = self.bytes;
        let message =
            format!("the requests under way in this shard hold {used} bytes; the limit is {limit}; ask again, slower");
        Failure::overloaded(message, RETRY_AFTER)
    }

    /// Adds to what an operation holds.
    pub(super) fn charge(&mut self, id: u64, bytes: usize) {
        self.try_charge(id, bytes, usize::MAX);
    }

    /// Adds to what an operation holds, unless all of them would hold more than this; one that is alone may.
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

    /// Those that somebody waits for.
    pub(crate) fn len(&self) -> usize {
        self.operations.len() + self.forwards.len() - self.acked
    }

    /// Keeps an operation whose client was told until its last owner has confirmed, or false: there are too many, and
    /// an exchange will see to it.
    pub(super) fn try_keep_acked(&mut self, id: u64) -> bool {
        if self.acked >= ACKED_MAX || self.bytes > self.bytes_max / 2 {
            return false;
        }
        let Some(operation) = self.get_mut(id) else { return false };
        if operation.stage == OperationStage::Pending {
            operation.stage = OperationStage::Acked;
            self.acked += 1;
        }
        true
    }

    /// Takes an operation in and names it.
    pub(super) fn insert(&mut self, mut operation: Operation) -> u64 {
        operation.charged_bytes = match &operation.request {
            ClientRequest::Get { .. } => 0,
            ClientRequest::Put(put) => put.request.body_bytes(),
        };
        self.bytes += operation.charged_bytes;
        let (tag, deadline, entry) = (self.allocate_tag(), operation.deadline, self.operations.vacant_entry());
        let id = make_id(entry.key(), tag);
        operation.id = id;
        entry.insert(operation);
        self.set_timer(deadline, id, TimerKind::Deadline);
        id
    }

    /// Takes a relay in and names it.
    pub(super) fn insert_forward(&mut self, mut forward: ForwardedRequest) -> u64 {
        self.bytes += forward.body.len();
        let (tag, deadline, entry) = (self.allocate_tag(), forward.deadline, self.forwards.vacant_entry());
        let id = make_id(entry.key(), tag) | FORWARD_BIT;
        forward.id = id;
        entry.insert(forward);
        self.set_timer(deadline, id, TimerKind::Deadline);
        id
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Operation> {
        self.operations.get_mut(slab_index(id)).filter(|operation| operation.id == id)
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Operation> {
        let was_acked = self.get_mut(id)?.stage != OperationStage::Pending;
        self.acked -= usize::from(was_acked);
        let operation = self.operations.try_remove(slab_index(id))?;
        self.bytes -= operation.charged_bytes;
        Some(operation)
    }

    pub(super) fn forward_mut(&mut self, id: u64) -> Option<&mut ForwardedRequest> {
        self.forwards.get_mut(slab_index(id)).filter(|forward| forward.id == id)
    }

    pub(super) fn remove_forward(&mut self, id: u64) -> Option<ForwardedRequest> {
        self.forward_mut(id)?;
        let forward = self.forwards.try_remove(slab_index(id))?;
        self.bytes -= forward.body.len();
        Some(forward)
    }

    /// Gives an operation another name: nothing that was asked under the old one finds it any more.
    pub(super) fn reassign_id(&mut self, id: u64) -> Option<u64> {
        let new_id = make_id(slab_index(id), self.allocate_tag());
        let operation = self.get_mut(id)?;
        operation.id = new_id;
        let deadline = operation.deadline;
        self.set_timer(deadline, new_id, TimerKind::Deadline);
        Some(new_id)
    }

    /// The same of a relay.
    pub(super) fn reassign_forward_id(&mut self, id: u64) -> Option<u64> {
        let new_id = make_id(slab_index(id), self.allocate_tag()) | FORWARD_BIT;
        let forward = self.forward_mut(id)?;
        forward.id = new_id;
        let deadline = forward.deadline;
        self.set_timer(deadline, new_id, TimerKind::Deadline);
        Some(new_id)
    }

    /// The names of the operations in a partition.
    pub(super) fn ids_in_partition(&self, partition: PartitionId) -> Vec<u64> {
        let matching = self.operations.iter().filter(|(_, operation)| operation.partition == partition);
        matching.map(|(_, operation)| operation.id).collect()
    }

    /// The names of the relays in a partition.
    pub(super) fn forward_ids_in_partition(&self, partition: PartitionId) -> Vec<u64> {
        self.forwards
            .iter()
            .filter(|(_, forward)| forward.partition == partition)
            .map(|(_, forward)| forward.id)
            .collect()
    }

    /// The names of all operations.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.operations.iter().map(|(_, operation)| operation.id).collect()
    }

    /// The names of the relays that wait for a peer.
    pub(super) fn forward_ids_to_peer(&self, peer: PeerIndex) -> Vec<u64> {
        self.forwards.iter().filter(|(_, forward)| forward.peer == peer).map(|(_, forward)| forward.id).collect()
    }

    pub(super) fn set_timer(&mut self, at: Instant, id: u64, timer: TimerKind) {
        self.timers.set(at, id, timer);
    }

    /// When the next timer is due whose subject is still under way.
    pub(crate) fn next_timer(&mut self) -> Option<Instant> {
        self.first_timer().map(|(at, _, _)| at)
    }

    /// The next timer that is due and whose subject is still under way.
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

    /// Never 0 and below 2^29, so that names never repeat soon and bits 61 to 63 are free.
    fn allocate_tag(&mut self) -> u32 {
        self.next_tag = (self.next_tag + 1) & 0x1fff_ffff;
        self.next_tag.max(1)
    }
}

/// A shard's part of the node's bound.
pub(super) fn shard_bytes_max(shards: u16) -> usize {
    (NODE_BYTES_MAX / usize::from(shards.max(1))).max(SHARD_BYTES_MIN)
}

/// Whether a name is that of a relayed request.
pub(super) const fn is_forward_id(id: u64) -> bool {
    id & FORWARD_BIT != 0
}

fn make_id(index: usize, tag: u32) -> u64 {
    u64::from(tag) << 32 | index as u64
}

/// Where in its slab a name leads.
fn slab_index(id: u64) -> usize {
    usize::try_from(id & 0xffff_ffff).unwrap_or(usize::MAX)
}
