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
use quorate_http::{Door, HttpTally, Visitor};
use quorate_pki::CurrentCredentials;
use quorate_protocol::epoch::Verification;
use quorate_protocol::types::NodeId;
use quorate_protocol::view::View;
use quorate_protocol::wire::{Failure, Frame, Kind, NodeStatus};
use quorate_shard::Room;
use quorate_transport::{QuicNumbers, Tally};

use super::object_gc::sweep;
use crate::cluster::membership::Gossip;
use crate::metrics::{NodeNumbers, render};
use crate::state::{NodeShared, name_of_part};

/// What HTTP requests are carried to. Clones are the same node.
#[derive(Debug, Clone)]
pub(crate) struct NodeDoor {
    shared: Arc<NodeShared>,
    tally: Arc<Tally>,
    credentials: CurrentCredentials,
    status: Arc<Shown<NodeStatus>>,
    page: Arc<Shown<Bytes>>,
    /// How long the newest page took.
    last_scrape: Arc<Mutex<Option<Duration>>>,
}

/// How long something is shown before it is made anew: as long as what shards pin up
/// ([`PIN_EVERY`](crate::shard::status::PIN_EVERY)).
const SHOWN_FOR: Duration = Duration::from_millis(250);

/// What a node says of itself in its answers, and so must not contradict here.
type Standing = (Option<Arc<View>>, Verification);

/// Something that is made for one, and shown to all who ask soon after.
#[derive(Debug)]
struct Shown<T>(Mutex<Option<(Instant, Standing, T)>>);

impl<T> Default for Shown<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> Shown<T> {
    fn at(&self, now: Instant, standing: Standing, make: impl FnOnce() -> T) -> T {
        // Only the door's own thread comes here, so nobody waits while it is made.
        let mut shown = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((made, then, thing)) = &*shown
            && now < *made + SHOWN_FOR
            && then.1 == standing.1
            && then.0.as_ref().map(Arc::as_ptr) == standing.0.as_ref().map(Arc::as_ptr)
        {
            return thing.clone();
        }
        let thing = make();
        *shown = Some((now, standing, thing.clone()));
        thing
    }
}

impl NodeDoor {
    pub(crate) fn new(shared: Arc<NodeShared>, tally: Arc<Tally>, credentials: CurrentCredentials) -> Self {
        let (status, page, last_scrape) = (Arc::default(), Arc::default(), Arc::default());
        Self { shared, tally, credentials, status, page, last_scrape }
    }

    /// Looks at the process again and again, for the numbers.
    pub(crate) async fn sample_process(&self) {
        self.shared.process.keep().await;
    }

    /// Cleans up behind objects, as long as the node runs.
    pub(crate) async fn sweep(&self) {
        sweep(self.shared.clone()).await;
    }

    fn standing(&self) -> Standing {
        (self.shared.view(), self.shared.verification())
    }

    /// The numbers as text, of at most [`SHOWN_FOR`] ago.
    fn page(&self, now: Instant) -> Bytes {
        self.page.at(now, self.standing(), || {
            let began = Instant::now();
            let page = render(&self.numbers());
            *self.last_scrape.lock().unwrap_or_else(PoisonError::into_inner) = Some(began.elapsed());
            page.into()
        })
    }

    /// Copies of what the node's threads have left in memory. Not async: there is nothing here to wait for.
    fn numbers(&self) -> NodeNumbers {
        let now = self.shared.clock.instant();
        let pinned = self.shared.inboxes.iter().filter_map(|inbox| inbox.pinboard().newest());
        let (view, gossip) = (self.shared.view(), self.shared.gossip());
        let credentials = self.credentials.now();
        let names = view.iter().flat_map(|view| view.numbered().iter().map(|node| view.roster.name_of(*node)));
        NodeNumbers {
            status: self.status(),
            commit: self.shared.commit,
            shards: pinned.map(|report| report.numbers(now)).collect(),
            names: names.collect(),
            layouts_live: u64::from(view.is_some()),
            moves: self.moves(view.as_deref()),
            gossip: gossip.map(Gossip::counters).unwrap_or_default(),
            standings: gossip.map(Gossip::standings).unwrap_or_default(),
            refused: self.shared.refused(),
            request_bytes: self.shared.admission.bytes() as u64,
            storage: self.shared.disk_numbers.numbers(),
            life_renewals: u64::from(self.shared.life_renewals.load(Ordering::Relaxed)),
            quic: QuicNumbers { round_trips: self.round_trips(view.as_deref()), ..self.tally.counts() },
            http: self.shared.http.numbers(),
            objects: self.shared.objects.numbers(),
            process: self.shared.process.numbers(),
            certificates: vec![
                ("node", credentials.not_after().as_unix()),
                ("ca", credentials.authority_not_after().as_unix()),
            ],
            certificate_renewals: self.shared.renewal.renewed(),
            certificate_reload_failing: self.shared.renewal.is_failing(),
            last_scrape: *self.last_scrape.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Partitions on the move.
    fn moves(&self, view: Option<&View>) -> Vec<(&'static str, Vec<String>)> {
        let reports = self.shared.inboxes.iter().filter_map(|inbox| inbox.pinboard().newest());
        let name = |node: &NodeId| view.map(|view| view.roster.name_of(*node)).unwrap_or_default();
        let moves = reports.flat_map(|report| report.moves.clone());
        moves.map(|of| (name_of_part(of.part), of.waits_for.iter().map(name).collect())).collect()
    }

    /// Of the control links that are up.
    fn round_trips(&self, view: Option<&View>) -> Vec<(String, Duration)> {
        let links = self.shared.links();
        let peers = links.iter().filter_map(|(node, link)| Some((*node, link.peer()?)));
        let name = |node| view.map(|view| view.roster.name_of(node)).unwrap_or_default();
        peers.map(|(node, peer)| (name(node), peer.connection().rtt())).collect()
    }
}

impl Door for NodeDoor {
    async fn ask(&self, who: &Visitor, question: (Kind, Bytes), budget: Duration) -> Result<Frame, Failure> {
        self.shared.ask(who, question, budget).await
    }

    fn status(&self) -> NodeStatus {
        self.status.at(Instant::now(), self.standing(), || self.shared.status())
    }

    fn view(&self) -> Option<Arc<View>> {
        self.shared.view()
    }

    fn readiness(&self) -> Result<(), String> {
        let Some(view) = self.shared.view() else {
            return Err("waiting: run `quorate cluster create`".to_owned());
        };
        if self.shared.verification() == Verification::Lost {
            return Err("this node may have lost acknowledged writes; its answers do not count toward R".to_owned());
        }
        // In the reserve it serves reads, deletes and replication all the same.
        if self.shared.space.seen().0 == Room::Emergency {
            return Err(self.shared.space.trouble().unwrap_or_default());
        }
        let connected = self.status().peers.iter().filter(|peer| peer.connected).count();
        let (reached, quorum) = (connected + 1, usize::from(view.read_quorum.max(view.write_quorum)));
        if reached < quorum {
            return Err(format!("this node reaches {reached} members with itself; a quorum is {quorum}"));
        }
        Ok(())
    }

    fn metrics(&self) -> Bytes {
        self.page(Instant::now())
    }

    fn tally(&self) -> &HttpTally {
        &self.shared.http
    }

    fn value_bytes_max(&self) -> usize {
        self.shared.config.value_bytes_max
    }
}

#[cfg(test)]
mod tests;
