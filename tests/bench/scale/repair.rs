//! The bytes that three model nodes read to recover from a crash and to repair missed writes.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use quorate_bench::cluster::NodeAction;
use quorate_protocol::types::Address;

use crate::cluster::{Cluster, Servers as _, Usage, model_nodes, wait_for};
use crate::load::{Keys, fill, for_each, scatter, value};
use crate::{KIB, Options, mib, report};

/// The name and the index of the node that fails.
const VICTIM: &str = "n3";
const VICTIM_INDEX: usize = 2;
/// The node misses a write to one item in this many. The items are scattered, so each is in a different block.
const MISSED_ONE_IN: u64 = 50;

/// Whether the nodes keep hints for missed writes, or rely on anti-entropy alone.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Hints {
    Enabled,
    Disabled,
}

pub(crate) async fn missed_writes(options: &Options, keys: Keys, hints: Hints) -> Result<()> {
    let mut nodes = model_nodes(options, 3);
    let (count, shape) = match keys {
        Keys::Distinct(_) | Keys::Tens(_) => (options.scaled(500_000), "keys"),
        Keys::Wide(_) => (options.scaled(1_000_000), "sort keys of one key"),
    };
    let mode = match hints {
        Hints::Enabled => "",
        Hints::Disabled => {
            nodes.storage.push(("hint_bytes_max", "0 B"));
            ", without hints"
        }
    };
    let mut cluster = Cluster::start(&nodes).await?;
    fill(&cluster.client, keys, 0..count, KIB).await?;
    cluster.wait_until_idle().await?;

    // This restart also empties the write-ahead log, so that its replay does not count as repair below.
    let (read, stored) = (crash(&mut cluster, nodes.partitions).await?, cluster.stored_bytes(VICTIM)?);
    if let Hints::Enabled = hints {
        let figure = format!("Bytes read after `kill -9` / stored, {count} {shape}");
        report(figure, read / stored, 0.15, format!("{}, {}", mib(read), mib(stored)));
    }
    cluster.wait_until_idle().await?;

    cluster.nodes.apply(VICTIM, NodeAction::Kill)?;
    let missed = (0..count / MISSED_ONE_IN).map(|group| group * MISSED_ONE_IN + scatter(group, MISSED_ONE_IN));
    for_each(missed.clone(), 64, async |number| {
        cluster.client.put(keys.address(number), value(count + number, KIB)).send().await?;
        Ok(())
    })
    .await?;
    cluster.wait_until_idle().await?;

    let (before, started) = (cluster.usage()?, Instant::now());
    cluster.nodes.apply(VICTIM, NodeAction::Restart)?;
    // Inspecting an item reads from disk, so only a sample is inspected until the measurement has ended.
    for number in missed.clone().step_by(200) {
        wait_for("the repair", async || check_repaired(&cluster, &keys.address(number)).await).await?;
    }
    let seconds = started.elapsed().as_secs_f64();
    cluster.wait_until_idle().await?;
    let read = (cluster.usage()? - before).read;
    for_each(missed.clone(), 16, async |number| check_repaired(&cluster, &keys.address(number)).await).await?;

    let missed = (missed.count() * KIB) as f64;
    let measurements = format!("{} in {seconds:.1} s, {}", mib(read), mib(missed));
    report(format!("Bytes read to repair / missed, 2% of {count} {shape}{mode}"), read / missed, 30.0, measurements);
    Ok(())
}

/// Kills and restarts a node. Returns the bytes that it read until all of its Merkle trees were ready.
async fn crash(cluster: &mut Cluster, partitions: u32) -> Result<f64> {
    cluster.nodes.apply(VICTIM, NodeAction::Kill)?;
    let process = cluster.nodes.apply(VICTIM, NodeAction::Restart)?.context("the node did not restart")?;
    wait_for("the Merkle trees", async || {
        let loaded = cluster.metric(VICTIM_INDEX, "quorate_merkle_trees_loaded_total").await?;
        let built = cluster.metric(VICTIM_INDEX, "quorate_merkle_trees_built_total").await?;
        ensure!(loaded + built >= partitions.into(), "{loaded} were loaded and {built} were built");
        Ok(())
    })
    .await?;
    Ok(Usage::of([process.pid])?.read)
}

/// Fails unless all three nodes have the same copy of the item. Unlike a get, this triggers no read repair.
async fn check_repaired(cluster: &Cluster, address: &Address) -> Result<()> {
    let inspection = cluster.client.inspect(address, None).await?;
    let join = inspection.join();
    let current = inspection.replicas.iter().filter(|copy| copy.lag(&join).is_some_and(|lag| !lag.is_behind())).count();
    ensure!(current == 3, "{address:?} is current on {current} of 3 nodes");
    Ok(())
}
