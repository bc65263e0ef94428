//! The key spans in which reads keep stepping over purged rows.
//!
//! A purge leaves a RocksDB *deletion* for each row, which every iterator must pass until a compaction takes it to the
//! last level. That may never happen on a quiet node, because deletions take too little space to matter. The head of an
//! emptied queue would then stay slow for good (rocksdb #5265).
//!
//! Ranges and scans therefore report the deletions that they pass, and the compactor compacts those spans. RocksDB
//! could instead mark files with many deletions, but the expiry index would mark every file, whether or not it is read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use crate::column_family::CfName;

/// The number of deletions below which a read reports nothing. So few cost it next to nothing.
const READ_DELETIONS_MIN: u64 = 16;
/// The number of deletions that the reads of a column family must pass before one of its spans is compacted.
pub(crate) const DELETIONS_MIN: u64 = 1_024;
/// Maximum number of spans that wait for a compaction. Reads report the forgotten ones again.
const SPANS_MAX: usize = 1_024;
/// Approximate time in which an iterator passes a deletion and the rows that it hides.
const DELETION_NANOS: u64 = 250;

/// A counter of the deletions that the iterators of the current thread pass.
pub(crate) struct DeletionCounter {
    context: PerfContext,
    earlier: u64,
}

impl DeletionCounter {
    pub(crate) fn start() -> Self {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let context = PerfContext::default();
        Self { earlier: context.metric(PerfMetric::InternalDeleteSkippedCount), context }
    }

    pub(crate) fn count(&self) -> u64 {
        self.context.metric(PerfMetric::InternalDeleteSkippedCount) - self.earlier
    }
}

/// A range of storage keys in one column family, with the deletions that reads have passed in it.
#[derive(Debug)]
pub(crate) struct DeletedSpan {
    pub(crate) family: CfName,
    pub(crate) keys: Range<Vec<u8>>,
    deletions: u64,
}

impl DeletedSpan {
    fn overlaps(&self, other: &Self) -> bool {
        self.family == other.family && self.keys.start <= other.keys.end && other.keys.start <= self.keys.end
    }
}

/// The spans that reads have reported and the compactor has not compacted yet.
#[derive(Debug, Default)]
pub(crate) struct DeletedSpans(Mutex<Reports>);

#[derive(Debug, Default)]
struct Reports {
    spans: Vec<DeletedSpan>,
    /// The number of deletions that were reported since the last call of [`DeletedSpans::take_read_time`].
    deletions: u64,
}

impl DeletedSpans {
    /// Records a read in the span that `keys` returns, if it has passed more `deletions` than `rows`.
    pub(crate) fn report(&self, family: CfName, deletions: u64, rows: usize, keys: impl FnOnce() -> Range<Vec<u8>>) {
        if deletions < READ_DELETIONS_MIN.max(rows as u64) {
            return;
        }
        let span = DeletedSpan { family, keys: keys(), deletions };
        let mut reports = self.0.lock();
        reports.deletions += deletions;
        if let Some(known) = reports.spans.iter_mut().find(|known| known.overlaps(&span)) {
            known.keys = span.keys.start.min(known.keys.start.clone())..span.keys.end.max(known.keys.end.clone());
            known.deletions += deletions;
        } else if reports.spans.len() < SPANS_MAX {
            reports.spans.push(span);
        } else if let Some(cheapest) = reports.spans.iter_mut().min_by_key(|known| known.deletions) {
            *cheapest = span;
        }
    }

    /// Returns the approximate time that reads have spent on deletions since the last call.
    pub(crate) fn take_read_time(&self) -> Duration {
        Duration::from_nanos(std::mem::take(&mut self.0.lock().deletions).saturating_mul(DELETION_NANOS))
    }

    /// Removes and returns the span that has cost reads the most, if any is worth a compaction.
    ///
    /// The spans of a column family count together, because the compaction of one tends to cover the others.
    pub(crate) fn take_costliest(&self) -> Option<DeletedSpan> {
        let spans = &mut self.0.lock().spans;
        let mut totals = BTreeMap::<CfName, u64>::new();
        for span in spans.iter() {
            *totals.entry(span.family).or_default() += span.deletions;
        }
        let due = spans.iter().enumerate().filter(|(_, span)| totals[&span.family] >= DELETIONS_MIN);
        let (index, _) = due.max_by_key(|(_, span)| span.deletions)?;
        Some(spans.swap_remove(index))
    }

    /// Forgets the reports that arrived for the span `compacted` while it was being compacted.
    pub(crate) fn forget(&self, compacted: &DeletedSpan) {
        self.0.lock().spans.retain(|span| !span.overlaps(compacted));
    }
}
