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
//! Recording allocates only the first time that a table, peer or failure code is seen. The numbers of tables and peers
//! that are tracked separately are bounded, because each one becomes a metric label that the monitoring system has to
//! store.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::{Histogram, Seconds, SiblingCounts, TableName, counted_name};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Kind};

/// Maximum number of tables for which a shard keeps separate request counts. The first tables to receive a request get
/// their own counts, and the rest share [`RequestStats::other_tables`].
pub const TABLES_MAX: usize = 32;
/// Maximum number of round-trip histograms. Peers whose index is beyond the limit share the last histogram.
pub const PEERS_MAX: usize = 64;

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
    /// Time from contacting the replicas until the quorum was met.
    pub quorum_latency: Histogram<Seconds>,
    /// Number of successful requests.
    pub succeeded: u64,
    /// Number of failed requests, by failure code.
    pub failed: BTreeMap<&'static str, u64>,
}

/// Request counts for one table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableRequestStats {
    /// Number of gets that this shard coordinated.
    pub gets: u64,
    /// Number of puts that this shard coordinated.
    pub puts: u64,
}

impl TableRequestStats {
    fn record(&mut self, verb: Verb) {
        match verb {
            Verb::Get => self.gets += 1,
            Verb::Put => self.puts += 1,
        }
    }
}

/// The statistics and the slow-request log, to which coordinators report their client requests.
#[derive(Debug, Default)]
pub(crate) struct RequestMonitor {
    pub(crate) stats: RequestStats,
    pub(crate) slow_log: super::slow_log::SlowLog,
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
    /// Request counts for the first [`TABLES_MAX`] tables.
    pub tables: BTreeMap<TableName, TableRequestStats>,
    /// Combined request counts for the tables that exceed the limit on individually counted tables.
    pub other_tables: TableRequestStats,
    /// Statistics for linearizable items. Their requests also count as gets and puts.
    pub registers: crate::RegisterStats,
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

    /// Counts a request that this shard has started to coordinate.
    pub(crate) fn record_start(&mut self, verb: Verb, table: &TableName) {
        let table = counted_name(table.as_bytes());
        if let Some(counts) = self.tables.get_mut(table) {
            return counts.record(verb);
        }
        if self.tables.len() >= TABLES_MAX {
            return self.other_tables.record(verb);
        }
        // Copy the name. It is a slice of the request's frame, so a clone would keep the whole frame in memory.
        let name = Bytes::copy_from_slice(table);
        if let Ok(name) = TableName::new(name) {
            self.tables.entry(name).or_default().record(verb);
        }
    }

    /// Records that a quorum was met, `latency` after the replicas were contacted.
    pub(super) fn record_quorum(&mut self, verb: Verb, latency: Duration) {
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

    fn table(index: usize) -> TableName {
        TableName::new(format!("t{index}").into()).unwrap()
    }

    #[test]
    fn tables_beyond_the_limit_are_counted_in_other_tables() {
        let mut stats = RequestStats::default();
        for round in 0..3 {
            for index in 0..TABLES_MAX + 10 {
                stats.record_start(if round == 0 { Verb::Get } else { Verb::Put }, &table(index));
            }
        }
        assert_eq!(stats.tables.len(), TABLES_MAX);
        assert_eq!(stats.tables[&table(0)], TableRequestStats { gets: 1, puts: 2 });
        assert_eq!(stats.other_tables, TableRequestStats { gets: 10, puts: 20 });
    }

    #[test]
    fn dynamodb_tables_are_counted_under_one_name() {
        let mut stats = RequestStats::default();
        (0..10_000).for_each(|id| stats.record_start(Verb::Get, &TableName::of_dynamodb(id)));
        stats.record_start(Verb::Get, &table(0));
        let gets: Vec<_> = stats.tables.iter().map(|(name, counts)| (name.as_str(), counts.gets)).collect();
        assert_eq!(gets, [("quorate.ddb.cas", 10_000), ("t0", 1)]);
    }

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
