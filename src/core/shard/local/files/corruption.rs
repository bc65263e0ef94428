//! Missing, corrupt and orphaned chunk files: the scrub's part, and the items that wait for a repair.
//!
//! An item with a corrupt file keeps its hash, so no exchange would repair it. The shard therefore remembers the item
//! and reads it again until it is intact. Each failed read starts a repair (see `corrupt`).

use core::time::Duration;
use std::collections::BTreeSet;

use quorate_protocol::replica::{FileCheck, FileFindings, FileName, FileRow, ItemKey, ScrubPage};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;

use super::ChunkFiles;
use crate::env::Ticket;
use crate::local::{ItemRef, LocalCopy, LocalRead, ShardContext};

/// The number of corrupt items from which a scrub waits for repairs. A shard remembers twice as many, so that the
/// findings of one more page fit.
const CORRUPT_ITEMS_HIGH: usize = 4_096;
/// The number of repairs that start per [`REPAIR_INTERVAL`], and that may run at once. This allows 160 MiB per second.
const REPAIRS_PER_INTERVAL: usize = 16;
const REPAIR_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a corrupt item is read again, for example because an owner was down.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of scrubs in which every file is read once, which take 27 days. Each scrub checks all lengths.
const SCRUBS_PER_READ: u8 = 32;

/// The files that a scrub page must leave alone although none of its rows names them.
#[derive(Debug)]
pub(crate) struct SparedFiles {
    /// The positions of which the page has not seen every row intact.
    positions: Vec<u64>,
    /// The counters of this shard's files whose rows the page may not see: these, and all from `next_counter` on.
    unsettled: BTreeSet<u64>,
    next_counter: u64,
}

impl SparedFiles {
    /// Returns the files to spare in a page that is requested now.
    pub(crate) fn new(files: &ChunkFiles) -> Self {
        Self { positions: Vec::new(), unsettled: files.unsettled.clone(), next_counter: files.next_counter }
    }

    /// Returns the check of the files of `page`, which starts after the key `after`. `pass` is the number of the scrub,
    /// or `None` to read all files.
    pub(crate) fn check_of(
        &mut self,
        page: &ScrubPage,
        after: &[u8],
        pass: Option<u8>,
        partition: PartitionId,
        bits: u32,
    ) -> FileCheck {
        let start = page_bound(after, partition, bits);
        let end = page.next.as_ref().map_or(u64::MAX, |last| page_bound(last, partition, bits));
        let changed = page.mismatches.iter().filter(|item| !item.is_absent());
        self.positions.extend(changed.filter_map(|item| file_position(&item.key, bits)));
        self.positions.extend([start].into_iter().chain(page.splits_hash.then_some(end)));
        let is_due = |file: FileName| {
            pass.is_none_or(|pass| (file.counter.to_le_bytes()[0] ^ pass).is_multiple_of(SCRUBS_PER_READ))
        };
        let mut rows = Vec::new();
        for (key, stored) in &page.file_rows {
            match ItemKey::from_bytes(key.clone()).zip(FileRow::decode(key, stored)) {
                Some((key, row)) => {
                    let is_read = row.files().any(|file| is_due(file.name));
                    rows.push((key, row, is_read));
                }
                None => self.positions.extend(file_position(key, bits)),
            }
        }
        FileCheck { rows, positions: start..=end }
    }
}

/// Returns the position at which `key` sorts among the items of `partition`. A corrupt key may be too short, or have
/// the hash of another partition, and must not extend a page over files whose rows it has not seen.
fn page_bound(key: &[u8], partition: PartitionId, partition_bits: u32) -> u64 {
    let hash = u64::from_be_bytes(core::array::from_fn(|at| key.get(at + 1).copied().unwrap_or(0)));
    let first = u64::from(partition.as_u16()).checked_shl(u64::BITS - partition_bits).unwrap_or(0);
    hash.saturating_sub(first).min(u64::MAX >> partition_bits) << partition_bits
}

/// Returns the [`FileName::position`] of an item's files, given the number of bits that select a partition.
pub(super) fn file_position(key: &[u8], partition_bits: u32) -> Option<u64> {
    key.get(1..)?.first_chunk().map(|hash| u64::from_be_bytes(*hash) << partition_bits)
}

impl ChunkFiles {
    pub(crate) fn is_corrupt(&self, key: &ItemKey) -> bool {
        self.corrupt.contains_key(key)
    }

    /// Returns the time at which corrupt items are next read.
    pub(super) fn next_repair(&self) -> Option<Instant> {
        (!self.corrupt.is_empty()).then_some(self.repair_at)
    }

    pub(crate) fn remove_partition(&mut self, partition: PartitionId) {
        self.corrupt.retain(|_, (corrupt_in, _)| *corrupt_in != partition);
    }
}

impl ShardContext<'_> {
    /// Remembers an item with a missing or corrupt file, to be read again after `delay`.
    pub(crate) fn record_corrupt_file(&mut self, at: ItemRef<'_>, delay: Duration) {
        let files = &mut self.local.files;
        if files.corrupt.len() < 2 * CORRUPT_ITEMS_HIGH && !files.is_corrupt(at.key) {
            self.env.counters.chunk_files_corrupt += 1;
            files.corrupt.insert(at.key.clone(), (at.partition, self.now.instant.after(delay)));
            files.repair_at = files.repair_at.min(self.now.instant.after(REPAIR_INTERVAL));
        }
    }

    /// Remembers an item whose file has just failed a read, which has started a repair if it could.
    pub(crate) fn record_failed_read(&mut self, at: ItemRef<'_>) {
        self.record_corrupt_file(at, RETRY_DELAY);
    }

    /// Unlinks the orphaned files of a scrub page, and queues its corrupt items. Returns `false` if the page must be
    /// checked again because too many items are waiting for a repair.
    pub(crate) fn apply_findings(&mut self, partition: PartitionId, found: FileFindings, spared: &SparedFiles) -> bool {
        let FileFindings { corrupt, mut unnamed } = found;
        let writer = self.local.files.writer;
        let is_unsettled = |name: &FileName| {
            name.writer == writer && (name.counter >= spared.next_counter || spared.unsettled.contains(&name.counter))
        };
        unnamed.retain(|name| !is_unsettled(name) && !spared.positions.contains(&name.position));
        self.env.counters.chunk_files_orphaned += unnamed.len() as u64;
        self.unlink_after_fsync(partition, unnamed);
        let has_room = corrupt.is_empty() || self.local.files.corrupt.len() < CORRUPT_ITEMS_HIGH;
        if has_room {
            for key in &corrupt {
                self.record_corrupt_file(ItemRef::new(partition, key), Duration::ZERO);
            }
        }
        has_room
    }

    /// Reads some of the corrupt items, which starts their repair.
    pub(crate) fn poll_corrupt_files(&mut self) {
        let now = self.now.instant;
        if self.local.files.next_repair().is_none_or(|at| at > now) {
            return;
        }
        let files = &mut self.local.files;
        // Without another owner there is nothing to repair from.
        files.corrupt.retain(|_, (partition, _)| self.env.remaining_owners(*partition).next().is_some());
        let mut due = Vec::new();
        let room = REPAIRS_PER_INTERVAL.saturating_sub(self.local.corrupt.repair_count());
        for (key, (partition, retry_at)) in files.corrupt.iter_mut().filter(|(_, (_, at))| *at <= now) {
            if due.len() == room {
                break;
            }
            *retry_at = now.after(RETRY_DELAY);
            // The items that wait for an owner must not keep the rest waiting.
            if self.env.remaining_owners(*partition).any(|peer| self.env.peers.is_up(PeerIndex::new(peer))) {
                due.push((*partition, key.clone()));
            }
        }
        let next = files.corrupt.values().map(|(_, retry_at)| *retry_at).min().unwrap_or_default();
        files.repair_at = next.max(now.after(REPAIR_INTERVAL));
        for (partition, key) in due {
            let Some((_, address)) = key.parts() else { continue };
            if let LocalRead::Ready(copy) =
                self.read_local(ItemRef::new(partition, &key), &address, Ticket::CorruptFile)
            {
                self.handle_corrupt_file_read(&key, &copy);
            }
        }
    }

    /// Forgets a corrupt item if `copy` shows that it has been repaired or replaced.
    pub(crate) fn handle_corrupt_file_read(&mut self, key: &ItemKey, copy: &LocalCopy) {
        if copy.is_ok() {
            self.local.files.corrupt.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::replica::KeyKind;

    use super::*;

    #[test]
    fn page_between_corrupt_keys_covers_only_the_files_between_them() {
        let key = |hash: &[u8]| Bytes::from([&[KeyKind::Item as u8][..], hash].concat());
        let positions = |after: &[u8], last: Option<&[u8]>| {
            let page = ScrubPage { next: last.map(key), ..ScrubPage::default() };
            SparedFiles::new(&ChunkFiles::default())
                .check_of(&page, &key(after), None, PartitionId::new(5), 8)
                .positions
        };
        assert_eq!(positions(&[5, 1, 0, 0, 0, 0, 0, 2], None), 0x0100_0000_0000_0200..=u64::MAX);
        assert_eq!(positions(&[], Some(&[5, 1][..])), 0..=0x0100_0000_0000_0000);
        assert_eq!(positions(&[], Some(&[4; 8][..])), 0..=0);
        assert_eq!(positions(&[6; 8], None), 0xffff_ffff_ffff_ff00..=u64::MAX);
    }
}
