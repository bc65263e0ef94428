"""Checks the responses of all supported operations against botocore's model of the S3 API.

Each member (header or XML element) of a response must be returned at least once, or be listed in `OMITTED` with the
reason. Each response must have the status of the reference, repeat the members of its request, and have no unknown
member. A newer botocore therefore also tests whatever AWS has added.
"""

import hashlib
import json
import re
from datetime import datetime, timezone
from urllib.parse import quote
from xml.etree import ElementTree

from botocore import UNSIGNED, handlers, xform_name
from botocore.exceptions import ClientError
from client import client, refused, supported_operations

# Maps each reason to patterns for `Operation.Member`. A pattern also covers the members within a structure.
OMITTED = {
    "only an error has it; see versions.py": "(Get|Head)Object(Attributes)?.DeleteMarker",
    "a version gets its ID when its upload is completed": """(Create|Abort)MultipartUpload.VersionId
        (UploadPart(Copy)?|ListParts).VersionId ListMultipartUploads.Uploads.VersionId""",
    "storage.encrypted is off; see encryption.py": ".*(ServerSideEncryption|SSE.*|BucketKeyEnabled)",
    "objects are not locked": "(Get|Head)Object.ObjectLock.* GetObject(LegalHold|Retention).*",
    "no object is archived": ".*(Restore|RestoreStatus|ArchiveStatus)",
    "requests are free": ".*RequestCharged",
    "the feature cannot be configured": """.*(ReplicationStatus|WebsiteRedirectLocation)
        GetBucket(Encryption|Replication|Website|Logging).*
        GetBucket(Analytics|IntelligentTiering|Inventory|Metrics|Notification)Configuration.*
        GetObjectLockConfiguration.* ListBucket.*Configurations..*(List|ContinuationToken)""",
    "only directory buckets have it": "PutObject.Size .*(BucketArn|BucketLocationType|BucketLocationName)",
    "the algorithm is refused": ".*Checksum(MD5|SHA512|XXHASH.*)",
    "only a composite checksum lists its parts": "GetObjectAttributes.ObjectParts.Parts.ChecksumCRC64NVME",
    "the element is refused in a request": ".*Grantee.EmailAddress .*Rules.(NoncurrentVersion)?Transitions",
    "it would cost every request a read of the lifecycle rules": r"\w+.(Expiration|AbortDate|AbortRuleId)",
    "only a restore can store such metadata; labels.rs has the test": ".*MissingMeta",
}
# Amazon S3 differs from its own reference here.
STATUS = {"PutBucketPolicy": 204, "PutBucketTagging": 204}
ALGORITHMS = ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]

s3 = client()
MODEL = s3.meta.service_model
ERROR_TABLE = re.sub("<.*?>", " ", MODEL.shape_for("Error").members["Code"].documentation)
ERROR_STATUS = dict(re.findall(r"Code:\s+([A-Z]\w+)\s+Description:.*?Code:\s+(\d+|N/A)", ERROR_TABLE))
ERROR_STATUS["InvalidBucketAclWithObjectOwnership"] = "400"
called, returned, bodies = set(), set(), {}
for listing in ["ListObjects", "ListObjectsV2", "ListObjectVersions"]:
    s3.meta.events.unregister(f"before-parameter-build.s3.{listing}", handlers.set_list_objects_encoding_type_url)
s3.meta.events.register("before-parse.s3", lambda response_dict, **_: bodies.update(last=response_dict["body"]))


def matches(patterns, path):
    return any(re.fullmatch(rf"{pattern}(\..*)?", path) for pattern in patterns.split())


def members(path, shape):
    """Yields the path and the name on the wire of everything within a shape."""
    if shape.type_name == "list":
        yield path, shape.member.serialization.get("name")
        yield from members(path, shape.member)
    for name, inner in getattr(shape, "members", {}).items():
        yield f"{path}.{name}", inner.serialization.get("name", name)
        yield from members(f"{path}.{name}", inner)


def record(path, value):
    if value not in ({}, []):
        returned.add(path)
    for entry in value if isinstance(value, list) else []:
        record(path, entry)
    for name, inner in value.items() if isinstance(value, dict) else []:
        record(f"{path}.{name}", inner)


def call(operation, status=None, **arguments):
    """Sends a request to the test's bucket, and checks the response against the model."""
    model = MODEL.operation_model(operation)
    arguments = {"Bucket": "responses"} | arguments if "Bucket" in model.input_shape.members else arguments
    response = getattr(s3, xform_name(operation))(**arguments)
    metadata = response.pop("ResponseMetadata")
    called.add(operation)
    record(operation, response)
    assert metadata["HTTPStatusCode"] == (status or STATUS.get(operation) or model.http.get("responseCode", 200))

    known = {name for _, name in members(operation, model.output_shape)} if model.output_shape else set()
    headers = metadata["HTTPHeaders"]
    names = {re.sub("(?<=^x-amz-meta-).*", "", name) for name in headers if name.startswith("x-amz-")}
    if headers.get("content-type") == "application/xml" and bodies["last"]:
        names |= {element.tag.split("}")[-1] for element in ElementTree.fromstring(bodies["last"]).iterfind(".//*")}
    assert names - known == {"x-amz-request-id"} and "date" in headers, (operation, names - known)

    for name in arguments.keys() & getattr(model.output_shape, "members", {}).keys():
        sent = arguments[name]
        if "EncodingType" in arguments and isinstance(sent, str):
            sent = quote(sent)
        assert response.get(name) == sent, (operation, name, response.get(name), sent)
    return response


def fail(code, operation, sender=s3, **arguments):
    """Checks that a request fails with a code and the status that the reference gives it. Returns the headers."""
    metadata = refused(code, getattr(sender, xform_name(operation)), **{"Bucket": "responses"} | arguments)
    assert str(metadata["HTTPStatusCode"]) == (code if code.isdigit() else ERROR_STATUS[code]), (operation, metadata)
    return metadata["HTTPHeaders"]


def check_objects():
    stored = {"CacheControl": "no-cache,  private", "ContentDisposition": "inline", "ContentEncoding": "br, gzip"}
    stored |= {"ContentLanguage": "de, en", "ContentType": "Text/Plain; a=b", "Metadata": {"a": "b,  c"}}
    stored |= {"Expires": datetime(2030, 1, 1, tzinfo=timezone.utc)}
    call("PutObject", Key=KEY, Body=b"body")
    for algorithm in ALGORITHMS:
        # botocore cannot compute every checksum, so the server does. `tags_and_checksums.py` checks the values.
        computed = call("CopyObject", Key="copy", CopySource=SOURCE, ChecksumAlgorithm=algorithm)["CopyObjectResult"]
        checksum = {f"Checksum{algorithm}": computed[f"Checksum{algorithm}"]}
        put = call("PutObject", Key=KEY, Body=b"body", Tagging="a=b", **checksum, **stored)
        assert put["ETag"] == f'"{hashlib.md5(b"body").hexdigest()}"'
        copied = call("CopyObject", Key="copy", CopySource=SOURCE)["CopyObjectResult"]
        assert put.items() <= copied.items()
        assert call("ListObjectsV2", Prefix="copy")["Contents"][0]["LastModified"] == copied["LastModified"]
        for read in ["GetObject", "HeadObject"]:
            found = call(read, Key="copy", ChecksumMode="ENABLED")
            assert (stored | put | {"ContentLength": 4, "TagCount": 1}).items() <= found.items(), found
            assert found["LastModified"] == copied["LastModified"]
        call("GetObjectAttributes", Key=KEY, ObjectAttributes=["ETag", "Checksum", "ObjectSize", "StorageClass"])
    cheap = {"Key": "copy", "StorageClass": "REDUCED_REDUNDANCY"}
    call("CopyObject", **cheap, CopySource=SOURCE)
    replies = [call(read, Key="copy") for read in ["GetObject", "HeadObject"]]
    replies += [call("GetObjectAttributes", Key="copy", ObjectAttributes=["StorageClass"])]
    replies += call("ListObjectsV2", Prefix="copy")["Contents"]
    upload = {"Key": "copy", "UploadId": call("CreateMultipartUpload", **cheap)["UploadId"]}
    replies += [call("ListParts", **upload), *call("ListMultipartUploads")["Uploads"]]
    assert [reply["StorageClass"] for reply in replies] == [cheap["StorageClass"]] * 6
    call("AbortMultipartUpload", **upload)
    call("CopyObject", Key="copy", CopySource=SOURCE | {"Key": "copy"}, MetadataDirective="REPLACE")
    assert "StorageClass" not in call("HeadObject", Key="copy")
    tags = [{"Key": "c", "Value": "d"}]
    call("PutObjectTagging", Key=KEY, Tagging={"TagSet": tags})
    assert call("GetObjectTagging", Key=KEY)["TagSet"] == tags
    call("DeleteObjectTagging", Key=KEY)
    call("PutObjectAcl", Key=KEY, GrantFullControl='id="quorate"')
    acl = call("GetObjectAcl", Key=KEY)
    acl["Grants"].append(acl["Grants"][0] | {"Permission": "READ"})
    call("PutObjectAcl", Key=KEY, AccessControlPolicy=acl)
    results = call("DeleteObjects", Delete={"Objects": [{"Key": "copy", "VersionId": id} for id in ["null", "x"]]})
    assert results["Deleted"] == [{"Key": "copy", "VersionId": "null"}] and len(results["Errors"]) == 1
    call("DeleteObject", Key="copy")


def check_multipart_uploads():
    for algorithm in ALGORITHMS:
        upload = {"Key": "parts"}
        upload["UploadId"] = call("CreateMultipartUpload", **upload, ChecksumAlgorithm=algorithm)["UploadId"]
        copied = call("UploadPartCopy", **upload, PartNumber=1, CopySource=SOURCE)["CopyPartResult"]
        assert call("ListParts", **upload)["Parts"][0]["LastModified"] == copied["LastModified"]
        checksum = {f"Checksum{algorithm}": copied[f"Checksum{algorithm}"]}
        part = call("UploadPart", **upload, PartNumber=1, Body=b"body", **checksum)
        [listed] = call("ListParts", **upload, MaxParts=7, PartNumberMarker=0)["Parts"]
        assert part.items() <= copied.items() and part.items() <= listed.items()
        parts = [part | {"PartNumber": 1, "ChecksumMD5": ""}]
        call("CompleteMultipartUpload", **upload, MultipartUpload={"Parts": parts})
        call("GetObjectAttributes", Key="parts", ObjectAttributes=["ObjectParts"])
    for read in ["GetObject", "HeadObject"]:
        found = call(read, status=206, Key="parts", PartNumber=1)
        assert (found["PartsCount"], found["ContentRange"]) == (1, "bytes 0-3/4")


def check_listings():
    keys = [f"{KEY}/{rest}" for rest in ["a b", "b +c", "c &d +e", "d"]]
    for key in keys:
        call("PutObject", Key=key)
    ids = [call("CreateMultipartUpload", Key=key, ChecksumAlgorithm="SHA1")["UploadId"] for key in keys]
    for encoding, encode in [({}, str), ({"EncodingType": "url"}, quote)]:
        page = encoding | {"Prefix": KEY, "Delimiter": " &"}
        second = {"StartAfter": keys[0], "FetchOwner": True, "MaxKeys": 2}
        uploads = {"KeyMarker": keys[0], "UploadIdMarker": ids[0], "MaxUploads": 2}
        for operation, entries, arguments in [
            ("ListObjects", "Contents", {"Marker": keys[0], "MaxKeys": 2}),
            ("ListObjectVersions", "Versions", {"KeyMarker": keys[0], "VersionIdMarker": "null", "MaxKeys": 2}),
            ("ListMultipartUploads", "Uploads", uploads),
            ("ListObjectsV2", "Contents", second | {"ContinuationToken": ""}),
        ]:
            found = call(operation, **page, **arguments)
            assert [entry["Key"] for entry in found[entries]] == [encode(keys[1])] and found["IsTruncated"], found
            assert found["CommonPrefixes"] == [{"Prefix": encode(f"{KEY}/c &")}], found
        last = call("ListObjectsV2", **page, **second, ContinuationToken=found["NextContinuationToken"])
        assert (found["KeyCount"], last["KeyCount"], last["IsTruncated"]) == (2, 1, False)
    call("AbortMultipartUpload", Key=keys[0], UploadId=ids[0])


def check_buckets():
    call("CreateBucket", Bucket="responses-2", CreateBucketConfiguration={"Tags": [{"Key": "a", "Value": "b"}]})
    assert call("GetBucketTagging", Bucket="responses-2")["TagSet"] == [{"Key": "a", "Value": "b"}]
    assert call("HeadBucket") == {"BucketRegion": "us-east-1", "AccessPointAlias": False}
    call("ListBuckets", Prefix="responses", MaxBuckets=1, BucketRegion="us-east-1")
    assert "BucketRegion" not in call("ListBuckets")["Buckets"][0]
    call("DeleteBucket", Bucket="responses-2")

    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::responses/a"}
    call("PutBucketPolicy", Policy=json.dumps({"Statement": statement}))
    call("PutBucketAcl", ACL="public-read")
    call("PutObject", Key="a", ACL="public-read")
    call("GetObjectAcl", Key="a")
    switches = {"BlockPublicAcls": False, "IgnorePublicAcls": False, "RestrictPublicBuckets": False}
    for setting, member, value in [
        ("PublicAccessBlock", "PublicAccessBlockConfiguration", switches | {"BlockPublicPolicy": True}),
        ("BucketOwnershipControls", "OwnershipControls", {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}),
        ("BucketTagging", "Tagging", {"TagSet": [{"Key": "a", "Value": "b"}]}),
        ("BucketAbac", "AbacStatus", {"Status": "Disabled"}),
        ("BucketAccelerateConfiguration", "AccelerateConfiguration", {"Status": "Suspended"}),
        ("BucketLogging", "BucketLoggingStatus", {}),
        ("BucketNotificationConfiguration", "NotificationConfiguration", {}),
        ("BucketRequestPayment", "RequestPaymentConfiguration", {"Payer": "BucketOwner"}),
        ("BucketVersioning", "VersioningConfiguration", {"Status": "Suspended", "MFADelete": "Disabled"}),
    ]:
        call(f"Put{setting}", **{member: value})
        assert call(f"Get{setting}") in (value, {member: value}), setting
    cors = {"ID": "a", "AllowedHeaders": ["a"], "AllowedMethods": ["GET"], "AllowedOrigins": ["a"], "MaxAgeSeconds": 1}
    call("PutBucketCors", CORSConfiguration={"CORSRules": [cors | {"ExposeHeaders": ["a"]}]})
    conditions = {"Prefix": "a", "ObjectSizeGreaterThan": 1, "ObjectSizeLessThan": 9}
    tags = [{"Key": "b", "Value": "1"}, {"Key": "a", "Value": ""}]
    filters = [{"And": conditions | {"Tags": tags}}, {"And": {"Tags": tags[:1]}}, {"Tag": tags[0]}]
    filters += [{name: value} for name, value in conditions.items()]
    rules = [{"Filter": filter, "Expiration": {"Days": 1}} for filter in filters]
    noncurrent = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 2}}
    rules.append({"Filter": {"Prefix": ""}, "Expiration": {"ExpiredObjectDeleteMarker": True}} | noncurrent)
    abort = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
    rules.append({"Prefix": "a", "Expiration": {"Date": datetime(2030, 1, 1, tzinfo=timezone.utc)}} | abort)
    rules = [rule | {"Status": "Disabled", "ID": str(number)} for number, rule in enumerate(rules)]
    size = {"TransitionDefaultMinimumObjectSize": "varies_by_storage_class"}
    call("PutBucketLifecycleConfiguration", LifecycleConfiguration={"Rules": rules}, **size)
    assert call("GetBucketLifecycleConfiguration") == {"Rules": rules} | size


def check_versions():
    bucket = {"Bucket": "responses-versioned"}
    target = bucket | {"Key": "k"}
    call("CreateBucket", **bucket)
    call("PutBucketVersioning", **bucket, VersioningConfiguration={"Status": "Enabled"})
    version = target | {"VersionId": call("PutObject", **target, Body=b"body")["VersionId"]}
    call("CopyObject", **target, CopySource=version)
    upload = target | {"UploadId": call("CreateMultipartUpload", **target)["UploadId"]}
    etag = call("UploadPartCopy", **upload, PartNumber=1, CopySource=version)["CopyPartResult"]["ETag"]
    call("CompleteMultipartUpload", **upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    for operation in ["GetObject", "HeadObject", "GetObjectTagging", "DeleteObjectTagging"]:
        call(operation, **version)
    call("GetObjectAttributes", **version, ObjectAttributes=["ETag"])
    call("PutObjectTagging", **version, Tagging={"TagSet": []})
    call("DeleteObject", **target)
    call("DeleteObjects", **bucket, Delete={"Objects": [{"Key": "k"}]})
    call("ListObjectVersions", **bucket, MaxKeys=1)


def check_errors():
    anonymous = client(signature_version=UNSIGNED)
    # Anyone may list the bucket, but a condition must not reveal more about a private object.
    fail("NoSuchKey", "GetObject", anonymous, Key="missing")
    for condition in [{}, {"IfMatch": "x"}, {"IfNoneMatch": "*"}, {"Range": "bytes=9-"}]:
        fail("AccessDenied", "GetObject", anonymous, Key=KEY, **condition)
    assert fail("403", "HeadBucket", anonymous, Bucket="missing")["x-amz-bucket-region"] == "us-east-1"
    assert "x-amz-bucket-region" not in fail("404", "HeadBucket", Bucket="missing")
    enforced = {"ObjectOwnership": "BucketOwnerEnforced", "ACL": "public-read"}
    upload = {"Key": "errors", "UploadId": call("CreateMultipartUpload", Key="errors")["UploadId"]}
    parts = [{"PartNumber": n, "ETag": call("UploadPart", **upload, PartNumber=n)["ETag"]} for n in (1, 2)]
    complete = lambda *parts: upload | {"MultipartUpload": {"Parts": parts}}
    for code, operation, arguments in [
        ("BadDigest", "PutObject", {"Key": "a", "ContentMD5": "A" * 22 + "=="}),
        ("BucketAlreadyOwnedByYou", "CreateBucket", {"CreateBucketConfiguration": {"LocationConstraint": "EU"}}),
        ("BucketNotEmpty", "DeleteBucket", {}),
        ("EntityTooSmall", "CompleteMultipartUpload", complete(*parts)),
        ("InvalidArgument", "GetObject", {"Key": KEY, "PartNumber": 0}),
        ("InvalidArgument", "GetObject", {"Key": KEY, "PartNumber": 10_001}),
        ("InvalidBucketAclWithObjectOwnership", "CreateBucket", enforced),
        ("InvalidBucketName", "CreateBucket", {"Bucket": "a_b"}),
        ("InvalidDigest", "PutObject", {"Key": "a", "ContentMD5": "x"}),
        ("InvalidPart", "CompleteMultipartUpload", complete(parts[0] | {"ETag": "x"})),
        ("InvalidPartOrder", "CompleteMultipartUpload", complete(*parts[::-1])),
        ("InvalidRange", "GetObject", {"Key": KEY, "Range": "bytes=9-"}),
        ("InvalidRequest", "PutBucketAcl", {"ACL": "private", "GrantFullControl": "id=quorate"}),
        ("InvalidRequest", "PutObject", {"Key": KEY, "ACL": "private", "GrantFullControl": "id=quorate"}),
        ("KeyTooLongError", "PutObject", {"Key": "a" * 1025}),
        ("MalformedACLError", "PutBucketAcl", {"AccessControlPolicy": {"Grants": [{}]}}),
        ("MalformedXML", "CompleteMultipartUpload", complete()),
        ("MetadataTooLarge", "PutObject", {"Key": "a", "Metadata": {"a": "a" * 2048}}),
        ("MissingSecurityHeader", "PutBucketAcl", {}),
        ("NoSuchUpload", "AbortMultipartUpload", upload | {"UploadId": "x"}),
        ("PreconditionFailed", "GetObject", {"Key": KEY, "IfMatch": "x"}),
    ]:
        fail(code, operation, **arguments)
    # The model names the errors of some operations.
    for operation in supported_operations():
        model = MODEL.operation_model(operation)
        for code in {"NoSuchBucket", "NoSuchKey"} & {error.name for error in model.error_shapes}:
            extras = {"GetObjectAttributes": {"ObjectAttributes": ["ETag"]}, "PutObjectAcl": {"ACL": "private"}}
            missing = {code.removeprefix("NoSuch"): "missing"} | extras.get(operation, {})
            fail("404" if operation.startswith("Head") else code, operation, **missing)


KEY = "\u00e4 +%41<"
SOURCE = {"Bucket": "responses", "Key": KEY}
call("CreateBucket", ObjectOwnership="BucketOwnerPreferred")
check_objects()
check_multipart_uploads()
check_listings()
check_buckets()
check_versions()
check_errors()

problems, patterns = [], " ".join(OMITTED.values())
unused = set(patterns.split())
# The remaining operations take only a bucket, or always fail. `bucket_config.py` checks the errors of the latter.
for operation in sorted(supported_operations(), key=lambda name: name.startswith("Delete")):
    model = MODEL.operation_model(operation)
    if operation not in called and model.input_shape.required_members == ["Bucket"]:
        try:
            call(operation)
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 404 and operation.startswith("Get"), error
    for path in sorted({path for path, _ in members(operation, model.output_shape)} if model.output_shape else []):
        unused -= {pattern for pattern in unused if matches(pattern, path)}
        if (path in returned) == matches(patterns, path):
            problems.append(f"{path} is {'both returned and' if path in returned else 'neither returned nor'} listed")
assert not problems and not unused, "\n".join([*problems, *unused])
print("done")
