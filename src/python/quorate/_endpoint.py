"""Requests to one table, on which all data models are built."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

from ._attempts import Attempts
from ._errors import Error
from ._request import Request, ResourcePath
from ._retry import CasWrite, Failure, LongWrite, Operation, UnrepeatableWrite, Write
from ._runtime import Response
from ._transport import Transport
from ._values import Data, Expiry, Fields, Item, expiry_fields, parse_revision, parse_time

# The largest page that a node returns.
PAGE_MAX = 1000

JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True)
class Endpoint:
    """A table's name and request options. An urgent request does not wait for a slot of the runtime."""

    transport: Transport
    table: str
    timeout: float
    read_options: Fields
    write_options: Fields
    is_urgent: bool = False

    def path(self, route: str, *names: Data) -> ResourcePath:
        return ResourcePath.in_table(route, self.table, *names)

    def item_path(self, route: str, key: Data, sort: Data) -> ResourcePath:
        return self.path(route, key) if sort in (b"", "") else self.path(route, key, sort)

    def new_write(self, write_id: str | None) -> Write:
        return CasWrite(write_id, self.transport) if self.table.endswith(".cas") else Write(write_id)

    def new_touch(self) -> Write:
        # A node of 0.5.0 takes no ID for a touch in a `.cas` table, and could apply an old attempt to a later value.
        return UnrepeatableWrite() if self.table.endswith(".cas") else Write(None)

    def touch_options(self, ttl: Expiry) -> Fields:
        if ttl is None:
            raise TypeError("cannot touch an item without a ttl; pass quorate.NEVER to make it permanent")
        return {"w": self.write_options["w"]} | expiry_fields(ttl)

    async def read(self, path: ResourcePath, query: Fields | None = None) -> Response:
        return await self.send(Operation(), Request("GET", path, self.read_options if query is None else query))

    async def get(self, key: Data, sort: Data) -> Item:
        response = await self.read(self.item_path("kv", key, sort))
        if response.status == 300:
            return Item._decode(response.json())
        values = [response.data] if response.status == 200 else []
        headers = response.headers
        revision = parse_revision(headers.get("etag"))
        return Item(values, headers["quorate-context"], revision, parse_time(headers.get("quorate-expires")))

    async def write(
        self,
        method: str,
        path: ResourcePath,
        write_id: str | None,
        body: bytes | None = None,
        headers: Fields | None = None,
        **query: object,
    ) -> Fields:
        request = Request(method, path, self.write_options | query, body, headers or {})
        reply: Fields = (await self.send(self.new_write(write_id), request)).json()
        return reply

    async def touch(self, key: Data, sort: Data, ttl: Expiry) -> bool:
        request = Request("PATCH", self.item_path("kv", key, sort), self.touch_options(ttl))
        try:
            return (await self.send(self.new_touch(), request)).status == 200
        except Error as error:
            if error.code == "not_found":
                return False
            raise

    async def long_write(self, request: Request, *counters: str) -> Fields:
        """Repeats a request until its work is done, and returns the last reply with the sums of `counters`."""
        write = LongWrite()
        sums = dict.fromkeys(counters, 0)
        while True:
            reply: Fields = (await self.send(write, request)).json()
            sums = {name: count + reply[name] for name, count in sums.items()}
            if reply["next"] is None:
                return reply | sums
            if reply.get("deleted") or reply.get("discarded"):
                write.record_changes()
            request = replace(request, query=request.query | {"after": reply["next"]})

    async def page(self, path: ResourcePath, name: str, query: Fields) -> tuple[list[Any], str | None]:
        """Returns the list `name` of the first page that is not empty or is the last, and the cursor after it."""
        while True:
            page = (await self.read(path, query)).json()
            if page[name] or page["next"] is None:
                return page[name], page["next"]
            query = query | {"after": page["next"]}

    async def send(self, operation: Operation, request: Request) -> Response:
        return await send(operation, request, Attempts(self.transport, self.timeout, is_urgent=self.is_urgent))


class Listing[T]:
    """An asynchronous iterator that fetches pages on demand. After an error or a cancellation, it can continue."""

    def __init__(
        self,
        endpoint: Endpoint,
        path: ResourcePath,
        name: str,
        query: Fields,
        decode: Callable[[Any], T],
        limit: int | None = None,
    ) -> None:
        self._fetch = partial(endpoint.page, path, name)
        self._query = query
        self._decode = decode
        self._remaining = limit
        self._after: str | None = None
        self._buffer: deque[T] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if not self._buffer:
            self._buffer.extend(await self._next_page())
        if not self._buffer:
            raise StopAsyncIteration
        return self._buffer.popleft()

    async def _next_page(self) -> list[T]:
        """Returns the next entries, of which there are none only at the end."""
        if self._remaining == 0:
            return []
        limit = min(self._remaining or PAGE_MAX, PAGE_MAX)
        entries, self._after = await self._fetch(self._query | {"limit": limit, "after": self._after})
        if self._after is None:
            self._remaining = 0
        elif self._remaining is not None:
            self._remaining -= len(entries)
        return [self._decode(entry) for entry in entries]


async def send(operation: Operation, request: Request, attempts: Attempts) -> Response:
    """Sends a request until it succeeds, fails for good or runs out of time."""
    try:
        while True:
            result = await attempts.send(request, operation.headers(attempts.transport))
            if not isinstance(result, Failure):
                operation.record_success()
                attempts.record(None)
                return result
            should_retry = operation.record_failure(result)
            attempts.record(result)
            if not (should_retry and await attempts.prepare_retry(result)):
                raise operation.error()
    except BaseException as error:
        if not isinstance(error, Exception):
            operation.record_interruption(error, is_in_flight=attempts.is_in_flight)
        raise
