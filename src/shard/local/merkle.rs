//! The Merkle trees of a shard's partitions, including their background builds and periodic scrubs.
//!
//! Every write updates the live tree, so it describes what *should* be on disk. A scrub builds a second tree from what
//! *is* on disk. If the two differ, data changed without a write. The second tree then replaces the first, the next
//! exchange finds the differing leaf, and `repair` restores the corrupt item.
//!
//! Trees are persisted across clean restarts:
//!
//! 1. At a clean shutdown, after the last commit, every ready tree is stored in its partition's column family.
//! 2. At startup, stored trees are loaded. Missing or invalid trees are built in the background.
//! 3. The first batch that changes a partition also deletes its stored tree.
//!
//! A stored tree therefore always matches the stored items, even after a crash or a power loss.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{MerkleTree, TreeMetadata};
use quorate_protocol::replica::{Batch, ItemPage, KeyKind, Mutation, is_in_hints_family};
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use crate::env::{Now, Throttle};

/// Pause between pages of 1,024 items while building a missing tree. It limits the build to about 100,000 items per
/// second and leaves time for requests.
const BUILD_PAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Pause between pages during a scrub. It limits the scrub to about 5,000 items per second.
const SCRUB_PAGE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two scrubs of a partition.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of Merkle trees persisted in one batch. Each takes up to 40 KiB.
const TREES_PER_BATCH: usize = 64;
/// Delay before a tree build or scrub continues after a page could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The purpose of a partition's Merkle tree: anti-entropy or scrubbing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TreeKind {
    /// The tree that anti-entropy exchanges use.
    Live,
    /// The tree that a scrub builds from disk to compare with the live tree.
    Scrub,
}

/// The Merkle trees of a shard's partitions, with the queues of pending builds and scrubs.
#[derive(Debug, Default)]
pub(crate) struct MerkleTrees {
    live: BTreeMap<PartitionId, MerkleTree>,
    scrubbing: BTreeMap<PartitionId, MerkleTree>,
    build_queue: VecDeque<PartitionId>,
    scrub_queue: VecDeque<PartitionId>,
    /// The tree for which a page of items is being read.
    reading: Option<(PartitionId, TreeKind)>,
    /// Whether the page of items being read belongs to a canceled Merkle tree build.
    stale: bool,
    not_before: Option<Instant>,
    /// The time at which each live tree was last built from disk.
    scrubbed_at: BTreeMap<PartitionId, WallTime>,
    /// The partitions whose Merkle tree is saved on disk. The next write to such a partition must delete the saved
    /// tree, which it makes outdated.
    stored: BTreeSet<PartitionId>,
    /// The partitions whose Merkle tree need not be saved again, because the disk already has the current tree and the
    /// time of its last scrub.
    stored_up_to_date: BTreeSet<PartitionId>,
}

/// The outcome of adding a page of items to a Merkle tree that is being built or scrubbed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TreePageResult {
    /// The tree is not complete yet.
    InProgress,
    /// A missing tree has been built.
    Built,
    /// A scrub finished and found that the data on disk matches the live tree.
    Scrubbed,
    /// A scrub finished and found that this partition's data changed without a write.
    Mismatch(PartitionId),
}

impl MerkleTrees {
    pub(crate) fn get(&self, partition: PartitionId) -> Option<&MerkleTree> {
        self.live.get(&partition)
    }

    pub(crate) fn is_ready(&self, partition: PartitionId) -> bool {
        self.live.get(&partition).is_some_and(MerkleTree::is_ready)
    }

    /// Updates the Merkle trees of `partition` after an item's hash changed from `before` to `after`.
    pub(super) fn update(&mut self, partition: PartitionId, key: &Bytes, bits: u32, before: Option<u64>, after: u64) {
        for trees in [&mut self.live, &mut self.scrubbing] {
            if let Some(tree) = trees.get_mut(&partition) {
                tree.update(key, bits, before, after);
            }
        }
    }

    /// Queues a build of the partition's Merkle tree, unless it is ready or already queued.
    pub(crate) fn schedule_build(&mut self, partition: PartitionId) {
        if !self.is_ready(partition) && !self.build_queue.contains(&partition) {
            self.live.entry(partition).or_default();
            self.build_queue.push_back(partition);
        }
    }

    /// Discards the Merkle trees of a partition that this node has dropped.
    pub(super) fn remove(&mut self, partition: PartitionId) {
        self.stale |= self.reading.is_some_and(|(reading, _)| reading == partition);
        for trees in [&mut self.live, &mut self.scrubbing] {
            trees.remove(&partition);
        }
        for queue in [&mut self.build_queue, &mut self.scrub_queue] {
            queue.retain(|waiting| *waiting != partition);
        }
        self.scrubbed_at.remove(&partition);
        for partitions in [&mut self.stored, &mut self.stored_up_to_date] {
            partitions.remove(&partition);
        }
    }

    /// Rebuilds the Merkle tree of a partition whose data changed other than by a write.
    pub(crate) fn rebuild(&mut self, partition: PartitionId) {
        self.scrubbing.remove(&partition);
        if let Some(tree) = self.live.get_mut(&partition) {
            tree.reset();
        }
        self.stale |= self.reading.is_some_and(|(reading, _)| reading == partition);
        self.schedule_build(partition);
    }

    /// Loads a Merkle tree that an earlier process persisted. Returns `false`, and loads nothing, if the tree is
    /// corrupt or does not match the stored data.
    pub(super) fn load_stored(&mut self, record: &Bytes, partition: PartitionId, bits: u32, sequence: u64) -> bool {
        // The first write deletes the stored tree even if it is invalid.
        self.stored.insert(partition);
        let belongs = |metadata: &TreeMetadata| {
            metadata.partition == partition.as_u16()
                && u32::from(metadata.partition_bits) == bits
                && metadata.sequence == sequence
        };
        let Some((tree, metadata)) = MerkleTree::from_record(record).filter(|(_, metadata)| belongs(metadata)) else {
            return false;
        };
        self.live.insert(partition, tree);
        self.scrubbed_at.insert(partition, WallTime::from_millis(metadata.verified_ms));
        self.stored_up_to_date.insert(partition);
        true
    }

    /// Adds to the write batch a deletion of the persisted Merkle tree of each partition that the batch changes,
    /// because that tree becomes outdated.
    pub(super) fn invalidate_stored(&mut self, batch: &mut Batch) {
        if self.stored.is_empty() {
            return;
        }
        let mut outdated = BTreeSet::new();
        for mutation in &batch.mutations {
            if !is_in_hints_family(&mutation.key) && self.stored.remove(&mutation.partition) {
                self.stored_up_to_date.remove(&mutation.partition);
                outdated.insert(mutation.partition);
            }
        }
        let key = Bytes::from_static(&[KeyKind::Tree as u8]);
        let delete = |partition| Mutation { partition, key: key.clone(), value: None };
        batch.mutations.extend(outdated.into_iter().map(delete));
    }

    /// Returns a write batch that persists up to `TREES_PER_BATCH` Merkle trees, or an empty batch if all fully built
    /// trees are persisted.
    pub(super) fn store_batch(&mut self, bits: u32, sequence: impl Fn(PartitionId) -> u64) -> Batch {
        let mut batch = Batch::default();
        for (partition, tree) in &self.live {
            if batch.mutations.len() == TREES_PER_BATCH {
                break;
            }
            if self.stored_up_to_date.contains(partition) {
                continue;
            }
            let metadata = TreeMetadata {
                partition: partition.as_u16(),
                partition_bits: u8::try_from(bits).unwrap_or(u8::MAX),
                sequence: sequence(*partition),
                verified_ms: self.scrubbed_at.get(partition).map_or(0, |wall_time| wall_time.as_millis()),
            };
            let Some(record) = tree.to_record(metadata) else { continue };
            let key = Bytes::from_static(&[KeyKind::Tree as u8]);
            batch.mutations.push(Mutation { partition: *partition, key, value: Some(record) });
            self.stored.insert(*partition);
            self.stored_up_to_date.insert(*partition);
        }
        batch
    }

    /// Queues a scrub of every local partition.
    pub(crate) fn scrub_all(&mut self) {
        self.scrub_queue = self.live.keys().copied().collect();
    }

    /// Queues a scrub of `partition`. Ignores a dropped partition, even though its data may still be on disk.
    pub(crate) fn schedule_scrub(&mut self, partition: PartitionId) {
        if self.live.contains_key(&partition) && !self.scrub_queue.contains(&partition) {
            self.scrub_queue.push_back(partition);
        }
    }

    /// Queues the partitions that have not been scrubbed for `SCRUB_INTERVAL`.
    fn schedule_due_scrubs(&mut self, wall_time: WallTime) {
        if !self.scrub_queue.is_empty() {
            return;
        }
        let due = |(partition, at): (&PartitionId, &WallTime)| {
            let age = wall_time.as_millis().saturating_sub(at.as_millis());
            (u128::from(age) >= SCRUB_INTERVAL.as_millis()).then_some(*partition)
        };
        self.scrub_queue = self.scrubbed_at.iter().filter_map(due).collect();
    }

    /// Returns the time at which the next page of a tree build or scrub may be read.
    pub(crate) fn next_page_at(&self) -> Option<Instant> {
        // No timer is needed while idle. Anti-entropy polls every second, which suffices to start daily scrubs.
        let idle = self.build_queue.is_empty() && self.scrub_queue.is_empty();
        let waits = self.reading.is_none() && !idle;
        waits.then(|| self.not_before.unwrap_or(Instant::from_nanos(0)))
    }

    /// Starts the next page of items for a Merkle tree build or scrub, if one is due. Returns the partition and the key
    /// after which to read.
    pub(super) fn start_page<I: IntoIterator<Item = (Bytes, u64)>>(
        &mut self,
        now: Now,
        uncommitted: impl FnOnce(PartitionId) -> I,
    ) -> Option<(PartitionId, Option<Bytes>)> {
        if self.reading.is_some() || self.not_before.is_some_and(|at| at > now.instant) {
            return None;
        }
        self.schedule_due_scrubs(now.wall_time);
        let (partition, kind) = match (self.build_queue.front(), self.scrub_queue.front()) {
            (Some(partition), _) => (*partition, TreeKind::Live),
            (None, Some(partition)) => (*partition, TreeKind::Scrub),
            (None, None) => return None,
        };
        let tree = match kind {
            TreeKind::Live => self.live.entry(partition).or_default(),
            TreeKind::Scrub => self.scrubbing.entry(partition).or_default(),
        };
        let after = tree.start_page(uncommitted(partition))?;
        self.reading = Some((partition, kind));
        self.stale = false;
        Some((partition, after))
    }

    /// Adds a page of items to the Merkle tree being built or scrubbed. `page` is `None` if the read failed.
    pub(super) fn finish_page(
        &mut self,
        now: Now,
        page: Option<ItemPage>,
        bits: u32,
        throttle: &Throttle,
    ) -> TreePageResult {
        let Some((partition, kind)) = self.reading.take() else { return TreePageResult::InProgress };
        if self.stale {
            return TreePageResult::InProgress;
        }
        let (trees, queue, pause) = match kind {
            TreeKind::Live => (&mut self.live, &mut self.build_queue, BUILD_PAGE_INTERVAL),
            TreeKind::Scrub => (&mut self.scrubbing, &mut self.scrub_queue, SCRUB_PAGE_INTERVAL),
        };
        let Some(tree) = trees.get_mut(&partition) else { return TreePageResult::InProgress };
        let Some(page) = page else {
            tree.abort_page();
            self.not_before = Some(now.instant.after(RETRY_DELAY));
            // Continue with another partition, which may be readable.
            queue.rotate_left(1);
            return TreePageResult::InProgress;
        };
        tree.finish_page(page.items, page.more, bits);
        self.not_before = Some(now.instant.after(throttle.pause(pause)));
        if !tree.is_ready() {
            return TreePageResult::InProgress;
        }
        self.scrubbed_at.insert(partition, now.wall_time);
        self.stored_up_to_date.remove(&partition);
        queue.retain(|waiting| *waiting != partition);
        if kind == TreeKind::Live {
            return TreePageResult::Built;
        }
        let Some(scrubbed) = self.scrubbing.remove(&partition) else { return TreePageResult::InProgress };
        let root = scrubbed.root();
        match self.live.insert(partition, scrubbed) {
            Some(live) if live.is_ready() && live.root() != root => TreePageResult::Mismatch(partition),
            _ => TreePageResult::Scrubbed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_partition_is_not_scrubbed() {
        let (mut trees, partition) = (MerkleTrees::default(), PartitionId::new(7));
        let now = Now { instant: Instant::from_nanos(0), wall_time: WallTime::from_millis(0) };
        trees.schedule_build(partition);
        assert!(trees.start_page(now, |_| []).is_some());
        let page = ItemPage { items: Vec::new(), records: Vec::new(), more: false };
        assert_eq!(trees.finish_page(now, Some(page), 4, &Throttle::default()), TreePageResult::Built);

        trees.remove(partition);
        // An exchange that finishes after the drop may still request a scrub.
        trees.schedule_scrub(partition);
        assert_eq!(trees.next_page_at(), None);
    }
}
