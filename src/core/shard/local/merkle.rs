//! The Merkle trees of a shard's partitions, including their background builds and periodic scrubs.
//!
//! Trees are built from the digest index. Every write updates the live tree, so it describes what *should* be on disk.
//! The last step of a scrub (see `scrub`) builds a second tree. If the two differ, data changed without a write. The
//! second tree then replaces the first, and the next exchange finds the differing leaf.
//!
//! At startup, a tree is recovered from its checkpoint and the deltas in the recent-writes log, or else built in the
//! background. Three rules maintain I15 (recovered trees match the disk):
//!
//! 1. The batch that changes a record also logs its delta.
//! 2. The batch that trims a delta that the checkpoint needs also writes a new checkpoint.
//! 3. If a tree changes other than by a delta, the batch of that turn replaces or deletes the checkpoint.
//!
//! Items, log and checkpoint share a column family, and a crash keeps a prefix of its batches. A checkpoint therefore
//! needs no fsync, and is never ahead of the items.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{ItemSummary, MerkleTree, TreeMetadata};
use quorate_protocol::replica::{Batch, ItemPage, KeyKind, Mutation, PartitionImage, RecentWrites, RecentWritesLogs};
use quorate_protocol::types::{Instant, PartitionId};

use crate::env::{Now, Throttle};

/// Pause between pages of 1,024 items while building a tree. It limits the build to about 100,000 items per
/// second and leaves time for requests.
const BUILD_PAGE_INTERVAL: Duration = Duration::from_millis(10);
/// The size up to which the last page of a partition is followed by a shorter pause, and the divisor of that pause.
const SHORT_PAGE_ITEMS: usize = 32;
const SHORT_PAGE_DIVISOR: u32 = 32;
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
    /// The partitions whose last page could not be read, with the time of the next attempt. Others continue meanwhile.
    retry_at: BTreeMap<PartitionId, Instant>,
    /// The recent-writes log sequence number of each valid checkpoint.
    checkpoints: BTreeMap<PartitionId, u64>,
    /// The partitions whose checkpoint the current turn must replace, or delete if the tree is not ready.
    outdated: BTreeSet<PartitionId>,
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

    /// Updates the Merkle trees of `partition` after an item changed from `before` to `after`.
    pub(super) fn update(
        &mut self,
        partition: PartitionId,
        key: &Bytes,
        bits: u32,
        before: Option<ItemSummary>,
        after: Option<ItemSummary>,
    ) {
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
        self.checkpoints.remove(&partition);
        self.outdated.remove(&partition);
    }

    /// Rebuilds the Merkle tree of a partition whose data changed other than by a write.
    pub(crate) fn rebuild(&mut self, partition: PartitionId) {
        self.scrubbing.remove(&partition);
        if let Some(tree) = self.live.get_mut(&partition) {
            tree.reset();
            self.outdated.insert(partition);
        }
        self.stale |= self.reading.is_some_and(|(reading, _)| reading == partition);
        self.schedule_build(partition);
    }

    /// Recovers a Merkle tree from its checkpoint and the recent-writes log. Returns `false` if the tree must be built.
    pub(super) fn recover(&mut self, partition: PartitionId, image: &PartitionImage, bits: u32) -> bool {
        let Some(record) = &image.tree else { return false };
        let recovered = MerkleTree::from_record(record)
            .filter(|(_, metadata)| {
                metadata.partition == partition.as_u16() && u32::from(metadata.partition_bits) == bits
            })
            .and_then(|(tree, metadata)| {
                let deltas = RecentWrites::deltas_after(&image.log, metadata.sequence)?;
                Some((deltas.into_iter().try_fold(tree, MerkleTree::replay)?, metadata))
            });
        let Some((tree, metadata)) = recovered else {
            // A checkpoint that is ahead of the log would appear valid once the log has grown.
            self.outdated.insert(partition);
            return false;
        };
        self.live.insert(partition, tree);
        self.checkpoints.insert(partition, metadata.sequence);
        true
    }

    /// Schedules a checkpoint for the current turn if `log` no longer reaches back to the previous one, or has just
    /// received its first entry. A checkpoint of an empty log would appear current if the entire log were lost.
    pub(super) fn handle_log_flush(&mut self, partition: PartitionId, log: &RecentWrites) {
        if self.checkpoints.get(&partition).is_some_and(|sequence| *sequence < log.last_trimmed().max(1)) {
            self.outdated.insert(partition);
        }
    }

    pub(super) fn has_outdated_checkpoints(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Replaces or deletes the outdated checkpoints in `batch`, into which `logs` must already have been flushed.
    pub(super) fn write_checkpoints(&mut self, logs: &RecentWritesLogs, bits: u32, batch: &mut Batch) {
        while let Some(partition) = self.outdated.pop_first() {
            let Some(log) = logs.get(partition) else { continue };
            let metadata = TreeMetadata {
                partition: partition.as_u16(),
                partition_bits: u8::try_from(bits).unwrap_or(u8::MAX),
                sequence: log.last(),
            };
            let record = self.live.get(&partition).and_then(|tree| tree.to_record(metadata));
            match record {
                Some(_) => self.checkpoints.insert(partition, metadata.sequence),
                None => self.checkpoints.remove(&partition),
            };
            batch.mutations.push(checkpoint_mutation(partition, record));
        }
    }

    /// Returns whether a comparison of the partition's tree with its digest index is queued or running.
    pub(super) fn is_scrubbing(&self, partition: PartitionId) -> bool {
        self.scrub_queue.contains(&partition)
    }

    /// Returns the total size of a partition's records, or of those counted so far while its tree is being built.
    pub(super) fn record_bytes(&self, partition: PartitionId) -> u64 {
        self.live.get(&partition).map_or(0, |tree| tree.usage().total().bytes)
    }

    /// Queues a scrub of `partition`. Ignores a dropped partition, even though its data may still be on disk.
    pub(crate) fn schedule_scrub(&mut self, partition: PartitionId) {
        if self.live.contains_key(&partition) && !self.scrub_queue.contains(&partition) {
            self.scrub_queue.push_back(partition);
        }
    }

    /// Returns the time at which the next page of a tree build or scrub may be read.
    pub(crate) fn next_page_at(&self) -> Option<Instant> {
        // No timer is needed while idle. Anti-entropy polls every second, which suffices to start daily scrubs.
        let queued = self.build_queue.iter().chain(&self.scrub_queue);
        let first = queued.map(|partition| self.retry_at.get(partition).copied().unwrap_or_default()).min()?;
        self.reading.is_none().then(|| first.max(self.not_before.unwrap_or_default()))
    }

    /// Starts the next page of items for a Merkle tree build or scrub, if one is due. Returns the partition and the key
    /// after which to read.
    pub(super) fn start_page<I: IntoIterator<Item = (Bytes, Option<ItemSummary>)>>(
        &mut self,
        now: Now,
        uncommitted: impl FnOnce(PartitionId) -> I,
    ) -> Option<(PartitionId, Option<Bytes>)> {
        if self.reading.is_some() || self.not_before.is_some_and(|at| at > now.instant) {
            return None;
        }
        self.retry_at.retain(|_, at| *at > now.instant);
        let is_due = |partition: &&PartitionId| !self.retry_at.contains_key(partition);
        let (partition, kind) = match (self.build_queue.iter().find(is_due), self.scrub_queue.iter().find(is_due)) {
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
            TreeKind::Live => (&mut self.live, &mut self.build_queue, throttle.pause(BUILD_PAGE_INTERVAL)),
            // A scrub has a deadline, so it is not throttled.
            TreeKind::Scrub => (&mut self.scrubbing, &mut self.scrub_queue, BUILD_PAGE_INTERVAL),
        };
        let Some(tree) = trees.get_mut(&partition) else { return TreePageResult::InProgress };
        let Some(page) = page else {
            tree.abort_page();
            self.retry_at.insert(partition, now.instant.after(RETRY_DELAY));
            return TreePageResult::InProgress;
        };
        // Otherwise a node would take ten seconds to start with a thousand empty partitions.
        let pause = if page.more || page.items.len() > SHORT_PAGE_ITEMS { pause } else { pause / SHORT_PAGE_DIVISOR };
        tree.finish_page(page.items, page.more, bits);
        self.not_before = Some(now.instant.after(pause));
        if !tree.is_ready() {
            return TreePageResult::InProgress;
        }
        self.outdated.insert(partition);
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

/// Returns the mutation that stores or deletes the checkpoint of a partition's Merkle tree.
pub(super) fn checkpoint_mutation(partition: PartitionId, record: Option<Bytes>) -> Mutation {
    Mutation { partition, key: Bytes::from_static(&[KeyKind::Tree as u8]), value: record }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;

    use super::*;

    #[test]
    fn failing_build_does_not_block_the_scrub_of_another_partition() {
        let mut trees = MerkleTrees::default();
        let [intact, failing] = [1, 2].map(PartitionId::new);
        let mut now = Now { instant: Instant::from_nanos(0), wall_time: WallTime::from_millis(0) };
        trees.schedule_build(failing);
        trees.schedule_build(intact);
        trees.schedule_scrub(intact);
        for expected in [failing, intact, intact, failing] {
            now.instant = trees.next_page_at().unwrap();
            assert_eq!(trees.start_page(now, |_| []), Some((expected, None)));
            trees.finish_page(now, (expected == intact).then(ItemPage::default), 4, &Throttle::default());
        }
        assert!(!trees.is_scrubbing(intact));
    }

    #[test]
    fn dropped_partition_is_not_scrubbed() {
        let mut trees = MerkleTrees::default();
        let partition = PartitionId::new(7);
        let now = Now { instant: Instant::from_nanos(0), wall_time: WallTime::from_millis(0) };
        trees.schedule_build(partition);
        assert!(trees.start_page(now, |_| []).is_some());
        let page = ItemPage { items: Vec::new(), records: Vec::new(), more: false };
        assert_eq!(trees.finish_page(now, Some(page), 4, &Throttle::default()), TreePageResult::Built);

        trees.remove(partition);
        trees.schedule_scrub(partition);
        assert_eq!(trees.next_page_at(), None);
    }
}
