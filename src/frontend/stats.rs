//! Response counts and latencies of HTTP requests, per route.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use quorate_protocol::types::{Histogram, Seconds};

/// The request counters of all HTTP listeners of a node. A mutex is sufficient because HTTP is not the high-throughput
/// path.
#[derive(Debug, Default)]
pub struct HttpCounters {
    stats: Mutex<HttpStats>,
    rejected: Arc<AtomicU64>,
}

impl HttpCounters {
    /// Records a completed request. The name of its route is static, so that clients cannot create metric labels.
    pub fn record_route(&self, route: &'static str, status: StatusCode, elapsed: Duration) {
        let mut routes = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let RouteStats { responses, times: latency } = routes.0.entry(route).or_default();
        let class = usize::from(status.as_u16() / 100).saturating_sub(1);
        if let Some(count) = responses.get_mut(class) {
            *count += 1;
        }
        latency.record_time(elapsed);
    }

    /// Returns the counter of requests that were rejected because an HTTP memory budget was exhausted.
    #[must_use]
    pub const fn rejected(&self) -> &Arc<AtomicU64> {
        &self.rejected
    }

    /// Returns a snapshot of the per-route stats.
    #[must_use]
    pub fn stats(&self) -> HttpStats {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// A snapshot of HTTP request stats, keyed by route name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpStats(pub BTreeMap<&'static str, RouteStats>);

/// The response counts and latency histogram of one HTTP route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct RouteStats {
    /// The number of responses per status class, from 1xx to 5xx.
    pub responses: [u64; 5],
    pub times: Histogram<Seconds>,
}
