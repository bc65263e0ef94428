//! A replica's copy of one item, as read from its disk or from a peer.

use bytes::Bytes;

use super::key::ItemKey;
use crate::types::Address;
use crate::version::{Head, RecordError, Siblings};

/// A copy that cannot be used: unknown, which is never "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(pub String);

/// Decodes a record and verifies the end-to-end checksum of every version in it. A corrupt copy stays where it is,
/// answers as unreadable and never repairs others.
pub fn open_copy(address: &Address, record: &Bytes) -> Result<Siblings, Unreadable> {
    verified(address, Siblings::decode(record))
}

/// The same of a record in a page.
pub fn open_row(address: &Address, record: &[u8]) -> Result<Siblings, Unreadable> {
    verified(address, Siblings::decode_copied(record))
}

/// The head of what is stored under an item key, unless the record is damaged.
#[must_use]
pub fn intact_head(key: &[u8], record: &Bytes) -> Option<Bytes> {
    let (_, address) = ItemKey::parts_of(key)?;
    open_copy(&address, record).ok().and_then(|_| Head::of(record).ok())
}

fn verified(address: &Address, item: Result<Siblings, RecordError>) -> Result<Siblings, Unreadable> {
    let item = item.map_err(|error| Unreadable(error.to_string()))?;
    match item.versions().iter().find(|version| !version.is_intact(address)) {
        Some(version) => Err(Unreadable(format!("the checksum of version {} does not match its value", version.dot))),
        None => Ok(item),
    }
}
