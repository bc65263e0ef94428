//! The cryptography provider, AWS-LC.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// Returns the rustls crypto provider with AES-128-GCM preferred. Passing it explicitly avoids a process-wide default.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    use aws_lc_rs::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() })
}

/// The reason that a private key cannot be used with a certificate.
pub(crate) enum KeyMismatch {
    /// The private key does not match the certificate's public key.
    DifferentPair,
    /// The key or the certificate is unsupported, for the given reason.
    Unusable(String),
}

/// Combines a certificate chain with its private key, checking that they match.
pub(crate) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, KeyMismatch> {
    use rustls::{Error, InconsistentKeys};
    CertifiedKey::from_der(chain, key, &provider()).map_err(|e| match e {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => KeyMismatch::DifferentPair,
        e => KeyMismatch::Unusable(e.to_string()),
    })
}
