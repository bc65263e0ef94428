//! The cost of large objects and of small requests, relative to the earlier build in `OLD_QUORATE`.
//!
//! Each build has three default nodes of its own, and their rounds alternate.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use quorate_bench::cluster::LocalClusterOptions;
use quorate_bench::store::Signer;

use crate::cluster::{Cluster, Servers as _, default_nodes};
use crate::http::HttpConnection;
use crate::load::{Keys, closed_loop, fill, get, open_loop, p99_ms, scatter, value};
use crate::requests::report_cpu;
use crate::{KIB, MIB, Options, ROUNDS, dynamodb, median, mib, report, report_at_least};

/// The share by which a result may be worse and still count as equal, because two runs of one build differ as much.
const TOLERANCE: f64 = 0.05;
const OBJECT_BYTES: usize = 32 * MIB;
const OBJECTS_PER_ROUND: u64 = 6;
/// One get takes only a few ticks of the clock that counts CPU time.
const GETS_PER_OBJECT: u64 = 5;
/// The longest wait for the space of deleted objects. It includes the delay of the garbage collector.
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(240);
const SMALL_PUTS_PER_SECOND: u64 = 500;
/// The interval between the mebibytes of an upload at 20 MiB/s.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(50);
const UPLOAD_SECONDS: u64 = 4;

/// Starts a cluster of the measured build, and one of the binary in `OLD_QUORATE`.
async fn start_both(options: &Options) -> Result<[Cluster; 2]> {
    let current = LocalClusterOptions { s3: true, dynamodb: true, ..default_nodes(options) };
    let program = std::env::var_os("OLD_QUORATE").context("set OLD_QUORATE to the binary to compare with")?;
    let previous = LocalClusterOptions { server: Some(program.into()), ..current.clone() };
    Ok([Cluster::start(&current).await?, Cluster::start(&previous).await?])
}

pub(crate) async fn small_requests(options: &Options) -> Result<()> {
    let clusters = start_both(options).await?;
    let keys = Keys::Distinct("small");
    let count = options.scaled(20_000);
    let address = |number| keys.address(scatter(number, count));
    for cluster in &clusters {
        fill(&cluster.client, keys, 0..count, KIB).await?;
    }
    for operation in ["get", "put"] {
        let mut costs = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (cluster, costs) in clusters.iter().zip(&mut costs) {
                let request = async |(): &mut (), number| match operation {
                    "get" => get(&cluster.client, address(number)).await,
                    _ => Ok(cluster.client.put(address(number), value(number, KIB)).send().await.map(drop)?),
                };
                costs.push(closed_loop(cluster, options.round(2), &mut [(); 64], request).await?.per_operation.cpu_us);
            }
        }
        let [current, previous] = costs;
        report_cpu(&format!("CPU of a {operation} of 1 KiB / earlier build"), current, previous, 1.0 + TOLERANCE);
    }
    Ok(())
}

pub(crate) async fn apis(options: &Options) -> Result<()> {
    let clusters = start_both(options).await?;
    dynamodb::versus_previous(options, &clusters).await?;
    let mut sides = Vec::new();
    for cluster in &clusters {
        let signer = Signer::new(cluster.nodes.create_access_key().await?);
        let addresses: Vec<_> = cluster.nodes.s3_addresses().collect();
        let mut connections = Vec::new();
        for address in addresses.iter().cycle().take(48) {
            connections.push(HttpConnection::open(*address, None).await?);
        }
        connections[0].s3(&signer, "PUT", "/bench", &[]).await?;
        sides.push((cluster, signer, connections));
    }
    let objects = Cell::new(0);
    for (name, clients, target) in [("put of 4 KiB", 48, 0.6), ("listing of 1,000 such objects", 3, 2.0)] {
        let mut costs = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for ((cluster, signer, connections), costs) in sides.iter_mut().zip(&mut costs) {
                let request = async |connection: &mut HttpConnection, _| {
                    if name.starts_with("listing") {
                        return connection.s3(signer, "GET", "/bench", &[]).await.map(drop);
                    }
                    let number = objects.replace(objects.get() + 1);
                    connection.s3(signer, "PUT", &format!("/bench/{number}"), &value(number, 4 * KIB)).await.map(drop)
                };
                let round = closed_loop(*cluster, options.round(1), &mut connections[..clients], request).await?;
                costs.push(round.per_operation.cpu_us);
            }
        }
        let [current, previous] = costs;
        report_cpu(&format!("CPU of an S3 {name} / earlier build"), current, previous, target);
    }
    Ok(())
}

pub(crate) async fn large_objects(options: &Options) -> Result<()> {
    let [current, previous] = start_both(options).await?;
    let mut current = ObjectWorkload::new(current).await?;
    let mut previous = ObjectWorkload::new(previous).await?;
    for _ in 0..ROUNDS {
        current.put_and_get(options).await?;
        previous.put_and_get(options).await?;
    }
    let bytes = current.objects as f64 * OBJECT_BYTES as f64;
    // Flushes fall into some rounds only, so puts are compared by their totals.
    let put_cpu = |workload: &ObjectWorkload| vec![workload.put_cpu_us / workload.objects as f64];
    report_cpu("CPU of a put of 32 MiB / earlier build", put_cpu(&current), put_cpu(&previous), 1.0 + TOLERANCE);
    let figure = "CPU of a get of 32 MiB / earlier build";
    report_cpu(figure, current.get_cpu_us.clone(), previous.get_cpu_us.clone(), 1.0 + TOLERANCE);
    let rate = median(current.upload_rates.clone());
    let previous_rate = median(previous.upload_rates.clone());
    let measurements = format!("{}/s, {}/s", mib(rate), mib(previous_rate));
    report_at_least("Rate of one upload / earlier build", rate / previous_rate, 1.0 - TOLERANCE, measurements);
    let measurements = format!("{}; earlier build {:.2}", mib(current.written), previous.written / bytes);
    report("Bytes written on three nodes / bytes of objects", current.written / bytes, 3.3, measurements);

    let ((written, text), (_, previous_text)) = tokio::try_join!(current.delete_half(), previous.delete_half())?;
    let measurements = format!("{text}; earlier build {previous_text}");
    report("Bytes written / freed, after deleting every second object", written, 0.01, measurements);

    let (slowdown, text) = current.small_puts_during_upload(options).await?;
    let (_, previous_text) = previous.small_puts_during_upload(options).await?;
    let measurements = format!("{text}; earlier build {previous_text}");
    report("p99 of small puts, during an upload at 20 MiB/s / alone", slowdown, 2.0, measurements);
    Ok(())
}

/// A cluster with one bucket, and the measurements of its rounds so far.
struct ObjectWorkload {
    cluster: Cluster,
    address: SocketAddr,
    signer: Signer,
    body: Bytes,
    objects: u64,
    put_cpu_us: f64,
    written: f64,
    /// Bytes per second of each upload.
    upload_rates: Vec<f64>,
    /// The mean CPU time of a get in each round.
    get_cpu_us: Vec<f64>,
}

impl ObjectWorkload {
    async fn new(cluster: Cluster) -> Result<Self> {
        let signer = Signer::new(cluster.nodes.create_access_key().await?);
        let address = cluster.nodes.s3_addresses().next().context("the cluster has no nodes")?;
        HttpConnection::open(address, None).await?.s3(&signer, "PUT", "/bench", &[]).await?;
        cluster.wait_until_idle().await?;
        Ok(Self {
            cluster,
            address,
            signer,
            body: value(0, OBJECT_BYTES),
            objects: 0,
            put_cpu_us: 0.0,
            written: 0.0,
            upload_rates: Vec::new(),
            get_cpu_us: Vec::new(),
        })
    }

    /// Uploads new objects one at a time, waits for the background work that they cause, and downloads them.
    async fn put_and_get(&mut self, options: &Options) -> Result<()> {
        let count = options.scaled(OBJECTS_PER_ROUND);
        let numbers = self.objects..self.objects + count;
        self.objects = numbers.end;
        let mut http = HttpConnection::open(self.address, None).await?;
        let before = self.cluster.usage()?;
        for number in numbers.clone() {
            let started = Instant::now();
            http.s3(&self.signer, "PUT", &format!("/bench/{number}"), &self.body).await?;
            self.upload_rates.push(OBJECT_BYTES as f64 / started.elapsed().as_secs_f64());
        }
        self.cluster.wait_until_idle().await?;
        let used = self.cluster.usage()? - before;
        self.put_cpu_us += used.cpu_us;
        self.written += used.written;

        let mut http = HttpConnection::open(self.address, None).await?;
        let before = self.cluster.usage()?;
        for number in (0..GETS_PER_OBJECT).flat_map(|_| numbers.clone()) {
            let length = http.s3(&self.signer, "GET", &format!("/bench/{number}"), &[]).await?.len();
            ensure!(length == OBJECT_BYTES, "an object has {length} bytes");
        }
        self.get_cpu_us.push((self.cluster.usage()? - before).cpu_us / (GETS_PER_OBJECT * count) as f64);
        Ok(())
    }

    /// Deletes every second object and waits for the space. Returns the bytes written per byte freed, and a summary.
    ///
    /// The other objects stay, so that a compaction cannot free the space just by dropping whole files.
    async fn delete_half(&self) -> Result<(f64, String)> {
        let nodes = self.cluster.nodes.names();
        let stored = || nodes.iter().map(|node| self.cluster.stored_bytes(node)).sum::<Result<f64>>();
        let stored_before = stored()?;
        let before = self.cluster.usage()?;
        let started = Instant::now();
        let mut http = HttpConnection::open(self.address, None).await?;
        let mut deleted = 0.0;
        for number in (0..self.objects).step_by(2) {
            http.s3(&self.signer, "DELETE", &format!("/bench/{number}"), &[]).await?;
            deleted += (nodes.len() * OBJECT_BYTES) as f64;
        }
        let mut freed = 0.0;
        while freed < 0.95 * deleted && started.elapsed() < RECLAIM_WAIT_MAX {
            tokio::time::sleep(Duration::from_secs(2)).await;
            freed = (stored_before - stored()?).max(0.0);
        }
        let written = (self.cluster.usage()? - before).written;
        let seconds = started.elapsed().as_secs();
        Ok((written / freed, format!("{} to free {} of {} in {seconds} s", mib(written), mib(freed), mib(deleted))))
    }

    /// Returns the factor by which an upload raises the p99 latency of small puts, and a summary.
    async fn small_puts_during_upload(&self, options: &Options) -> Result<(f64, String)> {
        let put = async |number| {
            let put = self.cluster.client.put(Keys::Distinct("small").address(number), value(number, KIB));
            Ok(put.send().await.map(drop)?)
        };
        let small_puts =
            async || open_loop(options.scaled(SMALL_PUTS_PER_SECOND), UPLOAD_SECONDS, &put).await.map(p99_ms);
        let count = Duration::from_secs(UPLOAD_SECONDS).as_millis() / UPLOAD_INTERVAL.as_millis();
        let pieces: Vec<_> = self.body.chunks(MIB).cycle().take(count.try_into()?).collect();
        let mut alone = Vec::new();
        let mut during = Vec::new();
        for round in 0..ROUNDS {
            self.cluster.wait_until_idle().await?;
            alone.push(small_puts().await?);
            let mut http = HttpConnection::open(self.address, None).await?;
            let path = format!("/bench/paced-{round}");
            let (p99, ()) =
                tokio::try_join!(small_puts(), http.upload_paced(&self.signer, &path, &pieces, UPLOAD_INTERVAL))?;
            during.push(p99);
        }
        let alone = median(alone);
        let during = median(during);
        Ok((during / alone, format!("{during:.1} ms, {alone:.1} ms")))
    }
}
