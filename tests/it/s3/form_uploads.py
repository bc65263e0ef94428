"""Uploads files with presigned POST forms of both signature versions, and violates their policies."""

import base64
import hmac
import json
import os

import urllib3
from client import access_key, client, endpoint, secret_key

s3, http = client(), urllib3.PoolManager(retries=False)
for bucket in ("forms", "forms-other"):
    s3.create_bucket(Bucket=bucket)


def post(fields, status, text="", data=b"other", path="/forms", headers=(), cut=None):
    fields = list(fields.items()) if isinstance(fields, dict) else fields
    body, content_type = urllib3.encode_multipart_formdata(fields + [("file", ("dir/a b.png", data)), ("submit", "x")])
    headers = {"content-type": content_type, **dict(headers)}
    response = http.request("POST", endpoint + path, body[:cut], headers=headers)
    assert response.status == status and text.encode() in response.data, (response.status, response.data)
    return response


for version in ("s3", "s3v4"):
    signer = client(signature_version=version)

    def form(fields=(), conditions=(), expires=600):
        conditions = [{name: value} for name, value in dict(fields).items()] + list(conditions)
        return signer.generate_presigned_post("forms", "in/${filename}", dict(fields), conditions, expires)["fields"]

    post(form({"success_action_status": "201"}), 201, "<Key>in/a b.png</Key>", data=b"")
    location = post(form({"success_action_redirect": "https://app.test/?a=1#b"}), 303).headers["location"]
    assert location.startswith("https://app.test/?a=1&bucket=forms&key=in/a%20b.png&etag=%22"), location
    assert location.endswith("%22#b"), location

    # Fields and parameters that become headers may have any UTF-8 text, which urllib3 decodes as Latin-1.
    disposition = 'attachment; filename="résumé.pdf"'
    fields = {"success_action_redirect": "https://app.test/café", "x-amz-meta-owner": "Zoë"}
    location = post(form(fields), 303).headers["location"]
    assert location.encode("latin-1").decode().startswith("https://app.test/café?"), location
    target = {"Bucket": "forms", "Key": "in/a b.png", "ResponseContentDisposition": disposition}
    download = http.request("GET", signer.generate_presigned_url("get_object", target))
    assert download.status == 200, download.data
    assert download.headers["content-disposition"].encode("latin-1").decode() == disposition
    assert download.headers["x-amz-meta-owner"] == "=?UTF-8?B?Wm/Dqw==?=", download.headers

    data = os.urandom(3 << 20)
    limits = [["starts-with", "$Content-Type", "image/"], ["content-length-range", 2, len(data)]]
    image = form({"x-amz-meta-owner": "ann"}, limits) | {"Content-Type": "image/png", "x-ignore-token": "1"}
    stored = post(image, 204, data=data)
    assert stored.headers["location"] == f"{endpoint}/forms/in/a%20b.png"

    post(image, 400, "EntityTooLarge", data=data + b"x")
    post(image, 400, "EntityTooSmall", data=b"x")
    post(image, 400, "MalformedPOSTRequest", data=data, cut=2 << 20)
    post(image, 400, "MalformedPOSTRequest", cut=100)
    post(image, 403, "$bucket", path="/forms-other")
    post(image | {"bucket": "forms"}, 403, "$bucket", path="/forms-other")
    post(image | {"bucket": "forms-other"}, 400, "differs from the bucket in the URL")
    post(image, 400, "RequestIsNotMultiPartContent", headers={"content-type": "text/plain"})
    post(image | {"key": "out/x"}, 403, "$key")
    post([*image.items(), ("KEY", "out/x")], 400, "repeated")
    post(image | {"Content-Type": "image/png,text/html"}, 403, "$content-type")
    post(image | {"Cache-Control": "public"}, 403, "Extra input fields: cache-control")
    post(image | {"policy": form()["policy"]}, 403, "SignatureDoesNotMatch")
    post(image | {"x-ignore-token": "x" * 30_000}, 400, "MaxPostPreDataLengthExceeded")
    post(image, 400, "x-amz-meta-a", headers={"x-amz-meta-a": "1"})
    post(image, 400, "redirect", path="/forms?redirect=https://evil.test")
    post({"key": "in/x"}, 403, "must be signed")
    post(form(expires=-60), 403, "expired")
    post(form({"x-amz-checksum-crc32": "AAAAAA=="}), 400, "BadDigest")
    post(form({"x-amz-object-lock-mode": "COMPLIANCE"}), 501, "x-amz-object-lock-mode")
    post(form({"if-none-match": "*"}), 501, "if-none-match")
    post(form({"acl": "public-read-write"}), 501, "acl")
    post(form({"acl": "public-read"}), 501, "needs a bucket policy")

    found = s3.get_object(Bucket="forms", Key="in/a b.png")
    assert found["Body"].read() == data and found["ETag"] == stored.headers["etag"]
    assert (found["ContentType"], found["Metadata"]) == ("image/png", {"owner": "ann"})
    assert [s3.list_objects_v2(Bucket=bucket)["KeyCount"] for bucket in ("forms", "forms-other")] == [1, 0]

for expiration, status in [("2999-01-01T00:00:00Z", 204), ("2999-01-01 00:00:00+00:00", 400)]:
    policy = json.dumps({"expiration": expiration, "conditions": [{"bucket": "forms"}, {"key": "a"}]})
    policy = base64.b64encode(policy.encode())
    signature = base64.b64encode(hmac.digest(secret_key.encode(), policy, "sha1"))
    post({"key": "a", "AWSAccessKeyId": access_key, "policy": policy, "signature": signature}, status)
print("done")
