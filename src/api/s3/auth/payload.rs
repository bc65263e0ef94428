//! The ways in which a version 4 signature covers the body of a request.

use std::io;

use aws_lc_rs::digest::{Context, SHA256};
use axum::http::HeaderMap;
use futures_util::{TryStreamExt as _, stream};
use quorate_frontend::sigv4::{ALGORITHM, Signature, is_hex_digest};

use crate::error::{S3Result, s3_error};
use crate::request::BodyStream;

/// The header that carries the SHA-256 hash or the encoding of a request body.
pub(super) const CONTENT_SHA256: &str = "x-amz-content-sha256";
pub(super) const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// The meaning of the [`CONTENT_SHA256`] header.
pub(super) enum Payload {
    Unsigned,
    /// The body has this hash.
    Hashed(String),
    /// The body has the `aws-chunked` encoding.
    Chunked {
        is_signed: bool,
        has_trailer: bool,
    },
}

impl Payload {
    /// Parses the header. Also returns the text that stands for the body in `signature`.
    pub(super) fn parse<'a>(headers: &'a HeaderMap, signature: &Signature<'_>) -> S3Result<(Self, &'a str)> {
        let text = match headers.get(CONTENT_SHA256) {
            Some(value) => value.to_str().unwrap_or_default(),
            None if signature.is_presigned() => UNSIGNED_PAYLOAD,
            None => return Err(s3_error!(InvalidRequest, "missing header: {CONTENT_SHA256}")),
        };
        let payload = match text {
            UNSIGNED_PAYLOAD => Self::Unsigned,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Self::Chunked { is_signed: false, has_trailer: true },
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" => Self::Chunked { is_signed: true, has_trailer: false },
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => Self::Chunked { is_signed: true, has_trailer: true },
            "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD" | "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD-TRAILER" => {
                return Err(s3_error!(InvalidRequest, "{text} is not supported; sign with {ALGORITHM}"));
            }
            _ if is_hex_digest(text) => Self::Hashed(text.to_owned()),
            _ => return Err(s3_error!(SignatureDoesNotMatch, "invalid header: {CONTENT_SHA256}")),
        };
        match (signature.is_presigned(), payload) {
            (true, Self::Chunked { .. }) => {
                Err(s3_error!(InvalidRequest, "a presigned URL does not support {text}; send the body unencoded"))
            }
            (true, payload) => Ok((payload, UNSIGNED_PAYLOAD)),
            (false, payload) => Ok((payload, text)),
        }
    }
}

/// Returns the length that a request declares for the data of an `aws-chunked` body.
pub(super) fn decoded_length(headers: &HeaderMap) -> S3Result<Option<u64>> {
    let length = headers.get(DECODED_LENGTH).map(|value| value.to_str().unwrap_or_default().parse());
    length.transpose().map_err(|_| s3_error!(InvalidRequest, "invalid header: {DECODED_LENGTH}"))
}

/// Returns a body that fails in place of its end unless it has the hash `expected`.
pub(super) fn verify_hash(body: BodyStream, expected: String) -> BodyStream {
    let state = (body, Context::new(&SHA256), expected);
    Box::pin(stream::try_unfold(state, |(mut body, mut hasher, expected)| async move {
        if let Some(bytes) = body.try_next().await? {
            hasher.update(&bytes);
            return Ok(Some((bytes, (body, hasher, expected))));
        }
        if hex::encode(hasher.finish()) == expected {
            return Ok(None);
        }
        Err(io::Error::other(s3_error!(
            XAmzContentSHA256Mismatch,
            "The provided '{CONTENT_SHA256}' header does not match what was computed."
        )))
    }))
}
