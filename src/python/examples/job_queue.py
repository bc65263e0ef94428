"""A job queue with any number of workers. See recipes.md#job-queue.

python job_queue.py PROFILE submit < jobs.txt    # one "ID PAYLOAD" per line
python job_queue.py PROFILE work
"""

import argparse
import json
import random
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import quorate

# Each worker delays its claim of a job by a random part of its spread, so that one of them usually comes first. The
# spread adapts to the number of workers and the delay of the feed, between these seconds.
SPREAD_MIN = 0.1
SPREAD_MAX = 10.0
# A job fails after this many claims, because it may be the reason why its workers die.
ATTEMPTS_MAX = 5
# The time for which a result is kept, and for which a second submission of its job is ignored.
RESULT_TTL = timedelta(days=1)


def handle(payload: str) -> str:
    """Does the work of a job, and returns its result. It may run more than once for a job."""
    time.sleep(float(payload))
    return f"slept for {payload} s"


@dataclass
class Job:
    """An unfinished job, as the watch has last delivered it."""

    key: bytes
    revision: int | None
    fields: dict[str, Any]
    free_at: float
    spread_part: float


def parse_unfinished(item: quorate.Item) -> dict[str, Any] | None:
    """Returns the fields of an unfinished job. Ignores any other item, which would otherwise crash every worker."""
    with suppress(ValueError):
        match fields := json.loads(item.value or "{}"):
            case {"state": "ready" | "running", "payload": str(), "attempts": int()}:
                return dict(fields)
    return None


class Backlog:
    """The unfinished jobs. One thread updates it, and another takes jobs from it."""

    def __init__(self) -> None:
        self._jobs: dict[bytes, Job] = {}
        self._changed = threading.Condition()
        self._spread = SPREAD_MIN

    def update(self, key: bytes, item: quorate.Item) -> None:
        with self._changed:
            if fields := parse_unfinished(item):
                # Each renewal of a running job is a change, which postpones its takeover by another lease.
                free_at = time.monotonic() + fields.get("lease", 0)
                self._jobs[key] = Job(key, item.revision, fields, free_at, random.random())
                self._changed.notify()
            else:
                self._jobs.pop(key, None)

    def clear(self) -> None:
        with self._changed:
            self._jobs.clear()

    def take(self) -> Job:
        """Waits until a job may be claimed."""
        with self._changed:
            while True:
                now = time.monotonic()
                delays = {key: job.free_at + job.spread_part * self._spread - now for key, job in self._jobs.items()}
                # Workers that chose the oldest job would all choose the same one.
                if due := [key for key, delay in delays.items() if delay <= 0]:
                    return self._jobs.pop(random.choice(due))
                self._changed.wait(min(delays.values(), default=None))

    def adapt(self, *, had_conflict: bool) -> None:
        """Changes the spread after a claim. It is steady at about one conflict in seven jobs."""
        self._spread = min(max(self._spread * (2 if had_conflict else 0.9), SPREAD_MIN), SPREAD_MAX)


def write(table: quorate.Table, job: Job, ttl: float | timedelta = quorate.NEVER, **fields: object) -> bool:
    """Changes a job unless another worker has changed it first. Returns whether it has."""
    # The random ID identifies an attempt of this write that was applied but whose reply was lost.
    value = json.dumps(job.fields | fields | {"write": uuid.uuid4().hex}).encode()
    while True:
        try:
            job.revision = table.put(job.key, value, if_revision=job.revision, ttl=ttl).revision
            break
        except quorate.ConditionFailed as error:
            if error.current.value != value:
                return False
            job.revision = error.current.revision
            break
        except (quorate.Unavailable, quorate.Indeterminate) as error:
            print(f"retrying: {error}", file=sys.stderr)
            time.sleep(1)
    job.fields = json.loads(value)
    return True


def run(table: quorate.Table, job: Job, lease: float) -> str:
    """Claims and runs a job, and returns the outcome for this worker."""
    if job.fields["attempts"] >= ATTEMPTS_MAX:
        return "failed" if write(table, job, RESULT_TTL, state="failed", result="too many attempts") else "conflict"
    if not write(table, job, state="running", lease=lease, attempts=job.fields["attempts"] + 1):
        return "conflict"
    print("claimed", job.key.decode(), flush=True)
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(handle, job.fields["payload"])
        while not wait([future], timeout=lease / 3).done:
            if not write(table, job):
                return "lost"
    error = future.exception()
    state, result = ("done", future.result()) if error is None else ("failed", repr(error))
    return state if write(table, job, RESULT_TTL, state=state, result=result) else "lost"


def work(table: quorate.Table, lease: float) -> None:
    """Follows the table on this thread, and runs one job at a time on another."""
    backlog = Backlog()

    def run_jobs() -> None:
        while True:
            job = backlog.take()
            outcome = run(table, job, lease)
            backlog.adapt(had_conflict=outcome == "conflict")
            print(outcome, job.key.decode(), flush=True)

    runner = threading.Thread(target=run_jobs, daemon=True)
    runner.start()
    cursor = None
    while True:
        try:
            with table.watch(cursor=cursor, snapshot=cursor is None) as watch:
                for event in watch:
                    if isinstance(event, quorate.Change):
                        backlog.update(event.key, event.item)
                    elif runner.is_alive():
                        cursor = event.cursor
                    else:
                        sys.exit("the thread that runs the jobs has failed")
        except quorate.CursorExpired:
            backlog.clear()
            cursor = None
        except quorate.Unavailable as error:
            print(f"retrying: {error}", file=sys.stderr)
            time.sleep(1)


def submit(table: quorate.Table, key: str, payload: str) -> None:
    """Adds a job unless it exists, so it is safe to call this again after any error."""
    try:
        table.put(key, json.dumps({"state": "ready", "payload": payload, "attempts": 0}), if_absent=True)
    except quorate.ConditionFailed:
        print("exists", key)


def main() -> None:
    parser = argparse.ArgumentParser(description="Submits jobs from the standard input, or runs them.")
    parser.add_argument("profile")
    parser.add_argument("command", choices=["submit", "work"])
    parser.add_argument("--table", default="jobs.cas")
    parser.add_argument("--lease", type=float, default=15, help="the seconds until a dead worker's job is taken over")
    arguments = parser.parse_args()
    with quorate.Client.from_profile(arguments.profile) as db:
        table = db.table(arguments.table)
        if arguments.command == "work":
            work(table, arguments.lease)
        else:
            for line in filter(None, map(str.strip, sys.stdin)):
                key, _, payload = line.partition(" ")
                submit(table, key, payload)


if __name__ == "__main__":
    main()
