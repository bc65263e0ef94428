//! The numbers of QUIC, each with its reason.
//!
//! quinn's defaults are made for a few large transfers over the internet. This is a mesh of small frames in one data
//! centre, with peers that are trusted to be correct only up to a named bound. What was measured, and the traps
//! (segment offload above an MTU of 6,550, an initial window of eight packets), is in the design notes'
//! `performance.md`.
//!
//! A receiver's memory for one connection is at most its connection window, whatever the stream windows say, and what
//! it was once given leave for cannot be taken back. So an accepted connection starts with windows that a hello fits
//! into, and `enlarge_windows` raises them once it is known who is behind it.

use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quorate_protocol::wire::SenderRole;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionPurpose {
    /// Membership between nodes, and administration: small frames, datagrams.
    Control,
    /// Requests: the shards' ports and the connections to them.
    Data,
    /// A client's own end of its connections to [`ConnectionPurpose::Data`] ports.
    Client,
}

/// Whether the kernel cuts a large send into packets (GSO).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SegmentationOffload {
    /// Ten packets a system call.
    #[default]
    On,
    /// For hosts that promise it and then drop such sends (quinn-rs/quinn#1671).
    Off,
}

/// Largest UDP payload that is tried, bytes. Ten segments go to the kernel at once, and above 64 KiB in all it refuses
/// them with an error that quinn takes for a failed probe: every full batch is then lost silently.
pub const UDP_PAYLOAD_BYTES_MAX: u16 = 6500;
/// Segments that quinn gives to the kernel in one call.
const SEGMENTS_MAX: u32 = 10;
const _: () = assert!(UDP_PAYLOAD_BYTES_MAX as u32 * SEGMENTS_MAX < 65_536);
/// Bytes on their way before the first acknowledgement: a burst of a turn's frames goes out at once. quinn's 12,000
/// would make the ninth packet wait for a round trip.
const INITIAL_WINDOW_BYTES: u64 = 2 * 1024 * 1024;
/// Packets that may wait for an answer to take their acknowledgement along. With QUIC's one, the second packet of a
/// turn is acknowledged by a packet of its own just before the answer leaves: three in ten of all that a node sent.
const UNACKNOWLEDGED_PACKETS_MAX: u32 = 16;
const _: () = assert!((UNACKNOWLEDGED_PACKETS_MAX + 1) * (UDP_PAYLOAD_BYTES_MAX as u32) < NARROW_WINDOW_BYTES);
/// How long they may. Where much is lost a sender's window is smaller than that many, and it stands still for so long
/// each time: QUIC's 25 ms halved the rate of large values there. With 5 ms a timer is always about to be due, which a
/// turn of one request pays for. A sender's patience goes by it, too: it repeats a last packet sooner.
const ACK_DELAY_MAX: Duration = Duration::from_millis(10);
/// Lanes that a peer may have open on one connection: normal and bulk, twice.
pub const STREAMS_MAX: u32 = 4;
/// Unread bytes of one lane. Large, so that the credit is renewed rarely; the connection's window is the bound.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Unread bytes of one lane of a control connection: a frame there is 4 MiB at most, and rare.
const CONTROL_STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Unread bytes of a connection from a node: two lanes' worth.
const NODE_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Unread bytes of a client's connection: what 1 Gbit/s holds on a way of 8 ms.
const CLIENT_WINDOW_BYTES: u32 = 1024 * 1024;
/// Unread bytes of a connection that was just accepted: twice the largest hello. A client that has many connections
/// already keeps this window: 1,000 of them could otherwise pin 1 GiB.
const NARROW_WINDOW_BYTES: u32 = 128 * 1024;
/// Unread bytes of a control connection.
const CONTROL_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Bytes written and not acknowledged, to a node: what 1 Gbit/s holds on a way of 64 ms.
const NODE_SEND_WINDOW_BYTES: u64 = 8 * 1024 * 1024;
/// The same, to a client that may have stopped reading.
const CLIENT_SEND_WINDOW_BYTES: u64 = 1024 * 1024;
/// The same, to one that has many connections.
const NARROW_SEND_WINDOW_BYTES: u64 = 128 * 1024;
/// An idle connection is kept in the memory of firewalls, and its silent death is found within [`IDLE_TIMEOUT`].
const KEEP_ALIVE: Duration = Duration::from_secs(4);
/// Three keep-alives without an answer. Finding dead nodes quickly is membership's work, not this timer's.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
/// A session's greatest age.
pub const SESSION_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Before the first measurement. The default of 333 ms would have a lost first packet repeated after a second.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// Datagrams waiting to be sent: a stale ping is better dropped than sent late.
const DATAGRAM_SEND_BYTES: usize = 64 * 1024;
/// Datagrams waiting to be read.
const DATAGRAM_RECEIVE_BYTES: usize = 256 * 1024;
/// Handshakes that wait to be accepted.
const INCOMING_MAX: usize = 1024;
/// Bytes that one waiting handshake may bring: a certificate chain and a hello.
const INCOMING_BYTES: u64 = 64 * 1024;
/// Bytes that all of them may bring.
const INCOMING_BYTES_TOTAL: u64 = 16 * 1024 * 1024;

/// Which end of a connection a configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Server,
    Client,
}

/// Settings for accepting connections.
#[must_use]
pub fn server_config(
    crypto: QuicServerConfig,
    purpose: ConnectionPurpose,
    offload: SegmentationOffload,
) -> quinn::ServerConfig {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(Arc::new(transport_config(purpose, Side::Server, offload)))
        // A node's address is in the roster; a connection that moves is somebody else's packets.
        .migration(false)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL);
    config
}

/// Settings for connecting.
#[must_use]
pub fn client_config(
    crypto: QuicClientConfig,
    purpose: ConnectionPurpose,
    offload: SegmentationOffload,
) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport_config(purpose, Side::Client, offload)));
    config
}

/// Gives an accepted connection the windows that its peer needs.
pub(crate) fn enlarge_windows(connection: &quinn::Connection, purpose: ConnectionPurpose, peer: SenderRole) {
    let (receive, send) = match (purpose, peer) {
        // A client asks there how the cluster is: frames without a body.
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
    connection.set_receive_window(VarInt::from_u32(receive));
    connection.set_send_window(send);
}

fn transport_config(purpose: ConnectionPurpose, side: Side, offload: SegmentationOffload) -> TransportConfig {
    let mut config = TransportConfig::default();
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(UDP_PAYLOAD_BYTES_MAX);
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements
        .ack_eliciting_threshold(VarInt::from_u32(UNACKNOWLEDGED_PACKETS_MAX))
        .max_ack_delay(Some(ACK_DELAY_MAX));
    config
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        // Fairness would cut every lane's frames into slices; among the few lanes priority is enough.
        .send_fairness(false)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MS))))
        .initial_rtt(INITIAL_RTT)
        .ack_frequency_config(Some(acknowledgements))
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(Arc::new(congestion))
        .enable_segmentation_offload(offload == SegmentationOffload::On);
    // Only the connecting side opens lanes.
    let streams = match side {
        Side::Server => STREAMS_MAX,
        Side::Client => 0,
    };
    config.max_concurrent_bidi_streams(VarInt::from_u32(streams));
    let stream_window = match purpose {
        ConnectionPurpose::Control => CONTROL_STREAM_WINDOW_BYTES,
        ConnectionPurpose::Data | ConnectionPurpose::Client => STREAM_WINDOW_BYTES,
    };
    let (connection, send) = match (purpose, side) {
        (_, Side::Server) => (NARROW_WINDOW_BYTES, NARROW_SEND_WINDOW_BYTES),
        // Whom we connect to is a node, by certificate.
        (ConnectionPurpose::Control, Side::Client) => (CONTROL_WINDOW_BYTES, CLIENT_SEND_WINDOW_BYTES),
        (ConnectionPurpose::Data | ConnectionPurpose::Client, Side::Client) => {
            (NODE_WINDOW_BYTES, NODE_SEND_WINDOW_BYTES)
        }
    };
    config
        .stream_receive_window(VarInt::from_u32(stream_window))
        .receive_window(VarInt::from_u32(connection))
        .send_window(send);
    config.datagram_send_buffer_size(DATAGRAM_SEND_BYTES).datagram_receive_buffer_size(match purpose {
        ConnectionPurpose::Control => Some(DATAGRAM_RECEIVE_BYTES),
        ConnectionPurpose::Data | ConnectionPurpose::Client => None,
    });
    config
}

/// [`IDLE_TIMEOUT`] as QUIC says it.
const IDLE_TIMEOUT_MS: u32 = 12_000;
const _: () = assert!(IDLE_TIMEOUT.as_millis() == IDLE_TIMEOUT_MS as u128);
const _: () = assert!(KEEP_ALIVE.as_secs() * 3 <= IDLE_TIMEOUT.as_secs());
