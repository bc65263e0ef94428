//! The load generator's worker tasks. Each waits for a send slot, executes an operation and records the result.
//!
//! All workers of a process run on one thread, so shared state uses `RefCell` instead of locks. No other task runs
//! between sampling a key and sending the request.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_protocol::types::Address;

use crate::error::StoreError;
use crate::item_state::{ItemState, SampledKey};
use crate::keys::KeySampler;
use crate::operations::{OpKind, OpMix};
use crate::recorder::{CompletedOp, OpOutcome, Recorder};
use crate::rng::WorkloadRng;
use crate::schedule::{Scheduler, SendSlot};
use crate::store::{ItemRead, Store, WriteMode};
use crate::values::{ValueGenerator, ValueTag};
use crate::verify::WriteKind;

/// Maximum number of items per benchmark scan or range read, as in YCSB.
const SCAN_KEYS_MAX: u16 = 100;

/// State shared by all worker tasks of a load generator process.
pub(crate) struct WorkerContext {
    pub(crate) store: Store,
    pub(crate) timeout: Duration,
    pub(crate) is_blind: bool,
    pub(crate) overwrites: bool,
    pub(crate) scheduler: Scheduler,
    pub(crate) items: Rc<RefCell<ItemState>>,
    pub(crate) values: ValueGenerator,
    pub(crate) generator: RefCell<OpGenerator>,
    pub(crate) recorder: RefCell<Recorder>,
    pub(crate) counters: RefCell<WriteCounters>,
}

/// The random generators and distributions that choose each benchmark operation, key and value.
#[derive(Debug)]
pub(crate) struct OpGenerator {
    pub(crate) rng: WorkloadRng,
    /// Random number generator for the sizes and contents of benchmark values. Some values are generated only after a
    /// reply arrives, so a shared generator would make the other random choices depend on timing.
    pub(crate) value_rng: WorkloadRng,
    pub(crate) mix: OpMix,
    pub(crate) sampler: KeySampler,
}

/// Counters of how often a benchmark had to deviate from the requested workload, for example by picking another key to
/// avoid a concurrent write or by reading before a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct WriteCounters {
    /// Number of writes during the measurement.
    pub(crate) writes: u64,
    /// Number of measured writes that picked another key because their first choice already had a write in flight.
    pub(crate) resampled: u64,
    /// Number of measured writes that first had to read the item to obtain its causal context.
    pub(crate) read_first: u64,
    /// Number of keys that could not be read for the final verification.
    pub(crate) unreadable: u64,
}

/// The actual send time and the outcome of a benchmark operation.
type OpResult = (Instant, Result<(), StoreError>);

impl WorkerContext {
    /// Executes operations as they become due, until the run ends.
    pub(crate) async fn run_worker(&self, worker: usize) {
        while let Some(slot) = self.scheduler.next(worker).await {
            let kind = {
                let OpGenerator { rng, mix, .. } = &mut *self.generator.borrow_mut();
                mix.sample(rng)
            };
            let (sent, result) = match kind {
                OpKind::Get => self.get(slot).await,
                OpKind::Put => self.put(slot, WriteKind::Put).await,
                OpKind::Delete => self.put(slot, WriteKind::Delete).await,
                OpKind::Scan => self.scan(slot).await,
                OpKind::Range => self.range(slot).await,
                OpKind::ReadModifyWrite => self.read_modify_write(slot).await,
                OpKind::Insert => self.insert(slot).await,
                OpKind::Add => self.add(slot).await,
            };
            let outcome = match &result {
                Ok(()) => OpOutcome::Success,
                Err(StoreError::ConditionFailed) => OpOutcome::ConditionFailed,
                Err(error) => OpOutcome::Error(error.name()),
            };
            self.recorder.borrow_mut().record(CompletedOp { kind, slot, sent, completed: Instant::now(), outcome });
        }
    }

    async fn get(&self, slot: SendSlot) -> OpResult {
        let (key, address) = {
            let generator = &mut *self.generator.borrow_mut();
            let items = &mut *self.items.borrow_mut();
            let key = items.sample(&generator.sampler, &mut generator.rng);
            (key, items.address(key))
        };
        let read = self.read(slot, key, address).await;
        if let Ok(read) = &read
            && !self.is_blind
        {
            self.items.borrow_mut().offer_context(key, read);
        }
        (slot.taken, read.map(drop))
    }

    /// Reads an item and, with `--verify`, checks the result.
    async fn read(&self, slot: SendSlot, key: u64, address: Address) -> Result<ItemRead, StoreError> {
        let min_acked = self.items.borrow().begin_read(key);
        let read = self.store.get(address, self.timeout).await?;
        self.items.borrow_mut().end_read(key, min_acked, &read, &self.values);
        self.recorder.borrow_mut().record_versions(slot, read.values.len());
        Ok(read)
    }

    async fn put(&self, slot: SendSlot, change: WriteKind) -> OpResult {
        let (key, address) = self.claim_key(slot);
        let known_mode = match (self.is_blind, self.overwrites) {
            (true, _) => Some(WriteMode::Blind),
            (_, true) => Some(WriteMode::Overwrite),
            (false, false) => self.items.borrow_mut().context(key).map(WriteMode::WithContext),
        };
        let (sent, mode) = if let Some(mode) = known_mode {
            (slot.taken, Ok(mode))
        } else {
            self.update_counters(slot, |counters| counters.read_first += 1);
            let read = self.read(slot, key, address.clone()).await;
            // The extra read counts toward the latency, which starts at the intended time, but not the service time.
            (Instant::now(), read.map(|read| WriteMode::WithContext(read.context)))
        };
        let result = match mode {
            Ok(mode) => self.write(slot, key, address, change, mode).await,
            Err(error) => Err(error),
        };
        self.items.borrow_mut().release(key);
        (sent, result)
    }

    async fn read_modify_write(&self, slot: SendSlot) -> OpResult {
        let (key, address) = self.claim_key(slot);
        let result = match self.read(slot, key, address.clone()).await {
            Ok(read) => self.write(slot, key, address, WriteKind::Put, WriteMode::WithContext(read.context)).await,
            Err(error) => Err(error),
        };
        self.items.borrow_mut().release(key);
        (slot.taken, result)
    }

    async fn insert(&self, slot: SendSlot) -> OpResult {
        let (number, key, address) = {
            let mut items = self.items.borrow_mut();
            let (number, key) = items.begin_insert();
            (number, key, items.address(key))
        };
        let mode = if address.table().is_linearizable() { WriteMode::IfAbsent } else { WriteMode::Blind };
        let result = self.write(slot, key, address.clone(), WriteKind::Put, mode).await;
        // The search for the inserts of earlier runs stops at a long sequence of deleted items.
        if matches!(result, Err(StoreError::ConditionFailed))
            && let Ok(current) = self.store.get(address, self.timeout).await
        {
            self.items.borrow_mut().adopt(key, &current, &self.values);
        }
        let mut items = self.items.borrow_mut();
        items.release(key);
        // Complete failed inserts too, or later keys would never become readable. Reading an absent key is valid.
        let readable = items.end_insert(number);
        let mut generator = self.generator.borrow_mut();
        (0..readable).for_each(|_| generator.sampler.grow());
        (slot.taken, result)
    }

    async fn add(&self, slot: SendSlot) -> OpResult {
        let address = self.items.borrow().counter_address();
        (slot.taken, self.store.add(address, self.timeout).await)
    }

    /// Reads consecutive items of one key and, with `--verify`, checks the result.
    async fn range(&self, slot: SendSlot) -> OpResult {
        let (min_acked_by_key, first, limit) = {
            let generator = &mut *self.generator.borrow_mut();
            let items = &mut *self.items.borrow_mut();
            let key = items.sample(&generator.sampler, &mut generator.rng);
            (items.begin_range(key), items.address(key), sample_scan_length(&mut generator.rng))
        };
        let page = self.store.range(first, limit, self.timeout).await;
        if let Ok(page) = &page {
            self.items.borrow_mut().end_range(min_acked_by_key, page, &self.values);
            let mut recorder = self.recorder.borrow_mut();
            page.items.iter().for_each(|(_, item)| recorder.record_versions(slot, item.values.len()));
        }
        (slot.taken, page.map(drop))
    }

    async fn scan(&self, slot: SendSlot) -> OpResult {
        let (position, limit) = {
            let rng = &mut self.generator.borrow_mut().rng;
            (rng.below(self.items.borrow().key_count()), sample_scan_length(rng))
        };
        let table = self.items.borrow().table().clone();
        (slot.taken, self.store.scan(&table, position, limit, self.timeout).await.map(drop))
    }

    /// Picks a random key to write and marks it as having a write in flight.
    fn claim_key(&self, slot: SendSlot) -> (u64, Address) {
        let generator = &mut *self.generator.borrow_mut();
        let items = &mut *self.items.borrow_mut();
        let SampledKey { key, is_resampled } = items.sample_free(&generator.sampler, &mut generator.rng, self.is_blind);
        self.update_counters(slot, |counters| {
            counters.writes += 1;
            counters.resampled += u64::from(is_resampled);
        });
        (key, items.address(key))
    }

    fn update_counters(&self, slot: SendSlot, change: impl FnOnce(&mut WriteCounters)) {
        if slot.is_measured {
            change(&mut self.counters.borrow_mut());
        }
    }

    /// Puts or deletes a key that the caller has reserved for this write, and updates the key's cached causal context.
    async fn write(
        &self,
        slot: SendSlot,
        key: u64,
        address: Address,
        change: WriteKind,
        mode: WriteMode,
    ) -> Result<(), StoreError> {
        let number = self.items.borrow_mut().begin_write(key, change);
        let value = (change == WriteKind::Put).then(|| self.value(key, number));
        let written = self.store.write(&self.store.new_write(address, value, mode), self.timeout).await;
        let mut items = self.items.borrow_mut();
        items.end_write(key, number, written.is_ok());
        let written = written.inspect_err(|_| items.forget_context(key))?;
        match self.is_blind {
            // A later run that uses contexts must read the siblings first.
            true => items.forget_context(key),
            false => items.store_context(key, &written.context, written.versions),
        }
        self.recorder.borrow_mut().record_versions(slot, written.versions);
        Ok(())
    }

    fn value(&self, key: u64, number: Option<u64>) -> bytes::Bytes {
        let rng = &mut self.generator.borrow_mut().value_rng;
        let size = self.values.sample_size(rng);
        match number {
            Some(sequence) => self.values.tagged(ValueTag { key, sequence }, size, self.items.borrow_mut().arena()),
            None => self.values.plain(size, rng),
        }
    }
}

/// Returns a random number of items for a scan or range read.
fn sample_scan_length(rng: &mut WorkloadRng) -> u16 {
    1 + u16::try_from(rng.below(SCAN_KEYS_MAX.into())).unwrap_or(0)
}
