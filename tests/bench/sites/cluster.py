"""Server processes in the sites of a `Network`, and clients for them.

A node is named after its site and its number there, such as a1. Each site is a zone. A client connects to a node from
within that node's site.
"""

import contextlib
import http.client
import json
import re
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from network import Network
from sigv4 import Signer

HTTP_PORT = 8000
S3_PORT = 9000
# The longest wait for a response, a command or a condition.
WAIT_SECONDS_MAX = 120

NODE_CONFIG = """
name = "{node}"
data_dir = "{node}"
listen = "{address}"
shards = 1
tls = {{ certificate = "certs/{node}.crt", key = "certs/{node}.key", ca = "certs/ca.crt" }}
http = {{ listen = "127.0.0.1:{http_port}" }}
s3 = {{ listen = "127.0.0.1:{s3_port}", tls = "off", transfer_memory = "256 MiB" }}
[storage]
memory = "16 GiB"
block_cache = "256 MiB"
item_cache = "32 MiB"
write_buffers = "64 MiB"
disk_reserve = "64 MiB"
"""


class Response(NamedTuple):
    """An HTTP response and its latency. The status is 0 if the connection failed."""

    status: int
    headers: dict
    body: bytes
    ms: float

    @property
    def ok(self):
        return 200 <= self.status <= 300


def poll(condition, seconds=WAIT_SECONDS_MAX):
    """Returns whether `condition` became true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


class Cluster:
    """A context manager for a cluster with two nodes in each site, and the bucket `bench`."""

    def __init__(self, program, links, replicas=3):
        self.replicas = replicas
        self.program = program
        self.links = links
        self.servers = {}
        self.token = ""
        self.last_state = ""

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            self.network = stack.enter_context(contextlib.closing(Network(self.links)))
            stack.callback(self.kill_servers)
            self.create()
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def kill_servers(self):
        for server in self.servers.values():
            server.kill()
            server.wait()

    def create(self):
        nodes = [site + number for site in self.network.sites for number in "12"]
        self.run("cert", "ca")
        for role, name in [("admin", "admin"), ("client", "app")]:
            self.run("cert", role, name)
            files = f'certificate = "certs/{name}.crt"\nkey = "certs/{name}.key"\nca = "certs/ca.crt"\n'
            (self.dir / f"{name}.toml").write_text(f'nodes = ["{self.address("a1")}"]\n{files}')
        for node in nodes:
            self.start(node)
        members = [word for node in nodes for word in (f"{node}={self.address(node)}", f"--zone={node}={node[0]}")]
        options = [f"--replicas={self.replicas}", "--partitions=32", "--wait=60s"]
        self.run("cluster", "create", *members, *options)
        self.admin("access", "grant", "app", "write", "table:*", "bucket:*")
        self.token = json.loads(self.admin("access", "token", "add", "app", "--json"))["token"]
        self.s3_key = json.loads(self.admin("access", "key", "add", "app", "--json"))

        def is_ready(node):
            response = self.http("GET", "/readyz", node=node)
            connected = self.metric("quorate_peer_connected", [node])
            self.last_state = f"{node} has {connected:.0f} peers, and /readyz says {response.body}"
            return response.ok and connected >= len(nodes) - 1

        self.wait_for("the nodes to connect", lambda: all(map(is_ready, nodes)))
        self.wait_for("the bucket", lambda: self.s3("PUT", "/bench").ok)

    def start(self, node):
        """Starts a node that is not a member yet."""
        self.run("cert", "node", node, "--host=127.0.0.1")
        ports = {"http_port": HTTP_PORT + int(node[1]), "s3_port": S3_PORT + int(node[1])}
        (self.dir / f"{node}.toml").write_text(NODE_CONFIG.format(node=node, address=self.address(node), **ports))
        with self.network.inside(node[0]), open(self.dir / f"{node}.log", "w") as log:
            command = [self.program, "server", f"--config={node}.toml"]
            self.servers[node] = subprocess.Popen(command, cwd=self.dir, stdout=log, stderr=log)
        self.wait_for(f"{node} to start", lambda: self.http("GET", "/healthz", node=node).status)

    def address(self, node):
        return f"{self.network.address(node[0], node[1])}:7400"

    def wait_for(self, subject, condition):
        """Waits until `condition` is true. Fails with the logs if that takes too long, or if a server exits."""

        def has_exited():
            return any(server.poll() is not None for server in self.servers.values())

        if not poll(lambda: has_exited() or condition()) or has_exited():
            logs = [f"{log.name}:\n{log.read_text()[-2000:]}" for log in sorted(self.dir.glob("*.log"))]
            raise RuntimeError("\n".join([f"failed to wait for {subject}", self.last_state, *logs]))

    def run(self, *arguments):
        """Runs a command in site a, and returns its standard output."""
        with self.network.inside("a"):
            command = [self.program, *arguments]
            result = subprocess.run(command, cwd=self.dir, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX)
        if result.returncode != 0:
            raise RuntimeError(f"quorate {' '.join(arguments)} failed: {result.stdout}{result.stderr}")
        return result.stdout

    def admin(self, *arguments):
        return self.run("--profile=admin.toml", *arguments)

    def metric(self, name, nodes=None):
        """Returns the sum of a metric over its labels and over `nodes`, which defaults to all."""
        pages = [self.http("GET", "/metrics", node=node).body.decode() for node in nodes or self.servers]
        return sum(float(value) for page in pages for value in re.findall(rf"(?m)^{name}(?:{{.*}})? (\S+)$", page))

    def http(self, method, path, body=None, headers=(), node="a1"):
        headers = {"Authorization": f"Bearer {self.token}", **dict(headers)}
        return self.send(node[0], HTTP_PORT + int(node[1]), method, path, body, headers)

    def s3(self, method, path, body=None):
        """Sends a request to a1, with AWS Signature Version 4 and an unsigned body."""
        signer = Signer(self.s3_key["access_key"], self.s3_key["secret_key"], "s3")
        return self.send("a", S3_PORT + 1, method, path, body, signer.sign(method, path, {"host": "127.0.0.1"}, b""))

    def send(self, site, port, method, path, body, headers):
        """Sends one request on a new connection. Nothing is retried."""
        start = time.monotonic()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS_MAX)) as connection:
            try:
                with self.network.inside(site):
                    connection.connect()
                connection.request(method, path, body, headers)
                response = connection.getresponse()
                result = (response.status, response.headers, response.read())
            except (OSError, http.client.HTTPException) as error:
                result = (0, {}, repr(error).encode())
        return Response(*result, (time.monotonic() - start) * 1000)
