//! A node's disk: one RocksDB, a column family for each partition, and a promise about what survives.
//!
//! The rules need very little of a disk (`protocol::replica::Storage`): look an item up without blocking, list item
//! keys, load a partition's clock and change log, and commit a turn as one batch. This module is that, on RocksDB.
//!
//! ```text
//!   <path>/                    0700
//!     lock                     held with flock(2) while a process has the directory; holds its pid
//!     unsynced                 there when an fsync has failed, until the next process has taken note
//!     rocksdb/                 ONE database and ONE write-ahead log for the node
//!       meta                   who we are, boot generation, the cluster's creation
//!       hints                  writes kept for unreachable owners
//!       p0000 p0001 ..         one column family for each partition that lives here
//!     rebuild/                 copies of damaged column families in the making; empty while the node runs
//!     quarantine/p0007/        damaged table files that a rebuild set aside, for the operator to look at or remove
//!
//!   every column family: 00 -> format u16, then the kinds 01.. of `protocol::replica::ItemKey`
//! ```
//!
//! The threads, and what goes between them:
//!
//! ```text
//!   shard thread --read-----> memtable, block cache --------------> Ready
//!                     \-----> read pool (a few threads) ----------> completed(ReadCompletion)
//!                --commit---> write-ahead log, memtables ---------> sequence s
//!                --request_sync(s)-> syncer: one fsync for all ---> durable(s)   or   failed(why), once, for ever
//!   flusher: flushes column families whose oldest unflushed write is a minute old, so that no idle one pins a log
//! ```
//!
//! Invariants:
//! - A value that cannot be read is an error, never "absent" (rule 4 of the design).
//! - When the syncer says that `s` is durable, every commit of every shard up to `s` is on the disk.
//! - After an fsync or a commit failed nothing more is committed and nothing more becomes durable (rule 6).
//! - A damaged table file makes reads of what is in it fail, and nothing else; the next open rebuilds its family.
//! - The clean marker is in the database only between a clean close and the next open.
//!
//! # Caveats
//! A column family handle borrows its database, and we keep no `unsafe` and no leaked database. So a shard gets its
//! disk in two steps: [`Store::shard_handle`] gives a [`ShardHandle`] that can be sent to the shard's thread, and there
//! [`ShardHandle::storage`] gives the [`ShardStorage`] that borrows it and has its handles resolved. The compiler then
//! proves that no handle outlives the database, and [`Store::close`] can tell whether a shard is still running.
//!
//! RocksDB may stall a commit when compaction falls behind; a shard then waits inside `commit`.

mod boot;
mod callbacks;
mod cf_writer;
mod column_family;
mod corruption_monitor;
mod database;
mod dir_identity;
mod directory;
mod flusher;
mod hints;
mod item_cache;
mod meta;
mod open;
mod options;
mod range;
mod read_pool;
mod rebuild;
mod sampling;
mod scan;
mod shard;
mod stats;
mod store;
mod sync_queue;
mod syncer;
#[cfg(test)]
mod tests;
mod tuning;

pub use boot::{BootError, BootInfo};
pub use callbacks::{ReadCompletion, ShardCallbacks};
pub use directory::{DirectoryError, set_private_umask};
pub use meta::{DiskIdentity, MetaError, MetaStore, MetaWriter};
pub use open::OpenError;
pub use options::StoreOptions;
pub use rebuild::{RebuildError, RebuildReport};
pub use shard::{CommitError, ShardHandle, ShardStorage};
pub use stats::{DiskStats, ItemCacheStats, SharedStats, StorageStats};
pub use store::{CloseError, Store};
