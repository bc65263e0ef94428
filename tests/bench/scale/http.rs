//! A minimal HTTP/1.1 client, which takes little CPU time from the servers on the same machine.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use quorate_protocol::types::Address;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// A persistent connection to a node's HTTP listener.
pub(crate) struct HttpConnection {
    stream: BufReader<TcpStream>,
    headers: String,
}

impl HttpConnection {
    pub(crate) async fn open(address: SocketAddr, token: Option<&str>) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let authorization = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
        let headers = format!("host: {address}\r\n{authorization}");
        Ok(Self { stream: BufReader::new(stream), headers })
    }

    /// Sends a request and returns the response body. Fails unless the status is 200, or 300 for siblings.
    pub(crate) async fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        Ok(self.send(method, path, "", body).await?.body)
    }

    /// Like [`Self::request`], with further header lines, and returns the whole response.
    pub(crate) async fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result<HttpResponse> {
        let head = self.start_request(method, path, headers, body).await?;
        let length = header(&head, "content-length")?;
        let mut body = vec![0; length.parse()?];
        self.stream.read_exact(&mut body).await?;
        let is_success = matches!(head.split(' ').nth(1), Some("200" | "300"));
        ensure!(is_success, "{method} {path}: {head}{}", String::from_utf8_lossy(&body));
        Ok(HttpResponse { head, body })
    }

    /// Sends a `GET` whose response never ends, and waits for its head.
    pub(crate) async fn open_stream(mut self, path: &str) -> Result<Self> {
        let head = self.start_request("GET", path, "", &[]).await?;
        ensure!(head.split(' ').nth(1) == Some("200"), "GET {path}: {head}");
        Ok(self)
    }

    /// Discards the body of the response to [`Self::open_stream`]. Fails if the connection is closed.
    pub(crate) async fn drain(mut self) -> Result<()> {
        tokio::io::copy_buf(&mut self.stream, &mut tokio::io::sink()).await?;
        bail!("the connection of a stream was closed")
    }

    /// Sends a request, and returns the head of its response.
    async fn start_request(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result<String> {
        let head =
            format!("{method} {path} HTTP/1.1\r\n{}{headers}content-length: {}\r\n\r\n", self.headers, body.len());
        self.stream.write_all(&[head.as_bytes(), body].concat()).await?;
        let mut head = String::with_capacity(512);
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head).await? > 0, "{method} {path}: the connection was closed");
        }
        Ok(head)
    }
}

/// A successful response.
pub(crate) struct HttpResponse {
    head: String,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Result<&str> {
        header(&self.head, name)
    }
}

fn header<'a>(head: &'a str, name: &str) -> Result<&'a str> {
    let value = head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.with_context(|| format!("the response has no {name}"))
}

/// Returns the path of an item that has no sort key and needs no percent-encoding.
pub(crate) fn item_path(address: &Address) -> String {
    format!("/v1/kv/{}/{}", String::from_utf8_lossy(address.table().as_bytes()), String::from_utf8_lossy(address.key()))
}
