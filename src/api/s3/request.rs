//! An authorized S3 request, as the handler of an operation receives it.

use std::io;
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::{AsHeaderName, CONTENT_LENGTH, HOST};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use quorate_frontend::{NodeItemStore, StorageMeter};
use quorate_model::item_store::Attempt;
use quorate_model::objects::{BucketName, Invocation, ObjectName, ObjectPath, ObjectStore};
use quorate_protocol::types::WallTime;

use crate::address::{AddressingStyle, S3Address};
use crate::auth::{S3Caller, Trailers, tls};
use crate::checksum::{BodyHasher, ExpectedChecksums};
use crate::error::{S3Result, body_error, invalid_argument, s3_error};
use crate::keep_alive::EarlyHeaders;
use crate::operations::Operation;
use crate::query::Query;
use crate::response::url_encode;
use crate::state::S3Shared;
use crate::xml::XmlElement;

/// The maximum size of an XML or JSON request body in bytes, enough to list 10,000 parts with checksums.
pub(super) const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The bytes of a request or response body. An error can wrap the `S3Error` to report; see [`body_error`].
pub(super) type BodyStream = BoxStream<'static, io::Result<Bytes>>;

/// A request whose sender is authorized, and which has only the options that its operation accepts.
pub(super) struct S3Request {
    pub(super) shared: Arc<S3Shared>,
    pub(super) caller: S3Caller,
    pub(super) operation: &'static Operation,
    /// A hash that identifies the presigned URL or form of the request, if it has one.
    pub(super) presigned: Option<u128>,
    /// The identity that the request shares with its other attempts, if it has one.
    pub(super) invocation: Option<Invocation>,
    pub(super) address: S3Address,
    pub(super) query: Query,
    /// The headers, each with one value, including those that were sent as query parameters or form fields.
    pub(super) headers: HeaderMap,
    /// The trailers of an `aws-chunked` body, which are available once the body has been read.
    pub(super) trailers: Option<Trailers>,
    /// The decoded body. The mutex lets a handler take it while borrowing the other fields.
    pub(super) body: Mutex<Option<BodyStream>>,
    /// The headers with which the response to a slow operation begins.
    pub(super) early_headers: EarlyHeaders,
}

/// Returns the value of a header, or `None` if it is absent, empty or not UTF-8.
pub(super) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok().filter(|value| !value.is_empty())
}

/// Identifies a signed request by the headers with which the AWS SDKs describe their retries. `operation` is its name.
pub(super) fn parse_invocation(
    caller: &S3Caller,
    operation: &str,
    headers: &HeaderMap,
    signed_at: Option<WallTime>,
) -> Option<Invocation> {
    let id = header_text(headers, "amz-sdk-invocation-id")?;
    let retry = header_text(headers, "amz-sdk-request").unwrap_or_default();
    let has_field = |wanted| retry.split(';').any(|field| field.trim() == wanted);
    let attempt = if has_field("attempt=1") { Attempt::First } else { Attempt::Repeat };
    let invocation = Invocation::new(caller.credential_id()?, id.as_bytes(), attempt).scoped(operation.as_bytes());
    // The only attempt of a request is no duplicate, however late it is.
    Some(invocation.with_signature_time(signed_at.filter(|_| !has_field("max=1"))))
}

impl S3Request {
    /// Returns an object store for this attempt, whose requests count against the quota of the caller.
    pub(super) fn objects(&self) -> ObjectStore<NodeItemStore> {
        let store = self.shared.store(self.caller.identity()).with_bucket_meter(self.bucket_meter());
        ObjectStore::new(store).with_invocation(self.invocation)
    }

    /// Returns the meter of the request's bucket, if that has a storage quota.
    pub(super) fn bucket_meter(&self) -> Option<Arc<StorageMeter>> {
        self.shared.backend.bucket_meter(self.address.bucket.as_ref()?.as_str())
    }

    pub(super) fn bucket(&self) -> &BucketName {
        self.address.bucket.as_ref().expect("the operation is routed only for a bucket or an object")
    }

    pub(super) fn key(&self) -> &ObjectName {
        self.address.key.as_ref().expect("the operation is routed only for an object")
    }

    pub(super) fn path(&self) -> ObjectPath<'_> {
        ObjectPath::new(self.bucket(), self.key())
    }

    /// Returns the value of a header, or `None` if it is absent or empty.
    pub(super) fn header(&self, name: impl AsHeaderName) -> Option<&str> {
        header_text(&self.headers, name)
    }

    /// Returns the value of an optional header, which must be one of `choices`.
    pub(super) fn header_choice(&self, name: &str, choices: &[&str]) -> S3Result<Option<&str>> {
        match self.header(name) {
            Some(value) if !choices.contains(&value) => {
                Err(invalid_argument(name, value, &format!("invalid {name}; use {}", choices.join(" or "))))
            }
            value => Ok(value),
        }
    }

    /// Returns the URL of the request's object, in the addressing style of the request.
    pub(super) fn object_url(&self) -> String {
        let scheme = if self.shared.has_tls() || tls::is_forwarded_https(&self.headers) { "https" } else { "http" };
        let host = self.header(HOST).unwrap_or_default();
        let key = url_encode(self.key().as_str());
        match self.address.style {
            AddressingStyle::VirtualHosted => format!("{scheme}://{host}/{key}"),
            _ => format!("{scheme}://{host}/{}/{key}", self.bucket()),
        }
    }

    pub(super) fn take_body(&self) -> BodyStream {
        self.body.lock().take().expect("a handler reads the body only once")
    }

    /// Returns the checksums that the request declares for its body.
    pub(super) fn checksums(&self) -> ExpectedChecksums {
        ExpectedChecksums::from_request(&self.headers, self.trailers.clone())
    }

    /// Reads a body of up to [`DOCUMENT_BYTES_MAX`] bytes and verifies it against `expected`.
    pub(super) async fn read_document(&self, expected: &ExpectedChecksums) -> S3Result<Vec<u8>> {
        let check_length = |length: usize| match length {
            ..=DOCUMENT_BYTES_MAX => Ok(()),
            _ => Err(s3_error!(
                MaxMessageLengthExceeded,
                "the request body exceeds the limit of {DOCUMENT_BYTES_MAX} bytes; list fewer entries per request"
            )),
        };
        check_length(self.header(CONTENT_LENGTH).and_then(|length| length.parse().ok()).unwrap_or(0))?;
        let hasher = BodyHasher::new(expected);
        let mut body = hasher.wrap(self.take_body());
        let mut document = Vec::new();
        while let Some(bytes) = body.try_next().await.map_err(body_error)? {
            check_length(document.len() + bytes.len())?;
            document.extend_from_slice(&bytes);
        }
        hasher.finish(expected).map_err(body_error)?;
        Ok(document)
    }

    /// Reads, verifies and parses an XML body whose root element is named `root`. Returns `None` if the body is empty.
    pub(super) async fn optional_xml(&self, root: &str) -> S3Result<Option<XmlElement>> {
        let document = self.read_document(&self.checksums()).await?;
        (!document.is_empty()).then(|| XmlElement::parse(&document, root)).transpose()
    }

    /// Like [`Self::optional_xml`], but fails if the body is empty.
    pub(super) async fn xml(&self, root: &str) -> S3Result<XmlElement> {
        self.optional_xml(root).await?.ok_or_else(|| s3_error!(MissingRequestBodyError, "Request Body is empty"))
    }
}
