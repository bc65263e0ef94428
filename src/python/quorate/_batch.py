"""Batches. Each operation has its own write ID and outcome, and only the failed ones are sent again."""

import secrets
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, Self

from ._attempts import Attempts
from ._endpoint import JSON, Endpoint
from ._errors import BatchError, Error, Indeterminate, Rejected, Unavailable
from ._models import update_fields, validate_names
from ._request import Request, ResourcePath
from ._retry import Failure, Operation, Write
from ._text import excerpt
from ._transport import Transport
from ._values import Data, Expiry, Fields, Item, WriteResult, expiry_fields, reject_empty, to_base64, to_json

# The limits of one request to `/v1/batch`.
OPERATIONS_MAX = 100
BODY_BYTES_MAX = 8 * 1024 * 1024
# The bytes that an operation needs in addition to its fields: its kind, its write ID and punctuation.
OPERATION_OVERHEAD = 80


class AnyTable(Protocol):
    """A `Table` or an `AsyncTable`."""

    @property
    def _endpoint(self) -> Endpoint: ...


class Pending[T]:
    """An operation of a batch, whose result is available after the `with` block."""

    def __init__(self, endpoint: Endpoint, kind: str, fields: Fields, decode: Callable[[Fields], T]) -> None:
        self._endpoint = endpoint
        self._kind = kind
        self._fields = to_json({name: it for name, it in fields.items() if it is not None and it is not False})
        self._decode = decode
        self._result: T | Error | None = None

    def result(self) -> T:
        """Returns the result of the operation, or raises its error."""
        if self._result is None:
            raise RuntimeError("the batch has not been sent; call result() after its `with` block")
        if isinstance(self._result, Error):
            raise self._result
        return self._result

    def _start(self, micros: int) -> None:
        if self._kind == "get":
            self._operation = Operation()
        else:
            self._operation = self._endpoint.new_touch() if self._kind == "touch" else self._endpoint.new_write(None)
            if self._kind == "put_cell":
                self._operation.set_microsecond(micros)

    def _encode(self) -> bytes:
        write_id = f',"write_id":"{self._operation.write_id}"' if self._operation.write_id else ""
        return b'{"%s":%s%s}}' % (self._kind.encode(), self._fields[:-1], write_id.encode())

    def _mark_in_flight(self) -> None:
        """Sets the result that remains if a cancellation or `KeyboardInterrupt` ends the next attempt."""
        message = "the batch was interrupted before its reply was handled"
        if isinstance(self._operation, Write):
            self._result = Indeterminate(message)._with(write_id=self._operation.write_id)
        else:
            self._result = Unavailable(message)

    def _handle(self, reply: Fields | Failure) -> bool:
        """Records the reply to one attempt, and returns whether to try again."""
        if isinstance(reply, Failure):
            should_retry = self._operation.record_failure(reply)
            self._result = self._operation.error()
            return should_retry
        self._operation.record_success()
        self._result = self._decode(reply)
        return False


class BaseBatch:
    """The operations of `Batch` and `AsyncBatch`."""

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport = transport
        self._timeout = timeout
        self._queue: list[Pending[Any]] | None = None

    def get(self, table: AnyTable, key: Data, *, sort: Data = b"") -> Pending[Item]:
        """Queues a `Table.get`."""
        return self._append(table, "get", _item(key, sort) | table._endpoint.read_options, Item._decode)

    def put(
        self,
        table: AnyTable,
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
    ) -> Pending[WriteResult]:
        """Queues a `Table.put`."""
        fields = _item(key, sort) | _conditions(context, if_present, if_revision)
        fields |= {"value": to_base64(value), "sibling": sibling, "if_absent": if_absent}
        return self._write(table, "put", fields, ttl)

    def delete(
        self,
        table: AnyTable,
        key: Data,
        *,
        sort: Data = b"",
        context: str | None = None,
        if_present: bool = False,
        if_revision: int | None = None,
    ) -> Pending[WriteResult]:
        """Queues a `Table.delete`."""
        return self._write(table, "delete", _item(key, sort) | _conditions(context, if_present, if_revision), None)

    def add(
        self,
        table: AnyTable,
        key: Data,
        delta: int = 1,
        *,
        sort: Data = b"",
        min: int | None = None,
        max: int | None = None,
        ttl: Expiry | None = None,
    ) -> Pending[int]:
        """Queues a `Table.add`."""
        fields = _item(key, sort) | {"delta": delta, "min": min, "max": max} | expiry_fields(ttl)
        return self._append(table, "add", fields | table._endpoint.write_options, lambda reply: int(reply["sum"]))

    def touch(self, table: AnyTable, key: Data, ttl: Expiry, *, sort: Data = b"") -> Pending[bool]:
        """Queues a `Table.touch`."""
        fields = _item(key, sort) | table._endpoint.touch_options(ttl)
        return self._append(table, "touch", fields, lambda reply: bool(reply["touched"]))

    def put_record(
        self,
        table: AnyTable,
        key: Data,
        attributes: Mapping[str, object],
        *,
        sort: Data = b"",
        ttl: Expiry | None = None,
    ) -> Pending[WriteResult]:
        """Queues a `Record.put`."""
        return self._write(table, "put_record", _item(key, sort) | {"attributes": validate_names(attributes)}, ttl)

    def update_record(
        self,
        table: AnyTable,
        key: Data,
        attributes: Mapping[str, object] | None = None,
        *,
        sort: Data = b"",
        remove: Iterable[str] = (),
        ttl: Expiry | None = None,
    ) -> Pending[WriteResult]:
        """Queues a `Record.update`."""
        return self._write(table, "update_record", _item(key, sort) | update_fields(attributes, remove), ttl)

    def put_cell(
        self,
        table: AnyTable,
        key: Data,
        family: str,
        column: Data,
        value: Data,
        *,
        versions: int | None = None,
        time_micros: int | None = None,
        ttl: Expiry | None = None,
    ) -> Pending[WriteResult]:
        """Queues a `Row.put`."""
        fields: Fields = {"key_base64": to_base64(key), "family": family, "column_base64": to_base64(column)}
        fields |= {"value": to_base64(value), "versions": versions, "time_micros": time_micros}
        return self._write(table, "put_cell", fields, ttl)

    def _write(self, table: AnyTable, kind: str, fields: Fields, ttl: Expiry | None) -> Pending[WriteResult]:
        fields |= expiry_fields(ttl) | table._endpoint.write_options
        return self._append(table, kind, fields, WriteResult._decode)

    def _append[T](self, table: AnyTable, kind: str, fields: Fields, decode: Callable[[Fields], T]) -> Pending[T]:
        if self._queue is None:
            raise RuntimeError("the batch is not open; queue operations inside `with client.batch() as batch`")
        if table._endpoint.transport is not self._transport:
            raise ValueError(f"{excerpt(table)} belongs to another client; use the client that created the batch")
        pending = Pending(table._endpoint, kind, fields | {"table": table._endpoint.table}, decode)
        self._queue.append(pending)
        return pending

    def _open(self) -> Self:
        if self._queue is not None:
            raise RuntimeError("the batch is already open; call Client.batch for another one")
        self._queue = []
        return self

    async def _close(self, exception: type[BaseException] | None) -> None:
        queue = self._queue
        self._queue = None
        if exception is not None or not queue:
            return
        for pending in queue:
            pending._result = Unavailable("the operation was not sent, because the batch had failed before")
        unsent = deque(queue)
        budget = BODY_BYTES_MAX
        while unsent:
            part = _take(unsent, budget)
            failure = await self._send(part)
            if failure is not None and failure.retryable:
                # Each further request would take another timeout.
                break
            if failure is not None and failure.status == 413 and len(part) > 1:
                # A proxy has a lower limit than the nodes. A write that may have applied must keep its ID and error.
                unsent.extendleft(it for it in reversed(part) if isinstance(it._result, Rejected))
                budget = sum(map(_size, part)) // 2
        if errors := {at: it._result for at, it in enumerate(queue) if isinstance(it._result, Error)}:
            message = f"{len(errors)} of {len(queue)} operations failed; the first error is: {errors[min(errors)]}"
            raise BatchError(message)._with(errors=errors)

    async def _send(self, part: list[Pending[Any]]) -> Failure | None:
        """Sends the operations of one request, with retries. Returns the last failure if none of them succeeded."""
        # Cells get consecutive microseconds. The first is random, so that concurrent batches rarely share any.
        for micros, pending in enumerate(part, secrets.randbelow(1000 - OPERATIONS_MAX)):
            pending._start(micros)
        attempts = Attempts(self._transport, self._timeout)
        queue = part
        while True:
            request = Request(
                "POST", ResourcePath("batch"), {}, b"[%s]" % b",".join(it._encode() for it in queue), JSON
            )
            for pending in queue:
                pending._mark_in_flight()
            headers = self._transport.attempt_header(max(pending._operation.attempt for pending in queue))
            response = await attempts.send(request, headers)
            if isinstance(response, Failure):
                replies = [response] * len(queue)
            else:
                replies = [Failure.decode(it["error"]) if "error" in it else it for it in response.json()]
            retries = {pending: reply for pending, reply in zip(queue, replies, strict=True) if pending._handle(reply)}
            failure = max(retries.values(), key=lambda it: (it.retryable, it.retry_after), default=None)
            attempts.record(failure)
            if failure is None or not await attempts.prepare_retry(failure):
                has_failed = all(isinstance(pending._result, Error) for pending in part)
                return (response if isinstance(response, Failure) else failure) if has_failed else None
            queue = list(retries)


class AsyncBatch(BaseBatch):
    """Independent operations, which are sent at the end of an `async with` block. See `Batch`."""

    async def __aenter__(self) -> Self:
        return self._open()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._close(kind)


def _size(pending: Pending[Any]) -> int:
    return len(pending._fields) + OPERATION_OVERHEAD


def _take(unsent: deque[Pending[Any]], budget: int) -> list[Pending[Any]]:
    """Removes the operations for one request. One that exceeds `budget` is sent alone, and so fails alone."""
    part = [unsent.popleft()]
    budget -= _size(part[0])
    while unsent and len(part) < OPERATIONS_MAX and (budget := budget - _size(unsent[0])) >= 0:
        part.append(unsent.popleft())
    return part


def _item(key: Data, sort: Data) -> Fields:
    return {"key_base64": to_base64(key), "sort_base64": to_base64(sort)}


def _conditions(context: str | None, if_present: bool, revision: int | None) -> Fields:
    reject_empty(context=context)
    return {"context": context, "if_present": if_present, "if_revision": None if revision is None else f"{revision:d}"}
