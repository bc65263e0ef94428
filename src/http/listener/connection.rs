//! Connections: accepted up to a bound, served, and brought to their end.
//!
//! ```text
//!   accept loop, one per listener: accept -> find a place -> task per connection
//!   task: TLS handshake -> hyper, one request after the other -> linger -> close
//!   stop: listeners close, idle connections close, requests under way finish within Deadlines::stop, the rest is cut
//! ```
//!
//! At the bound the longest idle connection goes and the new one is served ([`super::connection_limit`]): whoever
//! connects and says nothing keeps nobody out.
//!
//! *Linger.* A request may be refused before its body is read (413, 401). Closing a socket with unread bytes in it
//! makes the system send a reset, which can overtake the refusal and rob the client of its text. So a connection's
//! writing half is closed first, and what still comes in is read and dropped for a moment.

use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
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
use tower::ServiceExt;

use super::activity::{ConnectionActivity, TrackedRequestBody};
use super::body_budget::BodyBudget;
use super::connection_limit::ConnectionLimit;
use super::header_budget::{HEADER_BYTES_TOTAL_MAX, HeaderBudgetStream};
use super::memory_budget::{HttpMemoryBudget, REPLY_BYTES_TOTAL_MAX, VALUE_BYTES_TOTAL_MAX};
use super::unix_socket::SocketFile;
use super::write_timeout::WriteTimeoutStream;
use super::{BoundListener, BoundSocket, Listeners};
use crate::bare::{ErrorBodyStream, ErrorFormat, encode_error_response};
use crate::error::ApiError;
use crate::limits::{BUFFER_BYTES_MAX, CONNECTIONS_MAX, HEADERS_MAX};
use crate::log_limit::RateLimitedLog;
use crate::router::router;
use crate::state::AppState;
use crate::{Backend, ClientIdentity, HttpTimeouts, TlsSource};

/// Pause after a failed accept: the process has no file descriptors left, and asking again at once would spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a closing connection's client may go on sending.
const LINGER: Duration = Duration::from_secs(2);

impl Listeners {
    /// Serves until `stop` says true (or its sender is gone), then lets the requests under way finish within
    /// [`HttpTimeouts::shutdown`]. Returns how many connections had to be cut off. Runs on the current tokio runtime.
    ///
    /// # Errors
    /// The runtime cannot take the listeners: it is not a tokio runtime with I/O and time.
    pub async fn serve<D: Backend>(self, backend: D, stop: watch::Receiver<bool>) -> io::Result<usize> {
        let rejected = backend.counters().rejected();
        let body_budget =
            BodyBudget::new(HttpMemoryBudget::new(VALUE_BYTES_TOTAL_MAX, rejected.clone()), self.timeouts.body);
        let reply_memory = HttpMemoryBudget::new(REPLY_BYTES_TOTAL_MAX, rejected.clone());
        let header_memory = HttpMemoryBudget::new(HEADER_BYTES_TOTAL_MAX, rejected.clone());
        let listener_count = self.http.len() + usize::from(self.s3.is_some());
        let connections_max = (self.connections_max / listener_count.max(1)).clamp(1, CONNECTIONS_MAX);
        let mut loops = JoinSet::new();
        for BoundListener { socket, auth } in self.http {
            let state = AppState {
                backend: backend.clone(),
                auth,
                request_timeout: self.request_timeout,
                body_budget: body_budget.clone(),
                reply_memory: reply_memory.clone(),
            };
            let acceptor = Acceptor::from_socket(socket)?;
            let (router, stop) = (router(Arc::new(state)), stop.clone());
            let (timeouts, header_memory) = (self.timeouts, header_memory.clone());
            let format = ErrorFormat::Json;
            let cx = ListenerContext {
                router,
                format,
                connections_max,
                timeouts,
                header_memory,
                logs: Arc::default(),
                stop,
            };
            loops.spawn(cx.accept_loop(acceptor));
        }
        if let Some(socket) = self.s3 {
            let (acceptor, router, timeouts) = (Acceptor::from_socket(socket)?, self.s3_router, self.timeouts);
            let format = ErrorFormat::S3;
            let cx = ListenerContext {
                router,
                format,
                connections_max,
                timeouts,
                header_memory,
                logs: Arc::default(),
                stop,
            };
            loops.spawn(cx.accept_loop(acceptor));
        }
        let mut cut_off = 0;
        while let Some(result) = loops.join_next().await {
            cut_off += result.map_err(io::Error::other)?;
        }
        Ok(cut_off)
    }
}

/// A listener on the runtime.
enum Acceptor {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: SocketFile },
    Tls(TcpListener, TlsSource),
    ServerOnlyTls(TcpListener, TlsSource),
}

impl Acceptor {
    fn from_socket(socket: BoundSocket) -> io::Result<Self> {
        Ok(match socket {
            BoundSocket::Tcp(listener) => Self::Tcp(TcpListener::from_std(listener)?),
            BoundSocket::Unix(listener, file) => {
                Self::Unix { listener: UnixListener::from_std(listener)?, _file: file }
            }
            BoundSocket::Tls(listener, tls) => Self::Tls(TcpListener::from_std(listener)?, tls),
            BoundSocket::ServerOnlyTls(listener, tls) => Self::ServerOnlyTls(TcpListener::from_std(listener)?, tls),
        })
    }

    async fn accept(&self) -> io::Result<AcceptedStream> {
        match self {
            Self::Tcp(listener) => {
                listener.accept().await.map(|(stream, remote)| AcceptedStream::Tcp(stream, remote.ip()))
            }
            Self::Unix { listener, .. } => listener.accept().await.map(|(stream, _)| AcceptedStream::Unix(stream)),
            Self::Tls(listener, tls) => {
                let (stream, _) = listener.accept().await?;
                // The newest certificate: a renewed one serves from the next connection on.
                let mut reloads = tls.clone();
                let acceptor = TlsAcceptor::from(reloads.borrow_and_update().clone());
                Ok(AcceptedStream::Tls(stream, acceptor, reloads))
            }
            Self::ServerOnlyTls(listener, tls) => {
                let (stream, remote) = listener.accept().await?;
                Ok(AcceptedStream::ServerOnlyTls(stream, remote.ip(), TlsAcceptor::from(tls.borrow().clone())))
            }
        }
    }
}

/// A connection that was accepted.
enum AcceptedStream {
    Tcp(tokio::net::TcpStream, IpAddr),
    Unix(tokio::net::UnixStream),
    Tls(tokio::net::TcpStream, TlsAcceptor, TlsSource),
    ServerOnlyTls(tokio::net::TcpStream, IpAddr, TlsAcceptor),
}

/// How long a connection may last at most.
enum ConnectionLifetime {
    /// Nobody is believed by a certificate.
    Unbounded,
    /// Until the certificate of its client ends, or that of the door is renewed: then whom the door believes may have
    /// changed, and a client that is believed connects again.
    ClientCert { expires_at: Instant, reloads: TlsSource },
}

impl ConnectionLifetime {
    async fn wait_expired(&mut self) {
        match self {
            Self::Unbounded => std::future::pending().await,
            Self::ClientCert { expires_at, reloads } => {
                // Elapsed or renewed: either way it is over.
                drop(timeout_at(*expires_at, reloads.changed()).await);
            }
        }
    }
}

/// When a connection that begins now has to end, by its client's certificate.
fn connection_deadline(chain: Option<&[CertificateDer<'_>]>) -> Instant {
    let not_after =
        chain.and_then(<[_]>::first).and_then(|leaf| Validity::from_certificate(leaf).ok()).map(|v| v.not_after);
    let remaining =
        not_after.map_or(0, |not_after| (not_after.as_unix() + 1).saturating_sub(CertTime::now().as_unix()));
    Instant::now() + Duration::from_secs(remaining).min(SESSION_AGE_MAX)
}

/// What every connection of a listener needs.
#[derive(Clone)]
struct ListenerContext {
    router: Router,
    format: ErrorFormat,
    /// Connections at once.
    connections_max: usize,
    timeouts: HttpTimeouts,
    header_memory: HttpMemoryBudget,
    logs: Arc<ListenerLogs>,
    stop: watch::Receiver<bool>,
}

/// What strangers make a listener say.
#[derive(Default)]
struct ListenerLogs {
    accept_failed: RateLimitedLog,
    handshake_failed: RateLimitedLog,
}

impl ListenerContext {
    /// Accepts until told to stop, then sees the connections out.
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
                        tracing::warn!(%error, times, "the HTTP door could not accept a connection");
                    }
                    // Where descriptors ran out, whoever is idle here has one that others need more.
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
        let cut_off = connections.len();
        tracing::warn!(cut_off, "the HTTP door closes with requests under way");
        connections.shutdown().await;
        cut_off
    }

    async fn handle_connection(self, stream: AcceptedStream, activity: Arc<ConnectionActivity>) {
        match stream {
            AcceptedStream::Tcp(stream, remote) => {
                // Answers are written whole: waiting to fill a packet only delays them.
                drop(stream.set_nodelay(true));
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
                Err(error) => tracing::debug!(%error, "whoever connected to the unix socket is gone"),
            },
            AcceptedStream::ServerOnlyTls(stream, remote, acceptor) => {
                drop(stream.set_nodelay(true));
                match timeout(self.timeouts.first_request, tls_handshake(stream, &acceptor, self.format)).await {
                    Ok(Ok(stream)) => {
                        self.serve_http(
                            stream,
                            (ClientIdentity::from_ip(remote), activity),
                            ConnectionLifetime::Unbounded,
                        )
                        .await;
                    }
                    failed => tracing::debug!(in_time = failed.is_ok(), "a TLS handshake at the S3 door failed"),
                }
            }
            AcceptedStream::Tls(stream, acceptor, reloads) => {
                drop(stream.set_nodelay(true));
                let handshake =
                    timeout(self.timeouts.first_request, tls_handshake(stream, &acceptor, self.format)).await;
                match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) => match chain_identity(stream.get_ref().1.peer_certificates()) {
                        Ok(identity) => {
                            tracing::debug!(%identity, "HTTP client");
                            let expires_at = connection_deadline(stream.get_ref().1.peer_certificates());
                            let client = ClientIdentity::Certificate(identity.role);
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
                            tracing::info!(%error, times, "a TLS handshake at the HTTP door failed");
                        }
                    }
                }
            }
        }
    }

    /// Serves one request after the other until either side has had enough.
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
            let mut request = request.map(|body| TrackedRequestBody::new(body, activity.clone()));
            request.extensions_mut().insert(service_client.clone());
            Box::pin(async move { router.oneshot(request).await.map(|response| activity.on_response(response)) })
        });
        let stream = WriteTimeoutStream::new(stream, activity.clone(), self.timeouts.write_stall);
        let stream = HeaderBudgetStream::new(stream, (client, activity.clone()), self.header_memory);
        let io = TokioIo::new(ErrorBodyStream::new(stream, activity.clone(), self.format));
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
            // Nothing is lost with it, so nothing is said.
            () = activity.first_request_timeout(self.timeouts.first_request) => return,
        };
        let linger = result.is_some();
        let result = if let Some(result) = result {
            result
        } else {
            Pin::new(&mut connection).graceful_shutdown();
            poll_fn(|cx| connection.poll_without_shutdown(cx)).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "an HTTP connection ended early");
        }
        let (stream, rejection) = connection.into_parts().io.into_inner().into_inner().into_parts();
        close_stream(stream, rejection, self.format, linger).await;
    }
}

/// TLS with whoever has connected. One who speaks HTTP without it is told so in words: an alert of TLS would say
/// nothing to a person who forgot the `s` of `https`.
async fn tls_handshake(
    stream: tokio::net::TcpStream,
    acceptor: &TlsAcceptor,
    format: ErrorFormat,
) -> io::Result<TlsStream<tokio::net::TcpStream>> {
    // A method of HTTP begins with a capital letter, TLS with the number of a record.
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        let text = "TLS is spoken at this port: write https:// instead of http://; nothing was done";
        close_stream(stream, Some(ApiError::failed(FailureCode::BadInput, text)), format, true).await;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the client speaks HTTP without TLS"));
    }
    acceptor.accept(stream).await
}

/// Says the last word, if there is one, and closes the stream. Who lingers reads on until the other side has heard it.
async fn close_stream<T>(mut stream: T, rejection: Option<ApiError>, format: ErrorFormat, linger: bool)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        if let Some(rejection) = rejection {
            // If it does not arrive, neither does anything else.
            drop(stream.write_all(&encode_error_response(rejection, format)).await);
        }
        if stream.shutdown().await.is_ok() && linger {
            let mut dropped = [0; 8192];
            while stream.read(&mut dropped).await.is_ok_and(|count| count > 0) {}
        }
    };
    // Past this the client loses nothing that it was going to get.
    drop(timeout(LINGER, closing).await);
}

/// Resolves when the order to stop is there, or whoever could give it is gone.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

fn log_task_panic(result: Result<(), JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "serving an HTTP connection panicked; report this");
    }
}
