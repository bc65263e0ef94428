//! The reads and writes of one log, and the trim points of a stream.
//!
//! A log is one key in the stream's internal table, whose sort keys are the numbers of the slots. Its last slot is
//! never trimmed, so a read from the end or from the trim point does not pass the tombstones of trimmed slots.

use bytes::Bytes;
use quorate_model::item_store::{ItemsPage, read_page};
use quorate_model::registers::{self, Snapshot, WriteError};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Consistency};
use quorate_protocol::wire::{GetReply, RangeRequest, ScanRequest, WritePurpose};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::StreamDefinition;
use super::slot::{Slot, SlotEntry};
use crate::tables::{TableName, definition};
use crate::{Error, ErrorKind, Store, store, sweeper};

/// The number of slots that a search for an event reads at a time.
pub(super) const SEARCH_SLOTS: u16 = 500;
/// Maximum number of pages that are read to find the last slot. Only a slot that is being written needs a second one.
const END_PAGES_MAX: usize = 8;

/// Returns an error for a step that can be repeated whatever its outcome, and so is retried by SDKs.
pub(super) fn write_error<S: Store>(error: &WriteError<S::Error>) -> Error {
    match error {
        WriteError::NotApplied(cause) => Error::from_store::<S>(cause),
        WriteError::OutcomeUnknown { .. } => Error::new(ErrorKind::ServiceUnavailable, error.to_string()),
    }
}

pub(super) fn too_busy() -> Error {
    Error::new(ErrorKind::Throttling, "a shard of the table's stream is too busy; retry")
}

/// Reads an item that holds the state of a stream. An absent item has the default value.
pub(super) async fn read_state<T: DeserializeOwned + Default, S: Store>(
    store: &S,
    address: &Address,
) -> Result<(T, Snapshot), Error> {
    let stored = store::read(store, address).await?;
    let state = stored.value.as_deref().map(definition::decode).transpose().map_err(|error| {
        Error::new(error.kind, "cannot decode the state of a stream: it is corrupt, or was written by a newer release")
    })?;
    Ok((state.unwrap_or_default(), stored))
}

/// The progress of the trimming of one log.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct TrimPoint {
    /// The first slot that counts. It exists, unless the log is empty.
    pub(super) first: u64,
    /// The slot below which all have been deleted.
    pub(super) deleted: u64,
}

/// Returns the first slot that counts in the log of `shard`, by the trim points of its stream.
pub(super) fn first_slot(points: &[TrimPoint], shard: u8) -> u64 {
    points.get(usize::from(shard)).map_or(0, |point| point.first)
}

/// The log of one shard.
#[derive(Debug, Clone)]
pub(super) struct Log {
    pub(super) stream: u128,
    pub(super) shard: u8,
    /// The key of the slots.
    key: Address,
    trim_points: Address,
}

/// The end of a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogEnd {
    /// The first slot that was not written, or the seal.
    pub(super) next: u64,
    pub(super) is_sealed: bool,
    /// Whether the slot before `next` is known to have records.
    pub(super) has_records: bool,
}

/// The slots that a range read has found.
#[derive(Debug)]
pub(super) struct SlotPage {
    /// The slots with their numbers. A range read is not a snapshot, so there can be gaps, and a read that a trim
    /// overtakes can find no slot at all.
    pub(super) slots: Vec<(u64, Slot)>,
    /// Whether the read has reached the end of the log.
    pub(super) is_last: bool,
}

impl SlotPage {
    /// Removes the slots after the first gap.
    pub(super) fn cut_at_gap(&mut self, first: u64) {
        let whole = self.slots.iter().zip(first..=u64::MAX).take_while(|((number, _), expected)| number == expected);
        self.slots.truncate(whole.count());
    }
}

impl StreamDefinition {
    /// Returns the address of the [`TrimPoint`]s of all logs.
    ///
    /// It is in the catalog, which accepts writes on a full disk. Trimming could otherwise not free that disk. The
    /// purge of the stream deletes it.
    pub(super) fn trim_points_address(&self, table: &TableName) -> Address {
        sweeper::state_address(table, &self.id)
    }

    pub(super) fn address(&self, key: Bytes) -> Address {
        Address::new(self.id.storage().as_bytes().clone(), key, Bytes::new()).expect("the key is short")
    }

    pub(super) fn log(&self, table: &TableName, shard: u8) -> Log {
        let key = self.address(Bytes::from(vec![shard]));
        Log { stream: self.id.as_u128(), shard, key, trim_points: self.trim_points_address(table) }
    }

    pub(super) fn logs(&self, table: &TableName) -> Vec<Log> {
        (0..self.shards()).map(|shard| self.log(table, shard)).collect()
    }

    /// Returns the shard of the item at `address`. The items of one partition key share a shard.
    pub(super) fn shard_of(&self, address: &Address) -> u8 {
        u8::try_from(KeyHash::of(address, 0).to_bits() % u64::from(self.shards())).expect("the divisor is a byte")
    }
}

/// Decodes a slot. A corrupt one counts as one corrupt record, so it stops neither publishers nor trimming.
fn decode_slot(value: &Bytes) -> Slot {
    Slot::decode(value).unwrap_or_else(|_| Slot::Records(vec![SlotEntry { id: 0, record: Bytes::new() }]))
}

fn parse_slot((sort, item): &(Bytes, GetReply)) -> Result<(u64, Slot), Error> {
    let value = item.versions.last().map_or_default(|version| version.value.clone());
    Ok((parse_number(sort)?, decode_slot(&value)))
}

fn parse_number(sort: &[u8]) -> Result<u64, Error> {
    // The bound keeps sums of slot numbers from overflowing.
    let number = sort.try_into().ok().map(u64::from_be_bytes).filter(|number| *number < u64::MAX / 2);
    number.ok_or_else(|| Error::new(ErrorKind::InternalServerError, "a stream has an item that is not a slot"))
}

fn sort_key(slot: u64) -> Bytes {
    Bytes::copy_from_slice(&slot.to_be_bytes())
}

async fn read_range<S: Store>(store: &S, request: RangeRequest) -> Result<ItemsPage, Error> {
    read_page(store, request).await.map_err(|error| Error::from_store::<S>(&error))
}

impl Log {
    fn address(&self, slot: u64) -> Address {
        let mut address = self.key.clone();
        address.set_sort(sort_key(slot)).expect("the sort key is short");
        address
    }

    fn range(&self, first: u64, limit: u16) -> RangeRequest {
        RangeRequest { limit, consistency: Consistency::strict(0), ..RangeRequest::from(self.address(first)) }
    }

    /// Reads up to `limit` slots or about 1 MiB, from `first` on.
    pub(super) async fn read<S: Store>(&self, store: &S, first: u64, limit: u16) -> Result<SlotPage, Error> {
        let page = read_range(store, self.range(first, limit)).await?;
        let slots = page.items.iter().map(parse_slot).collect::<Result<_, _>>()?;
        Ok(SlotPage { slots, is_last: page.last_key.is_none() })
    }

    /// Returns the slots below `end` that may exist, as far as one page of a range read finds them.
    pub(super) async fn list_below<S: Store>(&self, store: &S, end: u64) -> Result<Vec<u64>, Error> {
        let request = RangeRequest { until: sort_key(end), without_values: true, ..self.range(0, SEARCH_SLOTS) };
        let page = store.range(request).await.map_err(|error| Error::from_store::<S>(&error))?;
        page.items.iter().map(|(sort, _)| parse_number(sort)).collect()
    }

    /// Returns the number and the stored size of some slots from `first` on, and whether they are the last.
    pub(super) async fn list_sizes<S: Store>(&self, store: &S, first: u64) -> Result<(Vec<(u64, u64)>, bool), Error> {
        let order = store.scan_order().map_err(|error| Error::from_store::<S>(&error))?;
        let before = first.checked_sub(1).map_or_else(|| self.key.clone(), |slot| self.address(slot));
        let request = ScanRequest {
            partition: order.partition(&before),
            limit: SEARCH_SLOTS,
            table: before.table().as_bytes().clone(),
            after: ItemKey::new(&before, KeyHash::of(&before, order.hash_seed)).as_bytes().clone(),
            use_quorum: true,
        };
        let page = store.scan(request).await.map_err(|error| Error::from_store::<S>(&error))?;
        let mut sizes = Vec::new();
        for item in &page.items {
            let Some((_, address)) = ItemKey::parse(&item.key).filter(|(_, at)| at.key() == before.key()) else {
                return Ok((sizes, true));
            };
            sizes.push((parse_number(address.sort())?, u64::from(item.bytes) + item.key.len() as u64));
        }
        Ok((sizes, !page.more))
    }

    /// Returns whether all owners of the log refuse new values. They do so before they check the condition of this
    /// write, which never holds.
    pub(super) async fn is_disk_full<S: Store>(&self, store: &S) -> Result<bool, Error> {
        let store = store.with_purpose(WritePurpose::Store);
        let write = registers::write(&store, self.key.clone(), Condition::Present, Change::put(vec![0]));
        match write.await.map_err(|error| write_error::<S>(&error)) {
            Err(error) if error.kind == ErrorKind::InsufficientStorage => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Returns an end that the log has reached. It is that at the start of the call or a later one, unless the log is
    /// trimmed past that slot during the call.
    pub(super) async fn find_end<S: Store>(&self, store: &S) -> Result<LogEnd, Error> {
        let mut request = RangeRequest { reverse: true, ..self.range(0, 1) };
        for _ in 0..END_PAGES_MAX {
            let page = read_range(store, request.clone()).await?;
            match (page.items.first().map(parse_slot).transpose()?, page.last_key) {
                (Some((next, Slot::Seal)), _) => return Ok(LogEnd { next, is_sealed: true, has_records: false }),
                (Some((last, slot)), _) => {
                    return Ok(LogEnd { next: last + 1, is_sealed: false, has_records: !slot.entries().is_empty() });
                }
                (None, Some(last_key)) if parse_number(&last_key)? > 0 => request.until = last_key,
                (None, _) => return Ok(LogEnd { next: 0, is_sealed: false, has_records: false }),
            }
        }
        Err(too_busy())
    }

    /// Returns the first slot that counts.
    pub(super) async fn trim_point<S: Store>(&self, store: &S) -> Result<u64, Error> {
        Ok(first_slot(&self.read_trim_points(store).await?, self.shard))
    }

    /// Reads the trim points of all logs of the stream, which are one item.
    pub(super) async fn read_trim_points<S: Store>(&self, store: &S) -> Result<Vec<TrimPoint>, Error> {
        read_state::<Vec<TrimPoint>, S>(store, &self.trim_points).await.map(|(points, _)| points)
    }

    /// Returns whether this node's own copy has a slot. That proves nothing, because the slot may never be chosen.
    pub(super) async fn guess_exists<S: Store>(&self, store: &S, number: u64) -> bool {
        Snapshot::guess(store, &self.address(number)).await.is_some_and(|guess| guess.value.is_some())
    }

    /// Writes a slot unless it exists. Returns its content if it did.
    pub(super) async fn put<S: Store>(&self, store: &S, number: u64, slot: &Slot) -> Result<Option<Slot>, Error> {
        let write = registers::write(store, self.address(number), Condition::Absent, Change::put(slot.encode()));
        let Some(current) = write.await.map_err(|error| write_error::<S>(&error))?.current else { return Ok(None) };
        // The reply to a repeated attempt has a later read, by which the slot may have been trimmed.
        let version = current.versions.last().ok_or_else(too_busy)?;
        Ok(Some(decode_slot(&version.value)))
    }

    /// Deletes a slot below the trim point.
    pub(super) async fn delete<S: Store>(&self, store: &S, number: u64) -> Result<(), Error> {
        let write = registers::write(store, self.address(number), Condition::None, Change::Delete);
        write.await.map(drop).map_err(|error| write_error::<S>(&error))
    }
}
