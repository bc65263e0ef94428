//! The load of a chaos test: writers that remember what they tried and what they were told.
//!
//! Clients are on two sides, west with n1 n2 n3 and east with n4 n5. Each writer writes items of its own, and adds
//! elements to a few carts that all share (read, add, write with the read's context). A cart that cannot be read gets
//! its element as a sibling: always writable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, ClientError};
use quorate_protocol::types::Address;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::proxied_cluster::ProxiedCluster;
use super::strict_workload::StrictWorkload;
use crate::wait_for;

/// Where the items of single writers are.
pub(crate) const TABLE: &str = "chaos";
/// Where the carts are.
pub(crate) const CARTS: &str = "carts";
/// The nodes of each side, which its client contacts first.
pub(crate) const WEST: [usize; 3] = [0, 1, 2];
pub(crate) const EAST: [usize; 2] = [3, 4];
/// The sides as the proxy calls their clients.
pub(crate) const SIDES: [u8; 2] = [0, 1];

/// Carts: few, so that writers meet.
const CART_COUNT: usize = 8;
/// Every so many turns of a writer are an element for a cart.
const CART_EVERY: usize = 8;
/// Writers of each side.
const WRITERS: usize = 4;
/// A writer's pace, one write each: in all 400 a second, so that ten seconds of fault can tell 99.9 %.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// How long a cart's reader waits before it adds its element beside what it cannot see.
const CART_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Acknowledged writes of each side before a fault begins, and again after it has ended.
const WARMUP_WRITES: usize = 150;

/// A write that was tried.
#[derive(Debug, Clone)]
pub(crate) struct WriteAttempt {
    pub(crate) started: Instant,
    pub(crate) side: u8,
    /// None when it was acknowledged.
    pub(crate) error: Option<String>,
}

/// What the writers did and were told.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory {
    /// Acknowledged: key to value.
    pub(crate) acked_items: BTreeMap<String, String>,
    /// Acknowledged: cart to elements.
    pub(crate) acked_carts: BTreeMap<String, BTreeSet<String>>,
    /// Tried: key to value.
    pub(crate) attempted_items: BTreeMap<String, String>,
    /// Tried: cart to elements.
    pub(crate) attempted_carts: BTreeMap<String, BTreeSet<String>>,
    pub(crate) attempts: Vec<WriteAttempt>,
    /// Carts that could not be read.
    pub(crate) failed_cart_reads: usize,
}

/// The load, while it runs.
pub(crate) struct Workload {
    history: Arc<Mutex<WriteHistory>>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<[AtomicUsize; 2]>,
    writers: JoinSet<()>,
}

impl Workload {
    /// Writers on both sides, whose items have this name in their keys. Returns when writes flow.
    ///
    /// A session of `strict` runs beside each writer.
    pub(crate) fn start(cluster: &ProxiedCluster, runtime: &Runtime, name: &str, strict: &Arc<StrictWorkload>) -> Self {
        let mut workload = Self {
            history: Arc::default(),
            stop: Arc::default(),
            acknowledged: Arc::default(),
            writers: JoinSet::new(),
        };
        for (side, seeds) in SIDES.into_iter().zip([&WEST[..], &EAST[..]]) {
            let client = cluster.client(runtime, side, seeds);
            for writer in 0..WRITERS {
                let writer = Writer {
                    client: client.clone(),
                    side,
                    workload_name: name.to_owned(),
                    name: format!("{name} s{side}w{writer}"),
                    history: workload.history.clone(),
                    acknowledged: workload.acknowledged.clone(),
                };
                workload.writers.spawn_on(writer.run(workload.stop.clone()), runtime.handle());
                let session = strict.clone().run_session(client.clone(), workload.stop.clone());
                workload.writers.spawn_on(session, runtime.handle());
            }
        }
        workload.wait_for_progress();
        workload
    }

    /// Waits until each side has had writes acknowledged from here on.
    pub(crate) fn wait_for_progress(&self) {
        let before = self.counts();
        wait_for("writes of both sides are acknowledged", || {
            let now = self.counts();
            let progressed = before.iter().zip(now).all(|(before, now)| now >= before + WARMUP_WRITES);
            if progressed { Ok(()) } else { Err(format!("{before:?}, {now:?}; {:?}", self.last_errors())) }
        });
    }

    fn counts(&self) -> [usize; 2] {
        [0, 1].map(|side| self.acknowledged[side].load(Ordering::Relaxed))
    }

    fn last_errors(&self) -> Vec<String> {
        let history = lock(&self.history);
        history.attempts.iter().rev().filter_map(|attempt| attempt.error.clone()).take(3).collect()
    }

    /// Ends the load and takes what it was told.
    pub(crate) fn stop(self, runtime: &Runtime) -> WriteHistory {
        self.stop.store(true, Ordering::Relaxed);
        runtime.block_on(self.writers.join_all());
        std::mem::take(&mut *lock(&self.history))
    }
}

/// One writer: one write after the other, at a pace.
struct Writer {
    client: Client,
    side: u8,
    workload_name: String,
    name: String,
    history: Arc<Mutex<WriteHistory>>,
    acknowledged: Arc<[AtomicUsize; 2]>,
}

impl Writer {
    async fn run(self, stop: Arc<AtomicBool>) {
        let mut ticker = tokio::time::interval(WRITE_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for sequence in 0.. {
            ticker.tick().await;
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let (started, result) = match sequence % CART_EVERY {
                0 => self.add(sequence).await,
                _ => self.write(sequence).await,
            };
            if result.is_ok() {
                self.acknowledged[usize::from(self.side)].fetch_add(1, Ordering::Relaxed);
            }
            let error = result.err().map(|error| error.to_string());
            lock(&self.history).attempts.push(WriteAttempt { started, side: self.side, error });
        }
    }

    async fn write(&self, sequence: usize) -> (Instant, Result<(), ClientError>) {
        let (key, value) =
            (format!("{} {sequence}", self.name), format!("{} {sequence} {}", self.name, "x".repeat(200)));
        lock(&self.history).attempted_items.insert(key.clone(), value.clone());
        let started = Instant::now();
        let result = self.client.put(address(TABLE, &key), value.clone()).send().await.map(drop);
        if result.is_ok() {
            lock(&self.history).acked_items.insert(key, value);
        }
        (started, result)
    }

    async fn add(&self, sequence: usize) -> (Instant, Result<(), ClientError>) {
        let cart = format!("{} cart {}", self.workload_name, sequence / CART_EVERY % CART_COUNT);
        let element = format!("{}t{sequence}", self.name);
        lock(&self.history).attempted_carts.entry(cart.clone()).or_default().insert(element.clone());
        let read = self.client.get(address(CARTS, &cart)).r(1).timeout(CART_READ_TIMEOUT).send().await;
        let (mut elements, context) = match &read {
            Ok(read) => (union(read.values.iter().map(|value| &value.bytes)), Some(&read.context)),
            Err(_) => (BTreeSet::new(), None),
        };
        elements.insert(element.clone());
        let value = elements.into_iter().collect::<Vec<_>>().join("\n");
        let put = self.client.put(address(CARTS, &cart), value);
        let started = Instant::now();
        let result = match context {
            Some(context) => put.context(context).send().await.map(drop),
            None => put.sibling().send().await.map(drop),
        };
        let mut history = lock(&self.history);
        history.failed_cart_reads += usize::from(read.is_err());
        if result.is_ok() {
            history.acked_carts.entry(cart).or_default().insert(element);
        }
        (started, result)
    }
}

fn lock(history: &Mutex<WriteHistory>) -> MutexGuard<'_, WriteHistory> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An address of these tests.
pub(crate) fn address(table: &str, key: &str) -> Address {
    let table = Bytes::copy_from_slice(table.as_bytes());
    Address::new(table, Bytes::copy_from_slice(key.as_bytes()), "".into()).expect("a short key")
}

/// The elements of all versions of a cart.
pub(crate) fn union<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<String> {
    let lines = |value: &Bytes| String::from_utf8_lossy(value).lines().map(str::to_owned).collect::<Vec<_>>();
    values.into_iter().flat_map(lines).collect()
}
