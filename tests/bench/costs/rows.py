"""The definition of a row, which times one way to use one operation.

A row is a function that prepares one call at a given size, and returns it. Only the call is timed, and it must fail
unless its result is right. Several calls are prepared before the first one runs, so each needs its own item if it
changes one. Data that calls only read comes from a function with `@cache`.

    @HTTP.row("DELETE /v1/kv", VALUE)
    def delete_item(store: QuorateStore, size: int) -> Call:
        return partial(store.http.send, "DELETE", new_item(store, size))

The name of a row is that of its operation, optionally followed by a comma and a variant.
"""

import secrets
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).parents[3]
# The large size over the usual one.
GROWTH = 10
KIB = 1 << 10
MIB = 1 << 20
# The most calls of one batch. This is a multiple of the number of nodes, which receive them in turn.
CALLS_MAX = 30
# The limit for calls that each leave a table or a bucket behind, whose background jobs would disturb later rows.
FEW_CALLS = 3
# The requests in flight while a row is prepared.
PREPARING_THREADS = 16

type Call = Callable[[], object]
type Prepare[S] = Callable[[S, int], Call]


class CheckFailed(Exception):
    """A request has failed, or has returned a wrong result."""


@dataclass(frozen=True)
class Size:
    """The quantity that grows tenfold: the items or bytes that one call handles."""

    usual: int
    unit: str

    def handled_growth(self) -> int:
        """Returns the factor by which the items that a call handles grow."""
        return GROWTH

    def __str__(self) -> str:
        return f"{self.usual:,} {self.unit}"


@dataclass(frozen=True)
class Bytes(Size):
    unit: str = "bytes"

    def __str__(self) -> str:
        return f"{self.usual // MIB} MiB" if self.usual >= MIB else f"{self.usual // KIB} KiB"


class Collection(Size):
    """The size of the collection around a call that stays the same, and should therefore cost the same."""

    def handled_growth(self) -> int:
        return 1

    def __str__(self) -> str:
        return f"among {super().__str__()}"


@dataclass(frozen=True)
class Row[S]:
    name: str
    size: Size | None
    prepare: Prepare[S]
    calls_max: int
    runs_on_minio: bool

    @property
    def operation(self) -> str:
        return self.name.partition(", ")[0]

    def sizes(self) -> list[int]:
        return [self.size.usual, self.size.usual * GROWTH] if self.size else [1]


@dataclass
class Interface[S]:
    """The rows of one interface, which run in their order on a new cluster of the type `S`."""

    name: str
    # Returns the operations that must have a row, according to the product's source.
    operations: Callable[[], Iterable[str]]
    # Returns the CPU seconds that the client has used. They count only if the client is a part of the product.
    client_cpu: Callable[[], float] = lambda: 0.0
    is_in_minio: bool = False
    rows: list[Row[S]] = field(default_factory=list)

    def row(
        self, name: str, size: Size | None = None, *, calls_max: int = CALLS_MAX, minio: bool = True
    ) -> Callable[[Prepare[S]], Prepare[S]]:
        """Returns a decorator that adds a row. `minio=False` says that MinIO lacks the operation."""

        def add(prepare: Prepare[S]) -> Prepare[S]:
            self.rows.append(Row(name, size, prepare, calls_max, self.is_in_minio and minio))
            return prepare

        return add

    def page(
        self, name: str, unit: str, *, limit: int = 100, minio: bool = True
    ) -> Callable[[Callable[[S, int, int], Call]], None]:
        """Returns a decorator for a function of the size of a page and that of its collection.

        It adds two rows: the page grows in one of them, and the collection in the other.
        """

        def add(prepare: Callable[[S, int, int], Call]) -> None:
            total = 2 * limit
            self.row(name, Size(limit, unit), minio=minio)(lambda store, size: prepare(store, size, total * GROWTH))
            self.row(f"{name}, page of {limit}", Collection(total, unit), minio=minio)(
                lambda store, size: prepare(store, limit, size)
            )

        return add


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise CheckFailed(f"expected {expected!r:.300}, but found {found!r:.300}")


def new_name() -> str:
    """Returns an unused name that is valid for a key, a table and a bucket."""
    return f"n{secrets.token_hex(8)}"


def text(length: int) -> str:
    return secrets.token_hex(length // 2)


def in_parallel[T](function: Callable[[int], T], count: int) -> list[T]:
    """Returns the results of `function` for the numbers below `count`."""
    with ThreadPoolExecutor(PREPARING_THREADS) as pool:
        return list(pool.map(function, range(count)))
