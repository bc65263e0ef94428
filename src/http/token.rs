//! Bearer token authentication for local programs that access data.
//!
//! A loopback connection proves nothing, because every user of the machine and every web page in a local browser can
//! open one. The token proves that the program can read a file that is restricted to its own user (and the node's).

use std::fmt;
use std::fs::File;
use std::hint::black_box;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;

use crate::error::{ApiError, ErrorCode};

/// The minimum token length; shorter tokens could be guessed. For comparison, 128 bits take 22 characters in base64 and
/// 32 in hexadecimal.
const TOKEN_CHARACTERS_MIN: usize = 16;
/// The maximum token length. A longer file is almost certainly not a token file.
const TOKEN_CHARACTERS_MAX: usize = 512;
/// The file mode bits that grant access to the group or to other users.
const GROUP_OTHER_BITS: u32 = 0o077;

/// The `WWW-Authenticate` challenge for a request without a token.
const CHALLENGE: &str = "Bearer realm=\"quorate\"";
/// The `WWW-Authenticate` challenge for a request with a wrong token.
const CHALLENGE_INVALID_TOKEN: &str = "Bearer realm=\"quorate\", error=\"invalid_token\"";

/// An error loading the bearer token file, which the operator must fix. No state changed, and no message contains the
/// token.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum TokenError {
    /// The token file is missing or cannot be read.
    #[error(
        "cannot read the token file {0}: {source}; create one with `(umask 077; openssl rand -hex 32 > {0})`",
        path.display()
    )]
    Unreadable { path: PathBuf, source: io::Error },
    /// Other users can access the token file, and therefore the data.
    #[error("the token file {0} has mode {mode:04o}, so others can access it; run `chmod 600 {0}`", path.display())]
    Mode { path: PathBuf, mode: u32 },
    /// The token is too short, too long, or not entirely visible ASCII.
    #[error(
        "the token file {0} must contain one line of {TOKEN_CHARACTERS_MIN} to {TOKEN_CHARACTERS_MAX} visible \
         ASCII characters; create one with `(umask 077; openssl rand -hex 32 > {0})`",
        path.display()
    )]
    Malformed { path: PathBuf },
}

/// The secret that data requests must present in their `Authorization` header.
#[derive(Clone)]
pub(crate) struct BearerToken(Vec<u8>);

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(secret)")
    }
}

impl BearerToken {
    /// Loads the token from a file, which must be accessible only to its owner.
    pub(crate) fn read(path: &Path) -> Result<Self, TokenError> {
        let unreadable = |source| TokenError::Unreadable { path: path.to_owned(), source };
        let file = File::open(path).map_err(unreadable)?;
        let mode = file.metadata().map_err(unreadable)?.mode() & 0o7777;
        if mode & GROUP_OTHER_BITS != 0 {
            return Err(TokenError::Mode { path: path.to_owned(), mode });
        }
        let mut text = Vec::new();
        // Allow for a CRLF, plus one byte to detect a token that is too long.
        file.take(TOKEN_CHARACTERS_MAX as u64 + 3).read_to_end(&mut text).map_err(unreadable)?;
        let token = text.trim_ascii();
        let long_enough = (TOKEN_CHARACTERS_MIN..=TOKEN_CHARACTERS_MAX).contains(&token.len());
        if !long_enough || !token.iter().all(u8::is_ascii_graphic) {
            return Err(TokenError::Malformed { path: path.to_owned() });
        }
        Ok(Self(token.to_vec()))
    }

    /// Checks that a request has exactly one `Authorization` header and that it contains this token.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let mut presented = headers.get_all(AUTHORIZATION).iter();
        let (Some(value), None) = (presented.next(), presented.next()) else {
            let text = "data access requires the node's token; send exactly one header Authorization: Bearer TOKEN, \
                with the contents of http.data.token_file";
            return Err(ApiError::new(ErrorCode::NotAuthenticated(CHALLENGE), text));
        };
        let (scheme, token) = value.as_bytes().split_at_checked(7).unwrap_or_default();
        if scheme.eq_ignore_ascii_case(b"bearer ") && self.matches(token.trim_ascii()) {
            return Ok(());
        }
        let text = "invalid bearer token; send Authorization: Bearer TOKEN, with the contents of this node's \
             http.data.token_file";
        Err(ApiError::new(ErrorCode::NotAuthenticated(CHALLENGE_INVALID_TOKEN), text))
    }

    /// Compares `presented` with the token in time that depends only on the length, to prevent timing attacks.
    fn matches(&self, presented: &[u8]) -> bool {
        let differing = self.0.iter().zip(presented).fold(0, |seen, (a, b)| black_box(seen | (a ^ b)));
        self.0.len() == presented.len() && differing == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_token_matches() {
        let token = BearerToken(b"0123456789abcdef".to_vec());
        assert!(token.matches(b"0123456789abcdef"));
        for wrong in ["", "0", "0123456789abcdeF", "0123456789abcde", "0123456789abcdef0", "X123456789abcdef"] {
            assert!(!token.matches(wrong.as_bytes()), "{wrong}");
        }
        assert_eq!(format!("{token:?}"), "Token(secret)");
    }
}
