//! The limits that depend on a node's disk and on its number of cores.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_bench::cluster::LocalClusterOptions;

use crate::cluster::{Cluster, default_nodes, model_nodes};
use crate::load::{Keys, closed_loop, fill, get, scatter};
use crate::{KIB, Options, ROUNDS, median, report, report_at_least};

const KEYS: Keys = Keys::Distinct("items");

/// Compares the default read pool with fixed sizes, on a disk that takes a millisecond for each read.
pub(crate) async fn slow_disk(options: &Options) -> Result<()> {
    let dir = tempfile::tempdir_in(&options.dir)?;
    let shim = dir.path().join("io_faults.so");
    let rule = dir.path().join("rule");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/io_faults.c");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&shim).status()?;
    ensure!(compiled.success(), "failed to compile {source}");
    let count = options.scaled(200_000);
    let mut nodes = Vec::new();
    for threads in [None, Some(16), Some(32), Some(64)] {
        let setting = threads.map(|threads| format!("QUORATE_STORAGE_READ_THREADS={threads}")).unwrap_or_default();
        let environment = format!("LD_PRELOAD='{}' IO_FAULT='{}' {setting}", shim.display(), rule.display());
        let script = dir.path().join(nodes.len().to_string());
        fs::write(&script, format!("#!/bin/sh\nexec env {environment} '{}' \"$@\"\n", options.server.display()))?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        let cluster = Cluster::start(&LocalClusterOptions { server: Some(script), ..model_nodes(options, 1) }).await?;
        fill(&cluster.client, KEYS, 0..count, KIB).await?;
        cluster.wait_until_idle().await?;
        nodes.push((cluster, Vec::new()));
    }
    symlink("lag read .sst", &rule)?;
    for round in 0..ROUNDS as u64 {
        for (cluster, rates) in &mut nodes {
            let read = async |(): &mut (), number| {
                get(&cluster.client, KEYS.address(scatter(round << 32 | number, count))).await
            };
            rates.push(closed_loop(cluster, options.round(1), &mut [(); 128], read).await?.per_second);
        }
    }
    let rates: Vec<_> = nodes.into_iter().map(|(_, rates)| median(rates)).collect();
    let best = rates[1..].iter().copied().fold(0.0, f64::max);
    let measurements = format!("{:.0}/s; with 16, 32 and 64 threads {:.0?}", rates[0], &rates[1..]);
    report_at_least("Uncached gets at 1 ms per read, default / best setting", rates[0] / best, 0.8, measurements);
    Ok(())
}

pub(crate) async fn connections(options: &Options) -> Result<()> {
    let count = async |shards| {
        let cluster = Cluster::start(&LocalClusterOptions { shards, ..default_nodes(options) }).await?;
        fill(&cluster.client, KEYS, 0..2_000, 128).await?;
        cluster.client.clone().close().await;
        cluster.wait_until_idle().await?;
        anyhow::Ok(cluster.settled_total("quorate_quic_connections").await? / 3.0)
    };
    let many = count(8).await?;
    let few = count(1).await?;
    report("Connections of a node, 8 shards / 1", many / few, 8.0, format!("{many:.0}, {few:.0}"));
    Ok(())
}
