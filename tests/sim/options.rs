//! The options that a seed determines before a run: the cluster, the workload, and the kinds and rates of faults.
//!
//! Each seed enables a random subset of the faults (swarm testing). Enabling all of them together would hide bugs: a
//! cluster that loses half of its frames never gets far enough to lose a write.

use core::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_dynamodb::InjectedBug as DynamoDbBug;
use quorate_model::objects::VersionBug;
use quorate_protocol::control::ControlBug;
use quorate_protocol::membership::MembershipConfig;
use quorate_protocol::replica::RETRY_WINDOW_MS;
use quorate_protocol::types::Durability;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;

use crate::bugs::SimBug;
use crate::chunk_files::{self, FileOptions};
use crate::rng::{MILLION, SimRng};
use crate::sites::options::{SiteOptions, SiteScenario};
use crate::workload::backups::{self, options::BackupOptions};
use crate::workload::dynamodb::{self, options::DynamoDbOptions, options::DynamoDbScenario};
use crate::workload::feed::{self, options::FeedOptions};
use crate::workload::http::HttpOptions;
use crate::workload::models::{self, options::ModelOptions};
use crate::workload::registers::{self, options::RegisterOptions};
use crate::workload::versions::{self, options::VersionOptions};
use crate::{delayed_attempts, healing};

/// Memory for recent-writes logs that no run fills.
pub(crate) const AMPLE_LOG_BYTES: usize = 64 << 20;

/// User-supplied settings that override the simulation options derived from the seed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub struct Overrides {
    /// The number of nodes in the cluster.
    pub nodes: Option<u16>,
    /// The number of client operations.
    pub operations: Option<u64>,
    /// Whether to disable all faults, for performance measurements.
    pub no_faults: bool,
    /// The only kinds of faults that the nemesis may inject.
    pub faults: Option<FaultSet>,
    /// Whether all clients use a linearizable table.
    pub registers: bool,
    /// Whether the run has clients of the data models.
    pub models: bool,
    /// Whether all clients use the DynamoDB API.
    pub dynamodb: bool,
    /// The scenario of those clients.
    pub dynamodb_scenario: Option<DynamoDbScenario>,
    /// Whether all clients use versioned buckets.
    pub versions: bool,
    /// Whether the run has HTTP clients, and faults that delay or strand their attempts.
    pub retries: bool,
    /// The number of clients that watch a table.
    pub watchers: Option<u16>,
    /// The scenario of a run with several sites.
    pub sites: Option<SiteScenario>,
    /// Whether the values of ordinary tables are stored in chunk files.
    pub chunk_files: bool,
    /// Whether the ordinary clients include some that touch and restore items.
    pub touches: bool,
    /// Whether the run has clients that take and read snapshots.
    pub snapshots: bool,
    /// Whether every run heals, changes the replication factor, or both.
    pub healing: bool,
    /// Whether all faults strike one node, and default requests are checked as strict ones.
    pub one_impaired_node: bool,
    /// Whether the checkers also report the results that a documented limit explains, which they otherwise only count.
    pub no_excuses: bool,
    /// The bug to inject.
    pub bug: Option<SimBug>,
    /// Whether this is a control run, which uses the settings designed to expose `bug` but does not inject the bug. Any
    /// invariant violation in such a run has another cause.
    pub control: bool,
    /// Whether the report includes the full log, with every frame and write. Tracing does not change the run.
    pub trace: bool,
}

/// The complete configuration of a simulation run, derived from its seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimOptions {
    /// The seed of all random streams of the run.
    pub seed: u64,
    /// The number of nodes, from 3 to 50 unless overridden.
    pub nodes: u16,
    /// The number of nodes in the initial layout. It is less than `nodes` only in runs where the cluster can grow.
    pub initial_nodes: u16,
    /// The number of shards of each node.
    pub shards: Vec<u16>,
    /// The number of partitions of the key space.
    pub partitions: u32,
    /// The replication factor.
    pub n: u8,
    /// The number of replies that a read needs.
    pub r: u8,
    /// The number of acknowledgments that a write needs.
    pub w: u8,
    /// The durability mode, which decides whether an acknowledgment waits for an fsync.
    pub durability: Durability,
    /// The maximum size of the hints that a shard stores for one target node, in bytes.
    pub hint_bytes_max: u64,
    /// The memory of a shard's recent-writes logs, in bytes.
    pub log_bytes_max: usize,
    /// The interval at which nodes try to report that they have completed a purge epoch, in milliseconds. No epoch can
    /// be shorter.
    pub purge_tick_ms: u64,
    /// The time that a partition move waits for an unreachable replica, in milliseconds. The server waits one minute,
    /// but no simulated fault lasts that long, so the simulator varies this timeout.
    pub absent_ms: u64,
    /// The client workload.
    pub load: LoadOptions,
    /// The feed logs and their watchers.
    pub feed: FeedOptions,
    /// The network's latency and fault rates.
    pub network: NetworkOptions,
    /// The sites and the links between them.
    pub sites: SiteOptions,
    /// The speed of the failure detectors and the fault rates of their datagrams.
    pub gossip: GossipOptions,
    /// The latencies of the disks.
    pub disk: DiskOptions,
    /// The settings of the chunk files, if the run has any.
    pub files: Option<FileOptions>,
    /// The kinds, frequency and duration of injected faults.
    pub nemesis: NemesisOptions,
    /// The only node that faults may strike, if there is one. See `one_impaired_node`.
    pub impaired_node: Option<u16>,
    /// The bug that is injected to prove that a checker detects it.
    pub bug: Option<SimBug>,
    /// See [`Overrides::no_excuses`].
    pub no_excuses: bool,
}

/// The parameters of the simulated client workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadOptions {
    /// The total number of operations across all client sessions.
    pub operations: u64,
    /// The number of simulated clients that only read.
    pub readers: u16,
    /// The number of simulated clients that write without reading first.
    pub blind_writers: u16,
    /// The probability that a blind write replaces the versions that a quorum read finds, in parts per million.
    /// Otherwise it adds a sibling.
    pub overwrite: u32,
    /// The number of simulated clients that write with the causal context returned by their own previous write.
    pub chain_writers: u16,
    /// The number of simulated read-modify-write clients, which write with the causal context of a preceding read.
    pub rmw_writers: u16,
    /// The number of simulated clients that delete items.
    pub deleters: u16,
    /// The number of simulated clients that change the expiry of items.
    pub touchers: u16,
    /// The number of simulated clients that send restoring puts.
    pub restorers: u16,
    /// The number of simulated clients that list keys.
    pub scanners: u16,
    /// The number of simulated clients that read ranges. If there are any, many items share a key and differ in their
    /// sort keys.
    pub range_readers: u16,
    /// Whether the ordinary tables are ordered, and a client scans them.
    pub ordered_tables: bool,
    /// The number of simulated clients that put, get and delete S3-style objects while object GC runs.
    pub object_clients: u16,
    /// The number of keys per table.
    pub keys: u64,
    /// The probability that an operation targets the hot key, in parts per million.
    pub hot: u32,
    /// The maximum pause between two operations of a simulated client, in microseconds.
    pub think_us_max: u64,
    /// The minimum time budget of a client request, in milliseconds.
    pub budget_ms_min: u64,
    /// The maximum time budget of a client request, in milliseconds.
    pub budget_ms_max: u64,
    /// The maximum number of attempts of a write, all with the same write ID.
    pub attempts_max: u32,
    /// The probability that a response to a client is lost, in parts per million. The client then retries its write.
    pub response_loss: u32,
    /// The maximum size of an ordinary value, in bytes.
    pub value_bytes_max: u64,
    /// The probability that a value is big enough to be sent on the separate stream for large frames, in parts per
    /// million.
    pub bulk: u32,
    /// The probability that a value is so large that replicas omit it and send only the item's version metadata, in
    /// parts per million.
    pub large: u32,
    /// The probability that a request allows a sloppy quorum, in parts per million.
    pub sloppy: u32,
    /// The probability that a write has a caller-chosen ID and is retried long after its reply, in parts per million.
    pub late_retries: u32,
    /// Whether a write's first attempt leaves no deduplication entry in the item. Replicas can then recognize a much
    /// later retry only from their recent-writes logs.
    pub retries_need_log: bool,
    /// The probability that a simulated client incorrectly reuses a write ID for a different value, in parts per
    /// million.
    pub reused_ids: u32,
    /// The probability that a value has a TTL, in parts per million.
    pub expiring: u32,
    /// The maximum TTL of a value, in milliseconds.
    pub ttl_ms_max: u64,
    /// The maximum number of independent requests that a simulated client sends concurrently as one batch.
    pub batch_max: u64,
    /// Whether a request must not wait for the node with recurring pauses, unless it was sent to that node.
    pub checks_latency: bool,
    /// The behavior of the clients, if they use HTTP instead of the native protocol.
    pub http: Option<HttpOptions>,
    /// The clients of the linearizable table.
    pub registers: RegisterOptions,
    /// The clients of records, sets, rows, updates and locks.
    pub models: ModelOptions,
    /// The clients of the DynamoDB API.
    pub dynamodb: DynamoDbOptions,
    /// The clients of versioned buckets.
    pub versions: VersionOptions,
    /// The clients that take and read snapshots.
    pub backups: BackupOptions,
}

/// The latency and fault rates of the simulated network. Probabilities are in parts per million.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkOptions {
    /// The minimum one-way latency between two nodes, in microseconds.
    pub latency_us_min: u64,
    /// The maximum one-way latency between two nodes, in microseconds.
    pub latency_us_max: u64,
    /// The probability that a retransmission delays a frame by many times the usual latency.
    pub tail: u32,
    /// The probability that a frame is lost although its connection stays open. Real QUIC either delivers or resets.
    pub loss: u32,
    /// The probability that a frame is delivered twice, which real QUIC never does.
    pub duplicate: u32,
    /// The probability that a frame is reordered within its stream, which real QUIC never does.
    pub reorder: u32,
    /// The probability that a stream rejects a frame because its queue is full.
    pub stream_full: u32,
    /// The probability that a valid frame or datagram is followed by a malformed one.
    pub garbage: u32,
    /// The probability that a request lost with its connection is resent on the next one, possibly to a restarted
    /// process. Real QUIC never does this.
    pub resent: u32,
    /// The probability that a frame arrives seconds after later ones, long enough for items to be purged and partitions
    /// to move. Real QUIC never does this.
    pub straggle: u32,
}

/// The speed of the failure detectors and the fault rates of gossip datagrams. Probabilities are in parts per million.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipOptions {
    /// The factor by which failure detection is sped up to fit a short simulation run. All failure detector intervals
    /// and timeouts are divided by this factor.
    pub speed: u32,
    /// The probability that a datagram is lost.
    pub loss: u32,
    /// The probability that a datagram is delayed by up to 50 times the usual latency, and thus reordered.
    pub late: u32,
    /// The probability that a datagram is delivered twice, which real QUIC never does.
    pub duplicate: u32,
}

impl GossipOptions {
    /// Disables the loss, delay and duplication of datagrams.
    pub(crate) fn disable_faults(&mut self) {
        (self.loss, self.late, self.duplicate) = (0, 0, 0);
    }

    /// Returns the server's default failure detector configuration with its durations divided by `speed`.
    pub(crate) fn config(&self) -> MembershipConfig {
        let mut config = MembershipConfig::default();
        let times = [
            &mut config.probe_interval,
            &mut config.probe_timeout,
            &mut config.gossip_interval,
            &mut config.link_timeout,
            &mut config.retry_min,
            &mut config.retry_max,
            &mut config.compare_interval,
            &mut config.fetch_interval,
            &mut config.quiet_period,
            &mut config.divergence_timeout,
        ];
        for time in times {
            *time /= self.speed;
        }
        config
    }
}

/// The read and fsync timing of the simulated disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskOptions {
    /// The probability that a lookup misses the cache and completes asynchronously, in parts per million.
    pub async_read: u32,
    /// The maximum duration of a read, in microseconds.
    pub read_us_max: u64,
    /// The maximum duration of an fsync, in microseconds.
    pub sync_us_max: u64,
    /// The time between fsyncs with `interval` durability, in milliseconds.
    pub interval_ms: u64,
}

/// The kinds, frequency and duration of the faults that the simulator injects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NemesisOptions {
    /// The mean time between two faults, in milliseconds.
    pub interval_ms: u64,
    /// The maximum duration of a fault, in milliseconds.
    pub duration_ms_max: u64,
    /// The length of an occasional extra pause between injected faults, in milliseconds. One fault in five is followed
    /// by such a pause.
    pub lull_ms: u64,
    /// Whether faults are injected in the fixed order defined in `recheck_script` instead of at random.
    pub scripted: bool,
    /// The enabled kinds of faults.
    pub kinds: Vec<Fault>,
    /// Whether requests to a paused process wait in the socket buffers, so that their timeouts start only when the
    /// process resumes. Otherwise the requests arrive on time, and only their processing stalls.
    pub pause_delays_arrival: bool,
    /// Whether all nodes lose power simultaneously before the final check.
    pub power_loss_at_end: bool,
    /// The maximum difference between the wall-clock offsets of two nodes, in milliseconds.
    pub clock_skew_ms_max: u64,
    /// The only node whose wall clock has an offset or drifts. Without one, all clocks do.
    pub only_wrong_clock: Option<u16>,
}

impl NemesisOptions {
    /// Returns the width of the range in which the wall-clock offset of a node lies, in milliseconds.
    pub(crate) fn clock_skew_ms_of(&self, node_idx: u16) -> u64 {
        if self.only_wrong_clock.is_none_or(|wrong| wrong == node_idx) { self.clock_skew_ms_max } else { 0 }
    }
}

/// A kind of failure or administrative action that the simulator can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A network partition splits the nodes into two groups.
    Partition,
    /// All messages from one node to another are lost, in that direction only.
    OneWayCut,
    /// All messages from one node to another are delayed by up to two seconds.
    Delay,
    /// A connection is reset, and its in-flight frames are lost.
    Reset,
    /// A process is killed or shut down, and restarted later.
    Crash,
    /// A machine loses power, which drops a random suffix of the batches that were not fsynced.
    PowerLoss,
    /// All machines lose power simultaneously.
    ClusterPowerLoss,
    /// A process is suspended temporarily.
    Pause,
    /// A process is slowed down by a random factor, or stutters: it runs for only a tenth of each period of up to
    /// 200 ms.
    Slow,
    /// A node restarts with an empty disk.
    LoseDisk,
    /// A node restarts from an earlier backup of its disk.
    RestoreBackup,
    /// A node runs on a copy of its disk and later on the original, so the two disks hold diverging write histories.
    CloneDisk,
    /// A bit flips in a stored value, or a record is truncated.
    CorruptValue,
    /// Some or all lookups on a disk fail.
    ReadErrors,
    /// An fsync fails, which must stop the node.
    SyncError,
    /// A disk fills up. Either commits fail, which must stop the node, or the node notices the low space in time.
    DiskFull,
    /// A disk's reads and fsyncs are slowed down by a random factor.
    SlowDisk,
    /// A node's wall clock jumps forward or backward.
    ClockJump,
    /// A node's disk is cloned, and a process runs on each copy concurrently.
    CloneNode,
    /// A bit flips in the causality metadata of a stored item, such as its version vector.
    CorruptHeader,
    /// A recent-writes log, a stored Merkle tree or a hint is corrupted.
    CorruptState,
    /// An administrator commits a new layout, which moves partitions.
    ChangeLayout,
    /// An administrator changes a table's conflict policy.
    ChangeTable,
    /// A stored item vanishes from one node's disk without any error.
    LoseRecord,
    /// A process is killed, and its write-ahead log is corrupted before its last fsynced batch.
    CorruptWal,
    /// Old merge requests and hints are delivered again, which real QUIC never does.
    Replay,
    /// An administrator commits a layout with fewer than N nodes, which lowers the replication factor.
    ShrinkCluster,
    /// Up to N nodes are destroyed simultaneously, leaving at least N, and an administrator accepts the data loss.
    AcceptLoss,
    /// Purge gossip is lost on its way to a node, so the node falls behind or waits to be admitted to replication.
    LosePurgeGossip,
    /// A node is restored from a backup in every purge epoch, each time with the same old data.
    RestoreLoop,
    /// A node restarts on another address, or swaps addresses with another node. It may forget earlier changes.
    ChangeAddress,
    /// A node returns to the older release while an administrator upgrades the cluster.
    RollBack,
    /// The disks of a majority of a partition's owners are wiped, restored or corrupted at once. See `lost_votes`.
    LoseMajority,
    /// A process is killed, and its disk loses its latest batches without a trace. It excludes all other faults.
    ShortRollback,
    /// A process is suspended until its connections to its peers have timed out. It then finds the requests of clients
    /// in its socket buffers, and its connections return one by one.
    Freeze,
    /// A node is cut off from its peers, but not from clients.
    Isolate,
    /// A node is cut off from its peers and from clients, whose requests TCP delivers after the cut has ended.
    Disconnect,
    /// A node restarts without a feed log, and later with one.
    DisableFeedLog,
    /// A node restarts with a random number of shards.
    ChangeShards,
    /// Always the same process is suspended, at irregular intervals and for up to a tenth of the time. See `pauses`.
    RecurringPause,
    /// A site is cut off from the others, or all its processes are killed.
    LoseSite,
    /// The link between two sites gets another rate and distance, until the next such change.
    ChangeSiteLink,
    /// Records become unreadable on several nodes, for a while or for good. See `bad_blocks`.
    BadBlocks,
    /// A node is down or cut off for seconds. Only runs with outages heal.
    Outage,
    /// An administrator changes the replication factor.
    ChangeReplicas,
    /// Like `Outage`, but it can last until the node is written off. See `long_outages`.
    LongOutage,
    /// All nodes take two healthy ones for unreachable, as if a node that was cut off had spread its verdicts.
    WrongVerdicts,
    /// A node restarts, and serves for a while before it has sampled any other node's clock.
    DelayClockSamples,
    /// Like `Isolate`, but it begins when the node has stored one of its next writes and has not sent it yet.
    StrandWrite,
    /// A chosen proposal is lost by its proposer and by one of its two voters. See `lost_proposal`.
    LoseProposal,
    /// A process is killed just before or after a write of its control thread. See `crash_points`.
    CrashAtWrite,
    /// A disk completes no read, fsync or write of the control thread for a while, and its node reports that.
    HangDisk,
    /// Nodes without partitions lose their disks, and rejoin through a removed node. See `removed_seed`.
    RemovedSeed,
    /// A node is down until it is written off, and returns after a majority has lost its disks. See `long_outages`.
    LoseMajorityAfterWriteOff,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: [Self; 54] = [
        Self::Partition,
        Self::OneWayCut,
        Self::Delay,
        Self::Reset,
        Self::Crash,
        Self::PowerLoss,
        Self::ClusterPowerLoss,
        Self::Pause,
        Self::Slow,
        Self::LoseDisk,
        Self::RestoreBackup,
        Self::CloneDisk,
        Self::CorruptValue,
        Self::ReadErrors,
        Self::SyncError,
        Self::DiskFull,
        Self::SlowDisk,
        Self::ClockJump,
        Self::CloneNode,
        Self::CorruptHeader,
        Self::CorruptState,
        Self::ChangeLayout,
        Self::ChangeTable,
        Self::LoseRecord,
        Self::CorruptWal,
        Self::Replay,
        Self::ShrinkCluster,
        Self::AcceptLoss,
        Self::LosePurgeGossip,
        Self::RestoreLoop,
        Self::ChangeAddress,
        Self::RollBack,
        Self::LoseMajority,
        Self::ShortRollback,
        Self::Freeze,
        Self::Isolate,
        Self::Disconnect,
        Self::DisableFeedLog,
        Self::ChangeShards,
        Self::RecurringPause,
        Self::LoseSite,
        Self::ChangeSiteLink,
        Self::BadBlocks,
        Self::Outage,
        Self::ChangeReplicas,
        Self::LongOutage,
        Self::WrongVerdicts,
        Self::DelayClockSamples,
        Self::StrandWrite,
        Self::LoseProposal,
        Self::CrashAtWrite,
        Self::HangDisk,
        Self::RemovedSeed,
        Self::LoseMajorityAfterWriteOff,
    ];
}

/// A set of [`Fault`] kinds, parsed from and displayed as a comma-separated list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultSet(u64);

impl FaultSet {
    /// Creates a set that contains the given kinds of faults.
    #[must_use]
    pub fn of(kinds: &[Fault]) -> Self {
        Self(kinds.iter().fold(0, |all, kind| all | 1 << *kind as u32))
    }

    /// Returns the faults in this set, in the order of [`Fault::ALL`].
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.into_iter().filter(move |kind| self.0 & 1 << *kind as u32 != 0)
    }
}

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(|kind| format!("{kind:?}")).collect();
        f.write_str(&names.join(","))
    }
}

impl FromStr for FaultSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = || Fault::ALL.map(|kind| format!("{kind:?}"));
        let find = |name: &str| Fault::ALL.into_iter().zip(known()).find(|(_, known)| known.eq_ignore_ascii_case(name));
        let kinds = text.split(',').map(|name| find(name.trim()).map(|(kind, _)| kind).ok_or(name));
        match kinds.collect::<Result<Vec<Fault>, &str>>() {
            Ok(kinds) => Ok(Self::of(&kinds)),
            Err(name) => Err(format!("unknown fault {name:?}; valid faults are {}", known().join(", "))),
        }
    }
}

/// The largest clock skew in most runs, which is close to the limit that the server tolerates.
pub(crate) const CLOCK_SKEW_MS_MAX: u64 = 6 * 60 * 1000;
/// The clock skew in runs that model a clock set to the wrong day.
const CLOCK_SKEW_DAYS_MS: u64 = 3 * 24 * 3_600 * 1000;

/// The largest clock skew in runs with expiring values.
pub(crate) const CLOCK_SKEW_MS_MAX_WITH_TTL: u64 = 5_000;

/// The bugs whose scenarios include the waits of I51 (late writes are not proposed). Some ordinary runs use them.
const LATE_WRITE_SCENARIOS: [SimBug; 2] =
    [SimBug::DynamoDb(DynamoDbBug::WriteWithoutDeadline), SimBug::Version(VersionBug::EnableWithoutWait)];

/// The bugs whose scenarios have a removed seed, and a majority loss after a write-off. Some ordinary runs use them.
const CONTROL_SCENARIOS: [SimBug; 2] =
    [SimBug::Control(ControlBug::OneSourceEndsQuarantine), SimBug::Control(ControlBug::CompleteDespiteMajorityLoss)];

/// The maximum cluster size in runs with an injected bug.
const BUG_NODES_MAX: u16 = 6;
/// The maximum cluster size in simulation runs that exercise the object store, because those runs are slow.
const OBJECT_NODES_MAX: u16 = 7;

/// The minimum probe timeout of a failure detector, as a multiple of the highest one-way latency.
const PINGS_PER_TIMEOUT: u64 = 4;
/// The upper bound on the node count times the factor by which failure detection is sped up. It keeps gossip datagrams
/// from dominating the simulation of a large cluster.
const DATAGRAM_RATE_MAX: u64 = 100;

impl SimOptions {
    /// Derives the options of a run from `seed`, and applies `overrides`.
    #[must_use]
    pub fn generate(seed: u64, overrides: &Overrides) -> Self {
        if *overrides == (Overrides { trace: overrides.trace, ..Overrides::default() }) && seed % 200 >= 192 {
            let scenarios = if seed % 200 >= 196 { &LATE_WRITE_SCENARIOS } else { &CONTROL_SCENARIOS };
            let bug = SimRng::new(seed, "late writes").pick(scenarios);
            let overrides = Overrides { bug: Some(bug), ..*overrides };
            let mut options = Self::generate(seed, &overrides);
            crate::scenarios::apply_scenario(&mut options, &overrides);
            return Self { bug: None, ..options };
        }
        // Some workloads are added only to runs without overrides, and these three must not exclude them.
        let others = Overrides { touches: false, snapshots: false, healing: false, ..*overrides };
        let mut options = Self::without_touches(seed, &others, overrides);
        crate::workload::touches::adjust_options(
            &mut options,
            &Overrides { snapshots: false, healing: false, ..*overrides },
        );
        let mut rng = SimRng::new(seed, "one wrong clock");
        let has_ttls = (1..=CLOCK_SKEW_MS_MAX_WITH_TTL).contains(&options.nemesis.clock_skew_ms_max);
        if options.bug.is_none() && options.nodes > 1 && has_ttls && rng.chance(500_000) {
            options.nemesis.only_wrong_clock = u16::try_from(rng.below(options.nodes.into())).ok();
        }
        options
    }

    fn without_touches(seed: u64, overrides: &Overrides, given: &Overrides) -> Self {
        let has_backups = backups::options::is_enabled(seed, given);
        let has_healing = healing::is_enabled(seed, given);
        let mut rng = SimRng::new(seed, "options");
        // Small clusters find most bugs. Large ones check that nothing relies on the cluster being small.
        let span = match has_backups {
            // If most nodes have all partitions, even pins without a hold are nearly always consistent.
            true => rng.pick(&[(3, 5), (6, 7), (6, 7), (6, 7), (8, 12)]),
            false if has_healing => rng.pick(&[(4, 5), (5, 7), (5, 7), (8, 10)]),
            false => rng.pick(&[(3, 3), (3, 5), (3, 5), (4, 7), (4, 7), (8, 12), (8, 50)]),
        };
        let random_nodes = u16::try_from(rng.between(span.0, span.1)).expect("at most 50 nodes");
        let limit = if overrides.bug.is_some() { BUG_NODES_MAX } else { u16::MAX };
        let nodes = overrides.nodes.unwrap_or(random_nodes.min(limit)).max(1);
        let (n, r, w) = random_quorum(&mut rng, nodes);
        let shards_max = rng.pick(if has_backups { &[1, 2, 2, 4] } else { &[1, 1, 2, 4] });
        let shards = (0..nodes).map(|_| u16::try_from(rng.between(1, shards_max)).expect("at most 4 shards")).collect();
        let durability = rng.pick(&[Durability::Sync, Durability::Sync, Durability::Interval, Durability::Os]);
        let mut options = Self {
            seed,
            nodes,
            initial_nodes: nodes,
            shards,
            partitions: rng.pick(&[8, 16, 64]),
            n,
            r,
            w,
            durability,
            hint_bytes_max: rng.pick(&[3_000, 1_000_000, 1_000_000_000]),
            // Options that were added later use their own streams, so that existing seeds keep their other draws.
            log_bytes_max: SimRng::new(seed, "change logs").pick(&[10_000, 100_000, AMPLE_LOG_BYTES, AMPLE_LOG_BYTES]),
            purge_tick_ms: SimRng::new(seed, "purge epochs").pick(&[200, 1_000, 5_000]),
            absent_ms: SimRng::new(seed, "absence").pick(&[0, 500, 60_000]),
            load: random_load(&mut rng, seed),
            feed: FeedOptions::default(),
            network: random_network(&mut rng, seed),
            sites: SiteOptions::default(),
            gossip: GossipOptions { speed: 1, loss: 0, late: 0, duplicate: 0 },
            disk: DiskOptions {
                async_read: rng.pick(&[0, 10_000, 200_000, 600_000]),
                read_us_max: rng.pick(&[200, 2_000, 20_000]),
                sync_us_max: rng.pick(&[300, 3_000, 30_000]),
                interval_ms: rng.pick(&[20, 200]),
            },
            files: None,
            nemesis: random_nemesis(&mut rng, seed, durability),
            impaired_node: None,
            bug: overrides.bug,
            no_excuses: overrides.no_excuses,
        };
        if has_backups {
            backups::options::add_clients(&mut options);
        }
        // Injected bugs are detected without these faults, unless their scenario adds them.
        if overrides.bug.is_some() {
            options
                .nemesis
                .kinds
                .retain(|kind| !matches!(kind, Fault::ChangeAddress | Fault::RollBack | Fault::RecurringPause));
            options.nemesis.kinds.retain(|kind| !delayed_attempts::HTTP_FAULTS.contains(kind));
        }
        delayed_attempts::adjust_options(&mut options, overrides);
        if nodes <= OBJECT_NODES_MAX && options.bug.is_none() && SimRng::new(seed, "purging").chance(300_000) {
            options.purge_under_load();
        }
        options.gossip = random_gossip(&options);
        // With more clock skew, the run would end before any expired value becomes a tombstone.
        if options.nemesis.clock_skew_ms_max > CLOCK_SKEW_MS_MAX_WITH_TTL {
            options.load.expiring = 0;
        }
        // Injected bugs are detected without object clients, unless their scenario adds some.
        let supports_objects = options.has_majorities() && nodes <= OBJECT_NODES_MAX && options.bug.is_none();
        if !supports_objects || options.nemesis.clock_skew_ms_max > CLOCK_SKEW_MS_MAX_WITH_TTL {
            options.load.object_clients = 0;
        }
        options.load.operations = overrides.operations.unwrap_or(options.load.operations);
        if let Some(faults) = overrides.faults {
            options.nemesis.kinds = faults.iter().collect();
            // Acknowledged writes survive a cluster-wide power loss only with `sync` durability.
            if options.nemesis.kinds.contains(&Fault::ClusterPowerLoss) {
                options.durability = Durability::Sync;
            }
        }
        if has_healing {
            healing::add_faults(&mut options);
            crate::long_outages::adjust_options(&mut options);
        }
        healing::adjust_options(&mut options);
        registers::options::adjust_options(&mut options, overrides);
        models::options::adjust_options(&mut options, overrides);
        dynamodb::options::adjust_options(&mut options, overrides);
        versions::options::adjust_options(&mut options, overrides);
        crate::lost_votes::adjust_options(&mut options, overrides);
        feed::options::adjust_options(&mut options, overrides);
        crate::workload::ordered::adjust_options(&mut options, overrides);
        if overrides.no_faults {
            options.disable_faults();
        }
        // If the layout can change, some nodes may start without partitions.
        let mut joiner_rng = SimRng::new(seed, "newcomers");
        if options.has_rebalancing() && joiner_rng.chance(500_000) {
            options.initial_nodes = u16::try_from(joiner_rng.between(n.max(options.n).into(), nodes.into()))
                .expect("at most the number of nodes");
        }
        options.adjust_environment(overrides, given);
        options
    }

    /// Adds sites, pauses, disk faults and chunk files, which depend on all other options.
    fn adjust_environment(&mut self, overrides: &Overrides, given: &Overrides) {
        crate::sites::options::adjust_options(self, overrides);
        crate::pauses::adjust_options(self, overrides);
        crate::bad_blocks::adjust_options(self, overrides);
        crate::one_impaired_node::adjust_options(self, given);
        chunk_files::adjust_options(self, overrides);
        crate::crash_points::adjust_options(self, overrides);
    }

    /// Spreads simulated requests and faults out in time, so that the purge horizon advances between them. Otherwise
    /// the workload would end first, and no request or fault would encounter a purged item.
    pub(crate) fn purge_under_load(&mut self) {
        (self.partitions, self.purge_tick_ms, self.nemesis.lull_ms) = (8, 80, 4_000);
        (self.network.latency_us_min, self.network.latency_us_max) = (100, 2_000);
        self.nemesis.clock_skew_ms_max = self.nemesis.clock_skew_ms_max.min(CLOCK_SKEW_MS_MAX_WITH_TTL);
        let load = &mut self.load;
        (load.operations, load.keys, load.deleters) = (load.operations / 2, load.keys.min(10), load.deleters + 2);
        (load.think_us_max, load.batch_max) = (2_000_000, 1);
    }

    /// Leaves only the register clients, and allows as many nodes to lose data as a majority quorum tolerates.
    pub(crate) const fn remove_ordinary_clients(&mut self) {
        (self.load.operations, self.load.object_clients) = (0, 0);
        (self.r, self.w) = (self.n / 2 + 1, self.n / 2 + 1);
    }

    /// Returns whether any number of nodes may lose power. Linearizable items allow that under every durability, but a
    /// sole owner would stay unverified until an operator accepts the loss.
    pub(crate) fn tolerates_power_loss(&self) -> bool {
        let has_only_registers =
            self.load.operations == 0 && self.load.object_clients == 0 && self.load.versions.clients == 0;
        let has_partners = self.n > 1 && !self.nemesis.kinds.contains(&Fault::ShrinkCluster);
        self.durability == Durability::Sync || has_only_registers && has_partners
    }

    /// Returns the time for which nodes keep receipts. As in the server, it is no shorter than the tolerated skew.
    pub(crate) fn receipt_window(&self) -> Duration {
        let window = self.load.registers.receipt_window_ms.map_or(HLC_AHEAD_MAX, Duration::from_millis);
        window.max(Duration::from_millis(self.nemesis.clock_skew_ms_max))
    }

    /// Returns whether N > 1 and both R and W are a majority, which is the quorum that object requests use.
    pub(crate) const fn has_majorities(&self) -> bool {
        let majority = self.n / 2 + 1;
        self.n > 1 && self.r == majority && self.w == majority
    }

    /// Returns whether a strict read must see every write that was acknowledged before it began (R + W > N).
    #[must_use]
    pub fn reads_see_writes(&self) -> bool {
        self.r + self.w > self.n
    }

    /// Returns whether a strict-quorum read must see everything that an earlier one returned. This requires R + W > N.
    /// Any two read quorums must also intersect, because a read skips read repair if its replies agree.
    #[must_use]
    pub fn reads_are_monotonic(&self) -> bool {
        self.reads_see_writes() && 2 * self.r > self.n
    }

    /// Returns whether the simulation guarantees that a read quorum has a record of every acknowledged write, and that
    /// every strict-quorum read either hears from R replicas or times out.
    ///
    /// This requires that no fault is injected and no recent-writes log evicts an entry. Frames may still be delayed
    /// or lost.
    #[must_use]
    pub(crate) fn quorums_remember_writes(&self) -> bool {
        let trimmed = self.log_bytes_max < AMPLE_LOG_BYTES || 2 * self.nemesis.clock_skew_ms_max >= RETRY_WINDOW_MS;
        let fails = self.network.stream_full > 0 || self.network.garbage > 0 || !self.nemesis.kinds.is_empty();
        // A link between sites can be too slow for a quorum.
        let fails = fails || self.sites.count > 0;
        let false_positives = self.gossip.loss > 0 || self.gossip.late > 0;
        self.reads_see_writes() && !trimmed && !fails && !false_positives
    }

    /// Returns whether partitions can move between nodes during the run.
    #[must_use]
    pub fn has_rebalancing(&self) -> bool {
        let changes = [Fault::ChangeLayout, Fault::ShrinkCluster, Fault::AcceptLoss, Fault::ChangeReplicas];
        self.has_healing() || self.has_removed_seed() || self.nemesis.kinds.iter().any(|kind| changes.contains(kind))
    }

    pub(crate) fn has_healing(&self) -> bool {
        self.nemesis
            .kinds
            .iter()
            .any(|kind| matches!(kind, Fault::Outage | Fault::LongOutage | Fault::LoseMajorityAfterWriteOff))
    }

    pub(crate) fn has_removed_seed(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::RemovedSeed)
    }

    pub(crate) fn changes_replicas(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::ChangeReplicas)
    }

    /// Returns whether the conflict policies of tables can change during the run.
    #[must_use]
    pub fn has_table_changes(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::ChangeTable)
    }

    /// Returns whether nodes may restart on other addresses.
    pub(crate) fn has_address_changes(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::ChangeAddress)
    }

    /// Returns the names of the ordinary tables. The first keeps siblings and is used by all writers. The second keeps
    /// siblings and is updated only by read-modify-write clients. The third uses last-writer-wins.
    pub(crate) const fn tables(&self) -> [&'static str; 3] {
        if self.load.ordered_tables { ["items~4", "carts~1", "latest~8"] } else { ["items", "carts", "latest"] }
    }

    /// Returns whether the run starts in the middle of a rolling upgrade.
    pub(crate) fn has_upgrade(&self) -> bool {
        self.nemesis.kinds.contains(&Fault::RollBack)
    }

    /// Returns how many replicas of a partition may lose their data at the same time. The durability guarantee allows
    /// at most W - 1. Enough replicas must also stay intact to form quorums for reads and read repair.
    #[must_use]
    pub fn data_loss_owners_max(&self) -> u8 {
        // A partition may be down to a single copy.
        if self.nemesis.kinds.contains(&Fault::ShrinkCluster) {
            return 0;
        }
        (self.w - 1).min(self.n - self.r).min(self.n - self.w)
    }

    /// Disables the nemesis, the faults of the network and the loss of responses.
    pub(crate) fn disable_faults(&mut self) {
        self.nemesis.kinds.clear();
        self.nemesis.power_loss_at_end = false;
        self.feed.script = None;
        self.load.response_loss = 0;
        self.load.dynamodb.disable_faults();
        self.load.versions.stalls = 0;
        self.load.versions.write_stalls = 0;
        self.load.versions.crashes = 0;
        self.load.backups.late_holds = 0;
        let network = &mut self.network;
        (network.loss, network.duplicate, network.reorder) = (0, 0, 0);
        (network.stream_full, network.garbage, network.tail, network.straggle) = (0, 0, 0, 0);
        self.gossip.disable_faults();
    }
}

fn random_quorum(rng: &mut SimRng, nodes: u16) -> (u8, u8, u8) {
    let limit = u64::from(nodes.min(5));
    let n = rng.pick(&[3, 3, 3, 3, 5, 2, 4, 1]).min(limit);
    // Mostly use majorities, and sometimes other overlapping quorums or arbitrary ones.
    let majority = n / 2 + 1;
    let (r, w) = match rng.below(4) {
        0 => (rng.between(1, n), rng.between(1, n)),
        1 => {
            let r = rng.between(1, n);
            (r, rng.between(n + 1 - r, n))
        }
        _ => (majority, majority),
    };
    let small = |count: u64| u8::try_from(count).expect("at most 5 replicas");
    (small(n), small(r), small(w))
}

/// Chooses how many simulated clients use the S3-style object store. Only one run in 20 has any, because such a run
/// takes a minute of virtual time, ten times as long as others.
fn random_object_clients(rng: &mut SimRng) -> u16 {
    if rng.chance(50_000) { rng.pick(&[1, 3]) } else { 0 }
}

fn random_load(rng: &mut SimRng, seed: u64) -> LoadOptions {
    // Separate streams keep the other draws of existing seeds unchanged.
    let large = SimRng::new(seed, "large values").pick(&[0, 0, 0, 100_000, 500_000]);
    let mut retry_rng = SimRng::new(seed, "repeated writes");
    let (late_retries, reused_ids) = (retry_rng.pick(&[0, 0, 20_000, 200_000]), retry_rng.pick(&[0, 0, 0, 50_000]));
    let overwrite = SimRng::new(seed, "replacing writes").pick(&[0, 300_000, 1_000_000]);
    let mut up_to = |limit: u64| u16::try_from(rng.between(0, limit)).expect("the session count fits in u16");
    let (readers, blind_writers, chain_writers, rmw_writers) = (up_to(4), up_to(3), up_to(3), up_to(5));
    let (deleters, scanners) = (up_to(2), up_to(1));
    let budget_ms_min = rng.pick(&[50, 300, 1_000]);
    LoadOptions {
        operations: rng.between(300, 1_200),
        readers: readers + 1,
        blind_writers,
        overwrite,
        chain_writers,
        rmw_writers: rmw_writers + 1,
        deleters,
        touchers: 0,
        restorers: 0,
        scanners,
        range_readers: SimRng::new(seed, "ranges").pick(&[0, 0, 1, 3]),
        ordered_tables: false,
        object_clients: random_object_clients(&mut SimRng::new(seed, "objects")),
        keys: rng.pick(&[3, 10, 40, 200]),
        hot: rng.pick(&[0, 100_000, 500_000]),
        think_us_max: rng.pick(&[500, 10_000, 100_000]),
        budget_ms_min,
        budget_ms_max: budget_ms_min * rng.between(1, 4),
        attempts_max: u32::try_from(rng.between(1, 4)).expect("at most 4 attempts"),
        response_loss: rng.pick(&[0, 0, 5_000, 50_000]),
        value_bytes_max: rng.pick(&[16, 100, 1_000]),
        bulk: rng.pick(&[0, 0, 2_000]),
        large,
        sloppy: rng.pick(&[0, 300_000, 1_000_000]),
        late_retries,
        retries_need_log: false,
        reused_ids,
        expiring: SimRng::new(seed, "expiring").pick(&[0, 0, 0, 100_000, 500_000]),
        ttl_ms_max: SimRng::new(seed, "ttl").pick(&[50, 1_000, 10_000]),
        batch_max: SimRng::new(seed, "batches").pick(&[1, 1, 1, 1, 1, 1, 8, 100]),
        checks_latency: false,
        http: None,
        registers: RegisterOptions::default(),
        models: ModelOptions::default(),
        dynamodb: DynamoDbOptions::default(),
        versions: VersionOptions::default(),
        backups: BackupOptions::default(),
    }
}

fn random_network(rng: &mut SimRng, seed: u64) -> NetworkOptions {
    let (latency_us_min, latency_us_max) = rng.pick(&[(20, 200), (100, 2_000), (1_000, 40_000)]);
    let mut rarely = |rates: [u32; 2]| if rng.chance(300_000) { rng.pick(&rates) } else { 0 };
    NetworkOptions {
        latency_us_min,
        latency_us_max,
        tail: rarely([1_000, 20_000]),
        loss: rarely([500, 10_000]),
        duplicate: rarely([1_000, 50_000]),
        reorder: rarely([1_000, 100_000]),
        stream_full: rarely([500, 10_000]),
        garbage: rarely([500, 5_000]),
        // Separate streams keep the other draws of existing seeds unchanged.
        resent: SimRng::new(seed, "resent").pick(&[0, 0, 0, 500_000]),
        straggle: SimRng::new(seed, "stragglers").pick(&[0, 0, 0, 0, 0, 0, 2_000, 30_000]),
    }
}

fn random_gossip(options: &SimOptions) -> GossipOptions {
    // A separate stream keeps the other draws of existing seeds unchanged.
    let mut rng = SimRng::new(options.seed, "gossip options");
    let speed: u64 = rng.pick(&[1, 5, 20]);
    // The probe timeout must exceed the round trip, or all nodes would suspect each other forever.
    let timeout_us = 500_000;
    let by_latency = timeout_us / (options.network.latency_us_max * PINGS_PER_TIMEOUT);
    // Limit the datagram rate, which would otherwise dominate the events of a large cluster.
    let by_size = DATAGRAM_RATE_MAX / u64::from(options.nodes);
    GossipOptions {
        speed: u32::try_from(speed.min(by_latency).min(by_size).max(1)).expect("the speed is at most 20"),
        loss: rng.pick(&[0, 10_000, 100_000, 300_000]),
        late: rng.pick(&[0, 10_000, 200_000]),
        duplicate: rng.pick(&[0, 0, 20_000]),
    }
}

fn random_nemesis(rng: &mut SimRng, seed: u64, durability: Durability) -> NemesisOptions {
    let chance = rng.pick(&[100_000, 250_000, 500_000]);
    // Separate streams keep the other draws of existing seeds unchanged.
    let mut later_rng = SimRng::new(seed, "later faults");
    let changes = SimRng::new(seed, "changes").chance(250_000);
    let tables = SimRng::new(seed, "changes of tables").chance(200_000);
    let mut node_rng = SimRng::new(seed, "unreachable nodes");
    let is_enabled = |kind: &Fault| match kind {
        Fault::Freeze | Fault::Isolate | Fault::Disconnect => node_rng.chance(chance / 2),
        Fault::CloneNode
        | Fault::CorruptHeader
        | Fault::CorruptState
        | Fault::LoseRecord
        | Fault::CorruptWal
        | Fault::Replay
        | Fault::LosePurgeGossip => later_rng.chance(chance),
        Fault::ShrinkCluster | Fault::AcceptLoss => changes && later_rng.chance(150_000),
        Fault::RestoreLoop => later_rng.chance(30_000),
        Fault::RecurringPause => SimRng::new(seed, "recurring pauses").chance(chance / 2),
        Fault::ChangeLayout => changes,
        Fault::ChangeTable => tables,
        // These residues include no older regression seed, so those runs are unchanged.
        Fault::ChangeAddress => seed % 11 == 2,
        Fault::RollBack => seed % 14 == 8,
        Fault::LoseMajority
        | Fault::ShortRollback
        | Fault::DisableFeedLog
        | Fault::ChangeShards
        | Fault::LoseSite
        | Fault::ChangeSiteLink
        | Fault::BadBlocks
        | Fault::Outage
        | Fault::ChangeReplicas
        | Fault::LongOutage
        | Fault::WrongVerdicts
        | Fault::DelayClockSamples
        | Fault::StrandWrite
        | Fault::LoseProposal
        | Fault::CrashAtWrite
        | Fault::HangDisk
        | Fault::RemovedSeed
        | Fault::LoseMajorityAfterWriteOff => false,
        _ => rng.chance(chance),
    };
    let kinds: Vec<Fault> = Fault::ALL.into_iter().filter(is_enabled).collect();
    let kinds = kinds.into_iter().filter(|kind| *kind != Fault::ClusterPowerLoss || durability == Durability::Sync);
    let days = SimRng::new(seed, "days").chance(100_000);
    let mut options = NemesisOptions {
        interval_ms: rng.pick(&[20, 100, 500]),
        duration_ms_max: rng.pick(&[50, 500, 3_000]),
        lull_ms: 0,
        scripted: false,
        kinds: kinds.collect(),
        pause_delays_arrival: SimRng::new(seed, "pauses").chance(500_000),
        power_loss_at_end: durability == Durability::Sync && rng.chance(MILLION / 2),
        clock_skew_ms_max: rng.pick(&[0, 50, 5_000, CLOCK_SKEW_MS_MAX]),
        only_wrong_clock: None,
    };
    if days {
        options.clock_skew_ms_max = CLOCK_SKEW_DAYS_MS;
    }
    options
}
