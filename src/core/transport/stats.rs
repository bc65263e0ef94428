//! Counters for metrics: sessions, protocol violations and QUIC traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quinn::ConnectionStats;
use quorate_protocol::types::NodeId;

use crate::Peer;

/// The session, error and traffic counters of one QUIC endpoint.
#[derive(Debug, Default)]
pub struct TransportStats {
    /// The count of each [`TransportEvent`].
    events: [AtomicU64; TransportEvent::Unsupported as usize + 1],
    traffic: Mutex<TrafficStats>,
}

/// The source of a QUIC endpoint's traffic metrics: its open connections and the totals of its closed ones. Locked only
/// when a connection starts or ends, and for a metrics scrape.
#[derive(Debug, Default)]
struct TrafficStats {
    next_id: u64,
    open: BTreeMap<u64, Peer>,
    /// The accumulated traffic counters of all QUIC connections that have closed.
    closed: QuicStats,
}

/// A QUIC session or frame event that increments a transport counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransportEvent {
    Session,
    Rejected,
    Challenged,
    Malformed,
    NotAllowed,
    Unsupported,
}

impl TransportStats {
    pub(crate) fn record(&self, event: TransportEvent) {
        self.events[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a pending handshake that was dropped in favor of a newer one.
    pub fn record_rejected(&self) {
        self.record(TransportEvent::Rejected);
    }

    /// Counts a connection attempt that was challenged to validate its source address.
    pub fn record_challenged(&self) {
        self.record(TransportEvent::Challenged);
    }

    /// Includes a connection in the traffic stats. When the guard is dropped, its final counts are added to the totals.
    pub(crate) fn track(self: &Arc<Self>, peer: &Peer) -> TrackedConnection {
        let mut traffic = self.traffic();
        traffic.next_id += 1;
        let id = traffic.next_id;
        traffic.open.insert(id, peer.clone());
        TrackedConnection { stats: Arc::clone(self), id }
    }

    /// Returns the current counter values.
    #[must_use]
    pub fn snapshot(&self) -> QuicStats {
        let traffic = self.traffic();
        let mut totals = traffic.closed.clone();
        for peer in traffic.open.values() {
            add_connection_stats(&mut totals, &peer.connection().stats());
        }
        let count = |event: TransportEvent| self.events[event as usize].load(Ordering::Relaxed);
        QuicStats {
            connections: traffic.open.len() as u64,
            sessions: count(TransportEvent::Session),
            sessions_rejected: count(TransportEvent::Rejected),
            handshakes_challenged: count(TransportEvent::Challenged),
            frames_malformed: count(TransportEvent::Malformed),
            frames_not_allowed: count(TransportEvent::NotAllowed),
            frames_unsupported: count(TransportEvent::Unsupported),
            ..totals
        }
    }

    /// Returns the numbers of sent and of lost packets on the open connections to each node.
    #[must_use]
    pub fn packets_by_node(&self) -> BTreeMap<NodeId, [u64; 2]> {
        let mut packets = BTreeMap::new();
        for (node, peer) in self.traffic().open.values().filter_map(|peer| Some((peer.node()?, peer))) {
            let path = peer.connection().stats().path;
            let [sent, lost]: &mut [u64; 2] = packets.entry(node).or_default();
            *sent += path.sent_packets;
            *lost += path.lost_packets;
        }
        packets
    }

    fn traffic(&self) -> MutexGuard<'_, TrafficStats> {
        self.traffic.lock()
    }
}

/// A guard that counts a connection as open and adds its traffic to the totals when dropped.
#[derive(Debug)]
pub(crate) struct TrackedConnection {
    stats: Arc<TransportStats>,
    id: u64,
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let mut traffic = self.stats.traffic();
        if let Some(peer) = traffic.open.remove(&self.id) {
            add_connection_stats(&mut traffic.closed, &peer.connection().stats());
        }
    }
}

fn add_connection_stats(totals: &mut QuicStats, stats: &ConnectionStats) {
    totals.sent_bytes += stats.udp_tx.bytes;
    totals.received_bytes += stats.udp_rx.bytes;
    totals.sent_packets += stats.path.sent_packets;
    totals.lost_packets += stats.path.lost_packets;
}

/// A snapshot of QUIC counters, summed over open and closed connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct QuicStats {
    pub connections: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    pub sessions: u64,
    pub sessions_rejected: u64,
    pub handshakes_challenged: u64,
    pub frames_malformed: u64,
    pub frames_not_allowed: u64,
    pub frames_unsupported: u64,
}
