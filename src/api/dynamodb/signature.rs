//! Verification of AWS Signature Version 4 in the `Authorization` header.
//!
//! The signed hash is always that of the body as it was received. `x-amz-content-sha256` is an ordinary header, so
//! `UNSIGNED-PAYLOAD` cannot exempt a body. No error quotes a signature, whether received or expected.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use axum::http::request::Parts;
use quorate_frontend::sigv4::SigningKey;
use quorate_protocol::access::AccessSecret;
use quorate_protocol::types::WallTime;
use ring::digest::{self, Context, SHA256};

use crate::error::{Rejection, RequestError};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The largest difference between the date of a signature and the node's clock, as at AWS.
const SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum length of a credential in bytes: the longest key ID, and a scope with a long name for its region.
const CREDENTIAL_BYTES_MAX: usize = 256;
/// Maximum number of cached signing keys. A client needs a new one each day, and a miss costs four HMACs.
pub(crate) const SIGNING_KEYS_MAX: usize = 1024;

/// The parts of a signature that is well formed, but not yet verified.
pub(crate) struct Signature<'a> {
    pub(crate) key_id: &'a str,
    /// The key ID and the scope, separated by a slash.
    credential: &'a str,
    scope: &'a str,
    /// The value of `X-Amz-Date`.
    date: &'a str,
    signed_headers: &'a str,
    hex: &'a str,
}

impl<'a> Signature<'a> {
    /// Parses the signature in `headers`.
    pub(crate) fn parse(headers: &'a HeaderMap) -> Result<Self, RequestError> {
        let incomplete = |message: &str| Rejection::IncompleteSignature.with(message);
        let authorization = single_header(headers, "authorization")?
            .ok_or_else(|| Rejection::MissingToken.with("Request is missing Authentication Token"))?;
        let Some((ALGORITHM, parameters)) = authorization.split_once(' ') else {
            return Err(incomplete("the Authorization header must use the algorithm AWS4-HMAC-SHA256"));
        };
        let mut values = [("Credential", None), ("SignedHeaders", None), ("Signature", None)];
        for parameter in parameters.split([',', ' ']).filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or_default();
            let Some((_, slot @ None)) = values.iter_mut().find(|(known, _)| *known == name) else {
                return Err(incomplete("the Authorization header has an unknown or repeated parameter"));
            };
            *slot = Some(value);
        }
        let [credential, signed_headers, hex] = values.map(|(name, value)| {
            value.ok_or_else(|| incomplete(&format!("Authorization header requires '{name}' parameter.")))
        });
        let credential = credential?;
        let Some((key_id, scope)) = credential.split_once('/').filter(|_| credential.len() <= CREDENTIAL_BYTES_MAX)
        else {
            return Err(invalid_credential());
        };
        let date = single_header(headers, "x-amz-date")?
            .ok_or_else(|| incomplete("Authorization header requires existence of a 'X-Amz-Date' header."))?;
        Ok(Self { key_id, credential, scope, date, signed_headers: signed_headers?, hex: hex? })
    }

    /// Checks the scope, the list of signed headers and the date, none of which needs the secret or the body.
    pub(crate) fn validate(&self, headers: &HeaderMap, now: WallTime) -> Result<(), RequestError> {
        let signed_at = parse_date(self.date).ok_or_else(|| {
            Rejection::IncompleteSignature.with("X-Amz-Date must be in ISO-8601 'basic format', YYYYMMDDTHHMMSSZ")
        })?;
        let mut scope = self.scope.split('/');
        let [Some(day), Some(_region), Some(service), Some("aws4_request"), None] = [(); 5].map(|()| scope.next())
        else {
            return Err(invalid_credential());
        };
        if service != "dynamodb" {
            return Err(Rejection::InvalidSignature.with("Credential should be scoped to correct service: 'dynamodb'."));
        }
        if self.date.get(..8) != Some(day) {
            return Err(Rejection::InvalidSignature.with("Date in Credential scope does not match X-Amz-Date"));
        }
        self.validate_signed_headers(headers)?;
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now.as_millis());
        let date = self.date;
        // SDKs recognize clock skew by these words.
        let message = if signed_at + SKEW_MAX < now {
            let earliest = format_date(now - SKEW_MAX);
            format!("Signature expired: {date} is now earlier than {earliest} ({} - 15 min.)", format_date(now))
        } else if now + SKEW_MAX < signed_at {
            let latest = format_date(now + SKEW_MAX);
            format!("Signature not yet current: {date} is still later than {latest} ({} + 15 min.)", format_date(now))
        } else {
            return Ok(());
        };
        Err(Rejection::InvalidSignature.with(message))
    }

    fn validate_signed_headers(&self, headers: &HeaderMap) -> Result<(), RequestError> {
        let incomplete = |message: &str| Err(Rejection::IncompleteSignature.with(message));
        let names = self.signed_headers.split(';');
        // A name that is listed many times would make the node hash a large header as often.
        if !names.clone().is_sorted_by(|a, b| a < b) || self.signed_headers.bytes().any(|b| b.is_ascii_uppercase()) {
            return incomplete("SignedHeaders must be sorted, in lower case, and list no header twice");
        }
        if !names.clone().all(|name| headers.contains_key(name)) {
            return incomplete("SignedHeaders lists a header that the request lacks; a proxy may have removed it");
        }
        for required in ["host", "x-amz-target"] {
            single_header(headers, required)?;
            if !names.clone().any(|name| name == required) {
                return incomplete(&format!("'{required}' must be a 'SignedHeader' in the AWS Authorization."));
            }
        }
        Ok(())
    }

    /// Returns the string to sign for a request to the path `/` without a query.
    fn string_to_sign(&self, request: &Parts, body: &[u8]) -> Vec<u8> {
        let mut canonical = Context::new(&SHA256);
        canonical.update(request.method.as_str().as_bytes());
        canonical.update(b"\n/\n\n");
        for name in self.signed_headers.split(';') {
            canonical.update(name.as_bytes());
            for (index, value) in request.headers.get_all(name).iter().enumerate() {
                canonical.update(if index == 0 { b":" } else { b"," });
                let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                for (index, word) in words.enumerate() {
                    if index > 0 {
                        canonical.update(b" ");
                    }
                    canonical.update(word);
                }
            }
            canonical.update(b"\n");
        }
        let payload = to_hex(digest::digest(&SHA256, body));
        for part in [b"\n".as_slice(), self.signed_headers.as_bytes(), b"\n", &payload] {
            canonical.update(part);
        }
        [ALGORITHM.as_bytes(), self.date.as_bytes(), self.scope.as_bytes(), &to_hex(canonical.finish())].join(&b'\n')
    }
}

/// The signing keys of recent requests, by credential.
///
/// A cached key is used only if the access policy still has the secret from which it was derived, so it cannot outlive
/// a revocation. Only a valid signature adds a key, so a sender without a secret cannot evict any.
#[derive(Debug, Default)]
pub(crate) struct SigningKeyCache(RwLock<BTreeMap<String, (AccessSecret, SigningKey)>>);

impl SigningKeyCache {
    /// Checks that `signature` was made with `secret` for this request.
    pub(crate) fn verify(
        &self,
        signature: &Signature<'_>,
        secret: &AccessSecret,
        request: &Parts,
        body: &[u8],
    ) -> Result<(), RequestError> {
        let message = signature.string_to_sign(request, body);
        let check = |key: &SigningKey| match key.verify(&message, signature.hex) {
            true => Ok(()),
            false => Err(Rejection::InvalidSignature.with(
                "The request signature we calculated does not match the signature you provided. Check your secret \
                 key, and that no proxy changes the Host header.",
            )),
        };
        if let Some((cached, key)) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(signature.credential)
            && cached == secret
        {
            return check(key);
        }
        let key = SigningKey::derive(secret, signature.scope);
        check(&key)?;
        let mut keys = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if keys.len() >= SIGNING_KEYS_MAX {
            keys.clear();
        }
        keys.insert(signature.credential.to_owned(), (secret.clone(), key));
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.read().unwrap().len()
    }
}

/// Returns the value of a header that must not be repeated, because a proxy and the node might use different
/// occurrences.
pub(crate) fn single_header<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, RequestError> {
    let mut values = headers.get_all(name).iter();
    match (values.next().map(|value| value.to_str()), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(value)), None) => Ok(Some(value)),
        _ => Err(Rejection::IncompleteSignature.with(format!("the header {name} must occur once, and be ASCII"))),
    }
}

fn invalid_credential() -> RequestError {
    let message =
        format!("Credential must be KEY/DATE/REGION/dynamodb/aws4_request, in at most {CREDENTIAL_BYTES_MAX} bytes");
    Rejection::IncompleteSignature.with(message)
}

/// Parses a time of the form `20150830T123600Z`.
fn parse_date(text: &str) -> Option<SystemTime> {
    let &[y1, y2, y3, y4, m1, m2, d1, d2, b'T', h1, h2, i1, i2, s1, s2, b'Z'] = text.as_bytes() else { return None };
    let extended = [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b'T', h1, h2, b':', i1, i2, b':', s1, s2, b'Z'];
    humantime::parse_rfc3339(str::from_utf8(&extended).ok()?).ok()
}

/// Formats a time like `X-Amz-Date`.
pub(crate) fn format_date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "")
}

/// Encodes a SHA-256 digest in lower case.
pub(crate) fn to_hex(digest: impl AsRef<[u8]>) -> [u8; 64] {
    let mut hex = [0; 64];
    for (pair, byte) in hex.as_chunks_mut::<2>().0.iter_mut().zip(digest.as_ref()) {
        *pair = [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
    }
    hex
}
