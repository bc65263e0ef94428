//! A fast path for the most common kind of item: exactly one value and no expiry.
//!
//! Reading such an item directly from its record saves about six allocations, which halves the time to encode a page of
//! 100 small items.

use core::iter::once;

use bytes::Buf;

use super::record::{ENTRY_BYTES, decode_version, header_of, payload_bytes, verify_header};
use super::{VectorEntry, Version};
use crate::types::Expiry;

/// A zero-copy view of an encoded item that has exactly one value and no expiry, which lets range reads skip full
/// decoding.
#[derive(Debug)]
pub struct SingleValue<'a> {
    /// The encoded version vector entries.
    vector: &'a [u8],
    /// The version's metadata. Its `value` field is empty.
    pub version: Version,
    /// The value, borrowed from the encoded item.
    pub value: &'a [u8],
}

impl<'a> SingleValue<'a> {
    /// Parses an encoded item that has exactly one value and no expiry. Returns `None` for any other item, which needs
    /// [`Siblings::decode`](super::Siblings::decode).
    #[must_use]
    pub fn parse(record: &'a [u8]) -> Option<Self> {
        let mut header = header_of(record).ok()?;
        let entries = usize::from(header.try_get_u16().ok()?);
        let (vector, mut header) = header.split_at_checked(entries * ENTRY_BYTES)?;
        if header.try_get_u16().ok()? != 1 {
            return None;
        }
        let (version, length) = decode_version(&mut header).ok()?;
        let is_plain =
            !version.tombstone && version.lifetime.expires_at == Expiry::NEVER && payload_bytes(record).ok()? == length;
        let has_extras = !header.is_empty() || version.origin.preserved_time.is_some() || version.lifetime.is_touched();
        if !is_plain || has_extras || verify_header(record).is_err() {
            return None;
        }
        Some(Self { vector, version, value: record.get(record.len() - length..)? })
    }

    fn vector(&self) -> impl Iterator<Item = VectorEntry> {
        let (entries, _) = self.vector.as_chunks::<ENTRY_BYTES>();
        entries.iter().map(|entry| VectorEntry::decode(&mut entry.as_slice()))
    }

    /// Returns the version vector entries that cover the item's current and replaced versions, as
    /// [`Siblings::context`](super::Siblings::context) would.
    pub fn context_entries(&self) -> impl Iterator<Item = VectorEntry> {
        let own = self.version.dot;
        let before = self.vector().take_while(move |entry| entry.dot.actor() < own.actor());
        let after = self.vector().skip_while(move |entry| entry.dot.actor() <= own.actor());
        let dot = self.vector().find(|entry| entry.dot.actor() == own.actor()).map_or(own, |entry| entry.dot.max(own));
        before.chain(once(VectorEntry { dot, stamp: VectorEntry::UNREPLACED })).chain(after)
    }
}
