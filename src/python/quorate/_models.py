"""Sets, records and rows. They need an ordinary table, and take `write_id` as `Table` describes."""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ._endpoint import PAGE_MAX, Endpoint
from ._retry import UnrepeatableWrite
from ._values import Data, Duration, Fields, decode_bytes, to_bytes, to_millis


@dataclass(frozen=True, slots=True, repr=False)
class Cursor:
    """A position in a set. It holds one page of values, and no state on any node."""

    _page: list[bytes]
    _index: int
    _after: str | None

    @property
    def value(self) -> bytes:
        """The value at this position."""
        return self._page[self._index]


class Set:
    """The distinct values under one key. Iteration yields them in sorted order, with those over 1,023 bytes last."""

    def __init__(self, endpoint: Endpoint, key: Data) -> None:
        self._endpoint, self._path = endpoint, endpoint.path("values", key)

    def __iter__(self) -> Iterator[bytes]:
        return map(decode_bytes, self._endpoint.iterate(self._path, "values", self._endpoint.read_options))

    def __contains__(self, value: Data) -> bool:
        """Searches for a value by reading the set from its start."""
        return to_bytes(value) in iter(self)

    def add(self, value: Data, *, write_id: str | None = None) -> None:
        """Adds a value. This wins over a concurrent `discard`."""
        self._endpoint.write("POST", self._path, write_id, to_bytes(value))

    def discard(self, value: Data, *, write_id: str | None = None) -> None:
        """Removes a value if it is present."""
        self._endpoint.write("POST", self._path, write_id, to_bytes(value), remove=True)

    def first_match(self) -> Cursor | None:
        """Returns a cursor at the first value, or `None` if the set is empty."""
        return self._fetch(None)

    def next_match(self, cursor: Cursor) -> Cursor | None:
        """Returns a cursor at the value after `cursor`, or `None` at the end."""
        if cursor._index + 1 < len(cursor._page):
            return replace(cursor, _index=cursor._index + 1)
        return None if cursor._after is None else self._fetch(cursor._after)

    def _fetch(self, after: str | None) -> Cursor | None:
        query = self._endpoint.read_options | {"limit": PAGE_MAX, "after": after}
        values, after = self._endpoint.page(self._path, "values", query)
        return Cursor([decode_bytes(value) for value in values], 0, after) if values else None


class Record:
    """An item with named JSON attributes. Concurrent updates are merged by attribute. `Table.delete` deletes it."""

    def __init__(self, endpoint: Endpoint, key: Data, sort: Data) -> None:
        self._endpoint, self._path = endpoint, endpoint.path("record", key, sort)

    def get(self) -> dict[str, Any] | None:
        """Returns the attributes, or `None` if the record does not exist."""
        response = self._endpoint.read(self._path)
        return None if response.status == 404 else dict(response.json()["attributes"])

    def put(
        self, attributes: Mapping[str, object], *, ttl: Duration | None = None, write_id: str | None = None
    ) -> None:
        """Replaces all attributes."""
        self._write("PUT", _validate_names(attributes), ttl, write_id)

    def update(
        self,
        attributes: Mapping[str, object] | None = None,
        *,
        remove: Iterable[str] = (),
        ttl: Duration | None = None,
        write_id: str | None = None,
    ) -> None:
        """Sets `attributes`, removes those named in `remove`, and keeps all others. `None` is an ordinary value.

        The record's previous TTL is not kept.
        """
        names = [remove] if isinstance(remove, str) else list(remove)
        self._write("PATCH", {"set": _validate_names(attributes or {}), "remove": names}, ttl, write_id)

    def _write(self, method: str, fields: Fields, ttl: Duration | None, write_id: str | None) -> None:
        body = json.dumps(fields, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
        headers = {"Content-Type": "application/json"}
        self._endpoint.write(method, self._path, write_id, body, headers, ttl_ms=to_millis(ttl))


@dataclass(frozen=True, slots=True)
class Cell:
    """One version of a column."""

    family: str
    column: bytes
    value: bytes
    time_micros: int


class Row:
    """The cells under one key, by column family and column."""

    def __init__(self, endpoint: Endpoint, key: Data) -> None:
        self._endpoint, self._key = endpoint, to_bytes(key)

    def get(self, family: str, column: Data, *, versions: int = 1) -> list[Cell]:
        """Returns up to `versions` cells of one column, newest first."""
        query = self._endpoint.read_options | {"versions": versions}
        cells, _ = self._endpoint.page(self._path(family, column), "cells", query)
        return [_decode_cell(cell) for cell in cells]

    def cells(self, family: str | None = None, *, prefix: Data | None = None, versions: int = 1) -> Iterator[Cell]:
        """Yields up to `versions` cells of each column in the row, in a family, or with a prefix in a family."""
        query = self._endpoint.read_options | {"columns": prefix, "versions": versions}
        return map(_decode_cell, self._endpoint.iterate(self._path(family, None), "cells", query))

    def put(
        self,
        family: str,
        column: Data,
        value: Data,
        *,
        versions: int | None = None,
        time_micros: int | None = None,
        ttl: Duration | None = None,
        write_id: str | None = None,
    ) -> None:
        """Writes a cell and keeps the column's newest `versions`. `time_micros` needs more than one version."""
        path, body = self._path(family, column), to_bytes(value)
        self._endpoint.write("PUT", path, write_id, body, versions=versions, time=time_micros, ttl_ms=to_millis(ttl))

    def delete(self, family: str | None = None, column: Data | None = None) -> int:
        """Deletes the cells of the row, a family or a column, and returns their number.

        This takes several writes and has no write ID, so it raises `Indeterminate` after the first lost reply.
        """
        path, query = self._path(family, column), self._endpoint.write_options
        return int(self._endpoint.request(UnrepeatableWrite(None), "DELETE", path, query).json()["deleted"])

    def _path(self, family: str | None, column: Data | None) -> str:
        if family is None and column is not None:
            raise ValueError("cannot select a column without its family; pass both")
        segments = [it for it in (family, column) if it is not None]
        return self._endpoint.path("row" if column is None else "cell", self._key, *segments)


def _validate_names(attributes: Mapping[str, object]) -> Fields:
    # `json.dumps` would turn the name 1 into "1", which may be another attribute.
    for name in attributes:
        if not isinstance(name, str):
            raise TypeError(f"invalid attribute name {name!r}; use a string")
    return dict(attributes)


def _decode_cell(cell: Fields) -> Cell:
    return Cell(cell["family"], decode_bytes(cell["column"]), decode_bytes(cell["value"]), cell["time_micros"])
