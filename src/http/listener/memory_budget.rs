//! How much memory the values in flight may take, over all connections of a node's door together.
//!
//! A connection count alone is no bound worth having: 1,024 connections times an 8 MiB value, or a 16 MiB item in
//! base64, is more than most machines have. So bytes are charged before they are there, and given back when the last
//! reference to them is gone: for an answer that is when the socket has taken it.
//!
//! A visitor may hold no more than it leaves free ([`accounts`](quorate_transport::client_quota)). What it takes last
//! may go beyond, so that one value is never too large for an empty purse.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_protocol::types::limits::{FRAME_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_protocol::wire::FailureCode;
use quorate_transport::client_quota::{ClientUsage, within_fair_share};

use crate::error::ApiError;
use crate::identity::ClientIdentity;

/// Bytes of request bodies at once (see `body_budget`): 64 values of the default limit, 8 of the highest. Each is
/// copied once more into the message to the shard.
pub const VALUE_BYTES_TOTAL_MAX: usize = 64 * 1024 * 1024;
/// Bytes of answers at once: the largest frame, in base64, fits beside several items at their limit.
pub const REPLY_BYTES_TOTAL_MAX: usize = 256 * 1024 * 1024;
/// Values up to this size, as most are, may use a margin: whoever has large ones under way still writes small ones.
const SMALL_BYTES: usize = 16 * 1024;
/// The margin is this part of the purse.
const MARGIN_DIVISOR: usize = 8;

const _: () = assert!(VALUE_BYTES_MAX <= VALUE_BYTES_TOTAL_MAX);
const _: () = assert!(FRAME_BYTES_MAX + FRAME_BYTES_MAX.div_ceil(3) * 4 <= REPLY_BYTES_TOTAL_MAX);

/// A purse of bytes. Clones are the same one.
#[derive(Debug, Clone)]
pub struct HttpMemoryBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    total: usize,
    used: AtomicUsize,
    clients: ClientUsage<AtomicUsize, ClientIdentity>,
    rejected: Arc<AtomicU64>,
}

/// Bytes taken from a purse, until it is dropped.
#[derive(Debug)]
pub struct MemoryCharge {
    memory: HttpMemoryBudget,
    client_used: Arc<AtomicUsize>,
    bytes: usize,
}

impl HttpMemoryBudget {
    /// A purse of `total` bytes. What it does not pay for is counted in `rejected`.
    pub fn new(total: usize, rejected: Arc<AtomicU64>) -> Self {
        Self(Arc::new(BudgetState { total, used: AtomicUsize::new(0), clients: ClientUsage::default(), rejected }))
    }

    /// Takes so many bytes, or says at once that there are not enough.
    pub(crate) fn charge(&self, client: &ClientIdentity, bytes: usize) -> Result<MemoryCharge, ApiError> {
        self.try_charge(client, bytes).ok_or_else(|| self.reject(client))
    }

    /// The same for somebody who tries again.
    #[must_use]
    pub fn try_charge(&self, client: &ClientIdentity, bytes: usize) -> Option<MemoryCharge> {
        let client_used = self.0.clients.get_or_create(client);
        let limit = if bytes <= SMALL_BYTES { self.0.total + self.0.total / MARGIN_DIVISOR } else { self.0.total };
        let has_room =
            within_fair_share(client_used.load(Ordering::Relaxed), self.0.used.load(Ordering::Relaxed), limit);
        if !has_room && bytes > 0 {
            return None;
        }
        client_used.fetch_add(bytes, Ordering::Relaxed);
        self.0.used.fetch_add(bytes, Ordering::Relaxed);
        Some(MemoryCharge { memory: self.clone(), client_used, bytes })
    }

    /// What all visitors hold.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// What a visitor holds.
    pub(crate) fn used_by(&self, client: &ClientIdentity) -> usize {
        self.0.clients.get_or_create(client).load(Ordering::Relaxed)
    }

    /// What somebody is told who is not given any.
    pub(crate) fn reject(&self, client: &ClientIdentity) -> ApiError {
        self.record_rejected();
        let (client_used, used) = (self.used_by(client), self.0.used.load(Ordering::Relaxed));
        let text = format!(
            "{used} of {} bytes for values in flight at this door are taken, {client_used} of them by {client}, and \
             nobody may have more than is left; ask again, with fewer or smaller requests at once",
            self.0.total
        );
        ApiError::failed(FailureCode::Overloaded, text)
    }

    /// Somebody had to go for want of memory.
    pub fn record_rejected(&self) {
        self.0.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// How many bytes are free.
    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.0.total.saturating_sub(self.0.used.load(Ordering::Relaxed))
    }
}

impl MemoryCharge {
    /// What its visitor holds in all.
    pub(crate) fn client_usage(&self) -> usize {
        self.client_used.load(Ordering::Relaxed)
    }

    /// Gives back what is more than so many bytes.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        let excess = self.bytes.saturating_sub(bytes);
        self.bytes -= excess;
        self.release(excess);
    }

    /// Takes over what another one of the same purse and visitor holds.
    pub(crate) fn merge(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.client_used, &other.client_used), "each visitor pays for its own");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// The bytes, charged until the last reference to them is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }

    fn release(&self, bytes: usize) {
        self.client_used.fetch_sub(bytes, Ordering::Relaxed);
        self.memory.0.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: MemoryCharge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_given_back_with_their_last_reference() {
        let (memory, client) = (HttpMemoryBudget::new(10, Arc::default()), ClientIdentity::UnixUser(1));
        let charge = memory.charge(&client, 7).unwrap();
        assert_eq!(memory.charge(&client, 4).unwrap_err().code.as_str(), "overloaded");
        let attached = charge.attach(Bytes::from_static(b"seven.."));
        let slice = attached.slice(2..4);
        drop(attached);
        assert_eq!(memory.free(), 3);
        drop(slice);
        assert_eq!(memory.free(), 10);
    }

    #[test]
    fn visitor_that_takes_all_it_can_leaves_something_to_others_and_is_counted() {
        const MIB: usize = 1024 * 1024;
        let rejected = Arc::new(AtomicU64::new(0));
        let memory = HttpMemoryBudget::new(100 * MIB, rejected.clone());
        let (greedy, modest) = (ClientIdentity::UnixUser(1), ClientIdentity::UnixUser(2));
        let charges: Vec<MemoryCharge> = std::iter::from_fn(|| memory.charge(&greedy, 10 * MIB).ok()).collect();
        assert_eq!((charges.len(), rejected.load(Ordering::Relaxed)), (5, 1));
        let message = memory.charge(&greedy, 10 * MIB).unwrap_err().message;
        assert!(message.contains("52428800 of them by user 1"), "{message}");
        assert!(memory.charge(&modest, 40 * MIB).is_ok());
        assert!(memory.charge(&greedy, 100).is_ok(), "a small one");
    }
}
