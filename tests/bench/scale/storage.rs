//! Disk space, write amplification and read amplification on a single node.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use futures_util::stream;
use quorate_bench::cluster::LocalClusterOptions;
use quorate_client::Client;
use quorate_model::objects::{BucketName, ObjectCondition, ObjectLabels, ObjectName};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, Servers as _, model_nodes};
use crate::load::{Keys, LOAD_TIMEOUT, closed_loop, fill, for_each, get, open_loop, scatter, value};
use crate::{KIB, MIB, Options, mib, report};

pub(crate) const OBJECT_MIB: u64 = 16;
/// The time within which an idle node must free the space of deleted data.
const RECLAIM_PERIOD: Duration = Duration::from_secs(600);
const RECLAIM_TARGET: f64 = 0.1;
const SMALL_VALUE_BYTES: usize = 104;
/// The TTLs of small inserts. No item expires during a run.
const TTLS: [Option<Duration>; 2] = [None, Some(Duration::from_hours(24))];
const QUIET_INSERTS_PER_SECOND: u64 = 1_000;

/// Fills one default node with values and one with objects, and deletes everything. The returned tasks report the space
/// that remains.
pub(crate) async fn delete_everything(options: &Options) -> Result<[JoinHandle<Result<()>>; 2]> {
    let node = LocalClusterOptions { partitions: 64, storage: Vec::new(), ..model_nodes(options, 1) };

    let cluster = Cluster::start(&node).await?;
    let (keys, count) = (Keys::Distinct("space"), options.scaled(8_192));
    fill(&cluster.client, keys, 0..count, 64 * KIB).await?;
    cluster.wait_until_idle().await?;
    let before = cluster.stored_bytes("n1")?;
    for_each(0..count, 16, async |number| Ok(cluster.client.delete(keys.address(number)).send().await.map(drop)?))
        .await?;
    let values = tokio::spawn(report_reclaimed(cluster, "values of 64 KiB", before));

    let cluster = Cluster::start(&node).await?;
    let bucket = create_bucket(&cluster.client).await?;
    let count = options.scaled(32);
    put_objects(&cluster.client, &bucket, 0..count).await?;
    cluster.wait_until_idle().await?;
    let before = cluster.stored_bytes("n1")?;
    for number in 0..count {
        cluster
            .client
            .objects()
            .delete(&bucket, &ObjectName::new(&number.to_string())?, &ObjectCondition::None)
            .await?;
    }
    Ok([values, tokio::spawn(report_reclaimed(cluster, "objects", before))])
}

async fn report_reclaimed(cluster: Cluster, data: &str, before: f64) -> Result<()> {
    let (started, mut after, mut above_target_for) = (Instant::now(), before, 0);
    while started.elapsed() < RECLAIM_PERIOD {
        tokio::time::sleep(Duration::from_secs(5)).await;
        if after > RECLAIM_TARGET * before {
            above_target_for = started.elapsed().as_secs();
        }
        after = cluster.stored_bytes("n1")?;
    }
    let measurements = format!("{}, {}; above the target for {above_target_for} s", mib(after), mib(before));
    let figure = format!("File size 10 minutes after deleting all {data} / before");
    report(figure, after / before, RECLAIM_TARGET, measurements);
    Ok(())
}

pub(crate) async fn write_amplification(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&model_nodes(options, 1)).await?;
    let bucket = create_bucket(&cluster.client).await?;
    let count = options.scaled(1024 / OBJECT_MIB);
    put_objects(&cluster.client, &bucket, 0..count).await?;
    cluster.wait_until_idle().await?;
    let before = cluster.usage()?;
    put_objects(&cluster.client, &bucket, count..2 * count).await?;
    cluster.wait_until_idle().await?;
    let (used, mebibytes) = (cluster.usage()? - before, (count * OBJECT_MIB) as f64);
    let measurements = format!("{}; {:.1} ms of CPU per MiB", mib(used.written), used.cpu_us / 1e3 / mebibytes);
    report("Bytes written / stored, second GiB of objects", used.written / MIB as f64 / mebibytes, 1.1, measurements);
    Ok(())
}

/// Measures a sixteenth of a node with 128 partitions and 256 MiB of write buffers, from 25 to 50 million items.
pub(crate) async fn saturated_inserts(options: &Options) -> Result<()> {
    let count = options.scaled(25_000_000 / 16);
    for ttl in TTLS {
        let node = InsertNode::start(options, 8, "16 MiB", ttl, count).await?;
        let inserts = for_each(count..2 * count, 256, async |number| node.insert(number).await);
        node.measure("at full speed", count, 1_400.0, inserts).await?;
    }
    Ok(())
}

/// Measures a node with the write buffers of 1 GiB of memory. It takes an hour to fill and compact each level 0, so a
/// shorter run leaves out compactions. A smaller node at a lower rate would take just as long.
pub(crate) async fn quiet_inserts(options: &Options) -> Result<()> {
    let items = options.scaled(12_500_000);
    let seconds = options.scaled(3_600);
    let nodes = try_join_all(TTLS.map(|ttl| InsertNode::start(options, 64, "64 MiB", ttl, items))).await?;
    let measure = async |node: &InsertNode| {
        let insert = async |number| node.insert(items + number).await;
        let inserts = async { open_loop(QUIET_INSERTS_PER_SECOND, seconds, &insert).await.map(drop) };
        node.measure("at 1,000 per second", QUIET_INSERTS_PER_SECOND * seconds, 2_300.0, inserts).await
    };
    try_join_all(nodes.iter().map(measure)).await.map(drop)
}

/// A single node that receives small inserts.
struct InsertNode {
    cluster: Cluster,
    ttl: Option<Duration>,
}

impl InsertNode {
    /// Starts a node, and fills it with `items` items.
    async fn start(
        options: &Options,
        partitions: u32,
        write_buffers: &'static str,
        ttl: Option<Duration>,
        items: u64,
    ) -> Result<Self> {
        // With `sync`, each fsync would write at least a page of the log, which hides the work of compactions.
        let durability = "interval".to_owned();
        let storage = vec![("write_buffers", write_buffers)];
        let node = LocalClusterOptions { partitions, durability, storage, ..model_nodes(options, 1) };
        let node = Self { cluster: Cluster::start(&node).await?, ttl };
        for_each(0..items, 256, async |number| node.insert(number).await).await?;
        node.cluster.wait_until_idle().await?;
        Ok(node)
    }

    async fn insert(&self, number: u64) -> Result<()> {
        let mut put =
            self.cluster.client.put(Keys::Distinct("small").address(number), value(number, SMALL_VALUE_BYTES));
        if let Some(ttl) = self.ttl {
            put = put.ttl(ttl);
        }
        Ok(put.sibling().timeout(LOAD_TIMEOUT).send().await.map(drop)?)
    }

    /// Reports the bytes written for `count` `inserts`, including the compactions that follow.
    async fn measure(
        &self,
        pace: &str,
        count: u64,
        target: f64,
        inserts: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let before = self.cluster.usage()?;
        inserts.await?;
        self.cluster.wait_until_idle().await?;
        let used = self.cluster.usage()? - before;
        let ttl = if self.ttl.is_some() { " with a TTL" } else { "" };
        let stored = mib(self.cluster.stored_bytes("n1")?);
        let measurements =
            format!("{count} inserts, {:.1} us of CPU each; {stored} stored", used.cpu_us / count as f64);
        let figure = format!("Bytes written per insert of {SMALL_VALUE_BYTES} B{ttl}, {pace}");
        report(figure, used.written / count as f64, target, measurements);
        Ok(())
    }
}

pub(crate) async fn create_bucket(client: &Client) -> Result<BucketName> {
    let bucket = BucketName::new("objects")?;
    client.objects().create_bucket(&bucket).await?;
    Ok(bucket)
}

pub(crate) async fn put_objects(client: &Client, bucket: &BucketName, numbers: Range<u64>) -> Result<()> {
    for_each(numbers, 2, async |number| {
        let chunks = (0..OBJECT_MIB).map(move |chunk| Ok(value(number * OBJECT_MIB + chunk, MIB)));
        let name = ObjectName::new(&number.to_string())?;
        let etag = || Ok(number.to_string());
        let objects = client.objects();
        objects
            .put((bucket, &name), &ObjectCondition::None, ObjectLabels::default(), stream::iter(chunks), etag)
            .await?;
        Ok(())
    })
    .await
}

pub(crate) async fn cold_reads(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&model_nodes(options, 1)).await?;
    let keys = Keys::Distinct("small");
    let grow_and_read = async |numbers: Range<u64>| {
        let count = numbers.end;
        fill(&cluster.client, keys, numbers, 128).await?;
        cluster.wait_until_idle().await?;
        let read = async |(): &mut (), number| get(&cluster.client, keys.address(scatter(number, count))).await;
        let round = closed_loop(&cluster, options.round(5), &mut [(); 64], read).await?;
        let used = round.per_operation;
        anyhow::Ok((used.read, format!("{:.0} B ({:.0} us of CPU, {:.0}/s)", used.read, used.cpu_us, round.per_second)))
    };
    let (few, many) = (options.scaled(1_000_000), options.scaled(3_800_000));
    let (small, small_text) = grow_and_read(0..few).await?;
    let (large, large_text) = grow_and_read(few..many).await?;
    let figure = format!("Bytes read per get, {many} / {few} items of 128 B");
    report(figure, large / small, 3.0, format!("{large_text}, {small_text}"));
    Ok(())
}
