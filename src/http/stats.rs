//! Requests to the door, counted by route: what was asked, how it ended, how long it took.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use quorate_protocol::types::{Histogram, Seconds};

use crate::routes::Route;

/// Counts of one node's door, all listeners together. A lock of its own: HTTP is not the way of the many requests.
#[derive(Debug, Default)]
pub struct HttpCounters {
    stats: Mutex<HttpStats>,
    rejected: Arc<AtomicU64>,
}

impl HttpCounters {
    /// A request was answered.
    pub(crate) fn record(&self, path: &str, status: StatusCode, elapsed: Duration) {
        // Whatever else somebody asks for is one more route, or its path would be a label.
        self.record_route(Route::from_path(path).map_or("(other)", Route::name), status, elapsed);
    }

    /// The same for a door that has routes of its own.
    pub fn record_route(&self, route: &'static str, status: StatusCode, elapsed: Duration) {
        let mut routes = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let RouteStats { responses, times: latency } = routes.0.entry(route).or_default();
        let class = usize::from(status.as_u16() / 100).saturating_sub(1);
        if let Some(count) = responses.get_mut(class) {
            *count += 1;
        }
        latency.record_time(elapsed);
    }

    /// How many requests there was no memory for at the door.
    #[must_use]
    pub const fn rejected(&self) -> &Arc<AtomicU64> {
        &self.rejected
    }

    /// What it stands at.
    #[must_use]
    pub fn stats(&self) -> HttpStats {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Requests to the HTTP door, by route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpStats(pub BTreeMap<&'static str, RouteStats>);

/// Requests to one route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the metrics catalog of `quorate-server` describes each field")]
pub struct RouteStats {
    /// Answers by class of status: 1xx to 5xx.
    pub responses: [u64; 5],
    pub times: Histogram<Seconds>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_one_of_few_routes_whatever_it_is() {
        let counters = HttpCounters::default();
        for path in ["/v1/kv/t/k", "/v1/kv/t/k/s", "/v1/kv", "/v1/range/t/k", "/metrics", "/x", "/v1/kvx", ""] {
            counters.record(path, StatusCode::OK, Duration::from_millis(1));
        }
        counters.record("/v1/kv/t/k", StatusCode::SERVICE_UNAVAILABLE, Duration::from_millis(1));
        let stats = counters.stats().0;
        assert_eq!(stats.keys().copied().collect::<Vec<_>>(), ["(other)", "/metrics", "/v1/kv", "/v1/range"]);
        assert_eq!(stats["/v1/kv"].responses, [0, 3, 0, 0, 1]);
        assert_eq!(stats["/v1/kv"].times.count(), 4);
    }
}
