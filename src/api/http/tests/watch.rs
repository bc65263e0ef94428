//! Tests of `GET /v1/watch`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_frontend::fake_node::{FakeBackend, TOKEN, VALUE_BYTES_MAX};
use quorate_frontend::{BufferKind, HttpTimeouts, ListenerResources as _};
use serde_json::{Value as Json, json};

use super::client::{DEADLINE, TestRequest, TestResponse, call, connect, delete, get, put};
use super::openapi::assert_documented;
use super::{CONNECTIONS_MAX, TestServer, open_config, wait_for};
use crate::ListenerConfig;

const WATCH: &str = "/v1/watch/t";

/// The client's end of a stream.
pub(super) struct Events<S> {
    stream: BufReader<S>,
    /// The part of the last chunk that was not returned yet.
    text: String,
    chunks: usize,
}

impl<S: Read + Write> Events<S> {
    #[track_caller]
    pub(super) fn open(mut stream: S, request: &TestRequest) -> Self {
        stream.write_all(&request.to_bytes()).unwrap();
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).unwrap(), 0, "{head}");
        }
        let response = TestResponse::parse(head.as_bytes());
        assert_documented(request, response.assert_status(200));
        Self { stream, text: String::new(), chunks: 0 }
    }

    /// Returns the name and the data of the next event, or `None` at the end of the stream.
    fn next(&mut self) -> Option<(String, Json)> {
        if self.text.is_empty() {
            let mut line = String::new();
            self.stream.read_line(&mut line).unwrap();
            let length = u64::from_str_radix(line.trim(), 16).unwrap();
            self.stream.by_ref().take(length).read_to_string(&mut self.text).unwrap();
            self.stream.read_line(&mut line).unwrap();
            self.chunks += 1;
        }
        let end = self.text.find("\n\n")?;
        let event: String = self.text.drain(..end + 2).collect();
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        let data: Json = serde_json::from_str(field("data: ").unwrap()).unwrap();
        assert_eq!(field("id: "), data["cursor"].as_str());
        Some((field("event: ").unwrap().to_owned(), data))
    }

    /// Returns the data of the next `expected` event, which only checkpoints may precede.
    #[track_caller]
    fn expect(&mut self, expected: &str) -> Json {
        let started = Instant::now();
        loop {
            let (name, data) = self.next().expect("the stream has ended");
            if name == expected {
                return data;
            }
            assert!(name == "checkpoint" && started.elapsed() < DEADLINE, "expected {expected}, got {name}: {data}");
        }
    }

    fn cursor(&mut self) -> String {
        self.expect("checkpoint")["cursor"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    pub(super) fn assert_ends_with(&mut self, code: &str) {
        assert_eq!(self.expect("error")["error"]["code"], code);
        assert_eq!(self.next(), None);
    }
}

impl TestServer {
    #[track_caller]
    fn watch(&self, request: &TestRequest) -> Events<TcpStream> {
        Events::open(connect(self.address), request)
    }

    fn write(&self, key: &str, value: impl AsRef<[u8]>) {
        self.send(&put(format!("/v1/kv/t/{key}"), value)).assert_status(200);
    }

    fn watches(&self) -> u64 {
        self.backend.counters().watches_active.load(Ordering::Relaxed)
    }
}

fn as_shop(request: TestRequest) -> TestRequest {
    request.header("Authorization", format!("Bearer {TOKEN}"))
}

#[test]
fn watch_sends_the_changes_under_a_binary_prefix() {
    let server = TestServer::open();
    server.write("%FFold", "x");
    let mut events = server.watch(&get(format!("{WATCH}?prefix=%FF")));
    let first = events.expect("checkpoint");
    assert!(first["lag_ms"] == 0 && first["cut_off"] == false && first["elapsed_ms"].is_u64(), "{first}");
    server.write("other", "x");
    server.write("%FF%00/a%0A%0Ab?ttl_ms=3600000", "one");
    let mut expected = server.send(&get("/v1/kv/t/%FF%00/a%0A%0Ab").header("Accept", "application/json")).json();
    assert!(expected["versions"][0]["expires_at"].is_string());
    for (name, value) in [("key_base64", json!("/wA=")), ("sort", json!("a\n\nb")), ("deleted", json!(false))] {
        expected[name] = value;
    }
    assert_eq!(events.expect("change"), expected);
    server.send(&delete("/v1/kv/t/%FF%00/a%0A%0Ab")).assert_status(200);
    let change = events.expect("change");
    assert_eq!([&change["deleted"], &change["versions"]], [&json!(true), &json!([])]);
    assert_eq!(server.backend.counters().watch_changes.load(Ordering::Relaxed), 2);
    drop(events);
    wait_for("the end of the watch", || server.watches() == 0);
}

#[test]
fn snapshot_ends_with_a_checkpoint_and_ready_events_share_a_write() {
    const ITEMS: usize = 100;
    let server = TestServer::open();
    let cursor = server.watch(&get(WATCH)).cursor();
    (0..ITEMS).for_each(|key| server.write(&key.to_string(), "x"));
    let mut events = server.watch(&get(format!("{WATCH}?snapshot=true")));
    assert_eq!(events.expect("checkpoint").get("lag_ms"), Some(&Json::Null));
    let snapshot = std::iter::from_fn(|| events.next()).take_while(|(_, data)| data["snapshot"] != false);
    assert_eq!(snapshot.filter(|(name, _)| name == "change").count(), ITEMS);
    let mut events = server.watch(&get(format!("{WATCH}?cursor={cursor}")));
    (0..ITEMS).for_each(|_| drop(events.expect("change")));
    assert!(events.chunks < ITEMS / 2, "{} writes", events.chunks);
}

#[test]
fn last_event_id_overrides_the_query() {
    let server = TestServer::open();
    let early = server.watch(&get(WATCH)).cursor();
    server.write("before", "x");
    let late = server.watch(&get(WATCH)).cursor();
    server.write("after", "x");
    for query in ["snapshot=true".to_owned(), format!("cursor={early}"), "cursor=invalid".to_owned()] {
        let mut events = server.watch(&get(format!("{WATCH}?{query}")).header("Last-Event-ID", &late));
        assert_eq!(events.next().unwrap().1["snapshot"], false);
        assert_eq!(events.expect("change")["key"], "after", "{query}");
    }
}

#[test]
fn failures_before_the_first_checkpoint_get_a_status() {
    let server = TestServer::open();
    let cursor = server.watch(&get(WATCH)).cursor();
    for (target, words) in [
        (format!("{WATCH}?cursor="), "invalid cursor"),
        (format!("{WATCH}?cursor={cursor}A"), "invalid cursor"),
        // The cursor of the largest cluster is shorter than this.
        (format!("{WATCH}?cursor={}", "A".repeat(60_000)), "invalid cursor"),
        (format!("{WATCH}?cursor={cursor}&prefix=a"), "another prefix"),
        (format!("{WATCH}?cursor={cursor}&snapshot=true"), "cannot combine"),
        (format!("{WATCH}?snapshot=yes"), "snapshot"),
        (format!("/v1/watch/other?cursor={cursor}"), "belongs to table"),
        ("/v1/watch/quorate.objects.cas".to_owned(), "internal"),
        (format!("{WATCH}/key"), "too many segments"),
    ] {
        server.send(&get(target)).assert_bad_input(&[words]);
    }
    server.send(&get(WATCH).header("Last-Event-ID", "A".repeat(128 * 1024))).assert_bad_input(&[]);
    server.send(&get(format!("{WATCH}?prefix={}", "a".repeat(5_000)))).assert_error(413, "too_large", &["prefix"]);
    server.send(&call("HEAD", WATCH)).assert_status(405);

    server.write("k", "x");
    server.backend.trim_feed();
    server.send(&get(WATCH).header("Last-Event-ID", cursor)).assert_error(410, "cursor_expired", &["snapshot"]);
    wait_for("the end of all watches", || server.watches() == 0);
}

#[test]
fn revoked_grant_ends_an_idle_stream() {
    let server = TestServer::open();
    let mut events = server.watch(&get(WATCH));
    server.backend.revoke_grants();
    events.assert_ends_with("not_allowed");
    server.send(&get(WATCH)).assert_error(403, "not_allowed", &[]);
}

#[test]
fn idle_stream_outlasts_the_timeouts_and_ends_at_shutdown() {
    // Two checkpoints are a second apart.
    let short = Duration::from_millis(900);
    let timeouts = HttpTimeouts { header: short, body: short, write_stall: short, ..HttpTimeouts::default() };
    let server = TestServer::with(&ListenerConfig { timeouts, ..open_config() });
    let mut events = server.watch(&get(format!("{WATCH}?timeout_ms=900")));
    (0..2).for_each(|_| drop(events.cursor()));
    let reader = std::thread::spawn(move || events.assert_ends_with("stopping"));
    assert_eq!(server.stop().0, 0, "the connection was aborted");
    reader.join().unwrap();
}

#[test]
fn draining_node_ends_its_streams_and_starts_none() {
    let server = TestServer::open();
    let mut events = server.watch(&get(WATCH));
    server.draining.store(true, Ordering::Relaxed);
    events.assert_ends_with("stopping");
    server.send(&get(WATCH)).assert_error(503, "stopping", &[]);
}

#[test]
fn principal_gets_at_most_half_of_the_watches() {
    let server = TestServer::open();
    let low_priority = get(format!("{WATCH}?low_priority=true"));
    let mut open: Vec<_> = (0..CONNECTIONS_MAX / 8).map(|_| server.watch(&low_priority)).collect();
    server.send(&low_priority).assert_error(429, "overloaded", &["too many watches", "256"]);
    open.extend((0..CONNECTIONS_MAX / 8).map(|_| server.watch(&get(WATCH))));
    server.send(&get(WATCH)).assert_error(429, "overloaded", &["too many watches", "512"]);
    server.write("k", "x");
    let _other = server.watch(&as_shop(get(WATCH)));
    open.truncate(1);
    wait_for("the end of the closed watches", || server.watches() == 2);
    server.watch(&get(WATCH));
}

#[test]
fn reads_of_a_snapshot_wait_for_the_rate_quota() {
    const ITEMS: u32 = 100;
    const QUOTA: u32 = 20;
    let server = TestServer::open();
    (0..ITEMS).for_each(|key| server.write(&key.to_string(), "x"));
    server.backend.set_quota(QUOTA);
    let mut events = server.watch(&get(format!("{WATCH}?snapshot=true")));
    events.cursor();
    let mut changes = 0;
    let checkpoint = loop {
        match events.next().unwrap() {
            (name, _) if name == "change" => changes += 1,
            (_, data) => break data,
        }
    };
    assert!(checkpoint["snapshot"] == true && changes < QUOTA, "{changes} changes before {checkpoint}");
    server.backend.set_quota(u32::MAX);
    (changes..ITEMS).for_each(|_| drop(events.expect("change")));
}

#[test]
fn cursor_with_an_unknown_node_is_refused_as_retryable() {
    let server = TestServer::with_backend(FakeBackend::with_members(4), &open_config());
    let cursor = server.watch(&get(WATCH)).cursor();
    let outdated = TestServer::open();
    outdated.send(&get(WATCH).header("Last-Event-ID", cursor)).assert_error(503, "unreadable", &["does not know"]);
}

/// The table is eight times as large as the budget, and the client reads none of it.
#[test]
fn slow_reader_holds_no_server_memory() {
    const BUDGET: usize = 2 * 1024 * 1024;
    const ITEMS: usize = 8 * BUDGET / VALUE_BYTES_MAX;
    let timeouts = HttpTimeouts { write_stall: Duration::from_secs(2), ..HttpTimeouts::default() };
    let server = TestServer::with_backend(
        FakeBackend::new().with_budget(BufferKind::Watches, BUDGET),
        &ListenerConfig { timeouts, ..open_config() },
    );
    let counters = server.backend.counters();
    (0..ITEMS).for_each(|key| server.write(&format!("{key}-"), vec![0; VALUE_BYTES_MAX]));
    let one_item = || get(format!("{WATCH}?snapshot=true&prefix=7-"));

    let _slow = server.watch(&get(format!("{WATCH}?snapshot=true")));
    wait_for("a read that exceeds the share", || counters.rejected().load(Ordering::Relaxed) > 0);
    server.send(&get("/v1/kv/t/7-")).assert_status(200);
    assert_eq!(server.watch(&as_shop(one_item())).expect("change")["key"], "7-");

    wait_for("the end of the slow watch", || server.watches() == 0);
    let sent = counters.watch_changes.load(Ordering::Relaxed);
    assert!(sent < (BUDGET / VALUE_BYTES_MAX) as u64, "{sent} items were buffered");
    assert_eq!(server.watch(&one_item()).expect("change")["key"], "7-");
}

/// The states of the delivered items alone would exceed the principal's share.
#[test]
fn watch_within_a_small_share_delivers_every_item() {
    const ITEMS: usize = 400;
    let server =
        TestServer::with_backend(FakeBackend::new().with_budget(BufferKind::Watches, 700 * 1024), &open_config());
    (0..ITEMS).for_each(|key| server.write(&format!("{key:01000}"), "x"));
    let mut events = server.watch(&get(format!("{WATCH}?snapshot=true")));
    (0..ITEMS).for_each(|_| drop(events.expect("change")));
}
