//! A minimal gRPC client: unary calls with Protocol Buffers messages of integers and byte strings.
//!
//! prost's derive macro would change the features of bindgen's dependencies, and so rebuild RocksDB's bindings and all
//! that depends on them between `cargo build` and `cargo test`.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use h2::client::SendRequest;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const WIRE_VARINT: u64 = 0;
const WIRE_BYTES: u64 = 2;
/// The size of the compression flag and the length that precede a message.
const PREFIX_BYTES: usize = 5;
/// The connection's receive window, which is large enough that the server never waits for it.
const WINDOW_BYTES: u32 = 16 << 20;

/// An HTTP/2 connection that carries any number of concurrent calls.
pub(crate) struct Channel {
    sender: SendRequest<Bytes>,
    origin: String,
}

impl Channel {
    pub(crate) async fn open(address: SocketAddr, tls: &TlsConnector) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = tls.connect(address.ip().into(), stream).await?;
        let (sender, connection) =
            h2::client::Builder::new().initial_connection_window_size(WINDOW_BYTES).handshake(stream).await?;
        // The calls report the errors of the connection.
        tokio::spawn(connection);
        Ok(Self { sender, origin: format!("https://{address}/") })
    }

    /// Calls a method such as `package.Service/Method`. Fails unless the status is OK.
    pub(crate) async fn call(&self, method: &str, request: &Message) -> Result<Message> {
        let head = http::Request::post([&self.origin, method].concat());
        let head = head.header("content-type", "application/grpc").header("te", "trailers").body(())?;
        let (response, mut stream) = self.sender.clone().ready().await?.send_request(head, false)?;
        stream
            .send_data([&[0][..], &u32::try_from(request.0.len())?.to_be_bytes(), &request.0].concat().into(), true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut bytes = Vec::new();
        while let Some(chunk) = body.data().await.transpose()? {
            body.flow_control().release_capacity(chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        // An error without a message has its status in the headers.
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        ensure!(trailers.get("grpc-status").is_some_and(|status| status == "0"), "{method} failed: {trailers:?}");
        Ok(Message(bytes.get(PREFIX_BYTES..).context("the reply has no message")?.to_vec()))
    }
}

/// An encoded Protocol Buffers message. Fields are identified by their numbers, and read as 0 or empty if missing.
#[derive(Default)]
pub(crate) struct Message(Vec<u8>);

impl Message {
    pub(crate) fn with_integer(self, field: u64, value: u64) -> Self {
        self.with_varint(field << 3 | WIRE_VARINT).with_varint(value)
    }

    pub(crate) fn with_bytes(self, field: u64, value: &[u8]) -> Self {
        let mut message = self.with_varint(field << 3 | WIRE_BYTES).with_varint(value.len() as u64);
        message.0.extend_from_slice(value);
        message
    }

    /// Returns a message whose only field is this message.
    pub(crate) fn nested_in(&self, field: u64) -> Self {
        Self::default().with_message(field, self)
    }

    pub(crate) fn with_message(self, field: u64, value: &Self) -> Self {
        self.with_bytes(field, &value.0)
    }

    fn with_varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.0.push(value.to_le_bytes()[0]);
        self
    }

    pub(crate) fn integer(&self, field: u64) -> Result<u64> {
        Ok(self.find(field)?.0)
    }

    pub(crate) fn bytes(&self, field: u64) -> Result<&[u8]> {
        Ok(self.find(field)?.1)
    }

    pub(crate) fn message(&self, field: u64) -> Result<Self> {
        Ok(Self(self.bytes(field)?.to_vec()))
    }

    /// Returns the integer or length of the first occurrence of `field`, and its bytes.
    fn find(&self, field: u64) -> Result<(u64, &[u8])> {
        let mut rest = &self.0[..];
        while !rest.is_empty() {
            let (tag, value) = (read_varint(&mut rest)?, read_varint(&mut rest)?);
            let bytes = match tag & 7 {
                WIRE_VARINT => &[],
                WIRE_BYTES => rest.split_off(..usize::try_from(value)?).context("the message is truncated")?,
                other => bail!("wire type {other} is not supported"),
            };
            if tag >> 3 == field {
                return Ok((value, bytes));
            }
        }
        Ok((0, &[]))
    }
}

fn read_varint(input: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = input.try_get_u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    bail!("a varint is too long")
}
