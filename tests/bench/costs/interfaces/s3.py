"""The rows of the S3 API, which also run on MinIO."""

import base64
import itertools
import json
import os
import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from urllib.parse import quote

from sites.sigv4 import ALGORITHM, timestamp

from ..clients import FORM_TYPE, Response
from ..rows import (
    FEW_CALLS,
    KIB,
    MIB,
    REPOSITORY,
    Bytes,
    Call,
    Collection,
    Interface,
    Size,
    expect,
    in_parallel,
    new_name,
)
from ..stores import Store

OBJECT = Bytes(64 * KIB)
# Objects that fit into their manifest, into one chunk, and into several.
OBJECT_SIZES = (Bytes(4 * KIB), OBJECT, Bytes(MIB))
OBJECTS = Collection(100, "objects")
TAGS = Size(1, "tag")
# The size of a page. MinIO takes too long to store the objects for larger ones.
PAGE = 50
SMALL_BYTES = 100
PART_BYTES_MIN = 5 * MIB
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def operations() -> list[str]:
    source = (REPOSITORY / "src/api/s3/operations.rs").read_text()
    return re.findall(r"(?m)^    (\w+): (?:GET|HEAD|PUT|POST|DELETE) ", source)


S3 = Interface[Store]("s3", operations, is_in_minio=True)


@cache
def content(size: int) -> bytes:
    return os.urandom(size)


def new_bucket(store: Store, is_versioned: bool = False) -> str:
    """Returns the path of an empty bucket."""
    path = f"/{new_name()}"
    store.s3.send("PUT", path)
    if is_versioned:
        store.s3.send_document("PUT", f"{path}?versioning", VERSIONING)
    return path


@cache
def buckets(store: Store) -> dict[bool, str]:
    return {is_versioned: new_bucket(store, is_versioned) for is_versioned in (False, True)}


def bucket(store: Store, is_versioned: bool = False) -> str:
    return buckets(store)[is_versioned]


def new_object(store: Store, size: int = SMALL_BYTES, is_versioned: bool = False) -> str:
    path = f"{bucket(store, is_versioned)}/{new_name()}"
    store.s3.send("PUT", path, content(size))
    return path


stored_object = cache(new_object)


def new_objects(store: Store, bucket: str, count: int) -> list[str]:
    """Returns the keys of small objects, each in a folder of its own."""
    keys = [f"{new_name()}/object" for _ in range(count)]
    in_parallel(lambda number: store.s3.send("PUT", f"{bucket}/{keys[number]}", content(SMALL_BYTES)), count)
    return keys


@cache
def filled_bucket(store: Store, count: int) -> str:
    path = new_bucket(store)
    new_objects(store, path, count)
    return path


def new_versions(store: Store, path: str, count: int) -> list[str]:
    return [store.s3.send("PUT", path, content(SMALL_BYTES)).headers["x-amz-version-id"] for _ in range(count)]


def expect_entries(response: Response, element: str, count: int) -> None:
    expect(len(response.texts(element)), count)


def reading(store: Store, target: str, element: str, count: int) -> Call:
    """Returns a call that reads a document, which must have `count` of an element."""
    return lambda: expect_entries(store.s3.send("GET", target), element, count)


def deleting(store: Store, bucket: str, entries: list[str]) -> Call:
    document = f"<Delete>{''.join(f'<Object>{entry}</Object>' for entry in entries)}</Delete>"
    return lambda: expect_entries(store.s3.send_document("POST", f"{bucket}?delete", document), "Deleted", len(entries))


def add_object_rows(object_size: Bytes) -> None:
    @S3.row("GetObject", object_size)
    def get(store: Store, size: int) -> Call:
        path = stored_object(store, size)
        return lambda: expect(store.s3.send("GET", path).body == content(size), True)

    @S3.row("PutObject, new", object_size)
    def put(store: Store, size: int) -> Call:
        return partial(new_object, store, size)

    @S3.row("CopyObject", object_size)
    def copy(store: Store, size: int) -> Call:
        source = {"x-amz-copy-source": stored_object(store, size)}
        return lambda: expect_entries(store.s3.send("PUT", f"{bucket(store)}/{new_name()}", b"", source), "ETag", 1)


for object_size in OBJECT_SIZES:
    add_object_rows(object_size)


@S3.row("GetObject, range of 4 KiB", Collection(MIB, "bytes"))
def get_range(store: Store, size: int) -> Call:
    path = stored_object(store, size)
    headers = {"range": f"bytes={size - 4 * KIB}-{size - 1}"}
    return lambda: expect(store.s3.send("GET", path, b"", headers).body, content(size)[-4 * KIB :])


@S3.row("HeadObject", Collection(OBJECT.usual, "bytes"))
def head(store: Store, size: int) -> Call:
    path = stored_object(store, size)
    return lambda: expect(store.s3.send("HEAD", path).headers["content-length"], str(size))


@S3.row("GetObjectAttributes", Collection(OBJECT.usual, "bytes"))
def get_attributes(store: Store, size: int) -> Call:
    target = f"{stored_object(store, size)}?attributes"
    headers = {"x-amz-object-attributes": "ETag,ObjectSize"}
    return lambda: expect(store.s3.send("GET", target, b"", headers).texts("ObjectSize"), [str(size)])


@S3.row("PostObject", OBJECT)
def post(store: Store, size: int) -> Call:
    now = timestamp()
    signer = store.s3.signer
    fields = {"key": new_name(), "x-amz-algorithm": ALGORITHM, "x-amz-date": now}
    fields["x-amz-credential"] = f"{signer.access_key}/{signer.scope(now)}"
    conditions = [{"bucket": bucket(store).removeprefix("/")}, *({name: value} for name, value in fields.items())]
    policy = {"expiration": f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M:%SZ}", "conditions": conditions}
    fields["policy"] = base64.b64encode(json.dumps(policy).encode()).decode()
    fields["x-amz-signature"] = signer.signature(now, fields["policy"])
    boundary = new_name()
    header = f"--{boundary}\r\nContent-Disposition: form-data; name="
    form = "".join(f'{header}"{name}"\r\n\r\n{value}\r\n' for name, value in fields.items())
    body = (
        f'{form}{header}"file"; filename="file"\r\n\r\n'.encode() + content(size) + f"\r\n--{boundary}--\r\n".encode()
    )
    return partial(store.s3.send, "POST", bucket(store), body, {"content-type": f"{FORM_TYPE}; boundary={boundary}"})


def tagging(count: int) -> str:
    tags = "".join(f"<Tag><Key>tag{number}</Key><Value>{new_name()}</Value></Tag>" for number in range(count))
    return f"<Tagging><TagSet>{tags}</TagSet></Tagging>"


def new_tagged_object(store: Store, count: int) -> str:
    target = f"{new_object(store)}?tagging"
    store.s3.send_document("PUT", target, tagging(count))
    return target


tagged_object = cache(new_tagged_object)


@S3.row("GetObjectTagging", TAGS)
def get_tags(store: Store, size: int) -> Call:
    return reading(store, tagged_object(store, size), "TagSet/Tag", size)


@S3.row("PutObjectTagging", TAGS)
def put_tags(store: Store, size: int) -> Call:
    return partial(store.s3.send_document, "PUT", f"{new_object(store)}?tagging", tagging(size))


@S3.row("DeleteObjectTagging", TAGS)
def delete_tags(store: Store, size: int) -> Call:
    return partial(store.s3.send, "DELETE", new_tagged_object(store, size))


# MinIO has no ACLs.
@S3.row("GetObjectAcl", minio=False)
def get_object_acl(store: Store, _: int) -> Call:
    return reading(store, f"{stored_object(store)}?acl", "AccessControlList/Grant", 1)


@S3.row("PutObjectAcl", minio=False)
def put_object_acl(store: Store, _: int) -> Call:
    return partial(store.s3.send, "PUT", f"{stored_object(store)}?acl", b"", {"x-amz-acl": "private"})


@S3.row("GetObjectLegalHold")
def get_legal_hold(store: Store, _: int) -> Call:
    return partial(store.s3.get_error, f"{stored_object(store)}?legal-hold", "InvalidRequest")


@S3.row("GetObjectRetention")
def get_retention(store: Store, _: int) -> Call:
    return partial(store.s3.get_error, f"{stored_object(store)}?retention", "InvalidRequest")


def add_listing_rows(name: str, query: str, element: str) -> None:
    @S3.page(name, "objects", limit=PAGE)
    def list_page(store: Store, limit: int, total: int) -> Call:
        return reading(store, f"{filled_bucket(store, total)}?{query}max-keys={limit}", element, limit)


add_listing_rows("ListObjects", "", "Contents")
add_listing_rows("ListObjectsV2", "list-type=2&", "Contents")
add_listing_rows("ListObjectsV2, folders", "list-type=2&delimiter=%2F&", "CommonPrefixes")
add_listing_rows("ListObjectVersions", "versions&", "Version")


@cache
def bucket_with_deleted_folders(store: Store, count: int, is_versioned: bool) -> str:
    path = new_bucket(store, is_versioned)
    deleting(store, path, [f"<Key>{key}</Key>" for key in new_objects(store, path, count)])()
    store.s3.send("PUT", f"{path}/z/object", content(SMALL_BYTES))
    return path


@S3.row("ListObjectsV2, one folder", Collection(20, "deleted folders"))
def list_behind_deleted_folders(store: Store, size: int) -> Call:
    target = f"{bucket_with_deleted_folders(store, size, False)}?list-type=2&delimiter=%2F"
    return reading(store, target, "CommonPrefixes", 1)


@S3.row("ListObjectsV2, one object", Collection(20, "delete markers"))
def list_behind_delete_markers(store: Store, size: int) -> Call:
    return reading(store, f"{bucket_with_deleted_folders(store, size, True)}?list-type=2", "Contents", 1)


@cache
def bucket_with_versions(store: Store, count: int) -> str:
    path = new_bucket(store, is_versioned=True)
    new_versions(store, f"{path}/object", count)
    return path


@S3.page("ListObjectVersions, one key", "versions", limit=10)
def list_versions_of_key(store: Store, limit: int, total: int) -> Call:
    return reading(store, f"{bucket_with_versions(store, total)}?versions&max-keys={limit}", "Version", limit)


@S3.row("GetObject, current version", Collection(20, "versions"))
def get_current_version(store: Store, size: int) -> Call:
    path = f"{bucket_with_versions(store, size)}/object"
    return lambda: expect(store.s3.send("GET", path).body, content(SMALL_BYTES))


def new_upload(store: Store, bucket: str) -> str:
    """Returns the path and query of an upload without parts."""
    path = f"{bucket}/{new_name()}"
    [upload_id] = store.s3.send("POST", f"{path}?uploads").texts("UploadId")
    return f"{path}?uploadId={quote(upload_id, safe='')}"


def put_parts(store: Store, upload: str, count: int, size: int = SMALL_BYTES) -> list[str]:
    """Returns the ETags of the parts."""
    return in_parallel(
        lambda index: store.s3.send("PUT", f"{upload}&partNumber={index + 1}", content(size)).headers["etag"], count
    )


@cache
def upload_with_parts(store: Store, count: int) -> str:
    upload = new_upload(store, bucket(store))
    put_parts(store, upload, count)
    return upload


def new_bucket_with_uploads(store: Store, count: int) -> str:
    path = new_bucket(store)
    in_parallel(lambda _: new_upload(store, path), count)
    return path


bucket_with_uploads = cache(new_bucket_with_uploads)


@S3.row("CreateMultipartUpload")
def create_upload(store: Store, _: int) -> Call:
    return partial(new_upload, store, bucket(store))


@S3.row("UploadPart", Bytes(512 * KIB))
def put_part(store: Store, size: int) -> Call:
    return partial(store.s3.send, "PUT", f"{new_upload(store, bucket(store))}&partNumber=1", content(size))


@S3.row("UploadPartCopy", Bytes(MIB))
def copy_part(store: Store, size: int) -> Call:
    target = f"{new_upload(store, bucket(store))}&partNumber=1"
    source = {"x-amz-copy-source": stored_object(store, size)}
    return lambda: expect_entries(store.s3.send("PUT", target, b"", source), "ETag", 1)


@S3.page("ListParts", "parts", limit=PAGE)
def list_parts(store: Store, limit: int, total: int) -> Call:
    return reading(store, f"{upload_with_parts(store, total)}&max-parts={limit}", "Part", limit)


# MinIO lists the uploads of one key, or those that one node has started.
@S3.page("ListMultipartUploads", "uploads", limit=PAGE, minio=False)
def list_uploads(store: Store, limit: int, total: int) -> Call:
    return reading(store, f"{bucket_with_uploads(store, total)}?uploads&max-uploads={limit}", "Upload", limit)


def add_bucket_row(name: str, method: str, query: str, result: str, *, minio: bool = True) -> None:
    """Adds a row for a request without a body, whose response has the text `result`."""

    @S3.row(name, OBJECTS, minio=minio)
    def prepare(store: Store, size: int) -> Call:
        target = f"{filled_bucket(store, size)}{query}"
        return lambda: expect(result.encode() in store.s3.send(method, target).body, True)


add_bucket_row("HeadBucket", "HEAD", "", "")
add_bucket_row("GetBucketLocation", "GET", "?location", "<LocationConstraint")
add_bucket_row("GetBucketAcl", "GET", "?acl", "<AccessControlPolicy", minio=False)
add_bucket_row("GetBucketVersioning", "GET", "?versioning", "<VersioningConfiguration")


def add_missing_feature_row(name: str, subresource: str, *, document: str = "", error: str = "", minio: bool) -> None:
    """Adds a row for a feature that is always off. It has one size, because it reads only the bucket's record."""

    @S3.row(name, minio=minio)
    def prepare(store: Store, _: int) -> Call:
        target = f"{bucket(store)}?{subresource}"
        if error:
            return partial(store.s3.get_error, target, error)
        if document:
            return partial(store.s3.send_document, "PUT", target, document)
        return partial(store.s3.send, "DELETE" if name.startswith("Delete") else "GET", target)


for name, subresource, root, fields in [
    ("Abac", "abac", "AbacStatus", "<Status>Disabled</Status>"),
    ("AccelerateConfiguration", "accelerate", "AccelerateConfiguration", "<Status>Suspended</Status>"),
    ("Logging", "logging", "BucketLoggingStatus", ""),
    ("NotificationConfiguration", "notification", "NotificationConfiguration", ""),
    ("RequestPayment", "requestPayment", "RequestPaymentConfiguration", "<Payer>BucketOwner</Payer>"),
]:
    add_missing_feature_row(f"GetBucket{name}", subresource, minio=subresource == "notification")
    document = f"<{root}>{fields}</{root}>"
    add_missing_feature_row(f"PutBucket{name}", subresource, document=document, minio=subresource == "notification")
for name in ("Analytics", "Intelligent-Tiering", "Inventory", "Metrics"):
    add_missing_feature_row(f"ListBucket{name.replace('-', '')}Configurations", name.lower(), minio=False)
for name, subresource, error in [
    ("GetBucketReplication", "replication", "ReplicationConfigurationNotFoundError"),
    ("GetBucketWebsite", "website", "NoSuchWebsiteConfiguration"),
    ("GetObjectLockConfiguration", "object-lock", "ObjectLockConfigurationNotFoundError"),
]:
    add_missing_feature_row(name, subresource, error=error, minio=subresource != "website")
# MinIO refuses this unless the bucket is replicated.
add_missing_feature_row("DeleteBucketReplication", "replication", minio=False)
add_missing_feature_row("DeleteBucketWebsite", "website", minio=False)


@cache
def configurable_buckets(store: Store, subresource: str, size: int) -> Iterator[str]:
    """Returns an empty bucket for each call of a batch. A change of lifecycle rules would wait in any other."""
    return itertools.cycle([new_bucket(store) for _ in range(FEW_CALLS)])


def add_configuration_rows(
    name: str,
    subresource: str,
    document: Callable[[str, int], str],
    marker: str,
    size: Size | None = None,
    *,
    minio: bool = False,
) -> None:
    """Adds the rows that get, put and delete a `document` of a bucket and a size. Each entry has one `marker`."""

    def configured(store: Store, size: int) -> str:
        path = next(configurable_buckets(store, subresource, size))
        store.s3.send_document("PUT", f"{path}?{subresource}", document(path, size))
        return f"{path}?{subresource}"

    configured_once = cache(configured)

    @S3.row(f"Get{name}", size, minio=minio)
    def get(store: Store, size: int) -> Call:
        target = configured_once(store, size)
        return lambda: expect(store.s3.send("GET", target).body.count(marker.encode()), size)

    @S3.row(f"Put{name}", size, calls_max=FEW_CALLS, minio=minio)
    def put(store: Store, size: int) -> Call:
        path = next(configurable_buckets(store, subresource, size))
        # A put that changes nothing could be cheaper.
        store.s3.send("DELETE", f"{path}?{subresource}")
        return partial(store.s3.send_document, "PUT", f"{path}?{subresource}", document(path, size))

    @S3.row(f"Delete{name.removesuffix('Configuration')}", size, calls_max=FEW_CALLS, minio=minio)
    def delete(store: Store, size: int) -> Call:
        return partial(store.s3.send, "DELETE", configured(store, size))


def repeated(root: str, entry: str) -> Callable[[str, int], str]:
    """Returns a function that makes a document with copies of `entry`, in which `{}` is a different name each."""
    return lambda _, count: f"<{root}>{''.join(entry.replace('{}', new_name()) for _ in range(count))}</{root}>"


def policy(bucket: str, count: int) -> str:
    grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    statements = [grant | {"Resource": f"arn:aws:s3:::{bucket[1:]}/{new_name()}/*"} for _ in range(count)]
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


CORS = repeated(
    "CORSConfiguration",
    "<CORSRule><AllowedMethod>GET</AllowedMethod><AllowedOrigin>https://{}.example</AllowedOrigin></CORSRule>",
)
LIFECYCLE = repeated(
    "LifecycleConfiguration",
    "<Rule><ID>{}</ID><Status>Enabled</Status><Filter><Prefix>{}</Prefix></Filter>"
    "<Expiration><Days>30</Days></Expiration></Rule>",
)
ENCRYPTION = repeated(
    "ServerSideEncryptionConfiguration",
    "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault>"
    "<BucketKeyEnabled>true</BucketKeyEnabled></Rule>",
)
ACCESS_BLOCK = repeated("PublicAccessBlockConfiguration", "<BlockPublicAcls>true</BlockPublicAcls>")
OWNERSHIP = repeated("OwnershipControls", "<Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule>")

add_configuration_rows("BucketTagging", "tagging", lambda _, size: tagging(size), "<Tag>", Size(5, "tags"), minio=True)
add_configuration_rows("BucketPolicy", "policy", policy, "Allow", Size(5, "statements"), minio=True)
add_configuration_rows("BucketLifecycleConfiguration", "lifecycle", LIFECYCLE, "<Rule>", Size(10, "rules"), minio=True)
add_configuration_rows("BucketCors", "cors", CORS, "<CORSRule>", Size(10, "rules"))
# MinIO needs a key management service for this.
add_configuration_rows("BucketEncryption", "encryption", ENCRYPTION, "<BucketKeyEnabled>true")
add_configuration_rows("PublicAccessBlock", "publicAccessBlock", ACCESS_BLOCK, "<BlockPublicAcls>true")
add_configuration_rows("BucketOwnershipControls", "ownershipControls", OWNERSHIP, "BucketOwnerEnforced")


@cache
def bucket_with_policy(store: Store, count: int) -> str:
    path = new_bucket(store)
    store.s3.send_document("PUT", f"{path}?policy", policy(path, count))
    return path


@S3.row("GetBucketPolicyStatus", Size(5, "statements"))
def get_policy_status(store: Store, size: int) -> Call:
    return reading(store, f"{bucket_with_policy(store, size)}?policyStatus", "IsPublic", 1)


@S3.row("PutBucketAcl", minio=False)
def put_bucket_acl(store: Store, _: int) -> Call:
    return partial(store.s3.send, "PUT", f"{bucket(store)}?acl", b"", {"x-amz-acl": "private"})


@S3.row("PutBucketVersioning, empty bucket", calls_max=FEW_CALLS)
def enable_versioning(store: Store, _: int) -> Call:
    return partial(store.s3.send_document, "PUT", f"{new_bucket(store)}?versioning", VERSIONING)


@S3.row("CreateBucket", calls_max=FEW_CALLS)
def create_bucket(store: Store, _: int) -> Call:
    return partial(new_bucket, store)


@cache
def fifty_buckets(store: Store) -> None:
    in_parallel(lambda _: new_bucket(store), 50)


# MinIO has no pages of buckets.
@S3.row("ListBuckets", Size(5, "buckets"), minio=False)
def list_buckets(store: Store, size: int) -> Call:
    fifty_buckets(store)
    return reading(store, f"/?max-buckets={size}", "Buckets/Bucket", size)


@S3.row("ListBuckets, all")
def list_all_buckets(store: Store, _: int) -> Call:
    fifty_buckets(store)
    name = bucket(store).removeprefix("/")
    return lambda: expect(name in store.s3.send("GET", "/").texts("Buckets/Bucket/Name"), True)


# The remaining rows come last, because the garbage that they leave is collected in the background.
@S3.row("PutObject, existing", OBJECT)
def overwrite(store: Store, size: int) -> Call:
    return partial(store.s3.send, "PUT", new_object(store, size), content(size))


@S3.row("PutObject, next version", OBJECT)
def put_version(store: Store, size: int) -> Call:
    return partial(store.s3.send, "PUT", new_object(store, size, is_versioned=True), content(size))


@S3.row("CompleteMultipartUpload", Size(1, "part of 5 MiB"), calls_max=1)
def complete_upload(store: Store, size: int) -> Call:
    upload = new_upload(store, bucket(store))
    etags = enumerate(put_parts(store, upload, size, PART_BYTES_MIN), start=1)
    parts = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>" for number, etag in etags)
    document = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
    return lambda: expect_entries(store.s3.send_document("POST", upload, document), "ETag", 1)


@S3.row("AbortMultipartUpload", Size(5, "parts"))
def abort_upload(store: Store, size: int) -> Call:
    upload = new_upload(store, bucket(store))
    put_parts(store, upload, size)
    return partial(store.s3.send, "DELETE", upload)


@S3.row("DeleteObject", OBJECT)
def delete_object(store: Store, size: int) -> Call:
    return partial(store.s3.send, "DELETE", new_object(store, size))


@S3.row("DeleteObject, with a marker", OBJECT)
def put_marker(store: Store, size: int) -> Call:
    path = new_object(store, size, is_versioned=True)
    return lambda: expect(store.s3.send("DELETE", path).headers["x-amz-delete-marker"], "true")


@S3.row("DeleteObjects", Size(10, "objects"))
def delete_objects(store: Store, size: int) -> Call:
    return deleting(store, bucket(store), [f"<Key>{key}</Key>" for key in new_objects(store, bucket(store), size)])


@S3.row("DeleteObjects, one key", Size(5, "versions"))
def delete_versions(store: Store, size: int) -> Call:
    path = bucket(store, True)
    key = new_name()
    versions = new_versions(store, f"{path}/{key}", size)
    return deleting(store, path, [f"<Key>{key}</Key><VersionId>{version}</VersionId>" for version in versions])


@S3.row("DeleteBucket")
def delete_bucket(store: Store, _: int) -> Call:
    return partial(store.s3.send, "DELETE", new_bucket(store))


# MinIO leaves the uploads of a deleted bucket to a background job.
@S3.row("DeleteBucket, with uploads", Size(5, "uploads"), minio=False)
def delete_bucket_with_uploads(store: Store, size: int) -> Call:
    return partial(store.s3.send, "DELETE", new_bucket_with_uploads(store, size))
