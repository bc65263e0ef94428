"""Runs those of moto's DynamoDB tests that its authors have verified against AWS.

Usage: python-moto moto_suite.py [PYTEST_ARGUMENT...], with an endpoint and an access key in the environment. The tests
delete all tables of that endpoint.

This file is also a pytest plugin, which switches the mock off, so that the tests reach the endpoint. A test in
`REFUSED` must fail, and the server must have refused the listed parameter or operation by name. All others must pass.
"""

import contextlib
import fnmatch
import os
import sys

import boto3
import botocore.client
import pytest
from botocore.exceptions import ClientError
from moto.core.models import MockAWS

# Modules that are not run. Exports, imports and resource policies are refused, as `audit.py` shows, and their tests
# need S3 or STS. The last module tests moto's own server.
OTHER_SERVICES = ["dynamodb_export_table", "dynamodb_import_table", "dynamodb_resource_policy", "server"]
# Maps the name that the server refuses to patterns for the tests that need it.
REFUSED = {"ExecuteStatement": "test_dynamodb_statements.py::*"}
# Tests that expect a scan to return the partition key "A" before "B". AWS promises no order, and here it depends on the
# table's random ID. Each attempt creates a new table, so it has an even chance.
ORDER_DEPENDENT = ["test_scan_with_alternating_hash_keys", "test_scan_with_numeric_range_key"]
ORDER_ATTEMPTS = 30

# The messages of the errors that the server has returned during the current test.
errors = []
call = botocore.client.BaseClient._make_api_call


def recording_call(client, operation, arguments):
    try:
        return call(client, operation, arguments)
    except ClientError as error:
        errors.append(str(error))
        raise


def refused_name(test):
    """Returns the key of `REFUSED` that lists the test, or `None`."""

    def is_match(pattern):
        return fnmatch.fnmatchcase(test.nodeid.split("[")[0], f"*[:/]{pattern}")

    return next((name for name, patterns in REFUSED.items() if any(map(is_match, patterns.split()))), None)


class Plugin:
    def __init__(self):
        self.client = boto3.client("dynamodb")

    def pytest_runtest_logstart(self):
        errors.clear()

    @pytest.hookimpl(tryfirst=True)
    def pytest_pyfunc_call(self, pyfuncitem):
        """Returns `True` if the test has passed. Otherwise pytest runs it, which is the last attempt."""
        for _ in range(ORDER_ATTEMPTS if pyfuncitem.name in ORDER_DEPENDENT else 0):
            with contextlib.suppress(AssertionError):
                pyfuncitem.obj()
                return True
        return None

    @pytest.fixture(autouse=True)
    def delete_new_tables(self):
        """Some tests use fixed names. The tables that a class has created for all its tests remain."""
        before = set(self.client.list_tables()["TableNames"])
        yield
        for name in set(self.client.list_tables()["TableNames"]) - before:
            if self.client.describe_table(TableName=name)["Table"]["DeletionProtectionEnabled"]:
                self.client.update_table(TableName=name, DeletionProtectionEnabled=False)
            self.client.delete_table(TableName=name)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        name = refused_name(item)
        # The exception is needed if the setup of the class failed during an earlier test.
        messages = [*errors, str(call.excinfo.value)] if call.excinfo else []
        if report.failed and name and any(f"{name} is not supported by Quorate" in message for message in messages):
            report.outcome, report.wasxfail = "skipped", f"{name} is refused"
        elif report.skipped:
            report.outcome, report.longrepr = "failed", f"the test skipped itself: {report.longrepr}"
        elif name and report.passed and report.when == "call":
            report.outcome, report.longrepr = "failed", f"the test passed, but {name} was expected to be refused"
        return report


# With the mock off, a request to any other service would otherwise go to AWS.
os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL_DYNAMODB"]
assert os.environ["AWS_ENDPOINT_URL"].startswith("http://127."), "the endpoint must be on this machine"
MockAWS.start = MockAWS.stop = lambda *arguments, **options: None
botocore.client.BaseClient._make_api_call = recording_call
# `.ci/deps` unpacks the tests into the Python environment.
os.chdir(sys.prefix)
arguments = ["-m", "aws_verified", "-q", "--tb=short", "--color=no", "-p", "no:warnings", "-p", "no:cacheprovider"]
arguments += [f"--ignore=tests/test_dynamodb/test_{name}.py" for name in OTHER_SERVICES]
sys.exit(pytest.main([*arguments, *sys.argv[1:], "tests/test_dynamodb"], plugins=[Plugin()]))
