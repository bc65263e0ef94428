//! File descriptors: how many this process may have, and which part of a node may have how many of them.
//!
//! Table files, the log, QUIC's sockets and HTTP connections draw on one limit of the process. Whoever meets it fails,
//! and where that is the log, the node ends. So strangers who connect must never be what uses it up:
//!
//! ```text
//!   the limit, raised to its hard end at start, shared by the nodes of the process (`quorate dev` has three)
//!     fixed        the log, sockets, runtimes of the shards, files that are read now and then
//!     two thirds   of the rest: table files, which RocksDB closes and opens again
//!     one third    of the rest: connections of the HTTP door
//! ```

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::error::NodeError;

/// What a node needs beside table files and HTTP connections: RocksDB's log, manifest, locks and the files that a flush
/// or a compaction writes, the threads of control and HTTP, and files of configuration and `/proc` that are read.
const NODE_RESERVED_FDS: u64 = 64;
/// What a shard needs: its socket, and its runtime's three.
const SHARD_RESERVED_FDS: u64 = 6;
/// Table files that a node can work with: a few of its newest, each opened again when it is asked for.
const TABLE_FILES_MIN: u64 = 64;
/// Connections below which a door is none: a scrape, a probe and some clients.
const CONNECTIONS_MIN: u64 = 32;
/// From here on RocksDB keeps all of its files open: eight terabytes in files of 32 MiB.
const TABLE_FILES_UNLIMITED_FROM: u64 = 262_144;

/// How a node's part of the limit is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FdLimits {
    /// Table files that RocksDB keeps open; none: all of them.
    pub(crate) table_files: Option<usize>,
    /// Connections of the HTTP door, all listeners together.
    pub(crate) connections: usize,
}

impl FdLimits {
    /// Raises the process's limit as far as it goes, and divides it.
    ///
    /// # Errors
    /// [`NodeError::FdLimitTooLow`] when not even an idle node could live with it.
    pub(crate) fn allocate(nodes: u16, shards: u16) -> Result<Self, NodeError> {
        let limit = raise_limit();
        let divided = Self::divide(limit, nodes, shards);
        divided.ok_or_else(|| NodeError::FdLimitTooLow { limit, needed: min_limit(nodes, shards) })
    }

    /// The part of each of `nodes` nodes; none when it is too small.
    fn divide(limit: u64, nodes: u16, shards: u16) -> Option<Self> {
        let free = (limit / u64::from(nodes.max(1))).checked_sub(reserved_fds(shards))?;
        let connections = free / 3;
        let table_files = free - connections;
        if connections < CONNECTIONS_MIN || table_files < TABLE_FILES_MIN {
            return None;
        }
        let count = |number| usize::try_from(number).unwrap_or(usize::MAX);
        Some(Self {
            table_files: (table_files < TABLE_FILES_UNLIMITED_FROM).then(|| count(table_files)),
            connections: count(connections),
        })
    }
}

fn reserved_fds(shards: u16) -> u64 {
    NODE_RESERVED_FDS + SHARD_RESERVED_FDS * u64::from(shards)
}

/// The smallest limit that [`FdLimits::divide`] takes.
fn min_limit(nodes: u16, shards: u16) -> u64 {
    let rest = (CONNECTIONS_MIN * 3).max(TABLE_FILES_MIN * 3 / 2);
    u64::from(nodes.max(1)) * (reserved_fds(shards) + rest)
}

/// Raises the soft limit to the hard one, and returns what it is then. The soft one is 1,024 by custom, for programs
/// that use select(2), which cannot name more; this one does not.
fn raise_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let (soft, hard) = (current.unwrap_or(u64::MAX), maximum.unwrap_or(u64::MAX));
    if soft >= hard {
        return soft;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => hard,
        Err(error) => {
            tracing::warn!(%error, soft, hard, "the limit of open files cannot be raised; the node lives with it");
            soft
        }
    }
}

/// A process without descriptors looks like a broken disk to whoever writes to it; for people it is another thing.
pub(crate) fn map_fd_exhaustion(error: NodeError) -> NodeError {
    let text = error.to_string();
    // The whole system's limit has the same words and more: nothing of this process's helps there.
    if !text.contains("Too many open files") || text.contains("Too many open files in system") {
        return error;
    }
    if matches!(error, NodeError::OutOfFds { .. }) {
        return error;
    }
    // What stands before it blames the disk.
    let text = text.find("IO error").and_then(|at| text.get(at..)).unwrap_or(&text).to_owned();
    NodeError::OutOfFds { limit: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_has_its_share_and_all_together_stay_within_the_limit() {
        for (limit, nodes, shards) in [(1024, 1, 1), (1024, 3, 1), (1024, 1, 64), (4096, 3, 8), (20_000, 1, 2)] {
            let FdLimits { table_files, connections } = FdLimits::divide(limit, nodes, shards).unwrap();
            let used = reserved_fds(shards) + (table_files.unwrap() + connections) as u64;
            assert!(used * u64::from(nodes) <= limit, "{limit} for {nodes} nodes with {shards} shards: {used} each");
        }
        assert_eq!(FdLimits::divide(1 << 20, 1, 2).unwrap().table_files, None);
    }

    #[test]
    fn smallest_limit_that_is_named_is_enough_and_one_less_is_not() {
        for (nodes, shards) in [(1, 1), (1, 64), (3, 1), (3, 4)] {
            let needed = min_limit(nodes, shards);
            assert!(FdLimits::divide(needed, nodes, shards).is_some(), "{needed} for {nodes} and {shards}");
            assert_eq!(FdLimits::divide(needed - u64::from(nodes), nodes, shards), None);
        }
    }

    #[test]
    fn running_out_of_descriptors_is_not_called_a_broken_disk() {
        let disk = |text: &str| map_fd_exhaustion(NodeError::Disk(text.to_owned()));
        let text = disk("IO error: While open a file: 000012.sst: Too many open files").to_string();
        assert!(text.contains("LimitNOFILE") && text.contains("ulimit -n"), "{text}");
        assert!(!text.contains("disk failed"), "{text}");
        for other in ["IO error: No such file", "IO error: Too many open files in system"] {
            assert!(matches!(disk(other), NodeError::Disk(_)), "{other}");
        }
    }
}
