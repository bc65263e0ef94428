"""Copies that outlast the client's read timeout. The caller has delayed the packets of the first node."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor

from client import client, endpoints, response_of

READ_TIMEOUT = 13

content = bytes(range(256)) * (1 << 18)
etag = f'"{hashlib.md5(content).hexdigest()}"'
near = client(endpoints[1])
near.create_bucket(Bucket="files")
near.create_bucket(Bucket="versions")
near.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
source = near.put_object(Bucket="versions", Key="source", Body=content)["VersionId"]

s3 = client(read_timeout=READ_TIMEOUT, retries={"max_attempts": 0})
upload = s3.create_multipart_upload(Bucket="files", Key="parts")["UploadId"]


def slow(operation, **arguments):
    """Returns the response or the error of a copy, which must have needed the early response."""
    started = time.monotonic()
    response = response_of(operation, CopySource="versions/source", **arguments)
    assert time.monotonic() - started > READ_TIMEOUT, f"the links are too fast for this test: {response}"
    assert response["ResponseMetadata"]["RequestId"], response
    assert "Error" in response or response["CopySourceVersionId"] == source, response
    return response


with ThreadPoolExecutor() as pool:
    whole = pool.submit(slow, s3.copy_object, Bucket="versions", Key="whole")
    part = pool.submit(slow, s3.upload_part_copy, Bucket="files", Key="parts", UploadId=upload, PartNumber=1)
    loser = pool.submit(slow, s3.copy_object, Bucket="files", Key="taken", IfNoneMatch="*")
    time.sleep(5)  # The condition must still hold when the copy begins.
    s3.put_object(Bucket="files", Key="taken", Body=b"first")

assert whole.result()["CopyObjectResult"]["ETag"] == etag, whole.result()
assert part.result()["CopyPartResult"]["ETag"] == etag, part.result()
assert loser.result()["Error"]["Code"] == "PreconditionFailed", loser.result()
copied = s3.head_object(Bucket="versions", Key="whole")
assert (copied["ETag"], copied["VersionId"]) == (etag, whole.result()["VersionId"]), copied
assert s3.get_object(Bucket="files", Key="taken")["Body"].read() == b"first"
print("done")
