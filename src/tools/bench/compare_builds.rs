//! Interleaved benchmark of two Quorate builds, each on its own long-running cluster.
//!
//! ```text
//!   one round:   put, put   get, get     each pair runs back to back on the two clusters, in random order
//! ```
//!
//! On a shared machine, the CPU cost of the same build can double from one minute to the next. The two runs of a pair
//! take about four seconds together, so each run is compared only with its partner
//! ([`Comparison::from_pairs`](crate::compare::Comparison::from_pairs)).

use std::time::Duration;

use quorate_client::REQUEST_TIMEOUT;

use crate::error::{LoadError, SettingsError};
use crate::observer::{MonitoredProcess, NoopObserver};
use crate::operations::OpMix;
use crate::report::RunReport;
use crate::rng::WorkloadRng;
use crate::run::{Preparation, prepare, run};
use crate::settings::{KeyDistribution, Pacing, RunSettings, ValueSize};
use crate::store::{Api, Store};

/// Unmeasured warmup before each short run, which lets caches fill and the CPU frequency settle.
const WARMUP: Duration = Duration::from_millis(250);

/// A request type on which two builds are compared.
#[derive(Debug, Clone, Copy)]
enum StoreRequest {
    /// A put with the context of the value that it replaces.
    Put,
    /// A quorum read.
    Get,
}

/// The request types of one round, in order.
const REQUESTS: [StoreRequest; 2] = [StoreRequest::Put, StoreRequest::Get];

/// The workload settings for an interleaved benchmark of two builds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComparisonConfig {
    /// Value size in bytes.
    pub value_bytes: usize,
    /// Number of concurrent requests.
    pub in_flight: usize,
    /// Number of distinct keys.
    pub keys: u64,
    /// Number of rounds. Each round measures every request type once.
    pub rounds: u32,
    /// Duration of each measurement within a round, in whole seconds.
    pub duration: Duration,
    /// Seed for the order of the measurements and the choice of keys.
    pub seed: u64,
}

impl ComparisonConfig {
    /// Validates the workload settings for every request type.
    ///
    /// # Errors
    /// Returns the first invalid field, with its limit and a remedy.
    pub fn check(&self) -> Result<(), SettingsError> {
        REQUESTS.into_iter().try_for_each(|request| self.settings(request).check())
    }

    /// Returns the run settings for measuring one request type.
    fn settings(&self, request: StoreRequest) -> RunSettings {
        let mix = match request {
            StoreRequest::Put => OpMix { put: 1, ..OpMix::default() },
            StoreRequest::Get => OpMix { get: 1, ..OpMix::default() },
        };
        RunSettings {
            api: Api::Native,
            mix,
            keys: KeyDistribution::Uniform,
            key_count: self.keys,
            items_per_key: 1,
            value: ValueSize::Fixed(self.value_bytes),
            pace: Pacing::Closed,
            in_flight: self.in_flight,
            duration: self.duration,
            warmup: WARMUP,
            blind: false,
            replace: false,
            verify: false,
            timeout: REQUEST_TIMEOUT,
            seed: self.seed,
            processes: 1,
            table: format!("bench{}", self.value_bytes),
        }
    }
}

/// Benchmarks two clusters against each other: writes the initial data to both, then runs the same workloads on them
/// alternately. Each returned pair holds one report per cluster, in the order of `clusters`.
///
/// Must be awaited on the clients' `current_thread` runtime. `on_progress` receives the number of completed rounds.
///
/// # Errors
/// Fails if either cluster does not respond.
pub async fn run_interleaved(
    config: &ComparisonConfig,
    clusters: [(&Store, &[MonitoredProcess]); 2],
    mut on_progress: impl FnMut(u32),
) -> Result<Vec<[RunReport; 2]>, LoadError> {
    let load_settings = config.settings(StoreRequest::Put);
    let [first, second] = clusters.map(|(store, _)| store);
    let mut items = [
        prepare(first, &load_settings, Preparation::Load, &mut NoopObserver).await?,
        prepare(second, &load_settings, Preparation::Load, &mut NoopObserver).await?,
    ];
    let mut rng = WorkloadRng::new(config.seed, 0);
    let mut pairs = Vec::new();
    for round in 0..config.rounds {
        for request in REQUESTS {
            let settings = RunSettings { seed: config.seed.wrapping_add(round.into()), ..config.settings(request) };
            let first_side = rng.range_inclusive(0, 1);
            let mut runs = Vec::new();
            for side in [first_side, 1 - first_side] {
                let (store, servers) = clusters[side];
                runs.push(run(store, &settings, &mut items[side], servers, &mut NoopObserver).await?);
            }
            runs.rotate_left(first_side);
            pairs.extend(<[RunReport; 2]>::try_from(runs));
        }
        on_progress(round + 1);
    }
    Ok(pairs)
}
