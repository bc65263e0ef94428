//! A minimal Redis client for `SET`, `WAIT` and `GET`, with one request in flight per connection.
//!
//! A client library would add pooling, cluster slots and its own handling of `WAIT`, which covers only the writes of
//! one connection. The benchmark compares servers, so the client does as little as possible: each request is one write,
//! and replies are parsed in reused buffers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// A TLS connection to Redis with reusable buffers.
#[derive(Debug)]
pub(crate) struct RedisConnection {
    stream: BufReader<TlsStream<TcpStream>>,
    request: Vec<u8>,
    line: Vec<u8>,
    value: Vec<u8>,
}

/// Timeout of the Redis `WAIT` command in milliseconds.
const WAIT_MS: &[u8] = b"5000";
/// Maximum length of a Redis reply line, excluding bulk values.
const LINE_BYTES_MAX: u64 = 64 * 1024;

impl RedisConnection {
    /// Connects to Redis with mutual TLS.
    pub(super) async fn open(address: SocketAddr, tls: Arc<rustls::ClientConfig>) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(tls).connect(ServerName::from(address.ip()), stream).await?;
        Ok(Self { stream: BufReader::new(stream), request: Vec::new(), line: Vec::new(), value: Vec::new() })
    }

    /// Sets a value and waits for `replicas` replicas. Returns the number of replicas that acknowledged it.
    pub(crate) async fn set(&mut self, key: &[u8], value: &Bytes, replicas: u8) -> io::Result<u64> {
        self.request.clear();
        encode_command(&mut self.request, &[b"SET", key, value]);
        encode_command(&mut self.request, &[b"WAIT", replicas.to_string().as_bytes(), WAIT_MS]);
        self.stream.get_mut().write_all(&self.request).await?;
        self.read_reply(b'+').await?;
        self.read_reply(b':').await
    }

    /// Reads a value and returns its length in bytes, or `None` if the key does not exist.
    pub(crate) async fn get(&mut self, key: &[u8]) -> io::Result<Option<usize>> {
        self.request.clear();
        encode_command(&mut self.request, &[b"GET", key]);
        self.stream.get_mut().write_all(&self.request).await?;
        self.read_line().await?;
        if self.line == b"$-1" {
            return Ok(None);
        }
        let bytes = usize::try_from(self.parse_number(b'$')?).map_err(io::Error::other)?;
        // Include the trailing CRLF.
        self.value.resize(bytes + 2, 0);
        self.stream.read_exact(&mut self.value).await?;
        Ok(Some(bytes))
    }

    /// Reads a one-line Redis reply. Returns its integer, or 0 for a simple string such as `OK`.
    async fn read_reply(&mut self, kind: u8) -> io::Result<u64> {
        self.read_line().await?;
        self.parse_number(kind)
    }

    async fn read_line(&mut self) -> io::Result<()> {
        self.line.clear();
        (&mut self.stream).take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line).await?;
        match self.line.strip_suffix(b"\r\n").map(<[u8]>::len) {
            Some(bytes) => self.line.truncate(bytes),
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        Ok(())
    }

    fn parse_number(&self, kind: u8) -> io::Result<u64> {
        let text = String::from_utf8_lossy(self.line.get(1..).unwrap_or_default());
        match self.line.first() {
            Some(first) if *first == kind && kind == b'+' => Ok(0),
            Some(first) if *first == kind => text.parse().map_err(io::Error::other),
            _ => Err(io::Error::other(format!("unexpected Redis reply {:?}", String::from_utf8_lossy(&self.line)))),
        }
    }
}

/// Encodes a Redis command as a RESP array of bulk strings.
fn encode_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_encoded_as_resp_array() {
        let mut out = Vec::new();
        encode_command(&mut out, &[b"SET", b"k", b"a\r\nb"]);
        assert_eq!(out, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n");
    }
}
