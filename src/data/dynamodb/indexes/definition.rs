//! The definition of an index. The order of all fields and variants is part of the catalog's format.

use serde::{Deserialize, Serialize};

use crate::key::KeyAttribute;
use crate::tables::{TableId, Throughput};

/// A secondary index of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexDefinition {
    /// The name, which is unique in the table.
    pub name: String,
    /// The random ID of the internal table that holds the entries.
    pub id: TableId,
    /// The kind, which decides only what requests may ask for.
    pub kind: IndexKind,
    /// The state.
    pub status: IndexStatus,
    /// The one to four attributes of the partition key.
    pub partition: Vec<KeyAttribute>,
    /// The up to four attributes of the sort key.
    pub sort: Vec<KeyAttribute>,
    /// The attributes that reads of the index show.
    pub projection: IndexProjection,
    /// The throughput of a global index, which throttles nothing.
    pub(crate) throughput: Throughput,
}

impl IndexDefinition {
    /// Estimates the memory that the definition takes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let keys = self.key_attributes().map(|key| &key.name);
        let names = keys.chain(self.projection.included()).chain([&self.name]);
        size_of::<Self>() + names.map(|name| 2 * size_of::<String>() + name.len()).sum::<usize>()
    }
}

/// The kind of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexKind {
    /// A global secondary index.
    Global,
    /// A local secondary index, which has the table's partition key.
    Local,
}

/// The state of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexStatus {
    /// Writes maintain the index, but its backfill has not finished, so it cannot be read.
    Creating,
    /// The index lists every item.
    Active,
}

/// The attributes that an index shows in addition to its own key and the table's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexProjection {
    /// All attributes.
    All,
    /// No others.
    KeysOnly,
    /// Those with these names.
    Include(Vec<String>),
}

impl IndexProjection {
    /// Returns the names in `NonKeyAttributes`.
    pub(crate) fn included(&self) -> &[String] {
        match self {
            Self::Include(names) => names,
            Self::All | Self::KeysOnly => &[],
        }
    }
}
