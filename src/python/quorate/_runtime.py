"""The interface between the client's logic and its I/O.

The logic is written once, as coroutines that wait only through a `Runtime`. `AsyncioRuntime` suspends them.
`BlockingRuntime` blocks the thread instead, so `run` completes a coroutine in one step, without an event loop.
"""

import json
import random
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from ssl import SSLContext
from typing import Any, Protocol

# Unaffected by `random.seed` and by forks.
RANDOM = random.SystemRandom()


@dataclass(slots=True)
class HttpRequest:
    """One attempt. Its time limits are in seconds, and `connect_timeout` is a part of `timeout`."""

    method: str
    target: str
    body: bytes | None
    headers: dict[str, str]
    timeout: float
    connect_timeout: float
    is_stream: bool = False
    """Whether a response with server-sent events is expected, whose body the time limits do not cover."""

    def __repr__(self) -> str:
        # The headers contain the token.
        return f"<HttpRequest {self.method} {self.target}>"


class Stream(Protocol):
    """The body of a response with server-sent events. It owns its connection."""

    async def read(self, timeout: float) -> bytes:
        """Returns the bytes that have arrived, and none at the end, or raises `NoResponse`."""

    def close(self) -> None:
        """Closes the connection, and so ends a `read`. Any thread may call this."""


@dataclass(slots=True)
class Response:
    """A response with its entire body, or else with `stream`. Look up its headers in lower case."""

    status: int
    reason: str | None
    headers: Mapping[str, str]
    data: bytes
    stream: Stream | None = None

    def json(self) -> Any:
        return json.loads(self.data)


class NoResponse(Exception):
    """A node could not be reached, or did not respond in time. `__cause__` is the error of the HTTP library."""

    def __init__(self, message: str, *, was_sent: bool) -> None:
        super().__init__(message)
        self.was_sent = was_sent


class Connection(Protocol):
    """A connection to one IP address, which is opened on demand and carries one request at a time."""

    tls: SSLContext | None

    def is_reusable(self) -> bool:
        """Returns whether the caller can send another request, which it cannot in a forked child, for example."""

    async def send(self, request: HttpRequest) -> Response:
        """Sends a request at most once and with exactly its target, or raises `NoResponse`."""

    def close(self) -> None: ...


class Task(Protocol):
    """A coroutine that runs in the background."""

    def is_running(self) -> bool: ...

    async def join(self) -> None: ...

    async def cancel(self) -> None:
        """Ends the coroutine if the runtime can interrupt it."""


class Event(Protocol):
    """A flag for which a task can wait."""

    def set(self) -> None: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the flag was set in time."""


class Runtime(Protocol):
    """The operations that wait or start concurrent work."""

    def connection(self, ip: str, port: int, name: str, tls: SSLContext | None) -> Connection:
        """Returns an unopened connection, which will verify the node's certificate against `name`."""

    async def acquire_slot(self, timeout: float) -> Callable[[], None] | None:
        """Waits until another attempt may start. Returns the function that frees its slot, or `None` on timeout."""

    async def sleep(self, seconds: float) -> None: ...

    async def call_blocking[T](self, function: Callable[[], T]) -> T: ...

    async def shield(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine to its end, even if the caller is canceled."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task: ...

    def event(self) -> Event: ...


def starts_stream(request: HttpRequest, status: int, headers: Mapping[str, str]) -> bool:
    return request.is_stream and status == 200 and headers.get("content-type", "").startswith("text/event-stream")


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, and returns its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise TypeError("cannot await a coroutine in the synchronous client; pass a plain function or use AsyncClient")
