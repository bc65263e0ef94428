//! Connections: accepted up to a bound, served, and brought to their end.
//!
//! ```text
//!   accept loop, one per listener: accept -> find a place -> task per connection
//!   task: TLS handshake -> hyper, one request after the other -> linger -> close
//!   stop: listeners close, idle connections close, requests under way finish within Deadlines::stop, the rest is cut
//! ```
//!
//! At the bound the longest idle connection goes and the new one is served ([`super::connection_limit`]): whoever connects and
//! says nothing keeps nobody out.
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
use quorate_pki::{Moment, Validity, chain_identity};
use quorate_protocol::wire::FailureCode;
use quorate_transport::session_lifetime::AGE_MAX;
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

use super::activity::{Heard, Seat};
use super::body_budget::Uploads;
use super::connection_limit::Places;
use super::header_budget::{Charged, HEAD_BYTES_TOTAL_MAX};
use super::memory_budget::{Memory, REPLY_BYTES_TOTAL_MAX, VALUE_BYTES_TOTAL_MAX};
use super::unix_socket::SocketFile;
use super::write_timeout::Patient;
use super::{GuardedListener, Listeners, Socket};
use crate::bare::{Language, Worded, answer_of};
use crate::error::Refusal;
use crate::limits::{BUFFER_BYTES_MAX, CONNECTIONS_MAX, HEADERS_MAX};
use crate::log_limit::Remark;
use crate::router::router;
use crate::state::Desk;
use crate::{Deadlines, Door, TlsSource, Visitor};

/// Pause after a failed accept: the process has no file descriptors left, and asking again at once would spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a closing connection's client may go on sending.
const LINGER: Duration = Duration::from_secs(2);

impl Listeners {
    /// Serves until `stop` says true (or its sender is gone), then lets the requests under way finish within
    /// [`Deadlines::stop`]. Returns how many connections had to be cut off. Runs on the current tokio runtime.
    ///
    /// # Errors
    /// The runtime cannot take the listeners: it is not a tokio runtime with I/O and time.
    pub async fn serve<D: Door>(self, door: D, stop: watch::Receiver<bool>) -> io::Result<usize> {
        let refused = door.tally().refused();
        let uploads = Uploads::new(Memory::new(VALUE_BYTES_TOTAL_MAX, refused.clone()), self.deadlines.body);
        let reply_memory = Memory::new(REPLY_BYTES_TOTAL_MAX, refused.clone());
        let head_memory = Memory::new(HEAD_BYTES_TOTAL_MAX, refused.clone());
        let doors = self.entrances.len() + usize::from(self.objects.is_some());
        let places = (self.connections_max / doors.max(1)).clamp(1, CONNECTIONS_MAX);
        let mut loops = JoinSet::new();
        for GuardedListener { socket, guard } in self.entrances {
            let desk = Desk {
                door: door.clone(),
                guard,
                request_timeout: self.request_timeout,
                uploads: uploads.clone(),
                reply_memory: reply_memory.clone(),
            };
            let acceptor = Acceptor::of(socket)?;
            let (router, stop) = (router(Arc::new(desk)), stop.clone());
            let (deadlines, head_memory) = (self.deadlines, head_memory.clone());
            let language = Language::Json;
            let host = Host { router, language, places, deadlines, head_memory, remarks: Arc::default(), stop };
            loops.spawn(host.receive(acceptor));
        }
        if let Some(socket) = self.objects {
            let (acceptor, router, deadlines) = (Acceptor::of(socket)?, self.objects_router, self.deadlines);
            let language = Language::S3;
            let host = Host { router, language, places, deadlines, head_memory, remarks: Arc::default(), stop };
            loops.spawn(host.receive(acceptor));
        }
        let mut cut_off = 0;
        while let Some(ended) = loops.join_next().await {
            cut_off += ended.map_err(io::Error::other)?;
        }
        Ok(cut_off)
    }
}

/// A listener on the runtime.
enum Acceptor {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: SocketFile },
    Tls(TcpListener, TlsSource),
    OpenTls(TcpListener, TlsSource),
}

impl Acceptor {
    fn of(socket: Socket) -> io::Result<Self> {
        Ok(match socket {
            Socket::Tcp(listener) => Self::Tcp(TcpListener::from_std(listener)?),
            Socket::Unix(listener, file) => Self::Unix { listener: UnixListener::from_std(listener)?, _file: file },
            Socket::Tls(listener, tls) => Self::Tls(TcpListener::from_std(listener)?, tls),
            Socket::OpenTls(listener, tls) => Self::OpenTls(TcpListener::from_std(listener)?, tls),
        })
    }

    async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(listener) => listener.accept().await.map(|(stream, from)| Stream::Tcp(stream, from.ip())),
            Self::Unix { listener, .. } => listener.accept().await.map(|(stream, _)| Stream::Unix(stream)),
            Self::Tls(listener, tls) => {
                let (stream, _) = listener.accept().await?;
                // The newest certificate: a renewed one serves from the next connection on.
                let mut renewals = tls.clone();
                let acceptor = TlsAcceptor::from(renewals.borrow_and_update().clone());
                Ok(Stream::Tls(stream, acceptor, renewals))
            }
            Self::OpenTls(listener, tls) => {
                let (stream, from) = listener.accept().await?;
                Ok(Stream::OpenTls(stream, from.ip(), TlsAcceptor::from(tls.borrow().clone())))
            }
        }
    }
}

/// A connection that was accepted.
enum Stream {
    Tcp(tokio::net::TcpStream, IpAddr),
    Unix(tokio::net::UnixStream),
    Tls(tokio::net::TcpStream, TlsAcceptor, TlsSource),
    OpenTls(tokio::net::TcpStream, IpAddr, TlsAcceptor),
}

/// How long a connection may last at most.
enum Tenure {
    /// Nobody is believed by a certificate.
    Unbounded,
    /// Until the certificate of its client ends, or that of the door is renewed: then whom the door believes may have
    /// changed, and a client that is believed connects again.
    Certified { until: Instant, renewals: TlsSource },
}

impl Tenure {
    async fn over(&mut self) {
        match self {
            Self::Unbounded => std::future::pending().await,
            Self::Certified { until, renewals } => {
                // Elapsed or renewed: either way it is over.
                drop(timeout_at(*until, renewals.changed()).await);
            }
        }
    }
}

/// When a connection that begins now has to end, by its client's certificate.
fn ends(chain: Option<&[CertificateDer<'_>]>) -> Instant {
    let not_after = chain.and_then(<[_]>::first).and_then(|leaf| Validity::of(leaf).ok()).map(|v| v.not_after);
    let left = not_after.map_or(0, |not_after| (not_after.as_unix() + 1).saturating_sub(Moment::now().as_unix()));
    Instant::now() + Duration::from_secs(left).min(AGE_MAX)
}

/// What every connection of a listener needs.
#[derive(Clone)]
struct Host {
    router: Router,
    language: Language,
    /// Connections at once.
    places: usize,
    deadlines: Deadlines,
    head_memory: Memory,
    remarks: Arc<Remarks>,
    stop: watch::Receiver<bool>,
}

/// What strangers make a listener say.
#[derive(Default)]
struct Remarks {
    unaccepted: Remark,
    unshaken: Remark,
}

impl Host {
    /// Accepts until told to stop, then sees the connections out.
    async fn receive(self, acceptor: Acceptor) -> usize {
        let places = Places::new(self.places);
        let mut stop = self.stop.clone();
        let mut connections = JoinSet::new();
        loop {
            let accepted = select! {
                () = stopped(&mut stop) => break,
                Some(ended) = connections.join_next(), if !connections.is_empty() => {
                    report(ended);
                    continue;
                }
                accepted = acceptor.accept() => accepted,
            };
            let stream = match accepted {
                Ok(stream) => stream,
                Err(error) => {
                    if let Some(times) = self.remarks.unaccepted.due() {
                        tracing::warn!(%error, times, "the HTTP door could not accept a connection");
                    }
                    // Where descriptors ran out, whoever is idle here has one that others need more.
                    places.dismiss_idlest();
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let place = select! {
                () = stopped(&mut stop) => break,
                place = places.find() => place,
            };
            let host = self.clone();
            connections.spawn(async move {
                let seat = place.seat();
                select! {
                    () = host.welcome(stream, seat.clone()) => {}
                    () = seat.dismissed() => {}
                }
                drop(place);
            });
        }
        drop(acceptor);
        let seen_out = async {
            while let Some(ended) = connections.join_next().await {
                report(ended);
            }
        };
        if timeout(self.deadlines.stop, seen_out).await.is_ok() {
            return 0;
        }
        let cut_off = connections.len();
        tracing::warn!(cut_off, "the HTTP door closes with requests under way");
        connections.shutdown().await;
        cut_off
    }

    async fn welcome(self, stream: Stream, seat: Arc<Seat>) {
        match stream {
            Stream::Tcp(stream, from) => {
                // Answers are written whole: waiting to fill a packet only delays them.
                drop(stream.set_nodelay(true));
                self.converse(stream, (Visitor::at(from), seat), Tenure::Unbounded).await;
            }
            Stream::Unix(stream) => match stream.peer_cred() {
                Ok(peer) => self.converse(stream, (Visitor::User(peer.uid()), seat), Tenure::Unbounded).await,
                Err(error) => tracing::debug!(%error, "whoever connected to the unix socket is gone"),
            },
            Stream::OpenTls(stream, from, acceptor) => {
                drop(stream.set_nodelay(true));
                match timeout(self.deadlines.opening, shake_hands(stream, &acceptor, self.language)).await {
                    Ok(Ok(stream)) => self.converse(stream, (Visitor::at(from), seat), Tenure::Unbounded).await,
                    failed => tracing::debug!(in_time = failed.is_ok(), "a TLS handshake at the S3 door failed"),
                }
            }
            Stream::Tls(stream, acceptor, renewals) => {
                drop(stream.set_nodelay(true));
                let shaken = timeout(self.deadlines.opening, shake_hands(stream, &acceptor, self.language)).await;
                match shaken.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) => match chain_identity(stream.get_ref().1.peer_certificates()) {
                        Ok(identity) => {
                            tracing::debug!(%identity, "HTTP client");
                            let until = ends(stream.get_ref().1.peer_certificates());
                            let who = Visitor::Certified(identity.role);
                            self.converse(stream, (who, seat), Tenure::Certified { until, renewals }).await;
                        }
                        Err(error) => tracing::warn!(%error, "an HTTP client's certificate has no identity"),
                    },
                    Err(error) => {
                        if let Some(times) = self.remarks.unshaken.due() {
                            tracing::info!(%error, times, "a TLS handshake at the HTTP door failed");
                        }
                    }
                }
            }
        }
    }

    /// Serves one request after the other until either side has had enough.
    async fn converse<T>(mut self, stream: T, (who, seat): (Visitor, Arc<Seat>), mut tenure: Tenure)
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let router = self.router;
        let (asker, visitor) = (seat.clone(), who.clone());
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let (router, seat) = (router.clone(), asker.clone());
            let mut request = request.map(|body| Heard::new(body, seat.clone()));
            request.extensions_mut().insert(visitor.clone());
            Box::pin(async move { router.oneshot(request).await.map(|answer| seat.finish(answer)) })
        });
        let stream = Patient::new(stream, seat.clone(), self.deadlines.stall);
        let stream = Charged::new(stream, (who, seat.clone()), self.head_memory);
        let io = TokioIo::new(Worded::new(stream, seat.clone(), self.language));
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.deadlines.header)
            .max_headers(HEADERS_MAX)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(io, service);
        let ended = select! {
            ended = poll_fn(|cx| connection.poll_without_shutdown(cx)) => Some(ended),
            () = stopped(&mut self.stop) => None,
            () = tenure.over() => None,
            // Nothing is lost with it, so nothing is said.
            () = seat.asks_nothing_within(self.deadlines.opening) => return,
        };
        let lingers = ended.is_some();
        let ended = if let Some(ended) = ended {
            ended
        } else {
            Pin::new(&mut connection).graceful_shutdown();
            poll_fn(|cx| connection.poll_without_shutdown(cx)).await
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "an HTTP connection ended early");
        }
        let (stream, refusal) = connection.into_parts().io.into_inner().into_inner().into_parts();
        take_leave(stream, refusal, self.language, lingers).await;
    }
}

/// TLS with whoever has connected. One who speaks HTTP without it is told so in words: an alert of TLS would say
/// nothing to a person who forgot the `s` of `https`.
async fn shake_hands(
    stream: tokio::net::TcpStream,
    acceptor: &TlsAcceptor,
    language: Language,
) -> io::Result<TlsStream<tokio::net::TcpStream>> {
    // A method of HTTP begins with a capital letter, TLS with the number of a record.
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        let text = "TLS is spoken at this port: write https:// instead of http://; nothing was done";
        take_leave(stream, Some(Refusal::failed(FailureCode::BadInput, text)), language, true).await;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the client speaks HTTP without TLS"));
    }
    acceptor.accept(stream).await
}

/// Says the last word, if there is one, and closes the stream. Who lingers reads on until the other side has heard it.
async fn take_leave<T>(mut stream: T, refusal: Option<Refusal>, language: Language, lingers: bool)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        if let Some(refusal) = refusal {
            // If it does not arrive, neither does anything else.
            drop(stream.write_all(&answer_of(refusal, language)).await);
        }
        if stream.shutdown().await.is_ok() && lingers {
            let mut dropped = [0; 8192];
            while stream.read(&mut dropped).await.is_ok_and(|count| count > 0) {}
        }
    };
    // Past this the client loses nothing that it was going to get.
    drop(timeout(LINGER, closing).await);
}

/// Resolves when the order to stop is there, or whoever could give it is gone.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

fn report(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "serving an HTTP connection panicked; report this");
    }
}
