//! The operations on an object's tags, and the tags of a new object.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_frontend::access::S3Action;
use quorate_model::objects::{LabelError, ObjectError, VersionId, validate_tag};
use quorate_protocol::access::AccessLevel;

use super::read::open;
use super::versions::{requested_version, set_version, to_version_error};
use crate::auth::object_access;
use crate::error::{S3Result, invalid_argument, s3_error, to_s3_error};
use crate::query::Query;
use crate::request::S3Request;
use crate::response::{self, set_header, url_encode};
use crate::xml::{XmlElement, XmlFields};
use crate::xml_writer::XmlWriter;

const TAGGING: &str = "x-amz-tagging";

pub(crate) async fn get_tags(request: &S3Request) -> S3Result<Response> {
    let object = open(request).await?;
    let mut response = describe_tags(&object.info().labels.tags);
    set_version(response.headers_mut(), object.info().version.or(requested_version(request)?));
    Ok(response)
}

/// Returns the response that lists the tags of an object or a bucket.
pub(crate) fn describe_tags(tags: &BTreeMap<String, String>) -> Response {
    let mut xml = XmlWriter::new("Tagging");
    xml.open("TagSet");
    for (key, value) in tags {
        xml.tag(key, value);
    }
    xml.close().respond()
}

/// Returns whether the sender of a read may see the object's tags. Public access does not include them.
pub(super) fn may_read_tags(request: &S3Request) -> bool {
    let Ok(version) = requested_version(request) else { return false };
    let access = object_access(request.path(), version, AccessLevel::Read, S3Action::GetObjectTagging);
    request.caller.may_read(access.resource, access.actions)
}

/// Adds the tags of an object to a response, in the form in which a put takes them.
pub(super) fn set_tags_header(headers: &mut HeaderMap, tags: &BTreeMap<String, String>) {
    let pairs: Vec<_> = tags.iter().map(|(key, value)| format!("{}={}", url_encode(key), url_encode(value))).collect();
    set_header(headers, TAGGING, pairs.join("&"));
}

pub(crate) async fn put_tags(request: &S3Request) -> S3Result<Response> {
    set_tags(request, parse_document(request.xml("Tagging").await?)?, StatusCode::OK).await
}

pub(crate) async fn delete_tags(request: &S3Request) -> S3Result<Response> {
    set_tags(request, BTreeMap::new(), StatusCode::NO_CONTENT).await
}

async fn set_tags(request: &S3Request, tags: BTreeMap<String, String>, status: StatusCode) -> S3Result<Response> {
    let version = requested_version(request)?;
    if let Some(version) = version {
        Box::pin(authorize_version(request, version)).await?;
    }
    let tagged = request.objects().set_tags(request.path(), version, tags).await;
    let tagged = tagged.map_err(|error| to_version_error(request, error))?;
    let mut response = response::empty(status);
    set_version(response.headers_mut(), tagged.or(version));
    Ok(response)
}

/// Requires `admin` for the tags of a noncurrent version, because they can make a lifecycle rule destroy it at once.
/// A version that is replaced after this check still has the rule's whole period ahead of it.
async fn authorize_version(request: &S3Request, version: VersionId) -> S3Result<()> {
    match request.objects().open(request.path()).await {
        Ok(current) if current.info().version.unwrap_or(VersionId::NULL) == version => return Ok(()),
        Ok(_) | Err(ObjectError::NoSuchObject(..) | ObjectError::DeleteMarker { .. }) => {}
        Err(error) => return Err(to_s3_error(error)),
    }
    // A version that does not exist is reported as such.
    open(request).await?;
    let access = object_access(request.path(), Some(version), AccessLevel::Admin, request.operation.actions[0]);
    request.caller.require_for(access, "change the tags of a noncurrent version")
}

/// Parses and authorizes the tags of a new object, from the header or the form field. The object store validates them.
pub(crate) fn parse_tags(request: &S3Request) -> S3Result<BTreeMap<String, String>> {
    let tags = match (request.header(TAGGING), request.query.get("tagging")) {
        (None, None) => BTreeMap::new(),
        (None, Some(field)) => parse_document(XmlElement::parse(field.as_bytes(), "Tagging")?)?,
        (Some(header), None) => {
            let message = "invalid x-amz-tagging; use URL-encoded UTF-8 such as a=1&b=2, with up to 10 distinct keys";
            let pairs = Query::parse(header).map_err(|_| invalid_argument(TAGGING, header, message))?;
            pairs.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
        }
        (Some(header), Some(_)) => {
            return Err(invalid_argument(TAGGING, header, "use either tagging or x-amz-tagging"));
        }
    };
    if !tags.is_empty() {
        request.caller.require_actions(S3Action::PutObjectTagging)?;
    }
    Ok(tags)
}

fn parse_document(tagging: XmlElement) -> S3Result<BTreeMap<String, String>> {
    Ok(tagging.fields(|tagging| tagging.required("TagSet"))?.fields(parse_tag_list)?.into_iter().collect())
}

/// Takes and validates all `Tag` elements, and returns their keys and values in document order.
pub(crate) fn parse_tag_list(fields: &mut XmlFields) -> S3Result<Vec<(String, String)>> {
    let mut keys = BTreeSet::new();
    let mut tags = Vec::new();
    for tag in fields.all("Tag") {
        let (key, value) =
            tag.fields(|tag| Ok((tag.required("Key")?.text()?, tag.text("Value")?.unwrap_or_default())))?;
        if !keys.insert(key.clone()) {
            return Err(s3_error!(InvalidTag, "Cannot provide multiple Tags with the same key"));
        }
        validate_tag(&key, &value).map_err(|error| to_s3_error(LabelError::Tags(error).into()))?;
        tags.push((key, value));
    }
    Ok(tags)
}
