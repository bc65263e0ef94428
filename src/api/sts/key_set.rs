//! The public keys of an issuer, from a JSON Web Key Set (RFC 7517).

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// The maximum number of usable keys. A token without a `kid` is checked against each of them.
const KEYS_MAX: usize = 100;

/// The reason that a key set cannot be used. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// The document is too large.
    #[error("the key set exceeds the limit of {} bytes", KeySet::BYTES_MAX)]
    TooLarge,
    /// The document is not a key set. The numbers are the line and the column of the fault.
    #[error(
        "the key set is not JSON of the form {{\"keys\": [..]}} (line {0}, column {1}); use the document at the \
         issuer's jwks_uri"
    )]
    Syntax(usize, usize),
    /// A key has a private or symmetric part, which every administrator and every backup would get.
    #[error("the key set contains a private key; use the public document at the issuer's jwks_uri")]
    PrivateKey,
    /// The set has no key for a supported algorithm, or too many.
    #[error("the key set must have 1 to {KEYS_MAX} keys for signatures with RS256 or ES256")]
    KeyCount,
}

/// The keys of a set that verify RS256 or ES256. Issuers also publish others, which are skipped.
#[derive(Debug)]
pub struct KeySet(Vec<VerifyingKey>);

/// A public key, with the only algorithm for which it is used.
#[derive(Debug)]
pub(crate) struct VerifyingKey {
    id: Option<String>,
    pub(crate) algorithm: Algorithm,
    pub(crate) key: DecodingKey,
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<Value>,
}

impl KeySet {
    /// The maximum size of a document in bytes.
    pub const BYTES_MAX: usize = 256 << 10;

    /// Parses a document.
    pub fn parse(document: &[u8]) -> Result<Self, KeySetError> {
        if document.len() > Self::BYTES_MAX {
            return Err(KeySetError::TooLarge);
        }
        // The parser's message can quote the document, which may be a secret that was passed by mistake.
        let Document { keys } =
            serde_json::from_slice(document).map_err(|error| KeySetError::Syntax(error.line(), error.column()))?;
        if keys.iter().any(|key| key.get("d").or(key.get("k")).is_some()) {
            return Err(KeySetError::PrivateKey);
        }
        let keys: Vec<_> = keys.iter().filter_map(|key| VerifyingKey::new(Jwk::deserialize(key).ok()?)).collect();
        if (1..=KEYS_MAX).contains(&keys.len()) { Ok(Self(keys)) } else { Err(KeySetError::KeyCount) }
    }

    /// Returns the number of usable keys.
    #[must_use]
    pub const fn key_count(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the keys that can have signed a token with this `kid`.
    pub(crate) fn find(&self, id: Option<&str>) -> impl Iterator<Item = &VerifyingKey> {
        self.0.iter().filter(move |key| id.zip(key.id.as_deref()).is_none_or(|(wanted, id)| wanted == id))
    }
}

impl VerifyingKey {
    fn new(jwk: Jwk) -> Option<Self> {
        let algorithm = match (&jwk.algorithm, jwk.common.key_algorithm) {
            (AlgorithmParameters::RSA(_), None | Some(KeyAlgorithm::RS256)) => Algorithm::RS256,
            (AlgorithmParameters::EllipticCurve(key), None | Some(KeyAlgorithm::ES256))
                if key.curve == EllipticCurve::P256 =>
            {
                Algorithm::ES256
            }
            _ => return None,
        };
        let is_for_signatures = matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        is_for_signatures.then_some(Self { id: jwk.common.key_id, algorithm, key })
    }
}
