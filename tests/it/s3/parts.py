"""Sends 64 parts of one upload concurrently. Usage: python3 parts.py ENDPOINT ACCESS_KEY SECRET_KEY"""

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor

from client import client

PARTS = 64
s3 = client(retries=None, max_pool_connections=PARTS)
s3.create_bucket(Bucket="vault")
upload = {"Bucket": "vault", "Key": "large"}
upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
block = os.urandom(5 << 20)


def body(number):
    return number.to_bytes(8, "big") + block[8:]


def send(number):
    return {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=body(number))["ETag"]}


with ThreadPoolExecutor(PARTS) as pool:
    parts = list(pool.map(send, range(1, PARTS + 1)))
completed = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
assert completed["ETag"].endswith(f'-{PARTS}"'), completed
found, expected = hashlib.md5(), hashlib.md5()
for number in range(1, PARTS + 1):
    expected.update(body(number))
for chunk in s3.get_object(Bucket="vault", Key="large")["Body"].iter_chunks(1 << 20):
    found.update(chunk)
assert found.digest() == expected.digest()
print("done")
