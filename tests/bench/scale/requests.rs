//! The cost of particular requests on three default nodes: hot keys, HTTP, listings, reverse ranges and queues.

use std::cell::Cell;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use quorate_protocol::types::Address;

use crate::cluster::{Cluster, default_nodes};
use crate::http::item_path;
use crate::load::{Keys, closed_loop, fill, get, scatter, value};
use crate::{KIB, Options, ROUNDS, median, report};

pub(crate) async fn hot_key(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let refused = Cell::new(0_u32);
    let puts = async |table, keys| {
        closed_loop(&cluster, options.round(5), &mut [(); 128], async |(), number| {
            let put = cluster.client.put(Keys::Distinct(table).address(number % keys), value(number, KIB));
            if put.send().await.is_err() {
                refused.set(refused.get() + 1);
            }
            Ok(())
        })
        .await
    };
    let (one, many) = (puts("one", 1).await?, puts("many", 20_000).await?);
    let rates = format!("{:.0} puts/s on one key, {:.0} on many", one.per_second, many.per_second);
    let (one, many) = (one.per_operation.written, many.per_operation.written);
    report("Bytes written per put, 128 writers on one key / many", one / many, 3.0, format!("{one:.0}, {many:.0}"));
    report("Puts refused, 128 writers", refused.get().into(), 0.0, rates);
    Ok(())
}

pub(crate) async fn http_get(options: &Options) -> Result<()> {
    const IN_FLIGHT: usize = 64;
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let (keys, count, duration) = (Keys::Distinct("http"), options.scaled(30_000), options.round(2));
    fill(&cluster.client, keys, 0..count, KIB).await?;
    let address = |number| keys.address(scatter(number, count));
    let (mut native, mut http) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let request = async |(): &mut (), number| get(&cluster.client, address(number)).await;
        native.push(closed_loop(&cluster, duration, &mut [(); IN_FLIGHT], request).await?.per_operation.cpu_us);
        let mut connections = try_join_all((0..IN_FLIGHT).map(|worker| cluster.http(worker % 3))).await?;
        let round = closed_loop(&cluster, duration, &mut connections, async |connection, number| {
            connection.request("GET", &item_path(&address(number)), &[]).await.map(drop)
        });
        http.push(round.await?.per_operation.cpu_us);
    }
    report_cpu("CPU of a get, HTTP / native", http, native, 2.5);
    Ok(())
}

pub(crate) async fn listing_and_reverse_range(options: &Options) -> Result<()> {
    let (small, wide) = (Keys::Distinct("small"), Keys::Wide("wide"));
    let (alone, shared) =
        (Cluster::start(&default_nodes(options)).await?, Cluster::start(&default_nodes(options)).await?);
    fill(&alone.client, small, 0..10, 128).await?;
    fill(&shared.client, small, 0..10, 128).await?;
    fill(&shared.client, Keys::Distinct("large"), 0..options.scaled(1_000_000), 128).await?;
    let mut costs = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (cluster, costs) in [&shared, &alone].into_iter().zip(&mut costs) {
            let list = async |(): &mut (), _| {
                let page = cluster.client.keys(small.address(0).table(), None, 100).await?;
                ensure!(page.keys.len() == 10, "the listing has {} keys", page.keys.len());
                Ok(())
            };
            costs.push(closed_loop(cluster, options.round(1), &mut [()], list).await?.per_operation.cpu_us);
        }
    }
    let [shared_costs, alone_costs] = costs;
    report_cpu("CPU of listing 10 items, next to a million / alone", shared_costs, alone_costs, 2.0);
    drop(alone);

    fill(&shared.client, wide, 0..10_000, 128).await?;
    reverse_range(options, &shared, "repeated", || Ok(wide.address(0))).await?;
    // Nodes cache where a range ends. A new lower bound makes each read as expensive as the first one.
    let reads = Cell::new(0_u64);
    reverse_range(options, &shared, "first read", || {
        let (first, sort) = (wide.address(0), format!("-{}", reads.replace(reads.get() + 1)));
        Ok(Address::new(first.table().as_bytes().clone(), first.key().clone(), sort.into())?)
    })
    .await
}

async fn reverse_range(
    options: &Options,
    cluster: &Cluster,
    kind: &str,
    first: impl Fn() -> Result<Address>,
) -> Result<()> {
    let (mut reverse, mut forward) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        for (is_reverse, costs) in [(true, &mut reverse), (false, &mut forward)] {
            let read = async |(): &mut (), _| {
                let range = cluster.client.range(first()?).limit(10);
                let page = if is_reverse { range.reverse() } else { range }.send().await?;
                ensure!(page.items.len() == 10, "the page has {} items", page.items.len());
                Ok(())
            };
            costs.push(closed_loop(cluster, options.round(1), &mut [(); 16], read).await?.per_operation.cpu_us);
        }
    }
    report_cpu(&format!("CPU of a range of 10 in 10,000 items, reverse / forward, {kind}"), reverse, forward, 2.0);
    Ok(())
}

/// Compares queues that have a long history of deletes with new ones. Each operation appends an item, reads from the
/// consumer's position and deletes the item.
pub(crate) async fn queue(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let client = &cluster.client;
    let consume = async |(queue, position): &mut (String, u64), number| {
        let head = Address::new("queues".into(), queue.clone().into(), format!("{position:012}").into())?;
        client.put(head.clone(), value(number, 128)).sibling().send().await?;
        let page = client.range(head.clone()).limit(10).send().await?;
        ensure!(page.items.len() == 1, "the queue has {} items", page.items.len());
        client.delete(head).send().await?;
        *position += 1;
        Ok(())
    };
    let queues = |name: &str| (0..8).map(|queue| (format!("{name}-{queue}"), 0)).collect::<Vec<_>>();
    let (mut old_queues, mut old, mut new) = (queues("old"), Vec::new(), Vec::new());
    closed_loop(&cluster, options.round(20), &mut old_queues, consume).await?;
    let deletes = old_queues[0].1;
    for round in 0..ROUNDS {
        for (queues, costs) in [(&mut old_queues, &mut old), (&mut queues(&round.to_string()), &mut new)] {
            costs.push(closed_loop(&cluster, options.round(1), queues, consume).await?.per_operation.cpu_us);
        }
    }
    report_cpu(&format!("CPU per queue item, after {deletes} deletes / new queue"), old, new, 1.5);
    Ok(())
}

pub(crate) fn report_cpu(figure: &str, measured: Vec<f64>, reference: Vec<f64>, target: f64) {
    let (measured, reference) = (median(measured), median(reference));
    report(figure, measured / reference, target, format!("{measured:.1} us, {reference:.1} us"));
}
