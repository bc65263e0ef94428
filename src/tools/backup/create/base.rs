//! The earlier copy of a partition on which a backup builds.
//!
//! The base is only a cache: an item without a usable entry is read from the cluster. That one rule also covers
//! compaction, the repair of missing files and the resumption of an interrupted backup.
//!
//! Indexes are always read. A data file or blob is read before it is reused if it is suspect, or if the scrub is due.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_client::{ScanOrder, ScanPosition};

use crate::error::{Defects, Result};
use crate::memory::MemoryBudget;
use crate::repository::{BackupId, FileRef, Inventory};
use crate::segment::{BLOB_BYTES, Entries, EntryRole, IndexEntry, Segment};

/// The number of sorted runs at which the smaller half is rewritten. It bounds the memory of the merge.
const RUNS_MAX: usize = 30;

/// The choice of the reused files that a backup reads again.
pub(super) struct Scrub {
    /// The backup whose share of the files is read, or `None` to read all files.
    pub(super) share_of: Option<BackupId>,
    /// The backup after whose share this one begins.
    pub(super) parent: Option<BackupId>,
    pub(super) memory: MemoryBudget,
}

/// A merge of the sorted runs of a partition manifest, which yields their current entries in scan order.
pub(super) struct BaseCursor<'a> {
    inventory: &'a Inventory<'a>,
    scrub: &'a Scrub,
    order: ScanOrder,
    /// The backup under which defects are reported.
    backup: BackupId,
    segments: Vec<Segment>,
    runs: Vec<RunCursor<'a>>,
    /// The next entry of each run, by position, role and run.
    heads: BTreeMap<(ScanPosition, EntryRole, usize), BaseEntry>,
    pub(super) defects: Defects,
    /// Whether any entry has become obsolete.
    pub(super) is_changed: bool,
}

struct RunCursor<'a> {
    unread: Range<usize>,
    /// Whether all entries move to the new run.
    is_compacted: bool,
    open: Option<SegmentCursor<'a>>,
}

struct SegmentCursor<'a> {
    segment: usize,
    entries: Entries<'a, IndexEntry>,
    is_reusable: bool,
}

/// An entry of the base.
pub(super) struct BaseEntry {
    /// The entry, without its blobs if one of them is unusable.
    pub(super) entry: IndexEntry,
    /// Whether the new backup may keep the entry if the item is unchanged.
    pub(super) is_reusable: bool,
    segment: usize,
    ordinal: usize,
    inline_bytes: u64,
}

impl<'a> BaseCursor<'a> {
    pub(super) async fn open(
        inventory: &'a Inventory<'a>,
        scrub: &'a Scrub,
        order: ScanOrder,
        backup: BackupId,
        segments: Vec<Segment>,
    ) -> Result<Self> {
        let mut runs = Vec::<RunCursor<'_>>::new();
        for run in segments.chunk_by(|a, b| a.index.backup == b.index.backup) {
            let start = runs.last().map_or(0, |previous| previous.unread.end);
            runs.push(RunCursor { unread: start..start + run.len(), is_compacted: false, open: None });
        }
        if runs.len() >= RUNS_MAX {
            let bytes = |run: &[Segment]| run.iter().map(|segment| u128::from(segment.current_bytes)).sum::<u128>();
            runs.sort_by_cached_key(|run| bytes(&segments[run.unread.clone()]));
            runs.iter_mut().rev().skip(RUNS_MAX / 2).for_each(|run| run.is_compacted = true);
        }
        let heads = BTreeMap::new();
        let defects = Defects::default();
        let mut this = Self { inventory, scrub, order, backup, segments, runs, heads, defects, is_changed: false };
        for run in 0..this.runs.len() {
            this.advance(run).await?;
        }
        Ok(this)
    }

    /// Returns the next entry, unless it comes after `limit`.
    pub(super) async fn next(&mut self, limit: Option<&ScanPosition>) -> Result<Option<BaseEntry>> {
        let first = self.heads.first_entry().filter(|first| limit.is_none_or(|limit| first.key().0 <= *limit));
        let Some(first) = first else { return Ok(None) };
        let ((_, _, run), entry) = first.remove_entry();
        self.advance(run).await?;
        Ok(Some(entry))
    }

    /// Removes an entry from the new backup.
    pub(super) fn discard(&mut self, entry: &BaseEntry) {
        self.segments[entry.segment].mark_obsolete(entry.ordinal, entry.inline_bytes);
        self.is_changed = true;
    }

    /// Iterates over the segments that still have current entries.
    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(|segment| segment.current_bytes > 0)
    }

    /// Adds the next entry of a run to `heads`, if it has one.
    async fn advance(&mut self, run: usize) -> Result<()> {
        loop {
            if let Some(open) = &mut self.runs[run].open
                && let Some((ordinal, mut entry)) = open.entries.next().transpose()?
            {
                let segment = open.segment;
                let inline_bytes = entry.inline_bytes();
                let mut has_all_blobs = true;
                let is_reusable = open.is_reusable;
                for file in entry.blob_files() {
                    has_all_blobs &= Box::pin(self.is_usable(file, BLOB_BYTES as u64)).await?;
                }
                entry.blobs.take_if(|_| !has_all_blobs);
                let position = self.order.position(&entry.address);
                let is_reusable = is_reusable && has_all_blobs;
                self.heads.insert(
                    (position, entry.role, run),
                    BaseEntry { entry, is_reusable, segment, ordinal, inline_bytes },
                );
                return Ok(());
            }
            let Some(segment) = self.runs[run].unread.next() else { return Ok(()) };
            self.runs[run].open = Box::pin(self.open_segment(run, segment)).await?;
        }
    }

    async fn open_segment(&mut self, run: usize, number: usize) -> Result<Option<SegmentCursor<'a>>> {
        let segment = &mut self.segments[number];
        let Some(entries) = self.defects.absorb(self.backup, segment.read_index(self.inventory.directory).await)?
        else {
            (segment.current_bytes, self.is_changed) = (0, true);
            return Ok(None);
        };
        // Rewriting a segment that is mostly obsolete costs less than the changes that made it so.
        let is_kept = !self.runs[run].is_compacted && segment.current_bytes >= segment.bytes / 2;
        let Segment { data, bytes, .. } = *segment;
        let is_reusable = self.is_usable(&data, bytes).await? && is_kept;
        Ok(Some(SegmentCursor { segment: number, entries, is_reusable }))
    }

    /// Checks a data file or blob whose content has about `bytes`, and records its defect.
    async fn is_usable(&mut self, file: &FileRef, bytes: u64) -> Result<bool> {
        let Self { inventory, scrub, .. } = *self;
        let check = async {
            inventory.require(file).await?;
            let partition = inventory.directory.partition;
            let is_due =
                scrub.share_of.is_none_or(|id| scrub.parent.is_some_and(|parent| id.scrubs(parent, partition, file)));
            if is_due || inventory.is_suspect(file) {
                let _memory = scrub.memory.reserve(bytes.saturating_add(file.size.into())).await;
                inventory.confirm_read(file, inventory.directory.read(file).await).await?;
            }
            Ok(())
        };
        Ok(self.defects.absorb(self.backup, check.await)?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::{Address, WallTime};

    use super::*;
    use crate::create::writer::{RunWriter, Uploader};
    use crate::repository::Repository;
    use crate::segment::EntryData;
    use crate::storage::Location;

    /// Each backup adds three items that never change, and replaces one item of the first backup.
    #[tokio::test]
    async fn long_history_keeps_every_item_once_in_a_bounded_number_of_runs() {
        let root = tempfile::tempdir().unwrap();
        let repository = Repository::init(Location::Directory(root.path().into()), || Ok(None), |_| {}).await.unwrap();
        let directory = repository.partition(0, 0);
        let order = ScanOrder { hash_seed: 7, partitions: 1 };
        let mut segments = Vec::new();
        let mut expected = BTreeMap::new();
        let mut written = 0;
        for round in 0..70_u64 {
            let id = BackupId::generate(WallTime::from_millis(round * 1000), None);
            let keys = if round == 0 { (0..100).collect() } else { vec![round, 100 + round, 200 + round, 300 + round] };
            let entry = |key: u64| {
                let address = Address::new("t".into(), format!("{key:03}").into(), "".into()).unwrap();
                let entry = IndexEntry {
                    address,
                    role: EntryRole::Whole,
                    hash: Some(round.to_be_bytes()),
                    values: 1,
                    size: 9,
                    blobs: None,
                };
                (order.position(&entry.address), entry)
            };
            let mut new: BTreeMap<_, _> = keys.into_iter().map(entry).collect();
            let inventory = directory.list().await.unwrap();
            let scrub = Scrub { share_of: Some(id), parent: None, memory: MemoryBudget::new() };
            let mut base = BaseCursor::open(&inventory, &scrub, order, id, segments).await.unwrap();
            assert!(base.runs.len() <= RUNS_MAX);
            for (position, entry) in &expected {
                let found = base.next(Some(position)).await.unwrap().unwrap();
                assert_eq!(found.entry, *entry);
                if new.contains_key(position) || !found.is_reusable {
                    base.discard(&found);
                    new.entry(position.clone()).or_insert(found.entry);
                }
            }
            assert!(base.next(None).await.unwrap().is_none());
            let uploader = Uploader::new(&directory, id);
            let mut run = RunWriter::default();
            for entry in new.values() {
                run.push(&uploader, entry, EntryData::Siblings(Vec::new())).await.unwrap();
            }
            run.flush(&uploader).await.unwrap();
            written += new.len();
            expected.extend(new);
            segments = base.segments().cloned().chain(run.segments).collect();
        }
        assert!(segments.iter().all(|segment| segment.current_bytes >= segment.bytes / 2));
        assert!(written < 2 * (100 + 69 * 4), "compaction wrote more than the changes did: {written}");
    }
}
