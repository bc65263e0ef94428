//! The internal tables, with the owner, the grant, the backup rule and the storage rules of each.
//!
//! All tables whose names start with `quorate.` are internal. One that is not listed here may belong to a newer version
//! and hold its users' data, so scans list it and backups fail on it. The shard knows a table only by its class.

use std::time::Duration;

use super::limits::{CHUNK_VALUE_BYTES_MAX, DYNAMODB_VALUE_BYTES_MAX, VALUE_BYTES_MAX_DEFAULT};

/// The table that stores the creation time of every bucket. It is ordered, so that a listing reads one range per stripe
/// however many partitions there are.
pub const BUCKETS_TABLE: &str = "quorate.buckets~16.cas";
/// The table of bucket configurations.
pub const BUCKET_CONFIGS_TABLE: &str = "quorate.bucket-config.cas";
/// The table of object manifests and of uploads in progress.
pub const OBJECTS_TABLE: &str = "quorate.objects.cas";
/// The table of the noncurrent versions of objects.
pub const VERSIONS_TABLE: &str = "quorate.object-versions.cas";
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
/// The name under which usage counts all tables of the DynamoDB API. It has no items of its own.
pub const DYNAMODB_TOTAL_TABLE: &str = "quorate.ddb.cas";

/// Upper bound on the size of a GC record, which contains an object name of up to 1 KiB.
const GC_RECORD_BYTES_MAX: usize = 2048;
/// The factor by which the object store's receipts outlive others. That makes 30 minutes, for which the signature of
/// a late S3 request can be valid: its date may be 15 minutes off either way.
const OBJECT_RECEIPT_FACTOR: u32 = 6;

const INTERNAL_TABLES: &[(&str, TableOwner, TableGrant, BackupRule)] = &[
    (BUCKETS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Buckets),
    (BUCKET_CONFIGS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Buckets),
    (OBJECTS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::Objects),
    (VERSIONS_TABLE, TableOwner::ObjectStore, TableGrant::AllBuckets, BackupRule::ObjectContent),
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

/// Returns the name under which usage counts a table. It tracks few names, which the tables of the DynamoDB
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
    /// The name of the table, if it is one of the [`INTERNAL_TABLES`].
    listed: Option<&'static str>,
}

impl TableClass {
    /// Returns the class of the table with this name.
    #[must_use]
    pub fn of(name: &[u8]) -> Self {
        let unlisted = |owner, grant, backup| Self { owner, grant, backup, listed: None };
        if !name.starts_with(b"quorate.") {
            return unlisted(TableOwner::Application, TableGrant::Table, BackupRule::Items);
        }
        if dynamodb_digits(name).is_some() {
            return unlisted(TableOwner::DynamoDb, TableGrant::AllDynamoDb, BackupRule::DynamoDbItems);
        }
        match INTERNAL_TABLES.iter().find(|(listed, ..)| listed.as_bytes() == name) {
            Some(&(listed, owner, grant, backup)) => Self { owner, grant, backup, listed: Some(listed) },
            None => unlisted(TableOwner::Unknown, TableGrant::None, BackupRule::Fail),
        }
    }

    /// Returns the maximum size of a value. The values of internal tables have fixed bounds, which a lower `configured`
    /// limit does not reduce.
    #[must_use]
    pub fn value_bytes_max(self, configured: usize) -> usize {
        configured.max(match self.owner {
            TableOwner::Application => 0,
            TableOwner::DynamoDb => DYNAMODB_VALUE_BYTES_MAX,
            TableOwner::ObjectStore if self.holds_chunks() => CHUNK_VALUE_BYTES_MAX,
            TableOwner::ObjectStore | TableOwner::Node | TableOwner::Unknown => VALUE_BYTES_MAX_DEFAULT,
        })
    }

    /// Returns the time for which a linearizable item keeps the receipt of a write.
    #[must_use]
    pub fn receipt_window(self, configured: Duration) -> Duration {
        if self.owner == TableOwner::ObjectStore { configured * OBJECT_RECEIPT_FACTOR } else { configured }
    }

    /// Returns whether data is deleted by the time in a revision, as by lifecycle rules and the GC of uploads.
    #[must_use]
    pub fn ages_by_revision(self) -> bool {
        self.owner == TableOwner::ObjectStore
    }

    /// Returns whether the table has a change feed.
    #[must_use]
    pub fn is_watchable(self) -> bool {
        self.owner == TableOwner::Application
    }

    /// Returns whether the table holds the chunks of large values, which are stored in files.
    #[must_use]
    pub fn holds_chunks(self) -> bool {
        self.listed == Some(CHUNKS_TABLE)
    }

    /// Returns whether every new item is written again soon.
    #[must_use]
    pub fn expects_second_write(self) -> bool {
        self.listed == Some(DYNAMODB_TRANSACTIONS_TABLE)
    }

    /// Returns whether a write may have the purpose [`FreeSpace`](crate::wire::WritePurpose::FreeSpace).
    #[must_use]
    pub const fn may_use_reserve(self) -> bool {
        matches!(self.owner, TableOwner::ObjectStore | TableOwner::DynamoDb)
    }

    /// Returns whether such a write only moves a record between two items, as a version between its head and its row.
    #[must_use]
    pub const fn frees_space_by_moving(self) -> bool {
        matches!(self.owner, TableOwner::ObjectStore)
    }

    /// Returns whether a write that adds `bytes` is accepted however full the disk is, because deletions begin in this
    /// table: with a GC record, a lifecycle rule or a change of the catalog.
    #[must_use]
    pub fn is_exempt_from_reserve(self, bytes: usize) -> bool {
        match self.listed {
            Some(DYNAMODB_CATALOG_TABLE | BUCKET_CONFIGS_TABLE) => true,
            Some(OBJECT_GC_TABLE) => bytes <= GC_RECORD_BYTES_MAX,
            _ => false,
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
    /// A grant on `bucket:*`, at the admin level for writes. All buckets share the table.
    AllBuckets,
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
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::TableName;

    #[test]
    fn every_table_of_the_object_store_needs_the_grant_on_all_buckets() {
        for (name, owner, grant, _) in INTERNAL_TABLES {
            assert_eq!(*owner == TableOwner::ObjectStore, *grant == TableGrant::AllBuckets, "{name}");
        }
    }

    /// A new table needs a decision on what keeps clients from filling it.
    #[test]
    fn manual_states_the_bound_of_every_internal_table() {
        let manual = include_str!("../../../docs/operate/quotas.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| `quorate."));
        let listed: BTreeSet<_> = rows.filter_map(|row| Some(format!("quorate.{}", row.split_once('`')?.0))).collect();
        let tables = INTERNAL_TABLES.iter().map(|(name, ..)| name.replace(DYNAMODB_TOTAL_TABLE, "quorate.ddb.ID.cas"));
        assert_eq!(listed, tables.collect());
    }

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
