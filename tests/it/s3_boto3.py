"""Everything that the S3 door has, as boto3 asks for it: python3 s3_boto3.py ENDPOINT ACCESS_KEY SECRET_KEY"""

import base64
import hashlib
import os
import tempfile
import urllib.error
import urllib.request
import zlib

from botocore.exceptions import ClientError
from s3_client import client

def refused(code, call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        found = error.response["Error"]["Code"]
        assert found == code, f"{found}, not {code}: {error}"
        return error.response["ResponseMetadata"]["HTTPStatusCode"]
    raise AssertionError(f"{call} {arguments} was not refused with {code}")


s3 = client()
s3.create_bucket(Bucket="photos")
# As at Amazon: in us-east-1 one may make it again, elsewhere not.
s3.create_bucket(Bucket="photos")
elsewhere = {"LocationConstraint": "eu-central-1"}
refused("BucketAlreadyOwnedByYou", s3.create_bucket, Bucket="photos", CreateBucketConfiguration=elsewhere)
refused("InvalidBucketName", s3.create_bucket, Bucket="photos_2")
refused("NoSuchBucket", s3.put_object, Bucket="nowhere", Key="a", Body=b"a")
assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["photos"]
assert "Status" not in s3.get_bucket_versioning(Bucket="photos")

# Small and large, with the checksum in front of the body and behind it: what is stored is what was sent.
for size in (0, 5, 3000, 1 << 20, 3_500_000):
    body = os.urandom(size)
    told = s3.put_object(Bucket="photos", Key="a b/\u00fc", Body=body, ContentType="image/x", Metadata={"who": "Tom"})
    assert told["ETag"].strip('"') == hashlib.md5(body).hexdigest()
    got = s3.get_object(Bucket="photos", Key="a b/\u00fc")
    assert got["Body"].read() == body and got["ContentType"] == "image/x" and got["Metadata"] == {"who": "Tom"}
    assert s3.head_object(Bucket="photos", Key="a b/\u00fc")["ContentLength"] == size
part = s3.get_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=1048570-1048580")
assert part["Body"].read() == body[1048570:1048581] and part["ContentRange"] == "bytes 1048570-1048580/3500000"
assert s3.get_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=-3")["Body"].read() == body[-3:]
refused("InvalidRange", s3.get_object, Bucket="photos", Key="a b/\u00fc", Range="bytes=3500000-")
s3.put_object(Bucket="photos", Key="empty", Body=b"")
refused("InvalidRange", s3.get_object, Bucket="photos", Key="empty", Range="bytes=-3")
head = s3.head_object(Bucket="photos", Key="a b/\u00fc", Range="bytes=0-9")
assert head["ContentLength"] == 10 and head["ResponseMetadata"]["HTTPStatusCode"] == 206
assert len(head["ResponseMetadata"]["RequestId"]) == 16
for checksum in ("CRC32", "CRC32C", "SHA1", "SHA256"):
    try:
        told = s3.put_object(Bucket="photos", Key="sum", Body=b"hello", ChecksumAlgorithm=checksum)
        kept = s3.head_object(Bucket="photos", Key="sum", ChecksumMode="ENABLED")
        assert kept["Checksum" + checksum] == told["Checksum" + checksum]
        assert s3.list_objects_v2(Bucket="photos", Prefix="sum")["Contents"][0]["ChecksumAlgorithm"] == [checksum]
        assert s3.get_object(Bucket="photos", Key="sum", ChecksumMode="ENABLED")["Body"].read() == b"hello"
        assert s3.head_object(Bucket="photos", Key="sum")["ContentType"] == "binary/octet-stream"
    except Exception as error:  # CRC32C needs a package that may be missing here
        assert "awscrt" in str(error) or "crt" in str(error).lower(), error
refused("BadDigest", s3.put_object, Bucket="photos", Key="sum", Body=b"hello", ChecksumCRC32="AAAAAA==")

# Conditions on writes are refused, never passed over.
assert refused("NotImplemented", s3.put_object, Bucket="photos", Key="lock", Body=b"", IfNoneMatch="*") == 501
refused("NoSuchKey", s3.get_object, Bucket="photos", Key="lock")
assert refused("NotImplemented", s3.put_bucket_versioning, Bucket="photos", VersioningConfiguration={"Status": "Enabled"}) == 501
refused("304", s3.head_object, Bucket="photos", Key="sum", IfNoneMatch=s3.head_object(Bucket="photos", Key="sum")["ETag"])

# In parts, by the manager that everybody uses, and back.
with tempfile.TemporaryDirectory() as directory:
    there, back = os.path.join(directory, "there"), os.path.join(directory, "back")
    with open(there, "wb") as file:
        file.write(os.urandom(21_000_000))
    s3.upload_file(there, "photos", "large")
    s3.download_file("photos", "large", back)
    with open(there, "rb") as one, open(back, "rb") as other:
        assert one.read() == other.read()
assert s3.head_object(Bucket="photos", Key="large")["ETag"].endswith('-3"')
part = s3.get_object(Bucket="photos", Key="large", PartNumber=3)
assert part["PartsCount"] == 3 and part["ContentRange"] == f"bytes {2 << 23}-20999999/21000000"
assert len(part["Body"].read()) == 21_000_000 - (2 << 23)
# Whoever downloads by parts asks for the first one, and learns whether there are others.
whole = s3.get_object(Bucket="photos", Key="sum", PartNumber=1)
assert whole["Body"].read() == b"hello" and whole["ContentRange"] == "bytes 0-4/5" and "PartsCount" not in whole
assert refused("InvalidPartNumber", s3.get_object, Bucket="photos", Key="sum", PartNumber=2) == 416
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
upload = s3.create_multipart_upload(Bucket="photos", Key="given up")["UploadId"]
s3.upload_part(Bucket="photos", Key="given up", UploadId=upload, PartNumber=1, Body=b"x")
assert [found["Key"] for found in s3.list_multipart_uploads(Bucket="photos")["Uploads"]] == ["given up"]
assert [found["Size"] for found in s3.list_parts(Bucket="photos", Key="given up", UploadId=upload)["Parts"]] == [1]
s3.abort_multipart_upload(Bucket="photos", Key="given up", UploadId=upload)
refused("NoSuchUpload", s3.upload_part, Bucket="photos", Key="given up", UploadId=upload, PartNumber=1, Body=b"x")

# What is said of the whole at its end is compared, too: a CRC of all bytes, or one of the parts' CRCs.
crc = lambda data: zlib.crc32(data).to_bytes(4, "big")
text = lambda data: base64.b64encode(data).decode()
pieces = [os.urandom(5 << 20), b"end"]
for right in (text(crc(b"".join(pieces))), text(crc(b"".join(map(crc, pieces)))) + "-2"):
    at = {"Bucket": "photos", "Key": "summed"}
    at["UploadId"] = s3.create_multipart_upload(**at, ChecksumAlgorithm="CRC32")["UploadId"]
    parts = [{"PartNumber": number, "ChecksumCRC32": text(crc(piece))} for number, piece in enumerate(pieces, 1)]
    parts = [part | {"ETag": s3.upload_part(**at, **part, Body=piece)["ETag"]} for part, piece in zip(parts, pieces)]
    complete = lambda parts=parts, **said: s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts}, **said)
    refused("BadDigest", complete, parts=parts[:1], ChecksumCRC32=right)
    refused("BadDigest", complete, parts=[parts[0], parts[1] | {"ChecksumCRC32": "AAAAAA=="}])
    refused("IncompleteBody", complete, MpuObjectSize=7)
    complete(ChecksumCRC32=right, MpuObjectSize=(5 << 20) + 3)
    s3.delete_object(Bucket="photos", Key="summed")

# Pages, groups, and both forms of lists.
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

# Whoever has the address may fetch it, for a while.
for signer in (s3, client(signature_version="s3v4")):
    link = signer.generate_presigned_url("get_object", Params={"Bucket": "photos", "Key": "a b/\u00fc"}, ExpiresIn=60)
    assert urllib.request.urlopen(link).read() == body
    etag = s3.head_object(Bucket="photos", Key="a b/\u00fc")["ETag"]
    for has, expected in ((etag, body[9:]), ('"of another"', body)):
        rest = urllib.request.Request(link, headers={"Range": "bytes=9-", "If-Range": has})
        assert urllib.request.urlopen(rest).read() == expected
    at = link.index("Signature=") + len("Signature=")
    forged = link[:at] + ("a" if link[at] != "a" else "b") + link[at + 1 :]
    try:
        urllib.request.urlopen(forged)
        raise AssertionError("a forged signature was taken")
    except urllib.error.HTTPError as error:
        assert error.code == 403, error

# Whoever makes the link says what is said of the object.
link = s3.generate_presigned_url("put_object", Params={"Bucket": "photos", "Key": "linked", "Metadata": {"who": "Tom"}})
urllib.request.urlopen(urllib.request.Request(link, b"x", {"Content-Type": ""}, method="PUT"))
assert s3.head_object(Bucket="photos", Key="linked")["Metadata"] == {"who": "Tom"}

s3.create_bucket(Bucket="letters")
first = s3.list_buckets(MaxBuckets=1)
rest = s3.list_buckets(MaxBuckets=1, ContinuationToken=first["ContinuationToken"])
assert [page["Buckets"][0]["Name"] for page in (first, rest)] == ["letters", "photos"] and "ContinuationToken" not in rest
s3.delete_bucket(Bucket="letters")

refused("BucketNotEmpty", s3.delete_bucket, Bucket="photos")
keys = [{"Key": found["Key"]} for found in s3.list_objects_v2(Bucket="photos")["Contents"]]
told = s3.delete_objects(Bucket="photos", Delete={"Objects": keys})
assert len(told["Deleted"]) == len(keys) and "Errors" not in told
s3.delete_bucket(Bucket="photos")
assert s3.list_buckets()["Buckets"] == []
print("done")
