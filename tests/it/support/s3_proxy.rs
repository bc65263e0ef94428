//! A command whose S3 requests are forwarded one at a time, so that a test can act at an exact point of its work.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::command::CliCommand;
use super::process::Process;
use crate::DEADLINE;

/// A running command that reaches its S3 server only while the test forwards its requests. Dropping it sends SIGKILL.
pub(crate) struct ProxiedCommand {
    process: Process,
    listener: TcpListener,
    server: SocketAddr,
    held: Option<S3Request>,
}

impl ProxiedCommand {
    pub(crate) fn start(command: CliCommand, server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the proxy");
        listener.set_nonblocking(true).expect("failed to configure the listener");
        let endpoint = format!("http://{}", listener.local_addr().expect("the listener is bound"));
        Self { process: command.env("AWS_ENDPOINT_URL", endpoint).spawn(), listener, server, held: None }
    }

    /// Forwards `skip` requests that match, and holds the next one. Returns `false` if the command succeeds first.
    pub(crate) fn run_until(&mut self, mut skip: usize, mut matches: impl FnMut(&S3Request) -> bool) -> bool {
        loop {
            let Some(request) = self.next_request() else {
                assert!(self.process.wait().success(), "{}", self.process.log());
                return false;
            };
            if matches(request) {
                let Some(remaining) = skip.checked_sub(1) else { return true };
                skip = remaining;
            }
        }
    }

    /// Answers the held request with a fault.
    pub(crate) fn fail(&mut self, fault: S3Fault) {
        self.held.take().expect("a request is held").respond(self.server, Some(fault));
    }

    /// Answers each remaining request with the fault that `choose` returns, or else forwards it. Returns the exit code
    /// and the output.
    pub(crate) fn inject(mut self, mut choose: impl FnMut(&S3Request) -> Option<S3Fault>) -> (Option<i32>, String) {
        while let Some(request) = self.next_request() {
            if let Some(fault) = choose(request) {
                self.fail(fault);
            }
        }
        (self.process.wait().code(), self.process.log())
    }

    /// Like [`Self::inject`], with status 403 for the requests that match.
    pub(crate) fn deny(self, matches: impl Fn(&S3Request) -> bool) -> (Option<i32>, String) {
        self.inject(|request| matches(request).then_some(S3Fault::Status(403, "AccessDenied")))
    }

    /// Forwards all remaining requests, and asserts that the command exits with `code`.
    pub(crate) fn expect_code(mut self, code: i32) {
        while self.next_request().is_some() {}
        assert_eq!(self.process.wait().code(), Some(code), "{}", self.process.log());
    }

    /// Forwards the held request and holds the next one. Returns `None` once the command has exited.
    fn next_request(&mut self) -> Option<&S3Request> {
        if let Some(request) = self.held.take() {
            request.respond(self.server, None);
        }
        let started = Instant::now();
        while self.process.is_running() {
            match self.listener.accept().and_then(|(client, _)| S3Request::read(client)) {
                Ok(request) => return Some(self.held.insert(request)),
                // The command has sent no request yet, or has abandoned one.
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::UnexpectedEof) => {}
                Err(error) => panic!("failed to receive a request: {error}"),
            }
            assert!(started.elapsed() < DEADLINE, "the command neither exits nor sends a request");
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }
}

/// A wrong answer of an S3 server, or of a proxy in front of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum S3Fault {
    /// A status and an error code. The server does not get the request.
    Status(u16, &'static str),
    /// Status 200 and this body. The server does not get the request.
    Body(&'static str),
    /// A redirect to this address. The server does not get the request.
    Redirect(SocketAddr),
    /// The server's response, which breaks off in the middle of its body, or before its end if it has none.
    CutBody,
    /// The server's response, with a flipped bit in the middle of its body.
    FlippedBit,
}

impl S3Fault {
    pub(crate) const NOT_FOUND: Self = Self::Status(404, "NoSuchKey");
}

/// A request that the server has not yet received.
pub(crate) struct S3Request {
    client: TcpStream,
    head: String,
    body: Vec<u8>,
}

impl S3Request {
    /// Returns the path if the request is an upload.
    pub(crate) fn upload_path(&self) -> Option<&str> {
        self.head.strip_prefix("PUT ")?.split(' ').next()
    }

    /// Returns whether the request uploads a file whose path contains `part`.
    pub(crate) fn uploads(&self, part: &str) -> bool {
        self.upload_path().is_some_and(|path| path.contains(part))
    }

    /// Returns the path if the request is a download or a listing.
    pub(crate) fn download_path(&self) -> Option<&str> {
        self.head.strip_prefix("GET ")?.split(' ').next()
    }

    /// Returns whether the request downloads a file whose path contains `part`.
    pub(crate) fn downloads(&self, part: &str) -> bool {
        self.download_path().is_some_and(|path| path.contains(part))
    }

    /// Returns whether the request lists files.
    pub(crate) fn is_listing(&self) -> bool {
        self.downloads("list-type=")
    }

    /// Returns the request line and the headers.
    pub(crate) fn head(&self) -> &str {
        &self.head
    }

    /// Returns whether the request can change the bucket.
    pub(crate) fn is_write(&self) -> bool {
        !self.head.starts_with("GET ") && !self.head.starts_with("HEAD ")
    }

    pub(crate) fn read(client: TcpStream) -> io::Result<Self> {
        let (mut reader, mut head) = (BufReader::new(client), String::new());
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        Ok(Self { client: reader.into_inner(), head, body })
    }

    /// Sends the server's response or the fault to the client, which may have abandoned the request.
    pub(crate) fn respond(mut self, server: SocketAddr, fault: Option<S3Fault>) {
        let document = |status: u16, body: &str| {
            let headers = "etag: \"0\"\r\nlast-modified: Fri, 08 Jan 2027 00:00:00 GMT\r\nconnection: close";
            format!("HTTP/1.1 {status} Fault\r\ncontent-length: {}\r\n{headers}\r\n\r\n{body}", body.len()).into_bytes()
        };
        let mut response = match fault {
            Some(S3Fault::Status(status, code)) => document(status, &format!("<Error><Code>{code}</Code></Error>")),
            Some(S3Fault::Redirect(address)) => {
                format!("HTTP/1.1 307 Fault\r\nlocation: http://{address}/\r\nconnection: close\r\n\r\n").into_bytes()
            }
            Some(S3Fault::Body(body)) => document(200, body),
            _ => self.forward(server).expect("failed to forward the request"),
        };
        let body = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("the response has a head") + 4;
        let middle = body.midpoint(response.len());
        match fault {
            Some(S3Fault::CutBody) => response.truncate(middle - 1),
            Some(S3Fault::FlippedBit) if middle < response.len() => response[middle] ^= 1,
            _ => {}
        }
        self.client.write_all(&response).unwrap_or_default();
    }

    fn forward(&self, server: SocketAddr) -> io::Result<Vec<u8>> {
        let mut server = TcpStream::connect(server)?;
        let mut response = Vec::new();
        // With one request per connection, the response needs no parsing.
        server.write_all(&[self.head.trim_end().as_bytes(), b"\r\nconnection: close\r\n\r\n", &self.body].concat())?;
        server.read_to_end(&mut response)?;
        Ok(response)
    }
}
