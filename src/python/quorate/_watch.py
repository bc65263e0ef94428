"""Watches, which read the server-sent events of `/v1/watch` and resume them on another node after a failure."""

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Self

from ._attempts import BACKOFF_MAX, BACKOFF_MIN, Attempts
from ._balancer import Address
from ._credentials import LOG
from ._endpoint import Endpoint, send
from ._errors import Error
from ._request import Request
from ._retry import Failure, Operation
from ._runtime import RANDOM, NoResponse, Stream
from ._values import Fields, Item, decode_key

# The seconds without data after which a node counts as hung. It sends a checkpoint every second.
SILENCE_MAX = 3
# The seconds of lag above which a node is behind. That of a healthy one reaches three.
LAG_MAX = 3.5
# The nodes that a watch leaves for their lag until it is current again. If the next lags too, probably all do.
LAG_MOVES_MAX = 2
# The least number of cut-off nodes that a watch leaves at once, since one address may be a load balancer.
CUT_OFF_MOVES_MIN = 3
# The share by which the clock of a node may be slower than the client's. NTP slews each by at most half as much.
CLOCK_DRIFT_MAX = 0.001
# The seconds after which a stream has proved healthy. A node ends one that has been delayed for ten.
HEALTHY_AGE = 30
# The consecutive streams that may fail to deliver before the caller is informed.
STALLS_MAX = 3
# The limit of an event, which fits the largest item in base64.
EVENT_BYTES_MAX = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Change:
    """The current state of an item that may have changed."""

    key: bytes
    sort: bytes
    item: Item

    @property
    def deleted(self) -> bool:
        """Whether the item was deleted or has expired."""
        return not self.item


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A point from which a watch can resume. Save it once you have handled the changes before it."""

    cursor: str = field(repr=False)
    snapshot: bool
    """Whether the snapshot is unfinished."""
    lag: float = field(compare=False)
    """The age in seconds beyond which every acknowledged write that the watch covers has been delivered.

    It is infinite during a snapshot and until a resumed watch has caught up.
    """

    def _delayed(self, seconds: float) -> Self:
        return replace(self, lag=self.lag + seconds)


class EventReader:
    """The events of one response."""

    def __init__(self, stream: Stream, address: Address) -> None:
        self.stream = stream
        self.address = address
        self.opened_at = time.monotonic()
        self.has_delivered = False
        # The state of the node at its last checkpoint. In a backlog, it is neither current nor behind.
        self.is_cut_off = self.is_current = self.is_behind = False
        self.checkpoint_at = self._progress_at = self.opened_at
        # The local time at which the node began the stream, as the fastest checkpoint has shown it.
        self._origin = math.inf
        self._buffer = bytearray()
        self._searched = 0
        self._silence = 0.0

    async def next(self) -> Change | Checkpoint | Failure:
        """Returns the next event, or the failure that has ended the stream."""
        try:
            while True:
                lines = (line.partition(b":") for line in (await self._read_event()).split(b"\n"))
                fields = {name: value.strip() for name, _, value in lines}
                # Comments have no name, and a later release may add events.
                if (name := fields.get(b"event")) in (b"change", b"checkpoint", b"error"):
                    return self._decode(name, json.loads(fields[b"data"]))
        except NoResponse as error:
            return Failure(f"the stream from {self.address} has ended: {error}")
        except (ValueError, LookupError, TypeError) as error:
            return Failure(f"{self.address} sent an invalid event: {error!r}", "internal")

    def _decode(self, name: bytes | None, data: Fields) -> Change | Checkpoint | Failure:
        if name == b"error":
            return Failure.decode(data["error"])
        now = time.monotonic()
        if name == b"change" or data["snapshot"]:
            self._progress_at = now
        if name == b"change":
            return Change(decode_key(data, "key"), decode_key(data, "sort"), Item._decode(data))
        lag = math.inf if data["lag_ms"] is None else data["lag_ms"] / 1000
        self.is_cut_off = data["cut_off"]
        self.is_current = lag <= LAG_MAX
        self.is_behind = (now - self._progress_at if lag == math.inf else lag) > LAG_MAX
        # The checkpoint may have waited in the network or in a buffer, which is not the node's fault.
        origin = now - data["elapsed_ms"] / 1000
        self._origin = min(origin, self._origin + CLOCK_DRIFT_MAX * (now - self.checkpoint_at))
        self.checkpoint_at = now
        return Checkpoint(data["cursor"], data["snapshot"], lag)._delayed(origin - self._origin)

    async def _read_event(self) -> bytes:
        while (end := self._buffer.find(b"\n\n", self._searched)) < 0:
            if len(self._buffer) > EVENT_BYTES_MAX:
                raise ValueError(f"it has more than {EVENT_BYTES_MAX} bytes")
            self._searched = max(len(self._buffer) - 1, 0)
            started = time.monotonic()
            try:
                data = await self.stream.read(SILENCE_MAX - self._silence)
            finally:
                # A caller that cancels each wait after a shorter time must still leave a hung node.
                self._silence += time.monotonic() - started
            if not data:
                raise NoResponse("the connection was closed", was_sent=True)
            self._silence = 0
            self._buffer += data
        event = bytes(self._buffer[:end])
        del self._buffer[: end + 2]
        self._searched = 0
        return event


class OpenWatch(Operation):
    """A request for a stream, which is not retried once its watch is closed."""

    def __init__(self, is_closed: Callable[[], bool]) -> None:
        super().__init__()
        self._is_closed = is_closed

    def record_failure(self, failure: Failure) -> bool:
        return super().record_failure(failure) and not self._is_closed()


class AsyncWatch:
    """The changes of a table, as returned by `Table.watch`: an endless iterator of `Change` and `Checkpoint`.

    It starts when its `with` block is entered, or else at the first iteration, and has a connection of its own. After
    a failure, or if its node lags, it resumes on another node, and may then repeat recent changes.

    It raises `CursorExpired` if changes may be lost, and `Unavailable` if no node can deliver them. After
    `Unavailable` or a cancellation, it can continue. Only one thread or task may iterate.
    """

    _reader: EventReader | None = None

    def __init__(
        self, endpoint: Endpoint, prefix: bytes, cursor: str | None, *, snapshot: bool, low_priority: bool = False
    ) -> None:
        self._endpoint = endpoint
        self._path = endpoint.path("watch")
        self._query: Fields = {"prefix": prefix or None, "low_priority": low_priority or None}
        self._cursor = cursor
        self._snapshot = snapshot
        self._first: Change | Checkpoint | None = None
        self._is_closed = False
        self._backoff = 0.0
        self._stalls = 0
        self._entered_at = 0.0
        self._lag_moves = 0
        # The addresses of the consecutive streams whose nodes were cut off.
        self._cut_off: list[Address] = []

    @property
    def cursor(self) -> str | None:
        """The cursor of the last checkpoint, or before that the one that was passed."""
        return self._cursor

    async def close(self) -> None:
        """Closes the connection and ends the iteration, even if another thread or task is waiting for an event."""
        self._is_closed = True
        self._disconnect()

    async def __aenter__(self) -> Self:
        try:
            self._first = await self._next()
            self._entered_at = time.monotonic()
        except BaseException:
            self._disconnect()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change | Checkpoint:
        if (event := await self._next()) is None:
            raise StopAsyncIteration
        return event

    def __del__(self) -> None:
        # An event loop would keep the connection of an abandoned watch open.
        self._disconnect()

    async def _next(self) -> Change | Checkpoint | None:
        """Returns the next event, or `None` once the watch is closed."""
        try:
            while not self._is_closed:
                if (first := self._first) is not None:
                    self._first = None
                    return first if isinstance(first, Change) else first._delayed(time.monotonic() - self._entered_at)
                if (reader := self._reader) is None:
                    self._reader = await self._connect()
                elif not isinstance(event := await reader.next(), Failure):
                    reader.has_delivered = True
                    if isinstance(event, Checkpoint):
                        self._cursor = event.cursor
                        self._check_node(reader)
                    return event
                elif not self._is_closed:
                    self._handle_failure(reader, event)
        except Error:
            if not self._is_closed:
                raise
        self._disconnect()
        return None

    async def _connect(self) -> EventReader:
        transport = self._endpoint.transport
        await transport.runtime.sleep(self._backoff * RANDOM.uniform(0.5, 1))
        request = Request("GET", self._path, dict(self._query), is_stream=True)
        if self._cursor is None:
            request.query["snapshot"] = self._snapshot or None
        else:
            # The header takes a longer cursor than the query does, and overrides it. If a proxy drops the header, the
            # node refuses this placeholder instead of skipping changes.
            request.headers["Last-Event-ID"] = self._cursor
            request.query["cursor"] = "in-header"
        attempts = Attempts(transport, self._endpoint.timeout, is_urgent=True)
        attempts.avoid(self._cut_off)
        response = await send(OpenWatch(lambda: self._is_closed), request, attempts)
        assert response.stream is not None and attempts.address is not None
        return EventReader(response.stream, attempts.address)

    def _check_node(self, reader: EventReader) -> None:
        """Leaves the node if its last checkpoint suggests that another one is more current."""
        if not reader.is_cut_off:
            self._cut_off.clear()
            if reader.is_current:
                self._lag_moves = 0
            elif reader.is_behind and self._lag_moves < LAG_MOVES_MAX:
                self._lag_moves += 1
                self._leave(reader, "lags")
        elif len(self._cut_off) < max(len(self._endpoint.transport.balancer.addresses()), CUT_OFF_MOVES_MIN):
            self._cut_off.append(reader.address)
            self._leave(reader, "is cut off")
        elif reader.checkpoint_at - reader.opened_at >= SILENCE_MAX:
            self._cut_off.clear()
            message = f"the change feed is delayed: {reader.address} cannot reach most members; retry later"
            self._handle_failure(reader, Failure(message, "quorum_not_met"))

    def _leave(self, reader: EventReader, reason: str) -> None:
        LOG.debug("a watch leaves %s, which %s", reader.address, reason)
        self._disconnect()
        reader.address.mark_failed()
        if time.monotonic() - reader.opened_at >= HEALTHY_AGE:
            self._stalls = 0
        self._backoff = BACKOFF_MIN

    def _handle_failure(self, reader: EventReader, failure: Failure) -> None:
        """Prepares the next stream, or raises the failure. A denial is repeated by the next node if it is final."""
        LOG.debug("a watch at %s failed: %s", reader.address, failure.message)
        self._disconnect()
        if failure.retryable:
            reader.address.mark_failed()
        if time.monotonic() - reader.opened_at >= HEALTHY_AGE:
            self._backoff = self._stalls = 0
        self._backoff = min(max(2 * self._backoff, BACKOFF_MIN), BACKOFF_MAX)
        # The loss of a node is no stall, so that a rolling restart raises nothing.
        self._stalls += not reader.has_delivered or failure.code not in (None, "stopping")
        if failure.code == "cursor_expired" or self._stalls >= STALLS_MAX:
            self._stalls = 0
            operation = Operation()
            operation.record_failure(failure)
            raise operation.error()

    def _disconnect(self) -> None:
        reader = self._reader
        self._reader = None
        if reader is not None:
            reader.stream.close()
