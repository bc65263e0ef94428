//! The mapping of primary keys to addresses.
#![allow(missing_docs)]

use bytes::Bytes;
use quorate_protocol::types::Address;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::value::{Item, Value};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyType {
    S,
    N,
    B,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyAttribute {
    pub name: String,
    pub kind: KeyType,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySchema {
    pub partition: KeyAttribute,
    pub sort: Option<KeyAttribute>,
}

/// The stored form of a primary key. `sort` is empty if the table has no sort key, and is ordered like its value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EncodedKey {
    pub partition: Bytes,
    pub sort: Bytes,
}

impl EncodedKey {
    pub fn address(self, _table: &quorate_protocol::types::TableName) -> Address {
        todo!()
    }
}

impl KeySchema {
    /// Encodes a `Key` parameter, which must have exactly the key attributes.
    pub fn encode_key(&self, _key: &Item) -> Result<EncodedKey, Error> {
        todo!()
    }
    /// Encodes the key of a whole item, with the errors of `PutItem`.
    pub fn encode_item_key(&self, _item: &Item) -> Result<EncodedKey, Error> {
        todo!()
    }
    /// Encodes an operand of a key condition, checking its type and length.
    pub fn encode_partition(&self, _value: &Value) -> Result<Bytes, Error> {
        todo!()
    }
    pub fn encode_sort(&self, _value: &Value) -> Result<Bytes, Error> {
        todo!()
    }
    /// Returns the key attributes of an item.
    pub fn key_of(&self, _item: &Item) -> Item {
        todo!()
    }
    /// Recovers the key from an address. Returns `None` if the partition key was stored as a digest, or is invalid.
    pub fn decode(&self, _address: &Address) -> Option<Item> {
        todo!()
    }
    pub fn contains(&self, _attribute: &str) -> bool {
        todo!()
    }
}
