//! A minimal HTTP client that can also send invalid requests.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A timeout that only a failing test reaches.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);

/// A test request, with `Host: localhost` and `Connection: close` by default.
#[derive(Debug, Clone)]
pub(super) struct TestRequest {
    pub(super) method: &'static str,
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
    body: Option<Vec<u8>>,
}

pub(super) fn call(method: &'static str, target: impl Into<String>) -> TestRequest {
    TestRequest { method, target: target.into(), headers: Vec::new(), body: None }
}

pub(super) fn get(target: impl Into<String>) -> TestRequest {
    call("GET", target)
}

pub(super) fn put(target: impl Into<String>, value: impl AsRef<[u8]>) -> TestRequest {
    call("PUT", target).body(value)
}

pub(super) fn delete(target: impl Into<String>) -> TestRequest {
    call("DELETE", target)
}

impl TestRequest {
    pub(super) fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub(super) fn body(mut self, body: impl AsRef<[u8]>) -> Self {
        self.body = Some(body.as_ref().to_vec());
        self
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let has = |name: &str| self.headers.iter().any(|(found, _)| found.eq_ignore_ascii_case(name));
        let body = self.body.as_deref().unwrap_or_default();
        let length = body.len().to_string();
        let mut lines = vec![format!("{} {} HTTP/1.1", self.method, self.target)];
        let ours = [("Host", "localhost"), ("Connection", "close"), ("Content-Length", length.as_str())];
        for (name, value) in ours.into_iter().filter(|(name, _)| !has(name)) {
            if name != "Content-Length" || (self.body.is_some() && !has("Transfer-Encoding")) {
                lines.push(format!("{name}: {value}"));
            }
        }
        lines.extend(self.headers.iter().map(|(name, value)| format!("{name}: {value}")));
        let text = lines.join("\r\n") + "\r\n\r\n";
        [text.as_bytes(), body].concat()
    }

    pub(super) fn send_to(&self, address: SocketAddr) -> TestResponse {
        exchange(connect(address), &self.to_bytes())
    }
}

pub(super) fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.set_write_timeout(Some(DEADLINE)).unwrap();
    stream
}

/// Sends a request and reads the response until EOF. Ignores write errors, because the server may respond and close
/// before it has read everything.
pub(super) fn exchange(mut stream: impl Read + Write, request: &[u8]) -> TestResponse {
    drop(stream.write_all(request).and_then(|()| stream.flush()));
    read_reply(&mut stream)
}

pub(super) fn read_reply(stream: &mut impl Read) -> TestResponse {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).unwrap_or_else(|error| {
        panic!("{error} after {:?}", String::from_utf8_lossy(&bytes));
    });
    TestResponse::parse(&bytes)
}

#[derive(Debug, Clone)]
pub(super) struct TestResponse {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
}

impl TestResponse {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or_else(|| {
            panic!("no HTTP response in {:?}", String::from_utf8_lossy(bytes));
        });
        let head = std::str::from_utf8(&bytes[..end]).unwrap();
        let mut lines = head.split("\r\n");
        let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
        let header = |line: &str| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
        Self { status, headers: lines.filter_map(header).collect(), body: bytes[end + 4..].to_vec() }
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(found, _)| found.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(super) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {} {}", self.status, self.text()))
    }

    #[track_caller]
    pub(super) fn assert_status(&self, status: u16) -> &Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    /// Asserts that the response is an error with this status and code, and that its message contains all of
    /// `expected`.
    #[track_caller]
    pub(super) fn assert_error(&self, status: u16, code: &str, expected: &[&str]) -> &Self {
        self.assert_status(status);
        let error = &self.json()["error"];
        assert_eq!(error["code"], code, "{error}");
        assert!(error["retryable"].is_boolean());
        let message = error["message"].as_str().unwrap();
        for word in expected {
            assert!(message.contains(word), "{word:?} is not in {message:?}");
        }
        self
    }

    #[track_caller]
    pub(super) fn assert_bad_input(&self, expected: &[&str]) -> &Self {
        self.assert_error(400, "bad_input", expected)
    }

    #[track_caller]
    pub(super) fn context(&self) -> String {
        self.header("quorate-context").unwrap_or_else(|| panic!("no context: {self:?}")).to_owned()
    }
}
