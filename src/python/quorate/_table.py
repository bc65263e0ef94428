"""Tables and their items."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from operator import index

from ._endpoint import Endpoint
from ._errors import ConditionFailed, Indeterminate, Unavailable
from ._lock import Lock
from ._models import Record, Row, Set
from ._retry import BACKOFF_MAX, RETRY_SHARE_MIN, Resolve
from ._transport import RANDOM
from ._values import (
    Data,
    Duration,
    Fields,
    Item,
    PreparedUpdate,
    Resolution,
    WriteResult,
    decode_key,
    parse_revision,
    to_bytes,
    to_millis,
)


class Table:
    """A table, as returned by `Client.table`.

    An item is addressed by `key` and the optional sort key `sort`. Strings are encoded as UTF-8. Pass `write_id` only
    to repeat a write that raised `Indeterminate`, and keep its other arguments unchanged.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    def __repr__(self) -> str:
        return f"<quorate.Table {self.name!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._endpoint.table

    def get(self, key: Data, *, sort: Data = b"") -> Item:
        """Reads an item. One that does not exist has a context but no values."""
        response = self._endpoint.read(self._endpoint.path("kv", key, sort))
        if response.status == 300:
            return Item._decode(response.json())
        values = [response.data or b""] if response.status == 200 else []
        return Item(values, response.headers["Quorate-Context"], parse_revision(response.headers.get("ETag")))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        sort: Data = b"",
        context: str | None = None,
        ttl: Duration | None = None,
        sibling: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_revision: int | None = None,
        write_id: str | None = None,
    ) -> WriteResult:
        """Writes a value. It replaces the values of `context`, none with `sibling`, and otherwise all current ones.

        In a `.cas` table, `context` and the `if_` arguments are conditions, which can raise `ConditionFailed`.
        """
        path, headers = self._endpoint.path("kv", key, sort), _conditions(context, if_absent, if_present, if_revision)
        reply = self._endpoint.write(
            "PUT", path, write_id, to_bytes(value), headers, ttl_ms=to_millis(ttl), sibling=sibling or None
        )
        return WriteResult._decode(reply)

    def delete(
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
        path, headers = self._endpoint.path("kv", key, sort), _conditions(context, False, if_present, if_revision)
        return WriteResult._decode(self._endpoint.write("DELETE", path, write_id, None, headers))

    def update(
        self,
        key: Data,
        function: Callable[[list[bytes]], Data | None],
        *,
        sort: Data = b"",
        ttl: Duration | None = None,
        resume: Indeterminate | None = None,
    ) -> bytes | None:
        """Replaces an item's values with `function(values)`, and returns that result. `None` deletes the item.

        In an ordinary table, a concurrent write becomes a sibling. In a `.cas` table the update is atomic: `function`
        runs again if another writer came first. The timeout covers all rounds, including `function`. The item's
        previous TTL is not kept.

        After `Indeterminate`, repeat the call with that error as `resume`. This sends the same write again, and calls
        `function` only if that write can never apply. Resume each error only once.
        """
        path = self._endpoint.path("kv", key, sort)
        update, write_id = (None, None) if resume is None else (resume._update, resume.write_id)
        if resume is not None and (update is None or update.path != path):
            raise ValueError("cannot resume another write; pass the error of an update of this item")
        timeout = self._endpoint.timeout
        deadline = time.monotonic() + timeout
        conflicts = 0

        def within_deadline() -> Table:
            remaining = deadline - time.monotonic()
            if remaining < timeout * RETRY_SHARE_MIN:
                raise Unavailable(f"the update timed out after {conflicts} conflicts; use a timeout above {timeout} s")
            return self._with_timeout(remaining)

        while True:
            started = time.monotonic()
            if update is None:
                item = within_deadline().get(key, sort=sort)
                value = function(item.values)
                update = PreparedUpdate(path, item.context, None if value is None else to_bytes(value))
            # A resumed write may have taken effect, so it must not end in `Unavailable`.
            table = self if write_id else within_deadline()
            try:
                if update.value is None:
                    table.delete(key, sort=sort, context=update.context, write_id=write_id)
                else:
                    table.put(key, update.value, sort=sort, context=update.context, ttl=ttl, write_id=write_id)
                return update.value
            except Indeterminate as error:
                error._update = update
                raise
            except ConditionFailed:
                update = write_id = None
                conflicts += 1
                now = time.monotonic()
                time.sleep(RANDOM.random() * max(0, min((now - started) * conflicts, BACKOFF_MAX, deadline - now)))

    def add(
        self,
        key: Data,
        delta: int = 1,
        *,
        sort: Data = b"",
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        write_id: str | None = None,
    ) -> int:
        """Adds to a counter in a `.cas` table, and returns the sum. An absent counter starts at 0 and gets `ttl`.

        Raises `ConditionFailed` if the sum would be below `min` or above `max`, or if the value is not a number.
        """
        self._require_cas("keep a counter")
        path = self._endpoint.path("kv", key, sort)
        reply = self._endpoint.write("POST", path, write_id, add=index(delta), min=min, max=max, ttl_ms=to_millis(ttl))
        return int(reply["sum"])

    def resolve(self, key: Data, write_id: str, *, sort: Data = b"") -> Resolution:
        """Returns the outcome of a recent write to a `.cas` table. Cancels the write if it has no outcome yet."""
        self._require_cas("resolve a write")
        write, path = Resolve(write_id, self._endpoint.transport), self._endpoint.path("kv", key, sort)
        reply = self._endpoint.request(write, "POST", path, {"resolve": write_id}).json()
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
    ) -> Iterator[tuple[bytes, Item]]:
        """Yields the sort keys and items under `key` in order: those with `prefix`, or `start <= sort < stop`."""
        prefix, start, stop = (None if it is None else to_bytes(it) for it in (prefix, start, stop))
        # A node takes an empty upper bound for none.
        if stop == b"":
            return
        query = self._endpoint.read_options | {"prefix": prefix, "from": start, "until": stop, "reverse": reverse}
        for entry in self._endpoint.iterate(self._endpoint.path("range", key), "items", query, limit):
            yield decode_key(entry, "sort"), Item._decode(entry)

    def keys(self) -> Iterator[bytes]:
        """Yields all keys of the table in hash order. `r` and `strict` do not apply."""
        for entry in self._endpoint.iterate(self._endpoint.path("keys"), "keys", {}):
            yield decode_key(entry, "key")

    def set(self, key: Data) -> Set:
        """Returns a handle for the set under `key`."""
        return Set(self._endpoint, key)

    def record(self, key: Data, *, sort: Data = b"") -> Record:
        """Returns a handle for a record."""
        return Record(self._endpoint, key, sort)

    def row(self, key: Data) -> Row:
        """Returns a handle for the row under `key`."""
        return Row(self._endpoint, key)

    def lock(self, key: Data, *, shared: bool = False, lease: Duration = 15, wait: Duration | None = None) -> Lock:
        """Returns a context manager that holds a lock in a `.cas` table. Nothing else may write that item.

        Entering raises `LockBusy` after `wait`, which may be zero; by default it outlasts any holder and any outage.
        If the holders appear to have crashed, it exceeds `wait` by the 1.1 leases that a takeover needs. During an
        outage it raises `Unavailable`, and `wait` does not shorten the timeout of a request.
        """
        self._require_cas("keep a lock")
        return Lock(self, to_bytes(key), shared=shared, lease=lease, wait=wait)

    def _require_cas(self, action: str) -> None:
        if not self.name.endswith(".cas"):
            raise ValueError(f"cannot {action} in {self.name!r}; use a table whose name ends in .cas")

    def _with_timeout(self, limit: float) -> "Table":
        return Table(replace(self._endpoint, timeout=min(limit, self._endpoint.timeout)))


def _conditions(context: str | None, if_absent: bool, if_present: bool, if_revision: int | None) -> Fields:
    if (context is not None) + if_absent + if_present + (if_revision is not None) > 1:
        raise ValueError("cannot combine context, if_absent, if_present and if_revision; pass only one")
    if context is not None:
        return {"Quorate-Context": context}
    if if_revision is not None:
        return {"If-Match": f'"{if_revision:d}"'}
    if if_absent:
        return {"If-None-Match": "*"}
    return {"If-Match": "*"} if if_present else {}
