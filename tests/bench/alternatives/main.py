"""Compares Quorate with Apache Cassandra under YCSB's core workloads, and with MinIO. Prints Markdown tables.

Both clusters run throughout, and take turns in short rounds, so that a noisy machine affects them alike.
src/docs/reference/benchmarks.md describes the method.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from clusters import HOSTS, Cassandra, Minio, Quorate

APIS = ("CQL", "HTTP", "DynamoDB")
# YCSB's proportions of reads, updates, read-modify-writes and inserts, and the `Keys` of Ycsb.java.
WORKLOADS = {
    "A": ((0.5, 0.5, 0, 0), "LOADED"),
    "B": ((0.95, 0.05, 0, 0), "LOADED"),
    "C": ((1, 0, 0, 0), "LOADED"),
    "F": ((0.5, 0, 0.5, 0), "LOADED"),
    "Updates": ((0, 1, 0, 0), "LOADED"),
    "Inserts": ((0, 0, 0, 1), "NEW"),
    "Cold updates": ((0, 1, 0, 0), "COLD"),
    "Insert if absent": ((0, 0, 0, 1), "UNIQUE"),
}
# The operation, the size of an object in KiB, and the number of requests in flight.
OBJECT_WORKLOADS = [
    *((operation, kib, in_flight) for kib in (4, 64) for in_flight in (1, 64) for operation in ("put", "get")),
    *((operation, 32 << 10, 1) for operation in ("put", "get")),
]
# The share of Cassandra's CPU time that its JIT compiler may still take when the warm-up ends.
JIT_SHARE_MAX = 0.05
# The time for the third replica to finish the writes of a round.
SETTLE_SECONDS = 0.3
# Requests per second while a node is killed. Every store must be far from saturated.
FAILOVER_RATE = 500


def print_row(*cells):
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*names):
    print()
    print_row(*names)
    print("|---" * len(names) + "|")


def report_failures(cluster, workload, count):
    """Prints the causes of failed requests, before later rounds displace their traces."""
    if count:
        print(f"{count} requests of {workload} failed:\n{cluster.explain_failures()}", file=sys.stderr)


class Comparison:
    """Both clusters, and the one JVM that drives them."""

    def __init__(self, stack, args, waits_for_fsync):
        self.args = args
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))).resolve()
        self.quorate = stack.enter_context(contextlib.closing(Quorate(directory / "quorate", waits_for_fsync)))
        self.cassandra = stack.enter_context(contextlib.closing(Cassandra(directory / "cassandra", waits_for_fsync)))
        classes = f"{directory}:{args.jars}/client/target/dependency/*"
        subprocess.run(["javac", "-cp", classes, "-d", directory, Path(__file__).with_name("Ycsb.java")], check=True)
        credentials = self.quorate.create(str(args.program))
        self.cassandra.create(args.jars / "server/target/dependency")
        command = ["java", "-XX:+UseSerialGC", "-Xms1g", "-cp", classes, "Ycsb", *HOSTS]
        env = {"PATH": os.environ["PATH"], **credentials}
        self.client = subprocess.Popen(command, env=env, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.callback(self.client.kill)

    def cluster(self, api):
        return self.cassandra if api == "CQL" else self.quorate

    def start_round(self, api, workload, seconds=0, rate=0):
        mix, keys = WORKLOADS.get(workload, (None, "LOADED"))
        request = {"api": api, "mix": mix, "keys": keys, "seconds": seconds, "rate": rate}
        print(json.dumps(request), file=self.client.stdin, flush=True)

    def finish_round(self):
        line = self.client.stdout.readline()
        if not line:
            raise RuntimeError("the YCSB client has exited")
        result = json.loads(line)
        if result["count"] == 0:
            raise RuntimeError("no operation of a round succeeded")
        return result

    def measure(self, api, workload):
        """Runs one round. The result includes the counters of the servers, per operation."""
        before = self.cluster(api).counters()
        self.start_round(api, workload, self.args.seconds)
        result = self.finish_round()
        time.sleep(SETTLE_SECONDS)
        after = self.cluster(api).counters()
        report_failures(self.cluster(api), f"{workload} through {api}", result["failed"])
        return result | {name: (after[name] - before[name]) / result["count"] for name in after}

    def warm_up(self):
        for api in APIS:
            if self.measure(api, None)["failed"]:
                raise RuntimeError(f"failed to load the records through {api}")
        deadline = time.monotonic() + self.args.warmup
        results = []
        while time.monotonic() < deadline:
            results += [self.measure("CQL", workload) for workload in WORKLOADS]
            # The compiler works in bursts, so one quiet pass proves little.
            share = jit_share(results[-6 * len(WORKLOADS) :])
            print(f"warming up: Cassandra's compiler takes {share:.0%} of its CPU time", file=sys.stderr)
            if share <= JIT_SHARE_MAX:
                break
        for api in APIS[1:]:
            for workload in WORKLOADS:
                self.measure(api, workload)

    def print_workloads(self):
        results = {(workload, api): [] for workload in WORKLOADS for api in APIS}
        for _ in range(self.args.rounds):
            for (workload, api), rounds in results.items():
                rounds.append(self.measure(api, workload))
        print_header("Workload", "API", "Per second", "p99", "Server CPU", "Cassandra's over it", "Written", "Failed")
        for (workload, api), rounds in results.items():
            middle = {name: median(result[name] for result in rounds) for name in rounds[0]}
            pairs = zip(results[workload, "CQL"], rounds, strict=True)
            ratio = median(theirs["cpu"] / ours["cpu"] for theirs, ours in pairs)
            figures = f"{middle['rate']:,.0f}", f"{middle['p99']:.0f} ms", f"{middle['cpu'] * 1e6:,.0f} us"
            failed = sum(result["failed"] for result in rounds)
            print_row(workload, api, *figures, f"{ratio:.2f}", f"{middle['written']:,.0f} B", failed)
        share = jit_share([result for workload in WORKLOADS for result in results[workload, "CQL"]])
        verdict = "warm" if share <= JIT_SHARE_MAX else "**not warm**, which flatters Quorate"
        print(f"\nCassandra was {verdict}: its compiler took {share:.0%} of its CPU time, and is not charged.")
        print_header("Store", "Memory per node", "Disk per node, with logs")
        for cluster in (self.cassandra, self.quorate):
            sizes = cluster.memory_mib_per_node(), cluster.disk_mib_per_node()
            print_row(type(cluster).__name__, *(f"{size:,.0f} MiB" for size in sizes))

    def print_failover(self):
        print_header("A, while a node is killed", "Per second", "p99", "Slowest", "Server CPU", "Failed", "Restart")
        # Cassandra comes last, because its restarted node keeps a core busy with compiling.
        for api in reversed(APIS):
            cluster = self.cluster(api)
            before = cluster.counters()["cpu"]
            self.start_round(api, "A", 5 * self.args.seconds, FAILOVER_RATE)
            time.sleep(self.args.seconds)
            cpu = cluster.counters()["cpu"] - before
            cluster.kill(0)
            before = cluster.counters()["cpu"]
            result = self.finish_round()
            cpu += cluster.counters()["cpu"] - before
            started = time.monotonic()
            cluster.start(0)
            cluster.wait_until_ready()
            figures = f"{result['rate']:.0f}", f"{result['p99']:.0f} ms", f"{result['max']:.0f} ms"
            restart = f"{time.monotonic() - started:.1f} s"
            report_failures(cluster, f"the failover of {api}", result["failed"])
            print_row(api, *figures, f"{cpu / result['count'] * 1e6:,.0f} us", result["failed"], restart)


def measure_objects(args, cluster, credentials, workload):
    """Runs one round of our own load generator. The result has the median time and the server CPU in milliseconds."""
    operation, kib, in_flight = workload
    options = [f"--endpoint={','.join(cluster.s3_endpoints)}", f"--table=objects-{kib}", f"--mix={operation}"]
    options += [f"--value-size={kib << 10}", f"--in-flight={in_flight}", f"--keys={4 if kib > 1024 else 256}"]
    options += [f"--duration={args.seconds:.0f}s", "--warmup=0s", "--timeout=30s", "--json"]
    command = [args.program, "bench", "run", "--api=s3", *options]
    with subprocess.Popen(command, env=credentials, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as load:
        # The generator writes all objects first.
        log = list(itertools.takewhile(lambda line: "measurement started" not in line, load.stderr))
        before = cluster.counters()["cpu"]
        report, errors = load.communicate()
    if load.returncode != 0:
        raise RuntimeError(f"the load generator failed: {''.join(log)}{errors}")
    time.sleep(SETTLE_SECONDS)
    [run] = json.loads(report)["runs"]
    totals = run["operations"]["all"]
    return {
        "rate": totals["count"] / run["seconds"],
        "time": median(micros for micros, count in totals["latency"] for _ in range(count)) / 1e3,
        "cpu": (cluster.counters()["cpu"] - before) / totals["count"] * 1e3,
        "failed": sum(totals["errors"].values()),
    }


def print_objects(args):
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=args.dir))).resolve()
        minio = stack.enter_context(contextlib.closing(Minio(directory / "minio", True)))
        quorate = stack.enter_context(contextlib.closing(Quorate(directory / "quorate", True)))
        credentials = {minio: minio.create(), quorate: quorate.create(str(args.program))}
        print_header("Request", "KiB", "In flight", "Store", "Per second", "Median time", "Server CPU", "Failed")
        for workload in OBJECT_WORKLOADS:
            results = {cluster: [] for cluster in credentials}
            for _ in range(args.rounds):
                for cluster, rounds in results.items():
                    rounds.append(measure_objects(args, cluster, credentials[cluster], workload))
                    report_failures(cluster, workload, rounds[-1]["failed"])
            for cluster, rounds in results.items():
                middle = {name: median(result[name] for result in rounds) for name in rounds[0]}
                figures = f"{middle['rate']:,.0f}", f"{middle['time']:.2f} ms", f"{middle['cpu']:.3f} ms"
                print_row(*workload, type(cluster).__name__, *figures, sum(result["failed"] for result in rounds))


def jit_share(results):
    return sum(it["jit"] * it["count"] for it in results) / sum((it["jit"] + it["cpu"]) * it["count"] for it in results)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=lambda path: Path(path).resolve(), help="the quorate executable")
    parser.add_argument("jars", type=lambda path: Path(path).resolve(), help="the result of `.ci/deps cassandra-path`")
    parser.add_argument("--fsync", choices=("wait", "periodic"), help="measure only one mode")
    parser.add_argument("--rounds", type=int, default=9, help="rounds of each workload and API")
    parser.add_argument("--seconds", type=float, default=3, help="length of a round")
    parser.add_argument("--warmup", type=float, default=1200, help="longest warm-up of Cassandra, in seconds")
    parser.add_argument("--dir", default="/var/tmp", help="directory on the disk under test")
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    # Exit through the handlers that stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print_objects(args)
    for mode in [args.fsync] if args.fsync else ["wait", "periodic"]:
        print(f"\n### {'Both wait' if mode == 'wait' else 'Neither waits'} for the fsync")
        with contextlib.ExitStack() as stack:
            comparison = Comparison(stack, args, mode == "wait")
            comparison.warm_up()
            comparison.print_workloads()
            comparison.print_failover()


if __name__ == "__main__":
    main()
