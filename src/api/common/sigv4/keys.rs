//! The signing keys of AWS Signature Version 4.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

use quorate_protocol::access::AccessSecret;
use ring::hmac;

use super::{Credential, Signature, SignatureError, SignedRequest};

/// Maximum number of cached signing keys. A client needs a new one each day, and a miss costs four HMACs.
pub(super) const SIGNING_KEYS_MAX: usize = 1024;

/// The signing keys of recent requests, by credential.
///
/// A cached key is used only if the access policy still has the secret from which it was derived, so it cannot outlive
/// a revocation. Only a valid signature adds a key, so a sender without one cannot evict any.
#[derive(Debug, Default)]
pub struct SigningKeyCache(RwLock<BTreeMap<String, (AccessSecret, SigningKey)>>);

impl SigningKeyCache {
    /// Checks that `signature` was made with `secret` for `request`, and returns its key. The caller must also
    /// [validate](Signature::validate) the signature.
    pub fn verify(
        &self,
        signature: &Signature<'_>,
        secret: &AccessSecret,
        request: &SignedRequest<'_>,
    ) -> Result<SigningKey, SignatureError> {
        self.check(&signature.credential, secret, &|key| request.matches(signature, key))
    }

    /// Checks that `signature` was made with `secret` for the encoded policy of a form.
    pub fn verify_policy(
        &self,
        credential: &Credential<'_>,
        secret: &AccessSecret,
        policy: &[u8],
        signature: &str,
    ) -> Result<(), SignatureError> {
        self.check(credential, secret, &|key| key.verify(policy, signature)).map(drop)
    }

    fn check(
        &self,
        credential: &Credential<'_>,
        secret: &AccessSecret,
        is_signer: &dyn Fn(&SigningKey) -> bool,
    ) -> Result<SigningKey, SignatureError> {
        let cached = match self.0.read().unwrap_or_else(PoisonError::into_inner).get(credential.text) {
            Some((cached, key)) if cached == secret => Some(key.clone()),
            _ => None,
        };
        let is_new = cached.is_none();
        let key = cached.unwrap_or_else(|| SigningKey::derive(secret, credential.scope));
        if !is_signer(&key) {
            return Err(SignatureError::Mismatch);
        }
        if is_new {
            let mut keys = self.0.write().unwrap_or_else(PoisonError::into_inner);
            if keys.len() >= SIGNING_KEYS_MAX {
                keys.clear();
            }
            keys.insert(credential.text.to_owned(), (secret.clone(), key.clone()));
        }
        Ok(key)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.read().unwrap().len()
    }
}

/// The key that signs requests for one day, region and service.
#[derive(Debug, Clone)]
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// Derives the key for `scope`, which has the form `DATE/REGION/SERVICE/aws4_request`.
    fn derive(secret: &AccessSecret, scope: &str) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let root = key(format!("AWS4{}", secret.expose()).as_bytes());
        Self(scope.split('/').fold(root, |parent, part| key(hmac::sign(&parent, part.as_bytes()).as_ref())))
    }

    /// Returns whether `signature` is the hexadecimal signature of `message`. The comparison takes constant time.
    pub(super) fn verify(&self, message: &[u8], signature: &str) -> bool {
        decode_signature(signature).is_some_and(|signature| hmac::verify(&self.0, message, &signature).is_ok())
    }
}

fn decode_signature(text: &str) -> Option<[u8; 32]> {
    let digits: &[u8; 64] = text.as_bytes().try_into().ok()?;
    let value = |digit: u8| char::from(digit).to_digit(16);
    let mut bytes = [0; 32];
    for (byte, [high, low]) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = u8::try_from(value(*high)? * 16 + value(*low)?).ok()?;
    }
    Some(bytes)
}
