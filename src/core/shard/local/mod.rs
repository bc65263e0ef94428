//! A shard's stored data: its copies of items, their Merkle trees and indexes, and the hints for other nodes.
//!
//! An update has three steps:
//!
//! 1. `read_local` returns the local copy, immediately or later with a ticket. `read_for_merge` first stages the values
//!    that need a chunk file.
//! 2. `joined` merges it with another copy.
//! 3. `store` adds the result to the current turn's batch.
//!
//! All access to local copies goes through this module, which enforces the rules for them in one place: nothing below
//! the purge horizon is stored, a corrupt copy is left unchanged until it is repaired, writes need disk space, and
//! replies wait until their data meets the configured durability.
//!
//! [`ShardEvent`]s are also queued here until the dispatcher processes them at the end of the input.

mod context;
mod disk_space;
mod due_rows;
mod durability;
mod empty_scans;
mod events;
mod feed;
mod files;
mod headers;
mod hint_reads;
mod hint_usage;
mod hints;
mod incarnations;
mod item_waits;
mod merkle;
mod orphans;
mod pending;
mod readiness;
mod reads;
mod repair;
mod scrub;
mod state;
mod tombstone_runs;
mod vote_check;
mod vote_states;
mod votes;

pub use disk_space::{DiskLevel, DiskSpace};
pub(super) use durability::{CompletedExchange, Waiter};
pub(super) use events::ShardEvent;
pub use feed::FeedConfig;
pub(super) use feed::{FeedLog, Logged, StoreCause};
pub(super) use files::IncomingValues;
pub use files::{ChunkFileConfig, FileTables};
pub(super) use headers::{ReadDetail, decode_header_reply, replaces_values};
pub(super) use hint_reads::{HintRead, HintReads};
pub(super) use hints::{DELIVERY_TIMEOUT, HintTarget, PAGE_BYTES, PAGE_HINTS};
pub(super) use merkle::TreePageResult;
pub(super) use orphans::OrphanHints;
pub use orphans::{OrphanHint, OrphanReason};
pub(super) use pending::{
    ItemRef, LocalCopy, LocalRead, ReadNeed, ResumedRead, StoredItem, latch_full_error, latch_full_failure,
};
pub(super) use reads::CompletedRead;
pub(super) use repair::PeerCopy;
pub(super) use state::{LocalState, pairs_of, ready_marker, transfer_cursor_mutation};
pub(super) use tombstone_runs::{RunKind, RunScope, TombstoneRun, WatchedRead};
pub(crate) use vote_check::CheckResult;
pub use vote_states::VoteState;

use bytes::Bytes;
use quorate_protocol::merkle::{ItemSummary, ListedItem, TreeDelta};
use quorate_protocol::replica::{
    Batch, DigestCodec, DigestKey, DotIssuer, HintId, ItemKey, Mutation, ReplacedRecord, Storage,
};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::{VECTOR_ENTRIES_WARN, VERSIONS_WARN};
use quorate_protocol::types::{Address, PartitionId, TableClass, WriteId};
use quorate_protocol::version::{ConflictPolicy, Dot, DueTimes, RequestFingerprint, Siblings};
use quorate_protocol::wire::{Failure, FailureCode, ReplicaVotes};
use rand_core::Rng;

use self::disk_space::{TOMBSTONE_BYTES, UNTOUCHED_RESERVE_DIVISOR};
use self::files::StoredRow;
use self::hint_usage::{HINT_OVERHEAD_BYTES, HintUsage};
use self::hints::HINTS_FULL_RETRY_AFTER;
use crate::anti_entropy::ExchangePair;
use crate::env::{InjectedBug, Now, Output, ShardEnv, Source, Ticket};

/// Maximum number of rows in a page of a Merkle tree build, a partition transfer or a purge.
pub(crate) const PAGE_ITEMS: usize = 1_024;
/// Approximate size of the records in one transfer page, in bytes. A shard merges that much in a few milliseconds.
pub(crate) const PAGE_RECORD_BYTES: usize = 256 * 1024;

/// Maximum number of offered dots that a shard remembers. That of an undecided offer stays until its item is written.
pub(crate) const OFFERED_DOTS_MAX: usize = 8_192;

/// The argument that gives replication code the current time, the shard's shared state and the storage while it handles
/// one input.
pub(crate) struct ShardContext<'a> {
    now: Now,
    env: &'a mut ShardEnv,
    local: &'a mut LocalState,
    storage: &'a mut dyn Storage,
}

impl ShardContext<'_> {
    /// Replaces the local item `before` with `stored` in the next commit, and updates the recent-writes log, the
    /// digest, expiry and purge indexes, the Merkle tree and the feed log.
    ///
    /// Expired values are removed first, as are tombstones and other metadata older than the purge horizon. An item
    /// that is then empty is not kept on disk.
    pub(crate) fn store(
        &mut self,
        partition: PartitionId,
        key: &ItemKey,
        before: Option<&StoredItem>,
        mut stored: StoredItem,
        cause: StoreCause,
    ) {
        if key.is_hint() {
            let before = before.map(|stored| stored.record.len());
            return self.store_hint(key, before, stored);
        }
        let mut loses_value = before.is_some_and(|before| before.lacks_value_of(&stored.item));
        if self.env.has_bug(InjectedBug::DropSiblingValues) {
            loses_value = false;
        }
        assert!(!loses_value, "cannot keep a value that was not read");
        if self.shrink(&mut stored)
            && before.map_or(stored.item.is_empty(), |before| before.item.same_metadata(&stored.item))
        {
            return;
        }
        // A dot of this node is coming back, as a version or in the vector, so its record was lost. This copy may lack
        // the actor's later dots: I1 (dots are unique).
        let is_unknown = |dot| before.is_none_or(|before| !before.item.knows(dot));
        let offered = self.local.offered_dots.get(key).copied();
        let was_offered = |dot| Some(dot) == offered || self.local.abandoned_dots.contains(&dot);
        if let Some(issuer) = self.local.issuers.get(&(partition, None))
            && stored.item.dots().any(|dot| issuer.issued_earlier(dot) && is_unknown(dot) && !was_offered(dot))
        {
            self.rotate_actors_after_loss(partition);
        }
        if offered.is_some_and(|dot| stored.item.knows(dot)) {
            self.remove_offered_dot(key);
        }
        self.env.counters.sibling_warnings += u64::from(stored.item.versions().len() == VERSIONS_WARN);
        self.env.counters.version_vector_warnings += u64::from(stored.item.vector().len() == VECTOR_ENTRIES_WARN);
        self.log_change(key, before.map(|before| &before.item), &stored.item, cause);
        self.local.item_waits.handle_change(self.env, self.now.instant, key, &stored.item);
        let is_register = stored.item.register().is_some();
        if is_register && before.is_none() {
            self.check_proposer(partition, &stored.item);
        }
        self.forget_damage(ItemRef::new(partition, key));
        self.assign_files(ItemRef::new(partition, key), before, &mut stored);
        let log = self.local.logs.get_mut(partition).expect("an item is stored only in a local partition");
        for version in stored.item.versions().iter().filter(|version| !is_register && is_unknown(version.dot)) {
            log.record(key, version);
        }
        let stored = Some(stored).filter(|stored| !stored.item.is_empty());
        let old = before.map(|before| before.summary(key));
        let new = stored.as_ref().map(|stored| stored.summary(key));
        self.update_tree(ItemRef::new(partition, key), old, new);
        let value = stored.as_ref().map(|stored| stored.stored_value().clone());
        if let Some(before) = before {
            let bytes = key.as_bytes().len() + before.stored_value_bytes();
            self.local.batch.replaced.push(ReplacedRecord { mutation: self.local.batch.mutations.len(), bytes });
        }
        self.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value });
        let listed = match new {
            Some(ItemSummary { hash, bytes, live }) => ListedItem { key: key.as_bytes().clone(), hash, bytes, live },
            None => ListedItem::absent(key.as_bytes().clone()),
        };
        self.write_digest(partition, &listed, stored.as_ref().map_or(&[], |stored| stored.stored_value()));
        let due_times =
            |stored: Option<&StoredItem>| stored.map_or_else(DueTimes::default, |stored| stored.item.due_times());
        self.update_indexes(partition, key, due_times(before), due_times(stored.as_ref()));
        match stored {
            Some(stored) => self.local.items.record_write(key, stored),
            None => self.local.items.record_removal(key),
        }
    }

    /// Applies the change of an item to the Merkle tree, and logs the delta.
    fn update_tree(&mut self, at: ItemRef<'_>, old: Option<ItemSummary>, new: Option<ItemSummary>) {
        let bits = self.env.view.layout.partition_bits();
        let log = self.local.logs.get_mut(at.partition).expect("an item is stored only in a local partition");
        self.local.trees.update(at.partition, at.key.as_bytes(), bits, old, new);
        log.record_delta(TreeDelta::new(at.key.as_bytes(), bits, old, new));
        self.local.items.dirty_partitions.insert(at.partition);
    }

    /// Writes a hint in the current event-loop turn and updates the hint usage. `before` is the size of the record that
    /// it replaces.
    fn store_hint(&mut self, key: &ItemKey, before: Option<usize>, stored: StoredItem) {
        let Some(id @ HintId { target, partition, .. }) = key.hint_id() else { return };
        self.local.hints.full_listings.retain(|_, listed| *listed != (target, partition));
        self.local.batch.replaced_hint_bytes += before.unwrap_or(0);
        let before = before.map(HintUsage::of_record);
        let after = HintUsage::of_record(stored.record.len());
        if before.is_none() {
            self.env.counters.hints_stored += 1;
            self.local.hints.count_created(id);
        }
        if let Some(target) = self.env.hint_target(target, partition) {
            self.local.hints.replace((target, partition), key, (before, after), self.now.instant);
        } else {
            // The target stopped owning the partition after the request arrived, so the hint must be redirected.
            if let Some(before) = before {
                self.local.hints.orphans.remove(target, partition, before);
            }
            self.local.hints.orphans.add(target, partition, after);
            self.local.hints.orphans.mark_changed(key);
        }
        let key_bytes = key.as_bytes().clone();
        let value = Some(stored.record.clone());
        self.local.batch.mutations.push(Mutation { partition, key: key_bytes, value });
        self.local.items.record_write(key, stored);
    }

    /// Deletes a hint in the current event-loop turn and updates the hint usage.
    pub(crate) fn remove_hint(&mut self, key: &ItemKey, record_bytes: usize) {
        let Some(id @ HintId { target, partition, epoch }) = key.hint_id() else { return };
        self.local.hints.count_removed(id);
        self.local.batch.replaced_hint_bytes += record_bytes;
        match self.env.hint_target(target, partition) {
            Some(peer) => {
                // An outstanding listing may still return the hint.
                if let Some(target) = self.local.hints.targets.get_mut(&peer) {
                    target.changed.insert(key.clone());
                }
                self.local.hints.remove(peer, partition, HintUsage::of_record(record_bytes));
            }
            None => self.local.hints.orphans.remove(target, partition, HintUsage::of_record(record_bytes)),
        }
        self.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        self.local.items.record_removal(key);
        if self.env.has_bug(InjectedBug::KeepActorAfterHandoff) {
            return;
        }
        // A later hint for the item may have some of this one's dots and lack others: I1 (dots are unique).
        self.local.issuers.remove(&(partition, Some(epoch)));
    }

    /// Moves the corrupt record of an item to quarantine, or removes an intact file row together with its files.
    pub(crate) fn quarantine_item(&mut self, partition: PartitionId, key: &ItemKey, corrupt: Bytes) {
        self.log_quarantine(key);
        if let Some(row) = StoredRow::decode(key, &corrupt).and_then(StoredItem::from_row) {
            let at = ItemRef::new(partition, key);
            self.assign_files(at, Some(&row), &mut StoredItem::encode(Siblings::default()));
            self.update_tree(at, Some(row.summary(key)), None);
            self.update_indexes(partition, key, row.item.due_times(), DueTimes::default());
        } else {
            self.local.batch.mutations.push(Mutation { partition, key: key.quarantine_key(), value: Some(corrupt) });
            // The corrupt record's contribution to the Merkle tree is unknown, so it cannot be subtracted.
            self.local.trees.rebuild(partition);
        }
        self.local.batch.mutations.push(Mutation { partition, key: key.as_bytes().clone(), value: None });
        self.write_digest(partition, &ListedItem::absent(key.as_bytes().clone()), &[]);
        self.local.items.record_removal(key);
    }

    /// Moves a corrupt hint to quarantine and removes it from the hint usage.
    pub(crate) fn quarantine_hint(&mut self, key: &ItemKey, corrupt: &Bytes) {
        let Some(HintId { target, partition, .. }) = key.hint_id() else { return };
        // This turn has already overwritten the corrupt record.
        if self.local.items.is_written(key) {
            return;
        }
        self.env.counters.hints_corrupt += 1;
        self.env.counters.purge_disturbances += 1;
        self.local.hints.orphans.report(key, OrphanReason::Corrupt);
        let target =
            self.env.hint_target(target, partition).and_then(|target| self.local.hints.targets.get_mut(&target));
        if let Some(target) = target {
            // A copy in delivery was read before the corruption. Its acknowledgment must not subtract the usage again.
            target.cancel_deliveries(|hint| hint == key);
        }
        let quarantined = Mutation { partition, key: key.quarantine_key(), value: Some(corrupt.clone()) };
        self.local.batch.mutations.push(quarantined);
        self.remove_hint(key, corrupt.len());
    }

    /// Returns the merge of this node's copy of an item with `theirs`, or `None` if the local copy would not change.
    pub(crate) fn joined(
        &self,
        address: &Address,
        ours: Option<&StoredItem>,
        mut theirs: StoredItem,
    ) -> Option<StoredItem> {
        if self.env.has_bug(InjectedBug::JoinDropsPromise) {
            theirs.item.forget_promise();
            theirs.record = theirs.item.to_record();
        }
        let initial_policy = self.env.initial_policy(address.table());
        let are_siblings = |item: &Siblings| {
            item.versions().iter().all(|version| version.policy(initial_policy) == ConflictPolicy::Siblings)
        };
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

    /// Merges an item from a partition transfer into the local copy, if there is enough space.
    pub(crate) fn repair(
        &mut self,
        address: &Address,
        ItemRef { partition, key }: ItemRef<'_>,
        theirs: StoredItem,
        copy: LocalCopy,
        cause: StoreCause,
    ) {
        // Do not replace an unreadable copy here, because other owners may have versions that `theirs` lacks.
        let Ok(ours) = copy else { return };
        if let Some(joined) = self.joined(address, ours.as_ref(), theirs)
            && joined.item.fits_record()
            && self.check_hint_capacity(key, 0, joined.record.len()).is_ok()
            && self
                .check_space_for_item(key, ours.as_ref().map_or(0, |stored| stored.record.len()), joined.record.len())
                .is_ok()
        {
            self.store(partition, key, ours.as_ref(), joined, cause);
        }
    }

    /// Issues the dot (actor ID and counter) that identifies a new version of the item or hint at `key`. `stored` is
    /// the existing local copy, if any, and `item` is that copy with everything that the write has read.
    pub(crate) fn mint(
        &mut self,
        ItemRef { partition, key }: ItemRef<'_>,
        stored: Option<&StoredItem>,
        item: &Siblings,
    ) -> Dot {
        // As after the removal of a hint, a later one may have only some of its dots: I1 (dots are unique).
        if key.is_hint() && self.storage.take_hint_loss() {
            self.local.issuers.retain(|(_, epoch), _| epoch.is_none());
        }
        // A later dot of the same actor would cover the offer without having seen it: I54 (offers are checked).
        let mut lacks_offer = self.local.offered_dots.get(key).is_some_and(|dot| !item.knows(*dot));
        if lacks_offer {
            // A dot that is forgotten here can only cause a needless change of actors.
            if self.local.abandoned_dots.len() >= OFFERED_DOTS_MAX {
                self.local.abandoned_dots.clear();
            }
            self.local.abandoned_dots.extend(self.local.offered_dots.remove(key));
        }
        if self.env.has_bug(InjectedBug::KeepActorAfterOffer) {
            lacks_offer = false;
        }
        let issuer = self.local.issuers.entry((partition, key.hint_id().map(|hint| hint.epoch)));
        let issuer = issuer.or_insert_with(|| DotIssuer::new(self.env.rng.next_u64()));
        let stored = stored.map(|stored| &stored.item);
        if lacks_offer { issuer.next_dot_of_new_actor(stored) } else { issuer.next_dot(stored) }
    }

    /// Records that `dot` is about to leave this node in an offer, without being in the local copy.
    pub(crate) fn add_offered_dot(&mut self, key: &ItemKey, dot: Dot) {
        if self.local.offered_dots.len() >= OFFERED_DOTS_MAX {
            // No new actor has offered any of these dots.
            self.local.issuers.clear();
            self.local.offered_dots.clear();
        }
        self.local.offered_dots.insert(key.clone(), dot);
    }

    /// Forgets the dot of an item's offer, because no peer can have it or no later dot can cover it by mistake.
    pub(crate) fn remove_offered_dot(&mut self, key: &ItemKey) {
        self.local.offered_dots.remove(key);
    }

    /// Returns whether a peer may have an offered dot of an item that the local copy lacks.
    pub(crate) fn has_offered_dot(&self, key: &ItemKey) -> bool {
        self.local.offered_dots.contains_key(key)
    }

    /// Returns whether the local copy of an item and its entry in the feed log are committed and, with `sync`
    /// durability, fsynced. If not, the operation tagged `ticket` is notified once they are.
    pub(crate) fn poll_stored(&mut self, key: &ItemKey, logged: Logged, ticket: Ticket) -> bool {
        let written = logged.has_entry || self.local.items.is_written(key);
        self.local.durability.enqueue(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Returns whether the local copy of an item needs no further fsync under the configured durability. If it does,
    /// the operation tagged `ticket` is notified after that fsync.
    pub(crate) fn poll_durable(&mut self, key: &ItemKey, ticket: Ticket) -> bool {
        let written = self.local.items.is_written(key) && self.local.durability.is_sync();
        self.local.durability.enqueue(key, written, Waiter::Ticket(ticket)).is_some()
    }

    /// Sends a reply once the item at `key` is committed and, with `sync` durability, fsynced.
    pub(crate) fn reply_when_durable(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        let written = self.local.items.is_written(key) && self.local.durability.is_sync();
        let waiter = Waiter::Frame(Output::Reply { source, reply: bytes.into() });
        if let Some(Waiter::Frame(output)) = self.local.durability.enqueue(key, written, waiter) {
            self.env.outbox.push(output);
        }
    }

    /// Sends a reply once the item at `key` is fsynced, regardless of the configured durability.
    pub(crate) fn reply_when_fsynced(&mut self, source: Source, key: &ItemKey, bytes: Bytes) {
        match self.local.durability.is_sync() {
            true => self.reply_when_durable(source, key, bytes),
            // This mode does not track which commit wrote the item, but the next fsync covers all commits.
            false => self.reply_after_next_fsync(source, bytes),
        }
    }

    /// Counts a completed anti-entropy exchange toward this replica's catch-up once the received items are durable.
    /// Otherwise a power loss could remove them from a replica that is already trusted to have them.
    pub(crate) fn verify_when_durable(
        &mut self,
        pair: ExchangePair,
        incarnation: u64,
        peer_unverified: bool,
        peer_votes: ReplicaVotes,
    ) {
        // The new report counts only together with the items of this exchange.
        if self.local.votes.set_partner(pair, peer_votes) {
            self.local.readiness.void_comparison(pair);
        }
        if self.env.has_bug(InjectedBug::VerifyBeforeFsync) {
            return self.mark_compared(pair);
        }
        match peer_unverified {
            true => self.local.readiness.mark_partner_unverified(pair),
            false => self.local.readiness.mark_partner_verified(pair),
        }
        // An exchange with an unverified owner must not count toward a move. The default ID matches no configuration.
        let config_id = if peer_unverified { LayoutId::default() } else { self.env.config_id(pair.partition) };
        self.local.durability.turn_waiters.push(Waiter::Exchange(CompletedExchange { pair, config_id, incarnation }));
    }

    /// Notifies the operation tagged `ticket` once the current event-loop turn and all earlier ones are fsynced,
    /// regardless of the configured durability.
    pub(crate) fn notify_when_fsynced(&mut self, ticket: Ticket) {
        self.local.durability.await_next_fsync(Waiter::Ticket(ticket));
    }

    /// Returns the key among `keys` whose write will be fsynced last, or `None` if none is waiting for an fsync.
    pub(crate) fn newest_unsynced(&self, keys: &[ItemKey]) -> Option<ItemKey> {
        let written = keys.iter().find(|key| self.local.items.is_written(key) && self.local.durability.is_sync());
        let committed = || keys.iter().max_by_key(|key| self.local.durability.unsynced_items.get(*key));
        written.or_else(|| committed().filter(|key| self.local.durability.unsynced_items.contains_key(*key))).cloned()
    }

    /// Returns whether the local copy of an item is still waiting for the fsync that `sync` durability requires.
    pub(crate) fn is_unsynced(&self, key: &[u8]) -> bool {
        self.local.durability.unsynced_items.contains_key(key)
            || self.local.durability.is_sync() && self.local.items.written.contains_key(key)
    }

    /// Returns the keys for which [`Self::is_unsynced`] holds, in no particular order and possibly twice.
    pub(crate) fn unsynced_keys(&self) -> impl Iterator<Item = &ItemKey> {
        let written = self.local.durability.is_sync().then(|| self.local.items.written.keys());
        self.local.durability.unsynced_items.keys().chain(written.into_iter().flatten())
    }

    /// Reports a client's request that ends now to the throttle of background work.
    pub(crate) fn observe_latency(&mut self, source: Source) {
        self.env.observe_latency(self.now.instant, source);
    }

    /// Fails with `DiskFull` if there is too little disk space for new values or hints. `what` names them in the error.
    pub(crate) fn check_space_for_new(&self, what: &str) -> Result<(), Failure> {
        match self.local.disk_level {
            DiskLevel::Normal => Ok(()),
            DiskLevel::Reserve | DiskLevel::Emergency => Err(self.disk_full(what)),
        }
    }

    /// Fails with `DiskFull` if there is too little disk space to grow a record from `before` to `after` bytes.
    pub(crate) fn check_space_for_merge(&self, before: usize, after: usize) -> Result<(), Failure> {
        match self.local.disk_level {
            DiskLevel::Normal | DiskLevel::Reserve => Ok(()),
            DiskLevel::Emergency if after <= before + TOMBSTONE_BYTES => Ok(()),
            DiskLevel::Emergency => Err(self.disk_full("replicated writes that enlarge an item")),
        }
    }

    /// Like [`Self::check_space_for_merge`], for a write that frees space.
    pub(crate) fn check_space_for_freeing(
        &self,
        class: TableClass,
        before: usize,
        after: usize,
    ) -> Result<(), Failure> {
        let DiskSpace { free, reserve } = self.local.disk_space;
        if self.local.disk_level < DiskLevel::Emergency
            || class.frees_space_by_moving()
            || free > reserve / UNTOUCHED_RESERVE_DIVISOR
            || after <= before + TOMBSTONE_BYTES
        {
            return Ok(());
        }
        Err(self.disk_full("the data that a deletion needs"))
    }

    /// Like [`Self::check_space_for_merge`], but also checks the chunk directory if the item at `key` may need it.
    pub(crate) fn check_space_for_item(&self, key: &ItemKey, before: usize, after: usize) -> Result<(), Failure> {
        if self.local.files.level == DiskLevel::Emergency && after > before + TOMBSTONE_BYTES && !key.is_hint() {
            self.check_space_for_file(ItemKey::table_of(key.as_bytes()), after)?;
        }
        self.check_space_for_merge(before, after)
    }

    /// Fails with `DiskFull` if a value of `bytes` bytes needs a chunk file, and the directory is below its reserve.
    pub(crate) fn check_space_for_file(&self, table: &[u8], bytes: usize) -> Result<(), Failure> {
        if self.local.files.level == DiskLevel::Normal || !self.needs_file(table, bytes) {
            return Ok(());
        }
        let name = self.env.view.roster.name_of(self.env.view.me);
        let DiskSpace { free, reserve } = self.local.files.space;
        let message = format!(
            "cannot store object chunks: the chunk directory of {name} is nearly out of space or inodes (free bytes: \
             {free}, disk_reserve: {reserve}); reads and deletes still work; free up space or write through another \
             node"
        );
        Err(Failure::new(FailureCode::DiskFull, message))
    }

    fn disk_full(&self, what: &str) -> Failure {
        let name = self.env.view.roster.name_of(self.env.view.me);
        let DiskSpace { free, reserve } = self.local.disk_space;
        let message = format!(
            "cannot store {what}: the disk of {name} is nearly full (free bytes: {free}, disk_reserve: {reserve}); \
             reads and deletes still work; free up disk space or write through another node"
        );
        Failure::new(FailureCode::DiskFull, message)
    }

    /// Checks that a hint may grow from `before` to `after` bytes. Fails if the node is leaving, the disk is nearly
    /// full or the target's hint limit is reached. Keys that are not hints always pass.
    pub(crate) fn check_hint_capacity(&self, key: &ItemKey, before: usize, after: usize) -> Result<(), Failure> {
        let Some(HintId { target, .. }) = key.hint_id() else { return Ok(()) };
        if self.env.view.is_leaving() {
            let message = "cannot store a hint: this node is leaving the cluster; retry on another node";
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
            "cannot store a hint: this shard has {used_bytes} bytes of hints for {name} and the limit is {limit}; \
             bring {name} back online or raise hint_bytes_max"
        );
        Err(Failure::overloaded(message, HINTS_FULL_RETRY_AFTER))
    }

    /// Returns whether this node's copy of `partition` may lack acknowledged writes; see I4 (unknown is not absent).
    pub(crate) fn is_unverified(&self, partition: PartitionId) -> bool {
        self.local.readiness.is_unverified(partition)
    }

    /// Returns whether recovery from possible data loss or a partition move is waiting for anti-entropy on the given
    /// partition with the given peer.
    pub(crate) fn awaits_exchange(&self, pair: ExchangePair) -> bool {
        self.is_unverified(pair.partition) || self.local.readiness.move_awaits(pair) || self.copy_check_awaits(pair)
    }

    /// Handles the discovery that records of a partition have been lost or have changed without a write.
    pub(crate) fn handle_lost_records(&mut self, partition: PartitionId) {
        self.env.counters.purge_disturbances += 1;
        self.local.incarnations.renew(partition);
        // The repaired records may have some dots of this node's actors and lack others: I1 (dots are unique).
        self.rotate_actors_after_loss(partition);
        for pair in pairs_of(self.env, partition) {
            self.local.repaired_in_epoch.remove(&pair);
            self.notify(ShardEvent::ExchangeNeeded(pair));
        }
    }

    fn rotate_actors_after_loss(&mut self, partition: PartitionId) {
        if self.env.has_bug(InjectedBug::KeepActorAfterRecordLoss) {
            return;
        }
        self.local.rotate_actors(partition);
    }

    /// Records that a partition that may have lost writes has durably received everything that the given peer could
    /// read. If that was the last required anti-entropy exchange, the partition counts toward read quorums again.
    pub(crate) fn mark_compared(&mut self, pair: ExchangePair) {
        self.local.readiness.mark_compared(pair);
        if self.env.has_bug(InjectedBug::RecoverFromOneOwner) {
            pairs_of(self.env, pair.partition).for_each(|other| self.local.readiness.mark_compared(other));
        }
        self.local.verify_if_complete(self.env, pair.partition);
    }

    /// Adds versions from a peer's item `theirs` to the recent-writes log if the local item `ours` already has a newer
    /// version. This replica acknowledges such late writes but may never store them. Logging them lets it still
    /// recognize their retries: I3 (retries are idempotent).
    pub(crate) fn log_late_writes(
        &mut self,
        ItemRef { partition, key }: ItemRef<'_>,
        ours: &Siblings,
        theirs: &Siblings,
    ) {
        let newest = ours.hlc();
        for version in
            theirs.versions().iter().filter(|version| version.hlc <= newest && ours.version(version.dot).is_none())
        {
            if let Some(log) = self.local.logs.get_mut(partition)
                && log.uses_of(version.origin.write_id, key).next().is_none()
            {
                log.record(key, version);
                self.local.items.dirty_partitions.insert(partition);
            }
        }
    }

    /// Looks up `write_id` in the recent-writes log to detect a retry. Returns the dot and request fingerprint of each
    /// matching write to the item.
    pub(crate) fn logged_writes(
        &self,
        ItemRef { partition, key }: ItemRef<'_>,
        write_id: WriteId,
    ) -> impl Iterator<Item = (Dot, RequestFingerprint)> {
        self.local.logs.get(partition).into_iter().flat_map(move |log| log.uses_of(write_id, key))
    }
}

/// Returns the changes that `batch` makes to the digest index of `partition`, in order. A read of the storage may not
/// see them yet.
fn uncommitted_digests(batch: &Batch, partition: PartitionId) -> impl Iterator<Item = ListedItem> {
    let mut codec = DigestCodec::default();
    let rows = batch.mutations.iter().filter(move |row| row.partition == partition);
    rows.filter_map(move |row| {
        Some(codec.decode(DigestKey::parse(&row.key)?, row.value.as_deref().unwrap_or_default()))
    })
}
