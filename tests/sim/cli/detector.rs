//! `quorate sim --detector`: measures the failure detector against its targets.

use std::time::{Duration, Instant};

use anyhow::bail;
use quorate_sim::detector::DetectorScenario;

use crate::output;

/// The real-time limit for the scenario with thousands of nodes.
const LARGE_CLUSTER_TIME_LIMIT: Duration = Duration::from_secs(600);

/// Runs every failure detector scenario with `seed`, and prints its results and duration. Fails if a target is missed.
pub(crate) fn run(seed: u64) -> anyhow::Result<()> {
    let mut missed = 0;
    for scenario in DetectorScenario::ALL {
        let start_time = Instant::now();
        let results = scenario.measure(seed);
        let elapsed = start_time.elapsed();
        let in_time = scenario != DetectorScenario::LargeCluster || elapsed < LARGE_CLUSTER_TIME_LIMIT;
        for result in results {
            let met = result.met && in_time;
            missed += usize::from(!met);
            let status = if met { "reached" } else { "MISSED " };
            output::print(format!("{status}  {}\n         {}\n", result.target, result.measured).as_bytes())?;
        }
        output::print(format!("         (seed {seed}, {:.1} s)\n", elapsed.as_secs_f64()).as_bytes())?;
    }
    match missed {
        0 => Ok(()),
        1 => bail!("seed {seed}: the failure detector missed 1 target"),
        count => bail!("seed {seed}: the failure detector missed {count} targets"),
    }
}
