//! S3 error responses, with the detail elements that clients expect from AWS.
//!
//! The server uses its own message where AWS has none or a less helpful one.

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use quick_xml::escape::partial_escape;
use quorate_protocol::types::shorten;
use quorate_protocol::wire::{Failure, FailureCode};

use crate::error::S3Error;
use crate::xml::{DECLARATION, needs_reference};

/// The maximum length of an element. Messages quote the request, and errors reserve no memory. The longest key fits.
const TEXT_BYTES_MAX: usize = 1200;

/// Returns the text of an element of an error, without its middle if it is too long.
pub(super) fn bounded(text: &str) -> String {
    shorten(text.to_owned(), TEXT_BYTES_MAX)
}

/// Builds the response for an error.
pub(super) fn error_response(error: &S3Error, path: &str, request_id: &str) -> Response {
    let mut elements = vec![("Code", error.code.as_str()), ("Message", &error.message)];
    elements.extend(error.details.iter().map(|(name, text)| (*name, text.as_str())));
    elements.extend([("Resource", path), ("RequestId", request_id)]);
    let mut response = Response::new(Body::from(encode(&elements)));
    *response.status_mut() = error.status;
    *response.headers_mut() = error.headers.as_deref().cloned().unwrap_or_default();
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, 1.into());
    }
    response
}

/// Builds the response for an error of the listener, which occurs before a request is parsed.
pub(super) fn listener_error(failure: &Failure) -> Response<Bytes> {
    let response = Response::builder().header(CONTENT_TYPE, "application/xml");
    let (response, code) = match failure.code {
        FailureCode::Overloaded => (response.status(StatusCode::TOO_MANY_REQUESTS).header(RETRY_AFTER, 1), "SlowDown"),
        _ => (response.status(StatusCode::BAD_REQUEST), "InvalidRequest"),
    };
    response.body(encode(&[("Code", code), ("Message", &failure.message)]).into()).expect("the headers are valid")
}

fn encode(elements: &[(&str, &str)]) -> String {
    let mut xml = format!("{DECLARATION}<Error>");
    for (name, text) in elements {
        // A client that cannot parse a control character would also miss the error code.
        let text = bounded(text).replace(needs_reference, "?");
        xml.extend(["<", name, ">", &partial_escape(text), "</", name, ">"]);
    }
    xml + "</Error>"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::s3_error;

    #[tokio::test]
    async fn error_details_become_xml_elements() {
        let response = error_response(&s3_error!(NoSuchKey, "None.").detail("Key", "<a>\u{1}"), "/b/k", "7");
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let expected = "<Error><Code>NoSuchKey</Code><Message>None.</Message><Key>&lt;a&gt;?</Key>\
                        <Resource>/b/k</Resource><RequestId>7</RequestId></Error>";
        assert!(body.ends_with(expected.as_bytes()), "{body:?}");
    }
}
