//! Keys, values, and closed-loop load.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::Client;
use quorate_protocol::types::Address;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::cluster::Servers;

/// Maps `number` to a uniformly distributed number below `bound`.
pub(crate) fn scatter(number: u64, bound: u64) -> u64 {
    xxh3_64(&number.to_le_bytes()) % bound
}

/// Returns an incompressible value that depends on `seed`. `bytes` must be a multiple of 8.
pub(crate) fn value(seed: u64, bytes: usize) -> Bytes {
    let seed = scatter(seed, u64::MAX);
    let words: Vec<_> = (0..bytes / 8).map(|word| xxh3_64_with_seed(&word.to_le_bytes(), seed).to_le_bytes()).collect();
    words.into_flattened().into()
}

/// Runs `operation` for each number, `in_flight` at a time.
pub(crate) async fn for_each(
    numbers: impl IntoIterator<Item = u64>,
    in_flight: usize,
    operation: impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    stream::iter(numbers).map(Ok).try_for_each_concurrent(in_flight, |number| operation(number)).await
}

/// Reads an item, and fails if it does not exist.
pub(crate) async fn get(client: &Client, address: Address) -> Result<()> {
    ensure!(!client.get(address).send().await?.is_absent(), "a stored item was not found");
    Ok(())
}

/// The result of a round of closed-loop load.
pub(crate) struct Round {
    pub operations: f64,
    pub per_second: f64,
    /// The CPU time of all servers, divided by the number of operations.
    pub cpu_us: f64,
}

/// Has each worker run `operation` repeatedly for `duration`. Operations are numbered from 0.
pub(crate) async fn closed_loop<W>(
    cluster: &impl Servers,
    duration: Duration,
    workers: &mut [W],
    operation: impl AsyncFn(&mut W, u64) -> Result<()>,
) -> Result<Round> {
    let cpu_before = cluster.cpu_us()?;
    let started = Instant::now();
    let count = Cell::new(0);
    let run = async |worker: &mut W| {
        while started.elapsed() < duration {
            operation(worker, count.replace(count.get() + 1)).await?;
        }
        anyhow::Ok(())
    };
    workers.iter_mut().map(&run).collect::<FuturesUnordered<_>>().try_collect::<()>().await?;
    let operations = count.get() as f64;
    let cpu_us = (cluster.cpu_us()? - cpu_before) / operations;
    Ok(Round { operations, per_second: operations / started.elapsed().as_secs_f64(), cpu_us })
}
