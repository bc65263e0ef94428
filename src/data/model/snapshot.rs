//! Reads a snapshot of the cluster from the pins of its holders. See `src/docs/internals/snapshots.md`.
//!
//! An item is the join of the copies of a quorum of holders, as after a crash of all of them. For a linearizable item,
//! that is the highest proposal, chosen or not. Two quorums can therefore differ on a write that was undecided at the
//! instant, so a caller must not depend on two reads of one item. Nothing is written or repaired.
//!
//! An [`ItemStore`](crate::item_store::ItemStore) that passes its reads to a [`SnapshotReader`] lets the other data
//! models read the snapshot.

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::register::RegisterState;
use quorate_protocol::replica::{ItemKey, ScanOrder, stripe_position};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Consistency, Hlc, PartitionId, WallTime};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    ClusterSnapshot, Failure, FailureCode, GetReply, GetRequest, HolderSet, PIN_READ_KEYS_MAX, PinAction, PinAddress,
    PinnedRecord, RangeReply, RangeRequest, ScanReply, ScanRequest, WireError, decode_control,
};

use crate::item_store::{ScanStore, TimedItemStore};
use crate::registers::RegisterStore;

/// A store that can reach the pins of a snapshot.
pub trait PinStore: RegisterStore + ScanStore + TimedItemStore {
    /// Sends a request to a pin once, and returns the body of its reply.
    fn use_pin(&self, pin: PinAddress, action: PinAction) -> impl Future<Output = Result<Bytes, Self::Error>> + Send;
}

/// An item of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedItem {
    /// The values that had not expired at the instant, whatever the table's conflict policy. Only a linearizable item
    /// has a token, which is its revision.
    pub reply: GetReply,
    /// The hash of the record from which `reply` was decoded, or `None` if it is the join of different records.
    pub hash: Option<u64>,
}

/// The reader of one snapshot.
///
/// A read asks the holders in turn until it has a quorum, and does not retry. It fails with `Conflict` if too many pins
/// have ended, with `Unreadable` if too few holders have an intact copy, and otherwise with the error of a holder.
#[derive(Debug)]
pub struct SnapshotReader {
    snapshot: ClusterSnapshot,
    order: ScanOrder,
    instant: WallTime,
    /// The number of failed requests to each pin. The pins with the fewest are asked first.
    failures: Vec<AtomicU32>,
    is_lost: AtomicBool,
}

/// The state of one read from the holders of a partition.
struct HolderRound<'a, S: PinStore> {
    reader: &'a SnapshotReader,
    store: &'a S,
    partition: PartitionId,
    sets: &'a [HolderSet],
    /// The holders whose pins have ended.
    ended: Vec<usize>,
    /// The first failure of any other holder.
    error: Option<S::Error>,
}

/// The state of the read of one item.
struct ItemRead<'a> {
    address: &'a Address,
    key: ItemKey,
    needs: Needs,
    joined: Siblings,
    /// The hash that all copies in `joined` have.
    hash: Option<u64>,
    /// The holders whose copies are in `joined`.
    holders: Vec<usize>,
}

/// The copies that complete the read of an item.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    Quorum,
    /// One with the hash that a quorum has listed.
    Hash(u64),
    Any,
}

impl SnapshotReader {
    /// Creates a reader. Expiry is judged by `instant`.
    ///
    /// # Errors
    /// Fails unless `snapshot` has quorums for all partitions of `order`.
    pub fn new(snapshot: ClusterSnapshot, order: ScanOrder, instant: WallTime) -> Result<Self, WireError> {
        let is_valid = |set: &HolderSet| set.required > 0 && set.pins.iter().all(|pin| *pin < snapshot.pins.len());
        let covered = snapshot.partitions.iter().take_while(|sets| !sets.is_empty() && sets.iter().all(is_valid));
        let covered = covered.count() as u64;
        if covered != u64::from(order.partitions) {
            return Err(WireError::Field { what: "number of partitions in a snapshot", found: covered });
        }
        let failures = snapshot.pins.iter().map(|_| AtomicU32::new(0)).collect();
        Ok(Self { snapshot, order, instant, failures, is_lost: AtomicBool::new(false) })
    }

    /// Returns the coordinator's description of the snapshot.
    #[must_use]
    pub const fn snapshot(&self) -> &ClusterSnapshot {
        &self.snapshot
    }

    /// Returns a time shortly after the instant of the snapshot.
    #[must_use]
    pub const fn instant(&self) -> WallTime {
        self.instant
    }

    /// Returns whether a read has found that a partition no longer has a quorum of holders.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Renews each pin after every `interval`. Returns once all pins have ended.
    pub async fn keep_alive<S: PinStore>(&self, store: &S, interval: Duration) {
        let renew = |pin| async move {
            loop {
                store.sleep(interval).await;
                let result = store.use_pin(pin, PinAction::Renew).await;
                if result.is_err_and(|error| S::failure_code(&error) == Some(FailureCode::Conflict)) {
                    return;
                }
            }
        };
        join_all(self.snapshot.pins.iter().copied().map(renew)).await;
    }

    /// Ends the pins. One that cannot be reached ends with its lease.
    pub async fn release<S: PinStore>(&self, store: &S) {
        join_all(self.snapshot.pins.iter().map(|pin| store.use_pin(*pin, PinAction::Drop))).await;
    }

    /// Lists a page of keys from a quorum, including those of deleted items.
    pub async fn scan<S: PinStore>(&self, store: &S, request: ScanRequest) -> Result<ScanReply, S::Error> {
        let mut round = HolderRound::new(self, store, request.partition);
        let mut holders = Vec::new();
        let mut merged: Option<ScanReply> = None;
        for holder in round.holders() {
            let ScanRequest { table, after, limit, .. } = request.clone();
            let decode = |body| ScanReply::decode_for(&request, body);
            let Some(page) = round.ask(holder, PinAction::Scan { table, after, limit }, decode).await else { continue };
            let page = if let Some(earlier) = merged.take() { earlier.merge(page) } else { page };
            holders.push(holder);
            if round.is_quorum(&holders) {
                return Ok(page);
            }
            merged = Some(page);
        }
        Err(round.into_error())
    }

    /// Reads items of one partition, each with the hash that [`Self::scan`] has listed for it, if any.
    pub async fn read<S: PinStore>(
        &self,
        store: &S,
        items: &[(&Address, Option<u64>)],
    ) -> Result<Vec<PinnedItem>, S::Error> {
        let reads = items.iter().map(|(address, hash)| self.start(address, hash.map_or(Needs::Quorum, Needs::Hash)));
        self.complete(store, reads.collect()).await
    }

    /// Reads an item. A sloppy read of one replica reads one holder, and any other a quorum.
    pub async fn get<S: PinStore>(&self, store: &S, request: GetRequest) -> Result<GetReply, S::Error> {
        let needs = if request.consistency == Consistency::sloppy(1) { Needs::Any } else { Needs::Quorum };
        let mut items = self.complete(store, vec![self.start(&request.address, needs)]).await?;
        Ok(items.pop().expect("a read returns one item for each address").reply)
    }

    /// Lists a page of an ascending range without groups. Every item in it needs a get.
    ///
    /// A stripe range must start at the position of an item, or directly after one, with a zero byte appended.
    pub async fn range<S: PinStore>(&self, store: &S, request: RangeRequest) -> Result<RangeReply, S::Error> {
        let RangeRequest { first, after_first, until, limit, stripe_from, .. } = &request;
        let from = request.lower_bound();
        let at_bound = request.address_of(from.clone());
        let cursor = at_bound.clone().or_else(|| request.address_of(from.slice_ref(from.strip_suffix(&[0])?)));
        let (Some(cursor), false, None) = (cursor, request.reverse, &request.grouping) else {
            let message = "a snapshot supports only ascending ranges that start at an item and have no grouping";
            return Err(S::local_error(Failure::new(FailureCode::BadInput, message)));
        };
        let hash = |address: &Address| KeyHash::of(address, self.order.hash_seed);
        let after = ItemKey::new(&cursor, hash(first)).as_bytes().clone();
        let partition = self.order.partition(first);
        let table = first.table().as_bytes().clone();
        let page = self.scan(store, ScanRequest { partition, limit: *limit, table, after, use_quorum: true }).await?;
        let name_in_range = |address: &Address| {
            let name = match stripe_from {
                Some(_) if hash(address) == hash(first) => stripe_position(address.key(), address.sort()),
                None if address.key() == first.key() => address.sort().clone(),
                _ => return None,
            };
            (until.is_empty() || name < until).then_some(name)
        };
        let mut reply = RangeReply { end: !page.more, last_sort_key: from.clone(), items: Vec::new() };
        // The cursor of a scan is exclusive.
        if !after_first && let Some(address) = at_bound {
            reply.items.extend(name_in_range(&address).map(|name| (name, None)));
        }
        for item in page.items {
            let Some((_, address)) = ItemKey::parse(&item.key) else { continue };
            let Some(name) = name_in_range(&address) else { return Ok(RangeReply { end: true, ..reply }) };
            reply.last_sort_key = name.clone();
            reply.items.extend(item.live.then_some((name, None)));
        }
        Ok(reply)
    }

    fn key_of(&self, address: &Address) -> ItemKey {
        ItemKey::new(address, KeyHash::of(address, self.order.hash_seed))
    }

    fn start<'a>(&self, address: &'a Address, needs: Needs) -> ItemRead<'a> {
        ItemRead { address, key: self.key_of(address), needs, joined: Siblings::default(), hash: None, holders: vec![] }
    }

    async fn complete<S: PinStore>(
        &self,
        store: &S,
        mut reads: Vec<ItemRead<'_>>,
    ) -> Result<Vec<PinnedItem>, S::Error> {
        let Some(first) = reads.first() else { return Ok(Vec::new()) };
        let mut round = HolderRound::new(self, store, self.order.partition(first.address));
        for holder in round.holders() {
            let mut open: Vec<_> = reads.iter_mut().filter(|read| !round.is_complete(read)).collect();
            while !open.is_empty() {
                let keys = open.iter().take(PIN_READ_KEYS_MAX).map(|read| read.key.as_bytes().clone()).collect();
                let decode = |body: Bytes| match decode_control::<Vec<PinnedRecord>>(&body, "pinned records")? {
                    records if (1..=open.len()).contains(&records.len()) => Ok(records),
                    records => Err(WireError::Field { what: "number of records", found: records.len() as u64 }),
                };
                let Some(records) = round.ask(holder, PinAction::Read(keys), decode).await else { break };
                for (read, record) in open.drain(..records.len()).zip(records) {
                    read.add(holder, record);
                }
            }
        }
        if !reads.iter().all(|read| round.is_complete(read)) {
            return Err(round.into_error());
        }
        Ok(reads.into_iter().map(|read| read.into_item(self.instant)).collect())
    }
}

impl<'a, S: PinStore> HolderRound<'a, S> {
    fn new(reader: &'a SnapshotReader, store: &'a S, partition: PartitionId) -> Self {
        let sets = reader.snapshot.partitions.get(partition.as_index()).map_or(&[][..], Vec::as_slice);
        Self { reader, store, partition, sets, ended: Vec::new(), error: None }
    }

    /// Returns the holders in the order in which they are asked.
    fn holders(&self) -> Vec<usize> {
        let mut holders = Vec::new();
        for holder in self.sets.iter().flat_map(|set| &set.pins) {
            if !holders.contains(holder) {
                holders.push(*holder);
            }
        }
        holders.sort_by_cached_key(|holder| self.reader.failures[*holder].load(Ordering::Relaxed));
        holders
    }

    fn is_quorum(&self, holders: &[usize]) -> bool {
        let count = |set: &HolderSet| set.pins.iter().filter(|pin| holders.contains(pin)).count();
        self.sets.iter().all(|set| count(set) >= usize::from(set.required))
    }

    fn is_complete(&self, read: &ItemRead<'_>) -> bool {
        if read.needs == Needs::Quorum { self.is_quorum(&read.holders) } else { !read.holders.is_empty() }
    }

    async fn ask<T>(
        &mut self,
        holder: usize,
        action: PinAction,
        decode: impl FnOnce(Bytes) -> Result<T, WireError>,
    ) -> Option<T> {
        let pin = PinAddress { partition: self.partition, ..self.reader.snapshot.pins[holder] };
        let malformed = |error| Failure::new(FailureCode::Unreadable, format!("invalid reply of a holder: {error}"));
        let reply = self.store.use_pin(pin, action).await;
        match reply.and_then(|body| decode(body).map_err(|error| S::local_error(malformed(error)))) {
            Ok(reply) => return Some(reply),
            Err(error) if S::failure_code(&error) == Some(FailureCode::Conflict) => self.ended.push(holder),
            Err(error) => drop(self.error.get_or_insert(error)),
        }
        self.reader.failures[holder].fetch_add(1, Ordering::Relaxed);
        None
    }

    fn into_error(self) -> S::Error {
        let mut remaining = self.holders();
        remaining.retain(|holder| !self.ended.contains(holder));
        // The copy that the read needs may be one whose pin has ended, and a new snapshot would have it.
        if !self.is_quorum(&remaining) || !self.ended.is_empty() && self.error.is_none() {
            self.reader.is_lost.store(true, Ordering::Relaxed);
            let message = format!("too many holders of partition {} have lost the snapshot", self.partition);
            return S::local_error(Failure::new(FailureCode::Conflict, message));
        }
        let corrupt = || S::local_error(Failure::new(FailureCode::Unreadable, "too few owners have an intact copy"));
        self.error.unwrap_or_else(corrupt)
    }
}

impl ItemRead<'_> {
    /// Counts the copy of a holder, unless it is corrupt: I4 (an unreadable copy is never absent).
    fn add(&mut self, holder: usize, PinnedRecord { record, initial_policy }: PinnedRecord) {
        let hash = record.as_ref().map(|record| item_hash(self.key.as_bytes(), record));
        if matches!(self.needs, Needs::Hash(listed) if hash != Some(listed)) {
            return;
        }
        let Ok(copy) = record.as_ref().map_or_else(|| Ok(Siblings::default()), Siblings::decode) else { return };
        if !copy.versions().iter().all(|version| version.has_valid_checksum(self.address)) {
            return;
        }
        if self.holders.is_empty() {
            self.joined = copy;
            self.hash = hash;
        } else if self.hash.is_none() || self.hash != hash {
            self.joined.join(&copy, initial_policy);
            self.hash = None;
        }
        self.holders.push(holder);
    }

    fn into_item(self, instant: WallTime) -> PinnedItem {
        let mut reply = if self.address.table().is_linearizable() {
            RegisterState::of(&self.joined, Hlc::ZERO).read()
        } else {
            let visible = self.joined.into_visible(instant);
            // No write can use the context of a snapshot, but the reader of a record needs its deletes.
            let has_deletes = visible.context.times.deleted_until.is_some() && !visible.live.is_empty();
            let token = if has_deletes { visible.context.to_unsigned_token(self.address) } else { Bytes::new() };
            GetReply { token, versions: visible.live, horizon: Hlc::ZERO }
        };
        reply.versions.retain(|version| version.is_live(instant));
        PinnedItem { reply, hash: self.hash }
    }
}
