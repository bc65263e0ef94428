"""Checks object tags, large headers, multipart checksums, object attributes and the listings of uploads."""

import base64
import hashlib
import os
import zlib

import urllib3
from client import client, refused

s3 = client(request_checksum_calculation="when_required", parameter_validation=False)
BUCKET = {"Bucket": "labels"}
A, B = BUCKET | {"Key": "a"}, BUCKET | {"Key": "b"}
HASHES = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4, "big"),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
}


def tags(at):
    return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**at)["TagSet"]}


def set_tags(pairs, at=A):
    s3.put_object_tagging(**at, Tagging={"TagSet": [{"Key": key, "Value": value} for key, value in pairs]})


def start(at=A, **options):
    return at | {"UploadId": s3.create_multipart_upload(**at, **options)["UploadId"]}


def checksums(response):
    return {name.removeprefix("Checksum"): value for name, value in response.items() if name.startswith("Checksum")}


def tags_change_without_changing_the_object():
    disposition = "attachment; filename=" + "x" * 7000
    s3.put_object(**A, Body=b"x", Tagging="a+b=%C3%BC%2B&empty", ContentDisposition=disposition)
    listed = s3.list_objects_v2(**BUCKET)["Contents"]
    refused("InvalidTag", set_tags, pairs=[("a", "1"), ("a", "2")])
    refused("InvalidTag", set_tags, pairs=[("aws:a", "")])
    refused("BadRequest", set_tags, pairs=[(str(n), "") for n in range(11)])
    refused("NoSuchKey", set_tags, pairs=[], at=B)
    refused("InvalidArgument", s3.put_object, **A, Tagging="a=1&a=2")
    refused("InvalidTag", s3.create_multipart_upload, **A, Tagging="a=%3C")
    refused("RequestHeaderSectionTooLarge", s3.put_object, **A, ContentDisposition="x" * 8192)
    assert tags(A) == {"a b": "\xfc+", "empty": ""}
    mc = client()
    directive = "x-amz-tagging-directive", "ACCESS"
    mc.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header(*directive))
    assert mc.get_object(**A)["ResponseMetadata"]["HTTPHeaders"]["x-amz-tagging"] == "a%20b=%C3%BC%2B&empty="
    assert "x-amz-tagging" not in s3.get_object(**A)["ResponseMetadata"]["HTTPHeaders"]
    largest = {chr(0x4E00 + n) * 128: "\u4e00" * 256 for n in range(10)}
    set_tags(largest.items())
    found = s3.get_object(**A)
    assert (tags(A), found["TagCount"], found["ContentDisposition"]) == (largest, 10, disposition)
    s3.delete_object_tagging(**A)
    assert "TagCount" not in s3.head_object(**A) and s3.list_objects_v2(**BUCKET)["Contents"] == listed


def new_objects_get_tags_from_forms_and_copies():
    field = {"tagging": "<Tagging><TagSet><Tag><Key>from</Key><Value>form</Value></Tag></TagSet></Tagging>"}
    form = s3.generate_presigned_post(**A, Fields=dict(field), Conditions=[field])
    assert urllib3.PoolManager().request("POST", form["url"], fields=form["fields"] | {"file": "x"}).status == 204
    for options, expected in [
        ({"TaggingDirective": "REPLACE"}, {}),
        ({"TaggingDirective": "REPLACE", "Tagging": "a=1"}, {"a": "1"}),
        ({"MetadataDirective": "REPLACE", "Tagging": "a=1"}, {"from": "form"}),
    ]:
        s3.copy_object(**B, CopySource=A, **options)
        assert tags(B) == expected
    refused("InvalidArgument", s3.copy_object, **B, CopySource=A, TaggingDirective="MERGE")
    s3.put_object(**B, Tagging="")
    assert tags(B) == {}


def multipart_checksum_is_verified_and_stored(algorithm, kind):
    digest, field, bodies = HASHES[algorithm], "Checksum" + algorithm, [os.urandom(5 << 20), b"end"]
    text = lambda data: base64.b64encode(digest(data)).decode()
    is_composite, whole = kind == "COMPOSITE", text(b"".join(bodies))
    value = text(b"".join(map(digest, bodies))) + "-2" if is_composite else whole
    mode, expected = {"Algorithm": algorithm, "Type": kind}, {algorithm: value, "Type": kind}
    put = s3.put_object(**B, Body=b"the end", ChecksumAlgorithm=algorithm)
    assert checksums(put) == {algorithm: text(b"the end"), "Type": "FULL_OBJECT"}

    created = s3.create_multipart_upload(**A, ChecksumAlgorithm=algorithm, ChecksumType=kind, Tagging="a=1")
    at = A | {"UploadId": created["UploadId"]}
    refused("InvalidRequest", s3.upload_part, **at, PartNumber=1, ChecksumAlgorithm="SHA1")
    sent = [
        s3.upload_part(**at, PartNumber=1, Body=bodies[0], ChecksumAlgorithm=algorithm),
        s3.upload_part_copy(**at, PartNumber=2, CopySource=B, CopySourceRange="bytes=4-6")["CopyPartResult"],
    ]
    listed = s3.list_parts(**at)
    for response in (created, listed, s3.list_multipart_uploads(**BUCKET)["Uploads"][0]):
        assert checksums(response) == mode
    assert [part[field] for part in sent + listed["Parts"]] == 2 * list(map(text, bodies))

    parts = [{name: part[name] for name in ("PartNumber", "ETag", field)} for part in listed["Parts"]]
    complete = lambda parts=parts, **args: s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts}, **args)
    refused("BadDigest", complete, parts=parts[:1], **{field: value})
    refused("InvalidPart", complete, parts=[parts[0] | {field: whole}])
    refused("MalformedXML", complete, parts=[{"PartNumber": 1}])
    refused("InvalidRequest", complete, MpuObjectSize=7)
    refused("InvalidRequest", complete, ChecksumType="FULL_OBJECT" if is_composite else "COMPOSITE")
    if is_composite:
        refused("BadDigest", complete, **{field: whole})
        refused("InvalidRequest", s3.upload_part, **at, PartNumber=1)
        refused("InvalidRequest", complete, parts=[{"PartNumber": 1, "ETag": parts[0]["ETag"]}])
        refused("InvalidPartOrder", complete, parts=parts[1:])
    for _ in ("completion", "retry"):
        assert checksums(complete(**{field: value}, ChecksumType=kind, MpuObjectSize=(5 << 20) + 3)) == expected

    head = lambda **options: checksums(s3.head_object(**A, ChecksumMode="ENABLED", **options))
    assert head() == expected and head(Range="bytes=0-1") == {} and checksums(s3.head_object(**A)) == {}
    assert head(PartNumber=2) == (expected | {algorithm: text(b"end")} if is_composite else {})
    entry = s3.list_objects_v2(**BUCKET)["Contents"][0]
    assert checksums(entry) == mode | {"Algorithm": [algorithm]} and tags(A) == {"a": "1"}
    found = s3.get_object_attributes(**A, ObjectAttributes=["ETag", "Checksum", "ObjectParts"], MaxParts=1)
    assert found["ETag"] == entry["ETag"].strip('"') and "ObjectSize" not in found
    assert checksums(found["Checksum"]) == expected | {algorithm: value.removesuffix("-2")}
    if is_composite:
        assert found["ObjectParts"]["IsTruncated"] and found["ObjectParts"]["NextPartNumberMarker"] == 1
        found = s3.get_object_attributes(**A, ObjectAttributes=["ObjectParts"], PartNumberMarker=1)
        assert found["ObjectParts"]["Parts"] == [{"PartNumber": 2, "Size": 3, field: text(b"end")}]
        copied = s3.copy_object(**B, CopySource=A)["CopyObjectResult"]
        assert checksums(copied) == {algorithm: whole, "Type": "FULL_OBJECT"}
    assert found["ObjectParts"]["TotalPartsCount"] == 2


def invalid_options_are_refused_and_the_default_is_crc64():
    refused("InvalidRequest", start, ChecksumType="COMPOSITE")
    refused("InvalidRequest", start, ChecksumAlgorithm="SHA1", ChecksumType="FULL_OBJECT")
    refused("InvalidRequest", start, ChecksumAlgorithm="CRC64NVME", ChecksumType="COMPOSITE")
    refused("NotImplemented", start, ChecksumAlgorithm="SHA512")
    refused("NotImplemented", s3.copy_object, **B, CopySource=A, ChecksumAlgorithm="SHA512")
    refused("InvalidArgument", s3.get_object_attributes, **A, ObjectAttributes=["Owner"])
    s3.put_object(**B, Body=b"123456789")
    at = start()
    for invalid in ("bytes=0-9", "bytes=1-", "bytes=-1", "bytes=2-1", "0-1"):
        refused("InvalidArgument", s3.upload_part_copy, **at, PartNumber=1, CopySource=B, CopySourceRange=invalid)
    refused("InvalidArgument", s3.list_parts, **at, PartNumberMarker=-1)
    assert "Parts" not in s3.list_parts(**at, PartNumberMarker="")
    etag = s3.upload_part_copy(**at, PartNumber=7, CopySource=B)["CopyPartResult"]["ETag"]
    completed = s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [{"PartNumber": 7, "ETag": etag}]})
    assert checksums(completed) == {"CRC64NVME": "rosUhgp5mIg=", "Type": "FULL_OBJECT"}


def uploads_are_listed_by_directory_while_they_are_aborted():
    for key in ("d/a", "d/a", "d/a", "d/b/1", "d/b/2", "d/c", "e"):
        start(BUCKET | {"Key": key})
    found = []
    options = {"Prefix": "d/", "Delimiter": "/", "MaxUploads": 1, "KeyMarker": "", "UploadIdMarker": ""}
    for page in s3.get_paginator("list_multipart_uploads").paginate(**BUCKET, **options):
        found += [group["Prefix"] for group in page.get("CommonPrefixes", [])]
        for upload in page.get("Uploads", []):
            found.append(upload["Key"])
            s3.abort_multipart_upload(**BUCKET, Key=upload["Key"], UploadId=upload["UploadId"])
    assert found == ["d/a", "d/a", "d/a", "d/b/", "d/c"], found


refused("NoSuchBucket", s3.list_parts, **A, UploadId="1")
s3.create_bucket(**BUCKET)
tags_change_without_changing_the_object()
new_objects_get_tags_from_forms_and_copies()
for mode in (("CRC32", "COMPOSITE"), ("CRC32", "FULL_OBJECT"), ("SHA256", "COMPOSITE")):
    multipart_checksum_is_verified_and_stored(*mode)
invalid_options_are_refused_and_the_default_is_crc64()
uploads_are_listed_by_directory_while_they_are_aborted()
print("done")
