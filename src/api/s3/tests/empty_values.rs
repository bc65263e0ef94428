//! Sends every parameter and header of every operation with an empty value, as a script with an unset variable does.
//!
//! The options come from the tables in `operations` and `options`. A new one fails the test until it has a row here.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::Response;

use self::Outcome::{Absent, AbsentInReads, NotFound, Refused};
use super::{element, open, route, send, send_with_headers, signed_form};
use crate::S3Shared;
use crate::objects::COPY_SOURCE;
use crate::operations::{OPERATIONS, Operation, Scope};
use crate::options::{COMMON_HEADERS, LIMITED, SELECTORS, WRITE_RESTRICTIONS, matches_name};

/// The effect of an empty value.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    /// The request fails with a message that names the option, and changes nothing.
    Refused,
    /// The request does what it does without the option.
    Absent,
    /// A read does what it does without the option, and a write is refused.
    AbsentInReads,
    /// The value is a name like any other, which nothing has.
    NotFound,
}

/// The outcomes, each with the names of its parameters.
const PARAMETERS: [(Outcome, &str); 3] = [
    (NotFound, "id"),
    (Refused, "list-type partNumber uploadId versionId"),
    (
        Absent,
        "bucket-region continuation-token delimiter encoding-type fetch-owner key-marker marker max-buckets \
         max-keys max-parts max-uploads part-number-marker prefix redirect response-cache-control \
         response-content-disposition response-content-encoding response-content-language response-content-type \
         response-expires start-after success_action_redirect success_action_status tagging upload-id-marker \
         version-id-marker",
    ),
];

/// The outcomes, each with the names of its headers. A prefix in the product's tables needs at least one name.
const HEADERS: [(Outcome, &str); 3] = [
    (
        Refused,
        "content-md5 content-range if-match if-range if-unmodified-since range x-amz-bucket-namespace \
         x-amz-bucket-object-lock-enabled x-amz-checksum-crc32 x-amz-checksum-sha256 x-amz-content-sha256 \
         x-amz-copy-source x-amz-copy-source-if-match x-amz-copy-source-if-modified-since \
         x-amz-copy-source-if-none-match x-amz-copy-source-if-unmodified-since x-amz-copy-source-range \
         x-amz-copy-source-server-side-encryption-customer-key x-amz-date x-amz-decoded-content-length \
         x-amz-expected-bucket-owner x-amz-metadata-directive x-amz-mp-object-size \
         x-amz-object-annotation-directive x-amz-object-attributes x-amz-object-lock-event-hold \
         x-amz-object-lock-legal-hold x-amz-object-lock-mode x-amz-object-ownership x-amz-server-side-encryption \
         x-amz-server-side-encryption-customer-key x-amz-source-expected-bucket-owner x-amz-tagging-directive \
         x-amz-trailer x-amz-write-offset-bytes x-minio-extract x-minio-force-create x-minio-force-delete \
         x-minio-source-mtime cf-copy-destination-if-match x-cos-forbid-overwrite x-goog-copy-source \
         x-goog-if-generation-match x-oss-forbid-overwrite",
    ),
    (
        Absent,
        "cache-control content-disposition content-encoding content-language content-type expires x-amz-acl \
         x-amz-api-version x-amz-bypass-governance-retention x-amz-cf-id x-amz-checksum-algorithm x-amz-checksum-mode \
         x-amz-checksum-type x-amz-confirm-remove-self-bucket-access x-amz-grant-full-control x-amz-grant-read \
         x-amz-grant-write x-amz-max-parts x-amz-meta-color x-amz-meta-snowball-auto-extract x-amz-mfa \
         x-amz-optional-object-attributes x-amz-part-number-marker x-amz-request-payer x-amz-sdk-checksum-algorithm \
         x-amz-security-token x-amz-server-side-encryption-aws-kms-key-id \
         x-amz-server-side-encryption-bucket-key-enabled x-amz-server-side-encryption-context \
         x-amz-skip-destination-validation x-amz-storage-class x-amz-tagging x-amz-te \
         x-amz-transition-default-minimum-object-size x-amz-user-agent x-amz-website-redirect-location",
    ),
    (AbsentInReads, "if-modified-since if-none-match"),
];

/// The bodies of the operations that change something only if they have one.
const DOCUMENTS: [(&str, &str); 12] = [
    ("DeleteObjects", "<Delete><Object><Key>cat</Key></Object></Delete>"),
    ("PutObjectTagging", "<Tagging><TagSet><Tag><Key>a</Key></Tag></TagSet></Tagging>"),
    ("PutBucketTagging", "<Tagging><TagSet><Tag><Key>a</Key></Tag></TagSet></Tagging>"),
    (
        "CompleteMultipartUpload",
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>d41d8cd98f00b204e9800998ecf8427e</ETag></Part>\
         </CompleteMultipartUpload>",
    ),
    (
        "PutBucketCors",
        "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule>\
         </CORSConfiguration>",
    ),
    (
        "PutBucketPolicy",
        r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket",
            "Resource": "arn:aws:s3:::photos"}}"#,
    ),
    (
        "PutBucketLifecycleConfiguration",
        "<LifecycleConfiguration><Rule><Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>\
         </LifecycleConfiguration>",
    ),
    (
        "PutPublicAccessBlock",
        "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>",
    ),
    (
        "PutBucketOwnershipControls",
        "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>",
    ),
    ("PutBucketVersioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"),
    ("PutBucketAcl", ACL),
    ("PutObjectAcl", ACL),
];
const ACL: &str = "<AccessControlPolicy><AccessControlList><Grant><Grantee><ID>quorate</ID></Grantee>\
                   <Permission>FULL_CONTROL</Permission></Grant></AccessControlList></AccessControlPolicy>";

/// A request whose options can be replaced. Those of `PostObject` are sent as the fields of its form.
#[derive(Debug, Clone)]
struct Call {
    operation: &'static Operation,
    parameters: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, &'static str)>,
}

impl Call {
    /// Returns a request that has only the options that `operation` needs.
    fn new(operation: &'static Operation, upload_id: &str) -> Self {
        let mut call = Self { operation, parameters: Vec::new(), headers: Vec::new() };
        match operation.subresource {
            "" => {}
            "uploadId" => call.parameters.push(("uploadId", upload_id.to_owned())),
            "list-type" => call.parameters.push(("list-type", "2".to_owned())),
            name => call.parameters.push((name, String::new())),
        }
        match operation.name {
            "UploadPart" | "UploadPartCopy" => call.parameters.push(("partNumber", "2".to_owned())),
            "GetObjectAttributes" => call.headers.push(("x-amz-object-attributes", "ETag")),
            _ => {}
        }
        call.headers.extend(operation.is_copy().then_some((COPY_SOURCE, "photos/dog")));
        call
    }

    fn with_empty_parameter(&self, name: &'static str) -> Self {
        let mut call = self.without(name);
        call.parameters.push((name, String::new()));
        call
    }

    fn with_empty_header(&self, name: &'static str) -> Self {
        let mut call = self.without(name);
        call.headers.push((name, ""));
        call
    }

    fn without(&self, name: &str) -> Self {
        let mut call = self.clone();
        call.parameters.retain(|(other, _)| *other != name);
        call.headers.retain(|(other, _)| *other != name);
        call
    }

    async fn send(&self, s3: &Arc<S3Shared>) -> Response<String> {
        let Operation { name, method, scope, .. } = self.operation;
        let path = match (*name, scope) {
            ("PostObject", _) => {
                let parameters = self.parameters.iter().map(|(name, value)| (*name, value.as_str()));
                let fields: Vec<_> = parameters.chain(self.headers.clone()).chain([("key", "cat")]).collect();
                return route(s3, signed_form(s3, &fields)).await;
            }
            ("CreateBucket", _) => "/new",
            // Enabling versioning takes seven seconds unless the bucket is empty.
            ("DeleteBucket" | "PutBucketVersioning", _) => "/empty",
            (_, Scope::Service) => "/",
            (_, Scope::Bucket) => "/photos",
            (_, Scope::Object | Scope::Copy) => "/photos/cat",
        };
        let query: Vec<_> = self.parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let body = DOCUMENTS.iter().find(|(operation, _)| operation == name).map_or("", |(_, body)| body);
        send_with_headers(s3, method.as_str(), &format!("{path}?{}", query.join("&")), body, &self.headers).await
    }

    /// Returns this request with each of its options empty in turn, together with the option and its outcome.
    fn variants(&self) -> Vec<(Self, &'static str, Outcome)> {
        let operation = self.operation;
        let mut parameters = operation.parameters.to_vec();
        parameters.extend(self.parameters.iter().filter(|(_, value)| !value.is_empty()).map(|(name, _)| *name));
        let mut headers = [COMMON_HEADERS, &operation.headers.concat()].concat();
        let limited = LIMITED.iter().filter(|(_, names, _)| names.is_empty() || names.contains(&operation.name));
        headers.extend(limited.map(|(name, ..)| *name));
        if !operation.method.is_safe() {
            headers.extend(WRITE_RESTRICTIONS.iter().chain(&["x-amz-write-offset-bytes"]));
        }
        if matches!(operation.scope, Scope::Object | Scope::Copy) || !operation.method.is_safe() {
            // `uploadId` would select another operation, which has its own turn.
            parameters.extend(SELECTORS.iter().filter(|name| **name != "uploadId"));
        }
        let mut variants = Vec::new();
        for (name, outcome) in rows(&PARAMETERS, &parameters) {
            variants.push((self.with_empty_parameter(name), name, outcome));
        }
        for (name, outcome) in rows(&HEADERS, &headers) {
            variants.push((self.with_empty_header(name), name, outcome));
            // A presigned URL has its headers in the query.
            if name.starts_with("x-amz-") && operation.evaluates_header(name) {
                variants.push((self.with_empty_parameter(name), name, outcome));
            }
        }
        variants
    }
}

/// Returns the rows of `table` that match one of `patterns`. Panics if a pattern has none.
fn rows(table: &[(Outcome, &'static str)], patterns: &[&str]) -> Vec<(&'static str, Outcome)> {
    let mut rows: Vec<_> =
        table.iter().flat_map(|(outcome, names)| names.split(' ').map(|name| (name, *outcome))).collect();
    for pattern in patterns {
        let has_row = rows.iter().any(|(name, _)| matches_name(pattern, name));
        assert!(has_row, "{pattern} has no row; decide whether its empty value may count as an absent one");
    }
    rows.retain(|(name, _)| patterns.iter().any(|pattern| matches_name(pattern, name)));
    rows
}

#[tokio::test]
async fn every_empty_option_is_refused_or_changes_no_outcome() {
    let (node, s3) = open();
    for (path, body) in [("/photos", ""), ("/empty", ""), ("/photos/cat", "cat"), ("/photos/dog", "dog")] {
        assert_eq!(send(&s3, "PUT", path, body).await.status(), 200);
    }
    let upload = send(&s3, "POST", "/photos/cat?uploads", "").await;
    let upload_id = element(&upload, "UploadId");
    assert_eq!(send(&s3, "PUT", &format!("/photos/cat?partNumber=1&uploadId={upload_id}"), "").await.status(), 200);
    let before = node.items();
    // Returns the response and the number of changed items, and undoes the changes.
    let attempt = async |call: &Call| {
        let response = call.send(&s3).await;
        let changes = node.items().into_iter().filter(|(address, item)| before.get(address) != Some(item)).count();
        node.set_items(before.clone());
        (response, changes)
    };
    let keys = |response: &Response<String>| response.body().matches("<Key>").count();

    let mut faults = Vec::new();
    let mut unused: BTreeSet<_> = PARAMETERS.iter().chain(&HEADERS).flat_map(|(_, names)| names.split(' ')).collect();
    for operation in OPERATIONS {
        let call = Call::new(operation, upload_id);
        let (plain, plain_changes) = attempt(&call).await;
        if matches!(operation.scope, Scope::Object | Scope::Copy) && !operation.method.is_safe() {
            assert!(plain.status().is_success(), "{}: {plain:?}", operation.name);
        }
        for (variant, name, outcome) in call.variants() {
            unused.remove(name);
            let (response, changes) = attempt(&variant).await;
            let is_expected = match (outcome, operation.method.is_safe()) {
                (Absent, _) | (AbsentInReads, true) => {
                    response.status() == plain.status() && changes == plain_changes && keys(&response) == keys(&plain)
                }
                (NotFound, _) => response.status() == 404 && changes == 0,
                (Refused | AbsentInReads, _) => {
                    let names_option = || element(&response, "Message").to_lowercase().contains(&name.to_lowercase());
                    matches!(response.status().as_u16(), 400 | 403 | 501) && changes == 0 && names_option()
                }
            };
            if !is_expected {
                faults.push(format!("{} {name}: {outcome:?}, {changes} changes, {}", operation.name, response.body()));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(unused.is_empty(), "no operation has {unused:?}");
}
