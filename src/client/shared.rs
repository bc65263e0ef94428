//! The state shared by a client's clones and requests, and the refresh of its cluster map.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_model::registers::RegisterSession;
use quorate_protocol::types::{Hlc, HostPort, WriteId, backoff};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::client::Client;
use crate::clock::ClusterClock;
use crate::cluster_map::ClusterMap;
use crate::connection::random_seed;
use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::options::{ClientOptions, Quorums, Timeouts};
use crate::seeds::{FetchedView, fetch_first_view};

/// Minimum interval between the background refreshes of the client's routing table that node replies trigger.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum interval between the refreshes while a node stays unreachable. Each one costs another node a handshake.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(16);

/// The interval at which the cluster's time is read again while the local wall clock disagrees with it. The monotonic
/// clock drifts, and stops while the machine is suspended.
const CLOCK_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which a client asks for revocations. No reply reveals one, and each query costs a node a handshake.
const REVOCATION_INTERVAL: Duration = Duration::from_secs(60);

/// The routing table, sockets and request defaults that all clones of a `Client` share.
pub(crate) struct ClientInner {
    pub(crate) dialer: Arc<Dialer>,
    seeds: Vec<HostPort>,
    pub(crate) timeouts: Timeouts,
    pub(crate) quorums: Quorums,
    map: RwLock<Arc<ClusterMap>>,
    /// Notified when a connection comes up or a node's shard ports change.
    pub(crate) changed: Arc<Notify>,
    /// Ensures that only one refresh of the client's routing table runs at a time.
    refresh_lock: tokio::sync::Mutex<()>,
    /// Whether a background refresh of the routing table is running or finished less than `REFRESH_INTERVAL_MIN` ago.
    refresh_pending: AtomicBool,
    /// The unique part of the next write ID. Starts at a random number.
    write_counter: AtomicU64,
    /// The cell time of the latest write ID, in microseconds.
    write_micros: AtomicU64,
    pub(crate) register_session: RegisterSession,
    /// The origin of the monotonic clock that the data models read.
    pub(crate) created_at: Instant,
    pub(crate) clock: ClusterClock,
    /// The highest purge horizon of the members, and the time at which a restore asked for it.
    pub(crate) purge_horizon: tokio::sync::Mutex<Option<(std::time::Instant, Hlc)>>,
}

impl ClientInner {
    /// Initializes a client with the member list and partition layout from the first seed node that responds.
    pub(crate) async fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        let mut dialer = Dialer::new(options.credentials);
        dialer.background_reads = options.background_reads;
        let dialer = Arc::new(dialer);
        let changed = Arc::new(Notify::new());
        let fetched = fetch_first_view(&dialer, options.nodes.clone(), options.timeouts.connect).await?;
        let map = ClusterMap::new(fetched.view, fetched.layout, &fetched.clock.status, None, &dialer, &changed);
        map.record_seed(&fetched.admin);
        Ok(Self {
            dialer,
            seeds: options.nodes,
            timeouts: options.timeouts,
            quorums: options.quorums,
            map: RwLock::new(Arc::new(map)),
            changed,
            refresh_lock: tokio::sync::Mutex::default(),
            refresh_pending: AtomicBool::new(false),
            register_session: RegisterSession::default(),
            created_at: Instant::now(),
            clock: ClusterClock::new(fetched.clock.cluster_time()),
            purge_horizon: tokio::sync::Mutex::default(),
            write_counter: AtomicU64::new(random_seed()),
            write_micros: AtomicU64::new(0),
        })
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.read().clone()
    }

    pub(crate) fn next_write_id(&self) -> WriteId {
        let id = WriteId::generate(self.clock.now(), self.write_counter.fetch_add(1_000, Ordering::Relaxed));
        order_write_id(id, &self.write_micros)
    }

    /// Fetches the cluster's member list and partition layout again. If a refresh is already running, waits for its
    /// result instead.
    pub(crate) async fn refresh(&self) -> Result<(), ClientError> {
        let before = self.map();
        let _guard = self.refresh_lock.lock().await;
        let map = self.map();
        if !Arc::ptr_eq(&before, &map) {
            return Ok(());
        }
        let fetched = self.fetch_any_view().await?;
        if fetched.view.layout.number() < map.layout_id().number() {
            // The node's view is older than ours.
            map.record_seed(&fetched.admin);
            return Ok(());
        }
        let status = &fetched.clock.status;
        let fresh = ClusterMap::new(fetched.view, fetched.layout, status, Some(&map), &self.dialer, &self.changed);
        fresh.record_seed(&fetched.admin);
        tracing::debug!(old = %map.layout_id(), new = %fresh.layout_id(), "refreshed the cluster view");
        *self.map.write() = Arc::new(fresh);
        Ok(())
    }

    /// Fetches the view of the first member or seed that responds.
    pub(crate) async fn fetch_any_view(&self) -> Result<FetchedView, ClientError> {
        fetch_first_view(&self.dialer, self.addresses(), self.timeouts.connect).await
    }

    /// Returns the addresses of the members and the seeds, in the order in which to try them.
    fn addresses(&self) -> Vec<HostPort> {
        let map = self.map();
        // Seeds precede the disconnected members, whose addresses this client may be unable to reach.
        let (up, down): (Vec<_>, Vec<_>) = map.nodes().iter().partition(|node| node.is_up());
        let mut addresses: Vec<_> = up.iter().map(|node| node.address.clone()).collect();
        for address in self.seeds.iter().chain(down.iter().map(|node| &node.address)) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Starts refreshing the client's routing table in the background, unless a refresh ran recently.
    pub(crate) fn spawn_refresh(self: &Arc<Self>) {
        if self.refresh_pending.swap(true, Ordering::Relaxed) {
            return;
        }
        let shared = Arc::downgrade(self);
        self.dialer.runtime().spawn(async move {
            if let Some(shared) = shared.upgrade()
                && let Err(error) = shared.refresh().await
            {
                tracing::debug!(%error, "failed to refresh the cluster view");
            }
            tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
            if let Some(shared) = shared.upgrade() {
                shared.refresh_pending.store(false, Ordering::Relaxed);
            }
        });
    }
}

/// Refreshes the routing table while a node is unreachable, and the cluster's time while the local clock disagrees with
/// it, until the client is closed or dropped.
///
/// The node may have a new address. Replies do not reveal that, because an address is not part of the layout.
pub(crate) async fn refresh_periodically(client: Weak<ClientInner>) {
    let mut failed_before = Vec::new();
    let mut refreshes = 0;
    let mut due = Instant::now();
    let mut clock_due = Instant::now() + CLOCK_REFRESH_INTERVAL;
    loop {
        tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
        let Some(client) = client.upgrade().filter(|client| !client.dialer.is_closed()) else { return };
        let failed: Vec<_> = client.map().nodes().iter().filter(|node| node.has_failed()).map(|node| node.id).collect();
        if failed != failed_before {
            (refreshes, due) = (0, Instant::now());
        }
        if !failed.is_empty() && due <= Instant::now() {
            client.spawn_refresh();
            due = Instant::now() + backoff(REFRESH_INTERVAL_MIN, refreshes, REFRESH_INTERVAL_MAX);
            refreshes = refreshes.saturating_add(1);
        }
        failed_before = failed;
        if clock_due <= Instant::now() && client.clock.confirmed_local_time().is_none() {
            clock_due = Instant::now() + CLOCK_REFRESH_INTERVAL;
            if let Err(error) = Client(client).read_member_clocks().await {
                tracing::debug!(%error, "failed to read the cluster's time");
            }
        }
    }
}

/// Fetches a view for the revocations in it, until the client is closed or dropped. Each round starts at another
/// address, because a revoked node would not report itself.
pub(crate) async fn poll_revocations(client: Weak<ClientInner>) {
    for round in usize::from(random_seed().to_le_bytes()[0]).. {
        tokio::time::sleep(REVOCATION_INTERVAL).await;
        let Some(client) = client.upgrade().filter(|client| !client.dialer.is_closed()) else { return };
        let mut addresses = client.addresses();
        let first = round % addresses.len();
        addresses.rotate_left(first);
        if let Err(error) = fetch_first_view(&client.dialer, addresses, client.timeouts.connect).await {
            tracing::debug!(%error, "failed to fetch the revocations");
        }
    }
}

/// Gives `id` the microsecond after `latest` if both are in the same millisecond, so that cells keep their order.
///
/// A millisecond starts in its first half, at an offset that differs between clients. At least 500 IDs fit.
fn order_write_id(id: WriteId, latest: &AtomicU64) -> WriteId {
    let millis = id.time().as_millis();
    let start = millis * 1_000 + id.caller() / 1_000 % 500;
    let next = |latest: u64| if latest / 1_000 == millis { millis * 1_000 + (latest + 1) % 1_000 } else { start };
    let (Ok(previous) | Err(previous)) =
        latest.try_update(Ordering::Relaxed, Ordering::Relaxed, |previous| Some(next(previous)));
    id.with_microsecond(next(previous))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn write_ids_of_one_millisecond_have_rising_cell_times() {
        for seed in [0, 999_999, u64::MAX - 100_000] {
            let latest = AtomicU64::new(0);
            let id = |at: u64| WriteId::generate(WallTime::from_millis(7), seed.wrapping_add(at * 1_000));
            let micros: Vec<_> = (0..500).map(|at| order_write_id(id(at), &latest).microsecond()).collect();
            assert!(micros.is_sorted_by(|a, b| a < b), "{micros:?}");
        }
    }
}
