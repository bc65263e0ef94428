"""A small S3 client, for the requests that `quorate bench` does not make."""

import http.client
import time
from urllib.parse import urlsplit

from sites.sigv4 import Signer

from clusters import ObjectStore

# The source address of all requests, which tells them from the traffic between the nodes.
CLIENT_HOST = "127.0.6.1"
TIMEOUT_SECONDS = 30
POLL_SECONDS = 0.05


class S3Client:
    """A client with one connection per node. Like `quorate bench`, it uses them in turn and does not sign bodies."""

    def __init__(self, store: ObjectStore, credentials: dict[str, str]) -> None:
        self.signer = Signer(credentials["AWS_ACCESS_KEY_ID"], credentials["AWS_SECRET_ACCESS_KEY"], "s3")
        self.connections: list[http.client.HTTPConnection] = []
        context = store.tls_context()
        source = (CLIENT_HOST, 0)
        for endpoint in store.s3_endpoints:
            host = urlsplit(endpoint).netloc
            self.connections.append(
                http.client.HTTPSConnection(host, timeout=TIMEOUT_SECONDS, source_address=source, context=context)
                if context
                else http.client.HTTPConnection(host, timeout=TIMEOUT_SECONDS, source_address=source)
            )

    def close(self) -> None:
        for connection in self.connections:
            connection.close()

    def create_bucket(self, path: str) -> None:
        """Creates a bucket, and waits until every node knows it. Garage answers before its last node does."""
        self.send("PUT", path, b"", {})
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while any(self.exchange("GET", path, b"", {})[0] != 200 for _ in range(len(self.connections))):
            if time.monotonic() > deadline:
                raise RuntimeError(f"a node still lacks the bucket {path} after {TIMEOUT_SECONDS} s")
            time.sleep(POLL_SECONDS)

    def put(self, path: str, body: bytes) -> None:
        self.send("PUT", path, body, {})

    def copy(self, source: str, path: str) -> None:
        # A copy can fail after its status is sent.
        if b"<CopyObjectResult" not in (reply := self.send("PUT", path, b"", {"x-amz-copy-source": source})):
            raise RuntimeError(f"failed to copy {source}: {reply!r}")

    def get(self, path: str) -> bytes:
        return self.send("GET", path, b"", {})

    def send(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        status, reply = self.exchange(method, path, body, headers)
        if status != 200:
            raise RuntimeError(f"{method} {path} failed with status {status}: {reply!r}")
        return reply

    def exchange(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
        """Sends a request to the next node, and returns the status and the body of its response."""
        connection = self.connections.pop(0)
        self.connections.append(connection)
        headers = headers | {"host": f"{connection.host}:{connection.port}"}
        connection.request(method, path, body, self.signer.sign(method, path, headers, body))
        response = connection.getresponse()
        return response.status, response.read()
