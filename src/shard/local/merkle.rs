//! The hash trees of a shard's partitions: built in the background, and built again now and then to find rot.
//!
//! A tree is kept in step by writes, so it says what *should* be on the disk. Verifying builds a second one from what
//! *is* there. Where the two differ, bytes changed without a write: the second takes the first one's place, the next
//! exchange finds the leaf, and the damaged copy is restored (`repair`).
//!
//! ```text
//!   clean stop    after the last commit, every ready tree is stored in its partition's column family
//!   start         what is stored is taken; what is not there, or makes no sense, is built in the background
//!   first write   the batch that changes a partition also deletes its stored tree
//! ```
//!
//! Invariant: a stored tree is that of what is stored beside it, whenever the process or the machine ends.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::{MerkleTree, TreeMetadata};
use quorate_protocol::replica::{Batch, ItemPage, KeyKind, Mutation, is_in_hints_family};
use quorate_protocol::types::{Instant, PartitionId, WallTime};

use crate::env::{Now, Throttle};

/// Between two pages of 1,024 items of a tree that is missing: 100,000 items a second at most, and requests in between.
const BUILD_PAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Between two pages of verifying: 5,000 items a second at most.
const SCRUB_PAGE_INTERVAL: Duration = Duration::from_millis(200);
/// Between two verifications of a partition.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// Trees stored in one batch, of up to 40 KiB each.
const TREES_PER_BATCH: usize = 64;
/// After a page that could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Which of a partition's two trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TreeKind {
    /// The one that exchanges go by.
    Live,
    /// The one that is built to be compared with it.
    Scrub,
}

/// Trees, ready or on their way.
#[derive(Debug, Default)]
pub(crate) struct MerkleTrees {
    live: BTreeMap<PartitionId, MerkleTree>,
    scrubbing: BTreeMap<PartitionId, MerkleTree>,
    build_queue: VecDeque<PartitionId>,
    scrub_queue: VecDeque<PartitionId>,
    /// The page that is being read.
    reading: Option<(PartitionId, TreeKind)>,
    /// The page that is being read belongs to a build that was given up.
    stale: bool,
    not_before: Option<Instant>,
    /// When each kept tree was last built from what is on the disk.
    scrubbed_at: BTreeMap<PartitionId, WallTime>,
    /// Partitions with a stored tree: the next write deletes it ..
    stored: BTreeSet<PartitionId>,
    /// .. and those of them whose stored tree says all that the kept one does.
    stored_up_to_date: BTreeSet<PartitionId>,
}

/// What became of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TreePageResult {
    /// Not the end of a tree.
    InProgress,
    /// The tree that was missing is there.
    Built,
    /// What is on the disk is what it should be.
    Scrubbed,
    /// Bytes of this partition changed without a write.
    Mismatch(PartitionId),
}

impl MerkleTrees {
    pub(crate) fn get(&self, partition: PartitionId) -> Option<&MerkleTree> {
        self.live.get(&partition)
    }

    pub(crate) fn is_ready(&self, partition: PartitionId) -> bool {
        self.live.get(&partition).is_some_and(MerkleTree::is_ready)
    }

    /// An item changed.
    pub(crate) fn update(&mut self, partition: PartitionId, key: &Bytes, bits: u32, before: Option<u64>, after: u64) {
        for trees in [&mut self.live, &mut self.scrubbing] {
            if let Some(tree) = trees.get_mut(&partition) {
                tree.update(key, bits, before, after);
            }
        }
    }

    /// Has a tree built, unless it is or will be.
    pub(crate) fn schedule_build(&mut self, partition: PartitionId) {
        if !self.is_ready(partition) && !self.build_queue.contains(&partition) {
            self.live.entry(partition).or_default();
            self.build_queue.push_back(partition);
        }
    }

    /// Forgets the trees of a partition that this node has no more.
    pub(crate) fn remove(&mut self, partition: PartitionId) {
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

    /// Has a tree built again from nothing: something else than a write changed the partition.
    pub(crate) fn rebuild(&mut self, partition: PartitionId) {
        self.scrubbing.remove(&partition);
        if let Some(tree) = self.live.get_mut(&partition) {
            tree.reset();
        }
        self.stale |= self.reading.is_some_and(|(reading, _)| reading == partition);
        self.schedule_build(partition);
    }

    /// Takes a tree that an earlier process stored. False when it is damaged, or not of what is stored: then there is
    /// none.
    pub(super) fn load_stored(&mut self, record: &Bytes, partition: PartitionId, bits: u32, sequence: u64) -> bool {
        // Whatever it is, the first write deletes it.
        self.stored.insert(partition);
        let belongs = |stamp: &TreeMetadata| {
            stamp.partition == partition.as_u16()
                && u32::from(stamp.partition_bits) == bits
                && stamp.sequence == sequence
        };
        let Some((tree, stamp)) = MerkleTree::from_record(record).filter(|(_, stamp)| belongs(stamp)) else {
            return false;
        };
        self.live.insert(partition, tree);
        self.scrubbed_at.insert(partition, WallTime::from_millis(stamp.verified_ms));
        self.stored_up_to_date.insert(partition);
        true
    }

    /// Deletes, in the same batch, the stored trees of the partitions that a batch changes.
    pub(crate) fn invalidate_stored(&mut self, batch: &mut Batch) {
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

    /// Some of the trees that are not on the disk as they are here; none when all are.
    pub(crate) fn store_batch(&mut self, bits: u32, sequence: impl Fn(PartitionId) -> u64) -> Batch {
        let mut batch = Batch::default();
        for (partition, tree) in &self.live {
            if batch.mutations.len() == TREES_PER_BATCH {
                break;
            }
            if self.stored_up_to_date.contains(partition) {
                continue;
            }
            let stamp = TreeMetadata {
                partition: partition.as_u16(),
                partition_bits: u8::try_from(bits).unwrap_or(u8::MAX),
                sequence: sequence(*partition),
                verified_ms: self.scrubbed_at.get(partition).map_or(0, |wall_time| wall_time.as_millis()),
            };
            let Some(record) = tree.to_record(stamp) else { continue };
            let key = Bytes::from_static(&[KeyKind::Tree as u8]);
            batch.mutations.push(Mutation { partition: *partition, key, value: Some(record) });
            self.stored.insert(*partition);
            self.stored_up_to_date.insert(*partition);
        }
        batch
    }

    /// Has all trees compared with what is on the disk.
    pub(crate) fn scrub_all(&mut self) {
        self.scrub_queue = self.live.keys().copied().collect();
    }

    /// Has one compared with what is on the disk. One that was given back meanwhile may still be there.
    pub(crate) fn schedule_scrub(&mut self, partition: PartitionId) {
        if self.live.contains_key(&partition) && !self.scrub_queue.contains(&partition) {
            self.scrub_queue.push_back(partition);
        }
    }

    /// Has those compared that were not for a day.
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

    /// When the next page may be read.
    pub(crate) fn next_page_at(&self) -> Option<Instant> {
        // Without work: the schedule is looked at every second, and that is often enough for a day.
        let idle = self.build_queue.is_empty() && self.scrub_queue.is_empty();
        let waits = self.reading.is_none() && !idle;
        waits.then(|| self.not_before.unwrap_or(Instant::from_nanos(0)))
    }

    /// Which page to read next: a partition, and after which key.
    pub(crate) fn start_page<I: IntoIterator<Item = (Bytes, u64)>>(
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

    /// Takes the page, or that it could not be read.
    pub(crate) fn finish_page(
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
            // Another partition's may be readable.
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
    fn nothing_is_read_of_a_partition_that_was_given_back() {
        let (mut trees, partition) = (MerkleTrees::default(), PartitionId::new(7));
        let now = Now { instant: Instant::from_nanos(0), wall_time: WallTime::from_millis(0) };
        trees.schedule_build(partition);
        assert!(trees.start_page(now, |_| []).is_some());
        let page = ItemPage { items: Vec::new(), records: Vec::new(), more: false };
        assert_eq!(trees.finish_page(now, Some(page), 4, &Throttle::default()), TreePageResult::Built);

        trees.remove(partition);
        // An exchange that was under way ends only now, and wants to know whether the disk is to blame.
        trees.schedule_scrub(partition);
        assert_eq!(trees.next_page_at(), None);
    }
}
