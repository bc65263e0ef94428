//! The Merkle tree of a partition (Dynamo 4.7), updated by every write.
//!
//! ```text
//!   root            1 sum     of all items
//!   inner nodes    64 sums    indexed by the 6 key hash bits that follow the partition bits
//!   leaves      4,096 sums    indexed by the 12 key hash bits that follow the partition bits
//! ```
//!
//! Each tree node is the wrapping sum of its items' hashes. A write subtracts the old hash and adds the new one, so no
//! rescan is needed and the order of writes is irrelevant. Replicas with equal roots hold equal items, except with a
//! probability of 2^-64 per comparison. Sums detect accidental differences, not collisions that a client crafts among
//! its own items.
//!
//! A tree is built from the digest index while writes continue. Writes at or below the listing's cursor update the
//! tree directly, and keys above it are added when the listing reaches them. A tree takes 32 KiB. It also counts the
//! items and bytes of each table (`usage`), and survives restarts and crashes (`checkpoint`).
//!
//! Invariant: a ready tree equals the one that a rescan would build.

mod checkpoint;
mod delta;
mod leaf_set;
mod tree;
mod usage;

pub use checkpoint::TreeMetadata;
pub use delta::{ItemSummary, TreeDelta};
pub use leaf_set::LeafSet;
pub use tree::{FANOUT, LEAVES, ListedItem, MerkleTree, encode_and_hash_item, index_order, item_hash, leaf_of};
pub use usage::{PartitionUsage, USAGE_TABLES_MAX, Usage};

#[cfg(test)]
mod tests;
