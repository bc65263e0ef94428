//! `quorate import`: stores the items in a file of JSON lines.
//!
//! ```text
//!   pass 1: compute the digest and line count; verify an export's checksum and restore its table settings
//!   pass 2: lines -> items (one line, or a group of siblings) -> at most --in-flight tasks -> counts, progress file
//! ```
//!
//! The write ID of a line is the ID of the run plus the line number. An interrupted import resumes with the same run
//! ID, so completed writes are recognized and not duplicated. Repeating a finished import starts a new run, which
//! stores the items that are missing.
//!
//! Two entries with the same address are never written concurrently, so they are applied in file order. An import
//! that skips existing items loses to the writes and deletes that other clients make meanwhile (`RestoreRun`).
//!
//! Items of linearizable tables are written with a condition instead of these write IDs; see `store`.

mod progress;
mod settings;
mod source;
mod store;

use std::collections::HashSet;
use std::fmt::Write as _;
use std::io::{BufRead, Seek as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use progress::{ImportCheckpoint, LineTracker};
use quorate_client::{Client, ClientError};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, TableName, WallTime, WriteId, plural};
use quorate_report::escape::escape_line;
use source::{ImportEntry, ImportItem, ImportReader};
use store::{ExistingPolicy, WriteCounts, WriteOptions, store};
use tokio::task::JoinSet;

use super::address::parse_table_name;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::input_format::decompress;
use super::jsonl::envelope;
use super::output;
use super::progress_bar::ProgressReporter;
use super::request::parse_timeout;

/// The maximum total size of the values in flight: 1 MiB for each of the default 64 tasks.
const BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;
/// The interval at which an import saves its progress file.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Import items from JSON lines.
///
/// Each line is {"key": ..., "value": ...}, with optional "table" and "sort". For binary data, use `key_base64`,
/// `sort_base64` or `value_base64`. `expires_at` is an expiry time such as "2026-11-25T09:00:00Z", or null for none. If
/// it is omitted, the table's TTL applies. A time may have an offset, such as +01:00.
///
/// The input is UTF-8, and may be compressed with gzip or zstd. A byte order mark and Windows line ends are accepted.
///
/// After a failure, repeat the command to resume without creating duplicates. After a complete import, the same command
/// starts a new one. The exit code is 1 if any line failed.
///
/// An export is verified against its count and checksum before anything is stored. Its write times (`written_at`) are
/// preserved. Its table settings are restored too. Both need an administrator certificate or an admin grant on the
/// tables.
///
/// Items of .cas tables get new revisions and cannot have siblings. A resumed import applies --existing again to those
/// that follow the last saved line.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// File of JSON lines, or - for standard input. A pipe is first copied to a temporary file in TMPDIR.
    #[arg(value_name = "FILE.jsonl")]
    file: PathBuf,
    /// Table for lines without a "table" field.
    #[arg(long, default_value = super::address::DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// Action to take when an item already exists.
    #[arg(long, value_enum, default_value_t = ExistingPolicy::Skip, value_name = "ACTION")]
    existing: ExistingPolicy,
    /// Import only the items of an export, not its table settings.
    #[arg(long)]
    skip_settings: bool,
    /// File that records the progress. Default: next to the input, or in the current directory for a pipe.
    #[arg(long, value_name = "FILE")]
    progress: Option<PathBuf>,
    /// Maximum number of items to write concurrently.
    #[arg(long, default_value = "64", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Stop after this many lines have failed.
    #[arg(long, default_value = "1000", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_errors: u64,
    /// Timeout for each request, including retries.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

/// Counts of how many input lines an import has stored, skipped or failed to process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ImportStats {
    stored: WriteCounts,
    /// The number of lines that could not be parsed as items.
    invalid: u64,
    /// The number of lines whose write failed.
    failed: u64,
}

impl ImportStats {
    const fn errors(&self) -> u64 {
        self.invalid.saturating_add(self.failed)
    }

    /// Formats the counts, as in `12 stored, 3 skipped (existing), 0 stored by an earlier run, 1 error`.
    fn summary(&self) -> String {
        let WriteCounts { written, skipped, already_stored, expired, .. } = self.stored;
        let expired = if expired > 0 { format!(", {expired} expired") } else { String::new() };
        format!(
            "{written} stored, {skipped} skipped (existing), {already_stored} stored by an earlier run{expired}, \
             {}",
            plural(self.errors(), "error")
        )
    }
}

/// The counts for which an import or a restore prints a warning. `RestoreStats` describes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct RestoreWarnings {
    pub(super) concurrent: u64,
    pub(super) locks: u64,
    pub(super) adjusted_times: u64,
}

impl RestoreWarnings {
    pub(super) fn print(self) {
        for (verb, count, noun, rest) in [
            ("skipped", self.concurrent, "item", "that changed meanwhile; a new run brings back the deleted ones"),
            ("kept", self.locks, "lock", "that may be held"),
            ("replaced", self.adjusted_times, "write time", "in the future with the current time"),
        ] {
            if count > 0 {
                output::print_stderr(&format!("warning: {verb} {} {rest}", plural(count, noun)));
            }
        }
    }
}

/// Runs `quorate import`.
///
/// # Errors
/// Fails if the input cannot be read or the cluster is unreachable. Errors in individual lines are printed instead.
pub(crate) fn run(args: &ImportArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let path = &args.file;
    let not_imported = || format!("nothing was imported from {}", path.display());
    let read_error = || format!("cannot read {}", path.display());
    let mut file = source::open(path).with_context(read_error)?;
    let summary = decompress(&file).and_then(envelope::verify).with_context(not_imported)?;
    file.rewind().with_context(read_error)?;
    let reader = decompress(file).with_context(read_error)?;
    let checkpoint_path = match &args.progress {
        Some(path) => path.clone(),
        None if source::is_stream(path) => ImportCheckpoint::path_for(format!("{:032x}", summary.digest).as_ref()),
        None => ImportCheckpoint::path_for(path),
    };
    connector.with_client(Some(args.timeout), async |client| {
        if !args.skip_settings && (!summary.tables.is_empty() || !summary.used_tables.is_empty()) {
            settings::restore(client, &summary).await.with_context(not_imported)?;
        }
        let run = client.start_restore().await.with_context(not_imported)?;
        let (checkpoint, attempt) = resume_or_start(&checkpoint_path, summary.digest, run.deletes().since)?;
        let options = WriteOptions { existing: args.existing, attempt, run: run.resume(checkpoint.run_id.time()) };
        let source = ImportReader::new(reader, checkpoint.run_id, args.table.clone(), checkpoint.line);
        let progress_bar = ProgressReporter::new("importing", "lines", summary.lines, checkpoint.line);
        Importer::new(args, client, options, checkpoint_path, checkpoint, progress_bar).run(source).await
    })
}

/// Loads the checkpoint of an interrupted import of the same input, or saves the initial checkpoint of a new import.
fn resume_or_start(path: &Path, digest: u128, start: WallTime) -> anyhow::Result<(ImportCheckpoint, Attempt)> {
    match ImportCheckpoint::load(path)? {
        Some(checkpoint) if checkpoint.digest == digest => return Ok((checkpoint, Attempt::Repeat)),
        Some(_) => output::print_stderr(&format!(
            "the input has changed since {} was written; restarting at line 1",
            path.display()
        )),
        None => {}
    }
    let random = getrandom::u64().map_err(|error| anyhow::anyhow!("failed to generate a random import ID: {error}"))?;
    // The top bit stays clear, so that adding a line number does not carry into the rest of the ID.
    let checkpoint = ImportCheckpoint::new(digest, WriteId::generate(start, random >> 1));
    // Saved before the first write, because a resumed run has to use the same write IDs.
    checkpoint.save(path)?;
    Ok((checkpoint, Attempt::First))
}

/// The state of a running import: write tasks, counts and checkpoint.
struct Importer<'a> {
    args: &'a ImportArgs,
    client: &'a Client,
    options: WriteOptions,
    checkpoint_path: PathBuf,
    tracker: LineTracker,
    last_checkpoint: Instant,
    progress: ProgressReporter,
    stats: ImportStats,
    lines_seen: u64,
    tasks: JoinSet<ImportTaskResult>,
    /// The addresses of the items that are being written.
    in_flight: HashSet<Address>,
    bytes_in_flight: usize,
}

/// The result of the task that imported one item.
struct ImportTaskResult {
    address: Address,
    lines: std::ops::RangeInclusive<u64>,
    bytes: usize,
    result: Result<WriteCounts, ClientError>,
}

impl<'a> Importer<'a> {
    fn new(
        args: &'a ImportArgs,
        client: &'a Client,
        options: WriteOptions,
        checkpoint_path: PathBuf,
        checkpoint: ImportCheckpoint,
        progress_bar: ProgressReporter,
    ) -> Self {
        let lines_seen = checkpoint.line;
        Self {
            args,
            client,
            options,
            checkpoint_path,
            // Invalid lines that an earlier run reported still count as errors.
            stats: ImportStats { invalid: checkpoint.invalid, ..ImportStats::default() },
            tracker: LineTracker::new(checkpoint),
            last_checkpoint: Instant::now(),
            progress: progress_bar,
            lines_seen,
            tasks: JoinSet::new(),
            in_flight: HashSet::new(),
            bytes_in_flight: 0,
        }
    }

    async fn run(&mut self, mut source: ImportReader<impl BufRead>) -> anyhow::Result<CommandOutcome> {
        if self.lines_seen > 0 {
            self.progress.println(&format!("resuming after line {}", self.lines_seen));
        }
        while self.stats.errors() < self.args.max_errors {
            match source.next().with_context(|| format!("cannot read {}", self.args.file.display()))? {
                None => break,
                Some(ImportEntry::Blank(line)) => self.tracker.finish(line..=line),
                Some(ImportEntry::Invalid { line, reason }) => {
                    self.stats.invalid += 1;
                    self.tracker.finish_invalid(line);
                    self.progress.println(&format!("line {line}: {}", escape_line(reason.as_bytes())));
                }
                Some(ImportEntry::Item(item)) => {
                    self.wait_for_capacity(&item).await?;
                    self.spawn(item);
                }
            }
            self.report_progress()?;
        }
        let is_complete = self.stats.errors() < self.args.max_errors;
        while !self.tasks.is_empty() {
            self.join_next().await?;
            self.report_progress()?;
        }
        self.progress.finish();
        self.finish(is_complete)
    }

    /// Waits until the import may start writing `item`. The number and total size of concurrent writes must stay within
    /// their limits, and no other write to the same item may be in flight.
    async fn wait_for_capacity(&mut self, item: &ImportItem) -> anyhow::Result<()> {
        let max = usize::from(self.args.in_flight);
        while !self.tasks.is_empty()
            && (self.tasks.len() >= max
                || self.bytes_in_flight + item.bytes() > BYTES_IN_FLIGHT_MAX
                || self.in_flight.contains(item.address()))
        {
            self.join_next().await?;
        }
        Ok(())
    }

    fn spawn(&mut self, item: ImportItem) {
        let client = self.client.clone();
        let options = self.options;
        let address = item.address().clone();
        let lines = item.lines();
        let bytes = item.bytes();
        self.in_flight.insert(address.clone());
        self.bytes_in_flight += bytes;
        self.tasks.spawn(async move {
            let result = store(&client, options, item).await;
            ImportTaskResult { address, lines, bytes, result }
        });
    }

    async fn join_next(&mut self) -> anyhow::Result<()> {
        let Some(finished) = self.tasks.join_next().await else { return Ok(()) };
        let ImportTaskResult { address, lines, bytes, result } = finished.context("an import task panicked")?;
        self.in_flight.remove(&address);
        self.bytes_in_flight -= bytes;
        match result {
            Ok(stored) => {
                self.stats.stored.add(stored);
                self.tracker.finish(lines);
            }
            // Leave the lines unfinished so that a resumed import retries them.
            Err(error) => {
                self.stats.failed += lines.clone().count() as u64;
                self.progress.println(&format!("line {}: {address:?}: {error}", lines.start()));
            }
        }
        Ok(())
    }

    fn report_progress(&mut self) -> anyhow::Result<()> {
        let stats = self.stats;
        let WriteCounts { written, skipped, already_stored, expired, .. } = stats.stored;
        let done = self.lines_seen + written + skipped + already_stored + expired + stats.errors();
        self.progress.update(done, || stats.summary());
        if self.last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
            self.last_checkpoint = Instant::now();
            self.tracker.checkpoint().save(&self.checkpoint_path)?;
        }
        Ok(())
    }

    fn finish(&self, is_complete: bool) -> anyhow::Result<CommandOutcome> {
        let checkpoint_path = self.checkpoint_path.display();
        if is_complete && self.stats.failed == 0 {
            ImportCheckpoint::remove(&self.checkpoint_path)?;
        } else {
            self.tracker.checkpoint().save(&self.checkpoint_path)?;
        }
        let mut report = format!("imported {}: {}", self.args.file.display(), self.stats.summary());
        if !is_complete {
            let max = self.args.max_errors;
            write!(report, "; stopped after {} (--max-errors)", plural(max, "error"))?;
        }
        if self.stats.failed > 0 || !is_complete {
            write!(
                report,
                "; repeat the command to resume after line {} ({checkpoint_path})",
                self.tracker.checkpoint().line
            )?;
        }
        self.stats.stored.warnings.print();
        output::print_stderr(&report);
        Ok(if self.stats.errors() == 0 { CommandOutcome::Success } else { CommandOutcome::Failed })
    }
}

#[cfg(test)]
mod tests;
