//! Bearer tokens, S3 access keys, issuers and trust rules, as the access policy stores them.
//!
//! Only the hash of a token is stored. Verifying an S3 signature requires the secret itself, so every member stores it.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::grant::Principal;
use super::web_identity::{ISSUER_ID_PREFIX, Issuer, TRUST_ID_PREFIX, TrustRule};
use crate::formats::GatedFix;
use crate::types::WallTime;

/// The first character of the ID of a bearer token, which 16 hexadecimal digits follow.
const TOKEN_ID_PREFIX: char = 'T';
/// The maximum length of the ID and of the secret of an access key.
const KEY_BYTES_MAX: usize = 128;
/// The minimum length of an access key ID in production. It is that of `MinIO`, so that clients can keep their keys.
const KEY_ID_BYTES_MIN: usize = 3;
/// The minimum length of a secret in production, which is also that of `MinIO`.
const KEY_SECRET_BYTES_MIN: usize = 8;

/// An S3 access key whose ID and secret an operator has chosen. It may be too weak for production.
#[derive(Debug, Clone)]
pub struct AccessKey {
    id: String,
    secret: AccessSecret,
}

/// The reason that an [`AccessKey`] cannot be added. Nothing was changed, and a retry fails too.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessKeyError {
    /// The ID would not survive in a signed request, or has the form of a token's ID.
    #[error(
        "invalid access key ID; use up to 128 letters, digits, '.', '_' and '-', starting with a letter or digit, \
         but not T and 16 hexadecimal digits, which identifies a token"
    )]
    InvalidId,
    /// The secret has an invalid length or character.
    #[error("invalid secret; use one line of up to 128 printable ASCII characters")]
    InvalidSecret,
    /// The ID is too short for production.
    #[error("invalid access key ID; use at least 3 characters; only `quorate dev --access-key` takes fewer")]
    WeakId,
    /// The secret is too easy to guess for production.
    #[error(
        "invalid secret; use at least 8 characters without spaces, and not the ID; only `quorate dev --access-key` \
         takes a weaker secret"
    )]
    WeakSecret,
    /// A key with the ID was revoked.
    #[error("this access key ID was revoked and cannot be used again; choose another ID")]
    Revoked,
    /// The ID belongs to the given principal.
    #[error("this access key ID already exists and belongs to {0}; choose another ID")]
    OtherPrincipal(Principal),
    /// The ID has another secret.
    #[error("this access key ID already exists with another secret; add a key with a new ID, then revoke the old one")]
    OtherSecret,
    /// The key with the ID has expired.
    #[error("this access key has expired; add a key with a new ID")]
    Expired,
}

impl AccessKey {
    /// Validates an ID and a secret.
    ///
    /// # Errors
    /// Returns [`AccessKeyError::InvalidId`] or [`AccessKeyError::InvalidSecret`].
    pub fn new(id: String, secret: AccessSecret) -> Result<Self, AccessKeyError> {
        let is_valid_id = id.len() <= KEY_BYTES_MAX
            && id.starts_with(|c: char| c.is_ascii_alphanumeric())
            && id.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
            && CredentialKind::of_id(&id) == CredentialKind::Key;
        if !is_valid_id {
            return Err(AccessKeyError::InvalidId);
        }
        if !(1..=KEY_BYTES_MAX).contains(&secret.0.len()) || !secret.0.bytes().all(|b| matches!(b, b' '..=b'~')) {
            return Err(AccessKeyError::InvalidSecret);
        }
        Ok(Self { id, secret })
    }

    /// Checks that a key is strong enough for production. Only the nodes of `quorate dev` accept a weak key.
    ///
    /// # Errors
    /// Returns [`AccessKeyError::WeakId`] or [`AccessKeyError::WeakSecret`].
    pub fn check_strength(id: &str, secret: &AccessSecret) -> Result<(), AccessKeyError> {
        if id.len() < KEY_ID_BYTES_MIN {
            return Err(AccessKeyError::WeakId);
        }
        // The ID is in every presigned URL.
        if secret.0.len() < KEY_SECRET_BYTES_MIN || secret.0.contains(' ') || *secret.0 == *id {
            return Err(AccessKeyError::WeakSecret);
        }
        Ok(())
    }

    /// Returns the access key ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the secret.
    #[must_use]
    pub const fn secret(&self) -> &AccessSecret {
        &self.secret
    }
}

/// A bearer token or the secret of an S3 access key, redacted in debug output.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessSecret(Arc<str>);

impl AccessSecret {
    /// Wraps a plaintext secret.
    #[must_use]
    pub fn new(secret: String) -> Self {
        Self(secret.into())
    }

    /// Returns the plaintext secret, for verifying a signature or showing it to its creator.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for AccessSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// The SHA-256 hash of a bearer token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// Wraps the bytes of a hash.
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the hash.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the public ID of the token, which contains the first 64 bits of the hash.
    #[must_use]
    pub fn id(&self) -> String {
        let prefix = self.0.first_chunk().expect("a hash has more than 8 bytes");
        let mut id = String::with_capacity(17);
        write!(id, "{TOKEN_ID_PREFIX}{:016X}", u64::from_be_bytes(*prefix)).expect("a string takes any text");
        id
    }
}

named_enum! {
    /// The type of a [`Credential`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum CredentialKind {
        /// A bearer token for the HTTP API.
        Token = "token",
        /// An access key for the S3 API.
        Key = "key",
        /// The keys of an [`Issuer`].
        Issuer = "issuer",
        /// A [`TrustRule`].
        Trust = "trust",
    }
}

impl CredentialKind {
    /// Returns the type of the credential with this ID.
    #[must_use]
    pub fn of_id(id: &str) -> Self {
        let is_hash = |rest: &str| rest.len() == 16 && rest.bytes().all(|b| b.is_ascii_hexdigit());
        match id {
            _ if id.strip_prefix(TOKEN_ID_PREFIX).is_some_and(is_hash) => Self::Token,
            _ if id.starts_with(ISSUER_ID_PREFIX) => Self::Issuer,
            _ if id.starts_with(TRUST_ID_PREFIX) => Self::Trust,
            _ => Self::Key,
        }
    }
}

/// A bearer token, an S3 access key, an issuer or a trust rule that has not been revoked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Credential {
    /// The principal whose grants apply to the holder. An issuer has no holder, and the principal `*`.
    pub principal: Principal,
    /// The time at which the credential was created.
    pub created: WallTime,
    /// The part that depends on the type.
    pub verifier: Verifier,
}

/// The data with which a node verifies a credential.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verifier {
    /// A bearer token.
    Token {
        /// The hash of the token.
        hash: TokenHash,
        /// The time from which the token is invalid, if there is one.
        expires: Option<WallTime>,
    },
    /// The secret of an S3 access key.
    Key(AccessSecret),
    /// An S3 access key that expires.
    ExpiringKey {
        /// The secret of the key.
        secret: AccessSecret,
        /// The time from which the key is invalid.
        expires: WallTime,
    },
    /// The keys that verify the tokens of web identities.
    Issuer(Issuer),
    /// The web identities that may start sessions of the principal.
    Trust {
        /// The identities.
        rule: TrustRule,
        /// A random secret from which those of the sessions are derived. It signs no request.
        secret: AccessSecret,
    },
}

impl Verifier {
    /// Returns the verifier of an S3 access key.
    #[must_use]
    pub const fn key(secret: AccessSecret, expires: Option<WallTime>) -> Self {
        match expires {
            Some(expires) => Self::ExpiringKey { secret, expires },
            None => Self::Key(secret),
        }
    }
}

impl Credential {
    /// Returns the time from which the credential is invalid, if there is one.
    #[must_use]
    pub const fn expires(&self) -> Option<WallTime> {
        match self.verifier {
            Verifier::Token { expires, .. } => expires,
            Verifier::Key(_) | Verifier::Issuer(_) | Verifier::Trust { .. } => None,
            Verifier::ExpiringKey { expires, .. } => Some(expires),
        }
    }

    pub(super) fn is_valid_at(&self, now: WallTime) -> bool {
        self.expires().is_none_or(|end| now < end)
    }

    /// Returns the secret if the credential is an S3 access key.
    #[must_use]
    pub const fn secret(&self) -> Option<&AccessSecret> {
        match &self.verifier {
            Verifier::Key(secret) | Verifier::ExpiringKey { secret, .. } => Some(secret),
            Verifier::Token { .. } | Verifier::Issuer(_) | Verifier::Trust { .. } => None,
        }
    }

    /// Returns the fix without whose formats a policy cannot have this credential, if there is one.
    pub(super) const fn required_fix(&self) -> Option<GatedFix> {
        match self.verifier {
            Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => None,
            Verifier::Issuer(_) | Verifier::Trust { .. } => Some(GatedFix::SharedCluster),
        }
    }
}

/// A valid credential with a secret, from which signatures or sessions are derived. Creating one allocates nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SigningCredential {
    /// The ID of the access key or the trust rule.
    pub id: Arc<str>,
    /// The principal whose grants apply.
    pub principal: Principal,
    /// The secret.
    pub secret: AccessSecret,
    /// The time from which the credential is invalid, if there is one.
    pub expires: Option<WallTime>,
}
