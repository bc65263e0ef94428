"""Compares Quorate with MinIO and Garage, and with Apache Cassandra under YCSB's workloads. Prints Markdown tables.

The clusters of a comparison run together, and take turns in short rounds, so that a noisy machine affects them alike.
All of them run in a network namespace without a route to any other host.
src/docs/reference/benchmarks.md describes the method.
"""

import argparse
import contextlib
import fnmatch
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from sites.namespaces import MARKER, restart_in_namespaces

import objects
from clusters import HOSTS, SETTLE_SECONDS, Cassandra, Quorate
from report import bold_if, print_header, print_row, report_failures

ROOT = Path(__file__).resolve().parents[3]
# The device carries no traffic. It only provides an address outside loopback, which MinIO needs.
NETWORK = """
link set lo up
tuntap add mode tun name unused
address add 10.0.5.1/32 dev unused
link set unused up
"""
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
# The title of each setting of --fsync.
MODES = {"wait": "Both wait for the fsync", "periodic": "Cassandra does not wait"}
# The share of Cassandra's CPU time that its JIT compiler may still take when the warm-up ends.
JIT_SHARE_MAX = 0.05
# Requests per second while a node is killed. Every store must be far from saturated.
FAILOVER_RATE = 500


def row_name(workload):
    return workload.lower().replace(" ", "-")


def always_waits(workload, api):
    """Returns whether the workload has linearizable writes to Quorate, which wait for their fsync in every mode."""
    mix, keys = WORKLOADS[workload]
    return any(mix[1:]) and (api == "DynamoDB" or api == "HTTP" and keys == "UNIQUE")


class Comparison:
    """Both clusters, and the one JVM that drives them."""

    def __init__(self, stack, args, mode):
        self.args = args
        self.mode = mode
        self.workloads = [workload for workload in WORKLOADS if row_name(workload) in args.rows]
        waits_for_fsync = mode == "wait"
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
        # The failover runs workload A.
        workloads = self.workloads or ["A"]
        deadline = time.monotonic() + self.args.warmup
        results = []
        while time.monotonic() < deadline:
            results += [self.measure("CQL", workload) for workload in workloads]
            # The compiler works in bursts, so one quiet pass proves little.
            share = jit_share(results[-6 * len(WORKLOADS) :])
            print(f"warming up: Cassandra's compiler takes {share:.0%} of its CPU time", file=sys.stderr)
            if share <= JIT_SHARE_MAX:
                break
        for api in APIS[1:]:
            for workload in workloads:
                self.measure(api, workload)

    def print_workloads(self):
        """Measures the selected workloads, and returns the bars of their plot."""
        results = {(workload, api): [] for workload in self.workloads for api in APIS}
        for _ in range(self.args.rounds):
            for (workload, api), rounds in results.items():
                rounds.append(self.measure(api, workload))
        medians = {}
        bars = []
        print_header("Workload", "API", "Per second", "p99", "Server CPU", "Written", "Operations", "Failed")
        for (workload, api), rounds in results.items():
            middle = medians[workload, api] = {name: median(result[name] for result in rounds) for name in rounds[0]}
            pairs = zip(results[workload, "CQL"], rounds, strict=True)
            middle["ratio"] = median(theirs["cpu"] / ours["cpu"] for theirs, ours in pairs)
            figures = f"{middle['rate']:,.0f}", f"{middle['p99']:.0f} ms", f"{middle['cpu'] * 1e6:,.0f} us"
            counts = (f"{sum(result[name] for result in rounds):,}" for name in ("count", "failed"))
            print_row(workload, api, *figures, f"{middle['written']:,.0f} B", *counts)
            is_unequal = self.is_unequal(workload, api)
            bars.append({"workload": workload, "api": api, "micros": middle["cpu"] * 1e6, "is_unequal": is_unequal})
        self.print_summary(medians)
        share = jit_share([result for workload in self.workloads for result in results[workload, "CQL"]])
        verdict = "warm" if share <= JIT_SHARE_MAX else "**not warm**, which flatters Quorate"
        print(f"\nCassandra was {verdict}: its compiler took {share:.0%} of its CPU time, and is not charged.")
        print_header("Store", "Memory per node", "Disk per node, with logs")
        for cluster in (self.cassandra, self.quorate):
            sizes = cluster.memory_mib_per_node(), cluster.disk_mib_per_node()
            print_row(type(cluster).__name__, *(f"{size:,.0f} MiB" for size in sizes))
        return bars

    def is_unequal(self, workload, api):
        """Returns whether Quorate waits for the fsync while Cassandra does not."""
        return self.mode == "periodic" and always_waits(workload, api)

    def print_summary(self, medians):
        """Prints the table of the manual."""
        ours = APIS[1:]
        names = [MODES[self.mode], "Cassandra, per second", *ours, "Cassandra's CPU over HTTP's", "Over DynamoDB's"]
        print_header(*names, *(["Waits anyway"] if self.mode == "periodic" else []))
        for workload in self.workloads:
            theirs = medians[workload, "CQL"]["rate"]
            rates = [medians[workload, api]["rate"] for api in ours]
            ratios = [medians[workload, api]["ratio"] for api in ours]
            cells = [bold_if(rate < theirs, f"{rate:,.0f}") for rate in rates]
            cells += [bold_if(ratio < 1, f"{ratio:.2f}") for ratio in ratios]
            if self.mode == "periodic":
                cells.append(", ".join(api for api in ours if self.is_unequal(workload, api)))
            print_row(workload, f"{theirs:,.0f}", *cells)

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


def jit_share(results):
    return sum(it["jit"] * it["count"] for it in results) / sum((it["jit"] + it["cpu"]) * it["count"] for it in results)


def parse_arguments():
    peers = [*objects.PEERS, "cassandra"]
    ycsb_rows = [*map(row_name, WORKLOADS), "failover"]
    rows = [*objects.ROWS, *ycsb_rows]
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"rows: {', '.join(rows)}")
    parser.add_argument("program", type=lambda path: Path(path).resolve(), help="the quorate executable")
    parser.add_argument("--peers", nargs="+", choices=peers, default=peers, help="compare only with these")
    parser.add_argument("--rows", nargs="+", default=["*"], help="measure only the rows that match these patterns")
    parser.add_argument("--fsync", choices=MODES, help="measure only one mode of Cassandra")
    parser.add_argument("--rounds", type=int, default=9, help="rounds of each row and store")
    parser.add_argument("--seconds", type=int, default=3, help="length of a round")
    parser.add_argument("--warmup", type=float, default=1200, help="longest warm-up of Cassandra, in seconds")
    parser.add_argument("--dir", default="/var/tmp", help="directory on the disk under test")
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    if not os.access(args.program, os.X_OK):
        parser.error(f"{args.program} is not an executable")
    rows_of = {peer: ycsb_rows if peer == "cassandra" else list(objects.ROWS) for peer in args.peers}
    offered = [row for row in rows if any(row in names for names in rows_of.values())]
    for pattern in args.rows:
        if not fnmatch.filter(offered, pattern):
            parser.error(f"no row of these peers matches {pattern}; choose from {', '.join(offered)}")
    args.rows = [row for row in offered if any(fnmatch.fnmatch(row, pattern) for pattern in args.rows)]
    if "cold-updates" in args.rows and "inserts" not in args.rows:
        parser.error("cold-updates changes the records of inserts; select both")
    args.peers = [peer for peer, names in rows_of.items() if set(names) & set(args.rows)]
    # A partial run must not replace the plot of the manual.
    args.draws_plot = not args.fsync and all(row_name(workload) in args.rows for workload in WORKLOADS)
    return args


def install_dependencies(args):
    """Installs what the selected peers need."""
    # The suite `sites` needs the same tools for its namespaces.
    names = {"sites", *(peer.removesuffix("-tls") for peer in args.peers), *(["plots"] if args.draws_plot else [])}
    for name in sorted(names):
        subprocess.run([ROOT / ".ci/deps", name], stdout=sys.stderr, check=True)


def compare_with_cassandra(args):
    panels = {}
    for mode in [args.fsync] if args.fsync else MODES:
        print(f"\n### {MODES[mode]}")
        with contextlib.ExitStack() as stack:
            comparison = Comparison(stack, args, mode)
            comparison.warm_up()
            if comparison.workloads:
                panels[MODES[mode]] = comparison.print_workloads()
            if "failover" in args.rows:
                comparison.print_failover()
    if args.draws_plot:
        # Only Debian's Python has matplotlib.
        plot = ["/usr/bin/python3", "-B", Path(__file__).with_name("plot.py"), ROOT / "src/docs/images/cassandra.png"]
        subprocess.run(plot, input=json.dumps(panels), text=True, check=True)


def main():
    args = parse_arguments()
    # The namespace cannot reach a package registry.
    if MARKER not in os.environ:
        install_dependencies(args)
    args.jars = Path(subprocess.check_output([ROOT / ".ci/deps", "cassandra-path"], text=True).strip())
    restart_in_namespaces()
    subprocess.run(["ip", "-batch", "-"], input=NETWORK, text=True, check=True)
    # Exit through the handlers that stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    objects.compare(args)
    if "cassandra" in args.peers:
        compare_with_cassandra(args)


if __name__ == "__main__":
    main()
