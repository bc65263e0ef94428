//! The internal tables, with the owner, the grant and the backup rule of each.
//!
//! All tables whose names start with `quorate.` are internal. One that is not listed here may belong to a newer version
//! and hold its users' data, so scans list it and backups fail on it.

/// The table that stores the creation time of every bucket, under a single key.
pub const BUCKETS_TABLE: &str = "quorate.buckets.cas";
/// The table of bucket configurations.
pub const BUCKET_CONFIGS_TABLE: &str = "quorate.bucket-config.cas";
/// The table of object manifests and of uploads in progress.
pub const OBJECTS_TABLE: &str = "quorate.objects.cas";
/// The table of the parts of multipart uploads, and of the lists of parts in completed objects.
pub const PARTS_TABLE: &str = "quorate.object-parts.cas";
/// The table of object chunks.
pub const CHUNKS_TABLE: &str = "quorate.object-chunks";
/// The table of the object store's GC records and read leases. Nodes accept them even on a nearly full disk.
pub const OBJECT_GC_TABLE: &str = "quorate.object-garbage";
/// The table in which nodes record administrative actions.
pub const AUDIT_TABLE: &str = "quorate.audit";
/// The table in which nodes record the latest verified backup of each repository.
pub const BACKUPS_TABLE: &str = "quorate.backups";
/// The table of the DynamoDB API's table definitions. Nodes accept its writes even on a nearly full disk.
pub const DYNAMODB_CATALOG_TABLE: &str = "quorate.ddb-catalog.cas";
/// The table of the records that decide the transactions of the DynamoDB API.
pub const DYNAMODB_TRANSACTIONS_TABLE: &str = "quorate.ddb-transactions.cas";
/// The name under which metrics and usage count all tables of the DynamoDB API. It has no items of its own.
pub const DYNAMODB_TOTAL_TABLE: &str = "quorate.ddb.cas";

const INTERNAL_TABLES: &[(&str, TableOwner, TableGrant, BackupRule)] = &[
    (BUCKETS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Buckets),
    // A configuration can make objects public.
    (BUCKET_CONFIGS_TABLE, TableOwner::ObjectStore, TableGrant::AllBucketsAdmin, BackupRule::Buckets),
    (OBJECTS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Objects),
    (PARTS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::ObjectContent),
    (CHUNKS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::ObjectContent),
    (OBJECT_GC_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Omit),
    (AUDIT_TABLE, TableOwner::Node, TableGrant::None, BackupRule::Omit),
    (BACKUPS_TABLE, TableOwner::Node, TableGrant::None, BackupRule::Omit),
    (DYNAMODB_CATALOG_TABLE, TableOwner::DynamoDb, TableGrant::AllDynamoDb, BackupRule::DynamoDbCatalog),
    (DYNAMODB_TRANSACTIONS_TABLE, TableOwner::DynamoDb, TableGrant::AllDynamoDb, BackupRule::Omit),
    (DYNAMODB_TOTAL_TABLE, TableOwner::DynamoDb, TableGrant::AllDynamoDb, BackupRule::Fail),
];

/// Returns the name of the internal table that holds the items of the DynamoDB table with this ID.
pub(super) fn dynamodb_table(id: u128) -> String {
    format!("quorate.ddb.{id:032x}.cas")
}

/// Returns the digits of the ID in a name that [`dynamodb_table`] can produce.
pub(super) fn dynamodb_digits(name: &[u8]) -> Option<&[u8]> {
    let digits = name.strip_prefix(b"quorate.ddb.")?.strip_suffix(b".cas")?;
    (digits.len() == 32 && digits.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))).then_some(digits)
}

/// Returns the name under which metrics and usage count a table. They track few names, which the tables of the DynamoDB
/// API would otherwise use up.
#[must_use]
pub fn counted_name(name: &[u8]) -> &[u8] {
    if TableOwner::of(name) == TableOwner::DynamoDb { DYNAMODB_TOTAL_TABLE.as_bytes() } else { name }
}

/// The properties of a table that follow from its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableClass {
    /// The writer of the table.
    pub owner: TableOwner,
    /// The grant that a client needs.
    pub grant: TableGrant,
    /// The treatment of the table's items in a backup.
    pub backup: BackupRule,
}

impl TableClass {
    /// Returns the class of the table with this name.
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        if !name.starts_with(b"quorate.") {
            return Self { owner: TableOwner::Application, grant: TableGrant::Table, backup: BackupRule::Items };
        }
        if dynamodb_digits(name).is_some() {
            let backup = BackupRule::DynamoDbItems;
            return Self { owner: TableOwner::DynamoDb, grant: TableGrant::AllDynamoDb, backup };
        }
        match INTERNAL_TABLES.iter().find(|(listed, ..)| listed.as_bytes() == name) {
            Some(&(_, owner, grant, backup)) => Self { owner, grant, backup },
            None => Self { owner: TableOwner::Unknown, grant: TableGrant::None, backup: BackupRule::Fail },
        }
    }
}

/// The part of the system that writes a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableOwner {
    /// An application.
    Application,
    /// The object store, which spreads one object over several items.
    ObjectStore,
    /// The DynamoDB API.
    DynamoDb,
    /// The nodes, for records about the cluster itself.
    Node,
    /// No part of this version.
    Unknown,
}

impl TableOwner {
    /// Returns the owner of the table with this name.
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        TableClass::of(name).owner
    }
}

/// The grant that gives a client access to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableGrant {
    /// A `table:` grant that matches the name.
    Table,
    /// A grant on `bucket:*`, because all buckets share the table.
    AllBuckets,
    /// A grant on `bucket:*`, at the admin level for writes.
    AllBucketsAdmin,
    /// A grant on `dynamodb:*`, at the admin level for writes. Only the catalog knows the name for a table's ID.
    AllDynamoDb,
    /// No grant. Only nodes write the table, and only administrator certificates read it.
    None,
}

/// The way in which a backup saves the items of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupRule {
    /// Each item is copied.
    Items,
    /// The items describe buckets, and go into the backup's manifest.
    Buckets,
    /// Each object is copied whole. Uploads in progress are omitted.
    Objects,
    /// The items are read through the object that refers to them.
    ObjectContent,
    /// The items define the tables of the DynamoDB API.
    ///
    /// A principal without `dynamodb:*` cannot read them. Its backup may go on without them, because its scan of all
    /// tables fails at the first item of the DynamoDB API.
    DynamoDbCatalog,
    /// The items belong to one table of the DynamoDB API, and are copied with its definition.
    DynamoDbItems,
    /// The items are omitted, because they mean nothing to another cluster.
    Omit,
    /// The backup fails, because it cannot tell whether the items matter.
    Fail,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TableName;

    #[test]
    fn dynamodb_id_has_exactly_one_name() {
        assert_eq!(TableName::of_dynamodb(0xab).as_str(), "quorate.ddb.000000000000000000000000000000ab.cas");
        for id in [0, 0xab, u128::MAX] {
            let table = TableName::of_dynamodb(id);
            assert_eq!(table.dynamodb_id(), Some(id));
            assert_eq!(TableClass::of(table.as_bytes()).backup, BackupRule::DynamoDbItems);
        }
        for digits in ["ab".to_owned(), "a".repeat(33), "A".repeat(32), "g".repeat(32), format!("+{:031}", 1)] {
            assert_eq!(TableOwner::of(format!("quorate.ddb.{digits}.cas").as_bytes()), TableOwner::Unknown, "{digits}");
        }
    }
}
