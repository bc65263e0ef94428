//! The load generator's per-item state: causal contexts, writes in flight and write sequence numbers.
//!
//! Items are numbered. Numbers below the key count are loaded before the run (`key-000000000042`), and higher numbers
//! are inserted during it (`new-000000020000`). With n client processes, process p *owns* the numbers that equal p
//! modulo n and writes only those. With 100 items per key, item 1234 has the key `key-000000000012` and the sort key
//! `000000000034`.
//!
//! # One writer per key
//!
//! Unless writes are blind, each key has at most one write in flight. Two puts with the same context are concurrent and
//! create siblings. Under a Zipf distribution over 20,000 keys, one in ten operations targets the most popular key, so
//! most puts would conflict and the run would measure an unrealistic amount of sibling merging.
//!
//! A write that samples a busy key therefore samples again, so writes follow the distribution restricted to the free
//! keys. Waiting instead would queue all workers on the most popular key and measure that queue. Reads may use any key.
//! The report warns if many writes had to resample.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::{BufMut, Bytes};
use quorate_client::Context;
use quorate_protocol::types::{Address, TableName};

use crate::contexts::{ContextCache, KeyBitmap};
use crate::error::SettingsError;
use crate::keys::KeySampler;
use crate::rng::WorkloadRng;
use crate::settings::RunSettings;
use crate::store::{ItemPage, ItemRead};
use crate::values::{Arena, ValueGenerator};
use crate::verify::{AckedSequence, ObservedVersion, Verifier, WriteKind};
use crate::worker_share::WorkerShare;

/// Maximum number of random draws when a load generator process picks a key to write. The key must be assigned to the
/// process and have no write in flight. If all draws fail, the process takes the next suitable key in numeric order.
/// With a Zipf distribution and four processes, that happens once in 100 million picks.
const DRAWS_MAX: u32 = 64;

/// A handle to the load generator's per-item state, such as cached causal contexts.
///
/// Created by [`prepare`](crate::run::prepare) and reusable by consecutive runs.
#[derive(Debug)]
pub struct SharedItemState(pub(crate) Rc<RefCell<ItemState>>);

/// The state that one load generator process keeps to write and verify its items: cached causal contexts, keys with a
/// write in flight, and write history.
#[derive(Debug)]
pub(crate) struct ItemState {
    table: TableName,
    pub(crate) share: WorkerShare,
    /// Number of items loaded before the run.
    loaded: u64,
    /// Number of items (sort keys) per key.
    per_key: u64,
    /// Number of inserts that this load generator process has started. Items that earlier benchmark runs inserted count
    /// too, so that their keys are not reused.
    inserts_started: u64,
    /// Number of inserted keys that the benchmark may read. A key counts once its insert and all earlier inserts have
    /// completed.
    inserted: u64,
    /// Inserts that completed while an earlier insert was still in flight.
    inserted_out_of_order: BTreeSet<u64>,
    contexts: ContextCache,
    busy: KeyBitmap,
    /// The write history against which reads are checked. Present only with `--verify`.
    verifier: Option<Verifier>,
    arena: Arena,
}

/// A key that the load generator picked at random for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SampledKey {
    pub(crate) key: u64,
    /// Whether the key was resampled because the first choice had a write in flight.
    pub(crate) is_resampled: bool,
}

impl ItemState {
    pub(crate) fn new(settings: &RunSettings, share: WorkerShare) -> Result<Self, SettingsError> {
        Ok(Self {
            table: TableName::new(Bytes::copy_from_slice(settings.table.as_bytes()))?,
            share,
            loaded: settings.key_count,
            per_key: settings.items_per_key.max(1).into(),
            inserts_started: 0,
            inserted: 0,
            inserted_out_of_order: BTreeSet::new(),
            contexts: ContextCache::new(),
            busy: KeyBitmap::default(),
            verifier: settings.verify.then(|| Verifier::new(share)),
            arena: Arena::default(),
        })
    }

    /// Checks that a benchmark run with `settings` can reuse the keys that are already loaded. The table, key count,
    /// items per key and `verify` setting must be unchanged.
    pub(crate) fn check(&self, settings: &RunSettings) -> Result<(), SettingsError> {
        let invalid = |field, reason: String| Err(SettingsError::field(field, reason));
        if settings.table != self.table.as_str() {
            return invalid("table", format!("the keys were loaded into table {}; reload them", self.table.as_str()));
        }
        if settings.key_count != self.loaded {
            return invalid("keys", format!("the data was loaded with --keys {}; reload it", self.loaded));
        }
        if u64::from(settings.items_per_key) != self.per_key {
            return invalid(
                "items-per-key",
                format!("the data was loaded with --items-per-key {}; reload it", self.per_key),
            );
        }
        if settings.verify != self.verifier.is_some() {
            return invalid("verify", "the keys were loaded with a different --verify setting; reload them".to_owned());
        }
        Ok(())
    }

    pub(crate) const fn table(&self) -> &TableName {
        &self.table
    }

    /// Returns the number of keys that were loaded. It is at least 1.
    pub(crate) const fn key_count(&self) -> u64 {
        self.loaded.div_ceil(self.per_key)
    }

    /// Returns the number of the first new key that this load generator process inserts. New keys are numbered after
    /// the keys of the initial data set.
    fn first_insert(&self) -> u64 {
        self.share.key(self.loaded.div_ceil(self.share.count()))
    }

    /// Returns the key number of this process's `number`-th insert.
    pub(crate) fn insert_key(&self, number: u64) -> u64 {
        self.first_insert() + number * self.share.count()
    }

    /// Returns the number of keys among which the benchmark picks when it reads.
    pub(crate) const fn readable_count(&self) -> u64 {
        self.loaded + self.inserted
    }

    /// Returns the keys that this load generator process writes: first those loaded before the benchmark, then those
    /// that it inserted.
    pub(crate) fn owned_keys(&self) -> impl Iterator<Item = u64> + Clone + use<> {
        let first = self.first_insert();
        let step = self.share.count();
        self.share.keys(self.loaded).chain((0..self.inserts_started).map(move |number| first + number * step))
    }

    fn key_at(&self, index: u64) -> u64 {
        if index < self.loaded { index } else { self.insert_key(index - self.loaded) }
    }

    /// Picks a random key for a benchmark read. With `--verify`, it picks only keys that this process writes, because
    /// only the writer of a key knows the expected value.
    pub(crate) fn sample(&self, sampler: &KeySampler, rng: &mut WorkloadRng) -> u64 {
        let key = self.key_at(sampler.sample(rng));
        if self.verifier.is_none() || self.share.owns(key) {
            return key;
        }
        let mut draws = (1..DRAWS_MAX).map(|_| self.key_at(sampler.sample(rng)));
        draws.find(|key| self.share.owns(*key)).unwrap_or_else(|| self.nearest_owned(key))
    }

    /// Maps `key` to a neighboring key that is assigned to this load generator process, wrapping around at the end of
    /// the key space.
    fn nearest_owned(&self, key: u64) -> u64 {
        let key = self.share.key(self.share.local_index(key));
        let offset_from = |first: u64| self.share.local_index(key) - self.share.local_index(first);
        let is_inserted = |first: u64| key >= first && offset_from(first) < self.inserted;
        if key < self.loaded || is_inserted(self.first_insert()) { key } else { self.share.key(0) }
    }

    /// Picks a random key that has no write in flight, and reserves it for a write until it is
    /// [released](Self::release). Blind writes, which only add siblings, may get any key.
    pub(crate) fn sample_free(&mut self, sampler: &KeySampler, rng: &mut WorkloadRng, is_blind: bool) -> SampledKey {
        if is_blind {
            return SampledKey { key: self.key_at(sampler.sample(rng)), is_resampled: false };
        }
        let mut is_resampled = false;
        let mut last = 0;
        for _ in 0..DRAWS_MAX {
            last = self.key_at(sampler.sample(rng));
            if !self.share.owns(last) {
                continue;
            }
            if self.busy.set(self.share.local_index(last)) {
                return SampledKey { key: last, is_resampled };
            }
            is_resampled = true;
        }
        // The loop ends because valid settings have more keys than requests in flight.
        let mut key = self.nearest_owned(last);
        while !self.busy.set(self.share.local_index(key)) {
            key = self.nearest_owned(key + self.share.count());
        }
        SampledKey { key, is_resampled }
    }

    /// Allocates a new key and marks it busy until it is released. Returns the insert's sequence number and the key.
    pub(crate) fn begin_insert(&mut self) -> (u64, u64) {
        let number = self.inserts_started;
        self.inserts_started += 1;
        let key = self.insert_key(number);
        self.busy.set(self.share.local_index(key));
        (number, key)
    }

    /// Records that a benchmark insert has completed, and returns how many more keys the benchmark may now read. An
    /// inserted key may be read once all earlier inserts have completed too.
    pub(crate) fn end_insert(&mut self, number: u64) -> u64 {
        self.inserted_out_of_order.insert(number);
        let before = self.inserted;
        while self.inserted_out_of_order.remove(&self.inserted) {
            self.inserted += 1;
        }
        self.inserted - before
    }

    /// Marks `key` as free for other writes.
    pub(crate) fn release(&mut self, key: u64) {
        self.busy.clear(self.share.local_index(key));
    }

    /// Returns whether `key` has a write in flight.
    pub(crate) fn is_busy(&self, key: u64) -> bool {
        self.busy.contains(self.share.local_index(key))
    }

    /// Returns the table, key and sort key of the item with the number `key`.
    pub(crate) fn address(&mut self, key: u64) -> Address {
        let prefix = if key < self.loaded { b"key-" } else { b"new-" };
        let number = key / self.per_key;
        let index = key % self.per_key;
        let name = self.arena.alloc(24, |out| {
            out.put_slice(prefix);
            out.put_slice(&digits(number));
        });
        let sort = match self.per_key {
            1 => Bytes::new(),
            _ => self.arena.alloc(DIGITS, |out| out.put_slice(&digits(index))),
        };
        Address::new(self.table.as_bytes().clone(), name, sort)
            .expect("the table name was validated and the keys are short")
    }

    /// Returns the address of the counter that all workers of all processes share.
    pub(crate) fn counter_address(&self) -> Address {
        Address::new(self.table.as_bytes().clone(), "counter".into(), Bytes::new())
            .expect("the table name was validated")
    }

    /// Prepares to check a range read for stale values. Returns the last acknowledged write of each item that a read
    /// starting at `first` may cover. Only items that this process writes are included, and none without `--verify`.
    pub(crate) fn begin_range(&self, first: u64) -> Vec<(u64, Option<AckedSequence>)> {
        let end = (first / self.per_key + 1) * self.per_key;
        // Loaded and inserted keys have different prefixes, so no range spans both.
        let end = if first < self.loaded { end.min(self.loaded) } else { end };
        match self.verifier {
            None => Vec::new(),
            Some(_) => {
                (first..end).filter(|key| self.share.owns(*key)).map(|key| (key, self.begin_read(key))).collect()
            }
        }
    }

    /// Checks the result of a range read against the write history of every item in the covered range, including items
    /// that the read did not return.
    pub(crate) fn end_range(
        &mut self,
        min_acked_by_key: Vec<(u64, Option<AckedSequence>)>,
        page: &ItemPage,
        values: &ValueGenerator,
    ) {
        let per_key = self.per_key;
        let sort_index =
            |sort: &Bytes| std::str::from_utf8(sort).ok().and_then(|sort| sort.parse::<u64>().ok()).unwrap_or(0);
        let items: BTreeMap<u64, &ItemRead> = page.items.iter().map(|(sort, item)| (sort_index(sort), item)).collect();
        let last = if page.has_more { items.keys().next_back().copied() } else { Some(u64::MAX) };
        let Some(verifier) = &mut self.verifier else { return };
        for (key, min_acked) in
            min_acked_by_key.into_iter().filter(|(key, _)| last.is_some_and(|last| key % per_key <= last))
        {
            let observed = items.get(&(key % per_key)).map_or_default(|read| observed_versions(key, read, values));
            if let Some(min_acked) = min_acked {
                verifier.end_read(key, min_acked, &observed);
            }
        }
    }

    /// Returns the cached causal context for the next write of `key`, or `None` if the item must be read first.
    pub(crate) fn context(&mut self, key: u64) -> Option<Context> {
        let token = self.contexts.token(self.share.local_index(key))?;
        Some(Context::from_token(self.arena.alloc(token.len(), |out| out.put_slice(token))))
    }

    /// Caches the causal context returned by a write, for the next write of `key`. If the item has siblings, the
    /// context does not cover them, so the key is evicted from the cache instead. The next write then reads the
    /// siblings and replaces them.
    pub(crate) fn store_context(&mut self, key: u64, context: &Context, versions: usize) {
        let index = self.share.local_index(key);
        match versions {
            0 | 1 => self.contexts.insert(index, context.as_token()),
            _ => self.contexts.remove(index),
        }
    }

    /// Caches the causal context returned by a read, unless a write in flight will return a newer one.
    pub(crate) fn offer_context(&mut self, key: u64, read: &ItemRead) {
        if !self.share.owns(key) || self.is_busy(key) {
            return;
        }
        let index = self.share.local_index(key);
        match read.values.len() {
            0 | 1 => self.contexts.insert_if_vacant(index, read.context.as_token()),
            _ => self.contexts.remove(index),
        }
    }

    /// Evicts the cached causal context of `key`, so that the item is read before its next write.
    pub(crate) fn forget_context(&mut self, key: u64) {
        self.contexts.remove(self.share.local_index(key));
    }

    /// Returns whether the context cache is large enough for all keys of this process.
    pub(crate) fn caches_all_contexts(&self) -> bool {
        ContextCache::can_hold(self.readable_count().div_ceil(self.share.count()))
    }

    /// Records the start of a benchmark write, so that later reads can be checked against it. Returns the write's
    /// sequence number, or `None` without `--verify`.
    pub(crate) fn begin_write(&mut self, key: u64, change: WriteKind) -> Option<u64> {
        self.verifier.as_mut().map(|verifier| verifier.begin_write(key, change))
    }

    /// Records in the verifier whether a write was acknowledged or has an unknown outcome.
    pub(crate) fn end_write(&mut self, key: u64, number: Option<u64>, is_acked: bool) {
        if let (Some(verifier), Some(number)) = (&mut self.verifier, number) {
            match is_acked {
                true => verifier.acknowledge(key, number),
                false => verifier.mark_indeterminate(key, number),
            }
        }
    }

    /// Returns the last acknowledged write of `key`, or `None` without `--verify`. A read that starts now is stale if
    /// it returns an older write.
    pub(crate) fn begin_read(&self, key: u64) -> Option<AckedSequence> {
        Some(self.verifier.as_ref()?.begin_read(key))
    }

    /// Verifies a read's result against `min_acked`, the last write acknowledged before the read started.
    pub(crate) fn end_read(
        &mut self,
        key: u64,
        min_acked: Option<AckedSequence>,
        read: &ItemRead,
        values: &ValueGenerator,
    ) {
        if let (Some(verifier), Some(min_acked)) = (&mut self.verifier, min_acked) {
            verifier.end_read(key, min_acked, &observed_versions(key, read, values));
        }
    }

    /// Checks the read of `key` at the end of a benchmark for lost writes and wrong values.
    pub(crate) fn end_final_read(&mut self, key: u64, read: &ItemRead, values: &ValueGenerator) {
        if let Some(verifier) = &mut self.verifier {
            verifier.end_final_read(key, &observed_versions(key, read, values));
        }
    }

    /// Initializes the load generator's state for a key from the values that the cluster already stores. Returns
    /// `false` if `--verify` is on and one of the values was written without it.
    pub(crate) fn adopt(&mut self, key: u64, read: &ItemRead, values: &ValueGenerator) -> bool {
        // This context lets the first write replace all existing siblings.
        self.contexts.insert(self.share.local_index(key), read.context.as_token());
        self.verifier.as_mut().is_none_or(|verifier| verifier.adopt(key, &observed_versions(key, read, values)))
    }

    /// Counts an item left by an earlier benchmark run as a completed insert, so that its key is not inserted again.
    pub(crate) const fn adopt_insert(&mut self) {
        self.inserts_started += 1;
        self.inserted += 1;
    }

    /// Returns the checker that compares reads with acknowledged writes, or `None` without `--verify`.
    pub(crate) const fn verifier_mut(&mut self) -> Option<&mut Verifier> {
        self.verifier.as_mut()
    }

    /// Returns the arena from which keys, tokens and values of requests are allocated.
    pub(crate) const fn arena(&mut self) -> &mut Arena {
        &mut self.arena
    }
}

const DIGITS: usize = 12;

/// Returns whether a benchmark writes keys like `key`.
pub(crate) fn is_benchmark_key(key: &[u8]) -> bool {
    let number = key.strip_prefix(b"key-").or_else(|| key.strip_prefix(b"new-"));
    key == b"counter" || number.is_some_and(|number| number.len() == DIGITS && number.iter().all(u8::is_ascii_digit))
}

/// Formats `number` as zero-padded decimal digits, so that byte order matches numeric order.
fn digits(mut number: u64) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit += u8::try_from(number % 10).expect("a decimal digit fits in u8");
        number /= 10;
    }
    digits
}

/// Decodes the write sequence number from each value that a read of `key` returned.
fn observed_versions(key: u64, read: &ItemRead, values: &ValueGenerator) -> Vec<ObservedVersion> {
    let number = |bytes: &[u8]| values.decode_tag(bytes).filter(|tag| tag.key == key).map(|tag| tag.sequence);
    read.values.iter().map(|value| number(value)).collect()
}

#[cfg(test)]
mod tests;
