"""Checks public access, CORS, lifecycle rules and the queries for features that are not configured."""

import http.client
import json
import re
import time
from datetime import datetime, timezone
from urllib.parse import urlsplit

from client import client, endpoints, response_of

s3 = client(retries={"total_max_attempts": 1})
SITE = {"Bucket": "site"}
ORIGIN = {"Origin": "https://www.app.test"}


def unsigned(method, target, headers=(), body=None, node=0):
    connection = http.client.HTTPConnection(urlsplit(endpoints[node]).netloc, timeout=60)
    connection.request(method, target.removeprefix(endpoints[0]), body, dict(headers))
    return connection.getresponse()


def error_code(operation, **arguments):
    return response_of(operation, **SITE | arguments).get("Error", {}).get("Code")


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def policy(bucket="site", **changes):
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    return json.dumps({"Statement": [statement | {"Resource": f"arn:aws:s3:::{bucket}/pub/*"} | changes]})


def denial(method, target, headers=()):
    response = unsigned(method, target, headers)
    assert response.status == 403, (method, target, response.status)
    return re.sub(rb"<Resource>.*", b"", response.read())


def check_nothing_is_configured():
    for operation, code in {
        s3.get_bucket_cors: "NoSuchCORSConfiguration",
        s3.get_bucket_policy: "NoSuchBucketPolicy",
        s3.get_bucket_policy_status: "NoSuchBucketPolicy",
        s3.get_bucket_lifecycle_configuration: "NoSuchLifecycleConfiguration",
        s3.get_bucket_encryption: "ServerSideEncryptionConfigurationNotFoundError",
        s3.get_object_lock_configuration: "ObjectLockConfigurationNotFoundError",
        s3.get_bucket_ownership_controls: "OwnershipControlsNotFoundError",
        s3.get_public_access_block: "NoSuchPublicAccessBlockConfiguration",
        s3.get_bucket_replication: "ReplicationConfigurationNotFoundError",
        s3.get_bucket_tagging: "NoSuchTagSet",
        s3.get_bucket_website: "NoSuchWebsiteConfiguration",
        s3.get_bucket_abac: None,
        s3.get_bucket_accelerate_configuration: None,
        s3.get_bucket_logging: None,
        s3.get_bucket_notification_configuration: None,
    }.items():
        assert (error_code(operation), error_code(operation, Bucket="missing")) == (code, "NoSuchBucket"), operation
    for kind in ["analytics", "intelligent_tiering", "inventory", "metrics"]:
        assert getattr(s3, f"list_bucket_{kind}_configurations")(**SITE)["IsTruncated"] is False
        assert error_code(getattr(s3, f"get_bucket_{kind}_configuration"), Id="a") == "NoSuchConfiguration"
    assert s3.get_bucket_request_payment(**SITE)["Payer"] == "BucketOwner"
    for operation in [s3.get_object_retention, s3.get_object_legal_hold]:
        assert error_code(operation, Key="secret") == "InvalidRequest"


def check_policy():
    denied = denial("GET", "/site/pub/a")
    s3.put_bucket_policy(**SITE, Policy=policy())
    assert error_code(s3.put_bucket_policy, Policy=policy(Effect="Deny")) == "MalformedPolicy"
    assert s3.get_bucket_policy(**SITE)["Policy"] == policy()
    assert s3.get_bucket_policy_status(**SITE)["PolicyStatus"]["IsPublic"]
    assert unsigned("GET", "/site/pub/a").read() == b"pub/a" and unsigned("HEAD", "/site/pub/a").status == 200
    for target in "secret pub/none pub/../secret pub/a?acl pub/a?tagging pub/a?attributes ?policy ?versions".split():
        assert denial("GET", f"/site/{target}") == denied, target
    for line in ["GET /", "GET /site", "GET /missing/pub/a", "PUT /site/pub/a", "DELETE /site/pub/a"]:
        assert denial(*line.split()) == denied, line
    denial("PUT", "/site/pub/b", {"x-amz-copy-source": "site/pub/a"})
    assert unsigned("GET", "/site/pub/a?response-content-type=text/html").status == 400
    assert unsigned("GET", "/site/pub/a", {"x-amz-expected-bucket-owner": "1"}).status == 400

    # The object is larger than the socket buffers, and another node serves it.
    s3.put_object(**SITE, Key="pub/large", Body=bytes(16 << 20), Tagging="private=1")
    download = unsigned("GET", "/site/pub/large", {"x-amz-tagging-directive": "ACCESS"}, node=1)
    assert download.status == 200 and not [name for name in download.headers if "tagging" in name]
    s3.delete_bucket_policy(**SITE)
    denial("GET", "/site/pub/a")
    wait_for(lambda: unsigned("GET", "/site/pub/a", node=1).status == 403)
    try:
        download.read()
        raise AssertionError(f"the download finished with status {download.status}")
    except (http.client.IncompleteRead, ConnectionResetError):
        pass


def check_cached_configuration_does_not_apply_to_a_new_bucket():
    s3.create_bucket(Bucket="again", ACL="public-read", ObjectOwnership="ObjectWriter")
    s3.put_bucket_policy(Bucket="again", Policy=policy("again"))
    statuses = lambda: [unsigned("GET", target, node=2).status for target in ["/again", "/again/pub/a"]]
    assert statuses() == [200, 404]
    s3.delete_bucket(Bucket="again")
    s3.create_bucket(Bucket="again")
    s3.put_object(Bucket="again", Key="pub/a")
    assert statuses() == [403, 403]


def check_acls():
    document = lambda acl: {"AccessControlPolicy": {name: acl[name] for name in ["Owner", "Grants"]}}
    private = document(s3.get_object_acl(**SITE, Key="secret"))
    s3.put_bucket_acl(**SITE, ACL="public-read")
    assert error_code(s3.put_bucket_acl, ACL="public-read-write") == "NotImplemented"
    public = document(s3.get_bucket_acl(**SITE))
    denial("GET", "/site/secret")
    for acl, status, code in [(public, 200, "NotImplemented"), (private, 403, None)]:
        s3.put_bucket_acl(**SITE, **acl)
        assert unsigned("GET", "/site?list-type=2").status == status
        assert error_code(s3.put_object_acl, Key="secret", **acl) == code
    public["AccessControlPolicy"]["Grants"][1]["Permission"] = "WRITE"
    assert error_code(s3.put_bucket_acl, **public) == "NotImplemented"
    assert error_code(s3.put_object_acl, Key="none", ACL="private") == "NoSuchKey"


def check_cors():
    put = lambda *rules: error_code(s3.put_bucket_cors, CORSConfiguration={"CORSRules": rules})
    upload = {"AllowedOrigins": ["https://*.app.test"], "AllowedMethods": ["PUT", "POST"], "MaxAgeSeconds": 60}
    upload |= {"ID": "upload", "AllowedHeaders": ["X-Amz-*", "content-type"], "ExposeHeaders": ["Location"]}
    download = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}
    assert put(upload, download) is None
    assert put() == put(*[upload] * 101) == put(upload | {"AllowedOrigins": []}) == "MalformedXML"
    for change in [{"AllowedMethods": ["PATCH"]}, {"AllowedOrigins": ["*.*"]}, {"ExposeHeaders": ["a\nb"]}]:
        assert put(upload | change) == "InvalidRequest", change
    assert s3.get_bucket_cors(**SITE)["CORSRules"] == [upload, download]

    url = s3.generate_presigned_url("put_object", SITE | {"Key": "up"})
    ask = ORIGIN | {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "content-type,x-amz-a"}
    preflight = unsigned("OPTIONS", url, ask)
    assert preflight.headers["Access-Control-Allow-Headers"] == "content-type, x-amz-a"
    for name in ask:
        assert denial("OPTIONS", url, ask | {name: "DELETE"}) == denial("OPTIONS", "/missing/a", ask)
    others = [unsigned(*line, ORIGIN) for line in [("PUT", url), ("PUT", "/site/up"), ("POST", "/site")]]
    for response, is_ok in zip([preflight, *others], [True, True, False, False]):
        assert (response.status == 200) == is_ok, response.read()
        assert response.headers["Access-Control-Allow-Origin"] == ORIGIN["Origin"]
        assert response.headers["Access-Control-Expose-Headers"] == "ETag, Location"
    for method, headers, allowed in [("GET", ORIGIN, "*"), ("GET", {}, None), ("DELETE", ORIGIN, None)]:
        found = unsigned(method, "/site/up", headers).headers
        assert found["Access-Control-Allow-Origin"] == allowed and "Origin" in found["Vary"]
        assert "Access-Control-Allow-Credentials" not in found
    s3.delete_bucket_cors(**SITE)
    denial("OPTIONS", url, ask)


def check_lifecycle():
    put = lambda *rules: error_code(s3.put_bucket_lifecycle_configuration, LifecycleConfiguration={"Rules": rules})
    past = datetime(2020, 1, 1, tzinfo=timezone.utc)
    dated = {"ID": "dated", "Status": "Enabled", "Expiration": {"Date": past}}
    dated["Filter"] = {"And": {"Prefix": "pub/", "ObjectSizeGreaterThan": 5}}
    abort = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}}
    aged = {"ID": "aged", "Status": "Enabled", "Prefix": "", "Expiration": {"Days": 1}} | abort
    disabled = dated | {"ID": "off", "Status": "Disabled", "Filter": {"Prefix": ""}}
    assert put(dated, aged, disabled) is None
    assert (put(), put(aged, aged)) == ("MalformedXML", "InvalidArgument")
    for change, code in [
        ({"Filter": {"Tag": {"Key": "aws:a", "Value": "b"}}}, "InvalidTag"),
        ({"Filter": {"And": {}}}, "MalformedXML"),
        ({"Filter": {"And": {"Tags": [{"Key": "a", "Value": "b"}] * 2}}}, "InvalidTag"),
        ({"Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}, "NotImplemented"),
        ({"Filter": dated["Filter"] | {"Prefix": "a"}}, "MalformedXML"),
        ({"Prefix": "a"}, "MalformedXML"),
        ({"Status": "enabled"}, "MalformedXML"),
        ({"Expiration": {"Days": 1, "Date": past}}, "MalformedXML"),
        ({"Expiration": {"Days": 0}}, "InvalidArgument"),
        ({"Expiration": {"Date": past.replace(hour=1)}}, "InvalidArgument"),
        (abort, "InvalidRequest"),
    ]:
        assert put(dated | change) == code, change
    assert s3.get_bucket_lifecycle_configuration(**SITE)["Rules"] == [dated, aged, disabled]
    wait_for(lambda: error_code(s3.head_object, Key="pub/large") == "404")
    assert [entry["Key"] for entry in s3.list_objects_v2(**SITE)["Contents"]] == ["pub/a", "secret", "up"]
    s3.delete_bucket_lifecycle(**SITE)


s3.create_bucket(**SITE)
for key in ["pub/a", "secret"]:
    s3.put_object(**SITE, Key=key, Body=key)
check_policy()
check_cached_configuration_does_not_apply_to_a_new_bucket()
check_acls()
check_cors()
check_lifecycle()
check_nothing_is_configured()
print("done")
