//! Benchmark of the throughput and CPU cost of quorum puts and gets, with three server processes on this machine.
//!
//! ```text
//!   cargo bench --bench quorum                     all cases, about two minutes
//!   cargo bench --bench quorum -- --bytes 128 --in-flight 64 --rounds 1 --seconds 5 --durability sync
//! ```
//!
//! The load is a closed loop, so the latencies are those of a saturated machine. Puts carry the context of the item's
//! last write, and gets read the same items. The load generator shares the cores with the servers, and its CPU time is
//! reported separately. Rounds of puts and gets alternate, and the median round is shown. `--server` selects another
//! build for the servers. Any failed request aborts the benchmark.

#![allow(missing_docs, clippy::print_stdout, reason = "a program that prints a table")]

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Parser;
use hdrhistogram::Histogram;
use procfs::process::Process;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions};
use quorate_client::{Client, Context};
use quorate_protocol::types::Address;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Command-line options of the quorum put and get benchmark.
#[derive(Debug, Parser)]
struct Options {
    /// Value sizes in bytes.
    #[arg(long, value_delimiter = ',', default_values_t = [128, 1024])]
    bytes: Vec<usize>,
    /// Numbers of concurrent requests.
    #[arg(long, value_delimiter = ',', default_values_t = [64, 256])]
    in_flight: Vec<usize>,
    /// Durability mode of the nodes: sync, interval or os.
    #[arg(long, default_value = "os")]
    durability: String,
    /// Number of keys, spread over all partitions.
    #[arg(long, default_value_t = 20_000)]
    keys: usize,
    /// Duration of each round in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of rounds per case. The median is shown.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Server executable, for measuring another build.
    #[arg(long)]
    server: Option<PathBuf>,
    /// Print the process IDs of the servers, for attaching a profiler.
    #[arg(long)]
    show_pids: bool,
    /// Ignored flag that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// The throughput, per-operation costs and latencies of one benchmark round.
#[derive(Clone)]
struct Round {
    rate: f64,
    server_us: f64,
    client_us: f64,
    wire_bytes: f64,
    latency: Histogram<u64>,
}

/// The request type of a benchmark round: put or get.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Put,
    Get,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(bench(&options))
}

async fn bench(options: &Options) -> anyhow::Result<()> {
    println!(
        "three servers and the load generator on {} cores; 64 partitions, N=3 R=2 W=2, durability {}, {} keys; \
         closed loop, median of {} rounds of {} s",
        std::thread::available_parallelism()?,
        options.durability,
        options.keys,
        options.rounds,
        options.seconds
    );
    println!(
        "| value | in flight | operation | per second | server CPU per op | client CPU per op | loopback bytes per op \
         | p50 | p99 |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    for &bytes in &options.bytes {
        // Start new servers for each size, so that flushing the previous size's memtables is not measured.
        let server = options.server.clone().unwrap_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_quorate")));
        let durability = options.durability.clone();
        let cluster = LocalCluster::start(&LocalClusterOptions {
            server: Some(server),
            durability,
            ..LocalClusterOptions::default()
        })
        .await?;
        let client = Client::connect(cluster.client_options()).await?;
        let pids: Vec<u32> = cluster.monitored_processes().iter().map(|server| server.pid).collect();
        if options.show_pids {
            println!("servers: {pids:?}");
        }
        let contexts = prepare(&client, options, bytes).await?;
        for &in_flight in &options.in_flight {
            let mut rounds = [Vec::new(), Vec::new()];
            for _ in 0..options.rounds {
                for (operation, rounds) in [Operation::Put, Operation::Get].into_iter().zip(&mut rounds) {
                    let load = Load { operation, bytes, in_flight, seconds: options.seconds };
                    rounds.push(round(&client, &pids, &contexts, load).await?);
                }
            }
            for (name, mut rounds) in ["put", "get"].into_iter().zip(rounds) {
                rounds.sort_by(|a, b| a.rate.total_cmp(&b.rate));
                let median = &rounds[rounds.len() / 2];
                println!(
                    "| {bytes} B | {in_flight} | {name} | {:.0} | {:.1} us | {:.1} us | {:.0} | {:.2} ms | {:.2} ms |",
                    median.rate,
                    median.server_us,
                    median.client_us,
                    median.wire_bytes,
                    median.latency.value_at_quantile(0.5) as f64 / 1000.0,
                    median.latency.value_at_quantile(0.99) as f64 / 1000.0,
                );
            }
        }
        client.close().await;
    }
    Ok(())
}

fn address(key: usize) -> anyhow::Result<Address> {
    Ok(Address::new(Bytes::from_static(b"bench"), Bytes::from(format!("key-{key:012}")), Bytes::new())?)
}

/// The causal context of each key. Workers use disjoint keys, so the locks are never contended.
type Contexts = Arc<Vec<std::sync::Mutex<Context>>>;

async fn prepare(client: &Client, options: &Options, bytes: usize) -> anyhow::Result<Contexts> {
    let value = Bytes::from(vec![7; bytes]);
    let workers = (0..64).map(|worker| {
        let (client, value, keys) = (client.clone(), value.clone(), options.keys);
        tokio::spawn(async move {
            let mut contexts = Vec::new();
            for key in (worker..keys).step_by(64) {
                let written = client.put(address(key)?, value.clone()).send().await?;
                contexts.push((key, written.context));
            }
            anyhow::Ok(contexts)
        })
    });
    let mut contexts: Vec<Option<Context>> = vec![None; options.keys];
    for worker in workers.collect::<Vec<_>>() {
        for (key, context) in worker.await?? {
            contexts[key] = Some(context);
        }
    }
    let contexts: Option<Vec<_>> = contexts.into_iter().map(|context| context.map(std::sync::Mutex::new)).collect();
    Ok(Arc::new(contexts.context("a key was not loaded")?))
}

/// The workload of one benchmark round: request type, value size, concurrency and duration.
#[derive(Clone, Copy)]
struct Load {
    operation: Operation,
    bytes: usize,
    in_flight: usize,
    seconds: u64,
}

async fn round(client: &Client, pids: &[u32], contexts: &Contexts, load: Load) -> anyhow::Result<Round> {
    let value = Bytes::from(vec![8; load.bytes]);
    let (servers_before, own_before) = (cpu_us(pids)?, cpu_us(&[std::process::id()])?);
    let wire_before = loopback_bytes()?;
    let started_at = Instant::now();
    let until = started_at + Duration::from_secs(load.seconds);
    let workers = (0..load.in_flight).map(|worker| {
        let (client, value, contexts) = (client.clone(), value.clone(), contexts.clone());
        tokio::spawn(work(client, value, contexts, worker, load, until))
    });
    let mut latency = Histogram::new(3)?;
    for worker in workers.collect::<Vec<_>>() {
        latency.add(worker.await??)?;
    }
    let (elapsed, count) = (started_at.elapsed().as_secs_f64(), latency.len() as f64);
    ensure!(count > 0.0, "no request completed");
    Ok(Round {
        rate: count / elapsed,
        server_us: (cpu_us(pids)? - servers_before) / count,
        client_us: (cpu_us(&[std::process::id()])? - own_before) / count,
        wire_bytes: (loopback_bytes()? - wire_before) / count,
        latency,
    })
}

async fn work(
    client: Client,
    value: Bytes,
    contexts: Contexts,
    worker: usize,
    load: Load,
    until: Instant,
) -> anyhow::Result<Histogram<u64>> {
    let mut latency = Histogram::new(3)?;
    let mut key = worker;
    while Instant::now() < until {
        let address = address(key)?;
        let started_at = Instant::now();
        match load.operation {
            Operation::Put => {
                let context = contexts[key].lock().map_err(|_| anyhow::anyhow!("a worker panicked"))?.clone();
                let written = client.put(address, value.clone()).context(&context).send().await?;
                ensure!(written.versions == 1, "a put with the item's context left {} versions", written.versions);
                *contexts[key].lock().map_err(|_| anyhow::anyhow!("a worker panicked"))? = written.context;
            }
            Operation::Get => {
                let read = client.get(address).send().await?;
                let Some(found) = read.single() else { bail!("key {key} has {} values", read.values.len()) };
                ensure!(found.bytes.len() == value.len(), "key {key} has {} bytes", found.bytes.len());
            }
        }
        latency.record(u64::try_from(started_at.elapsed().as_micros())?.max(1))?;
        key += load.in_flight;
        if key >= contexts.len() {
            key = worker;
        }
    }
    Ok(latency)
}

/// Returns the bytes that all processes have sent over loopback (Linux only). For accurate results, run the benchmark
/// in its own network namespace.
fn loopback_bytes() -> anyhow::Result<f64> {
    let devices = fs::read_to_string("/proc/net/dev")?;
    let line =
        devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).context("there is no loopback device")?;
    Ok(line.split_whitespace().next().context("the loopback device has no byte counter")?.parse()?)
}

/// Returns the total user and system CPU time of the processes in microseconds (Linux only).
fn cpu_us(pids: &[u32]) -> anyhow::Result<f64> {
    let mut ticks = 0;
    for pid in pids {
        let stat = Process::new(i32::try_from(*pid)?)
            .and_then(|process| process.stat())
            .context("a server process has exited")?;
        ticks += stat.utime + stat.stime;
    }
    // Linux always reports 100 ticks per second to user space.
    Ok(ticks as f64 * 10_000.0)
}
