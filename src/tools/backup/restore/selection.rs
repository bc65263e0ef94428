//! The part of a backup that is restored, and the names that it gets.

use std::fmt;

use bytes::Bytes;
pub use quorate_dynamodb::tables::TableName as DynamoDbName;
use quorate_model::objects::{BucketName, first_manifest_address, object_at};
use quorate_protocol::types::{Address, TableName};

/// A table or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Collection {
    /// A table of an application.
    Table(TableName),
    /// A bucket of the object store.
    Bucket(BucketName),
    /// A table of the DynamoDB API.
    DynamoDb(DynamoDbName),
}

impl Collection {
    /// Returns the collection of an item or an object's manifest. A DynamoDB item has its internal table.
    pub(crate) fn of(address: &Address) -> Self {
        object_at(address).map_or_else(|| Self::Table(address.table().clone()), |(bucket, _)| Self::Bucket(bucket))
    }

    /// Returns the table that holds the items or the manifests. That of a DynamoDB table does not follow from its name.
    pub(super) fn table(&self) -> Option<TableName> {
        match self {
            Self::Table(table) => Some(table.clone()),
            Self::Bucket(bucket) => Some(first_manifest_address(bucket).table().clone()),
            Self::DynamoDb(_) => None,
        }
    }

    /// Moves an address from a collection of the same kind into this one.
    pub(super) fn relocate(&self, address: &Address) -> Option<Address> {
        let (table, key) = match self {
            Self::Table(table) => (table, address.key().clone()),
            Self::Bucket(bucket) => (address.table(), bucket.to_string().into()),
            Self::DynamoDb(_) => return None,
        };
        Address::new(table.as_bytes().clone(), key, address.sort().clone()).ok()
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(table) => write!(f, "table {}", table.as_str()),
            Self::Bucket(bucket) => write!(f, "bucket {bucket}"),
            Self::DynamoDb(name) => write!(f, "DynamoDB table {name}"),
        }
    }
}

/// One table or bucket to restore.
#[derive(Debug, Clone)]
pub struct Selection {
    /// The name in the backup.
    pub source: Collection,
    /// The name in the cluster. It must be of the same kind as `source`.
    pub target: Collection,
    /// Limits the restore to the items of one key, or to the object with this name. Not for DynamoDB tables.
    pub key: Option<Bytes>,
}

impl Selection {
    pub(super) fn has_matching_kinds(&self) -> bool {
        match (&self.source, &self.target) {
            (Collection::Table(source), Collection::Table(target)) => {
                source.is_linearizable() == target.is_linearizable() && !target.is_model_table()
            }
            (Collection::Bucket(_), Collection::Bucket(_)) => true,
            (Collection::DynamoDb(_), Collection::DynamoDb(_)) => self.key.is_none(),
            _ => false,
        }
    }

    /// Returns whether an address within the source or the target is selected.
    pub(super) fn matches_key(&self, address: &Address) -> bool {
        self.key.as_ref().is_none_or(|key| match self.source {
            Collection::Table(_) | Collection::DynamoDb(_) => key == address.key(),
            Collection::Bucket(_) => key == address.sort(),
        })
    }

    /// Returns an address in the only partition that the restore writes to, or `None` if it writes to all.
    pub(super) fn target_key(&self) -> Option<Address> {
        match &self.target {
            Collection::Table(table) => Address::new(table.as_bytes().clone(), self.key.clone()?, Bytes::new()).ok(),
            Collection::Bucket(bucket) => Some(first_manifest_address(bucket)),
            Collection::DynamoDb(_) => None,
        }
    }
}
