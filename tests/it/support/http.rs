//! A blocking client for a node's HTTP API, with an optional bearer token.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::{HeaderMap, Request};

use crate::{poll, wait_for};

/// The client timeout, which exceeds the longest time that a node spends on a request.
const TIMEOUT: Duration = Duration::from_secs(70);
/// The limit on response bodies, larger than any that a test reads.
const BODY_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A client for one node's HTTP API. Clones share the connection pool.
#[derive(Debug, Clone)]
pub(crate) struct HttpClient {
    agent: ureq::Agent,
    token: Option<String>,
    pub(crate) address: SocketAddr,
}

/// An HTTP response with any status code.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl HttpClient {
    pub(crate) fn new(address: SocketAddr) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            .timeout_global(Some(TIMEOUT))
            .build();
        Self { agent: config.into(), token: None, address }
    }

    /// Replaces or removes the bearer token.
    pub(crate) fn with_token(self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self }
    }

    /// Sends a request, using `body` only for PUT, POST and PATCH. Fails on connection errors but not on error
    /// statuses.
    pub(crate) fn try_request(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse, String> {
        let mut request = Request::builder().method(method).uri(format!("http://{}{target}", self.address));
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let failed = |error: ureq::Error| format!("{method} {target}: {error}");
        let result = if matches!(method, "PUT" | "POST" | "PATCH") {
            self.agent.run(request.body(body).map_err(|error| error.to_string())?)
        } else {
            self.agent.run(request.body(()).map_err(|error| error.to_string())?)
        };
        let (parts, mut body) = result.map_err(failed)?.into_parts();
        let body = body.with_config().limit(BODY_BYTES_MAX).read_to_vec().map_err(failed)?;
        Ok(HttpResponse { status: parts.status.as_u16(), headers: parts.headers, body })
    }

    /// Sends a request and panics on a connection error.
    pub(crate) fn request(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> HttpResponse {
        self.try_request(method, target, headers, body).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Sends a GET request.
    pub(crate) fn get(&self, target: &str) -> HttpResponse {
        self.request("GET", target, &[], &[])
    }

    /// Sends a PUT request with an optional causal context.
    pub(crate) fn put(&self, target: &str, context: Option<&str>, value: &[u8]) -> HttpResponse {
        let headers: Vec<_> = context.iter().map(|context| ("quorate-context", *context)).collect();
        self.request("PUT", target, &headers, value)
    }

    /// Returns the current value of a counter or gauge from `/metrics`, summed over its labels.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        let page = || self.get("/metrics").text();
        // The node caches the page, and builds it from shard stats that are up to 250 ms old.
        let fresh_from = Instant::now() + Duration::from_millis(250);
        let mut text = page();
        wait_for("the metrics page is newer than this call", || {
            let is_due = Instant::now() >= fresh_from;
            let before = std::mem::replace(&mut text, page());
            if is_due && text != before { Ok(()) } else { Err("the page may be stale".to_owned()) }
        });
        let matches_name = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values: Vec<f64> =
            text.lines().filter(matches_name).filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
        assert!(!values.is_empty(), "no metric {name} in\n{text}");
        values.iter().sum()
    }

    /// Waits until the value of a [metric](Self::metric) satisfies `is_expected`.
    pub(crate) fn wait_for_metric(&self, name: &str, is_expected: impl Fn(f64) -> bool) {
        poll(&format!("{name} has the expected value at {}", self.address), || self.metric(name))
            .until(|value| is_expected(*value));
    }
}

/// Returns the URL path of an item.
pub(crate) fn item_path(table: &str, key: &str) -> String {
    format!("/v1/kv/{table}/{}", utf8_percent_encode(key, NON_ALPHANUMERIC))
}

impl HttpResponse {
    /// Asserts that the response has the given status.
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self}");
        self
    }

    /// A check for [`wait_for`], which fails unless the response has the given status.
    pub(crate) fn check_status(&self, status: u16) -> Result<(), String> {
        if self.status == status { Ok(()) } else { Err(self.to_string()) }
    }

    /// Asserts that the response is an error with the given status and code, whose message contains all of `needles`.
    pub(crate) fn expect_error(self, status: u16, code: &str, needles: &[&str]) -> Self {
        assert_eq!(self.status, status, "{self}");
        assert_eq!(self.json()["error"]["code"], code, "{self}");
        let message = self.json()["error"]["message"].as_str().unwrap_or_default().to_owned();
        for needle in needles {
            assert!(message.contains(needle), "no {needle:?} in the message of\n{self}");
        }
        self
    }

    /// Returns the body as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("invalid JSON ({error}):\n{self}"))
    }

    /// Returns the value of a header, if present.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().expect("response headers are ASCII"))
    }

    /// Returns the context token of the response. Panics if there is none.
    pub(crate) fn context(&self) -> String {
        self.header("quorate-context").unwrap_or_else(|| panic!("no context:\n{self}")).to_owned()
    }
}

impl std::fmt::Display for HttpResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "status {}\n{:?}\n{}", self.status, self.headers, String::from_utf8_lossy(&self.body))
    }
}
