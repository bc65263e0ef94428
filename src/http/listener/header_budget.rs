//! Heads of requests that are not whole: hyper gathers them in a buffer, a connection each.
//!
//! Most have a few hundred bytes, and one with a context of the largest kind 100 KiB. That a thousand connections may
//! have such a buffer at once would be hundreds of megabytes for whoever finishes none. So a beginning is free, and
//! more is paid for:
//!
//! ```text
//!   up to UNCHARGED_BYTES    free: connections are bounded
//!   more                charged as the largest there is, until the connection ends; it ends with the answer
//!   not to be had       429, and the connection ends
//! ```
//!
//! hyper keeps a buffer for as long as the connection lives, as large as its reads once were. So they are never large.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::ConnectionActivity;
use super::memory_budget::{HttpMemoryBudget, MemoryCharge};
use crate::error::ApiError;
use crate::identity::ClientIdentity;
use crate::limits::BUFFER_BYTES_MAX;

/// Bytes of unfinished heads that are paid for, on all connections together: 128 of them at once.
pub(crate) const HEADER_BYTES_TOTAL_MAX: usize = 32 * 1024 * 1024;
/// The beginning of a head that every connection may send.
const UNCHARGED_BYTES: usize = 16 * 1024;
/// hyper's buffer doubles as it grows.
const CHARGED_BYTES: usize = BUFFER_BYTES_MAX.next_power_of_two();
/// Bytes that hyper is given at once.
const READ_BYTES_MAX: usize = 32 * 1024;
const _: () = assert!(CHARGED_BYTES * 2 <= HEADER_BYTES_TOTAL_MAX);

/// A stream whose unfinished heads are paid for.
#[derive(Debug)]
pub(crate) struct HeaderBudgetStream<T> {
    stream: T,
    activity: Arc<ConnectionActivity>,
    client: ClientIdentity,
    memory: HttpMemoryBudget,
    charge: Option<MemoryCharge>,
    rejection: Option<ApiError>,
}

impl<T> HeaderBudgetStream<T> {
    pub(crate) fn new(
        stream: T,
        (client, activity): (ClientIdentity, Arc<ConnectionActivity>),
        memory: HttpMemoryBudget,
    ) -> Self {
        Self { stream, activity, client, memory, charge: None, rejection: None }
    }

    /// Why nothing more was read, if that is so.
    pub(crate) fn into_parts(self) -> (T, Option<ApiError>) {
        (self.stream, self.rejection)
    }

    /// Pays for what the buffer holds by now.
    fn charge_header(&mut self, header_bytes: usize) -> io::Result<()> {
        if header_bytes <= UNCHARGED_BYTES || self.charge.is_some() {
            return Ok(());
        }
        match self.memory.charge(&self.client, CHARGED_BYTES) {
            Ok(charge) => {
                self.charge = Some(charge);
                self.activity.set_close_after_response();
                Ok(())
            }
            Err(error) => {
                self.rejection = Some(error);
                Err(io::Error::new(io::ErrorKind::OutOfMemory, "no memory for the head of a request"))
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for HeaderBudgetStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let max = buffer.remaining().min(READ_BYTES_MAX);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(max));
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buffer.advance(read);
        let header_bytes = self.activity.on_read(read);
        Poll::Ready(self.charge_header(header_bytes))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for HeaderBudgetStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
