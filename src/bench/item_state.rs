//! The items of a run, as far as the generator has to remember them: contexts, who is being written, which write was
//! the last.
//!
//! Keys have numbers. Those below the number of keys are loaded before the run, `key-000000000042`; the ones after them
//! are inserted meanwhile, `new-000000020000`. With several processes, numbers go round: process p of n *owns* the
//! numbers whose remainder by n is p, and writes no other. Where items have keys in common, with 100 a key, item 1234
//! has the key `key-000000000012` and the sort key `000000000034`.
//!
//! **One writer at a time has a key**, unless writes are blind. Two puts of one key with the same context are
//! concurrent, and leave a sibling each time: under Zipf's law, where one of ten operations takes the most popular of
//! 20,000 keys, most of all puts would, and the run would measure the reading and merging of siblings that no sane
//! application breeds. So a key that is being written is passed over, and another one drawn by the same law: the keys
//! of the writes obey the law among all keys that are free at that moment. To wait for the key instead would let all
//! workers end up in the queue of the most popular one, and measure that queue. Reads take every key. How many writes
//! took another key is told with the run.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::{BufMut, Bytes};
use quorate_client::{Context, Page, Versions};
use quorate_protocol::types::{Address, TableName};

use crate::contexts::{ContextCache, KeyBitmap};
use crate::error::SettingsError;
use crate::keys::KeySampler;
use crate::rng::WorkloadRng;
use crate::settings::RunSettings;
use crate::values::{Arena, ValueGenerator};
use crate::verify::{AckedSequence, ObservedVersion, Verifier, WriteKind};
use crate::worker_share::WorkerShare;

/// A draw is repeated so often, until its key is free and ours; then the next such key in the order of numbers is
/// taken. With Zipf's law and one process of four it happens once in a hundred million draws.
const DRAWS_MAX: u32 = 64;

/// The items of a run. Made by [`prepare`](crate::run::prepare), used by runs one after the other.
#[derive(Debug)]
pub struct SharedItemState(pub(crate) Rc<RefCell<ItemState>>);

/// What is remembered.
#[derive(Debug)]
pub(crate) struct ItemState {
    table: TableName,
    pub(crate) share: WorkerShare,
    /// Keys that were loaded.
    loaded: u64,
    /// Items that have a key in common.
    per_key: u64,
    /// Inserts that were begun here, in this run and, as far as they were found, before.
    inserts_started: u64,
    /// Inserts that have ended, all before them too: these keys are read.
    inserted: u64,
    /// Inserts that have ended before an earlier one has.
    inserted_out_of_order: BTreeSet<u64>,
    contexts: ContextCache,
    busy: KeyBitmap,
    /// Only when values are checked.
    verifier: Option<Verifier>,
    arena: Arena,
}

/// What was drawn for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SampledKey {
    pub(crate) key: u64,
    /// The key that was drawn first was being written.
    pub(crate) is_redrawn: bool,
}

impl ItemState {
    /// Nothing remembered yet.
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

    /// Refuses to be used for a run that needs others.
    pub(crate) fn check(&self, settings: &RunSettings) -> Result<(), SettingsError> {
        let invalid = |field, reason: String| Err(SettingsError::field(field, reason));
        if settings.table != self.table.as_str() {
            return invalid("table", format!("the keys were prepared in {}; prepare them anew", self.table.as_str()));
        }
        if settings.key_count != self.loaded {
            return invalid("keys", format!("{} keys were prepared; prepare them anew", self.loaded));
        }
        if u64::from(settings.items_per_key) != self.per_key {
            return invalid("items-per-key", format!("{} were prepared; prepare them anew", self.per_key));
        }
        if settings.verify != self.verifier.is_some() {
            return invalid("verify", "the keys were prepared without it, or with it; prepare them anew".to_owned());
        }
        Ok(())
    }

    pub(crate) const fn table(&self) -> &TableName {
        &self.table
    }

    /// The first number of an insert here: above all that were loaded.
    fn first_insert(&self) -> u64 {
        self.share.key(self.loaded.div_ceil(self.share.count()))
    }

    /// The key of an insert.
    pub(crate) fn insert_key(&self, number: u64) -> u64 {
        self.first_insert() + number * self.share.count()
    }

    /// Keys that reads choose from.
    pub(crate) const fn readable_count(&self) -> u64 {
        self.loaded + self.inserted
    }

    /// The keys that this process writes: loaded, then inserted.
    pub(crate) fn owned_keys(&self) -> impl Iterator<Item = u64> + Clone + use<> {
        let (first, step) = (self.first_insert(), self.share.count());
        self.share.keys(self.loaded).chain((0..self.inserts_started).map(move |number| first + number * step))
    }

    fn key_at(&self, index: u64) -> u64 {
        if index < self.loaded { index } else { self.insert_key(index - self.loaded) }
    }

    /// A key to read. Where values are checked, one of ours: only whoever writes a key knows what it has to show.
    pub(crate) fn sample(&self, sampler: &KeySampler, rng: &mut WorkloadRng) -> u64 {
        let key = self.key_at(sampler.sample(rng));
        if self.verifier.is_none() || self.share.owns(key) {
            return key;
        }
        let mut draws = (1..DRAWS_MAX).map(|_| self.key_at(sampler.sample(rng)));
        draws.find(|key| self.share.owns(*key)).unwrap_or_else(|| self.nearest_owned(key))
    }

    /// The key of ours beside this one; the first one beside the last.
    fn nearest_owned(&self, key: u64) -> u64 {
        let key = self.share.key(self.share.local_index(key));
        let offset_from = |first: u64| self.share.local_index(key) - self.share.local_index(first);
        let is_inserted = |first: u64| key >= first && offset_from(first) < self.inserted;
        if key < self.loaded || is_inserted(self.first_insert()) { key } else { self.share.key(0) }
    }

    /// A key to write, which is taken until it is [released](Self::release). Blind writes take any.
    pub(crate) fn sample_free(&mut self, sampler: &KeySampler, rng: &mut WorkloadRng, is_blind: bool) -> SampledKey {
        if is_blind {
            return SampledKey { key: self.key_at(sampler.sample(rng)), is_redrawn: false };
        }
        let mut is_redrawn = false;
        let mut last = 0;
        for _ in 0..DRAWS_MAX {
            last = self.key_at(sampler.sample(rng));
            if !self.share.owns(last) {
                continue;
            }
            if self.busy.set(self.share.local_index(last)) {
                return SampledKey { key: last, is_redrawn };
            }
            is_redrawn = true;
        }
        // Settings promise more keys than requests in flight, so one of them is free.
        let mut key = self.nearest_owned(last);
        while !self.busy.set(self.share.local_index(key)) {
            key = self.nearest_owned(key + self.share.count());
        }
        SampledKey { key, is_redrawn }
    }

    /// A key to insert, taken until it is released: its number among the inserts, and the key.
    pub(crate) fn begin_insert(&mut self) -> (u64, u64) {
        let number = self.inserts_started;
        self.inserts_started += 1;
        let key = self.insert_key(number);
        self.busy.set(self.share.local_index(key));
        (number, key)
    }

    /// An insert has ended. How many keys more may be read now.
    pub(crate) fn end_insert(&mut self, number: u64) -> u64 {
        self.inserted_out_of_order.insert(number);
        let before = self.inserted;
        while self.inserted_out_of_order.remove(&self.inserted) {
            self.inserted += 1;
        }
        self.inserted - before
    }

    /// A key is free again.
    pub(crate) fn release(&mut self, key: u64) {
        self.busy.clear(self.share.local_index(key));
    }

    /// Whether a key is being written.
    pub(crate) fn is_busy(&self, key: u64) -> bool {
        self.busy.contains(self.share.local_index(key))
    }

    /// Where a key's item is.
    pub(crate) fn address(&mut self, key: u64) -> Address {
        let prefix = if key < self.loaded { b"key-" } else { b"new-" };
        let (number, index) = (key / self.per_key, key % self.per_key);
        let name = self.arena.alloc(24, |out| {
            out.put_slice(prefix);
            out.put_slice(&digits(number));
        });
        let sort = match self.per_key {
            1 => Bytes::new(),
            _ => self.arena.alloc(DIGITS, |out| out.put_slice(&digits(index))),
        };
        Address::new(self.table.as_bytes().clone(), name, sort).expect("a table that was checked, short keys")
    }

    /// What a range from this item on has to show at least of each item of ours, if values are checked.
    pub(crate) fn begin_range(&self, first: u64) -> Vec<(u64, Option<AckedSequence>)> {
        let end = (first / self.per_key + 1) * self.per_key;
        // Keys that were loaded and keys that are inserted have different names.
        let end = if first < self.loaded { end.min(self.loaded) } else { end };
        match self.verifier {
            None => Vec::new(),
            Some(_) => {
                (first..end).filter(|key| self.share.owns(*key)).map(|key| (key, self.begin_read(key))).collect()
            }
        }
    }

    /// Checks what it showed: every item that it went over, those too that it left out.
    pub(crate) fn end_range(
        &mut self,
        min_acked_by_key: Vec<(u64, Option<AckedSequence>)>,
        page: &Page,
        values: &ValueGenerator,
    ) {
        let per_key = self.per_key;
        let sort_index =
            |sort: &Bytes| std::str::from_utf8(sort).ok().and_then(|sort| sort.parse::<u64>().ok()).unwrap_or(0);
        let items: BTreeMap<u64, &Versions> =
            page.items.iter().map(|item| (sort_index(&item.sort), &item.versions)).collect();
        let last = match &page.next {
            None => Some(u64::MAX),
            Some(_) => items.keys().next_back().copied(),
        };
        let Some(verifier) = &mut self.verifier else { return };
        for (key, min_acked) in
            min_acked_by_key.into_iter().filter(|(key, _)| last.is_some_and(|last| key % per_key <= last))
        {
            let observed =
                items.get(&(key % per_key)).map(|read| observed_versions(key, read, values)).unwrap_or_default();
            if let Some(min_acked) = min_acked {
                verifier.end_read(key, min_acked, &observed);
            }
        }
    }

    /// The context that the next write of a key carries; none when it has to be read first.
    pub(crate) fn context(&mut self, key: u64) -> Option<Context> {
        let token = self.contexts.token(self.share.local_index(key))?;
        Some(Context::from_token(self.arena.alloc(token.len(), |out| out.put_slice(token))))
    }

    /// Remembers the context of a write, unless siblings stand beside it: the context does not know them, so the next
    /// write has to read and replace them.
    pub(crate) fn store_context(&mut self, key: u64, context: &Context, versions: usize) {
        let index = self.share.local_index(key);
        match versions {
            0 | 1 => self.contexts.insert(index, context.as_token()),
            _ => self.contexts.remove(index),
        }
    }

    /// Learns from a read, unless a write is under way, whose answer is newer.
    pub(crate) fn offer_context(&mut self, key: u64, read: &Versions) {
        if !self.share.owns(key) || self.is_busy(key) {
            return;
        }
        let index = self.share.local_index(key);
        match read.values.len() {
            0 | 1 => self.contexts.insert_if_vacant(index, read.context.as_token()),
            _ => self.contexts.remove(index),
        }
    }

    /// The next write of the key reads first.
    pub(crate) fn forget_context(&mut self, key: u64) {
        self.contexts.remove(self.share.local_index(key));
    }

    /// Whether every key's context can be remembered.
    pub(crate) fn caches_all_contexts(&self) -> bool {
        ContextCache::can_hold(self.readable_count().div_ceil(self.share.count()))
    }

    /// The checks that a key's write goes through: its number, if values are checked.
    pub(crate) fn begin_write(&mut self, key: u64, change: WriteKind) -> Option<u64> {
        self.verifier.as_mut().map(|verifier| verifier.begin_write(key, change))
    }

    /// The write was acknowledged, or not.
    pub(crate) fn end_write(&mut self, key: u64, number: Option<u64>, is_acked: bool) {
        if let (Some(verifier), Some(number)) = (&mut self.verifier, number) {
            match is_acked {
                true => verifier.acknowledge(key, number),
                false => verifier.mark_indeterminate(key, number),
            }
        }
    }

    /// What a read that begins now has to show at least, if values are checked.
    pub(crate) fn begin_read(&self, key: u64) -> Option<AckedSequence> {
        Some(self.verifier.as_ref()?.begin_read(key))
    }

    /// Checks what it showed.
    pub(crate) fn end_read(
        &mut self,
        key: u64,
        min_acked: Option<AckedSequence>,
        read: &Versions,
        values: &ValueGenerator,
    ) {
        if let (Some(verifier), Some(min_acked)) = (&mut self.verifier, min_acked) {
            verifier.end_read(key, min_acked, &observed_versions(key, read, values));
        }
    }

    /// Checks what the last read showed.
    pub(crate) fn end_final_read(&mut self, key: u64, read: &Versions, values: &ValueGenerator) {
        if let Some(verifier) = &mut self.verifier {
            verifier.end_final_read(key, &observed_versions(key, read, values));
        }
    }

    /// Takes what is there for the beginning. False when values are checked and it is none of ours.
    pub(crate) fn adopt(&mut self, key: u64, read: &Versions, values: &ValueGenerator) -> bool {
        // The first write replaces all that is there, siblings too.
        self.contexts.insert(self.share.local_index(key), read.context.as_token());
        self.verifier.as_mut().is_none_or(|verifier| verifier.adopt(key, &observed_versions(key, read, values)))
    }

    /// An item that an earlier run inserted was found.
    pub(crate) const fn adopt_insert(&mut self) {
        self.inserts_started += 1;
        self.inserted += 1;
    }

    /// The ledger, if values are checked.
    pub(crate) const fn verifier_mut(&mut self) -> Option<&mut Verifier> {
        self.verifier.as_mut()
    }

    /// Where pieces of requests are laid.
    pub(crate) const fn arena(&mut self) -> &mut Arena {
        &mut self.arena
    }
}

const DIGITS: usize = 12;

/// A number that is ordered as text.
fn digits(mut number: u64) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit += u8::try_from(number % 10).expect("a digit");
        number /= 10;
    }
    digits
}

/// What a read shows of a key's writes.
fn observed_versions(key: u64, read: &Versions, values: &ValueGenerator) -> Vec<ObservedVersion> {
    let number = |bytes: &[u8]| values.decode_tag(bytes).filter(|tag| tag.key == key).map(|tag| tag.sequence);
    read.values.iter().map(|value| number(&value.bytes)).collect()
}

#[cfg(test)]
mod tests;
