//! What was written and acknowledged, and whether a read agrees with it (`--verify`).
//!
//! One writer at a time has a key, so a key's writes are numbered 1, 2, 3 .. in the order in which they began, and of
//! each key three numbers are enough:
//!
//! ```text
//!   issued   the last write that was begun       acked   the last that was acknowledged
//!   deleted  the last that was a delete
//!
//!   write   1--ok  2--ok   3--?        4 (delete) --ok    5--...
//!   read                      begin: floor = acked = 2 .................. end: shows versions
//! ```
//!
//! A read that began when write `min_acked` was acknowledged has to show it or a newer one:
//!
//! - *wrong*: a version that is no value of ours, or whose number was never issued for this key;
//! - *right*: the newest version is at least `min_acked`; also nothing at all, when a delete of at least `min_acked`
//!   was issued, for a delete shows nothing;
//! - *stale*: everything else. In the last read of all keys it is called *lost*.
//!
//! A write without an answer (3) may have happened, or happen later as a sibling of what was written since, and a
//! delete that did not know it does not remove it. So a version that is older than the floor is right beside a delete
//! when its own write had no answer.
//!
//! *Caveats.* Several versions are right when one of them is new enough: an old one that came back beside it shows in
//! the number of versions, not here. A write without an answer is excused for ever, also after it was seen and
//! replaced.

use std::collections::BTreeMap;

use crate::report::VerificationStats;
use crate::worker_share::WorkerShare;

pub use crate::settings::CHECKED_KEYS_MAX;

/// So many findings are told in words; the rest are counted.
const VIOLATIONS_MAX: usize = 5;

/// The writes of all keys, and what reads showed of them.
#[derive(Debug)]
pub(crate) struct Verifier {
    /// Whose keys these are; others are not asked about.
    share: WorkerShare,
    entries: Vec<KeyHistory>,
    /// Writes without an answer, by key.
    indeterminate: BTreeMap<u64, Vec<u32>>,
    counts: VerificationStats,
    violations: Vec<String>,
}

/// A key's writes.
#[derive(Debug, Clone, Copy, Default)]
struct KeyHistory {
    acked: u32,
    issued: u32,
    deleted: u32,
}

/// What a write is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Put,
    Delete,
}

/// The write that was acknowledged when a read began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AckedSequence(u32);

/// One version that a read showed: its number, or none when it is no value of ours or of another key.
pub(crate) type ObservedVersion = Option<u64>;

/// What a read's answer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadVerdict {
    Valid,
    Wrong,
    Stale,
}

impl Verifier {
    pub(crate) fn new(share: WorkerShare) -> Self {
        let (counts, violations) = (VerificationStats::default(), Vec::new());
        Self { share, entries: Vec::new(), indeterminate: BTreeMap::new(), counts, violations }
    }

    /// A key's new write begins: its number.
    pub(crate) fn begin_write(&mut self, key: u64, change: WriteKind) -> u64 {
        let entry = self.entry_mut(key);
        // Four thousand million writes of one key outlast every run.
        entry.issued = entry.issued.saturating_add(1);
        if change == WriteKind::Delete {
            entry.deleted = entry.issued;
        }
        entry.issued.into()
    }

    /// It was acknowledged.
    pub(crate) fn acknowledge(&mut self, key: u64, sequence: u64) {
        let entry = self.entry_mut(key);
        entry.acked = entry.acked.max(u32::try_from(sequence).unwrap_or(u32::MAX));
    }

    /// It had no answer, or a refusal: it may surface.
    pub(crate) fn mark_indeterminate(&mut self, key: u64, sequence: u64) {
        self.indeterminate.entry(key).or_default().push(u32::try_from(sequence).unwrap_or(u32::MAX));
    }

    /// A read of a key begins.
    pub(crate) fn begin_read(&self, key: u64) -> AckedSequence {
        AckedSequence(self.entry(key).acked)
    }

    /// It has ended.
    pub(crate) fn end_read(&mut self, key: u64, min_acked: AckedSequence, observed: &[ObservedVersion]) {
        self.counts.checked += 1;
        match self.check_read(key, min_acked, observed) {
            ReadVerdict::Valid => {}
            ReadVerdict::Wrong => {
                self.counts.wrong += 1;
                self.record_violation(key, min_acked, observed, "wrong");
            }
            ReadVerdict::Stale => {
                self.counts.stale += 1;
                self.record_violation(key, min_acked, observed, "stale");
            }
        }
    }

    /// The last read of a key has ended; nothing is being written.
    pub(crate) fn end_final_read(&mut self, key: u64, observed: &[ObservedVersion]) {
        self.counts.checked += 1;
        let min_acked = self.begin_read(key);
        match self.check_read(key, min_acked, observed) {
            ReadVerdict::Valid => {}
            ReadVerdict::Wrong => {
                self.counts.wrong += 1;
                self.record_violation(key, min_acked, observed, "wrong at the end");
            }
            ReadVerdict::Stale => {
                self.counts.lost += 1;
                self.record_violation(key, min_acked, observed, "lost");
            }
        }
    }

    /// What an earlier run has left of a key is where its numbers begin. False when it is nothing that such a run
    /// wrote.
    pub(crate) fn adopt(&mut self, key: u64, observed: &[ObservedVersion]) -> bool {
        let mut newest = 0;
        for version in observed {
            let Some(sequence) = version.and_then(|sequence| u32::try_from(sequence).ok()) else { return false };
            newest = newest.max(sequence);
        }
        *self.entry_mut(key) = KeyHistory { acked: newest, issued: newest, deleted: 0 };
        self.indeterminate.remove(&key);
        true
    }

    /// What was found so far, and the first findings in words. The next run begins with none.
    pub(crate) fn take_results(&mut self) -> (VerificationStats, Vec<String>) {
        (std::mem::take(&mut self.counts), std::mem::take(&mut self.violations))
    }

    fn check_read(
        &self,
        key: u64,
        AckedSequence(min_acked): AckedSequence,
        observed: &[ObservedVersion],
    ) -> ReadVerdict {
        let entry = self.entry(key);
        let was_issued = |sequence: u64| (1..=u64::from(entry.issued)).contains(&sequence);
        if !observed.iter().all(|version| version.is_some_and(was_issued)) {
            return ReadVerdict::Wrong;
        }
        let sequences = || observed.iter().flatten().copied();
        if sequences().max().is_some_and(|newest| newest >= u64::from(min_acked)) {
            return ReadVerdict::Valid;
        }
        let may_be_absent = min_acked == 0 || entry.deleted >= min_acked;
        let indeterminate = self.indeterminate.get(&key).map_or(&[][..], Vec::as_slice);
        let is_indeterminate =
            |sequence: u64| indeterminate.iter().any(|indeterminate| u64::from(*indeterminate) == sequence);
        if may_be_absent && sequences().all(is_indeterminate) { ReadVerdict::Valid } else { ReadVerdict::Stale }
    }

    fn record_violation(
        &mut self,
        key: u64,
        AckedSequence(min_acked): AckedSequence,
        observed: &[ObservedVersion],
        label: &str,
    ) {
        if self.violations.len() >= VIOLATIONS_MAX {
            return;
        }
        let versions: Vec<String> = observed
            .iter()
            .map(|version| {
                version.map_or_else(|| "a value of nobody's".to_owned(), |sequence| format!("write {sequence}"))
            })
            .collect();
        let versions = if versions.is_empty() { "nothing".to_owned() } else { versions.join(" and ") };
        let issued = self.entry(key).issued;
        self.violations.push(format!(
            "{label}: key {key} showed {versions}; write {min_acked} was acknowledged before, {issued} were begun"
        ));
    }

    fn entry(&self, key: u64) -> KeyHistory {
        let index = usize::try_from(self.share.local_index(key)).ok();
        index.and_then(|index| self.entries.get(index)).copied().unwrap_or_default()
    }

    fn entry_mut(&mut self, key: u64) -> &mut KeyHistory {
        let at = usize::try_from(self.share.local_index(key)).expect("keys are below KEYS_MAX");
        if self.entries.len() <= at {
            self.entries.resize(at + 1, KeyHistory::default());
        }
        self.entries.get_mut(at).expect("there is a place for it now")
    }
}

#[cfg(test)]
mod tests;
