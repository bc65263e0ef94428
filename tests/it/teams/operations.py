"""Runs every S3 and DynamoDB operation inside and outside a folder and a session, and then the edges of a folder."""

import base64

import dynamodb_access
from s3_access import DENIED, S3Table

from cluster import HTTP, Cluster, policy, post_form, refused, statement

BUCKET = {"Bucket": "edges"}
# These sort before and after the folder `raw/`, or are equal to it but for its slash.
NEIGHBORS = ["a", "raw", "raw-private/secret", "raw0", "z"]
LISTINGS = {
    "list_objects": ["Marker"],
    "list_objects_v2": ["StartAfter", "ContinuationToken"],
    "list_object_versions": ["KeyMarker"],
    "list_multipart_uploads": ["KeyMarker"],
}


def names(listing):
    kinds = ["Contents", "Versions", "Uploads", "CommonPrefixes"]
    entries = [entry for kind in kinds for entry in listing.get(kind, [])]
    return [entry.get("Key") or entry["Prefix"] for entry in entries]


def check_listings(s3):
    for operation, markers in LISTINGS.items():
        call = getattr(s3, operation)
        refused(DENIED, call, **BUCKET)
        for prefix in "", "r", "raw", "/raw/", "RAW/":
            refused(DENIED, call, **BUCKET, Prefix=prefix, Delimiter="/")
        assert names(call(**BUCKET, Prefix="raw/../")) == [], operation
        for marker in markers:
            for position in ["0", "raw-private/", *NEIGHBORS]:
                token = base64.urlsafe_b64encode(f"from:{position}".encode()).decode().rstrip("=")
                value = token if marker == "ContinuationToken" else position
                for delimiter in "", "/":
                    found = names(call(**BUCKET, Prefix="raw/", Delimiter=delimiter, **{marker: value}))
                    assert found == (["raw/own"] if position < "raw/" else []), (operation, marker, position, found)


def check_keys_are_not_normalized(s3, owner):
    for key in "raw/../raw-private/secret", "raw//secret", "raw/./secret":
        refused("NoSuchKey", s3.get_object, **BUCKET, Key=key)
        refused("NoSuchKey", s3.copy_object, **BUCKET, Key="raw/copy", CopySource=BUCKET | {"Key": key})
        s3.put_object(**BUCKET, Key=key, Body=b"literal")
        assert key in names(owner.list_objects_v2(**BUCKET, Prefix="raw/"))
        s3.delete_object(**BUCKET, Key=key)
    for key in "raw", "/raw/own", "./raw/own", "raw-private/../raw/own", "raw%2Fown", "raw\\own":
        refused(DENIED, s3.get_object, **BUCKET, Key=key)
        refused(DENIED, s3.put_object, **BUCKET, Key=key)
        refused(DENIED, s3.copy_object, **BUCKET, Key="raw/copy", CopySource=BUCKET | {"Key": key})


def check_each_deleted_key(s3):
    keys = ["raw-private/secret", "raw/deleted", "raw-private/absent", "raw"]
    s3.put_object(**BUCKET, Key="raw/deleted")
    for is_quiet in False, True:
        response = s3.delete_objects(**BUCKET, Delete={"Objects": [{"Key": key} for key in keys], "Quiet": is_quiet})
        errors = {error["Key"]: error["Code"] for error in response["Errors"]}
        assert errors == {key: DENIED for key in keys if key != "raw/deleted"}, response
        assert [entry["Key"] for entry in response.get("Deleted", [])] == ([] if is_quiet else ["raw/deleted"])
    refused("NoSuchKey", s3.get_object, **BUCKET, Key="raw/deleted")


def check_file_names(s3):
    """The policy of each form allows the key, so only the folder can deny it."""
    for key, file_name, status in [
        ("raw/${filename}", "../raw-private/posted", 204),
        ("raw${filename}", "-private", 403),
        ("${filename}", "raw/posted", 403),
        ("${filename}/posted", "raw-private", 403),
        ("${filename}/posted", "raw", 204),
    ]:
        form = s3.generate_presigned_post("edges", "${filename}")
        form["fields"]["key"] = key
        response = post_form(form, file_name=file_name)
        assert response.status == status and b"according to Policy" not in response.data, (key, response.data)
        if status == 204:
            assert s3.get_object(**BUCKET, Key="raw/posted")["Body"].read() == b"form"
            s3.delete_object(**BUCKET, Key="raw/posted")


def check_upload_of_another_key(s3, owner):
    (found,) = owner.list_multipart_uploads(**BUCKET, Prefix="raw-private/")["Uploads"]
    upload = BUCKET | {"Key": found["Key"], "UploadId": found["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": owner.upload_part(**upload, PartNumber=1, Body=b"secret")["ETag"]}]
    borrowed = upload | {"Key": "raw/own"}
    refused("NoSuchUpload", s3.list_parts, **borrowed)
    refused("NoSuchUpload", s3.upload_part, **borrowed, PartNumber=1, Body=b"changed")
    refused("NoSuchUpload", s3.upload_part_copy, **borrowed, PartNumber=1, CopySource="edges/raw/own")
    refused("NoSuchUpload", s3.complete_multipart_upload, **borrowed, MultipartUpload={"Parts": parts})
    refused("NoSuchUpload", s3.abort_multipart_upload, **borrowed)
    assert [part["ETag"] for part in owner.list_parts(**upload)["Parts"]] == [parts[0]["ETag"]]


def check_edges(cluster, owner_key):
    owner = cluster.client("s3", owner_key)
    owner.create_bucket(**BUCKET)
    for key in [*NEIGHBORS, "raw/own"]:
        owner.put_object(**BUCKET, Key=key, Body=key.encode(), Tagging="a=b")
        owner.create_multipart_upload(**BUCKET, Key=key)
    before = owner.list_objects_v2(**BUCKET)["Contents"]

    listing = {"Condition": {"StringLike": {"s3:prefix": "raw/*"}}}
    folder = [statement("Allow", "s3:*", "edges/raw/*"), statement("Allow", "s3:ListBucket*", "edges", **listing)]
    granted = cluster.client("s3", cluster.add_key("etl", "write bucket:edges/raw/*"))
    narrowed = cluster.client("s3", cluster.assume(owner_key, "owner", policy(*folder)))
    for s3 in granted, narrowed:
        check_listings(s3)
        check_keys_are_not_normalized(s3, owner)
        check_each_deleted_key(s3)
        check_file_names(s3)
        check_upload_of_another_key(s3, owner)
        assert owner.list_objects_v2(**BUCKET)["Contents"] == before
    assert [bucket["Name"] for bucket in granted.list_buckets()["Buckets"]] == ["edges"]
    refused(DENIED, narrowed.list_buckets)

    # A read shows the tags only to a caller who may get them.
    reader = cluster.client("s3", cluster.assume(owner_key, "owner", policy(statement("Allow", "s3:GetObject", "*"))))
    assert granted.get_object(**BUCKET, Key="raw/own")["TagCount"] == 1
    headers = reader.get_object(**BUCKET, Key="raw/own")["ResponseMetadata"]["HTTPHeaders"]
    assert not [name for name in headers if "tagging" in name], headers

    # Public access adds to a folder grant, but not to a session policy.
    owner.put_bucket_acl(**BUCKET, ACL="public-read")
    assert HTTP.request("GET", cluster.url("s3") + "/edges").status == 200
    assert names(granted.list_objects_v2(**BUCKET)) == sorted([*NEIGHBORS, "raw/own"])
    refused(DENIED, narrowed.list_objects_v2, **BUCKET)
    for s3 in granted, narrowed:
        assert s3.get_object(**BUCKET, Key="raw/own")["Body"].read() == b"raw/own"
        assert s3.head_object(**BUCKET, Key="raw/own")["ContentLength"] == len("raw/own")
        refused(DENIED, s3.get_object, **BUCKET, Key="raw-private/secret")


def check_marker_in_a_hidden_folder(cluster, owner_key):
    """Whether `secret/` follows a marker in it would tell a session the folder's last key, byte by byte."""
    only_top = {"Condition": {"StringEquals": {"s3:prefix": "", "s3:delimiter": "/"}}}
    document = policy(statement("Allow", "s3:ListBucket*", "hidden", **only_top))
    s3 = cluster.client("s3", cluster.assume(owner_key, "owner", document))
    cluster.client("s3", owner_key).put_object(Bucket="hidden", Key="secret/m")
    assert names(s3.list_objects(Bucket="hidden", Delimiter="/")) == ["secret/"]
    for operation, marker in ("list_objects", "Marker"), ("list_object_versions", "KeyMarker"):
        for guess in "az":
            arguments = {"Bucket": "hidden", "Delimiter": "/", marker: f"secret/{guess}[quorate:continue]"}
            assert names(getattr(s3, operation)(**arguments)) == [], arguments


def check_upload_of_a_similar_long_key(cluster, owner_key):
    """The records of uploads have only the start of a long key in their address."""
    s3 = cluster.client("s3", owner_key)
    key = "k" * 1015
    upload = {"Bucket": "hidden", "UploadId": s3.create_multipart_upload(Bucket="hidden", Key=key + ".key")["UploadId"]}
    for call in s3.list_parts, s3.abort_multipart_upload:
        refused("NoSuchUpload", call, **upload, Key=key + ".csv")
    refused("NoSuchUpload", s3.upload_part, **upload, Key=key + ".csv", PartNumber=1)
    s3.abort_multipart_upload(**upload, Key=key + ".key")


def check_usage_in_quota_errors(cluster, owner_key):
    """Only a sender who may list the whole bucket learns its size."""
    cluster.run("quota set bucket:hidden 1KiB")
    for key, has_figures in (owner_key, True), (cluster.add_key("writer", "write bucket:hidden/in/*"), False):
        response = cluster.send("s3", key, "PUT", "/hidden/in/large", b"x" * 2048)
        assert b"QuotaExceeded" in response.data and (b"KiB" in response.data) == has_figures, response.data


with Cluster(network=170) as cluster:
    cluster.create()
    owner = cluster.add_key("owner", "admin bucket:* dynamodb:*")
    problems = S3Table(cluster, owner).run() + dynamodb_access.run(cluster, owner)
    assert not problems, "\n" + "\n".join(problems)
    check_edges(cluster, owner)
    cluster.client("s3", owner).create_bucket(Bucket="hidden")
    for check in check_marker_in_a_hidden_folder, check_upload_of_a_similar_long_key, check_usage_in_quota_errors:
        check(cluster, owner)
