//! The places of a listener: who has them, and whose is given to a newcomer when there is none.
//!
//! ```text
//!   a place is free               the newcomer takes it
//!   all are taken                 whoever has kept its connection idle for the longest loses it, at once
//!   the node works for all        the newcomer waits: answers come within their requests' budgets
//! ```
//!
//! *Idle* is whatever waits for its client: for a handshake, a request, the rest of a body, or for an answer to be
//! read. So a thousand connections that say nothing keep nobody out, and neither do a thousand that say very little:
//! whoever has just come is the last to go. A client whose kept connection was taken meanwhile opens another one.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::activity::Seat;
use crate::log_limit::Remark;

/// The places of one listener. Clones are the same ones.
#[derive(Debug, Clone)]
pub(crate) struct Places {
    most: usize,
    taken: Arc<Mutex<Taken>>,
    /// A place became free, or its connection idle.
    changed: Arc<Notify>,
    full: Arc<Remark>,
    moments: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct Taken {
    seats: BTreeMap<u64, Arc<Seat>>,
    next: u64,
}

/// A connection's place, until it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    number: u64,
    seat: Arc<Seat>,
    places: Places,
}

impl Places {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, taken: Arc::default(), changed: Arc::default(), full: Arc::default(), moments: Arc::default() }
    }

    /// A place for a newcomer.
    pub(crate) async fn find(&self) -> Place {
        if let Some(place) = self.take_free() {
            return place;
        }
        // Whoever has spoken and was not heard yet is not idle: the runtime looks at all sockets first.
        tokio::task::yield_now().await;
        loop {
            if let Some(place) = self.take_free() {
                return place;
            }
            if !self.dismiss_idlest() {
                self.changed.notified().await;
            }
        }
    }

    fn take_free(&self) -> Option<Place> {
        let mut taken = self.lock();
        if taken.seats.len() >= self.most {
            return None;
        }
        let number = taken.next;
        taken.next += 1;
        let seat = Arc::new(Seat::new(self.moments.clone(), self.changed.clone()));
        taken.seats.insert(number, seat.clone());
        Some(Place { number, seat, places: self.clone() })
    }

    /// Has the connection end that was idle for the longest. Says whether there was one.
    pub(crate) fn dismiss_idlest(&self) -> bool {
        let mut taken = self.lock();
        let idle = taken.seats.iter().filter_map(|(number, seat)| Some((seat.idle_since()?, *number)));
        let Some((_, number)) = idle.min() else { return false };
        if let Some(seat) = taken.seats.remove(&number) {
            seat.dismiss();
        }
        if let Some(times) = self.full.due() {
            let places = self.most;
            tracing::warn!(
                places,
                times,
                "the HTTP door is full: the longest idle connection was closed for a new one"
            );
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    pub(crate) fn seat(&self) -> Arc<Seat> {
        self.seat.clone()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.lock().seats.remove(&self.number);
        self.places.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::response::Response;
    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_millis(10);

    async fn is_dismissed(place: &Place) -> bool {
        timeout(Duration::ZERO, place.seat.dismissed()).await.is_ok()
    }

    #[tokio::test]
    async fn longest_idle_connection_goes_and_never_one_that_is_served() {
        let places = Places::new(3);
        let held = [places.find().await, places.find().await, places.find().await];
        // The first is served, the second has just said something: the third is the idlest.
        held[0].seat.begin();
        held[1].seat.touch();
        let newcomer = places.find().await;
        assert!(is_dismissed(&held[2]).await);
        assert!(!is_dismissed(&held[0]).await && !is_dismissed(&held[1]).await && !is_dismissed(&newcomer).await);
    }

    #[tokio::test]
    async fn newcomer_waits_while_the_node_works_for_all_and_has_the_first_place_that_is_idle() {
        let places = Places::new(2);
        let held = [places.find().await, places.find().await];
        for place in &held {
            place.seat.begin();
        }
        assert!(timeout(SOON, places.find()).await.is_err());
        drop(held[1].seat.finish(Response::default()));
        let newcomer = places.find().await;
        assert!(is_dismissed(&held[1]).await && !is_dismissed(&held[0]).await);
        // Whoever was dismissed gives nothing back a second time.
        let [first, second] = held;
        drop(second);
        assert_eq!(places.lock().seats.len(), 2);
        drop((first, newcomer));
        assert_eq!(places.lock().seats.len(), 0);
    }
}
