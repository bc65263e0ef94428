//! Limits the connections of a listener, and evicts old ones in favor of new ones.
//!
//! A new connection must be accepted before its credentials are known. At the limit, it replaces the connection that
//! has gone longest without I/O in the first of these groups that applies (see [`ConnectionClass`]):
//!
//! 1. Active anonymous connections, while they hold more than half of the permits.
//! 2. Idle connections, while they hold more than an eighth. Only anonymous ones, if they are the majority of those.
//!    New connections are idle too, and without that eighth they would evict each other before their first request.
//! 3. Active anonymous connections.
//! 4. All connections, except those whose authenticated request is being processed.
//!
//! Within a group, the principal with the most connections loses one, so it cannot displace those of other principals.
//! If there is none, the new connection waits. Request deadlines bound that wait.
//!
//! If nearly all connections are in use, the [quota](super::connection_quota) refuses new ones instead. Those soon
//! close, so a new connection then waits for their permits, and evicts none.
//!
//! Addresses play no part, because an attacker can have many and the users behind a proxy have only one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout_at};

use super::activity::{ConnectionActivity, ConnectionClass};
use super::connection_quota::{ConnectionQuota, QuotaDecision};
use crate::log_limit::RateLimitedLog;

/// The time after a refusal during which no connection is evicted. It outlasts the turn of a busy worker. It has to
/// end, because anonymous connections that send nothing may hold the permits of the next refusals.
const EVICTION_DELAY: Duration = Duration::from_millis(250);

/// The limit on open connections of one listener, enforced by evicting idle ones. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimit {
    max: usize,
    connections: Arc<Mutex<ConnectionTable>>,
    /// Notified when a permit is released or a connection becomes idle.
    changed: Arc<Notify>,
    full_log: Arc<RateLimitedLog>,
}

/// The registry of an HTTP listener's open connections, searched for an idle one to close when the connection limit is
/// reached.
#[derive(Debug)]
struct ConnectionTable {
    entries: BTreeMap<u64, Arc<ConnectionActivity>>,
    next_id: u64,
    quota: ConnectionQuota,
}

impl ConnectionTable {
    fn remove(&mut self, id: u64) -> Option<Arc<ConnectionActivity>> {
        let activity = self.entries.remove(&id)?;
        if let Some(client) = activity.admitted_client() {
            self.quota.release(client);
        }
        Some(activity)
    }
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
        let table = ConnectionTable { entries: BTreeMap::new(), next_id: 0, quota: ConnectionQuota::new(max) };
        Self { max, connections: Arc::new(Mutex::new(table)), changed: Arc::default(), full_log: Arc::default() }
    }

    /// Returns a permit for a new connection. At the limit, evicts an idle connection or waits for one.
    pub(crate) async fn acquire(&self) -> ConnectionPermit {
        while let Some(next_accept) = self.next_accept() {
            if next_accept > Instant::now() {
                sleep_until(next_accept.into()).await;
            }
            if let Some(permit) = self.try_acquire() {
                return permit;
            }
            drop(timeout_at((next_accept + EVICTION_DELAY).into(), self.changed.notified()).await);
        }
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

    /// Returns the earliest time of the next connection, if one was refused within [`EVICTION_DELAY`].
    fn next_accept(&self) -> Option<Instant> {
        self.lock().quota.next_accept().filter(|next| Instant::now() < *next + EVICTION_DELAY)
    }

    /// Returns whether the quota admits a connection of the client with this hash, and records that in `activity`.
    pub(super) fn admit(&self, activity: &ConnectionActivity, client: u64) -> bool {
        let ConnectionTable { entries, quota, .. } = &mut *self.lock();
        let now = Instant::now();
        let in_use = || entries.values().filter(move |other| other.is_in_use(now));
        match quota.admit(client, entries.len(), in_use().filter_map(|other| other.admitted_client()), now) {
            QuotaDecision::Admitted => {}
            QuotaDecision::Displaces(largest) => {
                if let Some(displaced) = in_use().find(|other| other.admitted_client() == Some(largest)) {
                    displaced.set_admitted_client(None);
                }
            }
            QuotaDecision::Refused => return false,
        }
        activity.set_admitted_client(Some(client));
        true
    }

    /// Wakes a new connection that waits for one that it can evict.
    pub(super) fn notify_idle(&self) {
        self.changed.notify_one();
    }

    fn try_acquire(&self) -> Option<ConnectionPermit> {
        let mut table = self.lock();
        if table.entries.len() >= self.max {
            return None;
        }
        let id = table.next_id;
        table.next_id += 1;
        let activity = Arc::new(ConnectionActivity::new(self.clone()));
        table.entries.insert(id, activity.clone());
        Some(ConnectionPermit { id, activity, limit: self.clone() })
    }

    /// Evicts one connection, as the module comment describes. Returns `false` if none can be evicted.
    pub(crate) fn evict_idlest(&self) -> bool {
        use ConnectionClass::{AnonymousActive, AnonymousIdle, AuthenticatedActive, AuthenticatedIdle};
        let mut table = self.lock();
        let states: Vec<_> =
            table.entries.iter().filter_map(|(id, activity)| Some((activity.eviction_state()?, *id))).collect();
        let [anonymous_active, anonymous_idle, authenticated_idle] =
            [AnonymousActive, AnonymousIdle, AuthenticatedIdle]
                .map(|wanted| states.iter().filter(|((class, _), _)| *class == wanted).count());
        let has_spare_idle = anonymous_idle + authenticated_idle > self.max / 8;
        let group: &[_] = match has_spare_idle {
            _ if anonymous_active > self.max / 2 => &[AnonymousActive],
            true if anonymous_idle > authenticated_idle => &[AnonymousIdle],
            true => &[AnonymousIdle, AuthenticatedIdle],
            false if anonymous_active > 0 => &[AnonymousActive],
            false => &[AnonymousIdle, AuthenticatedIdle, AuthenticatedActive],
        };
        let candidates = states.into_iter().filter(|((class, _), _)| group.contains(class));
        let mut held = BTreeMap::<u64, usize>::new();
        table
            .entries
            .values()
            .filter_map(|entry| entry.principal())
            .for_each(|principal| *held.entry(principal).or_default() += 1);
        let held_by_owner = |id| table.entries.get(&id)?.principal().and_then(|principal| held.get(&principal));
        let victim = candidates.min_by_key(|((_, last_active), id)| (Reverse(held_by_owner(*id)), *last_active));
        let Some((_, id)) = victim else { return false };
        if let Some(activity) = table.remove(id) {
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
        self.connections.lock()
    }
}

impl ConnectionPermit {
    pub(crate) fn activity(&self) -> Arc<ConnectionActivity> {
        self.activity.clone()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limit.lock().remove(self.id);
        self.limit.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::response::Response;
    use quorate_pki::Role;
    use tokio::time::timeout;

    use super::*;
    use crate::listener::activity::TrackedRequestBody;
    use crate::request_record::RequestRecorder;

    const SOON: Duration = Duration::from_millis(10);

    fn client(name: &str) -> Role {
        Role::client(name).unwrap()
    }

    async fn is_evicted(permit: &ConnectionPermit) -> bool {
        timeout(Duration::ZERO, permit.activity.evicted()).await.is_ok()
    }

    #[tokio::test]
    async fn longest_idle_connection_is_evicted_but_never_a_busy_one() {
        let limit = ConnectionLimit::new(3);
        let permits = [limit.acquire().await, limit.acquire().await, limit.acquire().await];
        // The first is busy and the second was just active, so the third has been idle the longest.
        permits[0].activity.set_authenticated(&client("app"));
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
                permits[number].activity.set_authenticated(&client("app"));
            }
        }
        assert_eq!(limit.lock().entries.keys().copied().collect::<Vec<_>>(), [3, 4, 47, 48, 49]);
    }

    /// Opens a connection that is processing an anonymous request after an authenticated one, as that of a proxy can.
    async fn anonymous_request(limit: &ConnectionLimit) -> ConnectionPermit {
        let permit = timeout(SOON * 1000, limit.acquire()).await.expect("the connection was kept out");
        permit.activity.set_authenticated(&client("app"));
        TrackedRequestBody::new(Body::empty(), permit.activity(), &RequestRecorder::default());
        permit
    }

    #[tokio::test]
    async fn anonymous_requests_evict_neither_authenticated_transfers_nor_a_new_connection() {
        let limit = ConnectionLimit::new(16);
        let mut kept = Vec::new();
        let mut flood = Vec::new();
        for number in 0..12 {
            let permit = limit.acquire().await;
            match number % 2 {
                0 => {
                    drop(TrackedRequestBody::new(Body::from("upload"), permit.activity(), &RequestRecorder::default()));
                }
                _ => permit.activity.set_write_pending(true),
            }
            permit.activity.set_authenticated(&client("app"));
            kept.push(permit);
        }
        kept.push(limit.acquire().await);
        for _ in 0..50 {
            flood.push(anonymous_request(&limit).await);
        }
        assert!(kept.iter().all(|permit| limit.lock().entries.contains_key(&permit.id)));
    }

    #[tokio::test]
    async fn flood_of_one_principal_evicts_only_its_own_connections() {
        for is_sending in [false, true] {
            let limit = ConnectionLimit::new(16);
            let mut permits = Vec::new();
            for name in ["other"; 4].into_iter().chain(["greedy"; 50]) {
                let permit = limit.acquire().await;
                permit.activity.set_write_pending(is_sending && permits.len() != 1);
                permit.activity.set_authenticated(&client(name));
                permits.push(permit);
            }
            assert!(permits[..4].iter().all(|permit| limit.lock().entries.contains_key(&permit.id)));
        }
    }

    /// Regression test: each further connection evicted a busy one, whose client then connected again.
    #[tokio::test]
    async fn connection_beyond_those_in_use_is_refused_and_closed() {
        let limit = ConnectionLimit::new(16);
        let connect = async |name| {
            let permit = limit.acquire().await;
            permit.activity.set_authenticated(&client(name));
            permit.activity.on_request_complete();
            (permit.activity.admit(name), permit)
        };
        let mut kept = Vec::new();
        for number in 0..50 {
            let (is_admitted, permit) = connect("greedy").await;
            assert_eq!(is_admitted, number < 14);
            assert_eq!(permit.activity.closes_after_response(), !is_admitted);
            kept.extend(is_admitted.then_some(permit));
        }
        let (is_admitted, _other) = connect("other").await;
        assert!(is_admitted);
        for (number, permit) in kept.iter().enumerate() {
            assert_eq!(permit.activity.admit("greedy"), number > 0, "the other client displaces the first");
            assert!(!is_evicted(permit).await);
        }
    }

    #[tokio::test]
    async fn after_a_refusal_a_full_listener_waits_before_it_evicts() {
        let limit = ConnectionLimit::new(16);
        let mut permits = Vec::new();
        for _ in 0..16 {
            permits.push(limit.acquire().await);
        }
        let started = Instant::now();
        for (number, permit) in permits[..15].iter().enumerate() {
            permit.activity.set_authenticated(&client("greedy"));
            permit.activity.on_request_complete();
            assert_eq!(permit.activity.admit("greedy"), number < 14);
        }
        let _new = limit.acquire().await;
        assert!(started.elapsed() >= EVICTION_DELAY);
        assert!(is_evicted(&permits[15]).await, "a connection that sends nothing must not keep its permit");
    }

    #[tokio::test]
    async fn idle_flood_spares_an_anonymous_download_until_it_ends() {
        let limit = ConnectionLimit::new(16);
        let mut flood = Vec::new();
        let download = anonymous_request(&limit).await;
        let response =
            download.activity.on_response(Response::new(vec![0; 1 << 20].into()), RequestRecorder::default(), false);
        for _ in 0..50 {
            flood.push(limit.acquire().await);
        }
        assert!(!is_evicted(&download).await);
        drop(response);
        flood.push(limit.acquire().await);
        assert!(is_evicted(&download).await);
    }

    #[tokio::test]
    async fn new_connection_waits_until_a_busy_one_becomes_idle() {
        let limit = ConnectionLimit::new(2);
        let permits = [limit.acquire().await, limit.acquire().await];
        for permit in &permits {
            permit.activity.set_authenticated(&client("app"));
            permit.activity.on_request_complete();
        }
        assert!(timeout(SOON, limit.acquire()).await.is_err());
        drop(permits[1].activity.on_response(Response::default(), RequestRecorder::default(), false));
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
