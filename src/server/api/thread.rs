//! The threads that serve the HTTP, S3 and DynamoDB APIs. They are separate from the control thread so that API load
//! cannot delay replies to the failure detector's probes.
//!
//! The HTTP thread accepts connections, and answers health checks and scrapes. Its workers run everything that handles
//! stored values: data requests, the console, object GC and the purges of DynamoDB tables.

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_config::server::DynamoDbConfig;
use quorate_dynamodb_http::DynamoDbShared;
use quorate_frontend::{
    BoundSocket, BufferKind, Listener, ListenerOptions, ListenerResources as _, PollCounter, Service, TlsSource,
    WorkerThreads, Workers, spawn_transient, tls_source,
};
use quorate_http::{ListenerConfig, Monitor as _, tls_config};
use quorate_pki::{ReloadableCredentials, Role, TlsError};
use quorate_protocol::wire::ClientInterface;
use quorate_protocol::wire::NodeComponent;
use quorate_s3::S3Shared;
use quorate_sts::StsService;
use tokio::sync::{oneshot, watch};

use super::monitor::NodeMonitor;
use crate::cluster::context::ControlContext;
use crate::error::NodeError;
use crate::shard::driver::STOP_TIMEOUT;
use crate::state::local::NodeMode;
use crate::status::handles::NodeHandles;

/// Maximum time to wait for the HTTP thread to stop: slightly more than its own timeout for draining requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(STOP_TIMEOUT.as_secs() + 1);
/// Maximum number of workers. One thread accepts the connections of all of them.
const WORKERS_MAX: usize = 16;

/// A handle to the thread that serves the HTTP, S3 and DynamoDB APIs.
#[derive(Debug)]
pub(crate) struct HttpThread {
    stop: watch::Sender<bool>,
    done_rx: oneshot::Receiver<()>,
}

/// The front ends and the runtimes of their threads, for the background tasks.
pub(crate) struct FrontEnds {
    pub(crate) s3: Arc<S3Shared>,
    pub(crate) dynamodb: Arc<DynamoDbShared>,
    pub(crate) http_thread: tokio::runtime::Handle,
    pub(crate) workers: Workers,
}

impl HttpThread {
    /// Binds the listeners, and spawns the threads that serve them.
    pub(crate) fn start(
        handles: &Arc<NodeHandles>,
        cx: &ControlContext,
        default_principal: Option<Role>,
        connections_max: usize,
    ) -> Result<(Self, FrontEnds), NodeError> {
        let config = &handles.local.config;
        let s3 = S3Shared::new(handles.backend.clone(), config.s3.clone());
        let dynamodb = DynamoDbShared::new(handles.backend.clone(), config.dynamodb.as_ref());
        let stream_limit = crate::quota::stream_limit(&handles.local, handles.disks.clone(), handles.quotas.clone());
        handles.measurements.activity.watch(dynamodb.database());
        dynamodb.database().stream_sizes.set_limit(stream_limit);
        let stats = cx.accept_policy.stats.clone();
        let monitor =
            Arc::new(NodeMonitor::new(handles.clone(), s3.clone(), dynamodb.clone(), stats, cx.commands.clone()));

        let mut http = ListenerConfig::from_config(&config.http, config.request_timeout, &http_tls(&cx.credentials)?);
        http.default_principal = default_principal;
        let mut services = http.bind(handles.backend.clone(), monitor.clone())?;
        let is_ready = || {
            let monitor = monitor.clone();
            Box::new(move || monitor.readiness().is_ok())
        };
        let second_s3_port = match handles.local.mode {
            NodeMode::Development { second_s3_port } => second_s3_port,
            NodeMode::Production => None,
        };
        let account = config.dynamodb.as_ref().map_or(DynamoDbConfig::ACCOUNT_DEFAULT, |config| &config.account);
        let sts = StsService::new(handles.backend.clone(), account);
        if let Some(config) = &config.s3 {
            let tls = tls_source("S3", config.listen, &config.tls, &cx.credentials, handles.certificates.s3.clone())?;
            let health = handles.health.clone();
            let is_node_ready = is_ready();
            let can_serve = Box::new(move || is_node_ready() && !health.state().has_fault(NodeComponent::ChunkDisk));
            let router = sts.router(s3.router(can_serve), ClientInterface::S3);
            for address in with_second_port(config.listen, second_s3_port) {
                let socket = BoundSocket::tcp(address, tls.clone(), "[s3] listen")?;
                let header_memory = handles.backend.memory_budget(BufferKind::S3Headers);
                services.push(Service { socket, router: router.clone(), header_memory });
            }
        }
        if let Some(config) = &config.dynamodb {
            let certificate = handles.certificates.dynamodb.clone();
            let tls = tls_source("DynamoDB", config.listen, &config.tls, &cx.credentials, certificate)?;
            let router = sts.router(dynamodb.router(is_ready()), ClientInterface::DynamoDb);
            for address in with_second_port(config.listen, second_s3_port.map(|port| port + 1)) {
                let socket = BoundSocket::tcp(address, tls.clone(), "[dynamodb] listen")?;
                let header_memory = handles.backend.memory_budget(BufferKind::DynamoDbHeaders);
                services.push(Service { socket, router: router.clone(), header_memory });
            }
        }
        let stop = watch::Sender::new(false);
        let threads = WorkerThreads::start(worker_count())?;
        let options = ListenerOptions {
            connections_max: connections_max.min(services.len() * handles.limits.memory.plan().connections),
            timeouts: http.timeouts,
            client_certificates: handles.certificates.clients.clone(),
            draining: handles.readiness.drain_flag(),
            stop: stop.subscribe(),
            workers: threads.workers(),
        };
        let listeners = Listener::for_services(services, &options);

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let front_ends = FrontEnds { s3, dynamodb, http_thread: runtime.handle().clone(), workers: threads.workers() };
        let (done_tx, done_rx) = oneshot::channel::<()>();
        let counter = PollCounter::default();
        handles.health.watch_http_threads(counter.clone(), threads.poll_counters());
        std::thread::Builder::new().name("http".to_owned()).spawn(move || {
            counter.block_on(&runtime, async {
                let aborted = serve(listeners).await.expect("the listeners run until they are stopped");
                tracing::debug!(aborted, "the HTTP server stopped");
            });
            drop(runtime);
            drop(threads);
            // Dropping the sender wakes `shutdown`.
            drop(done_tx);
        })?;
        Ok((Self { stop, done_rx }, front_ends))
    }

    /// Closes the listeners and waits up to [`SHUTDOWN_TIMEOUT`] for requests in progress.
    pub(crate) async fn shutdown(self) {
        self.stop.send_replace(true);
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.done_rx).await.is_err() {
            tracing::warn!("timed out waiting for the HTTP server to stop; continuing the shutdown");
        }
    }
}

/// Returns `address`, and the same IP address with `port` if there is one.
fn with_second_port(address: SocketAddr, port: Option<u16>) -> impl Iterator<Item = SocketAddr> {
    std::iter::once(address).chain(port.map(|port| SocketAddr::new(address.ip(), port)))
}

/// Returns one worker for every two cores, which leaves the others to the shards and the storage engine.
pub(crate) fn worker_count() -> NonZeroUsize {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    NonZeroUsize::new((cores / 2).min(WORKERS_MAX)).unwrap_or(NonZeroUsize::MIN)
}

/// Serves `listeners` on this thread until they stop. Returns the number of connections that had to be aborted.
async fn serve(listeners: Vec<Listener>) -> io::Result<usize> {
    let tasks: io::Result<Vec<_>> = listeners.into_iter().map(Listener::spawn).collect();
    Ok(try_join_all(tasks?).await?.iter().sum())
}

/// Returns a TLS configuration for the HTTP API that follows certificate renewals.
fn http_tls(credentials: &ReloadableCredentials) -> Result<TlsSource, TlsError> {
    let (tls_tx, tls) = watch::channel(tls_config(&credentials.current())?);
    let mut renewals = credentials.subscribe();
    spawn_transient(async move {
        while renewals.changed().await.is_ok() {
            let credentials = renewals.borrow_and_update().clone();
            let config = tls_config(&credentials);
            tls_tx.send_replace(config.expect("credentials are validated for TLS when they are loaded"));
        }
    });
    Ok(tls)
}
