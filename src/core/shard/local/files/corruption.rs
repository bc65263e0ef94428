//! The scrub's search for missing, corrupt and orphaned chunk files.

use std::collections::BTreeSet;

use quorate_protocol::replica::{FileCheck, FileFindings, FileName, FileRow, ItemKey, ScrubPage};
use quorate_protocol::types::PartitionId;

use super::ChunkFiles;
use crate::local::{ItemRef, ShardContext};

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
        self.positions.extend(page.mismatches.iter().filter_map(|item| file_position(&item.key, bits)));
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

impl ShardContext<'_> {
    /// Unlinks the orphaned files of a scrub page, and queues its corrupt items. Returns `false` if the page must be
    /// checked again later.
    pub(crate) fn apply_findings(&mut self, partition: PartitionId, found: FileFindings, spared: &SparedFiles) -> bool {
        let FileFindings { corrupt, mut unnamed } = found;
        let writer = self.local.files.writer;
        let is_unsettled = |name: &FileName| {
            name.writer == writer && (name.counter >= spared.next_counter || spared.unsettled.contains(&name.counter))
        };
        unnamed.retain(|name| !is_unsettled(name) && !spared.positions.contains(&name.position));
        if !corrupt.is_empty() && !self.local.repairs.has_room() {
            return false;
        }
        for key in &corrupt {
            self.env.counters.chunk_files_corrupt += u64::from(self.suspect_damage(ItemRef::new(partition, key)));
        }
        // A replica that may have lost rows keeps their files until they are restored: I38 (repair does no harm).
        if !unnamed.is_empty() && self.is_unverified_source(partition) {
            return false;
        }
        self.env.counters.chunk_files_orphaned += unnamed.len() as u64;
        self.unlink_after_fsync(partition, unnamed);
        true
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
