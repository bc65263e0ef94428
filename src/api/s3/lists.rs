//! The `ListObjects`, `ListObjectsV2` and `ListObjectVersions` operations.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_model::objects::{ListOptions, ObjectInfo, ObjectListing};
use s3s::S3Result;
use s3s::dto::{
    CommonPrefix, EncodingType, ListObjectVersionsOutput, ListObjectsOutput, ListObjectsV2Output, Object,
    ObjectStorageClass, ObjectVersion, ObjectVersionStorageClass, Owner,
};

use crate::buckets::owner;
use crate::checksum::Checksum;
use crate::error::{invalid_argument, to_s3_error};
use crate::objects::{NULL_VERSION, check_version_id};
use crate::query::{Query, parse_integer};
use crate::request::S3Request;
use crate::response::{self, to_i64, to_timestamp, url_encode};

/// The default and maximum number of entries in one page of a listing.
const PAGE_SIZE_MAX: i32 = 1000;
/// The prefix of a decoded continuation token, which precedes the marker of the next page.
const TOKEN_PREFIX: &[u8] = b"from:";

/// The encoding of object keys in a listing. URL encoding helps clients whose XML parser cannot read every key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyEncoding {
    Plain,
    Url,
}

impl KeyEncoding {
    pub(super) fn parse(query: &Query) -> S3Result<Self> {
        match query.get("encoding-type") {
            None => Ok(Self::Plain),
            Some(EncodingType::URL) => Ok(Self::Url),
            Some(other) => Err(invalid_argument("encoding-type", other, "invalid encoding-type; use url")),
        }
    }

    /// Returns the `EncodingType` element of a response.
    pub(super) fn element(self) -> Option<EncodingType> {
        (self == Self::Url).then(|| EncodingType::from_static(EncodingType::URL))
    }

    pub(super) fn encode(self, text: &str) -> String {
        if self == Self::Url { url_encode(text) } else { text.to_owned() }
    }

    /// Returns the encoded value of a parameter that the response repeats.
    pub(super) fn parameter(self, query: &Query, name: &str) -> Option<String> {
        query.get(name).map(|text| self.encode(text))
    }

    pub(super) fn common_prefixes(self, prefixes: &[String]) -> Vec<CommonPrefix> {
        prefixes.iter().map(|group| CommonPrefix { prefix: Some(self.encode(group)) }).collect()
    }

    fn object(self, info: &ObjectInfo, owner: Option<Owner>) -> Object {
        let checksum = Checksum::of(&info.labels);
        Object {
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner,
            checksum_algorithm: checksum.map(|checksum| vec![checksum.algorithm.to_uppercase().into()]),
            checksum_type: checksum.map(Checksum::type_element),
            key: Some(self.encode(&info.name)),
            size: to_i64(info.size),
            e_tag: Some(response::to_etag(&info.etag)),
            last_modified: Some(to_timestamp(info.modified)),
            ..Default::default()
        }
    }

    /// Returns the marker with which a client requests the page after `page`, if there is one.
    fn next_marker(self, page: &ObjectListing) -> Option<String> {
        page.next.as_deref().map(|next| self.encode(next))
    }
}

/// Parses the value of the optional parameter or header `name`, which must be a non-negative integer.
pub(super) fn parse_count(name: &str, text: Option<&str>) -> S3Result<Option<i32>> {
    let Some(text) = text else { return Ok(None) };
    match parse_integer(name, text)? {
        count @ 0.. => Ok(Some(count)),
        _ => {
            Err(invalid_argument(name, text, &format!("Argument {name} must be an integer between 0 and {}", i32::MAX)))
        }
    }
}

/// The size of a page of a listing.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageSize {
    /// The size that the client requested, which the response repeats.
    pub(super) requested: i32,
    /// The size in effect, at most [`PAGE_SIZE_MAX`].
    pub(super) limit: usize,
}

impl PageSize {
    /// Parses the optional parameter `name`.
    pub(super) fn parse(query: &Query, name: &str) -> S3Result<Self> {
        parse_count(name, query.get(name)).map(Self::new)
    }

    pub(super) fn new(requested: Option<i32>) -> Self {
        let requested = requested.unwrap_or(PAGE_SIZE_MAX);
        Self { requested, limit: usize::try_from(requested.min(PAGE_SIZE_MAX)).unwrap_or(0) }
    }
}

pub(super) async fn objects(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let (encoding, size) = (KeyEncoding::parse(query)?, PageSize::parse(query, "max-keys")?);
    // AWS sends `NextMarker` only with a delimiter, so many clients need a last key to continue from.
    let options = list_options(request, size, query.get("marker"))?;
    let page = request.objects().list_nonempty(request.bucket(), options).await.map_err(to_s3_error)?;
    Ok(response::xml(&ListObjectsOutput {
        name: Some(request.bucket().to_string()),
        prefix: Some(encoding.parameter(query, "prefix").unwrap_or_default()),
        marker: Some(encoding.parameter(query, "marker").unwrap_or_default()),
        delimiter: encoding.parameter(query, "delimiter"),
        encoding_type: encoding.element(),
        max_keys: Some(size.requested),
        is_truncated: Some(page.next.is_some()),
        next_marker: encoding.next_marker(&page),
        contents: Some(page.objects.iter().map(|info| encoding.object(info, Some(owner()))).collect()),
        common_prefixes: Some(encoding.common_prefixes(&page.common_prefixes)),
        ..Default::default()
    }))
}

pub(super) async fn objects_v2(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let list_type = query.get("list-type").unwrap_or_default();
    if list_type != "2" {
        return Err(invalid_argument("list-type", list_type, "invalid list-type; use 2"));
    }
    let fetch_owner = query.get("fetch-owner").unwrap_or("false").to_ascii_lowercase();
    let with_owner: bool = fetch_owner
        .parse()
        .map_err(|_| invalid_argument("fetch-owner", &fetch_owner, "invalid fetch-owner; use true or false"))?;
    let (encoding, size) = (KeyEncoding::parse(query)?, PageSize::parse(query, "max-keys")?);
    let page = list_page(request, size, query.get("start-after")).await?;
    Ok(response::xml(&ListObjectsV2Output {
        name: Some(request.bucket().to_string()),
        prefix: Some(encoding.parameter(query, "prefix").unwrap_or_default()),
        delimiter: encoding.parameter(query, "delimiter"),
        start_after: query.sent("start-after").map(|key| encoding.encode(key)),
        encoding_type: encoding.element(),
        max_keys: Some(size.requested),
        key_count: i32::try_from(page.objects.len() + page.common_prefixes.len()).ok(),
        continuation_token: query.sent("continuation-token").map(str::to_owned),
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page
            .next
            .as_ref()
            .map(|next| URL_SAFE_NO_PAD.encode([TOKEN_PREFIX, next.as_bytes()].concat())),
        contents: Some(page.objects.iter().map(|info| encoding.object(info, with_owner.then(owner))).collect()),
        common_prefixes: Some(encoding.common_prefixes(&page.common_prefixes)),
        ..Default::default()
    }))
}

/// Lists each object as its only version, as AWS does for a bucket that never had versioning.
pub(super) async fn versions(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let (marker, version_marker) = (query.get("key-marker"), query.get("version-id-marker"));
    if let (None, Some(version)) = (marker, version_marker) {
        let text = "A version-id marker cannot be specified without a key marker.";
        return Err(invalid_argument("version-id-marker", version, text));
    }
    check_version_id(version_marker)?;
    let (encoding, size) = (KeyEncoding::parse(query)?, PageSize::parse(query, "max-keys")?);
    let page = list_page(request, size, marker).await?;
    let versions = page.objects.iter().map(|info| encoding.object(info, Some(owner()))).map(|object| ObjectVersion {
        checksum_algorithm: object.checksum_algorithm,
        checksum_type: object.checksum_type,
        e_tag: object.e_tag,
        is_latest: Some(true),
        key: object.key,
        last_modified: object.last_modified,
        owner: object.owner,
        restore_status: None,
        size: object.size,
        storage_class: Some(ObjectVersionStorageClass::from_static(ObjectVersionStorageClass::STANDARD)),
        version_id: Some(NULL_VERSION.to_owned()),
    });
    Ok(response::xml(&ListObjectVersionsOutput {
        name: Some(request.bucket().to_string()),
        prefix: Some(encoding.parameter(query, "prefix").unwrap_or_default()),
        key_marker: Some(encoding.parameter(query, "key-marker").unwrap_or_default()),
        version_id_marker: Some(version_marker.unwrap_or_default().to_owned()),
        delimiter: encoding.parameter(query, "delimiter"),
        encoding_type: encoding.element(),
        max_keys: Some(size.requested),
        is_truncated: Some(page.next.is_some()),
        next_key_marker: encoding.next_marker(&page),
        next_version_id_marker: page.next.is_some().then(|| NULL_VERSION.to_owned()),
        versions: Some(versions.collect()),
        common_prefixes: Some(encoding.common_prefixes(&page.common_prefixes)),
        ..Default::default()
    }))
}

/// Returns the page at the continuation token, or else after `marker`.
async fn list_page(request: &S3Request, size: PageSize, marker: Option<&str>) -> S3Result<ObjectListing> {
    request.objects().list(request.bucket(), &list_options(request, size, marker)?).await.map_err(to_s3_error)
}

fn list_options(request: &S3Request, size: PageSize, marker: Option<&str>) -> S3Result<ListOptions> {
    let after = match request.query.get("continuation-token") {
        Some(token) => decode_token(token).ok_or_else(|| {
            invalid_argument("continuation-token", token, "The continuation token provided is incorrect")
        })?,
        None => marker.unwrap_or_default().to_owned(),
    };
    let text = |name| request.query.get(name).unwrap_or_default().to_owned();
    Ok(ListOptions { prefix: text("prefix"), delimiter: text("delimiter"), after, limit: size.limit })
}

fn decode_token(token: &str) -> Option<String> {
    String::from_utf8(URL_SAFE_NO_PAD.decode(token).ok()?.strip_prefix(TOKEN_PREFIX)?.to_vec()).ok()
}
