//! Benchmark of range reads: the first 100 items of 200 B from keys with 100 and with 100,000 sort keys.
//!
//! ```text
//!   cargo bench --bench ranges
//!   cargo bench --bench ranges -- --items 100 --bytes 200 --sort-keys 100,100000 --rounds 5 --seconds 3
//! ```
//!
//! Three server processes run on this machine with R = 2: the coordinator reads the page, and one replica confirms that
//! it has the same data. Each round reads a single key, so the busiest server is the coordinator. Only CPU time is
//! shown, because other programs may share the machine. The keys alternate, and the results are medians of the rounds.
//!
//! The first pass runs right after loading, when the small key is mostly in a memtable and the large key mostly in SST
//! files. In the second pass, all items are in SST files.

#![allow(missing_docs, clippy::print_stdout, reason = "a program that prints a table")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Parser;
use procfs::process::Process;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions, NodeAction};
use quorate_client::Client;
use quorate_protocol::types::Address;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Command-line options of the range read benchmark.
#[derive(Debug, Parser)]
struct Options {
    /// Number of items per page.
    #[arg(long, default_value_t = 100)]
    items: u16,
    /// Value size in bytes.
    #[arg(long, default_value_t = 200)]
    bytes: usize,
    /// Number of sort keys under each measured key.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 100_000])]
    sort_keys: Vec<usize>,
    /// Number of concurrent range reads.
    #[arg(long, default_value_t = 16)]
    in_flight: usize,
    /// Duration of each round in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of rounds per key.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Server executable, for measuring another build.
    #[arg(long)]
    server: Option<PathBuf>,
    /// Ignored flag that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// The CPU time per range read, in microseconds.
#[derive(Debug, Clone, Copy)]
struct Cost {
    coordinator: f64,
    servers: f64,
    client: f64,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(bench(&options))
}

async fn bench(options: &Options) -> anyhow::Result<()> {
    let server = options.server.clone().unwrap_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_quorate")));
    let local =
        LocalClusterOptions { server: Some(server), durability: "os".to_owned(), ..LocalClusterOptions::default() };
    let mut cluster = LocalCluster::start(&local).await?;
    let client = Client::connect(cluster.client_options()).await?;
    for sort_keys in &options.sort_keys {
        fill(&client, *sort_keys, options.bytes).await?;
    }
    println!("CPU time per range read (page size {}, values of {} B):", options.items, options.bytes);
    println!("| sort keys | state | coordinator | all three servers | client |\n|---|---|---|---|---|");
    measure("after loading", &client, &cluster, options).await?;
    // A restart flushes the contents of the write-ahead log to SST files.
    for node in cluster.names().into_iter().map(str::to_owned).collect::<Vec<_>>() {
        cluster.apply(&node, NodeAction::Kill)?;
        cluster.apply(&node, NodeAction::Restart)?;
        let all = || client.range(Address::new("bench".into(), "none".into(), Bytes::new()).expect("short")).r(3);
        while all().send().await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    measure("all in SST files", &client, &cluster, options).await?;
    client.close().await;
    Ok(())
}

/// Measures range reads of each key in alternating rounds and prints one table row per key.
async fn measure(state: &str, client: &Client, cluster: &LocalCluster, options: &Options) -> anyhow::Result<()> {
    let pids: Vec<u32> = cluster.monitored_processes().iter().map(|server| server.pid).collect();
    let mut costs = vec![Vec::new(); options.sort_keys.len()];
    for _ in 0..options.rounds {
        for (sort_keys, costs) in options.sort_keys.iter().zip(&mut costs) {
            costs.push(round(client, &pids, *sort_keys, options).await?);
        }
    }
    for (sort_keys, costs) in options.sort_keys.iter().zip(costs) {
        let median = |of: fn(&Cost) -> f64| {
            let mut all: Vec<f64> = costs.iter().map(of).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        println!(
            "| {sort_keys} | {state} | {:.0} us | {:.0} us | {:.0} us |",
            median(|cost| cost.coordinator),
            median(|cost| cost.servers),
            median(|cost| cost.client)
        );
    }
    Ok(())
}

/// Returns the address of item `number` under the key that has `sort_keys` items.
fn address(sort_keys: usize, number: usize) -> anyhow::Result<Address> {
    let (key, sort) = (format!("with {sort_keys}"), format!("{number:06}"));
    Ok(Address::new(Bytes::from_static(b"bench"), key.into(), sort.into())?)
}

async fn fill(client: &Client, sort_keys: usize, bytes: usize) -> anyhow::Result<()> {
    let writers = (0..64).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            for number in (writer..sort_keys).step_by(64) {
                client.put(address(sort_keys, number)?, vec![7; bytes]).sibling().send().await?;
            }
            anyhow::Ok(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await??;
    }
    Ok(())
}

async fn round(client: &Client, pids: &[u32], sort_keys: usize, options: &Options) -> anyhow::Result<Cost> {
    let (first, items) = (address(sort_keys, 0)?, options.items);
    let before = cpu_us(pids)?;
    let own_before = cpu_us(&[std::process::id()])?;
    let until = Instant::now() + Duration::from_secs(options.seconds);
    let readers = (0..options.in_flight).map(|_| {
        let (client, first) = (client.clone(), first.clone());
        tokio::spawn(async move {
            let mut count = 0_u32;
            while Instant::now() < until {
                let page = client.range(first.clone()).limit(items).send().await?;
                ensure!(page.items.len() == usize::from(items), "a page has {} items", page.items.len());
                count += 1;
            }
            Ok(count)
        })
    });
    let mut count = 0.0;
    for reader in readers.collect::<Vec<_>>() {
        count += f64::from(reader.await??);
    }
    let used: Vec<f64> = cpu_us(pids)?.iter().zip(before).map(|(after, before)| (after - before) / count).collect();
    Ok(Cost {
        coordinator: used.iter().copied().fold(0.0, f64::max),
        servers: used.iter().sum(),
        client: (cpu_us(&[std::process::id()])?[0] - own_before[0]) / count,
    })
}

/// Returns the user and system CPU time of each process in microseconds (Linux only).
fn cpu_us(pids: &[u32]) -> anyhow::Result<Vec<f64>> {
    let of = |pid: &u32| {
        let stat = Process::new(i32::try_from(*pid)?)
            .and_then(|process| process.stat())
            .context("a server process has exited")?;
        // Linux always reports 100 ticks per second to user space.
        Ok((stat.utime + stat.stime) as f64 * 10_000.0)
    };
    pids.iter().map(of).collect()
}
