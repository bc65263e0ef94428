//! The busiest keys and partitions of the last ten seconds, from a sample of the requests that enter at this node.
//!
//! Sampling runs only for a minute after an administrator has asked. Each second has 64 Space-Saving counters
//! (Metwally, Agrawal and El Abbadi, 2005), which find every key that has more than 1/64 of the samples. A key is
//! reported with the samples since it took over its counter, so no figure is inflated by other keys.
//!
//! A sample counts for its item, and for the unit of placement: all sort keys of the key, or the stripe.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_protocol::ring::{KeyHash, Layout, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::wire::{HotKeys, KeyLoad, Load, PartitionLoad};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The number of requests for which one sample stands.
const SAMPLE_INTERVAL: u32 = 16;
const SAMPLING_TIME: Duration = Duration::from_secs(60);
/// The number of whole seconds that a report covers.
const SECONDS_MAX: u64 = 10;
const COUNTERS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct KeySampler {
    /// The end of the sampling, in nanoseconds of the node's clock.
    until: AtomicU64,
    samples: Mutex<Samples>,
}

#[derive(Debug, Default)]
struct Samples {
    since: Instant,
    seconds: VecDeque<Second>,
}

#[derive(Debug, Default)]
struct Second {
    /// The number of seconds from [`Samples::since`] to the start of this one.
    number: u64,
    /// The entries, with totals in place of rates. Each has an upper bound on its number of samples.
    counters: Vec<(u32, KeyLoad)>,
    partitions: BTreeMap<PartitionId, Load>,
}

/// The items that a request addresses.
#[derive(Debug)]
pub(crate) enum Target {
    Item(Address),
    /// Any number of the items in the key or the stripe of the address.
    Range(Address),
}

impl KeySampler {
    /// Returns whether to sample a request that arrived at this time.
    pub(crate) fn selects(&self, arrived: Instant) -> bool {
        self.is_sampling(arrived) && xxh3_64(&arrived.as_nanos().to_le_bytes()).is_multiple_of(SAMPLE_INTERVAL.into())
    }

    pub(crate) fn is_sampling(&self, now: Instant) -> bool {
        now.as_nanos() < self.until.load(Ordering::Relaxed)
    }

    /// Counts a selected request, which has `bytes` together with its reply.
    pub(crate) fn record(&self, target: &Target, bytes: usize, layout: &Layout, now: Instant) {
        let scale = f64::from(SAMPLE_INTERVAL);
        let load = Load { requests: scale, bytes: scale * bytes as f64 };
        let (Target::Item(address) | Target::Range(address)) = target;
        let item = entry_of(address, layout);
        let mut samples = self.samples.lock();
        let second = samples.second(now);
        *second.partitions.entry(item.partition).or_default() += load;
        if matches!(target, Target::Range(_)) || !address.sort().is_empty() || address.table().stripes().is_some() {
            second.count(KeyLoad { id: item.hash, sort: None, ..item.clone() }).load += load;
        }
        if matches!(target, Target::Item(_)) {
            second.count(item).load += load;
        }
    }

    /// Records that a write has found `ahead` others in the queue of its item.
    pub(crate) fn record_queue(&self, address: &Address, ahead: usize, layout: &Layout, now: Instant) {
        let mut samples = self.samples.lock();
        let entry = samples.second(now).count(entry_of(address, layout));
        entry.queue = entry.queue.max(u32::try_from(ahead).unwrap_or(u32::MAX));
    }

    /// Returns the rates on this node, in no order, and keeps it sampling.
    pub(crate) fn report(&self, now: Instant) -> HotKeys {
        let mut samples = self.samples.lock();
        if !self.is_sampling(now) {
            *samples = Samples { since: now, seconds: VecDeque::new() };
        }
        self.until.store(now.after(SAMPLING_TIME).as_nanos(), Ordering::Relaxed);
        let first = samples.second(now).number.saturating_sub(SECONDS_MAX);
        let window = now.since(samples.since).saturating_sub(Duration::from_secs(first));
        let seconds = window.as_secs_f64().max(1.0);
        let rate = |total: Load| Load { requests: total.requests / seconds, bytes: total.bytes / seconds };
        let mut report = HotKeys { window, ..HotKeys::default() };
        for second in &samples.seconds {
            report.keys.extend(second.counters.iter().map(|(_, key)| KeyLoad { load: rate(key.load), ..key.clone() }));
            report.partitions.extend(second.partitions.iter().map(|(partition, total)| PartitionLoad {
                partition: *partition,
                load: rate(*total),
                stored_bytes: 0,
                owners: Vec::new(),
            }));
        }
        add_up(&mut report);
        report
    }
}

impl Samples {
    /// Returns the current second, and forgets those that a report no longer covers.
    fn second(&mut self, now: Instant) -> &mut Second {
        let number = now.since(self.since).as_secs();
        if self.seconds.back().is_none_or(|last| last.number < number) {
            self.seconds.retain(|second| second.number + SECONDS_MAX >= number);
            self.seconds.push_back(Second { number, ..Second::default() });
        }
        self.seconds.back_mut().expect("a second was just added")
    }
}

impl Second {
    /// Counts a sample of `key`, which takes over the least used counter if it has none.
    fn count(&mut self, key: KeyLoad) -> &mut KeyLoad {
        let counters = &mut self.counters;
        let at = counters.iter().position(|(_, other)| other.id == key.id).unwrap_or_else(|| {
            if counters.len() < COUNTERS_MAX {
                counters.push((0, key));
                return counters.len() - 1;
            }
            let least_used = (0..COUNTERS_MAX).min_by_key(|at| counters[*at].0).unwrap_or_default();
            counters[least_used].1 = key;
            least_used
        });
        counters[at].0 += 1;
        &mut counters[at].1
    }
}

fn entry_of(address: &Address, layout: &Layout) -> KeyLoad {
    let hash = KeyHash::of(address, layout.parameters().hash_seed);
    let cut = |key: &[u8]| key[..key.len().min(KEY_BYTES_MAX)].to_vec();
    KeyLoad {
        id: xxh3_64_with_seed(address.sort(), xxh3_64_with_seed(address.key(), hash.to_bits())),
        table: address.table().as_str().to_owned(),
        key: cut(address.key()),
        sort: Some(cut(address.sort())),
        hash: hash.to_bits(),
        partition: partition_of(hash, layout.partition_bits()),
        owners: Vec::new(),
        load: Load::default(),
        queue: 0,
    }
}

/// Combines the entries of `report` that are about the same key or partition.
pub(crate) fn add_up(report: &mut HotKeys) {
    report.keys.sort_by_key(|key| key.id);
    report.keys.dedup_by(|next, first| {
        if next.id == first.id {
            first.load += next.load;
            first.queue = first.queue.max(next.queue);
        }
        next.id == first.id
    });
    report.partitions.sort_by_key(|partition| partition.partition);
    report.partitions.dedup_by(|next, first| {
        if next.partition == first.partition {
            first.load += next.load;
            first.stored_bytes = first.stored_bytes.max(next.stored_bytes);
        }
        next.partition == first.partition
    });
}

/// Returns whether a key has too few samples to be told from the many that are requested rarely.
pub(crate) fn is_noise(key: &KeyLoad, window: Duration) -> bool {
    key.queue < 2 && key.load.requests * window.as_secs_f64().max(1.0) < 2.5 * f64::from(SAMPLE_INTERVAL)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{RingParameters, Roster};

    use super::*;

    #[test]
    fn key_with_a_twentieth_of_the_requests_is_found_and_later_forgotten() {
        let parameters = RingParameters { partitions: 8, replicas: 1, hash_seed: 7 };
        let layout = Layout::initial(&Roster::sample([1]), parameters).unwrap();
        let sampler = KeySampler::default();
        let at = |micros| Instant::from_nanos(1).after(Duration::from_micros(micros));
        assert!((0..1_000).all(|micros| !sampler.selects(at(micros))), "there was no query");
        sampler.report(at(0));
        for number in (0..100_000).filter(|number| sampler.selects(at(number * 50))) {
            let key = if number % 20 == 0 { "h".repeat(500) } else { number.to_string() };
            let address = Address::new("t".into(), key.into(), "".into()).unwrap();
            sampler.record(&Target::Item(address), 100, &layout, at(number * 50));
        }
        let mut report = sampler.report(at(5_000_000));
        report.keys.retain(|key| !is_noise(key, report.window));
        let [hot] = &report.keys[..] else { panic!("{:?}", report.keys) };
        assert!(hot.key == [b'h'; KEY_BYTES_MAX] && (800.0..1_200.0).contains(&hot.load.requests), "{hot:?}");
        assert_eq!(sampler.report(at(16_000_000)).keys, []);
        assert!(!sampler.is_sampling(at(76_000_001)));
    }
}
