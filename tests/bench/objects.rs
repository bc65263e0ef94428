//! Benchmark of object storage: large objects through the native client and the S3 API, small objects through the S3
//! API, and a node's memory usage during many concurrent uploads.
//!
//! ```text
//!   cargo bench --bench objects
//!   cargo bench --bench objects -- --rounds 5 --only S3
//!   cargo bench --bench objects -- --endpoint 127.0.0.1:3900 --access-key GK.. --secret-key .. --region garage \
//!                                  --pids 11,12,13        the same workload against another local S3 server
//! ```
//!
//! Three server processes and the client share this machine. The output shows throughput and the CPU time of the
//! servers and of the client, per MiB or per request. Scenarios are interleaved, and the results are medians of the
//! rounds. S3 bodies are unsigned, as is usual over TLS.

#![allow(missing_docs, clippy::print_stdout, reason = "a program that prints a table")]

#[path = "objects/s3.rs"]
mod s3;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Parser;
use futures_util::{TryStreamExt as _, stream};
use procfs::process::Process;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions};
use quorate_client::Client;
use rand_core::{Rng as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;
use s3::{S3Connection, S3Endpoint};
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: usize = 1 << 20;
/// Size in MiB of each upload in the memory measurement.
const UPLOAD_MIB: usize = 8;
const BUCKET: &str = "bench";

/// Command-line options of the object storage benchmark.
#[derive(Debug, Parser)]
struct Options {
    /// Size of a large object in MiB.
    #[arg(long, default_value_t = 64)]
    mib: usize,
    /// Number of large objects per round.
    #[arg(long, default_value_t = 6)]
    objects: usize,
    /// Number of concurrent transfers of large objects.
    #[arg(long, default_value_t = 2)]
    concurrency: usize,
    /// Size of a small object in bytes.
    #[arg(long, default_value_t = 1024)]
    small_bytes: usize,
    /// Number of concurrent connections for small objects.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Duration of each small-object measurement in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of concurrent uploads in the memory measurement, or 0 to skip it.
    #[arg(long, default_value_t = 64)]
    uploads: usize,
    /// Number of times that each scenario is measured.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Run only the scenarios whose names contain this word, such as native, S3, large, small or put.
    #[arg(long)]
    only: Option<String>,
    /// Durability mode of the nodes: os, interval or sync.
    #[arg(long, default_value = "os")]
    durability: String,
    /// Server executable, for measuring another build.
    #[arg(long)]
    server: Option<PathBuf>,
    /// Address of an S3 server to measure instead of a local cluster. It must have a bucket named `bench`.
    #[arg(long, requires_all = ["access_key", "secret_key"])]
    endpoint: Option<SocketAddr>,
    #[arg(long, requires = "endpoint")]
    access_key: Option<String>,
    #[arg(long, requires = "endpoint")]
    secret_key: Option<String>,
    #[arg(long, default_value = "us-east-1")]
    region: String,
    /// Process IDs of the external S3 server, for CPU accounting.
    #[arg(long, value_delimiter = ',', requires = "endpoint")]
    pids: Vec<u32>,
    /// Ignored flag that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A workload of the object benchmark. Each round runs the workloads in declaration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scenario {
    NativePut,
    NativeGet,
    S3Put,
    S3Get,
    SmallPut,
    SmallGet,
}

impl Scenario {
    const ALL: [(Self, &'static str); 6] = [
        (Self::NativePut, "large put, native client"),
        (Self::NativeGet, "large get, native client"),
        (Self::S3Put, "large put, S3 API"),
        (Self::S3Get, "large get, S3 API"),
        (Self::SmallPut, "small put, S3 API"),
        (Self::SmallGet, "small get, S3 API"),
    ];

    const fn is_small(self) -> bool {
        matches!(self, Self::SmallPut | Self::SmallGet)
    }
}

/// The throughput and CPU cost of one measurement, per MiB for large objects and per request for small ones.
struct Cost {
    per_second: f64,
    servers_us: f64,
    client_us: f64,
}

/// The object store under test, with its endpoints, server process IDs and the data to upload.
struct BenchTarget {
    client: Option<Client>,
    endpoints: Vec<S3Endpoint>,
    pids: Vec<u32>,
    content: Bytes,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(bench(&options))
}

async fn bench(options: &Options) -> anyhow::Result<()> {
    // Use incompressible data, like backups and images.
    let mut content = vec![0; options.mib.max(UPLOAD_MIB) * MIB];
    Xoshiro256PlusPlus::seed_from_u64(1).fill_bytes(&mut content);
    let content = Bytes::from(content);
    let other = options.endpoint.zip(options.access_key.clone()).zip(options.secret_key.clone());
    let (cluster, target) = if let Some(((address, access_key), secret_key)) = other {
        let endpoint = S3Endpoint { address, region: options.region.clone(), access_key, secret_key };
        (None, BenchTarget { client: None, endpoints: vec![endpoint], pids: options.pids.clone(), content })
    } else {
        let server = options.server.clone().unwrap_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_quorate")));
        let durability = options.durability.clone();
        let local =
            LocalClusterOptions { server: Some(server), durability, s3: true, ..LocalClusterOptions::default() };
        let cluster = LocalCluster::start(&local).await?;
        let client = Client::connect(cluster.client_options()).await?;
        let (access_key, secret_key) = cluster.create_access_key().await?;
        let endpoint = |address| S3Endpoint {
            address,
            region: options.region.clone(),
            access_key: access_key.clone(),
            secret_key: secret_key.clone(),
        };
        let endpoints = cluster.s3_addresses().map(endpoint).collect();
        let pids = cluster.monitored_processes().iter().map(|server| server.pid).collect();
        client.bucket(BUCKET).create().await?;
        (Some(cluster), BenchTarget { client: Some(client), endpoints, pids, content })
    };
    let wanted = |name: &str| options.only.as_ref().is_none_or(|word| name.split([' ', ',']).any(|part| part == word));
    let scenarios = Scenario::ALL.into_iter().filter(|(scenario, name)| {
        let is_native = matches!(scenario, Scenario::NativePut | Scenario::NativeGet);
        wanted(name) && (target.client.is_some() || !is_native)
    });
    let mut costs: Vec<(Scenario, &str, Vec<Cost>)> =
        scenarios.map(|(scenario, name)| (scenario, name, Vec::new())).collect();
    for _ in 0..options.rounds {
        for (scenario, _, costs) in &mut costs {
            costs.push(target.measure(*scenario, options).await?);
        }
    }
    println!(
        "| objects of {} MiB and {} B | per second | CPU of all servers | client CPU |",
        options.mib, options.small_bytes
    );
    println!("|---|---|---|---|");
    for (scenario, name, costs) in &costs {
        let median = |of: fn(&Cost) -> f64| {
            let mut all: Vec<f64> = costs.iter().map(of).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        let (unit, each) = if scenario.is_small() { ("", "request") } else { (" MiB", "MiB") };
        println!(
            "| {name} | {:.0}{unit} | {:.0} us/{each} | {:.0} us/{each} |",
            median(|cost| cost.per_second),
            median(|cost| cost.servers_us),
            median(|cost| cost.client_us)
        );
    }
    if options.uploads > 0 && options.only.is_none() {
        let (before, peak) = target.measure_memory(options.uploads).await?;
        println!("\nnode memory at an upload concurrency of {}: {peak} MiB peak, {before} MiB before", options.uploads);
    }
    if let Some(client) = target.client {
        client.close().await;
    }
    drop(cluster);
    Ok(())
}

impl BenchTarget {
    async fn measure(&self, scenario: Scenario, options: &Options) -> anyhow::Result<Cost> {
        let (servers, own) = (cpu_us(&self.pids)?, cpu_us(&[std::process::id()])?);
        let started_at = Instant::now();
        let count = if scenario.is_small() {
            self.transfer_small(scenario, options).await?
        } else {
            self.transfer_large(scenario, options).await?
        };
        let seconds = started_at.elapsed().as_secs_f64();
        Ok(Cost {
            per_second: count / seconds,
            servers_us: (cpu_us(&self.pids)? - servers) / count,
            client_us: (cpu_us(&[std::process::id()])? - own) / count,
        })
    }

    /// Uploads or downloads large objects and returns the number of MiB transferred.
    async fn transfer_large(&self, scenario: Scenario, options: &Options) -> anyhow::Result<f64> {
        let (next, bytes) = (Arc::new(AtomicUsize::new(0)), options.mib * MIB);
        let mut workers = JoinSet::new();
        for worker in 0..options.concurrency {
            let (next, objects) = (next.clone(), options.objects);
            let (client, content) = (self.client.clone(), self.content.slice(..bytes));
            let endpoint = self.endpoints[worker % self.endpoints.len()].clone();
            workers.spawn(async move {
                let mut connection = S3Connection::open(&endpoint).await?;
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= objects {
                        return anyhow::Ok(());
                    }
                    let (native, other) = (format!("native-{number}"), format!("/{BUCKET}/s3-{number}"));
                    let bucket = client.as_ref().map(|client| client.bucket(BUCKET));
                    let received = match (scenario, bucket) {
                        (Scenario::NativePut, Some(bucket)) => {
                            let chunks = (0..bytes).step_by(MIB).map(|at| content.slice(at..bytes.min(at + MIB)));
                            let chunks: Vec<io::Result<Bytes>> = chunks.map(Ok).collect();
                            usize::try_from(bucket.put(&native, stream::iter(chunks)).await?.size)?
                        }
                        (Scenario::NativeGet, Some(bucket)) => {
                            let read = bucket.open(&native).await?.read(0..u64::MAX);
                            read.try_fold(0, async |sum, piece| Ok(sum + piece.len())).await?
                        }
                        (Scenario::S3Put, _) => {
                            // Make every MiB unique, so that a content-addressed server cannot deduplicate it.
                            let nonce = UNIX_EPOCH.elapsed()?.as_nanos().to_be_bytes();
                            let chunks = content.chunks(MIB).flat_map(|chunk| [&nonce[..], &chunk[nonce.len()..]]);
                            connection.request("PUT", &other, &chunks.collect::<Vec<_>>()).await?;
                            bytes
                        }
                        _ => connection.request("GET", &other, &[]).await?,
                    };
                    ensure!(received == bytes, "an object has {received} bytes, not {bytes}");
                }
            });
        }
        while let Some(worker) = workers.join_next().await {
            worker??;
        }
        Ok((options.objects * options.mib) as f64)
    }

    /// Puts or gets small objects for the configured time and returns the number of requests.
    async fn transfer_small(&self, scenario: Scenario, options: &Options) -> anyhow::Result<f64> {
        let until = Instant::now() + Duration::from_secs(options.seconds);
        let mut workers = JoinSet::new();
        for worker in 0..options.connections {
            let endpoint = self.endpoints[worker % self.endpoints.len()].clone();
            let content = self.content.slice(..options.small_bytes);
            workers.spawn(async move {
                let (mut connection, mut count) = (S3Connection::open(&endpoint).await?, 0_u32);
                while Instant::now() < until {
                    // Use few enough names that the put scenario has written all of them.
                    let path = format!("/{BUCKET}/small-{worker}-{}", count % 16);
                    if scenario == Scenario::SmallPut {
                        connection.request("PUT", &path, &[&content]).await?;
                    } else {
                        let received = connection.request("GET", &path, &[]).await?;
                        ensure!(received == content.len(), "an object has {received} bytes, not {}", content.len());
                    }
                    count += 1;
                }
                Ok(count)
            });
        }
        let mut count = 0.0;
        while let Some(worker) = workers.join_next().await {
            count += f64::from(worker??);
        }
        Ok(count)
    }

    /// Sends concurrent uploads to the first server. Returns the largest resident memory of any server before and
    /// during the uploads, in MiB.
    async fn measure_memory(&self, uploads: usize) -> anyhow::Result<(usize, usize)> {
        let before = self.resident_mib()?;
        let mut workers = JoinSet::new();
        for worker in 0..uploads {
            let (endpoint, content) = (self.endpoints[0].clone(), self.content.slice(..UPLOAD_MIB * MIB));
            workers.spawn(async move {
                let path = format!("/{BUCKET}/upload-{worker}");
                S3Connection::open(&endpoint)
                    .await?
                    .request("PUT", &path, &content.chunks(MIB).collect::<Vec<_>>())
                    .await
            });
        }
        let (mut peak, mut ticker) = (before, tokio::time::interval(Duration::from_millis(20)));
        loop {
            tokio::select! {
                worker = workers.join_next() => match worker {
                    Some(worker) => drop(worker??),
                    None => return Ok((before, peak)),
                },
                _ = ticker.tick() => peak = peak.max(self.resident_mib()?),
            }
        }
    }

    fn resident_mib(&self) -> anyhow::Result<usize> {
        let of = |pid: &u32| anyhow::Ok(Process::new(i32::try_from(*pid)?)?.status()?.vmrss.unwrap_or(0) / 1024);
        let all = self.pids.iter().map(of).collect::<anyhow::Result<Vec<u64>>>()?;
        Ok(usize::try_from(all.into_iter().max().unwrap_or(0))?)
    }
}

/// Returns the total user and system CPU time of the processes in microseconds (Linux only).
fn cpu_us(pids: &[u32]) -> anyhow::Result<f64> {
    let of = |pid: &u32| {
        let stat = Process::new(i32::try_from(*pid)?)
            .and_then(|process| process.stat())
            .context("a server process has exited")?;
        // Linux always reports 100 ticks per second to user space.
        anyhow::Ok((stat.utime + stat.stime) as f64 * 10_000.0)
    };
    pids.iter().map(of).sum()
}
