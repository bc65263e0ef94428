//! Strict overwrites, deletes and reads of shared keys, checked by the black-box checker, `quorate_history`.
//!
//! Clients on both sides use a small window of keys that keeps moving on. A key is thus contended for a short time, and
//! then left alone, so that no later write hides a value that is lost or comes back. Requests may fail, because a
//! strict quorum is not always reachable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::{Client, ClientError};
use quorate_history::{Exception, ItemHistory, Policy, Quorum, Read, Write};
use quorate_protocol::types::Address;
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use tokio::runtime::Runtime;

use super::workload::address;
use crate::wait_for;

/// The table of the shared keys.
pub(crate) const SHARED_TABLE: &str = "shared";
/// The number of keys in use at one time.
const WINDOW: u64 = 4;
/// The window moves by one key after this many operations.
const OPERATIONS_PER_KEY: u64 = 20;
/// The time between two operations of a session.
const INTERVAL: Duration = Duration::from_millis(40);

/// The causal context of a read, in the client's and the checker's representation.
type ReadContext = (quorate_client::Context, quorate_history::Context);

/// The history of all strict requests to one cluster.
pub(crate) struct StrictWorkload {
    prefix: String,
    started: Instant,
    items: Mutex<BTreeMap<u64, ItemHistory>>,
    operations: AtomicU64,
    acked_writes: AtomicU64,
}

impl StrictWorkload {
    pub(crate) fn new() -> Arc<Self> {
        Self::with_prefix("")
    }

    /// Creates a workload whose keys start with `prefix`.
    pub(crate) fn with_prefix(prefix: &str) -> Arc<Self> {
        Arc::new(Self {
            prefix: prefix.to_owned(),
            started: Instant::now(),
            items: Mutex::default(),
            operations: 0.into(),
            acked_writes: 0.into(),
        })
    }

    /// Sends one request at a time until `stop` is set. Panics if the checker rejects a read.
    pub(crate) async fn run_session(self: Arc<Self>, client: Client, stop: Arc<AtomicBool>) {
        let mut ticker = tokio::time::interval(INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !stop.load(Ordering::Relaxed) {
            ticker.tick().await;
            drop(self.run_operation(&client).await);
        }
    }

    /// Reads a key, writes it, or does both. Panics if the checker rejects the read.
    pub(crate) async fn run_operation(&self, client: &Client) -> Result<(), ClientError> {
        let operation = self.operations.fetch_add(1, Ordering::Relaxed);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(operation);
        let key = operation / OPERATIONS_PER_KEY + rng.next_u64() % WINDOW;
        let value = (rng.next_u64() % 3 < 2).then_some(operation);
        let context = match rng.next_u64() % 4 {
            0 => return self.read(client, key).await.map(drop),
            1 => Some(self.read(client, key).await?),
            _ => None,
        };
        self.write(client, key, value, context).await
    }

    /// Reads and checks every key that has ever been used, including those of earlier faults.
    pub(crate) fn check_all_keys(&self, client: &Client, runtime: &Runtime) {
        let keys = self.operations.load(Ordering::Relaxed) / OPERATIONS_PER_KEY + WINDOW;
        for key in 0..keys {
            wait_for("a strict read succeeds", || {
                runtime.block_on(self.read(client, key)).map(drop).map_err(|error| error.to_string())
            });
        }
        let acked = self.acked_writes.swap(0, Ordering::Relaxed);
        assert!(acked > 0, "no strict write was acknowledged");
        eprintln!("  {acked} strict writes acknowledged; no anomaly in {keys} shared keys");
    }

    async fn read(&self, client: &Client, key: u64) -> Result<ReadContext, ClientError> {
        let began = self.now();
        let reply = client.get(self.address(key)).strict().send().await?;
        let decode = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().expect("every value has eight bytes"));
        let values = reply.values.iter().map(|value| decode(&value.bytes)).collect();
        // No value expires, so the wall clocks do not matter.
        let read = Read { began, quorum: Quorum::Strict, values, wall_clocks: 0..=0 };
        match self.with_item(key, |item| item.check_read(&read)) {
            Ok(context) => Ok((reply.context, context)),
            Err(anomaly) => panic!("a read of key {key} that began at {began} us returned {reply:?}: {anomaly}"),
        }
    }

    /// Puts `value`, or deletes the key if there is none.
    async fn write(
        &self,
        client: &Client,
        key: u64,
        value: Option<u64>,
        context: Option<ReadContext>,
    ) -> Result<(), ClientError> {
        let (token, context) = context.unzip();
        let mut request = match value {
            Some(value) => client.put(self.address(key), value.to_be_bytes().to_vec()),
            None => client.delete(self.address(key)),
        };
        if let Some(token) = &token {
            request = request.context(token);
        }
        let write = Write { began: self.now(), quorum: Quorum::Strict, value, expires_at: None, context };
        let handle = self.with_item(key, |item| item.begin_write(write));
        // The client library does not report whether it retried, so assume that it does.
        self.with_item(key, |item| item.allow([(handle, Exception::Repeated)]));
        request.strict().send().await?;
        self.with_item(key, |item| item.acknowledge(handle, self.now()));
        self.acked_writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn address(&self, key: u64) -> Address {
        address(SHARED_TABLE, &format!("{}{key}", self.prefix))
    }

    fn with_item<T>(&self, key: u64, action: impl FnOnce(&mut ItemHistory) -> T) -> T {
        let mut items = self.items.lock();
        action(items.entry(key).or_insert_with(|| ItemHistory::new(Policy::Siblings)))
    }

    /// Returns the microseconds since the start.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).expect("a test lasts minutes")
    }
}
