"""Sets, records and rows. They need an ordinary table, and take `write_id` and `ttl` as `AsyncTable` describes."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from ._endpoint import JSON, PAGE_MAX, Endpoint, Listing
from ._errors import Rejected
from ._request import Request, ResourcePath
from ._retry import UnrepeatableWrite
from ._text import excerpt
from ._values import Data, Expiry, Fields, Item, decode_bytes, expiry_fields, parse_time, to_bytes, to_json

# The encoding of `src/data/model/set.rs`: the sort key is a tag and the value, or a tag and the hash of a longer value.
INLINE_TAG = b"v"
INLINE_BYTES_MAX = 1023
HASHED_TAG = b"w"

# The first page of a cursor is small, because its caller may want only one value. The third one is full.
FIRST_PAGE_VALUES = 16
PAGE_GROWTH = 8


@dataclass(frozen=True, slots=True, repr=False)
class Cursor:
    """A position in a set. It holds one page of values, and no state on any node."""

    _page: list[bytes]
    _index: int
    _after: str | None
    _limit: int

    @property
    def value(self) -> bytes:
        """The value at this position."""
        return self._page[self._index]


class AsyncSet:
    """The distinct values under one key. Iteration yields them in sorted order, with those over 1,023 bytes last."""

    def __init__(self, endpoint: Endpoint, key: Data) -> None:
        self._endpoint = endpoint
        self._key = to_bytes(key)
        self._path = endpoint.path("values", key)

    def __aiter__(self) -> Listing[bytes]:
        return Listing(self._endpoint, self._path, "values", self._endpoint.read_options, decode_bytes)

    async def contains(self, value: Data) -> bool:
        """Returns whether the set has a value. One of over 1,023 bytes is searched among all such values."""
        wanted = to_bytes(value)
        endpoint = self._endpoint
        if endpoint.table.endswith(".cas"):
            message = f"cannot keep a set in {excerpt(endpoint.table)}; use a table whose name does not end in .cas"
            raise Rejected(message)._with(code="bad_input")
        if len(wanted) <= INLINE_BYTES_MAX:
            return (await endpoint.get(self._key, INLINE_TAG + wanted)).values[:1] == [b""]
        # The standard library cannot compute the hash.
        query = endpoint.read_options | {"prefix": HASHED_TAG}
        async for item in Listing(endpoint, endpoint.path("range", self._key), "items", query, Item._decode):
            if item.values[:1] == [wanted]:
                return True
        return False

    async def add(self, value: Data, *, write_id: str | None = None) -> None:
        """Adds a value. This wins over a concurrent `discard`."""
        await self._endpoint.write("POST", self._path, write_id, to_bytes(value))

    async def discard(self, value: Data, *, write_id: str | None = None) -> None:
        """Removes a value if it is present."""
        await self._endpoint.write("POST", self._path, write_id, to_bytes(value), remove=True)

    async def first_match(self) -> Cursor | None:
        """Returns a cursor at the first value, or `None` if the set is empty."""
        return await self._fetch(None, FIRST_PAGE_VALUES)

    async def next_match(self, cursor: Cursor) -> Cursor | None:
        """Returns a cursor at the value after `cursor`, or `None` at the end."""
        if cursor._index + 1 < len(cursor._page):
            return replace(cursor, _index=cursor._index + 1)
        limit = min(cursor._limit * PAGE_GROWTH, PAGE_MAX)
        return None if cursor._after is None else await self._fetch(cursor._after, limit)

    async def _fetch(self, after: str | None, limit: int) -> Cursor | None:
        query = self._endpoint.read_options | {"limit": limit, "after": after}
        values, after = await self._endpoint.page(self._path, "values", query)
        return Cursor([decode_bytes(value) for value in values], 0, after, limit) if values else None


class AsyncRecord:
    """An item with named JSON attributes. Concurrent updates are merged by attribute. `Table.delete` deletes it."""

    def __init__(self, endpoint: Endpoint, key: Data, sort: Data) -> None:
        self._endpoint = endpoint
        self._key = to_bytes(key)
        self._sort = to_bytes(sort)
        self._path = endpoint.item_path("record", key, sort)

    async def get(self) -> dict[str, Any] | None:
        """Returns the attributes, or `None` if the record does not exist."""
        response = await self._endpoint.read(self._path)
        return None if response.status == 404 else dict(response.json()["attributes"])

    async def expires_at(self) -> datetime | None:
        """Returns the expiry time, or `None` if the record is permanent or does not exist."""
        return parse_time((await self._endpoint.read(self._path)).json().get("expires_at"))

    async def put(
        self, attributes: Mapping[str, object], *, ttl: Expiry | None = None, write_id: str | None = None
    ) -> None:
        """Replaces all attributes and the expiry."""
        body = to_json(validate_names(attributes))
        await self._endpoint.write("PUT", self._path, write_id, body, JSON, **expiry_fields(ttl))

    async def update(
        self,
        attributes: Mapping[str, object] | None = None,
        *,
        remove: Iterable[str] = (),
        ttl: Expiry | None = None,
        write_id: str | None = None,
    ) -> None:
        """Sets `attributes`, removes those named in `remove`, and keeps all others. `None` is an ordinary value.

        Without `ttl`, the record keeps its expiry time.
        """
        body = to_json(update_fields(attributes, remove))
        await self._endpoint.write("PATCH", self._path, write_id, body, JSON, **expiry_fields(ttl))

    async def touch(self, ttl: Expiry) -> bool:
        """Changes only the expiry, and returns whether the record exists."""
        return await self._endpoint.touch(self._key, self._sort, ttl)


@dataclass(frozen=True, slots=True)
class Cell:
    """One version of a column."""

    family: str
    column: bytes
    value: bytes
    time_micros: int
    expires_at: datetime | None = None


class AsyncRow:
    """The cells under one key, by column family and column."""

    def __init__(self, endpoint: Endpoint, key: Data) -> None:
        self._endpoint = endpoint
        self._key = to_bytes(key)

    async def get(self, family: str, column: Data, *, versions: int = 1) -> list[Cell]:
        """Returns up to `versions` cells of one column, newest first."""
        query = self._endpoint.read_options | {"versions": versions}
        cells, _ = await self._endpoint.page(self._path(family, column), "cells", query)
        return [decode_cell(cell) for cell in cells]

    def cells(self, family: str | None = None, *, prefix: Data | None = None, versions: int = 1) -> Listing[Cell]:
        """Yields up to `versions` cells of each column in the row, in a family, or with a prefix in a family."""
        query = self._endpoint.read_options | {"columns": prefix, "versions": versions}
        return Listing(self._endpoint, self._path(family, None), "cells", query, decode_cell)

    async def put(
        self,
        family: str,
        column: Data,
        value: Data,
        *,
        versions: int | None = None,
        time_micros: int | None = None,
        ttl: Expiry | None = None,
        write_id: str | None = None,
    ) -> None:
        """Writes a cell and keeps the column's newest `versions`. `time_micros` needs more than one version."""
        query: Fields = {"versions": versions, "time": time_micros} | expiry_fields(ttl)
        await self._endpoint.write("PUT", self._path(family, column), write_id, to_bytes(value), **query)

    async def delete(self, family: str | None = None, column: Data | None = None) -> int:
        """Deletes the cells of the row, a family or a column, and returns their number.

        This takes several writes and has no write ID, so it raises `Indeterminate` after the first lost reply.
        """
        request = Request("DELETE", self._path(family, column), self._endpoint.write_options)
        return int((await self._endpoint.send(UnrepeatableWrite(), request)).json()["deleted"])

    def _path(self, family: str | None, column: Data | None) -> ResourcePath:
        if family is None and column is not None:
            raise ValueError("cannot select a column without its family; pass both")
        names = [it for it in (family, column) if it is not None]
        return self._endpoint.path("row" if column is None else "cell", self._key, *names)


class RowListing(Listing[tuple[bytes, list[Cell]]]):
    """An asynchronous iterator over whole rows. It joins the parts of a row that a node returns in several pages."""

    _unfinished: tuple[bytes, list[Cell]] | None = None

    async def _next_page(self) -> list[tuple[bytes, list[Cell]]]:
        rows: list[tuple[bytes, list[Cell]]] = []
        while not rows and self._remaining != 0:
            # Only the start of another row shows that a row is complete.
            limit = min((self._remaining or PAGE_MAX) + 1, PAGE_MAX)
            entries, self._after = await self._fetch(self._query | {"limit": limit, "after": self._after})
            rows = [self._unfinished] if self._unfinished else []
            for key, cells in map(self._decode, entries):
                if rows and rows[-1][0] == key:
                    rows[-1][1].extend(cells)
                else:
                    rows.append((key, cells))
            self._unfinished = None if self._after is None else rows.pop()
            rows = rows[: self._remaining]
            if self._after is None:
                self._remaining = 0
            elif self._remaining is not None:
                self._remaining -= len(rows)
        return rows


def update_fields(attributes: Mapping[str, object] | None, remove: Iterable[str]) -> Fields:
    return {"set": validate_names(attributes or {}), "remove": [remove] if isinstance(remove, str) else list(remove)}


def validate_names(attributes: Mapping[str, object]) -> Fields:
    # `json.dumps` would turn the name 1 into "1", which may be another attribute.
    for name in attributes:
        if not isinstance(name, str):
            raise TypeError(f"invalid attribute name {excerpt(name)}; use a string")
    return dict(attributes)


def decode_cell(cell: Fields) -> Cell:
    column = decode_bytes(cell["column"])
    value = decode_bytes(cell["value"])
    return Cell(cell["family"], column, value, cell["time_micros"], parse_time(cell.get("expires_at")))
