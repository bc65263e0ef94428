//! The benchmark report: the JSON document from which tables, HTML pages and comparisons are produced.
//!
//! Latency distributions are stored as histograms, which unlike percentiles can be merged across processes and time.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use quorate_protocol::types::plural;
use serde::{Deserialize, Serialize};

use crate::settings::RunSettings;

/// Version of the benchmark report format. Incremented when a field changes its meaning.
pub const REPORT_FORMAT: u32 = 1;
/// Largest latency that the histograms resolve, in microseconds. It equals the maximum request timeout of one minute.
pub const LATENCY_MAX_US: u64 = 60_000_000;
/// The key in [`RunReport::operations`] for the total over all operation types.
pub const ALL_OPERATIONS: &str = "all";

/// The results of one or more benchmark runs, with the machine and cluster on which they ran.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Version of the report format; see [`REPORT_FORMAT`].
    pub format: u32,
    /// Creation time of the report, in RFC 3339 format.
    pub created_at: String,
    /// The command line that produced the report.
    pub command: Vec<String>,
    /// Version and commit of the load generator.
    pub program: String,
    /// The machine on which the load generator ran.
    pub machine: MachineInfo,
    /// Configuration of the cluster under test.
    pub cluster: ClusterInfo,
    /// The benchmark runs, in execution order.
    pub runs: Vec<RunReport>,
}

/// The hardware and kernel of the machine that ran the load generator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineInfo {
    /// CPU model name.
    pub cpu: String,
    /// Number of CPUs available to the load generator.
    pub cores: usize,
    /// Total memory of the machine in bytes.
    pub memory_bytes: u64,
    /// Kernel name and version.
    pub kernel: String,
}

/// The size and settings of a benchmarked cluster. It has no nodes if only the URLs of an API were known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// Number of cluster members.
    pub nodes: usize,
    /// Number of partitions in the cluster.
    pub partitions: u32,
    /// Replication factor (N).
    pub replicas: u8,
    /// Number of replies that a read needs (R).
    pub read_quorum: u8,
    /// Number of acknowledgments that a write needs (W).
    pub write_quorum: u8,
    /// The distinct durability modes that the nodes reported, sorted.
    pub durability: Vec<String>,
    /// The distinct software versions that the nodes reported, sorted.
    pub versions: Vec<String>,
}

/// The settings and results of one benchmark run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunReport {
    /// The name that identifies this benchmark run when two reports are compared, such as `put 1024 B, 256 in flight`.
    pub name: String,
    /// The workload settings of the run.
    pub settings: RunSettings,
    /// Duration of the measurement in seconds, excluding the warmup.
    pub seconds: f64,
    /// Results by operation type, with the total under [`ALL_OPERATIONS`].
    pub operations: BTreeMap<String, OpStats>,
    /// Resource usage of the load generator and of the servers on this machine.
    pub processes: Vec<ProcessStats>,
    /// Fraction (0 to 1) of the machine's CPU capacity used by unrelated processes, if known.
    pub background_load: Option<f64>,
    /// Throughput and latency for each second of the run.
    pub timeline: Vec<SecondStats>,
    /// The faults injected during the run.
    pub events: Vec<FaultEvent>,
    /// Number of versions per item, as observed by reads and writes.
    pub versions: VersionStats,
    /// Results of checking reads against acknowledged writes. Present only with `--verify`.
    pub verification: Option<VerificationStats>,
    /// Counts of late and unsent requests. Present only for open-loop runs.
    pub schedule: Option<ScheduleStats>,
    /// Reasons why the run's results are invalid. Empty for a valid run.
    pub invalid: Vec<String>,
    /// Caveats for interpreting the results, such as an overloaded load generator.
    pub warnings: Vec<String>,
}

/// The count, errors and latencies of one operation type in a benchmark run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpStats {
    /// Number of completed operations, including failed ones.
    pub count: u64,
    /// Number of failed operations by error name, including timeouts.
    pub errors: BTreeMap<String, u64>,
    /// Number of writes to a `.cas` table whose condition did not hold. They are part of `count`, but not of `errors`.
    pub failed_conditions: u64,
    /// Time from the intended (open loop) or actual (closed loop) send time to completion. Includes failed operations.
    pub latency: LatencyDistribution,
    /// Service time: the time from actually sending a request to its completion.
    pub service: LatencyDistribution,
}

/// A latency histogram, stored as `(microseconds, count)` pairs in ascending order of latency.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LatencyDistribution(pub Vec<(u64, u64)>);

/// The CPU time, disk writes and memory of one process during a benchmark run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessStats {
    /// The node's name, or `client` for the load generator.
    pub name: String,
    /// Whether the process is a server rather than a load generator.
    pub is_server: bool,
    /// User and system CPU time during the measurement, in microseconds.
    pub cpu_us: u64,
    /// Bytes written to disk during the measurement, in whole pages. Unknown for the process of another user.
    pub written_bytes: Option<u64>,
    /// Resident memory at the end of the run, in bytes.
    pub memory_bytes: u64,
    /// Peak resident memory since the process started, in bytes.
    pub memory_peak_bytes: u64,
}

/// Throughput, errors and latency during one second of a benchmark run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondStats {
    /// Seconds since the start of the measurement.
    pub at: u64,
    /// Number of operations completed in this second, including failed ones.
    pub operations: u64,
    /// Number of operations that failed in this second.
    pub errors: u64,
    /// Median latency in microseconds.
    pub p50_us: u64,
    /// 99th percentile latency in microseconds.
    pub p99_us: u64,
    /// Maximum latency in microseconds.
    pub max_us: u64,
}

/// A fault that was injected into the cluster during a benchmark run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// Time of the fault, in seconds since the start of the measurement.
    pub at: f64,
    /// The action and its target node, such as `kill n2`.
    pub description: String,
}

/// Statistics on the number of versions (siblings) per item in the replies of a benchmark run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionStats {
    /// Number of samples in the statistics on versions per item. Each item in a reply is one sample, unless it has no
    /// versions.
    pub samples: u64,
    /// Total number of versions over all observed items.
    pub sum: u64,
    /// Largest number of versions observed for one item.
    pub max: u64,
}

/// The results of verifying a benchmark's reads against its acknowledged writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationStats {
    /// Number of reads whose results were checked against the acknowledged writes.
    pub checked: u64,
    /// Number of reads that returned a corrupt value or one that was never written to the key.
    pub wrong: u64,
    /// Number of reads that missed a write acknowledged before the read started.
    pub stale: u64,
    /// Number of keys whose final read returned neither the last acknowledged write nor a newer one.
    pub lost: u64,
}

/// Statistics on how closely an open-loop load generator kept its send schedule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ScheduleStats {
    /// The target rate in requests per second.
    pub offered: f64,
    /// Number of requests sent more than 1 ms late, because the load generator was busy or at its concurrency limit.
    pub late: u64,
    /// Longest delay of a late request, in microseconds.
    pub late_max_us: u64,
    /// Number of requests that were due during the measurement but still unsent when it ended.
    pub unsent: u64,
}

impl fmt::Display for ClusterInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, partitions, replicas, read_quorum, write_quorum, durability, versions } = self;
        if *nodes == 0 {
            return f.write_str("servers of unknown size and settings");
        }
        write!(
            f,
            "{} of version {}, {}, N={replicas} R={read_quorum} W={write_quorum}, durability {}",
            plural(nodes, "node"),
            versions.join(" and "),
            plural(partitions, "partition"),
            durability.join(" and ")
        )
    }
}

impl fmt::Display for VerificationStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { checked, wrong, stale, lost } = self;
        write!(f, "checked {}: {wrong} wrong, {stale} stale, {} lost", plural(checked, "read"), plural(lost, "write"))
    }
}

impl LatencyDistribution {
    /// Copies the non-empty buckets of an HDR histogram.
    #[must_use]
    pub fn from_histogram(histogram: &Histogram<u64>) -> Self {
        let counts = histogram.iter_recorded();
        Self(counts.map(|step| (step.value_iterated_to(), step.count_since_last_iteration())).collect())
    }

    /// Returns the number of recorded latencies.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    /// Returns the latency at `quantile` (0 to 1) in microseconds, or 0 if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> u64 {
        let mut seen = 0;
        let rank = (self.count() as f64 * quantile).ceil().max(1.0);
        for (value, count) in &self.0 {
            seen += count;
            if seen as f64 >= rank {
                return *value;
            }
        }
        self.max()
    }

    /// Returns the maximum latency in microseconds, or 0 if the histogram is empty.
    #[must_use]
    pub fn max(&self) -> u64 {
        self.0.last().map_or(0, |(value, _)| *value)
    }

    /// Adds the counts of `other` to this histogram.
    pub fn merge(&mut self, other: &Self) {
        let mut counts: BTreeMap<u64, u64> = self.0.iter().copied().collect();
        for (value, count) in &other.0 {
            *counts.entry(*value).or_default() += count;
        }
        self.0 = counts.into_iter().collect();
    }
}

impl RunReport {
    /// Returns the run's totals over all operation types. Every report that this crate writes has them.
    #[must_use]
    pub fn all(&self) -> Option<&OpStats> {
        self.operations.get(ALL_OPERATIONS)
    }

    /// Returns the number of successful operations per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        let successes = self.all().map_or(0, |all| all.count.saturating_sub(all.errors.values().sum()));
        successes as f64 / self.seconds.max(0.001)
    }

    /// Returns the CPU time per operation in microseconds, of the servers or, if `servers` is false, the clients.
    #[must_use]
    pub fn cpu_us(&self, servers: bool) -> f64 {
        let used: u64 = self.processes.iter().filter(|p| p.is_server == servers).map(|p| p.cpu_us).sum();
        let count = self.all().map_or(0, |all| all.count);
        used as f64 / (count as f64).max(1.0)
    }

    /// Returns the bytes that the servers wrote to disk per operation, unless that is unknown for any of them.
    #[must_use]
    pub fn written_bytes(&self) -> Option<f64> {
        let mut servers = self.processes.iter().filter(|process| process.is_server).peekable();
        servers.peek()?;
        let written: Option<f64> = servers.map(|server| Some(server.written_bytes? as f64)).sum();
        Some(written? / self.all()?.count.max(1) as f64)
    }
}

impl VerificationStats {
    /// Returns whether verification found no wrong, stale or lost values.
    #[must_use]
    pub const fn is_clean(&self) -> bool {
        self.wrong == 0 && self.stale == 0 && self.lost == 0
    }

    /// Adds the verification counts of another client process.
    pub(crate) const fn merge(&mut self, other: &Self) {
        self.checked += other.checked;
        self.wrong += other.wrong;
        self.stale += other.stale;
        self.lost += other.lost;
    }
}
