//! What a shard measures for operators: how long requests and their quorums take, how they end, what reads find.
//!
//! ```text
//!   began        copies asked for         R-th or W-th answer      told
//!     |--- own copy, fetch, turn ---|---------- quorum ---------|-- write-back --|
//!     |--------------------------------- request -------------------------------|
//!                                   |--- round trip of each replica ---|
//! ```
//!
//! The times are those of the inputs (`now`), so the rules stay without a clock. Everything here is a plain number of
//! one thread; `Shard::request_stats` is copied out by the driver.
//!
//! Invariants: recording allocates nothing, but for a table's first request; the number of tables and peers that are
//! kept apart is bounded, for each is a label on somebody's disk.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::types::{Histogram, Seconds, SiblingCounts, TableName};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Kind};

/// Tables that a shard counts by name, the first that come; later ones share [`RequestStats::other_tables`].
pub const TABLES_MAX: usize = 32;
/// Peers whose round trips are kept apart, by their place in the layout; later ones share the last place.
pub const PEERS_MAX: usize = 64;

/// What a client asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// To read an item.
    Get,
    /// To write or delete one.
    Put,
}

impl Verb {
    /// As operators see it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
        }
    }

    /// What a client's frame asks for; none when it is about no single item.
    pub(crate) fn from_kind(kind: Kind) -> Option<Self> {
        match kind {
            Kind::Get => Some(Self::Get),
            Kind::Put => Some(Self::Put),
            _ => None,
        }
    }
}

/// What is measured of one verb.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerbStats {
    /// From the request to its answer, of those that succeeded.
    pub latency: Histogram<Seconds>,
    /// From asking the replicas to the answer that made the quorum.
    pub quorum_latency: Histogram<Seconds>,
    /// Requests that succeeded.
    pub succeeded: u64,
    /// Those that did not, by code.
    pub failed: BTreeMap<&'static str, u64>,
}

/// Requests of one table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableRequestStats {
    /// Reads coordinated.
    pub gets: u64,
    /// Writes coordinated.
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

/// Everything since the start of the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// Reads.
    pub gets: VerbStats,
    /// Writes.
    pub puts: VerbStats,
    /// Live versions that each read found.
    pub versions: Histogram<SiblingCounts>,
    /// From asking a replica to its answer, by peer.
    pub round_trips: Vec<Histogram<Seconds>>,
    /// Requests by table, for the first [`TABLES_MAX`].
    pub tables: BTreeMap<TableName, TableRequestStats>,
    /// Requests of all other tables.
    pub other_tables: TableRequestStats,
}

impl RequestStats {
    /// One of the two.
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

    /// A request is coordinated here.
    pub(crate) fn record_start(&mut self, verb: Verb, table: &TableName) {
        if let Some(counts) = self.tables.get_mut(table) {
            return counts.record(verb);
        }
        if self.tables.len() >= TABLES_MAX {
            return self.other_tables.record(verb);
        }
        // A copy of its own: the request's name is a piece of the frame that it came in.
        let name = Bytes::copy_from_slice(table.as_bytes());
        if let Ok(name) = TableName::new(name) {
            self.tables.entry(name).or_default().record(verb);
        }
    }

    /// Enough replicas have answered, this long after they were asked.
    pub(super) fn record_quorum(&mut self, verb: Verb, latency: Duration) {
        self.verb_mut(verb).quorum_latency.record_time(latency);
    }

    /// The client is told of success, this long after it asked.
    pub(crate) fn record_success(&mut self, verb: Verb, latency: Duration) {
        let stats = self.verb_mut(verb);
        stats.succeeded += 1;
        stats.latency.record_time(latency);
    }

    /// The client is told of a failure.
    pub(crate) fn record_failure(&mut self, verb: Verb, code: FailureCode) {
        *self.verb_mut(verb).failed.entry(code.as_str()).or_default() += 1;
    }

    /// A read found so many live versions.
    pub(crate) fn record_versions(&mut self, versions: usize) {
        self.versions.record(versions as u64);
    }

    /// A replica answered, this long after it was asked.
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
    fn tables_are_counted_by_name_up_to_the_bound_and_none_is_lost() {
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
    fn peers_beyond_the_bound_share_the_last_place() {
        let mut stats = RequestStats::default();
        for peer in [0, 63, 64, u16::MAX] {
            stats.record_round_trip(PeerIndex::new(peer), Duration::from_millis(1));
        }
        assert_eq!(stats.round_trips.len(), PEERS_MAX);
        assert_eq!(stats.round_trips[PEERS_MAX - 1].count(), 3);
        assert_eq!(stats.round_trips[1].count(), 0);
    }
}
