//! Verification of reads against acknowledged writes (`--verify`).
//!
//! A key has one writer at a time, so its writes are numbered 1, 2, 3 and so on in the order in which they start. Three
//! numbers per key are enough:
//!
//! ```text
//!   issued   the last write started       acked   the last write acknowledged
//!   deleted  the last delete started
//!
//!   write   1--ok  2--ok   3--?        4 (delete) --ok    5--...
//!   read                      start: min_acked = 2 ...................... end: returns versions
//! ```
//!
//! A read that starts after write `min_acked` was acknowledged must return that write or a newer one. The result is:
//!
//! - *Wrong* if a version has no valid tag, or has a number that was never issued for this key.
//! - *Valid* if the newest version is at least `min_acked`, or if the result is empty and a delete numbered at least
//!   `min_acked` was issued.
//! - *Stale* otherwise. In the final read of all keys, this is reported as *lost*.
//!
//! An unacknowledged write (3 above) may have taken effect, or may appear later as a sibling of newer writes. A delete
//! whose context does not cover it does not remove it. After a delete, a version older than `min_acked` is therefore
//! valid if its write was never acknowledged.
//!
//! # Limitations
//!
//! A read with siblings is valid if any sibling is new enough, so a resurrected old sibling shows up only in the
//! version counts. An unacknowledged write is tolerated forever, even after it was observed and replaced.

use std::collections::BTreeMap;

use crate::report::VerificationStats;
use crate::worker_share::WorkerShare;

pub use crate::settings::VERIFIED_KEYS_MAX;

/// Maximum number of verification failures that are described individually. Further failures are only counted.
const VIOLATIONS_MAX: usize = 5;

/// A checker that tracks a benchmark's writes and detects reads of wrong, stale or lost values.
#[derive(Debug)]
pub(crate) struct Verifier {
    /// The benchmark keys that this load generator process writes. Reads of other keys are not checked.
    share: WorkerShare,
    entries: Vec<KeyHistory>,
    /// Sequence numbers of the writes with an unknown outcome, by key.
    indeterminate: BTreeMap<u64, Vec<u32>>,
    counts: VerificationStats,
    violations: Vec<String>,
}

/// The write history against which a benchmark checks reads of one key: the sequence numbers of its last acknowledged
/// write, last started write and last delete.
#[derive(Debug, Clone, Copy, Default)]
struct KeyHistory {
    acked: u32,
    issued: u32,
    deleted: u32,
}

/// The type of a benchmark write: a put or a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Put,
    Delete,
}

/// The oldest write that a benchmark read may return without being stale. It is the sequence number of the key's last
/// acknowledged write when the read started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AckedSequence(u32);

/// The sequence number of the benchmark write that produced a value, as decoded from the value after a read. `None` if
/// the value is corrupt or was not written to the key that was read.
pub(crate) type ObservedVersion = Option<u64>;

/// The result of checking one benchmark read against the key's write history: valid, wrong or stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadVerdict {
    Valid,
    Wrong,
    Stale,
}

impl Verifier {
    pub(crate) fn new(share: WorkerShare) -> Self {
        let counts = VerificationStats::default();
        let violations = Vec::new();
        Self { share, entries: Vec::new(), indeterminate: BTreeMap::new(), counts, violations }
    }

    /// Records the start of a write to `key` and returns its sequence number.
    pub(crate) fn begin_write(&mut self, key: u64, change: WriteKind) -> u64 {
        let entry = self.entry_mut(key);
        // No run lasts for four billion writes to one key.
        entry.issued = entry.issued.saturating_add(1);
        if change == WriteKind::Delete {
            entry.deleted = entry.issued;
        }
        entry.issued.into()
    }

    /// Records that the write `sequence` of `key` was acknowledged.
    pub(crate) fn acknowledge(&mut self, key: u64, sequence: u64) {
        let entry = self.entry_mut(key);
        entry.acked = entry.acked.max(u32::try_from(sequence).unwrap_or(u32::MAX));
    }

    /// Records that a write timed out or was rejected, and so may or may not take effect.
    pub(crate) fn mark_indeterminate(&mut self, key: u64, sequence: u64) {
        self.indeterminate.entry(key).or_default().push(u32::try_from(sequence).unwrap_or(u32::MAX));
    }

    /// Returns the last acknowledged write of `key`, which a read that starts now must not miss.
    pub(crate) fn begin_read(&self, key: u64) -> AckedSequence {
        AckedSequence(self.entry(key).acked)
    }

    /// Verifies the result of a read and counts it as wrong or stale if it is invalid.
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

    /// Verifies the final read of `key`, after all writes have completed. A stale result counts as a lost write.
    pub(crate) fn end_final_read(&mut self, key: u64, observed: &[ObservedVersion]) {
        self.counts.checked += 1;
        let min_acked = self.begin_read(key);
        match self.check_read(key, min_acked, observed) {
            ReadVerdict::Valid => {}
            ReadVerdict::Wrong => {
                self.counts.wrong += 1;
                self.record_violation(key, min_acked, observed, "wrong in the final read");
            }
            ReadVerdict::Stale => {
                self.counts.lost += 1;
                self.record_violation(key, min_acked, observed, "lost");
            }
        }
    }

    /// Continues a key's write sequence numbers from the values left by an earlier benchmark run. Returns `false` if a
    /// value was not written with `--verify`.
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

    /// Returns the verification counts and the descriptions of the first failures, and resets both for the next run.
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
                version.map_or_else(|| "an unrecognized value".to_owned(), |sequence| format!("write {sequence}"))
            })
            .collect();
        let versions = if versions.is_empty() { "nothing".to_owned() } else { versions.join(" and ") };
        let issued = self.entry(key).issued;
        self.violations.push(format!(
            "{label}: key {key} returned {versions}; last write acknowledged before the read: {min_acked}, last \
             write started: {issued}"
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
        self.entries.get_mut(at).expect("the entries were resized to include the key")
    }
}

#[cfg(test)]
mod tests;
