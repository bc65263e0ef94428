"""Connections to the nodes.

The pools hold urllib3's connections directly. Its own pools normalize paths, hold mutexes that a fork can leave locked,
and do not always show whether a request was sent. Threads share only deques here, whose operations are atomic.
"""

import ipaddress
import os
import random
import re
import ssl
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from http.client import HTTPException
from typing import NoReturn
from urllib.parse import urlsplit

from urllib3 import BaseHTTPResponse
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError

# The idle connections per node. A listener accepts 1,024 from all clients together.
IDLE_MAX = 64
# The seconds after which a client changes nodes without a failure, so that a restarted node regains its share.
ROTATION_INTERVAL = 60
# Unaffected by `random.seed` and by forks.
RANDOM = random.SystemRandom()


class NoResponse(Exception):
    """A node could not be reached, or did not respond in time."""

    def __init__(self, message: str, *, was_sent: bool) -> None:
        super().__init__(message)
        self.was_sent = was_sent


class Node:
    """The address of a node, and the idle connections to it."""

    def __init__(self, url: str, tls: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        if not parts.hostname or not re.fullmatch(r"https?://[^/?#@]+/?", url):
            # The URL is not quoted, because it may contain credentials.
            raise ValueError("invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a path")
        if tls is not None and parts.scheme != "https":
            raise ValueError(f"cannot use a CA or certificate with {url}, which is unencrypted; use https")
        self.url = url
        self._tls = (tls or ssl.create_default_context()) if parts.scheme == "https" else None
        self._address = parts.hostname, parts.port or (443 if self._tls else 80)
        self._idle: deque[HTTPConnection] = deque()

    def is_confidential(self) -> bool:
        """Returns whether requests are encrypted or stay on this machine."""
        try:
            return self._tls is not None or ipaddress.ip_address(self._address[0]).is_loopback
        except ValueError:
            return self._address[0] == "localhost"

    def send(
        self, method: str, target: str, body: bytes | None, headers: dict[str, str], deadline: float
    ) -> BaseHTTPResponse:
        """Sends one request and reads its entire response."""
        connection, was_sent = self._take_connection(), False
        try:
            if connection.is_closed:
                connection.timeout = _time_until(deadline)
                connection.connect()
            connection.timeout = _time_until(deadline)
            was_sent = True
            connection.request(method, target, body, headers)
            connection.timeout = _time_until(deadline)
            response = connection.getresponse()
            # `http.client` takes the end of the stream for the end of the headers, and then reports an empty body.
            if "Content-Length" not in response.headers and not response.chunked:
                raise HTTPException(f"HTTP status {response.status} came without a length, so it may be truncated")
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError | HTTPException | HTTPError):
                raise NoResponse(f"no response from {self.url}: {error}", was_sent=was_sent) from error
            raise
        if len(self._idle) < IDLE_MAX:
            self._idle.append(connection)
        else:
            connection.close()
        return response

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _take_connection(self) -> HTTPConnection:
        with suppress(IndexError):
            while not (connection := self._idle.pop()).is_connected:
                connection.close()
            return connection
        return HTTPSConnection(*self._address, ssl_context=self._tls) if self._tls else HTTPConnection(*self._address)


class Transport:
    """The state that all requests of a client share."""

    def __init__(
        self, urls: Sequence[str], tls: ssl.SSLContext | None, token: str | None, marks_attempts: bool
    ) -> None:
        self.nodes = [Node(url, tls) for url in urls]
        if not self.nodes:
            raise ValueError("no URL was given; pass that of at least one node")
        self._marks_attempts = marks_attempts
        self.headers: dict[str, str] = {}
        if token is not None:
            # The error of `http.client` for an invalid header would quote the token.
            if not re.fullmatch(r"[!-~]+", token):
                raise ValueError("invalid token; it must be printable ASCII, without spaces or line breaks")
            if not all(node.is_confidential() for node in self.nodes):
                raise ValueError("cannot send a token unencrypted to another machine; use https")
            self.headers["Authorization"] = f"Bearer {token}"
        self._decided_ids: deque[str] = deque()
        self._pid = os.getpid()
        self.skip(RANDOM.choice(self.nodes))

    def __reduce__(self) -> NoReturn:
        # A copy would contain the token, and would generate the same write IDs.
        raise TypeError("cannot pickle or copy a client; create another one")

    def current(self) -> Node:
        """Returns the node at which requests start."""
        self._detect_fork()
        if time.monotonic() > self._rotate_at:
            self.skip(self._current)
        return self._current

    def skip(self, node: Node) -> Node:
        """Makes the successor of `node` the current node, and returns it."""
        successor = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]
        self._current: Node = successor
        self._rotate_at: float = time.monotonic() + ROTATION_INTERVAL
        return successor

    def attempt_header(self, attempt: int) -> dict[str, str]:
        """Returns the header that numbers an attempt of a write, unless the client omits it."""
        return {"Quorate-Attempt": str(attempt)} if self._marks_attempts else {}

    def new_cas_id(self) -> str:
        """Returns a write ID for a `.cas` table: a sequence number that starts with the time, and a caller.

        An item keeps one receipt per recent caller, so reusing callers keeps a busy counter small.
        """
        self._detect_fork()
        now = time.time_ns() // 1_000_000 << 16
        try:
            last = self._decided_ids.pop()
        except IndexError:
            return f"{now:016x}{os.urandom(8).hex()}"
        return f"{max(now, int(last[:16], 16) + 1):016x}{last[16:]}"

    def release_cas_id(self, write_id: str) -> None:
        """Allows the caller of a decided write to be used again, which will replace that write's receipt."""
        self._decided_ids.append(write_id)

    def close(self) -> None:
        for node in self.nodes:
            node.close()

    def _detect_fork(self) -> None:
        # Unlike `os.register_at_fork`, this also covers servers that fork in C. Closing the child's descriptors sends
        # nothing, so the parent keeps its connections.
        if self._pid != os.getpid():
            self.close()
            self._decided_ids.clear()
            self.skip(RANDOM.choice(self.nodes))
            self._pid = os.getpid()


def _time_until(deadline: float) -> float:
    # Zero would make the socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)
