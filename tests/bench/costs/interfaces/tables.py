"""The data of the rows of the HTTP API, the Python client and the commands. It is written through HTTP.

A function whose name starts with `new` writes new data for each call. The others write theirs once.
"""

import base64
import itertools
from collections.abc import Iterable
from functools import cache

from ..clients import Json
from ..rows import KIB, Bytes, Size, expect, in_parallel, new_name, text
from ..stores import QuorateStore

# The tables of single items, and of the items, values or cells of one key.
ORDINARY = "items"
LINEARIZABLE = "items.cas"
FAMILY = "family"
VALUE = Bytes(KIB)
ATTRIBUTES = Size(10, "attributes")
OPERATIONS = Size(10, "operations")
ITEMS = Size(100, "items")
CELLS = Size(100, "cells")
BATCH_OPERATIONS_MAX = 100
# The value of an attribute, or of an item in a collection. A thousand of them fit into a page.
SMALL_VALUE = text(100)
SMALL_BASE64 = base64.b64encode(SMALL_VALUE.encode()).decode()
HOUR_MS = 3_600_000


def send_batch(store: QuorateStore, operation: str, operations: Iterable[Json]) -> list[Json]:
    """Runs operations of one kind, in as many batches as they need, and returns their results."""
    results: list[Json] = []
    for batch in itertools.batched(operations, BATCH_OPERATIONS_MAX, strict=False):
        replies = store.http.json("POST", "/v1/batch", [{operation: fields} for fields in batch])
        expect(len(replies), len(batch))
        results += replies
    expect([result for result in results if "error" in result], [])
    return results


def numbered(count: int) -> list[str]:
    """Returns names that are sorted by their number."""
    return [f"k{number:06}" for number in range(count)]


def attributes(count: int) -> dict[str, str]:
    return dict.fromkeys(numbered(count), SMALL_VALUE)


def new_item(store: QuorateStore, size: int, table: str = ORDINARY) -> str:
    key = new_name()
    store.http.send("PUT", f"/v1/kv/{table}/{key}", text(size).encode())
    return key


def new_keys(_: QuorateStore, count: int) -> list[str]:
    """Returns keys that have no items."""
    return [new_name() for _ in range(count)]


def new_items(store: QuorateStore, count: int, table: str = ORDINARY) -> list[str]:
    keys = new_keys(store, count)
    send_batch(store, "put", ({"table": table, "key": key, "value": SMALL_BASE64} for key in keys))
    return keys


def new_record(store: QuorateStore, count: int) -> str:
    key = new_name()
    store.http.json("PUT", f"/v1/record/{ORDINARY}/{key}", attributes(count))
    return key


def new_records(store: QuorateStore, count: int) -> list[str]:
    keys = new_keys(store, count)
    fields: Json = {"table": ORDINARY, "attributes": attributes(10)}
    send_batch(store, "put_record", (fields | {"key": key} for key in keys))
    return keys


def new_key_with_items(store: QuorateStore, count: int, table: str = ORDINARY) -> str:
    key = new_name()
    fields = {"table": table, "key": key, "value": SMALL_BASE64}
    send_batch(store, "put", (fields | {"sort": sort} for sort in numbered(count)))
    return key


def new_row(store: QuorateStore, count: int) -> str:
    key = new_name()
    fields = {"table": ORDINARY, "key": key, "family": FAMILY, "value": SMALL_BASE64}
    send_batch(store, "put_cell", (fields | {"column": column} for column in numbered(count)))
    return key


def new_cell(store: QuorateStore, key: str) -> str:
    column = new_name()
    store.http.send("PUT", f"/v1/cell/{ORDINARY}/{key}/{FAMILY}/{column}", SMALL_VALUE.encode())
    return column


def new_set_value(store: QuorateStore, key: str) -> str:
    value = new_name()
    store.http.send("POST", f"/v1/values/{ORDINARY}/{key}", value.encode())
    return value


def new_table(store: QuorateStore, count: int, suffix: str = "") -> str:
    """Returns a strict table with `count` items. Its `suffix` can make it ordered or linearizable."""
    table = new_name() + suffix
    if not table.endswith(".cas"):
        store.http.json("PUT", f"/v1/tables/{table}", {"quorum": "strict"})
    new_items(store, count, table)
    return table


item = cache(new_item)
items = cache(new_items)
record = cache(new_record)
key_with_items = cache(new_key_with_items)
row = cache(new_row)
table = cache(new_table)


@cache
def value_set(store: QuorateStore, count: int) -> str:
    key = new_name()
    values = numbered(count)
    in_parallel(lambda number: store.http.send("POST", f"/v1/values/{ORDINARY}/{key}", values[number].encode()), count)
    return key


@cache
def table_of_rows(store: QuorateStore, count: int) -> str:
    fields = {"table": new_name(), "family": FAMILY, "column": "column", "value": SMALL_BASE64}
    send_batch(store, "put_cell", (fields | {"key": key} for key in numbered(count)))
    return fields["table"]
