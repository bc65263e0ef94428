//! What this node holds: its copies of items, their clocks and hash trees, and the hints that it keeps for others.
//!
//! ```text
//!   look -> the copy, now, or later with the ticket      join -> what it is to become      store -> in this turn
//! ```
//!
//! Everything that meets a copy goes through here, so that the rules about copies are in one place: what is obsolete is
//! not joined (I8), what is damaged stays as it is, a write has its room, and nobody is told of what is not safe
//! yet.
//!
//! The [`ShardEvent`]s that machines have for each other wait here until the input ends.

mod corrupt;
mod disk_space;
mod duplicate_dots;
mod durability;
mod epochs;
mod events;
mod expiry_queue;
mod headers;
mod hint_reads;
mod hint_usage;
mod hints;
mod merkle;
mod orphans;
mod pending;
mod reap_queue;
mod state;

pub use disk_space::{DiskLevel, DiskSpace};
pub(super) use duplicate_dots::duplicates_of_replaced;
pub(super) use durability::Waiter;
pub(super) use epochs::{Clocks, has_lost_a_write};
pub(super) use events::ShardEvent;
pub(super) use headers::{ReadDetail, decode_header_reply, replaces_values};
pub(super) use hint_reads::{HintRead, HintReads};
pub(super) use hints::{HintTarget, PAGE_BYTES, PAGE_HINTS};
pub(super) use merkle::TreePageResult;
pub(super) use orphans::OrphanHints;
pub use orphans::{OrphanHint, OrphanReason};
pub(super) use pending::{LocalCopy, LocalRead, StoredItem, latch_full_error, latch_full_failure};
pub(super) use reap_queue::Candidate;
pub use reap_queue::REAP_DELAY;
pub(super) use state::{LocalState, pairs_of, transfer_cursor_mutation};

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::anti_entropy::ExchangePair;
use quorate_protocol::coordinator::Slot;
use quorate_protocol::merkle::leaf_range;
use quorate_protocol::replica::{
    ItemKey, ItemRange, Lookup, Mutation, Partition, PartitionClock, ReadError, ReadId, Storage, UnreadableCopy,
    decode_verified,
};
use quorate_protocol::ring::{LayoutId, ReplicaRole};
use quorate_protocol::types::limits::{VECTOR_ENTRIES_KEPT, VECTOR_ENTRIES_WARN, VERSIONS_WARN};
use quorate_protocol::types::{ActorId, Address, Expiry, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, RequestFingerprint, RetireCounts, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Header, RetriedWrite};
use rand_core::Rng;

use self::disk_space::TOMBSTONE_BYTES;
use self::epochs::deletes_last_write;
use self::hint_usage::{HINT_OVERHEAD_BYTES, HintUsage};
use self::hints::HINTS_FULL_RETRY_AFTER;
use self::pending::LATCH_QUEUE_MAX;
use crate::env::{InjectedBug, Now, Output, ShardEnv, Source, Ticket};

/// Items of a page: a wide key's items share one leaf, and this bounds what is kept of it.
pub(crate) const PAGE_ITEMS: usize = 1_024;

/// The owner before this one in its partition's list has so much time to sweep an item.
const EXPIRY_DELAY_PER_RANK: Duration = Duration::from_secs(3);

/// A copy that was read late, and who waits for it.
#[derive(Debug)]
pub(crate) struct CompletedRead {
    pub(crate) partition: PartitionId,
    pub(crate) key: ItemKey,
    pub(crate) tickets: VecDeque<Ticket>,
    copy: LocalCopy,
}

/// What this node holds, for one input: its time, and everything that lies below.
pub(crate) struct ShardContext<'a> {
    pub(crate) now: Now,
    pub(crate) env: &'a mut ShardEnv,
    pub(crate) local: &'a mut LocalState,
    pub(crate) storage: &'a mut dyn Storage,
}

impl ShardContext<'_> {
    /// Looks at this node's copy of an item.
    pub(crate) fn read_local(
        &mut self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        ticket: Ticket,
    ) -> LocalRead {
        if let Some(queue) = self.local.items.latches.get_mut(key) {
            if queue.len() >= LATCH_QUEUE_MAX {
                return LocalRead::QueueFull;
            }
            queue.push_back(ticket);
            return LocalRead::Pending;
        }
        if let Some(stored) = self.local.items.written.get(key) {
            self.env.counters.reads_ready += 1;
            return LocalRead::Ready(Ok(Some(stored.clone())));
        }
        if self.local.items.removed.contains(key) {
            return LocalRead::Ready(Ok(None));
        }
        let id = self.local.items.next_read_id();
        match self.storage.read(id, partition, key) {
            Lookup::Ready(result) => {
                self.env.counters.reads_ready += 1;
                LocalRead::Ready(self.decode_copy((partition, key, address), result))
            }
            Lookup::Pending => {
                self.env.counters.reads_pending += 1;
                self.local.items.latches.insert(key.clone(), VecDeque::from([ticket]));
                self.local.items.reads.insert(id, (partition, key.clone(), address.clone()));
                LocalRead::Pending
            }
        }
    }

    /// The head of this node's copy, if the storage has it in memory and it is enough for the asker (`headers`).
    pub(crate) fn read_cached_header(
        &mut self,
        (partition, key): (PartitionId, &ItemKey),
        is_sufficient: impl FnOnce(&Partition, &Siblings) -> bool,
    ) -> Option<StoredItem> {
        let items = &self.local.items;
        if items.is_latched(key) || items.written.contains_key(key) || items.removed.contains(key) {
            return None;
        }
        let stored = self
            .storage
            .cached_header(partition, key)
            .and_then(|(record, digest)| StoredItem::from_header(record, digest))?;
        if !is_sufficient(self.state_for(partition, key)?, &stored.item)
            && !self.env.has_bug(InjectedBug::WriteBesideHead)
        {
            return None;
        }
        self.env.counters.reads_ready += 1;
        Some(stored)
    }

    fn decode_copy(
        &mut self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        result: Result<Option<Bytes>, ReadError>,
    ) -> LocalCopy {
        let copy = match result {
            Ok(None) => Ok(None),
            Err(ReadError(message)) => Err(UnreadableCopy(message)),
            Ok(Some(record)) => match decode_verified(address, &record) {
                Ok(item) => Ok(Some(StoredItem::new(item, record))),
                Err(unreadable) => {
                    match key.is_hint() {
                        true => self.quarantine_hint(key, &record),
                        false => self.local.corrupt.start_repair(self.now, self.env, (partition, key, address), record),
                    }
                    Err(unreadable)
                }
            },
        };
        self.env.counters.unreadable += u64::from(copy.is_err());
        copy
    }

    /// Takes the result of a read that was `Pending`: of which item, who waits for it, and the copy.
    pub(crate) fn finish_read(
        &mut self,
        id: ReadId,
        result: Result<Option<Bytes>, ReadError>,
    ) -> Option<CompletedRead> {
        let (partition, key, address) = self.local.items.reads.remove(&id)?;
        let tickets = self.local.items.latches.remove(&key)?;
        let copy = self.decode_copy((partition, &key, &address), result);
        Some(CompletedRead { partition, key, tickets, copy })
    }

    /// The copy for one of those who waited, as it is by now; none when it has to wait once more.
    pub(crate) fn copy_for_waiter(&mut self, read: &CompletedRead, ticket: Ticket) -> Option<LocalCopy> {
        // An earlier one asked for the item again, and it is being looked up again: what comes after stays behind it.
        // Otherwise it would write now, and the later lookup, which may have seen the disk before, would undo that.
        if let Some(queue) =
            self.local.items.latches.get_mut(&read.key).filter(|_| !self.env.has_bug(InjectedBug::PassLatch))
        {
            queue.push_back(ticket);
            return None;
        }
        // An earlier one of the queue may have written the item, or removed it.
        Some(match self.local.items.written.get(&read.key) {
            Some(stored) => Ok(Some(stored.clone())),
            None if self.local.items.removed.contains(&read.key) => Ok(None),
            None => read.copy.clone(),
        })
    }

    /// Stores an item in this turn, in place of a record of `before` bytes: the record, and what clock and log have to
    /// say about it.
    pub(crate) fn store(
        &mut self,
        partition: PartitionId,
        key: &ItemKey,
        before: Option<&StoredItem>,
        stored: StoredItem,
    ) {
        if key.is_hint() {
            let before = before.map(|stored| stored.record.len());
            return self.store_hint(partition, key, before, stored);
        }
        let loses_value = before.is_some_and(|before| before.lacks_value_of(&stored.item));
        assert!(!loses_value || self.env.has_bug(InjectedBug::WriteBesideHead), "a value that stays is read first");
        self.env.counters.versions_warned += u64::from(stored.item.versions().len() == VERSIONS_WARN);
        self.env.counters.vector_warned += u64::from(stored.item.vector().len() == VECTOR_ENTRIES_WARN);
        let state =
            self.local.partitions.get_mut(&partition).expect("an item is stored only in a partition of this shard");
        state.record(key, &stored.item);
        self.local.items.dirty_partitions.insert(partition);
        let bits = self.env.view.layout.partition_bits();
        let expires = |item: &Siblings| item.first_expiry() != Expiry::NEVER;
        if expires(&stored.item) || before.is_some_and(|before| expires(&before.item)) {
            self.schedule_item_expiry(partition, key, &stored.item);
        }
        if stored.item.is_deleted() || stored.item.vector().len() > VECTOR_ENTRIES_KEPT {
            self.schedule_reap(partition, key);
        }
        let (before, after) = (before.map(|before| before.stored_hash(key)), stored.stored_hash(key));
        self.local.trees.update(partition, key.as_bytes(), bits, before, after);
        let (key_bytes, value) = (key.as_bytes().clone(), Some(stored.record.clone()));
        self.local.batch.mutations.push(Mutation { partition, key: key_bytes, value });
        self.local.items.record_write(key, stored);
    }

    /// Stores a hint in this turn.
    fn store_hint(&mut self, partition: PartitionId, key: &ItemKey, before: Option<usize>, stored: StoredItem) {
        let Some((target, _, _)) = key.hint_parts() else { return };
        let (before, after) = (before.map(HintUsage::of_record), HintUsage::of_record(stored.record.len()));
        self.env.counters.hints_stored += u64::from(before.is_none());
        if let Some(target) = self.env.hint_target(target, partition) {
            self.local.hints.replace((target, partition), key, (before, after), self.now.instant);
        } else {
            // Others own the partition since it was asked for: they get it.
            if let Some(before) = before {
                self.local.hints.orphans.remove(target, partition, before);
            }
            self.local.hints.orphans.add(target, partition, after);
            self.local.hints.orphans.mark_changed(key);
        }
        let (key_bytes, value) = (key.as_bytes().clone(), Some(stored.record.clone()));
        self.local.batch.mutations.push(Mutation { partition, key: key_bytes, value });
        self.local.items.record_write(key, stored);
    }

    /// Takes a hint off the disk, with this turn.
    pub(crate) fn remove_hint(&mut self, key: &ItemKey, record_bytes: usize) {
        let Some((target, partition, _)) = key.hint_parts() else { return };
        match self.env.hint_target(target, partition) {
            Some(peer) => {
                // A page that is being read may still have it.
                if let Some(target) = self.local.hints.targets.get_mut(&peer) {
                    target.changed.insert(key.clone());
                }
                self.local.hints.remove(peer, partition, HintUsage::of_record(record_bytes));
            }
            None => self.local.hints.orphans.remove(target, partition, HintUsage::of_record(record_bytes)),
        }
        self.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        self.local.items.record_removal(key);
        // The dots that were minted over this hint leave with it (I1): also by a node that has something of the
        // partition, and does not own it.
        if !self.env.has_bug(InjectedBug::KeepStandInActor) {
            self.local.rotate_actors(partition);
        }
    }

    /// A hint's record is damaged: it is kept aside, and counts no more.
    pub(crate) fn quarantine_hint(&mut self, key: &ItemKey, corrupt: &Bytes) {
        let Some((target, partition, _)) = key.hint_parts() else { return };
        // What this turn has written is not what was read.
        if self.local.items.is_written(key) {
            return;
        }
        self.env.counters.hints_corrupt += 1;
        self.local.hints.orphans.report(key, OrphanReason::Corrupt);
        let target =
            self.env.hint_target(target, partition).and_then(|target| self.local.hints.targets.get_mut(&target));
        if let Some(target) = target {
            // What is on its way was read before it rotted; its delivery must not take it out of the account again.
            target.in_flight.retain(|_, (sent, _)| sent != key);
            target.queue.retain(|(queued, _)| queued != key);
        }
        let quarantined = Mutation { partition, key: key.quarantine_key(), value: Some(corrupt.clone()) };
        self.local.batch.mutations.push(quarantined);
        self.remove_hint(key, corrupt.len());
    }

    /// I8, in the one place where something foreign meets this node's copy: a version that the partition clock
    /// covers, with all earlier ones of its actor, and that the copy does not know, was replaced or deleted and then
    /// forgotten everywhere. It is dropped, and its dot enters the past, so that whoever still has it learns of it.
    /// What is obsolete as a whole, and of which nothing is stored here, becomes nothing.
    pub(crate) fn without_obsolete(
        &mut self,
        (partition, key): (PartitionId, &ItemKey),
        ours: Option<&StoredItem>,
        mut theirs: StoredItem,
    ) -> (StoredItem, RetireCounts) {
        let state = self.state_for(partition, key);
        let filters = !self.env.has_bug(InjectedBug::TakeObsoleteBack);
        let clock = state.filter(|_| filters).map(|state| state.clock_of(key));
        let Some(clock) = clock else { return (theirs, RetireCounts::default()) };
        let known = |dot: Dot| ours.is_some_and(|ours| ours.item.knows(dot));
        let over_gaps = self.env.has_bug(InjectedBug::ObsoleteOverGaps);
        let covered = |dot: Dot| clock.covers_up_to(dot) || over_gaps && clock.covers(dot);
        let obsolete = |dot: Dot| covered(dot) && !known(dot);
        let is_needed = || ours.is_some_and(|ours| deletes_last_write(self.env, key, &ours.item, &theirs.item));
        if !theirs.item.versions().iter().any(|version| obsolete(version.dot)) || is_needed() {
            return (theirs, RetireCounts::default());
        }
        if ours.is_some_and(|ours| has_lost_a_write(clock, &ours.item, &theirs.item)) {
            // What else is gone with it the tree need not know: it may have been built since.
            self.handle_lost_records(partition, None);
            // The sums have what the disk has lost.
            self.local.trees.rebuild(partition);
            return (theirs, RetireCounts::default());
        }
        // In doubt the clock is another owner's, and the copy may be of a time before what that clock speaks of: it is
        // not what replaced their version, and must not say so. Whoever heard it would take it back.
        let retired = match ours.is_some() && self.is_unverified(partition) {
            true => theirs.item.leave_out(obsolete),
            false => theirs.item.retire(obsolete),
        };
        self.env.counters.refused_as_obsolete += retired.versions as u64;
        if ours.is_none() && retired.remaining == 0 {
            theirs.item = Siblings::default();
        }
        theirs.record = theirs.item.to_record();
        (theirs, retired)
    }

    /// What this node's copy is to become, if it is to change.
    pub(crate) fn joined(
        &self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        ours: Option<&StoredItem>,
        theirs: StoredItem,
    ) -> Option<StoredItem> {
        let mut joined = self.joined_keeping_duplicates(address, ours, theirs)?;
        let initial_policy = self.env.initial_policy(address.table());
        if self.retire_duplicate_dots((partition, key), initial_policy, &mut joined.item, &CausalContext::default()) {
            joined.record = joined.item.to_record();
        }
        Some(joined)
    }

    /// The same, whatever the log knows of twins.
    pub(crate) fn joined_keeping_duplicates(
        &self,
        address: &Address,
        ours: Option<&StoredItem>,
        theirs: StoredItem,
    ) -> Option<StoredItem> {
        let initial_policy = self.env.initial_policy(address.table());
        let are_siblings =
            |item: &Siblings| item.versions().iter().all(|it| it.policy(initial_policy) == ConflictPolicy::Siblings);
        Some(match ours {
            None if theirs.item.is_empty() => return None,
            Some(ours) if ours.item == theirs.item => return None,
            None => theirs,
            Some(ours) if are_siblings(&ours.item) && theirs.item.dominates(&ours.item) => theirs,
            Some(ours) => {
                let mut item = ours.item.clone();
                if !item.join(&theirs.item, initial_policy) {
                    return None;
                }
                let record = if item == theirs.item { theirs.record } else { item.to_record() };
                StoredItem::new(item, record)
            }
        })
    }

    /// Joins what a read found into this node's copy, when the client has its answer already.
    pub(crate) fn repair(
        &mut self,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: StoredItem,
        copy: LocalCopy,
    ) {
        // A copy that cannot be read is not repaired by a read: others may have more of it than this read saw.
        let Ok(ours) = copy else { return };
        let (theirs, _) = self.without_obsolete((partition, key), ours.as_ref(), theirs);
        if let Some(joined) = self.joined((partition, key, address), ours.as_ref(), theirs)
            && self.check_hint_capacity(key, 0, joined.record.len()).is_ok()
            && self
                .check_space_for_merge(ours.as_ref().map_or(0, |stored| stored.record.len()), joined.record.len())
                .is_ok()
        {
            self.store(partition, key, ours.as_ref(), joined);
        }
    }

    /// Drops the versions of an item whose write was replaced under another dot, as far as this replica knows;
    /// `context` is what is about to be replaced besides. Returns whether there were any.
    pub(crate) fn retire_duplicate_dots(
        &self,
        (partition, key): (PartitionId, &ItemKey),
        initial_policy: ConflictPolicy,
        item: &mut Siblings,
        context: &CausalContext,
    ) -> bool {
        // Of hints nothing is logged: the owner that takes them knows.
        let Some(state) = self.state_for(partition, key) else { return false };
        if self.env.has_bug(InjectedBug::KeepTwins) {
            return false;
        }
        let duplicates = duplicates_of_replaced((state, key), initial_policy, item, context);
        !duplicates.is_empty() && item.retire(|dot| duplicates.contains(&dot)).versions > 0
    }

    /// Mints a dot. Its actor is drawn at the partition's first coordinated write in this process (I1).
    pub(crate) fn mint(&mut self, partition: PartitionId, item: &Siblings) -> Dot {
        let state = match self.local.partitions.get_mut(&partition) {
            Some(state) => state,
            None => {
                self.local.fallback_partitions.entry(partition).or_insert_with(|| Partition::for_fallback(partition))
            }
        };
        state.mint(item, || ActorId::new(self.env.rng.next_u64()))
    }

    /// Whether this node's copy of an item is committed, and fsynced where that is asked for; otherwise the ticket
    /// comes back when it is.
    pub(crate) fn poll_stored(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        let written = self.local.items.is_written(key);
        self.local.durability.enqueue(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Whether what this node's copy of an item shows is fsynced, where that is asked for; otherwise the ticket comes
    /// back when it is.
    pub(crate) fn poll_durable(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        let written = self.local.items.is_written(key) && self.local.durability.is_sync();
        self.local.durability.enqueue(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Answers as soon as what is said about the item is safe.
    pub(crate) fn reply_when_durable(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        let written = self.local.items.is_written(key) && self.local.durability.is_sync();
        let waiter = Waiter::Frame(Output::Reply { source, bytes });
        if let Some(Waiter::Frame(output)) = self.local.durability.enqueue(key, written, waiter) {
            self.env.outbox.push(output);
        }
    }

    /// Answers once what is said about the item is fsynced, also when the durability asks for less.
    pub(crate) fn reply_when_fsynced(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        match self.local.durability.is_sync() {
            true => self.reply_when_durable(source, key, bytes),
            // Nobody knows which commit had the item: the next fsync covers all of them.
            false => self.local.durability.fsync_waiters.push(Waiter::Frame(Output::Reply { source, bytes })),
        }
    }

    /// Lets a completed exchange count as soon as all that it brought is safe: otherwise a power loss could take what
    /// it brought from a node that is believed because of it.
    pub(crate) fn verify_when_durable(&mut self, pair: ExchangePair, peer_unverified: bool) {
        if self.env.has_bug(InjectedBug::CompareBeforeFsync) {
            return self.mark_compared(pair);
        }
        // What moves does not go by an owner that may lack something itself: no holding has this name.
        let config_id = if peer_unverified { LayoutId::default() } else { self.env.config_id(pair.partition) };
        self.local.durability.turn_waiters.push(Waiter::Exchange(pair, config_id));
    }

    /// Has a ticket back once everything committed so far is fsynced, whatever the durability.
    pub(crate) fn notify_when_fsynced(&mut self, ticket: Ticket) {
        match self.local.durability.is_sync() {
            true => self.local.durability.turn_waiters.push(Waiter::Ticket(ticket)),
            false => self.local.durability.fsync_waiters.push(Waiter::Ticket(ticket)),
        }
    }

    /// Of these items, the one that waits longest for its fsync.
    pub(crate) fn newest_unsynced(&self, keys: &[ItemKey]) -> Option<ItemKey> {
        let written = keys.iter().find(|key| self.local.items.is_written(key) && self.local.durability.is_sync());
        let committed = || keys.iter().max_by_key(|key| self.local.durability.unsynced_items.get(*key));
        written.or_else(|| committed().filter(|key| self.local.durability.unsynced_items.contains_key(*key))).cloned()
    }

    /// Whether what this node's copy of an item shows is still to be fsynced, where that is asked for.
    pub(crate) fn is_unsynced(&self, key: &[u8]) -> bool {
        self.local.durability.unsynced_items.contains_key(key)
            || self.local.durability.is_sync() && self.local.items.written.contains_key(key)
    }

    /// Whether a new value, or a new hint, may be taken in.
    pub(crate) fn check_space_for_new(&self, what: &str) -> Result<(), Failure> {
        match self.local.disk_level {
            DiskLevel::Plenty => Ok(()),
            DiskLevel::Reserve | DiskLevel::Emergency => Err(self.disk_full(what)),
        }
    }

    /// Whether a record of `before` bytes may become one of `after` bytes.
    pub(crate) fn check_space_for_merge(&self, before: usize, after: usize) -> Result<(), Failure> {
        match self.local.disk_level {
            DiskLevel::Plenty | DiskLevel::Reserve => Ok(()),
            DiskLevel::Emergency if after <= before + TOMBSTONE_BYTES => Ok(()),
            DiskLevel::Emergency => Err(self.disk_full("copies that make an item larger")),
        }
    }

    fn disk_full(&self, what: &str) -> Failure {
        let name = self.env.view.roster.name_of(self.env.view.me);
        let DiskSpace { free, reserve } = self.local.disk_space;
        let message = format!(
            "the disk of {name} is nearly full: {free} bytes are free, {reserve} are its reserve (disk_reserve), so it \
             takes no {what}; deletes and reads go on; free space on it, or write through another node"
        );
        Failure::new(FailureCode::DiskFull, message)
    }

    /// Whether a hint of this size may be taken in, in place of one of that size.
    pub(crate) fn check_hint_capacity(&self, key: &ItemKey, before: usize, after: usize) -> Result<(), Failure> {
        let Some((target, _, _)) = key.hint_parts() else { return Ok(()) };
        if self.env.view.is_leaving() {
            let message = "this node is leaving the cluster, and keeps nothing new for others; ask another one";
            return Err(Failure::new(FailureCode::Stopping, message));
        }
        self.check_space_for_new("hints")?;
        let used_bytes = self
            .env
            .view
            .peer_of(target)
            .and_then(|target| self.local.hints.targets.get(&target))
            .map_or(0, |target| target.bytes);
        let limit = self.env.config.hint_bytes_max;
        if used_bytes + after as u64 + HINT_OVERHEAD_BYTES <= limit + before as u64 {
            return Ok(());
        }
        let name = self.env.view.roster.name_of(target);
        let message = format!(
            "this shard keeps {used_bytes} bytes of hints for {name}; the limit is {limit} (hint_bytes_max): bring \
             {name} back, or raise the limit"
        );
        Err(Failure::overloaded(message, HINTS_FULL_RETRY_AFTER))
    }

    /// Whether this node's copies of a partition may lack acknowledged writes (I4).
    pub(crate) fn is_unverified(&self, partition: PartitionId) -> bool {
        self.local.unverified.contains_key(&partition)
    }

    /// What this node knows of a partition, for a copy of one of its items. Of a hint it says nothing: a node that is
    /// giving its copies away may keep hints as well.
    pub(crate) fn state_for(&self, partition: PartitionId, key: &ItemKey) -> Option<&Partition> {
        self.local.partitions.get(&partition).filter(|_| !key.is_hint())
    }

    /// Whether somebody waits for an exchange with this owner: because what is here is in doubt, or on the move.
    pub(crate) fn awaits_exchange(&self, pair: ExchangePair) -> bool {
        self.is_unverified(pair.partition) || self.local.awaited_exchanges.contains(&pair)
    }

    /// The clock of a partition that this shard has.
    fn clock(&self, partition: PartitionId) -> Option<&PartitionClock> {
        self.local.partitions.get(&partition).map(Partition::clock)
    }

    /// What this replica's clock covers now.
    pub(crate) fn clocks_before(&self, partition: PartitionId) -> Clocks {
        let ours = self.clock(partition).cloned().unwrap_or_default();
        Clocks { our_epoch: self.local.epochs.get(partition), fingerprint: ours.fingerprint(), ours, theirs: None }
    }

    /// What is told of this replica's clock to one who has a clock with this fingerprint.
    pub(crate) fn clock_for(&self, partition: PartitionId, fingerprint: u64) -> (u64, Bytes) {
        let differing = self.clock(partition).filter(|clock| clock.fingerprint() != fingerprint);
        (self.local.epochs.get(partition), differing.map(|clock| clock.to_record(0)).unwrap_or_default())
    }

    /// Records are lost, in these leaves if that is known: so is what they said of the past, and with it what the clock
    /// and running exchanges rest on.
    pub(crate) fn handle_lost_records(&mut self, partition: PartitionId, lost: Option<&[usize]>) {
        self.env.counters.clocks_reset += 1;
        self.local.epochs.renew(partition);
        if let Some(state) = self.local.partitions.get_mut(&partition) {
            // What the actor minted for the item may be gone with the record (I1).
            if !self.env.has_bug(InjectedBug::KeepActorOfLostRecord) {
                state.rotate_actor();
            }
            let lost = lost.filter(|_| !self.env.has_bug(InjectedBug::ForgetWholeClock));
            state.forget_clock(lost, self.env.view.layout.partition_bits());
            self.local.items.dirty_partitions.insert(partition);
        }
    }

    pub(crate) fn join_clock(&mut self, partition: PartitionId, clock: &PartitionClock) {
        if self.env.has_bug(InjectedBug::ReadyWithoutClock) && self.env.role(partition) != ReplicaRole::Owner {
            return;
        }
        if self.local.partitions.get_mut(&partition).is_some_and(|state| state.join_clock(clock)) {
            self.env.counters.clocks_joined += 1;
            self.local.items.dirty_partitions.insert(partition);
        }
    }

    /// All that an exchange brought is safe: what this replica has of the partition was compared with all that the
    /// other owner has, as far as that can read it.
    pub(crate) fn mark_compared(&mut self, pair: ExchangePair) {
        let Some(waiting) = self.local.unverified.get_mut(&pair.partition) else { return };
        waiting.remove(&pair.peer);
        if waiting.is_empty() {
            self.local.unverified.remove(&pair.partition);
            self.local.persist_verified();
        }
    }

    /// Notes the writes of a merge that were replaced here before they came. Their coordinators count this copy, so
    /// this replica has to know them when their clients ask again.
    pub(crate) fn record_superseded_writes(
        &mut self,
        partition: PartitionId,
        key: &ItemKey,
        ours: Option<&StoredItem>,
        incoming: &Siblings,
    ) {
        let state = self.local.partitions.get_mut(&partition).filter(|_| !key.is_hint());
        let (Some(ours), Some(state)) = (ours, state) else { return };
        let superseded = incoming.versions().iter().filter(|version| ours.item.has_replaced(version.dot));
        let recorded = superseded.filter(|version| state.record_superseded(key, version)).count();
        if recorded > 0 {
            self.local.items.record_log_entry(partition, key);
        }
    }

    /// Notes a write of which this replica's copy is counted, though it may never have a version of it.
    pub(crate) fn record_acked_write(&mut self, (partition, key): (PartitionId, &ItemKey), write: RetriedWrite) {
        let is_logged = !key.is_hint() && !self.env.has_bug(InjectedBug::ConfirmNameless);
        let state = self.local.partitions.get_mut(&partition).filter(|_| is_logged);
        if state.is_some_and(|state| state.record_remote_use(key, write.write_id, (write.dot, write.fingerprint))) {
            self.local.items.record_log_entry(partition, key);
        }
    }

    /// What this replica knows of a write's id. What the log says counts only where the copy or the clock agrees: a
    /// damaged copy may have taken the write along.
    pub(crate) fn write_id_uses(
        &self,
        (partition, key): (PartitionId, &ItemKey),
        write_id: WriteId,
        copy: &LocalCopy,
    ) -> Vec<(Dot, RequestFingerprint)> {
        let state = self.local.partitions.get(&partition).filter(|_| !self.env.has_bug(InjectedBug::ForgetWrites));
        let Some(state) = state else { return Vec::new() };
        let stored = copy.as_ref().ok().and_then(Option::as_ref);
        let is_known =
            |dot: Dot| stored.is_some_and(|stored| stored.item.knows(dot)) || state.clock().covers_up_to(dot);
        state.uses_of(write_id, key).filter(|(dot, _)| is_known(*dot)).collect()
    }

    /// An item was stored that may be reaped or stripped before long.
    pub(crate) fn schedule_reap(&mut self, partition: PartitionId, key: &ItemKey) {
        let rank = self.rank(partition);
        self.local.reapable.note(self.now.instant, partition, key, rank);
    }

    /// What is over by this time is over by every clock that is right.
    pub(crate) fn expiry_cutoff(&self) -> WallTime {
        let skew = u64::try_from(self.env.config.skew_max.as_millis()).unwrap_or(u64::MAX);
        WallTime::from_millis(self.now.wall_time.as_millis().saturating_sub(skew))
    }

    /// An item was stored, or found, that may have values which are over some time.
    pub(crate) fn schedule_item_expiry(&mut self, partition: PartitionId, key: &ItemKey, item: &Siblings) {
        self.schedule_expiry(partition, key, item.first_expiry());
    }

    /// The same of one whose first value is over then. Each owner of the partition's list looks later than the one
    /// before it: one of them is enough.
    pub(crate) fn schedule_expiry(&mut self, partition: PartitionId, key: &ItemKey, first_expiry: Expiry) {
        let due = first_expiry.time().map(|end| {
            let wait = self.env.config.skew_max + EXPIRY_DELAY_PER_RANK * self.rank(partition);
            WallTime::from_millis(end.as_millis().saturating_add(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
        });
        self.local.expiry_queue.note(self.now, partition, key, due);
    }

    /// This node's place among the owners of a partition.
    fn rank(&self, partition: PartitionId) -> u32 {
        let slot = self.env.owners(partition).slot_of(self.env.view.my_index());
        u32::try_from(slot.map_or(0, Slot::as_index)).unwrap_or(0)
    }

    pub(crate) fn leaf_item_range(&self, partition: PartitionId, leaf: u16, after: Bytes) -> ItemRange {
        let (from, until) = leaf_range(partition.as_u16(), self.env.view.layout.partition_bits(), leaf);
        ItemRange { partition, from, after, until, limit: PAGE_ITEMS, record_bytes: 0 }
    }

    /// Whether another owner had better coordinate a read. Copies that may be out of date add data but do not count
    /// (I4), and among them may be what was deleted and reaped since: only the clock of an owner that counts knows.
    pub(crate) fn should_forward_read(&self, partition: PartitionId, header: &Header) -> bool {
        let is_up = |peer: &u16| self.env.peers.is_up(PeerIndex::new(*peer));
        self.is_unverified(partition) && !header.forwarded() && self.env.other_owners(partition).iter().any(is_up)
    }

    /// Another owner refused all of an item as obsolete. False when there is no room to remember that.
    pub(crate) fn note_refused(&mut self, partition: PartitionId, key: &ItemKey) -> bool {
        self.local.reapable.note_refused(self.now.instant, partition, key)
    }
}
