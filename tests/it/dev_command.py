"""Uses `quorate dev` as a test suite would. dev_command.rs starts it, and exports the variables of `aws.env`."""

import os
import urllib.error
import urllib.request

import boto3
import botocore.config
import botocore.exceptions
import urllib3

ENDPOINT = os.environ["AWS_ENDPOINT_URL_S3"]


def client(service, key, secret, signature=None):
    config = botocore.config.Config(signature_version=signature, retries={"total_max_attempts": 1})
    credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret, "aws_session_token": "place/holder"}
    return boto3.client(service, config=config, **credentials)


def get(url):
    try:
        return urllib.request.urlopen(url).read()
    except urllib.error.HTTPError as error:
        return error.code


def error_code(call):
    try:
        call()
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"]


assert {"private", "minio"} <= {bucket["Name"] for bucket in boto3.client("s3").list_buckets()["Buckets"]}
for key, secret in ("a", "b"), ("minioadmin", "minioadmin"), ("local", "not: needed"):
    client("dynamodb", key, secret).list_tables()
    client("dynamodbstreams", key, secret).list_streams()
    assert error_code(client("dynamodb", key, "wrong").list_tables) == "InvalidSignatureException"
    assert error_code(client("s3", key, "wrong").list_buckets) == "SignatureDoesNotMatch"
    client("s3", key, secret).put_object(Bucket="private", Key=key, Body=b"put", ServerSideEncryption="AES256")
    for signature in "s3", "s3v4":
        s3 = client("s3", key, secret, signature)
        form = s3.generate_presigned_post("private", key)
        fields = form["fields"] | {"file": ("name", signature)}
        assert urllib3.PoolManager().request("POST", form["url"], fields=fields).status == 204
        assert get(s3.generate_presigned_url("get_object", {"Bucket": "private", "Key": key})) == signature.encode()
assert get(f"{ENDPOINT}/private/a") == 403

# Only unsigned requests for the health checks are answered in place of the bucket `minio`.
s3 = boto3.client("s3")
for key in "health/live", "picture":
    s3.put_object(Bucket="minio", Key=key, Body=b"object")
assert get(f"{ENDPOINT}/minio/picture") == b"object"
assert s3.get_object(Bucket="minio", Key="health/live")["Body"].read() == b"object"
assert get(s3.generate_presigned_url("get_object", {"Bucket": "minio", "Key": "health/live"})) == b"object"
for path in "live", "ready", "cluster", "cluster/read", "cluster?maintenance=true":
    assert get(f"{ENDPOINT}/minio/health/{path}") == b"", path
