//! The request counts of the busiest tables and buckets, which become labels of metrics.
//!
//! Admission follows `TinyLFU` (Einziger, Friedman and Manes, 2017). A small array of counters, indexed by hash,
//! estimates how often each name was requested recently. A name displaces the least busy one only if it is twice as
//! busy. Thousands of rarely used names thus displace nothing, and a busy table gets a label even if it starts last.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_frontend::request_record::ResourceAccess;
use quorate_protocol::types::counted_name;
use quorate_protocol::wire::ClientInterface;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of tables and buckets that have their own labels on one node.
const TABLES_MAX: usize = 64;
const ESTIMATES: usize = 8_192;
/// The number of requests after which all estimates are halved, so that they forget tables that were busy once.
const HALF_LIFE: u32 = 1 << 16;

/// The totals of the reads or the writes of one table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct OperationTotals {
    /// The number of requests.
    pub(crate) requests: u64,
    /// The number of those that failed or were refused.
    pub(crate) errors: u64,
    /// The size of their bodies and of their responses.
    pub(crate) bytes: u64,
    /// The sum of their latencies.
    pub(crate) time: Duration,
}

/// The totals of one table or bucket since it got its label.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TableTotals {
    /// `s3`, `dynamodb`, or empty for a native table.
    pub(crate) api: &'static str,
    /// The name, or empty for the requests of all tables without a label.
    pub(crate) name: String,
    /// The totals of reads, and those of writes.
    pub(crate) operations: [OperationTotals; 2],
}

#[derive(Debug)]
pub(super) struct TableCounts {
    /// The tables that have labels, by the hash of their API and name.
    labeled: BTreeMap<u64, TableTotals>,
    other: TableTotals,
    estimates: Vec<u32>,
    /// A lower bound on the estimates of `labeled`, which spares most requests the search for the least busy one.
    estimate_min: u32,
    requests: u32,
}

impl Default for TableCounts {
    fn default() -> Self {
        let estimates = vec![0; ESTIMATES];
        Self { labeled: BTreeMap::new(), other: TableTotals::default(), estimates, estimate_min: 0, requests: 0 }
    }
}

impl TableCounts {
    pub(super) fn add(
        &mut self,
        interface: ClientInterface,
        name: &str,
        access: ResourceAccess,
        is_write: bool,
        added: OperationTotals,
    ) {
        let api = match interface {
            ClientInterface::Quic | ClientInterface::Http => "",
            ClientInterface::S3 | ClientInterface::DynamoDb => interface.as_str(),
        };
        // A backup reads the internal table behind each DynamoDB table.
        let name = if api.is_empty() { str::from_utf8(counted_name(name.as_bytes())).unwrap_or(name) } else { name };
        let hash = xxh3_64_with_seed(name.as_bytes(), api.len() as u64);
        // Otherwise, a client without a grant could take the labels of real tables, or add errors to them.
        let is_authorized = access == ResourceAccess::Authorized;
        if is_authorized && self.admits(hash) {
            self.labeled.insert(hash, TableTotals { api, name: name.to_owned(), ..TableTotals::default() });
        }
        let table = if is_authorized { self.labeled.get_mut(&hash) } else { None };
        let totals = &mut table.unwrap_or(&mut self.other).operations[usize::from(is_write)];
        totals.requests += added.requests;
        totals.errors += added.errors;
        totals.bytes = totals.bytes.saturating_add(added.bytes);
        totals.time = totals.time.saturating_add(added.time);
    }

    /// Counts a request for `hash`. Returns `true` if it has no label yet, and there is now room for one.
    fn admits(&mut self, hash: u64) -> bool {
        let index = |hash: u64| usize::try_from(hash & 0xffff).expect("16 bits fit") % ESTIMATES;
        self.requests += 1;
        if self.requests == HALF_LIFE {
            self.requests = 0;
            self.estimates.iter_mut().chain([&mut self.estimate_min]).for_each(|estimate| *estimate /= 2);
        }
        self.estimates[index(hash)] += 1;
        let estimate = self.estimates[index(hash)];
        if self.labeled.contains_key(&hash) {
            return false;
        }
        if self.labeled.len() < TABLES_MAX {
            return true;
        }
        if estimate <= 2 * self.estimate_min + 1 {
            return false;
        }
        let least_busy = self.labeled.keys().map(|hash| (self.estimates[index(*hash)], *hash)).min();
        let (estimate_min, victim) = least_busy.expect("all labels are in use");
        self.estimate_min = estimate_min;
        estimate > 2 * estimate_min + 1 && self.labeled.remove(&victim).is_some()
    }

    pub(super) fn totals(&self) -> Vec<TableTotals> {
        self.labeled.values().chain([&self.other]).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_tables_get_and_keep_labels_during_a_flood_of_names() {
        let mut counts = TableCounts::default();
        let one = OperationTotals { requests: 1, ..OperationTotals::default() };
        let mut add = |name: &str, access| counts.add(ClientInterface::Http, name, access, false, one);
        for number in 0..200_000 {
            add(&format!("flood{}", number % 20_000), ResourceAccess::Authorized);
            add("denied", ResourceAccess::Unauthorized);
            add("early", ResourceAccess::Unauthorized);
            if number % 500 == 0 {
                add("early", ResourceAccess::Authorized);
            } else if number > 100_000 && number % 500 == 1 {
                add("late", ResourceAccess::Authorized);
            }
        }
        let totals = counts.totals();
        let requests = |name| totals.iter().find(|table| table.name == name).map(|table| table.operations[0].requests);
        assert_eq!([requests("early"), requests("denied")], [Some(400), None]);
        assert!(requests("late") > Some(150), "{:?}", requests("late"));
        assert_eq!(totals.len(), TABLES_MAX + 1);
    }
}
