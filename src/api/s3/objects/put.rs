//! The `PutObject` and `PostObject` operations.

use axum::http::header::{CONTENT_LENGTH, LOCATION, TRANSFER_ENCODING};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;

use super::{parse_labels, parse_tags, set_version, write_condition};
use crate::buckets::acl;
use crate::checksum::{BodyHasher, Checksum, TYPE_HEADER, parse_algorithm};
use crate::error::{S3Result, invalid_argument, s3_error, to_s3_error};
use crate::request::{S3Request, header_text};
use crate::response::{self, set_etag, set_header, url_encode};
use crate::transfer::storage_quota::{UploadSpace, declared_size};
use crate::xml_writer::XmlWriter;

/// Refuses an upload without a declared body, which HTTP would treat as empty.
pub(crate) fn require_length(request: &S3Request) -> S3Result<()> {
    if !request.headers.contains_key(CONTENT_LENGTH) && !request.headers.contains_key(TRANSFER_ENCODING) {
        return Err(s3_error!(MissingContentLength, "You must provide the Content-Length HTTP header."));
    }
    Ok(())
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    require_length(request)?;
    let mut response = response::empty(StatusCode::OK);
    *response.headers_mut() = store(request).await?;
    Ok(response)
}

/// Stores the file of a form, and responds as the `success_action_*` fields request.
pub(crate) async fn post(request: &S3Request) -> S3Result<Response> {
    let redirect = request.query.get("success_action_redirect").or(request.query.get("redirect"));
    let is_url = |url: &str| {
        !url.contains(char::is_control)
            && url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
    };
    if let Some(url) = redirect.filter(|url| !is_url(url)) {
        return Err(invalid_argument("success_action_redirect", url, "the redirect must be an HTTP or HTTPS URL"));
    }
    let headers = store(request).await?;
    let bucket = request.bucket().as_str();
    let key = request.key().as_str();
    let mut location = request.object_url();
    let etag = header_text(&headers, "etag").unwrap_or_default();
    let mut response = match (redirect, request.query.get("success_action_status")) {
        (Some(url), _) => {
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let separator = if url.contains('?') { '&' } else { '?' };
            location =
                format!("{url}{separator}bucket={bucket}&key={}&etag={}{fragment}", url_encode(key), url_encode(etag));
            response::empty(StatusCode::SEE_OTHER)
        }
        (None, Some("200")) => response::empty(StatusCode::OK),
        (None, Some("201")) => {
            let mut xml = XmlWriter::without_namespace("PostResponse");
            xml.text("Location", &location).text("Bucket", bucket).text("Key", key).text("ETag", etag);
            let mut response = xml.respond();
            *response.status_mut() = StatusCode::CREATED;
            response
        }
        // AWS defines 204 as the status for every other value.
        (None, _) => response::empty(StatusCode::NO_CONTENT),
    };
    response.headers_mut().extend(headers);
    set_header(response.headers_mut(), LOCATION, location);
    Ok(response)
}

/// Stores the body as an object, and returns the response headers that describe it.
async fn store(request: &S3Request) -> S3Result<HeaderMap> {
    let mut labels = parse_labels(&request.headers)?;
    let condition = write_condition(&request.headers)?;
    labels.tags = parse_tags(request)?;
    request.header_choice(TYPE_HEADER, &["FULL_OBJECT"])?;
    let expected = request.checksums();
    let hasher =
        BodyHasher::with_algorithms(&expected, expected.algorithm().or(parse_algorithm(&request.headers)?).as_slice());
    acl::check_new_object(request).await?;
    let size = declared_size(request);
    let space = UploadSpace::for_object(request, &labels, size).await?;
    let body = hasher.wrap(space.wrap(request.take_body()));
    let mut sent_etag = String::new();
    let digest = || hasher.finish(&expected).inspect(|digest| sent_etag.clone_from(&digest.etag));
    let objects = request.objects().with_body_size(size);
    let stored = objects.put(request.path(), &condition, labels, body, digest).await.map_err(to_s3_error)?;
    if stored.etag != sent_etag {
        return Err(s3_error!(
            InvalidRequest,
            "an earlier request with this amz-sdk-invocation-id has stored other bytes; this one changed nothing; use \
             a new ID for each request"
        ));
    }
    let mut headers = HeaderMap::new();
    set_etag(&mut headers, &stored.etag);
    set_version(&mut headers, stored.version);
    if let Some(checksum) = Checksum::of(&stored.labels) {
        checksum.set_header(&mut headers);
        set_header(&mut headers, TYPE_HEADER, checksum.type_name());
    }
    Ok(headers)
}
