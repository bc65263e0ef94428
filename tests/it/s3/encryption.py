"""Checks server-side encryption. The first endpoint has `storage.encrypted`, and the last one does not."""

import urllib3
from botocore.exceptions import ClientError
from client import client, endpoints

HEADER = "x-amz-server-side-encryption"
KEY = {"Bucket": "vault", "Key": "k"}


def outcome(call, **arguments):
    """Returns the algorithm of a response, or the text of its error."""
    try:
        return call(**arguments).get("ServerSideEncryption")
    except ClientError as error:
        return str(error)


def request_everywhere(s3, algorithm):
    """Returns the outcome of each operation that can ask for an algorithm."""
    asked = KEY | {"ServerSideEncryption": algorithm}
    yield outcome(s3.put_object, **asked)
    yield outcome(s3.copy_object, **asked, CopySource=KEY)
    yield outcome(s3.create_multipart_upload, **asked)
    form = s3.generate_presigned_post(**KEY, Fields={HEADER: algorithm}, Conditions=[{HEADER: algorithm}])
    response = urllib3.request("POST", form["url"], fields=form["fields"] | {"file": ("k", b"x")})
    yield response.headers.get(HEADER) or response.data.decode()
    rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm}}]}
    yield outcome(s3.put_bucket_encryption, Bucket="vault", ServerSideEncryptionConfiguration=rules) or algorithm


on, off = client(endpoints[0]), client(endpoints[-1])
on.create_bucket(Bucket="vault")
for s3, expected in (on, "AES256"), (off, None):
    responses = [s3.put_object(**KEY, Body=b"x"), s3.get_object(**KEY), s3.head_object(**KEY)]
    responses += [s3.copy_object(Bucket="vault", Key="copy", CopySource=KEY), s3.create_multipart_upload(**KEY)]
    upload = KEY | {"UploadId": responses[-1]["UploadId"]}
    responses += [s3.upload_part_copy(**upload, PartNumber=1, CopySource=KEY), s3.upload_part(**upload, PartNumber=1)]
    parts = {"Parts": [{"PartNumber": 1, "ETag": responses[-1]["ETag"]}]}
    responses += [s3.complete_multipart_upload(**upload, MultipartUpload=parts)]
    assert [response.get("ServerSideEncryption") for response in responses] == [expected] * 8, responses
    assert "NotImplemented" in outcome(s3.put_object, **KEY, SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    assert all("NotImplemented" in found for found in request_everywhere(s3, "aws:kms"))

assert list(request_everywhere(on, "AES256")) == ["AES256"] * 5
assert all("storage.encrypted" in found for found in request_everywhere(off, "AES256"))
assert all("InvalidArgument" in found for found in request_everywhere(on, "DES"))
on.delete_bucket_encryption(Bucket="vault")
[rule] = on.get_bucket_encryption(Bucket="vault")["ServerSideEncryptionConfiguration"]["Rules"]
assert rule["ApplyServerSideEncryptionByDefault"] == {"SSEAlgorithm": "AES256"}
assert "NotFound" in outcome(off.get_bucket_encryption, Bucket="vault")
assert "NoSuchBucket" in outcome(on.get_bucket_encryption, Bucket="absent")
print("done")
