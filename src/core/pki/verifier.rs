//! Verification of peer certificates.
//!
//! Both sides check the identity, its trust domain and the chain to the CA at the current time. A server accepts every
//! role of its cluster; authorization happens per frame. A client accepts only nodes. If it knows which node is at the
//! address, it accepts only that one, so that a compromised or misaddressed node cannot impersonate another.
//!
//! Unlike the default verifier of rustls, these verifiers ignore DNS names.
//!
//! The certificate errors of rustls are aimed at programmers (`NotValidForName`, Unix seconds), so they are converted
//! to a [`PeerError`] that an operator can act on.

use std::sync::Arc;

use quorate_protocol::types::{ClusterId, NodeId};
use rustls::CertificateError::{
    BadSignature, ExpiredContext, InvalidPurpose, InvalidPurposeContext, NotValidYetContext, UnknownIssuer,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerIncompatible, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::chain::{CertUsage, ChainVerifier};
use crate::identity::{Identity, IdentityError, Role};
use crate::revocation::RevocationSet;
use crate::serial::Issuance;
use crate::time::CertTime;

/// The node identity that a connecting client requires of the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedNode {
    /// Only the node with this ID.
    Node(NodeId),
    /// Any node of the cluster. Used for the initial connection, before the member list is known.
    AnyNode,
}

/// The reason that a peer's certificate was rejected.
///
/// This usually indicates a misconfiguration of one side, so retrying with the same certificate fails again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum PeerError {
    /// The peer presented no certificate, or the handshake has not completed.
    #[error("the peer presented no certificate; mutual TLS is required")]
    NoCertificate,
    /// The certificate has no valid Quorate identity.
    #[error("the peer's certificate has no usable identity: {0}")]
    Identity(#[from] IdentityError),
    /// The peer belongs to another cluster.
    #[error("the peer's certificate belongs to cluster {found}, expected {ours}; check the address and the CA file")]
    TrustDomain { found: ClusterId, ours: ClusterId },
    /// The certificate has the right cluster ID but was signed by an untrusted CA.
    #[error("the peer's certificate for {0} is not signed by a trusted CA; both ends need the same ca.crt")]
    UnknownIssuer(Identity),
    /// The peer's certificate has expired.
    #[error(
        "the certificate of the peer {identity} expired at {not_after} (current time: {now}); renew it with \
         `quorate cert renew`"
    )]
    Expired { identity: Identity, not_after: CertTime, now: CertTime },
    /// The peer's certificate is not valid yet.
    #[error(
        "the certificate of the peer {identity} is not valid before {not_before} (current time: {now}); check both \
         clocks"
    )]
    NotYetValid { identity: Identity, not_before: CertTime, now: CertTime },
    /// The peer's certificate is revoked by the access policy or by a revocation list.
    #[error("the certificate of the peer {0} was revoked; issue a new one if the peer should still have access")]
    Revoked(Identity),
    /// The server presented a client or admin certificate.
    #[error("the peer is {0}, but only a node may accept connections; check the certificate that it was started with")]
    NotNode(Role),
    /// A different node responded, because of swapped addresses or an impersonation attempt.
    #[error("the peer is node {found} but {expected} was expected at this address; check the members' addresses")]
    UnexpectedNode { found: NodeId, expected: NodeId },
    /// Chain verification failed for another reason, as reported by rustls.
    #[error("the peer's certificate for {identity} is invalid: {reason}")]
    Chain { identity: Identity, reason: String },
}

impl From<PeerError> for Error {
    // `CertificateError::Other` would print the debug form. With this variant the alert is `handshake_failure`, and
    // quinn puts the message into both the local error and the close frame for the peer.
    fn from(error: PeerError) -> Self {
        Self::Other(OtherError(Arc::new(error)))
    }
}

/// The trusted CAs, the revoked certificates and the cluster ID against which peer certificates are verified.
#[derive(Debug)]
pub(crate) struct TrustStore {
    pub(crate) verifier: Arc<ChainVerifier>,
    pub(crate) revoked: Arc<RevocationSet>,
    pub(crate) cluster: ClusterId,
}

impl TrustStore {
    /// Verifies a peer's chain and trust domain, and returns its identity.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: CertUsage,
        now: UnixTime,
    ) -> Result<Identity, PeerError> {
        // The identity is untrusted until the chain is verified. Before that, it is only used to reject the peer.
        let issuance = Issuance::from_certificate(leaf)?;
        let identity = issuance.identity.clone();
        if identity.cluster != self.cluster {
            return Err(PeerError::TrustDomain { found: identity.cluster, ours: self.cluster });
        }
        match self.verifier.verify(leaf, intermediates, purpose, now) {
            Ok(()) if self.revoked.contains(&issuance) => Err(PeerError::Revoked(identity)),
            Ok(()) => Ok(identity),
            Err(error) => Err(map_chain_error(identity, purpose, error)),
        }
    }
}

/// Verifies a certificate chain and returns the identity in its leaf.
pub(crate) fn verify_chain(
    trust: &TrustStore,
    chain: &[CertificateDer<'_>],
    purpose: CertUsage,
    now: CertTime,
) -> Result<Identity, PeerError> {
    let (leaf, intermediates) = chain.split_first().ok_or(PeerError::NoCertificate)?;
    trust.verify(leaf, intermediates, purpose, now.to_unix_time())
}

/// Converts a rustls error to one that an operator can act on.
fn map_chain_error(identity: Identity, purpose: CertUsage, error: Error) -> PeerError {
    match error {
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => PeerError::UnknownIssuer(identity),
        Error::InvalidCertificate(ExpiredContext { time, not_after }) => {
            PeerError::Expired { identity, not_after: not_after.into(), now: time.into() }
        }
        Error::InvalidCertificate(NotValidYetContext { time, not_before }) => {
            PeerError::NotYetValid { identity, not_before: not_before.into(), now: time.into() }
        }
        Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. })
            if purpose == CertUsage::Server && !matches!(identity.role, Role::Node(_)) =>
        {
            PeerError::NotNode(identity.role)
        }
        error => PeerError::Chain { identity, reason: error.to_string() },
    }
}

/// A server certificate verifier that accepts only the expected node of the cluster.
#[derive(Debug)]
pub(crate) struct NodeVerifier {
    pub(crate) trust: TrustStore,
    pub(crate) expected: ExpectedNode,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let identity = self.trust.verify(end_entity, intermediates, CertUsage::Server, now)?;
        let Role::Node(found) = identity.role else {
            return Err(PeerError::NotNode(identity.role).into());
        };
        match self.expected {
            ExpectedNode::Node(expected) if expected != found => {
                Err(PeerError::UnexpectedNode { found, expected }.into())
            }
            ExpectedNode::Node(_) | ExpectedNode::AnyNode => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.trust.verifier.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.verifier.algorithms.supported_schemes()
    }
}

/// A TLS client certificate verifier that accepts any node, client or admin certificate issued for this cluster.
#[derive(Debug)]
pub(crate) struct RoleVerifier {
    pub(crate) trust: TrustStore,
    /// Whether a client that presents no certificate is refused.
    pub(crate) is_mandatory: bool,
}

impl ClientCertVerifier for RoleVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    // Send no hints: a client has only one certificate, and they would reveal the CA's name to unauthenticated peers.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.verify(end_entity, intermediates, CertUsage::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.trust.verifier.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.verifier.algorithms.supported_schemes()
    }
}

/// Returns the error for the TLS 1.2 trait methods, which are required although TLS 1.2 is not compiled in.
fn no_tls12() -> Error {
    PeerIncompatible::ServerDoesNotSupportTls12Or13.into()
}
