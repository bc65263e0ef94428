//! What the clones of a client and their requests share: a map of the cluster, kept fresh.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use quorate_model::item_store::QuorumOptions;
use quorate_protocol::ring::Layout;
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::ViewReply;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::admin::AdminClient;
use crate::clock::wall_clock_now;
use crate::cluster_map::ClusterMap;
use crate::connection::random_seed;
use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::options::{ClientOptions, Quorums, Timeouts};

/// How long a node may be silent before the next one is tried as well.
const CONNECT_STAGGER: Duration = Duration::from_millis(250);

/// Refreshes that answers ask for happen at most this often.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// What the clones share.
pub(crate) struct ClientInner {
    pub(crate) dialer: Arc<Dialer>,
    seeds: Vec<SocketAddr>,
    pub(crate) timeouts: Timeouts,
    pub(crate) quorums: Quorums,
    map: RwLock<Arc<ClusterMap>>,
    /// A line came up, or a node told its ports.
    pub(crate) changed: Arc<Notify>,
    /// One refresh at a time.
    refresh_lock: tokio::sync::Mutex<()>,
    /// A refresh that answers asked for is under way, or was a moment ago.
    refresh_pending: AtomicBool,
    /// The unique part of the next write ID. Starts at a random number.
    write_counter: AtomicU64,
}

impl ClientInner {
    /// Learns the view from the first of the given nodes that answers.
    pub(crate) async fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        let dialer = Arc::new(Dialer::new(options.credentials));
        let changed = Arc::new(Notify::new());
        let fetched = fetch_first_view(&dialer, &options.nodes, options.timeouts.connect).await?;
        let map = ClusterMap::new(fetched.view, fetched.layout, None, &dialer, &changed);
        if let Some(node) = fetched.admin.node().and_then(|id| map.node(id)) {
            // One handshake less for a command that asks one question.
            node.set_shard_ports(&fetched.admin.hello().shard_ports);
        }
        Ok(Self {
            dialer,
            seeds: options.nodes,
            timeouts: options.timeouts,
            quorums: options.quorums,
            map: RwLock::new(Arc::new(map)),
            changed,
            refresh_lock: tokio::sync::Mutex::default(),
            refresh_pending: AtomicBool::new(false),
            write_counter: AtomicU64::new(random_seed()),
        })
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What is asked for when a request does not say.
    pub(crate) fn quorum_options(&self) -> QuorumOptions {
        let quorums = self.quorums;
        QuorumOptions { r: quorums.read.unwrap_or(0), w: quorums.write.unwrap_or(0), strictness: quorums.strictness }
    }

    pub(crate) fn next_write_id(&self) -> WriteId {
        WriteId::generate(wall_clock_now(), self.write_counter.fetch_add(1, Ordering::Relaxed))
    }

    /// Learns the view anew; waits for a refresh that is under way instead of beginning another.
    pub(crate) async fn refresh(&self) -> Result<(), ClientError> {
        let before = self.map();
        let _guard = self.refresh_lock.lock().await;
        let map = self.map();
        if !Arc::ptr_eq(&before, &map) {
            return Ok(());
        }
        // Nodes that are connected to answer first; the given ones are the last resort.
        let (mut known, down): (Vec<_>, Vec<_>) = map.nodes().iter().partition(|node| node.is_up());
        known.extend(down);
        let mut addresses: Vec<SocketAddr> = known.iter().map(|node| node.address).collect();
        addresses.extend(self.seeds.iter().filter(|address| !known.iter().any(|n| n.address == **address)));
        let fetched = fetch_first_view(&self.dialer, &addresses, self.timeouts.connect).await?;
        if fetched.view.layout.number() < map.layout_id().number() {
            // A node that is behind itself.
            return Ok(());
        }
        let fresh = ClusterMap::new(fetched.view, fetched.layout, Some(&map), &self.dialer, &self.changed);
        tracing::debug!(old = %map.layout_id(), new = %fresh.layout_id(), "a new view");
        *self.map.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(fresh);
        Ok(())
    }

    /// Refreshes soon, without anybody waiting for it.
    pub(crate) fn spawn_refresh(self: &Arc<Self>) {
        if self.refresh_pending.swap(true, Ordering::Relaxed) {
            return;
        }
        let shared = Arc::downgrade(self);
        self.dialer.runtime().spawn(async move {
            if let Some(shared) = shared.upgrade()
                && let Err(error) = shared.refresh().await
            {
                tracing::debug!(%error, "no new view");
            }
            tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
            if let Some(shared) = shared.upgrade() {
                shared.refresh_pending.store(false, Ordering::Relaxed);
            }
        });
    }
}

/// A node that told its view.
struct FetchedView {
    admin: AdminClient,
    view: ViewReply,
    layout: Layout,
}

/// Asks the nodes for their view, each a moment after the one before it, and the next at once when one fails.
async fn fetch_first_view(
    dialer: &Arc<Dialer>,
    addresses: &[SocketAddr],
    timeout: Duration,
) -> Result<FetchedView, ClientError> {
    if addresses.is_empty() {
        return Err(ClientError::NoNodes);
    }
    let mut remaining = addresses.iter().copied();
    let mut tasks = JoinSet::new();
    let mut tried = Vec::new();
    let mut spawn_next = |tasks: &mut JoinSet<_>| match remaining.next() {
        Some(address) => {
            let dialer = dialer.clone();
            tasks.spawn(async move { (address, fetch_view(dialer, address, timeout).await) });
            true
        }
        None => false,
    };
    spawn_next(&mut tasks);
    loop {
        match tokio::time::timeout(CONNECT_STAGGER, tasks.join_next()).await {
            Ok(Some(Ok((_, Ok(fetched))))) => return Ok(fetched),
            Ok(Some(Ok((address, Err(error))))) => {
                // The address is named beside the reason already.
                let reason = match error {
                    ClientError::Session { source, .. } => source.to_string(),
                    ClientError::Rejected { failure, .. } => failure.to_string(),
                    error => error.to_string(),
                };
                tried.push((address, reason));
                spawn_next(&mut tasks);
            }
            Ok(Some(Err(_))) | Err(_) => {
                spawn_next(&mut tasks);
            }
            Ok(None) => {
                if !spawn_next(&mut tasks) {
                    return Err(ClientError::Unreachable { tried });
                }
            }
        }
    }
}

async fn fetch_view(dialer: Arc<Dialer>, address: SocketAddr, timeout: Duration) -> Result<FetchedView, ClientError> {
    let admin = AdminClient::connect_with(dialer, address, timeout).await?;
    let (view, layout) = admin.ring().await?;
    Ok(FetchedView { admin, view, layout })
}
