//! A minimal HTTP/1.1 client, which takes little CPU time from the servers on the same machine.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use quorate_bench::store::Signer;
use quorate_protocol::types::Address;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// The idle time after which a connection is replaced. A node closes it after 30 seconds.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// A persistent connection to a node's HTTP listener.
pub(crate) struct HttpConnection {
    stream: BufReader<TcpStream>,
    host: String,
    headers: String,
    last_used: Instant,
}

impl HttpConnection {
    pub(crate) async fn open(address: SocketAddr, token: Option<&str>) -> Result<Self> {
        let stream = connect(address).await?;
        let authorization = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
        let headers = format!("host: {address}\r\n{authorization}");
        Ok(Self { stream, host: address.to_string(), headers, last_used: Instant::now() })
    }

    pub(crate) fn peer_address(&self) -> Result<SocketAddr> {
        Ok(self.host.parse()?)
    }

    /// Sends a DynamoDB request and returns the response body.
    pub(crate) async fn dynamodb(&mut self, signer: &Signer, operation: &str, body: &[u8]) -> Result<Vec<u8>> {
        let headers = header_lines(&signer.sign_dynamodb(&self.host, operation, body));
        Ok(self.send("POST", "/", &headers, body).await?.body)
    }

    /// Sends a request and returns the response body. Fails unless the status is 200, 204, or 300 for siblings.
    pub(crate) async fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Vec<u8>> {
        Ok(self.send(method, path, "", body).await?.body)
    }

    /// Like [`Self::request`], with further header lines, and returns the whole response.
    pub(crate) async fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result<HttpResponse> {
        let head = self.start_request(method, path, headers, body).await?;
        let length = if head.starts_with("HTTP/1.1 204") { "0" } else { header(&head, "content-length")? };
        let mut body = vec![0; length.parse()?];
        self.stream.read_exact(&mut body).await?;
        let is_success = matches!(head.split(' ').nth(1), Some("200" | "204" | "300"));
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
        let head = self.head(method, path, headers, body.len());
        self.reconnect_if_idle().await?;
        self.stream.write_all(&[head.as_bytes(), body].concat()).await?;
        self.read_head().await
    }

    async fn reconnect_if_idle(&mut self) -> Result<()> {
        if self.last_used.elapsed() > IDLE_MAX {
            self.stream = connect(self.peer_address()?).await?;
        }
        self.last_used = Instant::now();
        Ok(())
    }

    fn head(&self, method: &str, path: &str, headers: &str, length: usize) -> String {
        format!("{method} {path} HTTP/1.1\r\n{}{headers}content-length: {length}\r\n\r\n", self.headers)
    }

    async fn read_head(&mut self) -> Result<String> {
        let mut head = String::with_capacity(512);
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head).await? > 0, "{}: the connection was closed", self.host);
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

async fn connect(address: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(BufReader::new(stream))
}

fn header_lines(headers: &[(&str, String)]) -> String {
    headers.iter().flat_map(|(name, value)| [name, ": ", value.as_str(), "\r\n"]).collect()
}

fn header<'a>(head: &'a str, name: &str) -> Result<&'a str> {
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));
    let value = fields.find_map(|(field, value)| field.eq_ignore_ascii_case(name).then_some(value));
    value.with_context(|| format!("the response has no {name}"))
}

/// Returns the path of an item that has no sort key and needs no percent-encoding.
pub(crate) fn item_path(address: &Address) -> String {
    format!("/v1/kv/{}/{}", String::from_utf8_lossy(address.table().as_bytes()), String::from_utf8_lossy(address.key()))
}
