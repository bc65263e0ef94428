//! Passes over all keys of a client process: the initial load, the read of existing data, and the final verification.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_client::Context;
use quorate_client::Revision;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::error::{LoadError, StoreError};
use crate::item_state::ItemState;
use crate::observer::{RunObserver, RunPhase, RunProgress};
use crate::rng::WorkloadRng;
use crate::store::{ItemRead, Store, WriteMode, WrittenItem};
use crate::values::{ValueGenerator, ValueTag};
use crate::verify::WriteKind;

/// Number of benchmark keys that are loaded or read concurrently: enough to benefit from batching without causing
/// timeouts on a slow machine.
const IN_FLIGHT: usize = 64;
/// Maximum number of attempts per key. Each attempt has its own timeout and includes the client's retries.
const ATTEMPTS_MAX: u32 = 5;
/// Delay between attempts to read or write a key.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of keys probed at a time when searching for items that earlier benchmark runs inserted. The search ends when
/// none of the probed keys exists.
const PROBE_BATCH: u64 = 64;
/// Interval between progress reports.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// State shared by the tasks that load or read all benchmark keys before and after a run.
pub(crate) struct KeyScan {
    pub(crate) store: Store,
    pub(crate) timeout: Duration,
    pub(crate) items: Rc<RefCell<ItemState>>,
    pub(crate) values: ValueGenerator,
    pub(crate) rng: RefCell<WorkloadRng>,
}

impl KeyScan {
    /// Writes an initial value to every benchmark key assigned to this load generator process.
    pub(crate) async fn load(self: &Rc<Self>, observer: &mut dyn RunObserver) -> Result<(), LoadError> {
        let keys = self.items.borrow().owned_keys();
        let scan = self.clone();
        for_each_key(RunPhase::Loading, keys, async move |key| scan.load_key(key).await, observer).await
    }

    /// Reads the existing benchmark keys assigned to this load generator process, and caches their causal contexts for
    /// later writes.
    pub(crate) async fn adopt(self: &Rc<Self>, observer: &mut dyn RunObserver) -> Result<(), LoadError> {
        let keys = self.items.borrow().owned_keys();
        let scan = self.clone();
        for_each_key(RunPhase::Reading, keys, async move |key| scan.adopt_key(key).await.map(drop), observer).await
    }

    /// Finds the keys that earlier runs inserted, because inserting them again would create siblings.
    pub(crate) async fn find_inserted(self: &Rc<Self>) -> Result<(), LoadError> {
        let mut first = 0;
        let mut found = 0;
        loop {
            let mut page = JoinSet::new();
            for number in first..first + PROBE_BATCH {
                let scan = self.clone();
                let key = self.items.borrow().insert_key(number);
                page.spawn_local(async move { scan.adopt_key(key).await.map(|exists| (number, exists)) });
            }
            while let Some(joined) = page.join_next().await {
                let (number, exists) = joined.map_err(LoadError::panicked)??;
                if exists {
                    found = found.max(number + 1);
                }
            }
            first += PROBE_BATCH;
            if found + PROBE_BATCH <= first {
                break;
            }
        }
        let mut items = self.items.borrow_mut();
        (0..found).for_each(|_| items.adopt_insert());
        Ok(())
    }

    /// Reads every key and verifies it against the acknowledged writes. Returns the number of unreadable keys.
    pub(crate) async fn verify(self: &Rc<Self>, observer: &mut dyn RunObserver) -> Result<u64, LoadError> {
        let unreadable = Rc::new(Cell::new(0));
        let keys = self.items.borrow().owned_keys();
        let scan = self.clone();
        let missed = unreadable.clone();
        let check = async move |key| {
            match scan.read(key).await {
                Ok(read) => scan.items.borrow_mut().end_final_read(key, &read, &scan.values),
                Err(error) => {
                    tracing::warn!(key, %error, "failed to read a key for the final verification");
                    missed.set(missed.get() + 1);
                }
            }
            Ok(())
        };
        for_each_key(RunPhase::Checking, keys, check, observer).await?;
        Ok(unreadable.get())
    }

    /// Writes the initial value of `key`. If that creates a sibling, reads the item and overwrites all of its versions.
    async fn load_key(&self, key: u64) -> Result<(), LoadError> {
        let failed = |source| LoadError::prepare(key, "written", source);
        let written = self.write(key, None).await.map_err(failed)?;
        if written.versions <= 1 {
            return Ok(());
        }
        let read = self.read(key).await.map_err(|source| LoadError::prepare(key, "read", source))?;
        self.write(key, Some(read.context)).await.map(drop).map_err(failed)
    }

    async fn write(&self, key: u64, context: Option<Context>) -> Result<WrittenItem, StoreError> {
        let (address, value, number) = {
            let items = &mut *self.items.borrow_mut();
            let rng = &mut *self.rng.borrow_mut();
            let size = self.values.sample_size(rng);
            let number = items.begin_write(key, WriteKind::Put);
            let value = match number {
                Some(sequence) => self.values.tagged(ValueTag { key, sequence }, size, items.arena()),
                None => self.values.plain(size, rng),
            };
            (items.address(key), value, number)
        };
        let mode = match context {
            Some(context) => WriteMode::WithContext(context),
            None if address.table().is_linearizable() => WriteMode::Overwrite,
            None => WriteMode::Blind,
        };
        let write = self.store.new_write(address, Some(value), mode);
        let written = with_retries(async || self.store.write(&write, self.timeout).await).await;
        let mut items = self.items.borrow_mut();
        items.end_write(key, number, written.is_ok());
        let written = written?;
        items.store_context(key, &written.context, written.versions);
        Ok(written)
    }

    /// Reads `key` to initialize the load generator's state for it, and returns whether the item has any write history.
    async fn adopt_key(&self, key: u64) -> Result<bool, LoadError> {
        let read = self.read(key).await.map_err(|source| LoadError::prepare(key, "read", source))?;
        match self.items.borrow_mut().adopt(key, &read, &self.values) {
            // A revision does not tell a deleted item from one that was never written.
            true if Revision::from_token(read.context.as_token()).is_some() => Ok(!read.values.is_empty()),
            true => Ok(!read.values.is_empty() || !read.context.has_seen_nothing()),
            false => Err(LoadError::ForeignValue { key }),
        }
    }

    async fn read(&self, key: u64) -> Result<ItemRead, StoreError> {
        let address = self.items.borrow_mut().address(key);
        with_retries(async || self.store.get(address.clone(), self.timeout).await).await
    }
}

/// Sends a request until it succeeds, at most [`ATTEMPTS_MAX`] times.
async fn with_retries<T>(request: impl AsyncFn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Ok(done) => return Ok(done),
            Err(error) => tracing::debug!(%error, "request failed; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    request().await
}

/// Runs `task` for every key, [`IN_FLIGHT`] at a time, and stops at the first error.
async fn for_each_key<K, F>(phase: RunPhase, keys: K, task: F, observer: &mut dyn RunObserver) -> Result<(), LoadError>
where
    K: Iterator<Item = u64> + Clone + 'static,
    F: AsyncFn(u64) -> Result<(), LoadError> + 'static,
{
    let total = u64::try_from(keys.clone().count()).unwrap_or(u64::MAX);
    let keys = Rc::new(RefCell::new(keys));
    let task = Rc::new(task);
    let done = Rc::new(Cell::new(0));
    let mut workers = JoinSet::new();
    for _ in 0..IN_FLIGHT {
        let keys = keys.clone();
        let task = task.clone();
        let done = done.clone();
        workers.spawn_local(async move {
            loop {
                let next = keys.borrow_mut().next();
                let Some(key) = next else { return Ok::<_, LoadError>(()) };
                task(key).await?;
                done.set(done.get() + 1);
            }
        });
    }
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            joined = workers.join_next() => match joined {
                Some(joined) => joined.map_err(LoadError::panicked)??,
                None => break,
            },
            _ = tick.tick() => observer.on_progress(&RunProgress { phase, done: done.get(), total, second: None }),
        }
    }
    observer.on_progress(&RunProgress { phase, done: done.get(), total, second: None });
    Ok(())
}
