//! Table definitions, the catalog that stores them, and the operations on tables.
#![allow(missing_docs)]

use serde::{Deserialize, Serialize};

use crate::key::KeySchema;

/// The name of a table. Deserialized from a name or an ARN, and validated. Also `FromStr`, `Display`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableName(String);

impl TableName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[derive(Debug, Clone)]
pub struct TableDefinition {
    pub name: TableName,
    /// Rises with every change of the definition.
    pub version: u64,
    pub key_schema: KeySchema,
}

impl TableDefinition {
    /// Returns the internal table that holds the items.
    pub fn storage(&self) -> &quorate_protocol::types::TableName {
        todo!()
    }
}
