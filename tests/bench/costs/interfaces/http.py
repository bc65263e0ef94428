"""The rows of the HTTP API. An operation is a method of a route, or an operation of a batch."""

import contextlib
import json
import re
import uuid
from collections.abc import Callable, Iterator
from functools import cache, partial

from ..clients import Json
from ..rows import FEW_CALLS, REPOSITORY, Call, CheckFailed, Collection, Interface, expect, new_name, text
from ..stores import QuorateStore
from . import tables
from .tables import ATTRIBUTES, CELLS, FAMILY, HOUR_MS, ITEMS, LINEARIZABLE, OPERATIONS, ORDINARY, VALUE

# A stream of events has a checkpoint every second, so a watch that misses a change would never time out.
CHECKPOINTS_MAX = 30


def operations() -> Iterator[str]:
    routes = (REPOSITORY / "src/api/http/routes/mod.rs").read_text()
    for methods, path in re.findall(r'\(\s*Route::\w+,\s*"([A-Z, ]+)",\s*&\[\s*"([^"]+)"', routes):
        # HEAD runs the handler of GET.
        yield from (f"{method} {path.partition('/{')[0]}" for method in methods.split(", ") if method != "HEAD")
    batch = (REPOSITORY / "src/api/http/routes/batch.rs").read_text()
    for variant in re.findall(r"(\w+)\(OperationFields<'a>\),", batch):
        yield f"POST /v1/batch {re.sub(r'\B([A-Z])', r'_\1', variant).lower()}"


# A batch is timed with each of its operations.
HTTP = Interface[QuorateStore]("http", lambda: set(operations()) - {"POST /v1/batch"})


def read_page(store: QuorateStore, path: str, field: str, limit: int) -> None:
    """Reads `limit` entries. That takes several requests if a page ends early."""
    after = ""
    while limit > 0:
        page = store.http.json("GET", f"{path}?limit={limit}{after}")
        limit -= len(page[field])
        if page["next"] is None:
            break
        after = f"&after={page['next']}"
    expect(limit, 0)


def run_to_end(store: QuorateStore, method: str, path: str, counter: str, document: object = None) -> int:
    """Repeats a long operation until it is finished, and returns the sum of a counter of its replies."""
    reply = store.http.json(method, path, document)
    total: int = reply[counter]
    while reply["next"] is not None:
        reply = store.http.json(method, f"{path}?after={reply['next']}", document)
        total += reply[counter]
    return total


def add_item_rows(variant: str, table: str) -> None:
    @HTTP.row(f"GET /v1/kv{variant}", VALUE)
    def get(store: QuorateStore, size: int) -> Call:
        path = f"/v1/kv/{table}/{tables.item(store, size, table)}"
        return lambda: expect(len(store.http.send("GET", path).body), size)

    @HTTP.row(f"PUT /v1/kv{variant}, new", VALUE)
    def put(store: QuorateStore, size: int) -> Call:
        return partial(store.http.send, "PUT", f"/v1/kv/{table}/{new_name()}", text(size).encode())

    @HTTP.row(f"PUT /v1/kv{variant}, existing", VALUE)
    def overwrite(store: QuorateStore, size: int) -> Call:
        path = f"/v1/kv/{table}/{tables.new_item(store, size, table)}"
        return partial(store.http.send, "PUT", path, text(size).encode())

    @HTTP.row(f"PATCH /v1/kv{variant}", VALUE)
    def touch(store: QuorateStore, size: int) -> Call:
        path = f"/v1/kv/{table}/{tables.new_item(store, size, table)}?ttl_ms={HOUR_MS}"
        return lambda: expect(store.http.json("PATCH", path)["touched"], 1)

    @HTTP.row(f"DELETE /v1/kv{variant}", VALUE)
    def delete(store: QuorateStore, size: int) -> Call:
        return partial(store.http.send, "DELETE", f"/v1/kv/{table}/{tables.new_item(store, size, table)}")

    @HTTP.page(f"GET /v1/range{variant}", "items")
    def read_range(store: QuorateStore, limit: int, total: int) -> Call:
        path = f"/v1/range/{table}/{tables.key_with_items(store, total, table)}"
        return partial(read_page, store, path, "items", limit)

    @HTTP.row(f"DELETE /v1/range{variant}", ITEMS)
    def delete_range(store: QuorateStore, size: int) -> Call:
        path = f"/v1/range/{table}/{tables.new_key_with_items(store, size, table)}"
        return lambda: expect(run_to_end(store, "DELETE", path, "deleted"), size)


add_item_rows("", ORDINARY)
add_item_rows(", .cas", LINEARIZABLE)


@HTTP.row("POST /v1/kv, add")
def add(store: QuorateStore, _: int) -> Call:
    path = f"/v1/kv/{LINEARIZABLE}/{new_name()}?add=1"
    store.http.send("POST", path)
    return lambda: expect(store.http.json("POST", path)["sum"], 2)


@HTTP.row("POST /v1/kv, resolve")
def resolve(store: QuorateStore, _: int) -> Call:
    path = f"/v1/kv/{LINEARIZABLE}/{new_name()}"
    write_id = store.http.json("POST", f"{path}?add=1")["write_id"]
    return lambda: expect(store.http.json("POST", f"{path}?resolve={write_id}")["outcome"], "applied")


@cache
def key_with_deleted_items(store: QuorateStore, count: int) -> str:
    key = tables.new_key_with_items(store, count)
    expect(run_to_end(store, "DELETE", f"/v1/range/{ORDINARY}/{key}", "deleted"), count)
    store.http.send("PUT", f"/v1/kv/{ORDINARY}/{key}/last", b"value")
    return key


@HTTP.row("GET /v1/range, one item", Collection(100, "deleted items"))
def read_behind_tombstones(store: QuorateStore, size: int) -> Call:
    return partial(read_page, store, f"/v1/range/{ORDINARY}/{key_with_deleted_items(store, size)}", "items", 1)


def add_scan_rows(variant: str, suffix: str) -> None:
    @HTTP.page(f"GET /v1/keys{variant}", "keys")
    def keys(store: QuorateStore, limit: int, total: int) -> Call:
        return partial(read_page, store, f"/v1/keys/{tables.table(store, total, suffix)}", "keys", limit)

    @HTTP.page(f"GET /v1/scan{variant}", "items")
    def scan(store: QuorateStore, limit: int, total: int) -> Call:
        return partial(read_page, store, f"/v1/scan/{tables.table(store, total, suffix)}", "items", limit)


add_scan_rows("", "")
add_scan_rows(", ordered", "~16")
add_scan_rows(", .cas", ".cas")


@HTTP.page("GET /v1/rows", "rows")
def scan_rows(store: QuorateStore, limit: int, total: int) -> Call:
    return partial(read_page, store, f"/v1/rows/{tables.table_of_rows(store, total)}", "rows", limit)


def watch(store: QuorateStore, target: str, count: int) -> str:
    """Reads a watch until it has a checkpoint and `count` changed keys, and returns the last cursor."""
    keys = set()
    cursors = []
    with contextlib.closing(store.http.connect(next(store.http.addresses))) as connection:
        connection.request("GET", target, headers=store.http.authenticate("GET", target, {}, b""))
        response = connection.getresponse()
        expect(response.status, 200)
        for event in (json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data:")):
            if "cursor" in event:
                cursors.append(str(event["cursor"]))
            else:
                keys.add(event["key"])
            if cursors and len(keys) == count:
                return cursors[-1]
            if len(cursors) > CHECKPOINTS_MAX:
                break
    raise CheckFailed(f"{target} has sent {len(keys)} of {count} changes")


@HTTP.row("GET /v1/watch, snapshot", ITEMS)
def watch_snapshot(store: QuorateStore, size: int) -> Call:
    return partial(watch, store, f"/v1/watch/{tables.table(store, size)}?snapshot=true", size)


@HTTP.row("GET /v1/watch, from a cursor", ITEMS, calls_max=1)
def watch_changes(store: QuorateStore, size: int) -> Call:
    table = new_name()
    cursor = watch(store, f"/v1/watch/{table}", 0)
    tables.new_items(store, size, table)
    return partial(watch, store, f"/v1/watch/{table}?cursor={cursor}", size)


@HTTP.page("GET /v1/values", "values")
def read_set(store: QuorateStore, limit: int, total: int) -> Call:
    return partial(read_page, store, f"/v1/values/{ORDINARY}/{tables.value_set(store, total)}", "values", limit)


@HTTP.row("POST /v1/values, add", Collection(200, "values"))
def add_to_set(store: QuorateStore, size: int) -> Call:
    return partial(tables.new_set_value, store, tables.value_set(store, size))


@HTTP.row("POST /v1/values, remove", Collection(200, "values"))
def remove_from_set(store: QuorateStore, size: int) -> Call:
    key = tables.value_set(store, size)
    value = tables.new_set_value(store, key)
    return partial(store.http.send, "POST", f"/v1/values/{ORDINARY}/{key}?remove=true", value.encode())


@HTTP.row("GET /v1/record", ATTRIBUTES)
def get_record(store: QuorateStore, size: int) -> Call:
    path = f"/v1/record/{ORDINARY}/{tables.record(store, size)}"
    return lambda: expect(len(store.http.json("GET", path)["attributes"]), size)


@HTTP.row("PUT /v1/record", ATTRIBUTES)
def put_record(store: QuorateStore, size: int) -> Call:
    return partial(tables.new_record, store, size)


@HTTP.row("PATCH /v1/record", ATTRIBUTES)
def update_record(store: QuorateStore, size: int) -> Call:
    path = f"/v1/record/{ORDINARY}/{tables.new_record(store, size)}"
    return partial(store.http.json, "PATCH", path, {"set": {"changed": text(100)}})


@HTTP.page("GET /v1/row", "cells")
def read_row(store: QuorateStore, limit: int, total: int) -> Call:
    return partial(read_page, store, f"/v1/row/{ORDINARY}/{tables.row(store, total)}", "cells", limit)


@HTTP.row("DELETE /v1/row", CELLS)
def delete_row(store: QuorateStore, size: int) -> Call:
    path = f"/v1/row/{ORDINARY}/{tables.new_row(store, size)}"
    return lambda: expect(store.http.json("DELETE", path)["deleted"], size)


@HTTP.row("GET /v1/cell", Collection(200, "cells"))
def get_cell(store: QuorateStore, size: int) -> Call:
    path = f"/v1/cell/{ORDINARY}/{tables.row(store, size)}/{FAMILY}/{tables.numbered(100)[-1]}"
    return lambda: expect(len(store.http.json("GET", path)["cells"]), 1)


@HTTP.row("PUT /v1/cell", Collection(200, "cells"))
def put_cell(store: QuorateStore, size: int) -> Call:
    return partial(tables.new_cell, store, tables.row(store, size))


@HTTP.row("DELETE /v1/cell", Collection(200, "cells"))
def delete_cell(store: QuorateStore, size: int) -> Call:
    key = tables.row(store, size)
    path = f"/v1/cell/{ORDINARY}/{key}/{FAMILY}/{tables.new_cell(store, key)}"
    return lambda: expect(store.http.json("DELETE", path)["deleted"], 1)


def add_batch_row(
    operation: str, keys: Callable[[QuorateStore, int], list[str]], result: str, **fields: object
) -> None:
    """Adds a row for a batch with one operation on each of `keys`. Each result must have a nonempty field `result`."""

    @HTTP.row(f"POST /v1/batch {operation}", OPERATIONS)
    def batch(store: QuorateStore, size: int) -> Call:
        batch: list[Json] = [{"table": ORDINARY, "key": key} | fields for key in keys(store, size)]
        return lambda: expect(all(reply[result] for reply in tables.send_batch(store, operation, batch)), True)


add_batch_row("get", tables.items, "versions")
add_batch_row("put", tables.new_keys, "stored", value=tables.SMALL_BASE64)
add_batch_row("delete", tables.new_items, "stored")
add_batch_row("touch", tables.new_items, "touched", ttl_ms=HOUR_MS)
add_batch_row("add", tables.new_keys, "sum", table=LINEARIZABLE, delta=1)
add_batch_row("put_record", tables.new_keys, "stored", attributes=tables.attributes(10))
add_batch_row("update_record", tables.new_records, "stored", set={"changed": tables.SMALL_VALUE})
add_batch_row("put_cell", tables.new_keys, "stored", family=FAMILY, column="column", value=tables.SMALL_BASE64)


@HTTP.row("POST /v1/batch resolve", OPERATIONS)
def resolve_batch(store: QuorateStore, size: int) -> Call:
    writes: list[Json] = [{"table": LINEARIZABLE, "key": new_name(), "write_id": uuid.uuid7().hex} for _ in range(size)]
    tables.send_batch(store, "add", (write | {"delta": 1, "attempt": 1} for write in writes))
    return lambda: expect({reply["outcome"] for reply in tables.send_batch(store, "resolve", writes)}, {"applied"})


def add_document_row(path: str, content: bytes) -> None:
    @HTTP.row(f"GET {path}")
    def get(store: QuorateStore, _: int) -> Call:
        return lambda: expect(content in store.http.send("GET", path).body, True)


add_document_row("/v1/cluster/status", b'"nodes"')
add_document_row("/v1/openapi.json", b'"paths"')
add_document_row("/healthz", b"ok")
add_document_row("/readyz", b"ready")
add_document_row("/metrics", b"quorate_build_info")


@HTTP.row("GET /v1/tables, list")
def list_tables(store: QuorateStore, _: int) -> Call:
    table = tables.table(store, 100).encode()
    return lambda: expect(table in store.http.send("GET", "/v1/tables").body, True)


@HTTP.row("GET /v1/tables, one", Collection(100, "items"))
def get_table(store: QuorateStore, size: int) -> Call:
    path = f"/v1/tables/{tables.table(store, size)}"
    return lambda: expect(store.http.json("GET", path)["quorum"], "strict")


@HTTP.row("PUT /v1/tables", calls_max=FEW_CALLS)
def create_table(store: QuorateStore, _: int) -> Call:
    return partial(tables.new_table, store, 0)


@HTTP.row("PATCH /v1/tables, to lww", ITEMS, calls_max=1)
def change_table(store: QuorateStore, size: int) -> Call:
    path = f"/v1/tables/{tables.new_table(store, size)}"
    return lambda: expect(run_to_end(store, "PATCH", path, "discarded", {"conflicts": "lww"}), 0)


@HTTP.row("DELETE /v1/tables", ITEMS, calls_max=1)
def drop_table(store: QuorateStore, size: int) -> Call:
    path = f"/v1/tables/{tables.new_table(store, size)}"
    return lambda: expect(run_to_end(store, "DELETE", path, "deleted"), size)
