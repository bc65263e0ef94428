//! Tests of size limits, timeouts and shutdown.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_frontend::fake_node::ScriptedReply;
use quorate_frontend::{HEADER_BYTES_MAX, HttpTimeouts, LINGER, fake_node};

use super::client::{DEADLINE, TestRequest, TestResponse, call, connect, exchange, get, put, read_reply};
use super::{TestServer, open_config, wait_for};
use crate::ListenerConfig;

const SHORT: Duration = Duration::from_millis(200);
const LONG: Duration = Duration::from_secs(60);

fn with_timeouts(change: impl FnOnce(&mut HttpTimeouts)) -> ListenerConfig {
    let mut timeouts =
        HttpTimeouts { first_request: LONG, header: LONG, body: LONG, write_stall: LONG, shutdown: LONG };
    change(&mut timeouts);
    ListenerConfig { timeouts, ..open_config() }
}

/// Reads until the peer closes. Returns the bytes and the elapsed time.
fn read_until_closed(mut stream: TcpStream) -> (Vec<u8>, Duration) {
    let (mut bytes, started) = (Vec::new(), Instant::now());
    drop(stream.read_to_end(&mut bytes));
    let took = started.elapsed();
    assert!(took < DEADLINE, "the connection was not closed");
    (bytes, took)
}

#[test]
fn header_limit_fits_any_context_and_larger_headers_return_431() {
    let server = TestServer::open();
    // The longest possible context passes the size check and is validated by the node.
    let token = "A".repeat(131_152);
    let longest = put("/v1/kv/t/k", "x").header("Quorate-Context", &token);
    server.send(&longest).assert_bad_input(&["format 0"]);
    let over = get("/healthz").header("X-Filler", "x".repeat(HEADER_BYTES_MAX));
    server.send(&over).assert_error(431, "headers_too_large", &["the limit is 147456"]);
    let target = get(format!("/healthz?{}", "x".repeat(60_000))).header("X-Filler", "x".repeat(90_000));
    server.send(&target).assert_error(431, "headers_too_large", &[]);
    // Beyond its own limits, hyper responds without a body.
    get("/healthz").header("X-Filler", "x".repeat(1 << 20)).send_to(server.address).assert_status(431);
    let many = (0..200).fold(get("/healthz"), |call, at| call.header(&format!("X-{at}"), "x"));
    many.send_to(server.address).assert_status(431);
    assert_eq!(server.send(&get("/healthz")).status, 200);
}

#[test]
fn unparsable_request_returns_400() {
    let server = TestServer::open();
    for malformed in ["GET /healthz HTTP/1.1\r\nHost localhost\r\n\r\n", "GET\r\n\r\n", "\0\r\n\r\n"] {
        exchange(connect(server.address), malformed.as_bytes()).assert_status(400);
    }
}

#[test]
fn first_request_timeout_spares_keep_alive_connections() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.first_request = SHORT));
    let mut kept = connect(server.address);
    let request = get("/healthz").header("Connection", "keep-alive").to_bytes();
    kept.write_all(&request).unwrap();
    let mut status_line = [0; 12];
    kept.read_exact(&mut status_line).unwrap();
    let silent = connect(server.address);
    let mut slow = connect(server.address);
    slow.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-").unwrap();
    assert!(read_until_closed(silent).0.is_empty() && read_until_closed(slow).0.is_empty());
    let last = get("/healthz").to_bytes();
    kept.write_all(&last).unwrap();
    let (responses, _) = read_until_closed(kept);
    assert_eq!(String::from_utf8(responses).unwrap().matches("HTTP/1.1 200").count(), 1);
}

#[test]
fn client_that_sends_headers_slowly_is_dropped() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.header = SHORT));
    let mut silent = connect(server.address);
    let mut slow = connect(server.address);
    slow.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-").unwrap();
    let trickle = slow.try_clone().unwrap();
    let started = Instant::now();
    std::thread::spawn(move || {
        let mut trickle = trickle;
        while started.elapsed() < DEADLINE && trickle.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert!(read_until_closed(slow).0.is_empty());
    silent.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(silent.read(&mut [0; 8]).unwrap(), 0);
    server.send(&get("/healthz")).assert_status(200);
}

#[test]
fn incomplete_body_times_out_with_408() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.body = SHORT));
    let stream = connect(server.address);
    let request = call("PUT", "/v1/kv/t/k").header("Content-Length", "10").body("half").to_bytes();
    let reply = exchange(stream, &request);
    reply.assert_error(408, "body_timed_out", &["200ms"]);
    assert!(reply.json()["error"]["write_id"].is_string());
    assert_eq!(server.backend.request_count(), 0);
}

/// Without the lingering close, the client would get a reset while still sending and never see the error.
#[test]
fn early_error_reaches_a_client_that_is_still_sending() {
    let server = TestServer::open();
    let mut stream = connect(server.address);
    stream.write_all(&put("/v1/kv/t/k", vec![7; 16 << 20]).to_bytes()).unwrap();
    read_reply(&mut stream).assert_error(413, "too_large", &["16777216 bytes"]);
}

#[test]
fn early_error_reaches_a_client_whose_upload_outlasts_the_linger_time() {
    let server = TestServer::open();
    let mut stream = connect(server.address);
    for piece in put("/v1/kv/t/k", vec![7; 30 << 17]).to_bytes().chunks(1 << 17) {
        stream.write_all(piece).unwrap();
        // The pace is the behavior under test.
        std::thread::sleep(LINGER / 20);
    }
    read_reply(&mut stream).assert_status(413);
}

#[test]
fn response_announces_the_close_if_the_body_is_unread() {
    let server = TestServer::open();
    let oversized_chunk = [b"100000\r\n".as_slice(), &vec![7; 1 << 19]].concat();
    for (target, status) in [("/nowhere", 404), ("/healthz", 405), ("/v1/kv/t/k?w=x", 400), ("/v1/kv/t/k", 413)] {
        let request = call("PUT", target).header("Connection", "keep-alive");
        let sized = request.clone().header("Content-Length", "1000000");
        let chunked = request.header("Transfer-Encoding", "chunked").body(&oversized_chunk);
        for request in [sized.clone().body("start"), sized.header("Expect", "100-continue"), chunked] {
            let response = request.send_to(server.address);
            assert_eq!((response.status, response.header("connection")), (status, Some("close")), "{target}");
        }
    }
}

#[test]
fn connection_survives_a_refusal_that_leaves_nothing_unread() {
    let server = TestServer::open();
    let chunked = put("/v1/kv/t/k", "1\r\nx\r\n0\r\n\r\n").header("Transfer-Encoding", "chunked");
    for refused in [get("/nowhere"), put("/v1/kv/t/k", "x"), chunked] {
        let refused = refused.header("Quorate-Context", "AAAA").header("Connection", "keep-alive");
        let response = exchange(connect(server.address), &[refused.to_bytes(), get("/healthz").to_bytes()].concat());
        assert!(response.status >= 400 && response.text().ends_with("ok\n"), "{response:?}");
    }
}

/// Regression test: botocore waited for the idle timeout after an empty upload that got no 100.
#[test]
fn expectation_gets_100_continue_or_a_closed_connection() {
    let server = TestServer::open();
    let expect = |request: TestRequest| request.header("Connection", "keep-alive").header("Expect", "100-Continue");
    let chunked = |target| put(target, "0\r\n\r\n").header("Transfer-Encoding", "chunked");
    let send = |request: &[u8]| exchange(connect(server.address), &[request, &get("/healthz").to_bytes()].concat());
    for (request, status) in [
        (put("/v1/kv/t/k", ""), 200),
        (put("/v1/kv/t/k", "x"), 200),
        (chunked("/v1/kv/t/k"), 200),
        (put("/nowhere", ""), 404),
        (get("/healthz"), 200),
    ] {
        let interim = send(&expect(request).to_bytes());
        TestResponse::parse(&interim.assert_status(100).body).assert_status(status);
        assert!(interim.text().ends_with("ok\n") && !interim.text().contains("100 Continue"), "{interim:?}");
    }
    let empty = expect(put("/v1/kv/t/k", ""));
    for request in [
        expect(chunked("/nowhere")).to_bytes(),
        expect(get("/healthz").body("ignored")).to_bytes(),
        empty.clone().header("Expect", "other").to_bytes(),
        empty.clone().header("Content-Length", "invalid").to_bytes(),
        String::from_utf8(empty.to_bytes()).unwrap().replace("HTTP/1.1", "HTTP/1.0").into_bytes(),
    ] {
        let response = send(&request);
        let is_announced = response.header("connection").is_some_and(|value| value.starts_with("close"));
        assert!(is_announced && !response.text().contains("HTTP/"), "{response:?}");
    }
}

#[test]
fn continue_does_not_split_the_response_to_a_pipelined_request() {
    let server = TestServer::open();
    for _ in 0..16 {
        server.send(&put("/v1/kv/t/k?sibling=true", vec![7; fake_node::VALUE_BYTES_MAX])).assert_status(200);
    }
    let large = get("/v1/kv/t/k").header("Connection", "keep-alive");
    let empty = put("/v1/kv/t/empty", "").header("Expect", "100-continue");
    let response = exchange(connect(server.address), &[large.to_bytes(), empty.to_bytes()].concat());
    let length: usize = response.header("content-length").unwrap().parse().unwrap();
    assert!(response.body[length..].starts_with(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 "));
}

#[test]
fn reader_that_stops_reading_is_dropped() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.write_stall = SHORT));
    let value = vec![7; fake_node::VALUE_BYTES_MAX];
    for _ in 0..64 {
        server.send(&put("/v1/kv/t/k?sibling=true", &value)).assert_status(200);
    }
    // More than the socket's buffers hold: 64 versions of 64 KiB, in base64, four times over.
    let mut stream = connect(server.address);
    for _ in 0..4 {
        stream.write_all(&get("/v1/kv/t/k").header("Connection", "keep-alive").to_bytes()).unwrap();
    }
    // Wait until the response has been built, which can take seconds on a busy machine.
    stream.peek(&mut [0]).unwrap();
    // This pause is the behavior under test. It must exceed `write_stall` even on a slow machine.
    std::thread::sleep(SHORT * 4);
    let received = read_until_closed(stream).0.len();
    assert!(received < 4 * 64 * value.len(), "received {received} bytes despite the stall");
    server.send(&get("/healthz")).assert_status(200);
}

/// The reader takes 640 KiB per timeout, which is less than the third of a 4 MiB send buffer that Linux waits for.
#[test]
fn steady_slow_reader_is_not_dropped() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.write_stall = SHORT * 5));
    let value = vec![7; fake_node::VALUE_BYTES_MAX];
    for _ in 0..64 {
        server.send(&put("/v1/kv/t/k?sibling=true", &value)).assert_status(200);
    }
    let mut stream = connect(server.address);
    socket2::SockRef::from(&stream).set_recv_buffer_size(64 << 10).unwrap();
    stream.write_all(&get("/v1/kv/t/k").to_bytes()).unwrap();
    let mut received = vec![0; 1 << 20];
    for piece in received.chunks_mut(32 << 10) {
        stream.read_exact(piece).unwrap();
        // The pace is the behavior under test.
        std::thread::sleep(SHORT / 4);
    }
    stream.read_to_end(&mut received).unwrap();
    assert!(received.len() > 64 * value.len() * 4 / 3, "cut off after {} bytes", received.len());
}

/// A proxy sends headers and body together. Charging them would close its connection, or reject the request while
/// other users of the proxy send large headers.
#[test]
fn body_that_arrives_with_the_headers_is_not_charged_as_headers() {
    let server = TestServer::open();
    let mut stream = connect(server.address);
    let request = put("/v1/kv/t/k", vec![7; 60_000]).header("Connection", "keep-alive").to_bytes();
    for _ in 0..4 {
        stream.write_all(&request).unwrap();
        let mut response = [0; 4096];
        let length = stream.read(&mut response).unwrap();
        assert_ne!(TestResponse::parse(&response[..length]).assert_status(200).header("connection"), Some("close"));
    }
}

#[test]
fn shutdown_closes_idle_connections_immediately() {
    let server = TestServer::open();
    let mut idle = connect(server.address);
    idle.write_all(&get("/healthz").header("Connection", "keep-alive").to_bytes()).unwrap();
    let mut head = [0; 12];
    idle.read_exact(&mut head).unwrap();
    assert_eq!(&head, b"HTTP/1.1 200");
    let address = server.address;
    let (aborted, took) = server.stop();
    assert_eq!(aborted, 0);
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert!(read_until_closed(idle).0.ends_with(b"ok\n"));
    assert!(TcpStream::connect(address).is_err(), "the listener must be closed");
}

#[test]
fn shutdown_lets_requests_in_progress_finish() {
    let server = TestServer::open();
    server.backend.script(ScriptedReply::Delay(Duration::from_millis(500)));
    let mut stream = connect(server.address);
    let request = put("/v1/kv/t/k", "x").header("Connection", "keep-alive").to_bytes();
    stream.write_all(&request).unwrap();
    let backend = server.backend.clone();
    // The backend consumes the script when the request arrives.
    wait_for("the request", || !backend.is_scripted());
    assert_eq!(server.stop().0, 0);
    read_reply(&mut stream).assert_status(200);
}

#[test]
fn shutdown_aborts_requests_after_its_timeout() {
    let server = TestServer::with(&with_timeouts(|timeouts| timeouts.shutdown = SHORT));
    server.backend.script(ScriptedReply::Hang);
    let mut stream = connect(server.address);
    stream.write_all(&get("/v1/kv/t/k?timeout_ms=60000").to_bytes()).unwrap();
    let backend = server.backend.clone();
    wait_for("the request", || !backend.is_scripted());
    assert_eq!(server.stop().0, 1);
    assert!(read_until_closed(stream).0.is_empty());
}

#[test]
fn server_stops_when_the_stop_sender_is_dropped() {
    let TestServer { runtime, mut tasks, stop, .. } = TestServer::open();
    drop(stop);
    let ended = runtime.block_on(async { tokio::time::timeout(DEADLINE, tasks.remove(0)).await });
    assert_eq!(ended.unwrap().unwrap(), 0);
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let server = TestServer::open();
    let first = put("/v1/kv/t/k", "one").header("Connection", "keep-alive").to_bytes();
    let bytes = [first, get("/v1/kv/t/k").to_bytes()].concat();
    let mut stream = connect(server.address);
    stream.write_all(&bytes).unwrap();
    let mut responses = Vec::new();
    stream.read_to_end(&mut responses).unwrap();
    let text = String::from_utf8(responses).unwrap();
    let second = text.rfind("HTTP/1.1 ").unwrap();
    assert!(second > 0 && text.starts_with("HTTP/1.1 200"));
    assert_eq!(TestResponse::parse(&text.as_bytes()[second..]).assert_status(200).text(), "one");
}
