//! An item with one value that never ends, as most are: shown from its record, which nobody takes apart for that.
//!
//! A page of a hundred small items is laid out in about half of the time so: each would be half a dozen allocations.

use core::iter::once;

use bytes::Buf;

use super::record::{ENTRY_BYTES, VERSION_BYTES, decode_version, header_of, payload_bytes, verify_header};
use super::{VectorEntry, Version};
use crate::types::Expiry;

/// What there is to be shown of such an item.
#[derive(Debug)]
pub struct SingleValue<'a> {
    /// What it has replaced: the entries of a vector.
    vector: &'a [u8],
    /// Without its value.
    pub version: Version,
    /// What was written.
    pub value: &'a [u8],
}

impl<'a> SingleValue<'a> {
    /// None where there is anything else to a record; [`Siblings::decode`](super::Siblings::decode) says what.
    #[must_use]
    pub fn parse(record: &'a [u8]) -> Option<Self> {
        let mut header = header_of(record).ok()?;
        let entries = usize::from(header.try_get_u16().ok()?);
        let (vector, mut header) = header.split_at_checked(entries * ENTRY_BYTES)?;
        if header.try_get_u16().ok()? != 1 || header.len() != VERSION_BYTES {
            return None;
        }
        let (version, length) = decode_version(&mut header).ok()?;
        let is_plain =
            !version.tombstone && version.expires_at == Expiry::NEVER && payload_bytes(record).ok()? == length;
        verify_header(record).ok().filter(|()| is_plain)?;
        Some(Self { vector, version, value: record.get(record.len() - length..)? })
    }

    fn vector(&self) -> impl Iterator<Item = VectorEntry> {
        let entries = self.vector.chunks_exact(ENTRY_BYTES);
        entries.map(|mut entry| VectorEntry::decode(&mut entry))
    }

    /// Returns the entries of [`Siblings::context`](super::Siblings::context) for this item.
    pub fn context_entries(&self) -> impl Iterator<Item = VectorEntry> {
        let own = self.version.dot;
        let before = self.vector().take_while(move |entry| entry.dot.actor() < own.actor());
        let after = self.vector().skip_while(move |entry| entry.dot.actor() <= own.actor());
        let dot = self.vector().find(|entry| entry.dot.actor() == own.actor()).map_or(own, |entry| entry.dot.max(own));
        before.chain(once(VectorEntry { dot, stamp: VectorEntry::UNREPLACED })).chain(after)
    }
}
