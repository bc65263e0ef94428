//! Single objects: put, get, head, delete, copy.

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
use quorate_model::objects::{Info, Labels, Object, ObjectName};
use s3s::dto::{
    CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, DeleteObjectInput, DeleteObjectOutput,
    DeleteObjectsInput, DeleteObjectsOutput, DeletedObject, ETagCondition, Error, GetObjectInput, GetObjectOutput,
    GetObjectTaggingInput, GetObjectTaggingOutput, HeadObjectInput, HeadObjectOutput, MetadataDirective,
    PutObjectInput, PutObjectOutput, StreamingBlob, Timestamp,
};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::checksum::{Announced, Digest, checksum_header, checksum_name};
use super::error::told;
use super::error_xml;
use super::error_xml::words_of;
use super::handler::{Shop, bucket_name, etag, names, time};
use super::ranges::Excerpt;
use crate::api::item_store::NodeItems;

/// Headers that are stored with an object and given back with it.
const KEPT: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];
/// Before the names of metadata.
const METADATA: &str = "x-amz-meta-";
/// What an object is whose owner does not say it.
const TYPE: &str = "binary/octet-stream";
/// How the body was sent, which is no part of the object.
const CHUNKED: &str = "aws-chunked";
/// Objects that are deleted at once.
const AT_ONCE: usize = 8;
/// Objects that one request may delete, as at Amazon.
const DELETED_MAX: usize = 1000;

impl Shop {
    pub(super) async fn put(&self, mut request: S3Request<PutObjectInput>) -> S3Result<S3Response<PutObjectOutput>> {
        let (bucket, name) = names(&request.input.bucket, &request.input.key)?;
        let labels = labels_of(&request.headers)?;
        let announced = Announced::of(&request.headers, request.trailing_headers.clone());
        let digest = Digest::of(&announced);
        let body = digest.note(request.input.body.take());
        let stored = self.objects(&request)?.put((&bucket, &name), labels, body, || digest.seal(&announced)).await;
        let output = PutObjectOutput { e_tag: Some(etag(stored.map_err(told)?.etag)), ..Default::default() };
        Ok(S3Response::with_headers(output, announced.told()))
    }

    pub(super) async fn get(&self, request: S3Request<GetObjectInput>) -> S3Result<S3Response<GetObjectOutput>> {
        let input = &request.input;
        refuse_versions(input.version_id.as_deref())?;
        let object = self.open(&request, &input.bucket, &input.key).await?;
        let info = object.info().clone();
        let asked = Conditions {
            matches: input.if_match.as_ref(),
            matches_not: input.if_none_match.as_ref(),
            modified: input.if_modified_since.as_ref(),
            unmodified: input.if_unmodified_since.as_ref(),
        };
        asked.judge(&info)?;
        let found = (&info, object.parts());
        let excerpt = Excerpt::of((input.range, input.part_number), &request.headers, found)?;
        let is_checked = excerpt.place.is_none() && input.checksum_mode.is_some();
        let mut headers = headers_of(&info.labels, is_checked);
        let mut say = |name: &'static str, value: Option<&String>| {
            if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
                headers.insert(name, value);
            }
        };
        say("cache-control", input.response_cache_control.as_ref());
        say("content-disposition", input.response_content_disposition.as_ref());
        say("content-encoding", input.response_content_encoding.as_ref());
        say("content-language", input.response_content_language.as_ref());
        say("content-type", input.response_content_type.as_ref());
        let output = GetObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: excerpt.length(),
            content_range: excerpt.place,
            e_tag: Some(etag(info.etag)),
            last_modified: Some(time(info.modified)),
            parts_count: excerpt.parts,
            body: Some(StreamingBlob::wrap(Shared::of(contents(object, excerpt.bytes)))),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let input = &request.input;
        refuse_versions(input.version_id.as_deref())?;
        let object = self.open(&request, &input.bucket, &input.key).await?;
        let info = object.info();
        let asked = Conditions {
            matches: input.if_match.as_ref(),
            matches_not: input.if_none_match.as_ref(),
            modified: input.if_modified_since.as_ref(),
            unmodified: input.if_unmodified_since.as_ref(),
        };
        asked.judge(info)?;
        let found = (info, object.parts());
        let excerpt = Excerpt::of((input.range, input.part_number), &request.headers, found)?;
        let is_checked = excerpt.place.is_none() && input.checksum_mode.is_some();
        let output = HeadObjectOutput {
            accept_ranges: Some("bytes".to_owned()),
            content_length: excerpt.length(),
            content_range: excerpt.place,
            e_tag: Some(etag(info.etag.clone())),
            last_modified: Some(time(info.modified)),
            parts_count: excerpt.parts,
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers_of(&info.labels, is_checked)))
    }

    /// There are none. Whoever copies a large object by parts asks for them.
    pub(super) async fn tags(
        &self,
        request: S3Request<GetObjectTaggingInput>,
    ) -> S3Result<S3Response<GetObjectTaggingOutput>> {
        refuse_versions(request.input.version_id.as_deref())?;
        self.open(&request, &request.input.bucket, &request.input.key).await?;
        Ok(S3Response::new(GetObjectTaggingOutput { tag_set: Vec::new(), version_id: None }))
    }

    /// One that is not there is deleted, too.
    pub(super) async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> S3Result<S3Response<DeleteObjectOutput>> {
        refuse_versions(request.input.version_id.as_deref())?;
        let (bucket, name) = names(&request.input.bucket, &request.input.key)?;
        self.objects(&request)?.delete(&bucket, &name).await.map_err(told)?;
        Ok(S3Response::new(DeleteObjectOutput::default()))
    }

    pub(super) async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Result<S3Response<DeleteObjectsOutput>> {
        let (objects, bucket) = (self.objects(&request)?, bucket_name(&request.input.bucket)?);
        let wanted = &request.input.delete.objects;
        if wanted.len() > DELETED_MAX {
            return Err(s3_error!(MalformedXML, "{} objects; the limit is {DELETED_MAX}", wanted.len()));
        }
        objects.find_bucket(&bucket).await.map_err(told)?;
        let deleted = stream::iter(wanted.clone()).map(|object| {
            let (objects, bucket) = (objects.clone(), bucket.clone());
            async move {
                let deleted = async {
                    if object.e_tag.is_some() || object.last_modified_time.is_some() || object.size.is_some() {
                        return Err(s3_error!(NotImplemented, "this server has no conditions on writes"));
                    }
                    refuse_versions(object.version_id.as_deref())?;
                    let name = ObjectName::new(&object.key).map_err(|error| told(error.into()))?;
                    objects.delete(&bucket, &name).await.map_err(told)
                };
                (object.key.clone(), deleted.await)
            }
        });
        let (mut done, mut errors) = (Vec::new(), Vec::new());
        let mut deleted = Box::pin(deleted.buffered(AT_ONCE));
        while let Some((key, result)) = deleted.next().await {
            match result {
                Ok(_) if request.input.delete.quiet == Some(true) => {}
                Ok(_) => done.push(DeletedObject { key: Some(key), ..Default::default() }),
                Err(error) => errors.push(Error {
                    code: Some(error.code().as_str().to_owned()),
                    message: words_of(&error),
                    key: Some(key),
                    ..Default::default()
                }),
            }
        }
        let output = DeleteObjectsOutput { deleted: Some(done), errors: Some(errors), ..Default::default() };
        Ok(S3Response::new(output))
    }

    /// The bytes go through this node: the copy shares nothing with what it is of.
    pub(super) async fn copy(&self, request: S3Request<CopyObjectInput>) -> S3Result<S3Response<CopyObjectOutput>> {
        let input = &request.input;
        let (bucket, name) = names(&input.bucket, &input.key)?;
        let asked = Conditions {
            matches: input.copy_source_if_match.as_ref(),
            matches_not: input.copy_source_if_none_match.as_ref(),
            modified: input.copy_source_if_modified_since.as_ref(),
            unmodified: input.copy_source_if_unmodified_since.as_ref(),
        };
        let source = self.source(&request, &input.copy_source, &asked).await?;
        let replaces =
            input.metadata_directive.as_ref().map(MetadataDirective::as_str) == Some(MetadataDirective::REPLACE);
        if !replaces && input.storage_class.is_none() && is_of(&input.copy_source, &input.bucket, &input.key) {
            return Err(s3_error!(
                InvalidRequest,
                "an object is no copy of itself; x-amz-metadata-directive = REPLACE changes its headers"
            ));
        }
        let mut labels = if replaces { labels_of(&request.headers)? } else { source.info().labels.clone() };
        // Counted again, for what is copied may have been damaged on its way.
        labels.headers.retain(|name, _| checksum_name(name).is_none());
        let had = source.info().labels.headers.keys().find(|name| checksum_name(name).is_some()).cloned();
        let asked = input.checksum_algorithm.as_ref().map(|name| checksum_header(&name.as_str().to_lowercase()));
        let announced = Announced::of_copy(asked.or(had));
        let digest = Digest::of(&announced);
        let (noted, size) = (digest.clone(), source.info().size);
        let body = contents(source, 0..size).inspect_ok(move |bytes| noted.add(bytes));
        let stored = self.objects(&request)?.put((&bucket, &name), labels, body, || digest.seal(&announced)).await;
        let stored = stored.map_err(told)?;
        let sum = |name: &str| stored.labels.headers.get(&checksum_header(name)).cloned();
        let result = CopyObjectResult {
            checksum_crc32: sum("crc32"),
            checksum_crc32c: sum("crc32c"),
            checksum_crc64nvme: sum("crc64nvme"),
            checksum_sha1: sum("sha1"),
            checksum_sha256: sum("sha256"),
            e_tag: Some(etag(stored.etag)),
            last_modified: Some(time(stored.modified)),
            ..Default::default()
        };
        Ok(S3Response::new(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() }))
    }

    /// What is to be copied, if the key of the request opens its bucket and it is what was asked for.
    pub(super) async fn source<T>(
        &self,
        request: &S3Request<T>,
        source: &CopySource,
        asked: &Conditions<'_>,
    ) -> S3Result<Object<NodeItems>> {
        let CopySource::Bucket { bucket, key, version_id } = source else {
            return Err(s3_error!(NotImplemented, "x-amz-copy-source: this server has no access points"));
        };
        refuse_versions(version_id.as_deref())?;
        if !self.opens(request, bucket) {
            return Err(s3_error!(AccessDenied, "the key does not open the bucket {bucket}"));
        }
        let object = self.open(request, bucket, key).await?;
        asked.judge_source(object.info())?;
        Ok(object)
    }

    async fn open<T>(&self, request: &S3Request<T>, bucket: &str, key: &str) -> S3Result<Object<NodeItems>> {
        let (bucket, name) = names(bucket, key)?;
        self.objects(request)?.open(&bucket, &name).await.map_err(told)
    }
}

/// What a read asks of the object.
#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    pub(super) matches: Option<&'a ETagCondition>,
    pub(super) matches_not: Option<&'a ETagCondition>,
    pub(super) modified: Option<&'a Timestamp>,
    pub(super) unmodified: Option<&'a Timestamp>,
}

impl Conditions<'_> {
    /// The same for what is to be copied: there is no answer that says that it did not change.
    fn judge_source(&self, info: &Info) -> S3Result<()> {
        let refused = self.judge(info);
        refused.map_err(|_| failed("x-amz-copy-source-If"))
    }

    /// In the order of RFC 9110, 13.2.2.
    fn judge(&self, info: &Info) -> S3Result<()> {
        let is = |condition: &ETagCondition| match condition {
            ETagCondition::Any => true,
            ETagCondition::ETag(etag) => etag.value() == info.etag,
        };
        // HTTP's times have no parts of seconds.
        let modified = time(quorate_protocol::types::WallTime::from_millis(info.modified.as_millis() / 1000 * 1000));
        match (self.matches, self.unmodified) {
            (Some(condition), _) if !is(condition) => return Err(failed("If-Match")),
            (None, Some(since)) if modified > *since => return Err(failed("If-Unmodified-Since")),
            _ => {}
        }
        // Whoever has it already is told what it has, as RFC 9110 wants it in 15.4.5.
        let unchanged = || {
            let mut error = s3_error!(NotModified);
            let etag = HeaderValue::try_from(format!("\"{}\"", info.etag));
            error.set_headers(etag.into_iter().map(|etag| (ETAG, etag)).collect());
            error
        };
        match (self.matches_not, self.modified) {
            (Some(condition), _) if is(condition) => Err(unchanged()),
            (None, Some(since)) if modified <= *since => Err(unchanged()),
            _ => Ok(()),
        }
    }
}

/// The object is not what a request asks for.
fn failed(condition: &str) -> S3Error {
    let text = "At least one of the pre-conditions you specified did not hold";
    error_xml::error(S3ErrorCode::PreconditionFailed, text, &[("Condition", &condition)])
}

/// Whether this object is what is to be copied.
fn is_of(source: &CopySource, at: &str, name: &str) -> bool {
    matches!(source, CopySource::Bucket { bucket, key, .. } if **bucket == *at && **key == *name)
}

/// An object has one version, whose name is null.
fn refuse_versions(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("null") => Ok(()),
        Some(_) => Err(s3_error!(NotImplemented, "versionId: this server keeps no versions")),
    }
}

/// What a request says of an object.
pub(super) fn labels_of(headers: &HeaderMap) -> S3Result<Labels> {
    let mut labels = Labels::default();
    for (name, value) in headers {
        let (name, metadata) = (name.as_str(), name.as_str().strip_prefix(METADATA));
        if metadata.is_none() && !KEPT.contains(&name) {
            continue;
        }
        let text = std::str::from_utf8(value.as_bytes());
        let text = text.map_err(|_| s3_error!(InvalidArgument, "{name} is no text in UTF-8"))?;
        if let Some(metadata) = metadata {
            labels.metadata.insert(metadata.to_owned(), text.to_owned());
            continue;
        }
        let parts = text.split(',').map(str::trim).filter(|part| *part != CHUNKED && !part.is_empty());
        let kept = if name == "content-encoding" { parts.collect::<Vec<_>>().join(",") } else { text.to_owned() };
        if !kept.is_empty() {
            labels.headers.insert(name.to_owned(), kept);
        }
    }
    labels.check().map_err(|error| told(error.into()))?;
    Ok(labels)
}

/// What is told of an object beside its bytes. Checksums are those of the whole: who has asked for them compares.
fn headers_of(labels: &Labels, is_checked: bool) -> HeaderMap {
    let kept = labels.headers.iter().filter(|(name, _)| is_checked || checksum_name(name).is_none());
    let kept = kept.map(|(name, value)| (name.clone(), Cow::from(value)));
    let metadata = labels.metadata.iter().map(|(name, value)| (format!("{METADATA}{name}"), spelled(value)));
    // Names and values came in headers, or a client of another kind has noted what no header can say.
    let header = |(name, value): (String, Cow<'_, str>)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    let mut headers: HeaderMap = kept.chain(metadata).filter_map(header).collect();
    headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(TYPE));
    headers
}

/// Metadata as a header can say it: beyond ASCII as an encoded word of RFC 2047, as at Amazon.
fn spelled(value: &str) -> Cow<'_, str> {
    if value.is_ascii() { value.into() } else { format!("=?UTF-8?B?{}?=", STANDARD.encode(value)).into() }
}

/// The bytes of an object, as a body takes them.
pub(super) fn contents(
    object: Object<NodeItems>,
    range: Range<u64>,
) -> Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>> {
    Box::pin(object.read(range).map_err(std::io::Error::other))
}

/// A stream that several threads may own, one after the other. `s3s` asks for it; nobody ever waits for the lock.
struct Shared<T>(Mutex<Pin<Box<dyn Stream<Item = T> + Send>>>);

impl<T> Shared<T> {
    fn of(stream: Pin<Box<dyn Stream<Item = T> + Send>>) -> Self {
        Self(Mutex::new(stream))
    }
}

impl<T> Stream for Shared<T> {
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
    fn framing_of_the_body_is_no_part_of_what_is_said_of_the_object() {
        let headers = [("content-encoding", "gzip, aws-chunked"), ("x-amz-meta-who", "Tom"), ("host", "x")];
        let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let labels = labels_of(&headers.into_iter().collect()).unwrap();
        assert_eq!(labels.headers, [("content-encoding".to_owned(), "gzip".to_owned())].into());
        assert_eq!(labels.metadata, [("who".to_owned(), "Tom".to_owned())].into());
        assert_eq!(headers_of(&labels, false).len(), 3);
        assert_eq!((&*spelled("Tom"), &*spelled("\u{e4}")), ("Tom", "=?UTF-8?B?w6Q=?="));
        let sum = ("x-amz-checksum-crc32".to_owned(), "NhCmhg==".to_owned());
        let labels = Labels { headers: [sum].into(), ..Labels::default() };
        assert_eq!(headers_of(&labels, false).keys().collect::<Vec<_>>(), [CONTENT_TYPE]);
        assert_eq!(headers_of(&labels, true).len(), 2);
    }

    #[test]
    fn read_is_answered_by_its_conditions() {
        let info = Info {
            name: "a".to_owned(),
            size: 1,
            etag: "e".to_owned(),
            modified: WallTime::from_millis(5_500),
            labels: Labels::default(),
        };
        let (is, other) =
            (ETagCondition::ETag(ETag::Strong("e".into())), ETagCondition::ETag(ETag::Strong("f".into())));
        let none = Conditions { matches: None, matches_not: None, modified: None, unmodified: None };
        let code =
            |conditions: Conditions<'_>| conditions.judge(&info).err().map(|error| error.code().as_str().to_owned());
        let at = |seconds: u64| time(WallTime::from_millis(seconds * 1000));
        assert_eq!(code(Conditions { matches: Some(&is), ..none }), None);
        assert_eq!(code(Conditions { matches: Some(&other), ..none }).as_deref(), Some("PreconditionFailed"));
        assert_eq!(code(Conditions { matches_not: Some(&is), ..none }).as_deref(), Some("NotModified"));
        assert_eq!(code(Conditions { matches_not: Some(&ETagCondition::Any), ..none }).as_deref(), Some("NotModified"));
        assert_eq!(code(Conditions { modified: Some(&at(5)), ..none }).as_deref(), Some("NotModified"));
        assert_eq!(code(Conditions { modified: Some(&at(4)), ..none }), None);
        assert_eq!(code(Conditions { unmodified: Some(&at(4)), ..none }).as_deref(), Some("PreconditionFailed"));
        assert_eq!(code(Conditions { unmodified: Some(&at(5)), ..none }), None);
    }
}
