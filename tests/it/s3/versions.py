"""Checks versioned buckets with boto3. `WRITER_KEY` and `WRITER_SECRET` are those of a principal that has only `write`."""

import json
import os
import time
import urllib.error
import urllib.request
from datetime import datetime, timezone
from urllib.parse import quote
from xml.etree import ElementTree

import boto3
import urllib3
from botocore import UNSIGNED
from client import client, endpoint, endpoints, response_of

s3 = client()
credentials = {"aws_access_key_id": os.environ["WRITER_KEY"], "aws_secret_access_key": os.environ["WRITER_SECRET"]}
writer = boto3.client("s3", endpoint_url=endpoints[1], **credentials)
UNKNOWN = "0" * 15 + "1"
LARGE = os.urandom(1_100_000)
TAGS = {"TagSet": [{"Key": "kind", "Value": "draft"}]}
ENABLED = {"VersioningConfiguration": {"Status": "Enabled"}}
SUSPENDED = {"VersioningConfiguration": {"Status": "Suspended"}}


def create(bucket):
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, **ENABLED)
    return {"Bucket": bucket, "Key": "k"}


def fail(status, code, operation, **arguments):
    """Checks the error of a request, and returns its headers and its message."""
    response = response_of(operation, **arguments)
    metadata = response["ResponseMetadata"]
    assert metadata["HTTPStatusCode"] == status and response["Error"]["Code"] in (code, str(status)), response
    return metadata["HTTPHeaders"] | {"message": response["Error"]["Message"]}


def put(target, body="", **arguments):
    return s3.put_object(**target, Body=body, **arguments)["VersionId"]


def read(target, **arguments):
    return s3.get_object(**target, **arguments)["Body"].read()


def listed(bucket, **arguments):
    """Returns the key and ID of each version and marker in the order of the XML, which boto3 does not keep."""
    url = client(signature_version="s3v4").generate_presigned_url("list_object_versions", {"Bucket": bucket} | arguments)
    entries = ElementTree.parse(urllib.request.urlopen(url)).iterfind("*[{*}VersionId]")
    return [(entry.findtext("{*}Key"), entry.findtext("{*}VersionId")) for entry in entries]


def check_settings():
    bucket = {"Bucket": "settings"}
    fail(404, "NoSuchBucket", s3.put_bucket_versioning, **bucket, **ENABLED)
    s3.create_bucket(**bucket)
    s3.put_bucket_tagging(**bucket, Tagging=TAGS)
    for change, status in [(SUSPENDED, "Suspended"), (ENABLED, "Enabled"), (ENABLED, "Enabled")]:
        s3.put_bucket_versioning(**bucket, **change)
        assert writer.get_bucket_versioning(**bucket)["Status"] == status
    assert s3.get_bucket_tagging(**bucket)["TagSet"] == TAGS["TagSet"]
    fail(400, "MalformedXML", s3.put_bucket_versioning, **bucket, VersioningConfiguration={"Status": "enabled"})
    mfa = {"VersioningConfiguration": {"Status": "Enabled", "MFADelete": "Enabled"}}
    for operation, arguments, name, alternative in [
        (s3.put_bucket_versioning, SUSPENDED, "Suspended", "NoncurrentVersionExpiration"),
        (s3.put_bucket_versioning, mfa, "MfaDelete", "admin"),
        (s3.delete_object, {"Key": "k", "MFA": "1 2"}, "x-amz-mfa", "admin"),
        (s3.create_bucket, {"ObjectLockEnabledForBucket": True}, "object-lock", "versioning"),
        (s3.put_object_lock_configuration, {}, "object-lock", "versioning"),
        (s3.put_object_retention, {"Key": "k"}, "retention", "versioning"),
    ]:
        message = fail(501, "NotImplemented", operation, **bucket, **arguments)["message"]
        assert name in message and alternative in message, message
    s3.delete_bucket(**bucket)
    s3.create_bucket(**bucket)
    assert "Status" not in s3.get_bucket_versioning(**bucket)


def check_every_write_adds_a_version():
    target = {"Bucket": "writes", "Key": "k"}
    s3.create_bucket(Bucket="writes")
    assert "VersionId" not in s3.put_object(**target, Body="before")
    fail(400, "InvalidRequest", s3.copy_object, **target, CopySource=target | {"VersionId": "null"})
    create("writes")
    bodies = {"null": b"before"}
    bodies[s3.copy_object(**target, CopySource=target | {"VersionId": "null"})["VersionId"]] = b"before"
    large = put(target, LARGE, Metadata={"a": "b"})
    bodies |= {large: LARGE, put(target, "small"): b"small"}

    form = s3.generate_presigned_post(**target)
    posted = urllib3.request("POST", form["url"], fields=form["fields"] | {"file": "form"})
    bodies[posted.headers["x-amz-version-id"]] = b"form"

    old = target | {"VersionId": large}
    upload = target | {"UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    part = s3.upload_part_copy(**upload, PartNumber=1, CopySource=old, CopySourceRange="bytes=0-9")
    upload["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]}
    completed = s3.complete_multipart_upload(**upload)["VersionId"]
    copied = s3.copy_object(**target, CopySource=old)
    assert part["CopySourceVersionId"] == copied["CopySourceVersionId"] == large
    assert s3.head_object(**target)["Metadata"] == {"a": "b"}
    assert s3.complete_multipart_upload(**upload)["VersionId"] == completed
    bodies |= {completed: LARGE[:10], copied["VersionId"]: LARGE}
    fail(400, "InvalidRequest", s3.copy_object, **target, CopySource=target)

    assert listed("writes") == [("k", id) for id in reversed(bodies)] and len(bodies) == 7
    for id, body in bodies.items():
        version = target | {"VersionId": id}
        head = s3.head_object(**version)
        attributes = s3.get_object_attributes(**version, ObjectAttributes=["ObjectSize"])
        assert read(version) == body and head["ContentLength"] == attributes["ObjectSize"] == len(body)
        assert head["VersionId"] == attributes["VersionId"] == id
        assert fail(304, "", s3.get_object, **version, IfNoneMatch=head["ETag"])["x-amz-version-id"] == id
    for signature in ["s3", "s3v4"]:
        url = client(signature_version=signature).generate_presigned_url("get_object", old)
        assert urllib.request.urlopen(url).read() == LARGE
        try:
            raise AssertionError(urllib.request.urlopen(url.replace(large, "null")).read())
        except urllib.error.HTTPError as error:
            assert error.code == 403

    assert s3.put_object_tagging(**old, Tagging=TAGS)["VersionId"] == large
    current = s3.get_object_tagging(**target)
    assert (current["TagSet"], current["VersionId"]) == ([], copied["VersionId"])
    assert s3.get_object_tagging(**old)["TagSet"] == TAGS["TagSet"]
    assert s3.delete_object_tagging(**old)["VersionId"] == large and s3.get_object_tagging(**old)["TagSet"] == []
    assert listed("writes") == [("k", id) for id in reversed(bodies)]


def check_deletes_and_bad_input():
    target = create("deletes")
    first, second = put(target, "first", IfNoneMatch="*"), put(target, "second")
    fail(412, "PreconditionFailed", s3.put_object, **target, IfNoneMatch="*")
    fail(412, "PreconditionFailed", s3.delete_object, **target, IfMatch=s3.head_object(**target, VersionId=first)["ETag"])
    deleted = s3.delete_object(**target)
    marker = deleted["VersionId"]
    assert deleted["DeleteMarker"] and "Contents" not in s3.list_objects_v2(Bucket="deletes")
    for operation, arguments in [
        (s3.get_object, target),
        (s3.head_object, target),
        (s3.get_object_attributes, target | {"ObjectAttributes": ["ETag"]}),
        (s3.get_object_acl, target),
        (s3.get_object_tagging, target),
        (s3.put_object_tagging, target | {"Tagging": TAGS}),
    ]:
        for status, code, version in [(404, "NoSuchKey", {}), (405, "MethodNotAllowed", {"VersionId": marker})]:
            headers = fail(status, code, operation, **arguments, **version)
            assert (headers["x-amz-delete-marker"], headers["x-amz-version-id"]) == ("true", marker)
        fail(404, "NoSuchVersion", operation, **arguments, VersionId=UNKNOWN)
        fail(400, "InvalidArgument", operation, **arguments, VersionId="x")
        operation(**arguments, VersionId=first)
    for status, code, id in [(400, "InvalidRequest", marker), (404, "NoSuchVersion", UNKNOWN), (400, "InvalidArgument", "x")]:
        fail(status, code, s3.copy_object, **target, CopySource=target | {"VersionId": id})
    fail(404, "NoSuchKey", s3.copy_object, **target, CopySource=target)
    fail(404, "NoSuchKey", s3.put_object, **target, IfMatch="*")
    fail(400, "InvalidArgument", s3.delete_object, **target, VersionId="x")
    assert s3.delete_object(**target, VersionId=UNKNOWN)["VersionId"] == UNKNOWN
    third = put(target, "third", IfNoneMatch="*")

    assert "DeleteMarker" not in s3.delete_object(**target, VersionId=third)
    assert s3.delete_object(**target, VersionId=marker)["DeleteMarker"] and read(target) == b"second"
    entries = [{"Key": "k", "VersionId": id} for id in [second, first]]
    *removed, added = s3.delete_objects(Bucket="deletes", Delete={"Objects": [*entries, {"Key": "absent"}]})["Deleted"]
    assert removed == entries and added["DeleteMarker"] and "VersionId" not in added
    assert "markers" in fail(409, "BucketNotEmpty", s3.delete_bucket, Bucket="deletes")["message"]
    entry = {"Key": "absent", "VersionId": added["DeleteMarkerVersionId"]}
    assert s3.delete_objects(Bucket="deletes", Delete={"Objects": [entry]})["Deleted"] == [added | entry]
    s3.delete_bucket(Bucket="deletes")


def check_listings():
    bucket = {"Bucket": create("lists")["Bucket"]}
    expected = []
    for key in ["a +%", "b/1", "b/2", "c", "c/1", "d" * 1024]:
        target = bucket | {"Key": key}
        ids = [put(target), s3.delete_object(**target)["VersionId"], put(target)]
        ids += [s3.delete_object(**target)["VersionId"]] if key.startswith("b") else []
        expected += [(key, id) for id in reversed(ids)]
    # boto3 asks for URL encoding.
    assert listed("lists", EncodingType="url") == [(quote(key), id) for key, id in expected]
    for arguments, keys, prefixes in [
        ({}, dict(expected), []),
        ({"Delimiter": "/"}, ["a +%", "c", "d" * 1024], ["b/", "c/"]),
        ({"Prefix": "c", "Delimiter": "/"}, ["c"], ["c/"]),
    ]:
        for size in [1, 2, 5]:
            pages = [*s3.get_paginator("list_object_versions").paginate(**bucket, **arguments, MaxKeys=size)]
            entries = [entry for page in pages for kind in ["Versions", "DeleteMarkers"] for entry in page.get(kind, [])]
            wanted = [(key, id, id == max(i for k, i in expected if k == key)) for key, id in expected if key in keys]
            assert sorted((entry["Key"], entry["VersionId"], entry["IsLatest"]) for entry in entries) == sorted(wanted)
            assert [entry["Prefix"] for page in pages for entry in page.get("CommonPrefixes", [])] == prefixes
            assert len(pages) == -(-(len(wanted) + len(prefixes)) // size)
    assert s3.list_objects_v2(**bucket, Delimiter="/")["CommonPrefixes"] == [{"Prefix": "c/"}]

    key, id = expected[4]
    s3.delete_object(**bucket, Key=key, VersionId=id)
    assert listed("lists", KeyMarker=key, VersionIdMarker=id) == expected[5:]
    assert listed("lists", KeyMarker=key) == expected[7:]
    fail(400, "InvalidArgument", s3.list_object_versions, **bucket, VersionIdMarker=id)
    fail(400, "InvalidArgument", s3.list_object_versions, **bucket, KeyMarker=key, VersionIdMarker="x")


def check_write_grant_destroys_no_version():
    bucket = {"Bucket": "grants"}
    target = bucket | {"Key": "k"}
    writer.create_bucket(**bucket)
    writer.put_object(**target)
    writer.delete_object(**target, VersionId="null")
    assert listed("grants") == []
    writer.put_object(**target, Body="before")
    fail(403, "AccessDenied", writer.put_bucket_versioning, **bucket, **ENABLED)
    create("grants")
    fail(403, "AccessDenied", writer.delete_object, **target, VersionId="null")
    old, current = [writer.put_object(**target)["VersionId"] for _ in range(2)]
    writer.put_object_tagging(**target, VersionId=current, Tagging=TAGS)
    fail(403, "AccessDenied", writer.put_object_tagging, **target, VersionId=old, Tagging=TAGS)
    ids = [writer.delete_object(**target)["VersionId"], current, old, "null"]
    fail(403, "AccessDenied", writer.delete_object_tagging, **target, VersionId=current)
    for id in ids:
        assert "admin" in fail(403, "AccessDenied", writer.delete_object, **target, VersionId=id)["message"]
    entries = [{"Key": "k", "VersionId": id} for id in [*ids, ""]] + [{"Key": "k"}]
    result = writer.delete_objects(**bucket, Delete={"Objects": entries})
    errors = [(error["Code"], error["VersionId"]) for error in result["Errors"]]
    assert errors == [("AccessDenied", id) for id in ids] + [("InvalidArgument", "")]
    ids.insert(0, result["Deleted"][0]["DeleteMarkerVersionId"])
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}]}
    fail(403, "AccessDenied", writer.put_bucket_lifecycle_configuration, **bucket, LifecycleConfiguration=rules)
    fail(403, "AccessDenied", writer.delete_bucket_lifecycle, **bucket)
    fail(403, "AccessDenied", writer.put_bucket_versioning, **bucket, **SUSPENDED)
    fail(409, "BucketNotEmpty", writer.delete_bucket, **bucket)
    writer.create_bucket(**bucket)
    ids.insert(0, writer.copy_object(**target, CopySource=target | {"VersionId": "null"})["VersionId"])
    assert listed("grants") == [("k", id) for id in ids] and read(target) == b"before"


def check_only_current_versions_are_public():
    target = create("public")
    anonymous = client(endpoint, signature_version=UNSIGNED)
    statement = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:GetObjectVersion"]}
    policy = {"Statement": statement | {"Resource": "arn:aws:s3:::public/*"}}
    s3.put_bucket_policy(Bucket="public", Policy=json.dumps(policy))
    ids = [put(target, "secret"), put(target, "redacted")]
    assert anonymous.get_object(**target)["Body"].read() == b"redacted"
    ids += [s3.delete_object(**target)["VersionId"], UNKNOWN, "null"]
    for acl, status, code in [("private", 403, "AccessDenied"), ("public-read", 404, "NoSuchKey")]:
        s3.put_bucket_acl(Bucket="public", ACL=acl)
        assert not {"x-amz-delete-marker", "x-amz-version-id"} & fail(status, code, anonymous.get_object, **target).keys()
        fail(403, "AccessDenied", anonymous.list_object_versions, Bucket="public")
        for id in ids:
            fail(403, "AccessDenied", anonymous.get_object, **target, VersionId=id)
            fail(403, "AccessDenied", anonymous.head_object, **target, VersionId=id)
    assert "Contents" not in anonymous.list_objects(Bucket="public")


def check_lifecycle_rules():
    target = create("rules")
    ids = [put(target) for _ in range(5)]
    young = [put(target | {"Key": "young"}) for _ in range(2)]
    expired = put(target | {"Key": "expired"})
    s3.delete_object(Bucket="rules", Key="marker")

    def rule(prefix, **actions):
        return {"Status": "Enabled", "Filter": {"Prefix": prefix}} | actions

    def configure(*rules):
        s3.put_bucket_lifecycle_configuration(Bucket="rules", LifecycleConfiguration={"Rules": rules})

    fail(400, "InvalidArgument", lambda: configure(rule("", NoncurrentVersionExpiration={"NewerNoncurrentVersions": 101})))
    fail(400, "InvalidArgument", lambda: configure(rule("", NoncurrentVersionExpiration={"NoncurrentDays": 0})))
    keep_two = {"NoncurrentVersionExpiration": {"NewerNoncurrentVersions": 2}}
    fail(400, "InvalidRequest", lambda: configure({"Status": "Enabled", "Prefix": ""} | keep_two))
    configure(
        rule("k", **keep_two),
        rule("young", NoncurrentVersionExpiration={"NoncurrentDays": 1}),
        rule("expired", Expiration={"Date": datetime(2020, 1, 1, tzinfo=timezone.utc)}),
        rule("marker", Expiration={"ExpiredObjectDeleteMarker": True}),
    )
    expected = [("expired", expired), *[("k", id) for id in ids[:1:-1]], *[("young", id) for id in young[::-1]]]
    deadline = time.monotonic() + 60
    while (found := listed("rules"))[1:] != expected:
        assert time.monotonic() < deadline, found
        time.sleep(0.1)
    assert fail(404, "NoSuchKey", s3.get_object, Bucket="rules", Key="expired")["x-amz-version-id"] == found[0][1]


check_settings()
check_every_write_adds_a_version()
check_deletes_and_bad_input()
check_listings()
check_write_grant_destroys_no_version()
check_only_current_versions_are_public()
check_lifecycle_rules()
print("done")
