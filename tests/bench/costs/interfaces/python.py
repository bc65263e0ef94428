"""The rows of the synchronous Python client. An operation is a public method that sends a request.

`AsyncClient` runs the same code on another runtime.
"""

import itertools
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import quorate

from ..rows import FEW_CALLS, Call, Collection, Interface, Size, expect, new_name, text
from ..stores import QuorateStore
from . import tables
from .tables import ATTRIBUTES, CELLS, FAMILY, ITEMS, LINEARIZABLE, OPERATIONS, ORDINARY, SMALL_VALUE, VALUE

CLASSES = (quorate.Client, quorate.Table, quorate.Set, quorate.Record, quorate.Row, quorate.Batch)
# These only create or close an object.
LOCAL_METHODS = {"Client.batch", "Client.close", "Client.from_profile", "Client.table"}
LOCAL_METHODS |= {"Table.record", "Table.row", "Table.set"}
HOUR_SECONDS = 3600
VALUES = Collection(200, "values")
# A watch has a checkpoint every second, so one that misses a change would never time out.
WATCH_SECONDS_MAX = 30


def operations() -> set[str]:
    names = {
        f"{kind.__name__}.{name}"
        for kind in CLASSES
        for name in dir(kind)
        if callable(getattr(kind, name)) and (not name.startswith("_") or name == "__iter__")
    }
    return names - LOCAL_METHODS


PYTHON = Interface[QuorateStore]("python", operations, client_cpu=time.process_time)


def ordinary(store: QuorateStore) -> quorate.Table:
    return store.python.table(ORDINARY)


def linearizable(store: QuorateStore) -> quorate.Table:
    return store.python.table(LINEARIZABLE)


def reading(listing: Callable[[], Iterable[object]], count: int) -> Call:
    """Returns a call that reads a listing, which must have `count` entries."""
    return lambda: expect(len(list(listing())), count)


@PYTHON.row("Table.get", VALUE)
def get(store: QuorateStore, size: int) -> Call:
    key = tables.item(store, size)
    return lambda: expect(list(map(len, ordinary(store).get(key).values)), [size])


@PYTHON.row("Table.put", VALUE)
def put(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).put, new_name(), text(size))


@PYTHON.row("Table.delete", VALUE)
def delete(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).delete, tables.new_item(store, size))


@PYTHON.row("Table.touch", VALUE)
def touch(store: QuorateStore, size: int) -> Call:
    key = tables.new_item(store, size)
    return lambda: expect(ordinary(store).touch(key, HOUR_SECONDS), True)


@PYTHON.row("Table.update", VALUE)
def update(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).update, tables.new_item(store, size), lambda values: values[0][::-1])


@PYTHON.row("Table.add")
def add(store: QuorateStore, _: int) -> Call:
    key = new_name()
    linearizable(store).add(key)
    return lambda: expect(linearizable(store).add(key), 2)


@PYTHON.row("Table.resolve")
def resolve(store: QuorateStore, _: int) -> Call:
    key = new_name()
    write_id = uuid.uuid7().hex
    linearizable(store).add(key, write_id=write_id)
    return lambda: expect(linearizable(store).resolve(key, write_id).applied, True)


@PYTHON.row("Table.lock")
def lock(store: QuorateStore, _: int) -> Call:
    def hold() -> None:
        with linearizable(store).lock(new_name()) as held:
            held.check()

    return hold


@PYTHON.row("Table.delete_key", ITEMS)
def delete_key(store: QuorateStore, size: int) -> Call:
    key = tables.new_key_with_items(store, size)
    return lambda: expect(ordinary(store).delete_key(key).deleted, size)


@PYTHON.page("Table.range", "items")
def read_range(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(partial(ordinary(store).range, tables.key_with_items(store, total), limit=limit), limit)


@PYTHON.page("Table.keys", "keys")
def keys(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(partial(store.python.table(tables.table(store, total)).keys, limit=limit), limit)


@PYTHON.page("Table.scan", "items")
def scan(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(partial(store.python.table(tables.table(store, total)).scan, limit=limit), limit)


@PYTHON.page("Table.rows", "rows")
def scan_rows(store: QuorateStore, limit: int, total: int) -> Call:
    return reading(partial(store.python.table(tables.table_of_rows(store, total)).rows, limit=limit), limit)


@PYTHON.row("Table.watch, snapshot", ITEMS)
def watch(store: QuorateStore, size: int) -> Call:
    table = store.python.table(tables.table(store, size))

    def changes() -> Iterator[object]:
        deadline = time.monotonic() + WATCH_SECONDS_MAX
        with table.watch(snapshot=True) as events:
            in_time = itertools.takewhile(lambda _: time.monotonic() < deadline, events)
            yield from itertools.islice((event for event in in_time if isinstance(event, quorate.Change)), size)

    return reading(changes, size)


@PYTHON.row("Set.__iter__", Size(200, "values"))
def read_set(store: QuorateStore, size: int) -> Call:
    return reading(ordinary(store).set(tables.value_set(store, size)).__iter__, size)


@PYTHON.row("Set.contains", VALUES)
def contains(store: QuorateStore, size: int) -> Call:
    values = ordinary(store).set(tables.value_set(store, size))
    value = tables.numbered(100)[-1]
    return lambda: expect(values.contains(value), True)


@PYTHON.row("Set.first_match", VALUES)
def first_match(store: QuorateStore, size: int) -> Call:
    values = ordinary(store).set(tables.value_set(store, size))
    return lambda: expect(values.first_match() is not None, True)


@PYTHON.row("Set.next_match", Size(200, "values"))
def next_match(store: QuorateStore, size: int) -> Call:
    values = ordinary(store).set(tables.value_set(store, size))

    def cursors() -> Iterator[object]:
        cursor = values.first_match()
        while cursor is not None:
            yield cursor
            cursor = values.next_match(cursor)

    return reading(cursors, size)


# These two change the sets, so they follow the rows that count values.
@PYTHON.row("Set.add", VALUES)
def add_to_set(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).set(tables.value_set(store, size)).add, new_name())


@PYTHON.row("Set.discard", VALUES)
def discard(store: QuorateStore, size: int) -> Call:
    key = tables.value_set(store, size)
    return partial(ordinary(store).set(key).discard, tables.new_set_value(store, key))


@PYTHON.row("Record.get", ATTRIBUTES)
def get_record(store: QuorateStore, size: int) -> Call:
    record = ordinary(store).record(tables.record(store, size))
    return lambda: expect(len(record.get() or {}), size)


@PYTHON.row("Record.expires_at", ATTRIBUTES)
def record_expiry(store: QuorateStore, size: int) -> Call:
    record = ordinary(store).record(new_name())
    record.put(tables.attributes(size), ttl=HOUR_SECONDS)
    return lambda: expect(record.expires_at() is not None, True)


@PYTHON.row("Record.put", ATTRIBUTES)
def put_record(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).record(new_name()).put, tables.attributes(size))


@PYTHON.row("Record.update", ATTRIBUTES)
def update_record(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).record(tables.new_record(store, size)).update, {"changed": text(100)})


@PYTHON.row("Record.touch", ATTRIBUTES)
def touch_record(store: QuorateStore, size: int) -> Call:
    record = ordinary(store).record(tables.new_record(store, size))
    return lambda: expect(record.touch(HOUR_SECONDS), True)


@PYTHON.row("Row.cells", Size(200, "cells"))
def read_row(store: QuorateStore, size: int) -> Call:
    return reading(ordinary(store).row(tables.row(store, size)).cells, size)


@PYTHON.row("Row.get", Collection(200, "cells"))
def get_cell(store: QuorateStore, size: int) -> Call:
    return reading(partial(ordinary(store).row(tables.row(store, size)).get, FAMILY, tables.numbered(100)[-1]), 1)


@PYTHON.row("Row.put", Collection(200, "cells"))
def put_cell(store: QuorateStore, size: int) -> Call:
    return partial(ordinary(store).row(tables.row(store, size)).put, FAMILY, new_name(), SMALL_VALUE)


@PYTHON.row("Row.delete", CELLS)
def delete_row(store: QuorateStore, size: int) -> Call:
    row = ordinary(store).row(tables.new_row(store, size))
    return lambda: expect(row.delete(), size)


def add_batch_row(
    method: str, keys: Callable[[QuorateStore, int], list[str]], *arguments: object, table: str = ORDINARY
) -> None:
    """Adds a row for a batch that calls a method for each of `keys`. Each result must be true."""

    @PYTHON.row(f"Batch.{method}", OPERATIONS)
    def prepare(store: QuorateStore, size: int) -> Call:
        names = keys(store, size)
        handle = store.python.table(table)

        def send() -> None:
            with store.python.batch() as batch:
                pending = [getattr(batch, method)(handle, key, *arguments) for key in names]
            expect(all(operation.result() for operation in pending), True)

        return send


add_batch_row("get", tables.items)
add_batch_row("put", tables.new_keys, SMALL_VALUE)
add_batch_row("delete", tables.new_items)
add_batch_row("touch", tables.new_items, HOUR_SECONDS)
add_batch_row("add", tables.new_keys, table=LINEARIZABLE)
add_batch_row("put_record", tables.new_keys, tables.attributes(10))
add_batch_row("update_record", tables.new_records, {"changed": SMALL_VALUE})
add_batch_row("put_cell", tables.new_keys, FAMILY, "column", SMALL_VALUE)


@PYTHON.row("Client.tables")
def list_tables(store: QuorateStore, _: int) -> Call:
    table = tables.table(store, 100)
    return lambda: expect(table in store.python.tables(), True)


@PYTHON.row("Table.settings", Collection(100, "items"))
def settings(store: QuorateStore, size: int) -> Call:
    table = store.python.table(tables.table(store, size))
    return lambda: expect(table.settings().quorum, "strict")


@PYTHON.row("Table.create", calls_max=FEW_CALLS)
def create(store: QuorateStore, _: int) -> Call:
    return lambda: expect(store.python.table(new_name()).create(versions=2).versions, 2)


@PYTHON.row("Table.configure, to lww", ITEMS, calls_max=1)
def configure(store: QuorateStore, size: int) -> Call:
    table = store.python.table(tables.new_table(store, size))
    return lambda: expect(table.configure(conflicts="lww").conflicts, "lww")


@PYTHON.row("Table.drop", ITEMS, calls_max=1)
def drop(store: QuorateStore, size: int) -> Call:
    table = store.python.table(tables.new_table(store, size))
    return lambda: expect(table.drop().deleted, size)
