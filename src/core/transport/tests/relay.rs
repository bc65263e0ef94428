//! A UDP relay that puts a lossy path between one client and a server.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::Side;
use tokio::net::UdpSocket;

use super::fixture::loopback;
use crate::settings::UDP_PAYLOAD_BYTES_MAX;

/// A datagram that reached a [`Relay`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Datagram {
    /// The number of earlier datagrams, in both directions.
    pub(super) index: usize,
    pub(super) sender: Side,
    /// The size of the UDP payload.
    pub(super) bytes: usize,
}

/// A handle to a relay, which runs until the test ends.
pub(super) struct Relay {
    /// The address to which the client connects.
    pub(super) address: SocketAddr,
    datagrams: Arc<Mutex<Vec<Datagram>>>,
}

impl Relay {
    /// Starts a relay to `server` that forwards every datagram unless it `is_lost`.
    pub(super) async fn start(server: SocketAddr, mut is_lost: impl FnMut(Datagram) -> bool + Send + 'static) -> Self {
        let socket = UdpSocket::bind(loopback()).await.unwrap();
        let relay = Self { address: socket.local_addr().unwrap(), datagrams: Arc::default() };
        let datagrams = relay.datagrams.clone();
        tokio::spawn(async move {
            let mut buffer = vec![0; UDP_PAYLOAD_BYTES_MAX.into()];
            let mut client = None;
            loop {
                let (bytes, from) = socket.recv_from(&mut buffer).await.unwrap();
                let client = *client.get_or_insert(from);
                let (sender, to) = if from == server { (Side::Server, client) } else { (Side::Client, server) };
                let datagram = Datagram { index: datagrams.lock().len(), sender, bytes };
                datagrams.lock().push(datagram);
                if !is_lost(datagram) {
                    socket.send_to(&buffer[..bytes], to).await.unwrap();
                }
            }
        });
        relay
    }

    /// Returns the datagrams so far, including the lost ones.
    pub(super) fn datagrams(&self) -> Vec<Datagram> {
        self.datagrams.lock().clone()
    }
}
