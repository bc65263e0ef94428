//! The `ListObjects`, `ListObjectsV2` and `ListObjectVersions` operations.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_model::objects::{ListOptions, ListedVersion, ObjectInfo, ObjectLabels, ObjectListing};
use quorate_protocol::access::Resource;

use crate::checksum::Checksum;
use crate::error::{S3Result, invalid_argument, s3_error, to_s3_error};
use crate::objects::parse_version;
use crate::query::{Query, parse_integer};
use crate::request::S3Request;
use crate::response::url_encode;
use crate::xml_writer::XmlWriter;

/// The default and maximum number of entries in one page of a listing.
const PAGE_SIZE_MAX: i32 = 1000;
/// The prefix of a decoded continuation token, which precedes the marker of the next page.
const TOKEN_PREFIX: &[u8] = b"from:";

/// The form of an object's entry in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryFormat {
    WithOwner,
    WithoutOwner,
}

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
            Some("url") => Ok(Self::Url),
            Some(other) => Err(invalid_argument("encoding-type", other, "invalid encoding-type; use url")),
        }
    }

    /// Returns the text of the `EncodingType` element of a response.
    pub(super) fn name(self) -> Option<&'static str> {
        (self == Self::Url).then_some("url")
    }

    pub(super) fn encode(self, text: &str) -> String {
        if self == Self::Url { url_encode(text) } else { text.to_owned() }
    }

    /// Returns the encoded value of a parameter that the response repeats.
    pub(super) fn parameter(self, query: &Query, name: &str) -> Option<String> {
        query.get(name).map(|text| self.encode(text))
    }

    pub(super) fn write_common_prefixes(self, xml: &mut XmlWriter, prefixes: &[String]) {
        for prefix in prefixes {
            xml.open("CommonPrefixes").text("Prefix", &self.encode(prefix)).close();
        }
    }

    fn write_objects(self, xml: &mut XmlWriter, objects: &[ObjectInfo], format: EntryFormat) {
        for info in objects {
            write_checksum_kind(xml.open("Contents"), &info.labels);
            xml.etag(&info.etag).text("Key", &self.encode(&info.name)).time("LastModified", info.modified);
            if format == EntryFormat::WithOwner {
                xml.account("Owner");
            }
            xml.value("Size", &info.size).text("StorageClass", info.labels.storage_class()).close();
        }
    }

    fn write_version(self, xml: &mut XmlWriter, version: &ListedVersion) {
        xml.open(if version.object.is_some() { "Version" } else { "DeleteMarker" });
        xml.text("Key", &self.encode(&version.name)).value("VersionId", &version.id);
        xml.value("IsLatest", &version.is_latest).time("LastModified", version.modified).account("Owner");
        if let Some(object) = &version.object {
            write_checksum_kind(xml, &object.labels);
            xml.etag(&object.etag).value("Size", &object.size).text("StorageClass", object.labels.storage_class());
        }
        xml.close();
    }

    /// Returns the marker with which a client requests the page after `page`, if there is one.
    fn next_marker(self, page: &ObjectListing) -> Option<String> {
        page.next.as_deref().map(|next| self.encode(next))
    }
}

fn write_checksum_kind(xml: &mut XmlWriter, labels: &ObjectLabels) {
    if let Some(checksum) = Checksum::of(labels) {
        xml.text("ChecksumAlgorithm", &checksum.algorithm.to_uppercase()).text("ChecksumType", checksum.type_name());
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
    let encoding = KeyEncoding::parse(query)?;
    let size = PageSize::parse(query, "max-keys")?;
    let page = read_page(request, size, query.get("marker")).await?;
    let mut xml = XmlWriter::new("ListBucketResult");
    xml.text("Name", request.bucket().as_str());
    xml.text("Prefix", &encoding.parameter(query, "prefix").unwrap_or_default());
    xml.text("Marker", &encoding.parameter(query, "marker").unwrap_or_default());
    xml.value("MaxKeys", &size.requested).value("IsTruncated", &page.next.is_some());
    encoding.write_objects(&mut xml, &page.objects, EntryFormat::WithOwner);
    encoding.write_common_prefixes(&mut xml, &page.common_prefixes);
    xml.optional("Delimiter", encoding.parameter(query, "delimiter"));
    xml.optional("NextMarker", encoding.next_marker(&page)).optional("EncodingType", encoding.name());
    Ok(xml.respond())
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
    let encoding = KeyEncoding::parse(query)?;
    let size = PageSize::parse(query, "max-keys")?;
    let page = read_page(request, size, query.get("start-after")).await?;
    let next_token = page.next.as_ref().map(|next| URL_SAFE_NO_PAD.encode([TOKEN_PREFIX, next.as_bytes()].concat()));
    let format = if with_owner { EntryFormat::WithOwner } else { EntryFormat::WithoutOwner };
    let mut xml = XmlWriter::new("ListBucketResult");
    xml.text("Name", request.bucket().as_str());
    xml.text("Prefix", &encoding.parameter(query, "prefix").unwrap_or_default());
    xml.value("MaxKeys", &size.requested).value("KeyCount", &(page.objects.len() + page.common_prefixes.len()));
    xml.optional("ContinuationToken", query.sent("continuation-token"));
    xml.value("IsTruncated", &page.next.is_some()).optional("NextContinuationToken", next_token);
    encoding.write_objects(&mut xml, &page.objects, format);
    encoding.write_common_prefixes(&mut xml, &page.common_prefixes);
    xml.optional("Delimiter", encoding.parameter(query, "delimiter")).optional("EncodingType", encoding.name());
    xml.optional("StartAfter", query.sent("start-after").map(|key| encoding.encode(key)));
    Ok(xml.respond())
}

/// Lists versions and delete markers in one sequence: by key, and from the newest to the oldest.
pub(super) async fn versions(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let marker = query.get("key-marker");
    let version_marker = query.get("version-id-marker");
    if let (None, Some(version)) = (marker, version_marker) {
        let text = "A version-id marker cannot be specified without a key marker.";
        return Err(invalid_argument("version-id-marker", version, text));
    }
    let after_version = parse_version("version-id-marker", version_marker)?;
    let encoding = KeyEncoding::parse(query)?;
    let size = PageSize::parse(query, "max-keys")?;
    let options = list_options(request, size, marker)?;
    let page = request.objects().list_versions(request.bucket(), &options, after_version).await.map_err(to_s3_error)?;
    let mut xml = XmlWriter::new("ListVersionsResult");
    encoding.write_common_prefixes(&mut xml, &page.common_prefixes);
    xml.optional("Delimiter", encoding.parameter(query, "delimiter")).optional("EncodingType", encoding.name());
    xml.value("IsTruncated", &page.next.is_some()).text("KeyMarker", &encoding.encode(marker.unwrap_or_default()));
    xml.value("MaxKeys", &size.requested).text("Name", request.bucket().as_str());
    if let Some((key, version)) = &page.next {
        xml.text("NextKeyMarker", &encoding.encode(key)).optional("NextVersionIdMarker", *version);
    }
    xml.text("Prefix", &encoding.parameter(query, "prefix").unwrap_or_default());
    xml.text("VersionIdMarker", version_marker.unwrap_or_default());
    for version in &page.versions {
        encoding.write_version(&mut xml, version);
    }
    Ok(xml.respond())
}

/// Returns whether the caller may learn every name with the prefix, even if it is in a group or was deleted. Public
/// access and session policies can demand a delimiter.
fn may_see_all_names(request: &S3Request) -> bool {
    let prefix = request.query.get("prefix").unwrap_or_default();
    let listing = Resource::Listing { bucket: request.bucket().as_str(), prefix, delimiter: "" };
    request.caller.may_read(listing, request.operation.actions.iter().copied().collect())
}

/// Reads a page of the current objects.
async fn read_page(request: &S3Request, size: PageSize, marker: Option<&str>) -> S3Result<ObjectListing> {
    let options = list_options(request, size, marker)?;
    let page = request.objects().list(request.bucket(), &options).await.map_err(to_s3_error)?;
    if may_see_all_names(request) {
        return Ok(page);
    }
    page.without_deleted_name().ok_or_else(|| {
        s3_error!(ServiceUnavailable, "failed to list a page in time; use a longer prefix, or a key with a grant")
    })
}

/// Returns the options of the page at the continuation token, or else after `marker`.
fn list_options(request: &S3Request, size: PageSize, marker: Option<&str>) -> S3Result<ListOptions> {
    let after = match request.query.get("continuation-token") {
        Some(token) => decode_token(token).ok_or_else(|| {
            invalid_argument("continuation-token", token, "The continuation token provided is incorrect")
        })?,
        None => marker.unwrap_or_default().to_owned(),
    };
    let text = |name| request.query.get(name).unwrap_or_default().to_owned();
    let mut options = ListOptions { prefix: text("prefix"), delimiter: text("delimiter"), after, limit: size.limit };
    if !may_see_all_names(request) {
        options.start_between_groups();
    }
    Ok(options)
}

fn decode_token(token: &str) -> Option<String> {
    String::from_utf8(URL_SAFE_NO_PAD.decode(token).ok()?.strip_prefix(TOKEN_PREFIX)?.to_vec()).ok()
}
