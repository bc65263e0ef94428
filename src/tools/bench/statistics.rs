//! Significance tests for differences between benchmark results.
//!
//! The variance of a mean is estimated in one of two ways:
//!
//! | Samples | Variance of the mean |
//! |---|---|
//! | Repetitions of a run | Sample variance, bounded below by [`RELATIVE_STD_DEV_MIN`], divided by their number |
//! | The seconds of one run | Long-run variance divided by the number of seconds |
//!
//! Consecutive seconds are correlated, for example by a compaction or a noisy neighbor, so `n` seconds carry less
//! information than `n` independent samples. The *effective sample size* is the smaller of two estimates, because each
//! alone is too optimistic for some series that real clusters produce:
//!
//! - `n (1 - r) / (1 + r)` for an AR(1) series with lag-1 autocorrelation `r` (Zwiers and von Storch, "Taking serial
//!   correlation into account in tests of the mean", J. Climate 8, 1995). Short series underestimate `r`, so the bias
//!   is corrected (Marriott and Pope, Biometrika 41, 1954).
//! - `n` times the variance divided by the long-run variance with Bartlett weights (Newey and West, Econometrica 55,
//!   1987), as in `stats.rs` of `pkolaczk/latte`.
//!
//! Ten samples cannot establish independence, so the effective size is also capped by [`EFFECTIVE_FRACTION_MAX`].
//!
//! Means are compared by Welch's t-test with the Welch-Satterthwaite degrees of freedom. [`holm`] corrects for testing
//! many metrics (Holm, 1979).

use statrs::function::beta::checked_beta_reg;

/// Lower bound on the standard deviation of repeated runs, relative to their mean.
///
/// Three runs can agree within 0.1% by chance: on a shared machine, the same runs differed by 10% a minute later.
/// Trusting such a small variance would produce false positives.
pub(crate) const RELATIVE_STD_DEV_MIN: f64 = 0.02;
/// Minimum number of per-second samples needed to estimate their autocorrelation.
pub(crate) const SERIES_MIN: usize = 5;

/// An estimate of a benchmark metric's mean, with the standard error and degrees of freedom that a t-test needs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Estimate {
    pub(crate) mean: f64,
    /// Standard error of the mean.
    pub(crate) std_error: f64,
    /// Degrees of freedom of the standard error.
    pub(crate) degrees: f64,
}

impl Estimate {
    /// A ratio of exactly 1, the null hypothesis of a paired comparison.
    pub(crate) const EQUAL: Self = Self { mean: 1.0, std_error: 0.0, degrees: 1.0 };

    /// Estimates the mean of independent repetitions. Returns `None` for fewer than two values.
    pub(crate) fn from_repetitions(values: &[f64]) -> Option<Self> {
        let count = values.len() as f64;
        let mean = mean(values);
        let variance = variance(values).max((RELATIVE_STD_DEV_MIN * mean).powi(2));
        (values.len() >= 2).then(|| Self { mean, std_error: (variance / count).sqrt(), degrees: count - 1.0 })
    }

    /// Estimates the mean of an autocorrelated time series. Returns `None` for fewer than [`SERIES_MIN`] values.
    pub(crate) fn from_series(values: &[f64]) -> Option<Self> {
        if values.len() < SERIES_MIN {
            return None;
        }
        let count = values.len() as f64;
        let effective = effective_size(values).min(count * EFFECTIVE_FRACTION_MAX);
        // Correlated values are closer to their sample mean than to the true mean, so correct the variance.
        let share = (1.0 - (count / effective - 1.0) / (count - 1.0)).max(1.0 / count);
        let std_error = (variance(values) / share / effective).sqrt();
        Some(Self { mean: mean(values), std_error, degrees: (effective - 1.0).max(1.0) })
    }

    /// Returns the two-sided p-value of Welch's t-test for the hypothesis that both means are equal.
    pub(crate) fn p_value(&self, other: &Self) -> f64 {
        let ours = self.std_error.powi(2);
        let theirs = other.std_error.powi(2);
        let difference = (self.mean - other.mean).abs();
        if ours + theirs <= 0.0 {
            return if difference > 0.0 { 0.0 } else { 1.0 };
        }
        let degrees = (ours + theirs).powi(2) / (ours.powi(2) / self.degrees + theirs.powi(2) / other.degrees);
        two_sided_p_value(difference / (ours + theirs).sqrt(), degrees)
    }
}

/// Returns the arithmetic mean, or 0 for an empty slice.
pub(crate) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / (values.len() as f64).max(1.0)
}

/// Returns the sample variance, or 0 for fewer than two values.
pub(crate) fn variance(values: &[f64]) -> f64 {
    let center = mean(values);
    values.iter().map(|value| (value - center).powi(2)).sum::<f64>() / (values.len() as f64 - 1.0).max(1.0)
}

/// Returns the effective sample size of an autocorrelated series, between 2 and the number of values.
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
    // The largest lag included in the long-run variance.
    let max_lag = count.powf(BANDWIDTH).round();
    let weighted = (1_u32..).map(f64::from).zip(1..values.len()).take_while(|(lag, _)| *lag <= max_lag);
    let long_run = spread + weighted.map(|(at, lag)| 2.0 * (1.0 - at / (max_lag + 1.0)) * covariance(lag)).sum::<f64>();
    let bartlett = if long_run > spread { count * spread / long_run } else { count };
    markov.min(bartlett).clamp(2.0, count)
}

/// Adjusts p-values for multiple comparisons by the Holm-Bonferroni method, which bounds the probability of any false
/// positive.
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

/// Returns the two-sided p-value of `t` under Student's t-distribution.
fn two_sided_p_value(t: f64, degrees: f64) -> f64 {
    // The tail probability is a regularized incomplete beta function. An undefined statistic is not significant.
    checked_beta_reg(degrees / 2.0, 0.5, degrees / (degrees + t * t)).unwrap_or(1.0)
}

/// Maximum effective sample size of a time series, as a fraction of its length.
///
/// For equivalent ten-second runs with an autocorrelation of 0.5, tested at the 1% level, the false positive rate is 2%
/// without this cap and 0.1% with it.
const EFFECTIVE_FRACTION_MAX: f64 = 0.5;
/// Cap on the estimated lag-1 autocorrelation. A series above it is a trend without a meaningful mean.
const AUTOCORRELATION_MAX: f64 = 0.95;
/// Exponent that limits the lags used to estimate the variance of an autocorrelated series: for `n` samples, the
/// largest lag is `n^BANDWIDTH`, as in the `latte` benchmark tool.
const BANDWIDTH: f64 = 0.66;

#[cfg(test)]
pub(super) mod tests;
