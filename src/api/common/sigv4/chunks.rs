//! The signatures of the chunks and trailers of an `aws-chunked` body.

use axum::http::{HeaderMap, HeaderName};

use super::{ALGORITHM, Signature, SignatureError, SigningKey, hex_digest, is_hex_digest};

/// A chain of signatures that starts with that of the request. Each covers the previous one, so chunks cannot be
/// reordered, skipped or taken from another request. The caller must detect a body that ends early.
pub struct ChunkVerifier {
    key: SigningKey,
    /// The date and the scope, on two lines.
    context: String,
    previous: String,
}

impl ChunkVerifier {
    /// Starts a chain. `key` is the result of [verifying](super::Verifier::verify) `signature`.
    ///
    /// # Panics
    /// Panics if `signature` has version 2.
    #[must_use]
    pub fn new(signature: &Signature<'_>, key: SigningKey) -> Self {
        let scope = signature.scope.expect("only version 4 signs chunks");
        Self { key, context: format!("{}\n{}", scope.date, scope.text), previous: signature.encoded.to_owned() }
    }

    /// Checks the signature of the next chunk.
    pub fn verify_chunk(&mut self, data: &[u8], signature: &str) -> Result<(), SignatureError> {
        self.verify("PAYLOAD", &format!("{}\n{}", hex_digest(&[]), hex_digest(data)), signature)
    }

    /// Checks the signature of the trailers that follow the last chunk.
    pub fn verify_trailers(&mut self, trailers: &HeaderMap, signature: &str) -> Result<(), SignatureError> {
        let mut names: Vec<_> = trailers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let mut lines = Vec::new();
        for name in names {
            for value in trailers.get_all(name) {
                lines.extend([name.as_bytes(), b":", value.as_bytes(), b"\n"]);
            }
        }
        self.verify("TRAILER", &hex_digest(&lines.concat()), signature)
    }

    fn verify(&mut self, kind: &str, digests: &str, signature: &str) -> Result<(), SignatureError> {
        let message = format!("{ALGORITHM}-{kind}\n{}\n{}\n{digests}", self.context, self.previous);
        if !is_hex_digest(signature) || !self.key.verify(message.as_bytes(), signature) {
            return Err(SignatureError::Mismatch);
        }
        signature.clone_into(&mut self.previous);
        Ok(())
    }
}
