"""Measures what sessions and folder grants add to the CPU time of the nodes, and the rows that a session writes.

All callers send the same requests to the same node, in batches that take turns. The object is small, so that its bytes
do not hide the cost of the checks.
"""

import contextlib
import itertools
import json
from collections.abc import Iterator
from functools import partial

from .clients import S3Client
from .interfaces.sts import policy
from .measure import Sampler
from .report import figure, print_header, print_row
from .rows import KIB, Call, CheckFailed, Row, expect
from .stores import S3_ADDRESSES, QuorateStore

MANY = 10_000
BUCKET = "lake"
# The last of all folders, so that a linear search would pass the others.
FOLDER = f"{BUCKET}/f{MANY - 1}/"
OBJECT = f"/{FOLDER}object"
CONTENT = b"x" * KIB
# With this many folders, a policy is just within its limit of 2,048 bytes.
POLICY_FOLDERS = 66
BATCHES = 21
# The method of each operation, and its calls per batch. The reads use each of the sessions.
OPERATIONS = {"GetObject": ("GET", 500), "PutObject": ("PUT", 100)}

KEY = "a permanent key"
SESSION = "a session with a policy of 2 KB"
SESSIONS = f"{MANY:,} such sessions in turn"
GRANT = "one folder grant"
GRANTS = f"{MANY:,} folder grants"
# A caller, the one that it is compared with, and the target of their ratio.
COMPARISONS = ((SESSION, KEY, 1.15), (SESSIONS, SESSION, 1.2), (GRANTS, GRANT, 1.2))

type Credentials = dict[str, str]


def last_folders(count: int) -> list[str]:
    return [f"{BUCKET}/f{number:04}/" for number in range(MANY - count, MANY)]


def key_with_folders(store: QuorateStore, count: int) -> Credentials:
    principal = f"p{count:05}"
    store.command(f"access grant {principal} write {' '.join(f'bucket:{folder}*' for folder in last_folders(count))}")
    key = json.loads(store.command(f"access key add {principal} --json"))
    return {"AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"]}


def send(client: S3Client, method: str, credentials: Credentials) -> None:
    client.use(credentials)
    is_read = method == "GET"
    expect(client.send(method, OBJECT, b"" if is_read else CONTENT).body, CONTENT if is_read else b"")


def new_sampler(store: QuorateStore, client: S3Client, method: str, credentials: Iterator[Credentials]) -> Sampler:
    def prepare(_store: QuorateStore, _size: int) -> Call:
        return partial(send, client, method, next(credentials))

    return Sampler(store, Row(method, None, prepare, calls_max=1, runs_on_minio=False), 1, client_cpu=lambda: 0.0)


def compare(store: QuorateStore, client: S3Client, operation: str, callers: dict[str, list[Credentials]]) -> None:
    method, calls = OPERATIONS[operation]
    samplers = {name: new_sampler(store, client, method, itertools.cycle(all_)) for name, all_ in callers.items()}
    order = list(samplers.values())
    for _ in range(BATCHES):
        for sampler in order:
            sampler.samples.append(sampler.run([sampler.prepare_call() for _ in range(calls)]))
        # Periodic background work must not always meet the same caller.
        order.append(order.pop(0))
    for name, other, target in COMPARISONS:
        cpu = samplers[name].cpu()
        other_cpu = samplers[other].cpu()
        ratio = figure(cpu / other_cpu, 2, is_gap=cpu / other_cpu > target)
        print_row(operation, name, figure(cpu * 1e6, 0), other, figure(other_cpu * 1e6, 0), ratio, target)


def measure(store: QuorateStore) -> None:
    store.s3.send("PUT", f"/{BUCKET}")
    before_put = store.count_writes()
    store.s3.send("PUT", OBJECT, CONTENT)
    before_sessions = store.count_writes()
    if before_sessions == before_put:
        raise CheckFailed("the metrics did not count the write of an object")
    document = policy(last_folders(POLICY_FOLDERS))
    expect(len(document) >= 2000, True)
    sessions = [store.sts.start_session("AssumeRole", Policy=document) for _ in range(MANY)]
    writes = store.count_writes() - before_sessions

    callers = {KEY: [store.credentials], SESSION: sessions[:1], SESSIONS: sessions}
    callers |= {GRANT: [key_with_folders(store, 1)], GRANTS: [key_with_folders(store, MANY)]}
    print_header("credentials", "Operation", "Caller", "CPU, us", "Compared with", "CPU, us", "Ratio", "Target")
    with contextlib.closing(S3Client(S3_ADDRESSES[:1], store.credentials, "s3")) as client:
        # A session is live once the node has seen it.
        for credentials in sessions:
            send(client, "GET", credentials)
        for operation in OPERATIONS:
            compare(store, client, operation, callers)
    print(f"\nRows written per session: {writes / MANY:.2f} ({writes:.0f} during {MANY:,}, with background work).")
