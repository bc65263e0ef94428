//! A UDP socket for quinn that avoids unnecessary system calls.
//!
//! At low load, system calls dominate the cost of a request, and quinn's default socket makes two needless ones. It
//! registers for writability, so `epoll` reports an event after every sent packet. It also reads again after a short
//! read, only to get `EAGAIN`. This socket does neither.
//!
//! # Limitations
//!
//! When the send buffer is full, senders sleep for 1-2 ms instead of waiting for writability. A buffer of
//! [`SOCKET_BUFFER_BYTES`](crate::endpoint::SOCKET_BUFFER_BYTES) sustains more than 10 Gbit/s that way. The Linux
//! default, which triggers a warning in the log, sustains about 2 Gbit/s.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Sleep;

/// Time for which senders pause when the socket's send buffer is full. This is the resolution of tokio's timer.
const BUFFER_FULL_DELAY: Duration = Duration::from_millis(1);

/// A bound UDP socket for quinn that avoids unnecessary system calls.
#[derive(Debug)]
pub(crate) struct QuicSocket {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send found the buffer full and no sender has paused for it yet.
    is_full: AtomicBool,
}

/// A poller that pauses one connection's sends when the socket buffer is full.
#[derive(Debug)]
struct SendPoller {
    socket: Arc<QuicSocket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl QuicSocket {
    /// Registers the socket with the current tokio runtime, which will drive it.
    #[expect(deprecated, reason = "the replacement is unsafe, and `UdpSocket` never changes its descriptor")]
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self { socket: AsyncFd::with_interest(socket, Interest::READABLE)?, state, is_full: AtomicBool::new(false) })
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller { socket: self, pause: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // The only possible error is a full buffer. quinn treats all others as packet loss.
        self.state
            .send(self.socket.get_ref().into(), transmit)
            .inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.socket.poll_read_ready(cx))?;
            // Ignore errors: each concerns a single packet, but returning one would shut down the endpoint.
            let read = readable.try_io(|socket| self.state.recv(socket.get_ref().into(), buffers, meta));
            let Ok(Ok(received)) = read else { continue };
            if received < buffers.len().min(BATCH_SIZE) {
                // The socket is drained. tokio clears only the readiness seen before the read, so newer packets are not
                // missed.
                readable.clear_ready();
            }
            return Poll::Ready(Ok(received));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl UdpPoller for SendPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A connection polls this right after its send failed. If the endpoint's own send failed, the next connection
        // pauses instead.
        if self.socket.is_full.load(Ordering::Relaxed) {
            self.socket.is_full.store(false, Ordering::Relaxed);
            self.pause = Some(Box::pin(tokio::time::sleep(BUFFER_FULL_DELAY)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    fn socket() -> Arc<QuicSocket> {
        Arc::new(QuicSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    /// Performs one read and returns the first byte of each packet.
    async fn receive(socket: &QuicSocket) -> Vec<u8> {
        let mut storage = [[0; 8]; BATCH_SIZE];
        let mut meta = [RecvMeta::default(); BATCH_SIZE];
        let mut buffers = storage.each_mut().map(|buffer| IoSliceMut::new(buffer));
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        let count =
            tokio::time::timeout(Duration::from_secs(30), read).await.expect("a packet should be ready").unwrap();
        storage[..count].iter().map(|packet| packet[0]).collect()
    }

    /// Readiness is edge-triggered, so packets left unread would be stuck until another one arrives.
    #[tokio::test]
    async fn burst_is_fully_read_whether_or_not_it_fills_the_buffers() {
        let socket = socket();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        for count in [1, BATCH_SIZE - 1, BATCH_SIZE, 1, BATCH_SIZE + 1, 2 * BATCH_SIZE, 1] {
            let sent: Vec<u8> = (0..).take(count).collect();
            for number in &sent {
                sender.send_to(&[*number], socket.local_addr().unwrap()).unwrap();
            }
            let mut received = Vec::new();
            while received.len() < count {
                received.extend(receive(&socket).await);
            }
            received.sort_unstable();
            assert_eq!(received, sent);
        }
    }

    /// Sets the flag directly, since a loopback buffer never fills. Without the pause, quinn would retry in a busy
    /// loop.
    #[tokio::test]
    async fn sender_pauses_and_resumes_after_a_full_buffer() {
        let socket = socket();
        let mut poller = Arc::clone(&socket).create_io_poller();
        let mut may_send = || poller.as_mut().poll_writable(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(may_send());
        socket.is_full.store(true, Ordering::Relaxed);
        assert!(!may_send() && !may_send());
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        assert!(poller.as_mut().poll_writable(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
