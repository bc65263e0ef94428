//! The options of the register workload.

use crate::options::{CLOCK_SKEW_MS_MAX_WITH_TTL, Fault, Overrides, SimOptions};
use crate::rng::SimRng;

/// The share of seeds that have register clients, in parts per million. Half of them have no other clients.
const SHARE: u32 = 300_000;

/// The parameters of the clients of the linearizable table. Probabilities are in parts per million.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegisterOptions {
    /// The number of clients.
    pub clients: u16,
    /// The total number of their operations.
    pub operations: u64,
    /// The time after which they start no more operations, in milliseconds. Faults can slow them down a lot.
    pub duration_ms_max: u64,
    /// The number of items for which they compete at a time.
    pub active_items: u64,
    /// The probability that an operation is a get, a range read or a scan.
    pub reads: u32,
    /// The probability that a write is a delete.
    pub deletes: u32,
    /// The probability that a value has a TTL.
    pub expiring: u32,
    /// The probability that an operation goes to the first owner instead of a random node.
    pub routed: u32,
    /// The probability that an attempt of a write arrives after the client has given up on it.
    pub stalled: u32,
    /// The time for which nodes keep receipts, in milliseconds. `None` selects the server's five minutes.
    pub receipt_window_ms: Option<u64>,
}

/// Adds register clients to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    if overrides.models {
        return;
    }
    let mut rng = SimRng::new(options.seed, "register seeds");
    let (is_selected, is_exclusive, keeps_faults) = (rng.chance(SHARE), rng.chance(500_000), rng.chance(200_000));
    if !(overrides.registers
        || is_selected && !overrides.retries && options.bug.is_none() && options.load.object_clients == 0)
    {
        return;
    }
    add_clients(options);
    if overrides.registers || is_exclusive {
        options.remove_ordinary_clients();
        if overrides.faults.is_none() && options.tolerates_power_loss() {
            let kinds = &mut options.nemesis.kinds;
            if kinds.contains(&Fault::PowerLoss) && !kinds.contains(&Fault::ClusterPowerLoss) {
                kinds.push(Fault::ClusterPowerLoss);
            }
        }
    }
    // These faults end the histories. A few seeds keep them, to check convergence and progress.
    if !keeps_faults && overrides.faults.is_none() {
        options.nemesis.kinds.retain(|kind| !matches!(kind, Fault::CloneNode | Fault::AcceptLoss));
    }
}

/// Chooses the register clients of a run.
pub(crate) fn add_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "register options");
    let allows_ttl = options.nemesis.clock_skew_ms_max <= CLOCK_SKEW_MS_MAX_WITH_TTL;
    options.load.registers = RegisterOptions {
        clients: rng.pick(&[3, 5, 8]),
        operations: options.load.operations,
        duration_ms_max: if options.nemesis.lull_ms > 0 { 30_000 } else { 40_000 / u64::from(options.nodes) },
        active_items: rng.pick(&[1, 1, 2, 6]),
        reads: rng.pick(&[200_000, 400_000, 800_000]),
        deletes: rng.pick(&[50_000, 300_000, 600_000]),
        expiring: rng.pick(&[0, 0, 300_000]) * u32::from(allows_ttl),
        routed: rng.pick(&[0, 500_000, 950_000]),
        stalled: rng.pick(&[0, 20_000, 200_000]),
        receipt_window_ms: rng.pick(&[Some(2_000), None]),
    };
}
