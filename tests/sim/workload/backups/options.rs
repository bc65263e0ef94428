//! The options of the backup clients, and the scenarios that expose the bugs of snapshots.

use quorate_protocol::types::Durability;
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::chunk_files::FileOptions;
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::scenarios::with_faults;
use crate::workload::dynamodb::{self, options::DynamoDbScenario};

/// The bugs for which [`expose`] has a scenario.
pub(crate) const BUGS: [SimBug; 9] = [
    SimBug::Shard(InjectedBug::PinWithoutHold),
    SimBug::Shard(InjectedBug::ReleaseEachHoldAtOnce),
    SimBug::Shard(InjectedBug::ExpiredHoldCounts),
    SimBug::Shard(InjectedBug::PinUnverifiedCopy),
    SimBug::Shard(InjectedBug::UnlinkPinnedFile),
    SimBug::Shard(InjectedBug::DropPinnedPartition),
    SimBug::ReadOneHolder,
    SimBug::DropAllIntents,
    SimBug::ReuseListedItems,
];

/// The parameters of the clients that take and read snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupOptions {
    /// The number of clients.
    pub clients: u16,
    /// The longest pause between two backups of a client, in milliseconds.
    pub pause_ms_max: u64,
    /// The longest stall in the middle of a backup, in milliseconds.
    pub stall_ms_max: u64,
    /// The probability that a `Hold` or a `Release` is delayed, in parts per million.
    pub late_holds: u32,
}

/// Returns whether a run takes snapshots.
pub(crate) fn is_enabled(seed: u64, overrides: &Overrides) -> bool {
    let has_no_overrides =
        *overrides == Overrides { trace: overrides.trace, healing: overrides.healing, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(seed % 43, 1 | 10 | 21 | 26 | 30 | 40) && has_no_overrides;
    is_selected || overrides.snapshots || overrides.dynamodb_scenario == Some(DynamoDbScenario::Transfers)
}

/// Adds backup clients to a run.
pub(crate) fn add_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "backup options");
    // A backup lists every partition.
    options.partitions = options.partitions.min(16);
    options.load.backups = BackupOptions {
        clients: rng.pick(&[1, 1, 2, 3]),
        pause_ms_max: rng.pick(&[50, 300, 1_000]),
        stall_ms_max: rng.pick(&[0, 500, 5_000]),
        late_holds: rng.pick(&[0, 30_000, 150_000]),
    };
    if rng.chance(100_000) {
        options.load.object_clients = 3;
    }
    if options.load.object_clients > 0 {
        // Object GC waits 15 seconds for the readers of a replaced object.
        options.load.backups.stall_ms_max = 40_000;
    }
}

/// Replaces the cluster, the load and the faults of a run with those that expose `bug`.
pub(crate) fn expose(options: &mut SimOptions, bug: SimBug) {
    options.nodes = 6;
    options.initial_nodes = 6;
    options.shards = vec![2; 6];
    options.partitions = 8;
    options.network.latency_us_min = 50;
    options.network.latency_us_max = 500;
    options.disk.sync_us_max = 300;
    options.disk.read_us_max = 200;
    options.nemesis.interval_ms = 300;
    options.nemesis.duration_ms_max = 300;
    with_faults(options, &[], Durability::Os);
    let load = &mut options.load;
    load.backups = BackupOptions { clients: 1, pause_ms_max: 50, stall_ms_max: 0, late_holds: 0 };
    load.operations = 1_000;
    load.keys = 20;
    load.blind_writers = 4;
    load.overwrite = 1_000_000;
    load.sloppy = 0;
    load.batch_max = 1;
    load.think_us_max = 30_000;
    if matches!(bug, SimBug::DropAllIntents | SimBug::ReuseListedItems) {
        dynamodb::options::add_clients(options, DynamoDbScenario::Transfers);
        options.load.dynamodb.duration_ms = 2_000;
    }
    options.disable_faults();
    match bug {
        // Writes follow each other between the first pin and the last.
        SimBug::Shard(
            InjectedBug::PinWithoutHold | InjectedBug::ReleaseEachHoldAtOnce | InjectedBug::ExpiredHoldCounts,
        ) => {
            options.nemesis.kinds = vec![Fault::Pause];
            options.load.backups.late_holds = 100_000;
        }
        // An owner loses a write that another one has missed.
        SimBug::Shard(InjectedBug::PinUnverifiedCopy) | SimBug::ReadOneHolder => {
            options.nemesis.kinds = vec![Fault::LoseDisk];
            options.nemesis.duration_ms_max = 20;
            options.network.loss = 100_000;
        }
        SimBug::Shard(InjectedBug::UnlinkPinnedFile) => {
            options.durability = Durability::Sync;
            options.files = Some(FileOptions::with_stalls(0, 1));
            options.load.backups.stall_ms_max = 500;
        }
        SimBug::Shard(InjectedBug::DropPinnedPartition) => {
            options.nemesis.kinds = vec![Fault::ChangeLayout];
            options.nemesis.interval_ms = 2_000;
            options.load.think_us_max = 200_000;
            options.load.backups.stall_ms_max = 5_000;
        }
        // An intent outlasts the time between two snapshots.
        _ => {
            options.load.dynamodb.stalls = 100_000;
            options.load.dynamodb.stall_ms_max = 300;
        }
    }
}
