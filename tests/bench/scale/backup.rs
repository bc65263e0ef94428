//! Backup and restore of a million items and 1 GiB of objects, with the repository on the disk of the three nodes.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use serde_json::Value as Json;
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, Servers as _, default_nodes};
use crate::load::{Keys, fill, for_each, get, scatter, value};
use crate::slow_node::p99_ms;
use crate::storage::{OBJECT_MIB, put_objects};
use crate::{KIB, MIB, Options, median, mib, report, report_at_least};

const KEYS: Keys = Keys::Distinct("items");
/// The number of backups during which latency is measured. Each takes four times as long as a full backup.
const LIMITED_BACKUPS: usize = 2;
/// The number of latency rounds before each of those backups.
const CALM_ROUNDS: usize = 3;

pub(crate) async fn backup_and_restore(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let cli = Cli::new(options, &cluster)?;
    let (items, objects) = (options.scaled(1_000_000), options.scaled(1024 / OBJECT_MIB));

    fill(&cluster.client, KEYS, 0..items, KIB).await?;
    let export = cli.measure("export").await?;
    let items_only = cli.measure(&cli.init("items").await?).await?;
    ensure!(items_only.number("/items")? >= items as f64, "items are missing: {}", items_only.json);
    let speedup = export.seconds / items_only.seconds;
    report_at_least("Items per second, full backup / export", speedup, 1.0, format!("{items_only}, {export}"));

    let bucket = cluster.client.bucket("objects");
    bucket.create().await?;
    put_objects(&bucket, 0..objects).await?;
    let create = cli.init("all").await?;
    let full = cli.measure(&create).await?;
    for_each((0..items).step_by(100), 64, async |number| {
        Ok(cluster.client.put(KEYS.address(number), value(items + number, KIB)).send().await.map(drop)?)
    })
    .await?;
    let second = cli.measure(&create).await?;
    let (changed, all) = (second.number("/uploaded_bytes")?, full.number("/uploaded_bytes")?);
    let sizes = format!("{}, {}", mib(changed), mib(all));
    report("Percent of the bytes uploaded after 1% of the items changed", 100.0 * changed / all, 3.0, sizes);
    report("Time of that backup / full backup", second.seconds / full.seconds, 0.33, format!("{second}, {full}"));

    tail_latency(&cli, items, full.number("/bytes")? / full.seconds / 4.0).await?;

    let seconds = options.scaled(10);
    let bench = cli.measure(&format!("bench run --mix put --in-flight 256 --duration {seconds}s --json")).await?;
    let put_rate = bench.number("/runs/0/operations/put/count")? / bench.number("/runs/0/seconds")?;
    let restore = "backup restore latest --repository all --as restored --yes --json";
    let table = cli.measure(&format!("{restore} --table items")).await?;
    let rate = table.number("/restored")? / table.seconds;
    let rates = format!("{rate:.0}/s for {table}, {put_rate:.0}/s with 256 in flight");
    report_at_least("Items per second, restore / puts of `quorate bench`", rate / put_rate, 0.7, rates);

    let bucket = cli.measure(&format!("{restore} --bucket objects")).await?;
    let verify = cli.measure("backup verify latest --repository all --read-data").await?;
    let peaks = [&items_only, &full, &second, &table, &bucket, &verify].map(|run| run.peak_bytes);
    let peak = peaks.into_iter().fold(0.0, f64::max) / MIB as f64;
    report("Peak RSS of any backup command in MiB", peak, 512.0, format!("object restore {bucket}, verify {verify}"));
    Ok(())
}

/// Alternates between calm rounds and the rounds that span an entire backup at `rate` bytes per second.
async fn tail_latency(cli: &Cli<'_>, items: u64, rate: f64) -> Result<()> {
    let client = &cli.cluster.client;
    let request = async |number| {
        let address = KEYS.address(scatter(number, items));
        match number % 2 {
            0 => get(client, address).await,
            _ => Ok(client.put(address, value(number, KIB)).send().await.map(drop)?),
        }
    };
    let (mut calm, mut busy) = (Vec::new(), Vec::new());
    for backup in 0..LIMITED_BACKUPS {
        let create = cli.init(&format!("limited-{backup}")).await?;
        cli.cluster.wait_until_idle().await?;
        for _ in 0..CALM_ROUNDS {
            calm.push(p99_ms(cli.options, &request).await?);
        }
        let backup = cli.spawn(&format!("{create} --rate {:.0}KiB", rate / KIB as f64));
        while !backup.is_finished() {
            busy.push(p99_ms(cli.options, &request).await?);
        }
        backup.await??;
    }
    let (rounds, worst) = (busy.len(), busy.iter().copied().fold(0.0, f64::max));
    let (calm, busy) = (median(calm), median(busy));
    let measurements = format!("{busy:.1} ms at {}/s (worst of {rounds} rounds {worst:.1}), {calm:.1} ms", mib(rate));
    report("p99 during a backup at a quarter of full speed / calm", busy / calm, 2.0, measurements);
    Ok(())
}

/// The `quorate` command, run by the administrator in the directory of a cluster.
struct Cli<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
}

impl<'a> Cli<'a> {
    fn new(options: &'a Options, cluster: &'a Cluster) -> Result<Self> {
        let profile = cluster.nodes.profile();
        let text = fs::read_to_string(&profile)?.replace("client.crt", "admin.crt").replace("client.key", "admin.key");
        fs::write(profile.with_file_name("admin.toml"), text)?;
        Ok(Self { options, cluster })
    }

    /// Creates a repository, and returns the command line that backs up to it.
    async fn init(&self, repository: &str) -> Result<String> {
        self.spawn(&format!("backup init {repository}")).await??;
        Ok(format!("backup create --repository {repository} --json"))
    }

    /// Runs a command once the servers are idle.
    async fn measure(&self, line: &str) -> Result<Measurement> {
        self.cluster.wait_until_idle().await?;
        let before = self.cluster.usage()?;
        let measurement = self.spawn(line).await??;
        Ok(Measurement { server_cpu_seconds: (self.cluster.usage()? - before).cpu_us / 1e6, ..measurement })
    }

    /// Starts a command. Its standard output is discarded unless `line` has `--json`.
    fn spawn(&self, line: &str) -> JoinHandle<Result<Measurement>> {
        let mut command = Command::new(&self.options.server);
        command.args(["--profile", "admin.toml"]).args(line.split(' ')).env("QUORATE_BACKUP_KEY_FILE", "backup.key");
        command.current_dir(self.cluster.nodes.profile().with_file_name("")).stderr(Stdio::piped());
        command.stdout(if line.contains("--json") { Stdio::piped() } else { Stdio::null() });
        tokio::task::spawn_blocking(move || Measurement::of(command))
    }
}

/// The output and the resource usage of one command.
struct Measurement {
    json: Json,
    seconds: f64,
    cpu_seconds: f64,
    server_cpu_seconds: f64,
    peak_bytes: f64,
}

impl Measurement {
    fn of(mut command: Command) -> Result<Self> {
        let child_ticks = || Process::myself()?.stat().map(|stat| stat.cutime + stat.cstime);
        let (ticks, started) = (child_ticks()?, Instant::now());
        let child = command.spawn()?;
        let process = Process::new(child.id().try_into()?)?;
        // The kernel tracks the peak, but discards it when the process exits.
        let sampler = thread::spawn(move || {
            let samples = std::iter::from_fn(|| process.status().ok()?.vmhwm);
            samples.inspect(|_| thread::sleep(Duration::from_millis(20))).last().unwrap_or(0)
        });
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self {
            seconds: started.elapsed().as_secs_f64(),
            json: if output.stdout.is_empty() { Json::Null } else { serde_json::from_slice(&output.stdout)? },
            cpu_seconds: (child_ticks()? - ticks) as f64 / procfs::ticks_per_second() as f64,
            server_cpu_seconds: 0.0,
            peak_bytes: sampler.join().expect("the sampler does not panic") as f64 * KIB as f64,
        })
    }

    fn number(&self, pointer: &str) -> Result<f64> {
        self.json.pointer(pointer).and_then(Json::as_f64).with_context(|| format!("no {pointer} in {}", self.json))
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seconds, cpu_seconds, server_cpu_seconds, .. } = self;
        let peak = mib(self.peak_bytes);
        write!(f, "{seconds:.1} s (CPU {cpu_seconds:.1} s, servers {server_cpu_seconds:.1} s, RSS {peak})")
    }
}
