"""Blocking I/O with `http.client` and threads.

The pools of HTTP libraries normalize paths, hold mutexes that a fork can leave locked, and do not always show whether
a request was sent.
"""

import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from http.client import HTTPConnection, HTTPException
from ssl import SSLContext, SSLWantReadError
from typing import Any

from ._runtime import HttpRequest, NoResponse, Response, T, run


class BlockingConnection:
    def __init__(self, ip: str, port: int, name: str, tls: SSLContext | None) -> None:
        self.tls = tls
        self._name = name
        self._pid = os.getpid()
        self._http = HTTPConnection(ip, port)

    def is_reusable(self) -> bool:
        if self._pid != os.getpid() or self._http.sock is None:
            return False
        try:
            # An idle connection is readable only if the node has closed it.
            self._http.sock.setblocking(False)
            self._http.sock.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | SSLWantReadError)
        return False

    async def send(self, request: HttpRequest) -> Response:
        http = self._http
        deadline = time.monotonic() + request.timeout
        was_sent = False
        try:
            if http.sock is None:
                http.sock = socket.create_connection((http.host, http.port), request.connect_timeout)
                http.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self.tls is not None:
                    http.sock = self.tls.wrap_socket(http.sock, server_hostname=self._name)
            http.sock.settimeout(_time_until(deadline))
            was_sent = True
            http.request(request.method, request.target, request.body, request.headers)
            http.sock.settimeout(_time_until(deadline))
            with http.getresponse() as response:
                headers = {name.lower(): value for name, value in response.headers.raw_items()}
                return Response(response.status, response.reason, headers, response.read())
        except (OSError, HTTPException) as error:
            raise NoResponse(str(error), was_sent=was_sent) from error

    def close(self) -> None:
        # Closing a forked child's descriptor sends nothing, so the parent keeps its connection.
        self._http.close()


class ThreadTask:
    def __init__(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        self._thread = threading.Thread(target=run, args=[coroutine], name=name, daemon=True)
        self._thread.start()

    def is_running(self) -> bool:
        return self._thread.is_alive()

    async def join(self) -> None:
        self._thread.join()

    async def cancel(self) -> None:
        """Leaves the thread to end by itself."""


class ThreadEvent:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class BlockingRuntime:
    """The `Runtime` of `Client`. None of its coroutines suspends."""

    connection = BlockingConnection
    spawn = ThreadTask
    event = ThreadEvent

    async def acquire_slot(self, timeout: float) -> Callable[[], None]:
        # The application's threads already limit the number of connections.
        return lambda: None

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def call_blocking(self, function: Callable[[], T]) -> T:
        return function()

    async def shield(self, coroutine: Coroutine[Any, Any, None]) -> None:
        await coroutine


def _time_until(deadline: float) -> float:
    # Zero would make the socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)
