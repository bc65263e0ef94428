//! The definition of a table, and its stored form.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, iter};

use quorate_protocol::types::{self, WallTime};
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize};

use super::settings::Settings;
use super::{TableName, indexes};
use crate::indexes::IndexDefinition;
use crate::key::{KeyAttribute, KeySchema};
use crate::streams::StreamDefinition;
use crate::{Error, ErrorKind};

/// The first byte of a stored definition or catalog entry. The rest is postcard, so the order of all fields and
/// variants in them is part of the format.
const FORMAT: u8 = 1;

/// The random ID of a table. A table that is created again has another, and so shares nothing with the old one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[u8; 16]", into = "[u8; 16]")]
pub struct TableId {
    bits: u128,
    storage: types::TableName,
}

impl TableId {
    pub(crate) fn new(bits: u128) -> Self {
        Self { bits, storage: types::TableName::of_dynamodb(bits) }
    }

    /// Returns the ID as a number.
    #[must_use]
    pub const fn as_u128(&self) -> u128 {
        self.bits
    }

    /// Returns the internal table that holds the items.
    #[must_use]
    pub const fn storage(&self) -> &types::TableName {
        &self.storage
    }
}

impl From<[u8; 16]> for TableId {
    fn from(bytes: [u8; 16]) -> Self {
        Self::new(u128::from_be_bytes(bytes))
    }
}

impl From<TableId> for [u8; 16] {
    fn from(id: TableId) -> Self {
        id.bits.to_be_bytes()
    }
}

/// Formats the ID as a UUID.
impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.bits);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

/// The state of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableStatus {
    /// The table serves requests.
    Active,
    /// A restore is writing the items. The API shows the table as `CREATING`, and can only describe and delete it.
    Restoring,
}

/// The definition of a table: everything about it but its items.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDefinition {
    /// The name, which is never an ARN.
    pub name: TableName,
    /// The ID, which never changes.
    pub id: TableId,
    /// The version, which rises with every change of the definition.
    pub version: u64,
    /// The state.
    pub status: TableStatus,
    /// The time of the creation or the restore.
    pub created_at: WallTime,
    /// The attributes of the primary key, which never change.
    pub key_schema: KeySchema,
    /// The secondary indexes, oldest first.
    #[serde(deserialize_with = "valid_indexes")]
    pub indexes: Vec<IndexDefinition>,
    /// The streams that can still be read, oldest first.
    pub streams: Vec<StreamDefinition>,
    /// The attribute that holds the expiry time of an item, if TTL is enabled.
    pub ttl_attribute: Option<String>,
    pub(crate) settings: Settings,
    pub(crate) tags: BTreeMap<String, String>,
    /// The backup and the table in it from which this one was restored. A resumed restore finds its table by this.
    pub restored_from: Option<String>,
}

impl TableDefinition {
    /// Returns the internal table that holds the items.
    #[must_use]
    pub const fn storage(&self) -> &types::TableName {
        self.id.storage()
    }

    /// Returns the IDs of the internal tables that hold the items, the entries of the indexes and the logs of the
    /// streams, in this order.
    pub fn storage_ids(&self) -> impl DoubleEndedIterator<Item = &TableId> {
        self.quota_ids().chain(self.streams.iter().map(|stream| &stream.id))
    }

    /// Returns the IDs of the internal tables that count toward a storage quota: those of the items and the indexes.
    pub fn quota_ids(&self) -> impl DoubleEndedIterator<Item = &TableId> {
        iter::once(&self.id).chain(self.indexes.iter().map(|index| &index.id))
    }

    /// Returns each attribute that is part of the primary key or of the key of an index, once.
    pub(crate) fn key_attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        let of_indexes = self.indexes.iter().flat_map(IndexDefinition::key_attributes);
        let mut seen = BTreeSet::new();
        self.key_schema.attributes().chain(of_indexes).filter(move |&key| seen.insert(&key.name))
    }

    /// Returns the form in which a backup holds the definition.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the result of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        decode(bytes)
    }
}

fn valid_indexes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IndexDefinition>, D::Error> {
    let stored = Vec::deserialize(deserializer)?;
    if indexes::are_valid(&stored) { Ok(stored) } else { Err(de::Error::custom("invalid indexes")) }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(&(FORMAT, value)).expect("all lengths in a definition are known")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let reason = match bytes.split_first() {
        Some((&FORMAT, rest)) => match postcard::from_bytes_exact(rest) {
            Ok(value) => return Ok(value),
            Err(_) => "it is corrupt",
        },
        _ => "its format is unknown to this version of Quorate",
    };
    Err(Error::new(ErrorKind::InternalServerError, format!("cannot decode the definition of a table: {reason}")))
}
