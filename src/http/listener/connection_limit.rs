//! Limits the connections of a listener, and evicts idle ones in favor of new ones.
//!
//! - If a permit is free, the new connection takes it.
//! - Otherwise, the connection that has been idle the longest is evicted immediately.
//! - If none is idle, the new connection waits. Request deadlines bound that wait.
//!
//! A connection is *idle* whenever it waits for its client: for a handshake, a request, the rest of a body, or for the
//! response to be read. Connections that send little or nothing therefore cannot lock others out, because a new
//! connection is the last to be evicted. A client whose keep-alive connection was evicted reconnects.
//!
//! While connections that never presented valid credentials hold more than half of the permits, they are evicted first.
//! Always evicting them first would make new connections evict each other on a listener that is full of idle clients.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::activity::ConnectionActivity;
use crate::log_limit::RateLimitedLog;

/// The limit on open connections of one listener, enforced by evicting idle ones. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimit {
    max: usize,
    connections: Arc<Mutex<ConnectionTable>>,
    /// Notified when a permit is released or a connection becomes idle.
    changed: Arc<Notify>,
    full_log: Arc<RateLimitedLog>,
    clock: Arc<AtomicU64>,
}

/// The registry of an HTTP listener's open connections, searched for an idle one to close when the connection limit is
/// reached.
#[derive(Debug, Default)]
struct ConnectionTable {
    entries: BTreeMap<u64, Arc<ConnectionActivity>>,
    next_id: u64,
}

/// A guard that counts one open connection toward an HTTP listener's connection limit until it is dropped.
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

    /// Returns a permit for a new connection. At the limit, evicts an idle connection or waits for one.
    pub(crate) async fn acquire(&self) -> ConnectionPermit {
        if let Some(permit) = self.try_acquire() {
            return permit;
        }
        // Let the runtime poll all sockets first, so that a connection with unread input does not count as idle.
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

    /// Evicts the connection that has been idle the longest. Returns `false` if none is idle.
    pub(crate) fn evict_idlest(&self) -> bool {
        let mut table = self.lock();
        let is_flooded = table.entries.values().filter(|activity| !activity.is_authenticated()).count() > self.max / 2;
        let idle = table.entries.iter().filter_map(|(id, activity)| {
            let is_protected = is_flooded && activity.is_authenticated();
            Some((is_protected, activity.idle_since()?, *id))
        });
        let Some((.., id)) = idle.min() else { return false };
        if let Some(activity) = table.entries.remove(&id) {
            activity.evict();
        }
        if let Some(times) = self.full_log.record() {
            let limit = self.max;
            tracing::warn!(limit, times, "HTTP connection limit reached; closed the longest-idle connection");
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        // Every change is a single insertion or removal, so the map is consistent even after a panic.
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
    async fn longest_idle_connection_is_evicted_but_never_a_busy_one() {
        let limit = ConnectionLimit::new(3);
        let permits = [limit.acquire().await, limit.acquire().await, limit.acquire().await];
        // The first is busy and the second was just active, so the third has been idle the longest.
        permits[0].activity.on_request_complete();
        permits[1].activity.touch();
        let new_permit = limit.acquire().await;
        assert!(is_evicted(&permits[2]).await);
        assert!(!is_evicted(&permits[0]).await && !is_evicted(&permits[1]).await && !is_evicted(&new_permit).await);
    }

    #[tokio::test]
    async fn unauthenticated_flood_leaves_almost_half_of_the_permits_to_principals() {
        let limit = ConnectionLimit::new(5);
        let mut permits = Vec::new();
        for number in 0..50 {
            permits.push(limit.acquire().await);
            if number < 5 {
                permits[number].activity.set_authenticated();
            }
        }
        assert_eq!(limit.lock().entries.keys().copied().collect::<Vec<_>>(), [3, 4, 47, 48, 49]);
    }

    #[tokio::test]
    async fn new_connection_waits_until_a_busy_one_becomes_idle() {
        let limit = ConnectionLimit::new(2);
        let permits = [limit.acquire().await, limit.acquire().await];
        for permit in &permits {
            permit.activity.on_request_complete();
        }
        assert!(timeout(SOON, limit.acquire()).await.is_err());
        drop(permits[1].activity.on_response(Response::default()));
        let new_permit = limit.acquire().await;
        assert!(is_evicted(&permits[1]).await && !is_evicted(&permits[0]).await);
        // Dropping an evicted permit must not free capacity a second time.
        let [first, second] = permits;
        drop(second);
        assert_eq!(limit.lock().entries.len(), 2);
        drop((first, new_permit));
        assert_eq!(limit.lock().entries.len(), 0);
    }
}
