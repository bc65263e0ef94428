//! What the clones of a client and their requests share: a map of the cluster, kept fresh.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use quorate_model::item_store::Terms;
use quorate_protocol::ring::Layout;
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::ViewReply;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::admin::Control;
use crate::cluster_map::Map;
use crate::connection::fresh_seed;
use crate::dialer::Dialer;
use crate::error::ClientError;
use crate::options::{ClientOptions, Quorums, Timeouts};

/// How long a node may be silent before the next one is tried as well.
const STAGGER: Duration = Duration::from_millis(250);

/// Refreshes that answers ask for happen at most this often.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);

/// What the clones share.
pub(crate) struct Shared {
    pub(crate) dialer: Arc<Dialer>,
    first_contacts: Vec<SocketAddr>,
    pub(crate) timeouts: Timeouts,
    pub(crate) quorums: Quorums,
    map: RwLock<Arc<Map>>,
    /// A line came up, or a node told its ports.
    pub(crate) changed: Arc<Notify>,
    /// One refresh at a time.
    refreshing: tokio::sync::Mutex<()>,
    /// A refresh that answers asked for is under way, or was a moment ago.
    refresh_pending: AtomicBool,
    write_ids: WriteIds,
}

impl Shared {
    /// Learns the view from the first of the given nodes that answers.
    pub(crate) async fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        let dialer = Arc::new(Dialer::new(options.credentials));
        let changed = Arc::new(Notify::new());
        let contact = first_view(&dialer, &options.nodes, options.timeouts.connect).await?;
        let map = Map::draw(contact.view, contact.layout, None, &dialer, &changed);
        if let Some(node) = contact.control.node().and_then(|id| map.node(id)) {
            // One handshake less for a command that asks one question.
            node.learn(&contact.control.hello().shard_ports);
        }
        Ok(Self {
            dialer,
            first_contacts: options.nodes,
            timeouts: options.timeouts,
            quorums: options.quorums,
            map: RwLock::new(Arc::new(map)),
            changed,
            refreshing: tokio::sync::Mutex::default(),
            refresh_pending: AtomicBool::new(false),
            write_ids: WriteIds { high: fresh_seed(), low: AtomicU64::new(fresh_seed()) },
        })
    }

    pub(crate) fn map(&self) -> Arc<Map> {
        self.map.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What is asked for when a request does not say.
    pub(crate) fn terms(&self) -> Terms {
        let quorums = self.quorums;
        Terms { r: quorums.read.unwrap_or(0), w: quorums.write.unwrap_or(0), strictness: quorums.strictness }
    }

    pub(crate) fn next_write_id(&self) -> WriteId {
        let low = self.write_ids.low.fetch_add(1, Ordering::Relaxed);
        WriteId::new(u128::from(self.write_ids.high) << 64 | u128::from(low))
    }

    /// Learns the view anew; waits for a refresh that is under way instead of beginning another.
    pub(crate) async fn refresh(&self) -> Result<(), ClientError> {
        let seen = self.map();
        let _one = self.refreshing.lock().await;
        let map = self.map();
        if !Arc::ptr_eq(&seen, &map) {
            return Ok(());
        }
        // Nodes that are connected to answer first; the given ones are the last resort.
        let (mut known, down): (Vec<_>, Vec<_>) = map.nodes().iter().partition(|node| node.is_up());
        known.extend(down);
        let mut addresses: Vec<SocketAddr> = known.iter().map(|node| node.address).collect();
        addresses.extend(self.first_contacts.iter().filter(|address| !known.iter().any(|n| n.address == **address)));
        let contact = first_view(&self.dialer, &addresses, self.timeouts.connect).await?;
        if contact.view.layout.number() < map.layout().number() {
            // A node that is behind itself.
            return Ok(());
        }
        let fresh = Map::draw(contact.view, contact.layout, Some(&map), &self.dialer, &self.changed);
        tracing::debug!(old = %map.layout(), new = %fresh.layout(), "a new view");
        *self.map.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(fresh);
        Ok(())
    }

    /// Refreshes soon, without anybody waiting for it.
    pub(crate) fn refresh_later(self: &Arc<Self>) {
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
            tokio::time::sleep(REFRESH_PAUSE).await;
            if let Some(shared) = shared.upgrade() {
                shared.refresh_pending.store(false, Ordering::Relaxed);
            }
        });
    }
}

/// 128-bit names of writes: a random beginning, then one after the other.
struct WriteIds {
    high: u64,
    low: AtomicU64,
}

/// A node that told its view.
struct Contact {
    control: Control,
    view: ViewReply,
    layout: Layout,
}

/// Asks the nodes for their view, each a moment after the one before it, and the next at once when one fails.
async fn first_view(dialer: &Arc<Dialer>, addresses: &[SocketAddr], timeout: Duration) -> Result<Contact, ClientError> {
    if addresses.is_empty() {
        return Err(ClientError::NoNodes);
    }
    let mut waiting = addresses.iter().copied();
    let mut asking = JoinSet::new();
    let mut tried = Vec::new();
    let mut begin = |asking: &mut JoinSet<_>| match waiting.next() {
        Some(address) => {
            let dialer = dialer.clone();
            asking.spawn(async move { (address, ask_view(dialer, address, timeout).await) });
            true
        }
        None => false,
    };
    begin(&mut asking);
    loop {
        match tokio::time::timeout(STAGGER, asking.join_next()).await {
            Ok(Some(Ok((_, Ok(contact))))) => return Ok(contact),
            Ok(Some(Ok((address, Err(error))))) => {
                // The address is named beside the reason already.
                let reason = match error {
                    ClientError::Session { source, .. } => source.to_string(),
                    ClientError::Refused { failure, .. } => failure.to_string(),
                    error => error.to_string(),
                };
                tried.push((address, reason));
                begin(&mut asking);
            }
            Ok(Some(Err(_))) | Err(_) => {
                begin(&mut asking);
            }
            Ok(None) => {
                if !begin(&mut asking) {
                    return Err(ClientError::NoAnswer { tried });
                }
            }
        }
    }
}

async fn ask_view(dialer: Arc<Dialer>, address: SocketAddr, timeout: Duration) -> Result<Contact, ClientError> {
    let control = Control::dial_with(dialer, address, timeout).await?;
    let (view, layout) = control.ring().await?;
    Ok(Contact { control, view, layout })
}
