//! The time that the clients of a linearizable item need to move away from its first owner.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use quorate_bench::cluster::{LocalCluster, LocalClusterOptions, NodeAction, PortBlock};
use quorate_client::Client;
use tokio::time::{sleep, sleep_until};

use crate::cluster::default_nodes;
use crate::fault_proxy::{FaultProxy, LinkFault, NodePorts, ProxyPeer};
use crate::http::{HttpConnection, item_path};
use crate::load::{Keys, get};
use crate::{Options, median, report};

/// The delay of each packet to and from a slow node. A request that takes less than this is served at normal speed.
const DELAY: Duration = Duration::from_millis(50);
/// The pause after each request, which keeps the load from saturating the machine.
const THINK_TIME: Duration = Duration::from_millis(5);
const BEFORE_FAULT: Duration = Duration::from_millis(500);
/// The seconds of load after the fault. They outlast the time after which a slow node can regain its rank.
const SECONDS_AFTER_FAULT: u64 = 4;
/// The number of rounds per case, each with a new cluster.
const ROUNDS: u64 = 3;

/// The fault of the first owner.
#[derive(Clone, Copy)]
enum Fault {
    Signal(NodeAction),
    Delay,
}

/// The way in which clients reach the item.
#[derive(Clone, Copy)]
enum Route {
    RustClient,
    /// Over HTTP, divided between the two other owners.
    Http,
}

/// A completed request.
struct Sample {
    finished: Instant,
    latency: Duration,
    failed: bool,
}

/// The result of one round.
struct Recovery {
    /// The time from the fault to the end of the last request that failed or took longer than [`DELAY`].
    seconds: f64,
    errors: usize,
    /// The median latency before the fault and in the last second.
    latency_ms: [f64; 2],
}

pub(crate) async fn recovery_time(options: &Options) -> Result<()> {
    let faults = [
        ("killed", Fault::Signal(NodeAction::Kill)),
        ("paused", Fault::Signal(NodeAction::Stop)),
        ("slow", Fault::Delay),
    ];
    // A single writer has no concurrent requests that could reveal a faster owner.
    let loads = [("1 writer", 1), ("4 writers and 4 readers", 8)];
    for (state, fault) in faults {
        for (via, route) in [("Rust client", Route::RustClient), ("HTTP to the other nodes", Route::Http)] {
            for (load, workers) in loads {
                let mut rounds = Vec::new();
                for _ in 0..options.scaled(ROUNDS) {
                    rounds.push(run_round(options, fault, route, workers).await?);
                }
                report_rounds(&format!("Seconds to leave a {state} first owner, {via}, {load}"), &rounds);
            }
        }
    }
    Ok(())
}

fn report_rounds(figure: &str, rounds: &[Recovery]) {
    let seconds: Vec<_> = rounds.iter().map(|round| round.seconds).collect();
    let worst = seconds.iter().copied().fold(0.0, f64::max);
    let errors: usize = rounds.iter().map(|round| round.errors).sum();
    let [before, after] = [0, 1].map(|phase| median(rounds.iter().map(|round| round.latency_ms[phase]).collect()));
    let measurements =
        format!("worst round {worst:.2}; {errors} errors; p50 {before:.1} ms before, {after:.1} ms after");
    report(figure, median(seconds), 1.0, measurements);
}

async fn start_behind_proxy(options: &Options) -> Result<(LocalCluster, FaultProxy)> {
    let nodes = LocalClusterOptions { proxy_port_offset: 5, partitions: 2, ..default_nodes(options) };
    let ports = PortBlock::reserve().context("no ports are free")?;
    let node_ports = |real| NodePorts { real, advertised: nodes.advertised(real), ports: 1 + nodes.shards };
    let proxy = FaultProxy::start(&[0, 1, 2].map(|node| node_ports(ports.control(node))));
    Ok((LocalCluster::start_on(ports, &nodes).await?, proxy))
}

async fn run_round(options: &Options, fault: Fault, route: Route, workers: usize) -> Result<Recovery> {
    let (mut nodes, proxy) = start_behind_proxy(options).await?;
    let (address, setup) = (Keys::Distinct("failover.cas").address(0), Client::connect(nodes.client_options()).await?);
    setup.put(address.clone(), "value").send().await?;
    let name = setup.inspect(&address, None).await?.replicas.swap_remove(0).name;
    let owner = nodes.names().iter().position(|node| *node == name).context("the first owner is unknown")?;
    let others = [(owner + 1) % 3, (owner + 2) % 3];
    // The inspection has connected `setup` to all owners, which an application's client would not be.
    let client = Client::connect(nodes.client_options()).await?;
    let (listeners, token, path) = (nodes.http_addresses(), nodes.http_token().to_owned(), item_path(&address));

    let fault_at = Instant::now() + BEFORE_FAULT;
    let end = fault_at + options.round(SECONDS_AFTER_FAULT);
    let work = async |worker: usize| {
        let mut http = HttpConnection::open(listeners[others[worker / 2 % 2]], Some(&token)).await?;
        let (is_writer, mut samples) = (worker.is_multiple_of(2), Vec::new());
        while Instant::now() < end {
            let started = Instant::now();
            let result = match (route, is_writer) {
                (Route::RustClient, true) => {
                    client.put(address.clone(), "value").send().await.map(drop).map_err(Into::into)
                }
                (Route::RustClient, false) => get(&client, address.clone()).await,
                (Route::Http, true) => http.request("PUT", &path, b"value").await.map(drop),
                (Route::Http, false) => http.request("GET", &path, &[]).await.map(drop),
            };
            let finished = Instant::now();
            ensure!(result.is_ok() || finished >= fault_at, "a request failed before the fault: {result:?}");
            samples.push(Sample { finished, latency: finished - started, failed: result.is_err() });
            sleep(THINK_TIME).await;
        }
        Ok(samples)
    };
    let inject = async {
        sleep_until(fault_at.into()).await;
        match fault {
            Fault::Signal(action) => drop(nodes.apply(&name, action)?),
            Fault::Delay => {
                let (owner, delay) = (ProxyPeer::Node(owner), LinkFault { delay: DELAY, ..LinkFault::default() });
                for peer in others.map(ProxyPeer::Node).into_iter().chain([ProxyPeer::Clients(0)]) {
                    proxy.set_fault(owner, peer, delay);
                    proxy.set_fault(peer, owner, delay);
                }
            }
        }
        anyhow::Ok(())
    };
    let (samples, ()) = tokio::try_join!(try_join_all((0..workers).map(&work)), inject)?;
    summarize(&samples.into_iter().flatten().collect::<Vec<_>>(), fault_at, end)
}

fn summarize(samples: &[Sample], fault_at: Instant, end: Instant) -> Result<Recovery> {
    let median_ms = |is_selected: &dyn Fn(Instant) -> bool| {
        let selected = samples.iter().filter(|sample| is_selected(sample.finished));
        let latencies: Vec<_> = selected.map(|sample| sample.latency.as_secs_f64() * 1e3).collect();
        ensure!(!latencies.is_empty(), "too few requests finished; repeat the run on an idle machine");
        Ok(median(latencies))
    };
    let affected = samples.iter().filter(|sample| sample.failed || sample.latency > DELAY);
    Ok(Recovery {
        seconds: (affected.map(|sample| sample.finished).fold(fault_at, Instant::max) - fault_at).as_secs_f64(),
        errors: samples.iter().filter(|sample| sample.failed).count(),
        latency_ms: [median_ms(&|at| at < fault_at)?, median_ms(&|at| at + Duration::from_secs(1) > end)?],
    })
}
