"""The measurements. Each scenario starts a cluster of its own, sends requests from site a, and prints table rows."""

import contextlib
import itertools
import json
import math
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, poll
from network import Link

KIB = 1 << 10
MIB = 1 << 20
VALUE = os.urandom(KIB)
OBJECT = os.urandom(8 * MIB)
# This is just too small for the bulk stream.
SMALL_WRITE = OBJECT[: 48 * KIB]
# The round-trip time of all links where requests are measured in round trips.
RTT_MS = 60
# The part of a round trip by which a latency may exceed its target, for the time spent in the nodes.
PROCESSING_ROUND_TRIPS = 0.5
# Links count as idle below this total rate. Probes and anti-entropy need far less.
IDLE_BYTES_PER_SECOND = 200 * KIB
# The longest wait for copies that were still on their way when a request returned.
DRAIN_SECONDS_MAX = 30


def equal_links(rtt_ms, mbit=math.inf):
    return dict.fromkeys(["ab", "ac", "bc"], Link(rtt_ms, mbit))


def unequal_links(mbit=math.inf):
    return {"ab": Link(30, mbit), "ac": Link(80, mbit), "bc": Link(60, mbit)}


def report(figure, result, measurements, at_most=None, at_least=None, tolerance=0):
    """Prints one row of the result table. The verdict is about the result as printed."""
    text = f"{result:.2f}" if isinstance(result, float) else str(result)
    target = "none"
    if at_most is not None:
        target = f"{at_most}, {'met' if float(text) <= at_most + tolerance else 'MISSED'}"
    if at_least is not None:
        target = f"at least {at_least}, {'met' if float(text) >= at_least else 'MISSED'}"
    print(f"| {figure} | {text} | {target} | {measurements} |", flush=True)


def report_failures(figure, responses):
    failures = [response for response in responses if not response.ok]
    example = f"; the first: {failures[0].status} {failures[0].body[:160]}" if failures else ""
    report(figure, len(failures), f"of {len(responses)}{example}", at_most=0)


def percentile(values, percent):
    return sorted(values)[len(values) * percent // 100] if values else math.nan


def run_all(request, count, threads):
    """Returns the results of `request` for the numbers below `count`."""
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(request, range(count)))


def require_success(responses):
    for response in responses:
        if not response.ok:
            raise RuntimeError(f"a request failed with status {response.status}: {response.body}")
    return responses


@contextlib.contextmanager
def in_background(request, per_second):
    """Sends numbered requests at a fixed rate during the block. Yields a list that then gets their responses."""
    stop = threading.Event()
    responses = []
    with ThreadPoolExecutor(256) as pool:

        def schedule():
            numbers = itertools.takewhile(lambda _: not stop.wait(1 / per_second), itertools.count())
            responses.extend(pool.map(request, numbers))

        scheduler = pool.submit(schedule)
        try:
            yield responses
        finally:
            stop.set()
            scheduler.result()


def has_no_hints(cluster):
    return cluster.metric("quorate_hints_pending") == 0


class TrafficMeter:
    """Counts the bytes between sites, less those that the idle cluster would have sent in the same time."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.idle_rate = self.rate(seconds=3)
        self.restart()

    def rate(self, seconds):
        before = self.cluster.network.bytes_sent()
        time.sleep(seconds)
        return (self.cluster.network.bytes_sent() - before) / seconds

    def restart(self):
        self.start = time.monotonic()
        self.before = self.cluster.network.bytes_sent()

    def drain(self):
        """Returns whether the remaining copies have arrived in time."""
        return poll(lambda: self.rate(1) < IDLE_BYTES_PER_SECOND and has_no_hints(self.cluster), DRAIN_SECONDS_MAX)

    def report(self, figure, payload, at_most):
        """Waits for the remaining copies, prints the bytes per byte of `payload`, and starts a new count."""
        is_idle = self.drain()
        idle = self.idle_rate * (time.monotonic() - self.start)
        sent = max(0, self.cluster.network.bytes_sent() - self.before - idle)
        measurements = f"{sent / MIB:.1f} MiB, {payload / MIB:.0f} MiB; {idle / MIB:.1f} MiB of idle traffic"
        measurements += "" if is_idle else "; copies are still missing"
        report(f"Bytes between sites / {figure}", sent / payload if payload else math.inf, measurements, at_most)
        self.restart()


def latency(program):
    """Round trips of each kind of request, with equal links."""
    with Cluster(program, equal_links(RTT_MS)) as cluster:

        def measure(name, request, percent, target, count=96):
            responses = require_success(run_all(request, count, threads=6))
            trips = [response.ms / RTT_MS for response in responses]
            measurements = f"p50 {percentile(trips, 50):.2f}, p90 {percentile(trips, 90):.2f}"
            figure = f"Round trips, {name}, p{percent}"
            report(figure, percentile(trips, percent), measurements, target, tolerance=PROCESSING_ROUND_TRIPS)
            return responses

        def get(table, query=""):
            return lambda n: cluster.http("GET", f"/v1/kv/{table}/{n}{query}")

        def put(table, query="", headers=lambda _: {}):
            return lambda n: cluster.http("PUT", f"/v1/kv/{table}/{n}{query}", VALUE, headers(n))

        def s3(method, name, body=None):
            return lambda n: cluster.s3(method, f"/bench-{n % 12}/{name}-{n}", body)

        require_success(run_all(put("t"), 96, threads=6))
        measure("put without a context", put("t"), 90, 1)
        reads = measure("get", get("t"), 90, 1)
        measure(
            "put with a context",
            put("t", "", lambda n: {"Quorate-Context": reads[n].headers["Quorate-Context"]}),
            90,
            1,
        )
        measure("get with R = 1", get("t", "?r=1"), 90, 0)
        measure("put without a context, W = 1", put("t", "?w=1"), 90, 1)

        measure("`.cas` create", put("t.cas", "", lambda _: {"If-None-Match": "*"}), 50, 2)
        measure("`.cas` second write", put("t.cas", "", lambda _: {}), 50, 2)
        reads = measure("`.cas` read", get("t.cas"), 50, 1)
        measure("`.cas` write", put("t.cas", "", lambda n: {"If-Match": reads[n].headers["ETag"]}), 50, 1)

        # The cost depends on the owners of a bucket, so use many.
        require_success(run_all(lambda n: cluster.s3("PUT", f"/bench-{n}"), 12, threads=6))
        for kib, target in [(1, 4), (64, 5)]:
            measure(f"S3 put of {kib} KiB", s3("PUT", kib, OBJECT[: kib * KIB]), 50, target, count=36)
            measure(f"S3 get of {kib} KiB", s3("GET", kib), 50, 1, count=36)

        cluster.admin("cluster", "set", "read_quorum=1", "--allow-stale-reads")
        measure("put without a context, W = 1 and `read_quorum = 1`", put("t", "?w=1"), 90, 0)


def client(program):
    """Gets of the Rust client, with links of 30, 60 and 80 ms."""
    links = unequal_links()
    with Cluster(program, links) as cluster:
        options = ["--mix=get", "--keys=100", "--in-flight=4", "--warmup=2s", "--duration=4s", "--json"]
        stats = json.loads(cluster.run("--profile=app.toml", "bench", "run", *options))["runs"][0]["operations"]["all"]
        ms = [micros / 1000 for micros, count in stats["latency"] for _ in range(count)]
        measurements = (
            f"p50 {percentile(ms, 50):.0f} ms, p90 {percentile(ms, 90):.0f} ms; {stats['errors'] or 'no'} errors"
        )
        figure = "Get of the Rust client, p90 / round trip to the nearest site"
        report(figure, percentile(ms, 90) / links["ab"].rtt_ms, measurements, at_most=1.17)


def traffic(program):
    """Bytes between sites for objects that are written and read, and for a node that joins."""
    count = 16
    with Cluster(program, unequal_links()) as cluster:
        meter = TrafficMeter(cluster)
        require_success(run_all(lambda n: cluster.s3("PUT", f"/bench/{n}", OBJECT), count, threads=2))
        meter.report("bytes of objects written", count * len(OBJECT), at_most=2.2)
        require_success(run_all(lambda n: cluster.s3("GET", f"/bench/{n}"), count, threads=2))
        meter.report("bytes of objects read", count * len(OBJECT), at_most=0.01)

        def received():
            return cluster.metric("quorate_transfer_received_bytes_total", ["a3"])

        # Unlike chunks, small items make the bytes that a move spends per item visible.
        cluster.network.set_links(equal_links(0))
        cluster.run("--profile=app.toml", "bench", "run", "--mix=get", "--keys=20000", "--warmup=0s", "--duration=1s")
        cluster.network.set_links(cluster.links)
        cluster.start("a3")
        change = ["cluster", "change", f"--add=a3={cluster.address('a3')}", "--zone=a3=a"]
        layout = re.search(r"--commit (\S+)", cluster.admin(*change))[1]
        meter.drain()
        meter.restart()
        cluster.admin(*change, f"--commit={layout}")
        cluster.wait_for("the rebalance", lambda: received() > 0 and cluster.metric("quorate_partitions_moving") == 0)
        meter.report("bytes that a new node receives", received(), at_most=0.05)


def measure_uploads(cluster, label, streams, seconds, rate_target=None, traffic_target=None):
    """Has each stream upload objects for `seconds`, next to small puts. Returns the stored paths and TCP's rate."""

    def small_put(n):
        return cluster.http("PUT", f"/v1/kv/t/{n}", VALUE)

    def upload(stream):
        while time.monotonic() < start + seconds:
            path = f"/bench/{stream}-{time.monotonic_ns()}"
            responses[path] = cluster.s3("PUT", path, OBJECT)

    # The link to the nearest site completes a write quorum.
    tcp = cluster.network.tcp_rate("a", "b")
    alone = percentile([response.ms for response in require_success(run_all(small_put, 60, threads=4))], 90)
    meter = traffic_target and TrafficMeter(cluster)
    responses = {}
    with in_background(small_put, per_second=10) as small:
        start = time.monotonic()
        run_all(upload, streams, threads=streams)
        elapsed = time.monotonic() - start
    stored = [path for path, response in responses.items() if response.ok]
    rate = len(stored) * len(OBJECT) / elapsed
    measurements = f"{rate / MIB:.1f} MiB/s for {elapsed:.0f} s, {tcp / MIB:.1f} MiB/s"
    report(f"Rate of {streams} uploads / TCP, {label}", rate / tcp, measurements, at_least=rate_target)
    report_failures(f"Failed uploads, {label}", list(responses.values()))
    if meter:
        meter.report(f"bytes uploaded, {label}", len(stored) * len(OBJECT), traffic_target)
    report_small_puts(label, small, alone)
    return stored, tcp


def report_small_puts(label, responses, p90_alone):
    report_failures(f"Failed small puts meanwhile, {label}", responses)
    acknowledged = [response for response in responses if response.ok]
    sites = [{node[0] for node in json.loads(response.body)["stored"]["nodes"]} for response in acknowledged]
    in_one_site = sum(len(names) == 1 for names in sites)
    report(f"Small puts acknowledged in one site only, {label}", in_one_site, f"of {len(sites)}", at_most=0)
    p50, p90, p99 = (percentile([response.ms for response in acknowledged], percent) for percent in (50, 90, 99))
    measurements = f"{p90:.0f} ms (p50 {p50:.0f}, p99 {p99:.0f}), {p90_alone:.0f} ms"
    report(f"p90 of small puts, meanwhile / alone, {label}", p90 / p90_alone, measurements)


def uploads(program):
    """Eight uploads, and then eight downloads, with links of 100 Mbit/s."""
    label = "100 Mbit/s"
    with Cluster(program, unequal_links(mbit=100)) as cluster:
        stored, tcp = measure_uploads(cluster, label, streams=8, seconds=24, rate_target=0.65, traffic_target=2.5)
        if stored:
            start = time.monotonic()
            responses = run_all(lambda n: cluster.s3("GET", stored[n]), len(stored), threads=8)
            rate = sum(len(response.body) for response in responses if response.ok) / (time.monotonic() - start)
            report(f"Rate of 8 downloads / TCP, {label}", rate / tcp, f"{rate / MIB:.1f} MiB/s, {tcp / MIB:.1f} MiB/s")
            report_failures(f"Failed downloads, {label}", responses)


def thin_links(program):
    """Four uploads with links of 20 Mbit/s."""
    with Cluster(program, unequal_links(mbit=20)) as cluster:
        measure_uploads(cluster, "20 Mbit/s", streams=4, seconds=10, traffic_target=2.5)


def short_links(program):
    """Eight uploads with links of 100 Mbit/s and 1 ms, which congest although they are short."""
    with Cluster(program, equal_links(1, mbit=100)) as cluster:
        measure_uploads(cluster, "100 Mbit/s at 1 ms", streams=8, seconds=10, rate_target=0.65, traffic_target=2.5)


def one_thin_link(program):
    """Eight uploads with links of 100 Mbit/s, but only 20 Mbit/s to the farthest site, which must not set the pace."""
    with Cluster(program, {**unequal_links(mbit=100), "ac": Link(80, mbit=20)}) as cluster:
        measure_uploads(cluster, "one link of 20 Mbit/s", streams=8, seconds=10, rate_target=0.65)


def write_until(cluster, end, value=SMALL_WRITE, timeout_ms=2000):
    responses = []
    while time.monotonic() < end:
        responses.append(cluster.http("PUT", f"/v1/kv/values/{os.urandom(8).hex()}?timeout_ms={timeout_ms}", value))
    return responses


def small_writes(program):
    """Puts of 48 KiB that fill links of 20 Mbit/s, and then far more of them than can arrive in time."""
    with Cluster(program, unequal_links(mbit=20)) as cluster:

        def small_put(n):
            return cluster.http("PUT", f"/v1/kv/t/{n}", VALUE)

        tcp = cluster.network.tcp_rate("a", "b")
        alone = percentile([response.ms for response in require_success(run_all(small_put, 60, threads=4))], 90)
        meter = TrafficMeter(cluster)
        # Their values take 0.6 and 4 s to cross a link. A request has 2 s, and one that times out may be repeated.
        for writers, traffic_target in [(32, 2.5), (200, 3)]:
            label = f"{writers} writers of 48 KiB"
            with in_background(small_put, per_second=10) as small, ThreadPoolExecutor(writers) as pool:
                start = time.monotonic()
                responses = list(itertools.chain(*pool.map(write_until, [cluster] * writers, [start + 10] * writers)))
                rate = sum(response.ok for response in responses) * len(SMALL_WRITE) / (time.monotonic() - start)
            measurements = f"{rate / MIB:.1f} MiB/s, {tcp / MIB:.1f} MiB/s"
            report(f"Rate of {label} / TCP", rate / tcp, measurements, at_least=0.65)
            if writers == 32:
                report_failures(f"Failed puts of {label}", responses)
            meter.report(f"bytes of {label}", len(responses) * len(SMALL_WRITE), traffic_target)
            report_small_puts(label, small, alone)


def shared_links(program):
    """Puts of 256 KiB, while puts of 48 KiB alone would fill links of 20 Mbit/s."""
    with Cluster(program, unequal_links(mbit=20)) as cluster, ThreadPoolExecutor(130) as pool:
        end = time.monotonic() + 20
        small = [pool.submit(write_until, cluster, end, timeout_ms=20_000) for _ in range(128)]
        large = [pool.submit(write_until, cluster, end, OBJECT[: 256 * KIB], 10_000) for _ in range(2)]
        for size, writers in [(48, small), (256, large)]:
            responses = [response for writer in writers for response in writer.result()]
            report_failures(f"Failed puts of {size} KiB on shared links", responses)


def outage(program):
    """The nearest site is cut off under load, and returns."""
    links = unequal_links()
    with Cluster(program, links) as cluster:
        require_success(run_all(lambda n: cluster.http("PUT", f"/v1/kv/old/{n}?w=3", VALUE), 32, threads=8))
        kinds = [
            lambda n: cluster.http("PUT", f"/v1/kv/t/{n}", VALUE),
            lambda n: cluster.http("GET", f"/v1/kv/old/{n % 32}"),
            lambda n: cluster.http("PUT", f"/v1/kv/strict/{n}?quorum=strict", VALUE),
            lambda n: cluster.http("PUT", f"/v1/kv/t.cas/{n}", VALUE),
            lambda n: cluster.s3("PUT", f"/bench/{n}", OBJECT[: 64 * KIB]),
        ]
        with in_background(lambda n: kinds[n % len(kinds)](n), per_second=25) as responses:
            time.sleep(2)
            cluster.network.cut_off("b")
            time.sleep(15)
            cluster.network.set_links(links)
            returned = time.monotonic()
            cluster.wait_for("the delivery of hints", lambda: has_no_hints(cluster))
            seconds = time.monotonic() - returned
        report_failures("Failed requests while a site is lost and returns", responses)

        # Without its links, the site can answer only from its own copies.
        cluster.wait_for("the delivery of hints", lambda: has_no_hints(cluster))
        cluster.network.cut_off("b")
        written = [n for n in range(0, len(responses), len(kinds)) if responses[n].ok]
        reads = run_all(
            lambda n: cluster.http("GET", f"/v1/kv/t/{written[n]}?r=1", node="b1"), len(written), threads=16
        )
        measurements = f"of {len(written)}; the hints were delivered {seconds:.1f} s after its return"
        report("Puts that the site lacks afterward", sum(read.body != VALUE for read in reads), measurements, at_most=0)


def local_quorums(program):
    """The recipe for local latency, with two replicas in each of two sites, and its price."""
    rtt_ms = 200
    links = {"ab": Link(rtt_ms)}
    with Cluster(program, links, replicas=4) as cluster:
        cluster.admin("cluster", "set", "read_quorum=2", "write_quorum=2", "--allow-stale-reads")

        def send(method, table, node, body=None):
            return run_all(lambda n: cluster.http(method, f"/v1/kv/{table}/{n}", body, node=node), 40, threads=2)

        def is_current(table, node):
            return all(read.body == VALUE for read in send("GET", table, node))

        for node in ["a1", "b1"]:
            for method, body in [("PUT", b"old"), ("GET", None)]:
                times = [response.ms for response in require_success(send(method, node, node, body))]
                p90 = percentile(times, 90)
                measurements = f"p50 {percentile(times, 50):.1f} ms, p90 {p90:.1f} ms"
                figure = f"Round trips, local {method.lower()} in site {node[0]}, p90"
                report(figure, p90 / rtt_ms, measurements, at_most=0, tolerance=PROCESSING_ROUND_TRIPS)
                assert percentile(times, 50) < rtt_ms / 2, "requests wait for the other site"

        cluster.network.cut_off("b")
        puts = require_success(send("PUT", "a1", "a1", VALUE) + send("PUT", "b1", "b1", VALUE))
        report_failures("Failed local puts while the link is cut", puts)
        assert is_current("a1", "a2") and is_current("b1", "b2"), "a site cannot read its own writes"
        assert all(read.body == b"old" for read in send("GET", "a1", "b1")), "expected stale reads"
        assert not cluster.http("PUT", "/v1/kv/t.cas/0", VALUE).ok, "a `.cas` write succeeded without a majority"
        assert not cluster.s3("PUT", "/bench/0", VALUE).ok, "an S3 put succeeded without a majority"

        cluster.network.set_links(links)
        returned = time.monotonic()
        cluster.wait_for("the sites to converge", lambda: is_current("a1", "b1") and is_current("b1", "a1"))
        report("Seconds until the sites converge", time.monotonic() - returned, "after the return of the link")


SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in [
        latency,
        client,
        traffic,
        uploads,
        thin_links,
        short_links,
        one_thin_link,
        small_writes,
        shared_links,
        outage,
        local_quorums,
    ]
}
