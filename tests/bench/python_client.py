"""Compares the Python clients with their bare HTTP libraries, with 1 KiB values. Start `quorate dev`, and run:

    PYTHONPATH=src/python python-client tests/bench/python_client.py http://127.0.0.1:7480 [PACKAGE]

PACKAGE is the directory `src/python/quorate` of another version, whose synchronous client is measured too. The bare
libraries send no write ID, parse no response and never retry. urllib3 uses its fastest interface, a single connection.
"""

import asyncio
import importlib.util
import statistics
import sys
import time

import aiohttp
import urllib3

import quorate

ROUNDS = 15
REQUESTS = 256
TASKS = 64
VALUE = bytes(1024)
URL = sys.argv[1]


def load_package(directory):
    spec = importlib.util.spec_from_file_location("other", f"{directory}/__init__.py")
    sys.modules["other"] = package = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(package)
    return package


def blocking_client(package, name):
    table = package.Client(URL).table(name)

    async def send(method, key, body):
        assert table.put(key, body) if method == "PUT" else table.get(key)

    return send


async def compare(senders, tasks):
    """Prints the medians of alternating rounds, and the median ratio of the first sender's rate to each other's."""

    async def work(send, keys):
        for key in keys:
            await send(method, str(key), VALUE if method == "PUT" else None)

    for method in "PUT", "GET":
        samples = {name: [] for name in senders}
        order = list(senders)
        for _ in range(ROUNDS):
            order.append(order.pop(0))
            for name in order:
                keys = iter(range(REQUESTS))
                wall = time.perf_counter()
                cpu = time.process_time()
                await asyncio.gather(*(work(senders[name], keys) for _ in range(tasks)))
                samples[name].append((REQUESTS / (time.perf_counter() - wall), (time.process_time() - cpu) / REQUESTS))
        ours = next(iter(samples.values()))
        for name, rounds in samples.items():
            rate, cpu = map(statistics.median, zip(*rounds))
            share = statistics.median(our[0] / their[0] for our, their in zip(ours, rounds))
            print(f"{method} {name:12} {rate:6.0f}/s {cpu * 1e6:5.0f} us of CPU; the client reaches {share:.0%}")


async def main():
    address = urllib3.util.parse_url(URL)
    connection = urllib3.connection.HTTPConnection(address.host, address.port, timeout=10)

    async def with_urllib3(method, key, body):
        connection.request(method, f"/v1/kv/urllib3/{key}", body)
        assert connection.getresponse().status == 200

    senders = {"Client": blocking_client(quorate, "client"), "urllib3": with_urllib3}
    if len(sys.argv) > 2:
        senders["other Client"] = blocking_client(load_package(sys.argv[2]), "other")
    await compare(senders, 1)

    async with quorate.AsyncClient(URL) as db, aiohttp.ClientSession() as session:
        table = db.table("async")

        async def with_client(method, key, body):
            assert await (table.put(key, body) if method == "PUT" else table.get(key))

        async def with_aiohttp(method, key, body):
            async with session.request(method, f"{URL}/v1/kv/aiohttp/{key}", data=body) as response:
                assert response.status == 200 and await response.read()

        await compare({"AsyncClient": with_client, "aiohttp": with_aiohttp}, TASKS)


asyncio.run(main())
