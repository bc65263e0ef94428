"""Requests to one table, on which all data models are built."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from urllib3 import BaseHTTPResponse

from ._retry import Attempts, CasWrite, Failure, Operation, Write
from ._transport import Transport
from ._values import Data, Fields, percent_encode

# The largest page that a node returns.
PAGE_MAX = 1000


@dataclass(frozen=True)
class Endpoint:
    """A table's name and request options. Query parameters whose value is `None` are omitted."""

    transport: Transport
    table: str
    timeout: float
    read_options: Fields
    write_options: Fields

    def path(self, route: str, *segments: Data) -> str:
        return "/".join(["/v1", route, *map(percent_encode, (self.table, *segments))])

    def new_write(self, write_id: str | None) -> Write:
        return CasWrite(write_id, self.transport) if self.table.endswith(".cas") else Write(write_id)

    def read(self, path: str) -> BaseHTTPResponse:
        return self.request(Operation(), "GET", path, self.read_options)

    def write(
        self,
        method: str,
        path: str,
        write_id: str | None,
        body: bytes | None = None,
        headers: Fields | None = None,
        **query: object,
    ) -> Fields:
        write = self.new_write(write_id)
        reply: Fields = self.request(write, method, path, self.write_options | query, body, headers).json()
        return reply

    def page(self, path: str, name: str, query: Fields) -> tuple[list[Any], str | None]:
        """Returns the list `name` of the first page that is not empty or is the last, and the cursor after it."""
        while True:
            page = self.request(Operation(), "GET", path, query).json()
            if page[name] or page["next"] is None:
                return page[name], page["next"]
            query = query | {"after": page["next"]}

    def iterate(self, path: str, name: str, query: Fields, limit: int | None = None) -> Iterator[Any]:
        """Yields up to `limit` entries of consecutive pages."""
        after = None
        while limit != 0:
            entries, after = self.page(path, name, query | {"limit": min(limit or PAGE_MAX, PAGE_MAX), "after": after})
            yield from entries
            if after is None:
                return
            if limit is not None:
                limit -= len(entries)

    def request(
        self,
        operation: Operation,
        method: str,
        path: str,
        query: Fields,
        body: bytes | None = None,
        headers: Fields | None = None,
    ) -> BaseHTTPResponse:
        """Sends a request until it succeeds, fails for good or runs out of time."""
        encoded = "".join([f"&{name}={_encode(value)}" for name, value in query.items() if value is not None])
        attempts = Attempts(self.transport, self.timeout)
        while True:
            result = attempts.send(method, path, encoded, body, (headers or {}) | operation.headers(self.transport))
            if not isinstance(result, Failure):
                operation.record_success()
                return result
            if not (operation.record_failure(result) and attempts.prepare_retry(result)):
                raise operation.error()


def _encode(value: Data | int) -> str:
    return str(value).lower() if isinstance(value, int) else percent_encode(value)
