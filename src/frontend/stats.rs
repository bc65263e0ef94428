//! Response counts and latencies of HTTP requests, per route.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use quorate_protocol::types::{Histogram, Seconds};

use crate::routes::Route;

/// The request counters of all HTTP listeners of a node. A mutex is sufficient because HTTP is not the high-throughput
/// path.
#[derive(Debug, Default)]
pub struct HttpCounters {
    stats: Mutex<HttpStats>,
    rejected: Arc<AtomicU64>,
}

impl HttpCounters {
    /// Records a completed request under its route, which is `None` for an unknown path.
    pub(crate) fn record(&self, route: Option<Route>, status: StatusCode, elapsed: Duration) {
        // Unknown paths share one route name, so that clients cannot create arbitrary metric labels.
        self.record_route(route.map_or("(other)", Route::name), status, elapsed);
    }

    /// Records a completed request under an explicit route name, for APIs with their own routes, such as S3.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_paths_map_to_a_fixed_set_of_routes() {
        let counters = HttpCounters::default();
        for path in ["/v1/kv/t/k", "/v1/kv/t/k/s", "/v1/kv", "/v1/range/t/k", "/metrics", "/x", "/v1/kvx", ""] {
            counters.record(Route::from_path(path), StatusCode::OK, Duration::from_millis(1));
        }
        counters.record(Some(Route::Items), StatusCode::SERVICE_UNAVAILABLE, Duration::from_millis(1));
        let stats = counters.stats().0;
        assert_eq!(stats.keys().copied().collect::<Vec<_>>(), ["(other)", "/metrics", "/v1/kv", "/v1/range"]);
        assert_eq!(stats["/v1/kv"].responses, [0, 3, 0, 0, 1]);
        assert_eq!(stats["/v1/kv"].times.count(), 4);
    }
}
