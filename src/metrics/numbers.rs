//! What a scrape is laid out from: copies of what the threads of a node have counted, and nothing that can wait.
//!
//! What a number means is said once, in the help of its row in the `catalogue`; here stands only what that leaves open.

#![expect(missing_docs, reason = "the catalogue says what they are")]

use std::collections::BTreeMap;
use std::time::Duration;

use crate::protocol::membership;
use crate::protocol::shard::{Counters, Measures};
use crate::protocol::types::{Histogram, PartitionId, Seconds, Things};
use crate::protocol::wire::NodeStatus;

/// Everything that a node knows about itself.
#[derive(Debug, Clone)]
pub struct NodeNumbers {
    /// How the node sees itself.
    pub status: NodeStatus,
    /// Each shard that has said something yet.
    pub shards: Vec<ShardNumbers>,
    /// The labels of the layout's nodes, by their place in it.
    pub names: Vec<String>,
    /// 1 once this node goes by a layout: what is taken over is in `moves`.
    pub layouts_live: u64,
    /// Partitions on the move: what this node is to each, and the labels of the members that it waits for.
    pub moves: Vec<(&'static str, Vec<String>)>,
    /// What the members say of each other.
    pub gossip: membership::GossipCounters,
    /// How many of them are believed to be what, this node included.
    pub standings: Standings,
    /// Requests that were refused before they were looked at, because there are too many.
    pub refused: u64,
    /// Bytes of requests that were taken in and not answered.
    pub request_bytes: u64,
    /// RocksDB, its log and its disk.
    pub storage: StorageNumbers,
    /// How often the disk's life was renewed.
    pub life_renewals: u64,
    /// Connections between nodes, and of clients.
    pub quic: QuicNumbers,
    /// Requests to the HTTP door.
    pub http: HttpNumbers,
    /// Objects and their sweeper.
    pub objects: ObjectNumbers,
    /// CPU, memory and files of the process.
    pub process: ProcessNumbers,
    /// The last second of each certificate that this node stands on, since 1970.
    pub certificates: Vec<(&'static str, u64)>,
    /// How often renewed certificate files were taken.
    pub certificate_renewals: u64,
    /// The certificate files hold something that cannot be used.
    pub certificate_reload_failing: bool,
    /// How long it took to lay out the page before this one.
    pub last_scrape: Option<Duration>,
}

impl NodeNumbers {
    /// A count of all shards.
    pub(super) fn count(&self, of: fn(&Counters) -> u64) -> u64 {
        self.shards.iter().map(|shard| of(&shard.counters)).sum()
    }

    /// A number of all shards.
    pub(super) fn sum(&self, of: fn(&ShardNumbers) -> u64) -> u64 {
        self.shards.iter().map(of).sum()
    }

    /// What the machines of all shards have measured.
    pub(super) fn measures(&self) -> impl Iterator<Item = &Measures> {
        self.shards.iter().map(|shard| &shard.measures)
    }

    /// When everything here agreed with the other owners' copies; none while that is not known of all.
    pub(super) fn in_sync_age(&self) -> Option<Duration> {
        let ages = self.shards.iter().flat_map(|shard| &shard.in_sync_ages);
        ages.map(|(_, age)| *age).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}

/// What one shard has counted and measured.
#[derive(Debug, Clone, Default)]
pub struct ShardNumbers {
    pub counters: Counters,
    pub measures: Measures,
    pub turns: TurnNumbers,
    pub items: ItemCacheNumbers,
    pub in_flight: u64,
    /// The part of its usual pace that background work has.
    pub background_share: f64,
    pub hints: u64,
    pub hint_bytes: u64,
    /// How long this process has known of the oldest of them.
    pub oldest_hint: Duration,
    /// Items with values that will be over some time, as far as they are remembered.
    pub expiring: u64,
    /// By partition, how long ago it agreed with the other owners' copies; none while that is not known.
    pub in_sync_ages: Vec<(PartitionId, Option<Duration>)>,
}

/// A shard's turns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TurnNumbers {
    pub times: Histogram<Seconds>,
    pub inputs: Histogram<Things>,
    pub queued: Histogram<Things>,
    pub commit_times: Histogram<Seconds>,
    pub commit_writes: Histogram<Things>,
}

/// The items that a shard keeps in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ItemCacheNumbers {
    pub bytes: u64,
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
}

/// Members by what is believed of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standings {
    /// Members that answer.
    pub alive: u64,
    /// They do not, and may still refute it.
    pub suspect: u64,
    /// They do not, as the members agree.
    pub unreachable: u64,
}

/// The disk, as a background thread has sampled it. Nothing of it is read when somebody scrapes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageNumbers {
    /// Bytes of each partition: its table files, and what of it is in memory only.
    pub partitions: Vec<(PartitionId, u64)>,
    pub table_bytes: u64,
    pub memtable_bytes: u64,
    pub compactions: u64,
    pub flushes: u64,
    pub compaction_pending_bytes: u64,
    pub write_delays: u64,
    pub write_stops: u64,
    pub writes_stopped: bool,
    pub background_errors: u64,
    pub cache_bytes: u64,
    pub cache_capacity_bytes: u64,
    pub log_files: u64,
    pub log_bytes: u64,
    pub fsync_times: Histogram<Seconds>,
    pub damaged: u64,
    /// Bytes of the file system that the data directory is on, once they are known.
    pub disk: Option<DiskNumbers>,
}

/// A file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskNumbers {
    /// Bytes that this process may still write.
    pub free_bytes: u64,
    pub size_bytes: u64,
}

/// QUIC connections: those that are open, and those that have ended, together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuicNumbers {
    pub connections: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    /// Round trip time of the control link to each member that has one.
    pub round_trips: Vec<(String, Duration)>,
    pub sessions: u64,
    pub sessions_refused: u64,
    pub handshakes_challenged: u64,
    pub frames_malformed: u64,
    pub frames_not_allowed: u64,
    pub frames_unsupported: u64,
}

/// Requests to the HTTP door, by route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpNumbers(pub BTreeMap<&'static str, RouteNumbers>);

/// Requests to one route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouteNumbers {
    /// Answers by class of status: 1xx to 5xx.
    pub answers: [u64; 5],
    pub times: Histogram<Seconds>,
}

/// Objects that came and went at the S3 door, and what the sweeper did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObjectNumbers {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub transfer_bytes: u64,
    pub swept_chunks: u64,
    pub abandoned_uploads: u64,
    pub sweeps_failed: u64,
}

/// The process, as its operating system tells.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessNumbers {
    /// Seconds of CPU time, user and system.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub threads: u64,
    pub open_files: u64,
    pub open_files_max: u64,
    /// When the process was started, seconds since 1970.
    pub started: f64,
}
