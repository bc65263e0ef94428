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

use super::activity::ConnectionActivity;
use crate::log_limit::RateLimitedLog;

/// The places of one listener. Clones are the same ones.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimit {
    max: usize,
    connections: Arc<Mutex<ConnectionTable>>,
    /// A place became free, or its connection idle.
    changed: Arc<Notify>,
    full_log: Arc<RateLimitedLog>,
    clock: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct ConnectionTable {
    entries: BTreeMap<u64, Arc<ConnectionActivity>>,
    next_id: u64,
}

/// A connection's place, until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    id: u64,
    activity: Arc<ConnectionActivity>,
    limit: ConnectionLimit,
}

impl ConnectionLimit {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            connections: Arc::default(),
            changed: Arc::default(),
            full_log: Arc::default(),
            clock: Arc::default(),
        }
    }

    /// A place for a newcomer.
    pub(crate) async fn acquire(&self) -> ConnectionPermit {
        if let Some(permit) = self.try_acquire() {
            return permit;
        }
        // Whoever has spoken and was not heard yet is not idle: the runtime looks at all sockets first.
        tokio::task::yield_now().await;
        loop {
            if let Some(permit) = self.try_acquire() {
                return permit;
            }
            if !self.evict_idlest() {
                self.changed.notified().await;
            }
        }
    }

    fn try_acquire(&self) -> Option<ConnectionPermit> {
        let mut table = self.lock();
        if table.entries.len() >= self.max {
            return None;
        }
        let id = table.next_id;
        table.next_id += 1;
        let activity = Arc::new(ConnectionActivity::new(self.clock.clone(), self.changed.clone()));
        table.entries.insert(id, activity.clone());
        Some(ConnectionPermit { id, activity, limit: self.clone() })
    }

    /// Has the connection end that was idle for the longest. Says whether there was one.
    pub(crate) fn evict_idlest(&self) -> bool {
        let mut table = self.lock();
        let idle = table.entries.iter().filter_map(|(id, activity)| Some((activity.idle_since()?, *id)));
        let Some((_, id)) = idle.min() else { return false };
        if let Some(activity) = table.entries.remove(&id) {
            activity.evict();
        }
        if let Some(times) = self.full_log.record() {
            let places = self.max;
            tracing::warn!(
                places,
                times,
                "the HTTP door is full: the longest idle connection was closed for a new one"
            );
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        // Every change is one insertion or removal, so the map is whole even if a holder panicked.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConnectionPermit {
    pub(crate) fn activity(&self) -> Arc<ConnectionActivity> {
        self.activity.clone()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limit.lock().entries.remove(&self.id);
        self.limit.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::response::Response;
    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_millis(10);

    async fn is_evicted(permit: &ConnectionPermit) -> bool {
        timeout(Duration::ZERO, permit.activity.evicted()).await.is_ok()
    }

    #[tokio::test]
    async fn longest_idle_connection_goes_and_never_one_that_is_served() {
        let limit = ConnectionLimit::new(3);
        let permits = [limit.acquire().await, limit.acquire().await, limit.acquire().await];
        // The first is served, the second has just said something: the third is the idlest.
        permits[0].activity.on_request_complete();
        permits[1].activity.touch();
        let new_permit = limit.acquire().await;
        assert!(is_evicted(&permits[2]).await);
        assert!(!is_evicted(&permits[0]).await && !is_evicted(&permits[1]).await && !is_evicted(&new_permit).await);
    }

    #[tokio::test]
    async fn newcomer_waits_while_the_node_works_for_all_and_has_the_first_place_that_is_idle() {
        let limit = ConnectionLimit::new(2);
        let permits = [limit.acquire().await, limit.acquire().await];
        for permit in &permits {
            permit.activity.on_request_complete();
        }
        assert!(timeout(SOON, limit.acquire()).await.is_err());
        drop(permits[1].activity.on_response(Response::default()));
        let new_permit = limit.acquire().await;
        assert!(is_evicted(&permits[1]).await && !is_evicted(&permits[0]).await);
        // Whoever was dismissed gives nothing back a second time.
        let [first, second] = permits;
        drop(second);
        assert_eq!(limit.lock().entries.len(), 2);
        drop((first, new_permit));
        assert_eq!(limit.lock().entries.len(), 0);
    }
}
