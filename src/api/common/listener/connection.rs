//! Accepts, serves and closes HTTP connections.
//!
//! ```text
//!   per listener:    accept -> acquire a permit -> spawn a task
//!   per connection:  TLS handshake -> choose a thread -> hyper serves requests in sequence -> linger -> close
//!   shutdown:        close listeners and idle connections -> wait up to HttpTimeouts::shutdown -> abort the rest
//! ```
//!
//! At the connection limit, another connection is evicted in favor of the new one
//! ([`super::connection_limit`]), so idle connections cannot lock other clients out.
//!
//! # Threads
//!
//! A connection moves to a worker ([`super::workers`]) unless its first request is a health check or a scrape. The
//! listener's own thread thus handles no stored values, and answers those requests even if every worker is busy. If a
//! connection that stayed sends a data request later, that request alone is passed to a worker.
//!
//! # Unread request bodies
//!
//! A request can be rejected before its body is read (413, 401). The next request cannot be found in the stream without
//! reading that body, so the response says `Connection: close` ([`ConnectionActivity::on_response`]).
//!
//! Many clients read the response only after they have sent the whole body. Closing a socket with unread data makes the
//! kernel send a reset, and such a client would never see the error. The write half is therefore shut down first, and
//! incoming data is discarded for as long as it arrives at the minimum upload rate (a lingering close).
//!
//! # `Expect: 100-continue`
//!
//! A request with this header gets the 100, or its connection is closed with the response. Otherwise botocore misreads
//! the next response. hyper sends the 100 when the handler first reads the body, so a rejected upload is never sent,
//! and counts as unread. hyper sends none for an empty body ([`ConnectionActivity::handle_expectation`]).

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::header::{CONNECTION, HeaderValue};
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_pki::{CertTime, Validity, chain_identity};
use quorate_protocol::wire::{Failure, FailureCode};
use quorate_transport::session_lifetime::SESSION_AGE_MAX;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, UnixListener};
use tokio::select;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::activity::{ConnectionActivity, TrackedRequestBody};
use super::body_budget::transfer_time;
use super::connection_limit::ConnectionLimit;
use super::header_budget::HeaderBudgetStream;
use super::memory_budget::HttpMemoryBudget;
use super::unix_socket::SocketFile;
use super::workers::MovableStream;
use super::write_timeout::WriteTimeoutStream;
use super::{BoundSocket, ListenerOptions, Router, Service, SocketKind, TlsSource};
use crate::limits::{BUFFER_BYTES_MAX, CONNECTIONS_MAX, HEADERS_MAX};
use crate::request_record::RequestRecorder;
use crate::{ClientCertificates, ClientIdentity, HttpPeer, HttpTimeouts, RateLimitedLog, Workers};

/// The delay after a failed accept. The usual cause is a lack of file descriptors, so an immediate retry would spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time for which a closing connection waits for more data to discard.
pub const LINGER: Duration = Duration::from_secs(2);
/// The most data that a closing connection discards: the largest upload, which has 5 GiB, and its framing.
const LINGER_BYTES_MAX: u64 = 6 << 30;
/// The most unsent data in a socket; data in flight does not count. By default, Linux accepts megabytes and reports the
/// socket as writable only after a third of them is sent, so a slow reader would look stalled.
const UNSENT_BYTES_MAX: u32 = 32 * 1024;
/// The number of bytes that are read to choose a connection's thread. They hold the method and any monitoring path.
const REQUEST_PREFIX_BYTES: usize = 32;
/// The number of evicted connections that busy workers may not have closed yet. Beyond it, the listener waits, so that
/// it cannot run out of file descriptors.
const CLOSING_MAX: usize = 4;

/// A [`Service`] with its part of the node's limits, ready to be served.
pub struct Listener {
    socket: BoundSocket,
    cx: ListenerContext,
}

impl Listener {
    /// Creates the listeners of a node, in the order of `services`. They share the connection limit, even if they run
    /// on different threads.
    #[must_use]
    pub fn for_services(services: Vec<Service>, options: &ListenerOptions) -> Vec<Self> {
        let connections_max = (options.connections_max / services.len().max(1)).clamp(1, CONNECTIONS_MAX);
        let context = |router, header_memory| ListenerContext {
            router,
            connections_max,
            timeouts: options.timeouts,
            header_memory,
            logs: Arc::default(),
            client_certificates: options.client_certificates.clone(),
            draining: options.draining.clone(),
            stop: options.stop.clone(),
            workers: options.workers.clone(),
        };
        services
            .into_iter()
            .map(|Service { socket, router, header_memory }| Self { socket, cx: context(router, header_memory) })
            .collect()
    }

    /// Serves connections on the current tokio runtime until [`ListenerOptions::stop`] is signaled.
    ///
    /// Requests in progress then have [`HttpTimeouts::shutdown`] to finish. The task returns the number of connections
    /// that had to be aborted.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the runtime, which must have I/O and time enabled.
    pub fn spawn(self) -> io::Result<JoinHandle<usize>> {
        Ok(tokio::spawn(self.cx.accept_loop(Acceptor::from_socket(self.socket)?)))
    }
}

/// A listening socket from which the HTTP server accepts connections, registered with the tokio runtime.
enum Acceptor {
    Tcp(TcpListener, Option<TlsSource>),
    Unix { listener: UnixListener, _file: SocketFile },
}

impl Acceptor {
    fn from_socket(socket: BoundSocket) -> io::Result<Self> {
        Ok(match socket.0 {
            SocketKind::Tcp(listener, tls) => Self::Tcp(TcpListener::from_std(listener)?, tls),
            SocketKind::Unix(listener, file) => Self::Unix { listener: UnixListener::from_std(listener)?, _file: file },
        })
    }

    async fn accept(&self) -> io::Result<AcceptedStream> {
        match self {
            Self::Tcp(listener, tls) => {
                let (stream, remote) = listener.accept().await?;
                configure_socket(&stream);
                Ok(AcceptedStream::Tcp(stream, remote.ip(), tls.clone()))
            }
            Self::Unix { listener, .. } => listener.accept().await.map(|(stream, _)| AcceptedStream::Unix(stream)),
        }
    }
}

/// A newly accepted connection, before any TLS handshake.
enum AcceptedStream {
    Tcp(tokio::net::TcpStream, IpAddr, Option<TlsSource>),
    Unix(tokio::net::UnixStream),
}

/// The limit on how long an HTTP connection may stay open.
enum ConnectionLifetime {
    /// The connection may stay open indefinitely, because it does not depend on a client certificate.
    Unbounded,
    /// The connection stays open until the client certificate expires or the listener's credentials are reloaded. A
    /// reload can change which clients are trusted; those that remain trusted can reconnect.
    ClientCert { expires_at: Instant, reloads: TlsSource },
}

impl ConnectionLifetime {
    async fn wait_expired(&mut self) {
        match self {
            Self::Unbounded => std::future::pending().await,
            Self::ClientCert { expires_at, reloads } => {
                // Expiry and reload both end the connection.
                drop(timeout_at(*expires_at, reloads.changed()).await);
            }
        }
    }
}

/// Returns the expiry time of the leaf certificate.
fn leaf_not_after(chain: Option<&[CertificateDer<'_>]>) -> Option<CertTime> {
    Some(Validity::from_certificate(chain?.first()?).ok()?.not_after)
}

/// Returns when a new connection must close: when its client certificate expires, but after `SESSION_AGE_MAX` at the
/// latest.
fn connection_deadline(not_after: Option<CertTime>) -> Instant {
    let remaining =
        not_after.map_or(0, |not_after| (not_after.as_unix() + 1).saturating_sub(CertTime::now().as_unix()));
    Instant::now() + Duration::from_secs(remaining).min(SESSION_AGE_MAX)
}

/// The router, limits and shutdown signal shared by all connections of one listener.
#[derive(Clone)]
struct ListenerContext {
    router: Arc<dyn Router>,
    /// The maximum number of open connections of this listener.
    connections_max: usize,
    timeouts: HttpTimeouts,
    header_memory: HttpMemoryBudget,
    logs: Arc<ListenerLogs>,
    client_certificates: Arc<ClientCertificates>,
    draining: Arc<AtomicBool>,
    stop: watch::Receiver<bool>,
    workers: Workers,
}

/// The rate limiters for the log lines that unauthenticated clients can trigger on a listener.
#[derive(Default)]
struct ListenerLogs {
    accept_failed: RateLimitedLog,
    handshake_failed: RateLimitedLog,
}

impl ListenerContext {
    /// Accepts connections until shutdown, then drains them. Returns the number of connections that were aborted.
    async fn accept_loop(self, acceptor: Acceptor) -> usize {
        let limit = ConnectionLimit::new(self.connections_max);
        let sockets = Arc::new(Semaphore::new(self.connections_max + CLOSING_MAX));
        let mut stop = self.stop.clone();
        let mut connections = JoinSet::new();
        loop {
            let accepted = select! {
                () = wait_for_stop(&mut stop) => break,
                Some(result) = connections.join_next(), if !connections.is_empty() => {
                    log_task_panic(result);
                    continue;
                }
                accepted = acceptor.accept() => accepted,
            };
            let stream = match accepted {
                Ok(stream) => stream,
                Err(error) => {
                    if let Some(times) = self.logs.accept_failed.record() {
                        tracing::warn!(%error, times, "failed to accept an HTTP connection");
                    }
                    // If file descriptors ran out, closing an idle connection frees one.
                    limit.evict_idlest();
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let (permit, socket) = select! {
                () = wait_for_stop(&mut stop) => break,
                permits = async { (limit.acquire().await, sockets.clone().acquire_owned().await) } => permits,
            };
            let socket = socket.expect("the semaphore is never closed");
            let cx = self.clone();
            connections.spawn(async move {
                let activity = permit.activity();
                select! {
                    () = cx.handle_connection(stream, activity.clone(), socket) => {}
                    () = activity.evicted() => {}
                }
                drop(permit);
            });
        }
        drop(acceptor);
        let drain = async {
            while let Some(result) = connections.join_next().await {
                log_task_panic(result);
            }
        };
        if timeout(self.timeouts.shutdown, drain).await.is_ok() {
            return 0;
        }
        let aborted = connections.len();
        tracing::warn!(aborted, "HTTP shutdown timed out; aborting requests in progress");
        connections.shutdown().await;
        aborted
    }

    async fn handle_connection(
        self,
        stream: AcceptedStream,
        activity: Arc<ConnectionActivity>,
        socket: OwnedSemaphorePermit,
    ) {
        let draining = self.draining.clone();
        let address = if let AcceptedStream::Tcp(_, source, _) = &stream { Some(*source) } else { None };
        let peer = |identity| HttpPeer { identity, address, activity, draining };
        match stream {
            AcceptedStream::Tcp(stream, source, None) => {
                let client = ClientIdentity::from_ip(source);
                self.dispatch(stream, peer(client), ConnectionLifetime::Unbounded, socket).await;
            }
            AcceptedStream::Unix(stream) => match stream.peer_cred() {
                Ok(user) => {
                    let client = ClientIdentity::UnixUser(user.uid());
                    self.dispatch(stream, peer(client), ConnectionLifetime::Unbounded, socket).await;
                }
                Err(error) => tracing::debug!(%error, "cannot identify the Unix socket client"),
            },
            AcceptedStream::Tcp(stream, source, Some(mut reloads)) => {
                // Use the latest configuration, so that a renewed certificate applies from the next connection on.
                let acceptor = TlsAcceptor::from(reloads.borrow_and_update().clone());
                let handshake =
                    timeout(self.timeouts.first_request, tls_handshake(stream, &acceptor, &*self.router)).await;
                match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) if stream.get_ref().1.peer_certificates().is_none() => {
                        let client = ClientIdentity::from_ip(source);
                        self.dispatch(stream, peer(client), ConnectionLifetime::Unbounded, socket).await;
                    }
                    Ok(stream) => match chain_identity(stream.get_ref().1.peer_certificates()) {
                        Ok(identity) => {
                            tracing::debug!(%identity, "HTTP client authenticated");
                            let not_after = leaf_not_after(stream.get_ref().1.peer_certificates());
                            if let Some(not_after) = not_after {
                                self.client_certificates.record(&identity.role, not_after, Instant::now().into_std());
                            }
                            let expires_at = connection_deadline(not_after);
                            let lifetime = ConnectionLifetime::ClientCert { expires_at, reloads };
                            self.dispatch(stream, peer(ClientIdentity::Principal(identity.role)), lifetime, socket)
                                .await;
                        }
                        Err(error) => tracing::warn!(%error, "an HTTP client's certificate has no identity"),
                    },
                    Err(error) => {
                        if let Some(times) = self.logs.handshake_failed.record() {
                            tracing::info!(%error, times, "TLS handshake failed on an HTTP listener");
                        }
                    }
                }
            }
        }
    }

    /// Waits for the start of the first request, and serves the connection on the thread that suits it.
    async fn dispatch<T>(
        mut self,
        stream: T,
        peer: HttpPeer,
        mut lifetime: ConnectionLifetime,
        socket: OwnedSemaphorePermit,
    ) where
        T: AsyncRead + AsyncWrite + MovableStream + Unpin + Send + 'static,
    {
        let started = Instant::now();
        // Larger reads bypass the buffer once it is empty.
        let mut stream = BufReader::with_capacity(REQUEST_PREFIX_BYTES, stream);
        let is_monitoring = select! {
            biased;
            () = lifetime.wait_expired() => return,
            prefix = timeout(self.timeouts.first_request.min(self.timeouts.header), stream.fill_buf()) => match prefix {
                // The DynamoDB API has one path for its health check and its data.
                Ok(Ok(prefix)) if prefix.starts_with(b"POST ") => false,
                Ok(Ok(prefix)) => path_of(prefix).is_some_and(|path| self.router.is_monitoring_path(path)),
                _ => return,
            },
            () = wait_for_stop(&mut self.stop) => return,
        };
        peer.activity.touch();
        self.timeouts.first_request = self.timeouts.first_request.saturating_sub(started.elapsed());
        if is_monitoring {
            self.router = Arc::new(MonitoringRouter { inner: self.router, workers: self.workers.clone() });
            return Box::pin(self.serve_http(stream, peer, lifetime)).await;
        }
        let worker = self.workers.least_loaded();
        let serve = async move {
            match stream.get_mut().register_here().await {
                Ok(()) => self.serve_http(stream, peer, lifetime).await,
                Err(error) => {
                    if let Some(times) = self.logs.accept_failed.record() {
                        tracing::warn!(%error, times, "failed to move an HTTP connection to a worker");
                    }
                }
            }
            drop(socket);
        };
        worker.run(Box::pin(serve)).await;
    }

    /// Serves requests on one connection until either side closes it.
    async fn serve_http<T>(mut self, stream: T, peer: HttpPeer, mut lifetime: ConnectionLifetime)
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let activity = peer.activity.clone();
        let stream = WriteTimeoutStream::new(stream, activity.clone(), self.timeouts.write_stall);
        let stream = HeaderBudgetStream::new(stream, peer.clone(), self.header_memory);
        let router = self.router.clone();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let activity = peer.activity.clone();
            let recorder = RequestRecorder::default();
            let is_head = request.method() == Method::HEAD;
            activity.handle_expectation(&request);
            let request = request.map(|body| Body::new(TrackedRequestBody::new(body, activity.clone(), &recorder)));
            let is_draining = self.draining.load(Ordering::Relaxed);
            let mut response = router.clone().route(peer.clone(), request);
            let scope = recorder.clone();
            poll_fn(move |cx| scope.sync_scope(|| response.poll_unpin(cx))).map(move |mut response| {
                if is_draining {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(activity.on_response(response, recorder, is_head))
            })
        });
        let io = TokioIo::new(stream);
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.timeouts.header)
            .max_headers(HEADERS_MAX)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(io, service);
        let result = select! {
            result = poll_fn(|cx| connection.poll_without_shutdown(cx)) => Some(result),
            () = wait_for_stop(&mut self.stop) => None,
            () = lifetime.wait_expired() => None,
            // No request has arrived, so close without a response.
            () = activity.first_request_timeout(self.timeouts.first_request) => return,
        };
        let ended_by_itself = result.is_some();
        let result = if let Some(result) = result {
            result
        } else {
            activity.start_shutdown();
            Pin::new(&mut connection).graceful_shutdown();
            poll_fn(|cx| connection.poll_without_shutdown(cx)).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "HTTP connection ended with an error");
        }
        let (stream, rejection) = connection.into_parts().io.into_inner().into_parts();
        // An idle connection must not delay the shutdown.
        let linger = ended_by_itself || activity.closes_after_response();
        close_stream(stream, rejection.map(|failure| self.router.encode_error(failure)), linger).await;
    }
}

/// The router of a connection on the listener's thread. It passes data requests to a worker.
struct MonitoringRouter {
    inner: Arc<dyn Router>,
    workers: Workers,
}

impl Router for MonitoringRouter {
    fn route(self: Arc<Self>, peer: HttpPeer, request: Request) -> BoxFuture<'static, Response> {
        let is_monitoring = self.inner.is_monitoring(&request);
        let response = self.inner.clone().route(peer, request);
        if is_monitoring {
            return response;
        }
        Box::pin(async move {
            let response = Box::pin(RequestRecorder::scope_of(None, response));
            self.workers.least_loaded().run(response).await.unwrap_or_else(|| {
                self.encode_error(Failure::new(FailureCode::Stopping, "this node is shutting down")).map(Body::from)
            })
        })
    }

    fn is_monitoring_path(&self, path: &str) -> bool {
        self.inner.is_monitoring_path(path)
    }

    fn encode_error(&self, failure: Failure) -> Response<Bytes> {
        self.inner.encode_error(failure)
    }
}

/// Returns the path in the first bytes of a request, or as much of it as they contain.
fn path_of(prefix: &[u8]) -> Option<&str> {
    str::from_utf8(prefix.split(|byte| b" ?".contains(byte)).nth(1)?).ok()
}

/// Sets the options of an accepted socket. That fails only if the connection is already closed.
fn configure_socket(stream: &tokio::net::TcpStream) {
    // Responses are written in large pieces, so Nagle's algorithm would only delay them.
    drop(stream.set_nodelay(true));
    drop(socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX));
}

/// Performs the server side of the TLS handshake. A client that sends plain HTTP gets an HTTP error response, because a
/// TLS alert would not help a user who typed `http` instead of `https`.
async fn tls_handshake(
    stream: tokio::net::TcpStream,
    acceptor: &TlsAcceptor,
    router: &dyn Router,
) -> io::Result<TlsStream<tokio::net::TcpStream>> {
    // An HTTP method starts with an uppercase letter, whereas TLS starts with a record type.
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        let text = "this port requires TLS; use https:// instead of http://";
        close_stream(stream, Some(router.encode_error(Failure::new(FailureCode::BadInput, text))), true).await;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the client sent plain HTTP to a TLS port"));
    }
    acceptor.accept(stream).await
}

/// Sends `rejection`, if any, and shuts the stream down. With `linger`, then discards input until the client closes, so
/// that a reset cannot destroy the response.
async fn close_stream<T>(mut stream: T, rejection: Option<Response<Bytes>>, linger: bool)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        if let Some(rejection) = rejection {
            // If this write fails, there is no other way to reach the client.
            drop(stream.write_all(&encode_rejection(&rejection)).await);
        }
        stream.shutdown().await
    };
    let mut deadline = Instant::now() + LINGER;
    if !matches!(timeout_at(deadline, closing).await, Ok(Ok(()))) || !linger {
        return;
    }
    let mut input = stream.take(LINGER_BYTES_MAX);
    let mut discarded = [0; 8192];
    while let Ok(Ok(bytes @ 1..)) = timeout_at(deadline, input.read(&mut discarded)).await {
        deadline = (deadline + transfer_time(bytes)).min(Instant::now() + LINGER);
    }
}

/// Encodes the last response of a connection that hyper does not serve.
fn encode_rejection(response: &Response<Bytes>) -> Vec<u8> {
    let mut encoded = format!(
        "HTTP/1.1 {}\r\ncontent-length: {}\r\nconnection: close\r\ncache-control: no-store\r\n\
         x-content-type-options: nosniff\r\n",
        response.status(),
        response.body().len()
    )
    .into_bytes();
    for (name, value) in response.headers() {
        encoded.extend_from_slice(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    encoded.extend_from_slice(b"\r\n");
    encoded.extend_from_slice(response.body());
    encoded
}

/// Resolves when shutdown is requested or the sender of the signal is dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

fn log_task_panic(result: Result<(), JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "an HTTP connection task panicked; please report this bug");
    }
}
