//! A replica's copy of one item, as read from its disk or from a peer.

use bytes::Bytes;

use super::key::ItemKey;
use crate::types::Address;
use crate::version::{ItemHeader, RecordError, Siblings};

/// A copy that cannot be used. It is unknown, which is never the same as "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableCopy {
    /// The record does not match its checksums. Reading it again will not help.
    #[error("{0}")]
    Corrupt(String),
    /// The record could not be read. A later read may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Decodes a record and verifies the end-to-end checksum of every version in it. A corrupt copy stays where it is,
/// answers as unreadable and never repairs others.
pub fn decode_verified(address: &Address, record: &Bytes) -> Result<Siblings, UnreadableCopy> {
    verify_checksums(address, Siblings::decode(record))
}

/// The same of a record in a page.
pub fn decode_verified_row(address: &Address, record: &[u8]) -> Result<Siblings, UnreadableCopy> {
    verify_checksums(address, Siblings::decode_copied(record))
}

/// The head of what is stored under an item key, unless the record is damaged.
#[must_use]
pub fn verified_header(key: &[u8], record: &Bytes) -> Option<Bytes> {
    let (_, address) = ItemKey::parse(key)?;
    decode_verified(&address, record).ok().and_then(|_| ItemHeader::extract(record).ok())
}

fn verify_checksums(address: &Address, item: Result<Siblings, RecordError>) -> Result<Siblings, UnreadableCopy> {
    let item = item.map_err(|error| UnreadableCopy::Corrupt(error.to_string()))?;
    match item.versions().iter().find(|version| !version.has_valid_checksum(address)) {
        Some(version) => {
            Err(UnreadableCopy::Corrupt(format!("the checksum of version {} does not match its value", version.dot)))
        }
        None => Ok(item),
    }
}
