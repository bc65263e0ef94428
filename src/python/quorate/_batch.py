"""Batches. Each operation has its own write ID and outcome, and only the failed ones are sent again."""

import json
from collections.abc import Callable
from typing import Any, Generic, Self, TypeVar

from ._errors import BatchError, Error, Indeterminate, Unavailable
from ._retry import Attempts, Failure, Operation
from ._table import Table
from ._transport import Transport
from ._values import Data, Duration, Fields, Item, WriteResult, to_base64, to_millis

T = TypeVar("T")


class Pending(Generic[T]):
    """An operation of a batch, whose result is available after the `with` block."""

    def __init__(self, table: Table, kind: str, fields: Fields, decode: Callable[[Fields], T]) -> None:
        self._endpoint, self._kind, self._fields, self._decode = table._endpoint, kind, fields, decode
        self._result: T | Error | None = None

    def result(self) -> T:
        """Returns the result of the operation, or raises its error."""
        if self._result is None:
            raise RuntimeError("the batch has not been sent; call result() after its `with` block")
        if isinstance(self._result, Error):
            raise self._result
        return self._result

    def _start(self) -> None:
        self._operation = Operation() if self._kind == "get" else self._endpoint.new_write(None)

    def _encode(self) -> Fields:
        endpoint = self._endpoint
        fields = self._fields | (endpoint.read_options if self._kind == "get" else endpoint.write_options)
        fields |= {"table": endpoint.table, "write_id": self._operation.write_id}
        return {self._kind: {name: it for name, it in fields.items() if it is not None and it is not False}}

    def _mark_in_flight(self) -> None:
        """Sets the result that remains if an exception such as `KeyboardInterrupt` ends the next attempt."""
        message, write_id = "the batch was interrupted before its reply was handled", self._operation.write_id
        self._result = Indeterminate(message)._with(write_id=write_id) if write_id else Unavailable(message)

    def _handle(self, reply: Fields | Failure) -> bool:
        """Records the reply to one attempt, and returns whether to try again."""
        if isinstance(reply, Failure):
            should_retry = self._operation.record_failure(reply)
            self._result = self._operation.error()
            return should_retry
        self._operation.record_success()
        self._result = self._decode(reply)
        return False


class Batch:
    """Up to 100 independent operations, which run concurrently at the end of a `with` block.

    Raises `BatchError` there if any of them fails. Sends nothing if the block raises. Not for use by several threads.
    """

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport, self._timeout = transport, timeout
        self._queue: list[Pending[Any]] | None = None

    def __enter__(self) -> Self:
        if self._queue is not None:
            raise RuntimeError("the batch is already open; call Client.batch for another one")
        self._queue = []
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        queue, self._queue = self._queue, None
        if kind is not None or not queue:
            return
        self._send(queue)
        if errors := {at: it._result for at, it in enumerate(queue) if isinstance(it._result, Error)}:
            message = f"{len(errors)} of {len(queue)} operations failed; the first error is: {errors[min(errors)]}"
            raise BatchError(message)._with(errors=errors)

    def get(self, table: Table, key: Data, *, sort: Data = b"") -> Pending[Item]:
        """Queues a `Table.get`."""
        return self._append(table, "get", key, sort, {}, Item._decode)

    def put(
        self,
        table: Table,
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
    ) -> Pending[WriteResult]:
        """Queues a `Table.put`."""
        fields = _conditions(context, if_present, if_revision)
        fields |= {"value": to_base64(value), "ttl_ms": to_millis(ttl), "sibling": sibling, "if_absent": if_absent}
        return self._append(table, "put", key, sort, fields, WriteResult._decode)

    def delete(
        self,
        table: Table,
        key: Data,
        *,
        sort: Data = b"",
        context: str | None = None,
        if_present: bool = False,
        if_revision: int | None = None,
    ) -> Pending[WriteResult]:
        """Queues a `Table.delete`."""
        fields = _conditions(context, if_present, if_revision)
        return self._append(table, "delete", key, sort, fields, WriteResult._decode)

    def add(
        self,
        table: Table,
        key: Data,
        delta: int = 1,
        *,
        sort: Data = b"",
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
    ) -> Pending[int]:
        """Queues a `Table.add`."""
        fields = {"delta": delta, "min": min, "max": max, "ttl_ms": to_millis(ttl)}
        return self._append(table, "add", key, sort, fields, lambda reply: int(reply["sum"]))

    def _append(
        self, table: Table, kind: str, key: Data, sort: Data, fields: Fields, decode: Callable[[Fields], T]
    ) -> Pending[T]:
        if self._queue is None:
            raise RuntimeError("the batch is not open; queue operations inside `with client.batch() as batch`")
        if table._endpoint.transport is not self._transport:
            raise ValueError(f"{table!r} belongs to another client; use the client that created the batch")
        pending = Pending(table, kind, fields | {"key_base64": to_base64(key), "sort_base64": to_base64(sort)}, decode)
        self._queue.append(pending)
        return pending

    def _send(self, queue: list[Pending[Any]]) -> None:
        for pending in queue:
            pending._start()
        attempts = Attempts(self._transport, self._timeout)
        while True:
            body = json.dumps([pending._encode() for pending in queue]).encode()
            for pending in queue:
                pending._mark_in_flight()
            # Nodes of version 0.2 ignore the header, but would reject the field `attempt` of an operation.
            headers = self._transport.attempt_header(max(pending._operation.attempt for pending in queue))
            response = attempts.send("POST", "/v1/batch", "", body, headers | {"Content-Type": "application/json"})
            if isinstance(response, Failure):
                replies = [response] * len(queue)
            else:
                replies = [Failure.decode(it["error"]) if "error" in it else it for it in response.json()]
            retries = {pending: reply for pending, reply in zip(queue, replies, strict=True) if pending._handle(reply)}
            if not retries or not attempts.prepare_retry(max(retries.values(), key=lambda it: it.retry_after)):
                return
            queue = list(retries)


def _conditions(context: str | None, if_present: bool, revision: int | None) -> Fields:
    return {"context": context, "if_present": if_present, "if_revision": None if revision is None else f"{revision:d}"}
