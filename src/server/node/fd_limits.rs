//! Divides the process's file descriptor limit among the components of a node.
//!
//! SST files, the write-ahead log, QUIC sockets and HTTP connections share one limit. The node stops if it cannot open
//! a log file, so incoming connections must never be able to exhaust the limit.
//!
//! At startup, the soft limit is raised to the hard limit and split evenly among the nodes of the process
//! (`quorate dev` runs several). Each node divides its share as follows:
//!
//! - A fixed reserve for the log, sockets, shard runtimes and occasional file reads.
//! - Two thirds of the rest for SST and blob files, which RocksDB closes and reopens as needed.
//! - One third of the rest for HTTP connections.

use quorate_config::{ServerConfig, StorageConfig};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::api::thread::worker_count;
use crate::error::NodeError;

/// File descriptors reserved per node for RocksDB's log, manifest, locks and flush or compaction outputs, for the
/// control and HTTP threads, for the threads that access chunk files, and for reading configuration and `/proc` files.
const NODE_RESERVED_FDS: u64 = 80;
/// File descriptors reserved per shard, for its socket and the three descriptors of its runtime.
const SHARD_RESERVED_FDS: u64 = 6;
/// File descriptors reserved per HTTP worker, for its runtime and for a connection that is moving to it.
const WORKER_RESERVED_FDS: u64 = 5;
/// Minimum number of SST files that RocksDB must be able to keep open. It reopens the others on demand.
const TABLE_FILES_MIN: u64 = 64;
/// Minimum number of HTTP connections: enough for a scrape, a health probe and a few clients.
const CONNECTIONS_MIN: u64 = 32;

/// A node's file descriptor budgets for SST files and HTTP connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FdLimits {
    /// Maximum number of SST and blob files that RocksDB keeps open. No budget is large enough to do without this
    /// limit, because every flush can add a small blob file.
    pub(crate) table_files: usize,
    /// Maximum number of HTTP connections, across all listeners.
    pub(crate) connections: usize,
}

impl FdLimits {
    /// Raises the process's open file limit as far as possible, and returns how many SST files and HTTP connections one
    /// node may keep open.
    ///
    /// # Errors
    ///
    /// Returns [`NodeError::FdLimitTooLow`] if the limit is too low even for an idle node.
    pub(crate) fn allocate(nodes: u16, shards: u16) -> Result<Self, NodeError> {
        let limit = raise_limit();
        let divided = Self::divide(limit, nodes, shards);
        divided.ok_or_else(|| NodeError::FdLimitTooLow { limit, needed: min_limit(nodes, shards) })
    }

    /// Returns the part of `table_files` that the store keeps open in order to restore them after a removal.
    pub(crate) fn held_files(self) -> usize {
        self.table_files / 4
    }

    /// Returns the storage settings with only as many threads as these limits and the disk reserve allow.
    pub(crate) fn cap_threads(self, config: &ServerConfig) -> StorageConfig {
        // Each thread keeps files open that RocksDB cannot close.
        let threads_max = u16::try_from(self.table_files / 32).unwrap_or(u16::MAX);
        let compactions_max = threads_max.min(crate::state::disk_space::compactions_max(config));
        StorageConfig {
            read_threads: config.storage.read_threads.min(threads_max.into()),
            compaction_threads: config.storage.compaction_threads.min(compactions_max),
            ..config.storage.clone()
        }
    }

    /// Divides `limit` file descriptors evenly among `nodes` nodes, and returns how many SST files and HTTP connections
    /// each may keep open. Returns `None` if either number is below its minimum.
    fn divide(limit: u64, nodes: u16, shards: u16) -> Option<Self> {
        let free = (limit / u64::from(nodes.max(1))).checked_sub(reserved_fds(shards))?;
        let connections = free / 3;
        let table_files = free - connections;
        if connections < CONNECTIONS_MIN || table_files < TABLE_FILES_MIN {
            return None;
        }
        let count = |number| usize::try_from(number).unwrap_or(usize::MAX);
        Some(Self { table_files: count(table_files), connections: count(connections) })
    }
}

fn reserved_fds(shards: u16) -> u64 {
    NODE_RESERVED_FDS + SHARD_RESERVED_FDS * u64::from(shards) + WORKER_RESERVED_FDS * worker_count().get() as u64
}

/// Returns the smallest open file limit that [`FdLimits::divide`] accepts.
fn min_limit(nodes: u16, shards: u16) -> u64 {
    let rest = (CONNECTIONS_MIN * 3).max(TABLE_FILES_MIN * 3 / 2);
    u64::from(nodes.max(1)) * (reserved_fds(shards) + rest)
}

/// Raises the soft open file limit to the hard limit and returns the resulting limit. The customary soft limit of 1,024
/// exists for select(2), which this program does not use.
fn raise_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let soft = current.unwrap_or(u64::MAX);
    let hard = maximum.unwrap_or(u64::MAX);
    if soft >= hard {
        return soft;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => hard,
        Err(error) => {
            tracing::warn!(%error, soft, hard, "failed to raise the open file limit; using the soft limit");
            soft
        }
    }
}

/// Converts an I/O error caused by the open file limit to [`NodeError::OutOfFds`], so that it is not mistaken for a
/// disk failure.
pub(crate) fn map_fd_exhaustion(error: NodeError) -> NodeError {
    let text = error.to_string();
    // Exclude the system-wide limit (ENFILE), where raising this process's limit would not help.
    if !text.contains("Too many open files") || text.contains("Too many open files in system") {
        return error;
    }
    if matches!(error, NodeError::OutOfFds { .. }) {
        return error;
    }
    // Drop the prefix, which wrongly blames the disk.
    let text = text.find("IO error").and_then(|at| text.get(at..)).unwrap_or(&text).to_owned();
    NodeError::OutOfFds { limit: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_add_up_to_at_most_the_limit() {
        for (limit, nodes, shards) in [(1024, 1, 1), (1024, 3, 1), (1024, 1, 64), (4096, 3, 8), (20_000, 1, 2)] {
            let FdLimits { table_files, connections } = FdLimits::divide(limit, nodes, shards).unwrap();
            let used = reserved_fds(shards) + (table_files + connections) as u64;
            assert!(used * u64::from(nodes) <= limit, "{limit} for {nodes} nodes with {shards} shards: {used} each");
        }
    }

    #[test]
    fn reported_minimum_limit_is_exact() {
        for (nodes, shards) in [(1, 1), (1, 64), (3, 1), (3, 4)] {
            let needed = min_limit(nodes, shards);
            assert!(
                FdLimits::divide(needed, nodes, shards).is_some(),
                "limit {needed}, nodes {nodes}, shards {shards}"
            );
            assert_eq!(FdLimits::divide(needed - u64::from(nodes), nodes, shards), None);
        }
    }

    #[test]
    fn descriptor_exhaustion_is_not_reported_as_disk_failure() {
        let disk = |text: &str| map_fd_exhaustion(NodeError::Disk(text.to_owned()));
        let text = disk("IO error: While open a file: 000012.sst: Too many open files").to_string();
        assert!(text.contains("LimitNOFILE") && text.contains("ulimit -n"), "{text}");
        assert!(!text.contains("disk failure"), "{text}");
        for other in ["IO error: No such file", "IO error: Too many open files in system"] {
            assert!(matches!(disk(other), NodeError::Disk(_)), "{other}");
        }
    }
}
