"""Compares the S3 API of Quorate with those of MinIO and Garage."""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from clusters import SETTLE_SECONDS, Garage, Minio, MinioTls, ObjectStore, Quorate, QuorateTls
from guarantees import verify_guarantees
from report import bold_if, print_header, print_row, report_failures
from s3_client import S3Client


@dataclass(frozen=True)
class Peer:
    """A store, and the variant of Quorate that treats its clients in the same way."""

    title: str
    store: type[Minio | Garage]
    counterpart: type[Quorate]


PEERS = {
    "minio": Peer("MinIO", Minio, Quorate),
    "garage": Peer("Garage", Garage, Quorate),
    "minio-tls": Peer("MinIO with TLS", MinioTls, QuorateTls),
}
# A put replaces an object. A new object or a copy has a name that was never used.
OPERATIONS = {"new": "New object", "put": "Put", "get": "Get", "copy": "Copy"}


@dataclass(frozen=True)
class Row:
    """A workload of one operation on objects of one size."""

    operation: str
    kib: int
    in_flight: int = 1

    def size(self) -> str:
        return f"{self.kib} KiB" if self.kib < 1024 else f"{self.kib // 1024} MiB"

    def name(self) -> str:
        """Returns the name for --rows, such as `put-4kib` or, with 64 requests in flight, `put-4kib-64`."""
        suffix = f"-{self.in_flight}" if self.in_flight > 1 else ""
        return f"{self.operation}-{self.size().replace(' ', '').lower()}{suffix}"

    def cells(self) -> tuple[str, int]:
        return f"{OPERATIONS[self.operation]} of {self.size()}", self.in_flight


# Each batch gets new clusters, which limits the disk space and the garbage that they collect during later rows.
BATCHES = [
    [Row("new", kib) for kib in (4, 20, 64, 300, 1024)],
    [Row(operation, kib, in_flight) for kib in (4, 64) for in_flight in (1, 64) for operation in ("put", "get")],
    [Row("copy", 24 << 10), Row("put", 5 << 10)],
    [Row("put", 32 << 10), Row("get", 32 << 10)],
]
ROWS = {row.name(): row for batch in BATCHES for row in batch}


@dataclass(frozen=True)
class Round:
    """The result of one round. `latency` is the median, and `cpu` is per successful request, both in seconds."""

    count: int
    failed: int
    rate: float
    latency: float
    cpu: float


type Results = dict[tuple[Row, type[ObjectStore]], list[Round]]


class LoadDriver:
    """A running store, and the means to measure it."""

    def __init__(self, args: argparse.Namespace, store: ObjectStore, credentials: dict[str, str]) -> None:
        self.args = args
        self.store = store
        self.credentials = credentials
        # Garage stores equal blocks once, so each round needs other bytes.
        self.seeds = itertools.count(1)
        self.buckets: set[str] = set()

    def measure(self, row: Row) -> Round:
        measure = self.measure_copies if row.operation == "copy" else self.run_generator
        result = measure(row, next(self.seeds))
        report_failures(self.store, row.name(), result.failed)
        return result

    def cpu_since(self, before: float) -> float:
        time.sleep(SETTLE_SECONDS)
        return self.store.counters()["cpu"] - before

    def run_generator(self, row: Row, seed: int) -> Round:
        if row.operation == "new":
            # In a used bucket, the generator would first read all objects of the earlier rounds.
            bucket = f"new-{seed}"
            options = ["--mix=insert", "--keys=4"]
        else:
            keys = 4 if row.kib > 1024 else 256
            bucket = f"objects-{row.kib}"
            options = [f"--mix={row.operation}", f"--keys={keys}"]
        if bucket not in self.buckets:
            with contextlib.closing(S3Client(self.store, self.credentials)) as client:
                client.create_bucket(f"/{bucket}")
            self.buckets.add(bucket)
        options += [f"--table={bucket}", "--use-existing"]
        options += [f"--endpoint={','.join(self.store.s3_endpoints)}", f"--seed={seed}"]
        options += [f"--ca={self.store.ca}"] if self.store.ca else []
        options += [f"--value-size={row.kib << 10}", f"--in-flight={row.in_flight}"]
        options += [f"--duration={self.args.seconds}s", "--warmup=0s", "--timeout=30s", "--json"]
        command = [self.args.program, "bench", "run", "--api=s3", *options]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=self.credentials, text=True, stdout=pipe, stderr=pipe) as load:
            assert load.stderr
            # The generator writes all objects first.
            log = list(itertools.takewhile(lambda line: "measurement started" not in line, load.stderr))
            before = self.store.counters()["cpu"]
            report, errors = load.communicate()
        if load.returncode != 0:
            raise RuntimeError(f"the load generator failed on {type(self.store).__name__}: {''.join(log)}{errors}")
        cpu = self.cpu_since(before)
        [run] = json.loads(report)["runs"]
        totals = run["operations"]["all"]
        return Round(
            count=totals["count"],
            failed=sum(totals["errors"].values()),
            rate=totals["count"] / run["seconds"],
            latency=median(micros for micros, count in totals["latency"] for _ in range(count)) / 1e6,
            cpu=cpu / totals["count"],
        )

    def measure_copies(self, row: Row, seed: int) -> Round:
        bucket = f"/copies-{seed}"
        body = os.urandom(row.kib << 10)
        latencies: list[float] = []
        with contextlib.closing(S3Client(self.store, self.credentials)) as client:
            client.create_bucket(bucket)
            client.put(f"{bucket}/source", body)
            time.sleep(SETTLE_SECONDS)
            before = self.store.counters()["cpu"]
            while sum(latencies) < self.args.seconds:
                started = time.monotonic()
                client.copy(f"{bucket}/source", f"{bucket}/{len(latencies)}")
                latencies.append(time.monotonic() - started)
            cpu = self.cpu_since(before)
            if client.get(f"{bucket}/0") != body:
                raise RuntimeError(f"a copy in {type(self.store).__name__} differs from its source")
        count = len(latencies)
        return Round(count=count, failed=0, rate=count / sum(latencies), latency=median(latencies), cpu=cpu / count)


@contextlib.contextmanager
def start_store(args: argparse.Namespace, kind: type[Minio | Garage | Quorate]) -> Iterator[LoadDriver]:
    with tempfile.TemporaryDirectory(dir=args.dir) as directory:
        store = kind(Path(directory).resolve() / "cluster", waits_for_fsync=True)
        with contextlib.closing(store):
            credentials = store.create(str(args.program)) if isinstance(store, Quorate) else store.create()
            verify_guarantees(store, credentials)
            yield LoadDriver(args, store, credentials)


def measure_rows(args: argparse.Namespace, kinds: Sequence[type[Minio | Garage | Quorate]], rows: list[Row]) -> Results:
    """Starts the stores, measures them in alternating rounds, and prints the details of each row."""
    results: Results = {(row, kind): [] for row in rows for kind in kinds}
    with contextlib.ExitStack() as stack:
        drivers = {kind: stack.enter_context(start_store(args, kind)) for kind in kinds}
        for row in rows:
            for _ in range(args.rounds):
                for kind, driver in drivers.items():
                    results[row, kind].append(driver.measure(row))
            for kind in kinds:
                print_details(row, kind.__name__, results[row, kind])
    return results


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1e3:.{2 if seconds < 0.01 else 0}f} ms"


def print_details(row: Row, store: str, rounds: list[Round]) -> None:
    cpu = [result.cpu * 1e3 for result in rounds]
    print_row(
        *row.cells(),
        store,
        f"{median(result.rate for result in rounds):,.0f}",
        milliseconds(median(result.latency for result in rounds)),
        *(f"{statistic:.3f} ms" for statistic in (median(cpu), min(cpu), max(cpu))),
        f"{sum(result.count for result in rounds):,}",
        sum(result.failed for result in rounds),
    )


def print_summary(peer: Peer, rows: list[Row], results: Results) -> None:
    """Prints the table of the manual."""
    columns = f"{peer.title}, median time", "Quorate", f"{peer.title}, server CPU", "Quorate", "Its CPU over ours"
    print_header("Request", "In flight", *columns)
    for row in rows:
        sides = results[row, peer.store], results[row, peer.counterpart]
        their_latency, our_latency = (median(result.latency for result in rounds) for rounds in sides)
        their_cpu, our_cpu = (median(result.cpu for result in rounds) for rounds in sides)
        ratio = median(theirs.cpu / ours.cpu for theirs, ours in zip(*sides, strict=True))
        print_row(
            *row.cells(),
            milliseconds(their_latency),
            bold_if(our_latency > their_latency, milliseconds(our_latency)),
            milliseconds(their_cpu),
            bold_if(our_cpu > their_cpu, milliseconds(our_cpu)),
            bold_if(ratio < 1, f"{ratio:.2f}"),
        )


def compare(args: argparse.Namespace) -> None:
    """Measures the rows and the object stores that the arguments select, if there are any."""
    peers = [peer for name, peer in PEERS.items() if name in args.peers]
    rows = [row for name, row in ROWS.items() if name in args.rows]
    if not peers:
        return
    print("\n### Objects")
    figures = "Per second", "Median time", "Server CPU", "Lowest", "Highest", "Requests", "Failed"
    print_header("Request", "In flight", "Store", *figures)
    results: Results = {}
    for counterpart in dict.fromkeys(peer.counterpart for peer in peers):
        kinds = [*(peer.store for peer in peers if peer.counterpart is counterpart), counterpart]
        for batch in BATCHES:
            if selected := [row for row in batch if row in rows]:
                results |= measure_rows(args, kinds, selected)
    for peer in peers:
        print_summary(peer, rows, results)
