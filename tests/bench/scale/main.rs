//! The benchmarks that `quorate bench` cannot run: the comparison with etcd, and the growth of a node.
//!
//! ```text
//!   make bench SUITE=etcd
//!   make bench SUITE=large ARGS='--scale 0.1'
//! ```
//!
//! That command cannot send gRPC requests to etcd, and it writes or reads every key before each run, which would take
//! hours on a large node. Rates and CPU times need an otherwise idle machine.

#![allow(missing_docs, clippy::print_stdout, reason = "a program that prints tables")]

mod cas;
mod cluster;
mod etcd;
mod grpc;
mod large_node;
mod load;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, ValueEnum};
use quorate_bench::report::MachineInfo;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compares Quorate with etcd, and measures how the costs of a node grow with its data.
#[derive(Debug, Parser)]
struct Options {
    /// Scenarios to run.
    #[arg(required = true)]
    scenarios: Vec<Scenario>,
    /// Factor for data sizes and the duration of rounds.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Server executable, for measuring another build.
    #[arg(long, env = "NEW_QUORATE", default_value = env!("CARGO_BIN_EXE_quorate"))]
    server: PathBuf,
    /// Directory on the disk under test.
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    /// Ignored flag that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Options {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    fn scaled(&self, count: u64) -> u64 {
        ((count as f64 * self.scale) as u64).max(1)
    }

    fn round(&self, seconds: u64) -> Duration {
        Duration::from_secs(self.scaled(seconds))
    }
}

/// A group of measurements that share a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Request rates of a .cas table, relative to etcd. Needs `etcd` in the PATH.
    Etcd,
    /// A node with 2 GiB of memory and 5 and 50 million small items. Needs 25 GiB of disk space.
    ManyItems,
    /// Like many-items, with 2 and 20 GB of larger items. Needs 45 GiB of disk space.
    ManyBytes,
}

/// The number of rounds from which a median is taken.
const ROUNDS: usize = 5;
const MIB: usize = 1 << 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    let started = Instant::now();
    let MachineInfo { cpu, cores, .. } = MachineInfo::detect();
    println!("{cpu}, {cores} cores, scale {}\n", options.scale);
    // Dropping the scenario stops its servers and removes their files.
    tokio::select! {
        result = Box::pin(run(&options)) => result?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
    println!("\nFinished in {} s.", started.elapsed().as_secs());
    Ok(())
}

async fn run(options: &Options) -> Result<()> {
    for scenario in &options.scenarios {
        let result = match scenario {
            Scenario::Etcd => cas::versus_etcd(options).await,
            Scenario::ManyItems => large_node::growth(options, 50_000_000, 104).await,
            Scenario::ManyBytes => large_node::growth(options, 2_500_000, 8_000).await,
        };
        result.with_context(|| format!("scenario {scenario:?} failed"))?;
    }
    Ok(())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
