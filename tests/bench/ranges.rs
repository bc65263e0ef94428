//! What a range costs: the first 100 items of 200 B of a key that has 100 sort keys, and of one that has 100,000.
//!
//! ```text
//!   cargo bench --bench ranges
//!   cargo bench --bench ranges -- --items 100 --bytes 200 --sort-keys 100,100000 --rounds 5 --seconds 3
//! ```
//!
//! Three server processes on this machine, R = 2: one coordinates and reads its page, one tells whether it has the
//! same. All ranges are of one key, so the coordinator is the server that works most. Only CPU time is shown, of each
//! process by itself, for other programs share the machine; keys take turns, and the median of the rounds is shown.
//! First as the items were written: of few sort keys most are in a memtable, of many most in table files. Then all of
//! them are in table files.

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

#[derive(Debug, Parser)]
struct Options {
    /// Items of a page.
    #[arg(long, default_value_t = 100)]
    items: u16,
    /// Bytes of a value.
    #[arg(long, default_value_t = 200)]
    bytes: usize,
    /// How many sort keys the keys have.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 100_000])]
    sort_keys: Vec<usize>,
    /// Ranges in flight.
    #[arg(long, default_value_t = 16)]
    in_flight: usize,
    /// Measured seconds of each round.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Rounds of each key.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The program that serves: another build, to be compared with this one.
    #[arg(long)]
    server: Option<PathBuf>,
    /// What cargo passes to every bench.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Microseconds of CPU for each range.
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
    println!("first {} items of {} B, CPU of each process for a range:", options.items, options.bytes);
    println!("| sort keys of the key | items | coordinator | all three servers | client |\n|---|---|---|---|---|");
    measure("as they were written", &client, &cluster, options).await?;
    // A node that starts writes what its log has to table files.
    for node in cluster.names().into_iter().map(str::to_owned).collect::<Vec<_>>() {
        cluster.apply(&node, NodeAction::Kill)?;
        cluster.apply(&node, NodeAction::Restart)?;
        let all = || client.range(Address::new("bench".into(), "none".into(), Bytes::new()).expect("short")).r(3);
        while all().send().await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    measure("all in table files", &client, &cluster, options).await?;
    client.close().await;
    Ok(())
}

/// Measures all keys in turn, and prints their lines.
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

/// An item of the key that has so many.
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

/// User and system time of processes, microseconds (Linux).
fn cpu_us(pids: &[u32]) -> anyhow::Result<Vec<f64>> {
    let of = |pid: &u32| {
        let stat =
            Process::new(i32::try_from(*pid)?).and_then(|process| process.stat()).context("a server has ended")?;
        // Linux shows 100 ticks a second to programs, whatever it counts inside.
        Ok((stat.utime + stat.stime) as f64 * 10_000.0)
    };
    pids.iter().map(of).collect()
}
