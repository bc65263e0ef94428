//! The node behind the HTTP door.
//!
//! Whoever reaches the port may ask for status and numbers, as often as they like. What they are made of is under locks
//! that other threads need, the gossip's among them, and a page takes a millisecond. So each is made a few times a
//! second at most, and shown to all who ask meanwhile. But whoever was told that a node has joined, or counts again,
//! must not read here that it has not: another view or standing is shown at once.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_http::{Backend, ClientIdentity, HttpCounters};
use quorate_model::item_store::Attempt;
use quorate_pki::ReloadableCredentials;
use quorate_protocol::epoch::Verification;
use quorate_protocol::types::NodeId;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, Frame, Kind, NodeStatus};
use quorate_shard::DiskLevel;
use quorate_transport::{QuicStats, TransportStats};

use super::object_gc::run_object_gc;
use crate::cluster::membership::Gossip;
use crate::metrics::{NodeStats, render};
use crate::state::{NodeShared, role_name};

/// What HTTP requests are carried to. Clones are the same node.
#[derive(Debug, Clone)]
pub(crate) struct NodeBackend {
    shared: Arc<NodeShared>,
    stats: Arc<TransportStats>,
    credentials: ReloadableCredentials,
    status: Arc<TtlCache<NodeStatus>>,
    metrics_page: Arc<TtlCache<Bytes>>,
    /// How long the newest page took.
    last_scrape: Arc<Mutex<Option<Duration>>>,
}

/// How long something is shown before it is made anew: as long as what shards pin up
/// ([`PUBLISH_INTERVAL`](crate::shard::status::PUBLISH_INTERVAL)).
const CACHE_TTL: Duration = Duration::from_millis(250);

/// What a node says of itself in its answers, and so must not contradict here.
type CacheValidator = (Option<Arc<View>>, Verification);

/// Something that is made for one, and shown to all who ask soon after.
#[derive(Debug)]
struct TtlCache<T>(Mutex<Option<(Instant, CacheValidator, T)>>);

impl<T> Default for TtlCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> TtlCache<T> {
    fn get_or_refresh(&self, now: Instant, validator: CacheValidator, make: impl FnOnce() -> T) -> T {
        // Only the door's own thread comes here, so nobody waits while it is made.
        let mut entry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_at, cached_validator, value)) = &*entry
            && now < *cached_at + CACHE_TTL
            && cached_validator.1 == validator.1
            && cached_validator.0.as_ref().map(Arc::as_ptr) == validator.0.as_ref().map(Arc::as_ptr)
        {
            return value.clone();
        }
        let value = make();
        *entry = Some((now, validator, value.clone()));
        value
    }
}

impl NodeBackend {
    pub(crate) fn new(shared: Arc<NodeShared>, stats: Arc<TransportStats>, credentials: ReloadableCredentials) -> Self {
        Self {
            shared,
            stats,
            credentials,
            status: Arc::default(),
            metrics_page: Arc::default(),
            last_scrape: Arc::default(),
        }
    }

    /// Looks at the process again and again, for the numbers.
    pub(crate) async fn sample_process(&self) {
        self.shared.process.run().await;
    }

    /// Cleans up behind objects, as long as the node runs.
    pub(crate) async fn run_object_gc(&self) {
        run_object_gc(self.shared.clone()).await;
    }

    fn cache_validator(&self) -> CacheValidator {
        (self.shared.view(), self.shared.verification())
    }

    /// The numbers as text, of at most [`CACHE_TTL`] ago.
    fn metrics_page(&self, now: Instant) -> Bytes {
        self.metrics_page.get_or_refresh(now, self.cache_validator(), || {
            let started = Instant::now();
            let page = render(&self.node_stats());
            *self.last_scrape.lock().unwrap_or_else(PoisonError::into_inner) = Some(started.elapsed());
            page.into()
        })
    }

    /// Copies of what the node's threads have left in memory. Not async: there is nothing here to wait for.
    fn node_stats(&self) -> NodeStats {
        let now = self.shared.clock.instant();
        let reports = self.shared.inboxes.iter().filter_map(|inbox| inbox.status_cache().latest());
        let (view, gossip) = (self.shared.view(), self.shared.gossip());
        let credentials = self.credentials.current();
        let names = view.iter().flat_map(|view| view.nodes().iter().map(|node| view.roster.name_of(*node)));
        NodeStats {
            status: self.status(),
            commit: self.shared.commit,
            shards: reports.map(|report| report.stats(now)).collect(),
            node_names: names.collect(),
            layouts_live: u64::from(view.is_some()),
            moves: self.moves(view.as_deref()),
            gossip: gossip.map(Gossip::counters).unwrap_or_default(),
            member_counts: gossip.map(Gossip::member_counts).unwrap_or_default(),
            rejected: self.shared.rejected(),
            request_bytes: self.shared.admission.bytes() as u64,
            storage: self.shared.storage_stats.snapshot(),
            disk_epoch_updates: u64::from(self.shared.disk_epoch_updates.load(Ordering::Relaxed)),
            quic: QuicStats { round_trips: self.round_trips(view.as_deref()), ..self.stats.snapshot() },
            http: self.shared.http.stats(),
            objects: self.shared.objects.stats(),
            process: self.shared.process.stats(),
            certificates: vec![
                ("node", credentials.not_after().as_unix()),
                ("ca", credentials.authority_not_after().as_unix()),
            ],
            certificate_renewals: self.shared.cert_reload.reloads(),
            certificate_reload_failing: self.shared.cert_reload.is_failing(),
            last_scrape: *self.last_scrape.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Partitions on the move.
    fn moves(&self, view: Option<&View>) -> Vec<(&'static str, Vec<String>)> {
        let reports = self.shared.inboxes.iter().filter_map(|inbox| inbox.status_cache().latest());
        let name = |node: &NodeId| view.map(|view| view.roster.name_of(*node)).unwrap_or_default();
        let moves = reports.flat_map(|report| report.moves.clone());
        moves.map(|movement| (role_name(movement.role), movement.waits_for.iter().map(name).collect())).collect()
    }

    /// Of the control links that are up.
    fn round_trips(&self, view: Option<&View>) -> Vec<(String, Duration)> {
        let links = self.shared.links();
        let peers = links.iter().filter_map(|(node, link)| Some((*node, link.peer()?)));
        let name = |node| view.map(|view| view.roster.name_of(node)).unwrap_or_default();
        peers.map(|(node, peer)| (name(node), peer.connection().rtt())).collect()
    }
}

impl Backend for NodeBackend {
    async fn request(
        &self,
        client: &ClientIdentity,
        request: (Kind, Bytes),
        attempt: Attempt,
        timeout: Duration,
    ) -> Result<Frame, Failure> {
        self.shared.call(client, request, attempt, timeout).await
    }

    fn status(&self) -> NodeStatus {
        self.status.get_or_refresh(Instant::now(), self.cache_validator(), || self.shared.status())
    }

    fn view(&self) -> Option<Arc<View>> {
        self.shared.view()
    }

    fn readiness(&self) -> Result<(), String> {
        let Some(view) = self.shared.view() else {
            return Err("waiting: run `quorate cluster create`".to_owned());
        };
        if !self.shared.is_admitted() {
            return Err("this node has an empty or restored data directory and waits for the purge epoch".to_owned());
        }
        if self.shared.verification() == Verification::Lost {
            return Err("this node may have lost acknowledged writes; its answers do not count toward R".to_owned());
        }
        if let Some(offset_ms) = self.shared.peer_clocks.excessive_offset_ms(self.shared.clock.now()) {
            let (offset, limit) = (offset_ms.unsigned_abs() / 1_000, HLC_AHEAD_MAX.as_secs());
            return Err(format!(
                "this node's clock differs from most members' by {offset} s; the limit is {limit} s: correct the clock"
            ));
        }
        // In the reserve it serves reads, deletes and replication all the same.
        if self.shared.disk_space.last().0 == DiskLevel::Emergency {
            return Err(self.shared.disk_space.warning().unwrap_or_default());
        }
        let connected = self.status().peers.iter().filter(|peer| peer.connected).count();
        let (reachable, quorum) = (connected + 1, usize::from(view.read_quorum.max(view.write_quorum)));
        if reachable < quorum {
            return Err(format!("this node reaches {reachable} members with itself; a quorum is {quorum}"));
        }
        Ok(())
    }

    fn metrics(&self) -> Bytes {
        self.metrics_page(Instant::now())
    }

    fn counters(&self) -> &HttpCounters {
        &self.shared.http
    }

    fn value_bytes_max(&self) -> usize {
        self.shared.config.value_bytes_max
    }
}

#[cfg(test)]
mod tests;
