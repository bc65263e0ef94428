//! Two builds of this store, asked for the same in turn, on clusters that stay up.
//!
//! ```text
//!   a round:   put, put   get, get     by both clusters, one right after the other; who begins is drawn
//! ```
//!
//! Machines that are shared change under a measurement: what one build cost in one minute, it cost twice in another.
//! Runs of one pair were made in the same four seconds, so only they are held against each other
//! ([`Comparison::from_pairs`](crate::compare::Comparison::from_pairs)).

use quorate_client::Client;

use crate::error::LoadError;
use crate::observer::{MonitoredProcess, NoopObserver};
use crate::report::RunReport;
use crate::rng::WorkloadRng;
use crate::run::{Preparation, prepare, run};
use crate::settings::RunSettings;
use crate::versus::{ComparisonConfig, Contender};

/// What is asked of both. Writes without a context are left out: builds before ranges kept both values.
const REQUESTS: [Contender; 2] = [Contender::Put, Contender::Get];

/// Loads two clusters and has them take turns. Pairs of runs, the first cluster's first.
///
/// Must be awaited on a `current_thread` runtime, the clients' own. `on_progress` hears how many rounds are done.
///
/// # Errors
/// A cluster that does not answer.
pub async fn run_interleaved(
    config: &ComparisonConfig,
    clusters: [(&Client, &[MonitoredProcess]); 2],
    mut on_progress: impl FnMut(u32),
) -> Result<Vec<[RunReport; 2]>, LoadError> {
    let load_settings = config.settings(Contender::Put);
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
