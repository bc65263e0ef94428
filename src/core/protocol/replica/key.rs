//! Storage keys.
//!
//! ```text
//!   item               01 | hash u64 | table 00 | esc(key) 00 00 | esc(sort key) 00 00
//!   scrub progress     02
//!   recent-writes log  03 | sequence u64
//!   tree checkpoint    04
//!   value chunk        05 | ..   (reserved)
//!   quarantined item   06 | item key without its first byte
//!   hint               07 | target node u128 | partition u16 | purge epoch u32 | item key
//!   quarantined hint   08 | hint key without its first byte
//!   replica config     09 | partition u16
//!   transfer progress  0a
//!   expiry index       0b | expiry time u64 | item key
//!   purge index        0c | timestamp u64 | item key
//!   digest index       0d | table 00 | hash u64 | esc(key) 00 00 | esc(sort key) 00 00
//!   key hint           0f | target node u128 | partition u16 | item key
//!   vote state         10
//!   feed row           11 | shard u16 | sequence u64   (in the column family `feed`)
//!   lost item          12 | item key
//! ```
//!
//! Kinds 07 to 09 and 0f are in the column family `hints`, which exists even if this node does not store the partition.
//! `esc` turns 00 into 00 FF, so that within one hash, byte order equals (key, sort key) order.

use std::borrow::{Borrow, Cow};

use bytes::{Buf, BufMut, Bytes};

use crate::purge::PurgeEpoch;
use crate::ring::KeyHash;
use crate::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX};
use crate::types::{Address, Grouping, Hlc, NodeId, PartitionId, TableName, WallTime, end_of_prefix};
use crate::version::DueTimes;

/// The type of a RocksDB entry, stored as the first byte of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum KeyKind {
    /// An item of user data, with all of its versions.
    Item = 1,
    /// The time of the partition's last scrub and the position of the current one.
    ScrubProgress = 2,
    /// An entry of the recent-writes log.
    LogEntry = 3,
    /// The checkpoint of the Merkle tree.
    Tree = 4,
    /// A chunk of a large value (reserved).
    Chunk = 5,
    /// The corrupt record of an item that has since been repaired, kept for inspection.
    Quarantine = 6,
    /// A hint: an item stored for an unreachable owner.
    Hint = 7,
    /// The corrupt record of a hint, kept for inspection.
    QuarantinedHint = 8,
    /// The latest replica configuration of a partition known to this node.
    ReplicaConfig = 9,
    /// The last item key that a partition transfer has copied.
    TransferProgress = 10,
    /// An entry in [`DueIndex::Expiry`], the index of items by the time at which their TTL ends.
    ExpiryIndex = 11,
    /// An entry in [`DueIndex::Purge`], the index of items that await purging.
    PurgeIndex = 12,
    /// A row of the digest index, with the hash and length of one item record.
    Digest = 13,
    /// A key hint: an empty row that names an item of which another owner has missed a write.
    KeyHint = 15,
    /// The reason why this node does not vote in the partition, if there is one.
    VoteState = 16,
    /// A row of a feed log.
    FeedRow = 17,
    /// An empty row that names an item that no repair could restore.
    LostItem = 18,
}

/// The form in which a node remembers a write that an owner has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum HintKind {
    /// A fallback's hint, which holds the item's record.
    Record = KeyKind::Hint as u8,
    /// An owner's key hint, which only names the item.
    Key = KeyKind::KeyHint as u8,
}

/// An index of a partition's items by the time at which they are due for TTL expiry or for tombstone purging
/// ([`DueTimes`]). Its rows have empty values, and are written in the same batch as their items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DueIndex {
    /// Items with a value that expires, by milliseconds since 1970.
    Expiry,
    /// The index of items with tombstones or other metadata to purge, ordered by raw hybrid logical clock timestamp.
    Purge,
}

impl DueIndex {
    /// The TTL expiry index and the tombstone purge index, for iterating over both.
    pub const ALL: [Self; 2] = [Self::Expiry, Self::Purge];

    /// Returns the raw due time under which this expiry or purge index lists an item, or `None` if the item is not
    /// listed.
    #[must_use]
    pub fn position(self, due: DueTimes) -> Option<u64> {
        match self {
            Self::Expiry => due.expiry.map(WallTime::as_millis),
            Self::Purge => due.purge.map(Hlc::to_bits),
        }
    }

    /// Returns the storage key of an item's entry in the expiry or purge index. With an empty `item_key`, it is a lower
    /// bound of the entries due at `position`.
    #[must_use]
    pub fn row_key(self, position: u64, item_key: &[u8]) -> Bytes {
        let kind = match self {
            Self::Expiry => KeyKind::ExpiryIndex,
            Self::Purge => KeyKind::PurgeIndex,
        };
        [&[kind as u8][..], &position.to_be_bytes(), item_key].concat().into()
    }

    /// Decodes the due time and the item key from an entry of the expiry or purge index, or returns `None` if the entry
    /// is malformed.
    #[must_use]
    pub fn parse_row(row_key: &Bytes) -> Option<(u64, ItemKey)> {
        let position = u64::from_be_bytes(*row_key.get(1..)?.first_chunk()?);
        Some((position, ItemKey::from_bytes(row_key.slice(9..))?))
    }
}

/// The prefix of a hint's storage key, which identifies its target node, partition and purge epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HintId {
    /// The owner that the hint is kept for.
    pub target: NodeId,
    /// The partition of the item.
    pub partition: PartitionId,
    /// The oldest purge epoch that the hint's data comes from. Hints from different epochs are stored separately, so
    /// that new writes to a hot key cannot keep an old hint alive.
    pub epoch: PurgeEpoch,
}

/// The [`KeyKind::TransferProgress`] value of a fully copied partition. It sorts after every item key.
pub const TRANSFER_COMPLETE: &[u8] = &[u8::MAX];
/// The value stored as a partition's transfer progress when peers list this node as an owner but the node's own disk
/// does not. It means that the local copy has not yet been compared with all other owners.
pub const TRANSFER_UNVERIFIED: &[u8] = &[u8::MAX, 0];

/// Returns whether a storage key belongs in the column family `hints`, which holds data for partitions that this node
/// need not own.
#[must_use]
pub fn is_in_hints_family(key: &[u8]) -> bool {
    let kinds =
        [KeyKind::Hint, KeyKind::QuarantinedHint, KeyKind::ReplicaConfig, KeyKind::KeyHint].map(|kind| kind as u8);
    key.first().is_some_and(|kind| kinds.contains(kind))
}

/// Returns the storage key of a partition's replica configuration.
#[must_use]
pub fn replica_config_key(partition: PartitionId) -> Bytes {
    let [high, low] = partition.as_u16().to_be_bytes();
    Bytes::copy_from_slice(&[KeyKind::ReplicaConfig as u8, high, low])
}

/// The storage key of an item, or of a hint or key hint for it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ItemKey(Bytes);

/// The maximum length of an item key, reached when every byte of the key and the sort key is escaped.
pub const ITEM_KEY_BYTES_MAX: usize = 9 + TABLE_BYTES_MAX + 1 + 2 * KEY_BYTES_MAX + 2 + 2 * SORT_KEY_BYTES_MAX + 2;

impl ItemKey {
    /// Encodes the storage key of the item at `address`, whose key hash is `hash`.
    #[must_use]
    pub fn new(address: &Address, hash: KeyHash) -> Self {
        let lengths = address.table().as_bytes().len() + address.key().len() + address.sort().len();
        // The capacity is exact unless a key contains zeros. Spare capacity would cost `Bytes` a second allocation.
        let mut out = Vec::with_capacity(9 + lengths + 5);
        out.put_u8(KeyKind::Item as u8);
        out.put_u64(hash.to_bits());
        out.put_slice(address.table().as_bytes());
        out.put_u8(0);
        escape(address.key(), &mut out);
        escape(address.sort(), &mut out);
        Self(out.into())
    }

    /// Returns an exclusive upper bound for the storage keys of all items that share the table and key of `address`.
    #[must_use]
    pub fn upper_bound(address: &Address, hash: KeyHash) -> Bytes {
        let mut out = Vec::with_capacity(9 + address.table().as_bytes().len() + 1 + address.key().len() + 8);
        out.put_u8(KeyKind::Item as u8);
        out.put_u64(hash.to_bits());
        out.put_slice(address.table().as_bytes());
        out.put_u8(0);
        escape(address.key(), &mut out);
        // 00 01 sorts after the terminator 00 00 and its sort keys, but before 00 FF, which continues a longer key.
        out.pop();
        out.push(1);
        out.into()
    }

    /// Returns the length of the storage key prefix shared by all items with the table and key of `address`. The sort
    /// key follows it ([`sort_key_suffix`]).
    #[must_use]
    pub fn prefix_len(address: &Address) -> usize {
        // The upper bound differs from the prefix only in its last byte.
        Self::upper_bound(address, KeyHash::from_bits(0)).len()
    }

    /// Returns the bytes with which the storage keys of a stripe start. A [`stripe_position`] follows them.
    #[must_use]
    pub fn stripe_prefix(table: &TableName, hash: KeyHash) -> Vec<u8> {
        [&[KeyKind::Item as u8][..], &hash.to_bits().to_be_bytes(), table.as_bytes(), &[0]].concat()
    }

    /// Returns the key of a hint for this item.
    #[must_use]
    pub fn hint_key(&self, hint: HintId) -> Self {
        let mut out = hint_prefix(HintKind::Record, hint.target, hint.partition);
        out.put_u32(hint.epoch.as_u32());
        out.put_slice(&self.0);
        Self(out.into())
    }

    /// Returns the storage key of a key hint for this item.
    #[must_use]
    pub fn key_hint_row(&self, target: NodeId, partition: PartitionId) -> Self {
        let mut out = hint_prefix(HintKind::Key, target, partition);
        out.put_slice(&self.0);
        Self(out.into())
    }

    /// Returns the target, partition and item key of a key hint, or `None` for any other row. The item key is not
    /// validated, so that a malformed row can be deleted like any other.
    #[must_use]
    pub fn key_hint_parts(&self) -> Option<(NodeId, PartitionId, Self)> {
        let mut rest = self.0.strip_prefix(&[KeyKind::KeyHint as u8])?;
        let target = NodeId::new(rest.try_get_u128().ok()?);
        let partition = PartitionId::new(rest.try_get_u16().ok()?);
        Some((target, partition, Self(self.0.slice_ref(rest))))
    }

    /// Wraps `bytes` as the storage key of a hint of either [`HintKind`], or returns `None` if they are malformed.
    #[must_use]
    pub fn from_hint_row(bytes: Bytes) -> Option<Self> {
        let key = Self(bytes);
        (key.key_hint_parts().is_some() || key.hint_parts().is_some()).then_some(key)
    }

    /// Returns the storage key under which a corrupt record of this item or hint is quarantined.
    #[must_use]
    pub fn quarantine_key(&self) -> Bytes {
        let mut out = vec![if self.is_hint() { KeyKind::QuarantinedHint as u8 } else { KeyKind::Quarantine as u8 }];
        out.extend_from_slice(self.0.get(1..).unwrap_or(&[]));
        out.into()
    }

    /// Returns whether this is the key of a hint, which is stored in the column family `hints`.
    #[must_use]
    pub fn is_hint(&self) -> bool {
        self.0.first() == Some(&(KeyKind::Hint as u8))
    }

    /// Returns the ID of a hint, or `None` if this is not a hint's key.
    #[must_use]
    pub fn hint_id(&self) -> Option<HintId> {
        if !self.is_hint() {
            return None;
        }
        let mut prefix = self.0.get(1..HINT_PREFIX_BYTES)?;
        let target = NodeId::new(prefix.get_u128());
        let partition = PartitionId::new(prefix.get_u16());
        Some(HintId { target, partition, epoch: PurgeEpoch::new(prefix.get_u32()) })
    }

    /// Returns the ID and the item key of a hint, or `None` if this is not a hint's key.
    #[must_use]
    pub fn hint_parts(&self) -> Option<(HintId, Self)> {
        Some((self.hint_id()?, Self::from_bytes(self.0.slice(HINT_PREFIX_BYTES..))?))
    }

    /// Wraps `bytes` as a hint key, or returns `None` if they are malformed.
    #[must_use]
    pub fn from_hint_bytes(bytes: Bytes) -> Option<Self> {
        let key = Self(bytes);
        key.hint_parts().is_some().then_some(key)
    }

    /// Wraps `bytes` as an item key, or returns `None` if they are malformed.
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        let key = Self(bytes);
        key.parts().is_some().then_some(key)
    }

    /// Returns the encoded storage key.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Decodes the key hash and address, or returns `None` if this is not the key of an item.
    #[must_use]
    pub fn parts(&self) -> Option<(KeyHash, Address)> {
        Self::parse(&self.0)
    }

    /// Returns the table name in a raw item key or in the bound of a range, or an empty name if there is none.
    #[must_use]
    pub fn table_of(bytes: &[u8]) -> &[u8] {
        bytes.get(1 + size_of::<u64>()..).and_then(|rest| rest.split(|byte| *byte == 0).next()).unwrap_or_default()
    }

    /// Decodes the key hash and address from a raw item key, or returns `None` if it is malformed.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<(KeyHash, Address)> {
        if bytes.len() > ITEM_KEY_BYTES_MAX {
            return None;
        }
        let (kind, rest) = bytes.split_first()?;
        if *kind != KeyKind::Item as u8 {
            return None;
        }
        let (hash, rest) = rest.split_first_chunk::<8>()?;
        let end = rest.iter().position(|byte| *byte == 0)?;
        let table = rest.get(..end)?;
        let rest = rest.get(end + 1..)?;
        let (key, rest) = unescape(rest)?;
        let (sort, rest) = unescape(rest)?;
        if !rest.is_empty() {
            return None;
        }
        let address =
            Address::new(Bytes::copy_from_slice(table), key.into_owned().into(), sort.into_owned().into()).ok()?;
        Some((KeyHash::from_bits(u64::from_be_bytes(*hash)), address))
    }
}

/// Decodes the sort key that follows the first `prefix_len` bytes of an item key ([`ItemKey::prefix_len`]). Returns
/// `None` if it is malformed.
#[must_use]
pub fn sort_key_suffix(prefix_len: usize, item_key: &[u8]) -> Option<Cow<'_, [u8]>> {
    let (sort, rest) = unescape(item_key.get(prefix_len..)?)?;
    rest.is_empty().then_some(sort)
}

/// Encodes the position of an item in its stripe, which is the end of its storage key. Positions sort by key and then
/// by sort key.
#[must_use]
pub fn stripe_position(key: &[u8], sort: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(key.len() + sort.len() + 4);
    escape(key, &mut out);
    escape(sort, &mut out);
    out.into()
}

/// Decodes the address at a [`stripe_position`] of `table`, or returns `None` if the position is malformed.
pub(crate) fn address_at_position(table: &TableName, position: &Bytes) -> Option<Address> {
    let share = |part: Cow<'_, [u8]>| match part {
        Cow::Borrowed(part) => position.slice_ref(part),
        Cow::Owned(part) => part.into(),
    };
    let (key, rest) = unescape(position)?;
    Address::new(table.as_bytes().clone(), share(key), share(sort_key_suffix(0, rest)?)).ok()
}

/// Returns an exclusive upper bound for the item keys in the group of `item_key`, or `None` if it is in no group.
pub(super) fn group_end(item_key: &[u8], grouping: &Grouping) -> Option<Bytes> {
    let after_table = item_key.get(9..)?.splitn(2, |byte| *byte == 0).nth(1)?;
    let (_, escaped_sort) = unescape(after_table)?;
    let mut prefix = item_key.strip_suffix(escaped_sort)?.to_vec();
    if *grouping == Grouping::BY_KEY {
        return Some(end_of_prefix(&prefix));
    }
    escape(grouping.prefix_of(&sort_key_suffix(prefix.len(), item_key)?)?, &mut prefix);
    prefix.strip_suffix(&[0, 0]).map(end_of_prefix)
}

/// An `ItemKey` compares and hashes like its bytes.
impl Borrow<[u8]> for ItemKey {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the storage key prefix of all hints of one kind for one target node and partition.
#[must_use]
pub fn hint_prefix(kind: HintKind, target: NodeId, partition: PartitionId) -> Vec<u8> {
    let mut out = Vec::with_capacity(HINT_PREFIX_BYTES + 64);
    out.put_u8(kind as u8);
    out.put_u128(target.as_u128());
    out.put_u16(partition.as_u16());
    out
}

/// The length in bytes of the prefix of a hint's storage key: the key type byte and a [`HintId`].
const HINT_PREFIX_BYTES: usize = 1 + 16 + 2 + 4;

pub(super) fn escape(bytes: &[u8], out: &mut Vec<u8>) {
    for &byte in bytes {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// Unescapes `bytes` up to the terminator, and returns the result and the remaining input.
pub(super) fn unescape(bytes: &[u8]) -> Option<(Cow<'_, [u8]>, &[u8])> {
    let mut out = Vec::new();
    let mut rest = bytes;
    loop {
        let (plain, after) = rest.split_at_checked(rest.iter().position(|byte| *byte == 0)?)?;
        match after {
            // Most keys contain no zero byte. Borrowing them saves a range read one allocation per item.
            [0, 0, rest @ ..] if out.is_empty() => return Some((plain.into(), rest)),
            [0, 0, rest @ ..] => return Some(([&out, plain].concat().into(), rest)),
            [0, 0xff, more @ ..] => {
                out.extend_from_slice(plain);
                out.push(0);
                rest = more;
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests;
