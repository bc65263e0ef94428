"""Measures what a backup, a restore and a DynamoDB stream cost, for src/docs/reference/benchmarks.md.

Usage: costs.py PROGRAM
"""

import contextlib
import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import quantiles

from alternatives.clusters import HOSTS, Quorate

ITEMS = 100_000
DYNAMODB = f"http://{HOSTS[0]}:7491"
STREAM = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}


def quorate(cluster, line):
    return cluster.run(cluster.program, "--profile=admin.toml", *line.split())


def bench(cluster, options):
    """Runs the load generator, and returns its successful requests, their rate and their 99th percentile."""
    [run] = json.loads(quorate(cluster, f"bench run --warmup=0s --duration=5s --timeout=30s --json {options}"))["runs"]
    totals = run["operations"]["all"]
    if any(totals["errors"].values()):
        sys.exit(f"requests failed: {totals['errors']}\n{cluster.explain_failures()}")
    latencies = [micros for micros, count in totals["latency"] for _ in range(count)]
    return {"count": totals["count"], "rate": totals["count"] / run["seconds"], "p99": quantiles(latencies, n=100)[-1]}


def measure_backup(cluster):
    put_rate = bench(cluster, f"--table=items --keys={ITEMS} --mix=put")["rate"]
    load = f"--table=load --keys=1000 --rate={bench(cluster, '--table=load --keys=1000')['rate'] / 4:.0f} --keep"
    quiet = bench(cluster, load)["p99"]
    with ThreadPoolExecutor() as pool:
        running = pool.submit(bench, cluster, load)
        while not running.done():
            # Only the first backup of a repository reads all data.
            repository = f"--repository={tempfile.mkdtemp(dir=cluster.directory)} --key-file=backup.key"
            quorate(cluster, f"backup init {repository}")
            quorate(cluster, f"backup create {repository}")
    busy = running.result()["p99"]
    print(f"| p99 during backups, at a quarter of the highest rate, over that without | {busy / quiet:.2f} |")

    started = time.monotonic()
    quorate(cluster, f"backup restore latest {repository} --table=items --as=restored --yes")
    restore_rate = ITEMS / (time.monotonic() - started)
    print(f"| Items restored per second, over the puts of `quorate bench` | {restore_rate / put_rate:.2f} |")


def measure_stream(cluster):
    def cpu_per_put(options):
        before = cluster.counters()["cpu"]
        count = bench(cluster, f"--api=dynamodb --endpoint={DYNAMODB} --keys=256 --mix=put {options}")["count"]
        return (cluster.counters()["cpu"] - before) / count

    plain = cpu_per_put("")
    cluster.run(
        *("curl", "--fail-with-body", "--aws-sigv4", "aws:amz:us-east-1:dynamodb", DYNAMODB),
        *("--user", f"{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}"),
        *("--header", "X-Amz-Target: DynamoDB_20120810.UpdateTable"),
        *("--header", "Content-Type: application/x-amz-json-1.0"),
        *("--data", json.dumps({"TableName": "bench", "StreamSpecification": STREAM})),
    )
    streamed = cpu_per_put("--keep")
    print(f"| CPU of a `PutItem` with a stream of both images, over one without | {streamed / plain:.2f} |")


with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
    with contextlib.closing(Quorate(Path(directory) / "quorate", waits_for_fsync=True)) as cluster:
        os.environ.update(cluster.create(str(Path(sys.argv[1]).resolve())))
        measure_backup(cluster)
        measure_stream(cluster)
