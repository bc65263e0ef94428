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
pub(crate) struct Seat {
    /// When its last byte came or went: the count of all such moments of the listener, so that no two are the same.
    last: AtomicU64,
    moments: Arc<AtomicU64>,
    /// The node works for it.
    is_served: AtomicBool,
    /// It has asked for something once.
    has_asked: AtomicBool,
    /// Bytes of a request's head that have come, while it is not whole; [`WHOLE`] from then to the answer.
    head: AtomicUsize,
    /// The connection ends with its next answer.
    ends: AtomicBool,
    /// How far the newest answer is: [`SILENT`], [`SAYING`] or [`SAID`].
    answer: AtomicU8,
    /// It has to go.
    dismissed: Notify,
    /// Told when it becomes idle.
    changed: Arc<Notify>,
}

/// The head is whole: what comes is the body.
const WHOLE: usize = usize::MAX;

/// Nothing is to be said; all that was has left.
const SILENT: u8 = 0;
/// An answer is given to hyper piece by piece.
const SAYING: u8 = 1;
/// hyper has all of it, the socket maybe not.
const SAID: u8 = 2;

impl Seat {
    /// A connection begins. `changed` is told whenever it becomes idle.
    pub(crate) fn new(moments: Arc<AtomicU64>, changed: Arc<Notify>) -> Self {
        let seat = Self {
            last: AtomicU64::new(0),
            moments,
            is_served: AtomicBool::new(false),
            has_asked: AtomicBool::new(false),
            head: AtomicUsize::new(0),
            ends: AtomicBool::new(false),
            answer: AtomicU8::new(SILENT),
            dismissed: Notify::new(),
            changed,
        };
        seat.touch();
        seat
    }

    /// The moment of its last byte; none while the node works for it.
    pub(crate) fn idle_since(&self) -> Option<u64> {
        (!self.is_served.load(Ordering::Relaxed)).then(|| self.last.load(Ordering::Relaxed))
    }

    /// A byte has come or gone.
    pub(crate) fn touch(&self) {
        self.last.store(self.moments.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// So many bytes were read. Returns how many there are of a head that is not whole.
    pub(crate) fn heard(&self, bytes: usize) -> usize {
        let head = self.head.load(Ordering::Relaxed);
        if head == WHOLE {
            return 0;
        }
        self.head.store(head + bytes, Ordering::Relaxed);
        head + bytes
    }

    /// Has the connection end with its next answer.
    pub(crate) fn end_with_answer(&self) {
        self.ends.store(true, Ordering::Relaxed);
    }

    /// Its place is somebody else's.
    pub(crate) fn dismiss(&self) {
        self.dismissed.notify_one();
    }

    /// Resolves when its place is somebody else's.
    pub(crate) async fn dismissed(&self) {
        self.dismissed.notified().await;
    }

    /// Resolves when so much time is over without a request's headers. Never, if there were some.
    pub(crate) async fn asks_nothing_within(&self, time: Duration) {
        sleep(time).await;
        if self.has_asked.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    /// The client has said all: now it waits for the node.
    pub(crate) fn begin(&self) {
        self.is_served.store(true, Ordering::Relaxed);
    }

    /// The answer is there: now the node waits for the client.
    pub(crate) fn finish(self: &Arc<Self>, mut answer: Response) -> Response {
        self.head.store(0, Ordering::Relaxed);
        if self.ends.load(Ordering::Relaxed) {
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.answer.store(SAYING, Ordering::Relaxed);
        self.touch();
        self.is_served.store(false, Ordering::Relaxed);
        self.changed.notify_one();
        answer.map(|body| Body::new(Said { body, seat: self.clone() }))
    }

    /// Whatever was written has left.
    pub(crate) fn flushed(&self) {
        if self.answer.load(Ordering::Relaxed) == SAID {
            self.answer.store(SILENT, Ordering::Relaxed);
        }
    }

    /// Whether nothing that the router answered is on its way.
    pub(crate) fn is_silent(&self) -> bool {
        self.answer.load(Ordering::Relaxed) == SILENT
    }
}

/// A request's body, which tells the seat when it is complete.
#[derive(Debug)]
pub(crate) struct Heard<B> {
    body: B,
    seat: Arc<Seat>,
}

impl<B: HttpBody> Heard<B> {
    pub(crate) fn new(body: B, seat: Arc<Seat>) -> Self {
        seat.has_asked.store(true, Ordering::Relaxed);
        seat.head.store(WHOLE, Ordering::Relaxed);
        if body.is_end_stream() {
            seat.begin();
        }
        Self { body, seat }
    }
}

impl<B: HttpBody + Unpin> HttpBody for Heard<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.seat.begin();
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
struct Said {
    body: Body,
    seat: Arc<Seat>,
}

impl HttpBody for Said {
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

impl Drop for Said {
    fn drop(&mut self) {
        self.seat.answer.store(SAID, Ordering::Relaxed);
    }
}
