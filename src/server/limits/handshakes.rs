//! Limits on pending handshakes, whose peers are not yet authenticated.
//!
//! ```text
//!   [ 1/4: any source | 3/4: only addresses validated by a QUIC Retry (RFC 9000, 8.1) ]  the oldest is evicted
//! ```
//!
//! An attacker can send Initial packets from spoofed addresses, and each starts a handshake that takes 5 s to time out.
//! Once a quarter of the slots is in use or the rate is too high, new peers must first echo a stateless Retry token.
//!
//! A token is valid for any number of handshakes for 15 s. Each handshake takes about 1 ms on the control thread, which
//! also replies to failure detector probes. Validated addresses therefore have their own token buckets. Excess packets
//! are dropped, and legitimate peers retransmit them. A peer that shares its address with an attacker also shares the
//! delay.
//!
//! If many addresses together fill all slots, the oldest handshake is evicted. Legitimate handshakes finish within a
//! few round trips, so they rarely become the oldest.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::token_bucket::{Rate, TokenBucket};

/// The handshake rate allowed for all unvalidated addresses together, which costs at most a quarter of a core.
const UNVALIDATED_RATE: Rate = Rate { per_second: 250, burst: 512 };
/// The handshake rate allowed per validated address. The burst lets a thousand programs on one machine start together.
const VALIDATED_RATE: Rate = Rate { per_second: 250, burst: 1_024 };
/// Maximum number of IP addresses whose handshake rates are tracked individually. Tracking more would not help: an
/// attacker who controls that many addresses has easier ways to attack the node.
const ADDRESSES_MAX: usize = 4_096;

/// A limiter that protects one QUIC port from connection floods by bounding the number and rate of handshakes. Clones
/// share the same state.
#[derive(Debug, Clone)]
pub(crate) struct PendingHandshakes(Arc<Mutex<HandshakeTable>>);

/// The action to take on the first packet of an incoming connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeDecision {
    /// Start the handshake.
    Accept,
    /// Send a QUIC Retry to validate the peer's address.
    Retry,
    /// Drop the packet. A legitimate peer will retransmit it.
    Ignore,
}

/// The pending handshakes of one port and the token buckets that limit new ones.
#[derive(Debug, Default)]
struct HandshakeTable {
    pending_max: usize,
    next_id: u64,
    /// The QUIC handshakes in progress, in order of arrival. Each entry holds a channel sender, and dropping the sender
    /// aborts that handshake.
    pending: BTreeMap<u64, oneshot::Sender<()>>,
    unvalidated: TokenBucket,
    validated: BTreeMap<IpAddr, TokenBucket>,
}

/// A permit that counts one pending handshake toward its port's limit, released on drop.
#[derive(Debug)]
pub(crate) struct HandshakePermit {
    handshakes: PendingHandshakes,
    id: u64,
    evicted: oneshot::Receiver<()>,
}

impl PendingHandshakes {
    pub(crate) fn new(pending_max: usize) -> Self {
        Self(Arc::new(Mutex::new(HandshakeTable { pending_max, ..HandshakeTable::default() })))
    }

    /// Decides whether to start a handshake with `from`. `validated` means that the peer has proven to own the address.
    pub(crate) fn admit(&self, from: IpAddr, validated: bool, now: Instant) -> HandshakeDecision {
        let mut table = self.lock();
        if !validated {
            let has_capacity =
                table.pending.len() < table.pending_max / 4 && table.unvalidated.try_acquire(now, UNVALIDATED_RATE);
            return if has_capacity { HandshakeDecision::Accept } else { HandshakeDecision::Retry };
        }
        if table.validated.len() >= ADDRESSES_MAX {
            table.validated.retain(|_, bucket| !bucket.is_full(now));
            if table.validated.len() >= ADDRESSES_MAX {
                table.validated.pop_first();
            }
        }
        match table.validated.entry(rate_limit_key(from)).or_default().try_acquire(now, VALIDATED_RATE) {
            true => HandshakeDecision::Accept,
            false => HandshakeDecision::Ignore,
        }
    }

    /// Registers a new QUIC handshake, evicting the oldest pending one if the port is at its limit.
    pub(crate) fn start(&self) -> HandshakePermit {
        let (evict_tx, evicted) = oneshot::channel();
        let mut table = self.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.pending.insert(id, evict_tx);
        if table.pending.len() > table.pending_max {
            table.pending.pop_first();
        }
        drop(table);
        HandshakePermit { handshakes: self.clone(), id, evicted }
    }

    fn lock(&self) -> MutexGuard<'_, HandshakeTable> {
        // Each update is a single insertion or removal, so the table is consistent even after a panic.
        self.0.lock()
    }
}

/// Returns the address to rate-limit by: the IPv4 address, or the IPv6 /64 prefix, since one site controls all of it.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

impl HandshakePermit {
    /// Waits until this handshake is evicted by a newer one.
    pub(crate) async fn evicted(&mut self) {
        // Eviction drops the sender without sending a value.
        (&mut self.evicted).await.unwrap_or_default();
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.handshakes.lock().pending.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANDSHAKES_MAX: usize = 1_024;
    const UNVALIDATED_MAX: usize = HANDSHAKES_MAX / 4;
    const REMOTE: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 1));

    #[tokio::test]
    async fn new_handshake_evicts_the_oldest_when_full() {
        let handshakes = PendingHandshakes::new(HANDSHAKES_MAX);
        let now = Instant::now();
        let mut permits: Vec<HandshakePermit> = (0..UNVALIDATED_MAX - 1).map(|_| handshakes.start()).collect();
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Accept);
        permits.push(handshakes.start());
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Retry);
        assert_eq!(handshakes.admit(REMOTE, true, now), HandshakeDecision::Accept);
        permits.extend((UNVALIDATED_MAX..HANDSHAKES_MAX).map(|_| handshakes.start()));
        let is_pending =
            |permit: &mut HandshakePermit| permit.evicted.try_recv() == Err(oneshot::error::TryRecvError::Empty);
        assert!(permits.iter_mut().all(is_pending), "no handshake should be evicted within the limit");
        let mut last = handshakes.start();
        permits[0].evicted().await;
        assert!(is_pending(&mut last) && permits[1..].iter_mut().all(is_pending), "only the oldest should be evicted");
        drop(permits);
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Accept);
    }

    /// Regression test: one Retry token allowed 6,000 handshakes per second, and members declared the node unreachable.
    #[test]
    fn handshakes_from_validated_addresses_are_rate_limited() {
        let handshakes = PendingHandshakes::new(HANDSHAKES_MAX);
        let now = Instant::now();
        let accepted = |from: &str, validated: bool| {
            let from = from.parse().unwrap();
            (0..10_000).filter(|_| handshakes.admit(from, validated, now) == HandshakeDecision::Accept).count()
        };
        assert_eq!(accepted("192.0.2.1", true), 1_024);
        assert_eq!(accepted("192.0.2.2", true), 1_024, "other addresses are unaffected");
        assert_eq!(accepted("2001:db8:0:1::1", true), 1_024);
        assert_eq!(accepted("2001:db8:0:1::2", true), 0, "addresses in one /64 share a limit");
        assert_eq!(accepted("192.0.2.3", false), 512);
        assert_eq!(accepted("192.0.2.4", false), 0, "unvalidated addresses share a limit");
    }
}
