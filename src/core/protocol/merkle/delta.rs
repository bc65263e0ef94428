//! The effect of one write on a Merkle tree, and its encoding in the recent-writes log.
//!
//! ```text
//!   leaf u16 | hash u64 | (items i8 | live items i8 | bytes i32 | table length u8 | table)?
//! ```
//!
//! The optional part is present if the write changes its table's usage, which the top bit of the leaf indicates.

use bytes::{Buf, BufMut};

use super::tree::{LEAVES, leaf_of};

const HAS_USAGE: u16 = 1 << 15;

/// The properties of an item record that a Merkle tree adds up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ItemSummary {
    /// The [`item_hash`](super::item_hash) of the record.
    pub hash: u64,
    /// The length of the record in bytes.
    pub bytes: u32,
    /// Whether the item has a version that is not a tombstone.
    pub live: bool,
}

/// The signed change of a [`Usage`](super::Usage).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct UsageDelta {
    pub(super) items: i8,
    pub(super) live_items: i8,
    pub(super) bytes: i32,
}

/// The amounts that one write adds to a leaf of a Merkle tree and to the usage of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeDelta<'a> {
    pub(super) leaf: usize,
    pub(super) hash: u64,
    /// The name of the table and the change of its usage, if there is any.
    pub(super) usage: Option<(&'a [u8], UsageDelta)>,
}

impl<'a> TreeDelta<'a> {
    /// Computes the effect of replacing the record under the item key `key`. `None` stands for no record.
    #[must_use]
    pub fn new(key: &'a [u8], partition_bits: u32, before: Option<ItemSummary>, after: Option<ItemSummary>) -> Self {
        let items = i8::from(after.is_some()) - i8::from(before.is_some());
        let before = before.unwrap_or_default();
        let after = after.unwrap_or_default();
        let live_items = i8::from(after.live) - i8::from(before.live);
        let key_bytes = i32::from(items) * i32::from(u16::try_from(key.len()).unwrap_or(u16::MAX));
        let bytes = after.bytes.wrapping_sub(before.bytes).cast_signed().wrapping_add(key_bytes);
        let usage = UsageDelta { items, live_items, bytes };
        let table = || key.get(9..).and_then(|rest| rest.split(|byte| *byte == 0).next()).unwrap_or_default();
        Self {
            leaf: leaf_of(key, partition_bits),
            hash: after.hash.wrapping_sub(before.hash),
            usage: (usage != UsageDelta::default()).then(|| (table(), usage)),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let leaf = u16::try_from(self.leaf).expect("LEAVES fits in a u16");
        out.put_u16(if self.usage.is_some() { leaf | HAS_USAGE } else { leaf });
        out.put_u64(self.hash);
        if let Some((table, usage)) = self.usage {
            out.put_i8(usage.items);
            out.put_i8(usage.live_items);
            out.put_i32(usage.bytes);
            out.put_u8(u8::try_from(table.len()).expect("a write has a valid table name"));
            out.put_slice(table);
        }
    }

    /// Removes one delta from the front of `input`. Returns `None` if it is malformed.
    pub(super) fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let leaf = input.try_get_u16().ok()?;
        let hash = input.try_get_u64().ok()?;
        let mut delta = Self { leaf: usize::from(leaf & !HAS_USAGE), hash, usage: None };
        if leaf & HAS_USAGE != 0 {
            let items = input.try_get_i8().ok()?;
            let live_items = input.try_get_i8().ok()?;
            let usage = UsageDelta { items, live_items, bytes: input.try_get_i32().ok()? };
            let length = usize::from(input.try_get_u8().ok()?);
            delta.usage = Some((input.split_off(..length)?, usage));
        }
        (delta.leaf < LEAVES).then_some(delta)
    }
}
