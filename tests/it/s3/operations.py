"""Tests the supported S3 operations with boto3. Usage: python3 operations.py ENDPOINT ACCESS_KEY SECRET_KEY"""

import hashlib
import os
import tempfile
import urllib.error
import urllib.request

from client import client, refused

s3 = client()
s3.create_bucket(Bucket="photos")
# As in Amazon S3, creating an existing bucket succeeds only in us-east-1.
s3.create_bucket(Bucket="photos")
elsewhere = {"LocationConstraint": "eu-central-1"}
refused("BucketAlreadyOwnedByYou", s3.create_bucket, Bucket="photos", CreateBucketConfiguration=elsewhere)
refused("InvalidBucketName", s3.create_bucket, Bucket="photos_2")
refused("NoSuchBucket", s3.put_object, Bucket="nowhere", Key="a", Body=b"a")
assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]
assert "Status" not in s3.get_bucket_versioning(Bucket="photos")

# Objects of various sizes round-trip with their metadata and checksums.
for size in (0, 5, 3000, 1 << 20, 3_500_000):
    body = os.urandom(size)
    response = s3.put_object(Bucket="photos", Key="a b/\u00fc", Body=body, ContentType="image/x", Metadata={"who": "Tom"})
    assert response["ETag"].strip('"') == hashlib.md5(body).hexdigest()
    got = s3.get_object(Bucket="photos", Key="a b/\u00fc")
    assert got["Body"].read() == body and got["ContentType"] == "image/x" and got["Metadata"] == {"who": "Tom"}
    assert s3.head_object(Bucket="photos", Key="a b/\u00fc")["ContentLength"] == size
part = s3.get_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=1048570-1048580")
assert part["Body"].read() == body[1048570:1048581] and part["ContentRange"] == "bytes 1048570-1048580/3500000"
assert s3.get_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=-3")["Body"].read() == body[-3:]
refused("InvalidRange", s3.get_object, Bucket="photos", Key="a b/\u00fc", Range="bytes=3500000-")
s3.put_object(Bucket="photos", Key="empty", Body=b"")
refused("InvalidRange", s3.get_object, Bucket="photos", Key="empty", Range="bytes=0-")
assert s3.get_object(Bucket="photos", Key="empty", Range="bytes=-3")["Body"].read() == b""
head = s3.head_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=0-9")
assert head["ContentLength"] == 10 and head["ResponseMetadata"]["HTTPStatusCode"] == 206
assert len(head["ResponseMetadata"]["RequestId"]) == 16
# botocore cannot compute the other checksums. `response_fields.py` covers them.
for checksum in ("CRC32", "SHA1", "SHA256"):
    response = s3.put_object(Bucket="photos", Key="sum", Body=b"hello", ChecksumAlgorithm=checksum)
    kept = s3.head_object(Bucket="photos", Key="sum", ChecksumMode="ENABLED")
    assert kept["Checksum" + checksum] == response["Checksum" + checksum]
    assert s3.list_objects_v2(Bucket="photos", Prefix="sum")["Contents"][0]["ChecksumAlgorithm"] == [checksum]
    assert s3.get_object(Bucket="photos", Key="sum", ChecksumMode="ENABLED")["Body"].read() == b"hello"
    assert s3.head_object(Bucket="photos", Key="sum")["ContentType"] == "binary/octet-stream"
refused("BadDigest", s3.put_object, Bucket="photos", Key="sum", Body=b"hello", ChecksumCRC32="AAAAAA==")

refused("304", s3.head_object, Bucket="photos", Key="sum", IfNoneMatch=s3.head_object(Bucket="photos", Key="sum")["ETag"])

# Multipart upload and download through boto3's transfer manager.
with tempfile.TemporaryDirectory() as directory:
    original, downloaded = os.path.join(directory, "original"), os.path.join(directory, "downloaded")
    with open(original, "wb") as file:
        file.write(os.urandom(21_000_000))
    s3.upload_file(original, "photos", "large")
    s3.download_file("photos", "large", downloaded)
    with open(original, "rb") as one, open(downloaded, "rb") as other:
        assert one.read() == other.read()
assert s3.head_object(Bucket="photos", Key="large")["ETag"].endswith('-3"')
part = s3.get_object(Bucket="photos", Key="large", PartNumber=3)
assert part["PartsCount"] == 3 and part["ContentRange"] == f"bytes {2 << 23}-20999999/21000000"
assert len(part["Body"].read()) == 21_000_000 - (2 << 23)
# A client that downloads by parts requests the first part to learn whether more exist.
whole = s3.get_object(Bucket="photos", Key="sum", PartNumber=1)
assert whole["Body"].read() == b"hello" and whole["ContentRange"] == "bytes 0-4/5" and "PartsCount" not in whole
assert refused("InvalidPartNumber", s3.get_object, Bucket="photos", Key="sum", PartNumber=2)["HTTPStatusCode"] == 416
s3.copy({"Bucket": "photos", "Key": "large"}, "photos", "copy of large")
assert s3.get_object_tagging(Bucket="photos", Key="sum")["TagSet"] == []
source = {"Bucket": "photos", "Key": "sum"}
refused("InvalidRequest", s3.copy_object, Bucket="photos", Key="sum", CopySource=source)
copied = s3.copy_object(Bucket="photos", Key="sum", CopySource=source, MetadataDirective="REPLACE", ChecksumAlgorithm="SHA1")
assert copied["CopyObjectResult"]["ChecksumSHA1"] == "qvTGHdzF6KLavt4PO0gs2a6pQ00="
s3.copy_object(Bucket="photos", Key="copy of sum", CopySource=source, TaggingDirective="REPLACE")
refused("PreconditionFailed", s3.copy_object, Bucket="photos", Key="no", CopySource=source, CopySourceIfMatch="x")
refused("NoSuchKey", s3.get_object, Bucket="photos", Key="no")
whole = s3.get_object(Bucket="photos", Key="copy of large")["Body"].read()
assert whole == s3.get_object(Bucket="photos", Key="large")["Body"].read()
upload = s3.create_multipart_upload(Bucket="photos", Key="aborted")["UploadId"]
s3.upload_part(Bucket="photos", Key="aborted", UploadId=upload, PartNumber=1, Body=b"x")
assert [found["Key"] for found in s3.list_multipart_uploads(Bucket="photos")["Uploads"]] == ["aborted"]
assert [found["Size"] for found in s3.list_parts(Bucket="photos", Key="aborted", UploadId=upload)["Parts"]] == [1]
s3.abort_multipart_upload(Bucket="photos", Key="aborted", UploadId=upload)
refused("NoSuchUpload", s3.upload_part, Bucket="photos", Key="aborted", UploadId=upload, PartNumber=1, Body=b"x")

# Pagination and common prefixes in both versions of ListObjects.
names = sorted(f"list/{group}/{number}" for group in ("a", "b+c") for number in range(7)) + ["list/z &<"]
for name in names:
    s3.put_object(Bucket="photos", Key=name, Body=b"")
for form in ("list_objects", "list_objects_v2"):
    pages = s3.get_paginator(form).paginate(Bucket="photos", Prefix="list/", PaginationConfig={"PageSize": 4})
    assert [found["Key"] for page in pages for found in page["Contents"]] == names, form
    pages = s3.get_paginator(form).paginate(Bucket="photos", Prefix="list/", Delimiter="/", PaginationConfig={"PageSize": 1})
    pages = list(pages)
    groups = [group["Prefix"] for page in pages for group in page.get("CommonPrefixes", [])]
    assert groups == ["list/a/", "list/b+c/"], groups
    assert [found["Key"] for page in pages for found in page.get("Contents", [])] == ["list/z &<"], form

# A presigned URL grants temporary access without credentials.
for signer in (s3, client(signature_version="s3v4")):
    url = signer.generate_presigned_url("get_object", Params={"Bucket": "photos", "Key": "a b/\u00fc"}, ExpiresIn=60)
    assert urllib.request.urlopen(url).read() == body
    etag = s3.head_object(Bucket="photos", Key="a b/\u00fc")["ETag"]
    for if_range, expected in ((etag, body[9:]), ('"of another"', body)):
        rest = urllib.request.Request(url, headers={"Range": "bytes=9-", "If-Range": if_range})
        assert urllib.request.urlopen(rest).read() == expected
    at = url.index("Signature=") + len("Signature=")
    forged = url[:at] + ("a" if url[at] != "a" else "b") + url[at + 1 :]
    try:
        urllib.request.urlopen(forged)
        raise AssertionError("a forged signature was accepted")
    except urllib.error.HTTPError as error:
        assert error.code == 403, error

# A presigned PUT stores the metadata that the signer put in the URL.
url = s3.generate_presigned_url("put_object", Params={"Bucket": "photos", "Key": "linked", "Metadata": {"who": "Tom"}})
urllib.request.urlopen(urllib.request.Request(url, b"x", {"Content-Type": ""}, method="PUT"))
assert s3.head_object(Bucket="photos", Key="linked")["Metadata"] == {"who": "Tom"}

s3.create_bucket(Bucket="letters")
first = s3.list_buckets(MaxBuckets=1)
rest = s3.list_buckets(MaxBuckets=1, ContinuationToken=first["ContinuationToken"])
assert [page["Buckets"][0]["Name"] for page in (first, rest)] == ["letters", "photos"] and "ContinuationToken" not in rest
s3.delete_bucket(Bucket="letters")

refused("BucketNotEmpty", s3.delete_bucket, Bucket="photos")
keys = [{"Key": found["Key"]} for found in s3.list_objects_v2(Bucket="photos")["Contents"]]
response = s3.delete_objects(Bucket="photos", Delete={"Objects": keys})
assert len(response["Deleted"]) == len(keys) and "Errors" not in response
s3.delete_bucket(Bucket="photos")
assert s3.list_buckets()["Buckets"] == []
print("done")
