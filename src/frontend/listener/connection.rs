//! Accepts, serves and closes HTTP connections.
//!
//! ```text
//!   per listener:    accept -> acquire a permit -> spawn a task
//!   per connection:  TLS handshake -> hyper serves requests in sequence -> linger -> close
//!   shutdown:        close listeners and idle connections -> wait up to HttpTimeouts::shutdown -> abort the rest
//! ```
//!
//! At the connection limit, another connection is evicted in favor of the new one
//! ([`super::connection_limit`]), so idle connections cannot lock other clients out.
//!
//! # Unread request bodies
//!
//! A request can be rejected before its body is read (413, 401). The next request cannot be found in the stream without
//! reading that body, so the response says `Connection: close` ([`ConnectionActivity::on_response`]).
//!
//! Many clients read the response only after they have sent the whole body. Closing a socket with unread data makes the
//! kernel send a reset, and such a client would never see the error. The write half is therefore shut down first, and
//! incoming data is discarded for as long as it arrives at the minimum upload rate (a lingering close).

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONNECTION, HeaderValue};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_model::registers::RegisterSession;
use quorate_pki::{CertTime, Validity, chain_identity};
use quorate_protocol::wire::FailureCode;
use quorate_transport::session_lifetime::SESSION_AGE_MAX;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener};
use tokio::select;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tower::{Service, ServiceExt};

use super::activity::{ConnectionActivity, TrackedRequestBody};
use super::body_budget::{BodyBudget, transfer_time};
use super::connection_limit::ConnectionLimit;
use super::header_budget::{HEADER_BYTES_TOTAL_MAX, HeaderBudgetStream};
use super::memory_budget::{HttpMemoryBudget, REPLY_BYTES_TOTAL_MAX, VALUE_BYTES_TOTAL_MAX};
use super::rejection::{ErrorFormat, encode_error_response};
use super::unix_socket::SocketFile;
use super::write_timeout::WriteTimeoutStream;
use super::{BoundListener, BoundSocket, Listeners};
use crate::console::ConsoleState;
use crate::error::ApiError;
use crate::limits::{BUFFER_BYTES_MAX, CONNECTIONS_MAX, HEADERS_MAX};
use crate::log_limit::RateLimitedLog;
use crate::router;
use crate::state::AppState;
use crate::{Backend, ClientIdentity, HttpPeer, HttpTimeouts, TlsSource};

/// The delay after a failed accept. The usual cause is a lack of file descriptors, so an immediate retry would spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time for which a closing connection waits for more data to discard.
pub(crate) const LINGER: Duration = Duration::from_secs(2);
/// The most data that a closing connection discards: the 5 GiB that S3 clients send in one request, and their framing.
const LINGER_BYTES_MAX: u64 = 6 << 30;
/// The most unsent data in a socket; data in flight does not count. By default, Linux accepts megabytes and reports the
/// socket as writable only after a third of them is sent, so a slow reader would look stalled.
const UNSENT_BYTES_MAX: u32 = 32 * 1024;

impl Listeners {
    /// Serves connections on the current tokio runtime until `stop` becomes true or its sender is dropped.
    ///
    /// Requests in progress then have [`HttpTimeouts::shutdown`] to finish. Returns the number of connections that had
    /// to be aborted.
    ///
    /// # Errors
    /// Fails if the sockets cannot be registered with the runtime, which must have I/O and time enabled.
    pub async fn serve<D: Backend>(self, backend: D, stop: watch::Receiver<bool>) -> io::Result<usize> {
        let rejected = backend.counters().rejected();
        let body_budget =
            BodyBudget::new(HttpMemoryBudget::new(VALUE_BYTES_TOTAL_MAX, rejected.clone()), self.timeouts.body);
        let reply_memory = HttpMemoryBudget::new(REPLY_BYTES_TOTAL_MAX, rejected.clone());
        let header_memory = HttpMemoryBudget::new(HEADER_BYTES_TOTAL_MAX, rejected.clone());
        let listener_count = self.http.len() + usize::from(self.s3.is_some());
        let connections_max = (self.connections_max / listener_count.max(1)).clamp(1, CONNECTIONS_MAX);
        let mut loops = JoinSet::new();
        for BoundListener { socket, origin, kind } in self.http {
            let state = AppState {
                console: ConsoleState::default(),
                register_session: RegisterSession::default(),
                backend: backend.clone(),
                origin,
                kind,
                request_timeout: self.request_timeout,
                body_budget: body_budget.clone(),
                reply_memory: reply_memory.clone(),
            };
            let acceptor = Acceptor::from_socket(socket)?;
            let (state, stop) = (Arc::new(state), stop.clone());
            let router = tower::service_fn(move |request| {
                let state = state.clone();
                async move { Ok(router::handle(state, request).await) }
            });
            let (timeouts, header_memory) = (self.timeouts, header_memory.clone());
            let format = ErrorFormat::Json;
            let cx = ListenerContext {
                router,
                format,
                connections_max,
                timeouts,
                header_memory,
                logs: Arc::default(),
                draining: self.draining.clone(),
                stop,
            };
            loops.spawn(cx.accept_loop(acceptor));
        }
        if let Some(socket) = self.s3 {
            let (acceptor, router, timeouts) = (Acceptor::from_socket(socket)?, self.s3_router, self.timeouts);
            let format = self.s3_error_format;
            let cx = ListenerContext {
                router,
                format,
                connections_max,
                timeouts,
                header_memory,
                logs: Arc::default(),
                draining: self.draining.clone(),
                stop,
            };
            loops.spawn(cx.accept_loop(acceptor));
        }
        let mut aborted = 0;
        while let Some(result) = loops.join_next().await {
            aborted += result.map_err(io::Error::other)?;
        }
        Ok(aborted)
    }
}

/// A listening socket from which the HTTP server accepts connections, registered with the tokio runtime.
enum Acceptor {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: SocketFile },
    Tls(TcpListener, TlsSource),
}

impl Acceptor {
    fn from_socket(socket: BoundSocket) -> io::Result<Self> {
        Ok(match socket {
            BoundSocket::Tcp(listener) => Self::Tcp(TcpListener::from_std(listener)?),
            BoundSocket::Unix(listener, file) => {
                Self::Unix { listener: UnixListener::from_std(listener)?, _file: file }
            }
            BoundSocket::Tls(listener, tls) => Self::Tls(TcpListener::from_std(listener)?, tls),
        })
    }

    async fn accept(&self) -> io::Result<AcceptedStream> {
        match self {
            Self::Tcp(listener) => {
                listener.accept().await.map(|(stream, remote)| AcceptedStream::Tcp(stream, remote.ip()))
            }
            Self::Unix { listener, .. } => listener.accept().await.map(|(stream, _)| AcceptedStream::Unix(stream)),
            Self::Tls(listener, tls) => {
                let (stream, remote) = listener.accept().await?;
                // Use the latest configuration, so that a renewed certificate applies from the next connection on.
                let mut reloads = tls.clone();
                let acceptor = TlsAcceptor::from(reloads.borrow_and_update().clone());
                Ok(AcceptedStream::Tls(stream, remote.ip(), acceptor, reloads))
            }
        }
    }
}

/// A newly accepted connection, before any TLS handshake.
enum AcceptedStream {
    Tcp(tokio::net::TcpStream, IpAddr),
    Unix(tokio::net::UnixStream),
    Tls(tokio::net::TcpStream, IpAddr, TlsAcceptor, TlsSource),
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

/// Returns when a new connection must close: when its client certificate expires, but after `SESSION_AGE_MAX` at the
/// latest.
fn connection_deadline(chain: Option<&[CertificateDer<'_>]>) -> Instant {
    let not_after =
        chain.and_then(<[_]>::first).and_then(|leaf| Validity::from_certificate(leaf).ok()).map(|v| v.not_after);
    let remaining =
        not_after.map_or(0, |not_after| (not_after.as_unix() + 1).saturating_sub(CertTime::now().as_unix()));
    Instant::now() + Duration::from_secs(remaining).min(SESSION_AGE_MAX)
}

/// The router, limits and shutdown signal shared by all connections of one listener.
#[derive(Clone)]
struct ListenerContext<S> {
    router: S,
    format: ErrorFormat,
    /// The maximum number of open connections of this listener.
    connections_max: usize,
    timeouts: HttpTimeouts,
    header_memory: HttpMemoryBudget,
    logs: Arc<ListenerLogs>,
    draining: Arc<AtomicBool>,
    stop: watch::Receiver<bool>,
}

/// The rate limiters for the log lines that unauthenticated clients can trigger on a listener.
#[derive(Default)]
struct ListenerLogs {
    accept_failed: RateLimitedLog,
    handshake_failed: RateLimitedLog,
}

impl<S> ListenerContext<S>
where
    S: Service<hyper::Request<Body>, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + Unpin
        + 'static,
{
    /// Accepts connections until shutdown, then drains them. Returns the number of connections that were aborted.
    async fn accept_loop(self, acceptor: Acceptor) -> usize {
        let limit = ConnectionLimit::new(self.connections_max);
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
            let permit = select! {
                () = wait_for_stop(&mut stop) => break,
                permit = limit.acquire() => permit,
            };
            let cx = self.clone();
            connections.spawn(async move {
                let activity = permit.activity();
                select! {
                    () = cx.handle_connection(stream, activity.clone()) => {}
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

    async fn handle_connection(self, stream: AcceptedStream, activity: Arc<ConnectionActivity>) {
        match stream {
            AcceptedStream::Tcp(stream, remote) => {
                configure_socket(&stream);
                self.serve_http(stream, (ClientIdentity::from_ip(remote), activity), ConnectionLifetime::Unbounded)
                    .await;
            }
            AcceptedStream::Unix(stream) => match stream.peer_cred() {
                Ok(peer) => {
                    self.serve_http(
                        stream,
                        (ClientIdentity::UnixUser(peer.uid()), activity),
                        ConnectionLifetime::Unbounded,
                    )
                    .await;
                }
                Err(error) => tracing::debug!(%error, "cannot identify the Unix socket client"),
            },
            AcceptedStream::Tls(stream, remote, acceptor, reloads) => {
                configure_socket(&stream);
                let handshake =
                    timeout(self.timeouts.first_request, tls_handshake(stream, &acceptor, self.format)).await;
                match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) if stream.get_ref().1.peer_certificates().is_none() => {
                        let client = ClientIdentity::from_ip(remote);
                        self.serve_http(stream, (client, activity), ConnectionLifetime::Unbounded).await;
                    }
                    Ok(stream) => match chain_identity(stream.get_ref().1.peer_certificates()) {
                        Ok(identity) => {
                            tracing::debug!(%identity, "HTTP client authenticated");
                            let expires_at = connection_deadline(stream.get_ref().1.peer_certificates());
                            let client = ClientIdentity::Principal(identity.role);
                            self.serve_http(
                                stream,
                                (client, activity),
                                ConnectionLifetime::ClientCert { expires_at, reloads },
                            )
                            .await;
                        }
                        Err(error) => tracing::warn!(%error, "an HTTP client's certificate has no identity"),
                    },
                    Err(error) => {
                        if let Some(times) = self.logs.handshake_failed.record() {
                            tracing::info!(%error, times, "TLS handshake failed on an HTTP or S3 listener");
                        }
                    }
                }
            }
        }
    }

    /// Serves requests on one connection until either side closes it.
    async fn serve_http<T>(
        mut self,
        stream: T,
        (client, activity): (ClientIdentity, Arc<ConnectionActivity>),
        mut lifetime: ConnectionLifetime,
    ) where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let router = self.router;
        let (service_activity, service_client) = (activity.clone(), client.clone());
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let (router, activity) = (router.clone(), service_activity.clone());
            let mut request = request.map(|body| Body::new(TrackedRequestBody::new(body, activity.clone())));
            request.extensions_mut().insert(HttpPeer { identity: service_client.clone(), activity: activity.clone() });
            let is_draining = self.draining.load(Ordering::Relaxed);
            Box::pin(async move {
                router.oneshot(request).await.map(|mut response| {
                    if is_draining {
                        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                    }
                    activity.on_response(response)
                })
            })
        });
        let stream = WriteTimeoutStream::new(stream, activity.clone(), self.timeouts.write_stall);
        let stream = HeaderBudgetStream::new(stream, (client, activity.clone()), self.header_memory);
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
            Pin::new(&mut connection).graceful_shutdown();
            poll_fn(|cx| connection.poll_without_shutdown(cx)).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "HTTP connection ended with an error");
        }
        let (stream, rejection) = connection.into_parts().io.into_inner().into_parts();
        // An idle connection must not delay the shutdown.
        let linger = ended_by_itself || activity.closes_after_response();
        close_stream(stream, rejection, self.format, linger).await;
    }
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
    format: ErrorFormat,
) -> io::Result<TlsStream<tokio::net::TcpStream>> {
    // An HTTP method starts with an uppercase letter, whereas TLS starts with a record type.
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        let text = "this port requires TLS; use https:// instead of http://";
        close_stream(stream, Some(ApiError::failed(FailureCode::BadInput, text)), format, true).await;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the client sent plain HTTP to a TLS port"));
    }
    acceptor.accept(stream).await
}

/// Sends `rejection`, if any, and shuts the stream down. With `linger`, then discards input until the client closes, so
/// that a reset cannot destroy the response.
async fn close_stream<T>(mut stream: T, rejection: Option<ApiError>, format: ErrorFormat, linger: bool)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        if let Some(rejection) = rejection {
            // If this write fails, there is no other way to reach the client.
            drop(stream.write_all(&encode_error_response(rejection, format)).await);
        }
        stream.shutdown().await
    };
    let mut deadline = Instant::now() + LINGER;
    if !matches!(timeout_at(deadline, closing).await, Ok(Ok(()))) || !linger {
        return;
    }
    let (mut input, mut discarded) = (stream.take(LINGER_BYTES_MAX), [0; 8192]);
    while let Ok(Ok(bytes @ 1..)) = timeout_at(deadline, input.read(&mut discarded)).await {
        deadline = (deadline + transfer_time(bytes)).min(Instant::now() + LINGER);
    }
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
