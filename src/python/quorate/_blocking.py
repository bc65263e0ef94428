"""The synchronous API. Each class runs the coroutines of its asynchronous counterpart on a `BlockingRuntime`."""

from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, Self

from ._batch import BaseBatch
from ._blocking_runtime import BlockingRuntime
from ._client import BaseClient
from ._endpoint import Endpoint, Listing
from ._lock import AsyncLock
from ._models import AsyncRecord, AsyncRow, AsyncSet
from ._runtime import Runtime, run
from ._table import AsyncTable
from ._values import Duration, TableInfo
from ._watch import AsyncWatch, Change, Checkpoint


def adapt[**P, R, T](
    method: Callable[Concatenate[Any, P], R], convert: Callable[[R], T]
) -> Callable[Concatenate[Any, P], T]:
    """Returns a method that calls `method` on `self._inner` and converts its result."""

    @wraps(method, assigned=["__name__", "__doc__"])
    def adapted(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        return convert(method(self._inner, *arguments, **options))

    return adapted


def blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    return adapt(method, run)


def iterating[**P, T](method: Callable[Concatenate[Any, P], Listing[T]]) -> Callable[Concatenate[Any, P], Iterator[T]]:
    return adapt(method, _iterate)


def _iterate[T](listing: Listing[T]) -> Iterator[T]:
    while page := run(listing._next_page()):
        yield from page


class Wrapper[T]:
    """The synchronous view of an object of the asynchronous API."""

    def __init__(self, inner: T) -> None:
        self._inner = inner


class Set(Wrapper[AsyncSet]):
    __doc__ = AsyncSet.__doc__

    __iter__ = iterating(AsyncSet.__aiter__)
    __contains__ = blocking(AsyncSet.contains)
    contains = blocking(AsyncSet.contains)
    add = blocking(AsyncSet.add)
    discard = blocking(AsyncSet.discard)
    first_match = blocking(AsyncSet.first_match)
    next_match = blocking(AsyncSet.next_match)


class Record(Wrapper[AsyncRecord]):
    __doc__ = AsyncRecord.__doc__

    get = blocking(AsyncRecord.get)
    expires_at = blocking(AsyncRecord.expires_at)
    put = blocking(AsyncRecord.put)
    update = blocking(AsyncRecord.update)
    touch = blocking(AsyncRecord.touch)


class Row(Wrapper[AsyncRow]):
    __doc__ = AsyncRow.__doc__

    get = blocking(AsyncRow.get)
    cells = iterating(AsyncRow.cells)
    put = blocking(AsyncRow.put)
    delete = blocking(AsyncRow.delete)


class Lock(Wrapper[AsyncLock]):
    """One acquisition of a lock, as returned by `Table.lock`. A thread renews the lease during the `with` block.

    Leaving the block raises `LockLost` if the lease has ended before. The lock is not reentrant. A forked child
    neither holds nor releases it.
    """

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder that conflicts with this one."""
        return self._inner.token

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held without another renewal. Once it is zero, it stays zero."""
        return self._inner.remaining

    def check(self) -> None:
        """Raises `LockLost` unless the lock is held."""
        self._inner.check()

    def __enter__(self) -> Self:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        run(self._inner.__aexit__(kind))


class Watch(Wrapper[AsyncWatch]):
    __doc__ = AsyncWatch.__doc__

    @property
    def cursor(self) -> str | None:
        """The cursor of the last checkpoint, or before that the one that was passed."""
        return self._inner.cursor

    close = blocking(AsyncWatch.close)

    def __enter__(self) -> Self:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change | Checkpoint:
        if (event := run(self._inner._next())) is None:
            raise StopIteration
        return event


class Table(Wrapper[AsyncTable]):
    __doc__ = AsyncTable.__doc__

    def __repr__(self) -> str:
        return f"<quorate.Table {self.name!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._inner.name

    @property
    def _endpoint(self) -> Endpoint:
        return self._inner._endpoint

    get = blocking(AsyncTable.get)
    put = blocking(AsyncTable.put)
    delete = blocking(AsyncTable.delete)
    delete_key = blocking(AsyncTable.delete_key)
    touch = blocking(AsyncTable.touch)
    update = blocking(AsyncTable.update)
    add = blocking(AsyncTable.add)
    resolve = blocking(AsyncTable.resolve)
    range = iterating(AsyncTable.range)
    keys = iterating(AsyncTable.keys)
    watch = adapt(AsyncTable.watch, Watch)
    scan = iterating(AsyncTable.scan)
    rows = iterating(AsyncTable.rows)
    set = adapt(AsyncTable.set, Set)
    record = adapt(AsyncTable.record, Record)
    row = adapt(AsyncTable.row, Row)
    lock = adapt(AsyncTable.lock, Lock)
    create = blocking(AsyncTable.create)
    configure = blocking(AsyncTable.configure)
    settings = blocking(AsyncTable.settings)
    drop = blocking(AsyncTable.drop)


class Batch(BaseBatch):
    """Independent operations, which are sent at the end of a `with` block, in as many requests as they need.

    Those of one request run concurrently. The block raises `BatchError` if any of them fails, and nothing is sent if
    the block itself raises. Not for use by several threads.
    """

    def __enter__(self) -> Self:
        return self._open()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        run(self._close(kind))


class Client(BaseClient):
    """A synchronous client. It can be shared by threads and inherited across `fork`."""

    def table(
        self,
        name: str,
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool = False,
        timeout: Duration | None = None,
    ) -> Table:
        """Returns a handle for a table, without contacting the cluster.

        Its requests use the read quorum `r` and the write quorum `w`. With `strict`, only owners count toward them.
        A table whose name ends in `.cas` is linearizable: it is always strict, and rejects `r` and `w`.
        """
        return Table(self._table(name, r, w, timeout, strict=strict))

    def tables(self) -> dict[str, TableInfo]:
        """Returns the readable tables that have items or settings. Logs a warning if the sizes are incomplete."""
        return run(self._tables())

    def batch(self) -> Batch:
        """Returns a context manager that sends several operations together, with the client's timeout."""
        return Batch(self._transport, self._timeout)

    def close(self) -> None:
        """Closes the connections. A later request opens a new one."""
        run(self._transport.balancer.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _new_runtime(self) -> Runtime:
        return BlockingRuntime()
