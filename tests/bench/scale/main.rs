//! Benchmarks of a slow node, repair, disk space, data that exceeds the caches, and linearizable tables.
//!
//! ```text
//!   make bench SUITE=scale
//!   make bench SUITE=scale ARGS='repair listing --scale 0.1'
//!   make bench SUITE=etcd
//! ```
//!
//! Most results are ratios of two measurements from the same run. Each is a row of a Markdown table, with its target.
//! Byte counts are reproducible. Latency and CPU time are medians of alternating rounds and need an otherwise idle
//! machine. A missed target is reported in its row; only an error makes the program fail.
//!
//! Scenarios with large data use *model nodes*, which have 2 partitions instead of 64 and 1/32 of the memory. Each
//! partition then has the LSM shape, cache share and Merkle leaf size of a node with 32 times the data.

#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "a program that prints a table")]

mod backup;
mod cas;
mod cli;
mod cluster;
mod dynamodb;
mod etcd;
mod failover;
#[path = "../../it/support/fault_proxy.rs"]
#[expect(dead_code, reason = "only the process tests drop packets")]
mod fault_proxy;
mod feed;
mod flushes;
mod grpc;
mod http;
mod large_node;
mod load;
mod machines;
mod ordered;
mod repair;
mod requests;
mod slow_node;
mod storage;

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, ValueEnum};
use quorate_bench::report::MachineInfo;

use crate::load::Keys;
use crate::repair::Hints;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures a slow node, repair, disk space, large data and linearizable tables. Needs 10 GiB of disk space.
#[derive(Debug, Parser)]
struct Options {
    /// Scenarios to run. Defaults to all but etcd, backup, quiet-inserts, many-items and many-bytes.
    scenarios: Vec<Scenario>,
    /// Factor for data sizes, request rates and the duration of rounds. The targets apply to a factor of 1.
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
    /// Tail latency while one of three nodes runs a tenth of the time.
    SlowNode,
    /// Tail latency while one node pauses for a tenth of the time.
    Pauses,
    /// Tail latency of sustained inserts in seconds in which a flush or compaction starts.
    Flushes,
    /// CPU time of an idle node, a small scan and an insert, with 256 and 1,024 partitions relative to 64.
    Partitions,
    /// Uncached gets on a disk with the latency of a network volume.
    SlowDisk,
    /// The connections of a node with many shards.
    Connections,
    /// 128 writers on one key.
    HotKey,
    /// CPU time of a get over HTTP.
    Http,
    /// Listing a small table next to a large one, and reverse ranges.
    Listing,
    /// The cost of a page of an ordered table with 16 stripes, with 10,000 and a million keys.
    Ordered,
    /// A queue whose consumer keeps its cursor.
    Queue,
    /// CPU time of requests to a .cas table, relative to an ordinary table.
    CasCost,
    /// Time until a .cas item is served normally after its first owner was killed, paused or slowed down.
    CasFailover,
    /// CPU time of DynamoDB requests, relative to HTTP requests to a .cas table, and writers of one counter.
    Dynamodb,
    /// CPU time of the feed logs and of idle watches, and the reads and the delay of a busy watch.
    Feed,
    /// Request rates of a .cas table, relative to etcd. Needs `etcd` in the PATH.
    Etcd,
    /// Disk space after everything was deleted. The nodes idle while later scenarios run.
    Space,
    /// Bytes read after a crash, and to repair 2% of the keys.
    Repair,
    /// Bytes read to repair 2% of the sort keys of one key.
    RepairWide,
    /// Like repair, with anti-entropy alone.
    AntiEntropy,
    /// Like repair-wide, with anti-entropy alone.
    AntiEntropyWide,
    /// Write amplification of large objects.
    Objects,
    /// Bytes written per small insert at full speed, without and with a TTL.
    Inserts,
    /// Like inserts, at 1,000 per second. Takes 80 minutes.
    QuietInserts,
    /// Bytes read per get as filters and indexes outgrow the block cache.
    ColdReads,
    /// Speed and memory of backup and restore, and their effect on requests. Needs 25 GiB of disk space.
    Backup,
    /// A node with 2 GiB of memory and 50 million small items, relative to a tenth of them. Needs 25 GiB of disk space.
    ManyItems,
    /// Like many-items, with 20 GB of larger items. Needs 45 GiB of disk space.
    ManyBytes,
}

impl Scenario {
    const fn is_default(self) -> bool {
        !matches!(self, Self::Etcd | Self::Backup | Self::QuietInserts | Self::ManyItems | Self::ManyBytes)
    }
}

/// The number of alternating rounds from which a median is taken.
const ROUNDS: usize = 5;
const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (options, started) = (Options::parse(), Instant::now());
    let MachineInfo { cpu, cores, .. } = MachineInfo::detect();
    println!("{cpu}, {cores} cores, scale {}\n", options.scale);
    println!("| Figure | Result | Target | Measurements |\n|---|---:|---|---|");
    // Dropping the scenario stops its servers and removes their files.
    tokio::select! {
        result = Box::pin(run(&options)) => result?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
    println!("\nFinished in {} s.", started.elapsed().as_secs());
    Ok(())
}

async fn run(options: &Options) -> Result<()> {
    let mut scenarios = options.scenarios.clone();
    if scenarios.is_empty() {
        scenarios.extend(Scenario::value_variants().iter().filter(|scenario| scenario.is_default()));
    }
    let mut idle_nodes = Vec::new();
    for scenario in scenarios {
        let result = match scenario {
            Scenario::SlowNode => slow_node::tail_latency(options).await,
            Scenario::Pauses => slow_node::pauses(options).await,
            Scenario::Flushes => flushes::tail_latency(options).await,
            Scenario::Partitions => dynamodb::partition_costs(options).await,
            Scenario::SlowDisk => machines::slow_disk(options).await,
            Scenario::Connections => machines::connections(options).await,
            Scenario::HotKey => requests::hot_key(options).await,
            Scenario::Http => requests::http_get(options).await,
            Scenario::Listing => requests::listing_and_reverse_range(options).await,
            Scenario::Ordered => ordered::page_cost(options).await,
            Scenario::Queue => requests::queue(options).await,
            Scenario::CasCost => cas::cpu_cost(options).await,
            Scenario::CasFailover => failover::recovery_time(options).await,
            Scenario::Dynamodb => dynamodb::figures(options).await,
            Scenario::Feed => feed::figures(options).await,
            Scenario::Etcd => cas::versus_etcd(options).await,
            Scenario::Space => storage::delete_everything(options).await.map(|tasks| idle_nodes.extend(tasks)),
            Scenario::Repair => repair::missed_writes(options, Keys::Distinct("repair"), Hints::Enabled).await,
            Scenario::RepairWide => repair::missed_writes(options, Keys::Wide("repair"), Hints::Enabled).await,
            Scenario::AntiEntropy => repair::missed_writes(options, Keys::Distinct("repair"), Hints::Disabled).await,
            Scenario::AntiEntropyWide => repair::missed_writes(options, Keys::Wide("repair"), Hints::Disabled).await,
            Scenario::Objects => storage::write_amplification(options).await,
            Scenario::Inserts => storage::saturated_inserts(options).await,
            Scenario::QuietInserts => storage::quiet_inserts(options).await,
            Scenario::ColdReads => storage::cold_reads(options).await,
            Scenario::ManyItems => large_node::growth(options, 50_000_000, 104).await,
            Scenario::ManyBytes => large_node::growth(options, 2_500_000, 8_000).await,
            Scenario::Backup => backup::backup_and_restore(options).await,
        };
        result.with_context(|| format!("scenario {scenario:?} failed"))?;
    }
    for task in idle_nodes {
        task.await??;
    }
    Ok(())
}

/// Prints one row of the result table. `target` is the highest acceptable result.
fn report(figure: impl Display, result: f64, target: f64, measurements: impl Display) {
    print_row(figure, result, target, result <= target, measurements);
}

/// Prints one row of the result table. `target` is the lowest acceptable result.
fn report_at_least(figure: impl Display, result: f64, target: f64, measurements: impl Display) {
    print_row(figure, result, format!("at least {target}"), result >= target, measurements);
}

fn print_row(figure: impl Display, result: f64, target: impl Display, is_met: bool, measurements: impl Display) {
    let verdict = if is_met { "met" } else { "MISSED" };
    println!("| {figure} | {result:.2} | {target}, {verdict} | {measurements} |");
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn mib(bytes: f64) -> String {
    format!("{:.1} MiB", bytes / MIB as f64)
}
