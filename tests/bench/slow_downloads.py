"""Measures how slow S3 downloads with one key and address affect other transfers and the memory of a node.

Usage: python-aws tests/bench/slow_downloads.py PROGRAM [DOWNLOADS [BYTES_PER_SECOND [SECONDS]]]

Exits with 1 if a transfer fails or returns wrong bytes.
"""

import http.client
import os
import re
import statistics
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from urllib.request import Request, urlopen

import boto3
from botocore.config import Config

PORT, MIB = 17400, 1 << 20


def read_slowly(url, content, count, rate, seconds):
    """Reads `count` responses at `rate` for `seconds`, and then to their ends. Returns the number of failures."""
    responses = [urlopen(url) for _ in range(count)]
    failed, start, step = set(), time.monotonic(), rate // 2

    def read(offset, length):
        expected = content[offset : offset + length]
        for response in set(responses) - failed:
            try:
                if response.read(length) != expected:
                    failed.add(response)
            except (OSError, http.client.HTTPException):
                failed.add(response)

    for tick in range(seconds * 2):
        time.sleep(max(0, start + tick / 2 - time.monotonic()))
        read(tick * step, step)
    read(seconds * 2 * step, len(content))
    return len(failed)


def measure(label, presign, pid, seconds):
    """Prints the latencies of other transfers, and the node's memory."""
    times, charged, end = {}, 0, time.monotonic() + seconds
    while time.monotonic() < end:
        for size in (1024, 100 * 1024, 8 * MIB):
            body = os.urandom(size)
            for method, data in (("PUT", body), ("GET", None)):
                request, start = Request(presign(method, str(size)), data, method=method), time.monotonic()
                received = urlopen(request).read()
                times.setdefault(f"{method} {size >> 10} KiB", []).append((time.monotonic() - start) * 1000)
            assert received == body
        metrics = urlopen(f"http://127.0.0.1:{PORT + 80}/metrics").read().decode()
        charged = max(charged, float(re.search(r"\nquorate_object_transfer_bytes\S* (\S+)", metrics)[1]))
        time.sleep(0.2)
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10
    print(f"{label}: at most {charged / MIB:.0f} MiB charged, {peak} MiB resident")
    for name, samples in times.items():
        print(f"  {name:13} median {statistics.median(samples):6.1f} ms, maximum {max(samples):6.1f} ms")


def run(node, count=500, rate=40_000, seconds=70):
    key, secret = next(re.findall(r"key (\S+)", line) for line in node.stdout if "secret key" in line)
    session = boto3.Session(key, secret, region_name="us-east-1")
    s3 = session.client("s3", endpoint_url=f"http://127.0.0.1:{PORT}", config=Config(signature_version="s3v4"))
    content = os.urandom(rate * seconds + 6 * MIB)
    s3.create_bucket(Bucket="bench")
    s3.put_object(Bucket="bench", Key="large", Body=content)

    def presign(method, name):
        return s3.generate_presigned_url(f"{method.lower()}_object", {"Bucket": "bench", "Key": name})

    measure("calm", presign, node.pid, 10)
    with ProcessPoolExecutor(1) as pool:
        readers = pool.submit(read_slowly, presign("GET", "large"), content, count, rate, seconds)
        measure(f"{count} downloads at {rate} B/s", presign, node.pid, seconds)
        print(f"{readers.result()} slow downloads failed")
        return readers.result() > 0


if __name__ == "__main__":
    command = [sys.argv[1], "dev", "--ephemeral", "--nodes", "1", "--base-port", str(PORT)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            sys.exit(run(process, *map(int, sys.argv[2:])))
        finally:
            process.terminate()
