//! Logical, incremental and encrypted backups of a cluster, in a directory or on an S3 server.
//!
//! A backup is made by a client. It takes a snapshot of the cluster, lists each partition of that from a quorum,
//! compares the record hashes with those of the previous backup, and reads only the items that differ. A restore
//! consists of ordinary writes, so it works for any cluster layout. `src/docs/internals/backup-internals.md` describes
//! the design, and `src/docs/operate/backup.md` is the operator's guide.
//!
//! | Module | Contents |
//! |---|---|
//! | `storage` | Files in a directory or on an S3 server, with retries and credentials |
//! | `repository` | File names, encryption and markers |
//! | `manifest` | The description of one backup, whose upload commits it |
//! | `dynamodb` | The definitions of DynamoDB tables in a manifest |
//! | `segment` | The formats in which the items of a partition are stored |
//! | `access` | Grants and credentials |
//! | `cluster`, `memory` | Retries, the rate limit and the memory budgets |
//! | `create`, `verify`, `prune`, `restore` | The operations |
//!
//! Each operation is one future that is not `Send`. Compression and encryption run on tokio's blocking threads.

mod access;
mod cluster;
mod create;
mod dynamodb;
mod error;
mod manifest;
mod memory;
mod progress;
mod prune;
mod repository;
mod restore;
mod segment;
mod storage;
mod verify;

pub use access::describe_credential;
pub use cluster::Cluster;
pub use create::create;
pub use error::{BackupError, Defect, Defects, FileDefect};
pub use manifest::{BackupManifest, ItemCounts, MissingItem, MissingItems, SnapshotSummary};
pub use progress::Progress;
pub use prune::{PrunePlan, Retention, SweepStats};
#[doc(hidden)]
pub use repository::fuzzing;
pub use repository::{BackupId, BackupKey, MarkerGuard, Repository};
pub use restore::{
    Collection, DynamoDbName, ExistingPolicy, RestoreOptions, RestorePlan, RestoreStats, RestoreTarget, Selection,
    TightQuota,
};
pub use storage::{DirectoryEntries, FileContent, Location, Storage, StorageError, WarningSink, http_client};
pub use verify::{VerifyDepth, verify};

/// The number of partitions that an operation works on at a time. Their owners differ, which spreads the load.
const PARTITION_CONCURRENCY: usize = 8;
