//! Random selection of the key for each benchmark operation.
//!
//! The sampler first draws a popularity *rank*, where 0 is the most popular, and then maps it to a key index. Zipf
//! ranks are scattered by the affine permutation `index = rank * step mod count`, so that popular keys are not
//! adjacent. Unlike YCSB's hash, this mapping has no collisions and skips no key. For
//! [`Latest`](crate::settings::KeyDistribution::Latest), rank r is the r-th key from the end.
//!
//! Zipf ranks are sampled by rejection-inversion (Hoermann and Derflinger, "Rejection-inversion to generate variates
//! from monotone discrete distributions", 1996). The method is exact for every exponent, needs two logarithms per
//! sample and no table, and rarely rejects. YCSB's formula (Gray et al., SIGMOD 1994) needs a sum over all keys,
//! requires an exponent below 1, and is exact for only two ranks.

use crate::rng::{WorkloadRng, truncate_to_u64};
use crate::settings::KeyDistribution;

/// The default Zipf exponent, as in YCSB.
pub const ZIPF_EXPONENT: f64 = 0.99;

/// A sampler of random key indexes from a uniform, Zipf, latest or hotspot distribution.
#[derive(Debug, Clone)]
pub(crate) struct KeySampler {
    distribution: SamplerKind,
    /// Number of keys to sample from.
    count: u64,
}

/// A key distribution with its precomputed sampling parameters.
#[derive(Debug, Clone)]
enum SamplerKind {
    Uniform,
    ScrambledZipf { zipf: Zipf, step: u64 },
    Latest(Zipf),
    Hotspot { hot: u64, operations: f64 },
}

impl KeySampler {
    /// Creates a sampler over `count` keys. A count of 0 is treated as 1.
    pub(crate) fn new(keys: KeyDistribution, count: u64) -> Self {
        let count = count.max(1);
        let distribution = match keys {
            KeyDistribution::Uniform => SamplerKind::Uniform,
            KeyDistribution::Zipfian(exponent) => {
                SamplerKind::ScrambledZipf { zipf: Zipf::new(count, exponent), step: coprime(count) }
            }
            KeyDistribution::Latest => SamplerKind::Latest(Zipf::new(count, ZIPF_EXPONENT)),
            KeyDistribution::Hotspot { keys, operations } => {
                let hot = truncate_to_u64((count as f64 * keys).round()).clamp(1, count);
                SamplerKind::Hotspot { hot, operations }
            }
        };
        Self { distribution, count }
    }

    /// Adds a newly inserted key to the sampled range. The Zipf and hotspot distributions keep their initial range,
    /// because a different count would change the popularity of every key.
    pub(crate) fn grow(&mut self) {
        match &mut self.distribution {
            SamplerKind::Uniform => self.count += 1,
            SamplerKind::Latest(zipf) => {
                self.count += 1;
                *zipf = Zipf::new(self.count, ZIPF_EXPONENT);
            }
            SamplerKind::ScrambledZipf { .. } | SamplerKind::Hotspot { .. } => {}
        }
    }

    /// Returns a random key index below the number of keys.
    pub(crate) fn sample(&self, rng: &mut WorkloadRng) -> u64 {
        match &self.distribution {
            SamplerKind::Uniform => rng.below(self.count),
            SamplerKind::ScrambledZipf { zipf, step } => scramble(zipf.sample(rng), *step, self.count),
            SamplerKind::Latest(zipf) => self.count - 1 - zipf.sample(rng),
            SamplerKind::Hotspot { hot, operations } => {
                let cold = self.count - hot;
                if cold == 0 || rng.next_f64() < *operations { rng.below(*hot) } else { hot + rng.below(cold) }
            }
        }
    }
}

/// Maps a popularity rank to a key index. The mapping is a permutation because `step` and `count` are coprime.
fn scramble(rank: u64, step: u64, count: u64) -> u64 {
    let product = u128::from(rank) * u128::from(step) % u128::from(count);
    u64::try_from(product).expect("a remainder is below its divisor")
}

/// Returns a multiplier that scatters popular keys over `count` keys. The multiplier is coprime to `count` and close to
/// `count` divided by the golden ratio, which spreads the most popular keys most evenly.
fn coprime(count: u64) -> u64 {
    let first = truncate_to_u64(count as f64 * 0.618_033_988_749_895).max(1);
    let mut steps = first..=first + count;
    steps.find(|step| gcd(*step, count) == 1).expect("one of the candidates equals 1 modulo count")
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// A Zipf distribution: rank r (from 0) has a probability proportional to `1 / (r + 1)^exponent`.
#[derive(Debug, Clone)]
struct Zipf {
    count: f64,
    exponent: f64,
    /// Lower bound of the uniform random numbers that rejection-inversion sampling turns into Zipf ranks. With `H` as
    /// the integral of the envelope function, this bound is `H(1.5)` minus the weight of the first rank. The upper
    /// bound, `last`, is `H(count + 0.5)`.
    first: f64,
    last: f64,
    /// Threshold of the Zipf sampler's fast path: a sample at most this far below an integer rank is accepted without
    /// the full rejection test.
    squeeze: f64,
}

impl Zipf {
    fn new(count: u64, exponent: f64) -> Self {
        let count = count as f64;
        let mut zipf = Self { count, exponent, first: 0.0, last: 0.0, squeeze: 0.0 };
        zipf.first = zipf.integral(1.5) - 1.0;
        zipf.last = zipf.integral(count + 0.5);
        zipf.squeeze = 2.0 - zipf.inverse(zipf.integral(2.5) - zipf.hat(2.0));
        zipf
    }

    /// Returns a random rank in `0..count`.
    fn sample(&self, rng: &mut WorkloadRng) -> u64 {
        loop {
            let area = self.last + rng.next_f64() * (self.first - self.last);
            let x = self.inverse(area);
            let rank = x.round().clamp(1.0, self.count);
            if rank - x <= self.squeeze || area >= self.integral(rank + 0.5) - self.hat(rank) {
                return truncate_to_u64(rank) - 1;
            }
        }
    }

    fn hat(&self, x: f64) -> f64 {
        (-self.exponent * x.ln()).exp()
    }

    /// Returns the integral of the envelope function used for rejection sampling of Zipf ranks:
    /// `(x^(1 - exponent) - 1) / (1 - exponent)`, or `ln(x)` for exponent 1.
    fn integral(&self, x: f64) -> f64 {
        let log = x.ln();
        expm1_by((1.0 - self.exponent) * log) * log
    }

    fn inverse(&self, area: f64) -> f64 {
        // Rounding can push the argument below -1, where the logarithm is undefined.
        let t = (area * (1.0 - self.exponent)).max(-1.0);
        (log1p_by(t) * area).exp()
    }
}

/// Computes `(e^x - 1) / x`, accurately even near 0.
fn expm1_by(x: f64) -> f64 {
    if x.abs() > 1e-8 { x.exp_m1() / x } else { 1.0 + x / 2.0 * (1.0 + x / 3.0) }
}

/// Computes `ln(1 + x) / x`, accurately even near 0.
fn log1p_by(x: f64) -> f64 {
    if x.abs() > 1e-8 { x.ln_1p() / x } else { 1.0 - x * (0.5 - x / 3.0) }
}

#[cfg(test)]
mod tests;
