//! Bearer tokens and S3 access keys, as the access policy stores them.
//!
//! Only the hash of a token is stored. Verifying an S3 signature requires the secret itself, so every member stores it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::grant::Principal;
use crate::types::WallTime;

/// The prefix that distinguishes the ID of a bearer token from that of an access key.
const TOKEN_ID_PREFIX: char = 'T';

/// A bearer token or the secret of an S3 access key, redacted in debug output.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessSecret(String);

impl AccessSecret {
    /// Wraps a plaintext secret.
    #[must_use]
    pub const fn new(secret: String) -> Self {
        Self(secret)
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
        format!("{TOKEN_ID_PREFIX}{:016X}", u64::from_be_bytes(*prefix))
    }
}

/// The type of a [`Credential`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialKind {
    /// A bearer token for the HTTP API.
    Token,
    /// An access key for the S3 API.
    Key,
}

impl CredentialKind {
    /// Returns the type of the credential with this ID.
    #[must_use]
    pub fn of_id(id: &str) -> Self {
        if id.starts_with(TOKEN_ID_PREFIX) { Self::Token } else { Self::Key }
    }

    /// Returns `token` or `key`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::Key => "key",
        }
    }
}

/// A bearer token or an S3 access key that has not been revoked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Credential {
    /// The principal whose grants apply to the holder.
    pub principal: Principal,
    /// The time at which the credential was created.
    pub created: WallTime,
    /// The hash of the token or the secret of the key.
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
}

impl Credential {
    /// Returns the time from which the credential is invalid, if there is one.
    #[must_use]
    pub const fn expires(&self) -> Option<WallTime> {
        match self.verifier {
            Verifier::Token { expires, .. } => expires,
            Verifier::Key(_) => None,
        }
    }
}
