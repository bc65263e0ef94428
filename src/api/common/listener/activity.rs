//! Tracks the phase of a connection, from which [`super::connection_limit`] decides which connection to evict.
//!
//! hyper does not expose the phases, so they are derived from the requests, bodies and responses that pass through.
//! The bodies also give the record of a request its bytes, and the time for which it waited for the client.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::http::header::{CONNECTION, EXPECT};
use axum::http::{HeaderValue, Request, Version};
use axum::response::Response;
use bytes::{Buf, Bytes};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use quorate_pki::Role;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::connection_limit::ConnectionLimit;
use super::connection_quota::IN_USE_PERIOD;
use crate::request_record::{Outcome, RequestRecorder};

/// The classes of connections that eviction distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionClass {
    /// Waits for a request or its body, and the latest request, if any, had no valid credentials.
    AnonymousIdle,
    /// Processes a request without valid credentials, or sends its response.
    AnonymousActive,
    /// Waits for the next request after one with valid credentials.
    AuthenticatedIdle,
    /// Receives or processes a request with valid credentials, or sends its response.
    AuthenticatedActive,
}

/// The activity state of one HTTP connection, which the listener uses to choose idle connections to evict.
#[derive(Debug, Default)]
pub(crate) struct ConnectionActivity {
    /// The time of the last read or write, as a [`timestamp`].
    last_active: AtomicU64,
    /// A hash of the client for which the listener's [quota](super::connection_quota) has admitted the connection.
    admitted_client: Mutex<Option<u64>>,
    /// Whether the node is processing a request of this connection.
    is_busy: AtomicBool,
    /// Whether the connection has delivered the headers of at least one request.
    has_request: AtomicBool,
    /// Whether the handler waits for a part of the request body.
    is_waiting_for_body: AtomicBool,
    /// Whether a response body has more data to produce.
    is_streaming: AtomicBool,
    /// Whether response data waits for room in the socket.
    is_write_pending: AtomicBool,
    /// Whether the latest request had valid credentials. A proxy sends the requests of many users over one connection.
    is_authenticated: AtomicBool,
    /// A hash of the principal of the latest request with valid credentials.
    principal: AtomicU64,
    /// The number of header bytes received so far for the current HTTP request. Once the headers are complete, it holds
    /// [`HEADER_COMPLETE`] until the response.
    header_bytes: AtomicUsize,
    /// The number of bytes at the end of [`CONTINUE`] that must be written before the response.
    unsent_continue_bytes: AtomicUsize,
    /// Whether to close the connection after the next response.
    close_after_response: AtomicBool,
    /// Whether the listener is waiting for the current response in order to close the connection.
    is_shutting_down: AtomicBool,
    /// Notified when the connection is evicted.
    evicted: Notify,
    /// The limit of the connection's listener. A connection that a test has made up has none.
    limit: Option<ConnectionLimit>,
}

/// The value of `header_bytes` once the request headers are complete and further bytes belong to the body.
const HEADER_COMPLETE: usize = usize::MAX;
/// The size up to which a response body is sent at once, so that tracking it is not worth an allocation.
const UNTRACKED_BYTES_MAX: u64 = 16 * 1024;
/// The interval at which [`ConnectionActivity::slow_body`] checks a request. A fast client sends a small body sooner.
const BODY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns `time` in nanoseconds since the first call, so that it fits an atomic.
fn timestamp(time: Instant) -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    u64::try_from(time.saturating_duration_since(*START).as_nanos()).unwrap_or(u64::MAX)
}

impl ConnectionActivity {
    /// Creates the state of a new connection under `limit`.
    pub(crate) fn new(limit: ConnectionLimit) -> Self {
        let activity = Self { limit: Some(limit), ..Self::default() };
        activity.touch();
        activity
    }

    /// Returns the connection's class and the time of its last I/O, or `None` while the node is processing an
    /// authenticated request, which is never interrupted.
    pub(crate) fn eviction_state(&self) -> Option<(ConnectionClass, u64)> {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        let is_sending = is_set(&self.is_streaming) || is_set(&self.is_write_pending);
        let has_headers = self.header_bytes.load(Ordering::Relaxed) == HEADER_COMPLETE;
        let class = match self.is_authenticated() {
            true if is_set(&self.is_busy) => return None,
            true if is_sending || has_headers => ConnectionClass::AuthenticatedActive,
            true => ConnectionClass::AuthenticatedIdle,
            false if is_sending || is_set(&self.is_busy) => ConnectionClass::AnonymousActive,
            false => ConnectionClass::AnonymousIdle,
        };
        Some((class, self.last_active.load(Ordering::Relaxed)))
    }

    pub(crate) fn set_write_pending(&self, is_pending: bool) {
        self.is_write_pending.store(is_pending, Ordering::Relaxed);
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Returns a hash of the principal of the latest request, if that had valid credentials.
    pub(crate) fn principal(&self) -> Option<u64> {
        self.is_authenticated().then(|| self.principal.load(Ordering::Relaxed))
    }

    /// Returns whether `client` may keep the connection. Otherwise marks the connection for closing.
    pub(crate) fn admit(&self, client: impl Hash) -> bool {
        let is_admitted = self.admitted_client().is_some()
            || self.limit.as_ref().is_none_or(|limit| limit.admit(self, hash_of(client)));
        if !is_admitted {
            self.set_close_after_response();
        }
        is_admitted
    }

    pub(super) fn admitted_client(&self) -> Option<u64> {
        *self.admitted_client.lock()
    }

    pub(super) fn set_admitted_client(&self, client: Option<u64>) {
        *self.admitted_client.lock() = client;
    }

    /// Returns whether the connection has a request in process, or has had recent I/O.
    pub(super) fn is_in_use(&self, now: Instant) -> bool {
        let idle_time = Duration::from_nanos(timestamp(now).saturating_sub(self.last_active.load(Ordering::Relaxed)));
        self.is_busy.load(Ordering::Relaxed) || idle_time < IN_USE_PERIOD
    }

    pub(crate) fn set_authenticated(&self, principal: &Role) {
        self.principal.store(hash_of(principal), Ordering::Relaxed);
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Records that the connection has just read or written data.
    pub(crate) fn touch(&self) {
        self.last_active.store(timestamp(Instant::now()), Ordering::Relaxed);
    }

    /// Records a read of `bytes` bytes.
    pub(crate) fn on_read(&self, bytes: usize) {
        // Saturation preserves `HEADER_COMPLETE`.
        self.header_bytes.store(self.header_bytes.load(Ordering::Relaxed).saturating_add(bytes), Ordering::Relaxed);
    }

    /// Returns the size of the request headers so far, or 0 if they are complete.
    pub(crate) fn incomplete_header_bytes(&self) -> usize {
        match self.header_bytes.load(Ordering::Relaxed) {
            HEADER_COMPLETE => 0,
            bytes => bytes,
        }
    }

    /// Handles the forms of the `Expect` header that hyper ignores.
    pub(crate) fn handle_expectation(&self, request: &Request<impl HttpBody>) {
        let mut values = request.headers().get_all(EXPECT).iter().map(HeaderValue::as_bytes);
        match (values.next(), values.next()) {
            (None | Some([]), None) => {}
            (Some(value), None)
                if value.eq_ignore_ascii_case(b"100-continue") && request.version() == Version::HTTP_11 =>
            {
                if request.body().is_end_stream() {
                    self.unsent_continue_bytes.store(CONTINUE.len(), Ordering::Relaxed);
                }
            }
            // HTTP/1.0 has no interim responses, and hyper sends none for a list of expectations.
            _ => self.set_close_after_response(),
        }
    }

    /// Returns the part of a `100 Continue` that must be written before the response. It is usually empty.
    pub(crate) fn unsent_continue(&self) -> &'static [u8] {
        &CONTINUE[CONTINUE.len() - self.unsent_continue_bytes.load(Ordering::Relaxed)..]
    }

    /// Records that the first `bytes` bytes of [`Self::unsent_continue`] were written.
    pub(crate) fn on_continue_sent(&self, bytes: usize) {
        self.unsent_continue_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Marks the connection to be closed after its next response.
    pub(crate) fn set_close_after_response(&self) {
        self.close_after_response.store(true, Ordering::Relaxed);
    }

    /// Returns whether the connection is marked to be closed after a response.
    pub(crate) fn closes_after_response(&self) -> bool {
        self.close_after_response.load(Ordering::Relaxed)
    }

    pub(crate) fn start_shutdown(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::Relaxed)
    }

    /// Signals the HTTP connection to close, to make room for a new one under the listener's connection limit.
    pub(crate) fn evict(&self) {
        self.evicted.notify_one();
    }

    /// Resolves when the connection is evicted.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Resolves after `timeout` if no request's headers have arrived by then. Otherwise never resolves.
    pub(crate) async fn first_request_timeout(&self, timeout: Duration) {
        sleep(timeout).await;
        if self.has_request.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    pub(crate) fn set_waiting_for_body(&self, is_waiting: bool) {
        self.is_waiting_for_body.store(is_waiting, Ordering::Relaxed);
    }

    /// Resolves once a check finds the handler waiting for the request body. Never resolves after that has arrived.
    pub(crate) async fn slow_body(&self) {
        while !self.is_busy.load(Ordering::Relaxed) {
            sleep(BODY_CHECK_INTERVAL).await;
            if self.is_waiting_for_body.load(Ordering::Relaxed) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Records that the request has arrived completely.
    pub(crate) fn on_request_complete(&self) {
        self.is_busy.store(true, Ordering::Relaxed);
    }

    /// Records that the response is ready, which makes the connection evictable again. Adds `Connection: close` if the
    /// connection is marked for closing, or if the request body was not read to its end.
    pub(crate) fn on_response(
        self: &Arc<Self>,
        mut response: Response,
        recorder: RequestRecorder,
        is_head: bool,
    ) -> Response {
        self.header_bytes.store(0, Ordering::Relaxed);
        // hyper gives up on an unread body only after it has sent the response, too late to announce the close.
        if !self.is_busy.load(Ordering::Relaxed) {
            self.set_close_after_response();
        }
        if self.closes_after_response() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.touch();
        self.is_busy.store(false, Ordering::Relaxed);
        if let Some(limit) = &self.limit {
            limit.notify_idle();
        }
        if let Some(bytes @ ..=UNTRACKED_BYTES_MAX) = response.body().size_hint().exact() {
            recorder.finish(if is_head { 0 } else { bytes }, Duration::ZERO);
            return response;
        }
        self.is_streaming.store(true, Ordering::Relaxed);
        let activity = self.clone();
        let client_time = Duration::ZERO;
        response.map(|body| {
            Body::new(TrackedResponseBody { body, activity, recorder, bytes: 0, client_time, sent_at: None })
        })
    }
}

/// A response body that keeps its connection active until the body is dropped.
struct TrackedResponseBody {
    body: Body,
    activity: Arc<ConnectionActivity>,
    recorder: RequestRecorder,
    bytes: u64,
    client_time: Duration,
    /// The time of the latest frame, until hyper has room for another.
    sent_at: Option<Instant>,
}

impl HttpBody for TrackedResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, recorder, bytes, client_time, sent_at, .. } = &mut *self;
        *client_time += sent_at.take().map_or_default(|at| at.elapsed());
        let frame = ready!(recorder.sync_scope(|| Pin::new(body).poll_frame(cx)));
        match &frame {
            Some(Ok(frame)) => {
                *bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
                *sent_at = Some(Instant::now());
            }
            Some(Err(error)) => {
                recorder.update(|record| record.set_error(Outcome::Failed, "aborted", &error.to_string()));
            }
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedResponseBody {
    fn drop(&mut self) {
        self.activity.is_streaming.store(false, Ordering::Relaxed);
        let last_wait = self.sent_at.map_or_default(|at| at.elapsed());
        self.recorder.finish(self.bytes, self.client_time + last_wait);
    }
}

/// An HTTP request body that reports when it has fully arrived, so that its connection is not evicted as idle while the
/// request is processed.
#[derive(Debug)]
pub(crate) struct TrackedRequestBody<B> {
    body: B,
    activity: Arc<ConnectionActivity>,
    /// The recorder of the request, unless the body is empty.
    recorder: Option<RequestRecorder>,
    waiting_since: Option<Instant>,
}

impl<B: HttpBody> TrackedRequestBody<B> {
    pub(crate) fn new(body: B, activity: Arc<ConnectionActivity>, recorder: &RequestRecorder) -> Self {
        activity.is_authenticated.store(false, Ordering::Relaxed);
        activity.has_request.store(true, Ordering::Relaxed);
        activity.header_bytes.store(HEADER_COMPLETE, Ordering::Relaxed);
        if body.is_end_stream() {
            activity.on_request_complete();
        }
        let recorder = (!body.is_end_stream()).then(|| recorder.clone());
        Self { body, activity, recorder, waiting_since: None }
    }
}

impl<B> TrackedRequestBody<B> {
    fn record(&mut self, bytes: usize) {
        self.activity.set_waiting_for_body(false);
        let waited = self.waiting_since.take().map_or_default(|since| since.elapsed());
        if let Some(recorder) = &self.recorder
            && (bytes > 0 || !waited.is_zero())
        {
            recorder.update(|record| {
                record.bytes_in += bytes as u64;
                record.client_time += waited;
            });
        }
    }
}

impl<B> Drop for TrackedRequestBody<B> {
    fn drop(&mut self) {
        self.record(0);
    }
}

impl<B: HttpBody + Unpin> HttpBody for TrackedRequestBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            self.waiting_since.get_or_insert_with(Instant::now);
            self.activity.set_waiting_for_body(true);
            return Poll::Pending;
        };
        let bytes = frame.iter().flatten().find_map(Frame::data_ref).map_or(0, Buf::remaining);
        self.record(bytes);
        if frame.is_none() || self.body.is_end_stream() {
            self.activity.on_request_complete();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
