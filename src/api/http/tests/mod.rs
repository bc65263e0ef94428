//! Tests of the HTTP API over real sockets, against an in-memory node that uses the real wire messages.

mod auth;
mod batches;
mod cells;
mod client;
mod clock;
mod console;
mod empty_values;
mod fake_monitor;
mod headers;
mod health;
mod input;
mod items;
mod limits;
mod openapi;
mod records;
mod registers;
mod targets;
mod tls;
mod watch;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use quorate_frontend::fake_node::FakeBackend;
use quorate_frontend::{BindError, ClusterView as _, HttpTimeouts, Listener, ListenerOptions, Service, WorkerThreads};
use quorate_pki::Role;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch::Sender;
use tokio::task::JoinHandle;

use self::client::{DEADLINE, TestRequest, TestResponse};
use self::fake_monitor::FakeMonitor;
use crate::ListenerConfig;

/// The connection limit of a test server.
const CONNECTIONS_MAX: usize = 1_024;
const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const WORKERS: usize = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A running HTTP server backed by a `FakeBackend`.
struct TestServer {
    runtime: Runtime,
    threads: WorkerThreads,
    backend: FakeBackend,
    monitor: Arc<FakeMonitor>,
    address: SocketAddr,
    tls_address: Option<SocketAddr>,
    draining: Arc<AtomicBool>,
    stop: Sender<bool>,
    tasks: Vec<JoinHandle<usize>>,
}

impl TestServer {
    /// Starts a server that serves data on loopback without authentication.
    fn open() -> Self {
        Self::with(&open_config())
    }

    fn with(config: &ListenerConfig) -> Self {
        Self::with_backend(FakeBackend::new(), config)
    }

    fn with_backend(backend: FakeBackend, config: &ListenerConfig) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let monitor = Arc::new(FakeMonitor { view: backend.view(), ..FakeMonitor::default() });
        let services = config.bind(Arc::new(backend.clone()), monitor.clone()).unwrap();
        let address = services[0].socket.address().unwrap();
        let tls_address = services.get(1).and_then(|service| service.socket.address());
        let stop = Sender::new(false);
        let threads = WorkerThreads::start(WORKERS.try_into().unwrap()).unwrap();
        let options = ListenerOptions {
            connections_max: CONNECTIONS_MAX,
            timeouts: config.timeouts,
            client_certificates: Arc::default(),
            draining: Arc::default(),
            stop: stop.subscribe(),
            workers: threads.workers(),
        };
        let listeners = Listener::for_services(services, &options).into_iter();
        let tasks = runtime.block_on(async { listeners.map(|listener| listener.spawn().unwrap()).collect() });
        Self { runtime, threads, backend, monitor, address, tls_address, draining: options.draining, stop, tasks }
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
        let ended = self.runtime.block_on(async { tokio::time::timeout(DEADLINE, try_join_all(self.tasks)).await });
        (ended.unwrap().unwrap().iter().sum(), started.elapsed())
    }
}

fn bind(config: &ListenerConfig) -> Result<Vec<Service>, BindError> {
    config.bind(Arc::new(FakeBackend::new()), Arc::<FakeMonitor>::default())
}

fn open_config() -> ListenerConfig {
    ListenerConfig {
        listen: ANY_PORT,
        expose: false,
        hosts: Vec::new(),
        default_principal: Role::client("app").ok(),
        tls: None,
        socket: None,
        request_timeout: REQUEST_TIMEOUT,
        timeouts: HttpTimeouts::default(),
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
