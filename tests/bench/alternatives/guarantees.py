"""Checks that a running `ObjectStore` keeps the copies, encrypts and calls fsync as its class states.

A store can ignore a setting without an error, as Garage does with an unknown key. Each check therefore puts an object,
and observes the files, the packets or the system calls.
"""

import contextlib
import os
import re
import select
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clusters import ObjectStore
from s3_client import CLIENT_HOST, S3Client

BUCKET = "/guarantees"
# Large enough for every store to keep the data in files of its own, next to which the metadata is negligible.
OBJECT_BYTES = 6 << 20
COPIES_TOLERANCE = 0.05
# The time for the last replica to store an object.
WAIT_SECONDS_MAX = 8
# A new node of MinIO can report good health while it writes too few shards. It looks for missing drives every 15 s.
COPIES_SECONDS_MAX = 60
MARKER = b"plain text of an object"
# Packets are dropped while the capture is busy. It proves nothing unless it has this many bytes between the nodes.
CAPTURED_BYTES_MIN = 64 << 10
# The source and destination addresses of an IPv4 header.
ADDRESS_FIELDS = (slice(12, 16), slice(16, 20))


def verify_guarantees(store: ObjectStore, credentials: dict[str, str]) -> None:
    """Raises an error unless the store, which must be otherwise idle, behaves as stated."""
    with contextlib.closing(S3Client(store, credentials)) as client:
        client.create_bucket(BUCKET)
        verify_copies(store, client)
        verify_encryption(store, client)
        verify_fsync(store, client)


def wait_until(condition: Callable[[], bool]) -> bool:
    """Returns whether the condition became true in time."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def verify_copies(store: ObjectStore, client: S3Client) -> None:
    """Waits until consecutive puts through all nodes store every copy."""
    deadline = time.monotonic() + COPIES_SECONDS_MAX
    complete_puts = 0
    while complete_puts < len(store.processes):
        copies = count_copies(store, client)
        if is_complete(store, copies):
            complete_puts += 1
        elif time.monotonic() < deadline:
            complete_puts = 0
        else:
            raise RuntimeError(f"{type(store).__name__} keeps {copies:.2f} copies instead of {store.COPIES}")


def is_complete(store: ObjectStore, copies: float) -> bool:
    return abs(copies - store.COPIES) < COPIES_TOLERANCE


def count_copies(store: ObjectStore, client: S3Client) -> float:
    """Puts a new object, and returns the size of the new files over its size."""
    old_files = set(store.directory.glob("n?/**/*"))

    def copies() -> float:
        size = 0
        for file in set(store.directory.glob("n?/**/*")) - old_files:
            with contextlib.suppress(FileNotFoundError):
                size += file.stat().st_size
        return size / OBJECT_BYTES

    client.put(f"{BUCKET}/{uuid.uuid4()}", os.urandom(OBJECT_BYTES))
    wait_until(lambda: is_complete(store, copies()))
    return copies()


def verify_encryption(store: ObjectStore, client: S3Client) -> None:
    """Looks for an object's text in the packets between the nodes."""
    # Without the random bytes, compression could hide the text.
    body = b"".join(MARKER + os.urandom(512 - len(MARKER)) for _ in range(OBJECT_BYTES // 512))
    client_address = socket.inet_aton(CLIENT_HOST)
    captured = 0
    has_plain_text = False
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as capture, ThreadPoolExecutor() as pool:
        capture.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * OBJECT_BYTES)
        capture.bind(("lo", socket.ETHERTYPE_IP))
        put = pool.submit(client.put, f"{BUCKET}/encryption", body)
        while select.select([capture], [], [], 0.01)[0] or not put.done():
            with contextlib.suppress(BlockingIOError):
                packet = capture.recv(1 << 16, socket.MSG_DONTWAIT)
                if all(packet[field] != client_address for field in ADDRESS_FIELDS):
                    captured += len(packet)
                    has_plain_text |= MARKER in packet
        put.result()
    name = type(store).__name__
    if captured < CAPTURED_BYTES_MIN:
        raise RuntimeError(f"captured only {captured} bytes between the nodes of {name}; retry on an idle machine")
    if has_plain_text == store.ENCRYPTS_BETWEEN_NODES:
        raise RuntimeError(f"{name} unexpectedly sends {'plain' if has_plain_text else 'encrypted'} data between nodes")


def verify_fsync(store: ObjectStore, client: S3Client) -> None:
    traces = {node: store.directory / f"n{node}.strace" for node in store.processes}

    def missing_calls() -> list[str]:
        pairs = ((node, call) for node in traces for call in store.SYNC_CALLS)
        return [f"{call} on node {node}" for node, call in pairs if not re.search(call, traces[node].read_text())]

    with contextlib.ExitStack() as stack:
        for node, process in store.processes.items():
            stack.enter_context(trace_syncs(process.pid, traces[node]))
        client.put(f"{BUCKET}/fsync", os.urandom(OBJECT_BYTES))
        if not wait_until(lambda: not missing_calls()):
            raise RuntimeError(f"{type(store).__name__} did not sync a put; missing: {', '.join(missing_calls())}")


@contextlib.contextmanager
def trace_syncs(pid: int, trace: Path) -> Iterator[None]:
    """Writes the system calls with which a process can sync a file to `trace`."""
    options = ["--follow-forks", "--decode-fds=path", "--trace=fsync,fdatasync,openat"]
    command = ["strace", *options, f"--output={trace}", f"--attach={pid}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
        try:
            assert strace.stderr
            if "attached" not in (line := strace.stderr.readline()):
                raise RuntimeError(f"failed to trace process {pid}: {line}")
            yield
        finally:
            strace.terminate()
            strace.communicate()
