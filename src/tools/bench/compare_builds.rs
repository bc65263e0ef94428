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

use crate::error::LoadError;
use crate::observer::{MonitoredProcess, NoopObserver};
use crate::operations::OpMix;
use crate::report::RunReport;
use crate::rng::WorkloadRng;
use crate::run::{Preparation, prepare, run};
use crate::settings::{RunSettings, ValueSize};
use crate::store::Store;

/// Unmeasured warmup before each short run, which lets caches fill and the CPU frequency settle.
const WARMUP: Duration = Duration::from_millis(250);

/// Duration of each measurement.
const DURATION: Duration = Duration::from_secs(2);

/// Returns the settings of the puts with which two builds are compared. The gets differ only in their mix.
#[must_use]
pub fn put_settings(value_bytes: usize, key_count: u64, in_flight: usize) -> RunSettings {
    RunSettings {
        key_count,
        value: ValueSize::Fixed(value_bytes),
        in_flight,
        duration: DURATION,
        warmup: WARMUP,
        table: format!("bench{value_bytes}"),
        ..RunSettings::default()
    }
}

/// Benchmarks two clusters against each other: writes the initial data to both, then runs the same workloads on them
/// alternately. Each returned pair holds one report per cluster, in the order of `clusters`.
///
/// Must be awaited on the clients' `current_thread` runtime. `on_progress` receives the number of completed rounds.
pub async fn run_interleaved(
    puts: &RunSettings,
    rounds: u32,
    clusters: [(&Store, &[MonitoredProcess]); 2],
    mut on_progress: impl FnMut(u32),
) -> Result<Vec<[RunReport; 2]>, LoadError> {
    let [first, second] = clusters.map(|(store, _)| store);
    let mut items = [
        prepare(first, puts, Preparation::Load, &mut NoopObserver).await?,
        prepare(second, puts, Preparation::Load, &mut NoopObserver).await?,
    ];
    let mut rng = WorkloadRng::new(puts.seed, 0);
    let mut pairs = Vec::new();
    for round in 0..rounds {
        for mix in [puts.mix, OpMix { get: 1, ..OpMix::default() }] {
            let settings = RunSettings { mix, seed: puts.seed.wrapping_add(round.into()), ..puts.clone() };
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
