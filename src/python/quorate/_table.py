"""Tables and their items."""

import inspect
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from operator import index

from ._attempts import BACKOFF_MAX, RETRY_SHARE_MIN
from ._endpoint import JSON, Endpoint, Listing
from ._errors import ConditionFailed, Indeterminate, Unavailable
from ._lock import AsyncLock
from ._models import AsyncRecord, AsyncRow, AsyncSet, Cell, RowListing, decode_cell
from ._request import Request
from ._retry import Resolve
from ._runtime import RANDOM
from ._text import excerpt
from ._values import (
    NEVER,
    Conflicts,
    Data,
    Deletion,
    Duration,
    Expiry,
    Fields,
    Item,
    PreparedUpdate,
    Resolution,
    TableQuorum,
    TableSettings,
    WriteResult,
    decode_key,
    expiry_fields,
    format_time,
    reject_empty,
    to_bytes,
    to_json,
    to_millis,
)
from ._watch import AsyncWatch


class _AbsentItem(Exception):
    """Ends an update without a write."""


class AsyncTable:
    """A table, as returned by a client's `table`.

    An item is addressed by `key` and the optional sort key `sort`. Strings are encoded as UTF-8. `ttl` is a duration,
    the `datetime` at which the value expires, or `NEVER`. Pass `write_id` only to repeat a write that raised
    `Indeterminate`, and keep its other arguments unchanged.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    def __repr__(self) -> str:
        return f"<quorate.AsyncTable {self.name!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._endpoint.table

    async def get(self, key: Data, *, sort: Data = b"") -> Item:
        """Reads an item. One that does not exist has a context but no values."""
        return await self._endpoint.get(key, sort)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        sort: Data = b"",
        context: str | None = None,
        ttl: Expiry | None = None,
        sibling: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_revision: int | None = None,
        write_id: str | None = None,
    ) -> WriteResult:
        """Writes a value. It replaces the values of `context`, none with `sibling`, and otherwise all current ones.

        Without `ttl`, the value gets the table's TTL, and never the expiry of the values that it replaces. In a `.cas`
        table, `context` and the `if_` arguments are conditions, which can raise `ConditionFailed`.
        """
        path = self._endpoint.item_path("kv", key, sort)
        headers = _conditions(context, if_absent, if_present, if_revision)
        query = {"sibling": sibling or None} | expiry_fields(ttl)
        return WriteResult._decode(await self._endpoint.write("PUT", path, write_id, to_bytes(value), headers, **query))

    async def delete(
        self,
        key: Data,
        *,
        sort: Data = b"",
        context: str | None = None,
        if_present: bool = False,
        if_revision: int | None = None,
        write_id: str | None = None,
    ) -> WriteResult:
        """Deletes the values of `context`, or all current ones. Conditions work as in `put`."""
        path = self._endpoint.item_path("kv", key, sort)
        headers = _conditions(context, False, if_present, if_revision)
        return WriteResult._decode(await self._endpoint.write("DELETE", path, write_id, None, headers))

    async def delete_key(self, key: Data) -> Deletion:
        """Deletes the items of a key under all sort keys, and so also its set or row.

        This is not atomic, and may take several requests, each with the timeout. After `Indeterminate`, call it again.
        """
        request = Request("DELETE", self._endpoint.path("range", key), self._endpoint.write_options)
        return await self._delete_many(request)

    async def touch(self, key: Data, ttl: Expiry, *, sort: Data = b"") -> bool:
        """Changes only the expiry of an item, and returns whether the item exists."""
        if ttl is None or not self.name.endswith(".cas"):
            return await self._endpoint.touch(key, sort, ttl)

        def keep_value(values: list[bytes]) -> bytes:
            if not values:
                raise _AbsentItem
            return values[0]

        # An update depends on the revision, so its abandoned attempt cannot change a later value.
        try:
            await self.update(key, keep_value, sort=sort, ttl=ttl)
        except _AbsentItem:
            return False
        return True

    async def update(
        self,
        key: Data,
        function: Callable[[list[bytes]], Data | None | Awaitable[Data | None]],
        *,
        sort: Data = b"",
        ttl: Expiry | None = None,
        resume: Indeterminate | None = None,
    ) -> bytes | None:
        """Replaces an item's values with `function(values)`, and returns that result. `None` deletes the item.

        In an ordinary table, a concurrent write becomes a sibling. In a `.cas` table the update is atomic: `function`
        runs again if another writer came first. The timeout covers all rounds, including `function`. Only an
        `AsyncClient` accepts a coroutine function. Without `ttl`, an existing item keeps its expiry time.

        After `Indeterminate`, repeat the call with that error as `resume`. This sends the same write again, and calls
        `function` only if that write can never apply. Resume each error only once.
        """
        path = self._endpoint.item_path("kv", key, sort)
        address = self.name, to_bytes(key), to_bytes(sort)
        expiry = expiry_fields(ttl)
        update = None if resume is None else resume._update
        write_id = None if resume is None else resume.write_id
        if resume is not None and (update is None or update.address != address):
            raise ValueError("cannot resume another write; pass the error of an update of this item")
        timeout = self._endpoint.timeout
        deadline = time.monotonic() + timeout
        conflicts = 0

        def within_deadline() -> AsyncTable:
            remaining = deadline - time.monotonic()
            if remaining < timeout * RETRY_SHARE_MIN:
                raise Unavailable(f"the update timed out after {conflicts} conflicts; use a timeout above {timeout} s")
            return self._with_timeout(remaining)

        while True:
            started = time.monotonic()
            if update is None:
                item = await within_deadline().get(key, sort=sort)
                result = function(item.values)
                value = await result if inspect.isawaitable(result) else result
                if value is None:
                    update = PreparedUpdate(address, item.context, None, {})
                else:
                    kept = {} if expiry else _kept_expiry(item)
                    update = PreparedUpdate(address, item.context, to_bytes(value), expiry or kept, bool(kept))
            # A resumed write may have taken effect, so it must not end in `Unavailable`.
            table = self if write_id else within_deadline()
            method = "DELETE" if update.value is None else "PUT"
            headers = {"Quorate-Context": update.context}
            if update.keeps_expiry:
                headers["Quorate-Keep-Expiry"] = "true"
            try:
                await table._endpoint.write(method, path, write_id, update.value, headers, **update.expiry)
                return update.value
            except ConditionFailed:
                update = write_id = None
                conflicts += 1
                now = time.monotonic()
                pause = max(0, min((now - started) * conflicts, BACKOFF_MAX, deadline - now))
                await self._endpoint.transport.runtime.sleep(RANDOM.random() * pause)
            except BaseException as error:
                if undecided := Indeterminate.find(error):
                    undecided._update = update
                raise

    async def add(
        self,
        key: Data,
        delta: int = 1,
        *,
        sort: Data = b"",
        min: int | None = None,
        max: int | None = None,
        ttl: Expiry | None = None,
        write_id: str | None = None,
    ) -> int:
        """Adds to a counter in a `.cas` table, and returns the sum. An absent counter starts at 0 and gets `ttl`.

        Raises `ConditionFailed` if the sum would be below `min` or above `max`, or if the value is not a number.
        """
        self._require_cas("keep a counter")
        path = self._endpoint.item_path("kv", key, sort)
        query: Fields = {"add": index(delta), "min": min, "max": max} | expiry_fields(ttl)
        return int((await self._endpoint.write("POST", path, write_id, **query))["sum"])

    async def resolve(self, key: Data, write_id: str, *, sort: Data = b"") -> Resolution:
        """Returns the outcome of a recent write to a `.cas` table. Cancels the write if it has no outcome yet."""
        self._require_cas("resolve a write")
        request = Request("POST", self._endpoint.item_path("kv", key, sort), {"resolve": write_id})
        reply = (await self._endpoint.send(Resolve(write_id, self._endpoint.transport), request)).json()
        return Resolution(reply["outcome"] == "applied", int(reply["revision"]), reply.get("sum"))

    def range(
        self,
        key: Data,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        stop: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Listing[tuple[bytes, Item]]:
        """Yields the sort keys and items under `key` in order: those with `prefix`, or `start <= sort < stop`."""
        query = self._endpoint.read_options | _bounds(prefix, start, stop) | {"reverse": reverse}
        # No sort key is below an empty upper bound, which a node refuses.
        if query.get("until") == b"":
            limit = 0
        path = self._endpoint.path("range", key)
        return Listing(self._endpoint, path, "items", query, _decode_entry, limit)

    def keys(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        stop: Data | None = None,
        limit: int | None = None,
    ) -> Listing[bytes]:
        """Yields the keys of the table that have `prefix` and satisfy `start <= key < stop`.

        An ordered table, whose name is like `pages~16`, yields them in sorted order. Any other table yields them in
        hash order, reads all keys to find a prefix, and rejects `start` and `stop`. `r` and `strict` do not apply.
        """
        query = _bounds(prefix, start, stop)
        return Listing(self._endpoint, self._endpoint.path("keys"), "keys", query, _decode_key, limit)

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        stop: Data | None = None,
        limit: int | None = None,
    ) -> Listing[tuple[bytes, bytes, Item]]:
        """Yields the key, the sort key and the item for each item under the keys that `keys` would yield."""
        query = self._endpoint.read_options | _bounds(prefix, start, stop)
        return Listing(self._endpoint, self._endpoint.path("scan"), "items", query, _decode_scanned, limit)

    def rows(
        self,
        family: str | None = None,
        column: Data | None = None,
        *,
        column_prefix: Data | None = None,
        versions: int = 1,
        prefix: Data | None = None,
        start: Data | None = None,
        stop: Data | None = None,
        limit: int | None = None,
    ) -> Listing[tuple[bytes, list[Cell]]]:
        """Yields the key and the cells of each row under the keys that `keys` would yield.

        The cells are the newest `versions` of each column in the row, in `family`, in one `column` of it, or in its
        columns with `column_prefix`. Rows without such cells are skipped.
        """
        reject_empty(family=family)
        selection = {"family": family, "column": column, "columns": column_prefix, "versions": versions}
        query = self._endpoint.read_options | _bounds(prefix, start, stop) | selection
        return RowListing(self._endpoint, self._endpoint.path("rows"), "rows", query, _decode_row, limit)

    def watch(self, *, prefix: Data = b"", cursor: str | None = None, snapshot: bool = False) -> AsyncWatch:
        """Returns an iterator and context manager with the changes of the items whose keys start with `prefix`.

        It continues after `cursor`, which must come from a watch of the same table and prefix. Without one, it starts
        now, and with `snapshot` also yields every existing item. Its reads are always strict.
        """
        reject_empty(cursor=cursor)
        return AsyncWatch(self._endpoint, to_bytes(prefix), cursor, snapshot=snapshot)

    def set(self, key: Data) -> AsyncSet:
        """Returns a handle for the set under `key`."""
        return AsyncSet(self._endpoint, key)

    def record(self, key: Data, *, sort: Data = b"") -> AsyncRecord:
        """Returns a handle for a record."""
        return AsyncRecord(self._endpoint, key, sort)

    def row(self, key: Data) -> AsyncRow:
        """Returns a handle for the row under `key`."""
        return AsyncRow(self._endpoint, key)

    def lock(self, key: Data, *, shared: bool = False, lease: Duration = 15, wait: Duration | None = None) -> AsyncLock:
        """Returns a context manager that holds a lock in a `.cas` table. Nothing else may write that item.

        Entering raises `LockBusy` after `wait`, which may be zero; by default it outlasts any holder and any outage.
        If the holders appear to have crashed, it exceeds `wait` by the 1.1 leases that a takeover needs. During an
        outage it raises `Unavailable`, and `wait` does not shorten the timeout of a request.
        """
        self._require_cas("keep a lock")
        return AsyncLock(self, to_bytes(key), shared=shared, lease=lease, wait=wait)

    async def create(
        self,
        *,
        conflicts: Conflicts | None = None,
        ttl: Duration | None = None,
        versions: int | None = None,
        quorum: TableQuorum | None = None,
    ) -> TableSettings:
        """Gives the table its first settings, or raises `Rejected` if it has different ones. Needs an `admin` grant.

        A table can be used without this. `ttl` and `versions` are the defaults of later writes. With `quorum="strict"`,
        the nodes make the requests of all clients strict.
        """
        return await self._change_settings("PUT", _settings(conflicts, ttl, versions, quorum), {})

    async def configure(
        self,
        *,
        conflicts: Conflicts | None = None,
        ttl: Duration | None = None,
        versions: int | None = None,
        quorum: TableQuorum | None = None,
        discard_siblings: bool = False,
    ) -> TableSettings:
        """Changes the given settings of a created table, and keeps the others. Needs an `admin` grant.

        `ttl=NEVER` removes the default TTL. A change to `lww` fails if an item has siblings, unless `discard_siblings`
        allows it to keep only the latest value.
        """
        query = {"discard_siblings": discard_siblings or None}
        return await self._change_settings("PATCH", _settings(conflicts, ttl, versions, quorum), query)

    async def settings(self) -> TableSettings:
        """Returns the table's settings, which are the defaults if it was not created."""
        return TableSettings._decode((await self._endpoint.read(self._endpoint.path("tables"), {})).json())

    async def drop(self) -> Deletion:
        """Deletes all items and the settings, in the way of `delete_key`. Needs an `admin` grant."""
        return await self._delete_many(Request("DELETE", self._endpoint.path("tables"), {}))

    async def _change_settings(self, method: str, settings: Fields, query: Fields) -> TableSettings:
        request = Request(method, self._endpoint.path("tables"), query, to_json(settings), JSON)
        return TableSettings._decode((await self._endpoint.long_write(request))["table"])

    async def _delete_many(self, request: Request) -> Deletion:
        reply = await self._endpoint.long_write(request, "deleted", "kept")
        return Deletion(reply["deleted"], reply["kept"])

    def _require_cas(self, action: str) -> None:
        if not self.name.endswith(".cas"):
            raise ValueError(f"cannot {action} in {excerpt(self.name)}; use a table whose name ends in .cas")

    def _with_timeout(self, limit: float) -> AsyncTable:
        return AsyncTable(replace(self._endpoint, timeout=min(limit, self._endpoint.timeout)))


def _bounds(prefix: Data | None, start: Data | None, stop: Data | None) -> Fields:
    bounds = {"prefix": prefix, "from": start, "until": stop}
    return {name: to_bytes(bound) for name, bound in bounds.items() if bound is not None}


def _decode_key(entry: Fields) -> bytes:
    return decode_key(entry, "key")


def _decode_scanned(entry: Fields) -> tuple[bytes, bytes, Item]:
    return _decode_key(entry), *_decode_entry(entry)


def _decode_row(entry: Fields) -> tuple[bytes, list[Cell]]:
    return _decode_key(entry), [decode_cell(cell) for cell in entry["cells"]]


def _decode_entry(entry: Fields) -> tuple[bytes, Item]:
    return decode_key(entry, "sort"), Item._decode(entry)


def _kept_expiry(item: Item) -> Fields:
    if not item:
        return {}
    return {"expires_at": "never" if item.expires_at is None else format_time(item.expires_at)}


def _settings(conflicts: Conflicts | None, ttl: Duration | None, versions: int | None, quorum: str | None) -> Fields:
    given = {"conflicts": conflicts, "versions": versions, "quorum": quorum}
    settings: Fields = {name: it for name, it in given.items() if it is not None}
    return settings if ttl is None else settings | {"ttl_ms": None if ttl == NEVER else to_millis(ttl)}


def _conditions(context: str | None, if_absent: bool, if_present: bool, if_revision: int | None) -> Fields:
    reject_empty(context=context)
    if (context is not None) + if_absent + if_present + (if_revision is not None) > 1:
        raise ValueError("cannot combine context, if_absent, if_present and if_revision; pass only one")
    if context is not None:
        return {"Quorate-Context": context}
    if if_revision is not None:
        return {"If-Match": f'"{if_revision:d}"'}
    if if_absent:
        return {"If-None-Match": "*"}
    return {"If-Match": "*"} if if_present else {}
