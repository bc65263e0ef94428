//! The part of a backup that is restored, and the names that it gets.

use std::fmt;

use bytes::Bytes;
use quorate_model::objects::{BucketName, first_manifest_address, object_at};
use quorate_protocol::types::{Address, TableName};

use crate::segment::Segment;

/// A table or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Collection {
    /// A table of an application.
    Table(TableName),
    /// A bucket of the object store.
    Bucket(BucketName),
}

impl Collection {
    /// Returns the collection of an item or an object's manifest.
    pub(crate) fn of(address: &Address) -> Self {
        object_at(address).map_or_else(|| Self::Table(address.table().clone()), |(bucket, _)| Self::Bucket(bucket))
    }

    /// Returns the table that holds the items or the manifests.
    pub(super) fn table(&self) -> TableName {
        match self {
            Self::Table(table) => table.clone(),
            Self::Bucket(bucket) => first_manifest_address(bucket).table().clone(),
        }
    }

    /// Moves an address from a collection of the same kind into this one.
    pub(super) fn relocate(&self, address: &Address) -> Address {
        let (table, key) = match self {
            Self::Table(table) => (table, address.key().clone()),
            Self::Bucket(bucket) => (address.table(), bucket.to_string().into()),
        };
        Address::new(table.as_bytes().clone(), key, address.sort().clone()).expect("all parts are already validated")
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(table) => write!(f, "table {}", table.as_str()),
            Self::Bucket(bucket) => write!(f, "bucket {bucket}"),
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
    /// Limits the restore to the items of one key, or to the object with this name.
    pub key: Option<Bytes>,
}

impl Selection {
    pub(super) fn has_matching_kinds(&self) -> bool {
        match (&self.source, &self.target) {
            (Collection::Table(source), Collection::Table(target)) => {
                source.is_linearizable() == target.is_linearizable() && !target.is_model_table()
            }
            (Collection::Bucket(_), Collection::Bucket(_)) => true,
            _ => false,
        }
    }

    /// Returns whether an address within the source or the target is selected.
    pub(super) fn matches_key(&self, address: &Address) -> bool {
        self.key.as_ref().is_none_or(|key| match self.source {
            Collection::Table(_) => key == address.key(),
            Collection::Bucket(_) => key == address.sort(),
        })
    }

    pub(super) fn may_be_in(&self, Segment { tables: [first, last], .. }: &Segment) -> bool {
        (first..=last).contains(&self.source.table().as_bytes())
    }

    /// Returns an address in the only partition that the restore writes to, or `None` if it writes to all.
    pub(super) fn target_key(&self) -> Option<Address> {
        match &self.target {
            Collection::Table(table) => Address::new(table.as_bytes().clone(), self.key.clone()?, Bytes::new()).ok(),
            Collection::Bucket(bucket) => Some(first_manifest_address(bucket)),
        }
    }
}
