//! A node's storage engine: one RocksDB database with a column family per partition.
//!
//! A shard needs few operations: look up an item without blocking, list item keys, load a partition's recent-writes
//! log, and commit a turn as one batch. This crate provides them, and implements `quorate_protocol::replica::Storage`.
//!
//! # Data directory
//!
//! ```text
//!   <path>/                    mode 0700
//!     lock                     locked with flock(2) by the process that uses the directory; contains its PID
//!     unsynced                 exists after a failed fsync, until the next process has recorded the failure
//!     rocksdb/                 one database and one write-ahead log for the whole node
//!       SYNCED                 a file with the sequence number up to which the log is fsynced
//!       meta                   node identity, boot generation, cluster metadata
//!       hints                  writes held for unreachable owners
//!       feed                   the feed logs of the shards
//!       p0000 p0001 ..         one column family per local partition
//!     chunks/                  the chunk directory, unless it is configured elsewhere (see `chunks`)
//!     rebuild/                 staging area for the copies of corrupt column families
//!     quarantine/              corrupt files that a salvage set aside (see `salvage::quarantine`)
//! ```
//!
//! In every column family, key `00` holds the format version as a `u16`. The key kinds from `01` are defined by
//! `quorate_protocol::replica::ItemKey`. In `hints`, `00 | name` holds the replaced bytes of the column family `name`,
//! and `00 ff ..` the meta backup.
//!
//! # Threads
//!
//! ```text
//!   shard thread --read-------------> item cache, memtable, block cache --> Ready
//!                     \-------------> read pool (a few threads) ----------> completed(ReadCompletion)
//!                --start_file_job---> chunk pools ----------------------> completed(ReadCompletion)
//!                --commit-----------> write-ahead log, memtables ---------> sequence s
//!                --request_sync(s)--> syncer (one fsync for all shards) --> durable(s) or failed(reason)
//! ```
//!
//! `failed` is called once, and the failure is permanent. A flusher thread flushes the oldest memtables whenever the
//! write buffers are full or the write-ahead log is too long.
//!
//! A column family handle borrows its database, and this crate neither uses `unsafe` nor leaks the database. A shard
//! therefore gets its storage in two steps. [`Store::shard_handle`] returns a [`ShardHandle`], which can be sent to the
//! shard's thread. There, [`ShardHandle::storage`] returns a [`ShardStorage`], which borrows the `ShardHandle` and has
//! the column family handles resolved. The compiler proves that no handle outlives the database, and [`Store::close`]
//! can detect a shard that is still running.
//!
//! # Invariants
//!
//! - An unreadable value is reported as an error, never as absent: I4 (unknown is not absent).
//! - When the syncer reports `s` as durable, all commits of all shards up to `s` are on disk.
//! - After a failed fsync or commit, nothing more is committed or becomes durable: I6 (fsync errors are fatal).
//! - A corrupt table or blob file fails only the reads of its own contents. A partition keeps it until the shard
//!   has overwritten those items or given them up.
//! - The clean-shutdown marker exists only between a clean close and the next open.
//!
//! # Limitations
//!
//! RocksDB may stall writes when compaction falls behind. The shard then blocks in [`ShardStorage::commit`].
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `store`, `options` | [`Store`], an open data directory with its threads, and [`StoreOptions`] |
//! | `directory`, `dir_identity` | The directory and its lock, and detection of a copied directory |
//! | `open`, `boot` | Opening and validation of the database, and the boot generation |
//! | `bit_errors` | Correction of a flipped bit in RocksDB's manifest |
//! | `database` | State shared by all threads: the commit sequence, the fsync and the failure state |
//! | `tuning`, `column_family` | RocksDB options, and the names and format versions of column families |
//! | `meta`, `hints` | The `meta` and `hints` column families |
//! | `meta_backup` | The records of `meta` in memory, their backup, and the rebuild of a corrupt `meta` |
//! | `feed` | The `feed` column family |
//! | `shard`, `callbacks` | A shard's access to storage, and its completion callbacks |
//! | `block_cache` | The block cache, less the memory of partitions and files |
//! | `cf_writer` | Writes to one column family, and trimming of recent-writes logs |
//! | `item_cache` | The per-shard cache of recently used items |
//! | `job_pool`, `read_pool` | Threads for work that may block on the disk, and the reads that they run |
//! | `threads` | The handle of a background thread |
//! | `chunks` | The chunk directory and its files |
//! | `range`, `scan` | Reads of the items of one key, and incremental listing of item keys |
//! | `pin` | The snapshots that backups read |
//! | `syncer`, `sync_queue` | The fsync thread, and its queue of sync requests and failure reports |
//! | `live_files` | Detection of files that vanish while in use, and the rescue of their data |
//! | `sync_watermark` | Detection of a recovery that dropped fsynced writes |
//! | `flush_retry` | Retries of failed flushes |
//! | `flusher` | Background flushes, and creation and removal of column families |
//! | `space`, `compactor` | Estimates of obsolete bytes, and the compactions that free them |
//! | `deleted_spans` | The key spans in which reads keep stepping over purged rows |
//! | `corruption_monitor` | Detection and containment of corruption |
//! | `salvage`, `rebuild` | Copying of a corrupt column family, and its replacement with the copy |
//! | `blob_file` | Listing and verification of the files that hold large records |
//! | `sampling`, `stats` | Background sampling of RocksDB and disk stats |

mod bit_errors;
mod blob_file;
mod block_cache;
mod boot;
mod callbacks;
mod cf_writer;
mod chunks;
mod column_family;
mod compactor;
mod corruption_monitor;
mod database;
mod deleted_spans;
mod digest_index;
mod dir_identity;
mod directory;
mod feed;
mod flush_retry;
mod flusher;
mod format_file;
mod hints;
mod io_progress;
mod item_cache;
mod job_pool;
mod live_files;
mod meta;
mod meta_backup;
mod open;
mod options;
mod pin;
mod range;
mod read_pool;
mod rebuild;
mod salvage;
mod sampling;
mod scan;
mod shard;
mod space;
mod stats;
mod store;
mod sync_queue;
mod sync_watermark;
mod syncer;
#[cfg(test)]
mod tests;
mod threads;
mod tuning;
mod written_rows;

pub use boot::{BootError, BootInfo};
pub use callbacks::{ReadCompletion, ShardCallbacks};
pub use chunks::{ChunkDirError, chunk_dir_path};
pub use compactor::CompactionControl;
pub use directory::{DirectoryError, set_private_umask};
pub use io_progress::{IoProgress, OperationProgress};
pub use meta::{DiskIdentity, MetaError, MetaStore, MetaWriter};
pub use open::OpenError;
pub use options::StoreOptions;
pub use rebuild::RebuildError;
pub use shard::{CommitError, ShardHandle, ShardStorage};
pub use stats::{ChunkStats, DiskStats, ItemCacheStats, SharedStats, StorageStats};
pub use store::{CloseError, Store};
