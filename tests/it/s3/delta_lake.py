"""Appends to one Delta Lake table from eight processes, and checks that every acknowledged commit is in it.

Usage: python3 delta_lake.py ENDPOINT..., with an access key in the environment. The writers run until the file
`stop` exists, and add a line to the file `acknowledged` for each commit.
"""

import itertools
import multiprocessing
import os
import sys

import pyarrow
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import DeltaError

TABLE, WRITERS, ENDPOINTS = "s3://lake/table", 8, sys.argv[1:]


def options(node):
    return {"AWS_ENDPOINT_URL": ENDPOINTS[node % len(ENDPOINTS)], "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1"}


def append(row, node):
    write_deltalake(TABLE, pyarrow.table({"row": [row]}), mode="append", storage_options=options(node))
    with open("acknowledged", "a") as file:
        file.write(f"{row}\n")


def write(writer):
    numbers = itertools.count()
    # The directory disappears if the test fails.
    while os.path.exists("acknowledged") and not os.path.exists("stop"):
        row = f"{writer}-{next(numbers)}"
        try:
            append(row, writer)
        except (DeltaError, OSError) as error:
            print(f"row {row} was not acknowledged: {error}", file=sys.stderr)


if __name__ == "__main__":
    append("first", 0)
    with multiprocessing.get_context("spawn").Pool(WRITERS) as pool:
        pool.map(write, range(WRITERS), chunksize=1)
    with open("acknowledged") as file:
        acknowledged = set(file.read().split())
    for node in range(len(ENDPOINTS)):
        table = DeltaTable(TABLE, storage_options=options(node))
        lost = acknowledged - set(table.to_pyarrow_table()["row"].to_pylist())
        assert not lost, f"lost commits: {sorted(lost)}"
    print(f"{len(acknowledged)} acknowledged commits, {table.version() + 1} versions", flush=True)
    # pyarrow's threads sometimes abort the process while the interpreter shuts down.
    os._exit(0)
