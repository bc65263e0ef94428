//! The checks that every signature passes, and the signing keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::hmac;
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hex::FromHex as _;
use parking_lot::RwLock;
use quorate_protocol::access::{AccessSecret, SigningCredential};

use super::{
    AwsService, SESSION_TOKEN, SKEW_MAX, Scope, Signature, SignatureError, SignedRequest, parse_date, to_system_time,
};
use crate::Authenticator;
use crate::access::{Session, Signer, TOKEN_PREFIX};

/// Maximum number of cached signing keys. A client needs a new one each day, and a miss costs four HMACs.
pub(super) const SIGNING_KEYS_MAX: usize = 1024;

/// The data that a signature covers.
pub enum SignedContent<'a> {
    /// A request, for a version 4 signature in a header or a URL.
    Request(SignedRequest<'a>),
    /// The encoded policy of a form, or the string to sign of a version 2 URL.
    Text(&'a [u8]),
}

/// The access key that a signature names.
enum NamedKey {
    Permanent(SigningCredential),
    Temporary(Arc<Session>),
}

/// The only way from a [`Signature`] to its [`Signer`].
#[derive(Debug)]
pub struct Verifier {
    backend: Arc<dyn Authenticator>,
    /// The signing keys of recent requests with permanent keys, by credential.
    ///
    /// A cached key is used only if the access policy still has the secret from which it was derived, so it cannot
    /// outlive a revocation. Only a valid signature adds a key, so a sender without one cannot evict any.
    keys: RwLock<BTreeMap<String, (AccessSecret, SigningKey)>>,
}

impl Verifier {
    /// Creates a verifier that uses the access keys and the corrected clock of `backend`.
    pub fn new(backend: Arc<dyn Authenticator>) -> Self {
        Self { backend, keys: RwLock::default() }
    }

    /// Makes the checks of [`Self::verify`] that need no content, so that a request can be refused before its body is
    /// read.
    pub fn validate(&self, signature: &Signature<'_>, headers: &HeaderMap) -> Result<(), SignatureError> {
        self.find_key(signature, headers).map(drop)
    }

    /// Checks that `signature` is valid now, and that its access key made it for `content`. Returns the signer and
    /// the signing key. `headers` must include those that were sent as parameters or form fields.
    pub fn verify(
        &self,
        signature: &Signature<'_>,
        headers: &HeaderMap,
        content: &SignedContent<'_>,
    ) -> Result<(Signer, SigningKey), SignatureError> {
        let named = self.find_key(signature, headers)?;
        let (signer, secret) = match &named {
            NamedKey::Permanent(credential) => (Signer::new(credential, None), &credential.secret),
            NamedKey::Temporary(session) => (Signer::new(session.parent(), Some(session.clone())), session.secret()),
        };
        let signing_key = |scope: &Scope<'_>, is_signer: &dyn Fn(&SigningKey) -> bool| match &named {
            NamedKey::Permanent(_) => self.signing_key(scope, secret, is_signer),
            NamedKey::Temporary(session) => Some(session.signing_key(scope.text)).filter(is_signer),
        };
        let key = match (&signature.scope, content) {
            (Some(scope), SignedContent::Request(request)) => {
                signing_key(scope, &|key| request.matches(signature, scope, key))
            }
            (Some(scope), SignedContent::Text(text)) => signing_key(scope, &|key| key.verify(text, signature.encoded)),
            (None, SignedContent::Text(text)) => {
                let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.expose().as_bytes());
                let tag = STANDARD.decode(signature.encoded).unwrap_or_default();
                hmac::verify(&key, text, &tag).is_ok().then_some(SigningKey(Arc::new(key)))
            }
            (None, SignedContent::Request(_)) => None,
        };
        Ok((signer, key.ok_or(SignatureError::Mismatch)?))
    }

    /// Returns the access key, if a signature with these claims may use it now.
    fn find_key(&self, signature: &Signature<'_>, headers: &HeaderMap) -> Result<NamedKey, SignatureError> {
        let now = to_system_time(self.backend.now());
        if let Some(scope) = &signature.scope {
            validate_scope(scope, signature.service, now)?;
        }
        if signature.expires.is_some_and(|expires| expires < now) {
            return Err(SignatureError::Expired);
        }
        // Test suites send emulators a placeholder, or the token of a developer's real account.
        let is_ignored = |token: &[u8]| {
            token.is_empty() || self.backend.is_development() && !token.starts_with(TOKEN_PREFIX.as_bytes())
        };
        let mut tokens = headers.get_all(SESSION_TOKEN).iter().filter(|token| !is_ignored(token.as_bytes()));
        let key_id = signature.key_id;
        match (tokens.next(), tokens.next()) {
            (None, _) => self.backend.access_key(key_id).map(NamedKey::Permanent).map_err(SignatureError::AccessKey),
            (Some(token), None) => Session::find(&*self.backend, token.as_bytes(), key_id).map(NamedKey::Temporary),
            (Some(_), Some(_)) => Err(SignatureError::SessionToken),
        }
    }

    /// Returns the key for `scope`, if it `is_signer`.
    pub(super) fn signing_key(
        &self,
        scope: &Scope<'_>,
        secret: &AccessSecret,
        is_signer: &dyn Fn(&SigningKey) -> bool,
    ) -> Option<SigningKey> {
        let cached = match self.keys.read().get(scope.credential) {
            Some((cached, key)) if cached == secret => Some(key.clone()),
            _ => None,
        };
        let is_new = cached.is_none();
        let key = cached.unwrap_or_else(|| SigningKey::derive(secret, scope.text));
        if !is_signer(&key) {
            return None;
        }
        if is_new {
            let mut keys = self.keys.write();
            if keys.len() >= SIGNING_KEYS_MAX {
                keys.clear();
            }
            keys.insert(scope.credential.to_owned(), (secret.clone(), key.clone()));
        }
        Some(key)
    }

    #[cfg(test)]
    pub(super) fn cached_keys(&self) -> usize {
        self.keys.read().len()
    }
}

/// Checks that the signing key of `scope` is one for `service`, and may be used at the time `now`.
fn validate_scope(scope: &Scope<'_>, service: AwsService, now: SystemTime) -> Result<(), SignatureError> {
    let signed_at = parse_date(scope.date).ok_or(SignatureError::InvalidDate)?;
    if scope.service != service.name() {
        return Err(SignatureError::WrongService(service));
    }
    if scope.date.get(..8) != Some(scope.day) {
        parse_date(&format!("{}T000000Z", scope.day)).ok_or(SignatureError::InvalidScopeDate)?;
        return Err(SignatureError::WrongScopeDate);
    }
    match scope.lifetime {
        _ if now + SKEW_MAX < signed_at => Err(SignatureError::TooNew { signed_at, now }),
        None if signed_at + SKEW_MAX < now => Err(SignatureError::TooOld { signed_at, now }),
        Some(lifetime) if signed_at + lifetime < now => Err(SignatureError::Expired),
        _ => Ok(()),
    }
}

/// The key that made a signature. In version 4, it is valid for one day, region and service.
///
/// Every request clones it from the cache, and an `hmac::Key` is over a kilobyte in size.
#[derive(Debug, Clone)]
pub struct SigningKey(Arc<hmac::Key>);

impl SigningKey {
    /// Derives the key for `scope`, which has the form `DATE/REGION/SERVICE/aws4_request`.
    pub(crate) fn derive(secret: &AccessSecret, scope: &str) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let root = key(format!("AWS4{}", secret.expose()).as_bytes());
        Self(Arc::new(scope.split('/').fold(root, |parent, part| key(hmac::sign(&parent, part.as_bytes()).as_ref()))))
    }

    /// Returns whether `signature` is the hexadecimal signature of `message`. The comparison takes constant time.
    pub(super) fn verify(&self, message: &[u8], signature: &str) -> bool {
        <[u8; 32]>::from_hex(signature).is_ok_and(|signature| hmac::verify(&self.0, message, &signature).is_ok())
    }
}
