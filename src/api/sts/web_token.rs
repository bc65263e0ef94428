//! The verification of OIDC tokens, which are JSON Web Tokens (RFC 7519).
//!
//! Before its signature is verified, a token only selects a stored issuer and one of that issuer's keys. The key
//! decides the algorithm, and the headers that point to other keys (`jku`, `x5u`, `jwk`) are ignored.

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::{Algorithm, Header, Validation, decode, decode_header};
use quorate_protocol::access::{ClaimText, WebIdentity};
use quorate_protocol::types::WallTime;
use serde::Deserialize;

use crate::error::{ErrorCode, StsError};
use crate::key_set::KeySet;

/// The maximum size of a token. Those of Kubernetes and GitHub have under 2 KiB.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// The tolerated difference between the clocks of an issuer and a node, in seconds.
const LEEWAY_SECONDS: f64 = 60.0;

/// The claims that matter. Times are in seconds since 1970, and may have a fraction.
#[derive(Deserialize)]
struct Claims {
    iss: ClaimText,
    sub: ClaimText,
    aud: Audience,
    exp: f64,
    nbf: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

/// A well-formed token that has not been verified. It is not `Debug`, so it cannot be logged.
pub(crate) struct WebToken<'a> {
    text: &'a str,
    header: Header,
    issuer: ClaimText,
}

fn invalid(reason: impl Into<String>) -> StsError {
    ErrorCode::InvalidIdentityToken.with(reason)
}

impl<'a> WebToken<'a> {
    /// Decodes a token. SDKs send the contents of its file, with any line break.
    pub(crate) fn decode(text: &'a str) -> Result<Self, StsError> {
        let text = text.trim();
        if text.len() > TOKEN_BYTES_MAX {
            return Err(invalid(format!("the token has {} bytes, but the limit is {TOKEN_BYTES_MAX}", text.len())));
        }
        // The library's errors can quote the token.
        let header =
            decode_header(text).ok().filter(|header| matches!(header.alg, Algorithm::RS256 | Algorithm::ES256));
        let header = header.ok_or_else(|| invalid("the token is not a whole JWT with the algorithm RS256 or ES256"))?;
        let Claims { iss, .. } = insecure_decode_claims(text).map_err(|_| {
            invalid("the token needs the claims iss and sub with up to 255 bytes of text, and the claims aud and exp")
        })?;
        Ok(Self { text, header, issuer: iss })
    }

    /// Returns the issuer that the token claims.
    pub(crate) const fn issuer(&self) -> &ClaimText {
        &self.issuer
    }

    pub(crate) fn key_id(&self) -> Option<&str> {
        self.header.kid.as_deref()
    }

    /// Returns the identity, if one of the issuer's `keys` has signed the token, and it is valid at the time `now`.
    pub(crate) fn verify(&self, keys: &KeySet, now: WallTime) -> Result<WebIdentity, StsError> {
        let mut candidates = keys.find(self.key_id()).peekable();
        let unknown = "the issuer has no key with the kid of the token; update it with `quorate access issuer add`";
        candidates.peek().ok_or_else(|| invalid(unknown))?;
        let verified = candidates.find_map(|key| {
            // The library would read the uncorrected clock. The audience depends on the trust rule.
            let validation = Validation { validate_exp: false, validate_aud: false, ..Validation::new(key.algorithm) };
            decode::<Claims>(self.text, &key.key, &validation).ok()
        });
        let Claims { iss, sub, aud, exp, nbf } =
            verified.ok_or_else(|| invalid("the signature of the token does not match the key of its issuer"))?.claims;
        let now = now.as_millis() as f64 / 1000.0;
        if exp + LEEWAY_SECONDS <= now {
            return Err(
                ErrorCode::ExpiredWebToken.with(format!("the token expired {:.0} s ago; get a new one", now - exp))
            );
        }
        if let Some(start) = nbf.filter(|start| now + LEEWAY_SECONDS < *start) {
            return Err(invalid(format!("the token is valid only in {:.0} s; check the issuer's clock", start - now)));
        }
        let audiences = match aud {
            Audience::One(audience) => vec![audience],
            Audience::Several(audiences) => audiences,
        };
        Ok(WebIdentity { issuer: iss, audiences, subject: sub })
    }
}
