#!/usr/bin/env python3
"""Benchmarks of the S3 API against `quorate dev`, which runs three nodes in one process.

They use only S3 and the command line, so they can compare builds whose wire protocols differ.
"""

import argparse
import contextlib
import functools
import hashlib
import hmac
import itertools
import os
import re
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.parse

CONNECTIONS = 32
PAGE = 1000
SIGNED_HEADERS = "host;x-amz-content-sha256;x-amz-date"


@functools.cache
def signing_key(secret, scope):
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def read_response(stream):
    status, length = stream.readline(), 0
    while line := stream.readline().strip().lower():
        if line.startswith(b"content-length:"):
            length = int(line.split(b":")[1])
    body = stream.read(length)
    if not status.startswith(b"HTTP/1.1 2"):
        raise RuntimeError(f"request failed: {status} {body}")
    return body


class Cluster:
    """A running cluster with a minimal client. An SDK would use more CPU than the nodes."""

    def __init__(self, stack, binary, port):
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        command = [binary, "dev", "--dir", f"{directory}/dev", "--durability", "os", "--base-port", str(port)]
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(self.process.kill)
        self.port = port
        for line in self.process.stdout:
            if found := re.search(r"access key (\S+) +secret key (\S+)", line):
                self.key, self.secret = found.groups()
                return
        raise RuntimeError(f"{binary} exited without printing an access key")

    def cpu_seconds(self):
        with open(f"/proc/{self.process.pid}/stat") as stat:
            return sum(map(int, stat.read().rsplit(")")[-1].split()[11:13])) / os.sysconf("SC_CLK_TCK")

    def encode(self, method, target, body=b""):
        path, _, query = target.partition("?")
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        headers = [f"host:127.0.0.1:{self.port}", "x-amz-content-sha256:UNSIGNED-PAYLOAD", f"x-amz-date:{now}"]
        canonical = "\n".join([method, path, query, *headers, "", SIGNED_HEADERS, "UNSIGNED-PAYLOAD"])
        text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
        signature = hmac.digest(signing_key(self.secret, scope), text.encode(), "sha256").hex()
        fields = f"Credential={self.key}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
        headers += [f"authorization:AWS4-HMAC-SHA256 {fields}", f"content-length:{len(body)}"]
        return "\r\n".join([f"{method} {target} HTTP/1.1", *headers, "", ""]).encode() + body

    def connect(self):
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            return connection.makefile("rwb")

    def request(self, method, target):
        with self.connect() as stream:
            stream.write(self.encode(method, target))
            stream.flush()
            return read_response(stream)

    def load(self, method, targets, size=0):
        """Sends one request per target. Returns the requests per second and the CPU microseconds per request."""
        streams = [self.connect() for _ in targets[:CONNECTIONS]]
        started, cpu = time.monotonic(), self.cpu_seconds()
        for sent, (target, stream) in enumerate(zip(targets, itertools.cycle(streams))):
            if sent >= len(streams):
                read_response(stream)
            stream.write(self.encode(method, target, os.urandom(size)))
            stream.flush()
        for stream in streams:
            with stream:
                read_response(stream)
        return len(targets) / (time.monotonic() - started), (self.cpu_seconds() - cpu) * 1e6 / len(targets)

    def pages(self, bucket, **query):
        """Yields the number of entries and the milliseconds of each page of a listing."""
        query["list-type"] = 2
        while True:
            started = time.monotonic()
            body = self.request("GET", f"/{bucket}?{urllib.parse.urlencode(sorted(query.items()))}")
            elapsed = time.monotonic() - started
            yield int(re.search(rb"<KeyCount>(\d+)", body)[1]), elapsed * 1000
            if not (token := re.search(rb"<NextContinuationToken>(.*?)<", body)):
                return
            query["continuation-token"] = token[1].decode()


def first_page_cost(cluster, entries, **query):
    """Returns the median milliseconds and the mean CPU milliseconds of a first page, over at least a second."""
    times, cpu = [], cluster.cpu_seconds()
    while sum(times) < 1000:
        count, elapsed = next(cluster.pages("bench", **query))
        assert count == min(entries, PAGE), f"the page has {count} entries"
        times.append(elapsed)
    return statistics.median(times), (cluster.cpu_seconds() - cpu) * 1000 / len(times)


def list_all(cluster, expected):
    counts, times = zip(*cluster.pages("bench"))
    assert sum(counts) == expected, f"listed {sum(counts)} of {expected} objects"
    print(f"list {expected} objects: {sum(times):.0f} ms, {len(times)} pages, slowest {max(times):.0f} ms")


def listing(clusters, options):
    """Fills a bucket, and compares a page of directories with a page of keys."""
    names = [f"/bench/d{d:06}/f{f:06}" for d in range(options.directories) for f in range(options.keys)]
    for binary, cluster in clusters:
        print(f"{binary}: {options.directories} directories of {options.keys} keys, {options.bytes} bytes each")
        for part in range(4):
            rate, cpu = cluster.load("PUT", names[part::4], options.bytes)
            print(f"put, quarter {part + 1}: {rate:.0f}/s, {cpu:.0f} us CPU", flush=True)
        print("get: {:.0f}/s, {:.0f} us CPU".format(*cluster.load("GET", names[:: len(names) // 20_000 + 1])))
        list_all(cluster, len(names))
        for _ in range(options.rounds):
            keys, keys_cpu = first_page_cost(cluster, len(names))
            groups, groups_cpu = first_page_cost(cluster, options.directories, delimiter="/")
            print(
                f"page of keys {keys:.1f} ms ({keys_cpu:.1f} CPU), of directories {groups:.1f} ms "
                f"({groups_cpu:.1f} CPU), ratio {groups / keys:.2f} ({groups_cpu / keys_cpu:.2f} CPU)"
            )
        if deleted := names[: options.delete]:
            print("delete: {:.0f}/s, {:.0f} us CPU".format(*cluster.load("DELETE", deleted)))
            list_all(cluster, len(names) - len(deleted))


def small(clusters, options):
    """Measures the CPU time per small put and get, alternating between the binaries."""
    costs = {}
    for number in range(options.rounds + 1):
        names = [f"/bench/{number}/{n}" for n in range(options.requests)]
        for method, size in ("PUT", options.bytes), ("GET", 0):
            for binary, cluster in reversed(clusters) if number % 2 else clusters:
                costs.setdefault((method, binary), []).append(cluster.load(method, names, size)[1])
    for (method, binary), (_warm_up, *cpu) in costs.items():
        print(f"{method} {binary}: median {statistics.median(cpu):.0f} us CPU ({min(cpu):.0f} to {max(cpu):.0f})")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    scenarios, commands = parser.add_subparsers(required=True), {}
    for scenario in listing, small:
        command = commands[scenario] = scenarios.add_parser(scenario.__name__, help=scenario.__doc__)
        command.set_defaults(scenario=scenario)
        command.add_argument("binaries", nargs="+", help="quorate executables")
        command.add_argument("--bytes", type=int, default=1024, help="size of an object")
        command.add_argument("--rounds", type=int, default=5, help="number of measurements")
        command.add_argument("--port", type=int, default=27400, help="first port; each binary takes 100")
    commands[listing].add_argument("--directories", type=int, default=PAGE, help="number of directories")
    commands[listing].add_argument("--keys", type=int, default=25, help="objects per directory")
    commands[listing].add_argument("--delete", type=int, default=0, help="objects to delete before a last listing")
    commands[small].add_argument("--requests", type=int, default=20_000, help="requests per measurement")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        ports = itertools.count(options.port, 100)
        clusters = [(binary, Cluster(stack, binary, next(ports))) for binary in options.binaries]
        for _, cluster in clusters:
            cluster.request("PUT", "/bench")
        options.scenario(clusters, options)


if __name__ == "__main__":
    main()
