//! Tests against tabulated values of Student's t and synthetic series with known parameters.

use super::*;

/// A portable pseudorandom generator for tests (`SplitMix64`, Steele et al., 2014).
pub(crate) struct Noise(pub(crate) u64);

impl Noise {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a uniform number strictly between 0 and 1.
    pub(crate) fn uniform(&mut self) -> f64 {
        ((self.next() >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    /// Returns a standard normal number (Box-Muller transform).
    pub(crate) fn normal(&mut self) -> f64 {
        let (radius, angle) = ((-2.0 * self.uniform().ln()).sqrt(), std::f64::consts::TAU * self.uniform());
        radius * angle.cos()
    }

    /// Returns an AR(1) series around `mean`, with relative standard deviation `spread` and autocorrelation `rho`.
    pub(crate) fn series(&mut self, count: usize, mean: f64, spread: f64, rho: f64) -> Vec<f64> {
        let mut state = self.normal();
        let mut next = || {
            let value = mean * (1.0 + spread * state);
            state = rho * state + (1.0 - rho * rho).sqrt() * self.normal();
            value
        };
        (0..count).map(|_| next()).collect()
    }
}

#[test]
fn p_values_match_the_t_table() {
    // Two-sided critical values of Student's t at 95%, 99% and 99.9%.
    for (t, degrees, p_value) in [
        (12.706, 1.0, 0.05),
        (4.303, 2.0, 0.05),
        (2.776, 4.0, 0.05),
        (4.604, 4.0, 0.01),
        (8.610, 4.0, 0.001),
        (2.228, 10.0, 0.05),
        (3.169, 10.0, 0.01),
        (2.042, 30.0, 0.05),
        (3.646, 30.0, 0.001),
        (1.984, 100.0, 0.05),
        (1.960, 100_000.0, 0.05),
    ] {
        let found = two_sided_p_value(t, degrees);
        assert!((found - p_value).abs() < p_value * 0.003, "t = {t}, df = {degrees}: got {found}, expected {p_value}");
    }
    assert!((two_sided_p_value(0.0, 5.0) - 1.0).abs() < 1e-12);
    assert!(two_sided_p_value(1e6, 5.0) < 1e-12);
    assert!((two_sided_p_value(f64::NAN, f64::NAN) - 1.0).abs() < 1e-12);
}

#[test]
fn welch_test_matches_hand_computed_example() {
    // Means 3 and 6, variances 2.5 and 10: t = 3 / sqrt(0.5 + 2) = 1.897 with 6.25 / 1.0625 = 5.88 degrees.
    let of = |values: [f64; 5]| Estimate::from_repetitions(&values).expect("five");
    let p_value = of([1.0, 2.0, 3.0, 4.0, 5.0]).p_value(&of([2.0, 4.0, 6.0, 8.0, 10.0]));
    assert!((p_value - two_sided_p_value(1.897_366_6, 5.882_353)).abs() < 1e-6, "{p_value}");
    assert!((0.105..0.110).contains(&p_value), "between the table's 0.1 (1.94) and 0.2 (1.44): {p_value}");
}

#[test]
fn constant_samples_differ_only_if_their_values_differ() {
    let constant = |value: f64| Estimate::from_repetitions(&[value; 3]).expect("three");
    assert!((constant(5.0).p_value(&constant(5.0)) - 1.0).abs() < 1e-12);
    assert!(constant(5.0).p_value(&constant(10.0)) < 1e-3);
    assert!(constant(0.0).p_value(&constant(1e-9)) < 1e-3, "a consistent increase from zero is significant");
    assert_eq!(Estimate::from_repetitions(&[1.0]), None);
    assert_eq!(Estimate::from_series(&[1.0; 4]), None);
    assert!((effective_size(&[3.0; 9]) - 9.0).abs() < 1e-12, "a constant series keeps its full size");
}

#[test]
fn autocorrelation_reduces_effective_sample_size() {
    let mut noise = Noise(7);
    let mut mean_of = |rho: f64| {
        let sizes: Vec<f64> = (0..200).map(|_| effective_size(&noise.series(60, 100.0, 0.1, rho))).collect();
        mean(&sizes)
    };
    let (free, loose, tight) = (mean_of(0.0), mean_of(0.5), mean_of(0.9));
    assert!(free > 40.0 && free <= 60.0, "{free}");
    assert!((8.0..30.0).contains(&loose), "60 (1 - 0.5) / (1 + 0.5) = 20, found {loose}");
    assert!((2.0..8.0).contains(&tight), "60 (1 - 0.9) / (1 + 0.9) = 3.2, found {tight}");
}

#[test]
fn holm_correction_raises_p_values() {
    assert_eq!(holm(&[]), Vec::<f64>::new());
    let adjusted = holm(&[0.01, 0.04, 0.03]);
    for (found, expected) in adjusted.iter().zip([0.03, 0.06, 0.06]) {
        assert!((found - expected).abs() < 1e-12, "{adjusted:?}");
    }
    assert!(holm(&[0.9, 0.8]).iter().all(|p_value| *p_value <= 1.0));
}

#[test]
fn equivalent_series_rarely_give_false_positives() {
    let mut noise = Noise(11);
    for (count, rho) in [(5, 0.0), (5, 0.5), (10, 0.3), (30, 0.0), (30, 0.6), (60, 0.8)] {
        let tries = 4000;
        let false_positives = (0..tries)
            .filter(|_| {
                let estimate = |noise: &mut Noise| Estimate::from_series(&noise.series(count, 100.0, 0.1, rho));
                let (a, b) = (estimate(&mut noise).expect("enough"), estimate(&mut noise).expect("enough"));
                a.p_value(&b) < 0.01
            })
            .count();
        println!("{count} seconds, rho {rho}: {false_positives} of {tries} below 0.01");
        assert!(false_positives < tries / 25, "{count} seconds, rho {rho}: {false_positives} of {tries}");
    }
}
