//! Backup and restore of a million items and 1 GiB of objects, with the repository on the disk of the three nodes.

use anyhow::{Result, ensure};

use crate::cli::Cli;
use crate::cluster::{Cluster, default_nodes};
use crate::load::{Keys, fill, for_each, get, scatter, value};
use crate::slow_node::p99_ms;
use crate::storage::{OBJECT_MIB, create_bucket, put_objects};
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
    ensure!(items_only.number("/items")? >= items as f64, "items are missing: {}", items_only.output);
    let speedup = export.seconds / items_only.seconds;
    report_at_least("Items per second, full backup / export", speedup, 1.0, format!("{items_only}, {export}"));

    let bucket = create_bucket(&cluster.client).await?;
    put_objects(&cluster.client, &bucket, 0..objects).await?;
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
