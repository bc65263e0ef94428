//! The sweeper's work on streams: trimming, sealing and expiry.
//!
//! Before a pass, the sweeper notes the time and the last slot of each log. It stores this *mark* once the pass has
//! settled every item, because no envelope then has an event that is in an earlier slot. When a mark is older than the
//! retention, its slots become the trim points. Only the sweeper's clock counts, and never that of a writer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use quorate_model::registers::{self, Snapshot};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::wire::WritePurpose;
use serde::{Deserialize, Serialize};

use super::log::{Log, TrimPoint, read_state, too_busy, write_error};
use super::size_limit::{self, CutCause};
use super::slot::Slot;
use super::{StreamDefinition, StreamStatus};
use crate::tables::catalog::{self, CatalogEntry};
use crate::tables::{LEASE_WAIT, LeasedTable, TableDefinition, TableId, TableName, definition};
use crate::{Database, Error, ErrorKind, InjectedBug, Store, store};

/// The number of marks within the retention, which is one every 15 minutes.
const MARKS_PER_RETENTION: u32 = 96;
/// Maximum number of stored marks. The oldest is superseded long before that.
const MARKS_MAX: usize = 128;
/// The number of slots of each log that are deleted before the progress is saved.
const DELETES_PER_SAVE: u64 = 256;
/// Maximum number of concurrent deletes. A stream gains at most one slot per shard at a time, so trimming keeps up.
const DELETES_MAX: usize = 64;
/// The number of failed deletes between two saves that trimming passes over. More indicate an outage.
const FAILED_DELETES_MAX: usize = 8;
/// The time after which the deletion of slots yields to the sweeper's other work.
const DELETE_TIME_MAX: Duration = Duration::from_secs(2);
/// The bounds of the time between two calls of [`maintain`] that find nothing to do.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of tries to seal a log. Each one that fails means that a late publisher has appended a slot.
const SEAL_TRIES_MAX: usize = 32;

/// The last slot of each log at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    time: WallTime,
    slots: Vec<u64>,
}

/// The state of a table's streams at the start of a pass of the sweeper.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PassStart {
    /// The ID of the open stream and its mark, if one was due.
    mark: Option<(TableId, Mark)>,
    /// The streams that no node wrote events for any more.
    closed: Vec<TableId>,
}

fn is_older(time: WallTime, age: Duration, now: WallTime) -> bool {
    now.as_millis().checked_sub(time.as_millis()).is_some_and(|millis| Duration::from_millis(millis) >= age)
}

fn marks_address(stream: &StreamDefinition) -> Address {
    stream.address(Bytes::from_static(b"marks"))
}

/// Reads the marks of a stream. Corrupt ones are reported and count as none, which only delays the trimming.
async fn read_marks<S: Store>(store: &S, address: &Address) -> Result<(Vec<Mark>, Snapshot), Error> {
    let stored = store::read(store, address).await?;
    let marks = stored.value.as_deref().map_or(Ok(Vec::new()), definition::decode);
    Ok((marks.inspect_err(|error| store.report_undecodable(address, error)).unwrap_or_default(), stored))
}

/// Returns the slots of the latest mark of a stream, or none.
pub(super) async fn latest_mark<S: Store>(store: &S, stream: &StreamDefinition) -> Result<Vec<u64>, Error> {
    let (mut marks, _) = read_marks(store, &marks_address(stream)).await?;
    Ok(marks.pop().map_or_default(|mark| mark.slots))
}

/// Replaces the item that `basis` read. Returns the result, or `None` if another sweeper came first.
async fn replace<S: Store>(
    store: &S,
    address: &Address,
    basis: &Snapshot,
    value: Vec<u8>,
) -> Result<Option<Snapshot>, Error> {
    let write = registers::write(store, address.clone(), Condition::Revision(basis.revision), Change::put(value));
    let decision = write.await.map_err(|error| write_error::<S>(&error))?;
    Ok(decision.outcome.is_applied().then(|| Snapshot::new(None, decision.revision)))
}

/// Returns whether the streams of `table` need repeated passes.
pub(crate) fn needs_passes(table: &TableDefinition) -> bool {
    table.streams.iter().any(|stream| stream.status != StreamStatus::Disabled)
}

/// Returns whether a stream of `table` is closed, and its consumers wait for the pass after which its shards end.
pub(crate) fn awaits_seal(table: &TableDefinition) -> bool {
    table.streams.iter().any(|stream| stream.status == StreamStatus::Disabling)
}

/// Returns whether the pass that began at `began_at` holds up a seal or the trimming, and so must run at full speed.
pub(crate) fn is_pass_urgent<S: Store>(table: &LeasedTable<S>, began_at: WallTime) -> bool {
    let is_late = is_older(began_at, table.database.stream_limits().retention, table.store.now());
    awaits_seal(table.definition()) || is_late && needs_passes(table.definition())
}

/// Runs before a pass of the sweeper lists its first item. `now` is the time, if the cluster agrees on it.
pub(crate) async fn begin_pass<S: Store>(table: &LeasedTable<S>, now: Option<WallTime>) -> Result<PassStart, Error> {
    let store = &table.store.with_purpose(WritePurpose::FreeSpace);
    let began = store.instant();
    let definition = table.definition();
    let closed = definition.streams.iter().filter(|stream| stream.status == StreamStatus::Disabling);
    let mut start = PassStart { mark: None, closed: closed.map(|stream| stream.id.clone()).collect() };
    if !start.closed.is_empty() {
        store.sleep(LEASE_WAIT).await;
    }
    let Some((stream, now)) = definition.open_stream().zip(now) else { return Ok(start) };
    let (marks, _) = read_marks(store, &marks_address(stream)).await?;
    let interval = table.database.stream_limits().retention / MARKS_PER_RETENTION;
    // A mark from the future must not stop later ones, which supersede it.
    if marks.last().is_none_or(|last| is_older(last.time, interval, now) || is_older(now, interval, last.time)) {
        let logs = stream.logs(&definition.name);
        let slots = try_join_all(logs.iter().map(|log| mark_log(store, log))).await?;
        if table.has_bug(InjectedBug::TrimWithoutSweep) {
            trim_to(store, &definition.name, stream, &slots).await?;
        }
        let elapsed = u64::try_from(store.instant().since(began).as_millis()).unwrap_or(u64::MAX);
        let time = WallTime::from_millis(now.as_millis().saturating_add(elapsed));
        start.mark = Some((stream.id.clone(), Mark { time, slots }));
    }
    Ok(start)
}

/// Returns the last slot of a log. Appends an empty one if necessary, so that all current records can be trimmed.
pub(super) async fn mark_log<S: Store>(store: &S, log: &Log) -> Result<u64, Error> {
    let end = log.find_end(store).await?;
    if !end.has_records {
        return Ok(end.next.saturating_sub(1));
    }
    match log.put(store, end.next, &Slot::Records(Vec::new())).await {
        // A full disk can refuse even this slot. The earlier ones can still be trimmed.
        Err(error) if error.kind == ErrorKind::InsufficientStorage => Ok(end.next - 1),
        result => result.map(|_| end.next),
    }
}

/// Runs after a pass has settled every item: stores its mark, and seals the streams that were closed before it.
pub(crate) async fn end_pass<S: Store>(table: &LeasedTable<S>, start: PassStart) -> Result<(), Error> {
    if start == PassStart::default() {
        return Ok(());
    }
    // A pass can take so long that a stream has been purged.
    let mut table = table.freeing_space();
    table.renew(0).await?;
    let store = &table.store;
    let name = &table.definition().name;
    for stream in &table.definition().streams {
        if let Some((_, mark)) = start.mark.as_ref().filter(|(id, _)| *id == stream.id) {
            let address = marks_address(stream);
            let (mut marks, basis) = read_marks(store, &address).await?;
            marks.push(mark.clone());
            marks.drain(..marks.len().saturating_sub(MARKS_MAX));
            replace(store, &address, &basis, definition::encode(&marks)).await?;
        }
        if start.closed.contains(&stream.id) {
            seal(store, name, stream).await?;
        }
    }
    Ok(())
}

/// Seals the logs of a stream, and makes it disabled.
async fn seal<S: Store>(store: &S, name: &TableName, stream: &StreamDefinition) -> Result<(), Error> {
    let logs = stream.logs(name);
    let seals = try_join_all(logs.iter().map(|log| seal_log(store, log))).await?;
    catalog::update(store, name, &mut |entry: &mut CatalogEntry| {
        if let Some(sealed) = entry.streams_mut().find(|candidate| candidate.id == stream.id) {
            sealed.status = StreamStatus::Disabled;
            sealed.seals.clone_from(&seals);
        }
        Ok(())
    })
    .await
}

/// Seals the stream of a deleted table. Its items cannot be settled, so that needs no pass.
pub(super) async fn seal_orphan<S: Store>(
    database: &Database,
    store: &S,
    name: &TableName,
    stream: &StreamDefinition,
) -> Result<(), Error> {
    store.sleep(LEASE_WAIT).await;
    match seal(store, name, stream).await {
        Err(error) if error.kind == ErrorKind::InsufficientStorage => drop_unsealed(database, store, name).await,
        result => result,
    }
}

/// Drops the closed streams of `name` that await their seal, because a full disk has refused that or one of their
/// records. They would otherwise hold their space, and block the deletion of the items that have their events.
pub(crate) async fn drop_unsealed<S: Store>(database: &Database, store: &S, name: &TableName) -> Result<(), Error> {
    let mut count = 0;
    catalog::update(store, name, &mut |entry: &mut CatalogEntry| {
        count = entry.drop_streams(|stream| stream.status == StreamStatus::Disabling);
        Ok(())
    })
    .await?;
    if count > 0 {
        size_limit::report_cut(database, name, CutCause::DiskFull);
    }
    Ok(())
}

async fn seal_log<S: Store>(store: &S, log: &Log) -> Result<u64, Error> {
    for _ in 0..SEAL_TRIES_MAX {
        let end = log.find_end(store).await?;
        let is_sealed = end.is_sealed || log.put(store, end.next, &Slot::Seal).await?.is_none();
        if is_sealed && log.trim_point(store).await? <= end.next {
            return Ok(end.next);
        }
    }
    Err(too_busy())
}

/// Makes the stream `id` enabled, unless it has been closed. The caller has waited for the writes that do not know it.
pub(crate) async fn finish_enabling<S: Store>(store: &S, name: &TableName, id: &TableId) -> Result<(), Error> {
    catalog::update(&store.with_purpose(WritePurpose::FreeSpace), name, &mut |entry: &mut CatalogEntry| {
        if let Some(open) = entry.streams_mut().find(|candidate| candidate.id == *id && candidate.is_open()) {
            open.status = StreamStatus::Enabled;
        }
        Ok(())
    })
    .await
}

/// Does the work on the streams of one name that needs no pass. Returns the time until it should run again.
///
/// `now` is the time, if the cluster agrees on it. Nothing is deleted for its age without it.
pub(crate) async fn maintain<S: Store>(
    database: &Arc<Database>,
    store: &S,
    name: &TableName,
    now: Option<WallTime>,
) -> Result<Duration, Error> {
    let retention = database.stream_limits().retention;
    let store = &store.with_purpose(WritePurpose::FreeSpace);
    let mut entry = CatalogEntry::default();
    catalog::update(store, name, &mut |current: &mut CatalogEntry| {
        if let Some(now) = now {
            expire(current, retention, now);
        }
        entry.clone_from(current);
        Ok(())
    })
    .await?;
    let pause = (retention / MARKS_PER_RETENTION).clamp(PAUSE_MIN, PAUSE_MAX);
    let mut is_unfinished = false;
    if let Some(stream) = entry.table.as_ref().and_then(TableDefinition::open_stream) {
        let address = marks_address(stream);
        let (mut marks, basis) = read_marks(store, &address).await?;
        if let Some(due) = marks.iter().rposition(|mark| now.is_some_and(|now| is_older(mark.time, retention, now))) {
            // The mark stays until its slots are deleted, so that any node continues after an interruption.
            if trim_to(store, name, stream, &marks[due].slots).await? {
                marks.drain(..=due);
                replace(store, &address, &basis, definition::encode(&marks)).await?;
            } else {
                is_unfinished = true;
            }
        }
    }
    for orphan in entry.orphaned_streams.iter().filter(|orphan| orphan.stream.status == StreamStatus::Disabling) {
        seal_orphan(database, store, name, &orphan.stream).await?;
    }
    let pause = Box::pin(size_limit::enforce(database, store, name, &entry, pause)).await?;
    Ok(if is_unfinished { Duration::ZERO } else { pause })
}

/// Starts the retention of the streams that were closed, and drops those whose retention has ended.
fn expire(entry: &mut CatalogEntry, retention: Duration, now: WallTime) {
    entry.drop_streams(|stream| stream.closed_at.is_some_and(|at| is_older(at, retention, now)));
    for stream in entry.streams_mut().filter(|stream| !stream.is_open()) {
        // A time far in the future came from a wrong clock, and must not keep the stream forever.
        stream.closed_at = stream.closed_at.filter(|at| !is_older(now, retention, *at)).or(Some(now));
    }
}

/// Raises the trim points to `slots`, and deletes below them for a limited time. Returns whether that has finished.
pub(super) async fn trim_to<S: Store>(
    store: &S,
    name: &TableName,
    stream: &StreamDefinition,
    slots: &[u64],
) -> Result<bool, Error> {
    let logs = stream.logs(name);
    let address = stream.trim_points_address(name);
    let (mut points, mut basis) = read_state::<Vec<TrimPoint>, S>(store, &address).await?;
    points.resize(logs.len(), TrimPoint::default());
    if points.iter().zip(slots).all(|(point, slot)| point.deleted >= *slot) {
        return Ok(true);
    }
    for (point, slot) in points.iter_mut().zip(slots) {
        point.first = point.first.max(*slot);
    }
    let mut deadline = None;
    loop {
        let Some(saved) = replace(store, &address, &basis, definition::encode(&points)).await? else {
            return Ok(false);
        };
        basis = saved;
        if points.iter().all(|point| point.deleted >= point.first) {
            break;
        }
        if deadline.is_none() {
            // Batchers use the old trim points until their leases end.
            store.sleep(LEASE_WAIT).await;
        }
        if store.instant() >= *deadline.get_or_insert(store.instant().after(DELETE_TIME_MAX)) {
            return Ok(false);
        }
        let mut deletes = Vec::new();
        for (log, point) in logs.iter().zip(&mut points) {
            let end = point.first.min(point.deleted.saturating_add(DELETES_PER_SAVE));
            deletes.extend((point.deleted..end).map(|slot| log.delete(store, slot)));
            point.deleted = end;
        }
        let mut failures = 0;
        let mut results = stream::iter(deletes).buffer_unordered(DELETES_MAX);
        while let Some(result) = results.next().await {
            failures += usize::from(result.is_err());
            if failures > FAILED_DELETES_MAX {
                result?;
            }
        }
    }
    // These slots are left by failed deletes, and by late publishers that have written a deleted slot again.
    let mut result = Ok(());
    for (log, point) in logs.iter().zip(&points).filter(|(_, point)| point.deleted > 0) {
        for slot in log.list_below(store, point.deleted).await? {
            result = result.and(log.delete(store, slot).await);
        }
    }
    result.map(|()| true)
}
