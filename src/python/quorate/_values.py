"""The results of requests, and conversions between Python values and those of the HTTP API."""

import math
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Self, TypeAlias
from urllib.parse import quote_from_bytes

from ._errors import Siblings

Data: TypeAlias = bytes | bytearray | memoryview | str
Duration: TypeAlias = float | timedelta
Fields: TypeAlias = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Item:
    """The result of reading an item. It is false if the item does not exist."""

    values: list[bytes]
    """No value if the item does not exist, and several after concurrent writes."""
    context: str = field(repr=False)
    """The token with which a write replaces exactly these values."""
    revision: int | None = None
    """The revision of a present or absent item in a `.cas` table."""

    @property
    def value(self) -> bytes | None:
        """The only value, or `None` if the item does not exist. Raises `Siblings` if there are several."""
        if len(self.values) > 1:
            message = f"the item has {len(self.values)} siblings; merge Item.values, for example with Table.update"
            raise Siblings(message)._with(item=self)
        return self.values[0] if self.values else None

    def __bool__(self) -> bool:
        return bool(self.values)

    @classmethod
    def _decode(cls, reply: Fields) -> Self:
        values = [b64decode(version["value"]) for version in reply["versions"]]
        return cls(values, reply["context"], parse_revision(reply.get("revision")))


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of a put or delete."""

    context: str = field(repr=False)
    """The token with which another write replaces this one."""
    versions: int
    """The number of values that the item now has."""
    revision: int | None
    """The new revision of an item in a `.cas` table."""

    @classmethod
    def _decode(cls, reply: Fields) -> Self:
        return cls(reply["context"], reply["versions"], parse_revision(reply.get("revision")))


@dataclass(frozen=True, slots=True)
class Resolution:
    """The final outcome of a write to a `.cas` table."""

    applied: bool
    revision: int
    """The item's revision immediately after the write was evaluated."""
    sum: int | None
    """The result of an applied addition."""


@dataclass(frozen=True, slots=True, repr=False)
class PreparedUpdate:
    """The write of one round of `Table.update`. A repeat under the same write ID must not differ from it."""

    path: str
    context: str
    value: bytes | None


def parse_revision(text: str | None) -> int | None:
    return None if text is None else int(text.strip('"'))


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"expected bytes or str, but got {type(data).__name__}")


def to_base64(data: Data) -> str:
    return b64encode(to_bytes(data)).decode()


def percent_encode(data: Data) -> str:
    return quote_from_bytes(to_bytes(data), safe="")


def decode_bytes(value: str | Fields) -> bytes:
    return value.encode() if isinstance(value, str) else b64decode(value["base64"])


def decode_key(entry: Fields, name: str) -> bytes:
    return to_bytes(entry[name]) if name in entry else b64decode(entry[f"{name}_base64"])


def to_seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_millis(duration: Duration | None) -> int | None:
    return None if duration is None else math.ceil(to_seconds(duration) * 1000)
