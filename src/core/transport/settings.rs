//! QUIC transport parameters, with the reason for each value.
//!
//! quinn's defaults suit a few large transfers over the internet. Quorate sends many small frames, and bounds the
//! memory that any peer can use. One pitfall is described at its constant: segmentation offload fails above an MTU of
//! about 6,550 bytes. The initial congestion window is chosen in `congestion`.
//!
//! The connection window bounds a receiver's memory regardless of the stream windows, and flow control credit cannot be
//! revoked. An accepted connection therefore starts with windows just large enough for a `Hello`, and `enlarge_windows`
//! raises them once the peer is identified.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, Side, TransportConfig, VarInt};
use quorate_protocol::wire::SenderRole;

use crate::congestion::MeasuredCubicFactory;
use crate::session::Peer;

/// The kind of traffic that a connection carries, which determines its QUIC settings and frame size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionPurpose {
    /// Gossip and administration, which use small frames and datagrams.
    Control,
    /// Data requests, on shard ports and on connections between shards.
    Data,
    /// A client's outgoing connection for reads and writes. The accepting node uses [`ConnectionPurpose::Data`], even
    /// on its control port.
    Client,
}

/// Upper bound for MTU discovery, in bytes of UDP payload.
///
/// quinn passes ten segments to the kernel per call. Above 64 KiB in total, the kernel returns an error that quinn
/// treats as a failed MTU probe, so every full batch would be lost silently.
pub const UDP_PAYLOAD_BYTES_MAX: u16 = 6500;
/// Maximum number of segments that quinn passes to the kernel in one call, using generic segmentation offload (GSO).
const SEGMENTS_MAX: u32 = 10;
const _: () = assert!(UDP_PAYLOAD_BYTES_MAX as u32 * SEGMENTS_MAX < 65_536);
/// Number of received packets whose acknowledgment may be delayed so that it can be piggybacked on a reply.
///
/// With QUIC's default of one, the second packet of a burst triggers a separate acknowledgment just before the reply.
/// Those made up 30% of the packets that a node sent.
const UNACKNOWLEDGED_PACKETS_MAX: u32 = 16;
const _: () = assert!((UNACKNOWLEDGED_PACKETS_MAX + 1) * (UDP_PAYLOAD_BYTES_MAX as u32) < NARROW_WINDOW_BYTES);
/// Maximum delay of a QUIC acknowledgment.
///
/// Under heavy loss, the congestion window falls below `UNACKNOWLEDGED_PACKETS_MAX` and the sender stalls for this long
/// per window; the default of 25 ms halved the throughput of large values. With 5 ms, a timer is always about to fire,
/// which adds overhead at low load. A shorter delay also makes the sender retransmit a lost tail packet sooner.
pub(crate) const ACK_DELAY_MAX: Duration = Duration::from_millis(10);
/// Maximum number of concurrent streams per QUIC connection. This is twice what a connection needs: one stream for
/// ordinary frames and one for large ones.
pub const STREAMS_MAX: u32 = 4;
/// Receive window of one data stream. Large so that window updates are rare; the connection window bounds the memory.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Receive window of one QUIC stream for gossip and administration, whose frames are infrequent and at most 4 MiB.
const CONTROL_STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Connection-level QUIC receive window for data traffic from a node. It is twice the receive window of one stream.
const NODE_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Receive window of a client's data connection: 8 ms at 1 Gbit/s.
pub(crate) const CLIENT_WINDOW_BYTES: u32 = 1024 * 1024;
/// The size to which a client's receive and send windows can grow on a long link: 64 ms at 1 Gbit/s.
pub(crate) const CLIENT_WINDOW_BYTES_MAX: u32 = STREAM_WINDOW_BYTES;
/// Initial QUIC receive window of an accepted connection: twice the maximum size of the handshake message.
///
/// The window is not enlarged for a client that already has many connections, since 1,000 connections could otherwise
/// pin 1 GiB.
const NARROW_WINDOW_BYTES: u32 = 128 * 1024;
/// Receive window of a QUIC connection for gossip and administration.
const CONTROL_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Maximum unacknowledged bytes sent to a node: 64 ms at 1 Gbit/s.
const NODE_SEND_WINDOW_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum unacknowledged bytes sent to a client. Small because the client may have stopped reading.
const CLIENT_SEND_WINDOW_BYTES: u64 = 1024 * 1024;
/// Maximum unacknowledged bytes sent to a new peer, or to a client that already has many connections.
const NARROW_SEND_WINDOW_BYTES: u64 = 128 * 1024;
/// Keep-alive interval. Preserves firewall state for idle connections, and detects dead ones within [`IDLE_TIMEOUT`].
const KEEP_ALIVE: Duration = Duration::from_secs(4);
/// QUIC idle timeout: three missed keep-alives. Fast failure detection is the job of gossip, not of this timer.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum age of a QUIC connection. It forces a new TLS handshake, which checks the certificates again.
pub const SESSION_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Assumed round-trip time before the first sample. With the default of 333 ms, retransmitting a lost first packet
/// would take a second.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// Size of the datagram send buffer. Small because a stale ping is better dropped than sent late.
const DATAGRAM_SEND_BYTES: usize = 64 * 1024;
/// Size of the datagram receive buffer.
const DATAGRAM_RECEIVE_BYTES: usize = 256 * 1024;
/// Maximum number of incoming connections waiting to be accepted.
const INCOMING_MAX: usize = 1024;
/// Maximum bytes buffered for one connection that is not accepted yet: enough for a certificate chain and a `Hello`.
const INCOMING_BYTES: u64 = 64 * 1024;
/// Maximum bytes buffered for all connections that are not accepted yet.
const INCOMING_BYTES_TOTAL: u64 = 16 * 1024 * 1024;

/// Builds the QUIC configuration for accepting connections.
#[must_use]
pub fn server_config(crypto: QuicServerConfig, purpose: ConnectionPurpose) -> quinn::ServerConfig {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(transport_config(purpose, Side::Server)))
        // Node addresses are fixed by the roster, so packets from a new address are not from the peer.
        .migration(false)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL);
    config
}

/// Builds the QUIC configuration for outgoing connections.
#[must_use]
pub fn client_config(crypto: QuicClientConfig, purpose: ConnectionPurpose) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport_config(purpose, Side::Client)));
    config
}

/// Sets an accepted connection's flow control windows according to its purpose and the peer's role.
pub(crate) fn enlarge_windows(peer: &Peer, purpose: ConnectionPurpose) {
    let (receive, send) = match (purpose, peer.sender()) {
        // Clients send only bodiless status requests to the control port.
        (ConnectionPurpose::Control, SenderRole::Client) => (NARROW_WINDOW_BYTES, CLIENT_SEND_WINDOW_BYTES),
        (ConnectionPurpose::Control, SenderRole::Node | SenderRole::Admin) => {
            (CONTROL_WINDOW_BYTES, CLIENT_SEND_WINDOW_BYTES)
        }
        (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Node) => {
            (NODE_WINDOW_BYTES, NODE_SEND_WINDOW_BYTES)
        }
        (ConnectionPurpose::Data | ConnectionPurpose::Client, SenderRole::Client | SenderRole::Admin) => {
            (CLIENT_WINDOW_BYTES, CLIENT_SEND_WINDOW_BYTES)
        }
    };
    peer.receive_window().resize(receive);
    peer.set_send_window(send);
}

/// Returns the receive window and the send window with which a connection starts.
pub(crate) const fn initial_windows(purpose: ConnectionPurpose, side: Side) -> (u32, u64) {
    match (purpose, side) {
        (_, Side::Server) => (NARROW_WINDOW_BYTES, NARROW_SEND_WINDOW_BYTES),
        // TLS guarantees that the peer of an outgoing connection is a node.
        (ConnectionPurpose::Control, Side::Client) => (CONTROL_WINDOW_BYTES, CLIENT_SEND_WINDOW_BYTES),
        (ConnectionPurpose::Data | ConnectionPurpose::Client, Side::Client) => {
            (NODE_WINDOW_BYTES, NODE_SEND_WINDOW_BYTES)
        }
    }
}

fn transport_config(purpose: ConnectionPurpose, side: Side) -> TransportConfig {
    let mut config = TransportConfig::default();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(UDP_PAYLOAD_BYTES_MAX);
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency
        .ack_eliciting_threshold(VarInt::from_u32(UNACKNOWLEDGED_PACKETS_MAX))
        .max_ack_delay(Some(ACK_DELAY_MAX));
    config
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        // Without fairness, quinn stays with a stream until it has no data left, whatever the priority of the others.
        .send_fairness(true)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(IdleTimeout::try_from(IDLE_TIMEOUT).expect("the timeout is only seconds long")))
        .initial_rtt(INITIAL_RTT)
        .ack_frequency_config(Some(ack_frequency))
        .mtu_discovery_config(Some(discovery));
    // Only the connecting side opens streams.
    let streams = match side {
        Side::Server => STREAMS_MAX,
        Side::Client => 0,
    };
    config.max_concurrent_bidi_streams(VarInt::from_u32(streams));
    let stream_window = match purpose {
        ConnectionPurpose::Control => CONTROL_STREAM_WINDOW_BYTES,
        ConnectionPurpose::Data | ConnectionPurpose::Client => STREAM_WINDOW_BYTES,
    };
    let (connection, send) = initial_windows(purpose, side);
    config
        .stream_receive_window(VarInt::from_u32(stream_window))
        .receive_window(VarInt::from_u32(connection))
        .send_window(send)
        .congestion_controller_factory(Arc::new(MeasuredCubicFactory { send_window: send }));
    config.datagram_send_buffer_size(DATAGRAM_SEND_BYTES).datagram_receive_buffer_size(match purpose {
        ConnectionPurpose::Control => Some(DATAGRAM_RECEIVE_BYTES),
        ConnectionPurpose::Data | ConnectionPurpose::Client => None,
    });
    config
}

const _: () = assert!(KEEP_ALIVE.as_secs() * 3 <= IDLE_TIMEOUT.as_secs());
