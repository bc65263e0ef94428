"""Measures what a backup, a restore and a DynamoDB stream cost under the load of `quorate bench`."""

import json
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import quantiles
from typing import NamedTuple

from .interfaces.dynamodb import ENDPOINT, STREAM
from .report import print_header, print_row
from .rows import CheckFailed
from .stores import QuorateStore

ITEMS = 100_000


class Load(NamedTuple):
    """The successful requests of the load generator, their rate and their 99th percentile."""

    requests: int
    rate: float
    p99: float


def bench(store: QuorateStore, options: str) -> Load:
    [run] = json.loads(store.command(f"bench run --warmup=0s --duration=5s --timeout=30s --json {options}"))["runs"]
    totals = run["operations"]["all"]
    if any(totals["errors"].values()):
        raise CheckFailed(f"requests failed: {totals['errors']}\n{store.cluster.explain_failures()}")
    latencies = [micros for micros, count in totals["latency"] for _ in range(count)]
    return Load(totals["count"], totals["count"] / run["seconds"], quantiles(latencies, n=100)[-1])


def measure_backup(store: QuorateStore) -> None:
    put_rate = bench(store, f"--table=items --keys={ITEMS} --mix=put").rate
    load = f"--table=load --keys=1000 --rate={bench(store, '--table=load --keys=1000').rate / 4:.0f} --keep"
    quiet = bench(store, load).p99
    with ThreadPoolExecutor() as pool:
        running = pool.submit(bench, store, load)
        while not running.done():
            # Only the first backup of a repository reads all data.
            repository = f"--repository={tempfile.mkdtemp(dir=store.directory)} --key-file=backup.key"
            store.command(f"backup init {repository}")
            store.command(f"backup create {repository}")
    busy = running.result().p99
    print_row("p99 during backups, at a quarter of the highest rate, over that without", f"{busy / quiet:.2f}")

    started = time.monotonic()
    store.command(f"backup restore latest {repository} --table=items --as=restored --yes")
    restore_rate = ITEMS / (time.monotonic() - started)
    print_row("Items restored per second, over the puts of `quorate bench`", f"{restore_rate / put_rate:.2f}")


def measure_stream(store: QuorateStore) -> None:
    def cpu_per_put(options: str) -> float:
        before = store.cpu_seconds()
        requests = bench(store, f"--api=dynamodb --endpoint={ENDPOINT} --keys=256 --mix=put {options}").requests
        return (store.cpu_seconds() - before) / requests

    plain = cpu_per_put("")
    store.dynamodb.call("UpdateTable", TableName="bench", StreamSpecification=STREAM)
    streamed = cpu_per_put("--keep")
    print_row("CPU of a `PutItem` with a stream of both images, over one without", f"{streamed / plain:.2f}")


def measure(store: QuorateStore) -> None:
    print_header("ratios", "Figure", "Ratio")
    measure_backup(store)
    measure_stream(store)
