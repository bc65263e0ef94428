//! What this node holds: its copies of items, their clocks and hash trees, and the hints that it keeps for others.
//!
//! ```text
//!   look -> the copy, now, or later with the ticket      join -> what it is to become      store -> in this turn
//! ```
//!
//! Everything that meets a copy goes through here, so that the rules about copies are in one place: what is obsolete is
//! not joined (rule 8), what is damaged stays as it is, a write has its room, and nobody is told of what is not safe
//! yet.
//!
//! The [`Note`]s that machines have for each other wait here until the input ends.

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

pub use disk_space::{Room, Space};
pub(super) use duplicate_dots::twins_of_replaced;
pub(super) use durability::Waiter;
pub(super) use epochs::{Clocks, has_lost_a_write};
pub(super) use events::Note;
pub(super) use headers::{Extent, head_of, replaces_values};
pub(super) use hint_reads::{Gather, Gathers};
pub(super) use hints::{Home, PAGE_BYTES, PAGE_HINTS};
pub(super) use merkle::Built;
pub(super) use orphans::Strays;
pub use orphans::{StrayHint, Why};
pub(super) use pending::{Held, LocalCopy, Looked, overloaded, too_many};
pub(super) use reap_queue::Candidate;
pub use reap_queue::SETTLING;
pub(super) use state::{Holdings, filled, pairs_of};

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::anti_entropy::Pair;
use quorate_protocol::coordinator::Slot;
use quorate_protocol::merkle::leaf_range;
use quorate_protocol::replica::{
    ItemKey, ItemRange, Lookup, Mutation, Partition, PartitionClock, ReadError, ReadId, Storage, Unreadable, open_copy,
};
use quorate_protocol::ring::{LayoutId, Part};
use quorate_protocol::types::limits::{VECTOR_ENTRIES_KEPT, VECTOR_ENTRIES_WARN, VERSIONS_WARN};
use quorate_protocol::types::{ActorId, Address, Expiry, PartitionId, WallTime, WriteId};
use quorate_protocol::version::{ConflictPolicy, Context, Dot, Mark, Retired, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Header, Repeated};
use rand_core::Rng;

use self::disk_space::TOMBSTONE_BYTES;
use self::epochs::deletes_last_write;
use self::hint_usage::{HINT_OVERHEAD_BYTES, Stock};
use self::hints::HINTS_FULL_FOR;
use self::pending::LATCH_QUEUE_MAX;
use crate::env::{Broken, Ground, Now, Output, Source, Ticket};

/// Items of a page: a wide key's items share one leaf, and this bounds what is kept of it.
pub(crate) const PAGE_ITEMS: usize = 1_024;

/// The owner before this one in its partition's list has so much time to sweep an item.
const SWEPT_BY_RANK: Duration = Duration::from_secs(3);

/// A copy that was read late, and who waits for it.
#[derive(Debug)]
pub(crate) struct LateCopy {
    pub(crate) partition: PartitionId,
    pub(crate) key: ItemKey,
    pub(crate) tickets: VecDeque<Ticket>,
    copy: LocalCopy,
}

/// What this node holds, for one input: its time, and everything that lies below.
pub(crate) struct Copies<'a> {
    pub(crate) now: Now,
    pub(crate) ground: &'a mut Ground,
    pub(crate) held: &'a mut Holdings,
    pub(crate) storage: &'a mut dyn Storage,
}

impl Copies<'_> {
    /// Looks at this node's copy of an item.
    pub(crate) fn look(
        &mut self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        ticket: Ticket,
    ) -> Looked {
        if let Some(queue) = self.held.items.latches.get_mut(key) {
            if queue.len() >= LATCH_QUEUE_MAX {
                return Looked::Full;
            }
            queue.push_back(ticket);
            return Looked::Later;
        }
        if let Some(held) = self.held.items.written.get(key) {
            self.ground.counters.reads_ready += 1;
            return Looked::Now(Ok(Some(held.clone())));
        }
        if self.held.items.removed.contains(key) {
            return Looked::Now(Ok(None));
        }
        let id = self.held.items.next_read();
        match self.storage.read(id, partition, key) {
            Lookup::Ready(result) => {
                self.ground.counters.reads_ready += 1;
                Looked::Now(self.open((partition, key, address), result))
            }
            Lookup::Pending => {
                self.ground.counters.reads_pending += 1;
                self.held.items.latches.insert(key.clone(), VecDeque::from([ticket]));
                self.held.items.reads.insert(id, (partition, key.clone(), address.clone()));
                Looked::Later
            }
        }
    }

    /// The head of this node's copy, if the storage has it in memory and it is enough for the asker (`heads`).
    pub(crate) fn look_at_head(
        &mut self,
        (partition, key): (PartitionId, &ItemKey),
        is_enough: impl FnOnce(&Partition, &Siblings) -> bool,
    ) -> Option<Held> {
        let items = &self.held.items;
        if items.is_latched(key) || items.written.contains_key(key) || items.removed.contains(key) {
            return None;
        }
        let held = self.storage.head(partition, key).and_then(|(record, whole)| Held::of_head(record, whole))?;
        if !is_enough(self.state_for(partition, key)?, &held.item) && !self.ground.breaks(Broken::WriteBesideHead) {
            return None;
        }
        self.ground.counters.reads_ready += 1;
        Some(held)
    }

    fn open(
        &mut self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        result: Result<Option<Bytes>, ReadError>,
    ) -> LocalCopy {
        let copy = match result {
            Ok(None) => Ok(None),
            Err(ReadError(text)) => Err(Unreadable(text)),
            Ok(Some(record)) => match open_copy(address, &record) {
                Ok(item) => Ok(Some(Held::new(item, record))),
                Err(unreadable) => {
                    match key.is_hint() {
                        true => self.set_hint_aside(key, &record),
                        false => self.held.damages.meet(self.now, self.ground, (partition, key, address), record),
                    }
                    Err(unreadable)
                }
            },
        };
        self.ground.counters.unreadable += u64::from(copy.is_err());
        copy
    }

    /// Takes the result of a read that was `Pending`: of which item, who waits for it, and the copy.
    pub(crate) fn finish_read(&mut self, id: ReadId, result: Result<Option<Bytes>, ReadError>) -> Option<LateCopy> {
        let (partition, key, address) = self.held.items.reads.remove(&id)?;
        let tickets = self.held.items.latches.remove(&key)?;
        let copy = self.open((partition, &key, &address), result);
        Some(LateCopy { partition, key, tickets, copy })
    }

    /// The copy for one of those who waited, as it is by now; none when it has to wait once more.
    pub(crate) fn renew(&mut self, late: &LateCopy, ticket: Ticket) -> Option<LocalCopy> {
        // An earlier one asked for the item again, and it is being looked up again: what comes after stays behind it.
        // Otherwise it would write now, and the later lookup, which may have seen the disk before, would undo that.
        if let Some(queue) =
            self.held.items.latches.get_mut(&late.key).filter(|_| !self.ground.breaks(Broken::PassLatch))
        {
            queue.push_back(ticket);
            return None;
        }
        // An earlier one of the queue may have written the item, or removed it.
        Some(match self.held.items.written.get(&late.key) {
            Some(held) => Ok(Some(held.clone())),
            None if self.held.items.removed.contains(&late.key) => Ok(None),
            None => late.copy.clone(),
        })
    }

    /// Stores an item in this turn, in place of a record of `before` bytes: the record, and what clock and log have to
    /// say about it.
    pub(crate) fn store(&mut self, partition: PartitionId, key: &ItemKey, before: Option<&Held>, held: Held) {
        if key.is_hint() {
            let before = before.map(|held| held.record.len());
            return self.store_hint(partition, key, before, held);
        }
        let loses_value = before.is_some_and(|before| before.lacks_value_of(&held.item));
        assert!(!loses_value || self.ground.breaks(Broken::WriteBesideHead), "a value that stays is read first");
        self.ground.counters.versions_warned += u64::from(held.item.versions().len() == VERSIONS_WARN);
        self.ground.counters.vector_warned += u64::from(held.item.vector().len() == VECTOR_ENTRIES_WARN);
        let state =
            self.held.partitions.get_mut(&partition).expect("an item is stored only in a partition of this shard");
        state.record(key, &held.item);
        self.held.items.touched.insert(partition);
        let bits = self.ground.view.layout.partition_bits();
        let ends = |item: &Siblings| item.first_expiry() != Expiry::NEVER;
        if ends(&held.item) || before.is_some_and(|before| ends(&before.item)) {
            self.note_lifetime(partition, key, &held.item);
        }
        if held.item.is_dead() || held.item.vector().len() > VECTOR_ENTRIES_KEPT {
            self.note_reapable(partition, key);
        }
        let (before, after) = (before.map(|before| before.stored_hash(key)), held.stored_hash(key));
        self.held.trees.update(partition, key.as_bytes(), bits, before, after);
        let (at, value) = (key.as_bytes().clone(), Some(held.record.clone()));
        self.held.batch.mutations.push(Mutation { partition, key: at, value });
        self.held.items.note_written(key, held);
    }

    /// Stores a hint in this turn.
    fn store_hint(&mut self, partition: PartitionId, key: &ItemKey, before: Option<usize>, held: Held) {
        let Some((home, _, _)) = key.hint_parts() else { return };
        let (before, after) = (before.map(Stock::of), Stock::of(held.record.len()));
        self.ground.counters.hints_stored += u64::from(before.is_none());
        if let Some(home) = self.ground.home_of(home, partition) {
            self.held.hints.replace((home, partition), key, (before, after), self.now.instant);
        } else {
            // Others own the partition since it was asked for: they get it.
            if let Some(before) = before {
                self.held.hints.strays.remove(home, partition, before);
            }
            self.held.hints.strays.add(home, partition, after);
            self.held.hints.strays.note_changed(key);
        }
        let (at, value) = (key.as_bytes().clone(), Some(held.record.clone()));
        self.held.batch.mutations.push(Mutation { partition, key: at, value });
        self.held.items.note_written(key, held);
    }

    /// Takes a hint off the disk, with this turn.
    pub(crate) fn remove_hint(&mut self, key: &ItemKey, record_bytes: usize) {
        let Some((home, partition, _)) = key.hint_parts() else { return };
        match self.ground.home_of(home, partition) {
            Some(peer) => {
                // A page that is being read may still have it.
                if let Some(home) = self.held.hints.homes.get_mut(&peer) {
                    home.changed.insert(key.clone());
                }
                self.held.hints.remove(peer, partition, Stock::of(record_bytes));
            }
            None => self.held.hints.strays.remove(home, partition, Stock::of(record_bytes)),
        }
        self.held.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        self.held.items.note_removed(key);
        // The dots that were minted over this hint leave with it (rule 1): also by a node that has something of the
        // partition, and does not own it.
        if !self.ground.breaks(Broken::KeepStandInActor) {
            self.held.rotate_actors(partition);
        }
    }

    /// A hint's record is damaged: it is kept aside, and counts no more.
    pub(crate) fn set_hint_aside(&mut self, key: &ItemKey, damaged: &Bytes) {
        let Some((home, partition, _)) = key.hint_parts() else { return };
        // What this turn has written is not what was read.
        if self.held.items.is_written(key) {
            return;
        }
        self.ground.counters.hints_damaged += 1;
        self.held.hints.strays.tell(key, Why::Damaged);
        let home = self.ground.home_of(home, partition).and_then(|home| self.held.hints.homes.get_mut(&home));
        if let Some(home) = home {
            // What is on its way was read before it rotted; its delivery must not take it out of the account again.
            home.sent.retain(|_, (sent, _)| sent != key);
            home.queue.retain(|(queued, _)| queued != key);
        }
        let aside = Mutation { partition, key: key.quarantined(), value: Some(damaged.clone()) };
        self.held.batch.mutations.push(aside);
        self.remove_hint(key, damaged.len());
    }

    /// Rule 8, in the one place where something foreign meets this node's copy: a version that the partition clock
    /// covers, with all earlier ones of its actor, and that the copy does not know, was replaced or deleted and then
    /// forgotten everywhere. It is dropped, and its dot enters the past, so that whoever still has it learns of it.
    /// What is obsolete as a whole, and of which nothing is stored here, becomes nothing.
    pub(crate) fn without_obsolete(
        &mut self,
        (partition, key): (PartitionId, &ItemKey),
        ours: Option<&Held>,
        mut theirs: Held,
    ) -> (Held, Retired) {
        let state = self.state_for(partition, key);
        let filters = !self.ground.breaks(Broken::TakeObsoleteBack);
        let clock = state.filter(|_| filters).map(|state| state.clock_of(key));
        let Some(clock) = clock else { return (theirs, Retired::default()) };
        let known = |dot: Dot| ours.is_some_and(|ours| ours.item.knows(dot));
        let over_gaps = self.ground.breaks(Broken::ObsoleteOverGaps);
        let covered = |dot: Dot| clock.covers_up_to(dot) || over_gaps && clock.covers(dot);
        let obsolete = |dot: Dot| covered(dot) && !known(dot);
        let is_needed = || ours.is_some_and(|ours| deletes_last_write(self.ground, key, &ours.item, &theirs.item));
        if !theirs.item.versions().iter().any(|version| obsolete(version.dot)) || is_needed() {
            return (theirs, Retired::default());
        }
        if ours.is_some_and(|ours| has_lost_a_write(clock, &ours.item, &theirs.item)) {
            // What else is gone with it the tree need not know: it may have been built since.
            self.forget_past(partition, None);
            // The sums have what the disk has lost.
            self.held.trees.rebuild(partition);
            return (theirs, Retired::default());
        }
        // In doubt the clock is another owner's, and the copy may be of a time before what that clock speaks of: it is
        // not what replaced their version, and must not say so. Whoever heard it would take it back.
        let retired = match ours.is_some() && self.doubts(partition) {
            true => theirs.item.leave_out(obsolete),
            false => theirs.item.retire(obsolete),
        };
        self.ground.counters.refused_as_obsolete += retired.versions as u64;
        if ours.is_none() && retired.rest == 0 {
            theirs.item = Siblings::default();
        }
        theirs.record = theirs.item.to_record();
        (theirs, retired)
    }

    /// What this node's copy is to become, if it is to change.
    pub(crate) fn joined(
        &self,
        (partition, key, address): (PartitionId, &ItemKey, &Address),
        ours: Option<&Held>,
        theirs: Held,
    ) -> Option<Held> {
        let mut joined = self.joined_beside_twins(address, ours, theirs)?;
        let first = self.ground.first_policy(address.table());
        if self.retire_twins((partition, key), first, &mut joined.item, &Context::default()) {
            joined.record = joined.item.to_record();
        }
        Some(joined)
    }

    /// The same, whatever the log knows of twins.
    pub(crate) fn joined_beside_twins(&self, address: &Address, ours: Option<&Held>, theirs: Held) -> Option<Held> {
        let first = self.ground.first_policy(address.table());
        let are_siblings =
            |item: &Siblings| item.versions().iter().all(|it| it.policy(first) == ConflictPolicy::Siblings);
        Some(match ours {
            None if theirs.item.is_empty() => return None,
            Some(ours) if ours.item == theirs.item => return None,
            None => theirs,
            Some(ours) if are_siblings(&ours.item) && theirs.item.dominates(&ours.item) => theirs,
            Some(ours) => {
                let mut item = ours.item.clone();
                if !item.join(&theirs.item, first) {
                    return None;
                }
                let record = if item == theirs.item { theirs.record } else { item.to_record() };
                Held::new(item, record)
            }
        })
    }

    /// Joins what a read found into this node's copy, when the client has its answer already.
    pub(crate) fn repair(
        &mut self,
        address: &Address,
        partition: PartitionId,
        key: &ItemKey,
        theirs: Held,
        copy: LocalCopy,
    ) {
        // A copy that cannot be read is not repaired by a read: others may have more of it than this read saw.
        let Ok(ours) = copy else { return };
        let (theirs, _) = self.without_obsolete((partition, key), ours.as_ref(), theirs);
        if let Some(joined) = self.joined((partition, key, address), ours.as_ref(), theirs)
            && self.check_hint_room(key, 0, joined.record.len()).is_ok()
            && self.check_room_for_merge(ours.as_ref().map_or(0, |held| held.record.len()), joined.record.len()).is_ok()
        {
            self.store(partition, key, ours.as_ref(), joined);
        }
    }

    /// Drops the versions of an item whose write was replaced under another dot, as far as this replica knows; `seen`
    /// is what is about to be replaced besides. Returns whether there were any.
    pub(crate) fn retire_twins(
        &self,
        (partition, key): (PartitionId, &ItemKey),
        first: ConflictPolicy,
        item: &mut Siblings,
        seen: &Context,
    ) -> bool {
        // Of hints nothing is logged: the owner that takes them knows.
        let Some(state) = self.state_for(partition, key) else { return false };
        if self.ground.breaks(Broken::KeepTwins) {
            return false;
        }
        let twins = twins_of_replaced((state, key), first, item, seen);
        !twins.is_empty() && item.retire(|dot| twins.contains(&dot)).versions > 0
    }

    /// Mints a dot. Its actor is drawn at the partition's first coordinated write in this process (rule 1).
    pub(crate) fn mint(&mut self, partition: PartitionId, item: &Siblings) -> Dot {
        let state = match self.held.partitions.get_mut(&partition) {
            Some(state) => state,
            None => self.held.stand_ins.entry(partition).or_insert_with(|| Partition::standing_in(partition)),
        };
        state.mint(item, || ActorId::new(self.ground.rng.next_u64()))
    }

    /// Whether this node's copy of an item is committed, and fsynced where that is asked for; otherwise the ticket
    /// comes back when it is.
    pub(crate) fn is_stored(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        let written = self.held.items.is_written(key);
        self.held.release.hold(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Whether what this node's copy of an item shows is fsynced, where that is asked for; otherwise the ticket comes
    /// back when it is.
    pub(crate) fn is_safe(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        let written = self.held.items.is_written(key) && self.held.release.fsyncs();
        self.held.release.hold(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Answers as soon as what is said about the item is safe.
    pub(crate) fn reply_when_durable(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        let written = self.held.items.is_written(key) && self.held.release.fsyncs();
        let waiter = Waiter::Frame(Output::Reply { source, bytes });
        if let Some(Waiter::Frame(output)) = self.held.release.hold(key, written, waiter) {
            self.ground.said.push(output);
        }
    }

    /// Answers once what is said about the item is fsynced, also when the durability asks for less.
    pub(crate) fn reply_when_fsynced(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        match self.held.release.fsyncs() {
            true => self.reply_when_durable(source, key, bytes),
            // Nobody knows which commit had the item: the next fsync covers all of them.
            false => self.held.release.wanted.push(Waiter::Frame(Output::Reply { source, bytes })),
        }
    }

    /// Lets a completed exchange count as soon as all that it brought is safe: otherwise a power loss could take what
    /// it brought from a node that is believed because of it.
    pub(crate) fn when_all_is_safe(&mut self, pair: Pair, with_doubtful: bool) {
        if self.ground.breaks(Broken::CompareBeforeFsync) {
            return self.compared(pair);
        }
        // What moves does not go by an owner that may lack something itself: no holding has this name.
        let name = if with_doubtful { LayoutId::default() } else { self.ground.holding_name(pair.partition) };
        self.held.release.turn.push(Waiter::Compared(pair, name));
    }

    /// Has a ticket back once everything committed so far is fsynced, whatever the durability.
    pub(crate) fn when_fsynced(&mut self, ticket: Ticket) {
        match self.held.release.fsyncs() {
            true => self.held.release.turn.push(Waiter::Ticket(ticket)),
            false => self.held.release.wanted.push(Waiter::Ticket(ticket)),
        }
    }

    /// Of these items, the one that waits longest for its fsync.
    pub(crate) fn newest_unsafe(&self, keys: &[ItemKey]) -> Option<ItemKey> {
        let written = keys.iter().find(|key| self.held.items.is_written(key) && self.held.release.fsyncs());
        let committed = || keys.iter().max_by_key(|key| self.held.release.unsafe_items.get(*key));
        written.or_else(|| committed().filter(|key| self.held.release.unsafe_items.contains_key(*key))).cloned()
    }

    /// Whether what this node's copy of an item shows is still to be fsynced, where that is asked for.
    pub(crate) fn is_unsafe(&self, key: &[u8]) -> bool {
        self.held.release.unsafe_items.contains_key(key)
            || self.held.release.fsyncs() && self.held.items.written.contains_key(key)
    }

    /// Whether a new value, or a new hint, may be taken in.
    pub(crate) fn check_room_for_new(&self, what: &str) -> Result<(), Failure> {
        match self.held.room {
            Room::Plenty => Ok(()),
            Room::Reserve | Room::Emergency => Err(self.disk_full(what)),
        }
    }

    /// Whether a record of `before` bytes may become one of `after` bytes.
    pub(crate) fn check_room_for_merge(&self, before: usize, after: usize) -> Result<(), Failure> {
        match self.held.room {
            Room::Plenty | Room::Reserve => Ok(()),
            Room::Emergency if after <= before + TOMBSTONE_BYTES => Ok(()),
            Room::Emergency => Err(self.disk_full("copies that make an item larger")),
        }
    }

    fn disk_full(&self, what: &str) -> Failure {
        let name = self.ground.view.roster.name_of(self.ground.view.me);
        let Space { free, reserve } = self.held.space;
        let text = format!(
            "the disk of {name} is nearly full: {free} bytes are free, {reserve} are its reserve (disk_reserve), so it \
             takes no {what}; deletes and reads go on; free space on it, or write through another node"
        );
        Failure::new(FailureCode::DiskFull, text)
    }

    /// Whether a hint of this size may be taken in, in place of one of that size.
    pub(crate) fn check_hint_room(&self, key: &ItemKey, before: usize, after: usize) -> Result<(), Failure> {
        let Some((home, _, _)) = key.hint_parts() else { return Ok(()) };
        if self.ground.view.is_leaving() {
            let text = "this node is leaving the cluster, and keeps nothing new for others; ask another one";
            return Err(Failure::new(FailureCode::Stopping, text));
        }
        self.check_room_for_new("hints")?;
        let held = self
            .ground
            .view
            .peer_of(home)
            .and_then(|home| self.held.hints.homes.get(&home))
            .map_or(0, |home| home.bytes);
        let limit = self.ground.config.hint_bytes_max;
        if held + after as u64 + HINT_OVERHEAD_BYTES <= limit + before as u64 {
            return Ok(());
        }
        let name = self.ground.view.roster.name_of(home);
        let text = format!(
            "this shard keeps {held} bytes of hints for {name}; the limit is {limit} (hint_bytes_max): bring {name} \
             back, or raise the limit"
        );
        Err(Failure::overloaded(text, HINTS_FULL_FOR))
    }

    /// Whether this node's copies of a partition may lack acknowledged writes (rule 4).
    pub(crate) fn doubts(&self, partition: PartitionId) -> bool {
        self.held.unverified.contains_key(&partition)
    }

    /// What this node knows of a partition, for a copy of one of its items. Of a hint it says nothing: a node that is
    /// giving its copies away may keep hints as well.
    pub(crate) fn state_for(&self, partition: PartitionId, key: &ItemKey) -> Option<&Partition> {
        self.held.partitions.get(&partition).filter(|_| !key.is_hint())
    }

    /// Whether somebody waits for an exchange with this owner: because what is here is in doubt, or on the move.
    pub(crate) fn awaits(&self, pair: Pair) -> bool {
        self.doubts(pair.partition) || self.held.awaited.contains(&pair)
    }

    /// The clock of a partition that this shard has.
    fn clock(&self, partition: PartitionId) -> Option<&PartitionClock> {
        self.held.partitions.get(&partition).map(Partition::clock)
    }

    /// What this replica's clock covers now.
    pub(crate) fn clocks_before(&self, partition: PartitionId) -> Clocks {
        let ours = self.clock(partition).cloned().unwrap_or_default();
        Clocks { our_life: self.held.lives.of(partition), fingerprint: ours.fingerprint(), ours, theirs: None }
    }

    /// What is told of this replica's clock to one who has a clock with this fingerprint.
    pub(crate) fn clock_for(&self, partition: PartitionId, fingerprint: u64) -> (u64, Bytes) {
        let news = self.clock(partition).filter(|clock| clock.fingerprint() != fingerprint);
        (self.held.lives.of(partition), news.map(|clock| clock.to_record(0)).unwrap_or_default())
    }

    /// Records are lost, in these leaves if that is known: so is what they said of the past, and with it what the clock
    /// and running exchanges rest on.
    pub(crate) fn forget_past(&mut self, partition: PartitionId, lost: Option<&[usize]>) {
        self.ground.counters.clocks_forgotten += 1;
        self.held.lives.renew(partition);
        if let Some(state) = self.held.partitions.get_mut(&partition) {
            // What the actor minted for the item may be gone with the record (rule 1).
            if !self.ground.breaks(Broken::KeepActorOfLostRecord) {
                state.rotate_actor();
            }
            let lost = lost.filter(|_| !self.ground.breaks(Broken::ForgetWholeClock));
            state.forget_clock(lost, self.ground.view.layout.partition_bits());
            self.held.items.touched.insert(partition);
        }
    }

    pub(crate) fn join_clock(&mut self, partition: PartitionId, clock: &PartitionClock) {
        if self.ground.breaks(Broken::ReadyWithoutClock) && self.ground.part(partition) != Part::Owner {
            return;
        }
        if self.held.partitions.get_mut(&partition).is_some_and(|state| state.join_clock(clock)) {
            self.ground.counters.clocks_joined += 1;
            self.held.items.touched.insert(partition);
        }
    }

    /// All that an exchange brought is safe: what this replica has of the partition was compared with all that the
    /// other owner has, as far as that can read it.
    pub(crate) fn compared(&mut self, pair: Pair) {
        let Some(waiting) = self.held.unverified.get_mut(&pair.partition) else { return };
        waiting.remove(&pair.peer);
        if waiting.is_empty() {
            self.held.unverified.remove(&pair.partition);
            self.held.end_doubts();
        }
    }

    /// Notes the writes of a merge that were replaced here before they came. Their coordinators count this copy, so
    /// this replica has to know them when their clients ask again.
    pub(crate) fn note_overtaken(
        &mut self,
        partition: PartitionId,
        key: &ItemKey,
        ours: Option<&Held>,
        late: &Siblings,
    ) {
        let state = self.held.partitions.get_mut(&partition).filter(|_| !key.is_hint());
        let (Some(ours), Some(state)) = (ours, state) else { return };
        let overtaken = late.versions().iter().filter(|version| ours.item.has_replaced(version.dot));
        let noted = overtaken.filter(|version| state.note_overtaken(key, version)).count();
        if noted > 0 {
            self.held.items.note_logged(partition, key);
        }
    }

    /// Notes a write of which this replica's copy is counted, though it may never have a version of it.
    pub(crate) fn note_confirmed(&mut self, (partition, key): (PartitionId, &ItemKey), write: Repeated) {
        let is_logged = !key.is_hint() && !self.ground.breaks(Broken::ConfirmNameless);
        let state = self.held.partitions.get_mut(&partition).filter(|_| is_logged);
        if state.is_some_and(|state| state.hear_use(key, write.write_id, (write.dot, write.mark))) {
            self.held.items.note_logged(partition, key);
        }
    }

    /// What this replica knows of a write's id. What the log says counts only where the copy or the clock agrees: a
    /// damaged copy may have taken the write along.
    pub(crate) fn uses_of(
        &self,
        (partition, key): (PartitionId, &ItemKey),
        write_id: WriteId,
        copy: &LocalCopy,
    ) -> Vec<(Dot, Mark)> {
        let state = self.held.partitions.get(&partition).filter(|_| !self.ground.breaks(Broken::ForgetWrites));
        let Some(state) = state else { return Vec::new() };
        let held = copy.as_ref().ok().and_then(Option::as_ref);
        let stands = |dot: Dot| held.is_some_and(|held| held.item.knows(dot)) || state.clock().covers_up_to(dot);
        state.uses_of(write_id, key).filter(|(dot, _)| stands(*dot)).collect()
    }

    /// An item was stored that may be reaped or stripped before long.
    pub(crate) fn note_reapable(&mut self, partition: PartitionId, key: &ItemKey) {
        let rank = self.rank(partition);
        self.held.reapable.note(self.now.instant, partition, key, rank);
    }

    /// What is over by this time is over by every clock that is right.
    pub(crate) fn surely_past(&self) -> WallTime {
        let skew = u64::try_from(self.ground.config.skew_max.as_millis()).unwrap_or(u64::MAX);
        WallTime::from_millis(self.now.wall.as_millis().saturating_sub(skew))
    }

    /// An item was stored, or found, that may have values which are over some time.
    pub(crate) fn note_lifetime(&mut self, partition: PartitionId, key: &ItemKey, item: &Siblings) {
        self.note_expiry(partition, key, item.first_expiry());
    }

    /// The same of one whose first value is over then. Each owner of the partition's list looks later than the one
    /// before it: one of them is enough.
    pub(crate) fn note_expiry(&mut self, partition: PartitionId, key: &ItemKey, first: Expiry) {
        let due = first.moment().map(|end| {
            let wait = self.ground.config.skew_max + SWEPT_BY_RANK * self.rank(partition);
            WallTime::from_millis(end.as_millis().saturating_add(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
        });
        self.held.lifetimes.note(self.now, partition, key, due);
    }

    /// This node's place among the owners of a partition.
    fn rank(&self, partition: PartitionId) -> u32 {
        let slot = self.ground.owners(partition).slot_of(self.ground.view.my_number());
        u32::try_from(slot.map_or(0, Slot::as_index)).unwrap_or(0)
    }

    pub(crate) fn leaf(&self, partition: PartitionId, leaf: u16, after: Bytes) -> ItemRange {
        let (from, until) = leaf_range(partition.as_u16(), self.ground.view.layout.partition_bits(), leaf);
        ItemRange { partition, from, after, until, limit: PAGE_ITEMS, record_bytes: 0 }
    }

    /// Whether another owner had better coordinate a read. Copies that may be out of date add data but do not count
    /// (rule 4), and among them may be what was deleted and reaped since: only the clock of an owner that counts knows.
    pub(crate) fn reads_elsewhere(&self, partition: PartitionId, header: &Header) -> bool {
        let is_up = |peer: &u16| self.ground.peers.is_up(PeerIndex::new(*peer));
        self.doubts(partition) && !header.forwarded() && self.ground.other_owners(partition).iter().any(is_up)
    }

    /// Another owner refused all of an item as obsolete. False when there is no room to remember that.
    pub(crate) fn note_refused(&mut self, partition: PartitionId, key: &ItemKey) -> bool {
        self.held.reapable.note_refused(self.now.instant, partition, key)
    }
}
