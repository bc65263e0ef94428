"""The results of requests, and conversions between Python values and those of the HTTP API."""

import json
import math
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, Self
from urllib.parse import quote_from_bytes

from ._errors import Siblings

type Data = bytes | bytearray | memoryview | str
type Duration = float | timedelta
type Expiry = Duration | datetime
type Fields = dict[str, Any]
type Conflicts = Literal["siblings", "lww"]
type TableQuorum = Literal["strict", "sloppy", "default"]

NEVER: Final = math.inf
"""The `ttl` of a permanent value. It overrides the table's TTL."""


@dataclass(frozen=True, slots=True)
class Item:
    """The result of reading an item. It is false if the item does not exist."""

    values: list[bytes]
    """No value if the item does not exist, and several after concurrent writes."""
    context: str = field(repr=False)
    """The token with which a write replaces exactly these values."""
    revision: int | None = None
    """The revision of a present or absent item in a `.cas` table."""
    expires_at: datetime | None = None
    """The time at which the last of the values expires, or `None` if one is permanent or the item does not exist."""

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
        times = [version.get("expires_at") for version in reply["versions"]]
        expires_at = max(map(datetime.fromisoformat, times)) if times and all(times) else None
        return cls(values, reply["context"], parse_revision(reply.get("revision")), expires_at)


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


@dataclass(frozen=True, slots=True)
class Deletion:
    """The result of deleting a key or dropping a table."""

    deleted: int
    """The number of deleted items. It omits those of a request that failed and was sent again."""
    kept: int
    """The number of items that were written concurrently and remain."""


@dataclass(frozen=True, slots=True)
class TableSettings:
    """The settings of a table."""

    conflicts: str
    """`siblings`, `lww` (last writer wins), or `linearizable` for a `.cas` table."""
    ttl: timedelta | None
    """The default time to live of new values."""
    versions: int | None
    """The default number of versions per column of a row."""
    changed_at: datetime | None
    changed_by: str | None
    stripes: int | None
    """The number of stripes of an ordered table, which is part of its name, or `None` for any other table."""
    quorum: str
    """`strict` if the nodes make every request strict, and otherwise `sloppy`."""

    @classmethod
    def _decode(cls, reply: Fields) -> Self:
        ttl = timedelta(milliseconds=reply["ttl_ms"]) if reply["ttl_ms"] else None
        changed_at = parse_time(reply["changed_at"])
        return cls(
            conflicts=reply["conflicts"],
            ttl=ttl,
            versions=reply["versions"],
            changed_at=changed_at,
            changed_by=reply["changed_by"],
            stripes=reply["stripes"],
            quorum=reply["quorum"],
        )


@dataclass(frozen=True, slots=True)
class TableInfo:
    """A table's settings and size. The numbers can lag behind recent writes."""

    settings: TableSettings
    items: int
    bytes: int


@dataclass(frozen=True, slots=True, repr=False)
class PreparedUpdate:
    """The write of one round of `Table.update`. A repeat under the same write ID must not differ from it."""

    address: tuple[str, bytes, bytes]
    context: str
    value: bytes | None
    expiry: Fields
    keeps_expiry: bool = False


def parse_revision(text: str | None) -> int | None:
    return None if text is None else int(text.strip('"'))


def parse_time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)


def format_time(time: datetime) -> str:
    if time.utcoffset() is None:
        raise ValueError(f"the time {time} has no time zone; use one such as datetime.UTC")
    return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"expected bytes or str, but got {type(data).__name__}")


def reject_empty(**arguments: str | None) -> None:
    """Raises `ValueError` for an empty string, which a node or a proxy could take for an omitted argument."""
    for name, value in arguments.items():
        if value is not None and len(value) == 0:
            raise ValueError(f"{name} is empty; pass a value, or None to omit it")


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


def to_millis(duration: Duration) -> int:
    return math.ceil(to_seconds(duration) * 1000)


def expiry_fields(ttl: Expiry | None) -> Fields:
    """Returns the query parameters, or the fields of a batch operation, for the argument `ttl`."""
    if ttl is None:
        return {}
    if isinstance(ttl, datetime):
        return {"expires_at": format_time(ttl)}
    return {"expires_at": "never"} if ttl == NEVER else {"ttl_ms": to_millis(ttl)}


def to_json(value: object) -> bytes:
    return json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
