//! Probes, with which a shard finds out whether an owner is really unusable or merely late: I47 (one node cannot make
//! a quorum sloppy).
//!
//! An owner answers a `Probe` as it would acknowledge a write, so a hung disk shows although the owner answers pings.
//! The failure detector is no substitute. It takes about ten seconds, and a node that was cut off can spread its wrong
//! suspicions to the others.
//!
//! ```text
//!   no entry --status is needed--> Pending --reply in time--> Usable --USABLE_FOR--> no entry
//!                                     |                         ^
//!                                     +--timeout or error--> Unusable, and probed again until it replies in time
//! ```
//!
//! Only the first requests of an outage therefore wait for a probe. A healthy cluster sends none.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, Header, Kind};

use super::{BUDGET_MS_DEFAULT, Correlation, InjectedBug, Output, ShardEnv};

/// The time after which an owner that has not answered a probe is unusable, on top of the round trip of its link. A
/// healthy disk fsyncs much faster, and a request with the default timeout can still wait for it twice.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for which a reply is reused. It limits the rate of probes while all owners are slow.
const USABLE_FOR: Duration = Duration::from_millis(100);

/// The ability of an owner to acknowledge a write from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnerStatus {
    /// The owner has just answered a probe.
    Usable,
    /// It is too early to tell.
    Pending,
    /// The owner is disconnected, or has failed its latest probe.
    Unusable,
}

#[derive(Debug, Clone, Copy)]
enum PeerEntry {
    Usable { until: Instant },
    Probing(Probe),
}

/// The latest probe of a peer that has not replied in time since.
#[derive(Debug, Clone, Copy)]
struct Probe {
    id: u64,
    partition: PartitionId,
    timeout_at: Instant,
    /// `Pending` until a probe has failed, and `Unusable` from then on.
    status: OwnerStatus,
}

/// The results of a shard's probes, and the progress of its own fsyncs.
#[derive(Debug, Default)]
pub(crate) struct OwnerProbes {
    peers: BTreeMap<PeerIndex, PeerEntry>,
    last_id: u64,
    /// The time since which acknowledgments have waited without any fsync finishing.
    pub(crate) fsync_awaited_since: Option<Instant>,
}

impl OwnerProbes {
    /// Returns whether this node's acknowledgments have waited for an fsync for as long as a probe may take.
    pub(crate) fn is_disk_hung(&self, now: Instant) -> bool {
        self.fsync_awaited_since.is_some_and(|since| now.since(since) >= PROBE_TIMEOUT)
    }

    /// Handles a peer's reply to the probe `id`. A reply to an earlier probe is too late to count.
    pub(crate) fn handle_reply(&mut self, now: Instant, peer: PeerIndex, id: u64, frame: &Frame) {
        let Some(PeerEntry::Probing(probe)) = self.peers.get_mut(&peer) else { return };
        if probe.id != id {
            return;
        }
        if frame.kind() == Some(Kind::Pong) {
            self.peers.insert(peer, PeerEntry::Usable { until: now.after(USABLE_FOR) });
        } else {
            probe.status = OwnerStatus::Unusable;
        }
    }

    /// Forgets the results for a peer whose link has gone up or down.
    pub(crate) fn forget(&mut self, peer: PeerIndex) {
        self.peers.remove(&peer);
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.probes().map(|(_, probe)| probe.timeout_at).min()
    }

    fn probes(&self) -> impl Iterator<Item = (PeerIndex, Probe)> {
        self.peers.iter().filter_map(|(peer, entry)| match entry {
            PeerEntry::Usable { .. } => None,
            PeerEntry::Probing(probe) => Some((*peer, *probe)),
        })
    }
}

impl ShardEnv {
    /// Returns the status of an owner of `partition`, and sends a probe if none is known.
    ///
    /// This node itself is never `Usable`, because only the end of its write shows that its disk works.
    pub(crate) fn probe(&mut self, peer: PeerIndex, partition: PartitionId, now: Instant) -> OwnerStatus {
        if peer == self.view.my_index() {
            return if self.probes.is_disk_hung(now) { OwnerStatus::Unusable } else { OwnerStatus::Pending };
        }
        if self.has_bug(InjectedBug::ProbeTrustsDetector) && !self.peers.is_up(peer) {
            return OwnerStatus::Unusable;
        }
        if !self.peers.is_connected(peer) {
            return OwnerStatus::Unusable;
        }
        match self.probes.peers.get(&peer) {
            Some(PeerEntry::Probing(probe)) => probe.status,
            Some(PeerEntry::Usable { until }) if now < *until => OwnerStatus::Usable,
            Some(PeerEntry::Usable { .. }) | None => {
                self.send_probe(peer, partition, OwnerStatus::Pending, now);
                OwnerStatus::Pending
            }
        }
    }

    /// Returns how long a coordinator waits for `peer` before it turns to a fallback. That is the minimum if the peer
    /// has failed its latest probe, because the other replies of a node with a hung disk make it seem responsive.
    pub(crate) fn fallback_delay(&self, peer: PeerIndex, round_trips: u32, now: Instant) -> Duration {
        let entry = self.probes.peers.get(&peer);
        let has_failed = matches!(entry, Some(PeerEntry::Probing(Probe { status: OwnerStatus::Unusable, .. })));
        self.peers.fallback_delay(peer, if has_failed { 0 } else { round_trips }, now)
    }

    /// Marks the peers whose probes have timed out as unusable, and probes them again.
    pub(crate) fn poll_probes(&mut self, now: Instant) {
        let overdue: Vec<_> = self.probes.probes().filter(|(_, probe)| probe.timeout_at <= now).collect();
        for (peer, probe) in overdue {
            if self.is_removed(peer) {
                self.probes.forget(peer);
            } else {
                self.send_probe(peer, probe.partition, OwnerStatus::Unusable, now);
            }
        }
    }

    fn send_probe(&mut self, peer: PeerIndex, partition: PartitionId, status: OwnerStatus, now: Instant) {
        self.probes.last_id += 1;
        let id = self.probes.last_id;
        let timeout_at = now.after(self.peers.latency.link(peer).min_rtt + PROBE_TIMEOUT);
        self.probes.peers.insert(peer, PeerEntry::Probing(Probe { id, partition, timeout_at, status }));
        let correlation = Correlation::probe(id);
        let header = Header::new(Kind::Probe, correlation, BUDGET_MS_DEFAULT, self.view.layout.id());
        let bytes = Frame::new(header.with_purge_epoch(self.purge.epoch), Bytes::new()).to_bytes();
        self.outbox.push(Output::Send { peer, partition, correlation, bytes });
    }
}
