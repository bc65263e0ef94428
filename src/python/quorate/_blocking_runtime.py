"""Blocking I/O with `http.client` and threads.

The pools of HTTP libraries normalize paths, hold mutexes that a fork can leave locked, and do not always show whether
a request was sent.
"""

import os
import selectors
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from ssl import SSLContext, SSLSocket, SSLWantReadError, SSLWantWriteError
from typing import Any

from ._runtime import HttpRequest, NoResponse, Response, run, starts_stream

# The most bytes of a stream that are read at once.
READ_BYTES_MAX = 65_536

# One guard per process ID, because a server that forks in C runs no hooks and may leave the parent's guard locked.
_fork_guards: dict[int, threading.RLock] = {}


def _fork_guard() -> threading.RLock:
    """Returns a mutex that delays `os.fork`."""
    return _fork_guards.setdefault(os.getpid(), threading.RLock())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: _fork_guard().acquire(),
        after_in_parent=lambda: _fork_guard().release(),
        after_in_child=_fork_guards.clear,
    )


def _handshake(sock: SSLSocket, timeout: float) -> None:
    """Runs a TLS handshake. Its steps take OpenSSL's global locks, which a fork would leave locked in the child."""
    deadline = time.monotonic() + timeout
    sock.setblocking(False)
    while True:
        try:
            with _fork_guard():
                return sock.do_handshake()
        except (SSLWantReadError, SSLWantWriteError) as error:
            event = selectors.EVENT_READ if isinstance(error, SSLWantReadError) else selectors.EVENT_WRITE
        with selectors.DefaultSelector() as selector:
            selector.register(sock, event)
            if not selector.select(deadline - time.monotonic()):
                raise TimeoutError("the TLS handshake timed out")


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
                    http.sock = self.tls.wrap_socket(
                        http.sock, server_hostname=self._name, do_handshake_on_connect=False
                    )
                    try:
                        _handshake(http.sock, request.connect_timeout)
                    except BaseException:
                        http.close()
                        raise
            http.sock.settimeout(_time_until(deadline))
            was_sent = True
            http.request(request.method, request.target, request.body, request.headers)
            http.sock.settimeout(_time_until(deadline))
            sock = http.sock
            response = http.getresponse()
            headers = {name.lower(): value for name, value in response.headers.raw_items()}
            if starts_stream(request, response.status, headers):
                return Response(response.status, response.reason, headers, b"", BlockingStream(sock, response))
            with response:
                return Response(response.status, response.reason, headers, response.read())
        except (OSError, HTTPException) as error:
            raise NoResponse(str(error), was_sent=was_sent) from error

    def close(self) -> None:
        # Closing a forked child's descriptor sends nothing, so the parent keeps its connection.
        self._http.close()


class BlockingStream:
    def __init__(self, sock: socket.socket, response: HTTPResponse) -> None:
        self._socket = sock
        self._response = response
        self._pid = os.getpid()
        self._is_reading = False
        self._is_closed = False

    async def read(self, timeout: float) -> bytes:
        self._is_reading = True
        try:
            if self._is_closed or self._pid != os.getpid():
                return b""
            self._socket.settimeout(_time_until(time.monotonic() + timeout))
            return self._response.read1(READ_BYTES_MAX)
        except BaseException as error:
            # Even a `KeyboardInterrupt` may have consumed a part of the framing.
            self._is_closed = True
            if isinstance(error, OSError | HTTPException):
                raise NoResponse(str(error), was_sent=True) from error
            raise
        finally:
            self._is_reading = False
            if self._is_closed:
                self.close()

    def close(self) -> None:
        self._is_closed = True
        if not self._is_reading:
            self._response.close()
            self._socket.close()
        elif self._pid == os.getpid():
            # This wakes the reader, which then closes. `SSLSocket.shutdown` would remove the TLS state that it uses.
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)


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

    async def call_blocking[T](self, function: Callable[[], T]) -> T:
        return function()

    async def shield(self, coroutine: Coroutine[Any, Any, None]) -> None:
        await coroutine


def _time_until(deadline: float) -> float:
    # Zero would make the socket non-blocking.
    return max(deadline - time.monotonic(), 0.001)
