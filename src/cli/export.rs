//! `quorate export`: writes all items as JSON lines, in the shape that `quorate import` reads.
//!
//! Addresses come from a scan, in the order of the keys' hashes: the same order in every export of one cluster. Values
//! are read by ordinary quorum reads, many at a time, while the scan goes on, and written in that order. Neighbours of
//! one key are read together, as a range, which costs about as much as two of them alone:
//!
//! ```text
//!   scan    ann    bob 01  bob 02  bob 03 ..  bob 99    eve
//!   reads   get    range of bob from 01 on              get
//! ```
//!
//! An item that is deleted meanwhile is left out.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use quorate_client::{Client, Cursor, Scan, Versions};
use quorate_protocol::types::{Address, TableName};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::address::table_name;
use super::connection::Contact;
use super::exit_code::Outcome;
use super::jsonl::lines_of;
use super::output;
use super::progress_bar::Meter;
use super::request::timeout;

/// Write all items as JSON lines, in the shape that import reads.
///
/// Lines have "table", "key", "sort" (unless it is empty) and "value"; what is not UTF-8 stands in `key_base64`,
/// `sort_base64` and `value_base64`. `expires_at` is when a value is over, null for one that never is: an import keeps
/// both. An item with siblings is one line for each, with the same "context". The order is the same in every export of
/// one cluster. It is no snapshot: what is written meanwhile may be in it or not, and so may what stand-ins keep for an
/// owner that is away: a warning says when there is any.
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Only this table.
    #[arg(long, value_name = "TABLE", value_parser = table_name)]
    table: Option<TableName>,
    /// File to write, replaced when complete; standard output when not given.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Reads at once.
    #[arg(long, default_value = "64", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Time for each read with its retries.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = timeout)]
    timeout: Duration,
}

/// Runs the subcommand.
///
/// # Errors
/// A partition that too few owners list, an item that cannot be read, a file that cannot be written. What was written
/// so far is then no export.
pub(crate) fn run(args: ExportArgs, contact: &Contact) -> anyhow::Result<Outcome> {
    let in_flight = usize::from(args.in_flight);
    contact.with_client(Some(args.timeout), async |client| {
        let hints = tokio::spawn(count_hints(client.clone()));
        let count = match &args.output {
            None => export(client, args.table, in_flight, &mut BufWriter::new(io::stdout().lock())).await?,
            Some(path) => {
                let part = part_of(path);
                let shown = || format!("cannot write {}", part.display());
                let mut file = BufWriter::new(File::create(&part).with_context(shown)?);
                let count = export(client, args.table, in_flight, &mut file).await?;
                file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all().with_context(shown)?;
                fs::rename(&part, path).with_context(|| format!("cannot write {}", path.display()))?;
                count
            }
        };
        output::note(&format!("exported {} items, {} of them with siblings", count.items, count.with_siblings));
        if let hints @ 1.. = hints.await? {
            output::note(&format!(
                "warning: stand-ins kept {hints} hints when this began, and writes that have not reached their owners \
                 may be missing; export again when `quorate status` shows none"
            ));
        }
        Ok(Outcome::Done)
    })
}

/// A member that has not told of its hints by then is away, which no export waits for.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

/// Hints of the members that answer: a scan asks owners only.
async fn count_hints(client: Client) -> u64 {
    let view = client.view();
    let members = view.roster.members().iter();
    let asked = members.map(|member| tokio::time::timeout(STATUS_WITHIN, client.status(&member.name)));
    join_all(asked).await.into_iter().flatten().flatten().map(|status| status.hints).sum()
}

/// Where the file is while it is not complete.
fn part_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    name.into()
}

#[derive(Debug, Default)]
struct Count {
    items: u64,
    with_siblings: u64,
}

/// Neighbours that one request reads at most: what is read ahead is in memory, a page of it at a time.
const NEIGHBOURS_MAX: u16 = 250;

/// What one request reads.
#[derive(Debug)]
enum Stretch {
    /// An item without neighbours.
    Alone(Address),
    /// The items of a key from the first one on, up to a sort key or to its end, behind an earlier page or all.
    Neighbours { first: Address, until: Bytes, limit: u16, after: Option<Cursor> },
}

/// What it has shown, and what is still to be read of it.
type Shown = (Vec<(Address, Versions)>, Option<Stretch>);
type Reading = JoinHandle<anyhow::Result<Shown>>;

impl Stretch {
    async fn read(self, client: Client) -> anyhow::Result<Shown> {
        let unreadable = |first: &Address| format!("cannot read {first:?}");
        let (first, until, limit, after) = match self {
            Self::Alone(address) => {
                let read = client.get(address.clone()).send().await.with_context(|| unreadable(&address))?;
                return Ok((vec![(address, read)], None));
            }
            Self::Neighbours { first, until, limit, after } => (first, until, limit, after),
        };
        let range = client.range(first.clone()).until(until.clone()).limit(limit);
        let range = if let Some(cursor) = &after { range.after(cursor) } else { range };
        let page = range.send().await.with_context(|| unreadable(&first))?;
        let at = |sort: Bytes| Address::new(first.table().as_bytes().clone(), first.key().clone(), sort);
        let items = page.items.into_iter().filter_map(|item| Some((at(item.sort).ok()?, item.versions))).collect();
        Ok((items, page.next.map(|next| Self::Neighbours { first, until, limit, after: Some(next) })))
    }

    /// Begins to read it.
    fn begin(self, client: &Client) -> Reading {
        tokio::spawn(self.read(client.clone()))
    }
}

/// Neighbours as the scan tells of them, one after the other.
#[derive(Debug, Default)]
struct Gathered {
    first: Option<Address>,
    count: u16,
}

impl Gathered {
    /// Takes the next address, or the end. Returns what is to be read before it, as soon as that is known.
    fn take(&mut self, next: Option<Address>) -> Option<Stretch> {
        let same_key = |first: &Address, next: &Address| first.key() == next.key() && first.table() == next.table();
        let until = match (&self.first, &next) {
            (Some(first), Some(next)) if same_key(first, next) => {
                if self.count < NEIGHBOURS_MAX {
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
            1 => Stretch::Alone(first),
            limit => Stretch::Neighbours { first, until, limit, after: None },
        })
    }
}

/// Stretches that are listed and not being read yet: two pages of a scan, so that the next one is there in time.
const LISTED_AHEAD: usize = 2_048;

/// Tells what is to be read, each with the number of partitions that are left, until nobody listens.
async fn list(mut scan: Scan, to: mpsc::Sender<(Stretch, usize)>) -> anyhow::Result<()> {
    let mut gathered = Gathered::default();
    loop {
        let next = scan.next().await?;
        let is_last = next.is_none();
        let is_unheard = match gathered.take(next) {
            Some(stretch) => to.send((stretch, scan.partitions_left())).await.is_err(),
            None => false,
        };
        if is_last || is_unheard {
            return Ok(());
        }
    }
}

async fn export(
    client: &Client,
    table: Option<TableName>,
    in_flight: usize,
    out: &mut impl Write,
) -> anyhow::Result<Count> {
    let scan = client.scan(table.as_ref());
    let partitions = scan.partitions_left();
    let mut meter = Meter::new("exporting", "partitions", partitions as u64, 0);
    let mut count = Count::default();
    let (tx, mut listed) = mpsc::channel(LISTED_AHEAD);
    let listing = tokio::spawn(list(scan, tx));
    let mut reading: VecDeque<Reading> = VecDeque::with_capacity(in_flight);
    loop {
        let (stretch, left) = listed.recv().await.unzip();
        reading.extend(stretch.map(|stretch| stretch.begin(client)));
        while reading.len() >= in_flight || left.is_none() {
            let Some(read) = reading.pop_front() else { break };
            let (items, rest) = read.await??;
            for (address, read) in items {
                out.write_all(lines_of(&address, &read)?.as_bytes())?;
                count.items += u64::from(!read.is_absent());
                count.with_siblings += u64::from(read.values.len() > 1);
            }
            if let Some(rest) = rest {
                reading.push_front(rest.begin(client));
            }
        }
        let Some(left) = left else { break };
        meter.show(partitions.saturating_sub(left) as u64, || format!("{} items", count.items));
    }
    listing.await??;
    meter.finish();
    out.flush()?;
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is read for a scan of these keys and sort keys, as text.
    fn stretches(scanned: impl Iterator<Item = (&'static str, String)>) -> Vec<String> {
        let mut gathered = Gathered::default();
        let addresses = scanned.map(|(key, sort)| Address::new("t".into(), key.into(), sort.into()).unwrap());
        let ended = addresses.map(Some).chain([None]);
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let told = ended.filter_map(|next| gathered.take(next)).map(|stretch| match stretch {
            Stretch::Alone(address) => text(address.key()),
            Stretch::Neighbours { first, until, limit, after: None } => {
                format!("{} {}..{} {limit}", text(first.key()), text(first.sort()), text(&until))
            }
            Stretch::Neighbours { after: Some(_), .. } => unreachable!("nothing was read"),
        });
        told.collect()
    }

    #[test]
    fn neighbours_are_read_together_and_long_keys_in_parts() {
        let items = |key: &'static str, count: u32| (0..count).map(move |number| (key, format!("{number:03}")));
        assert_eq!(stretches(items("a", 0)), [""; 0]);
        assert_eq!(stretches(items("a", 1).chain(items("b", 1))), ["a", "b"]);
        let scanned = items("a", 1).chain(items("b", 3)).chain(items("c", 501)).chain(items("d", 1));
        assert_eq!(stretches(scanned), ["a", "b 000.. 3", "c 000..250 250", "c 250..500 250", "c", "d"]);
    }
}
