//! The `CopyObject` operation, and the source of a copy.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use axum::response::Response;
use quorate_frontend::NodeItemStore;
use quorate_frontend::access::S3Action;
use quorate_model::objects::{
    Announcement, BucketName, EarlierAttempt, EarlyResponse, Object, ObjectCondition, ObjectError, ObjectInfo,
    ObjectLabels, ObjectName, ObjectPath, VersionId, Versioning,
};
use quorate_protocol::access::AccessLevel;

use super::conditions::check_copy_source;
use super::labels::set_storage_class;
use super::versions::{parse_version, set_version};
use super::{body_stream, parse_labels, parse_tags, write_condition};
use crate::address::{bucket_name, object_name};
use crate::auth::object_access;
use crate::buckets::{acl, versioning};
use crate::checksum::{BodyHasher, Checksum, ExpectedChecksums, checksum_name, parse_algorithm};
use crate::encryption;
use crate::error::{S3Error, S3Result, invalid_argument, no_such_key, s3_error, to_s3_error};
use crate::query::url_decode;
use crate::request::{S3Request, header_text};
use crate::response::set_header;
use crate::transfer::storage_quota::UploadSpace;
use crate::xml_writer::XmlWriter;

/// The header that names the source of a copy.
pub(crate) const COPY_SOURCE: &str = "x-amz-copy-source";

/// The object from which a request copies.
#[derive(Debug)]
pub(crate) struct CopySource {
    pub(crate) bucket: BucketName,
    key: ObjectName,
    pub(crate) version: Option<VersionId>,
}

impl CopySource {
    /// Parses the [`COPY_SOURCE`] header, which must be present.
    pub(crate) fn parse(headers: &HeaderMap) -> S3Result<Self> {
        let text = header_text(headers, COPY_SOURCE).unwrap_or_default();
        let (path, version) = text.split_once("?versionId=").map_or((text, None), |(path, id)| (path, Some(id)));
        let version = parse_version(COPY_SOURCE, version.map(url_decode).transpose()?.as_deref())?;
        let path = url_decode(path)?;
        match path.strip_prefix('/').unwrap_or(&path).split_once('/') {
            Some((bucket, _)) if bucket.starts_with("arn:") => {
                Err(s3_error!(NotImplemented, "{COPY_SOURCE}: access points are not supported"))
            }
            Some((bucket, key)) => Ok(Self { bucket: bucket_name(bucket)?, key: object_name(key)?, version }),
            None => Err(invalid_argument(COPY_SOURCE, text, "invalid x-amz-copy-source; use /BUCKET/KEY")),
        }
    }

    /// Returns the source that was parsed for the authorization of `request`, which is a copy.
    fn of(request: &S3Request) -> &Self {
        request.caller.copy_source().expect("a copy is signed and has a source")
    }

    pub(crate) fn path(&self) -> ObjectPath<'_> {
        ObjectPath::new(&self.bucket, &self.key)
    }
}

/// Opens the source object of a copy, and checks the conditions on it.
pub(crate) async fn open_copy_source(request: &S3Request) -> S3Result<Object<NodeItemStore>> {
    let source = CopySource::of(request);
    let object = match request.objects().open_version(source.path(), source.version).await {
        Err(ObjectError::DeleteMarker { id, .. }) if source.version.is_some() => {
            return Err(s3_error!(InvalidRequest, "cannot copy the version {id}, because it is a delete marker"));
        }
        Err(ObjectError::DeleteMarker { .. }) => return Err(no_such_key(&source.key)),
        opened => opened.map_err(to_s3_error)?,
    };
    check_copy_source(&request.headers, object.info())?;
    Ok(object)
}

/// Returns the headers that name the version that a copy has added and the one that it has read, if they have IDs.
pub(crate) fn version_headers(added: Option<VersionId>, source: Option<VersionId>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    set_version(&mut headers, added);
    if let Some(version) = source {
        set_header(&mut headers, "x-amz-copy-source-version-id", version.to_string());
    }
    headers
}

/// Copies an object by streaming its bytes through this node. The copy shares no chunks with the source.
pub(crate) async fn copy(request: &S3Request) -> S3Result<Response> {
    let is_slow = tokio::time::sleep(request.shared.keep_alive.prepare_delay);
    let target = request.path();
    let names = CopySource::of(request);
    let replaces = request.header_choice("x-amz-metadata-directive", &["COPY", "REPLACE"])? == Some("REPLACE");
    acl::check_new_object(request).await?;
    let source = match open_copy_source(request).await {
        Err(error) if error.status.is_client_error() => return end_without_source(request, names, error).await,
        opened => opened?,
    };
    let source_version = source.info().version;
    // A copy of a chosen version onto its own key makes it current again, whatever has been written since.
    let is_same_object = target == names.path()
        && (names.version.is_none()
            || source_version.is_none() && versioning::read(request).await? == Versioning::Disabled);
    let sets_storage = request.header(ObjectLabels::STORAGE_CLASS).or(request.header(encryption::HEADER)).is_some();
    if is_same_object && !replaces && !sets_storage {
        return Err(s3_error!(
            InvalidRequest,
            "cannot copy an object to itself without changing it; set x-amz-metadata-directive to REPLACE to update \
             its metadata"
        ));
    }
    let mut labels = if replaces { parse_labels(&request.headers)? } else { source.info().labels.clone() };
    set_storage_class(&mut labels, &request.headers);
    labels.tags = match request.header_choice("x-amz-tagging-directive", &["COPY", "REPLACE"])? {
        Some("REPLACE") => parse_tags(request)?,
        _ if source.info().labels.tags.is_empty() => BTreeMap::new(),
        _ => {
            let reading = object_access(names.path(), names.version, AccessLevel::Read, S3Action::GetObjectTagging);
            request.caller.require(reading)?;
            request.caller.require_actions(S3Action::PutObjectTagging)?;
            source.info().labels.tags.clone()
        }
    };
    // Recompute the checksums, because the bytes could be corrupted during the copy.
    labels.headers.retain(|name, _| checksum_name(name).is_none());
    let inherited = Checksum::of(&source.info().labels).map(|checksum| checksum.algorithm);
    let algorithm = parse_algorithm(&request.headers)?.or(inherited);
    let expected = ExpectedChecksums::default();
    let hasher = BodyHasher::with_algorithms(&expected, algorithm.as_slice());
    let size = source.info().size;
    let condition = write_condition(&request.headers)?;
    // A copy onto itself must not undo a concurrent put or change of tags.
    let ObjectInfo { etag, labels: old_labels, .. } = source.info();
    let is_guarded = is_same_object
        && [ObjectCondition::None, ObjectCondition::Present, ObjectCondition::ETag(etag.clone())].contains(&condition);
    let condition =
        if is_guarded { ObjectCondition::Unchanged(etag.clone(), old_labels.clone().into()) } else { condition };
    let _space = UploadSpace::for_object(request, &labels, size).await?;
    let body = hasher.wrap(body_stream(request.caller.clone(), source, 0..size));
    // An earlier attempt may have read another version, unless the request names one.
    let named_version = source_version.filter(|_| names.version.is_some());
    let mut announced_source = None;
    let begin = |Announcement { version, is_stored }| {
        announced_source = if is_stored { named_version } else { source_version };
        request.early_headers.set(version_headers(version, announced_source));
    };
    let mut copied_etag = String::new();
    let digest = || hasher.finish(&expected).inspect(|digest| copied_etag.clone_from(&digest.etag));
    let early = EarlyResponse { is_slow, begin };
    let objects = request.objects().with_body_size(size);
    let stored = match objects.put_announcing(target, &condition, labels, body, digest, early).await {
        Err(ObjectError::ConditionFailed(_)) if is_guarded => Err(ObjectError::Contended),
        other => other,
    };
    let stored = stored.map_err(to_s3_error)?;
    let source_version = if stored.etag == copied_etag { source_version } else { named_version };
    if announced_source.is_some() && announced_source != source_version {
        return Err(s3_error!(
            InternalError,
            "another attempt of this request has copied another version; retry the request"
        ));
    }
    Ok(copy_response(&stored, source_version))
}

/// Ends a copy whose source is missing or fails a condition. It may have changed after an earlier attempt copied it.
async fn end_without_source(request: &S3Request, source: &CopySource, error: S3Error) -> S3Result<Response> {
    match request.objects().cancel(request.path()).await.map_err(to_s3_error)? {
        EarlierAttempt::None => Err(error),
        EarlierAttempt::Stored(stored) => Ok(copy_response(&stored, source.version)),
        // A success needs the ETag of the copy.
        EarlierAttempt::Replaced => Err(s3_error!(
            InternalError,
            "an earlier attempt of this request has stored the object; both it and its source have changed since"
        )),
    }
}

fn copy_response(stored: &ObjectInfo, source_version: Option<VersionId>) -> Response {
    let checksum = Checksum::of(&stored.labels);
    let mut xml = XmlWriter::without_namespace("CopyObjectResult");
    xml.checksum(checksum).optional("ChecksumType", checksum.map(Checksum::type_name));
    let mut response = xml.etag(&stored.etag).time("LastModified", stored.modified).respond();
    response.headers_mut().extend(version_headers(stored.version, source_version));
    response
}
