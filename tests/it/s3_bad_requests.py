"""Whoever means harm at the S3 door: python3 s3_bad_requests.py ENDPOINT ACCESS_KEY SECRET_KEY"""

import datetime
import hashlib
import socket
import time
import xml.etree.ElementTree
from urllib.parse import urlsplit

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_client import access_key, client, endpoint, secret_key

address = urlsplit(endpoint)
s3 = client(signature_version="s3v4", retries={"max_attempts": 0})


def say(head, body=b"", ends=False):
    """Sends bytes as they are; the status and S3's code of the answer, and its text."""
    with socket.create_connection((address.hostname, address.port), timeout=60) as stream:
        try:
            stream.sendall(head + body)
            if ends:
                stream.shutdown(socket.SHUT_WR)
        except (BrokenPipeError, ConnectionResetError):
            pass
        answer = b""
        while b"</Error>" not in answer:
            more = stream.recv(65536)
            if not more:
                break
            answer += more
    if ends and not answer:
        return 0, "", ""
    assert answer, "the connection ended without a word"
    head, _, body = answer.partition(b"\r\n\r\n")
    status = int(head.split()[1])
    if status < 300:
        return status, "", ""
    error = xml.etree.ElementTree.fromstring(body[body.index(b"<?xml") :])
    return status, error.findtext("Code"), error.findtext("Message")


def request(method, path, headers=(), **how):
    lines = [f"{method} {path} HTTP/1.1", f"host: {address.netloc}", "connection: close"]
    lines += [f"{name}: {value}" for name, value in dict(headers).items() if name.lower() != "host"]
    return say(("\r\n".join(lines) + "\r\n\r\n").encode(), **how)


def signed(method, path, headers=(), digest="UNSIGNED-PAYLOAD"):
    headers = dict(headers) | {"host": address.netloc, "x-amz-content-sha256": digest}
    asked = AWSRequest(method=method, url=endpoint + path, headers=headers)
    signer = S3SigV4Auth(Credentials(access_key, secret_key), "s3", "us-east-1")
    signer.payload = lambda request: digest
    signer.add_auth(asked)
    return dict(asked.headers)


def refused(found, status, code, *words):
    assert found[:2] == (status, code) and all(word in found[2] for word in words), found


s3.create_bucket(Bucket="vault")
s3.put_object(Bucket="vault", Key="a", Body=b"old")

# Nobody comes in without a signature of a key that is there, and of now.
refused(request("GET", "/vault/a"), 403, "AccessDenied", "quorate s3 key add")
refused(request("GET", "/vault/a", {"authorization": "nonsense"}), 400, "InvalidRequest")
refused(request("GET", "/vault/a", {"authorization": f"AWS {access_key}:c2ln", "date": "x"}), 400, "InvalidRequest", "version 4")
refused(request("GET", "/vault/a", signed("GET", "/vault/b")), 403, "SignatureDoesNotMatch")
refused(request("PUT", "/vault/a", signed("GET", "/vault/a")), 403, "SignatureDoesNotMatch")
now = datetime.datetime.now(datetime.timezone.utc)
headers = signed("GET", "/vault/a")
old = (now - datetime.timedelta(hours=1)).strftime("%Y%m%dT%H%M%SZ")
# The credential scope must name the same day as the timestamp, which is yesterday during the first hour of a day.
scope = headers["Authorization"].replace(f"/{headers['X-Amz-Date'][:8]}/", f"/{old[:8]}/")
stale = headers | {"X-Amz-Date": old, "Authorization": scope}
refused(request("GET", "/vault/a", stale), 403, "RequestTimeTooSkewed")
assert request("GET", "/vault/a", headers)[0] == 200

# A link has an end, and nothing can be added to it.
link = s3.generate_presigned_url("get_object", Params={"Bucket": "vault", "Key": "a"}, ExpiresIn=1)
until = time.monotonic() + 30
while (found := request("GET", link.removeprefix(endpoint)))[0] == 200 and time.monotonic() < until:
    time.sleep(0.1)
refused(found, 403, "AccessDenied", "expired")
link = s3.generate_presigned_url("get_object", Params={"Bucket": "vault", "Key": "a"}, ExpiresIn=8 * 86400)
refused(request("GET", link.removeprefix(endpoint)), 400, "InvalidRequest", "604800")
link = s3.generate_presigned_url("put_object", Params={"Bucket": "vault", "Key": "mine"}).removeprefix(endpoint)
refused(request("PUT", link, {"x-amz-copy-source": "/vault/a", "content-length": "0"}), 403, "AccessDenied", "x-amz-copy-source")

# Bodies that are not what was said, too long to hold, or never end: the old object stays.
length = {"content-length": "3"}
right = hashlib.sha256(b"new").hexdigest()


def put(digest, sent=length, ends=False, **more):
    return request("PUT", "/vault/a", signed("PUT", "/vault/a", more, digest) | sent, body=b"bad", ends=ends)


refused(put(right), 400, "BadDigest")
refused(put("UNSIGNED-PAYLOAD", **{"content-md5": "AAAAAAAAAAAAAAAAAAAAAA=="}), 400, "BadDigest", "content-md5")
refused(put("UNSIGNED-PAYLOAD", **{"x-amz-checksum-crc32": "AAAAAA=="}), 400, "BadDigest", "x-amz-checksum-crc32")
assert put("UNSIGNED-PAYLOAD", {"content-length": "1000000"}, ends=True)[0] in (0, 400)
chunked = signed("PUT", "/vault/a", {"x-amz-decoded-content-length": str(1 << 40)}, "STREAMING-AWS4-HMAC-SHA256-PAYLOAD")
chunked |= {"content-length": str(1 << 41)}
found = request("PUT", "/vault/a", chunked, body=b"e8d4a51000;chunk-signature=" + b"0" * 64 + b"\r\n" + bytes(1 << 20))
refused(found, 400, "IncompleteBody", "the limit is")
form = {"content-type": "multipart/form-data; boundary=x", "content-length": "1000000000000"}
refused(request("POST", "/vault", form, body=b"--x\r\n" + bytes(1 << 20)), 501, "NotImplemented", "forms")
xml_bytes = {"content-length": str(1 << 40)}
found = request("POST", "/vault?delete", signed("POST", "/vault?delete") | xml_bytes, body=b"<Delete>" + bytes(5 << 20))
refused(found, 400, "MaxMessageLengthExceeded")
refused(say(b"PUT /vault/a HTTP/1.1\r\n" + b"x: " + b"a" * 300_000 + b"\r\n\r\n"), 431, "RequestHeaderSectionTooLarge")
refused(say(b"nonsense\r\n\r\n"), 400, "InvalidRequest")
found = request("PUT", "/vault/a", signed("PUT", "/vault/a", {"x-amz-meta-a": "a" * 10_000}) | {"content-length": "0"})
refused(found, 400, "MetadataTooLarge")
found = request("PUT", "/vault/" + "a" * 1025, signed("PUT", "/vault/" + "a" * 1025) | {"content-length": "0"})
refused(found, 400, "KeyTooLongError")
assert s3.get_object(Bucket="vault", Key="a")["Body"].read() == b"old"

# What is not there says so.
for method, query in (("PUT", "policy"), ("PUT", "versioning"), ("PUT", "lifecycle"), ("GET", "cors"), ("PUT", "tagging")):
    found = request(method, f"/vault?{query}", signed(method, f"/vault?{query}") | {"content-length": "0"})
    refused(found, 501, "NotImplemented", "this server does not have it")
print("done")
