//! TLS configurations for rustls and quinn.
//!
//! All mutual TLS listeners and outgoing connections use these settings:
//!
//! | Setting | Value | Reason |
//! |---|---|---|
//! | Version | 1.3 only | No peer needs an older one. |
//! | Certificates | Required on both sides | The identity must be known before the first frame. |
//! | Key exchange | X25519MLKEM768, or else a classical one | Recorded traffic resists a future quantum computer. |
//! | Cipher suite | AES-128-GCM first, in server order | Fewest rounds on CPUs with AES instructions. |
//! | 0-RTT | Off (quinn's constructors enable it) | Early data is replayable and precedes client authentication. |
//! | Resumption | Off | A resumed session inherits its identity unverified, even after expiry. |
//! | Key log, SNI | Off | Secrets stay in the process, and host names are not used. |
//!
//! A client sends key shares for X25519MLKEM768 and for P-384, which release 0.5.0 prefers, so that neither costs a
//! further round trip. In QUIC, such a `ClientHello` takes two Initial packets.
//!
//! A configuration is immutable. To reload certificates, build a new one and swap it in (`Endpoint::set_server_config`,
//! `connect_with`). Existing connections keep the old one.
//!
//! In TLS 1.3, the client finishes its handshake before the server has checked its certificate. A rejected client may
//! therefore connect successfully and then be disconnected. [`describe_close`] handles both cases.

use std::path::Path;
use std::sync::Arc;

use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::CertificateDer;

use crate::credentials::Credentials;
use crate::identity::{Identity, Role};
use crate::pem::{PemError, read_certificates, read_key};
use crate::provider::provider;
use crate::verifier::{ExpectedNode, NodeVerifier, PeerError, RoleVerifier};

/// The ALPN protocol name for QUIC. It never changes, because the `Hello` frames negotiate the protocol version.
pub const ALPN_QUIC: &[u8] = b"quorate/1";
/// The ALPN protocol name of the HTTP listeners.
pub const ALPN_HTTP: &[u8] = b"http/1.1";

/// A placeholder server name for `Endpoint::connect`. It must parse, but is neither sent nor verified.
pub const SERVER_NAME: &str = "quorate";

/// An error from building a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A server was configured with a client or admin certificate.
    #[error("a server needs a node certificate, but this one belongs to {0}; issue one with `quorate cert node NAME`")]
    Role(Role),
    /// rustls rejected the settings or the key pair.
    #[error("cannot set up TLS: {0}")]
    Rustls(#[from] rustls::Error),
    /// A certificate or key file for a public listener cannot be read.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// quinn rejected the cipher suites. Please report this as a bug.
    #[error("cannot set up QUIC: {0}")]
    Quic(#[from] NoInitialCipherSuite),
}

/// Builds a server configuration that requires a client certificate from the same cluster, with any role.
///
/// # Errors
/// Returns [`TlsError::Role`] if `credentials` do not belong to a node.
pub fn server_config(credentials: &Credentials, alpn: &[u8]) -> Result<ServerConfig, TlsError> {
    verifying_server_config(credentials, alpn, RoleVerifier { trust: credentials.trust(), is_mandatory: true })
}

/// Builds the server configuration of the HTTP API, whose clients may present a bearer token instead of a certificate.
/// A certificate that is presented must be valid, as in [`server_config`].
///
/// # Errors
/// Returns [`TlsError::Role`] if `credentials` do not belong to a node.
pub fn optional_client_auth_server_config(credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    verifying_server_config(credentials, ALPN_HTTP, RoleVerifier { trust: credentials.trust(), is_mandatory: false })
}

fn verifying_server_config(
    credentials: &Credentials,
    alpn: &[u8],
    verifier: RoleVerifier,
) -> Result<ServerConfig, TlsError> {
    let Role::Node(_) = credentials.identity().role else {
        return Err(TlsError::Role(credentials.identity().role.clone()));
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key().clone())));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config.send_half_rtt_data = false;
    Ok(config)
}

/// Builds a server configuration without client certificates, for listeners that authenticate requests themselves.
///
/// The server presents the node's certificate, so clients must trust the cluster's CA.
///
/// # Errors
/// Returns [`TlsError::Rustls`] if rustls rejects the settings, which indicates a bug.
pub fn no_client_auth_server_config(credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    no_client_auth_config(Arc::new(SingleCertAndKey::from(credentials.key().clone())))
}

/// Builds a server configuration without client certificates from a publicly trusted certificate and its key.
/// Also returns the certificate's expiry time, if it can be parsed.
///
/// # Errors
/// Fails if the files cannot be read or do not match.
pub fn public_server_config(
    certificate: &Path,
    key: &Path,
) -> Result<(ServerConfig, Option<crate::CertTime>), TlsError> {
    let chain = read_certificates(certificate)?;
    let key = read_key(key)?;
    let validity = chain.first().and_then(|leaf| crate::Validity::from_certificate(leaf).ok());
    let pair = CertifiedKey::from_der(chain, key, &provider())?;
    Ok((no_client_auth_config(Arc::new(SingleCertAndKey::from(pair)))?, validity.map(|validity| validity.not_after)))
}

fn no_client_auth_config(pair: Arc<SingleCertAndKey>) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(pair);
    config.alpn_protocols = vec![ALPN_HTTP.to_vec()];
    config.max_early_data_size = 0;
    Ok(config)
}

/// Builds a client configuration that presents `credentials` and accepts only the expected node.
///
/// # Errors
/// Returns [`TlsError::Rustls`] if rustls rejects the settings, which indicates a bug.
pub fn client_config(credentials: &Credentials, alpn: &[u8], expected: ExpectedNode) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeVerifier { trust: credentials.trust(), expected }))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key().clone())));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.enable_sni = false;
    Ok(config)
}

/// Builds the mutual TLS configuration for a QUIC server, with [`ALPN_QUIC`].
///
/// # Errors
/// See [`server_config`].
pub fn quic_server_config(credentials: &Credentials) -> Result<QuicServerConfig, TlsError> {
    Ok(QuicServerConfig::try_from(server_config(credentials, ALPN_QUIC)?)?)
}

/// Builds the mutual TLS configuration for a QUIC client, with [`ALPN_QUIC`].
///
/// # Errors
/// See [`client_config`].
pub fn quic_client_config(credentials: &Credentials, expected: ExpectedNode) -> Result<QuicClientConfig, TlsError> {
    Ok(QuicClientConfig::try_from(client_config(credentials, ALPN_QUIC, expected)?)?)
}

/// Returns the verified certificate chain of the peer of a QUIC connection.
///
/// # Errors
/// Returns [`PeerError::NoCertificate`] if the handshake has not completed.
pub fn peer_chain(connection: &quinn::Connection) -> Result<Vec<CertificateDer<'static>>, PeerError> {
    let presented = connection.peer_identity().ok_or(PeerError::NoCertificate)?;
    let chain = presented.downcast::<Vec<CertificateDer<'static>>>().map_err(|_| PeerError::NoCertificate)?;
    Ok(*chain)
}

/// Returns the identity in a certificate chain, such as the `peer_certificates()` of a TLS connection over TCP.
///
/// The chain is not verified here, so it must come from a completed handshake.
///
/// # Errors
/// Returns [`PeerError::NoCertificate`] if the chain is missing or empty.
pub fn chain_identity(chain: Option<&[CertificateDer<'_>]>) -> Result<Identity, PeerError> {
    let leaf = chain.and_then(<[_]>::first).ok_or(PeerError::NoCertificate)?;
    Ok(Identity::from_certificate(leaf)?)
}

/// Describes a connection error for an operator, extracting the [`PeerError`] message if either side rejected a
/// certificate.
#[must_use]
pub fn describe_close(error: &quinn::ConnectionError) -> String {
    match error {
        quinn::ConnectionError::TransportError(e) => match peer_error_message(&e.reason) {
            Some(message) => message.to_owned(),
            None => e.to_string(),
        },
        quinn::ConnectionError::ConnectionClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason);
            match peer_error_message(&reason) {
                Some(message) => format!("rejected by the peer: {message}"),
                None => error.to_string(),
            }
        }
        other => other.to_string(),
    }
}

/// Extracts the message that follows the prefix that rustls adds to custom errors.
fn peer_error_message(reason: &str) -> Option<&str> {
    reason.split_once("other error: ").map(|(_, message)| message)
}

#[cfg(test)]
mod tests;
