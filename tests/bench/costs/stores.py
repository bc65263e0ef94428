"""The clusters that are measured, each with its clients and counters."""

import contextlib
import ctypes
import os
import re
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from alternatives.clusters import HOSTS, Cluster, Minio, Quorate
from sites.network import LIBC

import quorate

from .clients import DynamoDbClient, HttpClient, S3Client, StsClient

HTTP_ADDRESSES = [f"{host}:7480" for host in HOSTS]
S3_ADDRESSES = [f"{host}:7490" for host in HOSTS]
DYNAMODB_ADDRESSES = [f"{host}:7491" for host in HOSTS]
# A shard publishes its counters within 250 ms.
METRICS_LAG_SECONDS = 0.27
# The rounds per count of each metric, with three owners: a read asks one peer, and a merge goes to both.
ROUNDS_PER_COUNT = {
    'quorate_cas_rounds_total{path="peek"}': 1.0,
    'quorate_cas_rounds_total{path="accept"}': 1.0,
    'quorate_cas_rounds_total{path="prepare"}': 2.0,
    'quorate_quorum_seconds_count{operation="page"}': 1.0,
    'quorate_replica_requests_total{operation="read"}': 1.0,
    'quorate_replica_requests_total{operation="merge"}': 0.5,
}
# The rows that are written per count of each metric.
WRITES_PER_COUNT = {
    name: min(rounds, 1.0) for name, rounds in ROUNDS_PER_COUNT.items() if re.search("accept|prepare|merge", name)
}


def cpu_clock(pid: int) -> int:
    """Returns the clock of a process's CPU time. Unlike the times in /proc, it is not rounded to 10 ms."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return clock.value


class Store:
    """A cluster with an S3 API."""

    def __init__(self, cluster: Cluster, s3_endpoints: list[str], credentials: dict[str, str]) -> None:
        self.cluster = cluster
        self.credentials = credentials
        self.clocks = [cpu_clock(process.pid) for process in cluster.processes.values()]
        self.s3 = S3Client((endpoint.removeprefix("http://") for endpoint in s3_endpoints), credentials, "s3")

    def close(self) -> None:
        self.s3.close()

    def cpu_seconds(self) -> float:
        return sum(map(time.clock_gettime, self.clocks))


class QuorateStore(Store):
    def __init__(self, cluster: Quorate, program: str) -> None:
        credentials = cluster.create(program)
        super().__init__(cluster, list(cluster.s3_endpoints), credentials)
        self.program = program
        self.directory: Path = cluster.directory
        self.http = HttpClient(HTTP_ADDRESSES, credentials["QUORATE_TOKEN"])
        self.dynamodb = DynamoDbClient(DYNAMODB_ADDRESSES, credentials, "dynamodb")
        self.sts = StsClient(S3_ADDRESSES, credentials, "sts")
        self.python = quorate.Client(f"http://{HTTP_ADDRESSES[0]}", token=credentials["QUORATE_TOKEN"])
        # The commands that use the DynamoDB API read these.
        os.environ.update({name: value for name, value in credentials.items() if name.startswith("AWS_")})

    def close(self) -> None:
        for client in (self.s3, self.http, self.dynamodb, self.sts, self.python):
            client.close()

    def command(self, line: str) -> str:
        """Runs `quorate` as an administrator."""
        return self.command_without_profile(f"--profile=admin.toml {line}")

    def command_without_profile(self, line: str) -> str:
        """Runs `quorate`, and returns its output. Fails unless the exit code is 0."""
        output: str = self.cluster.run(self.program, *line.split())
        return output

    def count_rounds(self) -> float:
        """Returns the rounds that the nodes have run since their start."""
        return self.sum_metrics(ROUNDS_PER_COUNT)

    def count_writes(self) -> float:
        """Returns the rows that the nodes have written since their start, without their further copies."""
        return self.sum_metrics(WRITES_PER_COUNT)

    def sum_metrics(self, weights: dict[str, float]) -> float:
        """Waits until the metrics are current, and returns their weighted sum over all nodes."""
        time.sleep(METRICS_LAG_SECONDS)
        # The client asks the nodes in turn.
        pages = "".join(self.http.send("GET", "/metrics").body.decode() for _ in HOSTS)
        samples = re.findall(rf"(?m)^({'|'.join(map(re.escape, weights))}) (\S+)$", pages)
        if Counter(name for name, _ in samples) != dict.fromkeys(weights, len(HOSTS)):
            raise RuntimeError(f"each node must have the metrics {', '.join(weights)}")
        return sum(weights[name] * float(value) for name, value in samples)


class EncryptedQuorate(Quorate):
    """A cluster that declares its volumes encrypted, which `PutBucketEncryption` requires."""

    def command(self, node: int) -> list[str | Path]:
        return ["env", "QUORATE_STORAGE_ENCRYPTED=true", *Quorate.command(self, node)]


@contextlib.contextmanager
def new_cluster[C: Cluster](kind: type[C]) -> Iterator[C]:
    # /tmp may be in memory, where an fsync costs nothing.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        with contextlib.closing(kind(Path(directory) / "cluster", waits_for_fsync=True)) as cluster:
            yield cluster


@contextlib.contextmanager
def start_quorate(program: str) -> Iterator[QuorateStore]:
    with new_cluster(EncryptedQuorate) as cluster, contextlib.closing(QuorateStore(cluster, program)) as store:
        yield store


@contextlib.contextmanager
def start_minio() -> Iterator[Store]:
    with new_cluster(Minio) as cluster:
        credentials = cluster.create()
        with contextlib.closing(Store(cluster, list(cluster.s3_endpoints), credentials)) as store:
            yield store
