//! The speed of a linearizable table, compared with etcd.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use quorate_client::{ClientError, Context, Versions};
use quorate_protocol::types::Address;

use crate::cluster::{Cluster, Servers, default_nodes};
use crate::etcd::{EtcdCluster, EtcdItem, MEMBERS};
use crate::load::{Round, closed_loop, for_each, get, scatter, value};
use crate::{Options, ROUNDS, median};

const KEY_COUNT: u64 = 20_000;
const VALUE_BYTES: usize = 128;
const IN_FLIGHT: usize = 64;
const COUNTER_CLIENTS: usize = 16;
/// The item that holds the counter, as a decimal number.
const COUNTER: u64 = u64::MAX;
const ROUND_SECONDS: u64 = 2;

fn address(item: u64) -> Address {
    Address::new("items.cas".into(), format!("{item:012}").into(), Bytes::new()).expect("the key is short")
}

/// A store of numbered items.
trait Store: Servers {
    /// The context or revision that a write passes to the next one. The default is that of a new item.
    type Token: Clone + Default;

    /// Reads an item, and fails if it does not exist.
    async fn read(&self, item: u64) -> Result<()>;

    /// Replaces the value for which `token` was returned. A failed condition is an error.
    async fn write(&self, item: u64, token: Self::Token, value: Bytes) -> Result<Self::Token>;

    async fn read_counter(&self) -> Result<Counter<Self::Token>>;

    /// Sends one compare-and-set that increments `known`, and returns whether it applied. The reply updates `known`.
    async fn try_increment(&self, client: u64, known: &mut Counter<Self::Token>) -> Result<bool>;
}

/// A value of the shared counter, and the token that replaces it.
#[derive(Clone)]
struct Counter<T> {
    count: u64,
    token: T,
}

impl<T> Counter<T> {
    /// Parses a stored value, which is empty if the counter does not exist.
    fn parse(value: &[u8], token: T) -> Result<Self> {
        Ok(Self { count: if value.is_empty() { 0 } else { str::from_utf8(value)?.parse()? }, token })
    }
}

impl Counter<Context> {
    fn from_versions(found: &Versions) -> Result<Self> {
        Self::parse(found.single().map_or(&[], |value| &value.bytes), found.context.clone())
    }
}

impl Store for Cluster {
    type Token = Context;

    async fn read(&self, item: u64) -> Result<()> {
        get(&self.client, address(item)).await
    }

    async fn write(&self, item: u64, token: Context, value: Bytes) -> Result<Context> {
        Ok(self.client.put(address(item), value).context(&token).send().await?.context)
    }

    async fn read_counter(&self) -> Result<Counter<Context>> {
        Counter::from_versions(&self.client.get(address(COUNTER)).send().await?)
    }

    async fn try_increment(&self, _: u64, known: &mut Counter<Context>) -> Result<bool> {
        let count = known.count + 1;
        let put = self.client.put(address(COUNTER), count.to_string());
        let result = put.context(&known.token).send().await;
        let is_applied = result.is_ok();
        *known = match result {
            Err(ClientError::ConditionFailed(failure)) => Counter::from_versions(&failure.current)?,
            result => Counter { count, token: result?.context },
        };
        Ok(is_applied)
    }
}

impl Store for EtcdCluster {
    type Token = u64;

    async fn read(&self, item: u64) -> Result<()> {
        let found = self.client(item)?.get(address(item).key()).await?;
        ensure!(found.value.len() == VALUE_BYTES, "a stored item was not found");
        Ok(())
    }

    async fn write(&self, item: u64, token: u64, value: Bytes) -> Result<u64> {
        self.client(item)?.compare_and_set(address(item).key(), token, &value).await
    }

    async fn read_counter(&self) -> Result<Counter<u64>> {
        let found = self.client(0)?.get(address(COUNTER).key()).await?;
        Counter::parse(&found.value, found.revision)
    }

    async fn try_increment(&self, client: u64, known: &mut Counter<u64>) -> Result<bool> {
        let next = (known.count + 1).to_string().into_bytes();
        let mut item = EtcdItem { value: Vec::new(), revision: known.token };
        let is_applied = self.client(client)?.compare_exchange(address(COUNTER).key(), &mut item, next).await?;
        *known = Counter::parse(&item.value, item.revision)?;
        Ok(is_applied)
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

    /// Has each client retry a compare-and-set of one counter without a pause, and verifies the final count. Only the
    /// attempts that apply count as operations.
    async fn increments(&self) -> Result<Round> {
        let initial = self.store.read_counter().await?;
        let added = Cell::new(0);
        let mut clients: Vec<_> = (0..).zip(vec![initial.clone(); COUNTER_CLIENTS]).collect();
        let mut round = closed_loop(&self.store, self.duration, &mut clients, async |(client, known), _| {
            let is_applied = self.store.try_increment(*client, known).await?;
            added.set(added.get() + u64::from(is_applied));
            Ok(())
        })
        .await?;
        let found = self.store.read_counter().await?.count;
        let expected = initial.count + added.get();
        ensure!(found == expected, "the counter is {found} instead of {expected}");
        let attempts = round.operations / added.get() as f64;
        round.per_second /= attempts;
        round.cpu_us *= attempts;
        Ok(round)
    }
}

pub(crate) async fn versus_etcd(options: &Options) -> Result<()> {
    let ours = Workload::load(options, Cluster::start(&default_nodes(options)).await?).await?;
    let theirs = Workload::load(options, EtcdCluster::start(&options.dir).await?).await?;
    let etcd = &theirs.store;
    println!("| Request | Quorate | Leader of etcd {} | All members of etcd |\n|---|---:|---:|---:|", etcd.version);
    compare("Linearizable reads", etcd, async || ours.reads().await, async || theirs.reads().await).await?;
    let figure = "Compare-and-set on distinct keys";
    compare(figure, etcd, async || ours.writes().await, async || theirs.writes().await).await?;
    let figure = format!("Compare-and-set of one key by {COUNTER_CLIENTS} clients");
    compare(&figure, etcd, async || ours.increments().await, async || theirs.increments().await).await
}

/// Alternates between Quorate, etcd's leader and all etcd members, and prints the medians of each.
async fn compare(
    figure: &str,
    etcd: &EtcdCluster,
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
    let [quorate, leader, all] = [quorate, leader, all].map(|rounds| {
        let rate = median(rounds.iter().map(|round| round.per_second).collect());
        let cpu_us = median(rounds.iter().map(|round| round.cpu_us).collect());
        format!("{rate:.0}/s, {cpu_us:.1} us of CPU")
    });
    println!("| {figure} | {quorate} | {leader} | {all} |");
    Ok(())
}
