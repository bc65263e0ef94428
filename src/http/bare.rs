//! The answers that hyper gives by itself, put into words.
//!
//! What cannot be parsed never reaches the router: hyper answers with a bare status and closes. A person who mistyped a
//! header would see nothing at all. hyper has no place for another text, but its answers pass through this stream:
//!
//! ```text
//!   hyper -> "HTTP/1.1 400 Bad Request .. content-length: 0" -> Worded -> the same status with a body as every error
//! ```
//!
//! Invariant: only what hyper says by itself is changed. A value may have the very same bytes, so it is not they that
//! decide: everything that the router answered must have left before ([`ConnectionActivity::is_flushed`]).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use quorate_protocol::wire::FailureCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{ApiError, ErrorCode};
use crate::limits::{HEADER_BYTES_MAX, HEADERS_MAX};
use crate::listener::activity::ConnectionActivity;
use crate::response;

/// In what an error is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorFormat {
    /// As every error of the HTTP door.
    Json,
    /// As Amazon's S3 does.
    S3,
}

/// How every answer with an error of the client's begins.
const CLIENT_ERROR_PREFIX: &[u8] = b"HTTP/1.1 4";

/// A stream whose bare answers have a text.
#[derive(Debug)]
pub(crate) struct ErrorBodyStream<T> {
    stream: T,
    activity: Arc<ConnectionActivity>,
    format: ErrorFormat,
    /// What is said instead of what hyper says, as far as it has not left.
    replacement: Vec<u8>,
}

impl<T> ErrorBodyStream<T> {
    pub(crate) const fn new(stream: T, activity: Arc<ConnectionActivity>, format: ErrorFormat) -> Self {
        Self { stream, activity, format, replacement: Vec::new() }
    }

    pub(crate) fn into_inner(self) -> T {
        self.stream
    }
}

impl<T: AsyncWrite + Unpin> ErrorBodyStream<T> {
    /// Says it in words, if these bytes are a bare answer; they count as written when the words are.
    fn poll_replacement(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Option<Poll<io::Result<usize>>> {
        if self.replacement.is_empty() {
            if !bytes.starts_with(CLIENT_ERROR_PREFIX) || !self.activity.is_flushed() {
                return None;
            }
            let status = bytes.get(CLIENT_ERROR_PREFIX.len() - 1..CLIENT_ERROR_PREFIX.len() + 2)?;
            self.replacement = response_for_status(StatusCode::from_bytes(status).ok()?, self.format)?;
        }
        while !self.replacement.is_empty() {
            let written = match Pin::new(&mut self.stream).poll_write(cx, &self.replacement) {
                Poll::Ready(Ok(0)) => return Some(Poll::Ready(Err(io::ErrorKind::WriteZero.into()))),
                Poll::Ready(Ok(written)) => written,
                other => return Some(other),
            };
            self.replacement.drain(..written);
        }
        Some(Poll::Ready(Ok(bytes.len())))
    }
}

/// A whole answer; none for a status that hyper does not give by itself.
fn response_for_status(status: StatusCode, format: ErrorFormat) -> Option<Vec<u8>> {
    let error = match status {
        StatusCode::BAD_REQUEST => ApiError::failed(
            FailureCode::BadInput,
            "this is no HTTP/1.1 request: its first line or a header is malformed; nothing was done",
        ),
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE | StatusCode::URI_TOO_LONG => ApiError::new(
            ErrorCode::HeadersTooLarge,
            format!(
                "the request has more than {HEADERS_MAX} headers, or its target and headers more than \
                 {HEADER_BYTES_MAX} bytes; nothing was done; send fewer"
            ),
        ),
        _ => return None,
    };
    Some(encode_error_response(error, format))
}

/// The whole answer to somebody whose request never reached the router, and the last one.
pub(crate) fn encode_error_response(error: ApiError, format: ErrorFormat) -> Vec<u8> {
    let (status, code) = (error.code.status(), error.code);
    let body = match format {
        ErrorFormat::Json => error.to_body(),
        ErrorFormat::S3 => s3_error(s3_code(code), &error.message).into(),
    };
    let mut response = error.into_response(None);
    let headers = response.headers_mut();
    if format == ErrorFormat::S3 {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    }
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    response::set_common_headers(headers);
    let mut encoded = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n", body.len()).into_bytes();
    for (name, value) in &*headers {
        encoded.extend_from_slice(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    encoded.extend_from_slice(b"\r\n");
    encoded.extend_from_slice(&body);
    encoded
}

/// The body of an answer with an error, as S3 has it.
#[must_use]
pub fn s3_error(code: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>{code}</Code><Message>{text}</Message></Error>")
}

/// What S3 calls a refusal that no request reached the router with.
const fn s3_code(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::HeadersTooLarge => "RequestHeaderSectionTooLarge",
        ErrorCode::Failed(FailureCode::Overloaded) => "SlowDown",
        _ => "InvalidRequest",
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ErrorBodyStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ErrorBodyStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.poll_replacement(cx, bytes) {
            Some(result) => result,
            None => Pin::new(&mut self.stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // A head is in one piece, and has nothing before it.
        let first = slices.iter().find(|slice| !slice.is_empty());
        match first.and_then(|first| self.poll_replacement(cx, first)) {
            Some(result) => result,
            None => Pin::new(&mut self.stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.activity.on_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
