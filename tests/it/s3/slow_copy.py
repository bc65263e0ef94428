"""Copies that outlast the client's read timeout. The caller has delayed the packets of the first node."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor

from client import client, endpoints, response_of

READ_TIMEOUT = 13
SOURCE = {"Bucket": "files", "CopySource": "files/source"}

content = bytes(range(256)) * (1 << 18)
etag = f'"{hashlib.md5(content).hexdigest()}"'
client(endpoints[1]).create_bucket(Bucket="files")
client(endpoints[1]).put_object(Bucket="files", Key="source", Body=content)

s3 = client(read_timeout=READ_TIMEOUT, retries={"max_attempts": 0})
upload = s3.create_multipart_upload(Bucket="files", Key="parts")["UploadId"]


def slow(operation, **arguments):
    """Returns the response or the error of a copy, which must have needed the early response."""
    started = time.monotonic()
    response = response_of(operation, **SOURCE, **arguments)
    assert time.monotonic() - started > READ_TIMEOUT, f"the links are too fast for this test: {response}"
    assert response["ResponseMetadata"]["RequestId"], response
    return response


with ThreadPoolExecutor() as pool:
    whole = pool.submit(slow, s3.copy_object, Key="whole")
    part = pool.submit(slow, s3.upload_part_copy, Key="parts", UploadId=upload, PartNumber=1)
    loser = pool.submit(slow, s3.copy_object, Key="taken", IfNoneMatch="*")
    time.sleep(5)  # The condition must still hold when the copy begins.
    s3.put_object(Bucket="files", Key="taken", Body=b"first")

assert whole.result()["CopyObjectResult"]["ETag"] == etag, whole.result()
assert part.result()["CopyPartResult"]["ETag"] == etag, part.result()
assert loser.result()["Error"]["Code"] == "PreconditionFailed", loser.result()
assert s3.head_object(Bucket="files", Key="whole")["ETag"] == etag
assert s3.get_object(Bucket="files", Key="taken")["Body"].read() == b"first"
print("done")
