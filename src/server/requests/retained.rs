//! The records of recent requests, in one history per principal and class.
//!
//! All histories share one limit, and the longest gives way. A flood therefore evicts only its own records, and it uses
//! up only its own lines in the log. Clients without valid credentials count as one principal.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_frontend::ClientIdentity;
use quorate_frontend::request_record::{Outcome, RequestRecord};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{TRACES_MAX, TraceFilter, TraceQuery};

/// The number of records that a node keeps. They take 2 MiB, and 20 MiB if each has the most spans.
const RECORDS_MAX: usize = 4_096;
/// The limit of a history of ordinary requests. It is small so that replacing a record stays in the CPU's cache.
const ORDINARY_MAX: usize = 512;
/// The number of lines that a history may log at once, and the interval between further ones.
const LOG_BURST: u32 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The reason to keep a record. A slow request can also have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordClass {
    Ordinary,
    Slow,
    Failed,
    Refused,
}

#[derive(Debug, Default)]
pub(super) struct RetainedRecords {
    /// The histories of each principal, indexed by class.
    principals: BTreeMap<ClientIdentity, [History; 4]>,
    count: usize,
}

/// The records of one principal and class, oldest first, with the rate limit of their lines in the log.
#[derive(Debug, Default)]
pub(super) struct History {
    records: VecDeque<RequestRecord>,
    /// The time at which the whole burst is available again.
    rested_at: Instant,
    suppressed: u64,
}

impl History {
    /// Returns the number of lines that were suppressed before this one, or `None` if it is suppressed itself.
    pub(super) fn admit_line(&mut self, now: Instant) -> Option<u64> {
        if self.rested_at.since(now) > LOG_INTERVAL * (LOG_BURST - 1) {
            self.suppressed += 1;
            return None;
        }
        self.rested_at = self.rested_at.max(now).after(LOG_INTERVAL);
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl RetainedRecords {
    pub(super) fn history(&mut self, client: &ClientIdentity, class: RecordClass) -> &mut History {
        let client = if matches!(client, ClientIdentity::Principal(_)) { client } else { &ClientIdentity::Anonymous };
        if !self.principals.contains_key(client) {
            self.principals.retain(|_, histories| histories.iter().any(|history| !history.records.is_empty()));
            self.principals.insert(client.clone(), Default::default());
        }
        &mut self.principals.get_mut(client).expect("the principal was just inserted")[class as usize]
    }

    /// Adds a record, and returns the one that it displaces.
    pub(super) fn insert(&mut self, class: RecordClass, record: RequestRecord) -> Option<RequestRecord> {
        let is_full = self.count >= RECORDS_MAX;
        let fair_share = RECORDS_MAX / (2 * self.principals.len()).max(1);
        let records = &mut self.history(&record.client, class).records;
        let limit = match class {
            RecordClass::Ordinary if is_full => ORDINARY_MAX.min(fair_share),
            RecordClass::Ordinary => ORDINARY_MAX,
            _ => RECORDS_MAX,
        };
        let evicted = if records.len() >= limit { records.pop_front() } else { None };
        records.push_back(record);
        if evicted.is_some() || !is_full {
            self.count += usize::from(evicted.is_none());
            return evicted;
        }
        let histories = self.principals.values_mut().flatten().map(|history| &mut history.records);
        let longest =
            histories.max_by_key(|records| (records.len(), Reverse(records.front().map(|oldest| oldest.started))))?;
        if longest.capacity() > 4 * longest.len() {
            longest.shrink_to(2 * longest.len());
        }
        longest.pop_front()
    }

    /// Returns the newest matches of each history, taking one from each in turn.
    pub(super) fn find(&self, TraceQuery { filter, limit }: TraceQuery) -> Vec<RequestRecord> {
        let trace_id = if let TraceFilter::TraceId(id) = filter { format!("-{id:032x}-") } else { String::new() };
        let mut found = Vec::new();
        for (class, history) in self.principals.values().flat_map(|histories| histories.iter().enumerate()) {
            let is_slow = class == RecordClass::Slow as usize;
            let matches = history.records.iter().rev().filter(|record| match filter {
                TraceFilter::SlowOrFailed => is_slow || record.outcome != Outcome::Served,
                TraceFilter::Slow => is_slow,
                TraceFilter::Failed => record.outcome != Outcome::Served,
                TraceFilter::Id(id) => record.id == id,
                TraceFilter::TraceId(_) => {
                    record.traceparent.as_ref().is_some_and(|traceparent| traceparent.contains(&trace_id))
                }
            });
            found.extend(matches.take(limit.into()).enumerate());
        }
        found.sort_by_key(|(rank, record)| (*rank, Reverse(record.started)));
        found.into_iter().take(limit.min(TRACES_MAX).into()).map(|(_, record)| record.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::Role;
    use quorate_protocol::wire::{ClientInterface, RequestId};

    use super::*;

    fn record(id: u64, client: ClientIdentity) -> RequestRecord {
        RequestRecord::new(RequestId::new(id), ClientInterface::Http, client, Instant::from_nanos(id))
    }

    fn principal(name: impl std::fmt::Display) -> ClientIdentity {
        ClientIdentity::Principal(Role::Client(name.to_string().into()))
    }

    #[test]
    fn flood_neither_evicts_nor_hides_the_records_of_others() {
        let mut retained = RetainedRecords::default();
        retained.insert(RecordClass::Slow, record(1, principal("app")));
        for id in 2..20_000 {
            let client = if id % 2 == 0 { principal("noisy") } else { ClientIdentity::UnixUser(id) };
            let class = if id % 3 == 0 { RecordClass::Ordinary } else { RecordClass::Slow };
            retained.insert(class, record(id.into(), client));
        }
        let found = retained.find(TraceQuery { filter: TraceFilter::Slow, limit: 3 });
        assert!(found.iter().any(|record| record.id == RequestId::new(1)));
        assert_eq!(retained.principals.len(), 3);
    }

    #[test]
    fn records_and_principals_are_bounded() {
        let mut retained = RetainedRecords::default();
        for id in 0..RECORDS_MAX as u64 + 500 {
            let class = if id % 2 == 0 { RecordClass::Ordinary } else { RecordClass::Refused };
            retained.insert(class, record(id, principal(id)));
        }
        let kept: usize = retained.principals.values().flatten().map(|history| history.records.len()).sum();
        assert_eq!([kept, retained.count], [RECORDS_MAX; 2]);
        assert!(retained.principals.len() <= RECORDS_MAX + 1);
    }

    #[test]
    fn log_allows_a_burst_and_then_one_line_per_second() {
        let mut history = History::default();
        let start = Instant::from_nanos(1);
        assert_eq!((0..30).filter_map(|_| history.admit_line(start)).count(), 10);
        let lines: Vec<_> = (0..5).filter_map(|_| history.admit_line(start.after(LOG_INTERVAL * 2))).collect();
        assert_eq!(lines, [20, 0]);
        assert_eq!((0..30).filter_map(|_| history.admit_line(start.after(LOG_INTERVAL * 99))).count(), 10);
    }
}
