//! A replica's copy of one item, as read from its disk or from a peer.

use bytes::Bytes;

use super::key::ItemKey;
use crate::types::Address;
use crate::version::{ItemHeader, RecordError, Siblings};

/// The reason why a replica's copy of an item cannot be read. It must never be treated as "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableCopy {
    /// The stored item does not match its checksums. Reading it again will not help.
    #[error("{0}")]
    Corrupt(String),
    /// The item could not be read from storage. A later read may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Decodes an item record and verifies the end-to-end checksum of every version.
///
/// A corrupt copy is left in place, is reported as unreadable and is never used to repair other replicas.
pub fn decode_verified(address: &Address, record: &Bytes) -> Result<Siblings, UnreadableCopy> {
    verify_checksums(address, Siblings::decode(record))
}

/// Like [`decode_verified`], but copies from a borrowed record, such as a row of a range page.
pub fn decode_verified_row(address: &Address, record: &[u8]) -> Result<Siblings, UnreadableCopy> {
    verify_checksums(address, Siblings::decode_copied(record))
}

/// Returns a stored item's version metadata without its values, or `None` if the key or the item is corrupt.
#[must_use]
pub fn verified_header(key: &[u8], record: &Bytes) -> Option<Bytes> {
    let (_, address) = ItemKey::parse(key)?;
    decode_verified(&address, record).ok()?;
    ItemHeader::extract(record).ok()
}

fn verify_checksums(address: &Address, item: Result<Siblings, RecordError>) -> Result<Siblings, UnreadableCopy> {
    let item = item.map_err(|error| UnreadableCopy::Corrupt(error.to_string()))?;
    if item.register().is_some() != address.table().is_linearizable() {
        return Err(UnreadableCopy::Corrupt("the record format does not match the kind of table".to_owned()));
    }
    match item.versions().iter().find(|version| !version.has_valid_checksum(address)) {
        Some(version) => {
            Err(UnreadableCopy::Corrupt(format!("the checksum of version {} does not match its value", version.dot)))
        }
        None => Ok(item),
    }
}
