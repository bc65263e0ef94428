//! The workload of the chaos tests: writers that record every attempt and its result.
//!
//! Clients are on two sides, west with n1 to n3 and east with n4 and n5. Each writer puts its own items and adds
//! elements to a few shared shopping carts (read, add, write with the read's context). If a cart cannot be read, the
//! writer adds the element as a sibling, so carts are always writable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{Client, ClientError};
use quorate_protocol::types::Address;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::proxied_cluster::ProxiedCluster;
use super::strict_workload::StrictWorkload;
use crate::wait_for;

/// The table of the items that have a single writer.
pub(crate) const TABLE: &str = "chaos";
/// The table of the shared carts.
pub(crate) const CARTS: &str = "carts";
/// The seed nodes of the client on the west side.
pub(crate) const WEST: [usize; 3] = [0, 1, 2];
/// The seed nodes of the client on the east side.
pub(crate) const EAST: [usize; 2] = [3, 4];
/// The proxy's IDs of the west and east clients.
pub(crate) const SIDES: [u8; 2] = [0, 1];

/// The number of carts, kept small so that writes conflict.
const CART_COUNT: usize = 8;
/// One in this many writes adds an element to a cart.
const CART_EVERY: usize = 8;
/// The number of writers per side.
const WRITERS: usize = 4;
/// The time between a writer's writes. The total of 400 writes per second is enough to measure 99.9% availability
/// during a ten-second fault.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of a write: the default, plus the second that the probes of a witness may add when an outage begins.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a cart read, after which the writer adds its element as a sibling.
const CART_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of acknowledged writes per side to wait for before a fault starts, and again after it ends.
const WARMUP_WRITES: usize = 150;

/// The start time and result of one write.
#[derive(Debug, Clone)]
pub(crate) struct WriteAttempt {
    pub(crate) started: Instant,
    pub(crate) side: u8,
    /// The error, or `None` if the write was acknowledged.
    pub(crate) error: Option<String>,
}

/// The attempted and acknowledged writes of a workload.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory {
    /// The acknowledged value of each key.
    pub(crate) acked_items: BTreeMap<String, String>,
    /// The acknowledged elements of each cart.
    pub(crate) acked_carts: BTreeMap<String, BTreeSet<String>>,
    /// The value sent for each key, whether acknowledged or not.
    pub(crate) attempted_items: BTreeMap<String, String>,
    /// The elements sent for each cart, whether acknowledged or not.
    pub(crate) attempted_carts: BTreeMap<String, BTreeSet<String>>,
    pub(crate) attempts: Vec<WriteAttempt>,
    pub(crate) failed_cart_reads: usize,
}

/// A handle to the running writers of a chaos test.
pub(crate) struct Workload {
    history: Arc<Mutex<WriteHistory>>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<[AtomicUsize; 2]>,
    writers: JoinSet<()>,
}

impl Workload {
    /// Starts writers on both sides, with `name` in their keys, and waits until their writes are acknowledged.
    ///
    /// Also starts one session of `strict` per writer.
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

    /// Waits until each side has `WARMUP_WRITES` more acknowledged writes.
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
        let history = self.history.lock();
        history.attempts.iter().rev().filter_map(|attempt| attempt.error.clone()).take(3).collect()
    }

    /// Stops the writers and returns their history.
    pub(crate) fn stop(self, runtime: &Runtime) -> WriteHistory {
        self.stop.store(true, Ordering::Relaxed);
        runtime.block_on(self.writers.join_all());
        std::mem::take(&mut *self.history.lock())
    }
}

/// A task that sends one write at a time, at a fixed interval.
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
            self.history.lock().attempts.push(WriteAttempt { started, side: self.side, error });
        }
    }

    async fn write(&self, sequence: usize) -> (Instant, Result<(), ClientError>) {
        let (key, value) =
            (format!("{} {sequence}", self.name), format!("{} {sequence} {}", self.name, "x".repeat(200)));
        self.history.lock().attempted_items.insert(key.clone(), value.clone());
        let started = Instant::now();
        let result = self.client.put(address(TABLE, &key), value.clone()).timeout(WRITE_TIMEOUT).send().await.map(drop);
        if result.is_ok() {
            self.history.lock().acked_items.insert(key, value);
        }
        (started, result)
    }

    async fn add(&self, sequence: usize) -> (Instant, Result<(), ClientError>) {
        let cart = format!("{} cart {}", self.workload_name, sequence / CART_EVERY % CART_COUNT);
        let element = format!("{}t{sequence}", self.name);
        self.history.lock().attempted_carts.entry(cart.clone()).or_default().insert(element.clone());
        let read = self.client.get(address(CARTS, &cart)).r(1).timeout(CART_READ_TIMEOUT).send().await;
        let (mut elements, context) = match &read {
            Ok(read) => (union(read.values.iter().map(|value| &value.bytes)), Some(&read.context)),
            Err(_) => (BTreeSet::new(), None),
        };
        elements.insert(element.clone());
        let value = elements.into_iter().collect::<Vec<_>>().join("\n");
        let put = self.client.put(address(CARTS, &cart), value).timeout(WRITE_TIMEOUT);
        let started = Instant::now();
        let result = match context {
            Some(context) => put.context(context).send().await.map(drop),
            None => put.sibling().send().await.map(drop),
        };
        let mut history = self.history.lock();
        history.failed_cart_reads += usize::from(read.is_err());
        if result.is_ok() {
            history.acked_carts.entry(cart).or_default().insert(element);
        }
        (started, result)
    }
}

/// Returns an item address without a sort key.
pub(crate) fn address(table: &str, key: &str) -> Address {
    let table = Bytes::copy_from_slice(table.as_bytes());
    Address::new(table, Bytes::copy_from_slice(key.as_bytes()), "".into()).expect("the key is valid")
}

/// Returns the union of the elements in all siblings of a cart.
pub(crate) fn union<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<String> {
    let lines = |value: &Bytes| String::from_utf8_lossy(value).lines().map(str::to_owned).collect::<Vec<_>>();
    values.into_iter().flat_map(lines).collect()
}
