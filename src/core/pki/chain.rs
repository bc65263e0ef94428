//! Certificate chain verification with webpki: signatures, validity and key usage.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::provider::provider;

/// The side of a TLS handshake on which a certificate is used, which determines the required extended key usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertUsage {
    /// The certificate's holder initiates the connection.
    Client,
    /// The certificate's holder accepts the connection.
    Server,
}

/// A certificate chain verifier with its trusted roots, shared by all handshakes.
#[derive(Debug)]
pub(crate) struct ChainVerifier {
    /// The trusted CA certificates.
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl ChainVerifier {
    /// Creates a verifier that accepts chains leading to `roots`.
    pub(crate) fn new(roots: RootCertStore) -> Result<Self, Error> {
        let roots = Arc::new(roots);
        let provider = provider();
        let algorithms = provider.signature_verification_algorithms;
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider);
        let client_verifier = client_verifier.build().map_err(|e| Error::General(e.to_string()))?;
        Ok(Self { roots, algorithms, client_verifier })
    }

    /// Verifies a chain's signatures, validity periods and key usage.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: CertUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        match purpose {
            CertUsage::Client => self.client_verifier.verify_client_cert(leaf, intermediates, now).map(drop),
            CertUsage::Server => rustls::client::verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(leaf)?,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            ),
        }
    }
}
