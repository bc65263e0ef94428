//! A cache of the pages of ranges and scans that had only tombstones.
//!
//! A listing behind millions of tombstones can time out. Its retry asks for the same pages, which then cost a round
//! trip and no read, so it gets further. Only the local read is cached: the owners compare their digests every time.
//!
//! A *tombstone run* describes an interval of the committed rows. A write in that interval removes it, so the cache
//! never hides an item: I41 (only agreed deletes are skipped).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::replica::{ItemKey, KeyKind, Mutation};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::TombstoneSummary;

use super::ShardContext;
use crate::env::{InjectedBug, ShardEnv};

/// The least number of rows in a run. Fewer are read in less time than a round trip takes.
const RUN_ROWS_MIN: usize = 32;
/// The size of the added runs at which the cache starts over. With short keys, they cover about 30 million tombstones.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The number of writes during a read beyond which its page is not cached.
const RECENT_KEYS_MAX: usize = 1_024;

/// The kind of read from which a run results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RunKind {
    Range,
    ReverseRange,
    Scan,
}

/// A read of the item keys `from..until` in one table.
#[derive(Debug, Clone)]
pub(crate) struct RunScope {
    pub(crate) kind: RunKind,
    pub(crate) partition: PartitionId,
    pub(crate) table: Bytes,
    pub(crate) from: Bytes,
    pub(crate) until: Bytes,
}

/// The first page of a [`RunScope`], which has only fsynced tombstones.
#[derive(Debug, Clone)]
pub(crate) struct TombstoneRun {
    pub(crate) from: Bytes,
    pub(crate) until: Bytes,
    /// The key of the last row, in the direction of the read. It is empty in the last page of a scan.
    pub(crate) last: Bytes,
    pub(crate) summary: TombstoneSummary,
    incarnation: u64,
}

impl TombstoneRun {
    /// Returns whether no page follows this one.
    pub(crate) fn covers(&self, scope: &RunScope) -> bool {
        self.from == scope.from && self.until == scope.until
    }
}

/// A read from storage, with the state from which to tell whether its page is still current when it arrives.
#[derive(Debug)]
pub(crate) struct WatchedRead {
    scope: RunScope,
    incarnation: u64,
    writes: usize,
}

/// The runs of one table by their lower bounds. Those of one kind do not overlap.
type TableRuns = BTreeMap<(RunKind, PartitionId, Bytes), TombstoneRun>;

/// The tombstone runs of a shard.
#[derive(Debug, Default)]
pub(crate) struct TombstoneRuns {
    tables: BTreeMap<Bytes, TableRuns>,
    added_bytes: usize,
    /// The number of item writes so far.
    writes: usize,
    /// The keys of the latest writes, until `writes` reaches `watched_until`.
    recent_keys: VecDeque<Bytes>,
    watched_until: usize,
    /// Whether [`RUN_ROWS_MIN`] is waived, for tests.
    pub(crate) takes_short_runs: bool,
}

impl TombstoneRuns {
    /// Removes the runs that a batch changes, directly before it is committed.
    pub(super) fn invalidate(&mut self, env: &ShardEnv, mutations: &[Mutation]) {
        if env.has_bug(InjectedBug::KeepTombstoneRun) {
            return;
        }
        for Mutation { partition, key, .. } in mutations {
            if key.first() != Some(&(KeyKind::Item as u8)) {
                continue;
            }
            self.writes += 1;
            if self.writes > self.watched_until {
                self.recent_keys.clear();
            } else {
                self.recent_keys.truncate(RECENT_KEYS_MAX - 1);
                self.recent_keys.push_front(key.clone());
            }
            let Some(runs) = self.tables.get_mut(ItemKey::table_of(key)) else { continue };
            for kind in [RunKind::Range, RunKind::ReverseRange, RunKind::Scan] {
                let before = runs.range((kind, *partition, Bytes::new())..=(kind, *partition, key.clone())).next_back();
                if let Some(place) = before.filter(|(_, run)| *key < run.until).map(|(place, _)| place.clone()) {
                    runs.remove(&place);
                }
            }
        }
    }

    fn insert(&mut self, scope: &RunScope, run: TombstoneRun) {
        let key_bytes = scope.table.len() + run.from.len() + run.until.len() + run.last.len();
        self.added_bytes += 2 * size_of::<TombstoneRun>() + key_bytes + size_of_val(run.summary.proposals.as_slice());
        if self.added_bytes > CACHE_BYTES_MAX {
            self.added_bytes = 0;
            self.tables.clear();
        }
        self.remove(scope, &run);
        let runs = self.tables.entry(Bytes::copy_from_slice(&scope.table)).or_default();
        runs.insert((scope.kind, scope.partition, run.from.clone()), run);
    }

    /// Removes `run`, and all others of its kind that overlap it.
    pub(crate) fn remove(&mut self, scope: &RunScope, run: &TombstoneRun) {
        let Some(runs) = self.tables.get_mut(&scope.table) else { return };
        while let Some(other) = last_before(runs, scope, &run.until).filter(|other| other.until > run.from) {
            let place = (scope.kind, scope.partition, other.from.clone());
            runs.remove(&place);
        }
    }
}

fn last_before<'a>(runs: &'a TableRuns, scope: &RunScope, until: &Bytes) -> Option<&'a TombstoneRun> {
    let place = |key: Bytes| (scope.kind, scope.partition, key);
    runs.range(place(Bytes::new())..place(until.clone())).next_back().map(|(_, run)| run)
}

impl ShardContext<'_> {
    /// Returns the first page of `scope` if it is cached.
    pub(crate) fn find_run(&self, scope: &RunScope) -> Option<TombstoneRun> {
        let runs = self.local.runs.tables.get(&scope.table)?;
        let run = match scope.kind {
            RunKind::ReverseRange => last_before(runs, scope, &scope.until).filter(|run| run.until == scope.until),
            _ => runs.get(&(scope.kind, scope.partition, scope.from.clone())),
        }?;
        let is_within = scope.from <= run.from && run.until <= scope.until;
        (is_within && self.is_unchanged_copy(scope, run.incarnation)).then(|| run.clone())
    }

    /// Returns whether the partition has changed only through writes since it had `incarnation`.
    fn is_unchanged_copy(&self, scope: &RunScope, incarnation: u64) -> bool {
        self.local.incarnation(scope.partition) == incarnation
            && !self.is_table_unverified(scope.partition, &scope.table)
    }

    /// Records that a read of `scope` starts now.
    pub(crate) fn watch_read(&mut self, scope: RunScope) -> WatchedRead {
        let writes = self.local.runs.writes;
        self.local.runs.watched_until = writes + RECENT_KEYS_MAX;
        WatchedRead { incarnation: self.local.incarnation(scope.partition), scope, writes }
    }

    /// Caches and returns the page of `read`, which has only fsynced tombstones, unless it is short or outdated.
    /// `more` says whether another page follows the key `last`.
    pub(crate) fn cache_run(
        &mut self,
        read: WatchedRead,
        summary: TombstoneSummary,
        last: &[u8],
        more: bool,
    ) -> Option<TombstoneRun> {
        let WatchedRead { scope, incarnation, writes } = read;
        if summary.count < if self.local.runs.takes_short_runs { 1 } else { RUN_ROWS_MIN } {
            return None;
        }
        let last = Bytes::copy_from_slice(last);
        // The bounds are copied, because they may be slices of a large receive buffer.
        let mut from = Bytes::copy_from_slice(&scope.from);
        let mut until = Bytes::copy_from_slice(&scope.until);
        match scope.kind {
            _ if !more => {}
            RunKind::ReverseRange => from = last.clone(),
            _ => until = [last.as_ref(), &[0]].concat().into(),
        }
        let runs = &self.local.runs;
        let writes = runs.writes - writes;
        let may_be_outdated = writes > runs.recent_keys.len()
            || runs
                .recent_keys
                .iter()
                .take(writes)
                .any(|key| from <= *key && *key < until && ItemKey::table_of(key) == scope.table.as_ref());
        if may_be_outdated || !self.is_unchanged_copy(&scope, incarnation) {
            return None;
        }
        let run = TombstoneRun { from, until, last, summary, incarnation };
        self.local.runs.insert(&scope, run.clone());
        Some(run)
    }
}
