//! Tests of key ownership, key sampling and context caching.

use super::*;
use crate::settings::{KeyDistribution, RunSettings, ValueSize};
use crate::values::ValueTag;

fn settings(keys: u64) -> RunSettings {
    RunSettings { key_count: keys, value: ValueSize::Fixed(100), in_flight: 1, ..RunSettings::default() }
}

#[test]
fn busy_key_is_not_sampled_until_released() {
    let mut state = ItemState::new(&settings(50), WorkerShare::ALL).unwrap();
    let (sampler, mut rng) = (KeySampler::new(KeyDistribution::Zipfian(0.99), 50), WorkloadRng::new(1, 1));
    let mut taken: Vec<SampledKey> = (0..50).map(|_| state.sample_free(&sampler, &mut rng, false)).collect();
    assert!(taken.iter().any(|picked| picked.is_resampled));
    let last = taken[49].key;
    taken.sort_by_key(|picked| picked.key);
    assert_eq!(taken.iter().map(|picked| picked.key).collect::<Vec<_>>(), (0..50).collect::<Vec<_>>());
    state.release(last);
    assert_eq!(state.sample_free(&sampler, &mut rng, false).key, last);
}

#[test]
fn each_key_is_owned_by_exactly_one_process() {
    for (loaded, count) in [(10, 1), (10, 3), (11, 4), (64, 7)] {
        let mut all = BTreeSet::new();
        for index in 0..count {
            let share = WorkerShare { index, count };
            let mut state = ItemState::new(&settings(loaded), share).unwrap();
            let (number, inserted) = state.begin_insert();
            state.release(inserted);
            assert_eq!(state.end_insert(number), 1);
            let owned: Vec<u64> = state.owned_keys().collect();
            let (sampler, mut rng) =
                (KeySampler::new(KeyDistribution::Uniform, state.readable_count()), WorkloadRng::new(1, 1));
            for _ in 0..owned.len() {
                let picked = state.sample_free(&sampler, &mut rng, false);
                assert!(owned.contains(&picked.key), "{picked:?} of {owned:?}, {share:?}");
            }
            for key in owned {
                assert!(all.insert(key), "{key} has two owners");
            }
        }
        assert_eq!(all.len(), usize::try_from(loaded).unwrap() + usize::from(count));
        assert!((0..loaded).all(|key| all.contains(&key)));
    }
}

#[test]
fn combined_writes_of_all_processes_follow_the_distribution() {
    let (loaded, count) = (1000, 2);
    let mut found = vec![0_u32; 1000];
    let sampler = KeySampler::new(KeyDistribution::Zipfian(0.99), loaded);
    for index in 0..count {
        let mut state = ItemState::new(&settings(loaded), WorkerShare { index, count }).unwrap();
        let mut rng = WorkloadRng::new(1, index.into());
        for _ in 0..100_000 {
            let picked = state.sample_free(&sampler, &mut rng, false);
            found[usize::try_from(picked.key).unwrap()] += 1;
            state.release(picked.key);
        }
    }
    found.sort_unstable_by(|a, b| b.cmp(a));
    let sum: f64 = (1..=1000_u32).map(|rank| f64::from(rank).powf(-0.99)).sum();
    for (rank, count) in found.iter().enumerate().take(10) {
        let expected = 200_000.0 * ((rank + 1) as f64).powf(-0.99) / sum;
        let off = (f64::from(*count) - expected).abs() / expected;
        assert!(off < 0.2, "rank {rank}: {count} instead of {expected:.0}");
    }
}

#[test]
fn inserted_key_becomes_readable_after_all_earlier_inserts() {
    let mut state = ItemState::new(&settings(5), WorkerShare { index: 1, count: 2 }).unwrap();
    let (first, second, third) = (state.begin_insert(), state.begin_insert(), state.begin_insert());
    assert_eq!([first.1, second.1, third.1], [7, 9, 11], "the loaded keys of this process are 1 and 3");
    assert_eq!((state.end_insert(second.0), state.readable_count()), (0, 5));
    assert_eq!((state.end_insert(first.0), state.readable_count()), (2, 7));
    assert_eq!((state.end_insert(third.0), state.readable_count()), (1, 8));
    assert_eq!(state.key_at(7), 11);
    assert_eq!(state.address(3).key(), &Bytes::from_static(b"key-000000000003"));
    assert_eq!(state.address(11).key(), &Bytes::from_static(b"new-000000000011"));
}

/// An item missing from a range read counts as stale, unless the page ended before that item.
#[test]
fn range_verification_detects_missing_items() {
    let mut state =
        ItemState::new(&RunSettings { verify: true, items_per_key: 4, ..settings(6) }, WorkerShare::ALL).unwrap();
    assert_eq!(state.address(5).key(), &Bytes::from_static(b"key-000000000001"));
    assert_eq!(state.address(5).sort(), &Bytes::from_static(b"000000000001"));
    let values = ValueGenerator::new(ValueSize::Fixed(100));
    let mut written = |key: u64| {
        let number = state.begin_write(key, WriteKind::Put);
        state.end_write(key, number, true);
        let bytes = values.tagged(ValueTag { key, sequence: number.unwrap() }, 100, state.arena());
        (state.address(key).sort().clone(), ItemRead::from(Some(bytes)))
    };
    let items: Vec<_> = (1..4).map(&mut written).collect();
    for (returned, has_more, stale) in [
        (vec![0, 1, 2], false, 0),
        (vec![0, 1], true, 0),
        (vec![0, 1], false, 1),
        (vec![1], true, 1),
        (vec![], false, 3),
    ] {
        let min_acked_by_key = state.begin_range(1);
        assert_eq!(min_acked_by_key.len(), 3);
        let page = ItemPage { items: returned.iter().map(|at| items[*at].clone()).collect(), has_more };
        state.end_range(min_acked_by_key, &page, &values);
        let (found, _) = state.verifier_mut().unwrap().take_results();
        assert_eq!((found.stale, found.wrong), (stale, 0), "{returned:?}");
    }
    assert_eq!(state.begin_range(4).len(), 2, "a range of loaded items ends at the last loaded item");
}

#[test]
fn shares_of_requests_in_flight_add_up() {
    for (total, count) in [(1, 1), (64, 3), (7, 7), (100, 8)] {
        let sum: usize = (0..count).map(|index| WorkerShare { index, count }.portion_of(total)).sum();
        assert_eq!(sum, total);
    }
}

#[test]
fn state_rejects_settings_it_was_not_prepared_with() {
    let state = ItemState::new(&settings(5), WorkerShare::ALL).unwrap();
    state.check(&settings(5)).unwrap();
    for (changed, field) in [
        (settings(6), "keys"),
        (RunSettings { table: "other".to_owned(), ..settings(5) }, "table"),
        (RunSettings { verify: true, ..settings(5) }, "verify"),
    ] {
        let error = state.check(&changed).unwrap_err().to_string();
        assert!(error.starts_with(field), "{error}");
    }
    assert!(ItemState::new(&RunSettings { table: "Up".to_owned(), ..settings(5) }, WorkerShare::ALL).is_err());
}

#[test]
fn context_is_cached_until_siblings_appear_or_it_is_evicted() {
    let mut state = ItemState::new(&settings(5), WorkerShare::ALL).unwrap();
    let token = |text: &'static [u8]| Context::from_token(Bytes::from_static(text));
    assert_eq!(state.context(3), None);
    state.store_context(3, &token(b"one"), 1);
    assert_eq!(state.context(3), Some(token(b"one")));
    state.store_context(3, &token(b"two"), 2);
    assert_eq!(state.context(3), None, "the write's context does not cover the sibling");
    let read = ItemRead { context: token(b"read"), values: Vec::new() };
    state.busy.set(3);
    state.offer_context(3, &read);
    assert_eq!(state.context(3), None, "a write is in flight");
    state.release(3);
    state.offer_context(3, &read);
    assert_eq!(state.context(3), Some(token(b"read")));
    state.forget_context(3);
    assert_eq!(state.context(3), None);
}
