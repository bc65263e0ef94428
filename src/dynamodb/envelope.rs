//! The stored form of an item.
#![allow(missing_docs)]

use bytes::Bytes;

use crate::Error;
use crate::value::Item;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The version of the table's definition under which the envelope was written.
    pub definition_version: u64,
    /// The whole item, or `None` if the item is absent.
    pub image: Option<Item>,
}

impl Envelope {
    pub fn encode(&self) -> Bytes {
        todo!()
    }
    /// Fails with `InternalServerError`.
    pub fn decode(_bytes: &Bytes) -> Result<Self, Error> {
        todo!()
    }
}
