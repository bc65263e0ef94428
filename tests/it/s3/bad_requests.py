"""Sends hostile requests to the S3 API. Usage: python3 bad_requests.py ENDPOINT ACCESS_KEY SECRET_KEY"""

import datetime
import hashlib
import http.client
import socket
import time
import xml.etree.ElementTree
from urllib.parse import urlsplit

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from client import access_key, client, endpoint, secret_key

address = urlsplit(endpoint)
s3 = client(signature_version="s3v4", retries={"max_attempts": 0})


def send_raw(head, body=b"", half_close=False):
    """Sends raw bytes and returns the response's HTTP status, S3 error code and message."""
    with socket.create_connection((address.hostname, address.port), timeout=60) as stream:
        try:
            stream.sendall(head + body)
            if half_close:
                stream.shutdown(socket.SHUT_WR)
        except (BrokenPipeError, ConnectionResetError):
            pass
        response = b""
        while b"</Error>" not in response:
            more = stream.recv(65536)
            if not more:
                break
            response += more
    if half_close and not response:
        return 0, "", ""
    assert response, "the connection closed without a response"
    head, _, body = response.partition(b"\r\n\r\n")
    status = int(head.split()[1])
    if status < 300 or not body:
        return status, "", ""
    error = xml.etree.ElementTree.fromstring(body[body.index(b"<?xml") :])
    return status, error.findtext("Code"), error.findtext("Message")


def request(method, path, headers=(), **options):
    lines = [f"{method} {path} HTTP/1.1", f"host: {address.netloc}", "connection: close"]
    lines += [f"{name}: {value}" for name, value in dict(headers).items() if name.lower() != "host"]
    return send_raw(("\r\n".join(lines) + "\r\n\r\n").encode(), **options)


def signed(method, path, headers=(), digest="UNSIGNED-PAYLOAD"):
    headers = dict(headers) | {"host": address.netloc, "x-amz-content-sha256": digest}
    aws_request = AWSRequest(method=method, url=endpoint + path, headers=headers)
    signer = S3SigV4Auth(Credentials(access_key, secret_key), "s3", "us-east-1")
    signer.payload = lambda request: digest
    signer.add_auth(aws_request)
    return dict(aws_request.headers)


def expect_error(found, status, code, *words):
    assert found[:2] == (status, code) and all(word in found[2] for word in words), found


s3.create_bucket(Bucket="vault")
s3.put_object(Bucket="vault", Key="a", Body=b"old")

# Every request needs a recent signature from an existing access key.
expect_error(request("GET", "/vault/a"), 403, "AccessDenied", "quorate access key add")
expect_error(request("GET", "/vault/a", {"authorization": "nonsense"}), 400, "AuthorizationHeaderMalformed")
expect_error(request("GET", "/vault/a", {"authorization": f"AWS {access_key}:c2ln", "date": "x"}), 400, "InvalidRequest", "version 4")
expect_error(request("GET", "/vault/a", signed("GET", "/vault/b")), 403, "SignatureDoesNotMatch")
expect_error(request("PUT", "/vault/a", signed("GET", "/vault/a")), 403, "SignatureDoesNotMatch")
now = datetime.datetime.now(datetime.timezone.utc)
headers = signed("GET", "/vault/a")
old = (now - datetime.timedelta(hours=1)).strftime("%Y%m%dT%H%M%SZ")
# The credential scope must name the same day as the timestamp, which is yesterday during the first hour of a day.
scope = headers["Authorization"].replace(f"/{headers['X-Amz-Date'][:8]}/", f"/{old[:8]}/")
stale = headers | {"X-Amz-Date": old, "Authorization": scope}
expect_error(request("GET", "/vault/a", stale), 403, "RequestTimeTooSkewed")
assert request("GET", "/vault/a", headers)[0] == 200

# A presigned URL expires, and unsigned x-amz headers cannot be added to it.
url = s3.generate_presigned_url("get_object", Params={"Bucket": "vault", "Key": "a"}, ExpiresIn=1)
until = time.monotonic() + 30
while (found := request("GET", url.removeprefix(endpoint)))[0] == 200 and time.monotonic() < until:
    time.sleep(0.1)
expect_error(found, 403, "AccessDenied", "expired")
url = s3.generate_presigned_url("get_object", Params={"Bucket": "vault", "Key": "a"}, ExpiresIn=8 * 86400)
expect_error(request("GET", url.removeprefix(endpoint)), 400, "AuthorizationQueryParametersError", "604800")
url = s3.generate_presigned_url("put_object", Params={"Bucket": "vault", "Key": "mine"}).removeprefix(endpoint)
expect_error(request("PUT", url, {"x-amz-copy-source": "/vault/a", "content-length": "0"}), 403, "AccessDenied", "x-amz-copy-source")

# Corrupt, oversized and truncated bodies are rejected and leave the existing object intact.
length = {"content-length": "3"}
other_digest = hashlib.sha256(b"new").hexdigest()


def put(digest, sent=length, half_close=False, **more):
    return request("PUT", "/vault/a", signed("PUT", "/vault/a", more, digest) | sent, body=b"bad", half_close=half_close)


expect_error(put(other_digest), 400, "XAmzContentSHA256Mismatch")
expect_error(put("UNSIGNED-PAYLOAD", **{"content-md5": "AAAAAAAAAAAAAAAAAAAAAA=="}), 400, "BadDigest", "content-md5")
expect_error(put("UNSIGNED-PAYLOAD", **{"x-amz-checksum-crc32": "AAAAAA=="}), 400, "BadDigest", "x-amz-checksum-crc32")
assert put("UNSIGNED-PAYLOAD", {"content-length": "1000000"}, half_close=True)[0] in (0, 400)
chunked = signed("PUT", "/vault/a", {"x-amz-decoded-content-length": str(1 << 40)}, "STREAMING-AWS4-HMAC-SHA256-PAYLOAD")
chunked |= {"content-length": str(1 << 41)}
found = request("PUT", "/vault/a", chunked, body=b"e8d4a51000;chunk-signature=" + b"0" * 64 + b"\r\n" + bytes(1 << 20))
expect_error(found, 400, "IncompleteBody", "the limit is")
form = {"content-type": "multipart/form-data; boundary=x", "content-length": "1000000000000"}
expect_error(request("POST", "/vault", form, body=b"--x\r\n" + bytes(1 << 20)), 400, "MaxPostPreDataLengthExceededError")
xml_bytes = {"content-length": str(1 << 40)}
found = request("POST", "/vault?delete", signed("POST", "/vault?delete") | xml_bytes, body=b"<Delete>" + bytes(5 << 20))
expect_error(found, 400, "MaxMessageLengthExceeded")
assert send_raw(b"PUT /vault/a HTTP/1.1\r\n" + b"x: " + b"a" * 300_000 + b"\r\n\r\n")[0] == 431
assert send_raw(b"nonsense\r\n\r\n")[0] == 400
found = request("PUT", "/vault/a", signed("PUT", "/vault/a", {"x-amz-meta-a": "a" * 10_000}) | {"content-length": "0"})
expect_error(found, 400, "MetadataTooLarge")
found = request("PUT", "/vault/" + "a" * 1025, signed("PUT", "/vault/" + "a" * 1025) | {"content-length": "0"})
expect_error(found, 400, "KeyTooLongError")
assert s3.get_object(Bucket="vault", Key="a")["Body"].read() == b"old"

# A client that reuses its connection unless told otherwise can continue after a refusal, with any kind of body.
connection = http.client.HTTPConnection(address.netloc, timeout=60)
for body in (b"small", bytes(1 << 20), iter([b"two", b"chunks"]), bytes(32 << 20), None):
    connection.request("PUT", "/vault/a", body)
    response = connection.getresponse()
    assert response.status == 403 and b"AccessDenied" in response.read()
assert not response.will_close

# Unsupported operations return 501.
for method, query in (("PUT", "replication"), ("PUT", "website"), ("DELETE", "future")):
    found = request(method, f"/vault?{query}", signed(method, f"/vault?{query}") | {"content-length": "0"})
    expect_error(found, 501, "NotImplemented", "is not supported")
print("done")
