//! The options of the feed logs and of the watchers.

use std::time::Duration;

use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::requests::TIMEOUT_SLACK_NS;

/// The size of the largest cluster that gets watchers by default. Each of them polls every shard.
const NODES_MAX: u16 = 12;
/// A retention that no run reaches.
const RETENTION_MS: u64 = 24 * 3_600 * 1_000;
/// A size that no simulated log reaches.
const BYTES_MAX: u64 = 1 << 30;

/// The parameters of the feed logs and of the clients that watch tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedOptions {
    /// The number of watchers.
    pub watchers: u16,
    /// The latest time at which a watcher starts, in milliseconds.
    pub start_ms_max: u64,
    /// The probability that a watcher starts with a snapshot, in parts per million.
    pub snapshots: u32,
    /// The longest time between two pauses or crashes of a watcher, in milliseconds. With `None`, it has neither.
    pub fault_interval_ms_max: Option<u64>,
    /// The probability that a write is the last one of its item, in parts per million. A later write would hide that
    /// a watch has skipped it.
    pub last_writes: u32,
    /// The time for which a log keeps its rows, in milliseconds.
    pub retention_ms: u64,
    /// The maximum size of the log of a shard, in bytes.
    pub bytes_max: u64,
    /// The faults that replace those of the nemesis.
    pub script: Option<FeedScript>,
}

/// A fixed sequence of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedScript {
    /// One node stops for the rest of the load. The watchers must catch up before it returns.
    Outage,
    /// Watchers read an item before its write has a quorum, and the owner that completes the quorum keeps no log.
    LateQuorum,
    /// A node joins, acknowledges writes together with one that keeps no log, and is removed. No watcher runs then.
    UnseenMember,
    /// One owner keeps no log, and two others die and are written off in turn. No watcher runs then.
    WrittenOffOwners,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self {
            watchers: 0,
            start_ms_max: 0,
            snapshots: 0,
            fault_interval_ms_max: None,
            last_writes: 0,
            retention_ms: RETENTION_MS,
            bytes_max: BYTES_MAX,
            script: None,
        }
    }
}

impl FeedOptions {
    /// Returns whether the limits of the logs are small enough to be reached.
    pub(crate) const fn is_trimmed(&self) -> bool {
        self.retention_ms < RETENTION_MS || self.bytes_max < BYTES_MAX
    }
}

/// Returns twice the time for which a simulated client waits for an acknowledgment.
pub(crate) fn write_time_max(options: &SimOptions) -> Duration {
    2 * (Duration::from_millis(options.load.budget_ms_max) + Duration::from_nanos(TIMEOUT_SLACK_NS))
}

/// Adds watchers to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "feed options");
    let has_writers = options.load.operations > 0 || options.load.registers.clients > 0;
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 31, 1 | 3 | 4 | 12 | 25 | 26 | 27 | 29) && options.nodes <= NODES_MAX;
    let default = rng.pick(&[1, 2, 4]) * u16::from(is_selected && has_no_overrides);
    let watchers = overrides.watchers.unwrap_or(default);
    if watchers == 0 || !has_writers {
        // Injected bugs are detected without feed logs, unless their scenario adds watchers.
        if options.bug.is_some() {
            options.feed.bytes_max = 0;
        }
        return;
    }
    options.feed = FeedOptions {
        watchers,
        start_ms_max: rng.pick(&[300, 4_000]),
        snapshots: 400_000,
        fault_interval_ms_max: rng.pick(&[None, Some(500), Some(3_000), Some(3_000)]),
        last_writes: rng.pick(&[0, 100_000, 500_000]),
        retention_ms: if rng.chance(100_000) { rng.pick(&[1_000, 5_000]) } else { RETENTION_MS },
        bytes_max: if rng.chance(100_000) { rng.pick(&[2_000, 20_000]) } else { BYTES_MAX },
        script: None,
    };
    if overrides.faults.is_some() || options.nemesis.kinds.contains(&Fault::ShortRollback) {
        return;
    }
    // Most seeds have so many faults that all logs are lost, and watchers recover with a snapshot.
    if rng.chance(500_000) {
        options.nemesis.interval_ms = options.nemesis.interval_ms.max(500);
    }
    let faults = [Fault::DisableFeedLog, Fault::ChangeShards];
    options.nemesis.kinds.extend(faults.into_iter().filter(|_| rng.chance(200_000)));
    if options.n >= 3 && options.has_majorities() && options.load.object_clients == 0 && rng.chance(150_000) {
        use_script(options, FeedScript::Outage);
    }
}

/// Replaces all faults with `script`, on a network and disks that are fast enough for a bound on the feed's delay.
pub(crate) fn use_script(options: &mut SimOptions, script: FeedScript) {
    options.disable_faults();
    options.network.latency_us_min = 100;
    options.network.latency_us_max = 1_000;
    options.disk.read_us_max = 200;
    options.disk.sync_us_max = 300;
    options.feed.retention_ms = RETENTION_MS;
    options.feed.bytes_max = BYTES_MAX;
    options.feed.script = Some(script);
}
