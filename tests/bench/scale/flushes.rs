//! Tail latency of sustained inserts, in seconds with and without the start of a flush or compaction.
//!
//! The starts come from the event log of RocksDB, because the metrics are sampled too rarely to show a short flush.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::cluster::{Cluster, default_nodes};
use crate::load::{Keys, open_loop, p99_ms, scatter, value};
use crate::{KIB, MIB, Options, median, report};

/// With [`VALUE_BYTES`], this rate fills the write buffers about four times.
const INSERTS_PER_SECOND: u64 = 5_000;
const VALUE_BYTES: usize = 2 * KIB;
const SECONDS: u64 = 75;
/// The initial seconds that are ignored, in which connections and memtables are set up.
const WARMUP_SECONDS: usize = 2;
/// With fewer seconds without a start, this many of the fastest seconds are the reference instead.
const CALM_SECONDS_MIN: usize = 5;

pub(crate) async fn tail_latency(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    cluster.wait_until_idle().await?;
    let rate = options.scaled(INSERTS_PER_SECOND);
    let noise = value(0, MIB + VALUE_BYTES);
    let started = SystemTime::now();
    let latencies = open_loop(rate, SECONDS, &async |number| {
        let offset = usize::try_from(scatter(number, MIB as u64))?;
        let put = cluster.client.put(Keys::Distinct("new").address(number), noise.slice(offset..offset + VALUE_BYTES));
        Ok(put.sibling().send().await.map(drop)?)
    })
    .await?;
    // RocksDB buffers its log until a job ends.
    cluster.wait_until_idle().await?;

    let job_starts = seconds_with_job_starts(&cluster, started)?;
    let mut busy = Vec::new();
    let mut calm = Vec::new();
    for (second, latencies) in (0..).zip(latencies.chunks(rate.try_into()?)).skip(WARMUP_SECONDS) {
        let kind = if job_starts.contains(&second) { &mut busy } else { &mut calm };
        kind.push(p99_ms(latencies.to_vec()));
    }
    ensure!(!busy.is_empty(), "no flush started in {SECONDS} s; raise --scale");

    let mut all = [busy.as_slice(), calm.as_slice()].concat();
    all.sort_by(f64::total_cmp);
    let worst = all.iter().copied().fold(0.0, f64::max);
    let mut counts = format!("{} and {} seconds", busy.len(), calm.len());
    if calm.len() < CALM_SECONDS_MIN {
        counts += ", so relative to the fastest seconds";
        calm = all[..CALM_SECONDS_MIN].to_vec();
    }
    let busy = median(busy);
    let calm = median(calm);
    let measurements =
        format!("{busy:.1} ms, {calm:.1} ms in {counts}; worst second {worst:.1} ms, median {:.1} ms", median(all));
    report("p99 of inserts, seconds with a flush or compaction / others", busy / calm, 1.5, measurements);
    Ok(())
}

/// Returns the seconds since `started` in which any node started a flush or a compaction.
fn seconds_with_job_starts(cluster: &Cluster, started: SystemTime) -> Result<BTreeSet<u64>> {
    let mut seconds = BTreeSet::new();
    for node in cluster.nodes.names() {
        for entry in fs::read_dir(cluster.nodes.data_dir(node).join("rocksdb"))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("LOG") {
                let log = fs::read(entry.path())?;
                let log = String::from_utf8_lossy(&log);
                let starts = log.lines().filter_map(job_start);
                seconds.extend(starts.filter_map(|time| Some(time.duration_since(started).ok()?.as_secs())));
            }
        }
    }
    Ok(seconds)
}

/// Returns the time of a log line if it records the start of a flush or a compaction.
fn job_start(line: &str) -> Option<SystemTime> {
    let event: Value = serde_json::from_str(line.split_once("EVENT_LOG_v1")?.1).ok()?;
    let time = UNIX_EPOCH + Duration::from_micros(event["time_micros"].as_u64()?);
    matches!(event["event"].as_str()?, "flush_started" | "compaction_started").then_some(time)
}
