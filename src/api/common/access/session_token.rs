//! Session tokens, and the derivation of a session's secret.
//!
//! ```text
//!   token        = "quorate_session_" base64url(contents | tag)
//!   parent key   = HMAC(context token key, "parent" | parent's ID | parent's secret)
//!   tag          = HMAC(parent key, "tag" | SHA-256 of the contents)
//!   secret       = HMAC(parent key, "secret" | SHA-256 of the contents)
//! ```
//!
//! Every member has the context token keys, and no backup does. A token is not encrypted, so a presigned URL shows the
//! policy of its session. It reveals neither the secret of the session nor anything about that of the parent.

use std::sync::Arc;

use aws_lc_rs::digest::{Digest, SHA256, SHA256_OUTPUT_LEN, digest};
use aws_lc_rs::{constant_time, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_protocol::access::{AccessSecret, ClaimText, SigningCredential};
use quorate_protocol::types::WallTime;
use quorate_protocol::version::TokenKey;
use quorate_protocol::wire::{decode_control, encode_control};
use serde::{Deserialize, Serialize};

use crate::system::random;

/// The start of every token. It lets secret scanners and `quorate dev` tell ours from those of other services.
pub(crate) const TOKEN_PREFIX: &str = "quorate_session_";
/// The maximum length of a token. One with the longest policy, name and subject has about 3,500 bytes.
const TOKEN_BYTES_MAX: usize = 4096;
/// The length of a secret before it is encoded. It then has 40 characters, like those of AWS.
const SECRET_BYTES: usize = 20;

/// The facts about a session that logs show.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOrigin {
    /// The ID of the access key or the trust rule from which the session is derived.
    pub parent: Arc<str>,
    /// The name that the caller chose. It proves nothing.
    pub name: String,
    /// The verified subject, if the parent is a trust rule.
    pub subject: Option<ClaimText>,
}

/// The permission of a session to call `AssumeRole`. If every session had it, one could be renewed for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Chaining {
    /// The session cannot start another one.
    Denied,
    /// The session can start sessions that cannot start further ones.
    Allowed,
}

/// The properties of a session, apart from its keys. Its principal is that of its parent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionClaims {
    /// The parent and the name.
    pub origin: Arc<SessionOrigin>,
    /// The time from which the session starts no request.
    pub expires: WallTime,
    /// The document of a valid [`SessionPolicy`](super::SessionPolicy).
    pub policy: Option<String>,
    /// The permission to call `AssumeRole`.
    pub chaining: Chaining,
}

/// The temporary credentials of a new session.
#[derive(Debug, Clone)]
pub struct SessionCredentials {
    /// The random access key ID.
    pub key_id: String,
    /// The secret access key.
    pub secret: AccessSecret,
    /// The session token.
    pub token: AccessSecret,
}

/// The authenticated part of a token.
#[derive(Serialize, Deserialize)]
pub(super) struct TokenContents {
    pub(super) key_id: String,
    /// The ID of the context token key.
    pub(super) token_key: u8,
    pub(super) claims: SessionClaims,
}

impl SessionClaims {
    /// Returns credentials with these claims. `parent` is the credential that the origin names.
    #[must_use]
    pub fn issue(self, parent: &SigningCredential, token_key: TokenKey) -> SessionCredentials {
        assert_eq!(self.origin.parent, parent.id);
        // Like AWS's, the ID has 20 characters, and a prefix that marks it as temporary.
        let key_id = format!("ASIA{:016X}", u64::from_be_bytes(random()));
        let contents = TokenContents { key_id, token_key: token_key.id(), claims: self };
        let encoded = encode_control(&contents);
        let keys = DerivedKeys::new(&digest(&SHA256, &encoded), parent, token_key);
        let token = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode([&*encoded, keys.tag.as_ref()].concat()));
        SessionCredentials { key_id: contents.key_id, secret: keys.secret, token: AccessSecret::new(token) }
    }
}

/// A well-formed token whose tag has not been checked.
pub(super) struct UnverifiedToken {
    pub(super) contents: TokenContents,
    digest: Digest,
    tag: [u8; SHA256_OUTPUT_LEN],
}

impl UnverifiedToken {
    pub(super) fn decode(token: &[u8]) -> Option<Self> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(TOKEN_PREFIX.as_bytes())?).ok()?;
        let (encoded, tag) = bytes.split_last_chunk()?;
        let contents = decode_control(encoded, "session token").ok()?;
        Some(Self { contents, digest: digest(&SHA256, encoded), tag: *tag })
    }

    /// Returns the secret of the session, if the token was issued with these keys.
    pub(super) fn verify(&self, parent: &SigningCredential, token_key: TokenKey) -> Option<AccessSecret> {
        let keys = DerivedKeys::new(&self.digest, parent, token_key);
        constant_time::verify_slices_are_equal(keys.tag.as_ref(), &self.tag).is_ok().then_some(keys.secret)
    }
}

/// The tag and the secret that belong to the contents of a token.
struct DerivedKeys {
    tag: hmac::Tag,
    secret: AccessSecret,
}

impl DerivedKeys {
    fn new(contents: &Digest, parent: &SigningCredential, token_key: TokenKey) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        // An ID has no line break, so the parts cannot be confused.
        let parent = ["parent", &parent.id, parent.secret.expose()].join("\n");
        let parent_key = key(hmac::sign(&key(token_key.secret()), parent.as_bytes()).as_ref());
        let derive = |label: &[u8]| hmac::sign(&parent_key, &[label, contents.as_ref()].concat());
        let secret = AccessSecret::new(hex::encode(&derive(b"secret").as_ref()[..SECRET_BYTES]));
        Self { tag: derive(b"tag"), secret }
    }
}
