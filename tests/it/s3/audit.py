"""Checks that the server ignores no part of the S3 API, using botocore's model of that API.

Usage: python3 audit.py ENDPOINT ACCESS_KEY SECRET_KEY

An operation is supported if the table in src/docs/guide/s3.md lists it. A member (header, query parameter or XML
field) of such an operation is supported if `HONORED` or `REDUNDANT` lists it. Everything else must get status 501 with
its name in the message, and change nothing. A newer botocore therefore also tests whatever AWS has added.
"""

import base64
import hashlib
import http.client
import json
import re
import urllib.parse

import botocore.session
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.serialize import create_serializer
from client import access_key, endpoint, secret_key, supported_operations

ALGORITHMS = "(CRC32|CRC32C|CRC64NVME|SHA1|SHA256)"
# Maps operations to the members that their handlers evaluate. Each word is a regular expression. Enumerations and
# booleans are written `Member=value`. Read the handler before you add a member.
HONORED = {
    ".*": "Bucket Key",
    "(Get|Head|Delete)Object .*Object(Acl|Attributes|LegalHold|Retention|Tagging)": "VersionId",
    "Put.* UploadPart": "ContentMD5",
    "Put.* UploadPart CopyObject CreateMultipartUpload DeleteObjects": f"ChecksumAlgorithm={ALGORITHMS}",
    "GetObject HeadObject": """IfMatch IfNoneMatch IfModifiedSince IfUnmodifiedSince Range PartNumber
        ChecksumMode=ENABLED Response(CacheControl|Expires) ResponseContent(Disposition|Encoding|Language|Type)""",
    "PutObject CopyObject CreateMultipartUpload": """CacheControl Content(Disposition|Encoding|Language|Type) Expires
        Metadata Tagging""",
    "PutObject CopyObject CompleteMultipartUpload": "IfMatch IfNoneMatch",
    "PutObject UploadPart": f"Body ContentLength Checksum{ALGORITHMS}",
    "CopyObject UploadPartCopy": "CopySource CopySourceIf(Match|NoneMatch|ModifiedSince|UnmodifiedSince)",
    "CopyObject": "(Metadata|Tagging)Directive=(COPY|REPLACE)",
    "DeleteObject": "IfMatch",
    "DeleteObjects": "Delete.Objects.(Key|VersionId|ETag) Delete.Quiet=(True|False)",
    "GetObjectAttributes": "ObjectAttributes=(ETag|Checksum|ObjectParts|StorageClass|ObjectSize)",
    "GetObjectAttributes ListParts": "MaxParts PartNumberMarker",
    "Put(Bucket|Object)Tagging CreateBucket": "(Tagging.TagSet|CreateBucketConfiguration.Tags).(Key|Value)",
    "ListObjects ListObjectsV2 ListObjectVersions ListMultipartUploads": "Delimiter EncodingType=url Prefix",
    "ListObjects": "MaxKeys Marker",
    "ListObjectsV2": "MaxKeys ContinuationToken FetchOwner=(True|False) StartAfter",
    "ListObjectVersions": "MaxKeys KeyMarker VersionIdMarker",
    "ListMultipartUploads": "MaxUploads KeyMarker UploadIdMarker",
    "(Create|Complete)MultipartUpload": "ChecksumType=(COMPOSITE|FULL_OBJECT)",
    "(Abort|Complete)MultipartUpload ListParts": "UploadId",
    "UploadPart UploadPartCopy": "UploadId PartNumber",
    "UploadPartCopy": "CopySourceRange",
    "CompleteMultipartUpload": f"""Checksum{ALGORITHMS} MpuObjectSize
        MultipartUpload.Parts.(ETag|PartNumber|Checksum{ALGORITHMS})""",
    "ListBuckets": "MaxBuckets ContinuationToken Prefix",
    "CreateBucket PutBucketAcl": "ACL=public-read",
    "PutBucketAcl PutObjectAcl": "AccessControlPolicy.(Owner.ID|Grants.Grantee.ID|Grants.Permission=FULL_CONTROL)",
    "PutBucketCors": "CORSConfiguration.CORSRules.(ID|Allowed(Headers|Methods|Origins)|ExposeHeaders|MaxAgeSeconds)",
    "PutBucketPolicy": "Policy",
    "PutBucketLifecycleConfiguration": """.*Rules.(ID|Prefix|Status=(Enabled|Disabled)|Expiration.(Date|Days))
        .*Filter(.And)?.(Prefix|ObjectSize(Greater|Less)Than|Tags?.(Key|Value))
        .*AbortIncompleteMultipartUpload.DaysAfterInitiation .*ExpiredObjectDeleteMarker=.*
        .*NoncurrentVersionExpiration.(NoncurrentDays|NewerNoncurrentVersions)""",
    "PutBucketVersioning": ".*Status=Enabled",
    "PutPublicAccessBlock": "PublicAccessBlockConfiguration.(Block|Ignore|Restrict)Public(Acls|Policy|Buckets)=.*",
    "CreateBucket PutBucketOwnershipControls": ".*ObjectOwnership=(ObjectWriter|BucketOwner(Preferred|Enforced))",
    "GetBucket.*Configuration": "Id",
}
# The members that are accepted because they ask for what the server does anyway, or only describe another member.
REDUNDANT = {
    ".*": """ACL=(private|bucket-owner-read|bucket-owner-full-control) RequestPayer=requester
        StorageClass=(STANDARD|REDUCED_REDUNDANCY|(STANDARD|ONEZONE)_IA|INTELLIGENT_TIERING|GLACIER_IR)
        BypassGovernanceRetention=.* Expected(Source)?BucketOwner GrantFullControl BucketKeyEnabled=.*
        ObjectLock(LegalHoldStatus|EventHold)=OFF OptionalObjectAttributes=RestoreStatus""",
    "CreateBucket": """CreateBucketConfiguration.LocationConstraint=.* ObjectLockEnabledForBucket=False
        BucketNamespace=global""",
    "CopyObject": "AnnotationDirective=(COPY|EXCLUDE)",
    "ListBuckets": "BucketRegion",
    # These lists are always empty.
    "ListBucket(Analytics|IntelligentTiering|Inventory|Metrics)Configurations": "ContinuationToken",
    "PutBucketAcl PutObjectAcl": ".*DisplayName .*Grantee.Type=.*",
    "PutBucketPolicy": "ConfirmRemoveSelfBucketAccess=.*",
    "PutBucketLifecycleConfiguration": "TransitionDefaultMinimumObjectSize=.*",
    "PutBucket(Abac|AccelerateConfiguration|Versioning)": ".*(Status|MFADelete)=(Disabled|Suspended)",
    "PutBucketNotificationConfiguration": "SkipDestinationValidation=.*",
    "PutBucketRequestPayment": ".*Payer=BucketOwner",
}
# Operations that send the same request as another one.
ALIASES = {"GetBucketLifecycle", "GetBucketNotification", "ListDirectoryBuckets", "PutBucketLifecycle"}
ALIASES |= {"PutBucketNotification"}
# The operation of S3 Object Lambda. Its path is an invalid bucket name.
OTHER_SERVICES = {"WriteGetObjectResponse"}

MODEL = botocore.session.get_session().get_service_model("s3")
SERIALIZER = create_serializer("rest-xml", include_validation=False)
SIGNER = S3SigV4Auth(Credentials(access_key, secret_key), "s3", "us-east-1")
connection = http.client.HTTPConnection(endpoint.removeprefix("http://"))

STATEMENT = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::audit/public/*"}
# Values for the members that cannot take the default of their type.
SAMPLES = {
    "AllowedMethods": "GET",
    "Bucket": "audit",
    "BucketRegion": "us-east-1",
    "CopySource": "audit/source",
    "ExpectedBucketOwner": "quorate",
    "ExpectedSourceBucketOwner": "quorate",
    "GrantFullControl": "id=quorate",
    "ID": "quorate",
    "IfNoneMatch": "*",
    "Payer": "BucketOwner",
    "Policy": json.dumps({"Version": "2012-10-17", "Statement": [STATEMENT]}),
    # `bucket_config.py` covers the only supported group, which is AllUsers.
    "URI": "http://acs.amazonaws.com/groups/s3/LogDelivery",
}
DEFAULTS = {"blob": b"x", "integer": 1, "long": 1, "map": {"x": "x"}, "string": "x", "timestamp": 0}
# Maps structures to the members that they need although the model calls them optional.
ALSO_REQUIRED = {
    "AccessControlPolicy": ["Grants"],
    "CompletedPart": ["ETag", "PartNumber"],
    "Grant": ["Grantee", "Permission"],
    "Grantee": ["ID"],
    "LifecycleExpiration": ["Days"],
    "LifecycleRule": ["Expiration", "Filter"],
    "Owner": ["ID"],
    "PublicAccessBlockConfiguration": ["IgnorePublicAcls"],
    "PutBucketLifecycleConfigurationRequest": ["LifecycleConfiguration"],
}


def choices(shape):
    """Returns all values of an enumeration or a boolean, and none for other types."""
    return [True, False] if shape.type_name == "boolean" else getattr(shape, "enum", [])


def minimal(name, shape):
    """Returns a valid value with as few members as possible."""
    if shape.type_name == "structure":
        needed = shape.required_members + ALSO_REQUIRED.get(shape.name, [])
        return {member: minimal(member, shape.members[member]) for member in needed}
    if shape.type_name == "list":
        return [minimal(name, shape.member)]
    return SAMPLES.get(name) or (choices(shape)[0] if choices(shape) else DEFAULTS[shape.type_name])


def variants(name, shape):
    """Yields a path, the words that can name it in an error, and a value, for each leaf and each of its choices."""
    if shape.type_name == "structure":
        for member, inner in shape.members.items():
            for path, names, value in variants(member, inner):
                names = [inner.serialization.get("name", member), *names]
                yield f".{member}{path}", names, minimal(name, shape) | {member: value}
    elif shape.type_name == "list":
        yield from ((path, names, [value]) for path, names, value in variants(name, shape.member))
    elif choices(shape):
        yield from ((f"={choice}", [str(choice)], choice) for choice in choices(shape))
    else:
        yield "", [SAMPLES[name]] if name == "URI" else [], minimal(name, shape)


def send(operation, **arguments):
    """Returns the status and body of a request. A boto3 client would add, rewrite and reject members."""
    model = MODEL.operation_model(operation)
    parts = SERIALIZER.serialize_to_request(minimal(operation, model.input_shape) | arguments, model)
    target, body = parts["url_path"], parts["body"]
    if parts["query_string"]:
        target += "&" if "?" in target else "?"
        target += urllib.parse.urlencode(parts["query_string"], quote_via=urllib.parse.quote)
    headers = {name: str(value) for name, value in parts["headers"].items()} | {"Content-Length": str(len(body))}
    if model.http_checksum.get("requestChecksumRequired"):
        headers["Content-MD5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
    if algorithm := headers.get("x-amz-sdk-checksum-algorithm"):
        headers[f"x-amz-checksum-{algorithm}"] = "x"
    request = AWSRequest(parts["method"], endpoint + target, headers, body)
    SIGNER.add_auth(request)
    connection.request(request.method, target, body, dict(request.headers))
    response = connection.getresponse()
    return response.status, response.read().decode()


def succeed(operation, **arguments):
    status, body = send(operation, **arguments)
    assert status < 300, f"{operation}: {body}"
    return body


def populate():
    """Creates everything that a request could read or destroy."""
    for operation in ["CreateBucket", "PutBucketCors", "PutBucketLifecycleConfiguration", "PutBucketPolicy"]:
        succeed(operation)
    succeed("PutObject", Key="source", Body=b"source")
    succeed("PutObject", Body=b"original", Tagging="original=yes")
    SAMPLES["UploadId"] = re.search("<UploadId>(.*?)<", succeed("CreateMultipartUpload"))[1]
    succeed("UploadPart", Body=b"part")


def state():
    reads = """ListBuckets ListObjects ListMultipartUploads ListParts GetObjectTagging GetBucketAcl GetBucketCors
        GetBucketLifecycleConfiguration GetBucketPolicy"""
    return [succeed(operation) for operation in reads.split()]


def expect_refusal(operation, member, names, arguments):
    status, body = send(operation, **arguments)
    message = "".join(re.findall("<Message>(.*?)</Message>", body)).lower()
    # The response to a HEAD request has no body.
    if status != 501 or not (operation.startswith("Head") or any(name.lower() in message for name in names)):
        problems.append(f"{operation}{member} is not refused by name: {status} {message}")


def is_listed(operation, path):
    def matches(patterns, text):
        return any(re.fullmatch(pattern, text) for pattern in patterns.split())

    rows = [*HONORED.items(), *REDUNDANT.items()]
    return any(matches(operations, operation) and matches(members, path[1:]) for operations, members in rows)


supported = supported_operations()
problems, listed = [], []

populate()
before = state()
for operation in sorted(set(MODEL.operation_names) - set(supported) - ALIASES - OTHER_SERVICES):
    # The server may name the subresource instead of the operation.
    subresource = re.findall(r"\?([\w-]+)", MODEL.operation_model(operation).http["requestUri"])
    expect_refusal(operation, "", [operation, *subresource], {})
for operation in supported:
    for path, names, arguments in variants(operation, MODEL.operation_model(operation).input_shape):
        if is_listed(operation, path):
            listed.append((operation, path, arguments))
        else:
            expect_refusal(operation, path, names, arguments)
for operation, member, name, value in [
    ("CopyObject", "ExpectedSourceBucketOwner", "source-expected-bucket-owner", "123456789012"),
    ("DeleteObject", "ExpectedBucketOwner", "expected-bucket-owner", "123456789012"),
    ("ListBuckets", "BucketRegion", "bucket-region", "eu-west-1"),
    ("PutBucketAcl", "GrantFullControl", "grant-full-control", "id=quorate, id=other"),
]:
    expect_refusal(operation, f".{member}={value}", [name], {member: value})
assert not problems, "\n".join(problems)
assert state() == before, "a refused request changed something"

# The sample values may be invalid. Other scripts test the effects of these members.
# Versioning cannot be suspended once it is enabled.
listed.sort(key=lambda entry: (entry[0].startswith(("Abort", "Delete")), entry[1].endswith("Status=Enabled")))
for operation, path, arguments in listed:
    status, body = send(operation, **arguments)
    assert status < 500 and status not in (403, 405), f"{operation}{path} is listed as supported: {status} {body}"
print("done")
