"""Requests and their targets, with the escaped paths of `src/docs/guide/http-api.md`, which no proxy rewrites."""

import re
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import quote_from_bytes

from ._errors import Rejected
from ._text import excerpt
from ._values import Data, Fields, percent_encode, to_bytes

UNSAFE = re.compile(rb"[/\\%;?#\x00-\x1f\x7f]")
ESCAPED = re.compile(rb"[/\\%;?#\x00-\x1f\x7f~]")
DOT_SEGMENTS = (b".", b"..")


@dataclass(frozen=True, slots=True)
class ResourcePath:
    """A route, and the table name and keys that follow it."""

    route: str
    segments: tuple[bytes, ...] = ()

    @classmethod
    def in_table(cls, route: str, table: str, *names: Data) -> Self:
        """Returns a path, or raises `Rejected` if a proxy could shift its segments by merging slashes."""
        segments = tuple(map(to_bytes, (table, *names)))
        if not table or UNSAFE.search(segments[0]):
            raise Rejected(f"invalid table name {excerpt(table)}; use a-z 0-9 . _ - ~")._with(code="bad_input")
        # Only a column, the fourth segment, may be empty.
        if not all(segments[:3]):
            raise Rejected("the key or family is empty; use at least one byte")._with(code="bad_input")
        return cls(route, segments)

    def needs_escapes(self) -> bool:
        return any(it in DOT_SEGMENTS or UNSAFE.search(it) for it in self.segments[1:])

    def percent_encoded(self) -> str:
        return "/".join(["/v1", self.route, *map(percent_encode, self.segments)])

    def escaped(self) -> str:
        return "/".join(["/v1", self.route, percent_encode(self.segments[0]), *map(_escape, self.segments[1:])])


@dataclass(slots=True)
class Request:
    """The parts of a request that all its attempts share. Query parameters whose value is `None` are omitted."""

    method: str
    path: ResourcePath
    query: Fields
    body: bytes | None = None
    headers: dict[str, str] = field(default_factory=dict)
    is_stream: bool = False

    def target(self, timeout_ms: int) -> str:
        query = "".join([f"&{name}={_encode(value)}" for name, value in self.query.items() if value is not None])
        if self.path.needs_escapes():
            return f"{self.path.escaped()}?escaped=true&timeout_ms={timeout_ms}{query}"
        return f"{self.path.percent_encoded()}?timeout_ms={timeout_ms}{query}"


def _escape(segment: bytes) -> str:
    if segment in DOT_SEGMENTS:
        return "~2E" * len(segment)
    return quote_from_bytes(ESCAPED.sub(lambda match: b"~%02X" % match[0][0], segment), safe="")


def _encode(value: Data | int) -> str:
    return str(value).lower() if isinstance(value, int) else percent_encode(value)
