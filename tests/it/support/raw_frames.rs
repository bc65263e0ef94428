//! Sends handcrafted frames over QUIC, as a faulty or hostile peer with a valid certificate could.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig};
use quorate_pki::tls::{SERVER_NAME, quic_client_config};
use quorate_pki::{Credentials, ExpectedNode, Role};
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::limits::FRAME_BYTES_MAX;
use quorate_protocol::types::{Address, BootGeneration, Consistency, DiskId, NodeId, WriteId};
use quorate_protocol::wire::{
    Failure, Frame, FrameDecoder, Header, Hello, Kind, PROTOCOL_VERSION, PutRequest, WriteMode, decode_control,
    encode_control,
};
use quorate_transport::{ConnectionPurpose, bind, client_config, describe_close};
use tokio::net::UdpSocket;

use crate::DEADLINE;

/// A QUIC connection with one stream on which a test can send arbitrary bytes.
pub(crate) struct RawConnection {
    pub(crate) connection: Connection,
    send: SendStream,
    receive: RecvStream,
    decoder: FrameDecoder,
    /// Held only to keep the connection open.
    _endpoint: Endpoint,
}

/// Converts the `Hello` that a node sends to clients into the one that it sends to other nodes.
pub(crate) fn hello_to_peers(hello: &Hello) -> Hello {
    Hello { version_min: PROTOCOL_VERSION, ..hello.clone() }
}

/// Returns a `Hello` that matches `credentials`, with an arbitrary boot generation and disk ID.
pub(crate) fn hello_for(credentials: &Credentials) -> Hello {
    let node: Option<NodeId> = match credentials.identity().role {
        Role::Node(node) => Some(node),
        Role::Client(_) | Role::Admin(_) => None,
    };
    Hello {
        version_min: PROTOCOL_VERSION,
        version_max: PROTOCOL_VERSION,
        cluster: Some(credentials.cluster()),
        node,
        generation: BootGeneration::new(1_000_000),
        disk: DiskId::new(7),
        process: 0,
        shard_ports: Vec::new(),
        hash_seed: None,
        parameters: None,
        rejoin_sources: Vec::new(),
    }
}

pub(crate) fn frame(kind: Kind, correlation: u64, body: impl Into<Bytes>) -> Frame {
    Frame::new(Header::new(kind, correlation, 1000, LayoutId::default()).with_purge_epoch(UNFENCED), body.into())
}

/// Returns an unconditional put without a context or an expiry.
pub(crate) fn put_request(address: Address, write_id: WriteId, value: Bytes, consistency: Consistency) -> PutRequest {
    PutRequest::new(address, write_id, WriteMode::Put, consistency, value)
}

/// Returns the failure in `reply` if it is an error frame.
pub(crate) fn failure_of(reply: &Frame) -> Option<Failure> {
    (reply.kind() == Some(Kind::Error)).then(|| decode_control(&reply.body, "error").expect("the error is well-formed"))
}

/// Returns a client endpoint bound to a free UDP port.
pub(crate) fn client_endpoint() -> Endpoint {
    bind((Ipv4Addr::LOCALHOST, 0).into(), None, None).expect("failed to bind a UDP port")
}

/// Returns the `ClientHello` of each of `count` abandoned connection attempts, as its QUIC Initial packets. They
/// contain no certificate, so an unauthenticated attacker could send the same packets.
pub(crate) async fn initial_packets(credentials: &Credentials, count: usize) -> Vec<Vec<Vec<u8>>> {
    /// The post-quantum key share does not fit in one packet, and a node starts its key exchange only when it has both.
    const PACKETS_PER_HELLO: usize = 2;
    let sink = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("failed to bind a UDP port");
    let address = sink.local_addr().expect("the socket is bound");
    let crypto = quic_client_config(credentials, ExpectedNode::AnyNode).expect("the credentials are valid");
    let endpoint = client_endpoint();
    let config = client_config(crypto, ConnectionPurpose::Client);
    let mut hellos = BTreeMap::<_, Vec<_>>::new();
    let mut buffer = vec![0; 2048];
    for _ in 0..count {
        let connecting = endpoint.connect_with(config.clone(), address, SERVER_NAME).expect("the address is valid");
        loop {
            let length = with_timeout("an Initial packet", sink.recv(&mut buffer)).await.expect("failed to receive");
            // RFC 9000, section 17.2: flags, a four-byte version, then the length and bytes of the destination
            // connection ID. Later packets of the same attempt have the same ID and are ignored.
            let id_bytes = usize::from(buffer[5]);
            let packets = hellos.entry(buffer[6..6 + id_bytes].to_vec()).or_default();
            if packets.len() < PACKETS_PER_HELLO {
                packets.push(buffer[..length].to_vec());
                if packets.len() == PACKETS_PER_HELLO {
                    break;
                }
            }
        }
        drop(connecting);
    }
    hellos.into_values().collect()
}

impl RawConnection {
    /// Completes the TLS handshake without sending a `Hello`. The error is the message that an operator would see.
    pub(crate) async fn dial(credentials: &Credentials, address: SocketAddr) -> Result<Self, String> {
        Self::dial_with(&client_endpoint(), credentials, address, None).await
    }

    async fn dial_with(
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: SocketAddr,
        window: Option<u32>,
    ) -> Result<Self, String> {
        let crypto = quic_client_config(credentials, ExpectedNode::AnyNode).expect("the credentials are valid");
        let mut config = client_config(crypto, ConnectionPurpose::Client);
        if let Some(window) = window {
            let mut transport = TransportConfig::default();
            transport.stream_receive_window(window.into()).receive_window(window.into());
            config.transport_config(Arc::new(transport));
        }
        let connecting = endpoint.connect_with(config, address, SERVER_NAME).expect("the address is valid");
        let connection = with_timeout("TLS", connecting).await.map_err(|error| describe_close(&error))?;
        let (send, receive) = connection.open_bi().await.map_err(|error| describe_close(&error))?;
        Ok(Self { connection, send, receive, decoder: FrameDecoder::new(FRAME_BYTES_MAX), _endpoint: endpoint.clone() })
    }

    /// Connects and exchanges `Hello` frames, with a receive window of `window` bytes.
    pub(crate) async fn connect_with_window(
        credentials: &Credentials,
        address: SocketAddr,
        window: u32,
    ) -> Result<Self, String> {
        let conn = Self::dial_with(&client_endpoint(), credentials, address, Some(window)).await?;
        conn.handshake(&hello_for(credentials)).await
    }

    /// Connects from a shared endpoint and exchanges `Hello` frames.
    pub(crate) async fn connect_from(
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: SocketAddr,
    ) -> Result<Self, String> {
        Self::dial_with(endpoint, credentials, address, None).await?.handshake(&hello_for(credentials)).await
    }

    /// Connects and exchanges `Hello` frames.
    pub(crate) async fn connect(credentials: &Credentials, address: SocketAddr) -> Result<Self, String> {
        Self::connect_with_hello(credentials, address, &hello_for(credentials)).await
    }

    /// Connects, sends the given `Hello` and waits for the node's.
    pub(crate) async fn connect_with_hello(
        credentials: &Credentials,
        address: SocketAddr,
        hello: &Hello,
    ) -> Result<Self, String> {
        Self::dial(credentials, address).await?.handshake(hello).await
    }

    /// Connects for requests to shards, which the control port then accepts too.
    pub(crate) async fn connect_for_data(credentials: &Credentials, address: SocketAddr) -> Result<Self, String> {
        let mut hello = frame(Kind::Hello, 0, encode_control(&hello_for(credentials)));
        hello.header = hello.header.as_data_session();
        Self::dial(credentials, address).await?.exchange_hellos(&hello).await
    }

    async fn handshake(self, hello: &Hello) -> Result<Self, String> {
        self.exchange_hellos(&frame(Kind::Hello, 0, encode_control(hello))).await
    }

    async fn exchange_hellos(mut self, hello: &Frame) -> Result<Self, String> {
        let response = self.call(hello).await?;
        assert_eq!(response.kind(), Some(Kind::Hello), "the first frame is a hello");
        Ok(self)
    }

    /// Sends a correctly encoded frame.
    pub(crate) async fn send(&mut self, frame: &Frame) {
        self.send_raw(&frame.to_bytes()).await;
    }

    /// Sends arbitrary bytes. Tolerates a connection that the node has already closed, so that the test can check the
    /// close reason.
    pub(crate) async fn send_raw(&mut self, bytes: &[u8]) {
        if let Err(error) = with_timeout("stream capacity", self.send.write_all(bytes)).await {
            assert!(self.connection.close_reason().is_some(), "failed to write to the stream: {error}");
        }
    }

    /// Finishes the stream, even in the middle of a frame.
    pub(crate) fn finish(&mut self) {
        self.send.finish().expect("the stream is finished only once");
    }

    /// Returns the next frame, or a description of why the stream ended.
    pub(crate) async fn next(&mut self) -> Result<Frame, String> {
        with_timeout("a frame", async {
            loop {
                if let Some(frame) = self.decoder.next_frame().map_err(|error| error.to_string())? {
                    return Ok(frame);
                }
                match self.receive.read_chunk(64 * 1024, true).await {
                    Ok(Some(chunk)) => self.decoder.extend(&chunk.bytes),
                    Ok(None) => return Err("the stream was finished".to_owned()),
                    Err(quinn::ReadError::ConnectionLost(error)) => return Err(describe_close(&error)),
                    Err(error) => return Err(error.to_string()),
                }
            }
        })
        .await
    }

    /// Sends a request and returns the next frame.
    pub(crate) async fn call(&mut self, request: &Frame) -> Result<Frame, String> {
        self.send(request).await;
        self.next().await
    }

    /// Sends a request, asserts that the reply is an error frame and returns the decoded failure.
    pub(crate) async fn expect_failure(&mut self, frame: &Frame) -> Failure {
        let response = self.call(frame).await.unwrap_or_else(|error| panic!("no reply to {frame:?}: {error}"));
        assert_eq!(response.kind(), Some(Kind::Error), "unexpected reply to {frame:?}: {response:?}");
        assert_eq!(response.header.correlation, frame.header.correlation, "{response:?}");
        decode_control(&response.body, "error").expect("the error frame is well-formed")
    }

    /// Waits until the node closes the connection, and returns the reason.
    pub(crate) async fn closed(&self) -> String {
        describe_close(&with_timeout("the connection to close", self.connection.closed()).await)
    }
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        // Close explicitly so that the node need not wait for a timeout. This has no effect on a closed connection.
        self.connection.close(0_u32.into(), b"test finished");
    }
}

/// Awaits `future`, and panics with `what` in the message if it takes longer than `DEADLINE`.
async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(DEADLINE, future).await;
    output.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?} waiting for {what}"))
}

/// A purge epoch that passes the frame fence of every node.
pub(crate) const UNFENCED: PurgeEpoch = PurgeEpoch::new(u32::MAX);
