"""Retries writes while the first node is frozen, and checks later that their abandoned attempts have undone nothing.

The arguments are those of `client.py`. PHASE is `write` or `check`; URLS and TOKEN give access to the HTTP API.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import quorate
from client import client, endpoints

FROZEN, *HEALTHY = os.environ["URLS"].split()
TOKEN = os.environ["TOKEN"]
# Each kind of write runs on this many keys, because an abandoned attempt races with the return of its node's links.
KEYS = [f"key{number}" for number in range(8)]

db = quorate.Client(HEALTHY, token=TOKEN)
s3 = client(endpoints[1])


def retrying_table(name):
    """Returns a sloppy table whose next request goes to the frozen node first."""
    while True:
        candidate = quorate.Client([FROZEN, HEALTHY[0]], token=TOKEN, timeout=8)
        if candidate._transport.balancer.select().host.url == FROZEN:
            return candidate.table(name)


def retrying_s3():
    """Returns an S3 client that sends its first attempt to the frozen node, as a load balancer might."""
    targets = iter(endpoints[:1])

    def route(request, **_):
        request.url = request.url.replace(endpoints[1], next(targets, endpoints[1]))

    result = client(endpoints[1], read_timeout=2)
    result.meta.events.register("before-sign.s3", route)
    return result


def strict(name, **options):
    return db.table(name, strict=True, **options)


def overwritten(key):
    retrying_table("latest").put(key, "old")
    strict("latest").put(key, "new")


def deleted(key):
    retrying_table("latest").put(key, "old")
    strict("latest").delete(key)


def record(key):
    strict("models").record(key).put({"name": "Ann"})
    retrying_table("models").record(key).update({"email": "ann@example.org"})
    strict("models").delete(key)


def member(key):
    retrying_table("models").set(key).add("old")
    strict("models").set(key).discard("old")


def column(key):
    retrying_table("models").row(key).put("family", "column", "old", versions=3)
    strict("models").row(key).put("family", "column", "new", versions=3)


def replaced_object(key):
    s3_clients[key].put_object(Bucket="files", Key=key, Body=b"old")
    s3.put_object(Bucket="files", Key=key, Body=b"new")


def recreated_object(key):
    s3_clients[key].delete_object(Bucket="files", Key=key)
    s3.put_object(Bucket="files", Key=key, Body=b"new")


def read_item(key):
    return strict("latest", r=3).get(key).values


def read_column(key):
    return [cell.value for cell in strict("models", r=3).row(key).get("family", "column", versions=10)]


def read_object(key):
    try:
        return s3.get_object(Bucket="files", Key=key)["Body"].read()
    except s3.exceptions.NoSuchKey:
        return None


CASES = [
    (overwritten, read_item, [b"new"]),
    (deleted, read_item, []),
    (record, lambda key: strict("models", r=3).record(key).get(), None),
    (member, lambda key: list(strict("models", r=3).set(key)), []),
    (column, read_column, [b"new", b"old"]),
    (replaced_object, read_object, b"new"),
    (recreated_object, read_object, b"new"),
]
jobs = [(f"{write.__name__}-{key}", write, read, expected) for write, read, expected in CASES for key in KEYS]

if os.environ["PHASE"] == "write":
    # Creating boto3 clients is not thread-safe.
    s3_clients = {key: retrying_s3() for key, _, read, _ in jobs if read is read_object}
    with ThreadPoolExecutor(len(jobs)) as pool:
        for result in [pool.submit(write, key) for key, write, _, _ in jobs]:
            result.result()
else:
    undone = {key: found for key, _, read, expected in jobs if (found := read(key)) != expected}
    assert not undone, undone
print("done")
