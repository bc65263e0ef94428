//! Generation of bearer tokens, S3 access keys and the secrets of trust rules, and hashing of tokens.

use aws_lc_rs::digest::{SHA256, digest};
use quorate_protocol::access::{AccessSecret, TokenHash};

use crate::authority::{AuthorityError, random};

/// Generates a bearer token with 256 random bits. Its prefix lets secret scanners recognize it.
///
/// # Errors
/// Returns [`AuthorityError::Entropy`] if the OS random number generator fails.
pub fn generate_token() -> Result<AccessSecret, AuthorityError> {
    Ok(AccessSecret::new(format!("quorate_{:032x}{:032x}", random()?, random()?)))
}

/// Generates the ID and the secret of an S3 access key. They have 20 and 40 characters, like those of AWS.
///
/// # Errors
/// Returns [`AuthorityError::Entropy`] if the OS random number generator fails.
pub fn generate_access_key() -> Result<(String, AccessSecret), AuthorityError> {
    let secret = format!("{:032x}{:08x}", random()?, random()? >> 96);
    Ok((format!("Q{:019X}", random()? >> 52), AccessSecret::new(secret)))
}

/// Generates the number in the ID of a trust rule, and its secret with 256 random bits.
///
/// # Errors
/// Returns [`AuthorityError::Entropy`] if the OS random number generator fails.
pub fn generate_trust_secret() -> Result<(u64, AccessSecret), AuthorityError> {
    let nonce = u64::try_from(random()? >> 64).expect("64 bits remain");
    Ok((nonce, AccessSecret::new(format!("{:032x}{:032x}", random()?, random()?))))
}

/// Returns the hash under which a bearer token is stored. Tokens are random, so they need no salt or slow hash.
#[must_use]
pub fn hash_token(token: &str) -> TokenHash {
    TokenHash::new(digest(&SHA256, token.as_bytes()).as_ref().try_into().expect("a SHA-256 hash has 32 bytes"))
}
