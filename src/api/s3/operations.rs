//! The table of supported S3 operations, with the access rule, query parameters and headers of each.
//!
//! Ignoring a part of a request can be unsafe. For example, a PUT with an unknown subresource would overwrite the
//! object. The table therefore lists what each handler evaluates, and everything else that could have a meaning at AWS
//! fails with status 501 and its name.

use axum::http::{HeaderMap, Method};
use axum::response::Response;
use futures_util::future::BoxFuture;

use crate::address::{ADDRESSING_HINT, S3Address};
use crate::buckets::{OWNER, acl, cors, lifecycle, policy, unconfigured};
use crate::checksum::validate_checksum_headers;
use crate::error::{S3Error, S3Result, invalid_argument, s3_error};
use crate::objects::COPY_SOURCE;
use crate::query::Query;
use crate::request::S3Request;
use crate::{buckets, lists, multipart, objects};

/// The grant that an S3 operation needs. A copy also needs `read` on the bucket of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessRule {
    /// The principal needs `read` on the bucket.
    Read,
    /// Like `Read`, unless the bucket's configuration makes the object or the listing public.
    ReadOrPublic,
    /// The principal needs `write` on the bucket.
    Write,
    /// The principal needs `admin` on the bucket.
    Admin,
    /// Any principal is accepted, and the handler omits the buckets that it cannot read.
    Filtered,
}

/// The kind of resource to which an operation is addressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Service,
    Bucket,
    Object,
    /// An object, in a request that has a copy source.
    Copy,
}

/// A supported S3 operation.
#[derive(Debug)]
pub(super) struct Operation {
    /// The name in the S3 API reference.
    pub(super) name: &'static str,
    /// The value of the `route` label in metrics.
    pub(super) route: &'static str,
    pub(super) method: Method,
    scope: Scope,
    /// The query parameter that selects the operation, or an empty string.
    subresource: &'static str,
    pub(super) access: AccessRule,
    parameters: &'static [&'static str],
    /// Groups of header names. A name that ends with a hyphen is a prefix.
    headers: &'static [&'static [&'static str]],
    pub(super) handler: fn(&S3Request) -> BoxFuture<'_, S3Result<Response>>,
}

/// Defines [`OPERATIONS`] from rows of the form `Name: METHOD Scope "subresource", Rule, handler, [parameters],
/// [header groups];`.
macro_rules! operations {
    ($($name:ident: $method:ident $scope:ident $subresource:literal, $access:ident, $handler:path,
        $parameters:expr, [$($headers:expr),*];)*) => {
        static OPERATIONS: &[Operation] = &[$(Operation {
            name: stringify!($name),
            route: concat!("s3 ", stringify!($name)),
            method: Method::$method,
            scope: Scope::$scope,
            subresource: $subresource,
            access: AccessRule::$access,
            parameters: &$parameters,
            headers: &[$($headers),*],
            handler: |request| Box::pin($handler(request)),
        }),*];
    };
}

operations! {
    GetObject: GET Object "", ReadOrPublic, objects::get, READ_PARAMETERS, [];
    HeadObject: HEAD Object "", ReadOrPublic, objects::head, READ_PARAMETERS, [];
    PutObject: PUT Object "", Write, objects::put, [], [BODY, NEW_OBJECT, CONDITIONS];
    PostObject: POST Bucket "", Write, objects::post,
        ["redirect", "success_action_redirect", "success_action_status", "tagging"], [BODY, NEW_OBJECT];
    CopyObject: PUT Copy "", Write, objects::copy, [], [SOURCE, NEW_OBJECT, CONDITIONS, COPY_OPTIONS];
    DeleteObject: DELETE Object "", Write, objects::delete, ["versionId"], [CONDITIONS];
    DeleteObjects: POST Bucket "delete", Write, objects::delete_many, [], [BODY];
    GetObjectTagging: GET Object "tagging", Read, objects::get_tags, ["versionId"], [];
    PutObjectTagging: PUT Object "tagging", Write, objects::put_tags, ["versionId"], [BODY];
    DeleteObjectTagging: DELETE Object "tagging", Write, objects::delete_tags, ["versionId"], [];
    GetObjectAttributes: GET Object "attributes", Read, objects::attributes,
        ["versionId"], [&["x-amz-max-parts", "x-amz-object-attributes", "x-amz-part-number-marker"]];

    ListObjects: GET Bucket "", ReadOrPublic, lists::objects,
        ["delimiter", "encoding-type", "marker", "max-keys", "prefix"], [];
    ListObjectsV2: GET Bucket "list-type", ReadOrPublic, lists::objects_v2,
        ["continuation-token", "delimiter", "encoding-type", "fetch-owner", "max-keys", "prefix", "start-after"], [];
    ListObjectVersions: GET Bucket "versions", ReadOrPublic, lists::versions,
        ["delimiter", "encoding-type", "key-marker", "max-keys", "prefix", "version-id-marker"], [];

    CreateMultipartUpload: POST Object "uploads", Write, multipart::create,
        [], [NEW_OBJECT, &["x-amz-checksum-algorithm", "x-amz-checksum-type"]];
    UploadPart: PUT Object "uploadId", Write, multipart::put_part, ["partNumber"], [BODY];
    UploadPartCopy: PUT Copy "uploadId", Write, multipart::copy_part,
        ["partNumber"], [SOURCE, &["x-amz-copy-source-range"]];
    CompleteMultipartUpload: POST Object "uploadId", Write, multipart::complete,
        [], [BODY, CONDITIONS, &["x-amz-mp-object-size"]];
    AbortMultipartUpload: DELETE Object "uploadId", Write, multipart::abort, [], [];
    ListParts: GET Object "uploadId", Read, multipart::list_parts, ["max-parts", "part-number-marker"], [];
    ListMultipartUploads: GET Bucket "uploads", Read, multipart::list_uploads,
        ["delimiter", "encoding-type", "key-marker", "max-uploads", "prefix", "upload-id-marker"], [];

    ListBuckets: GET Service "", Filtered, buckets::list, buckets::LIST_PARAMETERS, [];
    CreateBucket: PUT Bucket "", Write, buckets::create, [], [BODY, ACL];
    HeadBucket: HEAD Bucket "", ReadOrPublic, buckets::head, [], [];
    DeleteBucket: DELETE Bucket "", Write, buckets::delete, [], [];
    GetBucketLocation: GET Bucket "location", Read, buckets::location, [], [];
    GetBucketVersioning: GET Bucket "versioning", Read, buckets::versioning, [], [];

    GetBucketAcl: GET Bucket "acl", Read, acl::get, [], [];
    PutBucketAcl: PUT Bucket "acl", Admin, acl::put, [], [BODY, ACL];
    GetBucketCors: GET Bucket "cors", Read, cors::get, [], [];
    PutBucketCors: PUT Bucket "cors", Admin, cors::put, [], [BODY];
    DeleteBucketCors: DELETE Bucket "cors", Admin, cors::delete, [], [];
    GetBucketPolicy: GET Bucket "policy", Read, policy::get, [], [];
    PutBucketPolicy: PUT Bucket "policy", Admin, policy::put, [], [BODY];
    DeleteBucketPolicy: DELETE Bucket "policy", Admin, policy::delete, [], [];
    GetBucketLifecycleConfiguration: GET Bucket "lifecycle", Read, lifecycle::get, [], [];
    PutBucketLifecycleConfiguration: PUT Bucket "lifecycle", Admin, lifecycle::put, [], [BODY];
    DeleteBucketLifecycle: DELETE Bucket "lifecycle", Admin, lifecycle::delete, [], [];
    GetBucketPolicyStatus: GET Bucket "policyStatus", Read, policy::status, [], [];
    GetObjectAcl: GET Object "acl", Read, acl::get_for_object, ["versionId"], [];
    PutObjectAcl: PUT Object "acl", Write, acl::put_for_object, ["versionId"], [BODY, ACL];

    GetBucketAbac: GET Bucket "abac", Read, unconfigured::get, [], [];
    GetBucketAccelerateConfiguration: GET Bucket "accelerate", Read, unconfigured::get, [], [];
    GetBucketEncryption: GET Bucket "encryption", Read, unconfigured::get, [], [];
    GetBucketLogging: GET Bucket "logging", Read, unconfigured::get, [], [];
    GetBucketNotificationConfiguration: GET Bucket "notification", Read, unconfigured::get, [], [];
    GetBucketOwnershipControls: GET Bucket "ownershipControls", Read, unconfigured::get, [], [];
    GetBucketReplication: GET Bucket "replication", Read, unconfigured::get, [], [];
    GetBucketRequestPayment: GET Bucket "requestPayment", Read, unconfigured::get, [], [];
    GetBucketTagging: GET Bucket "tagging", Read, unconfigured::get, [], [];
    GetBucketWebsite: GET Bucket "website", Read, unconfigured::get, [], [];
    GetObjectLockConfiguration: GET Bucket "object-lock", Read, unconfigured::get, [], [];
    GetPublicAccessBlock: GET Bucket "publicAccessBlock", Read, unconfigured::get, [], [];
    ListBucketAnalyticsConfigurations: GET Bucket "analytics", Read, unconfigured::get, ["id"], [];
    ListBucketIntelligentTieringConfigurations: GET Bucket "intelligent-tiering", Read, unconfigured::get, ["id"], [];
    ListBucketInventoryConfigurations: GET Bucket "inventory", Read, unconfigured::get, ["id"], [];
    ListBucketMetricsConfigurations: GET Bucket "metrics", Read, unconfigured::get, ["id"], [];
    DeleteBucketEncryption: DELETE Bucket "encryption", Admin, unconfigured::delete, [], [];
    DeleteBucketOwnershipControls: DELETE Bucket "ownershipControls", Admin, unconfigured::delete, [], [];
    DeleteBucketReplication: DELETE Bucket "replication", Admin, unconfigured::delete, [], [];
    DeleteBucketTagging: DELETE Bucket "tagging", Admin, unconfigured::delete, [], [];
    DeleteBucketWebsite: DELETE Bucket "website", Admin, unconfigured::delete, [], [];
    DeletePublicAccessBlock: DELETE Bucket "publicAccessBlock", Admin, unconfigured::delete, [], [];
    GetObjectLegalHold: GET Object "legal-hold", Read, unconfigured::object_lock, ["versionId"], [];
    GetObjectRetention: GET Object "retention", Read, unconfigured::object_lock, ["versionId"], [];
}

const READ_PARAMETERS: [&str; 8] = [
    "partNumber",
    "versionId",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
];

const BODY: &[&str] = &["x-amz-checksum-", "x-amz-sdk-checksum-algorithm", "x-amz-trailer"];
const ACL: &[&str] = &["x-amz-acl"];
const NEW_OBJECT: &[&str] = &["x-amz-meta-", "x-amz-tagging"];
const CONDITIONS: &[&str] = &["if-match", "if-none-match"];
const SOURCE: &[&str] = &[
    COPY_SOURCE,
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-unmodified-since",
];
const COPY_OPTIONS: &[&str] = &["x-amz-checksum-algorithm", "x-amz-metadata-directive", "x-amz-tagging-directive"];

/// The headers that every operation accepts. They belong to the signature or describe the client.
const COMMON_HEADERS: &[&str] = &[
    "x-amz-api-version",
    "x-amz-cf-",
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-te",
    "x-amz-user-agent",
];
/// The header values that every operation accepts, because they ask for what the server does anyway.
const DEFAULT_VALUES: &[(&str, &[&str])] = &[
    ("x-amz-acl", &["private", "bucket-owner-full-control", "bucket-owner-read"]),
    ("x-amz-bucket-namespace", &["global"]),
    ("x-amz-bucket-object-lock-enabled", &["false"]),
    ("x-amz-bypass-governance-retention", &["false", "true"]),
    ("x-amz-checksum-mode", &["ENABLED"]),
    ("x-amz-confirm-remove-self-bucket-access", &["false", "true"]),
    ("x-amz-expected-bucket-owner", &[OWNER]),
    (acl::GRANT_FULL_CONTROL, &["id=quorate", "id=\"quorate\""]),
    ("x-amz-object-annotation-directive", &["COPY", "EXCLUDE"]),
    ("x-amz-object-lock-event-hold", &["OFF"]),
    ("x-amz-object-lock-legal-hold", &["OFF"]),
    ("x-amz-object-ownership", &["ObjectWriter", "BucketOwnerPreferred", "BucketOwnerEnforced"]),
    ("x-amz-optional-object-attributes", &["RestoreStatus"]),
    ("x-amz-request-payer", &["requester"]),
    ("x-amz-server-side-encryption-bucket-key-enabled", &["false"]),
    ("x-amz-source-expected-bucket-owner", &[OWNER]),
    ("x-amz-storage-class", &["STANDARD"]),
    (lifecycle::TRANSITION_SIZE, &[lifecycle::TRANSITION_SIZE_DEFAULT]),
];

/// The query parameters that select an operation at AWS.
#[rustfmt::skip]
const SUBRESOURCES: &[&str] = &[
    "abac", "accelerate", "acl", "analytics", "annotation", "attributes", "cors", "delete", "encryption",
    "intelligent-tiering", "inventory", "legal-hold", "lifecycle", "list-type", "location", "logging",
    "metadataAnnotationTable", "metadataConfiguration", "metadataInventoryTable", "metadataJournalTable",
    "metadataTable", "metrics", "notification", "object-lock", "ownershipControls", "policy", "policyStatus",
    "publicAccessBlock", "renameObject", "replication", "requestPayment", "restore", "retention", "select", "session",
    "tagging", "torrent", "uploadId", "uploads", "versioning", "versions", "website",
];

impl Operation {
    /// Returns the operation that a request selects.
    pub(super) fn find(
        method: &Method,
        address: &S3Address,
        query: &Query,
        headers: &HeaderMap,
    ) -> S3Result<&'static Self> {
        let (scope, path) = match (&address.bucket, &address.key) {
            (None, _) => (Scope::Service, "/"),
            (_, None) => (Scope::Bucket, "/BUCKET"),
            _ if method == Method::PUT && headers.contains_key(COPY_SOURCE) => (Scope::Copy, "/BUCKET/KEY"),
            _ => (Scope::Object, "/BUCKET/KEY"),
        };
        let subresource = query.iter().map(|(name, _)| name).find(|name| SUBRESOURCES.contains(name)).unwrap_or("");
        let found =
            OPERATIONS.iter().find(|row| row.method == method && row.scope == scope && row.subresource == subresource);
        // Some SDKs name the operation that they mean in `x-id`.
        match (found, query.get("x-id")) {
            (Some(found), Some(meant)) if meant != found.name => match OPERATIONS.iter().any(|row| row.name == meant) {
                true => Err(s3_error!(
                    InvalidRequest,
                    "x-id is {meant}, but the request is {}; {ADDRESSING_HINT}",
                    found.name
                )),
                false => Err(s3_error!(NotImplemented, "{meant} is not supported; nothing was changed")),
            },
            (Some(found), _) => Ok(found),
            (None, _) if scope == Scope::Service => {
                Err(s3_error!(InvalidRequest, "the request has no bucket; {ADDRESSING_HINT}"))
            }
            (None, _) if subresource.is_empty() => {
                Err(s3_error!(MethodNotAllowed, "{method} {path} is not an S3 operation"))
            }
            (None, _) => {
                Err(s3_error!(NotImplemented, "{method} {path}?{subresource} is not supported; nothing was changed"))
            }
        }
    }

    /// Refuses the query parameters and headers that the handler would ignore.
    pub(super) fn validate(&self, query: &Query, headers: &HeaderMap) -> S3Result<()> {
        if let Some((name, _)) = query.iter().find(|(name, _)| !self.accepts_parameter(name)) {
            return Err(self.unsupported(&format!("the parameter {name}")));
        }
        objects::check_version_id(query.get("versionId"))?;
        for (name, value) in headers.iter().map(|(name, value)| (name.as_str(), value)) {
            // HTTP lets a server ignore the conditions and the range of a read, but not those of a write.
            let restricts_write = !self.method.is_safe() && (name.starts_with("if-") || name == "content-range");
            if value.is_empty() || !(name.starts_with("x-amz-") || restricts_write) {
                continue;
            }
            let value = str::from_utf8(value.as_bytes());
            let value = value.map_err(|_| invalid_argument(name, "", "the value of the header is not valid UTF-8"))?;
            self.validate_header(name, value)?;
        }
        acl::validate_headers(headers)?;
        validate_checksum_headers(headers)
    }

    pub(super) fn is_copy(&self) -> bool {
        self.scope == Scope::Copy
    }

    fn accepts_parameter(&self, name: &str) -> bool {
        // Links to objects often carry parameters for caches or analytics, which AWS ignores. AWS also reserves the
        // prefix `x-` for access logs. The `x-amz-` parameters are validated as headers.
        let is_download = matches!(self.name, "GetObject" | "HeadObject");
        name == self.subresource
            || self.parameters.contains(&name)
            || name.starts_with("x-")
            || (is_download && !name.starts_with("response-"))
    }

    fn validate_header(&self, name: &str, value: &str) -> S3Result<()> {
        let mut accepted = COMMON_HEADERS.iter().chain(self.headers.iter().copied().flatten());
        if accepted.any(|known| name == *known || (known.ends_with('-') && name.starts_with(known))) {
            return Ok(());
        }
        match DEFAULT_VALUES.iter().find(|(known, _)| *known == name) {
            Some((_, values)) if values.iter().any(|known| known.eq_ignore_ascii_case(value)) => Ok(()),
            Some((_, values)) => Err(self.unsupported(&format!("{name} other than {}", values.join(" or ")))),
            None => Err(self.unsupported(&format!("the header {name}"))),
        }
    }

    fn unsupported(&self, feature: &str) -> S3Error {
        let remedy = if self.scope == Scope::Service { ADDRESSING_HINT } else { "nothing was changed" };
        s3_error!(NotImplemented, "{feature} is not supported in {}; {remedy}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the operation that accepts a request, or the error message.
    fn route(line: &str, headers: &[(&str, &str)]) -> Result<&'static str, String> {
        let (method, target) = line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let (address, query) = (S3Address::parse(None, &headers, path).unwrap(), Query::parse(query).unwrap());
        Operation::find(&method.parse().unwrap(), &address, &query, &headers)
            .and_then(|operation| operation.validate(&query, &headers).map(|()| operation.name))
            .map_err(|error| error.message)
    }

    #[test]
    fn every_operation_is_reachable() {
        for operation in OPERATIONS {
            let (path, headers) = match operation.scope {
                Scope::Service => ("/", None),
                Scope::Bucket => ("/abc", None),
                Scope::Object => ("/abc/k", None),
                Scope::Copy => ("/abc/k", Some((COPY_SOURCE, "abc/j"))),
            };
            let line = format!("{} {path}?{}", operation.method, operation.subresource);
            assert_eq!(route(&line, headers.as_slice()), Ok(operation.name));
        }
    }

    #[test]
    fn unknown_parameter_is_refused_by_name_except_in_downloads() {
        for (line, name) in [
            ("PUT /abc/k?renameObject", "renameObject"),
            ("PUT /abc/k?future", "future"),
            ("PUT /abc/k?partNumber=1", "partNumber"),
            ("DELETE /abc?future", "future"),
            ("GET /abc/k?torrent", "torrent"),
            ("GET /abc?uploads&versions", "versions"),
            ("GET /?list-type=2", "s3.domain"),
            ("GET /?delimiter=/", "s3.domain"),
            ("DELETE /logs?x-id=DeleteObject", "s3.domain"),
        ] {
            assert!(route(line, &[]).expect_err(line).contains(name), "{line}");
        }
        assert_eq!(route("GET /abc/k?v=3&x-id=GetObject", &[]), Ok("GetObject"));
    }

    #[test]
    fn header_is_refused_by_name_unless_evaluated_or_default() {
        for header in [
            ("if-match", "*"),
            ("if-unmodified-since", "x"),
            ("content-range", "bytes 1-2/3"),
            ("x-amz-future", "x"),
            ("x-amz-meta-a", "x"),
            ("x-amz-acl", "public-read"),
            ("x-amz-storage-class", "GLACIER"),
            ("x-amz-checksum-sha512", "AA=="),
        ] {
            assert!(route("PUT /abc/k?uploadId=1", &[header]).expect_err(header.0).contains(header.0));
        }
        route("PUT /abc/k", &[("x-amz-trailer", "x-amz-checksum-xxhash3")]).unwrap_err();
        let harmless = [("x-amz-acl", "private"), ("x-amz-tagging", ""), ("x-amz-cf-id", "x"), ("via", "x")];
        assert_eq!(route("PUT /abc/k", &harmless), Ok("PutObject"));
    }
}
