//! A minimal S3 client for benchmarks. It sends signed requests on persistent connections and discards response bodies.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, bail, ensure};
use bytes::BytesMut;
use ring::{digest, hmac};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The address, region and credentials of an S3 server.
#[derive(Debug, Clone)]
pub(crate) struct S3Endpoint {
    pub address: SocketAddr,
    pub region: String,
    pub access_key: String,
    pub secret_key: String,
}

/// A persistent HTTP connection to an S3 server.
pub(crate) struct S3Connection {
    endpoint: S3Endpoint,
    stream: TcpStream,
    buffer: BytesMut,
}

/// Size of the buffer for reading responses.
const READ_BYTES: usize = 256 * 1024;

impl S3Connection {
    pub(crate) async fn open(endpoint: &S3Endpoint) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(endpoint.address).await.with_context(|| format!("{}", endpoint.address))?;
        stream.set_nodelay(true)?;
        Ok(Self { endpoint: endpoint.clone(), stream, buffer: BytesMut::with_capacity(READ_BYTES) })
    }

    /// Sends a request with `chunks` as its body, and returns the length of the response body in bytes.
    pub(crate) async fn request(&mut self, method: &str, path: &str, chunks: &[&[u8]]) -> anyhow::Result<usize> {
        self.request_paced(method, path, chunks, Duration::ZERO).await
    }

    /// Like [`Self::request`], but sends at most one chunk per `interval` on average.
    pub(crate) async fn request_paced(
        &mut self,
        method: &str,
        path: &str,
        chunks: &[&[u8]],
        interval: Duration,
    ) -> anyhow::Result<usize> {
        let length: usize = chunks.iter().map(|chunk| chunk.len()).sum();
        let mut headers = self.endpoint.signed_headers(method, path, length).into_bytes();
        let mut chunks = chunks.iter();
        // Send a small body in the same packet as the headers.
        if length <= 4096 {
            chunks.by_ref().for_each(|chunk| headers.extend_from_slice(chunk));
        }
        self.stream.write_all(&headers).await?;
        let mut due = Instant::now();
        for chunk in chunks {
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
            self.stream.write_all(chunk).await?;
            due += interval;
        }
        self.read_response(method, path).await
    }

    async fn read_response(&mut self, method: &str, path: &str) -> anyhow::Result<usize> {
        let end = loop {
            if let Some(end) = self.buffer.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break end + 4;
            }
            ensure!(self.stream.read_buf(&mut self.buffer).await? > 0, "{method} {path}: the connection was closed");
        };
        let headers = String::from_utf8_lossy(&self.buffer.split_to(end)).to_ascii_lowercase();
        let length = headers.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
        let length: usize = length.unwrap_or(0);
        if !headers.starts_with("http/1.1 2") {
            while self.buffer.len() < length && self.stream.read_buf(&mut self.buffer).await? > 0 {}
            bail!("{method} {path}: {headers}{}", String::from_utf8_lossy(&self.buffer));
        }
        let mut left = length;
        loop {
            let taken = self.buffer.len().min(left);
            left -= taken;
            drop(self.buffer.split_to(taken));
            if left == 0 {
                return Ok(length);
            }
            self.buffer.reserve(READ_BYTES);
            ensure!(self.stream.read_buf(&mut self.buffer).await? > 0, "{method} {path}: the response is truncated");
        }
    }
}

impl S3Endpoint {
    /// Returns the request line and headers, signed with AWS Signature Version 4. The body is unsigned, as over TLS.
    fn signed_headers(&self, method: &str, path: &str, length: usize) -> String {
        const SIGNED: &str = "host;x-amz-content-sha256;x-amz-date";
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        let (host, day) = (self.address, &now[..8]);
        let canonical = format!(
            "{method}\n{path}\n\nhost:{host}\nx-amz-content-sha256:UNSIGNED-PAYLOAD\nx-amz-date:{now}\n\n{SIGNED}\n\
             UNSIGNED-PAYLOAD"
        );
        let scope = format!("{day}/{}/s3/aws4_request", self.region);
        let digest = digest::digest(&digest::SHA256, canonical.as_bytes());
        let text = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", hex(digest.as_ref()));
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret_key).into_bytes(), |key, part| sign(&key, part));
        let signature = hex(&sign(&key, &text));
        format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {length}\r\nx-amz-date: {now}\r\n\
             x-amz-content-sha256: UNSIGNED-PAYLOAD\r\nauthorization: AWS4-HMAC-SHA256 \
             Credential={}/{scope}, SignedHeaders={SIGNED}, Signature={signature}\r\n\r\n",
            self.access_key
        )
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}
