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

use super::token_bucket::{Allowance, Leaves};

/// Connections that are greeted at once: those of a cluster of a thousand nodes, all started together.
const GREETINGS_MAX: usize = 1_024;
/// So many may be of addresses that nobody has checked.
const UNCHECKED_MAX: usize = GREETINGS_MAX / 4;

/// Handshakes of addresses that nobody has checked: a quarter of a core at most.
const UNCHECKED: Allowance = Allowance { a_second: 250, at_once: 512 };
/// Handshakes of one address that was checked: a thousand programs of a machine that start at once, and as little
/// afterwards.
const CHECKED: Allowance = Allowance { a_second: 250, at_once: 1_024 };
/// Addresses whose leaves are not all back. Whoever has more of them than that has better ways to do harm.
const ADDRESSES_MAX: usize = 4_096;

/// The greetings of a port. Clones are the same port's.
#[derive(Debug, Clone, Default)]
pub(crate) struct Greetings(Arc<Mutex<Open>>);

/// What becomes of somebody's first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reception {
    /// The handshake begins.
    Greeted,
    /// It is to come back with a token.
    Challenged,
    /// It is passed over. Who is there sends it again.
    PassedOver,
}

#[derive(Debug, Default)]
struct Open {
    next: u64,
    /// In the order in which they came. Who is dropped here makes way.
    greetings: BTreeMap<u64, oneshot::Sender<()>>,
    unchecked: Leaves,
    checked: BTreeMap<IpAddr, Leaves>,
}

/// One of them, until it is dropped.
#[derive(Debug)]
pub(crate) struct Greeting {
    all: Greetings,
    number: u64,
    makes_way: oneshot::Receiver<()>,
}

impl Greetings {
    /// What becomes of a first packet from an address that was checked, or was not.
    pub(crate) fn receive(&self, from: IpAddr, checked: bool, now: Instant) -> Reception {
        let mut open = self.open();
        if !checked {
            let is_calm = open.greetings.len() < UNCHECKED_MAX && open.unchecked.take(now, UNCHECKED);
            return if is_calm { Reception::Greeted } else { Reception::Challenged };
        }
        if open.checked.len() >= ADDRESSES_MAX {
            open.checked.retain(|_, leaves| !leaves.are_whole(now));
            if open.checked.len() >= ADDRESSES_MAX {
                open.checked.pop_first();
            }
        }
        match open.checked.entry(site_of(from)).or_default().take(now, CHECKED) {
            true => Reception::Greeted,
            false => Reception::PassedOver,
        }
    }

    /// Another one begins, in place of the oldest if there are too many.
    pub(crate) fn begin(&self) -> Greeting {
        let (stay, makes_way) = oneshot::channel();
        let mut open = self.open();
        let number = open.next;
        open.next += 1;
        open.greetings.insert(number, stay);
        if open.greetings.len() > GREETINGS_MAX {
            open.greetings.pop_first();
        }
        drop(open);
        Greeting { all: self.clone(), number, makes_way }
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one site has of addresses: with IPv6, 64 bits of each are its own.
fn site_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

impl Greeting {
    /// Returns when it has to make way for another one.
    pub(crate) async fn makes_way(&mut self) {
        // Nothing is ever sent: the sender is dropped.
        (&mut self.makes_way).await.unwrap_or_default();
    }
}

impl Drop for Greeting {
    fn drop(&mut self) {
        self.all.open().greetings.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRANGER: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 1));

    #[tokio::test]
    async fn who_comes_last_is_greeted_and_the_oldest_makes_way() {
        let (greetings, now) = (Greetings::default(), Instant::now());
        let mut open: Vec<Greeting> = (0..UNCHECKED_MAX - 1).map(|_| greetings.begin()).collect();
        assert_eq!(greetings.receive(STRANGER, false, now), Reception::Greeted);
        open.push(greetings.begin());
        assert_eq!(greetings.receive(STRANGER, false, now), Reception::Challenged);
        assert_eq!(greetings.receive(STRANGER, true, now), Reception::Greeted);
        open.extend((UNCHECKED_MAX..GREETINGS_MAX).map(|_| greetings.begin()));
        let is_open =
            |greeting: &mut Greeting| greeting.makes_way.try_recv() == Err(oneshot::error::TryRecvError::Empty);
        assert!(open.iter_mut().all(is_open), "there is a place for each");
        let mut last = greetings.begin();
        open[0].makes_way().await;
        assert!(is_open(&mut last) && open[1..].iter_mut().all(is_open), "nobody else has to go");
        drop(open);
        assert_eq!(greetings.receive(STRANGER, false, now), Reception::Greeted);
    }

    /// One answer to one challenge let 6,000 handshakes a second in, and members called the node unreachable.
    #[test]
    fn address_that_was_checked_begins_no_handshakes_without_end() {
        let (greetings, now) = (Greetings::default(), Instant::now());
        let greeted = |from: &str, checked: bool| {
            let from = from.parse().unwrap();
            (0..10_000).filter(|_| greetings.receive(from, checked, now) == Reception::Greeted).count()
        };
        assert_eq!(greeted("192.0.2.1", true), 1_024);
        assert_eq!(greeted("192.0.2.2", true), 1_024, "another one notices nothing");
        assert_eq!(greeted("2001:db8:0:1::1", true), 1_024);
        assert_eq!(greeted("2001:db8:0:1::2", true), 0, "of the same site");
        assert_eq!(greeted("192.0.2.3", false), 512);
        assert_eq!(greeted("192.0.2.4", false), 0, "anybody may say to be anybody");
    }
}
