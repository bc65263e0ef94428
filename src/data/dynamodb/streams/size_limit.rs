//! The limit on the bytes in the streams of one table name, and the *cuts* that trim records before their time.
//!
//! The sweeper lists the sizes of the new slots every few seconds, and plans a cut if a stream is too large. It makes
//! that cut one interval later, so a consumer that keeps up loses nothing. The sizes are only in memory, and a wrong
//! one can only move a cut. A cut obeys the order of [`maintenance`](super::maintenance), on which I31 (streams have
//! each change once) depends: it trims only up to a mark whose pass has ended, and runs that pass itself if necessary.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use quorate_protocol::types::Instant;
use quorate_protocol::wire::WritePurpose;

use super::log::{Log, TrimPoint, read_state};
use super::maintenance::{latest_mark, mark_log, seal_orphan, trim_to};
use super::{StreamDefinition, StreamStatus};
use crate::sweeper::{Cursor, clear_events};
use crate::tables::catalog::{self, CatalogEntry};
use crate::tables::{LeasedTable, TableName};
use crate::{Database, Error, InjectedBug, Store};

/// The size below which neither a full disk nor a small storage quota cuts a stream. The largest record fits.
pub const STREAM_BYTES_MIN: u64 = 1 << 20;
/// The time between two measurements of the streams of a name.
const INTERVAL: Duration = Duration::from_secs(5);
/// The least such time for each name that a node measures, which bounds its listings to 160 a second.
const INTERVAL_PER_NAME: Duration = Duration::from_millis(100);
/// The time after which a node forgets the sizes of a name that it no longer measures.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);
/// The inverse of the largest share of a log by which a cut can be off.
const PRECISION: u64 = 8;

/// The reason why a node has dropped records before the end of their retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutCause {
    /// The streams of the name had more bytes than their limit.
    SizeLimit,
    /// The disks that hold the stream were full.
    DiskFull,
}

/// A function that returns the maximum size of the streams of a name.
type BytesMax = Box<dyn Fn(&TableName) -> u64 + Send + Sync>;

/// The sizes of the streams that a node sweeps.
#[derive(Default)]
pub struct StreamSizes {
    bytes_max: OnceLock<BytesMax>,
    names: Mutex<BTreeMap<TableName, NameSizes>>,
    cuts: Mutex<BTreeMap<TableName, CutCause>>,
}

impl fmt::Debug for StreamSizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamSizes").finish_non_exhaustive()
    }
}

impl StreamSizes {
    /// Makes the sweeper keep the streams of each name within `bytes_max`. Only the first call counts.
    pub fn set_limit(&self, bytes_max: impl Fn(&TableName) -> u64 + Send + Sync + 'static) {
        self.bytes_max.get_or_init(|| Box::new(bytes_max));
    }

    /// Returns the names whose streams were cut since the last call.
    pub fn take_cuts(&self) -> BTreeMap<TableName, CutCause> {
        std::mem::take(&mut self.cuts.lock())
    }
}

pub(super) fn report_cut(database: &Database, name: &TableName, cause: CutCause) {
    database.stats.stream_cuts.add(1);
    database.stream_sizes.cuts.lock().insert(name.clone(), cause);
}

/// Consecutive slots of a log.
struct Segment {
    /// The first slot after them.
    end: u64,
    bytes: u64,
}

/// The sizes of the slots of one log, oldest first. Older segments are larger, so a few hundred cover any log.
#[derive(Default)]
struct LogSize(Vec<Segment>);

impl LogSize {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|segment| segment.bytes).sum()
    }

    /// Forgets the slots below the trim point `first`, and adds a page of new ones. Returns whether that was the last.
    async fn measure<S: Store>(&mut self, store: &S, log: &Log, first: u64) -> Result<bool, Error> {
        self.0.retain(|segment| segment.end > first);
        let (slots, is_last) = log.list_sizes(store, self.0.last().map_or(first, |last| last.end)).await?;
        self.0.extend(slots.into_iter().map(|(slot, bytes)| Segment { end: slot + 1, bytes }));
        let mut newer = self.bytes() - self.0.first().map_or(0, |oldest| oldest.bytes);
        self.0.dedup_by(|next, kept| {
            newer -= next.bytes;
            let is_merged = kept.bytes + next.bytes <= newer / PRECISION;
            if is_merged {
                *kept = Segment { end: next.end, bytes: kept.bytes + next.bytes };
            }
            is_merged
        });
        Ok(is_last)
    }

    /// Returns the lowest trim point that leaves at most `bytes_max`.
    fn trim_point(&self, bytes_max: u64) -> u64 {
        let mut kept = 0;
        let newest_cut = self.0.iter().rfind(|segment| {
            kept += segment.bytes;
            kept > bytes_max
        });
        newest_cut.map_or(0, |segment| segment.end)
    }
}

/// Returns the size to which the largest logs must shrink, so that all together have at most `bytes_max`.
fn fair_share(logs: &[LogSize], mut bytes_max: u64) -> u64 {
    let mut sizes: Vec<_> = logs.iter().map(LogSize::bytes).collect();
    sizes.sort_unstable();
    for (size, count) in sizes.iter().zip((1..=sizes.len() as u64).rev()) {
        if *size > bytes_max / count {
            return bytes_max / count;
        }
        bytes_max -= size;
    }
    u64::MAX
}

/// The trimming of one stream up to chosen slots.
#[derive(Default)]
struct Cut {
    /// The new trim point of each log. It is empty if no cut is planned.
    slots: Vec<u64>,
    /// The cause and the old trim points, until the cut is reported.
    report: Option<(CutCause, Vec<u64>)>,
    /// The slots up to which the logs may be trimmed, as far as this cut knows.
    marked: Vec<u64>,
    /// A mark whose pass has not ended, and the position of that pass.
    pass: Option<(Vec<u64>, Cursor)>,
}

impl Cut {
    fn raise_marked(&mut self, slots: &[u64]) {
        self.marked.resize(self.marked.len().max(slots.len()), 0);
        self.marked.iter_mut().zip(slots).for_each(|(marked, slot)| *marked = *slot.max(marked));
    }

    fn is_marked(&self) -> bool {
        self.slots.iter().enumerate().all(|(log, slot)| self.marked.get(log).is_some_and(|marked| slot <= marked))
    }

    /// Does a bounded part of the cut, and returns whether it has ended. `entry` must have been read for this call.
    async fn step<S: Store>(
        &mut self,
        database: &Arc<Database>,
        store: &S,
        name: &TableName,
        entry: &CatalogEntry,
        stream: &StreamDefinition,
    ) -> Result<bool, Error> {
        if !self.is_marked() {
            self.raise_marked(&latest_mark(store, stream).await?);
        }
        if !self.is_marked() {
            if stream.status == StreamStatus::Disabled {
                self.raise_marked(&stream.seals);
            } else if entry.orphaned_streams.iter().any(|orphan| orphan.stream.id == stream.id) {
                return seal_orphan(database, store, name, stream).await.map(|()| false);
            } else if !self.continue_pass(database, store, name, stream).await? {
                return Ok(false);
            }
            self.slots = self.slots.iter().zip(&self.marked).map(|(slot, marked)| *slot.min(marked)).collect();
        }
        if let Some((cause, firsts)) = self.report.take()
            && self.slots.iter().zip(firsts).any(|(slot, first)| *slot > first)
        {
            report_cut(database, name, cause);
        }
        if !self.slots.is_empty() && trim_to(store, name, stream, &self.slots).await? {
            self.slots.clear();
        }
        Ok(self.slots.is_empty())
    }

    /// Marks the logs unless a pass has begun, and clears the events of one page. Returns whether the pass has ended.
    async fn continue_pass<S: Store>(
        &mut self,
        database: &Arc<Database>,
        store: &S,
        name: &TableName,
        stream: &StreamDefinition,
    ) -> Result<bool, Error> {
        let (mark, cursor) = if let Some(pass) = &mut self.pass {
            pass
        } else {
            let mark = try_join_all(stream.logs(name).iter().map(|log| mark_log(store, log))).await?;
            self.pass.insert((mark, Cursor::default()))
        };
        let table = LeasedTable::open(database, store, store, name).await?;
        // The lease is older than the stream, or the name has another table by now.
        if table.definition().streams.iter().all(|other| other.id != stream.id) {
            return Ok(false);
        }
        if !database.has_bug(InjectedBug::CutWithoutPass) {
            let (next, waiting) = clear_events(table, cursor).await?;
            // Such an event may be in any slot from its own on. The earlier slots can go, which makes room for it.
            for (address, event) in waiting.iter().filter(|(_, event)| event.stream == stream.id.as_u128()) {
                let slot = &mut mark[usize::from(stream.shard_of(address))];
                *slot = event.slot.min(*slot);
            }
            if let Some(next) = next {
                *cursor = next;
                return Ok(false);
            }
        }
        let mark = std::mem::take(mark);
        self.pass = None;
        self.raise_marked(&mark);
        Ok(true)
    }
}

#[derive(Default)]
struct StreamSize {
    logs: Vec<LogSize>,
    cut: Cut,
}

impl StreamSize {
    /// Measures the new slots, and plans the cut that leaves at most `budget`, from which it subtracts the rest.
    /// Returns `false` instead if there are more slots to measure.
    async fn plan<S: Store>(
        &mut self,
        store: &S,
        name: &TableName,
        stream: &StreamDefinition,
        budget: &mut u64,
    ) -> Result<bool, Error> {
        let logs = stream.logs(name);
        let (mut points, _) = read_state::<Vec<TrimPoint>, S>(store, &stream.trim_points_address(name)).await?;
        points.resize(logs.len(), TrimPoint::default());
        let firsts: Vec<_> = points.iter().map(|point| point.first).collect();
        self.cut.raise_marked(&firsts);
        self.logs.resize_with(logs.len(), LogSize::default);
        let pages = self.logs.iter_mut().zip(&logs).zip(&firsts);
        let pages: Vec<_> = pages.map(|((size, log), first)| size.measure(store, log, *first)).collect();
        if try_join_all(pages).await?.contains(&false) {
            return Ok(false);
        }
        let bytes: u64 = self.logs.iter().map(LogSize::bytes).sum();
        let mut bytes_max = *budget;
        let mut cause = (bytes > bytes_max).then_some(CutCause::SizeLimit);
        // The missing space is unknown, so the stream is halved until the disks accept writes again.
        if let Some((_, largest)) = self.logs.iter().zip(&logs).max_by_key(|(size, _)| size.bytes())
            && bytes > STREAM_BYTES_MIN
            && largest.is_disk_full(store).await?
        {
            bytes_max = bytes_max.min(STREAM_BYTES_MIN.max(bytes / 2));
            cause = Some(CutCause::DiskFull);
        }
        *budget -= bytes.min(bytes_max);
        // The second case finishes the cut of a node or a command that was interrupted.
        if cause.is_some() || points.iter().any(|point| point.deleted < point.first) {
            let share = fair_share(&self.logs, bytes_max);
            self.cut.slots =
                self.logs.iter().zip(&firsts).map(|(size, first)| size.trim_point(share).max(*first)).collect();
            self.cut.report = cause.map(|cause| (cause, firsts));
        }
        Ok(true)
    }
}

/// The sizes of the streams of one name, by their IDs.
#[derive(Default)]
struct NameSizes {
    streams: BTreeMap<u128, StreamSize>,
    /// The time of the planned cuts and of the next measurement.
    due: Instant,
}

impl NameSizes {
    /// Makes the planned cuts, and plans the next ones. Returns whether that has ended.
    async fn step<S: Store>(
        &mut self,
        database: &Arc<Database>,
        store: &S,
        name: &TableName,
        entry: &CatalogEntry,
        mut budget: u64,
    ) -> Result<bool, Error> {
        self.streams.retain(|id, _| entry.streams().any(|(stream, _)| stream.id.as_u128() == *id));
        // The newest stream comes first, so the closed ones only get what it leaves.
        let streams: Vec<_> = entry.streams().rev().map(|(stream, _)| stream).collect();
        for stream in &streams {
            let cut = &mut self.streams.entry(stream.id.as_u128()).or_default().cut;
            // After a failure, the cause may have passed by the time that the cut is possible.
            if !cut.step(database, store, name, entry, stream).await.inspect_err(|_| cut.slots.clear())? {
                return Ok(false);
            }
        }
        for stream in streams {
            if !self.streams.entry(stream.id.as_u128()).or_default().plan(store, name, stream, &mut budget).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Does a bounded amount of work to keep the streams of `entry` within their limit. Returns the time until it should
/// run again. `pause` is that of the other maintenance.
pub(super) async fn enforce<S: Store>(
    database: &Arc<Database>,
    store: &S,
    name: &TableName,
    entry: &CatalogEntry,
    pause: Duration,
) -> Result<Duration, Error> {
    let StreamSizes { bytes_max, names, .. } = &database.stream_sizes;
    let Some(bytes_max) = bytes_max.get() else { return Ok(pause) };
    let mut sizes = names.lock().remove(name).unwrap_or_default();
    let is_due = sizes.due <= store.instant();
    let result = if is_due { sizes.step(database, store, name, entry, bytes_max(name)).await } else { Ok(false) };
    let now = store.instant();
    let mut names = names.lock();
    names.retain(|_, other| now.since(other.due) < FORGET_AFTER);
    sizes.due = sizes.due.max(now);
    if result.as_ref().is_ok_and(|has_ended| *has_ended) {
        let least = INTERVAL_PER_NAME.saturating_mul(u32::try_from(names.len()).unwrap_or(u32::MAX));
        sizes.due = now.after(INTERVAL.min(pause).max(least));
    }
    let wait = sizes.due.since(now).min(pause);
    names.insert(name.clone(), sizes);
    result.map(|_| wait)
}

/// Drops the current records of the streams of `name` that `is_chosen` accepts, including those of its deleted tables.
/// Returns the number of these streams. They stay in use, and consumers behind the cut get `TrimmedDataAccess`.
pub async fn trim<S: Store>(
    store: &S,
    name: &TableName,
    is_chosen: impl Fn(&StreamDefinition) -> bool,
) -> Result<usize, Error> {
    let database = Arc::default();
    let store = &store.with_purpose(WritePurpose::FreeSpace);
    let found = catalog::read(store, name).await?;
    let chosen: Vec<_> = found.streams().map(|(stream, _)| stream).filter(|stream| is_chosen(stream)).collect();
    for chosen in &chosen {
        let mut cut = Cut { slots: vec![u64::MAX; chosen.shards().into()], ..Cut::default() };
        loop {
            let entry = catalog::read(store, name).await?;
            let Some((stream, _)) = entry.streams().find(|(stream, _)| stream.id == chosen.id) else { break };
            if cut.step(&database, store, name, &entry, stream).await? {
                break;
            }
        }
    }
    Ok(chosen.len())
}
