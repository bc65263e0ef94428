//! What a connection is doing, as its listener has to know: for whom it waits, and since when.
//!
//! ```text
//!   a request's headers, its body ..    the node waits for the client      may lose its place
//!   the body's end .. the answer        the client waits for the node      keeps it
//!   the answer's bytes ..               the node waits for the client      may lose it
//! ```
//!
//! hyper does not tell, but requests and answers pass by here with their bodies, which know their ends.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tokio::sync::Notify;
use tokio::time::sleep;

/// What a connection is doing.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    /// When its last byte came or went: the count of all such moments of the listener, so that no two are the same.
    last_active: AtomicU64,
    clock: Arc<AtomicU64>,
    /// The node works for it.
    is_busy: AtomicBool,
    /// It has asked for something once.
    has_request: AtomicBool,
    /// Bytes of a request's head that have come, while it is not whole; [`HEADER_COMPLETE`] from then to the answer.
    header_bytes: AtomicUsize,
    /// The connection ends with its next answer.
    close_after_response: AtomicBool,
    /// How far the newest answer is: [`RESPONSE_NONE`], [`RESPONSE_STREAMING`] or [`RESPONSE_BUFFERED`].
    response_state: AtomicU8,
    /// It has to go.
    evicted: Notify,
    /// Told when it becomes idle.
    changed: Arc<Notify>,
}

/// The head is whole: what comes is the body.
const HEADER_COMPLETE: usize = usize::MAX;

/// Nothing is to be said; all that was has left.
const RESPONSE_NONE: u8 = 0;
/// An answer is given to hyper piece by piece.
const RESPONSE_STREAMING: u8 = 1;
/// hyper has all of it, the socket maybe not.
const RESPONSE_BUFFERED: u8 = 2;

impl ConnectionActivity {
    /// A connection begins. `changed` is told whenever it becomes idle.
    pub(crate) fn new(clock: Arc<AtomicU64>, changed: Arc<Notify>) -> Self {
        let activity = Self {
            last_active: AtomicU64::new(0),
            clock,
            is_busy: AtomicBool::new(false),
            has_request: AtomicBool::new(false),
            header_bytes: AtomicUsize::new(0),
            close_after_response: AtomicBool::new(false),
            response_state: AtomicU8::new(RESPONSE_NONE),
            evicted: Notify::new(),
            changed,
        };
        activity.touch();
        activity
    }

    /// The moment of its last byte; none while the node works for it.
    pub(crate) fn idle_since(&self) -> Option<u64> {
        (!self.is_busy.load(Ordering::Relaxed)).then(|| self.last_active.load(Ordering::Relaxed))
    }

    /// A byte has come or gone.
    pub(crate) fn touch(&self) {
        self.last_active.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// So many bytes were read. Returns how many there are of a head that is not whole.
    pub(crate) fn on_read(&self, bytes: usize) -> usize {
        let header_bytes = self.header_bytes.load(Ordering::Relaxed);
        if header_bytes == HEADER_COMPLETE {
            return 0;
        }
        self.header_bytes.store(header_bytes + bytes, Ordering::Relaxed);
        header_bytes + bytes
    }

    /// Has the connection end with its next answer.
    pub(crate) fn set_close_after_response(&self) {
        self.close_after_response.store(true, Ordering::Relaxed);
    }

    /// Its place is somebody else's.
    pub(crate) fn evict(&self) {
        self.evicted.notify_one();
    }

    /// Resolves when its place is somebody else's.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Resolves when so much time is over without a request's headers. Never, if there were some.
    pub(crate) async fn first_request_timeout(&self, timeout: Duration) {
        sleep(timeout).await;
        if self.has_request.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    /// The client has said all: now it waits for the node.
    pub(crate) fn on_request_complete(&self) {
        self.is_busy.store(true, Ordering::Relaxed);
    }

    /// The answer is there: now the node waits for the client.
    pub(crate) fn on_response(self: &Arc<Self>, mut response: Response) -> Response {
        self.header_bytes.store(0, Ordering::Relaxed);
        if self.close_after_response.load(Ordering::Relaxed) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.response_state.store(RESPONSE_STREAMING, Ordering::Relaxed);
        self.touch();
        self.is_busy.store(false, Ordering::Relaxed);
        self.changed.notify_one();
        response.map(|body| Body::new(TrackedResponseBody { body, activity: self.clone() }))
    }

    /// Whatever was written has left.
    pub(crate) fn on_flush(&self) {
        if self.response_state.load(Ordering::Relaxed) == RESPONSE_BUFFERED {
            self.response_state.store(RESPONSE_NONE, Ordering::Relaxed);
        }
    }

    /// Whether nothing that the router answered is on its way.
    pub(crate) fn is_flushed(&self) -> bool {
        self.response_state.load(Ordering::Relaxed) == RESPONSE_NONE
    }
}

/// A request's body, which tells the seat when it is complete.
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

/// An answer's body, which tells the seat when hyper has all of it.
#[derive(Debug)]
struct TrackedResponseBody {
    body: Body,
    activity: Arc<ConnectionActivity>,
}

impl HttpBody for TrackedResponseBody {
    type Data = <Body as HttpBody>::Data;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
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
        self.activity.response_state.store(RESPONSE_BUFFERED, Ordering::Relaxed);
    }
}
