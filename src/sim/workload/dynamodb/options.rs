//! The options of the DynamoDB workload.

use crate::options::{Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::models::options::ModelOptions;
use crate::workload::registers::options::RegisterOptions;

/// The parameters of the clients of the DynamoDB API. Probabilities are in parts per million.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DynamoDbOptions {
    /// The number of clients of a table that is never deleted.
    pub item_clients: u16,
    /// The number of clients of a table that they delete and create again.
    pub table_clients: u16,
    /// The time at which the clients stop, in milliseconds.
    pub duration_ms: u64,
    /// The probability that a client closes its connection within milliseconds, which cancels its request.
    pub impatience: u32,
    /// The probability that a front end restarts just after it has sent a write, so that nothing resolves that write.
    pub restarts: u32,
}

/// Adds clients of the DynamoDB API to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let load = &options.load;
    let is_plain = load.object_clients == 0 && load.registers.clients == 0 && load.models.models.is_empty();
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    if overrides.dynamodb || is_plain && has_no_overrides && matches!(options.seed % 29, 0 | 2 | 7 | 12 | 18) {
        add_clients(options);
        // These faults end the histories.
        if overrides.faults.is_none() {
            options.nemesis.kinds.retain(|kind| !matches!(kind, Fault::CloneNode | Fault::AcceptLoss));
        }
    }
}

/// Replaces the load of a run with clients of the DynamoDB API.
pub(crate) fn add_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "DynamoDB options");
    options.remove_ordinary_clients();
    options.load.models = ModelOptions::default();
    // A call takes many requests, and a scan or the creation of a table needs every partition. With the slowest and
    // most hostile options of a seed, none would succeed.
    options.partitions = 8;
    options.network.latency_us_max = options.network.latency_us_max.min(4_000);
    options.disk.sync_us_max = options.disk.sync_us_max.min(3_000);
    options.disk.read_us_max = options.disk.read_us_max.min(2_000);
    options.nemesis.interval_ms = options.nemesis.interval_ms.max(options.nemesis.duration_ms_max / 2);
    options.load.budget_ms_min = options.load.budget_ms_min.min(100);
    options.load.budget_ms_max = options.load.budget_ms_max.min(400);
    // The API needs the newest format level.
    options.nemesis.kinds.retain(|kind| *kind != Fault::RollBack);
    options.load.dynamodb = DynamoDbOptions {
        item_clients: rng.pick(&[3, 6, 8]),
        table_clients: rng.pick(&[0, 3, 4]),
        duration_ms: if options.nemesis.lull_ms > 0 {
            12_000
        } else {
            (40_000 / u64::from(options.nodes)).clamp(3_000, 10_000)
        },
        impatience: rng.pick(&[0, 0, 20_000]),
        restarts: rng.pick(&[0, 0, 20_000]),
    };
    options.load.registers = RegisterOptions { stalled: rng.pick(&[0, 20_000, 200_000]), ..RegisterOptions::default() };
}
