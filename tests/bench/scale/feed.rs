//! The change feed on three default nodes: the cost of the logs, of a busy watch and of idle watches.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_bench::cluster::LocalClusterOptions;
use quorate_client::{ClientItemStore, Versions, Watch, WatchEvent};
use quorate_protocol::types::Address;

use crate::cluster::{Cluster, Servers as _, Usage, default_nodes, wait_for};
use crate::http::HttpConnection;
use crate::load::{Keys, closed_loop, value};
use crate::requests::report_cpu;
use crate::{KIB, Options, ROUNDS, report};

const WRITES_PER_SECOND: u64 = 1_000;
const IDLE_WATCHES: usize = 200;
const IDLE_TABLE: &str = "idle";

pub(crate) async fn figures(options: &Options) -> Result<()> {
    put_cost(options).await?;
    let cluster = Cluster::start(&default_nodes(options)).await?;
    busy_watch(options, &cluster, "distinct keys", Keys::Distinct("distinct"), u64::MAX).await?;
    busy_watch(options, &cluster, "distinct keys of a .cas table", Keys::Distinct("distinct.cas"), u64::MAX).await?;
    busy_watch(options, &cluster, "20 keys", Keys::Distinct("hot"), 20).await?;
    idle_watches(options, &cluster).await
}

async fn put_cost(options: &Options) -> Result<()> {
    let logged = Cluster::start(&default_nodes(options)).await?;
    let unlogged = Cluster::start(&LocalClusterOptions { feed_logs: false, ..default_nodes(options) }).await?;
    let mut costs = [Vec::new(), Vec::new()];
    // The target is close to the noise, so this takes more rounds than usual.
    for _ in 0..=2 * ROUNDS {
        for (cluster, costs) in [&logged, &unlogged].into_iter().zip(&mut costs) {
            let put = async |(): &mut (), number| {
                cluster.client.put(Keys::Distinct("puts").address(number % 20_000), value(number, KIB)).send().await?;
                Ok(())
            };
            costs.push(closed_loop(cluster, options.round(2), &mut [(); 64], put).await?.per_operation.cpu_us);
        }
    }
    let [logged, unlogged] = costs;
    report_cpu("CPU of a put, with / without feed logs", logged, unlogged, 1.03);
    Ok(())
}

/// Returns a watch that has passed its first checkpoint.
async fn start_watch(cluster: &Cluster, keys: Keys) -> Result<Watch<ClientItemStore>> {
    let mut watch = cluster.client.watch(keys.address(0).table()).start()?;
    watch.next().await?;
    Ok(watch)
}

/// Starts `write` at a fixed rate for `duration`, with the write's number and the time at which it was due.
async fn open_loop(
    options: &Options,
    duration: Duration,
    write: impl AsyncFn(u64, Instant) -> Result<()>,
) -> Result<()> {
    let rate = options.scaled(WRITES_PER_SECOND);
    let started = Instant::now();
    let due = stream::iter(0..rate * duration.as_secs()).then(|number| async move {
        let at = started + Duration::from_micros(number * 1_000_000 / rate);
        tokio::time::sleep_until(at.into()).await;
        Ok((number, at))
    });
    due.try_for_each_concurrent(None, |(number, at)| write(number, at)).await
}

/// Measures the reads of one watch, and the time from the start of a write until it delivers that state or a later one.
async fn busy_watch(options: &Options, cluster: &Cluster, label: &str, keys: Keys, key_count: u64) -> Result<()> {
    let gets = async || cluster.settled_total("quorate_requests_total{operation=\"get\"}").await;
    let gets_before = gets().await?;
    let mut watch = start_watch(cluster, keys).await?;
    let undelivered = RefCell::new(BTreeMap::<Address, Vec<(u64, Instant)>>::new());
    let is_writing = Cell::new(true);
    let write = async |number: u64, at| {
        let address = keys.address(number % key_count);
        undelivered.borrow_mut().entry(address.clone()).or_default().push((number, at));
        cluster.client.put(address, [number.to_be_bytes(); 16].concat()).send().await?;
        Ok(())
    };
    let load = async { open_loop(options, options.round(12), write).await.map(|()| is_writing.set(false)) };
    let mut delays = Vec::new();
    let consumer = async {
        while is_writing.get() || !undelivered.borrow().is_empty() {
            let WatchEvent::Change(change) = watch.next().await? else { continue };
            let values = Versions::from(change.item).values;
            let newest =
                values.iter().filter_map(|value| value.bytes.first_chunk().copied().map(u64::from_be_bytes)).max();
            let mut undelivered = undelivered.borrow_mut();
            let Some(writes) = undelivered.get_mut(&change.address) else { continue };
            delays.extend(writes.extract_if(.., |(number, _)| Some(*number) <= newest).map(|(_, at)| at.elapsed()));
            if writes.is_empty() {
                undelivered.remove(&change.address);
            }
        }
        anyhow::Ok(())
    };
    let both =
        tokio::time::timeout(options.round(12) + Duration::from_secs(60), async { tokio::try_join!(load, consumer) });
    both.await.context("some writes were not delivered")??;
    // The entries of the slowest owner may cause further reads.
    tokio::select! {
        result = drain(&mut watch) => result?,
        () = tokio::time::sleep(Duration::from_secs(1)) => {}
    }
    let reads = gets().await? - gets_before;
    let writes = delays.len() as f64;
    report(
        format!("Reads per write of a watch, {label}"),
        reads / writes,
        1.3,
        format!("{reads} reads, {writes} writes"),
    );
    delays.sort();
    let [p50, p99] = [50, 99].map(|percent| delays[delays.len() * percent / 100].as_secs_f64() * 1e3);
    let rate = options.scaled(WRITES_PER_SECOND);
    report(format!("Delay of a watch in ms, p99, {label}"), p99, 1_000.0, format!("p50 {p50:.1} ms, {rate} writes/s"));
    Ok(())
}

async fn drain(watch: &mut Watch<ClientItemStore>) -> Result<()> {
    loop {
        watch.next().await?;
    }
}

/// Compares the CPU load with and without watches of a table that is never written.
async fn idle_watches(options: &Options, cluster: &Cluster) -> Result<()> {
    let baseline = loads(options, cluster, "none").await?;
    let report_loads = |api: &str, loads: [CpuLoad; 2]| {
        for ((load, baseline), state) in loads.iter().zip(&baseline).zip(["quiet", "another table is written"]) {
            let CpuLoad { servers, client } = load;
            let text = format!(
                "servers {servers:.1}% and {:.1}% without, client {client:.1}% and {:.1}% without",
                baseline.servers, baseline.client
            );
            report(
                format!("CPU of {IDLE_WATCHES} idle watches in %, {api}, {state}"),
                servers - baseline.servers,
                5.0,
                text,
            );
        }
    };

    let mut watches = try_join_all((0..IDLE_WATCHES).map(|_| start_watch(cluster, Keys::Distinct(IDLE_TABLE)))).await?;
    // With this many futures, `try_join_all` polls only those that were woken.
    tokio::select! {
        result = try_join_all(watches.iter_mut().map(drain)) => drop(result?),
        loads = loads(options, cluster, "native") => report_loads("native", loads?),
    }
    drop(watches);
    wait_for("the polls to end", async || {
        ensure!(cluster.settled_total("quorate_feed_polls_waiting").await? < 1.0, "some are waiting");
        Ok(())
    })
    .await?;

    let open = async |_| cluster.http(0).await?.open_stream(&format!("/v1/watch/{IDLE_TABLE}")).await;
    let streams = try_join_all((0..IDLE_WATCHES).map(open)).await?;
    let measure = async {
        let loads = loads(options, cluster, "http").await?;
        ensure!(cluster.metric(0, "quorate_http_watches").await? >= IDLE_WATCHES as f64, "a watch has ended");
        anyhow::Ok(loads)
    };
    tokio::select! {
        result = try_join_all(streams.into_iter().map(HttpConnection::drain)) => drop(result?),
        loads = measure => report_loads("HTTP", loads?),
    }
    Ok(())
}

/// The CPU time of all servers and of this process, in percent of one core.
struct CpuLoad {
    servers: f64,
    client: f64,
}

/// Returns the load of a quiet cluster, and that while `table` is written. Each period spans whole polls.
async fn loads(options: &Options, cluster: &Cluster, table: &'static str) -> Result<[CpuLoad; 2]> {
    let quiet = load_during(cluster, async {
        tokio::time::sleep(options.round(10)).await;
        Ok(())
    });
    let write = async |number, _| {
        cluster.client.put(Keys::Distinct(table).address(number), value(number, 128)).send().await?;
        Ok(())
    };
    Ok([quiet.await?, load_during(cluster, open_loop(options, options.round(20), write)).await?])
}

async fn load_during(cluster: &Cluster, work: impl Future<Output = Result<()>>) -> Result<CpuLoad> {
    let own_usage = || Usage::of([std::process::id()]);
    let started = Instant::now();
    let servers = cluster.usage()?;
    let client = own_usage()?;
    work.await?;
    let percent = |used: Usage| used.cpu_us / started.elapsed().as_secs_f64() / 1e4;
    Ok(CpuLoad { servers: percent(cluster.usage()? - servers), client: percent(own_usage()? - client) })
}
