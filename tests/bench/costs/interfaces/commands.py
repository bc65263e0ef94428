"""The rows of the commands that work on data or report on a running cluster. Each includes the start of a process."""

import json
import re
import resource
import uuid
from functools import cache, partial

from ..rows import GROWTH, REPOSITORY, Call, Collection, Interface, Size, expect, new_name, text
from ..stores import HTTP_ADDRESSES, QuorateStore
from . import dynamodb, tables
from .tables import ATTRIBUTES, CELLS, FAMILY, ITEMS, LINEARIZABLE, ORDINARY, SMALL_VALUE, VALUE

# The commands without a row, each with its subcommands.
OMITTED = (
    # These need no cluster.
    *("cert", "config", "completions", "man", "openapi", "sim", "backup init"),
    # These run for as long as they are told to, or repeat another command.
    *("bench", "dev", "server", "top", "backup run"),
    # These are rare administration. The suites `moves` and `large` time the changes of a cluster and compactions.
    *("access", "cluster", "compact", "quota", "backup prune", "dynamodb trim-stream"),
)
# The start of a process would hide the cost of fewer items.
MANY_ITEMS = Size(500, "items")
SET = Collection(200, "values")


def operations() -> list[str]:
    names = re.findall(r"(?m)^#+ quorate (.+)$", (REPOSITORY / "src/docs/reference/commands.md").read_text())
    leaves = [name for name in names if not any(other.startswith(f"{name} ") for other in names)]
    return [name for name in leaves if not any(f"{name} ".startswith(f"{omitted} ") for omitted in OMITTED)]


def cpu_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


COMMANDS = Interface[QuorateStore]("commands", operations, client_cpu=cpu_of_children)


def running(store: QuorateStore, line: str) -> Call:
    return partial(store.command, line)


def printing(store: QuorateStore, line: str, count: int) -> Call:
    """Returns a call that runs a command, which must print `count` lines."""
    return lambda: expect(len(store.command(line).splitlines()), count)


def mentioning(store: QuorateStore, line: str, word: str) -> Call:
    return lambda: expect(word in store.command(line), True)


def new_repository(store: QuorateStore) -> str:
    """Returns the options that name an empty repository."""
    options = f"--repository={new_name()} --key-file=backup.key"
    store.command(f"backup init {options}")
    return options


@cache
def backed_up_tables(store: QuorateStore) -> dict[int, str]:
    return {size: tables.table(store, size) for size in (MANY_ITEMS.usual, MANY_ITEMS.usual * GROWTH)}


@cache
def repository(store: QuorateStore) -> str:
    backed_up_tables(store)
    options = new_repository(store)
    store.command(f"backup create {options}")
    return options


# A backup covers the whole cluster. These rows therefore have one size, and come before others add their data.
@COMMANDS.row("backup create, full, 5,500 items", calls_max=1)
def create_backup(store: QuorateStore, _: int) -> Call:
    backed_up_tables(store)
    return running(store, f"backup create {new_repository(store)}")


@COMMANDS.row("backup verify, with data, 5,500 items")
def verify_backup(store: QuorateStore, _: int) -> Call:
    return running(store, f"backup verify latest --read-data {repository(store)}")


@COMMANDS.row("backup list")
def list_backups(store: QuorateStore, _: int) -> Call:
    return running(store, f"backup list {repository(store)}")


@COMMANDS.row("backup create, unchanged, 5,500 items", calls_max=1)
def repeat_backup(store: QuorateStore, _: int) -> Call:
    return running(store, f"backup create {repository(store)}")


@COMMANDS.row("backup restore", MANY_ITEMS, calls_max=1)
def restore(store: QuorateStore, size: int) -> Call:
    table = backed_up_tables(store)[size]
    return running(store, f"backup restore latest {repository(store)} --table={table} --as={new_name()} --yes")


@COMMANDS.row("export", MANY_ITEMS)
def export(store: QuorateStore, size: int) -> Call:
    # The first line has the settings, and the last one a checksum.
    return printing(store, f"export --table={tables.table(store, size)}", size + 2)


@COMMANDS.row("import", MANY_ITEMS, calls_max=1)
def import_items(store: QuorateStore, size: int) -> Call:
    name = new_name()
    lines = [json.dumps({"key": key, "value": SMALL_VALUE}) + "\n" for key in tables.numbered(size)]
    (store.directory / f"{name}.jsonl").write_text("".join(lines))
    return running(store, f"import {name}.jsonl --table={name}")


@COMMANDS.row("get", VALUE)
def get(store: QuorateStore, size: int) -> Call:
    line = f"get {tables.item(store, size)} --table={ORDINARY}"
    return lambda: expect(len(store.command(line)), size)


@COMMANDS.row("put", VALUE)
def put(store: QuorateStore, size: int) -> Call:
    return running(store, f"put {new_name()} {text(size)} --table={ORDINARY}")


@COMMANDS.row("delete", VALUE)
def delete(store: QuorateStore, size: int) -> Call:
    return running(store, f"delete {tables.new_item(store, size)} --table={ORDINARY}")


@COMMANDS.row("delete, all items of a key", ITEMS)
def delete_key(store: QuorateStore, size: int) -> Call:
    return running(store, f"delete {tables.new_key_with_items(store, size)} --all --table={ORDINARY}")


@COMMANDS.row("touch", VALUE)
def touch(store: QuorateStore, size: int) -> Call:
    return running(store, f"touch {tables.new_item(store, size)} --ttl=1h --table={ORDINARY}")


@COMMANDS.row("add")
def add(store: QuorateStore, _: int) -> Call:
    return mentioning(store, f"add {new_name()} 1234 --table={LINEARIZABLE}", "1234")


@COMMANDS.row("resolve")
def resolve(store: QuorateStore, _: int) -> Call:
    key = new_name()
    write_id = uuid.uuid7().hex
    store.command(f"add {key} 1 --write-id={write_id} --table={LINEARIZABLE}")
    return running(store, f"resolve {key} {write_id} --table={LINEARIZABLE}")


@COMMANDS.row("lock")
def lock(store: QuorateStore, _: int) -> Call:
    return running(store, f"lock {new_name()} -- true")


@COMMANDS.page("range", "items")
def read_range(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"range {tables.key_with_items(store, total)} --table={ORDINARY} --limit={limit}", limit)


@COMMANDS.page("keys", "keys")
def keys(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"keys --table={tables.table(store, total)} --limit={limit}", limit)


@COMMANDS.page("scan", "items")
def scan(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"scan --table={tables.table(store, total)} --limit={limit}", limit)


@COMMANDS.row("watch, snapshot", MANY_ITEMS)
def watch(store: QuorateStore, size: int) -> Call:
    line = f"watch --table={tables.table(store, size)} --snapshot --exit-after=snapshot"
    return lambda: expect(
        len({json.loads(event).get("key") for event in store.command(line).splitlines()} - {None}), size
    )


@COMMANDS.page("set list", "values")
def read_set(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"set list {tables.value_set(store, total)} --table={ORDINARY} --limit={limit}", limit)


@COMMANDS.row("set add", SET)
def add_to_set(store: QuorateStore, size: int) -> Call:
    return running(store, f"set add {tables.value_set(store, size)} {new_name()} --table={ORDINARY}")


@COMMANDS.row("set remove", SET)
def remove_from_set(store: QuorateStore, size: int) -> Call:
    key = tables.value_set(store, size)
    return running(store, f"set remove {key} {tables.new_set_value(store, key)} --table={ORDINARY}")


@COMMANDS.row("record get", ATTRIBUTES)
def get_record(store: QuorateStore, size: int) -> Call:
    return printing(store, f"record get {tables.record(store, size)} --table={ORDINARY}", size)


@COMMANDS.row("record put", ATTRIBUTES)
def put_record(store: QuorateStore, size: int) -> Call:
    attributes = " ".join(f"{name}={value}" for name, value in tables.attributes(size).items())
    return running(store, f"record put {new_name()} {attributes} --table={ORDINARY}")


@COMMANDS.row("record set", ATTRIBUTES)
def set_attribute(store: QuorateStore, size: int) -> Call:
    return running(store, f"record set {tables.new_record(store, size)} changed={SMALL_VALUE} --table={ORDINARY}")


@COMMANDS.row("record unset", ATTRIBUTES)
def unset_attribute(store: QuorateStore, size: int) -> Call:
    return running(store, f"record unset {tables.new_record(store, size)} {tables.numbered(1)[0]} --table={ORDINARY}")


@COMMANDS.page("row get", "cells")
def read_row(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"row get {tables.row(store, total)} --table={ORDINARY} --limit={limit}", limit)


@COMMANDS.page("row scan", "rows")
def scan_rows(store: QuorateStore, limit: int, total: int) -> Call:
    return printing(store, f"row scan --table={tables.table_of_rows(store, total)} --limit={limit}", limit)


@COMMANDS.row("row put", Size(5, "cells"))
def put_cells(store: QuorateStore, size: int) -> Call:
    cells = " ".join(f"{FAMILY}:{column}={SMALL_VALUE}" for column in tables.numbered(size))
    return running(store, f"row put {new_name()} {cells} --table={ORDINARY}")


@COMMANDS.row("row delete", CELLS)
def delete_row(store: QuorateStore, size: int) -> Call:
    return running(store, f"row delete {tables.new_row(store, size)} --all --table={ORDINARY}")


@COMMANDS.row("key inspect", VALUE)
def inspect(store: QuorateStore, size: int) -> Call:
    return running(store, f"key inspect {tables.item(store, size)} --table={ORDINARY}")


def add_report_row(line: str) -> None:
    COMMANDS.row(line)(lambda store, _: running(store, line))


add_report_row("status")
add_report_row("trace")
add_report_row("audit")


@COMMANDS.row("probe")
def probe(store: QuorateStore, _: int) -> Call:
    return partial(store.command_without_profile, f"probe {HTTP_ADDRESSES[0]}")


@COMMANDS.row("table list")
def list_tables(store: QuorateStore, _: int) -> Call:
    return mentioning(store, "table list", tables.table(store, 100))


@COMMANDS.row("table create")
def create_table(store: QuorateStore, _: int) -> Call:
    return running(store, f"table create {new_name()} --versions=2")


@COMMANDS.row("table set, to lww", ITEMS, calls_max=1)
def change_table(store: QuorateStore, size: int) -> Call:
    return running(store, f"table set {tables.new_table(store, size)} --conflicts=lww --yes")


@COMMANDS.row("table drop", ITEMS, calls_max=1)
def drop_table(store: QuorateStore, size: int) -> Call:
    return running(store, f"table drop {tables.new_table(store, size)} --yes")


def export_table(store: QuorateStore, count: int) -> str:
    """Exports a DynamoDB table with `count` items, and returns the directory."""
    table = dynamodb.filled_table(store, count, "index")
    directory = new_name()
    store.command_without_profile(f"dynamodb export {table} {directory} --endpoint-url={dynamodb.ENDPOINT}")
    return directory


exported_table = cache(export_table)


@COMMANDS.row("dynamodb export", ITEMS, calls_max=1)
def export_dynamodb(store: QuorateStore, size: int) -> Call:
    dynamodb.filled_table(store, size, "index")
    return partial(export_table, store, size)


@COMMANDS.row("dynamodb verify", ITEMS)
def verify_dynamodb(store: QuorateStore, size: int) -> Call:
    return running(store, f"dynamodb verify {dynamodb.filled_table(store, size, 'index')}")


@COMMANDS.row("dynamodb import", ITEMS, calls_max=1)
def import_dynamodb(store: QuorateStore, size: int) -> Call:
    table = dynamodb.new_table(store)
    line = f"dynamodb import {table} {exported_table(store, size)} --endpoint-url={dynamodb.ENDPOINT}"
    return partial(store.command_without_profile, line)
