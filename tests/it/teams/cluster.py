"""The cluster and the clients of the scripts in this directory. Usage of each: python-aws SCRIPT PROGRAM"""

import json
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

import boto3
import urllib3
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

ROOT = pathlib.Path(__file__).resolve().parents[3]
PROGRAM = os.path.abspath(sys.argv[1])
PORTS = {"control": 7400, "http": 7480, "s3": 7490, "sts": 7490, "dynamodb": 7491}
REGION = "us-east-1"
WAIT_SECONDS = 120
SCRIPT_SECONDS = 360
HTTP = urllib3.PoolManager(retries=False, timeout=WAIT_SECONDS)

# No client or node may use the user's accounts, proxies or roots, or ask a metadata service for credentials.
for variable in list(os.environ):
    if variable.upper().endswith("_PROXY") or variable.startswith(("AWS_", "QUORATE_", "RUST_LOG", "SSL_CERT_")):
        del os.environ[variable]
os.environ |= {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull, "BOTO_CONFIG": os.devnull}
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


class Key(NamedTuple):
    """An access key, or with a token, a session."""

    id: str
    secret: str
    token: str | None = None


def role(principal):
    return f"arn:aws:iam::000000000000:role/{principal}"


def statement(effect, actions, resource, **more):
    arn = resource if resource == "*" else f"arn:aws:s3:::{resource}"
    return {"Effect": effect, "Action": actions, "Resource": arn, **more}


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def response_of(call, **arguments):
    """Returns the response to a request, which has an `Error` if the request has failed."""
    try:
        return call(**arguments)
    except ClientError as error:
        return error.response


def error_code(call, **arguments):
    """Returns the code of a request's error, or `None` if it succeeds."""
    return response_of(call, **arguments).get("Error", {}).get("Code")


def refused(code, call, **arguments):
    """Checks that a request fails with a code. Returns the message."""
    try:
        call(**arguments)
    except ClientError as error:
        assert error.response["Error"]["Code"] == code, f"expected {code} for {arguments}: {error}"
        return error.response["Error"]["Message"]
    raise AssertionError(f"expected {code} for {arguments}, but the request has succeeded")


def post_form(form, content=b"form", file_name="file"):
    return HTTP.request("POST", form["url"], fields=form["fields"] | {"file": (file_name, content)})


def wait_for(what, check):
    """Returns the first true result of `check`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := check()):
        assert time.monotonic() < deadline, f"timeout: {what}"
        time.sleep(0.05)
    return result


def stop_script(number, _frame):
    raise TimeoutError(f"stopped by {signal.Signals(number).name}")


class Cluster:
    """Nodes in a temporary directory, which is the current one while they run.

    `network` keeps the loopback addresses of different scripts apart. In the end, no log may have one of `secrets`.
    """

    def __init__(self, network, nodes=1, tls="off"):
        self.hosts = [f"127.{network}.{os.getpid() % 256}.{node + 1}" for node in range(nodes)]
        self.nodes = range(nodes)
        self.tls = tls
        self.environment = {}
        self.processes = []
        self.secrets = set()
        self.clients = {}

    def __enter__(self):
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="quorate-it-teams-"))
        os.chdir(self.directory)
        os.environ |= {"HOME": str(self.directory), "QUORATE_PROFILE": str(self.directory / "certs/admin.toml")}
        for number in signal.SIGALRM, signal.SIGTERM:
            signal.signal(number, stop_script)
        signal.alarm(SCRIPT_SECONDS)
        return self

    def __exit__(self, failure, *_):
        self.kill()
        logs = {path.name: path.read_text() for path in sorted(self.directory.glob("n*.log"))}
        shutil.rmtree(self.directory)
        if failure:
            for name in (f"n{node + 1}.log" for node in self.nodes):
                print(f"--- the end of {name}", *logs.get(name, "").splitlines()[-30:], sep="\n", file=sys.stderr)
            return
        for name, text in logs.items():
            # The end of a token is its signature, and would also be in a token that was shortened or escaped.
            leaked = [secret for secret in self.secrets if secret[-20:] in text]
            assert not leaked, f"{name} has a secret or a token: {leaked}"
        print("done")

    def create(self):
        members = " ".join(f"n{node + 1}={self.address('control', node)}" for node in self.nodes)
        self.run(f"config init {members} --s3 --dynamodb")
        # The profile's own timeout is too short for a busy machine.
        profile = pathlib.Path("certs/admin.toml")
        profile.write_text(profile.read_text().replace('timeout = "2s"', 'timeout = "60s"'))
        for node in self.nodes:
            name = f"n{node + 1}"
            pathlib.Path(f"{name}.toml").write_text(f"""
                name = "{name}"
                data_dir = "{name}"
                listen = "{self.address("control", node)}"
                shards = 1
                durability = "os"
                tls = {{ certificate = "certs/{name}.crt", key = "certs/{name}.key", ca = "certs/ca.crt" }}
                http = {{ listen = "{self.address("http", node)}" }}
                s3 = {{ listen = "{self.address("s3", node)}", tls = "{self.tls}" }}
                dynamodb = {{ listen = "{self.address("dynamodb", node)}", tls = "{self.tls}" }}
                log = {{ access_file = "{name}-access.log" }}
                [storage]
                block_cache = "32 MiB"
                item_cache = "64 MiB"
                write_buffers = "64 MiB"
                disk_reserve = "64 MiB"
                encrypted = true
            """)
        self.start()
        self.run(f"cluster create {members} --partitions 16 --timeout 60s --wait 1m")
        self.wait_ready()

    def start(self):
        for node in self.nodes:
            with open(f"n{node + 1}.log", "a") as log:
                command = [PROGRAM, "server", "--config", f"n{node + 1}.toml"]
                environment = os.environ | self.environment
                del environment["QUORATE_PROFILE"]
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=environment))
        for node in self.nodes:
            wait_for(f"n{node + 1} listens", lambda node=node: self.monitor(node, "/healthz"))

    def kill(self):
        while self.processes:
            process = self.processes.pop()
            process.kill()
            process.wait()

    def wait_ready(self):
        for node in self.nodes:
            wait_for(f"n{node + 1} is ready", lambda node=node: self.monitor(node, "/readyz"))

    def monitor(self, node, path):
        """Returns the response of a node's HTTP listener if it has status 200."""
        assert self.processes[node].poll() is None, f"n{node + 1} has exited"
        try:
            response = HTTP.request("GET", f"http://{self.address('http', node)}{path}")
        except urllib3.exceptions.HTTPError:
            return None
        return response if response.status == 200 else None

    def metric(self, name, *labels):
        """Returns the sum of the samples that have all of `labels`, on all nodes."""
        lines = [line for node in self.nodes for line in self.monitor(node, "/metrics").data.decode().splitlines()]
        samples = [line for line in lines if line.startswith((name + "{", name + " "))]
        return sum(float(line.split()[-1]) for line in samples if all(label in line for label in labels))

    def access_log(self, node, **fields):
        """Waits for a line with these fields in a node's access log, and returns it."""

        def find():
            *lines, _unfinished = pathlib.Path(f"n{node + 1}-access.log").read_text().split("\n")
            return next((line for line in map(json.loads, lines) if fields.items() <= line.items()), None)

        return wait_for(f"the access log has {fields}", find)

    def run(self, line):
        """Runs a command as the administrator, and returns its output."""
        result = subprocess.run([PROGRAM, *shlex.split(line)], capture_output=True, text=True)
        assert result.returncode == 0, f"quorate {line}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
        return result.stdout

    def address(self, service, node=0):
        return f"{self.hosts[node]}:{PORTS[service]}"

    def url(self, service, node=0):
        return f"{'http' if self.tls == 'off' else 'https'}://{self.address(service, node)}"

    def add_key(self, principal, grant=None):
        """Returns a new key of a principal, who also gets a grant such as `read bucket:lake`."""
        if grant:
            self.run(f"access grant {principal} {grant}")
        key = json.loads(self.run(f"access key add {principal} --json"))
        self.secrets.add(key["secret_key"])
        return Key(key["access_key"], key["secret_key"])

    def session_of(self, response):
        """Returns the session in a response of STS."""
        key = Key(*map(response["Credentials"].get, ["AccessKeyId", "SecretAccessKey", "SessionToken"]))
        self.secrets |= {key.secret, key.token}
        return key

    def assume(self, key, principal, document=None, node=0, name="test"):
        """Starts a session, with a policy if there is a `document`."""
        arguments = {"RoleArn": role(principal), "RoleSessionName": name} | ({"Policy": document} if document else {})
        return self.session_of(self.client("sts", key, node).assume_role(**arguments))

    def client(self, service, key, node=0, listener=None, **config):
        """Returns a boto3 client that never retries."""
        identity = (service, key, node, listener, *config.items())
        if identity not in self.clients:
            self.clients[identity] = boto3.client(
                service,
                REGION,
                endpoint_url=self.url(listener or service, node),
                verify="certs/ca.crt",
                config=Config(retries={"total_max_attempts": 1}, **config),
                aws_access_key_id=key.id,
                aws_secret_access_key=key.secret,
                aws_session_token=key.token,
            )
        return self.clients[identity]

    def send(self, service, key, method, path, body=b"", headers=None, node=0):
        """Sends a signed request without the checks and the headers of a client."""
        request = AWSRequest(method, self.url(service, node) + path, headers, body)
        (S3SigV4Auth if service == "s3" else SigV4Auth)(Credentials(*key), service, REGION).add_auth(request)
        return HTTP.request(method, request.url, body=body, headers=dict(request.headers))

    def dynamodb(self, key, operation, request, headers=None, node=0):
        """Returns the code of the error, or `None`, and the body. boto3 lacks some of the refused operations."""
        is_stream = operation in ("DescribeStream", "GetRecords", "GetShardIterator", "ListStreams")
        target = f"DynamoDB{'Streams' if is_stream else ''}_20120810.{operation}"
        headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": target} | (headers or {})
        response = self.send("dynamodb", key, "POST", "/", json.dumps(request).encode(), headers, node)
        body = json.loads(response.data or "{}")
        return None if response.status == 200 else body["__type"].rpartition("#")[2], body


def table(name, **more):
    """Returns the request that creates a DynamoDB table whose key is the string `id`."""
    return {
        "TableName": name,
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
        "BillingMode": "PAY_PER_REQUEST",
        **more,
    }
