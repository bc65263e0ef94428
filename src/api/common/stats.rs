//! Response counts and latencies of HTTP requests, per route.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::http::StatusCode;
use parking_lot::Mutex;
use quorate_protocol::types::{Histogram, Seconds};
use quorate_protocol::wire::{ClientInterface, FailureCode, RequestCounts, RequestOutcome};

use crate::request_record::Outcome;

/// The request counters of all HTTP listeners of a node. A mutex is sufficient because HTTP is not the high-throughput
/// path.
#[derive(Debug, Default)]
pub struct HttpCounters {
    stats: Mutex<(HttpStats, RequestCounts)>,
    rejected: Arc<AtomicU64>,
    /// The number of watches that are open.
    pub watches_active: AtomicU64,
    /// The number of changes that watches have sent.
    pub watch_changes: AtomicU64,
}

impl HttpCounters {
    /// Records a completed request. The name of its route is static, so that clients cannot create metric labels.
    /// `interface` is `None` for monitoring and the web console, which do not count as client requests.
    pub fn record_route(
        &self,
        route: &'static str,
        interface: Option<ClientInterface>,
        status: StatusCode,
        elapsed: Duration,
    ) {
        let (routes, client_requests) = &mut *self.stats.lock();
        if let Some(interface) = interface {
            client_requests.record(interface, Outcome::from(status).counted(elapsed));
        }
        let RouteStats { responses, times: latency } = routes.0.entry(route).or_default();
        let class = usize::from(status.as_u16() / 100).saturating_sub(1);
        if let Some(count) = responses.get_mut(class) {
            *count += 1;
        }
        latency.record_time(elapsed);
    }

    /// Records a client request of a front end that keeps its own statistics instead of routes.
    pub fn record_request(&self, interface: ClientInterface, outcome: RequestOutcome) {
        self.stats.lock().1.record(interface, outcome);
    }

    /// Records a request that a listener rejected before routing it.
    pub fn record_unrouted(&self, interface: ClientInterface, code: FailureCode) {
        self.record_request(interface, code.into());
    }

    /// Returns the counts of the client requests since the node started.
    #[must_use]
    pub fn client_requests(&self) -> RequestCounts {
        self.stats.lock().1
    }

    /// Returns the counter of requests that were rejected because an HTTP memory budget was exhausted.
    #[must_use]
    pub const fn rejected(&self) -> &Arc<AtomicU64> {
        &self.rejected
    }

    /// Returns a snapshot of the per-route stats.
    #[must_use]
    pub fn stats(&self) -> HttpStats {
        self.stats.lock().0.clone()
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
