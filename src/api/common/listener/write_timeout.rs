//! Disconnects clients that stop reading, records I/O activity, and writes the `100 Continue` that hyper omits.
//!
//! hyper limits how long a client may take to send request headers, but not how long it may take to read the response.
//! A client that requests a large item and never reads it would hold its permit and the response's memory forever.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::activity::ConnectionActivity;

/// A stream wrapper whose writes fail if they make no progress within a timeout.
#[derive(Debug)]
pub(crate) struct WriteTimeoutStream<T> {
    stream: T,
    activity: Arc<ConnectionActivity>,
    timeout: Duration,
    /// The timer that runs while a write is pending.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<T> WriteTimeoutStream<T> {
    pub(crate) const fn new(stream: T, activity: Arc<ConnectionActivity>, timeout: Duration) -> Self {
        Self { stream, activity, timeout, timer: None }
    }

    /// Passes `result` through, but fails with `TimedOut` once writes have been pending for too long.
    fn poll_timeout<R>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<R>>) -> Poll<io::Result<R>> {
        self.activity.set_write_pending(result.is_pending());
        if result.is_ready() {
            self.timer = None;
            self.activity.touch();
            return result;
        }
        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(timer.as_mut().poll(cx));
        let text = format!("the client read nothing for {}", humantime::format_duration(timeout));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, text)))
    }
}

impl<T: AsyncWrite + Unpin> WriteTimeoutStream<T> {
    /// Writes [`ConnectionActivity::unsent_continue`]. This cannot split the previous response, because hyper flushes
    /// that before it parses the next request.
    fn poll_continue(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let unsent @ [_, ..] = self.activity.unsent_continue() {
            let result = Pin::new(&mut self.stream).poll_write(cx, unsent);
            match ready!(self.poll_timeout(cx, result))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.activity.on_continue_sent(bytes),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if result.is_ready() {
            self.activity.touch();
        }
        result
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_continue(cx))?;
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.poll_timeout(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_continue(cx))?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.poll_timeout(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_continue(cx))?;
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.poll_timeout(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.poll_timeout(cx, result)
    }
}
