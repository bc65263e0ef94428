//! The checkpoint of a Merkle tree: its leaves and usage as of one entry of the recent-writes log.
//!
//! ```text
//!   format u8 = 2 | partition u16 | partition bits u8 | recent-writes log sequence u64
//!   | leaf count u16 | (leaf u16 | nonzero sum u64)*, ascending | usage | checksum u64 (XXH3-64)
//! ```
//!
//! Replaying the [`TreeDelta`]s of all later entries yields the current tree.

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::delta::TreeDelta;
use super::tree::{LEAVES, MerkleTree};
use super::usage::PartitionUsage;

const FORMAT: u8 = 2;
const CHECKSUM_BYTES: usize = 8;

/// The metadata saved with a Merkle tree that identifies the data it describes: the partition and the position in that
/// partition's recent-writes log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeMetadata {
    /// The partition number.
    pub partition: u16,
    /// The number of key hash bits that select a partition, which determines how keys map to leaves.
    pub partition_bits: u8,
    /// The sequence number of the newest entry in the partition's recent-writes log.
    pub sequence: u64,
}

impl MerkleTree {
    /// Encodes the Merkle tree for storage, or returns `None` if it is still being built.
    #[must_use]
    pub fn to_record(&self, metadata: TreeMetadata) -> Option<Bytes> {
        if !self.is_ready() {
            return None;
        }
        let leaves: Vec<(u16, u64)> =
            (0_u16..).zip(self.all_leaves().iter().copied()).filter(|leaf| leaf.1 != 0).collect();
        let mut out = Vec::with_capacity(14 + leaves.len() * 10 + CHECKSUM_BYTES);
        out.put_u8(FORMAT);
        out.put_u16(metadata.partition);
        out.put_u8(metadata.partition_bits);
        out.put_u64(metadata.sequence);
        out.put_u16(u16::try_from(leaves.len()).expect("LEAVES fits in a u16"));
        for (leaf, sum) in leaves {
            out.put_u16(leaf);
            out.put_u64(sum);
        }
        out.put_slice(&self.usage().to_record());
        let checksum = xxh3_64(&out);
        out.put_u64(checksum);
        Some(out.into())
    }

    /// Decodes a stored Merkle tree and its metadata. Returns `None` if the record is malformed or corrupt, in which
    /// case the tree must be rebuilt.
    #[must_use]
    pub fn from_record(record: &[u8]) -> Option<(Self, TreeMetadata)> {
        let (mut body, mut checksum) = record.split_at_checked(record.len().checked_sub(CHECKSUM_BYTES)?)?;
        if xxh3_64(body) != checksum.get_u64() || body.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let metadata = TreeMetadata {
            partition: body.try_get_u16().ok()?,
            partition_bits: body.try_get_u8().ok()?,
            sequence: body.try_get_u64().ok()?,
        };
        let count = usize::from(body.try_get_u16().ok()?);
        let mut sums = vec![0; LEAVES];
        let mut next = 0;
        for _ in 0..count {
            let leaf = usize::from(body.try_get_u16().ok()?);
            let sum = body.try_get_u64().ok()?;
            if leaf < next || sum == 0 {
                return None;
            }
            *sums.get_mut(leaf)? = sum;
            next = leaf + 1;
        }
        Some((Self::ready(sums, PartitionUsage::from_record(body)?), metadata))
    }

    /// Applies the encoded [`TreeDelta`]s of a recent-writes log entry. Returns `None` if they are malformed.
    #[must_use]
    pub fn replay(mut self, mut deltas: &[u8]) -> Option<Self> {
        while !deltas.is_empty() {
            self.apply_delta(TreeDelta::decode(&mut deltas)?);
        }
        Some(self)
    }
}
