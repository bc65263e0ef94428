//! How much memory the values in flight may take, over all connections of a node's door together.
//!
//! A connection count alone is no bound worth having: 1,024 connections times an 8 MiB value, or a 16 MiB item in
//! base64, is more than most machines have. So bytes are charged before they are there, and given back when the last
//! reference to them is gone: for an answer that is when the socket has taken it.
//!
//! A visitor may hold no more than it leaves free ([`accounts`](quorate_transport::client_quota)). What it takes last may go
//! beyond, so that one value is never too large for an empty purse.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_protocol::types::limits::{FRAME_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_protocol::wire::FailureCode;
use quorate_transport::client_quota::{Accounts, leaves_room};

use crate::error::Refusal;
use crate::identity::Visitor;

/// Bytes of request bodies at once (see `uploads`): 64 values of the default limit, 8 of the highest. Each is
/// copied once more into the message to the shard.
pub const VALUE_BYTES_TOTAL_MAX: usize = 64 * 1024 * 1024;
/// Bytes of answers at once: the largest frame, in base64, fits beside several items at their limit.
pub const REPLY_BYTES_TOTAL_MAX: usize = 256 * 1024 * 1024;
/// Values up to this size, as most are, may use a margin: whoever has large ones under way still writes small ones.
const SMALL_BYTES: usize = 16 * 1024;
/// The margin is this part of the purse.
const MARGIN_PART: usize = 8;

const _: () = assert!(VALUE_BYTES_MAX <= VALUE_BYTES_TOTAL_MAX);
const _: () = assert!(FRAME_BYTES_MAX + FRAME_BYTES_MAX.div_ceil(3) * 4 <= REPLY_BYTES_TOTAL_MAX);

/// A purse of bytes. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Memory(Arc<State>);

#[derive(Debug)]
struct State {
    total: usize,
    held: AtomicUsize,
    visitors: Accounts<AtomicUsize, Visitor>,
    refused: Arc<AtomicU64>,
}

/// Bytes taken from a purse, until it is dropped.
#[derive(Debug)]
pub struct Charge {
    memory: Memory,
    own: Arc<AtomicUsize>,
    bytes: usize,
}

impl Memory {
    /// A purse of `total` bytes. What it does not pay for is counted in `refused`.
    pub fn new(total: usize, refused: Arc<AtomicU64>) -> Self {
        Self(Arc::new(State { total, held: AtomicUsize::new(0), visitors: Accounts::default(), refused }))
    }

    /// Takes so many bytes, or says at once that there are not enough.
    pub(crate) fn charge(&self, who: &Visitor, bytes: usize) -> Result<Charge, Refusal> {
        self.try_charge(who, bytes).ok_or_else(|| self.refuse(who))
    }

    /// The same for somebody who tries again.
    pub fn try_charge(&self, who: &Visitor, bytes: usize) -> Option<Charge> {
        let own = self.0.visitors.of(who);
        let limit = if bytes <= SMALL_BYTES { self.0.total + self.0.total / MARGIN_PART } else { self.0.total };
        let has_room = leaves_room(own.load(Ordering::Relaxed), self.0.held.load(Ordering::Relaxed), limit);
        if !has_room && bytes > 0 {
            return None;
        }
        own.fetch_add(bytes, Ordering::Relaxed);
        self.0.held.fetch_add(bytes, Ordering::Relaxed);
        Some(Charge { memory: self.clone(), own, bytes })
    }

    /// What all visitors hold.
    pub fn held(&self) -> usize {
        self.0.held.load(Ordering::Relaxed)
    }

    /// What a visitor holds.
    pub(crate) fn held_by(&self, who: &Visitor) -> usize {
        self.0.visitors.of(who).load(Ordering::Relaxed)
    }

    /// What somebody is told who is not given any.
    pub(crate) fn refuse(&self, who: &Visitor) -> Refusal {
        self.count_refused();
        let (own, held) = (self.held_by(who), self.0.held.load(Ordering::Relaxed));
        let text = format!(
            "{held} of {} bytes for values in flight at this door are taken, {own} of them by {who}, and nobody may \
             have more than is left; ask again, with fewer or smaller requests at once",
            self.0.total
        );
        Refusal::failed(FailureCode::Overloaded, text)
    }

    /// Somebody had to go for want of memory.
    pub fn count_refused(&self) {
        self.0.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// How many bytes are free.
    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.0.total.saturating_sub(self.0.held.load(Ordering::Relaxed))
    }
}

impl Charge {
    /// What its visitor holds in all.
    pub(crate) fn of_visitor(&self) -> usize {
        self.own.load(Ordering::Relaxed)
    }

    /// Gives back what is more than so many bytes.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        let more = self.bytes.saturating_sub(bytes);
        self.bytes -= more;
        self.give(more);
    }

    /// Takes over what another one of the same purse and visitor holds.
    pub(crate) fn absorb(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.own, &other.own), "each visitor pays for its own");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// The bytes, charged until the last reference to them is dropped.
    pub(crate) fn hold(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Charged { bytes, _charge: self })
    }

    fn give(&self, bytes: usize) {
        self.own.fetch_sub(bytes, Ordering::Relaxed);
        self.memory.0.held.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.give(self.bytes);
    }
}

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_given_back_with_their_last_reference() {
        let (memory, who) = (Memory::new(10, Arc::default()), Visitor::User(1));
        let charge = memory.charge(&who, 7).unwrap();
        assert_eq!(memory.charge(&who, 4).unwrap_err().code.as_str(), "overloaded");
        let held = charge.hold(Bytes::from_static(b"seven.."));
        let slice = held.slice(2..4);
        drop(held);
        assert_eq!(memory.free(), 3);
        drop(slice);
        assert_eq!(memory.free(), 10);
    }

    #[test]
    fn visitor_that_takes_all_it_can_leaves_something_to_others_and_is_counted() {
        const MIB: usize = 1024 * 1024;
        let refused = Arc::new(AtomicU64::new(0));
        let memory = Memory::new(100 * MIB, refused.clone());
        let (greedy, modest) = (Visitor::User(1), Visitor::User(2));
        let held: Vec<Charge> = std::iter::from_fn(|| memory.charge(&greedy, 10 * MIB).ok()).collect();
        assert_eq!((held.len(), refused.load(Ordering::Relaxed)), (5, 1));
        let message = memory.charge(&greedy, 10 * MIB).unwrap_err().message;
        assert!(message.contains("52428800 of them by user 1"), "{message}");
        assert!(memory.charge(&modest, 40 * MIB).is_ok());
        assert!(memory.charge(&greedy, 100).is_ok(), "a small one");
    }
}
