//! An HTTP/1.1 client that spreads requests over several endpoints, like a load balancer with passive health checks.
//!
//! Requests take turns over the endpoints, on persistent connections. One whose connection fails is sent to the next
//! endpoint until its timeout. An endpoint that has failed or timed out gets one request per second until it responds.
//! An error response is final, so that a report shows the errors of the server and not the retries of an SDK.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use quorate_client::wall_clock_now;
use quorate_pki::{PemError, pem};
use quorate_protocol::types::{HostPort, WriteId};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use super::signer::{AccessKey, Signer};
use crate::error::{LoadError, SettingsError, StoreError};

/// The interval between the requests to an endpoint that has failed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a request tries the endpoints again after all of them have failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The largest response body: several times a range of the largest values.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The servers of an API over HTTP, and the credentials for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// Base URLs without a path, such as `https://kv1.example.org:7443`.
    pub urls: Vec<String>,
    /// A PEM file of trusted certificates. Without one, those of the system are trusted.
    pub ca: Option<PathBuf>,
    /// The certificate that identifies the client to servers with TLS.
    pub client_certificate: Option<ClientCertificate>,
    /// The API and its credentials.
    pub authentication: Authentication,
}

/// The PEM files of a client's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The certificate chain.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// An API over HTTP with its credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Authentication {
    /// Quorate's HTTP API, with a bearer token unless the server needs none.
    Http(Option<String>),
    /// The DynamoDB API.
    DynamoDb(AccessKey),
    /// The S3 API, with the bucket in the path.
    S3(AccessKey),
}

impl fmt::Debug for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authentication").finish_non_exhaustive()
    }
}

impl Endpoints {
    /// Returns the host and port of each URL.
    pub fn addresses(&self) -> Result<Vec<HostPort>, SettingsError> {
        self.urls.iter().map(|url| Ok(Server::parse(url)?.address)).collect()
    }
}

/// An endpoint with its idle connections.
struct Server {
    address: HostPort,
    /// The value of the `Host` header.
    authority: String,
    has_tls: bool,
    idle: RefCell<Vec<SendRequest<Full<Bytes>>>>,
    /// The time of the next request, if the last one failed.
    probe_at: Cell<Option<Instant>>,
}

impl Server {
    fn parse(url: &str) -> Result<Self, SettingsError> {
        let parsed = url.parse::<Uri>().ok().and_then(|uri| {
            let (has_tls, default_port) = match uri.scheme_str()? {
                "http" => (false, 80),
                "https" => (true, 443),
                _ => return None,
            };
            let authority = uri.authority()?.to_string();
            if uri.path() != "/" || uri.query().is_some() || authority.contains('@') {
                return None;
            }
            let address = format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(default_port)).parse().ok()?;
            Some(Self { address, authority, has_tls, idle: RefCell::default(), probe_at: Cell::new(None) })
        });
        parsed.ok_or_else(|| {
            let reason = "invalid URL; use http://HOST:PORT or https://HOST:PORT, without a user or a path";
            SettingsError::field("endpoint", reason)
        })
    }
}

/// A request, apart from the headers that depend on the endpoint or the attempt.
pub(super) struct WebRequest<'a> {
    pub(super) method: Method,
    /// The path and the query.
    pub(super) target: &'a str,
    pub(super) body: Bytes,
    pub(super) timeout: Duration,
}

/// The client of one load generator process.
pub(super) struct WebClient {
    endpoints: Endpoints,
    servers: Vec<Server>,
    tls: Option<TlsConnector>,
    signer: Option<Signer>,
    /// The index of the server whose turn it is.
    turn: Cell<usize>,
    /// The unique part of the last write ID, which starts at a random number.
    last_write: Cell<u64>,
}

impl WebClient {
    pub(super) fn new(endpoints: &Endpoints) -> Result<Self, LoadError> {
        let servers: Vec<_> = endpoints.urls.iter().map(|url| Server::parse(url)).collect::<Result<_, _>>()?;
        if servers.is_empty() {
            return Err(SettingsError::field("endpoint", "the URL of at least one server is needed").into());
        }
        let is_exposed = |server: &Server| {
            let host = server.address.host();
            !server.has_tls && host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        if matches!(endpoints.authentication, Authentication::Http(Some(_))) && servers.iter().any(is_exposed) {
            return Err(SettingsError::field("endpoint", "a token is sent to other hosts only over https").into());
        }
        let has_tls = servers.iter().any(|server| server.has_tls);
        let tls = has_tls.then(|| tls_connector(endpoints)).transpose()?;
        let signer = match &endpoints.authentication {
            Authentication::Http(_) => None,
            Authentication::DynamoDb(key) | Authentication::S3(key) => Some(Signer::new(key.clone())),
        };
        // Each request in flight has a connection of its own.
        let maximum = getrlimit(Resource::Nofile).maximum;
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
            tracing::warn!(%error, "failed to raise the limit of open files");
        }
        let last_write = getrandom::u64().map_err(|error| LoadError::Io {
            description: "failed to generate a write ID".to_owned(),
            source: io::Error::other(error.to_string()),
        })?;
        Ok(Self {
            endpoints: endpoints.clone(),
            servers,
            tls,
            signer,
            turn: Cell::new(0),
            last_write: last_write.into(),
        })
    }

    pub(super) const fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    /// Returns the signer of a client of an AWS API.
    pub(super) fn signer(&self) -> &Signer {
        self.signer.as_ref().expect("the AWS APIs have an access key")
    }

    pub(super) fn next_write_id(&self) -> WriteId {
        self.last_write.update(|last| last.wrapping_add(1));
        WriteId::generate(wall_clock_now(), self.last_write.get())
    }

    /// Sends a request and returns its response, whatever the status.
    ///
    /// `headers` is called for each attempt, with the value of the `Host` header.
    pub(super) async fn send(
        &self,
        request: WebRequest<'_>,
        headers: impl Fn(&str) -> Vec<(&'static str, String)>,
    ) -> Result<Response<Bytes>, StoreError> {
        let deadline = Instant::now() + request.timeout;
        let mut failures = 0;
        loop {
            let server = self.next_server();
            let mut builder = Request::builder().method(&request.method).uri(request.target);
            builder = builder.header("host", &server.authority);
            for (name, value) in headers(&server.authority) {
                builder = builder.header(name, value);
            }
            let attempt = builder.body(Full::new(request.body.clone()));
            let attempt = attempt.map_err(|error| StoreError::Unreachable(format!("invalid request: {error}")))?;
            let result = tokio::time::timeout_at(deadline.into(), self.exchange(server, attempt)).await;
            let now = Instant::now();
            let is_up = matches!(result, Ok(Ok(_)));
            server.probe_at.set((!is_up).then_some(now + PROBE_INTERVAL));
            match result {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) if now + RETRY_DELAY >= deadline => {
                    return Err(StoreError::Unreachable(format!("{}: {error}", server.authority)));
                }
                Ok(Err(_)) => failures += 1,
                Err(_) => return Err(StoreError::NoResponse(server.authority.clone())),
            }
            if failures % self.servers.len() == 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns the next server that is up or due for a probe, or the next one if there is none.
    fn next_server(&self) -> &Server {
        let count = self.servers.len();
        let now = Instant::now();
        let first = self.turn.get();
        let is_due = |index: &usize| self.servers[index % count].probe_at.get().is_none_or(|at| at <= now);
        let index = (first..first + count).find(is_due).unwrap_or(first) % count;
        self.turn.set(index + 1);
        let server = &self.servers[index];
        server.probe_at.update(|at| at.map(|_| now + PROBE_INTERVAL));
        server
    }

    async fn exchange(&self, server: &Server, request: Request<Full<Bytes>>) -> io::Result<Response<Bytes>> {
        let mut connection = loop {
            let idle = server.idle.borrow_mut().pop();
            let Some(mut connection) = idle else { break self.connect(server).await? };
            if connection.ready().await.is_ok() {
                break connection;
            }
        };
        let (head, body) = connection.send_request(request).await.map_err(io::Error::other)?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(io::Error::other)?.to_bytes();
        server.idle.borrow_mut().push(connection);
        Ok(Response::from_parts(head, body))
    }

    async fn connect(&self, server: &Server) -> io::Result<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect((server.address.host(), server.address.port())).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) if server.has_tls => {
                let name = ServerName::try_from(server.address.host().clone()).map_err(io::Error::other)?;
                handshake(tls.connect(name, stream).await?).await
            }
            Some(_) | None => handshake(stream).await,
        }
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> io::Result<SendRequest<Full<Bytes>>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The request in flight receives the error of the connection.
    drop(tokio::spawn(connection));
    Ok(sender)
}

fn tls_connector(endpoints: &Endpoints) -> Result<TlsConnector, SettingsError> {
    let unreadable = |field| move |error: PemError| SettingsError::field(field, error.to_string());
    let certificates = match &endpoints.ca {
        Some(path) => pem::read_certificates(path).map_err(unreadable("ca"))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(SettingsError::field("ca", "found no trusted certificate; name the PEM file of the CA"));
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots);
    let config = match &endpoints.client_certificate {
        None => builder.with_no_client_auth(),
        Some(ClientCertificate { certificate, key }) => {
            let chain = pem::read_certificates(certificate).map_err(unreadable("profile"))?;
            let key = pem::read_key(key).map_err(unreadable("profile"))?;
            let config = builder.with_client_auth_cert(chain, key);
            config.map_err(|error| SettingsError::field("profile", format!("invalid certificate or key: {error}")))?
        }
    };
    Ok(TlsConnector::from(Arc::new(config)))
}
