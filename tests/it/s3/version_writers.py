"""Writes the versions of one key if the variable `STEP` is `write`. Otherwise verifies and deletes them.

The file `acknowledged` has a line with the number and the ID of each version.
"""

import os
import pathlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from client import client, endpoint, endpoints

WRITERS, PUTS = 16, 800
TARGET = {"Bucket": "history", "Key": "k"}
LOG = pathlib.Path("acknowledged")
s3 = client(retries={"max_attempts": 30}, max_pool_connections=WRITERS)
last_endpoint = threading.local()


def choose_node(request, **_):
    """Sends each attempt to another node than the previous one, as a load balancer would."""
    last_endpoint.url = random.choice([url for url in endpoints if url != getattr(last_endpoint, "url", None)])
    request.url = request.url.replace(endpoint, last_endpoint.url)


def body(number):
    """An odd version is stored inline. An even one has one chunk, or two in every tenth case."""
    if number % 20 == 2:
        return b"%04d" % number * 270_000
    return b"%04d" % number * (1 if number % 2 else 3_000)


def write(number):
    if number % 20:
        response = s3.put_object(**TARGET, Body=body(number))
    else:
        upload = TARGET | {"UploadId": s3.create_multipart_upload(**TARGET)["UploadId"]}
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=body(number))["ETag"]}
        response = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    with LOG.open("a") as log:
        log.write(f"{number} {response['VersionId']}\n")


def verify(line):
    number, id = line.split()
    assert s3.get_object(**TARGET, VersionId=id)["Body"].read() == body(int(number)), line
    return id


def listed():
    pages = s3.get_paginator("list_object_versions").paginate(Bucket="history", MaxKeys=300)
    return list(pages.search("Versions[].VersionId || `[]`"))


s3.meta.events.register("before-sign.s3", choose_node)
with ThreadPoolExecutor(WRITERS) as pool:
    if os.environ["STEP"] == "write":
        s3.create_bucket(Bucket="history")
        s3.put_bucket_versioning(Bucket="history", VersioningConfiguration={"Status": "Enabled"})
        list(pool.map(write, range(PUTS)))
    else:
        ids = list(pool.map(verify, LOG.read_text().splitlines()))
        assert listed() == sorted(ids, reverse=True) and len(set(ids)) == PUTS
        entries = [{"Key": "k", "VersionId": id} for id in ids]
        for start in range(0, PUTS, 100):
            batch = entries[start : start + 100]
            assert s3.delete_objects(Bucket="history", Delete={"Objects": batch})["Deleted"] == batch
        assert listed() == []
print("done")
