//! Per-shard request statistics: latencies, outcomes and the number of siblings that gets return.
//!
//! The latencies cover these intervals:
//!
//! ```text
//!   request arrives        replicas contacted        quorum met           client gets reply
//!      |--- queueing, preparation ---|--- quorum latency ---|--- write-back ---|
//!      |--------------------------- request latency ---------------------------|
//!                                    |--- round trip, per replica ---|
//! ```
//!
//! Preparation is the work that a put does first: reading the local copy and, if needed, other replicas. Only a strict
//! get whose replies differ has a write-back.
//!
//! All times come from the `now` that is passed to the shard, so the shard never reads a clock. The values belong to
//! the shard's thread and need no synchronization. The driver copies them out through `Shard::request_stats`.
//!
//! Recording allocates only the first time that a peer or failure code is seen. The number of peers that are tracked
//! separately is bounded, because each one becomes a metric label that the monitoring system has to store.

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::types::{Histogram, Instant, Seconds, SiblingCounts};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Kind};

/// Maximum number of round-trip histograms. Peers whose index is beyond the limit share the last histogram.
pub const PEERS_MAX: usize = 64;
/// Maximum number of unanswered requests that [`SentRequests`] remembers. Beyond it, the oldest ones give no sample.
const SENT_MAX: usize = 4_096;

/// The type of a single-item client request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// A read.
    Get,
    /// A write or a delete.
    Put,
}

impl Verb {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
        }
    }

    /// Returns the verb for a frame kind, or `None` if the kind is not a single-item client request.
    pub(crate) fn from_kind(kind: Kind) -> Option<Self> {
        match kind {
            Kind::Get => Some(Self::Get),
            Kind::Put | Kind::Update => Some(Self::Put),
            _ => None,
        }
    }
}

/// Statistics for the requests of one type ([`Verb`]), such as get or put.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerbStats {
    /// Time from the arrival of a request to its reply, for successful requests only.
    pub latency: Histogram<Seconds>,
    /// Time from contacting the replicas until the quorum was met. Each vote of a Paxos round counts.
    pub quorum_latency: Histogram<Seconds>,
    /// Number of successful requests.
    pub succeeded: u64,
    /// Number of failed requests, by failure code.
    pub failed: BTreeMap<&'static str, u64>,
}

/// The send times of the votes, digests and pages that peers owe, by correlation ID.
///
/// A round or a range read ends with its quorum, so it would never measure the replies of the slowest owner.
#[derive(Debug, Default)]
pub(crate) struct SentRequests(BTreeMap<(u64, PeerIndex), Instant>);

impl SentRequests {
    pub(crate) fn insert(&mut self, correlation: u64, peer: PeerIndex, now: Instant) {
        if self.0.len() >= SENT_MAX {
            self.0.pop_first();
        }
        self.0.entry((correlation, peer)).or_insert(now);
    }

    pub(crate) fn remove(&mut self, correlation: u64, peer: PeerIndex) -> Option<Instant> {
        self.0.remove(&(correlation, peer))
    }
}

/// Request statistics of one shard, accumulated since the process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// Statistics for gets.
    pub gets: VerbStats,
    /// Statistics for puts, including deletes.
    pub puts: VerbStats,
    /// Number of live versions that each get returned.
    pub versions: Histogram<SiblingCounts>,
    /// Time from sending a request to a replica until its reply, indexed by peer (see [`PEERS_MAX`]).
    pub round_trips: Vec<Histogram<Seconds>>,
    /// Time from the start of a range read or a scan until a quorum of the owners agreed on its page.
    pub page_quorum_latency: Histogram<Seconds>,
    /// Statistics for linearizable items. Their requests also count as gets and puts.
    pub registers: crate::RegisterStats,
    /// Time for which the shard was silent for a snapshot.
    pub hold_times: Histogram<Seconds>,
}

impl RequestStats {
    /// Returns the statistics for `verb`.
    #[must_use]
    pub fn verb(&self, verb: Verb) -> &VerbStats {
        match verb {
            Verb::Get => &self.gets,
            Verb::Put => &self.puts,
        }
    }

    fn verb_mut(&mut self, verb: Verb) -> &mut VerbStats {
        match verb {
            Verb::Get => &mut self.gets,
            Verb::Put => &mut self.puts,
        }
    }

    /// Records that a quorum was met, `latency` after the replicas were contacted.
    pub(crate) fn record_quorum(&mut self, verb: Verb, latency: Duration) {
        self.verb_mut(verb).quorum_latency.record_time(latency);
    }

    /// Records a successful reply, sent `latency` after the request arrived.
    pub(crate) fn record_success(&mut self, verb: Verb, latency: Duration) {
        let stats = self.verb_mut(verb);
        stats.succeeded += 1;
        stats.latency.record_time(latency);
    }

    /// Counts an error reply to a client.
    pub(crate) fn record_failure(&mut self, verb: Verb, code: FailureCode) {
        *self.verb_mut(verb).failed.entry(code.as_str()).or_default() += 1;
    }

    /// Records the number of live versions that a get returned.
    pub(crate) fn record_versions(&mut self, versions: usize) {
        self.versions.record(versions as u64);
    }

    /// Records the round-trip time of a request to `peer`.
    pub(crate) fn record_round_trip(&mut self, peer: PeerIndex, latency: Duration) {
        let index = peer.as_index().min(PEERS_MAX - 1);
        if self.round_trips.len() <= index {
            self.round_trips.resize(index + 1, Histogram::default());
        }
        if let Some(round_trips) = self.round_trips.get_mut(index) {
            round_trips.record_time(latency);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_beyond_the_limit_share_the_last_histogram() {
        let mut stats = RequestStats::default();
        for peer in [0, 63, 64, u16::MAX] {
            stats.record_round_trip(PeerIndex::new(peer), Duration::from_millis(1));
        }
        assert_eq!(stats.round_trips.len(), PEERS_MAX);
        assert_eq!(stats.round_trips[PEERS_MAX - 1].count(), 3);
        assert_eq!(stats.round_trips[1].count(), 0);
    }
}
