//! The progress file that makes an import resumable. By default it is stored next to the input.
//!
//! ```json
//! {"digest":"0123..","run":"89ab..","line":4711,"bad":2}
//! ```
//!
//! `run` is the random ID from which the run derives its write IDs. It is durable before the first write is sent, so a
//! resumed run reuses the IDs and completed writes are recognized. A new run of the same file has different IDs, and so
//! restores items that were deleted in the meantime.
//!
//! `line` is the highest line up to which every line is finished. Later lines that also finished are recognized by
//! their write IDs. The file is replaced atomically.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::types::WriteId;
use serde::{Deserialize, Serialize};

/// The suffix that is appended to the input's file name to name the progress file.
const SUFFIX: &str = ".quorate-progress";

/// The saved position from which an interrupted import resumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ImportCheckpoint {
    /// The hash of the input file.
    pub(super) digest: u128,
    /// The time-ordered ID of this import. Each input line is written with this ID plus the line number as its
    /// idempotency key, so that retries create no duplicates.
    pub(super) run_id: WriteId,
    /// The highest line number up to which the import has processed every input line.
    pub(super) line: u64,
    /// The number of invalid lines up to `line`.
    pub(super) invalid: u64,
}

/// The JSON contents of an import's progress file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckpointFile {
    digest: String,
    run: String,
    line: u64,
    bad: u64,
}

impl ImportCheckpoint {
    /// Creates the checkpoint of an import that has not processed any input line yet.
    pub(super) const fn new(digest: u128, run_id: WriteId) -> Self {
        Self { digest, run_id, line: 0, invalid: 0 }
    }

    /// Returns the default path of the progress file for an input file.
    pub(super) fn path_for(file: &Path) -> PathBuf {
        let mut name = file.as_os_str().to_owned();
        name.push(SUFFIX);
        name.into()
    }

    /// Loads a progress file, or returns `None` if it does not exist.
    pub(super) fn load(path: &Path) -> anyhow::Result<Option<Self>> {
        let parse_error = || format!("invalid import progress file {}; remove it to restart at line 1", path.display());
        let text = match fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let raw: CheckpointFile = serde_json::from_slice(&text).with_context(parse_error)?;
        let digest = u128::from_str_radix(&raw.digest, 16).with_context(parse_error)?;
        let run = raw.run.parse().with_context(parse_error)?;
        Ok(Some(Self { digest, run_id: run, line: raw.line, invalid: raw.bad }))
    }

    /// Replaces the progress file atomically and durably.
    pub(super) fn save(&self, path: &Path) -> anyhow::Result<()> {
        let write_error =
            || format!("cannot write the progress file {}; choose another path with --progress", path.display());
        let run = self.run_id.to_string();
        let raw = CheckpointFile { digest: format!("{:032x}", self.digest), run, line: self.line, bad: self.invalid };
        files::replace(path, &serde_json::to_vec(&raw)?, FileAccess::Private).with_context(write_error)
    }

    /// Removes the progress file of a completed import, if it exists.
    pub(super) fn remove(path: &Path) -> anyhow::Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("the import is complete, but {} cannot be removed", path.display()))
            }
            _ => Ok(()),
        }
    }
}

/// A tracker of the input lines that an import has processed. Lines finish out of order, so it advances the resume
/// checkpoint only up to the first unfinished line.
#[derive(Debug)]
pub(super) struct LineTracker {
    checkpoint: ImportCheckpoint,
    /// The ranges of input lines that finished while an earlier line is still pending. Maps each range's first line to
    /// its last line and its number of invalid lines.
    out_of_order: BTreeMap<u64, (u64, u64)>,
}

impl LineTracker {
    pub(super) const fn new(checkpoint: ImportCheckpoint) -> Self {
        Self { checkpoint, out_of_order: BTreeMap::new() }
    }

    /// Records that the import has finished processing a range of input lines.
    pub(super) fn finish(&mut self, lines: RangeInclusive<u64>) {
        self.record(lines, 0);
    }

    /// Marks a line as finished and counts it as invalid.
    pub(super) fn finish_invalid(&mut self, line: u64) {
        self.record(line..=line, 1);
    }

    fn record(&mut self, lines: RangeInclusive<u64>, invalid: u64) {
        let (first, last) = lines.into_inner();
        if first != self.checkpoint.line + 1 {
            return self.record_out_of_order(first, last, invalid);
        }
        self.checkpoint.line = last;
        self.checkpoint.invalid += invalid;
        while let Some((last, invalid)) = self.out_of_order.remove(&(self.checkpoint.line + 1)) {
            self.checkpoint.line = last;
            self.checkpoint.invalid += invalid;
        }
    }

    /// Records that a range of input lines was imported while an earlier line is still pending. Adjacent ranges are
    /// merged to bound memory use.
    fn record_out_of_order(&mut self, first: u64, last: u64, invalid: u64) {
        let (last, invalid) = match self.out_of_order.remove(&(last + 1)) {
            Some((end, more)) => (end, invalid + more),
            None => (last, invalid),
        };
        match self.out_of_order.range_mut(..first).next_back() {
            Some((_, (end, count))) if *end + 1 == first => {
                *end = last;
                *count += invalid;
            }
            _ => {
                self.out_of_order.insert(first, (last, invalid));
            }
        }
    }

    /// Returns the number of finished ranges of input lines that follow the first unfinished line.
    #[cfg(test)]
    pub(super) fn ranges(&self) -> usize {
        self.out_of_order.len()
    }

    pub(super) const fn checkpoint(&self) -> ImportCheckpoint {
        self.checkpoint
    }
}
