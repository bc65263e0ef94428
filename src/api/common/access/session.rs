//! Verified sessions, and the cache that spares a request the decoding of its token and its policy.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use quorate_protocol::access::{AccessSecret, SigningCredential};
use quorate_protocol::types::WallTime;
use quorate_protocol::version::TokenKey;
use quorate_protocol::wire::{Failure, FailureCode};
use xxhash_rust::xxh3::xxh3_128;

use super::session_policy::SessionPolicy;
use super::session_token::{Chaining, SessionOrigin, TokenContents, UnverifiedToken};
use crate::Authenticator;
use crate::sigv4::{SignatureError, SigningKey};

/// The memory of the cached sessions. It holds 10,000 with the largest policy, and is used only as sessions arrive.
const CACHE_BYTES_MAX: u64 = 48 << 20;
/// The memory of a session without its policy, most of which is its signing key.
const SESSION_BYTES: u64 = 2048;

/// A session whose token is authentic.
#[derive(Debug)]
pub struct Session {
    key_id: String,
    origin: Arc<SessionOrigin>,
    expires: WallTime,
    chaining: Chaining,
    policy: Option<SessionPolicy>,
    secret: AccessSecret,
    /// The credential and the context token key with which the token was verified.
    parent: SigningCredential,
    token_key: TokenKey,
    /// The latest signing key, with its scope. Sessions would flush the verifier's cache of these keys.
    signing_key: Mutex<Option<(String, SigningKey)>>,
    weight: u64,
}

impl Session {
    /// Returns the parent, the name and the subject.
    #[must_use]
    pub const fn origin(&self) -> &Arc<SessionOrigin> {
        &self.origin
    }

    /// Returns the permission to call `AssumeRole`.
    #[must_use]
    pub const fn chaining(&self) -> Chaining {
        self.chaining
    }

    pub(super) const fn policy(&self) -> Option<&SessionPolicy> {
        self.policy.as_ref()
    }

    pub(crate) const fn parent(&self) -> &SigningCredential {
        &self.parent
    }

    pub(crate) const fn secret(&self) -> &AccessSecret {
        &self.secret
    }

    /// Returns the session with this token and access key ID, if it may start a request now.
    pub(crate) fn find(backend: &dyn Authenticator, token: &[u8], key_id: &str) -> Result<Arc<Self>, SignatureError> {
        // A collision gains nothing: the request must still be signed with the secret of the session that it finds.
        let hash = xxh3_128(token);
        let cache = &backend.sessions().0;
        let session = match cache.get(&hash).filter(|cached| cached.key_id == key_id) {
            Some(cached) => cached.check_keys(backend).map(|()| cached)?,
            None => Self::verify(backend, token, key_id).inspect(|session| cache.insert(hash, session.clone()))?,
        };
        if backend.now() < session.expires { Ok(session) } else { Err(SignatureError::ExpiredSession) }
    }

    fn verify(backend: &dyn Authenticator, token: &[u8], key_id: &str) -> Result<Arc<Self>, SignatureError> {
        let token = UnverifiedToken::decode(token).filter(|token| token.contents.key_id == key_id);
        let token = token.ok_or(SignatureError::SessionToken)?;
        let (parent, token_key) = current_keys(backend, &token.contents.claims.origin, token.contents.token_key)?;
        let secret = token.verify(&parent, token_key).ok_or(SignatureError::SessionToken)?;
        let TokenContents { key_id, claims, .. } = token.contents;
        let policy = claims.policy.as_deref().map(SessionPolicy::parse).transpose();
        Ok(Arc::new(Self {
            key_id,
            origin: claims.origin,
            expires: claims.expires,
            chaining: claims.chaining,
            policy: policy.map_err(|_| SignatureError::SessionToken)?,
            secret,
            parent,
            token_key,
            signing_key: Mutex::default(),
            weight: SESSION_BYTES + claims.policy.map_or(0, |document| document.len() as u64),
        }))
    }

    /// Fails if the parent or the context token key of the session is no longer in effect.
    pub(super) fn check_keys(&self, backend: &dyn Authenticator) -> Result<(), SignatureError> {
        let (parent, token_key) = current_keys(backend, &self.origin, self.token_key.id())?;
        if parent == self.parent && token_key == self.token_key { Ok(()) } else { Err(SignatureError::SessionToken) }
    }

    /// Returns the signing key for `scope`, which has the form `DATE/REGION/SERVICE/aws4_request`.
    pub(crate) fn signing_key(&self, scope: &str) -> SigningKey {
        let mut latest = self.signing_key.lock();
        latest.take_if(|(cached, _)| cached != scope);
        latest.get_or_insert_with(|| (scope.to_owned(), SigningKey::derive(&self.secret, scope))).1.clone()
    }
}

/// Returns the keys from which those of a session are derived.
fn current_keys(
    backend: &dyn Authenticator,
    origin: &SessionOrigin,
    token_key: u8,
) -> Result<(SigningCredential, TokenKey), SignatureError> {
    let parent = backend.session_parent(&origin.parent).map_err(|failure| match failure.code {
        FailureCode::NotAllowed => SignatureError::SessionToken,
        _ => SignatureError::AccessKey(failure),
    })?;
    let view = backend.view().ok_or_else(|| SignatureError::AccessKey(Failure::uninitialized()))?;
    let token_key = view.token_keys.all().find(|key| key.id() == token_key);
    Ok((parent, token_key.ok_or(SignatureError::SessionToken)?))
}

/// The sessions of a node's recent requests, by the hash of their tokens. A hit skips no check that can change.
pub struct SessionCache(Cache<u128, Arc<Session>, SessionWeighter>);

impl Default for SessionCache {
    fn default() -> Self {
        let sessions_max = usize::try_from(CACHE_BYTES_MAX / SESSION_BYTES).expect("the number is small");
        Self(Cache::with_weighter(sessions_max, CACHE_BYTES_MAX, SessionWeighter))
    }
}

impl fmt::Debug for SessionCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionCache").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct SessionWeighter;

impl Weighter<u128, Arc<Session>> for SessionWeighter {
    fn weight(&self, _: &u128, session: &Arc<Session>) -> u64 {
        session.weight
    }
}
