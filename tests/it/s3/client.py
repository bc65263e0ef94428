"""The boto3 client shared by the S3 test scripts. Usage: python3 SCRIPT ENDPOINT... ACCESS_KEY SECRET_KEY"""

import pathlib
import re
import sys

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

*endpoints, access_key, secret_key = sys.argv[1:]
endpoint = endpoints[0]


def client(endpoint=endpoint, **config):
    return boto3.client(
        "s3",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id=access_key,
        aws_secret_access_key=secret_key,
        config=Config(**{"retries": {"max_attempts": 2}, **config}),
    )


def response_of(call, *arguments, **named):
    """Returns the response to a request, which has an `Error` if the request has failed."""
    try:
        return call(*arguments, **named)
    except ClientError as error:
        return error.response


def refused(code, call, **arguments):
    """Checks that a request fails with a code. Returns the metadata of the response."""
    response = response_of(call, **arguments)
    assert response.get("Error", {}).get("Code") == code, f"expected {code} for {arguments}: {response}"
    return response["ResponseMetadata"]


def supported_operations():
    """Returns the operations in the compatibility table of the manual."""
    manual = (pathlib.Path(__file__).parents[3] / "src/docs/guide/s3.md").read_text()
    table = manual.split("\n## Operations\n")[1].split("\n#")[0]
    return re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE)))
