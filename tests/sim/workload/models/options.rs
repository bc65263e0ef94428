//! The options of the data model workload.

use super::scripts::RecordScript;
use crate::checkers::violation::Checker;
use crate::delayed_attempts;
use crate::options::{Overrides, SimOptions};
use crate::rng::SimRng;
use crate::workload::registers::options::RegisterOptions;

/// A data model that has its own simulated clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Model {
    /// A record whose attributes are set, removed and replaced, and which is touched and deleted.
    Record,
    /// A set of values.
    Set,
    /// A row whose columns keep one version.
    Row,
    /// A column that keeps several versions.
    Column,
    /// A linearizable item that is changed with `update`.
    Update,
    /// A lock with shared and exclusive holders.
    Lock,
    /// A small object of the S3 API.
    Object,
}

impl Model {
    /// All models, in the order of their discriminants.
    pub const ALL: [Self; 7] =
        [Self::Record, Self::Set, Self::Row, Self::Column, Self::Update, Self::Lock, Self::Object];

    pub(crate) const fn checker(self) -> Checker {
        match self {
            Self::Record => Checker::Records,
            Self::Set => Checker::Sets,
            Self::Row | Self::Column => Checker::Rows,
            Self::Update => Checker::Updates,
            Self::Lock => Checker::Locks,
            Self::Object => Checker::Objects,
        }
    }

    pub(super) const fn is_linearizable(self) -> bool {
        matches!(self, Self::Update | Self::Lock | Self::Object)
    }
}

/// The parameters of the clients of the data models. Probabilities are in parts per million.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelOptions {
    /// The models that have clients.
    pub models: Vec<Model>,
    /// The number of clients of each model.
    pub clients: u16,
    /// The time at which the clients stop, in milliseconds.
    pub duration_ms: u64,
    /// The interval between the bursts in which the clients compete, in milliseconds.
    pub burst_interval_ms: u64,
    /// The probability that a write removes something.
    pub removals: u32,
    /// The probability that a write to a record is a touch, and also that any other sets a TTL.
    pub expiring: u32,
    /// The probability that a record starts with a TTL that ends during the run.
    pub short_lived: u32,
    /// The probability that a client sends two different writes to a record with one ID.
    pub reused_ids: u32,
    /// The probability that a write allows a sloppy quorum.
    pub sloppy: u32,
    /// The probability that a client crashes after a request, and also that it is suspended before its next step.
    pub client_faults: u32,
    /// The time after which an HTTP client gives up on an attempt, in milliseconds.
    pub attempt_timeout_ms: u64,
    /// Whether the nodes run the script of the background jobs.
    pub runs_jobs: bool,
    /// The calls that replace the random ones. It needs [`Model::Record`] as the only model.
    pub script: Option<RecordScript>,
}

/// Adds clients of the data models to some seeds.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let is_plain = options.bug.is_none() && options.load.object_clients == 0 && options.load.registers.clients == 0;
    // These residues include no older regression seed, so those runs are unchanged.
    if overrides.models || is_plain && matches!(options.seed % 14, 8 | 9) {
        let may_add_faults = options.bug.is_none() && overrides.faults.is_none() && options.load.http.is_none();
        if may_add_faults && SimRng::new(options.seed, "HTTP models").chance(300_000) {
            delayed_attempts::add_http_clients(options);
        }
        add_clients(options);
    }
}

/// Replaces most of a run's load with clients of the data models.
pub(crate) fn add_clients(options: &mut SimOptions) {
    let mut rng = SimRng::new(options.seed, "model options");
    // The guarantees of the data models need monotonic reads, also while partitions move.
    options.r = options.n / 2 + 1;
    options.w = options.r;
    let load = &mut options.load;
    let duration_ms = if options.nemesis.lull_ms > 0 { 20_000 } else { 25_000 / u64::from(options.nodes) };
    let required = rng.pick(&Model::ALL);
    load.models = ModelOptions {
        models: Model::ALL.into_iter().filter(|model| rng.chance(300_000) || *model == required).collect(),
        clients: rng.pick(&[2, 3, 4]),
        duration_ms,
        burst_interval_ms: duration_ms.div_ceil(1 + load.operations / 60),
        removals: rng.pick(&[0, 100_000, 400_000]),
        sloppy: rng.pick(&[0, load.sloppy]),
        client_faults: rng.pick(&[0, 2_000, 20_000]),
        attempt_timeout_ms: rng.pick(&[100, 400]),
        runs_jobs: false,
        script: None,
        expiring: rng.pick(&[0, 100_000, 300_000]),
        short_lived: rng.pick(&[0, 500_000]),
        reused_ids: rng.pick(&[0, 50_000]),
    };
    if load.http.is_some() {
        // Few calls meet a fault, and a client that has met one waits for its timeout.
        load.models.burst_interval_ms = load.models.burst_interval_ms.min(200);
        load.models.sloppy = load.sloppy;
    }
    load.operations = 1 + load.operations / 8;
    load.object_clients = 0;
    load.registers = RegisterOptions { stalled: rng.pick(&[0, 20_000, 200_000]), ..RegisterOptions::default() };
}
