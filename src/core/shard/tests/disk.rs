//! In-memory storage for test nodes, which lets a test control when reads complete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{
    Batch, Damage, DigestRange, FeedRange, FeedRowId, FeedSeek, FileJob, HintPage, HintRange, ItemKey, ItemPage,
    ItemRange, KeyKind, KeyRange, Lookup, MapCursor, MemoryChunkDir, PartitionImage, PinId, PinnedRead, Placeholder,
    RangePage, ReadError, ReadId, RecordDigest, ScanPage, ScanRange, ScrubPage, ScrubRange, Storage, StoredFeedRow,
    hint_prefix, is_in_hints_family, replica_config_key, verified_header,
};
use quorate_protocol::ring::{ReplicaConfig, ReplicaSet};
use quorate_protocol::types::PartitionId;
use quorate_protocol::view::View;

/// An in-memory `Storage` implementation, backed by an ordered map.
#[derive(Debug, Default, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct TestDisk {
    pub(super) items: BTreeMap<(PartitionId, Bytes), Bytes>,
    /// The total size of the item records that batches have reported as replaced.
    pub(super) replaced_bytes: usize,
    /// The partitions that exist on this disk.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// Whether item reads are queued in `pending_reads` instead of completing immediately.
    pub(super) slow: bool,
    pub(super) pending_reads: Vec<(ReadId, PartitionId, ItemKey)>,
    /// Pending reads of hint pages.
    pub(super) hint_reads: Vec<(ReadId, HintRange)>,
    /// Whether reads of hint pages stay pending instead of completing at the end of the turn.
    pub(super) hold_hint_reads: bool,
    /// Pending `list_items` requests.
    pub(super) item_reads: Vec<(ReadId, ItemRange)>,
    /// Pending range reads.
    pub(super) range_reads: Vec<(ReadId, KeyRange)>,
    pub(super) scans: Vec<(ReadId, ScanPage)>,
    /// Whether the pages in `scans` are withheld from the shard.
    pub(super) hold_scans: bool,
    pub(super) digest_pages: Vec<(ReadId, ItemPage)>,
    pub(super) scrub_pages: Vec<(ReadId, ScrubPage)>,
    /// Whether scrub pages stay pending instead of completing at the end of the turn.
    pub(super) hold_scrub_pages: bool,
    pub(super) scrubbed_bytes: u64,
    /// Whether lookups of key hints fail, so that none is stored.
    pub(super) rejects_key_hints: bool,
    /// The next result of `take_hint_loss`.
    pub(super) has_lost_hints: bool,
    /// Keys whose reads fail.
    pub(super) failing_keys: Vec<Bytes>,
    /// The items whose records the storage reports as unreadable.
    pub(super) bad_blocks: BTreeSet<(PartitionId, Bytes)>,
    /// The number of calls to `invalidate_cache`.
    pub(super) cache_invalidations: u64,
    pub(super) caches_headers: bool,
    pub(super) feed: BTreeMap<FeedRowId, Bytes>,
    pub(super) feed_reads: Vec<(ReadId, FeedRange)>,
    /// Whether `feed_reads` stay pending instead of completing at the end of the turn.
    pub(super) hold_feed_reads: bool,
    pub(super) files: MemoryChunkDir,
    pub(super) file_jobs: VecDeque<(ReadId, FileJob)>,
    /// Whether `file_jobs` stay pending instead of running at the end of the turn.
    pub(super) hold_file_jobs: bool,
    /// The state that the purge tracker has stored.
    pub(super) purge_record: Option<Bytes>,
    pub(super) pins: BTreeMap<PinId, Self>,
}

impl TestDisk {
    pub(super) fn commit(&mut self, batch: &Batch) {
        self.replaced_bytes += batch.replaced.iter().map(|record| record.bytes).sum::<usize>();
        for range in &batch.feed.deleted {
            self.feed.retain(|id, _| !range.contains(id));
        }
        self.feed.extend(batch.feed.rows.iter().cloned());
        for mutation in &batch.mutations {
            let key = (mutation.partition, mutation.key.clone());
            self.bad_blocks.remove(&key);
            match &mutation.value {
                Some(value) => drop(self.items.insert(key, value.clone())),
                None if mutation.key[0] == KeyKind::LogEntry as u8 => {
                    self.items.retain(|other, _| *other > key || other.0 != key.0 || other.1[0] != key.1[0]);
                }
                None => drop(self.items.remove(&key)),
            }
        }
    }

    /// Returns the disk of a node in a newly created cluster, with the initial replica configurations and no items.
    pub(super) fn bootstrapped(view: &View) -> Self {
        let mut disk = Self { partitions: view.layout.owned_by(view.me).collect(), ..Self::default() };
        for partition in view.layout.partitions() {
            let record = ReplicaConfig::new(ReplicaSet::of(&view.layout, partition)).to_record();
            disk.items.insert((partition, replica_config_key(partition)), record.into());
        }
        disk
    }

    pub(super) fn drop_partition(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.files.files.retain(|(at, _), _| *at != partition);
        self.items.retain(|(at, key), _| *at != partition || is_in_hints_family(key));
    }

    fn rows(&self, partition: PartitionId) -> BTreeMap<Bytes, Bytes> {
        let rows = self.items.range((partition, Bytes::new())..).take_while(|((at, _), _)| *at == partition);
        rows.map(|((_, key), value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn lookup(&self, partition: PartitionId, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
        if self.failing_keys.contains(key.as_bytes()) {
            return Err(ReadError("injected".to_owned()));
        }
        Ok(self.value(&(partition, key.as_bytes().clone())))
    }

    fn value(&self, location: &(PartitionId, Bytes)) -> Option<Bytes> {
        let stored = self.items.get(location)?;
        if !self.bad_blocks.contains(location) {
            return Some(stored.clone());
        }
        let hash = Some(ListedItem::of(location.1.clone(), stored).hash);
        Some(Placeholder { hash, survivors: None }.encode(&location.1))
    }

    /// Returns the keys and records of all stored hints.
    pub(super) fn hints(&self) -> Vec<(ItemKey, Bytes)> {
        self.hint_rows().into_iter().filter(|(row, _)| row.is_hint()).collect()
    }

    /// Returns the rows of all hints and key hints.
    pub(super) fn hint_rows(&self) -> Vec<(ItemKey, Bytes)> {
        let hint = |((_, key), record): (&(PartitionId, Bytes), &Bytes)| {
            Some((ItemKey::from_hint_row(key.clone())?, record.clone()))
        };
        self.items.iter().filter_map(hint).collect()
    }

    pub(super) fn item_page(&self, range: &ItemRange) -> ItemPage {
        let fits = |key: &Bytes| {
            key[0] == range.from[0]
                && *key >= range.from
                && *key > range.after
                && range.until.as_ref().is_none_or(|until| key < until)
        };
        let rows = self.items.iter().filter(|((partition, key), _)| *partition == range.partition && fits(key));
        let mut items: Vec<ListedItem> = rows.map(|((_, key), record)| ListedItem::of(key.clone(), record)).collect();
        let record = |listed: &ListedItem| self.value(&(range.partition, listed.key.clone())).unwrap();
        let mut bytes = 0;
        let fits = |listed: &&ListedItem| {
            bytes += listed.bytes as usize;
            range.record_bytes == 0 || bytes <= range.record_bytes
        };
        let limit = items.iter().take(range.limit).take_while(fits).count().max(1);
        let more = items.len() > limit;
        items.truncate(limit);
        let records = if range.record_bytes > 0 { items.iter().map(record).collect() } else { Vec::new() };
        ItemPage { items, records, more }
    }

    /// Reads one page of a key range.
    pub(super) fn range_page(&self, range: &KeyRange) -> RangePage {
        range.page_of(&self.rows(range.partition))
    }

    pub(super) fn feed_page(&self, range: &FeedRange) -> Vec<StoredFeedRow> {
        range.page_of(self.feed.range(range.rows.clone()).map(|(id, row)| (*id, row.clone())))
    }

    pub(super) fn hint_page(&self, range: &HintRange) -> HintPage {
        let prefix = hint_prefix(range.kind, range.target, range.partition);
        let after = |key: &ItemKey| range.after.as_ref().is_none_or(|after| key > after);
        let mut hints = self.hint_rows();
        hints.retain(|(key, _)| key.as_bytes().starts_with(&prefix) && after(key));
        let more = hints.len() > range.limit;
        hints.truncate(range.limit);
        HintPage { hints, more }
    }
}

impl Storage for TestDisk {
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup {
        if self.rejects_key_hints && key.key_hint_parts().is_some() {
            return Lookup::Ready(Err(ReadError("injected".to_owned())));
        }
        if self.slow {
            self.pending_reads.push((id, partition, key.clone()));
            return Lookup::Pending;
        }
        Lookup::Ready(self.lookup(partition, key))
    }

    fn is_cached(&mut self, _: PartitionId, _: &ItemKey) -> bool {
        !self.slow
    }

    fn cached_header(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, RecordDigest)> {
        if !self.caches_headers {
            return None;
        }
        let record = self.items.get(&(partition, key.as_bytes().clone()))?;
        Some((verified_header(key.as_bytes(), record)?, RecordDigest::of(key.as_bytes(), record)))
    }

    fn start_file_job(&mut self, id: ReadId, job: FileJob) {
        self.file_jobs.push_back((id, job));
    }

    fn damage(&mut self, partition: PartitionId) -> Option<Damage> {
        let keys = self.bad_blocks.iter().filter(|(at, _)| *at == partition);
        let keys: Vec<_> = keys.filter_map(|(_, key)| ItemKey::from_bytes(key.clone())).collect();
        (!keys.is_empty()).then_some(Damage::Items(keys))
    }

    fn take_hint_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_hints)
    }

    fn invalidate_cache(&mut self) {
        self.cache_invalidations += 1;
    }

    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange) {
        self.scans.push((id, range.read(&mut MapCursor::new(&self.rows(partition)))));
    }

    fn pin(&mut self, pin: PinId) {
        self.pins.insert(pin, Self { items: self.items.clone(), ..Self::default() });
    }

    fn unpin(&mut self, pin: PinId) {
        self.pins.remove(&pin);
    }

    fn read_pinned(&mut self, id: ReadId, pin: PinId, partition: PartitionId, read: PinnedRead) {
        let pinned = &self.pins[&pin];
        match read {
            PinnedRead::Scan(range) => self.scans.push((id, range.read(&mut MapCursor::new(&pinned.rows(partition))))),
            PinnedRead::Records(keys) => {
                self.digest_pages.push((id, PinnedRead::page_of(&keys, |key| pinned.lookup(partition, key)).unwrap()));
            }
        }
    }

    fn list_digests(&mut self, id: ReadId, range: DigestRange) {
        self.digest_pages.push((id, range.read(&mut MapCursor::new(&self.rows(range.partition)))));
    }

    fn scrub(&mut self, id: ReadId, range: ScrubRange) {
        let page = range.read(&mut MapCursor::new(&self.rows(range.partition)));
        self.scrubbed_bytes += page.bytes;
        self.scrub_pages.push((id, page));
    }

    fn list_items(&mut self, id: ReadId, range: ItemRange) {
        self.item_reads.push((id, range));
    }

    fn read_range(&mut self, id: ReadId, range: KeyRange) {
        self.range_reads.push((id, range));
    }

    fn list_hints(&mut self, id: ReadId, range: HintRange) {
        self.hint_reads.push((id, range));
    }

    fn load_feed_row(&mut self, seek: FeedSeek) -> Result<Option<StoredFeedRow>, ReadError> {
        let row = match seek {
            FeedSeek::AtOrAfter(id) => self.feed.range(id..).next(),
            FeedSeek::AtOrBefore(id) => self.feed.range(..=id).next_back(),
        };
        Ok(row.map(|(id, row)| (*id, row.clone())))
    }

    fn read_feed(&mut self, id: ReadId, range: FeedRange) {
        self.feed_reads.push((id, range));
    }

    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError> {
        for (key, record) in self.hint_rows() {
            visit(&key, record.len());
        }
        Ok(())
    }

    fn has_partition(&mut self, partition: PartitionId) -> bool {
        self.partitions.contains(&partition)
    }

    fn load_replica_configs(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError> {
        let configs = self.items.iter().filter(|((_, key), _)| key[0] == 9);
        configs.for_each(|((partition, _), record)| visit(*partition, record));
        Ok(())
    }

    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError> {
        let mut image = PartitionImage::default();
        for ((at, key), value) in &self.items {
            match (*at == partition, key.first()) {
                (true, Some(4)) => image.tree = Some(value.clone()),
                (true, Some(2)) => image.scrub_progress = Some(value.clone()),
                (true, Some(10)) => image.transfer_progress = Some(value.clone()),
                (true, Some(16)) => image.vote_state = Some(value.clone()),
                (true, Some(18)) => image.lost_items.push(key.clone()),
                (true, Some(3)) => {
                    let sequence = u64::from_be_bytes(key[1..].try_into().unwrap());
                    image.log.push((sequence, value.clone()));
                }
                _ => {}
            }
        }
        Ok(image)
    }
}
