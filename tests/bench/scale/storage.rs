//! Disk space, write amplification and read amplification on a single node.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::stream;
use quorate_bench::cluster::LocalClusterOptions;
use quorate_client::Client;
use quorate_model::objects::{BucketName, ObjectCondition, ObjectLabels, ObjectName};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, Servers as _, model_nodes};
use crate::load::{Keys, closed_loop, fill, for_each, get, scatter, value};
use crate::{KIB, MIB, Options, mib, report};

pub(crate) const OBJECT_MIB: u64 = 16;
/// The time within which an idle node must free the space of deleted data.
const RECLAIM_PERIOD: Duration = Duration::from_secs(600);
const RECLAIM_TARGET: f64 = 0.1;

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
