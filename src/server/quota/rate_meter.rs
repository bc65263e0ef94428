//! One node's part of the rate quota of a principal.
//!
//! Each node has a token bucket that holds one second of the whole quota, but is refilled only with the node's share.
//! The shares follow the demand that the members report, as in "Cloud Control with Distributed Rate Limiting"
//! (Raghavan et al., 2007). Unlike with a `TokenBucket`, the rate changes all the time, and a request takes no lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_protocol::access::{OverheadStatus, QuotaStatus, QuotaSubject};
use quorate_protocol::wire::Failure;

/// The tokens that one request takes. The share of a node can be less than one request per second.
const REQUEST_TOKENS: u64 = 1_000;

/// The token bucket and the demand of one principal. All rates but `limit` are in tokens per second.
#[derive(Debug)]
pub(super) struct RateMeter {
    subject: QuotaSubject,
    /// The quota in requests per second.
    pub(super) limit: u64,
    tokens: AtomicU64,
    share: AtomicU64,
    /// The requests since the demand was last sampled, including refused ones.
    requests: AtomicU64,
    local_demand: AtomicU64,
    total_demand: AtomicU64,
    rejections: AtomicU64,
}

impl RateMeter {
    pub(super) fn new(subject: QuotaSubject, limit: u64) -> Self {
        let (share, requests, local_demand, total_demand, rejections) = Default::default();
        let tokens = limit.saturating_mul(REQUEST_TOKENS).into();
        Self { subject, limit, tokens, share, requests, local_demand, total_demand, rejections }
    }

    /// Admits one request, or fails with `Overloaded`.
    pub(super) fn admit(&self) -> Result<(), Failure> {
        self.requests.fetch_add(1, Relaxed);
        let taken = self.tokens.try_update(Relaxed, Relaxed, |tokens| tokens.checked_sub(REQUEST_TOKENS));
        taken.map(drop).map_err(|_| self.reject())
    }

    /// Fails like [`Self::admit`], but counts no request.
    pub(super) fn require_token(&self) -> Result<(), Failure> {
        if self.tokens.load(Relaxed) < REQUEST_TOKENS { Err(self.reject()) } else { Ok(()) }
    }

    #[cold]
    fn reject(&self) -> Failure {
        self.rejections.fetch_add(1, Relaxed);
        let Self { subject, limit, .. } = self;
        // The demand is up to two seconds old, and may predate the burst that has emptied the bucket.
        let demand = (self.total_demand.load(Relaxed) / REQUEST_TOKENS).max(self.requests.load(Relaxed));
        let text = format!(
            "{subject} sends about {demand} requests per second, and has used up its rate quota of {limit}; retry \
             with backoff, or an administrator can run: quorate quota set {subject} RATE"
        );
        Failure::overloaded(text, Duration::from_millis(1_000 / (*limit).max(1)).max(super::REFILL_INTERVAL))
    }

    /// Adds this node's share for the time that has passed since the last refill.
    pub(super) fn refill(&self, elapsed: Duration) {
        let added = scale(self.share.load(Relaxed), elapsed.as_micros(), 1_000_000);
        let space = self.capacity().saturating_sub(self.tokens.load(Relaxed));
        self.tokens.fetch_add(added.min(space), Relaxed);
    }

    /// Derives this node's demand from the requests in the time that has passed since the last sample.
    pub(super) fn sample_demand(&self, elapsed: Duration) {
        let tokens = self.requests.swap(0, Relaxed).saturating_mul(REQUEST_TOKENS);
        self.local_demand.store(scale(tokens, 1_000_000, elapsed.as_micros()), Relaxed);
    }

    /// Sets this node's share, given the total demand of the `others` members that have reported theirs.
    pub(super) fn set_share(&self, other_demand: u64, others: usize) {
        let local = self.local_demand.load(Relaxed);
        let total = local.saturating_add(other_demand);
        let share = match self.capacity().checked_sub(total) {
            Some(unused) => local + unused / (others as u64 + 1),
            None => scale(self.capacity(), local.into(), total.into()),
        };
        self.share.store(share, Relaxed);
        self.total_demand.store(total, Relaxed);
    }

    pub(super) fn status(&self) -> QuotaStatus {
        QuotaStatus {
            subject: self.subject.clone(),
            limit: self.limit,
            usage: Some(self.total_demand.load(Relaxed).div_ceil(REQUEST_TOKENS)),
            overhead: OverheadStatus::default(),
            age: Duration::ZERO,
            local_demand: self.local_demand.load(Relaxed),
            rejections: self.rejections.load(Relaxed),
        }
    }

    const fn capacity(&self) -> u64 {
        self.limit.saturating_mul(REQUEST_TOKENS)
    }
}

fn scale(value: u64, numerator: u128, denominator: u128) -> u64 {
    u64::try_from(u128::from(value).saturating_mul(numerator) / denominator.max(1)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100;
    const SECONDS: u64 = 60;

    /// Returns the number of admitted requests if each node receives `rates` requests per second.
    fn admitted(rates: [u64; 3]) -> u64 {
        let meters = rates.map(|_| RateMeter::new("principal:shop".parse().unwrap(), LIMIT));
        let mut admitted = 0;
        for _ in 0..SECONDS {
            for (meter, rate) in meters.iter().zip(rates) {
                for _ in 0..10 {
                    admitted += (0..rate / 10).filter(|_| meter.admit().is_ok()).count() as u64;
                    meter.refill(Duration::from_millis(100));
                }
                meter.sample_demand(Duration::from_secs(1));
            }
            let total: u64 = meters.iter().map(|meter| meter.status().local_demand).sum();
            for meter in &meters {
                meter.set_share(total - meter.status().local_demand, 2);
            }
        }
        admitted
    }

    /// Checks the bound in `src/docs/operate/quotas.md`.
    #[test]
    fn cluster_admits_the_quota_plus_one_burst_per_node() {
        for rates in [[1_000, 0, 0], [1_000, 1_000, 1_000], [10, 50, 2_000]] {
            let admitted = admitted(rates);
            assert!((LIMIT * (SECONDS - 1)..=LIMIT * (SECONDS + 3)).contains(&admitted), "{rates:?}: {admitted}");
        }
    }

    #[test]
    fn requests_within_the_quota_are_admitted_on_any_node() {
        for rates in [[90, 0, 0], [30, 30, 30], [10, 0, 80]] {
            assert_eq!(admitted(rates), 90 * SECONDS, "{rates:?}");
        }
    }
}
