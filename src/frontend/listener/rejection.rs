//! Error responses for connections that are rejected before a request reaches the router: plain HTTP on a TLS port, and
//! headers that exceed the header budget.

use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use quorate_protocol::wire::FailureCode;

use crate::error::{ApiError, ErrorCode};
use crate::response;

/// A function that builds the XML body of an S3 error response.
pub type S3ErrorEncoder = fn(code: &str, message: &str) -> String;

/// The body format of the error responses that a listener writes directly to a socket.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ErrorFormat {
    /// The JSON format of the HTTP API.
    Json,
    /// The XML format of the S3 API.
    S3(S3ErrorEncoder),
}

/// Encodes `error` as a complete HTTP/1.1 response with `Connection: close`.
pub(crate) fn encode_error_response(error: ApiError, format: ErrorFormat) -> Vec<u8> {
    let (content_type, body) = match format {
        ErrorFormat::Json => (response::JSON, error.to_body()),
        ErrorFormat::S3(encode) => {
            let code = match error.code {
                ErrorCode::Failed(FailureCode::Overloaded) => "SlowDown",
                _ => "InvalidRequest",
            };
            ("application/xml", encode(code, &error.message).into())
        }
    };
    let mut response = error.into_response(None);
    let status = response.status();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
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
