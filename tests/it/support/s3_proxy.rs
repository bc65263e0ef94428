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

    /// Answers the held request with status 503 instead of forwarding it.
    pub(crate) fn reject(&mut self) {
        let response = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        self.held.take().expect("a request is held").client.write_all(response).expect("failed to respond");
    }

    /// Answers the remaining requests that match with status 403, and forwards the others. Returns the exit code and
    /// the output.
    pub(crate) fn deny(mut self, matches: impl Fn(&S3Request) -> bool) -> (Option<i32>, String) {
        while let Some(request) = self.next_request() {
            if matches(request) {
                let response = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                // The command may have abandoned the request.
                self.held.take().expect("a request is held").client.write_all(response).unwrap_or_default();
            }
        }
        (self.process.wait().code(), self.process.log())
    }

    /// Forwards all remaining requests, and asserts that the command exits with `code`.
    pub(crate) fn expect_code(mut self, code: i32) {
        while self.next_request().is_some() {}
        assert_eq!(self.process.wait().code(), Some(code), "{}", self.process.log());
    }

    /// Forwards the held request and holds the next one. Returns `None` once the command has exited.
    fn next_request(&mut self) -> Option<&S3Request> {
        if let Some(request) = self.held.take() {
            request.forward(self.server).expect("failed to forward the request");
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

    /// Returns whether the request can change the bucket.
    pub(crate) fn is_write(&self) -> bool {
        !self.head.starts_with("GET ") && !self.head.starts_with("HEAD ")
    }

    fn read(client: TcpStream) -> io::Result<Self> {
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

    fn forward(mut self, server: SocketAddr) -> io::Result<()> {
        let (mut server, mut response) = (TcpStream::connect(server)?, Vec::new());
        // With one request per connection, the response needs no parsing.
        server.write_all(&[self.head.trim_end().as_bytes(), b"\r\nconnection: close\r\n\r\n", &self.body].concat())?;
        server.read_to_end(&mut response)?;
        // The command may have abandoned the request.
        self.client.write_all(&response).unwrap_or_default();
        Ok(())
    }
}
