//! The table of supported S3 operations, with the access rule, query parameters and headers of each.
//!
//! A row lists only what its handler evaluates. `options` decides about the rest of a request.

use axum::http::{HeaderMap, Method};
use axum::response::Response;
use futures_util::future::BoxFuture;
use quorate_frontend::access::S3Action;

use crate::address::{ADDRESSING_HINT, S3Address};
use crate::buckets::{access_block, acl, cors, lifecycle, policy, tags, unconfigured, versioning};
use crate::error::{S3Result, s3_error};
use crate::objects::COPY_SOURCE;
use crate::options::remedy;
use crate::query::Query;
use crate::request::S3Request;
use crate::{buckets, encryption, lists, multipart, objects};

/// The grant that an S3 operation needs, on its bucket or on a folder that contains its target. A copy also needs
/// `read` on its source, and the handlers that could destroy a version ask for `admin` themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessRule {
    /// The principal needs `read`.
    Read,
    /// Like `Read`, unless the bucket's configuration makes the request public.
    ReadOrPublic,
    /// The principal needs `write`.
    Write,
    /// The principal needs `admin`.
    Admin,
    /// Any principal is accepted, and the handler omits the buckets that it cannot read.
    Filtered,
}

/// The kind of resource to which an operation is addressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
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
    pub(super) scope: Scope,
    /// The query parameter that selects the operation, or an empty string.
    pub(super) subresource: &'static str,
    pub(super) access: AccessRule,
    /// The actions that a session policy must allow on the target. Options can add others, or replace them.
    pub(super) actions: &'static [S3Action],
    pub(super) parameters: &'static [&'static str],
    /// Groups of header names. A name that ends with a hyphen is a prefix.
    pub(super) headers: &'static [&'static [&'static str]],
    pub(super) handler: fn(&S3Request) -> BoxFuture<'_, S3Result<Response>>,
}

/// Defines [`OPERATIONS`] from rows of the form `Name: METHOD Scope "subresource", Rule, [actions], handler,
/// [parameters], [header groups];`.
macro_rules! operations {
    ($($name:ident: $method:ident $scope:ident $subresource:literal, $access:ident, [$($action:ident),*],
        $handler:path, $parameters:expr, [$($headers:expr),*];)*) => {
        pub(super) static OPERATIONS: &[Operation] = &[$(Operation {
            name: stringify!($name),
            route: concat!("s3 ", stringify!($name)),
            method: Method::$method,
            scope: Scope::$scope,
            subresource: $subresource,
            access: AccessRule::$access,
            actions: &[$(S3Action::$action),*],
            parameters: &$parameters,
            headers: &[$($headers),*],
            handler: |request| Box::pin($handler(request)),
        }),*];
    };
}

operations! {
    GetObject: GET Object "", ReadOrPublic, [GetObject], objects::get, READ_PARAMETERS, [READ_CONDITIONS, READ_OPTIONS];
    HeadObject: HEAD Object "", ReadOrPublic, [GetObject], objects::head,
        READ_PARAMETERS, [READ_CONDITIONS, READ_OPTIONS];
    PutObject: PUT Object "", Write, [PutObject], objects::put, [], [BODY, NEW_OBJECT, STORED, CONDITIONS];
    PostObject: POST Bucket "", Write, [PutObject], objects::post,
        ["redirect", "success_action_redirect", "success_action_status", "tagging"], [BODY, NEW_OBJECT, STORED];
    CopyObject: PUT Copy "", Write, [PutObject], objects::copy,
        [], [SOURCE, NEW_OBJECT, STORED, CONDITIONS, COPY_OPTIONS];
    DeleteObject: DELETE Object "", Write, [DeleteObject], objects::delete, ["versionId"], [CONDITIONS];
    DeleteObjects: POST Bucket "delete", Write, [], objects::delete_many, [], [BODY];
    GetObjectTagging: GET Object "tagging", Read, [GetObjectTagging], objects::get_tags, ["versionId"], [];
    PutObjectTagging: PUT Object "tagging", Write, [PutObjectTagging], objects::put_tags, ["versionId"], [BODY];
    DeleteObjectTagging: DELETE Object "tagging", Write, [DeleteObjectTagging], objects::delete_tags, ["versionId"], [];
    GetObjectAttributes: GET Object "attributes", Read, [GetObject, GetObjectAttributes], objects::attributes,
        ["versionId"], [READ_CONDITIONS, &["x-amz-max-parts", objects::ATTRIBUTES, "x-amz-part-number-marker"]];

    ListObjects: GET Bucket "", ReadOrPublic, [ListBucket], lists::objects,
        ["delimiter", "encoding-type", "marker", "max-keys", "prefix"], [];
    ListObjectsV2: GET Bucket "list-type", ReadOrPublic, [ListBucket], lists::objects_v2,
        ["continuation-token", "delimiter", "encoding-type", "fetch-owner", "max-keys", "prefix", "start-after"], [];
    ListObjectVersions: GET Bucket "versions", Read, [ListBucketVersions], lists::versions,
        ["delimiter", "encoding-type", "key-marker", "max-keys", "prefix", "version-id-marker"], [];

    CreateMultipartUpload: POST Object "uploads", Write, [PutObject], multipart::create,
        [], [NEW_OBJECT, STORED, &["x-amz-checksum-algorithm", "x-amz-checksum-type"]];
    UploadPart: PUT Object "uploadId", Write, [PutObject], multipart::put_part, ["partNumber"], [BODY, ENCRYPTION];
    UploadPartCopy: PUT Copy "uploadId", Write, [PutObject], multipart::copy_part,
        ["partNumber"], [SOURCE, ENCRYPTION, &["x-amz-copy-source-range"]];
    CompleteMultipartUpload: POST Object "uploadId", Write, [PutObject], multipart::complete,
        [], [BODY, CONDITIONS, ENCRYPTION, &["x-amz-mp-object-size"]];
    AbortMultipartUpload: DELETE Object "uploadId", Write, [AbortMultipartUpload], multipart::abort, [], [];
    ListParts: GET Object "uploadId", Read, [ListMultipartUploadParts], multipart::list_parts,
        ["max-parts", "part-number-marker"], [];
    ListMultipartUploads: GET Bucket "uploads", Read, [ListBucketMultipartUploads], multipart::list_uploads,
        ["delimiter", "encoding-type", "key-marker", "max-uploads", "prefix", "upload-id-marker"], [];

    ListBuckets: GET Service "", Filtered, [ListAllMyBuckets], buckets::list, buckets::LIST_PARAMETERS, [];
    CreateBucket: PUT Bucket "", Write, [CreateBucket], buckets::create, [], [BODY, ACL, &[access_block::OWNERSHIP]];
    HeadBucket: HEAD Bucket "", ReadOrPublic, [ListBucket], buckets::head, [], [];
    DeleteBucket: DELETE Bucket "", Write, [DeleteBucket], buckets::delete, [], [];
    GetBucketLocation: GET Bucket "location", ReadOrPublic, [GetBucketLocation], buckets::location, [], [];

    GetBucketAcl: GET Bucket "acl", Read, [GetBucketAcl], acl::get, [], [];
    PutBucketAcl: PUT Bucket "acl", Admin, [PutBucketAcl], acl::put, [], [BODY, ACL];
    GetBucketCors: GET Bucket "cors", Read, [GetBucketCors], cors::get, [], [];
    PutBucketCors: PUT Bucket "cors", Admin, [PutBucketCors], cors::put, [], [BODY];
    DeleteBucketCors: DELETE Bucket "cors", Admin, [PutBucketCors], cors::delete, [], [];
    GetBucketPolicy: GET Bucket "policy", Read, [GetBucketPolicy], policy::get, [], [];
    PutBucketPolicy: PUT Bucket "policy", Admin, [PutBucketPolicy], policy::put, [], [BODY];
    DeleteBucketPolicy: DELETE Bucket "policy", Admin, [DeleteBucketPolicy], policy::delete, [], [];
    GetBucketEncryption: GET Bucket "encryption", Read, [GetEncryptionConfiguration], encryption::get, [], [];
    PutBucketEncryption: PUT Bucket "encryption", Admin, [PutEncryptionConfiguration], encryption::put, [], [BODY];
    DeleteBucketEncryption: DELETE Bucket "encryption", Admin, [PutEncryptionConfiguration], encryption::delete, [], [];
    GetBucketLifecycleConfiguration: GET Bucket "lifecycle", Read, [GetLifecycleConfiguration], lifecycle::get, [], [];
    PutBucketLifecycleConfiguration: PUT Bucket "lifecycle", Admin, [PutLifecycleConfiguration], lifecycle::put,
        [], [BODY, &[lifecycle::TRANSITION_SIZE]];
    DeleteBucketLifecycle: DELETE Bucket "lifecycle", Admin, [PutLifecycleConfiguration], lifecycle::delete, [], [];
    GetBucketPolicyStatus: GET Bucket "policyStatus", Read, [GetBucketPolicyStatus], policy::status, [], [];
    GetPublicAccessBlock: GET Bucket "publicAccessBlock", Read, [GetBucketPublicAccessBlock], access_block::get, [], [];
    PutPublicAccessBlock: PUT Bucket "publicAccessBlock", Admin, [PutBucketPublicAccessBlock], access_block::put,
        [], [BODY];
    DeletePublicAccessBlock: DELETE Bucket "publicAccessBlock", Admin, [PutBucketPublicAccessBlock],
        access_block::delete, [], [];
    GetBucketOwnershipControls: GET Bucket "ownershipControls", Read, [GetBucketOwnershipControls],
        access_block::get_ownership, [], [];
    PutBucketOwnershipControls: PUT Bucket "ownershipControls", Admin, [PutBucketOwnershipControls],
        access_block::put_ownership, [], [BODY];
    DeleteBucketOwnershipControls: DELETE Bucket "ownershipControls", Admin, [PutBucketOwnershipControls],
        access_block::delete_ownership, [], [];
    GetBucketTagging: GET Bucket "tagging", Read, [GetBucketTagging], tags::get, [], [];
    PutBucketTagging: PUT Bucket "tagging", Admin, [PutBucketTagging], tags::put, [], [BODY];
    DeleteBucketTagging: DELETE Bucket "tagging", Admin, [PutBucketTagging], tags::delete, [], [];
    GetBucketVersioning: GET Bucket "versioning", Read, [GetBucketVersioning], versioning::get, [], [];
    PutBucketVersioning: PUT Bucket "versioning", Admin, [PutBucketVersioning], versioning::put, [], [BODY];
    GetObjectAcl: GET Object "acl", Read, [GetObjectAcl], acl::get_for_object, ["versionId"], [];
    PutObjectAcl: PUT Object "acl", Write, [PutObjectAcl], acl::put_for_object, ["versionId"], [BODY, ACL];

    GetBucketAbac: GET Bucket "abac", Read, [GetBucketAbac], unconfigured::get, [], [];
    GetBucketAccelerateConfiguration: GET Bucket "accelerate", Read, [GetAccelerateConfiguration], unconfigured::get,
        [], [];
    GetBucketLogging: GET Bucket "logging", Read, [GetBucketLogging], unconfigured::get, [], [];
    GetBucketNotificationConfiguration: GET Bucket "notification", Read, [GetBucketNotification], unconfigured::get,
        [], [];
    GetBucketReplication: GET Bucket "replication", Read, [GetReplicationConfiguration], unconfigured::get, [], [];
    GetBucketRequestPayment: GET Bucket "requestPayment", Read, [GetBucketRequestPayment], unconfigured::get, [], [];
    GetBucketWebsite: GET Bucket "website", Read, [GetBucketWebsite], unconfigured::get, [], [];
    GetObjectLockConfiguration: GET Bucket "object-lock", Read, [GetBucketObjectLockConfiguration], unconfigured::get,
        [], [];
    ListBucketAnalyticsConfigurations: GET Bucket "analytics", Read, [GetAnalyticsConfiguration], unconfigured::get,
        ["id"], [];
    ListBucketIntelligentTieringConfigurations: GET Bucket "intelligent-tiering", Read,
        [GetIntelligentTieringConfiguration], unconfigured::get, ["id"], [];
    ListBucketInventoryConfigurations: GET Bucket "inventory", Read, [GetInventoryConfiguration], unconfigured::get,
        ["id"], [];
    ListBucketMetricsConfigurations: GET Bucket "metrics", Read, [GetMetricsConfiguration], unconfigured::get,
        ["id"], [];
    PutBucketAbac: PUT Bucket "abac", Admin, [PutBucketAbac], unconfigured::put, [], [BODY];
    PutBucketAccelerateConfiguration: PUT Bucket "accelerate", Admin, [PutAccelerateConfiguration], unconfigured::put,
        [], [BODY];
    PutBucketLogging: PUT Bucket "logging", Admin, [PutBucketLogging], unconfigured::put, [], [BODY];
    PutBucketNotificationConfiguration: PUT Bucket "notification", Admin, [PutBucketNotification], unconfigured::put,
        [], [BODY];
    PutBucketRequestPayment: PUT Bucket "requestPayment", Admin, [PutBucketRequestPayment], unconfigured::put,
        [], [BODY];
    DeleteBucketReplication: DELETE Bucket "replication", Admin, [PutReplicationConfiguration], unconfigured::delete,
        [], [];
    DeleteBucketWebsite: DELETE Bucket "website", Admin, [DeleteBucketWebsite], unconfigured::delete, [], [];
    GetObjectLegalHold: GET Object "legal-hold", Read, [GetObjectLegalHold], unconfigured::object_lock,
        ["versionId"], [];
    GetObjectRetention: GET Object "retention", Read, [GetObjectRetention], unconfigured::object_lock,
        ["versionId"], [];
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

const BODY: &[&str] = &["content-md5", "x-amz-checksum-", "x-amz-sdk-checksum-algorithm", "x-amz-trailer"];
const ACL: &[&str] = &["x-amz-acl"];
/// The response of an operation that lists this header has it too.
const ENCRYPTION: &[&str] = &[encryption::HEADER];
const READ_CONDITIONS: &[&str] = &["if-match", "if-modified-since", "if-none-match", "if-unmodified-since"];
const READ_OPTIONS: &[&str] = &["if-range", "range", "x-amz-tagging-directive", encryption::HEADER];
const STORED: &[&str] = &objects::STORED_HEADERS;
const NEW_OBJECT: &[&str] = &["x-amz-acl", "x-amz-meta-", "x-amz-tagging", encryption::HEADER];
const CONDITIONS: &[&str] = &["if-match", "if-none-match"];
const SOURCE: &[&str] = &[
    COPY_SOURCE,
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-unmodified-since",
];
const COPY_OPTIONS: &[&str] = &["x-amz-checksum-algorithm", "x-amz-metadata-directive", "x-amz-tagging-directive"];

/// The query parameters that select an operation at AWS.
#[rustfmt::skip]
pub(super) const SUBRESOURCES: &[&str] = &[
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
        let subresource = query.iter().map(|(name, _)| name).find(|name| SUBRESOURCES.contains(name)).unwrap_or("");
        let can_copy = method == Method::PUT && matches!(subresource, "" | "uploadId");
        let (scope, path) = match (&address.bucket, &address.key) {
            (None, _) => (Scope::Service, "/"),
            (_, None) => (Scope::Bucket, "/BUCKET"),
            _ if can_copy && headers.contains_key(COPY_SOURCE) => (Scope::Copy, "/BUCKET/KEY"),
            _ => (Scope::Object, "/BUCKET/KEY"),
        };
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
                false => Err(s3_error!(NotImplemented, "{meant} is not supported; {}", remedy(subresource))),
            },
            (Some(found), _) => Ok(found),
            (None, _) if scope == Scope::Service => {
                Err(s3_error!(InvalidRequest, "the request has no bucket; {ADDRESSING_HINT}"))
            }
            (None, _) if subresource.is_empty() => {
                Err(s3_error!(MethodNotAllowed, "{method} {path} is not an S3 operation"))
            }
            (None, _) => Err(s3_error!(
                NotImplemented,
                "{method} {path}?{subresource} is not supported; {}",
                remedy(subresource)
            )),
        }
    }

    pub(super) fn is_copy(&self) -> bool {
        self.scope == Scope::Copy
    }

    /// Returns whether a slow request is [kept alive](crate::keep_alive).
    pub(super) fn may_respond_early(&self) -> bool {
        self.is_copy() || matches!(self.name, "DeleteObjects" | "CompleteMultipartUpload")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the operation that accepts a request, followed by those of the options that its handler
    /// gets, or the error message.
    fn route(line: &str, headers: &[(&str, &str)]) -> Result<String, String> {
        let (method, target) = line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let address = S3Address::parse(None, &headers, path).unwrap();
        let mut query = Query::parse(query).unwrap();
        let operation =
            Operation::find(&method.parse().unwrap(), &address, &query, &headers).map_err(|error| error.message)?;
        operation.filter_options(&mut query, &mut headers).map_err(|error| error.message)?;
        let options = query.iter().map(|(name, _)| name).chain(headers.keys().map(axum::http::HeaderName::as_str));
        Ok(options.fold(operation.name.to_owned(), |all, name| all + " " + name))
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
            let line = format!("{} {path}?{}", operation.method, operation.subresource.replace("Id", "Id=1"));
            assert_eq!(route(&line, headers.as_slice()).unwrap().split(' ').next(), Some(operation.name));
        }
    }

    #[test]
    fn parameter_that_could_select_another_target_is_refused_by_name() {
        for (line, name) in [
            ("PUT /abc/k?renameObject", "renameObject"),
            ("PUT /abc/k?future", "future"),
            ("PUT /abc/k?partNumber=1", "partNumber"),
            ("PUT /abc/k?versionId=1", "versionId"),
            ("DELETE /abc/k?versionid=1", "versionid"),
            ("DELETE /abc/k?version-id=1", "version-id"),
            ("PUT /abc/k?append=true&position=5", "append"),
            ("DELETE /abc/?versionId=1", "versionId"),
            ("PUT /abc/?tagging&versionId=1", "versionId"),
            ("DELETE /abc?future", "future"),
            ("GET /abc/k?torrent", "torrent"),
            ("GET /abc?uploads&versions", "versions"),
            ("GET /?list-type=2", "s3.domain"),
            ("GET /?delimiter=/", "s3.domain"),
            ("DELETE /logs?x-id=DeleteObject", "s3.domain"),
        ] {
            assert!(route(line, &[]).expect_err(line).contains(name), "{line}");
        }
    }

    #[test]
    fn header_that_asks_for_a_missing_behavior_is_refused_by_name() {
        for (line, header) in [
            ("PUT /abc/k?uploadId=1", ("if-match", "*")),
            ("PUT /abc/k", ("if-unmodified-since", "x")),
            ("PUT /abc/k", ("content-range", "bytes 1-2/3")),
            ("PUT /abc/k", ("x-amz-future", "x")),
            ("PUT /abc/k", ("x-goog-if-generation-match", "0")),
            ("PUT /abc/k", ("x-amz-grant-read", "id=other")),
            ("POST /abc/k?uploads", ("x-amz-storage-class", "GLACIER")),
            ("PUT /abc/k", ("x-amz-checksum-sha512", "AA==")),
            ("GET /abc/k", ("x-amz-server-side-encryption-customer-key", "x")),
        ] {
            assert!(route(line, &[header]).expect_err(header.0).contains(header.0));
        }
        for line in ["GET /abc?start-after=b", "GET /abc?list-type=2&marker=b", "PUT /abc/k?If-None-Match=*"] {
            route(line, &[]).expect_err(line);
        }
        route("PUT /abc/k", &[("x-amz-trailer", "x-amz-checksum-xxhash3")]).unwrap_err();
        route("PUT /abc/k", &[(COPY_SOURCE, "abc/j"), ("x-amz-copy-source-range", "bytes=0-1")]).unwrap_err();
        route("PUT /abc/k", &[("x-amz-acl", "private"), ("x-amz-tagging", ""), ("x-amz-cf-id", "x")]).unwrap();
    }

    #[test]
    fn option_that_means_nothing_for_the_operation_is_removed() {
        for (line, header, expected) in [
            ("PUT /abc/k?prefix=&trace=1", ("x-amz-metadata-directive", "REPLACE"), "PutObject"),
            ("PUT /abc/k?x-id=PutObject", ("x-amz-tagging-count", "1"), "PutObject"),
            ("PUT /abc/k?tagging", (COPY_SOURCE, "abc/j"), "PutObjectTagging tagging"),
            ("PUT /abc/k?uploadId=1", ("x-amz-storage-class", "GLACIER"), "UploadPart uploadId"),
            ("POST /abc/k?uploads", ("x-amz-sdk-checksum-algorithm", "CRC32"), "CreateMultipartUpload uploads"),
            ("DELETE /abc/k", ("x-amz-acl", "public-read"), "DeleteObject"),
            ("GET /abc/k?v", ("x-amz-checksum-crc32", "AAAAAA=="), "GetObject"),
            ("GET /abc?fetch-owner=true&marker=b", ("x-amz-future", "x"), "ListObjects marker"),
        ] {
            assert_eq!(route(line, &[header]).as_deref(), Ok(expected), "{line}");
        }
    }
}
