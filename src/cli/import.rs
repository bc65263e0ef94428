//! `quorate import`: stores the items of a file of JSON lines.
//!
//! ```text
//!   pass 1: digest and line count; an export's checksum is verified, and its table settings are restored
//!   pass 2: lines -> units (a line, or the siblings of one item) -> at most --in-flight tasks -> counts, progress file
//! ```
//!
//! The write ID of a line is the ID of the run plus the line number. So when an import
//! goes on, whether it was killed or the cluster failed, writes that did happen are known again by their names and
//! nothing is doubled. An import that was finished and is begun again is another run: it stores what is missing.
//!
//! *Caveats.* Two units with one address never run at the same time, so their order in the file is their order in the
//! cluster. Whether an item exists already is read before it is written; a writer that comes between the two is not
//! lost, but makes a sibling.

mod progress;
mod settings;
mod source;
mod store;

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use progress::{ImportCheckpoint, LineTracker};
use quorate_client::{Client, ClientError, wall_clock_now};
use quorate_model::item_store::Attempt;
use quorate_protocol::types::{Address, TableName, WriteId};
use source::{ImportEntry, ImportItem, ImportReader};
use store::{ExistingPolicy, WriteCounts, WriteOptions, store};
use tokio::task::JoinSet;

use super::address::parse_table_name;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::jsonl::envelope;
use super::output;
use super::progress_bar::ProgressReporter;
use super::request::parse_timeout;

/// Bytes of values in flight: with 64 tasks, 1 MiB each.
const BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;
/// Between two writes of the progress file.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Store the items of a file of JSON lines.
///
/// A line is {"key": .., "value": ..}, with "table" and "sort" when they are not the default; each of key, sort and
/// value may stand as `key_base64`, `sort_base64`, `value_base64` instead. `expires_at` is when the value is over, such
/// as "2026-11-25T09:00:00Z"; null for never, and without it the value lives as its table says. Repeat the same command
/// after a failure: it goes on where it was, and doubles nothing; after an import that was complete it begins another
/// one. Exit code 1 when any line failed.
///
/// An export is verified against its count and checksum before anything is stored. Its write times (`written_at`) are
/// preserved. Its table settings are restored, which needs an administrator's profile unless the tables have them.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// File of JSON lines, or - for standard input. A pipe is first copied to a temporary file in TMPDIR.
    #[arg(value_name = "FILE.jsonl")]
    file: PathBuf,
    /// Table of the lines that name none.
    #[arg(long, default_value = super::address::DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// What to do with an item that is there already: skip the line, replace the item, or add the line as a sibling.
    #[arg(long, value_enum, default_value_t = ExistingPolicy::Skip, value_name = "WHAT")]
    existing: ExistingPolicy,
    /// Also write to the tables behind buckets (quorate.*). Only for an export as it was: one wrong line there can cost
    /// an object.
    #[arg(long)]
    objects: bool,
    /// Import only the items of an export, and leave the table settings as they are.
    #[arg(long)]
    skip_settings: bool,
    /// File that records the progress. Default: next to the input, or in the current directory for a pipe.
    #[arg(long, value_name = "FILE")]
    progress: Option<PathBuf>,
    /// Items at once.
    #[arg(long, default_value = "64", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Stop after so many lines have failed.
    #[arg(long, default_value = "1000", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_errors: u64,
    /// Time for each request with its retries.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

/// Lines by what became of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ImportStats {
    stored: WriteCounts,
    /// Lines that are no items.
    invalid: u64,
    /// Lines that the cluster did not take.
    failed: u64,
}

impl ImportStats {
    const fn errors(&self) -> u64 {
        self.invalid.saturating_add(self.failed)
    }

    /// `12 stored, 3 skipped (existing), 0 already there, 1 errors`
    fn summary(&self) -> String {
        let WriteCounts { written, skipped, already_stored, expired } = self.stored;
        let expired = if expired > 0 { format!(", {expired} over by now") } else { String::new() };
        format!(
            "{written} stored, {skipped} skipped (existing), {already_stored} stored by an earlier run{expired}, {} \
             errors",
            self.errors()
        )
    }
}

/// Runs the subcommand.
///
/// # Errors
/// A file that cannot be read, no cluster; lines that fail are reported one by one instead.
pub(crate) fn run(args: &ImportArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let path = &args.file;
    let role = connector.options(None)?.credentials.identity().role.clone();
    let not_imported = || format!("nothing was imported from {}", path.display());
    let read_error = || format!("cannot read {}", path.display());
    let mut reader = BufReader::new(source::open(path).with_context(read_error)?);
    let summary = envelope::verify(&mut reader).with_context(not_imported)?;
    reader.rewind().with_context(read_error)?;
    let checkpoint_path = match &args.progress {
        Some(path) => path.clone(),
        None if source::is_stream(path) => ImportCheckpoint::path_for(format!("{:032x}", summary.digest).as_ref()),
        None => ImportCheckpoint::path_for(path),
    };
    connector.with_client(Some(args.timeout), async |client| {
        if !args.skip_settings && !summary.tables.is_empty() {
            settings::restore(client, &role, &summary.tables).await.with_context(not_imported)?;
        }
        let (checkpoint, attempt) = resume_or_start(&checkpoint_path, summary.digest)?;
        let source = ImportReader::new(reader, checkpoint.run_id, args.table.clone(), checkpoint.line);
        let progress_bar = ProgressReporter::new("importing", "lines", summary.lines, checkpoint.line);
        Importer::new(args, client, attempt, checkpoint_path, checkpoint, progress_bar).run(source).await
    })
}

/// Loads the checkpoint of an interrupted run with the same input, or saves that of a new run.
fn resume_or_start(path: &Path, digest: u128) -> anyhow::Result<(ImportCheckpoint, Attempt)> {
    match ImportCheckpoint::load(path)? {
        Some(checkpoint) if checkpoint.digest == digest => return Ok((checkpoint, Attempt::Repeat)),
        Some(_) => output::print_stderr(&format!(
            "the input has changed since {} was written; beginning at line 1",
            path.display()
        )),
        None => {}
    }
    let random = getrandom::u64().map_err(|error| anyhow::anyhow!("no random number for the import: {error}"))?;
    // The top bit stays clear, so that adding a line number does not carry into the rest of the ID.
    let checkpoint = ImportCheckpoint::new(digest, WriteId::generate(wall_clock_now(), random >> 1));
    // Saved before the first write, because a resumed run has to use the same write IDs.
    checkpoint.save(path)?;
    Ok((checkpoint, Attempt::First))
}

/// An import under way.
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
    tasks: JoinSet<TaskResult>,
    /// Items that are being written.
    in_flight: HashSet<Address>,
    bytes_in_flight: usize,
}

/// A unit whose task is over.
struct TaskResult {
    address: Address,
    lines: std::ops::RangeInclusive<u64>,
    bytes: usize,
    result: Result<WriteCounts, ClientError>,
}

impl<'a> Importer<'a> {
    fn new(
        args: &'a ImportArgs,
        client: &'a Client,
        attempt: Attempt,
        checkpoint_path: PathBuf,
        checkpoint: ImportCheckpoint,
        progress_bar: ProgressReporter,
    ) -> Self {
        let lines_seen = checkpoint.line;
        Self {
            args,
            client,
            options: WriteOptions { existing: args.existing, objects: args.objects, attempt },
            checkpoint_path,
            // What an earlier run has reported is still wrong.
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

    async fn run(&mut self, mut source: ImportReader<BufReader<File>>) -> anyhow::Result<CommandOutcome> {
        if self.lines_seen > 0 {
            self.progress.println(&format!("going on after line {}", self.lines_seen));
        }
        while self.stats.errors() < self.args.max_errors {
            match source.next().with_context(|| format!("cannot read {}", self.args.file.display()))? {
                None => break,
                Some(ImportEntry::Blank(line)) => self.tracker.finish(line..=line),
                Some(ImportEntry::Invalid { line, reason }) => {
                    self.stats.invalid += 1;
                    self.tracker.finish_invalid(line);
                    self.progress.println(&format!("line {line}: {reason}"));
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

    /// Waits until the unit may run: not too many, not too large, and none of the same item.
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
        let (client, options) = (self.client.clone(), self.options);
        let (address, lines, bytes) = (item.address().clone(), item.lines(), item.bytes());
        self.in_flight.insert(address.clone());
        self.bytes_in_flight += bytes;
        self.tasks.spawn(async move {
            let result = store(&client, options, item).await;
            TaskResult { address, lines, bytes, result }
        });
    }

    async fn join_next(&mut self) -> anyhow::Result<()> {
        let Some(finished) = self.tasks.join_next().await else { return Ok(()) };
        let TaskResult { address, lines, bytes, result } = finished.context("a task of the import has panicked")?;
        self.in_flight.remove(&address);
        self.bytes_in_flight -= bytes;
        match result {
            Ok(stored) => {
                self.stats.stored.add(stored);
                self.tracker.finish(lines);
            }
            // Not finished: a repeated import comes back to these lines.
            Err(error) => {
                self.stats.failed += lines.clone().count() as u64;
                self.progress.println(&format!("line {}: {address:?}: {error}", lines.start()));
            }
        }
        Ok(())
    }

    fn report_progress(&mut self) -> anyhow::Result<()> {
        let stats = self.stats;
        let WriteCounts { written, skipped, already_stored, expired } = stats.stored;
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
            write!(report, "; stopped at {max} errors (--max-errors)")?;
        }
        if self.stats.failed > 0 || !is_complete {
            write!(
                report,
                "; repeat the command to go on after line {} ({checkpoint_path})",
                self.tracker.checkpoint().line
            )?;
        }
        output::print_stderr(&report);
        Ok(if self.stats.errors() == 0 { CommandOutcome::Success } else { CommandOutcome::Failed })
    }
}

#[cfg(test)]
mod tests;
