//! Tracks whether a connection is waiting for its client or for the node, so that idle ones can be evicted.
//!
//! ```text
//!   reading headers and body     the node waits for the client     can be evicted
//!   processing the request       the client waits for the node     cannot be evicted
//!   writing the response         the node waits for the client     can be evicted
//! ```
//!
//! hyper does not expose these phases, so they are derived from the requests, bodies and responses that pass through.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::HttpBody;
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tokio::sync::Notify;
use tokio::time::sleep;

/// The activity state of one HTTP connection, which the listener uses to choose idle connections to evict.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    /// The logical time of the last read or write. It comes from the listener's counter `clock`, so there are no ties.
    last_active: AtomicU64,
    clock: Arc<AtomicU64>,
    /// Whether the node is processing a request of this connection.
    is_busy: AtomicBool,
    /// Whether the connection has delivered the headers of at least one request.
    has_request: AtomicBool,
    /// Whether at least one request of this connection had valid credentials.
    is_authenticated: AtomicBool,
    /// The number of header bytes received so far for the current HTTP request. Once the headers are complete, it holds
    /// [`HEADER_COMPLETE`] until the response.
    header_bytes: AtomicUsize,
    /// Whether to close the connection after the next response.
    close_after_response: AtomicBool,
    /// Notified when the connection is evicted.
    evicted: Notify,
    /// Notified when the connection becomes idle.
    changed: Arc<Notify>,
}

/// The value of `header_bytes` once the request headers are complete and further bytes belong to the body.
const HEADER_COMPLETE: usize = usize::MAX;

impl ConnectionActivity {
    /// Creates the state of a new connection. `changed` is notified whenever the connection becomes idle.
    pub(crate) fn new(clock: Arc<AtomicU64>, changed: Arc<Notify>) -> Self {
        let activity = Self {
            last_active: AtomicU64::new(0),
            clock,
            is_busy: AtomicBool::new(false),
            has_request: AtomicBool::new(false),
            is_authenticated: AtomicBool::new(false),
            header_bytes: AtomicUsize::new(0),
            close_after_response: AtomicBool::new(false),
            evicted: Notify::new(),
            changed,
        };
        activity.touch();
        activity
    }

    /// Returns the logical time of the connection's last I/O, or `None` while the node is processing its request.
    pub(crate) fn idle_since(&self) -> Option<u64> {
        (!self.is_busy.load(Ordering::Relaxed)).then(|| self.last_active.load(Ordering::Relaxed))
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    pub(crate) fn set_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Records that the connection has just read or written data.
    pub(crate) fn touch(&self) {
        self.last_active.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Records a read of `bytes` bytes. Returns the size of the incomplete request headers so far, or 0 if they are
    /// complete.
    pub(crate) fn on_read(&self, bytes: usize) -> usize {
        let header_bytes = self.header_bytes.load(Ordering::Relaxed);
        if header_bytes == HEADER_COMPLETE {
            return 0;
        }
        self.header_bytes.store(header_bytes + bytes, Ordering::Relaxed);
        header_bytes + bytes
    }

    /// Marks the connection to be closed after its next response.
    pub(crate) fn set_close_after_response(&self) {
        self.close_after_response.store(true, Ordering::Relaxed);
    }

    /// Returns whether the connection is marked to be closed after a response.
    pub(crate) fn closes_after_response(&self) -> bool {
        self.close_after_response.load(Ordering::Relaxed)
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

    /// Records that the request has arrived completely, which protects the connection from eviction until the response.
    pub(crate) fn on_request_complete(&self) {
        self.is_busy.store(true, Ordering::Relaxed);
    }

    /// Records that the response is ready, which makes the connection evictable again. Adds `Connection: close` if the
    /// connection is marked for closing, or if the request body was not read to its end.
    pub(crate) fn on_response(&self, mut response: Response) -> Response {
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
        self.changed.notify_one();
        response
    }
}

/// An HTTP request body that reports when it has fully arrived, so that its connection is not evicted as idle while the
/// request is processed.
#[derive(Debug)]
pub(crate) struct TrackedRequestBody<B> {
    body: B,
    activity: Arc<ConnectionActivity>,
}

impl<B: HttpBody> TrackedRequestBody<B> {
    pub(crate) fn new(body: B, activity: Arc<ConnectionActivity>) -> Self {
        activity.has_request.store(true, Ordering::Relaxed);
        activity.header_bytes.store(HEADER_COMPLETE, Ordering::Relaxed);
        if body.is_end_stream() {
            activity.on_request_complete();
        }
        Self { body, activity }
    }
}

impl<B: HttpBody + Unpin> HttpBody for TrackedRequestBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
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
