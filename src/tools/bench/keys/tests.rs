//! Tests that sampled key frequencies match their distributions.

use super::*;

const DRAWS: u64 = 400_000;

fn frequencies(sampler: &KeySampler, count: u64, seed: u64) -> Vec<u64> {
    let mut rng = WorkloadRng::new(seed, 0);
    let mut found = vec![0_u64; usize::try_from(count).unwrap()];
    for _ in 0..DRAWS {
        found[usize::try_from(sampler.sample(&mut rng)).unwrap()] += 1;
    }
    found
}

/// Asserts that every observed frequency is within five standard deviations of its expected value.
fn assert_frequencies(found: &[u64], probability: impl Fn(usize) -> f64) {
    for (index, count) in found.iter().enumerate() {
        let p = probability(index);
        let (mean, deviation) = (DRAWS as f64 * p, (DRAWS as f64 * p * (1.0 - p)).sqrt());
        let off = (*count as f64 - mean).abs();
        assert!(off <= 5.0 * deviation + 1.0, "index {index}: {count} of {DRAWS}, expected {mean:.1}");
    }
}

#[test]
fn zipf_frequencies_match_distribution_for_every_exponent() {
    for exponent in [0.5, 0.8, ZIPF_EXPONENT, 1.0, 1.2, 2.0] {
        let count = 1000_u32;
        let sum: f64 = (1..=count).map(|rank| f64::from(rank).powf(-exponent)).sum();
        let sampler = KeySampler::new(KeyDistribution::Zipfian(exponent), u64::from(count));
        let found = frequencies(&sampler, u64::from(count), 7);
        let step = coprime(u64::from(count));
        let mut ranks = vec![0; found.len()];
        for rank in 0..u64::from(count) {
            let index = scramble(rank, step, u64::from(count));
            ranks[usize::try_from(rank).unwrap()] = found[usize::try_from(index).unwrap()];
        }
        assert_frequencies(&ranks, |rank| ((rank + 1) as f64).powf(-exponent) / sum);
    }
}

#[test]
fn popular_keys_are_scattered_and_every_key_has_one_rank() {
    for count in [1, 2, 3, 10, 97, 1000, 4096, 20_000] {
        let step = coprime(count);
        let mut indexes: Vec<u64> = (0..count).map(|rank| scramble(rank, step, count)).collect();
        if count >= 97 {
            assert!(indexes.windows(2).take(20).all(|pair| pair[0].abs_diff(pair[1]) > count / 4), "{count}");
        }
        indexes.sort_unstable();
        assert_eq!(indexes, (0..count).collect::<Vec<_>>());
    }
}

#[test]
fn uniform_and_hotspot_frequencies_match_their_distributions() {
    assert_frequencies(&frequencies(&KeySampler::new(KeyDistribution::Uniform, 500), 500, 3), |_| 1.0 / 500.0);
    let keys = KeyDistribution::Hotspot { keys: 0.2, operations: 0.8 };
    let found = frequencies(&KeySampler::new(keys, 500), 500, 4);
    assert_frequencies(&found, |index| if index < 100 { 0.8 / 100.0 } else { 0.2 / 400.0 });
    let all = KeyDistribution::Hotspot { keys: 1.0, operations: 0.5 };
    assert_frequencies(&frequencies(&KeySampler::new(all, 10), 10, 4), |_| 0.1);
}

#[test]
fn latest_distribution_favors_recently_inserted_keys() {
    let mut sampler = KeySampler::new(KeyDistribution::Latest, 300);
    (0..100).for_each(|_| sampler.grow());
    let found = frequencies(&sampler, 400, 5);
    let sum: f64 = (1..=400_u32).map(|rank| f64::from(rank).powf(-ZIPF_EXPONENT)).sum();
    assert_frequencies(&found, |index| ((400 - index) as f64).powf(-ZIPF_EXPONENT) / sum);
}

#[test]
fn samples_stay_in_bounds_for_tiny_and_huge_key_spaces() {
    let mut rng = WorkloadRng::new(1, 0);
    for keys in [
        KeyDistribution::Uniform,
        KeyDistribution::Zipfian(0.99),
        KeyDistribution::Latest,
        KeyDistribution::Hotspot { keys: 1e-12, operations: 0.9 },
    ] {
        for count in [1, 2, 1_000_000_000] {
            let sampler = KeySampler::new(keys, count);
            assert!((0..1000).all(|_| sampler.sample(&mut rng) < count), "{keys:?} {count}");
        }
    }
}

#[test]
fn same_seed_draws_the_same_keys() {
    let sampler = KeySampler::new(KeyDistribution::Zipfian(0.99), 1000);
    let draw = |seed| {
        let mut rng = WorkloadRng::new(seed, 0);
        (0..100).map(|_| sampler.sample(&mut rng)).collect::<Vec<_>>()
    };
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}
