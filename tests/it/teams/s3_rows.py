"""The access that each S3 operation needs, and each option that needs more.

The actions are those of AWS's Service Authorization Reference. Take a new row from there, and not from the server.
"""

from collections.abc import Callable
from typing import NamedTuple

from cluster import policy, statement

# The rules for a folder grant.
KEY = "the key must be inside"
LISTING = "the prefix must be inside"
ANY_FOLDER = "any folder of the bucket suffices"
BUCKET = "the whole bucket is needed"
SERVICE = "no grant is needed"


class Row(NamedTuple):
    """A request. `arguments` takes a `Fixture` of s3_access.py. An action with `source:` is on the copy's source."""

    name: str
    rule: str
    level: str
    actions: str
    arguments: Callable
    # The error that the request gets if it is authorized.
    error: str | None = None

    @property
    def operation(self):
        return self.name.split()[0]


TAGS = {"TagSet": [{"Key": "changed", "Value": "yes"}]}
CORS = {"CORSRules": [{"AllowedMethods": ["PUT"], "AllowedOrigins": ["*"]}]}
LIFECYCLE = {"Rules": [{"Status": "Enabled", "Filter": {"Prefix": "changed/"}, "Expiration": {"Days": 9}}]}
ENCRYPTION = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}
PUBLIC = policy(statement("Allow", "s3:GetObject", "lake-config/changed/*", Principal="*"))


def on(part, **more):
    """Returns the arguments of a request that names one part of the fixture."""
    return lambda fixture: getattr(fixture, part) | more


def deletion(arguments):
    entry = {name: value for name, value in arguments.items() if name != "Bucket"}
    return {"Bucket": arguments["Bucket"], "Delete": {"Objects": [entry]}}


def read_config(name, action, error=None):
    return Row(name, BUCKET, "read", action, on("config"), error)


def write_config(name, action, **arguments):
    return Row(name, BUCKET, "admin", action, on("config", **arguments))


COPY = "PutObject source:GetObject"
VERSION_COPY = "PutObject source:GetObjectVersion"
# The rows that are authorized run in this order, so each configuration is read before it is deleted.
# fmt: off
ROWS = [
    Row("GetObject", KEY, "read", "GetObject", on("object")),
    Row("GetObject of a version", KEY, "read", "GetObjectVersion", on("old")),
    Row("HeadObject", KEY, "read", "GetObject", on("object")),
    Row("HeadObject of a version", KEY, "read", "GetObjectVersion", on("old")),
    Row("GetObjectAttributes", KEY, "read", "GetObject GetObjectAttributes", on("object", ObjectAttributes=["ETag"])),
    Row("GetObjectAttributes of a version", KEY, "read", "GetObjectVersion GetObjectVersionAttributes",
        on("old", ObjectAttributes=["ETag"])),
    Row("GetObjectLegalHold", KEY, "read", "GetObjectLegalHold", on("object"), "InvalidRequest"),
    Row("GetObjectRetention", KEY, "read", "GetObjectRetention", on("object"), "InvalidRequest"),
    Row("GetObjectAcl", KEY, "read", "GetObjectAcl", on("object")),
    Row("GetObjectAcl of a version", KEY, "read", "GetObjectVersionAcl", on("old")),
    Row("PutObjectAcl", KEY, "write", "PutObjectAcl", on("object", ACL="private")),
    Row("PutObjectAcl of a version", KEY, "write", "PutObjectVersionAcl", on("old", ACL="private")),

    Row("PutObject", KEY, "write", "PutObject", on("new", Body=b"new")),
    Row("PutObject with If-None-Match", KEY, "write", "PutObject", on("new", IfNoneMatch="*")),
    Row("PutObject with If-Match", KEY, "write", "PutObject GetObject", lambda f: f.object | {"IfMatch": f.etag}),
    Row("PutObject with tags", KEY, "write", "PutObject PutObjectTagging", on("new", Tagging="a=b")),
    Row("PostObject", KEY, "write", "PutObject", on("new")),
    Row("PostObject with tags", KEY, "write", "PutObject PutObjectTagging", on("new", Fields={
        "tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"})),
    Row("CopyObject", KEY, "write", COPY, lambda f: f.new | {"CopySource": f.source}),
    Row("CopyObject of a version", KEY, "write", VERSION_COPY, lambda f: f.new | {"CopySource": f.source_version}),
    Row("CopyObject with If-Match", KEY, "write", f"{COPY} GetObject",
        lambda f: f.object | {"CopySource": f.source, "IfMatch": f.etag}),
    Row("CopyObject with new tags", KEY, "write", f"{COPY} PutObjectTagging",
        lambda f: f.new | {"CopySource": f.tagged_source, "TaggingDirective": "REPLACE", "Tagging": "a=b"}),
    Row("CopyObject with the tags of its source", KEY, "write", f"{COPY} PutObjectTagging source:GetObjectTagging",
        lambda f: f.new | {"CopySource": f.tagged_source}),
    Row("CopyObject with the tags of a version", KEY, "write",
        f"{VERSION_COPY} PutObjectTagging source:GetObjectVersionTagging",
        lambda f: f.new | {"CopySource": f.tagged_source_version}),

    Row("DeleteObject", KEY, "write", "DeleteObject", on("object")),
    Row("DeleteObject with If-Match", KEY, "write", "DeleteObject GetObject", lambda f: f.object | {"IfMatch": f.etag}),
    Row("DeleteObject of a version", KEY, "admin", "DeleteObjectVersion", on("old")),
    Row("DeleteObjects", KEY, "write", "DeleteObject", lambda f: deletion(f.object)),
    Row("DeleteObjects with an ETag", KEY, "write", "DeleteObject GetObject",
        lambda f: deletion(f.object | {"ETag": f.etag})),
    Row("DeleteObjects of a version", KEY, "admin", "DeleteObjectVersion", lambda f: deletion(f.old)),

    Row("GetObjectTagging", KEY, "read", "GetObjectTagging", on("object")),
    Row("GetObjectTagging of a version", KEY, "read", "GetObjectVersionTagging", on("old")),
    Row("PutObjectTagging", KEY, "write", "PutObjectTagging", on("object", Tagging=TAGS)),
    Row("PutObjectTagging of the current version", KEY, "write", "PutObjectVersionTagging", on("latest", Tagging=TAGS)),
    Row("PutObjectTagging of an old version", KEY, "admin", "PutObjectVersionTagging", on("old", Tagging=TAGS)),
    Row("DeleteObjectTagging", KEY, "write", "DeleteObjectTagging", on("object")),
    Row("DeleteObjectTagging of the current version", KEY, "write", "DeleteObjectVersionTagging", on("latest")),
    Row("DeleteObjectTagging of an old version", KEY, "admin", "DeleteObjectVersionTagging", on("old")),

    Row("CreateMultipartUpload", KEY, "write", "PutObject", on("new")),
    Row("CreateMultipartUpload with tags", KEY, "write", "PutObject PutObjectTagging", on("new", Tagging="a=b")),
    Row("UploadPart", KEY, "write", "PutObject", on("upload", PartNumber=2, Body=b"new")),
    Row("UploadPartCopy", KEY, "write", COPY, lambda f: f.upload | {"PartNumber": 2, "CopySource": f.tagged_source}),
    Row("UploadPartCopy of a version", KEY, "write", VERSION_COPY,
        lambda f: f.upload | {"PartNumber": 2, "CopySource": f.source_version}),
    Row("CompleteMultipartUpload", KEY, "write", "PutObject", on("completion")),
    Row("CompleteMultipartUpload with If-Match", KEY, "write", "PutObject GetObject",
        lambda f: f.object | f.completion | {"IfMatch": f.etag}),
    Row("AbortMultipartUpload", KEY, "write", "AbortMultipartUpload", on("upload")),
    Row("ListParts", KEY, "read", "ListMultipartUploadParts", on("upload")),

    Row("ListObjects", LISTING, "read", "ListBucket", on("listing")),
    Row("ListObjectsV2", LISTING, "read", "ListBucket", on("listing")),
    Row("ListObjectVersions", LISTING, "read", "ListBucketVersions", on("listing")),
    Row("ListMultipartUploads", LISTING, "read", "ListBucketMultipartUploads", on("listing")),

    Row("ListBuckets", SERVICE, "read", "ListAllMyBuckets", lambda _: {}),
    Row("HeadBucket", ANY_FOLDER, "read", "ListBucket", on("bucket")),
    Row("GetBucketLocation", ANY_FOLDER, "read", "GetBucketLocation", on("bucket")),
    Row("GetBucketVersioning", ANY_FOLDER, "read", "GetBucketVersioning", on("bucket")),
    Row("GetObjectLockConfiguration", ANY_FOLDER, "read", "GetBucketObjectLockConfiguration", on("bucket"),
        "ObjectLockConfigurationNotFoundError"),

    Row("CreateBucket", BUCKET, "write", "CreateBucket", on("new_bucket")),
    Row("CreateBucket that is public", BUCKET, "admin", "CreateBucket PutBucketAcl",
        on("new_bucket", ACL="public-read")),
    Row("CreateBucket with an ownership", BUCKET, "write", "CreateBucket PutBucketOwnershipControls",
        on("new_bucket", ObjectOwnership="BucketOwnerEnforced")),
    Row("CreateBucket with tags", BUCKET, "write", "CreateBucket TagResource",
        on("new_bucket", CreateBucketConfiguration={"Tags": TAGS["TagSet"]})),
    Row("DeleteBucket", BUCKET, "write", "DeleteBucket", on("empty_bucket")),

    read_config("GetBucketAbac", "GetBucketAbac"),
    read_config("GetBucketAccelerateConfiguration", "GetAccelerateConfiguration"),
    read_config("GetBucketAcl", "GetBucketAcl"),
    read_config("GetBucketCors", "GetBucketCORS"),
    read_config("GetBucketEncryption", "GetEncryptionConfiguration"),
    read_config("GetBucketLifecycleConfiguration", "GetLifecycleConfiguration"),
    read_config("GetBucketLogging", "GetBucketLogging"),
    read_config("GetBucketNotificationConfiguration", "GetBucketNotification"),
    read_config("GetBucketOwnershipControls", "GetBucketOwnershipControls"),
    read_config("GetBucketPolicy", "GetBucketPolicy"),
    read_config("GetBucketPolicyStatus", "GetBucketPolicyStatus"),
    read_config("GetBucketReplication", "GetReplicationConfiguration", "ReplicationConfigurationNotFoundError"),
    read_config("GetBucketRequestPayment", "GetBucketRequestPayment"),
    read_config("GetBucketTagging", "GetBucketTagging"),
    read_config("GetBucketWebsite", "GetBucketWebsite", "NoSuchWebsiteConfiguration"),
    read_config("GetPublicAccessBlock", "GetBucketPublicAccessBlock"),
    read_config("ListBucketAnalyticsConfigurations", "GetAnalyticsConfiguration"),
    read_config("ListBucketIntelligentTieringConfigurations", "GetIntelligentTieringConfiguration"),
    read_config("ListBucketInventoryConfigurations", "GetInventoryConfiguration"),
    read_config("ListBucketMetricsConfigurations", "GetMetricsConfiguration"),

    write_config("PutBucketAbac", "PutBucketAbac", AbacStatus={"Status": "Disabled"}),
    write_config("PutBucketAccelerateConfiguration", "PutAccelerateConfiguration",
        AccelerateConfiguration={"Status": "Suspended"}),
    write_config("PutBucketAcl", "PutBucketAcl", ACL="public-read"),
    write_config("PutBucketCors", "PutBucketCORS", CORSConfiguration=CORS),
    write_config("PutBucketEncryption", "PutEncryptionConfiguration", ServerSideEncryptionConfiguration=ENCRYPTION),
    write_config("PutBucketLifecycleConfiguration", "PutLifecycleConfiguration", LifecycleConfiguration=LIFECYCLE),
    write_config("PutBucketLogging", "PutBucketLogging", BucketLoggingStatus={}),
    write_config("PutBucketNotificationConfiguration", "PutBucketNotification", NotificationConfiguration={}),
    write_config("PutBucketOwnershipControls", "PutBucketOwnershipControls",
        OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerPreferred"}]}),
    write_config("PutBucketPolicy", "PutBucketPolicy", Policy=PUBLIC),
    write_config("PutBucketRequestPayment", "PutBucketRequestPayment",
        RequestPaymentConfiguration={"Payer": "BucketOwner"}),
    write_config("PutBucketTagging", "PutBucketTagging", Tagging=TAGS),
    write_config("PutBucketVersioning", "PutBucketVersioning", VersioningConfiguration={"Status": "Enabled"}),
    write_config("PutPublicAccessBlock", "PutBucketPublicAccessBlock",
        PublicAccessBlockConfiguration={"RestrictPublicBuckets": True}),

    write_config("DeleteBucketCors", "PutBucketCORS"),
    write_config("DeleteBucketEncryption", "PutEncryptionConfiguration"),
    write_config("DeleteBucketLifecycle", "PutLifecycleConfiguration"),
    write_config("DeleteBucketOwnershipControls", "PutBucketOwnershipControls"),
    write_config("DeleteBucketPolicy", "DeleteBucketPolicy"),
    write_config("DeleteBucketReplication", "PutReplicationConfiguration"),
    write_config("DeleteBucketTagging", "PutBucketTagging"),
    write_config("DeleteBucketWebsite", "DeleteBucketWebsite"),
    write_config("DeletePublicAccessBlock", "PutBucketPublicAccessBlock"),
]
# fmt: on
