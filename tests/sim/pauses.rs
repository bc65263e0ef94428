//! Recurring pauses of one node, and the check of I37 (pauses delay no other node).
//!
//! Any seed can have this fault, and the other checkers then test the hedges of writes. Latency is checked only if it
//! is the sole fault, as with `--faults RecurringPause`. Such a run has a fast network and fast disks.

use quorate_shard::InjectedBug;

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::MS;
use crate::options::{Fault, FaultSet, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::sites::options::SiteOptions;

/// The longest latency of a request through another node, in milliseconds. The shortest pause exceeds it.
const LATENCY_MS_MAX: u64 = 45;

/// The node that pauses, and the length of its pauses.
struct PausePlan {
    node: u16,
    length_ms: u64,
}

impl PausePlan {
    fn of(options: &SimOptions) -> Self {
        let mut rng = SimRng::new(options.seed, "paused node");
        let length_ms = rng.pick(&[50, 90, 200, 1_000]);
        let node = u16::try_from(rng.below(options.nodes.into())).expect("at most 50 nodes");
        Self { node, length_ms }
    }
}

/// Prepares a run for the check of latency if it has no other fault, or has the bug that the check must detect.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    if overrides.faults != Some(FaultSet::of(&[Fault::RecurringPause]))
        && overrides.bug != Some(SimBug::Shard(InjectedBug::WriteWaitsForPause))
    {
        return;
    }
    options.disable_faults();
    options.nemesis.kinds = vec![Fault::RecurringPause];
    options.nodes = options.nodes.clamp(4, 6);
    options.initial_nodes = options.nodes;
    options.shards.resize(options.nodes.into(), 1);
    options.sites = SiteOptions::default();
    options.n = 3;
    options.r = 2;
    options.w = 2;
    options.network.latency_us_min = 50;
    options.network.latency_us_max = 300;
    options.disk.read_us_max = 200;
    options.disk.sync_us_max = 300;
    options.gossip.speed = 1;
    options.nemesis.clock_skew_ms_max = 0;
    options.nemesis.lull_ms = 0;
    let length_ms = PausePlan::of(options).length_ms;
    options.nemesis.interval_ms = length_ms;
    let load = &mut options.load;
    load.checks_latency = true;
    load.operations = overrides.operations.unwrap_or(3_000);
    load.blind_writers = 4;
    load.deleters = 1;
    load.object_clients = 0;
    load.keys = 200;
    load.hot = 0;
    load.bulk = 0;
    load.batch_max = 1;
    load.think_us_max = length_ms * 200;
    load.budget_ms_min = 2_000;
    load.budget_ms_max = 2_000;
}

/// Injects [`Fault::RecurringPause`], unless the node would be paused for more than a tenth of the time.
pub(crate) fn pause_if_due(sim: &mut SimCluster) {
    let PausePlan { node, length_ms } = PausePlan::of(&sim.options);
    let node = &mut sim.nodes[usize::from(node)];
    if sim.now >= node.paused_until + 9 * length_ms * MS {
        node.paused_until = sim.now + length_ms * MS;
    }
}

/// Checks the latency of the operation `id`, whose response has just arrived.
pub(crate) fn check_latency(sim: &mut SimCluster, id: u64) {
    if !sim.options.load.checks_latency || sim.phase != RunPhase::Load {
        return;
    }
    let Some(operation) = sim.workload.operations.get(&id) else { return };
    let latency_ms = (sim.now - operation.sent_at) / MS;
    let paused = PausePlan::of(&sim.options).node;
    if operation.node != paused && latency_ms > LATENCY_MS_MAX {
        let node = operation.node + 1;
        let message = format!("operation {id} took {latency_ms} ms through n{node}, and only n{} pauses", paused + 1);
        sim.report_violation(Checker::PauseLatency, message);
    }
}
