//! The change log: what this replica stored, in its own order.
//!
//! ```text
//!   key    03 | sequence u64
//!   value  format u8 = 2 | wall ms u64 | changes u32 | (dot u128 | write id u128 | mark u64 | key len u16 | item key)*
//!          | obsolete u32 | (dot u128)*
//!          | with format 3: heard u32 | (dot u128 | write id u128 | mark u64 | hash of the key u64)*
//! ```
//!
//! Entries of format 1 have no marks ([`Mark`]); they are read until they are trimmed. What was *heard* are writes that
//! other owners stored before this replica became one, or replaced before it got them: their retries may come to it.
//!
//! One entry per turn and partition, in the batch of the items that it describes. Three read it: the partition clock,
//! rebuilt from the entries after its last record; retries, which find a write id that is in no version any more
//! because the version was replaced; and merges, which find a write's other dots. It is trimmed from its old end by age
//! (the retry window) and by bytes; a consumer that comes later than that has the hash tree.

use std::collections::{BTreeMap, VecDeque, btree_map};

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::key::KeyKind;
use super::{ItemKey, ReadError};
use crate::protocol::types::{WallTime, WriteId};
use crate::protocol::version::{Dot, Mark, WriteUse};

const FORMAT: u8 = 2;
/// With writes that were heard of.
const FORMAT_HEARD: u8 = 3;
/// Without marks.
const FORMAT_UNMARKED: u8 = 1;
/// How long a retry finds its first attempt, milliseconds: 15 minutes.
pub const RETRY_WINDOW_MS: u64 = 15 * 60 * 1000;
/// Bytes of entries per partition, about 8,000 small writes: 64 partitions keep at most 64 MiB of log.
pub const LOG_BYTES_MAX: usize = 1024 * 1024;

/// One write that a replica stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Its dot.
    pub dot: Dot,
    /// Its client's name for it.
    pub write_id: WriteId,
    /// What tells its retry from its id used again.
    pub mark: Mark,
    /// Where it went.
    pub key: ItemKey,
}

/// What one turn changed in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChangeSet {
    /// Writes stored.
    pub stored: Vec<Change>,
    /// Dots learnt to be obsolete without ever being stored here.
    pub obsolete: Vec<Dot>,
    /// Writes that others have stored.
    pub heard: Vec<WriteUse>,
}

#[derive(Debug)]
struct Entry {
    sequence: u64,
    bytes: usize,
    wall: WallTime,
    /// How many of `write_ids` are its.
    changes: usize,
}

/// What a write id was used for.
#[derive(Debug, Clone, Copy)]
struct Use {
    dot: Dot,
    mark: Mark,
    /// Hash of the item's key: with the keys themselves the index would be most of a node's memory.
    key: u64,
}

/// The log's bounds and its index by write id; the entries themselves are on disk.
#[derive(Debug)]
pub struct ChangeLog {
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
    next: u64,
    /// Of all entries, in their order.
    write_ids: VecDeque<WriteId>,
    by_write_id: BTreeMap<WriteId, Use>,
    /// The later uses of an id, in their order: only a write that several owners coordinated has any, or an id that was
    /// used again.
    further: BTreeMap<WriteId, Vec<Use>>,
}

impl ChangeSet {
    /// Whether there is nothing to log.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.obsolete.is_empty() && self.heard.is_empty()
    }

    fn to_record(&self, wall: WallTime) -> Bytes {
        let keys: usize = self.stored.iter().map(|change| 42 + change.key.as_bytes().len()).sum();
        let mut out = Vec::with_capacity(21 + keys + self.obsolete.len() * 16 + self.heard.len() * 48);
        out.put_u8(if self.heard.is_empty() { FORMAT } else { FORMAT_HEARD });
        out.put_u64(wall.as_millis());
        out.put_u32(u32::try_from(self.stored.len()).unwrap_or(u32::MAX));
        for change in &self.stored {
            out.put_u128(change.dot.to_bits());
            out.put_u128(change.write_id.as_u128());
            out.put_u64(change.mark.to_bits());
            out.put_u16(u16::try_from(change.key.as_bytes().len()).unwrap_or(u16::MAX));
            out.put_slice(change.key.as_bytes());
        }
        out.put_u32(u32::try_from(self.obsolete.len()).unwrap_or(u32::MAX));
        for dot in &self.obsolete {
            out.put_u128(dot.to_bits());
        }
        if !self.heard.is_empty() {
            out.put_u32(u32::try_from(self.heard.len()).unwrap_or(u32::MAX));
        }
        for heard in &self.heard {
            out.put_u128(heard.dot.to_bits());
            out.put_u128(heard.write_id.as_u128());
            out.put_u64(heard.mark.to_bits());
            out.put_u64(heard.key);
        }
        out.into()
    }

    fn decode(record: &Bytes) -> Option<(Self, WallTime)> {
        let mut rest = record.clone();
        let (has_marks, has_heard) = match rest.try_get_u8().ok()? {
            FORMAT => (true, false),
            FORMAT_HEARD => (true, true),
            FORMAT_UNMARKED => (false, false),
            _ => return None,
        };
        let wall = WallTime::from_millis(rest.try_get_u64().ok()?);
        let mut set = Self::default();
        for _ in 0..rest.try_get_u32().ok()? {
            let dot = Dot::from_bits(rest.try_get_u128().ok()?);
            let write_id = WriteId::new(rest.try_get_u128().ok()?);
            let mark = if has_marks { Mark::from_bits(rest.try_get_u64().ok()?) } else { Mark::UNKNOWN };
            let length = usize::from(rest.try_get_u16().ok()?);
            let key = (rest.len() >= length).then(|| Bytes::copy_from_slice(&rest.split_to(length)))?;
            set.stored.push(Change { dot, write_id, mark, key: ItemKey::from_bytes(key)? });
        }
        for _ in 0..rest.try_get_u32().ok()? {
            set.obsolete.push(Dot::from_bits(rest.try_get_u128().ok()?));
        }
        for _ in 0..if has_heard { rest.try_get_u32().ok()? } else { 0 } {
            let (dot, write_id) = (Dot::from_bits(rest.try_get_u128().ok()?), WriteId::new(rest.try_get_u128().ok()?));
            let mark = Mark::from_bits(rest.try_get_u64().ok()?);
            set.heard.push(WriteUse { write_id, dot, mark, key: rest.try_get_u64().ok()? });
        }
        rest.is_empty().then_some((set, wall))
    }
}

impl Default for ChangeLog {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max: LOG_BYTES_MAX,
            next: 1,
            write_ids: VecDeque::new(),
            by_write_id: BTreeMap::new(),
            further: BTreeMap::new(),
        }
    }
}

impl ChangeLog {
    /// Trims the log from here on when it has more than so many bytes.
    pub fn bound(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Goes on after a sequence that the clock's record names, also where the entries up to it are lost: a number that
    /// was used before would be taken for a change that the clock has in it.
    pub fn go_on_after(&mut self, sequence: u64) {
        self.next = self.next.max(sequence + 1);
    }

    /// The sequence of the newest entry; 0 for none.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.next.saturating_sub(1)
    }

    /// Takes an entry over from the disk, in rising order, and hands back what it says.
    pub fn replay(&mut self, sequence: u64, record: &Bytes) -> Result<ChangeSet, ReadError> {
        let damaged = || ReadError(format!("entry {sequence} of the change log is damaged"));
        let (set, wall) = ChangeSet::decode(record).ok_or_else(damaged)?;
        self.next = sequence;
        self.index(&set, record.len(), wall);
        Ok(set)
    }

    /// Appends an entry: its storage key and record.
    pub fn append(&mut self, set: &ChangeSet, wall: WallTime) -> (Bytes, Bytes) {
        let key = change_key(self.next);
        let record = set.to_record(wall);
        self.index(set, record.len(), wall);
        (key, record)
    }

    /// Drops the oldest entry when the bounds allow it to go: its sequence and storage key.
    pub fn trim(&mut self, wall: WallTime) -> Option<(u64, Bytes)> {
        let oldest = self.entries.front()?;
        let expired = wall.as_millis().saturating_sub(oldest.wall.as_millis()) > RETRY_WINDOW_MS;
        // The newest entry always stays: it holds the sequence.
        if self.entries.len() < 2 || !(expired || self.bytes > self.bytes_max) {
            return None;
        }
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.bytes;
        for id in self.write_ids.drain(..entry.changes) {
            // Each entry of an id is one of its uses, in the same order.
            let Some(later) = self.further.get_mut(&id) else {
                self.by_write_id.remove(&id);
                continue;
            };
            self.by_write_id.insert(id, later.remove(0));
            if later.is_empty() {
                self.further.remove(&id);
            }
        }
        Some((entry.sequence, change_key(entry.sequence)))
    }

    /// What a write id was used for at this item, as far as it is still in the log, in order.
    pub fn uses_of(&self, write_id: WriteId, key: &ItemKey) -> impl Iterator<Item = (Dot, Mark)> {
        let first = self.by_write_id.get(&write_id);
        let hash = first.map(|_| hash_of(key));
        let later = self.further.get(&write_id).into_iter().flatten();
        first.into_iter().chain(later).filter(move |used| Some(used.key) == hash).map(|used| (used.dot, used.mark))
    }

    /// All that write ids were used for, as far as it is still in the log.
    pub fn uses(&self) -> impl Iterator<Item = WriteUse> {
        let later = self.further.iter().flat_map(|(write_id, uses)| uses.iter().map(move |used| (write_id, used)));
        let whole = |(write_id, used): (&WriteId, &Use)| {
            let Use { dot, mark, key } = *used;
            WriteUse { write_id: *write_id, dot, mark, key }
        };
        self.by_write_id.iter().chain(later).map(whole)
    }

    fn index(&mut self, set: &ChangeSet, bytes: usize, wall: WallTime) {
        let stored = set.stored.iter().map(|change| {
            let Change { dot, write_id, mark, key } = change;
            WriteUse { write_id: *write_id, dot: *dot, mark: *mark, key: hash_of(key) }
        });
        for WriteUse { write_id, dot, mark, key } in stored.chain(set.heard.iter().copied()) {
            // The first dot of a write stays its name: a later one is a retry that came another way.
            let used = Use { dot, mark, key };
            match self.by_write_id.entry(write_id) {
                btree_map::Entry::Vacant(free) => _ = free.insert(used),
                btree_map::Entry::Occupied(_) => self.further.entry(write_id).or_default().push(used),
            }
            self.write_ids.push_back(write_id);
        }
        let changes = set.stored.len() + set.heard.len();
        self.entries.push_back(Entry { sequence: self.next, bytes, wall, changes });
        self.bytes += bytes;
        self.next += 1;
    }
}

/// What an item's key is told apart by, beside the 128 bits of the write id.
pub(super) fn hash_of(key: &ItemKey) -> u64 {
    xxh3_64(key.as_bytes())
}

/// The storage key of an entry.
fn change_key(sequence: u64) -> Bytes {
    let mut key = Vec::with_capacity(9);
    key.put_u8(KeyKind::Change as u8);
    key.put_u64(sequence);
    key.into()
}
