//! The options of the DynamoDB workload.

use std::ops::Range;

use super::changes::{self, options::ChangeOptions};
use crate::options::{CLOCK_SKEW_MS_MAX, Fault, Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::models::options::ModelOptions;
use crate::workload::registers::options::RegisterOptions;

/// The kind of load on the DynamoDB API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DynamoDbScenario {
    /// Single items, batches and listings, and tables that are deleted and created again.
    #[default]
    Items,
    /// Transactions across two tables, together with single reads and writes and with backups.
    Transactions,
    /// Reads of indexes, which may be created and deleted under load.
    Indexes,
    /// Consumers of streams, which may be enabled and disabled under load, and items that expire.
    Streams,
    /// Transfers between accounts, whose total every snapshot must keep.
    Transfers,
}

impl DynamoDbScenario {
    /// All scenarios.
    pub const ALL: &[Self] = &[Self::Items, Self::Transactions, Self::Indexes, Self::Streams, Self::Transfers];
    /// The scenarios that need no snapshots.
    const SELF_CHECKING: &[Self] = &[Self::Items, Self::Transactions, Self::Indexes, Self::Streams];

    /// Returns the name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The parameters of the clients of the DynamoDB API. Probabilities are in parts per million.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DynamoDbOptions {
    /// The kind of load.
    pub scenario: DynamoDbScenario,
    /// The number of clients.
    pub clients: u16,
    /// The number of those that delete and create tables, in [`DynamoDbScenario::Items`].
    pub table_clients: u16,
    /// The number of those that only read, in [`DynamoDbScenario::Transactions`].
    pub readers: u16,
    /// Whether transactions have a `ClientRequestToken`.
    pub uses_tokens: bool,
    /// The probability that a write of one item has an invocation ID, and is retried under it.
    pub retried_writes: u32,
    /// The parameters of [`DynamoDbScenario::Indexes`] and [`DynamoDbScenario::Streams`].
    pub changes: ChangeOptions,
    /// The time at which the clients stop, in milliseconds.
    pub duration_ms: u64,
    /// The times at which the clients start no request, so that the longer delays of the API can pass at little cost.
    pub lull_ms: Range<u64>,
    /// The pause between two rounds of a sweeper, in milliseconds.
    pub sweep_ms: u64,
    /// The factor by which a sweeper shortens the pauses between its passes.
    pub sweep_speed: u32,
    /// The probability that a client closes its connection within milliseconds, which cancels its request.
    pub impatience: u32,
    /// The probability that a front end cancels one of its requests just after it has sent a store request.
    pub cancellations: u32,
    /// The probability that a front end restarts just after it has sent a write, so that nothing resolves that write.
    pub restarts: u32,
    /// The probability that a store request stalls before it is sent, and again that its response does.
    pub stalls: u32,
    /// The probability that a write to the store stalls before it is sent, usually for much longer than those.
    pub write_stalls: u32,
    /// The longest stall, in milliseconds.
    pub stall_ms_max: u64,
    /// The probability that a store request fails before it is sent, and again that its response is lost.
    pub failures: u32,
    /// The probability that a range read is slow, and shows only some of the items that were created meanwhile.
    pub torn_ranges: u32,
    /// The probability that a guess finds the proposal of a stalled write, as if an earlier attempt had left it on that
    /// node alone. The write gets the same revision again if the item is ahead of its coordinator's clock.
    pub unchosen_guesses: u32,
}

impl DynamoDbOptions {
    /// Switches off the faults that hit single requests and front ends.
    pub(crate) const fn disable_faults(&mut self) {
        self.impatience = 0;
        self.cancellations = 0;
        self.restarts = 0;
        self.stalls = 0;
        self.write_stalls = 0;
        self.failures = 0;
        self.torn_ranges = 0;
        self.unchosen_guesses = 0;
    }
}

/// Adds clients of the DynamoDB API to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let load = &options.load;
    let is_plain = load.object_clients == 0 && load.registers.clients == 0 && load.models.models.is_empty();
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    let has_transfers = load.backups.clients > 0 && SimRng::new(options.seed, "transfers").chance(300_000);
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = has_transfers || matches!(options.seed % 29, 0 | 2 | 7 | 12 | 18);
    if overrides.dynamodb || is_plain && has_no_overrides && is_selected {
        let scenario = match has_transfers {
            true => DynamoDbScenario::Transfers,
            false => SimRng::new(options.seed, "DynamoDB scenario").pick(DynamoDbScenario::SELF_CHECKING),
        };
        add_clients(options, overrides.dynamodb_scenario.unwrap_or(scenario));
        // These faults end the histories.
        if overrides.faults.is_none() {
            options.nemesis.kinds.retain(|kind| !matches!(kind, Fault::CloneNode | Fault::AcceptLoss));
        }
    }
}

/// Replaces the load of a run with clients of the DynamoDB API.
pub(crate) fn add_clients(options: &mut SimOptions, scenario: DynamoDbScenario) {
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
    options.load.dynamodb = DynamoDbOptions {
        scenario,
        clients: rng.pick(&[3, 6, 8]),
        table_clients: 0,
        readers: 0,
        // A token is remembered for ten minutes, by the clock of any node.
        uses_tokens: options.nemesis.clock_skew_ms_max <= CLOCK_SKEW_MS_MAX,
        retried_writes: 0,
        duration_ms: if options.nemesis.lull_ms > 0 {
            12_000
        } else {
            (40_000 / u64::from(options.nodes)).clamp(3_000, 10_000)
        },
        changes: ChangeOptions::default(),
        lull_ms: 0..0,
        sweep_ms: rng.pick(&[300, 1_000]),
        sweep_speed: 1,
        impatience: rng.pick(&[0, 0, 20_000]),
        cancellations: rng.pick(&[0, 0, 5_000]),
        restarts: rng.pick(&[0, 0, 0, 5_000, 20_000]),
        stalls: rng.pick(&[0, 5_000, 30_000]),
        write_stalls: 0,
        stall_ms_max: rng.pick(&[100, 1_000, 8_000]),
        failures: rng.pick(&[0, 0, 5_000, 30_000]),
        torn_ranges: rng.pick(&[0, 300_000]),
        unchosen_guesses: 0,
    };
    options.load.registers = RegisterOptions { stalled: rng.pick(&[0, 20_000, 200_000]), ..RegisterOptions::default() };
    let dynamodb = &mut options.load.dynamodb;
    match scenario {
        DynamoDbScenario::Indexes | DynamoDbScenario::Streams => changes::options::generate(options, scenario),
        DynamoDbScenario::Transactions | DynamoDbScenario::Transfers => {
            dynamodb.readers = dynamodb.clients / 3;
            dynamodb.write_stalls = rng.pick(&[0, 0, 10_000]);
        }
        DynamoDbScenario::Items => {
            dynamodb.table_clients = rng.pick(&[0, 3, 4]);
            dynamodb.clients += dynamodb.table_clients;
            // The purge of a deleted table begins after 12 seconds.
            if dynamodb.table_clients > 0 && rng.chance(500_000) {
                dynamodb.lull_ms = dynamodb.duration_ms / 2..dynamodb.duration_ms / 2 + 12_000;
                dynamodb.duration_ms += 12_000;
            }
        }
    }
    // Receipts expire by the clock of any node, like tokens.
    let dynamodb = &mut options.load.dynamodb;
    if dynamodb.uses_tokens && dynamodb.changes.wrong_clock_ms == 0 {
        dynamodb.retried_writes = rng.pick(&[0, 300_000, 900_000]);
    }
}
