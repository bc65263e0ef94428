//! Certificate chain verification with webpki: signatures, validity, key usage and revocation.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{Error, RootCertStore};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

use crate::provider::provider;

/// The side of a TLS handshake on which a certificate is used, which determines the required extended key usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertUsage {
    /// The certificate's holder initiates the connection.
    Client,
    /// The certificate's holder accepts the connection.
    Server,
}

/// A certificate chain verifier with its trusted roots and revocation lists, shared by all handshakes.
#[derive(Debug)]
pub(crate) struct ChainVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    client_verifier: Arc<dyn ClientCertVerifier>,
    has_crls: bool,
}

impl ChainVerifier {
    /// Creates a verifier that accepts chains leading to `roots` unless `crls` revokes the leaf.
    pub(crate) fn new(roots: RootCertStore, crls: Vec<CertificateRevocationListDer<'static>>) -> Result<Self, Error> {
        let (roots, provider) = (Arc::new(roots), provider());
        let algorithms = provider.signature_verification_algorithms;
        let mut client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider);
        let has_crls = !crls.is_empty();
        if has_crls {
            // A CA without a CRL has revoked nothing; during a rotation, only one of the CAs may have a CRL. An expired
            // CRL is still used, because rejecting every peer would take the cluster down.
            client_verifier =
                client_verifier.with_crls(crls).only_check_end_entity_revocation().allow_unknown_revocation_status();
        }
        let client_verifier = client_verifier.build().map_err(|e| Error::General(e.to_string()))?;
        Ok(Self { roots, algorithms, client_verifier, has_crls })
    }

    /// Verifies a chain's signatures, validity periods, key usage and revocation status.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: CertUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        if purpose == CertUsage::Server {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(leaf)?,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        // The server check above does not support CRLs. Every server certificate also has `clientAuth`, so the client
        // verifier can check revocation for it.
        if purpose == CertUsage::Client || self.has_crls {
            self.client_verifier.verify_client_cert(leaf, intermediates, now)?;
        }
        Ok(())
    }

    /// Returns the trusted CA certificates.
    pub(crate) const fn roots(&self) -> &Arc<RootCertStore> {
        &self.roots
    }

    /// Returns the algorithms for verifying handshake signatures.
    pub(crate) const fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.algorithms
    }
}
