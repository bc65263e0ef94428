//! The one record of a user's request, from which the node derives its logs, its traces and its metrics by table.
//!
//! ```text
//!   listener       creates a recorder, counts the bytes of both bodies, and passes the record to the node
//!   front end      calls `start`, `add_resource` and `set_error`
//!   ShardClient    adds a span for each request to a shard, with the steps that the shard reports
//! ```
//!
//! The recorder is a task-local value, and a [`NodeItemStore`](crate::NodeItemStore) carries it into other tasks. A
//! request for which [`start`] is not called, such as a health check, has no record. The shards' drivers fill in the
//! same record for QUIC clients.
//!
//! A record has no key, value or credential. The message of an error can quote any of them, so it is kept only if the
//! error is not about the content of the request, and without the text that it has in quotes. For the same
//! reason, nothing is derived from a message: the caller states the [`Outcome`] and each [`ResourceAccess`].

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::timeline::{Component, OwnTimes, Span, Timeline, covered};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{
    ClientInterface, Failure, FailureCause, FailureCode, Kind, RequestId, RequestOutcome, Step,
};

use crate::access::SessionOrigin;
use crate::system::random;
use crate::{Backend, ClientIdentity};

/// The number of spans from which a record keeps only long ones. An upload makes thousands of requests to shards.
const SHORT_SPANS_MAX: usize = 24;
const SPANS_MAX: usize = 64;
const LONG_SPAN: Duration = Duration::from_millis(100);
/// The maximum length of the names of a request's tables. It fits one name of any API, and at most 128 names.
const RESOURCES_BYTES_MAX: usize = 256;
const REASON_CHARS_MAX: usize = 256;

/// The next request ID. It starts at random, so that nodes and restarts do not repeat an ID.
static NEXT_ID: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(u64::from_be_bytes(random())));

tokio::task_local! {
    static CURRENT: Option<RequestRecorder>;
}

/// The class of a request's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was served. The answer may be that an item is absent or that a condition is false.
    Served,
    /// The content of the request is invalid.
    Invalid,
    /// The client lacks credentials or a grant.
    Denied,
    /// The cluster could not serve the request, or rejected it because of overload, a rate quota or a full disk.
    Failed,
    /// The write does not fit a storage quota. The APIs report this as a fault of the request, so SDKs do not retry it.
    OverQuota,
}

/// The result of the access check on a table or bucket that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceAccess {
    /// A grant or public access allows the request.
    Authorized,
    /// The check has failed or was not reached. The name may be made up, or belong to another tenant.
    Unauthorized,
}

impl ResourceAccess {
    /// Converts the result of an access check.
    pub const fn of<E>(check: &Result<(), E>) -> Self {
        if check.is_ok() { Self::Authorized } else { Self::Unauthorized }
    }
}

impl Outcome {
    /// Returns the outcome as the charts of the console count it.
    #[must_use]
    pub const fn counted(self, elapsed: Duration) -> RequestOutcome {
        match self {
            Self::Served => RequestOutcome::Served(elapsed),
            Self::Invalid | Self::Denied | Self::OverQuota => RequestOutcome::Invalid,
            Self::Failed => RequestOutcome::Failed,
        }
    }
}

impl From<StatusCode> for Outcome {
    fn from(status: StatusCode) -> Self {
        match status.as_u16() {
            ..=399 | 404 | 412 => Self::Served,
            401 | 403 => Self::Denied,
            429 | 500 | 502.. => Self::Failed,
            _ => Self::Invalid,
        }
    }
}

impl From<FailureCode> for Outcome {
    fn from(code: FailureCode) -> Self {
        match code {
            FailureCode::NotAllowed => Self::Denied,
            _ if code.is_retryable() || code.may_have_applied() => Self::Failed,
            _ => Self::Invalid,
        }
    }
}

impl From<&Failure> for Outcome {
    fn from(failure: &Failure) -> Self {
        if failure.cause == FailureCause::StorageQuota { Self::OverQuota } else { failure.code.into() }
    }
}

/// The record of one request. [`RequestTrace`](quorate_protocol::wire::RequestTrace) describes most fields.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "`RequestTrace` has the same fields")]
pub struct RequestRecord {
    pub id: RequestId,
    pub interface: ClientInterface,
    pub client: ClientIdentity,
    /// The address of the client, or its /64 prefix. An HTTP client with a certificate has none.
    pub source: Option<IpAddr>,
    /// The session that has signed the request, or that the request has started.
    pub session: Option<Arc<SessionOrigin>>,
    /// The HTTP method, if `operation` is a route of the HTTP API. Otherwise empty.
    pub method: &'static str,
    pub operation: &'static str,
    pub is_write: bool,
    /// Whether the request waits for changes, so that it is never slow.
    pub is_long_poll: bool,
    resources: String,
    /// One bit for each name in `resources`, which is set if the request was authorized for it.
    authorized: u128,
    pub outcome: Outcome,
    /// The name of the error, or empty.
    pub error: &'static str,
    reason: String,
    pub started: Instant,
    pub elapsed: Duration,
    /// The part of `elapsed` in which the node waited for the client to send or read a body.
    pub client_time: Duration,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub traceparent: Option<Box<str>>,
    pub timeline: Timeline,
    /// The duration of the span to which the key of `timeline` belongs.
    key_time: Duration,
    pub omitted: u32,
    omitted_time: Duration,
    omitted_own_times: OwnTimes,
}

impl RequestRecord {
    /// Creates the record of a request that is served unless it gets an error.
    #[must_use]
    pub fn new(id: RequestId, interface: ClientInterface, client: ClientIdentity, started: Instant) -> Self {
        Self {
            id,
            interface,
            source: if let ClientIdentity::Address(address) = client { Some(address) } else { None },
            client,
            session: None,
            method: "",
            operation: "(unknown)",
            is_write: false,
            is_long_poll: false,
            resources: String::new(),
            authorized: 0,
            outcome: Outcome::Served,
            error: "",
            reason: String::new(),
            started,
            elapsed: Duration::ZERO,
            client_time: Duration::ZERO,
            bytes_in: 0,
            bytes_out: 0,
            traceparent: None,
            timeline: Timeline::default(),
            key_time: Duration::ZERO,
            omitted: 0,
            omitted_time: Duration::ZERO,
            omitted_own_times: OwnTimes::default(),
        }
    }

    /// Returns the bucket, or the tables with commas between them.
    #[must_use]
    pub fn resources(&self) -> &str {
        &self.resources
    }

    /// Returns the bucket or the tables, each with the result of its access check.
    pub fn checked_resources(&self) -> impl Iterator<Item = (&str, ResourceAccess)> {
        self.resources.split_terminator(',').enumerate().map(|(index, name)| match self.authorized >> index & 1 {
            1 => (name, ResourceAccess::Authorized),
            _ => (name, ResourceAccess::Unauthorized),
        })
    }

    /// Adds a table or a bucket, unless the record has no room, or no API allows such a name. A name that is added
    /// several times is authorized if it ever was.
    pub fn add_resource(&mut self, name: &[u8], access: ResourceAccess) {
        let Some(name) = plain_name(name) else { return };
        let names = || self.resources.split_terminator(',');
        let index = match names().position(|other| other == name) {
            Some(index) => index,
            None if self.resources.len() + name.len() >= RESOURCES_BYTES_MAX => return,
            None => {
                let index = names().count();
                self.resources.extend([if index == 0 { "" } else { "," }, name]);
                index
            }
        };
        self.authorized |= u128::from(access == ResourceAccess::Authorized) << index;
    }

    /// Returns `ok`, or the name of the error.
    #[must_use]
    pub const fn outcome_name(&self) -> &'static str {
        if self.error.is_empty() { "ok" } else { self.error }
    }

    /// Returns what may be shown of the error's message.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Records the error of the response.
    pub fn set_error(&mut self, outcome: Outcome, name: &'static str, message: &str) {
        self.outcome = outcome;
        self.error = name;
        self.reason = match outcome {
            Outcome::Served | Outcome::Invalid => String::new(),
            Outcome::Denied | Outcome::Failed => redact(message),
            Outcome::OverQuota => "the storage quota is exhausted; see `quorate quota list`".to_owned(),
        };
    }

    /// Adds a span, with the spans of `steps` as its children.
    pub fn add_span(&mut self, span: Span, steps: &Timeline) {
        if steps.key.is_some() && span.duration() >= self.key_time {
            self.timeline.key = steps.key;
            self.key_time = span.duration();
        }
        let spans = &mut self.timeline.spans;
        let kept = spans.len();
        spans.reserve(1 + steps.spans.len());
        spans.push(span);
        spans.extend(steps.spans.iter().map(|step| Span { depth: step.depth + 1, ..*step }));
        if kept >= if span.duration() < LONG_SPAN { SHORT_SPANS_MAX } else { SPANS_MAX } {
            self.omitted = self.omitted.saturating_add(1);
            self.omitted_time += span.duration();
            self.omitted_own_times.add_spans(&spans[kept..]);
            spans.truncate(kept);
        }
    }

    /// Adds the wait of a write in the queue of its item, which ends with the first request that it sends itself.
    pub(crate) fn add_queue_wait(&mut self, since: Instant, now: Instant) {
        let starts = self.timeline.spans.iter().map(|span| span.start);
        let end = starts.filter(|start| *start >= since).min().unwrap_or(now);
        self.add_span(Span::new((Step::ItemQueue, None), since, end), &Timeline::default());
    }

    /// Returns the components that took most of the time, in descending order.
    #[must_use]
    pub fn causes(&self) -> Vec<(Component, Duration)> {
        let mut times = self.omitted_own_times.clone();
        times.add_spans(&self.timeline.spans);
        times.add((Step::Client, None), self.client_time);
        let whole = Span::new((Step::FrontEnd, None), self.started, self.started.after(self.elapsed));
        let explained = covered(&whole, self.timeline.spans.iter()) + self.omitted_time + self.client_time;
        times.add(whole.component, self.elapsed.saturating_sub(explained));
        times.into_largest()
    }
}

/// Returns the name of a request to a shard.
#[must_use]
pub const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Get => "get",
        Kind::Guess => "guess",
        Kind::Put => "put",
        Kind::Update => "update",
        Kind::Range => "range",
        Kind::Scan | Kind::EmptyPartitions => "scan",
        _ => "request",
    }
}

/// Returns `name` if it is short, and needs no escaping in a log, a label or a list.
#[must_use]
pub fn plain_name(name: &[u8]) -> Option<&str> {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b",\"\\".contains(byte);
    if name.is_empty() || name.len() >= RESOURCES_BYTES_MAX || !name.iter().all(is_plain) {
        return None;
    }
    str::from_utf8(name).ok()
}

/// Returns the start of `message`, without all that lies between its first and its last double quote.
fn redact(message: &str) -> String {
    let (before, rest) = message.split_once('"').unwrap_or((message, ""));
    let after = rest.rsplit_once('"').map_or("", |(_, after)| after);
    let gap = if before.len() < message.len() { "\"..\"" } else { "" };
    [before, gap, after].iter().flat_map(|part| part.chars()).take(REASON_CHARS_MAX).collect()
}

/// Returns a `traceparent` of the W3C's version 0, or the fields of that version if it has a later one.
fn parse_traceparent(header: &[u8]) -> Option<&str> {
    let (fields, rest) = header.split_at_checked(55)?;
    let fields = str::from_utf8(fields).ok()?;
    let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let is_valid = fields.split('-').map(str::len).eq([2, 32, 16, 2])
        && fields.split('-').all(is_hex)
        && fields.split('-').skip(1).take(2).all(|id| id.bytes().any(|digit| digit != b'0'))
        && !fields.starts_with("ff")
        && (rest.is_empty() || !fields.starts_with("00") && rest.starts_with(b"-"));
    is_valid.then_some(fields)
}

/// Returns an ID for a response that has no record.
pub fn next_id() -> RequestId {
    RequestId::new(NEXT_ID.fetch_add(1, Ordering::Relaxed))
}

/// Returns an ID as the value of a header.
#[must_use]
pub fn id_header(id: RequestId) -> HeaderValue {
    HeaderValue::from_bytes(&id.to_digits()).expect("digits are valid in a header")
}

/// Starts the record of the current request, and returns its ID.
pub fn start(
    backend: &Arc<dyn Backend>,
    interface: ClientInterface,
    client: &ClientIdentity,
    headers: &HeaderMap,
) -> RequestId {
    let id = next_id();
    let mut record = RequestRecord::new(id, interface, client.clone(), backend.instant());
    record.traceparent =
        headers.get("traceparent").and_then(|value| parse_traceparent(value.as_bytes())).map(Box::from);
    with_current(|recorder| *recorder.lock() = Some((record, backend.clone())));
    id
}

/// Changes the record of the current request, if there is one.
pub fn update(change: impl FnOnce(&mut RequestRecord)) {
    with_current(|recorder| recorder.update(change));
}

fn with_current<T>(run: impl FnOnce(&RequestRecorder) -> T) -> Option<T> {
    CURRENT.try_with(|recorder| recorder.as_ref().map(run)).ok()?
}

/// A handle to the record of a request in progress.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestRecorder(Arc<OpenRecord>);

/// A record from its start to its end, with the node that gets it.
#[derive(Debug, Default)]
struct OpenRecord(Mutex<Option<(RequestRecord, Arc<dyn Backend>)>>);

impl OpenRecord {
    fn submit((mut record, backend): (RequestRecord, Arc<dyn Backend>)) {
        record.elapsed = backend.instant().since(record.started);
        backend.record_request(record);
    }
}

/// Ends the record of a request whose client has left. It outlives the handler until its shards have replied, so it
/// shows what the client was waiting for.
impl Drop for OpenRecord {
    fn drop(&mut self) {
        let Some(mut open) = self.0.get_mut().take() else { return };
        open.0.set_error(Outcome::Failed, "disconnected", "the connection was closed before the response");
        Self::submit(open);
    }
}

impl RequestRecorder {
    pub(crate) fn current() -> Option<Self> {
        with_current(Self::clone)
    }

    /// Makes `recorder` the current one while `future` is polled. Without one, the caller's stays current.
    pub(crate) fn scope_of<F: Future>(recorder: Option<Self>, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(recorder.or_else(Self::current), future)
    }

    /// Makes this the current recorder while `run` runs.
    pub(crate) fn sync_scope<T>(&self, run: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Some(self.clone()), run)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut RequestRecord)) {
        if let Some((record, _)) = &mut *self.lock() {
            change(record);
        }
    }

    /// Adds a span that ends now.
    pub(crate) fn add_span(&self, step: Step, start: Instant, steps: &Timeline) {
        if let Some((record, backend)) = &mut *self.lock() {
            record.add_span(Span::new((step, None), start, backend.instant()), steps);
        }
    }

    /// Passes the record to the node, once the response has ended.
    pub(crate) fn finish(&self, bytes_out: u64, client_time: Duration) {
        let Some(mut open) = self.lock().take() else { return };
        open.0.bytes_out = bytes_out;
        open.0.client_time += client_time;
        OpenRecord::submit(open);
    }

    fn lock(&self) -> MutexGuard<'_, Option<(RequestRecord, Arc<dyn Backend>)>> {
        self.0.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::view::PeerIndex;

    use super::*;

    fn record() -> RequestRecord {
        RequestRecord::new(next_id(), ClientInterface::S3, ClientIdentity::Anonymous, Instant::default())
    }

    #[test]
    fn messages_lose_their_quotes_and_those_about_content_are_dropped() {
        let mut record = record();
        for (outcome, message, reason) in [
            (Outcome::Failed, r#"cannot read "a\" b" or "c"; retry"#, r#"cannot read ".."; retry"#),
            (Outcome::Denied, r#"unknown key "secret"#, r#"unknown key "..""#),
            (Outcome::Invalid, "secret is not a number", ""),
        ] {
            record.set_error(outcome, "error", message);
            assert_eq!(record.reason(), reason);
        }
    }

    #[test]
    fn names_are_plain_distinct_and_bounded() {
        let mut record = record();
        for name in ["a", "", "b\n", "a", "c,d", "e"] {
            record.add_resource(name.as_bytes(), ResourceAccess::Unauthorized);
        }
        record.add_resource(b"e", ResourceAccess::Authorized);
        assert!(
            record.checked_resources().eq([("a", ResourceAccess::Unauthorized), ("e", ResourceAccess::Authorized)])
        );
        (0..1_000).for_each(|number| record.add_resource(number.to_string().as_bytes(), ResourceAccess::Authorized));
        assert!(record.resources().len() <= RESOURCES_BYTES_MAX);
    }

    #[test]
    fn only_valid_traceparents_are_kept() {
        let valid = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        assert_eq!(parse_traceparent(valid.as_bytes()), Some(valid));
        let later = valid.replacen("00", "01", 1);
        assert_eq!(parse_traceparent(format!("{later}-more").as_bytes()), Some(later.as_str()));
        let zero = valid.replace("00f067aa0ba902b7", "0000000000000000");
        for invalid in [&valid[1..], &valid.to_uppercase(), &format!("{valid}-"), &valid.replacen("00", "ff", 1), &zero]
        {
            assert_eq!(parse_traceparent(invalid.as_bytes()), None, "{invalid}");
        }
    }

    #[test]
    fn omitted_spans_still_count_toward_the_cause() {
        let mut record = record();
        let replica = (Step::Replica, Some(PeerIndex::new(1)));
        for number in 0..1_000 {
            let [start, end] = [number, number + 1].map(|millis| record.started.after(Duration::from_millis(millis)));
            let step = if number < 100 { (Step::DiskRead, None) } else { replica };
            let steps = Timeline { key: None, spans: vec![Span::new(step, start, end)] };
            record.add_span(Span::new((Step::Request(0), None), start, end), &steps);
        }
        record.elapsed = Duration::from_secs(1);
        assert_eq!(record.timeline.spans.len(), SHORT_SPANS_MAX);
        assert_eq!(record.causes(), [(replica, Duration::from_millis(900))]);
    }
}
