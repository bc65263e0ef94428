//! `quorate export`: writes all items as JSON lines, in the format that `quorate import` reads.
//!
//! A scan lists the addresses in an order that is the same in every export of a cluster. While the scan
//! continues, concurrent quorum reads fetch the values, which are written in scan order. Consecutive items of one key
//! are fetched by a range read, which costs about as much as two gets:
//!
//! ```text
//!   scan    ann    bob 01  bob 02  bob 03 ..  bob 99    eve
//!   reads   get    range of bob, starting at 01         get
//! ```
//!
//! An item that is deleted between the scan and the read is omitted.

use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::Args;
use quorate_client::{Client, Cursor, Scan, Versions};
use quorate_model::objects::require_known;
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::types::{Address, BUCKETS_TABLE, DYNAMODB_CATALOG_TABLE, TableName, TableOwner, plural};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::address::parse_table_name;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::jsonl::encode_lines;
use super::jsonl::envelope::ExportWriter;
use super::output;
use super::progress_bar::ProgressReporter;
use super::request::parse_timeout;

/// Export items as JSON lines.
///
/// Each line has "table", "key", "sort" (unless empty) and "value". Data that is not UTF-8 uses `key_base64`,
/// `sort_base64` or `value_base64` instead. `written_at` and `write_counter` hold the write time, and `expires_at`
/// holds the expiry time, or null for none. `quorate import` preserves these times. An item with siblings has one line
/// per sibling, all with the same "context".
///
/// The first line holds the table settings. The last line holds a count and a checksum, which an import verifies. The
/// order of items is the same in every export of a cluster.
///
/// An export is not a snapshot. It may miss concurrent writes, and writes that fallback nodes still hold as hints. A
/// warning is printed if there are hints.
///
/// An export omits objects, DynamoDB tables and the access policy. To back up a cluster, use `quorate backup`.
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Export only this table.
    #[arg(long, value_name = "TABLE", value_parser = parse_table_name)]
    table: Option<TableName>,
    /// Output file, created with mode 0600 and replaced only when the export is complete. Default: standard output.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Maximum number of concurrent reads.
    #[arg(long, default_value = "64", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Timeout for each read, including retries.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

/// Runs `quorate export`.
///
/// # Errors
/// Fails if too few owners list a partition, an item cannot be read, or the output cannot be written. The partial
/// output is not a valid export.
pub(crate) fn run(args: ExportArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    if let Some(table) = args.table.as_ref().filter(|table| is_object_table(table)) {
        bail!("cannot export {}, an internal table of the object store; use `quorate backup`", table.as_str());
    }
    if let Some(table) = args.table.as_ref().filter(|table| is_dynamodb_table(table)) {
        bail!("cannot export {}, an internal table of the DynamoDB API; use `quorate backup`", table.as_str());
    }
    let in_flight = usize::from(args.in_flight);
    connector.with_background_client(Some(args.timeout), async |client| {
        let hints = tokio::spawn({
            let client = client.clone();
            async move { client.pending_hints().await }
        });
        let stats = match &args.output {
            None => export(client, args.table, in_flight, &mut BufWriter::new(output::DataWriter::new())).await?,
            Some(path) => {
                let partial = path.with_added_extension("part");
                let write_error = || format!("cannot write {}", partial.display());
                let mut file =
                    BufWriter::new(files::create_anew(&partial, FileAccess::Private).with_context(write_error)?);
                let stats = export(client, args.table, in_flight, &mut file).await?;
                file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all().with_context(write_error)?;
                files::rename(&partial, path).with_context(|| format!("cannot write {}", path.display()))?;
                stats
            }
        };
        output::print_stderr(&format!(
            "exported {} ({} with siblings)",
            plural(stats.items, "item"),
            stats.with_siblings
        ));
        if stats.omitted_buckets > 0 {
            output::print_stderr(&format!(
                "note: the export omits the objects in {}; use `quorate backup` to save them",
                plural(stats.omitted_buckets, "bucket")
            ));
        }
        if stats.omits_dynamodb {
            output::print_stderr("note: the export omits DynamoDB tables; use `quorate backup` to save them");
        }
        if let hints @ 1.. = hints.await? {
            output::print_stderr(&format!(
                "warning: fallback nodes held {} when the export started, so writes that had not reached \
                 their owners may be missing; export again when `quorate status` shows no hints",
                plural(hints, "hint")
            ));
        }
        Ok(CommandOutcome::Success)
    })
}

/// Returns whether a table belongs to the object store. Copying its items one by one would lose objects, because a
/// manifest and its chunks would be read at different times.
fn is_object_table(table: &TableName) -> bool {
    TableOwner::of(table.as_bytes()) == TableOwner::ObjectStore
}

/// Returns whether a table belongs to the DynamoDB API. Its items mean nothing without their definition and its ID.
fn is_dynamodb_table(table: &TableName) -> bool {
    TableOwner::of(table.as_bytes()) == TableOwner::DynamoDb
}

/// Returns whether an export need not read a listed item. The scan also lists deleted items, so bucket records, the
/// DynamoDB catalog and unknown items are read to find out whether they exist.
fn is_skipped(address: &Address) -> bool {
    let table = address.table();
    (is_object_table(table) || is_dynamodb_table(table))
        && ![BUCKETS_TABLE, DYNAMODB_CATALOG_TABLE].contains(&table.as_str())
        && require_known(address).is_ok()
}

/// The counts that an export reports.
#[derive(Debug, Default)]
struct ExportStats {
    items: u64,
    with_siblings: u64,
    omitted_buckets: u64,
    omits_dynamodb: bool,
}

/// The maximum number of items that an export fetches per range read. It bounds the memory used by results that are
/// read ahead.
const RANGE_READ_ITEMS_MAX: u16 = 250;

/// A read request that fetches one or more items for an export.
#[derive(Debug)]
enum ExportRead {
    /// A get of a single item.
    Single(Address),
    /// A range read from `first` up to the sort key `until` (empty for no bound), optionally resuming after a cursor.
    Range { first: Address, until: Bytes, limit: u16, after: Option<Cursor> },
}

/// The items that an export read returned, and the follow-up read if its range has more.
type ExportPage = (Vec<(Address, Versions)>, Option<ExportRead>);
type ReadTask = JoinHandle<anyhow::Result<ExportPage>>;

impl ExportRead {
    async fn read(self, client: Client) -> anyhow::Result<ExportPage> {
        let read_error = |first: &Address| format!("cannot read {first:?}");
        let (first, until, limit, after) = match self {
            Self::Single(address) => {
                let read = client.get(address.clone()).send().await.with_context(|| read_error(&address))?;
                return Ok((vec![(address, read)], None));
            }
            Self::Range { first, until, limit, after } => (first, until, limit, after),
        };
        let range = client.range(first.clone()).limit(limit);
        let range = if until.is_empty() { range } else { range.until(until.clone()) };
        let range = if let Some(cursor) = &after { range.after(cursor) } else { range };
        let page = range.send().await.with_context(|| read_error(&first))?;
        let at = |sort: Bytes| Address::new(first.table().as_bytes().clone(), first.key().clone(), sort);
        let items = page.items.into_iter().filter_map(|item| Some((at(item.sort).ok()?, item.versions))).collect();
        Ok((items, page.next.map(|next| Self::Range { first, until, limit, after: Some(next) })))
    }

    /// Starts a task that fetches the requested items for the export.
    fn spawn(self, client: &Client) -> ReadTask {
        tokio::spawn(self.read(client.clone()))
    }
}

/// A planner that reduces an export's requests by combining consecutive items of the same key into one range read.
#[derive(Debug, Default)]
struct ReadBatcher {
    first: Option<Address>,
    count: u16,
}

impl ReadBatcher {
    /// Groups consecutive items with the same key, so that an export can fetch them in one read. `next` is the address
    /// of the next item, or `None` after the last item. Returns a read request whenever a group is complete.
    fn push(&mut self, next: Option<Address>) -> Option<ExportRead> {
        let same_key = |first: &Address, next: &Address| first.key() == next.key() && first.table() == next.table();
        let until = match (&self.first, &next) {
            (Some(first), Some(next)) if same_key(first, next) => {
                if self.count < RANGE_READ_ITEMS_MAX {
                    self.count += 1;
                    return None;
                }
                next.sort().clone()
            }
            _ => Bytes::new(),
        };
        let count = std::mem::replace(&mut self.count, 1);
        let first = std::mem::replace(&mut self.first, next)?;
        Some(match count {
            1 => ExportRead::Single(first),
            limit => ExportRead::Range { first, until, limit, after: None },
        })
    }
}

/// The maximum number of read requests that an export queues. It covers two pages of the key scan, so the next page
/// arrives before the queue is empty.
const READ_QUEUE_CAPACITY: usize = 2_048;

/// Scans for the items to export and sends read requests for them to `tx`. Each request is paired with the number of
/// partitions that remain to be scanned. Stops when the scan ends or the channel closes.
async fn scan_addresses(mut scan: Scan, tx: mpsc::Sender<(ExportRead, usize)>) -> anyhow::Result<()> {
    let mut batcher = ReadBatcher::default();
    loop {
        let next = scan.next().await?;
        if next.as_ref().is_some_and(is_skipped) {
            continue;
        }
        let is_last = next.is_none();
        let is_closed = match batcher.push(next) {
            Some(batch) => tx.send((batch, scan.partitions_left())).await.is_err(),
            None => false,
        };
        if is_last || is_closed {
            return Ok(());
        }
    }
}

async fn export(
    client: &Client,
    table: Option<TableName>,
    in_flight: usize,
    out: &mut impl Write,
) -> anyhow::Result<ExportStats> {
    let tables = client.tables().all().await.context("cannot read the table settings")?;
    let selected = tables.iter().filter(|(name, ..)| table.as_ref().is_none_or(|table| table.as_str() == *name));
    let mut out = ExportWriter::start(out, selected.map(|(name, _, settings)| (name, *settings)))?;
    let scan = client.scan(table.as_ref());
    let partitions = scan.partitions_left();
    let mut progress = ProgressReporter::new("exporting", "partitions", partitions as u64, 0);
    let mut stats = ExportStats::default();
    let (tx, mut listed) = mpsc::channel(READ_QUEUE_CAPACITY);
    let listing = tokio::spawn(scan_addresses(scan, tx));
    let mut tasks: VecDeque<ReadTask> = VecDeque::with_capacity(in_flight);
    loop {
        let (batch, remaining) = listed.recv().await.unzip();
        tasks.extend(batch.map(|batch| batch.spawn(client)));
        while tasks.len() >= in_flight || remaining.is_none() {
            let Some(read) = tasks.pop_front() else { break };
            let (items, rest) = read.await??;
            for (address, read) in items {
                if table.is_none() && !read.is_absent() {
                    require_known(&address).context("the export would be incomplete")?;
                }
                if address.table().as_str() == BUCKETS_TABLE {
                    stats.omitted_buckets += u64::from(!read.is_absent());
                    continue;
                }
                if is_dynamodb_table(address.table()) {
                    stats.omits_dynamodb |= !read.is_absent();
                    continue;
                }
                let read = read.without_deleted_attributes();
                out.write_items(&encode_lines(&address, &read)?)?;
                stats.items += u64::from(!read.is_absent());
                stats.with_siblings += u64::from(read.values.len() > 1);
            }
            if let Some(rest) = rest {
                tasks.push_front(rest.spawn(client));
            }
        }
        let Some(remaining) = remaining else { break };
        progress.update(partitions.saturating_sub(remaining) as u64, || format!("{} items", stats.items));
    }
    listing.await??;
    progress.finish();
    out.finish()?;
    Ok(stats)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the reads that are planned for a scan of the given keys and sort keys.
    fn planned_reads(scanned: impl Iterator<Item = (&'static str, String)>) -> Vec<String> {
        let mut batcher = ReadBatcher::default();
        let addresses = scanned.map(|(key, sort)| Address::new("t".into(), key.into(), sort.into()).unwrap());
        let ended = addresses.map(Some).chain([None]);
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let reads = ended.filter_map(|next| batcher.push(next)).map(|batch| match batch {
            ExportRead::Single(address) => text(address.key()),
            ExportRead::Range { first, until, limit, after: None } => {
                format!("{} {}..{} {limit}", text(first.key()), text(first.sort()), text(&until))
            }
            ExportRead::Range { after: Some(_), .. } => unreachable!("a first read has no cursor"),
        });
        reads.collect()
    }

    #[test]
    fn consecutive_items_are_batched_into_bounded_range_reads() {
        let items = |key: &'static str, count: u32| (0..count).map(move |number| (key, format!("{number:03}")));
        assert_eq!(planned_reads(items("a", 0)), [""; 0]);
        assert_eq!(planned_reads(items("a", 1).chain(items("b", 1))), ["a", "b"]);
        let scanned = items("a", 1).chain(items("b", 3)).chain(items("c", 501)).chain(items("d", 1));
        assert_eq!(planned_reads(scanned), ["a", "b 000.. 3", "c 000..250 250", "c 250..500 250", "c", "d"]);
    }
}
