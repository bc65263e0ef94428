//! Compares Quorate's failure detector with the `foca` crate, on the same simulated network and seeds.
//!
//! ```text
//!   cargo bench -p quorate-sim --bench detector                   a few minutes on one core
//!   cargo bench -p quorate-sim --bench detector -- --seeds 9      more seeds for the 100-node scenarios
//! ```
//!
//! Time is virtual, so the results depend on the seeds and not on the machine. The scenarios are those of the
//! simulator's `--detector` mode, except the one with 5,000 nodes: foca scans all members for every update.

#![allow(missing_docs, clippy::print_stdout, reason = "this benchmark is a program that prints its results")]

#[path = "../tests/foca.rs"]
mod foca;

use clap::Parser;
use quorate_sim::detector::{Detector, DetectorScenario, SwimDetector, TargetResult, measure_detection};

use self::foca::FocaDetector;

/// Command-line options of the failure detector benchmark.
#[derive(Debug, Parser)]
struct Options {
    /// Number of seeds, starting at 1, for the 100-node scenarios.
    #[arg(long, default_value_t = 3)]
    seeds: u64,
    /// Ignored. Cargo passes this flag to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let options = Options::parse();
    for seed in 1..=options.seeds {
        print_comparison(
            seed,
            DetectorScenario::FalsePositives.measure::<SwimDetector>(seed),
            DetectorScenario::FalsePositives.measure::<FocaDetector>(seed),
        );
    }
    for seed in 1..=options.seeds {
        print_comparison(
            seed,
            vec![measure_detection::<SwimDetector>(seed, 100, 10)],
            vec![measure_detection::<FocaDetector>(seed, 100, 10)],
        );
    }
    print_comparison(
        1,
        DetectorScenario::Dissemination.measure::<SwimDetector>(1),
        DetectorScenario::Dissemination.measure::<FocaDetector>(1),
    );
}

fn print_comparison(seed: u64, ours: Vec<TargetResult>, theirs: Vec<TargetResult>) {
    for (ours, theirs) in ours.into_iter().zip(theirs) {
        println!("{} (seed {seed})", ours.target);
        println!("  {:<5} {}", SwimDetector::NAME, ours.measured);
        println!("  {:<5} {}", FocaDetector::NAME, theirs.measured);
    }
}
