"""Runs moto's S3 tests. Usage, in an empty directory: python3 moto_suite.py ENDPOINT ACCESS_KEY SECRET_KEY

Moto is a mock of AWS, so its tests describe what S3 clients expect. A failing test is reported as skipped, with the
reason, if one of its calls returned 501 or if `EXPECTED_FAILURES` lists it. A listed test that passes counts as a
failure.
"""

import contextlib
import functools
import os
import subprocess
import sys
import uuid

MOTO = "5.2.7"
PACKAGES = [f"moto[s3]=={MOTO}", "pytest==8.4.2", "freezegun==1.5.5", "flask", "flask-cors"]
TESTS = f"moto-{MOTO}/tests/test_s3"

# Modules that test moto itself by starting its server or inspecting its internal state.
MOTO_INTERNAL = ["multiple_accounts_server", "s3_bucket_policy", "s3_config", "s3_file_handles", "s3_utils", "server"]
BY_NAME = "buckets are listed by name, as in Amazon S3"
# Maps each reason to the names of the tests that fail because of it.
EXPECTED_FAILURES = {
    "a number beyond 32 bits is rejected with a generic parse error": "test_multipart_list_parts_invalid_argument",
    "the server has a single region and accepts any name for it": """
        test_create_bucket_with_wrong_location_constraint test_create_bucket_in_regions_from_us_east_1
        test_create_bucket_duplicate
        test_create_bucket_account_regional_namespace test_create_bucket_account_regional_namespace_other_region
        test_create_bucket_account_regional_namespace_invalid_name test_bucket_location_nondefault
        test_s3_location_should_error_outside_useast1 test_bucket_create_force_us_east_1
        test_bucket_create_empty_location_constraint_non_standard_region_should_return_error""",
    "unsigned requests are rejected": """
        test_s3_object_in_private_bucket test_upload_data_without_content_type test_options_request_on_service_root""",
    "a presigned URL is valid only for the signed method and headers, as in Amazon S3": """
        test_streaming_upload_from_file_to_presigned_url test_upload_from_file_to_presigned_url
        test_generate_presigned_url_on_multipart_upload_without_acl""",
    "the test changes the client's clock": "test_last_modified test_restore_key test_restore_key_transition",
    "an invalid range returns an error, not the entire object": "test_ranged_get test_head_object_with_range_header",
    "a copy range must be written bytes=0-3, as in Amazon S3, not 0-3": """
        test_multipart_upload_with_copy_key test_multipart_etag_quotes_stripped""",
    "an ETag with only one of its two quotes is rejected": "test_put_object_if_match",
    "a listing echoes its request parameters even if they are empty": "test_list_objects_truncated_response",
    # These tests use random bucket names, so they pass whenever creation order and name order happen to agree.
    BY_NAME: "test_list_buckets test_list_buckets_with_max_buckets",
    "bucket names have no underscores, as in Amazon S3": "test_list_object_versions_with_delimiter_for_deleted_objects",
    "the header is x-amz-request-id, as in Amazon S3": "test_s3_returns_requestid",
    "part numbers must be ascending and at least 1, as in Amazon S3": """
        test_multipart_upload_out_of_order test_multipart_wrong_partnumber""",
    "aborting an upload requires its object key, as in Amazon S3": "test_list_multiparts",
    "a multipart object has no stored checksum": """
        test_multipart_upload_checksum_has_composite_suffix test_multipart_response_contains_checksum_attributes
        test_get_and_head_object_by_part_number_with_checksum""",
}


def main(endpoint, access_key, secret_key):
    """Fetches moto and its tests, and runs them with this file as their plugin."""
    python, source = os.path.abspath("moto/bin/python3"), f"moto-{MOTO}.tar.gz"
    subprocess.run([sys.executable, "-m", "venv", "moto"], check=True)
    subprocess.run([python, "-m", "pip", "install", "--quiet", "setuptools", "wheel", *PACKAGES], check=True)
    # Only the source distribution contains the tests.
    fetch = ["download", "--quiet", "--no-deps", "--no-build-isolation", "--no-binary=moto", f"moto=={MOTO}"]
    subprocess.run([python, "-m", "pip", *fetch], check=True)
    subprocess.run(["tar", "-xf", source], check=True)
    environment = os.environ | {
        "PYTHONPATH": os.path.dirname(os.path.abspath(__file__)),
        "AWS_ACCESS_KEY_ID": access_key,
        "AWS_SECRET_ACCESS_KEY": secret_key,
        "AWS_DEFAULT_REGION": "us-east-1",
        "TEST_SERVER_MODE": "true",
        "TEST_SERVER_MODE_ENDPOINT": endpoint,
    }
    run = [python, "-m", "pytest", "-p", "moto_suite", "-p", "no:warnings", "-q", "-rsf", "--tb=short", "--color=no"]
    run += [f"--ignore=test_s3/test_{name}.py" for name in MOTO_INTERNAL]
    subprocess.run([*run, "test_s3"], cwd=os.path.dirname(TESTS), env=environment, stdout=sys.stderr, check=True)
    print("done")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

# The rest of this file is the pytest plugin.

import boto3  # noqa: E402
import botocore.client  # noqa: E402
import botocore.exceptions  # noqa: E402
import moto  # noqa: E402
import pytest  # noqa: E402
import requests  # noqa: E402

ENDPOINT = os.environ["TEST_SERVER_MODE_ENDPOINT"]
# The calls of the current test that returned 501.
unsupported = set()
real = {"client": boto3.client, "resource": boto3.resource}


def connect(which, service, *arguments, **kwargs):
    """Returns a boto3 client or resource that connects to Quorate instead of AWS."""
    if service != "s3":
        pytest.skip(f"the test uses another service: {service}")
    return real[which](service, *arguments, **{"endpoint_url": ENDPOINT, **kwargs})


def force_delete_bucket(client, bucket):
    for page in client.get_paginator("list_objects_v2").paginate(Bucket=bucket):
        for found in page.get("Contents", []):
            client.delete_object(Bucket=bucket, Key=found["Key"])
    for upload in client.list_multipart_uploads(Bucket=bucket).get("Uploads", []):
        client.abort_multipart_upload(Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"])
    client.delete_bucket(Bucket=bucket)


class CleanServer(contextlib.ContextDecorator):
    """A replacement for `mock_aws` that deletes all buckets before each test."""

    depth = 0

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *error):
        self.stop()

    def start(self, reset=True):
        CleanServer.depth += 1
        if CleanServer.depth == 1:
            client = real["client"]("s3", endpoint_url=ENDPOINT)
            for bucket in client.list_buckets()["Buckets"]:
                force_delete_bucket(client, bucket["Name"])

    def stop(self, remove_data=True):
        CleanServer.depth -= 1


def mock_aws(function=None, config=None):
    return CleanServer()(function) if callable(function) else CleanServer()


def with_bucket(function):
    """Replaces `s3_aws_verified`, which needs bucket tagging."""

    @functools.wraps(function)
    def run(**kwargs):
        with CleanServer():
            name = str(uuid.uuid4())
            boto3.client("s3").create_bucket(Bucket=name)
            return function(**kwargs, bucket_name=name)

    return run


boto3.client = functools.partial(connect, "client")
boto3.resource = functools.partial(connect, "resource")
moto.mock_aws = mock_aws
sys.path.insert(0, os.path.dirname(os.getcwd()))
import tests.test_s3  # noqa: E402

tests.test_s3.s3_aws_verified = with_bucket
call = botocore.client.BaseClient._make_api_call
send = requests.Session.send


def recording_call(self, operation, arguments):
    try:
        response = call(self, operation, arguments)
    except botocore.exceptions.ClientError as error:
        if error.response["ResponseMetadata"].get("HTTPStatusCode") == 501:
            unsupported.add(error.response["Error"].get("Message", operation))
        raise
    unsupported.update(error["Message"] for error in response.get("Errors", []) if error["Code"] == "NotImplemented")
    return response


def recording_send(self, request, **kwargs):
    response = send(self, request, **kwargs)
    if response.status_code == 501:
        unsupported.add(f"{request.method} {request.path_url}")
    return response


botocore.client.BaseClient._make_api_call = recording_call
requests.Session.send = recording_send


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    name = pyfuncitem.originalname
    reason = next((reason for reason, names in EXPECTED_FAILURES.items() if name in names.split()), None)
    unsupported.clear()
    try:
        result = yield
    except (Exception, pytest.fail.Exception):
        if unsupported:
            pytest.skip("501: " + "; ".join(sorted(unsupported)))
        if reason:
            pytest.skip(reason)
        raise
    finally:
        CleanServer.depth = 0
    if reason and reason != BY_NAME and not hasattr(pyfuncitem, "callspec"):
        pytest.fail(f"the test passed but was expected to fail because {reason}")
    return result
