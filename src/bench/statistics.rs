//! When a difference is more than noise.
//!
//! Two ways to know the noise of a mean, and one test:
//!
//! | what there is | error of the mean |
//! |---|---|
//! | repetitions of a run | their variance, at least that of [`RELATIVE_STD_DEV_MIN`], over their number |
//! | one run, second by second | long-run variance over the number of seconds |
//!
//! Seconds that follow each other resemble each other (a compaction, a neighbour), so `n` of them tell less than `n`
//! independent ones. How much less is the *effective size*: `n (1 - r) / (1 + r)` for a series in which each value
//! keeps the share `r` of the last one's deviation (Zwiers and von Storch, "Taking serial correlation into account in
//! tests of the mean", J. Climate 8, 1995), or `n` times variance over long-run variance with Bartlett's weights (Newey
//! and West, Econometrica 55, 1987), which is what `latte` (pkolaczk/latte, its `stats.rs`) does. The smaller of the
//! two is taken: each alone is too bold for one of the series that clusters really give. `r` is estimated too low in
//! short series; what it lacks on average is added (Marriott and Pope, Biometrika 41, 1954). And ten seconds cannot
//! show that they are independent: no series counts for more than half of its seconds ([`EFFECTIVE_FRACTION_MAX`]).
//!
//! The test is Welch's: means of unequal variances, Student's t with Welch's and Satterthwaite's degrees of freedom.
//! Who asks about many metrics finds a difference by chance in some; [`holm`] asks for more of each (Holm, 1979).

/// Repetitions lie apart at least so much, relative to their mean. Three that lie within a tenth of a per cent do so by
/// chance: on a shared machine the same three, a minute later, were 10 % away, and a test that takes their closeness
/// for knowledge is sure of a difference that is none.
pub(crate) const RELATIVE_STD_DEV_MIN: f64 = 0.02;
/// Fewer seconds tell nothing of how they hang together.
pub(crate) const SERIES_MIN: usize = 5;

/// A mean, and how well it is known.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Estimate {
    /// The mean.
    pub(crate) mean: f64,
    /// Its standard error.
    pub(crate) std_error: f64,
    /// Degrees of freedom of the error.
    pub(crate) degrees: f64,
}

impl Estimate {
    /// The ratio of what is equal.
    pub(crate) const EQUAL: Self = Self { mean: 1.0, std_error: 0.0, degrees: 1.0 };

    /// From repetitions, at least two.
    pub(crate) fn from_repetitions(values: &[f64]) -> Option<Self> {
        let (count, mean) = (values.len() as f64, mean(values));
        let variance = variance(values).max((RELATIVE_STD_DEV_MIN * mean).powi(2));
        (values.len() >= 2).then(|| Self { mean, std_error: (variance / count).sqrt(), degrees: count - 1.0 })
    }

    /// From the seconds of one run, at least [`SERIES_MIN`].
    pub(crate) fn from_series(values: &[f64]) -> Option<Self> {
        if values.len() < SERIES_MIN {
            return None;
        }
        let count = values.len() as f64;
        let effective = effective_size(values).min(count * EFFECTIVE_FRACTION_MAX);
        // Values that resemble each other also lie closer to their own mean than to the true one.
        let share = (1.0 - (count / effective - 1.0) / (count - 1.0)).max(1.0 / count);
        let std_error = (variance(values) / share / effective).sqrt();
        Some(Self { mean: mean(values), std_error, degrees: (effective - 1.0).max(1.0) })
    }

    /// How probable so great a difference is between two that are equal (two-sided).
    pub(crate) fn p_value(&self, other: &Self) -> f64 {
        let (ours, theirs) = (self.std_error.powi(2), other.std_error.powi(2));
        let difference = (self.mean - other.mean).abs();
        if ours + theirs <= 0.0 {
            return if difference > 0.0 { 0.0 } else { 1.0 };
        }
        let degrees = (ours + theirs).powi(2) / (ours.powi(2) / self.degrees + theirs.powi(2) / other.degrees);
        two_sided_p_value(difference / (ours + theirs).sqrt(), degrees)
    }
}

/// The arithmetic mean; 0 of nothing.
pub(crate) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / (values.len() as f64).max(1.0)
}

/// The variance that a sample shows; 0 of fewer than two.
pub(crate) fn variance(values: &[f64]) -> f64 {
    let center = mean(values);
    values.iter().map(|value| (value - center).powi(2)).sum::<f64>() / (values.len() as f64 - 1.0).max(1.0)
}

/// How many independent values tell as much of the mean: between 2 and the number of values.
pub(crate) fn effective_size(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let covariance = |lag: usize| {
        let center = mean(values);
        let later = values.iter().skip(lag);
        values.iter().zip(later).map(|(now, then)| (now - center) * (then - center)).sum::<f64>() / count
    };
    let spread = covariance(0);
    if spread <= 0.0 {
        return count;
    }
    let first = covariance(1) / spread;
    let autocorrelation = (first + (1.0 + 4.0 * first) / count).clamp(0.0, AUTOCORRELATION_MAX);
    let markov = count * (1.0 - autocorrelation) / (1.0 + autocorrelation);
    // The farthest lag whose covariance counts.
    let max_lag = count.powf(BANDWIDTH).round();
    let weighted = (1_u32..).map(f64::from).zip(1..values.len()).take_while(|(lag, _)| *lag <= max_lag);
    let long_run = spread + weighted.map(|(at, lag)| 2.0 * (1.0 - at / (max_lag + 1.0)) * covariance(lag)).sum::<f64>();
    let bartlett = if long_run > spread { count * spread / long_run } else { count };
    markov.min(bartlett).clamp(2.0, count)
}

/// Chances of several metrics, each raised so that the chance of *any* false alarm among them is what the least
/// says.
pub(crate) fn holm(p_values: &[f64]) -> Vec<f64> {
    let mut order: Vec<usize> = (0..p_values.len()).collect();
    let p_value = |index: usize| p_values.get(index).copied().unwrap_or(1.0);
    order.sort_by(|a, b| p_value(*a).total_cmp(&p_value(*b)));
    let mut adjusted = vec![1.0; p_values.len()];
    let mut running_max = 0.0_f64;
    for (rank, index) in order.into_iter().enumerate() {
        running_max = running_max.max(p_value(index) * (p_values.len() - rank) as f64).min(1.0);
        if let Some(slot) = adjusted.get_mut(index) {
            *slot = running_max;
        }
    }
    adjusted
}

/// The chance that Student's t lies farther from zero than `t`.
fn two_sided_p_value(t: f64, degrees: f64) -> f64 {
    incomplete_beta(degrees / (degrees + t * t), degrees / 2.0, 0.5).clamp(0.0, 1.0)
}

/// The regularised incomplete beta function (DLMF 8.17.22). Not that of `statrs` 0.19, which would add 30,000 lines and
/// two more crates to every first build for these 60.
fn incomplete_beta(x: f64, a: f64, b: f64) -> f64 {
    if x <= 0.0 {
        return 0.0;
    }
    if x >= 1.0 {
        return 1.0;
    }
    // The fraction converges quickly only below the mean of the distribution; beyond it, by symmetry.
    if x > (a + 1.0) / (a + b + 2.0) {
        return 1.0 - incomplete_beta(1.0 - x, b, a);
    }
    let front = ln_gamma(a + b) - ln_gamma(a) - ln_gamma(b) + a * x.ln() + b * (1.0 - x).ln();
    front.exp() * continued_fraction(x, a, b) / a
}

/// The continued fraction of the incomplete beta function, by Lentz's method from the front.
fn continued_fraction(x: f64, a: f64, b: f64) -> f64 {
    let nonzero = |value: f64| if value.abs() < TINY { TINY } else { value };
    let mut upper = 1.0;
    let mut lower = 1.0 / nonzero(1.0 - (a + b) * x / (a + 1.0));
    let mut value = lower;
    for m in (1..FRACTION_STEPS_MAX).map(f64::from) {
        let even = m * (b - m) * x / ((a + 2.0 * m - 1.0) * (a + 2.0 * m));
        let odd = -(a + m) * (a + b + m) * x / ((a + 2.0 * m) * (a + 2.0 * m + 1.0));
        let mut factor = 1.0;
        for numerator in [even, odd] {
            lower = 1.0 / nonzero(1.0 + numerator * lower);
            upper = nonzero(1.0 + numerator / upper);
            factor = upper * lower;
            value *= factor;
        }
        if (factor - 1.0).abs() < 1e-14 {
            break;
        }
    }
    value
}

/// The logarithm of the gamma function of a positive number (Lanczos with Godfrey's coefficients).
fn ln_gamma(x: f64) -> f64 {
    let x = x - 1.0;
    let terms = (1_u32..).map(f64::from).zip(GODFREY);
    let sum = GODFREY_FIRST + terms.map(|(at, coefficient)| coefficient / (x + at)).sum::<f64>();
    let t = x + 7.5;
    0.5 * std::f64::consts::TAU.ln() + (x + 0.5) * t.ln() - t + sum.ln()
}

/// The most that a series counts for, as a share of its values. With all of them, 2 % of equal runs of ten seconds are
/// called different at 1 % when each second keeps half of the last one's deviation; with half of them, 0.1 %.
const EFFECTIVE_FRACTION_MAX: f64 = 0.5;
/// A series that keeps more of its deviation than this is a trend: it has no mean to speak of.
const AUTOCORRELATION_MAX: f64 = 0.95;
/// The farthest lag is the number of values to this power; `latte` has the same exponent.
const BANDWIDTH: f64 = 0.66;
/// In place of a zero in a denominator.
const TINY: f64 = 1e-300;
/// The fraction converges within some 30 steps for all degrees of freedom that occur.
const FRACTION_STEPS_MAX: u32 = 1000;
const GODFREY_FIRST: f64 = 0.999_999_999_999_809_9;
const GODFREY: [f64; 8] = [
    676.520_368_121_885_1,
    -1_259.139_216_722_402_8,
    771.323_428_777_653_1,
    -176.615_029_162_140_6,
    12.507_343_278_686_905,
    -0.138_571_095_265_720_12,
    9.984_369_578_019_572e-6,
    1.505_632_735_149_311_6e-7,
];

#[cfg(test)]
pub(super) mod tests;
