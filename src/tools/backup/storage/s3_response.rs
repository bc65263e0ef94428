//! An HTTP client for `object_store` that turns every failed S3 response into an [`S3Failure`].
//!
//! `object_store` keeps the status and the code of a response private, and takes any XML document for an empty listing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use quorate_protocol::types::excerpt;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::http_client;
use super::retry::FailureKind;

/// The error codes that AWS's SDKs retry whatever the status is, and those of a body that was corrupted on its way.
const TRANSIENT_CODES: &str = "BadDigest BandwidthLimitExceeded IncompleteBody InternalError LimitExceededException \
                               PriorRequestNotComplete RequestLimitExceeded RequestThrottled RequestThrottledException \
                               RequestTimeout RequestTimeoutException SlowDown ThrottledException Throttling \
                               ThrottlingException TooManyRequestsException XAmzContentSHA256Mismatch";
/// The error codes with which servers report a quota. A full disk has the status 507.
const QUOTA_CODES: &str = "QuotaExceeded XMinioAdminBucketQuotaExceeded";

/// A response that does not say that the request has succeeded.
#[derive(Debug, thiserror::Error)]
pub(super) enum S3Failure {
    #[error("the server answered with status {status}{}", document.describe())]
    Status { status: u16, document: ErrorDocument },
    #[error("the response is not a listing; check AWS_ENDPOINT_URL and any proxy")]
    NoListing,
    #[error("the listing is truncated, but has no continuation token; use a server that supports ListObjectsV2")]
    NoContinuation,
}

/// The body of an error response. A proxy sends none of these fields.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ErrorDocument {
    code: String,
    message: String,
}

impl ErrorDocument {
    fn describe(&self) -> String {
        let parts = [&self.code, &self.message].into_iter().filter(|part| !part.is_empty());
        parts.flat_map(|part| [": ".to_owned(), excerpt(part)]).collect()
    }
}

/// The root element of a successful listing.
#[derive(Deserialize)]
enum Listing {
    #[serde(rename_all = "PascalCase")]
    ListBucketResult {
        #[serde(default)]
        is_truncated: bool,
        next_continuation_token: Option<IgnoredAny>,
    },
}

impl S3Failure {
    pub(super) fn of_response(status: u16, body: &[u8]) -> Self {
        Self::Status { status, document: quick_xml::de::from_reader(body).unwrap_or_default() }
    }

    /// Returns the failure in the body of a listing whose status is 200, if there is one.
    fn of_listing(body: &[u8]) -> Option<Self> {
        match quick_xml::de::from_reader(body) {
            Ok(Listing::ListBucketResult { is_truncated: true, next_continuation_token: None }) => {
                Some(Self::NoContinuation)
            }
            Ok(Listing::ListBucketResult { .. }) => None,
            Err(_) => Some(Self::NoListing),
        }
    }

    pub(super) fn kind(&self) -> FailureKind {
        let (status, code) = match self {
            Self::Status { status, document } => (*status, document.code.as_str()),
            Self::NoListing => return FailureKind::Transient,
            Self::NoContinuation => return FailureKind::Permanent,
        };
        let is_among = |codes: &str| codes.split(' ').any(|known| known == code);
        match status {
            _ if status == 507 || is_among(QUOTA_CODES) => FailureKind::Full,
            _ if is_among(TRANSIENT_CODES) => FailureKind::Transient,
            404 => FailureKind::NotFound,
            408 | 429 | 500 | 502.. => FailureKind::Transient,
            _ => FailureKind::Permanent,
        }
    }

    /// Returns whether the server has named another address.
    pub(super) const fn is_redirect(&self) -> bool {
        matches!(self, Self::Status { status: 300..400, .. })
    }

    /// Returns whether the server has rejected the credentials or their permissions.
    pub(super) fn is_denial(&self) -> bool {
        matches!(self, Self::Status { status: 401 | 403, .. }) && self.kind() == FailureKind::Permanent
    }
}

/// The source of the HTTP clients of `object_store`.
#[derive(Debug)]
pub(super) enum Connector {
    Plain,
    /// A [`CheckedClient`], which sets the flag once it has got a response that an S3 server may have sent.
    Checked {
        has_responded: Arc<AtomicBool>,
    },
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = http_client(options).map_err(|source| object_store::Error::Generic { store: "S3", source })?;
        Ok(match self {
            Self::Plain => client,
            Self::Checked { has_responded } => {
                HttpClient::new(CheckedClient { client, has_responded: has_responded.clone() })
            }
        })
    }
}

#[derive(Debug)]
struct CheckedClient {
    client: HttpClient,
    has_responded: Arc<AtomicBool>,
}

#[async_trait]
impl HttpService for CheckedClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.client.execute(request).await?;
        let status = response.status();
        // Any web server may answer a listing with a page of its own.
        self.has_responded.fetch_or(!status.is_success() || !is_listing, Ordering::Relaxed);
        if status.is_success() && !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let failure = match status.is_success() {
            true => S3Failure::of_listing(&body),
            false => Some(S3Failure::of_response(status.as_u16(), &body)),
        };
        self.has_responded.fetch_or(failure.is_none(), Ordering::Relaxed);
        match failure {
            Some(failure) => Err(HttpError::new(HttpErrorKind::Unknown, failure)),
            None => Ok(HttpResponse::from_parts(head, body.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_code_decide_the_kind_of_a_failure() {
        for (status, code, expected) in [
            (400, "RequestTimeout", FailureKind::Transient),
            (400, "BadDigest", FailureKind::Transient),
            (403, "RequestThrottled", FailureKind::Transient),
            (429, "", FailureKind::Transient),
            (520, "", FailureKind::Transient),
            (404, "NoSuchKey", FailureKind::NotFound),
            (507, "XMinioStorageFull", FailureKind::Full),
            (403, "QuotaExceeded", FailureKind::Full),
            (400, "XMinioAdminBucketQuotaExceeded", FailureKind::Full),
            (301, "PermanentRedirect", FailureKind::Permanent),
            (403, "AccessDenied", FailureKind::Permanent),
            (501, "NotImplemented", FailureKind::Permanent),
        ] {
            let body = format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code><Key>k</Key></Error>");
            assert_eq!(S3Failure::of_response(status, body.as_bytes()).kind(), expected, "{status} {code}");
        }
    }

    #[test]
    fn only_a_whole_listing_that_can_be_continued_is_accepted() {
        let kind = |body: &str| S3Failure::of_listing(body.as_bytes()).map(|failure| failure.kind());
        let page = |rest: &str| {
            format!(
                "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Contents><Key>a</Key></Contents>\
                 <IsTruncated>true</IsTruncated><Contents><Key>b</Key></Contents>{rest}"
            )
        };
        assert_eq!(kind("<ListBucketResult/>"), None);
        assert_eq!(kind(&page("<NextContinuationToken>t</NextContinuationToken></ListBucketResult>")), None);
        assert_eq!(kind(&page("</ListBucketResult>")), Some(FailureKind::Permanent));
        for body in ["", "<html><body>Down</body></html>", "<Error><Code>InternalError</Code></Error>", &page("")] {
            assert_eq!(kind(body), Some(FailureKind::Transient), "{body}");
        }
    }
}
