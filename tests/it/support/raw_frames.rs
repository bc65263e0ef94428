//! Frames by hand, over real QUIC: what a broken or hostile program could send once TLS lets it in.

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
use quorate_protocol::types::{BootGeneration, DiskId, NodeId};
use quorate_protocol::wire::{
    Failure, Frame, FrameDecoder, Header, Hello, Kind, PROTOCOL_VERSION, decode_control, encode_control,
};
use quorate_transport::{ConnectionPurpose, SegmentationOffload, bind, client_config, describe_close};
use tokio::net::UdpSocket;

use crate::DEADLINE;

/// A connection and its first lane.
pub(crate) struct RawConnection {
    pub(crate) connection: Connection,
    send: SendStream,
    receive: RecvStream,
    decoder: FrameDecoder,
    /// Dropping it ends the connection; a field for that only.
    _endpoint: Endpoint,
}

/// What somebody with these credentials says first. The generation and the disk are made up.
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
        layouts: Vec::new(),
    }
}

pub(crate) fn frame(kind: Kind, correlation: u64, body: impl Into<Bytes>) -> Frame {
    Frame::new(Header::new(kind, correlation, 1000, LayoutId::default()).with_purge_epoch(UNFENCED), body.into())
}

/// A free UDP port to connect from.
pub(crate) fn client_endpoint() -> Endpoint {
    bind((Ipv4Addr::LOCALHOST, 0).into(), None, None).expect("a free port")
}

/// What begins connections with which nobody goes on: the first packet of each. Anybody could send them, for nothing of
/// the certificate is in there.
pub(crate) async fn initial_packets(credentials: &Credentials, count: usize) -> Vec<Vec<u8>> {
    let sink = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    let address = sink.local_addr().expect("a port that was just opened");
    let crypto = quic_client_config(credentials, ExpectedNode::AnyNode).expect("credentials that were loaded");
    let (endpoint, config) =
        (client_endpoint(), client_config(crypto, ConnectionPurpose::Client, SegmentationOffload::Off));
    let mut packets = BTreeMap::new();
    let mut buffer = vec![0; 2048];
    while packets.len() < count {
        let connecting =
            endpoint.connect_with(config.clone(), address, SERVER_NAME).expect("an address of this machine");
        let before = packets.len();
        while packets.len() == before {
            let length = with_timeout("a first packet", sink.recv(&mut buffer)).await.expect("a socket of our own");
            // RFC 9000, 17.2: flags, a version of four bytes, and the id that is made up for the other end. Those that
            // come later of the same connection have the same.
            let id_bytes = usize::from(buffer[5]);
            packets.entry(buffer[6..6 + id_bytes].to_vec()).or_insert_with(|| buffer[..length].to_vec());
        }
        drop(connecting);
    }
    packets.into_values().collect()
}

impl RawConnection {
    /// Connects, up to TLS. The error is what an operator of this end would be told.
    pub(crate) async fn dial(credentials: &Credentials, address: SocketAddr) -> Result<Self, String> {
        Self::dial_with(&client_endpoint(), credentials, address, None).await
    }

    async fn dial_with(
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: SocketAddr,
        window: Option<u32>,
    ) -> Result<Self, String> {
        let crypto = quic_client_config(credentials, ExpectedNode::AnyNode).expect("credentials that were loaded");
        let mut config = client_config(crypto, ConnectionPurpose::Client, SegmentationOffload::On);
        if let Some(window) = window {
            let mut transport = TransportConfig::default();
            transport.stream_receive_window(window.into()).receive_window(window.into());
            config.transport_config(Arc::new(transport));
        }
        let connecting = endpoint.connect_with(config, address, SERVER_NAME).expect("an address of this machine");
        let connection = with_timeout("TLS", connecting).await.map_err(|error| describe_close(&error))?;
        let (send, receive) = connection.open_bi().await.map_err(|error| describe_close(&error))?;
        Ok(Self { connection, send, receive, decoder: FrameDecoder::new(FRAME_BYTES_MAX), _endpoint: endpoint.clone() })
    }

    /// Connects and greets, and takes no more than so many bytes that it has not read.
    pub(crate) async fn connect_with_window(
        credentials: &Credentials,
        address: SocketAddr,
        window: u32,
    ) -> Result<Self, String> {
        let conn = Self::dial_with(&client_endpoint(), credentials, address, Some(window)).await?;
        conn.handshake(&hello_for(credentials)).await
    }

    /// Connects and greets from a port that others use as well.
    pub(crate) async fn connect_from(
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: SocketAddr,
    ) -> Result<Self, String> {
        Self::dial_with(endpoint, credentials, address, None).await?.handshake(&hello_for(credentials)).await
    }

    /// Connects and greets.
    pub(crate) async fn connect(credentials: &Credentials, address: SocketAddr) -> Result<Self, String> {
        Self::connect_with_hello(credentials, address, &hello_for(credentials)).await
    }

    /// Connects and greets with this hello.
    pub(crate) async fn connect_with_hello(
        credentials: &Credentials,
        address: SocketAddr,
        hello: &Hello,
    ) -> Result<Self, String> {
        Self::dial(credentials, address).await?.handshake(hello).await
    }

    async fn handshake(mut self, hello: &Hello) -> Result<Self, String> {
        self.send(&frame(Kind::Hello, 0, encode_control(hello))).await;
        let response = self.next().await?;
        assert_eq!(response.kind(), Some(Kind::Hello), "the first frame is a hello");
        Ok(self)
    }

    /// Sends a frame as it should be.
    pub(crate) async fn send(&mut self, frame: &Frame) {
        self.send_raw(&frame.to_bytes()).await;
    }

    /// Sends bytes that need not be frames. The other end may have closed already: what it says is what counts.
    pub(crate) async fn send_raw(&mut self, bytes: &[u8]) {
        if let Err(error) = with_timeout("room in the lane", self.send.write_all(bytes)).await {
            assert!(self.connection.close_reason().is_some(), "the lane takes nothing: {error}");
        }
    }

    /// Ends this lane in the middle of whatever was sent.
    pub(crate) fn finish(&mut self) {
        self.send.finish().expect("a lane is finished once");
    }

    /// The next frame, or why there is none.
    pub(crate) async fn next(&mut self) -> Result<Frame, String> {
        with_timeout("a frame", async {
            loop {
                if let Some(frame) = self.decoder.next_frame().map_err(|error| error.to_string())? {
                    return Ok(frame);
                }
                match self.receive.read_chunk(64 * 1024, true).await {
                    Ok(Some(chunk)) => self.decoder.extend(&chunk.bytes),
                    Ok(None) => return Err("the lane was finished".to_owned()),
                    Err(quinn::ReadError::ConnectionLost(error)) => return Err(describe_close(&error)),
                    Err(error) => return Err(error.to_string()),
                }
            }
        })
        .await
    }

    /// Asks, and expects a refusal.
    pub(crate) async fn expect_failure(&mut self, frame: &Frame) -> Failure {
        self.send(frame).await;
        let response = self.next().await.unwrap_or_else(|error| panic!("no answer to {frame:?}: {error}"));
        assert_eq!(response.kind(), Some(Kind::Error), "to {frame:?}: {response:?}");
        assert_eq!(response.header.correlation, frame.header.correlation, "{response:?}");
        decode_control(&response.body, "error").expect("a failure of our own program")
    }

    /// Waits until the other end has closed the connection, and says why it did.
    pub(crate) async fn closed(&self) -> String {
        describe_close(&with_timeout("the end of the connection", self.connection.closed()).await)
    }
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        // So that the node need not find out by itself; one that has closed before is not told twice.
        self.connection.close(0_u32.into(), b"the test is done with it");
    }
}

/// Fails with this text when the future takes too long.
async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    let output = tokio::time::timeout(DEADLINE, future).await;
    output.unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"))
}

/// A purge epoch that passes the frame fence of every node.
pub(crate) const UNFENCED: PurgeEpoch = PurgeEpoch::new(u32::MAX);
