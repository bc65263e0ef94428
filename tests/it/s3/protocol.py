"""Checks addressing, presigned URLs, XML and HTTP semantics. Only the first endpoint has the domain s3.example.test."""

import base64
import hashlib
import http.client
import re
import select
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlsplit

from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from client import access_key, client, endpoint, endpoints, secret_key

s3 = client()


def send(method, url, headers=(), body=b"", node=0):
    """Sends a request to a node, whatever the host name in the URL. The response has its body in `data`."""
    url = urlsplit(url)
    connection = http.client.HTTPConnection(urlsplit(endpoints[node]).netloc, timeout=60)
    headers = {name: value.encode() for name, value in dict(headers, Host=url.netloc).items()}
    connection.request(method, url._replace(scheme="", netloc="").geturl(), body, headers)
    response = connection.getresponse()
    response.data = response.read()
    connection.close()
    return response


def signed(method, url, headers=(), body=b"", node=0, signer=S3SigV4Auth, added=()):
    url = endpoint + url if url.startswith("/") else url
    request = AWSRequest(method, url, dict(headers), body if signer is S3SigV4Auth else None)
    signer(Credentials(access_key, secret_key), "s3", "us-east-1").add_auth(request)
    return send(method, request.url, dict(request.headers) | dict(added), body, node)


def presigned(method, url, **options):
    return signed(method, url, signer=S3SigV4QueryAuth, **options)


def expect(response, status, text=""):
    assert response.status == status and text.encode() in response.data, (response.status, response.data)
    return response


def read(bucket, key):
    return s3.get_object(Bucket=bucket, Key=key)["Body"].read()


def keys(bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def virtual_hosted_request_acts_on_its_own_bucket_or_is_refused():
    host = "http://mine.s3.example.test"
    s3.put_object(Bucket="other", Key="x", Body=b"theirs")
    for method, path, status in (("PUT", "/other/x", 200), ("DELETE", "/empty", 204), ("GET", "/?list-type=2", 200)):
        expect(signed(method, host + path, node=1), 400, "s3.domain")
        expect(signed(method, host + path), status)
    expect(signed("GET", host + "/", node=1), 400, "s3.domain")
    assert keys("mine") == ["other/x"] and read("other", "x") == b"theirs" and keys("empty") == []
    for node in (0, 1):
        expect(signed("GET", "http://node-1.example.test/other/x", node=node), 200, "theirs")
        expect(send("GET", "http://node-1.example.test/_health", node=node), 200)
    expect(signed("GET", host + "/_health"), 404, "NoSuchKey")


def presigned_url_cannot_be_modified():
    for version in ("s3", "s3v4"):
        for style in ("path", "virtual"):
            signer = client("http://s3.example.test", signature_version=version, s3={"addressing_style": style})
            url = signer.generate_presigned_url("put_object", {"Bucket": "mine", "Key": "a b+"})
            expect(send("PUT", url, body=url.encode()), 200)
            expect(send("DELETE", url), 403)
            expect(send("PUT", url, {"x-amz-copy-source": "other/x"}), 403)
            for edited in (url.replace("mine", "other", 1), url.replace("Expires=", "Expires=1")):
                expect(send("PUT", edited), 403, "SignatureDoesNotMatch")
            for added in ("X-Amz-Copy-Source=other/x", "x-amz-meta-a=1", "acl"):
                expect(send("PUT", f"{url}&{added}"), 403, "SignatureDoesNotMatch")
            assert read("mine", "a b+") == url.encode()
            listing = send("GET", signer.generate_presigned_url("list_objects_v2", {"Bucket": "other"}))
            expect(listing, *((200, "<Key>x<") if version == "s3v4" else (400, "version 4")))
    url = client(signature_version="s3").generate_presigned_url("get_object", {"Bucket": "other", "Key": "x"}, -60)
    expect(send("GET", url), 403, "expired")


def malformed_signature_is_refused_before_it_is_computed():
    url = client(signature_version="s3v4").generate_presigned_url("get_object", {"Bucket": "other", "Key": "x"})
    expect(send("GET", url.replace("SignedHeaders=host", "SignedHeaders=host;a;a"), {"a": "a"}), 400, "each once")
    for old, new in (("HMAC-SHA256", "HMAC-SHA512"), ("%2Fs3%2F", "%2Fec2%2F"), ("Date=2", "Date=-")):
        expect(send("GET", url.replace(old, new)), 400)
    source = "x-amz-copy-source"
    expect(presigned("PUT", "/mine/c", headers={source: "other/x"}, added={source: "other/x\u00a0"}), 400, "whitespace")


def one_presigned_url_cannot_start_unlimited_uploads():
    url = s3.generate_presigned_url("put_object", {"Bucket": "mine", "Key": "held"}).removeprefix(endpoint)
    held = [http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=60) for _ in range(17)]
    for connection in held:
        connection.request("PUT", url, headers={"content-length": str(8 << 20)})
    answered, _, _ = select.select([connection.sock for connection in held], [], [], 60)
    assert [stream.recv(12) for stream in answered] == [b"HTTP/1.1 503"]
    expect(presigned("PUT", "/mine/a", body=b"hello"), 200)
    for connection in held:
        connection.close()


def presigned_parameters_act_as_headers():
    expect(presigned("PUT", "/mine/a?X-Amz-Meta-Owner=ann", body=b"hello"), 200)
    assert s3.head_object(Bucket="mine", Key="a")["Metadata"] == {"owner": "ann"}
    expect(presigned("PUT", "/mine/b?x-amz-copy-source=mine%2Fa"), 200, "CopyObjectResult")
    expect(presigned("PUT", "/mine/b?x-amz-copy-source=mine%2Fa", added={"x-amz-copy-source": "other/x"}), 400)
    expect(presigned("PUT", "/mine/b?x-amz-checksum-crc32=NhCmhg%3D%3D", body=b"other"), 400, "BadDigest")
    expect(presigned("PUT", "/mine/b?x-amz-object-lock-mode=COMPLIANCE"), 501, "x-amz-object-lock-mode")
    assert read("mine", "b") == b"hello"
    placeholder = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"
    expect(presigned("PUT", f"/mine/b?{placeholder}", body=b"other"), 200)


def copy_onto_itself_does_not_undo_a_change_of_tags():
    name = {"Bucket": "mine", "Key": "large"}
    s3.put_object(**name, Body=bytes(8 << 20))
    with ThreadPoolExecutor(1) as pool:
        headers = {"x-amz-copy-source": "mine/large", "x-amz-metadata-directive": "REPLACE"}
        copy = pool.submit(signed, "PUT", "/mine/large", headers)
        for number in range(3):
            tags = [{"Key": "number", "Value": str(number)}]
            s3.put_object_tagging(**name, Tagging={"TagSet": tags})
        assert copy.result().status in (200, 503)
    assert s3.get_object_tagging(**name)["TagSet"] == tags


def every_key_survives_xml():
    names = sorted(["a", "a<b", " a ", "a\r\n", "a\n", "\x01\x7f\x85\ufffe\U0001f600", "]]>&amp;'\""])
    for name in names:
        s3.put_object(Bucket="names", Key=name, Body=b"")
    pages = s3.get_paginator("list_object_versions").paginate(Bucket="names", PaginationConfig={"PageSize": 2})
    assert list(pages.search("Versions[].[Key, VersionId, IsLatest]")) == [[name, "null", True] for name in names]

    def delete(key, **headers):
        return signed("POST", "/names?delete", headers, b"<Delete><Object>%s</Object></Delete>" % key)

    wrong_md5 = base64.b64encode(hashlib.md5().digest()).decode()
    for header in ({"content-md5": wrong_md5}, {"x-amz-checksum-crc32": "AAAAAA=="}):
        expect(delete(b"<Key>a</Key>", **header), 400, "BadDigest")
    expect(delete(b"<Key>a</Key><IfOlder>1</IfOlder>"), 400, "IfOlder")
    expect(delete(b"<Key>a<![CDATA[<b]]></Key>"), 200)
    names.remove("a<b")
    listing = signed("GET", "/names").data
    assert min(listing) >= 0x20, listing
    for element in re.findall(b"<Key>.*?</Key>", listing):
        assert keys("names") == names
        expect(delete(element), 200, element.decode())
        names.pop(0)
    assert keys("names") == []


def harmless_requests_are_accepted():
    for name, value in (
        ("expires", "0"),
        ("content-disposition", 'attachment; filename="\u00e4.txt"'),
        ("content-disposition", "attachment; filename*=UTF-8''" + quote("\u4e2d" * 500)),
    ):
        expect(signed("PUT", "/mine/k", {name: value, "x-amz-tagging": ""}, added={"x-amz-cf-id": "x"}), 200)
        assert signed("HEAD", "/mine/k").headers[name].encode("latin-1") == value.encode()
    for query in ("uploads&key-marker=&upload-id-marker=", "list-type=2&continuation-token=&delimiter=", "marker="):
        expect(signed("GET", f"/mine?{query}"), 200)


def headers_of_a_read_have_the_spelling_of_aws_and_can_be_sent_back():
    s3.put_object(Bucket="mine", Key="k", Body=b"hello", Metadata={"color": "red"}, Tagging="a=b")
    headers = dict(signed("HEAD", "/mine/k").headers)
    assert {"Content-Length", "Content-Type", "Date", "ETag", "Last-Modified", "x-amz-meta-color"} <= set(headers)
    del headers["Date"]
    expect(signed("PUT", "/mine/k", headers, b"other"), 200)


def reads_follow_rfc_9110():
    etag = s3.put_object(Bucket="mine", Key="k", Body=b"hello", CacheControl="max-age=9")["ETag"]
    for method in ("GET", "HEAD"):
        cached = expect(signed(method, "/mine/k", {"if-none-match": f'"x", W/{etag}', "range": "bytes=9-"}), 304)
        assert (cached.headers["etag"], cached.headers["cache-control"]) == (etag, "max-age=9")
        assert expect(signed(method, "/mine/k", {"range": "bytes=9-"}), 416).headers["content-range"] == "bytes */5"
        assert expect(signed(method, "/mine/k", {"range": "bytes=3-9"}), 206).headers["content-length"] == "2"
        expect(signed(method, "/mine/k", {"range": "bytes=3-1", "if-unmodified-since": "never"}), 200)
        assert signed(method, "/mine/k?response-expires=0").headers["expires"] == "0"
        expect(signed(method, "/mine/k?response-content-type=a%0Ab"), 400)
    missing = signed("GET", "/mine/none")
    expect(missing, 404, f"<RequestId>{missing.headers['x-amz-request-id']}</RequestId>")


for bucket in ("mine", "other", "empty", "names"):
    s3.create_bucket(Bucket=bucket)
virtual_hosted_request_acts_on_its_own_bucket_or_is_refused()
presigned_url_cannot_be_modified()
malformed_signature_is_refused_before_it_is_computed()
one_presigned_url_cannot_start_unlimited_uploads()
presigned_parameters_act_as_headers()
copy_onto_itself_does_not_undo_a_change_of_tags()
every_key_survives_xml()
harmless_requests_are_accepted()
headers_of_a_read_have_the_spelling_of_aws_and_can_be_sent_back()
reads_follow_rfc_9110()
print("done")
