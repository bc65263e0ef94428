//! The cost and speed of linearizable tables, compared with ordinary tables and with etcd.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use quorate_client::Context;

use crate::cluster::{Cluster, Servers, Usage, default_nodes};
use crate::etcd::{EtcdClient, EtcdCluster, EtcdItem, MEMBERS};
use crate::load::{Keys, Round, closed_loop, for_each, get, scatter, value};
use crate::requests::report_cpu;
use crate::{Options, ROUNDS, median, report_at_least};

const LINEARIZABLE: Keys = Keys::Distinct("items.cas");
const KEY_COUNT: u64 = 20_000;
const VALUE_BYTES: usize = 128;
const IN_FLIGHT: usize = 64;
const COUNTER_CLIENTS: usize = 256;
const ROUND_SECONDS: u64 = 2;

/// A store of numbered items.
trait Store: Servers {
    /// The context or revision that a write passes to the next one. The default is that of a new item.
    type Token: Default;

    /// Reads an item, and fails if it does not exist.
    async fn read(&self, item: u64) -> Result<()>;

    /// Replaces the value for which `token` was returned. A failed condition is an error.
    async fn write(&self, item: u64, token: Self::Token, value: Bytes) -> Result<Self::Token>;
}

/// A table with a cluster of its own, so that its background work is not attributed to another table.
struct Table {
    cluster: Cluster,
    keys: Keys,
}

impl Table {
    async fn start(options: &Options, keys: Keys) -> Result<Self> {
        Ok(Self { cluster: Cluster::start(&default_nodes(options)).await?, keys })
    }
}

impl Servers for Table {
    fn usage(&self) -> Result<Usage> {
        self.cluster.usage()
    }
}

impl Store for Table {
    type Token = Context;

    async fn read(&self, item: u64) -> Result<()> {
        get(&self.cluster.client, self.keys.address(item)).await
    }

    async fn write(&self, item: u64, token: Context, value: Bytes) -> Result<Context> {
        Ok(self.cluster.client.put(self.keys.address(item), value).context(&token).send().await?.context)
    }
}

/// An etcd cluster, and the number of members over which requests are spread. With 1, all go to the leader.
struct Etcd {
    cluster: EtcdCluster,
    spread: Cell<usize>,
}

impl Etcd {
    fn client(&self, number: u64) -> Result<&EtcdClient> {
        Ok(&self.cluster.clients[usize::try_from(number)? % self.spread.get()])
    }
}

impl Servers for Etcd {
    fn usage(&self) -> Result<Usage> {
        self.cluster.usage()
    }
}

impl Store for Etcd {
    type Token = u64;

    async fn read(&self, item: u64) -> Result<()> {
        let found = self.client(item)?.get(LINEARIZABLE.address(item).key()).await?;
        ensure!(found.value.len() == VALUE_BYTES, "a stored item was not found");
        Ok(())
    }

    async fn write(&self, item: u64, token: u64, value: Bytes) -> Result<u64> {
        self.client(item)?.compare_and_set(LINEARIZABLE.address(item).key(), token, &value).await
    }
}

/// A loaded store, and the rounds of reads and writes that are the same for all stores.
struct Workload<S: Store> {
    store: S,
    count: u64,
    duration: Duration,
    /// The items that have no write in flight, least recently written first.
    idle: RefCell<VecDeque<(u64, S::Token)>>,
}

impl<S: Store> Workload<S> {
    async fn load(options: &Options, store: S) -> Result<Self> {
        let count = options.scaled(KEY_COUNT).max(IN_FLIGHT as u64);
        let idle = RefCell::new((0..count).map(|item| (item, S::Token::default())).collect());
        let workload = Self { store, count, duration: options.round(ROUND_SECONDS), idle };
        for_each(0..count, IN_FLIGHT, async |number| workload.write_next(number).await).await?;
        Ok(workload)
    }

    async fn write_next(&self, number: u64) -> Result<()> {
        let (item, token) = self.idle.borrow_mut().pop_front().context("all items have a write in flight")?;
        let token = self.store.write(item, token, value(number, VALUE_BYTES)).await?;
        self.idle.borrow_mut().push_back((item, token));
        Ok(())
    }

    async fn reads(&self) -> Result<Round> {
        let read = async |(): &mut (), number| self.store.read(scatter(number, self.count)).await;
        closed_loop(&self.store, self.duration, &mut [(); IN_FLIGHT], read).await
    }

    async fn writes(&self) -> Result<Round> {
        let write = async |(): &mut (), number| self.write_next(number).await;
        closed_loop(&self.store, self.duration, &mut [(); IN_FLIGHT], write).await
    }
}

pub(crate) async fn cpu_cost(options: &Options) -> Result<()> {
    let plain = Workload::load(options, Table::start(options, Keys::Distinct("items")).await?).await?;
    let cas = Workload::load(options, Table::start(options, LINEARIZABLE).await?).await?;
    // New items would evict the others from the cache.
    let (growing, next_item) = (Cluster::start(&default_nodes(options)).await?, Cell::new(0));
    let create = async |(): &mut (), number| {
        let address = LINEARIZABLE.address(next_item.replace(next_item.get() + 1));
        Ok(growing.client.put(address, value(number, VALUE_BYTES)).if_absent().send().await.map(drop)?)
    };
    let [mut gets, mut reads, mut puts, mut writes, mut creates] = [const { Vec::new() }; 5];
    for _ in 0..ROUNDS {
        gets.push(plain.reads().await?.per_operation.cpu_us);
        reads.push(cas.reads().await?.per_operation.cpu_us);
        puts.push(plain.writes().await?.per_operation.cpu_us);
        writes.push(cas.writes().await?.per_operation.cpu_us);
        creates.push(closed_loop(&growing, cas.duration, &mut [(); IN_FLIGHT], create).await?.per_operation.cpu_us);
    }
    report_cpu("CPU of a `.cas` read / ordinary get", reads, gets, 1.2);
    report_cpu("CPU of a repeated `.cas` write / ordinary put with context", writes, puts.clone(), 1.4);
    report_cpu("CPU of a `.cas` create / ordinary put with context", creates, puts, 2.4);
    Ok(())
}

pub(crate) async fn versus_etcd(options: &Options) -> Result<()> {
    let ours = Workload::load(options, Table::start(options, LINEARIZABLE).await?).await?;
    let etcd = Etcd { cluster: EtcdCluster::start(&options.dir).await?, spread: Cell::new(1) };
    let theirs = Workload::load(options, etcd).await?;
    let (cluster, etcd) = (&ours.store.cluster, &theirs.store);
    compare("Linearizable reads", 2.0, etcd, async || ours.reads().await, async || theirs.reads().await).await?;
    let figure = "Compare-and-set on distinct keys";
    compare(figure, 1.3, etcd, async || ours.writes().await, async || theirs.writes().await).await?;
    let figure = format!("Increments of one counter by {COUNTER_CLIENTS} clients");
    let duration = ours.duration;
    compare(&figure, 10.0, etcd, async || adds(cluster, duration).await, async || etcd_adds(etcd, duration).await).await
}

/// Alternates between Quorate, etcd's leader and all etcd members, and compares Quorate with the faster of the two.
async fn compare(
    figure: &str,
    target: f64,
    etcd: &Etcd,
    quorate_round: impl AsyncFn() -> Result<Round>,
    etcd_round: impl AsyncFn() -> Result<Round>,
) -> Result<()> {
    let [mut quorate, mut leader, mut all] = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        quorate.push(quorate_round().await?);
        for (spread, rounds) in [(1, &mut leader), (MEMBERS, &mut all)] {
            etcd.spread.set(spread);
            rounds.push(etcd_round().await?);
        }
    }
    let rate = |rounds: &[Round]| median(rounds.iter().map(|round| round.per_second).collect());
    let ratio = rate(&quorate) / rate(&leader).max(rate(&all));
    let [quorate, leader, all] = [quorate, leader, all].map(|rounds| {
        let cpu_us = median(rounds.iter().map(|round| round.per_operation.cpu_us).collect());
        format!("{:.0}/s ({cpu_us:.1} us of CPU)", rate(&rounds))
    });
    let measurements = format!("{quorate}; etcd's leader {leader}, all members {all}");
    report_at_least(format!("{figure}, Quorate / etcd {}", etcd.cluster.version), ratio, target, measurements);
    Ok(())
}

/// Runs a round of atomic additions, and verifies the final count.
async fn adds(cluster: &Cluster, duration: Duration) -> Result<Round> {
    let counter = Keys::Distinct("counters.cas").address(0);
    let add = async |delta| cluster.client.add(counter.clone(), delta).send().await.map(|added| added.sum);
    let expected = Cell::new(add(0).await?);
    let round = closed_loop(cluster, duration, &mut [(); COUNTER_CLIENTS], async |(), _| {
        add(1).await?;
        expected.set(expected.get() + 1);
        Ok(())
    })
    .await?;
    let found = add(0).await?;
    ensure!(found == expected.get(), "Quorate's counter is {found} instead of {}", expected.get());
    Ok(round)
}

/// Runs a round of transactions that try to increment a counter, and verifies the final count. Only successful
/// transactions count as operations.
async fn etcd_adds(etcd: &Etcd, duration: Duration) -> Result<Round> {
    const KEY: &[u8] = b"counter";
    let count =
        |item: &EtcdItem| anyhow::Ok(if item.revision == 0 { 0_u64 } else { str::from_utf8(&item.value)?.parse()? });
    let (initial, added) = (etcd.client(0)?.get(KEY).await?, Cell::new(0));
    let mut clients: Vec<_> = (0..).zip(vec![initial.clone(); COUNTER_CLIENTS]).collect();
    let mut round = closed_loop(etcd, duration, &mut clients, async |(client, known), _| {
        let next = (count(known)? + 1).to_string().into_bytes();
        if etcd.client(*client)?.compare_exchange(KEY, known, next).await? {
            added.set(added.get() + 1);
        }
        Ok(())
    })
    .await?;
    let (found, expected) = (count(&etcd.client(0)?.get(KEY).await?)?, count(&initial)? + added.get());
    ensure!(found == expected, "etcd's counter is {found} instead of {expected}");
    let attempts = round.operations / added.get() as f64;
    round.per_second /= attempts;
    round.per_operation.cpu_us *= attempts;
    Ok(round)
}
