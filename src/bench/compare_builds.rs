//! Interleaved benchmark of two Quorate builds, each on its own long-running cluster.
//!
//! ```text
//!   one round:   put, put   get, get     each pair runs back to back on the two clusters, in random order
//! ```
//!
//! On a shared machine, the CPU cost of the same build can double from one minute to the next. The two runs of a pair
//! take about four seconds together, so each run is compared only with its partner
//! ([`Comparison::from_pairs`](crate::compare::Comparison::from_pairs)).

use quorate_client::Client;

use crate::error::LoadError;
use crate::observer::{MonitoredProcess, NoopObserver};
use crate::report::RunReport;
use crate::rng::WorkloadRng;
use crate::run::{Preparation, prepare, run};
use crate::settings::RunSettings;
use crate::versus::{ComparisonConfig, StoreRequest};

/// The request types on which two server builds are benchmarked against each other. Puts without a causal context are
/// excluded because early builds stored them as siblings.
const REQUESTS: [StoreRequest; 2] = [StoreRequest::Put, StoreRequest::Get];

/// Benchmarks two clusters against each other: writes the initial data to both, then runs the same workloads on them
/// alternately. Each returned pair holds one report per cluster, in the order of `clusters`.
///
/// Must be awaited on the clients' `current_thread` runtime. `on_progress` receives the number of completed rounds.
///
/// # Errors
/// Fails if either cluster does not respond.
pub async fn run_interleaved(
    config: &ComparisonConfig,
    clusters: [(&Client, &[MonitoredProcess]); 2],
    mut on_progress: impl FnMut(u32),
) -> Result<Vec<[RunReport; 2]>, LoadError> {
    let load_settings = config.settings(StoreRequest::Put);
    let [first, second] = clusters.map(|(client, _)| client);
    let mut items = [
        prepare(first, &load_settings, Preparation::Load, &mut NoopObserver).await?,
        prepare(second, &load_settings, Preparation::Load, &mut NoopObserver).await?,
    ];
    let (mut rng, mut pairs) = (WorkloadRng::new(config.seed, 0), Vec::new());
    for round in 0..config.rounds {
        for request in REQUESTS {
            let settings = RunSettings { seed: config.seed.wrapping_add(round.into()), ..config.settings(request) };
            let first_side = rng.range_inclusive(0, 1);
            let mut runs = Vec::new();
            for side in [first_side, 1 - first_side] {
                let (client, servers) = clusters[side];
                runs.push(run(client, &settings, &mut items[side], servers, &mut NoopObserver).await?);
            }
            runs.rotate_left(first_side);
            pairs.extend(<[RunReport; 2]>::try_from(runs));
        }
        on_progress(round + 1);
    }
    Ok(pairs)
}
