"""Runs moto's S3 tests. Usage, in an empty directory: python3 moto_suite.py ENDPOINT ACCESS_KEY SECRET_KEY

Moto is a mock of AWS, so its tests describe what S3 clients expect. A failing test is reported as skipped, with the
reason, if the server refused a feature in `UNSUPPORTED` or if `EXPECTED_FAILURES` lists the test. A listed test that
passes counts as a failure.
"""

import contextlib
import functools
import os
import re
import subprocess
import sys
import uuid

MOTO = "5.2.7"
PACKAGES = [f"moto[s3]=={MOTO}", "pytest==8.4.2", "freezegun==1.5.5", "flask", "flask-cors"]
TESTS = f"moto-{MOTO}/tests/test_s3"

# Modules that test moto itself by starting its server or inspecting its internal state.
MOTO_INTERNAL = ["multiple_accounts_server", "s3_auth", "s3_config", "s3_file_handles", "s3_utils", "server"]
# Tests that skip themselves for any server, although they work with a real one.
FORCED = ["test_generate_presigned_url_for_multipart_upload", "test_root_dir_with_empty_name_works"]
# Maps features from src/docs/guide/s3.md#unsupported-features to a pattern for the messages that refuse them.
UNSUPPORTED = {
    "suspending versioning": "in VersioningConfiguration",
    "object lock": "object-lock",
    "server-side encryption": "[Ee]ncryption",
    "website hosting": "website",
    "notifications": "in NotificationConfiguration",
    "storage classes": r"x-amz-storage-class|\?restore|Transition in Rule",
    "accounts and regions": "x-amz-bucket-namespace|bucket-region",
    "other policies and ACLs": "a policy can only|x-amz-acl|x-amz-grant-|a Grant of|on an object",
    "services around the store": r"\?(inventory|replication|select)|in (Accelerate|BucketLogging)",
}
BY_NAME = "buckets are listed by name, as in Amazon S3"
# Maps each reason to the names of the tests that fail because of it.
EXPECTED_FAILURES = {
    "the server has a single region and accepts any name for it": """
        test_create_bucket_with_wrong_location_constraint test_create_bucket_in_regions_from_us_east_1
        test_create_bucket_duplicate test_bucket_location_nondefault
        test_s3_location_should_error_outside_useast1 test_bucket_create_force_us_east_1
        test_bucket_create_empty_location_constraint_non_standard_region_should_return_error""",
    "the test sends unsigned requests to moto's own port": """
        test_upload_data_without_content_type test_options_request_on_service_root""",
    "the code of a denial is AccessDenied, as in Amazon S3, not 403": "test_s3_object_in_private_bucket",
    "a bucket ACL does not make objects readable, as in Amazon S3": "test_s3_object_in_public_bucket",
    "the policy of a form must cover each field, as in Amazon S3": "test_object_acl_with_presigned_post",
    "a lifecycle rule needs an action, as in Amazon S3": """
        test_lifecycle_delete test_lifecycle_empty_configuration test_lifecycle_multi""",
    "a lifecycle rule needs no filter, as in MinIO": "test_lifecycle_with_filters",
    "an empty Range is refused instead of selecting the whole object": """
        test_request_partial_content_without_specifying_range_should_return_full_object""",
    "a checksum is returned with its type, as in Amazon S3": "test_get_attributes_checksum",
    "x-amz-object-attributes is required, as in Amazon S3": "test_get_attributes_last_modified",
    "an empty continuation token starts a listing, like any other empty marker": """
        test_list_objects_v2_common_invalid_continuation_token""",
    "a presigned URL is valid only for the signed method and headers, as in Amazon S3": """
        test_streaming_upload_from_file_to_presigned_url test_upload_from_file_to_presigned_url
        test_generate_presigned_url_on_multipart_upload_without_acl""",
    "the test changes the client's clock": "test_last_modified test_restore_key test_restore_key_transition",
    "a copy range must be written bytes=0-3, as in Amazon S3, not 0-3": """
        test_multipart_upload_with_copy_key test_multipart_etag_quotes_stripped""",
    "an ETag with only one of its two quotes is rejected": "test_put_object_if_match",
    "StartAfter is returned whenever it was sent, as the API reference says": """
        test_list_objects_v2_truncated_response_start_after""",
    "a listing has a Prefix even if it is empty, as in Amazon S3": "test_list_objects_truncated_response",
    # These tests use random bucket names, so they pass whenever creation order and name order happen to agree.
    BY_NAME: "test_list_buckets test_list_buckets_with_max_buckets",
    "bucket names have no underscores, as in Amazon S3": "test_list_object_versions_with_delimiter_for_deleted_objects",
    "the header is x-amz-request-id, as in Amazon S3": "test_s3_returns_requestid",
    "part numbers must be ascending and at least 1, as in Amazon S3": """
        test_multipart_upload_out_of_order test_multipart_wrong_partnumber""",
    "aborting an upload requires its object key, as in Amazon S3": "test_list_multiparts",
    "parts must have the checksum algorithm of their upload, as in Amazon S3": """
        test_multipart_upload_checksum_has_composite_suffix""",
    "a setting is read back as it was set": "test_suspending_acceleration_on_not_configured_bucket_does_nothing",
    "ExpiredObjectDeleteMarker=false asks for nothing, so it may accompany Days": "test_lifecycle_with_eodm",
    "a reserved tag of a bucket gets the same message as that of an object": "test_put_bucket_tagging",
    "a malformed version ID is InvalidArgument, as in Amazon S3": "test_get_unknown_version_should_throw_specific_error",
    "the refusal of a copy onto itself has its own message, with the remedy": "test_copy_object_in_place_with_versioning",
    "the message for a refused document names the cause": "test_complete_multipart_with_empty_partlist",
    "an error names its Resource, as the API reference says": """
        test_put_object_tagging_on_earliest_version test_put_object_tagging_on_both_version""",
    "the test ends with a request to AWS Config": "test_public_access_block",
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
# The messages with which the server has refused features during the current test.
refusals = []
real = {"client": boto3.client, "resource": boto3.resource}


def connect(which, service, *arguments, **kwargs):
    """Returns a boto3 client or resource that connects to Quorate instead of AWS."""
    if service != "s3":
        pytest.skip(f"the test uses another service: {service}")
    return real[which](service, *arguments, **{"endpoint_url": ENDPOINT, **kwargs})


def force_delete_bucket(client, bucket):
    for page in client.get_paginator("list_object_versions").paginate(Bucket=bucket):
        for found in page.get("Versions", []) + page.get("DeleteMarkers", []):
            client.delete_object(Bucket=bucket, Key=found["Key"], VersionId=found["VersionId"])
    for upload in client.list_multipart_uploads(Bucket=bucket).get("Uploads", []):
        client.abort_multipart_upload(Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"])
    client.delete_bucket(Bucket=bucket)


def pytest_runtest_setup(item):
    client = real["client"]("s3", endpoint_url=ENDPOINT)
    for bucket in client.list_buckets()["Buckets"]:
        force_delete_bucket(client, bucket["Name"])
    moto.settings.TEST_DECORATOR_MODE = item.name in FORCED


class NoMock(contextlib.nullcontext):
    """A decorator and context manager that does nothing."""

    def __call__(self, decorated):
        return decorated


def mock_aws(decorated=None, config=None):
    return decorated or NoMock()


def with_bucket(function):
    """Replaces `s3_aws_verified`, which needs bucket tagging."""

    @functools.wraps(function)
    def run(**kwargs):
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
        return call(self, operation, arguments)
    except botocore.exceptions.ClientError as error:
        if error.response["Error"]["Code"] in ("NotImplemented", "MalformedPolicy"):
            refusals.append(error.response["Error"]["Message"])
        raise


def recording_send(self, request, **kwargs):
    response = send(self, request, **kwargs)
    if response.status_code == 501:
        refusals.append(response.text)
    return response


botocore.client.BaseClient._make_api_call = recording_call
requests.Session.send = recording_send


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    name = pyfuncitem.originalname
    reason = next((reason for reason, names in EXPECTED_FAILURES.items() if name in names.split()), None)
    refusals.clear()
    try:
        result = yield
    except (Exception, pytest.fail.Exception):
        for feature, pattern in UNSUPPORTED.items():
            if re.search(pattern, " ".join(refusals)):
                pytest.skip(f"not supported: {feature}")
        if reason:
            pytest.skip(reason)
        raise
    if reason and reason != BY_NAME and not hasattr(pyfuncitem, "callspec"):
        pytest.fail(f"the test passed but was expected to fail because {reason}")
    return result
