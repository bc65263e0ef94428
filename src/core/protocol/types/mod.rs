//! Basic types (addresses, IDs, times and quorums) and their limits.

mod address;
pub mod alignment;
mod durability;
mod excerpt;
mod expiry;
mod grouping;
mod histogram;
mod host_port;
mod id;
pub mod limits;
mod plural;
mod policy;
mod quorum;
mod table_class;
mod time;

pub use address::{Address, AddressError, SortKey, TableKindError, TableName};
pub use durability::Durability;
pub use excerpt::{excerpt, shorten};
pub use expiry::{Expiry, ExpiryError, TtlClock};
pub use grouping::{Grouping, end_of_prefix};
pub use histogram::{BatchSizes, Histogram, Scale, Seconds, SiblingCounts};
pub use host_port::{HostPort, HostPortError};
pub use id::{ActorId, BootGeneration, ClusterId, DiskId, IdError, NodeId, PartitionId, WriteId};
pub use plural::plural;
pub use policy::ConflictPolicy;
pub use quorum::{Consistency, QuorumSize, Strictness};
pub use table_class::{
    AUDIT_TABLE, BACKUPS_TABLE, BUCKET_CONFIGS_TABLE, BUCKETS_TABLE, BackupRule, CHUNKS_TABLE, DYNAMODB_CATALOG_TABLE,
    DYNAMODB_TOTAL_TABLE, DYNAMODB_TRANSACTIONS_TABLE, OBJECT_GC_TABLE, OBJECTS_TABLE, PARTS_TABLE, TableClass,
    TableGrant, TableOwner, VERSIONS_TABLE, counted_name,
};
pub use time::{Hlc, Instant, Now, WallTime, backoff};
