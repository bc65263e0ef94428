//! Runs in which all faults strike one node or its links, for I47 (one node cannot make a quorum sloppy).
//!
//! The clients send their requests with the default, sloppy quorum, and all checkers take them for strict. The other
//! nodes are healthy: the network loses nothing between them, and their disks answer well within the timeout of a
//! probe. Partitions may move meanwhile.

use quorate_protocol::types::Durability;
use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::feed::options::FeedOptions;
use crate::workload::models::options::{Model, add_clients};

/// The faults that impair only their node, or only links of it.
const FAULTS: [Fault; 23] = [
    Fault::Partition,
    Fault::OneWayCut,
    Fault::Delay,
    Fault::Reset,
    Fault::Crash,
    Fault::PowerLoss,
    Fault::Pause,
    Fault::Slow,
    Fault::LoseDisk,
    Fault::RestoreBackup,
    Fault::CorruptValue,
    Fault::ReadErrors,
    Fault::SyncError,
    Fault::DiskFull,
    Fault::SlowDisk,
    Fault::ClockJump,
    Fault::CorruptHeader,
    Fault::CorruptState,
    Fault::CorruptWal,
    Fault::LosePurgeGossip,
    Fault::Freeze,
    Fault::Isolate,
    Fault::Disconnect,
];

/// The injected bugs that only these runs detect.
pub(crate) const BUGS: [SimBug; 7] = [
    SimBug::Shard(InjectedBug::CoordinatorDecidesAlone),
    SimBug::Shard(InjectedBug::WitnessDecidesAlone),
    SimBug::Shard(InjectedBug::ProbeTrustsDetector),
    SimBug::Shard(InjectedBug::UncheckedWithoutWitness),
    SimBug::Shard(InjectedBug::ReadWithoutWitness),
    SimBug::Shard(InjectedBug::WriteBackWithoutWitness),
    SimBug::Shard(InjectedBug::BlindUpdateWithQuorum),
];

/// Restricts the faults of some seeds to one node.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let load = &options.load;
    let has_other_purpose = options.has_healing() || options.has_upgrade() || options.sites.count > 0;
    let has_other_clients = load.dynamodb.clients > 0 || load.versions.clients > 0 || load.backups.clients > 0;
    let is_suitable = load.operations > 0 && options.nodes > 3 && !has_other_purpose && !has_other_clients;
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 40, 9 | 10 | 15 | 25 | 26 | 27 | 28 | 29 | 38 | 39);
    if overrides.one_impaired_node || is_suitable && is_selected && has_no_overrides {
        impair_one_node(options, overrides.faults.is_none());
    }
}

fn impair_one_node(options: &mut SimOptions, adds_faults: bool) {
    let mut rng = SimRng::new(options.seed, "faults of one node");
    let mut kinds = std::mem::take(&mut options.nemesis.kinds);
    kinds.retain(|kind| FAULTS.contains(kind) || *kind == Fault::ChangeLayout);
    if adds_faults {
        kinds.extend([Fault::Partition, rng.pick(&FAULTS), rng.pick(&FAULTS)]);
    }
    let response_loss = options.load.response_loss;
    options.disable_faults();
    options.load.response_loss = response_loss;
    if adds_faults {
        options.network.loss = rng.pick(&[0, 0, 20_000, 300_000]);
    }
    options.nemesis.kinds = kinds;
    options.feed = FeedOptions::default();
    // Fallbacks need more nodes than owners, and in a large cluster few items have the impaired node.
    options.nodes = options.nodes.clamp(4, 7);
    options.initial_nodes = options.nodes;
    options.shards.resize(options.nodes.into(), 1);
    options.n = if options.n == 5 && options.nodes > 5 { 5 } else { 3 };
    options.r = options.n / 2 + 1;
    options.w = options.r;
    let load = &mut options.load;
    load.sloppy = 0;
    load.models.sloppy = 0;
    // Larger batches overload healthy nodes.
    load.batch_max = load.batch_max.min(8);
    load.think_us_max = load.think_us_max.max(30_000);
    options.impaired_node = Some(u16::try_from(rng.below(options.nodes.into())).expect("at most 7 nodes"));
}

/// Adjusts the options so that one of [`BUGS`] is likely to be detected.
pub(crate) fn expose(options: &mut SimOptions, bug: SimBug) {
    options.nemesis.kinds = vec![Fault::Partition];
    options.nodes = 5;
    options.durability = Durability::Sync;
    impair_one_node(options, false);
    options.network.latency_us_min = 100;
    options.network.latency_us_max = 2_000;
    options.nemesis.interval_ms = 1_500;
    options.nemesis.duration_ms_max = 4_000;
    options.nemesis.clock_skew_ms_max = 0;
    let load = &mut options.load;
    load.keys = 10;
    load.readers = 10;
    load.blind_writers = 4;
    load.operations = 2_000;
    load.think_us_max = 100_000;
    load.budget_ms_min = 300;
    load.budget_ms_max = 1_000;
    match bug {
        // The healthy owners often miss the time after which a hint is sent.
        SimBug::Shard(InjectedBug::WitnessDecidesAlone) => options.disk.sync_us_max = 150_000,
        SimBug::Shard(InjectedBug::ProbeTrustsDetector) => {
            options.nemesis.kinds = vec![Fault::WrongVerdicts];
            options.disk.sync_us_max = 150_000;
        }
        // The node keeps a failed write to itself, and then loses its write-back too. No fallback delivers either.
        SimBug::Shard(InjectedBug::WriteBackWithoutWitness) => {
            options.nemesis.kinds.clear();
            options.nodes = 3;
            options.initial_nodes = 3;
            options.shards.truncate(3);
            options.impaired_node = Some(0);
            options.network.loss = 500_000;
            options.load.keys = 40;
            options.load.hot = 0;
            options.load.readers = 30;
            options.load.attempts_max = 1;
            options.load.late_retries = 0;
        }
        // An update fails to read through the impaired node, and then writes through another one.
        SimBug::Shard(InjectedBug::BlindUpdateWithQuorum) => {
            add_clients(options);
            options.remove_ordinary_clients();
            options.nemesis.kinds = vec![Fault::Isolate];
            options.disk.sync_us_max = 3_000;
            let models = &mut options.load.models;
            models.models = vec![Model::Record];
            models.clients = 4;
            models.duration_ms = 20_000;
            models.expiring = 300_000;
        }
        _ => {}
    }
}

/// Returns the two ends of a fault that was drawn for the link from `node_idx` to `other`, or for `node_idx` alone.
pub(crate) fn redirect(sim: &SimCluster, kind: Fault, node_idx: u16, other: u16) -> (u16, u16) {
    let is_link_fault = matches!(kind, Fault::OneWayCut | Fault::Delay | Fault::Reset);
    match sim.options.impaired_node {
        None => (node_idx, other),
        Some(_) if kind == Fault::ChangeLayout => (node_idx, other),
        Some(impaired) if is_link_fault && other.is_multiple_of(2) => (node_idx, impaired),
        Some(impaired) => (impaired, node_idx),
    }
}
