//! A UDP socket under quinn that asks the kernel nothing in vain.
//!
//! A turn with one request in it is mostly system calls, and quinn's own socket makes two for nothing. It has `epoll`
//! report room in the send buffer, which is news after every packet that leaves: the thread goes round once more, or is
//! woken for it. And after a read that did not fill its buffers it reads again, to be told that there is nothing.
//!
//! *Caveats.* A full send buffer is waited for by the clock, a millisecond or two. One of the size that is asked for
//! ([`SOCKET_BUFFER_BYTES`](crate::endpoint::SOCKET_BUFFER_BYTES)) holds more than 10 Gbit/s carry meanwhile; Linux's
//! default, of which the log warns, is worth about two.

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

/// How long senders wait when the buffer was full: the least that a timer can.
const BUFFER_FULL_DELAY: Duration = Duration::from_millis(1);

/// A socket that is bound.
#[derive(Debug)]
pub(crate) struct QuicSocket {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// The last packet found no room, and its sender has not begun to wait yet.
    is_full: AtomicBool,
}

/// Holds one connection back while the buffer is full.
#[derive(Debug)]
struct SendPoller {
    socket: Arc<QuicSocket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl QuicSocket {
    /// Must be called on the tokio runtime that is to drive it.
    #[expect(deprecated, reason = "its successor is unsafe, for a type that changes its descriptor; this does not")]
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
        // A full buffer is the only error: all others are lost packets to quinn.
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
            // An error is of one packet, or of one that was sent: an endpoint that heard of it would end.
            let read = readable.try_io(|socket| self.state.recv(socket.get_ref().into(), buffers, meta));
            let Ok(Ok(received)) = read else { continue };
            if received < buffers.len().min(BATCH_SIZE) {
                // That was all. tokio forgets only what it knew before the read: a packet that has come since is news.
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
        // A connection asks here right after its packet found no room. After one of the endpoint's own another waits.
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

    /// The first bytes of the packets that one read gives.
    async fn receive(socket: &QuicSocket) -> Vec<u8> {
        let (mut storage, mut meta) = ([[0; 8]; BATCH_SIZE], [RecvMeta::default(); BATCH_SIZE]);
        let mut buffers = storage.each_mut().map(|buffer| IoSliceMut::new(buffer));
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        let count = tokio::time::timeout(Duration::from_secs(30), read).await.expect("a packet waits").unwrap();
        storage[..count].iter().map(|packet| packet[0]).collect()
    }

    /// The kernel tells of packets once. What a read leaves behind would wait until another one comes.
    #[tokio::test]
    async fn burst_is_read_to_its_end_whether_or_not_it_fills_the_buffers() {
        let (socket, sender) = (socket(), UdpSocket::bind("127.0.0.1:0").unwrap());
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

    /// Loopback is never full. quinn tries again at once when it is told that it may.
    #[tokio::test]
    async fn sender_that_found_no_room_waits_and_goes_on() {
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
