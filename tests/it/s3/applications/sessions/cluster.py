"""The cluster of the scripts in this directory. Usage, after `.ci/deps sessions`: python-sessions SCRIPT PROGRAM

PROGRAM is the `quorate` binary. A script runs in namespaces that have only a loopback device, so no client can reach a
metadata service or AWS, and no process outlives the script.
"""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time

import boto3
from botocore.exceptions import ClientError

sys.path.append(str(pathlib.Path(__file__).resolve().parents[4] / "bench"))

from alternatives.clusters import HOSTS, Quorate
from sites.namespaces import restart_in_namespaces

SCRIPTS = pathlib.Path(__file__).resolve().parent
# The directory in which `.ci/deps` has installed the programs.
INSTALLED = pathlib.Path(sys.prefix).parent
PLAIN_ENDPOINT = f"http://{HOSTS[0]}:7490"
TLS_ENDPOINT = f"https://{HOSTS[1]}:7490"
BUCKET = "lake"
START_SECONDS_MAX = 180


def role_arn(principal):
    return f"arn:aws:iam::000000000000:role/{principal}"


def s3_client(credentials):
    """Returns a client for credentials in the form of environment variables."""
    return boto3.client("s3", **{name.lower(): value for name, value in credentials.items()})


def expect_denied(call, **arguments):
    try:
        call(Bucket=BUCKET, **arguments)
    except ClientError as error:
        assert error.response["Error"]["Code"] == "AccessDenied", error.response
    else:
        raise AssertionError(f"{call.__name__} was allowed with {arguments}")


def run(*command, **variables):
    """Runs a command with further environment variables. The result has both of its outputs in `stdout`."""
    environment = os.environ | variables
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def expect_success(result):
    assert result.returncode == 0, f"{result.args} failed:\n{result.stdout}"
    return result.stdout


def start_server(name, command, probe):
    """Starts a program, and returns the result of `probe` as soon as that raises no `OSError`."""
    log = pathlib.Path(f"{name}.log")
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    deadline = time.monotonic() + START_SECONDS_MAX
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            return probe()
        time.sleep(0.2)
    raise AssertionError(f"{name} did not start")


class Cluster(Quorate):
    """Three nodes, of which the second serves S3 over TLS."""

    def create(self, program):
        self.run(program, "cert", "--dir=public", "ca")
        self.run(program, "cert", "--dir=public", "node", "web", f"--host={HOSTS[1]}")
        self.admin_key = super().create(program)
        del self.admin_key["QUORATE_TOKEN"]

    def command(self, node):
        tls = ["QUORATE_S3_TLS=files", "QUORATE_S3_CERTIFICATE=public/web.crt", "QUORATE_S3_KEY=public/web.key"]
        return ["env", *(tls if node == 1 else []), *super().command(node)]

    def access(self, line):
        return self.run(self.program, "--profile=admin.toml", "access", *line.split())

    def new_key(self, principal, resource):
        """Lets a principal write to a resource, and returns a key of it as environment variables."""
        self.access(f"grant {principal} write {resource}")
        key = json.loads(self.access(f"key add {principal} --json"))
        return {"AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"]}


def isolate(directory):
    """Changes to `directory`, and replaces the environment with one that names the cluster and has no credentials."""
    path = f"{INSTALLED}/bin:{os.environ['PATH']}"
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(directory), AWS_EC2_METADATA_DISABLED="true", AWS_ENDPOINT_URL=PLAIN_ENDPOINT)
    os.environ.update(dict.fromkeys(["AWS_REGION", "AWS_DEFAULT_REGION"], "us-east-1"))
    os.environ.update(dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"], os.devnull))
    os.environ.update(dict.fromkeys(["AWS_CA_BUNDLE", "SSL_CERT_FILE"], str(directory / "public/ca.crt")))


def main(test):
    """Calls `test` with a new cluster that has an empty bucket. Prints the end of each log if it fails."""
    [program] = map(os.path.abspath, sys.argv[1:])
    restart_in_namespaces()
    expect_success(run("ip", "link", "set", "lo", "up"))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as parent:
        directory = pathlib.Path(parent, "cluster")
        with contextlib.closing(Cluster(directory, waits_for_fsync=False)) as cluster:
            isolate(directory)
            try:
                cluster.create(program)
                s3_client(cluster.admin_key).create_bucket(Bucket=BUCKET)
                test(cluster)
            except Exception:
                print(run("tail", "--lines=20", *directory.glob("*.log")).stdout, file=sys.stderr)
                raise
    print("done")
