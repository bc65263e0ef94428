//! S3 object operations: put, get, head, delete and copy.

use std::borrow::Cow;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_model::objects::{Object, ObjectCondition, ObjectError, ObjectInfo, ObjectLabels, ObjectName};
use s3s::dto::{
    CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, DeleteObjectInput, DeleteObjectOutput,
    DeleteObjectsInput, DeleteObjectsOutput, DeletedObject, ETagCondition, Error, GetObjectInput, GetObjectOutput,
    GetObjectTaggingInput, GetObjectTaggingOutput, HeadObjectInput, HeadObjectOutput, MetadataDirective,
    PutObjectInput, PutObjectOutput, StreamingBlob, Timestamp,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};

use super::auth::S3Caller;
use super::checksum::{BodyHasher, ExpectedChecksums, checksum_header, checksum_name};
use super::conditions::{etag_condition, write_condition};
use super::error::{precondition_failed, to_s3_error};
use super::error_xml::error_message;
use super::handler::{S3Handler, bucket_name, caller, etag, parse_names, to_timestamp};
use super::ranges::ObjectRange;
use crate::api::item_store::NodeItemStore;

/// Request headers that are stored with an object and returned when it is read.
const STORED_HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];
/// The header name prefix of user-defined object metadata.
const METADATA_PREFIX: &str = "x-amz-meta-";
/// The content type of objects that were uploaded without one.
const DEFAULT_CONTENT_TYPE: &str = "binary/octet-stream";
/// The `Content-Encoding` value that describes the upload's framing and is not stored with the object.
const AWS_CHUNKED: &str = "aws-chunked";
/// The number of objects that a `DeleteObjects` request deletes concurrently.
const DELETE_CONCURRENCY: usize = 8;
/// Maximum number of objects in a `DeleteObjects` request, as in AWS.
const DELETE_OBJECTS_MAX: usize = 1000;

impl S3Handler {
    pub(super) async fn put(&self, mut request: S3Request<PutObjectInput>) -> S3Result<S3Response<PutObjectOutput>> {
        let (bucket, name) = parse_names(&request.input.bucket, &request.input.key)?;
        let labels = parse_labels(&request.headers)?;
        let expected = ExpectedChecksums::from_request(&request.headers, request.trailing_headers.clone());
        let hasher = BodyHasher::new(&expected);
        let body = hasher.wrap(request.input.body.take());
        let (objects, condition) = (self.objects(&request)?, write_condition(&request.headers)?);
        let stored = objects.put((&bucket, &name), &condition, labels, body, || hasher.finish(&expected)).await;
        let output = PutObjectOutput { e_tag: Some(etag(stored.map_err(to_s3_error)?.etag)), ..Default::default() };
        Ok(S3Response::with_headers(output, expected.response_headers()))
    }

    pub(super) async fn get(&self, request: S3Request<GetObjectInput>) -> S3Result<S3Response<GetObjectOutput>> {
        let input = &request.input;
        reject_version_id(input.version_id.as_deref())?;
        let object = self.open(&request, &input.bucket, &input.key).await?;
        let info = object.info().clone();
        let conditions = Preconditions {
            if_match: input.if_match.as_ref(),
            if_none_match: input.if_none_match.as_ref(),
            if_modified_since: input.if_modified_since.as_ref(),
            if_unmodified_since: input.if_unmodified_since.as_ref(),
        };
        conditions.check(&info)?;
        let found = (&info, object.parts());
        let range = ObjectRange::resolve((input.range, input.part_number), &request.headers, found)?;
        let with_checksums = range.content_range.is_none() && input.checksum_mode.is_some();
        let mut headers = response_headers(&info.labels, with_checksums);
        let mut set_header = |name: &'static str, value: Option<&String>| {
            if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
                headers.insert(name, value);
            }
        };
        set_header("cache-control", input.response_cache_control.as_ref());
        set_header("content-disposition", input.response_content_disposition.as_ref());
        set_header("content-encoding", input.response_content_encoding.as_ref());
        set_header("content-language", input.response_content_language.as_ref());
        set_header("content-type", input.response_content_type.as_ref());
        let output = GetObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: range.length(),
            content_range: range.content_range,
            e_tag: Some(etag(info.etag)),
            last_modified: Some(to_timestamp(info.modified)),
            parts_count: range.parts_count,
            body: Some(StreamingBlob::wrap(SyncStream::new(body_stream(
                caller(&request)?.clone(),
                object,
                range.bytes,
            )))),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let input = &request.input;
        reject_version_id(input.version_id.as_deref())?;
        let object = self.open(&request, &input.bucket, &input.key).await?;
        let info = object.info();
        let conditions = Preconditions {
            if_match: input.if_match.as_ref(),
            if_none_match: input.if_none_match.as_ref(),
            if_modified_since: input.if_modified_since.as_ref(),
            if_unmodified_since: input.if_unmodified_since.as_ref(),
        };
        conditions.check(info)?;
        let found = (info, object.parts());
        let range = ObjectRange::resolve((input.range, input.part_number), &request.headers, found)?;
        let with_checksums = range.content_range.is_none() && input.checksum_mode.is_some();
        let output = HeadObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: range.length(),
            content_range: range.content_range,
            e_tag: Some(etag(info.etag.clone())),
            last_modified: Some(to_timestamp(info.modified)),
            parts_count: range.parts_count,
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, response_headers(&info.labels, with_checksums)))
    }

    /// Returns an empty tag set. Tags are not supported, but clients request them before a multipart copy.
    pub(super) async fn tags(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> S3Result<S3Response<GetObjectTaggingOutput>> {
        reject_version_id(request.input.version_id.as_deref())?;
        self.open(&request, &request.input.bucket, &request.input.key).await?;
        Ok(S3Response::new(GetObjectTaggingOutput { tag_set: Vec::new(), version_id: None }))
    }

    /// Deletes an object. Without `If-Match`, succeeds even if the object does not exist.
    pub(super) async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> S3Result<S3Response<DeleteObjectOutput>> {
        reject_version_id(request.input.version_id.as_deref())?;
        let (bucket, name) = parse_names(&request.input.bucket, &request.input.key)?;
        let (objects, condition) = (self.objects(&request)?, write_condition(&request.headers)?);
        objects.delete(&bucket, &name, &condition).await.map_err(to_s3_error)?;
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    pub(super) async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Result<S3Response<DeleteObjectsOutput>> {
        let (objects, bucket) = (self.objects(&request)?, bucket_name(&request.input.bucket)?);
        let wanted = &request.input.delete.objects;
        if wanted.len() > DELETE_OBJECTS_MAX {
            return Err(s3_error!(
                MalformedXML,
                "cannot delete {} objects in one request; the limit is {DELETE_OBJECTS_MAX}",
                wanted.len()
            ));
        }
        objects.find_bucket(&bucket).await.map_err(to_s3_error)?;
        let deleted = stream::iter(wanted.clone()).map(|object| {
            let (objects, bucket) = (objects.clone(), bucket.clone());
            async move {
                let deleted = async {
                    if object.last_modified_time.is_some() || object.size.is_some() {
                        return Err(s3_error!(NotImplemented, "time or size conditions on deletes are not supported"));
                    }
                    reject_version_id(object.version_id.as_deref())?;
                    let name = ObjectName::new(&object.key).map_err(|error| to_s3_error(error.into()))?;
                    let condition = match &object.e_tag {
                        Some(etag) => etag_condition(etag.as_strong().unwrap_or_default())?,
                        None => ObjectCondition::None,
                    };
                    objects.delete(&bucket, &name, &condition).await.map_err(to_s3_error)
                };
                (object.key.clone(), deleted.await)
            }
        });
        let (mut done, mut errors) = (Vec::new(), Vec::new());
        let mut deleted = Box::pin(deleted.buffered(DELETE_CONCURRENCY));
        while let Some((key, result)) = deleted.next().await {
            match result {
                Ok(_) if request.input.delete.quiet == Some(true) => {}
                Ok(_) => done.push(DeletedObject { key: Some(key), ..Default::default() }),
                Err(error) => errors.push(Error {
                    code: Some(error.code().as_str().to_owned()),
                    message: error_message(&error),
                    key: Some(key),
                    ..Default::default()
                }),
            }
        }
        let output = DeleteObjectsOutput { deleted: Some(done), errors: Some(errors), ..Default::default() };
        Ok(S3Response::new(output))
    }

    /// Copies an object by streaming its bytes through this node. The copy shares no chunks with the source.
    pub(super) async fn copy(&self, request: S3Request<CopyObjectInput>) -> S3Result<S3Response<CopyObjectOutput>> {
        let input = &request.input;
        let (bucket, name) = parse_names(&input.bucket, &input.key)?;
        let requested = Preconditions {
            if_match: input.copy_source_if_match.as_ref(),
            if_none_match: input.copy_source_if_none_match.as_ref(),
            if_modified_since: input.copy_source_if_modified_since.as_ref(),
            if_unmodified_since: input.copy_source_if_unmodified_since.as_ref(),
        };
        let source = self.open_copy_source(&request, &input.copy_source, &requested).await?;
        let replaces =
            input.metadata_directive.as_ref().map(MetadataDirective::as_str) == Some(MetadataDirective::REPLACE);
        if !replaces && input.storage_class.is_none() && is_same_object(&input.copy_source, &input.bucket, &input.key) {
            return Err(s3_error!(
                InvalidRequest,
                "cannot copy an object to itself without changing it; set x-amz-metadata-directive to REPLACE to \
                 update its metadata"
            ));
        }
        let mut labels = if replaces { parse_labels(&request.headers)? } else { source.info().labels.clone() };
        // Recompute the checksums, because the bytes could be corrupted during the copy.
        labels.headers.retain(|name, _| checksum_name(name).is_none());
        let source_checksum = source.info().labels.headers.keys().find(|name| checksum_name(name).is_some()).cloned();
        let requested = input.checksum_algorithm.as_ref().map(|name| checksum_header(&name.as_str().to_lowercase()));
        let expected = ExpectedChecksums::for_copy(requested.or(source_checksum));
        let hasher = BodyHasher::new(&expected);
        let (hasher_clone, size) = (hasher.clone(), source.info().size);
        let condition = write_condition(&request.headers)?;
        // A copy onto itself must not bring back the bytes that a concurrent put has replaced.
        let is_guarded = is_same_object(&input.copy_source, &input.bucket, &input.key)
            && matches!(condition, ObjectCondition::None | ObjectCondition::Present);
        let condition = if is_guarded { ObjectCondition::ETag(source.info().etag.clone()) } else { condition };
        let body =
            body_stream(caller(&request)?.clone(), source, 0..size).inspect_ok(move |bytes| hasher_clone.update(bytes));
        let objects = self.objects(&request)?;
        let stored = match objects.put((&bucket, &name), &condition, labels, body, || hasher.finish(&expected)).await {
            Err(ObjectError::ConditionFailed(_)) if is_guarded => Err(ObjectError::Contended),
            other => other,
        };
        let stored = stored.map_err(to_s3_error)?;
        let checksum = |name: &str| stored.labels.headers.get(&checksum_header(name)).cloned();
        let result = CopyObjectResult {
            checksum_crc32: checksum("crc32"),
            checksum_crc32c: checksum("crc32c"),
            checksum_crc64nvme: checksum("crc64nvme"),
            checksum_sha1: checksum("sha1"),
            checksum_sha256: checksum("sha256"),
            e_tag: Some(etag(stored.etag)),
            last_modified: Some(to_timestamp(stored.modified)),
            ..Default::default()
        };
        Ok(S3Response::new(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() }))
    }

    /// Opens the source object of a copy, checking the copy preconditions.
    pub(super) async fn open_copy_source<T>(
        &self,
        request: &S3Request<T>,
        source: &CopySource,
        conditions: &Preconditions<'_>,
    ) -> S3Result<Object<NodeItemStore>> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented, "x-amz-copy-source: access points are not supported"));
        };
        reject_version_id(version_id.as_deref())?;
        let object = self.open(request, bucket, key).await?;
        conditions.check_copy_source(object.info())?;
        Ok(object)
    }

    async fn open<T>(&self, request: &S3Request<T>, bucket: &str, key: &str) -> S3Result<Object<NodeItemStore>> {
        let (bucket, name) = parse_names(bucket, key)?;
        self.objects(request)?.open(&bucket, &name).await.map_err(to_s3_error)
    }
}

/// The HTTP conditional headers of an object read or copy.
#[derive(Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "named after the HTTP headers")]
pub(super) struct Preconditions<'a> {
    pub(super) if_match: Option<&'a ETagCondition>,
    pub(super) if_none_match: Option<&'a ETagCondition>,
    pub(super) if_modified_since: Option<&'a Timestamp>,
    pub(super) if_unmodified_since: Option<&'a Timestamp>,
}

impl Preconditions<'_> {
    /// Evaluates the preconditions for a copy source. Every failure is `PreconditionFailed`, never `NotModified`.
    fn check_copy_source(&self, info: &ObjectInfo) -> S3Result<()> {
        let result = self.check(info);
        result.map_err(|_| precondition_failed("x-amz-copy-source-If"))
    }

    /// Evaluates the preconditions against an object in the order of RFC 9110, section 13.2.2.
    fn check(&self, info: &ObjectInfo) -> S3Result<()> {
        let matches_etag = |condition: &ETagCondition| match condition {
            ETagCondition::Any => true,
            ETagCondition::ETag(etag) => etag.value() == info.etag,
        };
        // HTTP dates have a resolution of one second.
        let modified =
            to_timestamp(quorate_protocol::types::WallTime::from_millis(info.modified.as_millis() / 1000 * 1000));
        match (self.if_match, self.if_unmodified_since) {
            (Some(condition), _) if !matches_etag(condition) => return Err(precondition_failed("If-Match")),
            (None, Some(since)) if modified > *since => return Err(precondition_failed("If-Unmodified-Since")),
            _ => {}
        }
        // A 304 response must include the ETag (RFC 9110, section 15.4.5).
        let unchanged = || {
            let mut error = s3_error!(NotModified);
            let etag = HeaderValue::try_from(format!("\"{}\"", info.etag));
            error.set_headers(etag.into_iter().map(|etag| (ETAG, etag)).collect());
            error
        };
        match (self.if_none_match, self.if_modified_since) {
            (Some(condition), _) if matches_etag(condition) => Err(unchanged()),
            (None, Some(since)) if modified <= *since => Err(unchanged()),
            _ => Ok(()),
        }
    }
}

/// Returns whether the source of a copy is also its target.
fn is_same_object(source: &CopySource, target_bucket: &str, name: &str) -> bool {
    matches!(source, CopySource::Bucket { bucket, key, .. } if **bucket == *target_bucket && **key == *name)
}

/// Rejects any version ID other than `null`, because versioning is not supported.
fn reject_version_id(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("null") => Ok(()),
        Some(_) => Err(s3_error!(NotImplemented, "versionId: object versioning is not supported")),
    }
}

/// Extracts the user metadata and the headers to store with an object from the request headers.
pub(super) fn parse_labels(headers: &HeaderMap) -> S3Result<ObjectLabels> {
    let mut labels = ObjectLabels::default();
    for (name, value) in headers {
        let (name, metadata) = (name.as_str(), name.as_str().strip_prefix(METADATA_PREFIX));
        if metadata.is_none() && !STORED_HEADERS.contains(&name) {
            continue;
        }
        let text = std::str::from_utf8(value.as_bytes());
        let text = text.map_err(|_| s3_error!(InvalidArgument, "the value of header {name} is not valid UTF-8"))?;
        if let Some(metadata) = metadata {
            labels.metadata.insert(metadata.to_owned(), text.to_owned());
            continue;
        }
        let parts = text.split(',').map(str::trim).filter(|part| *part != AWS_CHUNKED && !part.is_empty());
        let stored = if name == "content-encoding" { parts.collect::<Vec<_>>().join(",") } else { text.to_owned() };
        if !stored.is_empty() {
            labels.headers.insert(name.to_owned(), stored);
        }
    }
    labels.validate().map_err(|error| to_s3_error(error.into()))?;
    Ok(labels)
}

/// Returns an object's stored headers and metadata as response headers. Checksums cover the entire object and clients
/// verify them, so `with_checksums` must be `false` for a range.
fn response_headers(labels: &ObjectLabels, with_checksums: bool) -> HeaderMap {
    let stored = labels.headers.iter().filter(|(name, _)| with_checksums || checksum_name(name).is_none());
    let stored = stored.map(|(name, value)| (name.clone(), Cow::from(value)));
    let metadata =
        labels.metadata.iter().map(|(name, value)| (format!("{METADATA_PREFIX}{name}"), encode_metadata_value(value)));
    // Skip entries that are not valid HTTP headers, which a non-S3 client may have stored.
    let header = |(name, value): (String, Cow<'_, str>)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    let mut headers: HeaderMap = stored.chain(metadata).filter_map(header).collect();
    headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(DEFAULT_CONTENT_TYPE));
    headers
}

/// Encodes a non-ASCII metadata value as an RFC 2047 encoded word, as AWS does. ASCII values are unchanged.
fn encode_metadata_value(value: &str) -> Cow<'_, str> {
    if value.is_ascii() { value.into() } else { format!("=?UTF-8?B?{}?=", STANDARD.encode(value)).into() }
}

/// Returns a byte range of an object as a stream for a response or upload body. The stream fails when `caller` loses
/// its access.
pub(super) fn body_stream(
    caller: S3Caller,
    object: Object<NodeItemStore>,
    range: Range<u64>,
) -> Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>> {
    Box::pin(object.read(range).map(move |chunk| {
        caller.authorize().map_err(std::io::Error::other)?;
        chunk.map_err(std::io::Error::other)
    }))
}

/// A wrapper that makes a `Send` stream `Sync`, as `s3s` requires. The mutex is never locked.
struct SyncStream<T>(Mutex<Pin<Box<dyn Stream<Item = T> + Send>>>);

impl<T> SyncStream<T> {
    fn new(stream: Pin<Box<dyn Stream<Item = T> + Send>>) -> Self {
        Self(Mutex::new(stream))
    }
}

impl<T> Stream for SyncStream<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll_next(context)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::WallTime;
    use s3s::dto::ETag;

    use super::*;

    #[test]
    fn labels_omit_aws_chunked_and_convert_to_response_headers() {
        let headers = [("content-encoding", "gzip, aws-chunked"), ("x-amz-meta-who", "Tom"), ("host", "x")];
        let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let labels = parse_labels(&headers.into_iter().collect()).unwrap();
        assert_eq!(labels.headers, [("content-encoding".to_owned(), "gzip".to_owned())].into());
        assert_eq!(labels.metadata, [("who".to_owned(), "Tom".to_owned())].into());
        assert_eq!(response_headers(&labels, false).len(), 3);
        assert_eq!((&*encode_metadata_value("Tom"), &*encode_metadata_value("\u{e4}")), ("Tom", "=?UTF-8?B?w6Q=?="));
        let checksum = ("x-amz-checksum-crc32".to_owned(), "NhCmhg==".to_owned());
        let labels = ObjectLabels { headers: [checksum].into(), ..ObjectLabels::default() };
        assert_eq!(response_headers(&labels, false).keys().collect::<Vec<_>>(), [CONTENT_TYPE]);
        assert_eq!(response_headers(&labels, true).len(), 2);
    }

    #[test]
    fn conditional_read_returns_not_modified_or_precondition_failed() {
        let info = ObjectInfo {
            name: "a".to_owned(),
            size: 1,
            etag: "e".to_owned(),
            modified: WallTime::from_millis(5_500),
            labels: ObjectLabels::default(),
        };
        let (matches_etag, other) =
            (ETagCondition::ETag(ETag::Strong("e".into())), ETagCondition::ETag(ETag::Strong("f".into())));
        let none =
            Preconditions { if_match: None, if_none_match: None, if_modified_since: None, if_unmodified_since: None };
        let code =
            |conditions: Preconditions<'_>| conditions.check(&info).err().map(|error| error.code().as_str().to_owned());
        let at = |seconds: u64| to_timestamp(WallTime::from_millis(seconds * 1000));
        assert_eq!(code(Preconditions { if_match: Some(&matches_etag), ..none }), None);
        assert_eq!(code(Preconditions { if_match: Some(&other), ..none }).as_deref(), Some("PreconditionFailed"));
        assert_eq!(code(Preconditions { if_none_match: Some(&matches_etag), ..none }).as_deref(), Some("NotModified"));
        assert_eq!(
            code(Preconditions { if_none_match: Some(&ETagCondition::Any), ..none }).as_deref(),
            Some("NotModified")
        );
        assert_eq!(code(Preconditions { if_modified_since: Some(&at(5)), ..none }).as_deref(), Some("NotModified"));
        assert_eq!(code(Preconditions { if_modified_since: Some(&at(4)), ..none }), None);
        assert_eq!(
            code(Preconditions { if_unmodified_since: Some(&at(4)), ..none }).as_deref(),
            Some("PreconditionFailed")
        );
        assert_eq!(code(Preconditions { if_unmodified_since: Some(&at(5)), ..none }), None);
    }
}
