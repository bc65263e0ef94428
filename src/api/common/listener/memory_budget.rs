//! Memory budgets for data in flight across all HTTP connections of a node.
//!
//! A connection limit alone is not enough: 1,024 connections with an 8 MiB value or a 16 MiB item in base64 each would
//! exceed the memory of most machines. Bytes are therefore charged before they are allocated, and released when their
//! last reference is dropped. For a response, that is when it has been written to the socket.
//!
//! A client may hold at most as many bytes as remain free (see [`quorate_transport::client_quota`]). Its last charge
//! may exceed that, so a single value always fits into an unused budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_protocol::types::limits::{FRAME_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_protocol::wire::{Failure, FailureCode};
use quorate_transport::client_quota::{ClientUsage, within_fair_share};

use crate::identity::ClientIdentity;

/// The memory budget for request bodies, in bytes. It fits 64 values at the default size limit, or 8 at the highest.
/// Each body is copied once more into the message to the shard.
pub const VALUE_BYTES_TOTAL_MAX: usize = 64 * 1024 * 1024;
/// The memory budget for responses, in bytes. It fits the largest frame in base64 plus several items of maximum size.
pub const REPLY_BYTES_TOTAL_MAX: usize = 256 * 1024 * 1024;
/// The size in bytes up to which an HTTP memory reservation counts as small; most values qualify. Small reservations
/// may exceed the memory limit by a margin, so that a client with large requests in flight can still make small ones.
const SMALL_BYTES: usize = 16 * 1024;
/// The ratio of an HTTP memory limit to the margin by which small requests may exceed that limit.
const MARGIN_DIVISOR: usize = 8;

const _: () = assert!(VALUE_BYTES_MAX <= VALUE_BYTES_TOTAL_MAX);
const _: () = assert!(FRAME_BYTES_MAX + FRAME_BYTES_MAX.div_ceil(3) * 4 <= REPLY_BYTES_TOTAL_MAX);

/// A memory budget shared by all HTTP clients, with a quota per client. Clones share their state.
#[derive(Debug, Clone)]
pub struct HttpMemoryBudget(Arc<BudgetState>);

/// The total and per-client byte counts shared by the clones of an `HttpMemoryBudget`.
#[derive(Debug)]
struct BudgetState {
    total: usize,
    used: AtomicUsize,
    clients: ClientUsage<AtomicUsize, ClientIdentity>,
    rejected: Arc<AtomicU64>,
}

/// A guard that counts buffered bytes toward a client's quota in an [`HttpMemoryBudget`] until it is dropped.
#[derive(Debug)]
pub struct MemoryCharge {
    memory: HttpMemoryBudget,
    client_used: Arc<AtomicUsize>,
    bytes: usize,
}

impl HttpMemoryBudget {
    /// Creates a budget of `total` bytes that counts rejected requests in `rejected`.
    pub fn new(total: usize, rejected: Arc<AtomicU64>) -> Self {
        Self(Arc::new(BudgetState { total, used: AtomicUsize::new(0), clients: ClientUsage::default(), rejected }))
    }

    /// Charges `bytes` to `client`, or fails immediately with `Overloaded` if the client's quota is exhausted.
    pub fn charge(&self, client: &ClientIdentity, bytes: usize) -> Result<MemoryCharge, Failure> {
        self.try_charge(client, bytes).ok_or_else(|| self.reject(client))
    }

    /// Charges `bytes` to `client`, or returns `None` if the client's quota is exhausted. Does not count a rejection,
    /// so the caller can retry.
    pub(crate) fn try_charge(&self, client: &ClientIdentity, bytes: usize) -> Option<MemoryCharge> {
        let limit = if bytes <= SMALL_BYTES { self.0.total + self.0.total / MARGIN_DIVISOR } else { self.0.total };
        self.try_charge_within(client, bytes, limit)
    }

    /// Charges `bytes` to `client` as if the budget had `limit` bytes. A lower limit means a lower priority.
    #[must_use]
    pub fn try_charge_within(&self, client: &ClientIdentity, bytes: usize, limit: usize) -> Option<MemoryCharge> {
        let client_used = self.0.clients.get_or_create(client);
        let within_quota =
            within_fair_share(client_used.load(Ordering::Relaxed), self.0.used.load(Ordering::Relaxed), limit);
        if !within_quota && bytes > 0 {
            return None;
        }
        client_used.fetch_add(bytes, Ordering::Relaxed);
        self.0.used.fetch_add(bytes, Ordering::Relaxed);
        Some(MemoryCharge { memory: self.clone(), client_used, bytes })
    }

    /// Returns the number of bytes charged to all clients together.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes charged to `client`.
    pub(crate) fn used_by(&self, client: &ClientIdentity) -> usize {
        self.0.clients.get_or_create(client).load(Ordering::Relaxed)
    }

    /// Counts a rejection and returns the `Overloaded` error for `client`.
    pub(crate) fn reject(&self, client: &ClientIdentity) -> Failure {
        self.record_rejected();
        let (client_used, used) = (self.used_by(client), self.0.used.load(Ordering::Relaxed));
        let text = format!(
            "HTTP memory quota exceeded: {used} of {} bytes are in use, {client_used} of them by {client}, and a \
             client may use at most as much as remains free; retry with fewer or smaller concurrent requests",
            self.0.total
        );
        Failure::new(FailureCode::Overloaded, text)
    }

    /// Counts a request that was rejected or evicted for lack of memory.
    pub fn record_rejected(&self) {
        self.0.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of unused bytes in the budget.
    #[cfg(test)]
    pub(crate) fn free(&self) -> usize {
        self.0.total.saturating_sub(self.0.used.load(Ordering::Relaxed))
    }
}

impl MemoryCharge {
    /// Returns the size of this reservation.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total number of bytes that this reservation's client has reserved from the same memory budget.
    pub(crate) fn client_usage(&self) -> usize {
        self.client_used.load(Ordering::Relaxed)
    }

    /// Reduces this memory reservation to at most `bytes` and releases the rest.
    pub fn shrink(&mut self, bytes: usize) {
        let excess = self.bytes.saturating_sub(bytes);
        self.bytes -= excess;
        self.release(excess);
    }

    /// Adds another memory reservation to this one. Both must belong to the same budget and client.
    pub fn merge(&mut self, mut other: Self) {
        assert!(Arc::ptr_eq(&self.client_used, &other.client_used), "charges must have the same client");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Wraps `bytes` so that this memory reservation lasts until the last reference to them is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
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

/// A buffer that counts toward an HTTP client's memory quota until it is dropped.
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
    fn charge_is_released_with_the_last_reference() {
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
    fn greedy_client_is_rejected_and_leaves_memory_for_others() {
        const MIB: usize = 1024 * 1024;
        let rejected = Arc::new(AtomicU64::new(0));
        let memory = HttpMemoryBudget::new(100 * MIB, rejected.clone());
        let (greedy, modest) = (ClientIdentity::UnixUser(1), ClientIdentity::UnixUser(2));
        let charges: Vec<MemoryCharge> = std::iter::from_fn(|| memory.charge(&greedy, 10 * MIB).ok()).collect();
        assert_eq!((charges.len(), rejected.load(Ordering::Relaxed)), (5, 1));
        let message = memory.charge(&greedy, 10 * MIB).unwrap_err().message;
        assert!(message.contains("52428800 of them by user 1"), "{message}");
        assert!(memory.charge(&modest, 40 * MIB).is_ok());
        assert!(memory.charge(&greedy, 100).is_ok(), "a small charge can use the margin");
    }
}
