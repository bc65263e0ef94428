//! Connections that are being greeted: nothing is known yet of who is there.
//!
//! ```text
//!   [ 256: whoever comes | 768: who answered at its address (a QUIC Retry, RFC 9000, 8.1) ]  the oldest makes way
//! ```
//!
//! Anybody can send first packets, with any address as their sender, and each is a handshake that this end begins and
//! then waits 5 s for. So when a quarter of the places is taken, or very many came lately, whoever comes is sent a
//! token to come back with, for which this end remembers nothing. Who does come back has an address, and a token is
//! good for any number of handshakes for 15 s: so each address that was checked has leaves to begin some. Without one
//! its packet is passed over, and whoever is honest sends it again by itself. A handshake costs the control thread a
//! millisecond, and that thread also tells the members that the node lives. Who shares an address with somebody who
//! begins them without end waits with it.
//!
//! Where many addresses together begin more than there are places, the oldest goes, and an honest one takes a few round
//! trips.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::token_bucket::{Rate, TokenBucket};

/// Connections that are greeted at once: those of a cluster of a thousand nodes, all started together.
const HANDSHAKES_MAX: usize = 1_024;
/// So many may be of addresses that nobody has checked.
const UNVALIDATED_MAX: usize = HANDSHAKES_MAX / 4;

/// Handshakes of addresses that nobody has checked: a quarter of a core at most.
const UNVALIDATED_RATE: Rate = Rate { per_second: 250, burst: 512 };
/// Handshakes of one address that was checked: a thousand programs of a machine that start at once, and as little
/// afterwards.
const VALIDATED_RATE: Rate = Rate { per_second: 250, burst: 1_024 };
/// Addresses whose leaves are not all back. Whoever has more of them than that has better ways to do harm.
const ADDRESSES_MAX: usize = 4_096;

/// The greetings of a port. Clones are the same port's.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingHandshakes(Arc<Mutex<HandshakeTable>>);

/// What becomes of somebody's first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeDecision {
    /// The handshake begins.
    Accept,
    /// It is to come back with a token.
    Retry,
    /// It is passed over. Who is there sends it again.
    Ignore,
}

#[derive(Debug, Default)]
struct HandshakeTable {
    next_id: u64,
    /// In the order in which they came. Who is dropped here makes way.
    pending: BTreeMap<u64, oneshot::Sender<()>>,
    unvalidated: TokenBucket,
    validated: BTreeMap<IpAddr, TokenBucket>,
}

/// One of them, until it is dropped.
#[derive(Debug)]
pub(crate) struct HandshakePermit {
    handshakes: PendingHandshakes,
    id: u64,
    evicted: oneshot::Receiver<()>,
}

impl PendingHandshakes {
    /// What becomes of a first packet from an address that was checked, or was not.
    pub(crate) fn admit(&self, from: IpAddr, validated: bool, now: Instant) -> HandshakeDecision {
        let mut table = self.lock();
        if !validated {
            let has_capacity =
                table.pending.len() < UNVALIDATED_MAX && table.unvalidated.try_acquire(now, UNVALIDATED_RATE);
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

    /// Another one begins, in place of the oldest if there are too many.
    pub(crate) fn start(&self) -> HandshakePermit {
        let (evict_tx, evicted) = oneshot::channel();
        let mut table = self.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.pending.insert(id, evict_tx);
        if table.pending.len() > HANDSHAKES_MAX {
            table.pending.pop_first();
        }
        drop(table);
        HandshakePermit { handshakes: self.clone(), id, evicted }
    }

    fn lock(&self) -> MutexGuard<'_, HandshakeTable> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one site has of addresses: with IPv6, 64 bits of each are its own.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

impl HandshakePermit {
    /// Returns when it has to make way for another one.
    pub(crate) async fn evicted(&mut self) {
        // Nothing is ever sent: the sender is dropped.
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

    const REMOTE: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 1));

    #[tokio::test]
    async fn who_comes_last_is_greeted_and_the_oldest_makes_way() {
        let (handshakes, now) = (PendingHandshakes::default(), Instant::now());
        let mut permits: Vec<HandshakePermit> = (0..UNVALIDATED_MAX - 1).map(|_| handshakes.start()).collect();
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Accept);
        permits.push(handshakes.start());
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Retry);
        assert_eq!(handshakes.admit(REMOTE, true, now), HandshakeDecision::Accept);
        permits.extend((UNVALIDATED_MAX..HANDSHAKES_MAX).map(|_| handshakes.start()));
        let is_pending =
            |permit: &mut HandshakePermit| permit.evicted.try_recv() == Err(oneshot::error::TryRecvError::Empty);
        assert!(permits.iter_mut().all(is_pending), "there is a place for each");
        let mut last = handshakes.start();
        permits[0].evicted().await;
        assert!(is_pending(&mut last) && permits[1..].iter_mut().all(is_pending), "nobody else has to go");
        drop(permits);
        assert_eq!(handshakes.admit(REMOTE, false, now), HandshakeDecision::Accept);
    }

    /// One answer to one challenge let 6,000 handshakes a second in, and members called the node unreachable.
    #[test]
    fn address_that_was_checked_begins_no_handshakes_without_end() {
        let (handshakes, now) = (PendingHandshakes::default(), Instant::now());
        let accepted = |from: &str, validated: bool| {
            let from = from.parse().unwrap();
            (0..10_000).filter(|_| handshakes.admit(from, validated, now) == HandshakeDecision::Accept).count()
        };
        assert_eq!(accepted("192.0.2.1", true), 1_024);
        assert_eq!(accepted("192.0.2.2", true), 1_024, "another one notices nothing");
        assert_eq!(accepted("2001:db8:0:1::1", true), 1_024);
        assert_eq!(accepted("2001:db8:0:1::2", true), 0, "of the same site");
        assert_eq!(accepted("192.0.2.3", false), 512);
        assert_eq!(accepted("192.0.2.4", false), 0, "anybody may say to be anybody");
    }
}
