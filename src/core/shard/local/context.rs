//! The methods of `ShardContext` that give access to the time, the shard's state, the event queue and storage listings.

use bytes::Bytes;
use quorate_protocol::replica::{
    DigestRange, FeedRange, HintKind, HintPage, HintRange, ItemKey, ItemPage, ItemRange, KeyRange, Lookup, Mutation,
    PinId, PinnedRead, ReadId, ScanRange, Storage,
};
use quorate_protocol::types::PartitionId;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body, Failure, Header, Kind};

use super::{HintTarget, LocalState, ShardContext, ShardEvent, TreePageResult};
use crate::anti_entropy::ExchangePair;
use crate::env::{Now, ShardEnv, Source};

impl<'a> ShardContext<'a> {
    pub(crate) fn new(
        now: Now,
        env: &'a mut ShardEnv,
        local: &'a mut LocalState,
        storage: &'a mut dyn Storage,
    ) -> Self {
        Self { now, env, local, storage }
    }

    pub(crate) fn now(&self) -> Now {
        self.now
    }

    pub(crate) fn env(&self) -> &ShardEnv {
        self.env
    }

    pub(crate) fn env_mut(&mut self) -> &mut ShardEnv {
        self.env
    }

    pub(crate) fn local(&self) -> &LocalState {
        self.local
    }

    pub(crate) fn local_mut(&mut self) -> &mut LocalState {
        self.local
    }

    pub(crate) fn hint_target_mut(&mut self, peer: PeerIndex) -> Option<&mut HintTarget> {
        self.local.hints.targets.get_mut(&peer)
    }

    /// Queues an event for the shard's other state machines, which receive it before the shard handles its next input.
    pub(crate) fn notify(&mut self, event: ShardEvent) {
        self.local.events.push(event);
    }

    /// Removes and returns the queued events, or `None` if there are none.
    pub(crate) fn take_events(&mut self) -> Option<Vec<ShardEvent>> {
        (!self.local.events.is_empty()).then(|| std::mem::take(&mut self.local.events))
    }

    /// Sends a background request to another owner of a partition, and returns the ID that identifies its response.
    pub(crate) fn send_rpc(&mut self, pair: ExchangePair, kind: Kind, body: &impl Body) -> u64 {
        self.env.send_rpc(self.now, pair, kind, body)
    }

    /// Fails with `TimedOut` if a request's deadline passed before the shard could start it. See
    /// [`ShardEnv::check_deadline`].
    pub(crate) fn check_deadline(&mut self, source: Source, header: &Header) -> Result<(), Failure> {
        self.env.check_deadline(self.now, source, header)
    }

    /// Adds a metadata write to the shard's next commit. Items and hints must go through `store` instead.
    pub(crate) fn write_metadata(&mut self, mutation: Mutation) {
        self.local.batch.mutations.push(mutation);
    }

    /// Deletes the row of a key hint in the next commit, and counts it toward the next compaction.
    pub(crate) fn delete_key_hint(&mut self, partition: PartitionId, row: &ItemKey) {
        self.local.batch.replaced_hint_bytes += row.as_bytes().len();
        self.write_metadata(Mutation { partition, key: row.as_bytes().clone(), value: None });
    }

    /// Asks the storage to cache the item that is stored next.
    pub(crate) fn cache_next_write(&mut self) {
        self.local.batch.coordinated.push(self.local.batch.mutations.len());
    }

    /// Reserves an ID that matches an asynchronous storage scan with its result.
    pub(crate) fn next_read_id(&mut self) -> ReadId {
        self.local.items.next_read_id()
    }

    pub(crate) fn list_items(&mut self, id: ReadId, range: ItemRange) {
        self.storage.list_items(id, range);
    }

    /// Looks up a committed row that holds no record. Items and hints must go through `read_local` instead.
    pub(crate) fn read_row(&mut self, id: ReadId, partition: PartitionId, row: &ItemKey) -> Lookup {
        self.storage.read(id, partition, row)
    }

    pub(crate) fn list_hints(&mut self, id: ReadId, range: HintRange) {
        let listed = (range.target, range.partition);
        let is_listed = |key: &ItemKey| key.hint_id().is_some_and(|hint| (hint.target, hint.partition) == listed);
        let is_from_start = range.kind == HintKind::Record && range.after.is_none();
        if is_from_start && !self.local.items.uncommitted_hints().iter().any(is_listed) {
            self.local.hints.full_listings.insert(id, listed);
        }
        self.storage.list_hints(id, range);
    }

    /// Stops counting the hints that the listing `id` shows to be gone. `page` is `None` if it failed.
    pub(crate) fn forget_lost_hints(&mut self, id: ReadId, page: Option<&HintPage>) {
        let lost = self.local.hints.finish_listing(self.env, id, page);
        self.env.counters.hints_corrupt += lost;
        self.env.counters.purge_disturbances += u64::from(lost > 0);
    }

    pub(crate) fn read_feed(&mut self, id: ReadId, range: FeedRange) {
        self.storage.read_feed(id, range);
    }

    /// Deletes the rows of the feed log that exceed its limits.
    pub(crate) fn trim_feed(&mut self) {
        self.local.feed.trim(self.now.instant, self.env, self.local.disk_level);
    }

    pub(crate) fn read_range(&mut self, id: ReadId, range: KeyRange) {
        self.storage.read_range(id, range);
    }

    pub(crate) fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange) {
        self.storage.scan(id, partition, range);
    }

    pub(crate) fn pin(&mut self, pin: PinId) {
        self.storage.pin(pin);
    }

    pub(crate) fn unpin(&mut self, pin: PinId) {
        self.storage.unpin(pin);
    }

    pub(crate) fn read_pinned(&mut self, id: ReadId, pin: PinId, partition: PartitionId, read: PinnedRead) {
        self.storage.read_pinned(id, pin, partition, read);
    }

    pub(crate) fn list_digests(&mut self, id: ReadId, range: DigestRange) {
        self.storage.list_digests(id, range);
    }

    /// Starts the next page of items for a Merkle tree build or scrub, if one is due. Returns the partition and the key
    /// to read after.
    pub(crate) fn start_tree_page(&mut self) -> Option<(PartitionId, Option<Bytes>)> {
        self.local.trees.start_page(self.now, |partition| {
            super::uncommitted_digests(&self.local.batch, partition)
                .map(|item| (item.key.clone(), (!item.is_absent()).then(|| item.summary())))
        })
    }

    /// Adds a page of items to the Merkle tree being built or scrubbed. `page` is `None` if the read failed.
    pub(crate) fn finish_tree_page(&mut self, page: Option<ItemPage>) -> TreePageResult {
        self.local.trees.finish_page(self.now, page, self.env.view.layout.partition_bits(), &self.env.throttle)
    }

    /// Updates hints, actor IDs and data loss recovery after a partition's replica sets changed. See
    /// [`LocalState::handle_config_change`].
    pub(crate) fn handle_config_change(&mut self, partition: PartitionId) {
        self.local.handle_config_change(self.now, self.env, partition);
    }

    /// Marks a partition as possibly lacking acknowledged writes, because the disk had no record that this node owns
    /// it. See [`LocalState::mark_lost`].
    pub(crate) fn mark_lost(&mut self, partition: PartitionId) {
        self.local.mark_lost(self.env, partition);
    }

    /// See [`LocalState::mark_votes_lost`].
    pub(crate) fn mark_votes_lost(&mut self, partition: PartitionId) {
        self.local.mark_votes_lost(self.env, partition);
    }

    /// Lets a partition count toward read quorums again if its recovery from possible data loss is complete. See
    /// [`LocalState::verify_if_complete`].
    pub(crate) fn verify_if_complete(&mut self, partition: PartitionId) {
        self.local.verify_if_complete(self.env, partition);
    }
}
