//! The disk of a node in these tests: an ordered map, and questions that are answered when the test says so.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::merkle::{Listed, item_hash};
use quorate_protocol::replica::{
    Batch, Digest, HintPage, HintRange, ItemKey, ItemPage, ItemRange, KeyRange, Lookup, PartitionImage, RANGE_ROWS_MAX,
    RangePage, ReadError, ReadId, ScanPage, ScanRange, Storage, hint_prefix, holding_key, intact_head, lies_with_hints,
};
use quorate_protocol::ring::{Crew, Holding};
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{first_expiry, is_reapable, shows_nothing};
use quorate_protocol::view::View;

/// An ordered map per partition.
#[derive(Debug, Default, Clone)]
pub(super) struct Disk {
    pub(super) items: BTreeMap<(PartitionId, Bytes), Bytes>,
    /// Those that have a place here.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// Answer lookups later, by these ids.
    pub(super) slow: bool,
    pub(super) pending: Vec<(ReadId, PartitionId, ItemKey)>,
    /// Pages of hints to be answered.
    pub(super) pages: Vec<(ReadId, HintRange)>,
    /// And are not yet.
    pub(super) holds_pages: bool,
    /// Lists of items to be answered.
    pub(super) lists: Vec<(ReadId, ItemRange)>,
    /// Ranges to be answered.
    pub(super) ranges: Vec<(ReadId, KeyRange)>,
    pub(super) scans: Vec<(ReadId, ScanPage)>,
    /// Keys whose reads fail.
    pub(super) broken: Vec<Bytes>,
    /// How often it was told that what it holds is not what was written.
    pub(super) distrusted: u64,
    pub(super) has_heads_in_memory: bool,
}

impl Disk {
    pub(super) fn commit(&mut self, batch: &Batch) {
        for mutation in &batch.mutations {
            let key = (mutation.partition, mutation.key.clone());
            match &mutation.value {
                Some(value) => drop(self.items.insert(key, value.clone())),
                None => drop(self.items.remove(&key)),
            }
        }
    }

    /// That of a node on its cluster's first day: there is nothing on it, and it knows what it owns.
    pub(super) fn founded(view: &View) -> Self {
        let mut disk = Self { partitions: view.layout.owned_by(view.me).collect(), ..Self::default() };
        for partition in view.layout.partitions() {
            let record = Holding::new(Crew::of(&view.layout, partition)).to_record();
            disk.items.insert((partition, holding_key(partition)), record.into());
        }
        disk
    }

    pub(super) fn give_back(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.items.retain(|(at, key), _| *at != partition || lies_with_hints(key));
    }

    pub(super) fn lookup(&self, partition: PartitionId, key: &ItemKey) -> Result<Option<Bytes>, ReadError> {
        if self.broken.contains(key.as_bytes()) {
            return Err(ReadError("injected".to_owned()));
        }
        Ok(self.items.get(&(partition, key.as_bytes().clone())).cloned())
    }

    /// Keys and records of the hints that are stored.
    pub(super) fn hints(&self) -> Vec<(ItemKey, Bytes)> {
        let hint = |((_, key), record): (&(PartitionId, Bytes), &Bytes)| {
            Some((ItemKey::from_hint_bytes(key.clone())?, record.clone()))
        };
        self.items.iter().filter_map(hint).collect()
    }

    pub(super) fn list(&self, range: &ItemRange) -> ItemPage {
        let fits = |key: &Bytes| {
            key[0] == 1
                && *key >= range.from
                && *key > range.after
                && range.until.as_ref().is_none_or(|until| key < until)
        };
        let rows = self.items.iter().filter(|((partition, key), _)| *partition == range.partition && fits(key));
        let mut items: Vec<Listed> = rows
            .map(|((_, key), record)| Listed {
                key: key.clone(),
                hash: item_hash(key, record),
                reapable: is_reapable(record),
                expires_at: first_expiry(record),
            })
            .collect();
        let record = |listed: &Listed| self.items[&(range.partition, listed.key.clone())].clone();
        let mut bytes = 0;
        let fits = |listed: &&Listed| {
            bytes += record(listed).len();
            range.record_bytes == 0 || bytes <= range.record_bytes
        };
        let limit = items.iter().take(range.limit).take_while(fits).count().max(1);
        let more = items.len() > limit;
        items.truncate(limit);
        let records = if range.record_bytes > 0 { items.iter().map(record).collect() } else { Vec::new() };
        ItemPage { items, records, more }
    }

    /// As the store does it, and simpler.
    pub(super) fn page_of_key(&self, range: &KeyRange) -> RangePage {
        let fits = |key: &Bytes| *key >= range.from && *key < range.until;
        let rows = self.items.iter().filter(|((partition, key), _)| *partition == range.partition && fits(key));
        let mut rows: Vec<_> = rows.map(|((_, key), record)| (key.clone(), record.clone())).collect();
        if range.reverse {
            rows.reverse();
        }
        let mut page = RangePage::default();
        let (mut shown, mut bytes) = (0, 0);
        for (key, record) in rows {
            if shown == range.limit || page.len() == RANGE_ROWS_MAX || bytes > 0 && bytes >= range.bytes {
                page.more = true;
                break;
            }
            shown += usize::from(!shows_nothing(&record, range.now));
            bytes += if range.only_hashes { 0 } else { record.len() };
            page.push(&key, &record, range.only_hashes);
        }
        page
    }

    pub(super) fn page(&self, range: &HintRange) -> HintPage {
        let prefix = hint_prefix(range.home, range.partition);
        let after = |key: &ItemKey| range.after.as_ref().is_none_or(|after| key > after);
        let mut hints = self.hints();
        hints.retain(|(key, _)| key.as_bytes().starts_with(&prefix) && after(key));
        let more = hints.len() > range.limit;
        hints.truncate(range.limit);
        HintPage { hints, more }
    }
}

impl Storage for Disk {
    fn read(&mut self, id: ReadId, partition: PartitionId, key: &ItemKey) -> Lookup {
        if self.slow {
            self.pending.push((id, partition, key.clone()));
            return Lookup::Pending;
        }
        Lookup::Ready(self.lookup(partition, key))
    }

    fn head(&mut self, partition: PartitionId, key: &ItemKey) -> Option<(Bytes, Digest)> {
        let record = self.items.get(&(partition, key.as_bytes().clone())).filter(|_| self.has_heads_in_memory)?;
        Some((intact_head(key.as_bytes(), record)?, Digest::of(key.as_bytes(), record)))
    }

    fn distrust_memory(&mut self) {
        self.distrusted += 1;
    }

    fn scan(&mut self, id: ReadId, partition: PartitionId, range: ScanRange) {
        let here = self.items.keys().filter(|(of, key)| *of == partition && key[0] == 1).map(|(_, key)| key);
        let mut keys = here.filter(|key| range.after.as_ref().is_none_or(|after| *key > after.as_bytes())).cloned();
        self.scans
            .push((id, ScanPage { keys: keys.by_ref().take(range.limit).collect(), more: keys.next().is_some() }));
    }

    fn items(&mut self, id: ReadId, range: ItemRange) {
        self.lists.push((id, range));
    }

    fn range(&mut self, id: ReadId, range: KeyRange) {
        self.ranges.push((id, range));
    }

    fn hints(&mut self, id: ReadId, range: HintRange) {
        self.pages.push((id, range));
    }

    fn load_hints(&mut self, visit: &mut dyn FnMut(&ItemKey, usize)) -> Result<(), ReadError> {
        for (key, record) in Self::hints(self) {
            visit(&key, record.len());
        }
        Ok(())
    }

    fn has(&mut self, partition: PartitionId) -> bool {
        self.partitions.contains(&partition)
    }

    fn load_holdings(&mut self, visit: &mut dyn FnMut(PartitionId, &Bytes)) -> Result<(), ReadError> {
        let holdings = self.items.iter().filter(|((_, key), _)| key[0] == 9);
        holdings.for_each(|((partition, _), record)| visit(*partition, record));
        Ok(())
    }

    fn load(&mut self, partition: PartitionId) -> Result<PartitionImage, ReadError> {
        let mut image = PartitionImage::default();
        for ((at, key), value) in &self.items {
            match (*at == partition, key.first()) {
                (true, Some(2)) => image.clock = Some(value.clone()),
                (true, Some(4)) => image.tree = Some(value.clone()),
                (true, Some(10)) => image.filled = Some(value.clone()),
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
