"""Compares the Python client with bare urllib3, on one thread and with 1 KiB values. Start `quorate dev`, and run:

    PYTHONPATH=src/python python-client tests/bench/python_client.py http://127.0.0.1:7480

The baselines send no write ID, parse no response and never retry. `pool` is urllib3's usual interface without a
`PoolManager`. `connection` is the fastest one: a single connection, which is not safe across threads.
"""

import statistics
import sys
import time

import urllib3

import quorate

ROUNDS, REQUESTS, VALUE = 21, 500, bytes(1024)

url = sys.argv[1]
table = quorate.Client(url).table("client")
pool = urllib3.connection_from_url(url, retries=False, timeout=10)
connection = urllib3.connection.HTTPConnection(pool.host, pool.port, timeout=10)


def with_client(method, key, body):
    assert table.put(key, body) if method == "PUT" else table.get(key)


def with_pool(method, key, body):
    assert pool.urlopen(method, f"/v1/kv/pool/{key}", body, redirect=False, assert_same_host=False).status == 200


def with_connection(method, key, body):
    connection.request(method, f"/v1/kv/connection/{key}", body)
    assert connection.getresponse().status == 200


def measure(send, method, body):
    """Returns the requests per second, and this process's CPU microseconds per request."""
    wall, cpu = time.perf_counter(), time.process_time()
    for key in range(REQUESTS):
        send(method, str(key), body)
    return REQUESTS / (time.perf_counter() - wall), (time.process_time() - cpu) / REQUESTS * 1e6


for method, body in ("PUT", VALUE), ("GET", None):
    order = [with_client, with_pool, with_connection]
    samples = {send: [] for send in order}
    for _ in range(ROUNDS):
        order.append(order.pop(0))
        for send in order:
            samples[send].append(measure(send, method, body))
    for send, rounds in samples.items():
        rate, cpu = map(statistics.median, zip(*rounds))
        share = statistics.median(ours / theirs for (ours, _), (theirs, _) in zip(samples[with_client], rounds))
        print(f"{method} {send.__name__:16} {rate:6.0f}/s {cpu:5.0f} us of CPU; the client reaches {share:.0%}")
