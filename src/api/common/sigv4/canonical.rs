//! The canonical form of a request, whose hash is signed.

use std::borrow::Cow;

use aws_lc_rs::digest::{Context, SHA256};
use axum::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::{ALGORITHM, AwsService, Scope, Signature, SigningKey, is_hex_digest, sorted};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// Decodes a part of a URL as AWS does: `+` is a space even in a path, and only `%2B` is a plus.
///
/// An API must decode its path with this function, so that a signature covers the key on which the request acts.
#[must_use]
pub fn url_decode_bytes(text: &str) -> Vec<u8> {
    percent_decode_str(&text.replace('+', " ")).collect()
}

/// The parts of a request that a signature covers.
pub struct SignedRequest<'a> {
    /// The method, the path and the headers. The path is not normalized, because `a//b` and `a/../b` are keys in S3.
    pub head: &'a Parts,
    /// The decoded parameters. The API passes those on which it acts, so that two parsers cannot disagree.
    pub query: &'a [(String, String)],
    /// The [digest](super::hex_digest) of the body, or the keyword that replaces it.
    pub payload: &'a str,
}

impl SignedRequest<'_> {
    /// Returns whether `key` made `signature` for this request.
    pub(super) fn matches(&self, signature: &Signature<'_>, scope: &Scope<'_>, key: &SigningKey) -> bool {
        if signature.service == AwsService::S3 && !is_hex_digest(signature.encoded) {
            return false;
        }
        // The lookup ignores case, so other spellings could list one large header many times.
        let is_present =
            |name: &&str| !name.bytes().any(|byte| byte.is_ascii_uppercase()) && self.head.headers.contains_key(*name);
        if !signature.signed_headers.iter().all(is_present) {
            return false;
        }
        let matches_path = |path: &str| {
            let lines = [ALGORITHM, scope.date, scope.text, &self.hash(signature, path)];
            key.verify(lines.join("\n").as_bytes(), signature.encoded)
        };
        let sent = self.head.uri.path();
        let decoded = url_decode_bytes(sent);
        let canonical = Cow::from(percent_encode(&decoded, ESCAPED_IN_PATH));
        // Some clients sign the path as they send it, for example with `=` unescaped. Both forms name the same key,
        // unless the path has a `+`, by which such a client may mean a plus.
        matches_path(&canonical) || (sent != canonical && !sent.contains('+') && matches_path(sent))
    }

    fn hash(&self, signature: &Signature<'_>, path: &str) -> String {
        let mut hasher = Context::new(&SHA256);
        for part in [self.head.method.as_str(), "\n", path, "\n", &self.canonical_query(signature), "\n"] {
            hasher.update(part.as_bytes());
        }
        let sent = &signature.signed_headers;
        // In a URL, the list is itself signed, and gives the order that the signer used.
        let names = if signature.is_presigned() { Cow::from(sent) } else { sorted(sent) };
        for name in names.iter() {
            hasher.update(name.as_bytes());
            for (index, value) in self.head.headers.get_all(*name).iter().enumerate() {
                hasher.update(if index == 0 { b":" } else { b"," });
                hash_header_value(&mut hasher, signature.service, value.as_bytes());
            }
            hasher.update(b"\n");
        }
        let list = names.iter().flat_map(|name| [";", name]).skip(1);
        for part in std::iter::once("\n").chain(list).chain(["\n", self.payload]) {
            hasher.update(part.as_bytes());
        }
        hex::encode(hasher.finish())
    }

    fn canonical_query(&self, signature: &Signature<'_>) -> String {
        let escape = |text: &str| percent_encode(text.as_bytes(), ESCAPED).to_string();
        let signed = self.query.iter().filter(|(name, _)| !(signature.is_presigned() && name == "X-Amz-Signature"));
        let mut pairs: Vec<_> = signed.map(|(name, value)| [escape(name), escape(value)]).collect();
        pairs.sort_unstable();
        pairs.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&")
    }
}

/// Hashes the words of a header value with single spaces between them.
fn hash_header_value(hasher: &mut Context, service: AwsService, value: &[u8]) {
    // Most values are one word, and a session token is a long one. This loop has no branch, so it is vectorized.
    if value.iter().fold(true, |is_word, byte| is_word & byte.is_ascii_graphic()) {
        return hasher.update(value);
    }
    let add_word = |(index, word): (usize, &[u8])| {
        if index > 0 {
            hasher.update(b" ");
        }
        hasher.update(word);
    };
    match (service, str::from_utf8(value)) {
        // File names contain non-ASCII spaces, which the SDKs for Python and JavaScript also replace.
        (AwsService::S3, Ok(text)) => text.split_whitespace().map(str::as_bytes).enumerate().for_each(add_word),
        _ => value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).enumerate().for_each(add_word),
    }
}
