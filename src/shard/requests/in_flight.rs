//! The requests under way in a shard by their names, what they hold in memory, and what is said when that is too much.
//!
//! ```text
//!   begun    value of a put, body of a relayed request        refused from `bytes_max` on: 429, nothing was begun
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

use super::operation::{Operation, Relay, Request, Stage};
use super::timers::{Timer, Timers};
use crate::env::{RELAY, RETRY_AFTER};

/// Requests of one shard at once; more are refused as overloaded. Each holds a few hundred bytes beside those that are
/// counted.
pub(crate) const OPERATIONS_MAX: usize = 16_384;

/// Operations of one shard whose clients were told and that wait for an owner that is late.
const LINGERING_MAX: usize = 8_192;

/// Bytes that the requests under way in all shards of a node hold, before no more are begun: a hundred values of 1 MiB,
/// or a full count of small ones.
const NODE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// A shard's part of them is not less than two of the largest values.
const SHARD_BYTES_MIN: usize = 16 * 1024 * 1024;

/// Everything under way.
#[derive(Debug)]
pub(crate) struct Operations {
    slab: Slab<Operation>,
    relays: Slab<Relay>,
    timers: Timers,
    next_tag: u32,
    /// Operations whose clients were told.
    lingering: usize,
    /// Bytes that operations and relays hold.
    bytes: usize,
    bytes_max: usize,
}

impl Operations {
    /// Nothing under way; from `bytes_max` bytes on nothing more is begun.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let (slab, relays, timers) = (Slab::new(), Slab::new(), Timers::default());
        Self { slab, relays, timers, next_tag: 0, lingering: 0, bytes: 0, bytes_max }
    }

    /// Bytes that all of them hold.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether one more request may be begun.
    pub(super) fn admit(&self) -> Result<(), Failure> {
        if self.len() >= OPERATIONS_MAX {
            let text =
                format!("{} requests are under way in this shard, which is its limit; ask again, slower", self.len());
            return Err(Failure::overloaded(text, RETRY_AFTER));
        }
        if self.bytes >= self.bytes_max { Err(self.too_heavy(self.bytes_max)) } else { Ok(()) }
    }

    /// Takes the weight of a copy that was read for an operation, if there is room for it.
    pub(super) fn charge_copy(&mut self, id: u64, bytes: usize) -> Result<(), Failure> {
        let limit = 2 * self.bytes_max;
        if self.charge_within(id, bytes, limit) { Ok(()) } else { Err(self.too_heavy(limit)) }
    }

    fn too_heavy(&self, limit: usize) -> Failure {
        let held = self.bytes;
        let text =
            format!("the requests under way in this shard hold {held} bytes; the limit is {limit}; ask again, slower");
        Failure::overloaded(text, RETRY_AFTER)
    }

    /// Adds to what an operation holds.
    pub(super) fn charge(&mut self, id: u64, bytes: usize) {
        self.charge_within(id, bytes, usize::MAX);
    }

    /// Adds to what an operation holds, unless all of them would hold more than this; one that is alone may.
    fn charge_within(&mut self, id: u64, bytes: usize, limit: usize) -> bool {
        let all = self.bytes;
        let Some(operation) = self.get_mut(id) else { return true };
        let alone = operation.charged == all;
        if !alone && all.saturating_add(bytes) > limit {
            return false;
        }
        operation.charged += bytes;
        self.bytes += bytes;
        true
    }

    /// Those that somebody waits for.
    pub(crate) fn len(&self) -> usize {
        self.slab.len() + self.relays.len() - self.lingering
    }

    /// Keeps an operation whose client was told until its last owner has confirmed, or false: there are too many, and
    /// an exchange will see to it.
    pub(super) fn linger(&mut self, id: u64) -> bool {
        if self.lingering >= LINGERING_MAX || self.bytes > self.bytes_max / 2 {
            return false;
        }
        let Some(operation) = self.get_mut(id) else { return false };
        if operation.stage == Stage::Open {
            operation.stage = Stage::Lingering;
            self.lingering += 1;
        }
        true
    }

    /// Takes an operation in and names it.
    pub(super) fn insert(&mut self, mut operation: Operation) -> u64 {
        operation.charged = match &operation.request {
            Request::Get { .. } => 0,
            Request::Put(work) => work.request.body_bytes(),
        };
        self.bytes += operation.charged;
        let (tag, deadline, place) = (self.tag(), operation.deadline, self.slab.vacant_entry());
        let id = name(place.key(), tag);
        operation.id = id;
        place.insert(operation);
        self.arm(deadline, id, Timer::Deadline);
        id
    }

    /// Takes a relay in and names it.
    pub(super) fn insert_relay(&mut self, mut relay: Relay) -> u64 {
        self.bytes += relay.body.len();
        let (tag, deadline, place) = (self.tag(), relay.deadline, self.relays.vacant_entry());
        let id = name(place.key(), tag) | RELAY;
        relay.id = id;
        place.insert(relay);
        self.arm(deadline, id, Timer::Deadline);
        id
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Operation> {
        self.slab.get_mut(place_of(id)).filter(|operation| operation.id == id)
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<Operation> {
        let lingering = self.get_mut(id)?.stage != Stage::Open;
        self.lingering -= usize::from(lingering);
        let operation = self.slab.try_remove(place_of(id))?;
        self.bytes -= operation.charged;
        Some(operation)
    }

    pub(super) fn relay_mut(&mut self, id: u64) -> Option<&mut Relay> {
        self.relays.get_mut(place_of(id)).filter(|relay| relay.id == id)
    }

    pub(super) fn remove_relay(&mut self, id: u64) -> Option<Relay> {
        self.relay_mut(id)?;
        let relay = self.relays.try_remove(place_of(id))?;
        self.bytes -= relay.body.len();
        Some(relay)
    }

    /// Gives an operation another name: nothing that was asked under the old one finds it any more.
    pub(super) fn rename(&mut self, id: u64) -> Option<u64> {
        let new = name(place_of(id), self.tag());
        let operation = self.get_mut(id)?;
        operation.id = new;
        let deadline = operation.deadline;
        self.arm(deadline, new, Timer::Deadline);
        Some(new)
    }

    /// The same of a relay.
    pub(super) fn rename_relay(&mut self, id: u64) -> Option<u64> {
        let new = name(place_of(id), self.tag()) | RELAY;
        let relay = self.relay_mut(id)?;
        relay.id = new;
        let deadline = relay.deadline;
        self.arm(deadline, new, Timer::Deadline);
        Some(new)
    }

    /// The names of the operations in a partition.
    pub(super) fn of(&self, partition: PartitionId) -> Vec<u64> {
        let here = self.slab.iter().filter(|(_, operation)| operation.partition == partition);
        here.map(|(_, operation)| operation.id).collect()
    }

    /// The names of the relays in a partition.
    pub(super) fn relays_of(&self, partition: PartitionId) -> Vec<u64> {
        self.relays.iter().filter(|(_, relay)| relay.partition == partition).map(|(_, relay)| relay.id).collect()
    }

    /// The names of all operations.
    pub(super) fn correlations(&self) -> Vec<u64> {
        self.slab.iter().map(|(_, operation)| operation.id).collect()
    }

    /// The names of the relays that wait for a peer.
    pub(super) fn relays_to(&self, peer: PeerIndex) -> Vec<u64> {
        self.relays.iter().filter(|(_, relay)| relay.to == peer).map(|(_, relay)| relay.id).collect()
    }

    pub(super) fn arm(&mut self, at: Instant, id: u64, timer: Timer) {
        self.timers.arm(at, id, timer);
    }

    /// When the next timer is due whose subject is still under way.
    pub(crate) fn next_timer(&mut self) -> Option<Instant> {
        self.first_timer().map(|(at, _, _)| at)
    }

    /// The next timer that is due and whose subject is still under way.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(u64, Timer)> {
        let (at, id, timer) = self.first_timer()?;
        if at > now {
            return None;
        }
        self.timers.pop(timer);
        Some((id, timer))
    }

    fn first_timer(&mut self) -> Option<(Instant, u64, Timer)> {
        let Self { slab, relays, timers, .. } = self;
        timers.first(|id| match is_relay(id) {
            true => relays.get(place_of(id)).is_some_and(|relay| relay.id == id),
            false => slab.get(place_of(id)).is_some_and(|operation| operation.id == id),
        })
    }

    /// Never 0 and below 2^29, so that names never repeat soon and bits 61 to 63 are free.
    fn tag(&mut self) -> u32 {
        self.next_tag = (self.next_tag + 1) & 0x1fff_ffff;
        self.next_tag.max(1)
    }
}

/// A shard's part of the node's bound.
pub(super) fn bytes_max(shards: u16) -> usize {
    (NODE_BYTES_MAX / usize::from(shards.max(1))).max(SHARD_BYTES_MIN)
}

/// Whether a name is that of a relayed request.
pub(super) const fn is_relay(id: u64) -> bool {
    id & RELAY != 0
}

fn name(at: usize, tag: u32) -> u64 {
    u64::from(tag) << 32 | at as u64
}

/// Where in its slab a name leads.
fn place_of(id: u64) -> usize {
    usize::try_from(id & 0xffff_ffff).unwrap_or(usize::MAX)
}
