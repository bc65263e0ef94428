//! Version IDs in requests and responses, and the errors for delete markers.

use axum::http::HeaderMap;
use axum::http::header::{ALLOW, LAST_MODIFIED};
use quorate_model::objects::{ObjectError, VersionId};
use quorate_protocol::wire::Failure;

use crate::error::{S3Error, S3Result, invalid_argument, no_such_key, s3_error, to_s3_error};
use crate::request::S3Request;
use crate::response::{set_header, to_system_time};

/// Parses the value of the optional parameter or element `name`.
pub(crate) fn parse_version(name: &str, text: Option<&str>) -> S3Result<Option<VersionId>> {
    let Some(text) = text else { return Ok(None) };
    text.parse().map(Some).map_err(|error| invalid_argument(name, text, &format!("{name}: {error}")))
}

/// Returns the version that the request selects, or `None` for the current one.
pub(super) fn requested_version(request: &S3Request) -> S3Result<Option<VersionId>> {
    parse_version("versionId", request.query.get("versionId"))
}

/// Names the version that a request has read or changed, if it has an ID.
pub(crate) fn set_version(headers: &mut HeaderMap, version: Option<VersionId>) {
    if let Some(version) = version {
        set_header(headers, "x-amz-version-id", version.to_string());
    }
}

/// Names the delete marker that a request has found, added or removed.
pub(super) fn set_marker(headers: &mut HeaderMap, marker: VersionId) {
    set_header(headers, "x-amz-delete-marker", "true");
    set_version(headers, Some(marker));
}

/// Like [`to_s3_error`], for an operation on the version that `request` selects.
pub(super) fn to_version_error(request: &S3Request, error: ObjectError<Failure>) -> S3Error {
    let ObjectError::DeleteMarker { id, modified } = error else { return to_s3_error(error) };
    let mut headers = HeaderMap::new();
    set_marker(&mut headers, id);
    if request.query.get("versionId").is_none() {
        return S3Error { headers: Some(headers.into()), ..no_such_key(request.key()) };
    }
    set_header(&mut headers, ALLOW, "DELETE");
    set_header(&mut headers, LAST_MODIFIED, httpdate::fmt_http_date(to_system_time(modified)));
    let error = s3_error!(MethodNotAllowed, "The specified method is not allowed against this resource.");
    let error = error.detail("Method", &request.operation.method).detail("ResourceType", "DeleteMarker");
    S3Error { headers: Some(headers.into()), ..error }
}
