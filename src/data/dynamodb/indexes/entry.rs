//! The stored form of an index entry.
//!
//! ```text
//! key      = the index partition key
//! sort key = the index sort key, cut to 1,000 bytes | digest | nonce u64
//! value    = format u8 | basis u64 | pointer, or in format 2: format u8 | basis u64 | length | summary | pointer
//! pointer  = length | the key of the item's address | its sort key
//! ```
//!
//! The digest is the first 16 bytes of the SHA-256 of the pointer. It gives the items with equal index keys an order,
//! so that a cursor needs nothing but the keys of the table and the index.

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use quorate_protocol::register::Revision;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::Version;
use quorate_protocol::wire::GetReply;

use super::{IndexDefinition, IndexKey};
use crate::envelope::{EntryName, Envelope};
use crate::tables::TableDefinition;
use crate::value::stored::{Reader, write_with_length};
use crate::{Error, ErrorKind};

const FORMAT: u8 = 1;
const FORMAT_WITH_SUMMARY: u8 = 2;
/// The length of the digest and the nonce.
const SUFFIX_BYTES: usize = size_of::<ItemDigest>() + size_of::<u64>();
/// The number of bytes of an encoded sort key that an address holds.
pub(crate) const SORT_KEY_BYTES_KEPT: usize = SORT_KEY_BYTES_MAX - SUFFIX_BYTES;

/// The digest of an item's address.
pub(crate) type ItemDigest = [u8; 16];

/// A decoded entry.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) address: Address,
    /// The address of the item.
    pub(crate) item: Address,
    pub(crate) digest: ItemDigest,
    pub(crate) name: EntryName,
    /// The revision of the item that the writer read or guessed, and on which its compare-and-set depends, or the one
    /// that `summary` describes.
    pub(super) basis: Revision,
    pub(super) written_at: WallTime,
    /// Whether the entry is dead, and only waits for its expiry.
    pub(crate) is_retired: bool,
    pub(super) summary: Option<Bytes>,
}

impl IndexKey {
    fn kept_sort(&self) -> &[u8] {
        self.sort.get(..SORT_KEY_BYTES_KEPT).unwrap_or(&self.sort)
    }

    /// Returns the address of an entry with this key for the item at `item`.
    pub(crate) fn entry_address(&self, index: &IndexDefinition, item: &Address, nonce: u64) -> Address {
        let sort = [self.kept_sort(), &digest_of(&pointer_to(item)), &nonce.to_be_bytes()].concat();
        Address::new(index.id.storage().as_bytes().clone(), self.partition.clone(), sort.into())
            .expect("both halves of the key were shortened to fit")
    }
}

impl Entry {
    /// Returns the value of an entry for the item at `item`.
    pub(super) fn encode(basis: Revision, item: &Address) -> Bytes {
        Self::encode_with(basis, item, None)
    }

    pub(super) fn encode_with(basis: Revision, item: &Address, summary: Option<&[u8]>) -> Bytes {
        let mut value = vec![if summary.is_some() { FORMAT_WITH_SUMMARY } else { FORMAT }];
        value.extend(basis.as_u64().to_be_bytes());
        if let Some(summary) = summary {
            write_with_length(summary, &mut value);
        }
        value.extend(pointer_to(item));
        value.into()
    }

    /// Decodes and validates an untrusted entry. Fails with `InternalServerError`.
    pub(crate) fn decode(
        table: &TableDefinition,
        index: &IndexDefinition,
        address: Address,
        reply: &GetReply,
    ) -> Result<Self, Error> {
        let entry = reply.versions.last().and_then(|version| {
            let Version { value, hlc, lifetime, .. } = version;
            let entry = Self::read(table.storage().as_bytes(), index.id.as_u128(), address, value, hlc.wall_time())?;
            Some(Self { is_retired: lifetime.expires_at.time().is_some(), ..entry })
        });
        entry.ok_or_else(|| {
            let message = format!(
                "cannot decode an entry of the index {}; retry, or run `quorate dynamodb verify {}` to repair all",
                index.name, table.name
            );
            Error::new(ErrorKind::InternalServerError, message)
        })
    }

    fn read(table: &Bytes, index: u128, address: Address, value: &Bytes, written_at: WallTime) -> Option<Self> {
        let (rest, nonce) = address.sort().split_last_chunk()?;
        let name = EntryName { index, nonce: u64::from_be_bytes(*nonce) };
        let digest = *rest.last_chunk()?;
        let mut reader = Reader::new(value);
        let format = reader.byte()?;
        let basis = Revision::new(u64::from_be_bytes(reader.array()?));
        let summary = match format {
            FORMAT => None,
            FORMAT_WITH_SUMMARY => Some(reader.sized_bytes().filter(|summary| Envelope::decode(summary).is_ok())?),
            _ => return None,
        };
        let pointer = reader.into_rest();
        if digest_of(&pointer) != digest {
            return None;
        }
        let mut reader = Reader::new(&pointer);
        let item = Address::new(table.clone(), reader.sized_bytes()?, reader.into_rest()).ok()?;
        Some(Self { address, item, digest, name, basis, written_at, is_retired: false, summary })
    }

    /// Returns whether the address `entry` has the digest of the item at `item`.
    pub(super) fn is_for(entry: &Address, item: &Address) -> bool {
        entry
            .sort()
            .last_chunk::<SUFFIX_BYTES>()
            .is_some_and(|suffix| suffix.starts_with(&digest_of(&pointer_to(item))))
    }

    /// Returns a copy that does not keep the buffer of a whole reply in memory.
    pub(super) fn detached(&self) -> Self {
        let copy = |address: &Address| {
            let key = Bytes::copy_from_slice(address.key());
            let sort = Bytes::copy_from_slice(address.sort());
            Address::new(address.table().as_bytes().clone(), key, sort).expect("the parts are those of an address")
        };
        Self { address: copy(&self.address), item: copy(&self.item), summary: None, ..*self }
    }
}

fn pointer_to(item: &Address) -> Vec<u8> {
    let mut pointer = Vec::with_capacity(2 + item.key().len() + item.sort().len());
    write_with_length(item.key(), &mut pointer);
    pointer.extend_from_slice(item.sort());
    pointer
}

fn digest_of(pointer: &[u8]) -> ItemDigest {
    *digest(&SHA256, pointer).as_ref().first_chunk().expect("a SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const TABLE: Bytes = Bytes::from_static(b"t");

    fn read(sort: Vec<u8>, value: Vec<u8>) -> Option<Entry> {
        Entry::read(
            &TABLE,
            1,
            Address::new(TABLE, TABLE, sort.into()).unwrap(),
            &value.into(),
            WallTime::from_millis(0),
        )
    }

    #[test]
    fn stored_index_entry_keeps_its_format() {
        let item = Address::new(TABLE, "ab".into(), "c".into()).unwrap();
        let value = Entry::encode(Revision::new(258), &item);
        assert_eq!(value, b"\x01\0\0\0\0\0\0\x01\x02\x02abc"[..]);
        let sort = [b"key", &digest(&SHA256, b"\x02abc").as_ref()[..16], &7_u64.to_be_bytes()].concat();
        let entry = read(sort.clone(), value.to_vec()).unwrap();
        let summarized = Entry::encode_with(entry.basis, &item, Some(b"\x01\x05\0"));
        assert_eq!(summarized, b"\x02\0\0\0\0\0\0\x01\x02\x03\x01\x05\0\x02abc"[..]);
        assert_eq!(read(sort.clone(), summarized.to_vec()).unwrap().summary.unwrap(), b"\x01\x05\0"[..]);
        assert!(read(sort.clone(), Entry::encode_with(entry.basis, &item, Some(b"?")).to_vec()).is_none());
        assert_eq!((entry.item, entry.basis, entry.name.nonce), (item, Revision::new(258), 7));
        assert!(read(sort, [&value[..], b"d"].concat()).is_none(), "the pointer must have the digest");
    }

    proptest! {
        #[test]
        fn hostile_entry_is_refused_or_canonical(pointer in vec(0..4_u8, 0..8), format in 0..3_u8, cut in 0..30_usize) {
            let sort = [&[0; 16][..], &digest_of(&pointer), &[0; 8]].concat().split_off(cut);
            let value = [&[format][..], &[0; 8], &pointer].concat();
            if let Some(entry) = read(sort, value.clone()) {
                prop_assert_eq!(Entry::encode(entry.basis, &entry.item), value);
            }
        }
    }
}
