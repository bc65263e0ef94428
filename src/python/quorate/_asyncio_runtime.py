"""Asynchronous I/O with aiohttp, which is imported only when an `AsyncClient` is created.

This uses aiohttp's protocol layer, which parses the responses of one connection. Its sessions send a PUT or DELETE
again if a connection breaks, do not show whether a request was sent, and cost more than the rest of this client.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from ssl import SSLContext
from typing import Any

from ._runtime import HttpRequest, NoResponse, Response, starts_stream

try:
    from aiohttp import ClientError, EofStream, StreamReader
    from aiohttp.client_proto import ResponseHandler
    from aiohttp.http import HttpProcessingError
except ImportError as error:
    raise ImportError("AsyncClient needs aiohttp; install this package as quorate[asyncio]") from error

# The concurrent attempts of a client. Tasks are cheap, but a listener accepts 1,024 connections from all clients.
ATTEMPTS_MAX = 64
# The limit of `http.client`. aiohttp's default is too small for the largest contexts.
HEADER_BYTES_MAX = 65_536

IO_ERRORS = (OSError, ClientError, EofStream, HttpProcessingError)


class AsyncioConnection:
    def __init__(self, ip: str, port: int, name: str, tls: SSLContext | None) -> None:
        self.tls = tls
        self._ip = ip
        self._port = port
        self._name = name if tls else None
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        self._protocol = ResponseHandler(self._loop)
        self._transport: asyncio.Transport | None = None

    def is_reusable(self) -> bool:
        is_ours = self._pid == os.getpid() and self._loop is asyncio.get_running_loop()
        return is_ours and self._protocol.is_connected() and not self._protocol.should_close

    async def send(self, request: HttpRequest) -> Response:
        data = _encode(request)
        deadline = self._loop.time() + request.timeout
        was_sent = False
        try:
            if self._transport is None:
                async with asyncio.timeout(request.connect_timeout):
                    self._transport, _ = await self._loop.create_connection(
                        lambda: self._protocol, self._ip, self._port, ssl=self.tls, server_hostname=self._name
                    )
            self._protocol.set_response_params(
                auto_decompress=False, max_field_size=HEADER_BYTES_MAX, read_until_eof=request.is_stream
            )
            was_sent = True
            self._transport.write(data)
            async with asyncio.timeout_at(deadline):
                while True:
                    head, body = await self._protocol.read()
                    if starts_stream(request, head.code, head.headers):
                        return Response(head.code, head.reason, head.headers, b"", AsyncioStream(self._transport, body))
                    # Skip informational responses.
                    if head.code >= 200:
                        return Response(head.code, head.reason, head.headers, await body.read())
        except IO_ERRORS as error:
            # asyncio's text for a failure to connect omits the reason.
            text = os.strerror(error.errno) if isinstance(error, ConnectionError) and error.errno else str(error)
            raise NoResponse(text or "timed out", was_sent=was_sent) from error

    def close(self) -> None:
        # A forked child would remove the parent's socket from the epoll instance that both processes share. The
        # socket of a closed loop is closed when it is collected.
        if self._transport is None or self._pid != os.getpid() or self._loop.is_closed():
            return
        # An orderly close would first wait for a hung node to read the rest of the request.
        if self._loop is asyncio.get_running_loop():
            self._protocol.abort()
        else:
            self._loop.call_soon_threadsafe(self._protocol.abort)


class AsyncioStream:
    def __init__(self, transport: asyncio.Transport, body: StreamReader) -> None:
        self._transport = transport
        self._body = body
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()

    async def read(self, timeout: float) -> bytes:
        if self._pid != os.getpid() or self._loop is not asyncio.get_running_loop():
            return b""
        try:
            async with asyncio.timeout(timeout):
                return await self._body.readany()
        except IO_ERRORS as error:
            raise NoResponse(str(error) or "timed out", was_sent=True) from error

    def close(self) -> None:
        # See `AsyncioConnection.close`.
        if self._pid == os.getpid() and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._transport.abort)


class AsyncioTask:
    def __init__(self, task: asyncio.Task[None]) -> None:
        self._task = task

    def is_running(self) -> bool:
        return not self._task.done() and self._task.get_loop() is asyncio.get_running_loop()

    async def join(self) -> None:
        if self.is_running():
            await asyncio.wait([self._task])

    async def cancel(self) -> None:
        if self.is_running():
            self._task.cancel()
            await self.join()


class AsyncioEvent:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._event.wait()
        return self._event.is_set()


class AsyncioRuntime:
    """The `Runtime` of `AsyncClient`. It uses the event loop that is running at each call."""

    connection = AsyncioConnection
    event = AsyncioEvent

    def __init__(self) -> None:
        self._slots: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None
        # An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    async def acquire_slot(self, timeout: float) -> Callable[[], None] | None:
        loop = asyncio.get_running_loop()
        if (slots := self._slots) is None or slots[0] is not loop:
            slots = self._slots = loop, asyncio.Semaphore(ATTEMPTS_MAX)
        semaphore = slots[1]
        if not semaphore.locked():
            await semaphore.acquire()
            return semaphore.release
        try:
            async with asyncio.timeout(timeout):
                await semaphore.acquire()
        except TimeoutError:
            return None
        return semaphore.release

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call_blocking[T](self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def shield(self, coroutine: Coroutine[Any, Any, None]) -> None:
        await asyncio.shield(self.spawn(coroutine, "quorate-cleanup")._task)

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> AsyncioTask:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return AsyncioTask(task)


def _encode(request: HttpRequest) -> bytes:
    body = request.body or b""
    lines = [f"{name}: {value}" for name, value in request.headers.items()]
    if request.method != "GET":
        lines.append(f"Content-Length: {len(body)}")
    if not "".join(lines).isprintable():
        raise ValueError("invalid header value; pass a context as a read has returned it")
    start = f"{request.method} {request.target} HTTP/1.1"
    return "\r\n".join([start, *lines, "Accept-Encoding: identity", "", ""]).encode("latin-1") + body
