//! Bounds the memory of incomplete request headers, which hyper collects in one buffer per connection.
//!
//! Most headers take a few hundred bytes, but the largest context takes over 100 KiB. A client that sent unfinished
//! headers on a thousand connections could thus occupy hundreds of megabytes. Therefore:
//!
//! - The first `UNCHARGED_BYTES` are not charged, because the connection limit already bounds them.
//! - Beyond that, the maximum buffer size is charged until the connection closes, which it does after the response.
//! - If the budget is exhausted, the client gets a 429 and the connection is closed.
//!
//! hyper keeps a buffer as large as its past reads for the lifetime of the connection, so reads are kept small.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quorate_protocol::wire::Failure;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::ConnectionActivity;
use crate::identity::{ClientIdentity, HttpPeer};
use crate::limits::BUFFER_BYTES_MAX;
use crate::{HttpMemoryBudget, MemoryCharge};

/// The number of header bytes that a request may send before it is charged to the header budget.
const UNCHARGED_BYTES: usize = 16 * 1024;
/// The memory reserved for a request with large HTTP headers, in bytes. It is rounded up because hyper's buffer grows
/// by doubling.
const CHARGED_BYTES: usize = BUFFER_BYTES_MAX.next_power_of_two();
/// The maximum number of bytes passed to hyper per read.
const READ_BYTES_MAX: usize = 32 * 1024;

/// A stream wrapper that charges large, incomplete request headers to a memory budget.
#[derive(Debug)]
pub(crate) struct HeaderBudgetStream<T> {
    stream: T,
    activity: Arc<ConnectionActivity>,
    client: ClientIdentity,
    memory: HttpMemoryBudget,
    charge: Option<MemoryCharge>,
    rejection: Option<Failure>,
}

impl<T> HeaderBudgetStream<T> {
    pub(crate) fn new(stream: T, peer: HttpPeer, memory: HttpMemoryBudget) -> Self {
        Self { stream, activity: peer.activity, client: peer.identity, memory, charge: None, rejection: None }
    }

    /// Returns the inner stream and, if the header budget was exhausted, the error to send to the client.
    pub(crate) fn into_parts(self) -> (T, Option<Failure>) {
        (self.stream, self.rejection)
    }

    /// Charges the connection's buffer to the budget once its headers exceed `UNCHARGED_BYTES`.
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
                Err(io::Error::new(io::ErrorKind::OutOfMemory, "the memory limit for request headers was reached"))
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for HeaderBudgetStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A read can include the start of the body. Its bytes are known to be headers only if hyper asks for more.
        let header_bytes = self.activity.incomplete_header_bytes();
        self.charge_header(header_bytes)?;
        let max = buffer.remaining().min(READ_BYTES_MAX);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(max));
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buffer.advance(read);
        self.activity.on_read(read);
        Poll::Ready(Ok(()))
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
