"""The measurement of one row."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

from alternatives.clusters import HOSTS

from .delay import Delay
from .rows import Call, Row
from .stores import QuorateStore, Store

# A batch has as many calls as fit in the first time, and as can be prepared in the second.
BATCH_SECONDS = 0.025
PREPARE_SECONDS = 0.05
# A cluster has settled once it uses less than this share of a core for one step, which lasts a scheduler tick.
SETTLED_CPU_SHARE = 0.2
SETTLE_STEP_SECONDS = 0.004
# Background work can keep a cluster busy for much longer than the last replica of a write does.
SETTLE_STEPS_MAX = 12


class Sample(NamedTuple):
    """The means of the calls of one batch."""

    seconds: float
    cpu: float


class Cost(NamedTuple):
    """The cost of one call at one size. A figure is `None` if it was not measured."""

    seconds: float
    cpu: float
    rounds: float | None
    round_trips: float | None
    minio_cpu: float | None


class Sampler:
    """Runs the batches of one row at one size on one store."""

    def __init__(self, store: Store, row: Row[Any], size: int, client_cpu: Callable[[], float]) -> None:
        self.store = store
        self.row = row
        self.size = size
        self.client_cpu = client_cpu
        self.samples: list[Sample] = []
        self.rounds: float | None = None
        self.round_trips: float | None = None
        # The first calls load the row's data, and fill the caches of each node. A long call gains little from these.
        for _ in HOSTS:
            self.warm_up = self.run([self.prepare_call()])
            if self.warm_up.seconds > 2 * BATCH_SECONDS:
                break

    def prepare_call(self) -> Call:
        return self.row.prepare(self.store, self.size)

    def prepare_batch(self) -> list[Call]:
        count = min(BATCH_SECONDS / [self.warm_up, *self.samples][-1].seconds, self.row.calls_max)
        deadline = time.monotonic() + PREPARE_SECONDS
        calls = [self.prepare_call()]
        while len(calls) + 1 <= count and time.monotonic() < deadline:
            calls.append(self.prepare_call())
        # A node may have to forward a request, so each node gets equally many if there are enough.
        return calls[: len(calls) - len(calls) % len(HOSTS)] or calls

    def settle(self) -> None:
        """Waits for the work that follows a reply, such as the write of the third replica."""
        for _ in range(SETTLE_STEPS_MAX):
            before = self.store.cpu_seconds()
            time.sleep(SETTLE_STEP_SECONDS)
            if self.store.cpu_seconds() - before < SETTLED_CPU_SHARE * SETTLE_STEP_SECONDS:
                return

    def run(self, calls: list[Call]) -> Sample:
        self.settle()
        server_before = self.store.cpu_seconds()
        client_before = self.client_cpu()
        started = time.monotonic()
        for call in calls:
            call()
        seconds = time.monotonic() - started
        client = self.client_cpu() - client_before
        self.settle()
        return Sample(seconds / len(calls), (self.store.cpu_seconds() - server_before + client) / len(calls))

    def delayed_seconds(self, delay: Delay) -> float:
        call = self.prepare_call()
        with delay.enabled():
            started = time.monotonic()
            call()
            return time.monotonic() - started

    def seconds(self) -> float:
        return median(sample.seconds for sample in self.samples)

    def cpu(self) -> float:
        return median(sample.cpu for sample in self.samples)


@dataclass
class Bench:
    """The stores on which the rows of one interface run, and the figures to take."""

    quorate: QuorateStore
    minio: Store | None
    client_cpu: Callable[[], float]
    delay: Delay | None
    repetitions: int
    counts_rounds: bool

    def measure(self, row: Row[Any]) -> list[Cost]:
        """Returns the cost at each size. The sizes and the stores take turns, so that noise affects them alike."""
        ours = [Sampler(self.quorate, row, size, self.client_cpu) for size in row.sizes()]
        theirs = []
        if self.minio and row.runs_on_minio:
            theirs = [Sampler(self.minio, row, size, self.client_cpu) for size in row.sizes()]
        for remaining in reversed(range(self.repetitions)):
            for sampler in theirs:
                sampler.samples.append(sampler.run(sampler.prepare_batch()))
            # The metrics lag, so only the last repetition waits for them.
            self.run_batches(ours, counts_rounds=self.counts_rounds and remaining == 0)
        if self.delay:
            for sampler in ours:
                seconds = median(sampler.delayed_seconds(self.delay) for _ in range(self.repetitions))
                sampler.round_trips = max(seconds - sampler.seconds(), 0) / self.delay.rtt_seconds
        minio_cpu = {sampler.size: sampler.cpu() for sampler in theirs}
        return [Cost(s.seconds(), s.cpu(), s.rounds, s.round_trips, minio_cpu.get(s.size)) for s in ours]

    def run_batches(self, samplers: list[Sampler], *, counts_rounds: bool) -> None:
        batches = [sampler.prepare_batch() for sampler in samplers]
        before = self.quorate.count_rounds() if counts_rounds else None
        for sampler, calls in zip(samplers, batches, strict=True):
            sampler.samples.append(sampler.run(calls))
            if before is not None:
                after = self.quorate.count_rounds()
                sampler.rounds = (after - before) / len(calls)
                before = after
