//! Tests of the HTTP API over real sockets, against an in-memory node that uses the real wire messages.

mod auth;
mod batches;
mod client;
mod console;
mod fake_node;
mod headers;
mod health;
mod input;
mod items;
mod limits;
mod openapi;
mod records;
mod registers;
mod tls;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use quorate_pki::Role;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::client::{DEADLINE, TestRequest, TestResponse};
use self::fake_node::FakeBackend;
use crate::{CONNECTIONS_MAX, HttpTimeouts, ListenerConfig, Listeners, bind};

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A running HTTP server backed by a `FakeBackend`.
struct TestServer {
    runtime: Runtime,
    backend: FakeBackend,
    address: SocketAddr,
    tls_address: Option<SocketAddr>,
    stop: watch::Sender<bool>,
    task: JoinHandle<std::io::Result<usize>>,
}

impl TestServer {
    /// Starts a server that serves data on loopback without authentication.
    fn open() -> Self {
        Self::with(&open_config())
    }

    fn with(config: &ListenerConfig) -> Self {
        Self::with_backend(FakeBackend::new(), bind(config).unwrap())
    }

    fn with_backend(backend: FakeBackend, listeners: Listeners) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (address, tls_address) = (listeners.address().unwrap(), listeners.tls_address());
        let (stop, stopped) = watch::channel(false);
        let task = runtime.spawn(listeners.serve(backend.clone(), stopped));
        Self { runtime, backend, address, tls_address, stop, task }
    }

    fn send(&self, call: &TestRequest) -> TestResponse {
        let reply = call.send_to(self.address);
        openapi::assert_documented(call, &reply);
        reply
    }

    /// Stops the server. Returns the number of aborted connections and the duration of the shutdown.
    fn stop(self) -> (usize, Duration) {
        let started = Instant::now();
        self.stop.send(true).unwrap();
        let ended = self.runtime.block_on(async { tokio::time::timeout(DEADLINE, self.task).await });
        (ended.unwrap().unwrap().unwrap(), started.elapsed())
    }
}

fn open_config() -> ListenerConfig {
    ListenerConfig {
        listen: ANY_PORT,
        hosts: Vec::new(),
        default_principal: Role::client("app").ok(),
        tls: None,
        socket: None,
        request_timeout: REQUEST_TIMEOUT,
        timeouts: HttpTimeouts::default(),
        s3: None,
        connections_max: CONNECTIONS_MAX,
    }
}

/// Polls until `condition` holds, and panics after `DEADLINE`.
#[track_caller]
fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < DEADLINE, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
