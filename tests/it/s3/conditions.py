"""Tests conditional writes. Usage: python3 conditions.py ENDPOINT... ACCESS_KEY SECRET_KEY"""

from concurrent.futures import ThreadPoolExecutor

from client import client, endpoints, response_of

WRITERS, INCREMENTS = 9, 4
# An SDK retry of an applied write would fail its own condition.
clients = [client(endpoint, retries={"total_max_attempts": 1}) for endpoint in endpoints]
s3 = clients[0]


def status(call, *arguments, **named):
    return response_of(call, *arguments, **named)["ResponseMetadata"]["HTTPStatusCode"]


def race(write):
    """Calls `write(client, number)` concurrently through all nodes."""
    with ThreadPoolExecutor(WRITERS) as pool:
        return list(pool.map(lambda number: write(clients[number % len(clients)], number), range(WRITERS)))


def put(s3, at, body, **condition):
    return s3.put_object(**at, Body=body, **condition)


def copy(s3, at, body, **condition):
    source = {"Bucket": "races", "Key": f"source {hash(body)}"}
    put(s3, source, body)
    return s3.copy_object(**at, CopySource=source, **condition)


def complete(s3, at, body, **condition):
    at = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    part = {"PartNumber": 1, "ETag": s3.upload_part(**at, PartNumber=1, Body=body)["ETag"]}
    return s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]}, **condition)


def expect_one_winner(write, at, content, **condition):
    found = race(lambda s3, number: status(write, s3, at, content + bytes([number]), **condition))
    assert sorted(found) == [200] + [412] * (WRITERS - 1), (write, condition, found)
    stored = s3.get_object(**at)
    assert stored["Body"].read() == content + bytes([found.index(200)])
    return stored["ETag"]


bucket = {"Bucket": "races", "CreateBucketConfiguration": {"LocationConstraint": "eu-central-1"}}
assert sorted(race(lambda s3, _: status(s3.create_bucket, **bucket))) == [200] + [409] * (WRITERS - 1)

at = {"Bucket": "races", "Key": "object"}
for write, size in ((put, 1), (put, 9000), (copy, 9000), (complete, 9000)):
    assert status(write, s3, at, b"", IfMatch="*") == 404
    old = expect_one_winner(write, at, b"a" * size, IfNoneMatch="*")
    new = expect_one_winner(write, at, b"b" * size, IfMatch=old)
    assert status(write, s3, at, b"", IfNoneMatch=old) == 501
    assert [status(s3.delete_object, **at, IfMatch=etag) for etag in (old, new, new)] == [412, 204, 404]

etag = put(s3, at, b"0")["ETag"]
put(s3, at | {"Key": "other"}, b"1")
objects = [{"Key": key, "ETag": etag} for key in ("object", "other")]
response = s3.delete_objects(Bucket="races", Delete={"Objects": objects})
assert [deleted["Key"] for deleted in response["Deleted"]] == ["object"]
assert [(error["Key"], error["Code"]) for error in response["Errors"]] == [("other", "PreconditionFailed")]
assert status(s3.delete_object, Bucket="races", Key="other", IfMatchSize=1) == 501
assert "Errors" not in s3.delete_objects(Bucket="races", Delete={"Objects": [{"Key": "other", "ETag": "*"}]})


def increment(s3, _):
    applied = 0
    while applied < INCREMENTS:
        found = s3.get_object(**at)
        code = status(put, s3, at, b"%d" % (int(found["Body"].read()) + 1), IfMatch=found["ETag"])
        assert code in (200, 412), code
        applied += code == 200


put(s3, at, b"0", IfNoneMatch="*")
race(increment)
assert int(s3.get_object(**at)["Body"].read()) == WRITERS * INCREMENTS
print("done")
