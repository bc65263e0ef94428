//! The change log: what this replica stored, in its own order.
//!
//! ```text
//!   key    03 | sequence u64
//!   value  format u8 = 2 | wall ms u64 | changes u32 | (dot u128 | write id u128 | mark u64 | key len u16 | item key)*
//!          | obsolete u32 | (dot u128)*
//!          | with format 3: heard u32 | (dot u128 | write id u128 | mark u64 | hash of the key u64)*
//! ```
//!
//! Entries of format 1 have no marks ([`RequestFingerprint`]); they are read until they are trimmed. What was *heard*
//! are writes that other owners stored before this replica became one, or replaced before it got them: their retries
//! may come to it.
//!
//! One entry per turn and partition, in the batch of the items that it describes. Three read it: the partition clock,
//! rebuilt from the entries after its last record; retries, which find a write id that is in no version any more
//! because the version was replaced; and merges, which find a write's other dots. It is trimmed from its old end by age
//! (the retry window) and by bytes; a consumer that comes later than that has the hash tree.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::key::KeyKind;
use super::{ItemKey, ReadError};
use crate::types::{WallTime, WriteId};
use crate::version::{Dot, RequestFingerprint, WriteIdUse};

#[expect(clippy::disallowed_types, reason = "the table is unseeded, and lookup results are sorted")]
type UseIndex = hashbrown::HashTable<u32>;

const FORMAT: u8 = 2;
/// With writes that were heard of.
const FORMAT_WITH_REMOTE: u8 = 3;
/// Without marks.
const FORMAT_NO_FINGERPRINTS: u8 = 1;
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
    pub fingerprint: RequestFingerprint,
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
    pub remote: Vec<WriteIdUse>,
}

#[derive(Debug)]
struct LogEntry {
    sequence: u64,
    bytes: usize,
    wall_time: WallTime,
    /// How many of `uses` are its.
    changes: usize,
}

/// The log's bounds and its index by write id; the entries themselves are on disk.
#[derive(Debug)]
pub struct ChangeLog {
    entries: VecDeque<LogEntry>,
    bytes: usize,
    bytes_max: usize,
    next: u64,
    /// What write ids were used for, of all entries, in their order. With the hashes of the items' keys: with the keys
    /// themselves this would be most of a node's memory.
    uses: VecDeque<WriteIdUse>,
    /// The number of the first of them. Numbers go round.
    first_use: u32,
    /// Their numbers, by write id and key: five bytes each, so that a put finds its place in the processor's cache. An
    /// id has several only where several owners coordinated its write, or it was used again.
    use_index: UseIndex,
}

impl ChangeSet {
    /// Whether there is nothing to log.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.obsolete.is_empty() && self.remote.is_empty()
    }

    fn to_record(&self, wall_time: WallTime) -> Bytes {
        let keys: usize = self.stored.iter().map(|change| 42 + change.key.as_bytes().len()).sum();
        let mut out = Vec::with_capacity(21 + keys + self.obsolete.len() * 16 + self.remote.len() * 48);
        out.put_u8(if self.remote.is_empty() { FORMAT } else { FORMAT_WITH_REMOTE });
        out.put_u64(wall_time.as_millis());
        out.put_u32(u32::try_from(self.stored.len()).unwrap_or(u32::MAX));
        for change in &self.stored {
            out.put_u128(change.dot.to_bits());
            out.put_u128(change.write_id.as_u128());
            out.put_u64(change.fingerprint.to_bits());
            out.put_u16(u16::try_from(change.key.as_bytes().len()).unwrap_or(u16::MAX));
            out.put_slice(change.key.as_bytes());
        }
        out.put_u32(u32::try_from(self.obsolete.len()).unwrap_or(u32::MAX));
        for dot in &self.obsolete {
            out.put_u128(dot.to_bits());
        }
        if !self.remote.is_empty() {
            out.put_u32(u32::try_from(self.remote.len()).unwrap_or(u32::MAX));
        }
        for remote in &self.remote {
            out.put_u128(remote.dot.to_bits());
            out.put_u128(remote.write_id.as_u128());
            out.put_u64(remote.fingerprint.to_bits());
            out.put_u64(remote.key_hash);
        }
        out.into()
    }

    fn decode(record: &Bytes) -> Option<(Self, WallTime)> {
        let mut rest = record.clone();
        let (has_fingerprints, has_remote) = match rest.try_get_u8().ok()? {
            FORMAT => (true, false),
            FORMAT_WITH_REMOTE => (true, true),
            FORMAT_NO_FINGERPRINTS => (false, false),
            _ => return None,
        };
        let wall_time = WallTime::from_millis(rest.try_get_u64().ok()?);
        let mut set = Self::default();
        for _ in 0..rest.try_get_u32().ok()? {
            let dot = Dot::from_bits(rest.try_get_u128().ok()?);
            let write_id = WriteId::new(rest.try_get_u128().ok()?);
            let fingerprint = if has_fingerprints {
                RequestFingerprint::from_bits(rest.try_get_u64().ok()?)
            } else {
                RequestFingerprint::UNKNOWN
            };
            let length = usize::from(rest.try_get_u16().ok()?);
            let key = (rest.len() >= length).then(|| Bytes::copy_from_slice(&rest.split_to(length)))?;
            set.stored.push(Change { dot, write_id, fingerprint, key: ItemKey::from_bytes(key)? });
        }
        for _ in 0..rest.try_get_u32().ok()? {
            set.obsolete.push(Dot::from_bits(rest.try_get_u128().ok()?));
        }
        for _ in 0..if has_remote { rest.try_get_u32().ok()? } else { 0 } {
            let (dot, write_id) = (Dot::from_bits(rest.try_get_u128().ok()?), WriteId::new(rest.try_get_u128().ok()?));
            let fingerprint = RequestFingerprint::from_bits(rest.try_get_u64().ok()?);
            set.remote.push(WriteIdUse { write_id, dot, fingerprint, key_hash: rest.try_get_u64().ok()? });
        }
        rest.is_empty().then_some((set, wall_time))
    }
}

impl Default for ChangeLog {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max: LOG_BYTES_MAX,
            next: 1,
            uses: VecDeque::new(),
            first_use: 0,
            use_index: UseIndex::new(),
        }
    }
}

impl ChangeLog {
    /// Trims the log from here on when it has more than so many bytes.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Goes on after a sequence that the clock's record names, also where the entries up to it are lost: a number that
    /// was used before would be taken for a change that the clock has in it.
    pub fn resume_after(&mut self, sequence: u64) {
        self.next = self.next.max(sequence + 1);
    }

    /// The sequence of the newest entry; 0 for none.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.next.saturating_sub(1)
    }

    /// Takes an entry over from the disk, in rising order, and hands back what it says.
    pub fn replay(&mut self, sequence: u64, record: &Bytes) -> Result<ChangeSet, ReadError> {
        let corrupt = || ReadError(format!("entry {sequence} of the change log is damaged"));
        let (set, wall_time) = ChangeSet::decode(record).ok_or_else(corrupt)?;
        self.next = sequence;
        self.index(&set, record.len(), wall_time);
        Ok(set)
    }

    /// Appends an entry: its storage key and record.
    pub fn append(&mut self, set: &ChangeSet, wall_time: WallTime) -> (Bytes, Bytes) {
        let key = change_key(self.next);
        let record = set.to_record(wall_time);
        self.index(set, record.len(), wall_time);
        (key, record)
    }

    /// Drops the oldest entry when the bounds allow it to go: its sequence and storage key.
    pub fn trim(&mut self, wall_time: WallTime) -> Option<(u64, Bytes)> {
        let oldest = self.entries.front()?;
        let expired = wall_time.as_millis().saturating_sub(oldest.wall_time.as_millis()) > RETRY_WINDOW_MS;
        // The newest entry always stays: it holds the sequence.
        if self.entries.len() < 2 || !(expired || self.bytes > self.bytes_max) {
            return None;
        }
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.bytes;
        for used in self.uses.drain(..entry.changes) {
            let found =
                self.use_index.find_entry(index_hash(used.write_id, used.key_hash), |number| *number == self.first_use);
            found.expect("every use has its number").remove();
            self.first_use = self.first_use.wrapping_add(1);
        }
        Some((entry.sequence, change_key(entry.sequence)))
    }

    /// What a write id was used for at this item, as far as it is still in the log, in order.
    pub fn uses_of(&self, write_id: WriteId, key: &ItemKey) -> impl Iterator<Item = (Dot, RequestFingerprint)> {
        let key = key_hash(key);
        let use_index = self.use_index.iter_hash(index_hash(write_id, key));
        let is_wanted = |at: &usize| (self.uses[*at].write_id, self.uses[*at].key_hash) == (write_id, key);
        let mut found: Vec<usize> =
            use_index.map(|number| index_of(*number, self.first_use)).filter(is_wanted).collect();
        // The first dot of a write stays its name: a later one is a retry that came another way.
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(|at| (self.uses[at].dot, self.uses[at].fingerprint))
    }

    /// All that write ids were used for, as far as it is still in the log, in order.
    pub fn uses(&self) -> impl Iterator<Item = WriteIdUse> {
        self.uses.iter().copied()
    }

    fn index(&mut self, set: &ChangeSet, bytes: usize, wall_time: WallTime) {
        let stored = set.stored.iter().map(|change| {
            let Change { dot, write_id, fingerprint, key } = change;
            WriteIdUse { write_id: *write_id, dot: *dot, fingerprint: *fingerprint, key_hash: key_hash(key) }
        });
        let Self { uses, first_use, use_index, .. } = self;
        for used in stored.chain(set.remote.iter().copied()) {
            let number = first_use.wrapping_add(u32::try_from(uses.len()).expect("a log is bounded"));
            uses.push_back(used);
            let rehash = |number: &u32| {
                let used = &uses[index_of(*number, *first_use)];
                index_hash(used.write_id, used.key_hash)
            };
            use_index.insert_unique(index_hash(used.write_id, used.key_hash), number, rehash);
        }
        let changes = set.stored.len() + set.remote.len();
        self.entries.push_back(LogEntry { sequence: self.next, bytes, wall_time, changes });
        self.bytes += bytes;
        self.next += 1;
    }
}

/// What an item's key is told apart by, beside the 128 bits of the write id.
pub(super) fn key_hash(key: &ItemKey) -> u64 {
    xxh3_64(key.as_bytes())
}

/// Where the table has the uses of a write id at an item. Without a secret: who makes ids collide gains no more than by
/// using one id again and again, and the log is bounded.
fn index_hash(write_id: WriteId, key: u64) -> u64 {
    xxh3_64_with_seed(&write_id.as_u128().to_le_bytes(), key)
}

/// Where the use with a number is among all.
const fn index_of(number: u32, first: u32) -> usize {
    number.wrapping_sub(first) as usize
}

/// The storage key of an entry.
#[must_use]
pub fn change_key(sequence: u64) -> Bytes {
    let mut key = Vec::with_capacity(9);
    key.put_u8(KeyKind::Change as u8);
    key.put_u64(sequence);
    key.into()
}

/// The sequence in a storage key, if that is an entry's.
#[must_use]
pub fn change_sequence(key: &[u8]) -> Option<u64> {
    key.strip_prefix(&[KeyKind::Change as u8])?.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::KeyHash;
    use crate::types::{ActorId, Address};

    fn key(number: u8) -> ItemKey {
        let address = Address::new(Bytes::from_static(b"t"), Bytes::from(vec![1, number]), Bytes::new()).unwrap();
        ItemKey::new(&address, KeyHash::from_bits(0))
    }

    proptest! {
        /// Against a plain list, while the table grows, old entries go and the numbers go round.
        #[test]
        fn write_ids_are_found_in_order_until_they_are_trimmed(
            turns in prop::collection::vec(prop::collection::vec((0..9_u128, 0..3_u8), 1..5), 1..60)
        ) {
            let mut log = ChangeLog { first_use: u32::MAX - 20, bytes_max: 3_000, ..ChangeLog::default() };
            let (mut listed, mut counter, wall_time) = (VecDeque::new(), 0, WallTime::from_millis(0));
            for turn in turns {
                let change = |(id, at)| {
                    counter += 1;
                    let dot = Dot::new(ActorId::new(1), counter);
                    Change { dot, write_id: WriteId::new(id), fingerprint: RequestFingerprint::UNKNOWN, key: key(at) }
                };
                let set = ChangeSet { stored: turn.into_iter().map(change).collect(), ..ChangeSet::default() };
                log.append(&set, wall_time);
                listed.push_back(set.stored);
                while log.trim(wall_time).is_some() {
                    listed.pop_front();
                }
                for (id, key) in (0..27).map(|both: u8| (WriteId::new(u128::from(both / 3)), key(both % 3))) {
                    let wanted = listed.iter().flatten().filter(|change| change.write_id == id && change.key == key);
                    let found = log.uses_of(id, &key).map(|(dot, _)| dot);
                    prop_assert!(found.eq(wanted.map(|change| change.dot)));
                }
                prop_assert_eq!(log.use_index.len(), listed.iter().flatten().count());
            }
        }
    }
}
