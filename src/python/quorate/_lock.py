"""Locks with leases and fencing tokens. The protocol is that of `src/data/model/registers/contender.rs`.

A lock's value is a queue. A contender appends its entry, and the revision of that write is its fencing token. It holds
the lock when no earlier entry conflicts with its own. It counts its lease from when it *sent* its last applied
heartbeat, and others remove its entry 1.1 leases after they first *received* that heartbeat, so the lease ends first.

Every write is conditional on the revision. One of unknown outcome therefore needs no resolve: it extends no lease,
yields no token, and cannot apply after the contender's next applied write.

The change feed only tells a waiter when to read. The next waiter always follows it. Those behind it pause between their
reads, and follow the feed only if heartbeats are rarer than these reads.
"""

import json
import math
import os
import threading
import time
from dataclasses import asdict, dataclass, replace
from datetime import timedelta
from itertools import takewhile
from typing import Self

from ._credentials import LOG
from ._errors import ConditionFailed, Error, Indeterminate, LockBusy, LockLost, NotApplied, Rejected, Unavailable
from ._runtime import RANDOM
from ._text import excerpt
from ._values import Duration, Item, to_seconds
from ._wakeups import Wakeups
from ._watch import AsyncWatch
lazy from ._table import AsyncTable

# These limits and times, in seconds, equal those of the Rust client, which explains them.
ENTRIES_MAX = 256
LEASE_MIN, LEASE_MAX = 1, 3600
POLL_MIN, POLL_MAX = 0.01, 1.0
PAUSE_INTERVALS_MAX = 2
SILENCE_MAX = 10
LATE_RENEWAL_PAUSE = 0.3
RETRY_DELAY = 0.05
LEAVE_TIMEOUT = 5
SETBACKS_MAX = 32
# The seconds for which a queue must stand still before a waiter opens a watch, which costs a request to every shard.
WATCH_DELAY = 0.1
# The first and the longest delay, in seconds, before a waiter replaces a watch that has failed.
WATCH_RETRY_MIN, WATCH_RETRY_MAX = 1.0, 60.0
# Overrides the table's default TTL, which must not end a lease.
QUEUE_TTL = timedelta(days=3650)


class AsyncLock:
    """One acquisition of a lock, as returned by `AsyncTable.lock`. A task renews the lease during the block.

    Leaving the block raises `LockLost` if the lease has ended before. The lock is not reentrant. A forked child
    neither holds nor releases it. A task that is canceled leaves the queue, whether it waits or holds.
    """

    token: int
    """The fencing token, which is higher than that of every earlier holder that conflicts with this one."""

    def __init__(self, table: AsyncTable, key: bytes, *, shared: bool, lease: Duration, wait: Duration | None) -> None:
        if not LEASE_MIN <= to_seconds(lease) <= LEASE_MAX:
            raise ValueError(f"invalid lease {excerpt(lease)}; use {LEASE_MIN} to {LEASE_MAX} seconds")
        self._table = table
        self._runtime = table._endpoint.transport.runtime
        self._key = key
        self._lease_ms = round(to_seconds(lease) * 1000)
        self._mode = "shared" if shared else "exclusive"
        self._wait = math.inf if wait is None else to_seconds(wait)
        self._pid: int | None = None
        self._expiry = -math.inf
        # Keeps a late renewal from reviving a lease that was seen to have ended.
        self._mutex = threading.Lock()
        self._released = self._runtime.event()

    @property
    def remaining(self) -> float:
        """The seconds for which the lock stays held without another renewal. Once it is zero, it stays zero."""
        # A forked child must not wait for the mutex, which the renewal thread may have held.
        if self._pid != os.getpid():
            return 0
        with self._mutex:
            return max(0, self._expiry - time.monotonic())

    def check(self) -> None:
        """Raises `LockLost` unless the lock is held."""
        if not self.remaining:
            raise LockLost(f"this process has no lease on the lock {self._key!r}; stop the work that it protects")

    async def __aenter__(self) -> Self:
        if self._pid is not None:
            raise RuntimeError("cannot enter a Lock twice; call Table.lock for each acquisition")
        self._pid = os.getpid()
        entry = Entry(RANDOM.getrandbits(128), self._mode, self._lease_ms, 0)
        self._contender = Contender(self._table, self._key, entry)
        try:
            self.token = await self._contender.wait(time.monotonic() + self._wait)
        except BaseException:
            await self._runtime.shield(self._contender.leave())
            raise
        self._expiry = self._contender.expiry
        self._renewal = self._runtime.spawn(self._renew(), "quorate-lock")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._pid != os.getpid():
            return
        try:
            if kind is None:
                self.check()
        finally:
            self._set_expiry(-math.inf)
            self._released.set()
            await self._runtime.shield(self._release())

    async def _release(self) -> None:
        await self._renewal.join()
        await self._contender.leave()

    async def _renew(self) -> None:
        delay = self._contender.renewal_time - time.monotonic()
        while not await self._released.wait(delay) and self.remaining:
            try:
                await self._contender.send_heartbeat()
                delay = self._contender.renewal_time - time.monotonic()
            except Error as error:
                LOG.warning("failed to renew the lock %r: %s", self._key, error)
                delay = max(RETRY_DELAY, error.retry_after)
            self._set_expiry(self._contender.expiry)

    def _set_expiry(self, expiry: float) -> None:
        with self._mutex:
            if time.monotonic() < self._expiry:
                self._expiry = expiry


@dataclass(frozen=True)
class Entry:
    """A holder or waiter in the stored queue. Its heartbeat follows the contender's wall clock in milliseconds."""

    id: int
    mode: str
    lease_ms: int
    heartbeat: int

    def __post_init__(self) -> None:
        are_integers = all(type(it) is int and 0 <= it < 2**128 for it in (self.id, self.lease_ms, self.heartbeat))
        if not (are_integers and self.mode in ("shared", "exclusive") and LEASE_MIN <= self.lease <= LEASE_MAX):
            raise ValueError("invalid entry")

    @property
    def lease(self) -> float:
        return self.lease_ms / 1000

    @property
    def age(self) -> float:
        return time.time() - self.heartbeat / 1000


@dataclass(frozen=True)
class ObservedEntry:
    """An entry with the local observations of its heartbeat."""

    entry: Entry
    removable_at: float
    was_renewed: bool

    def appears_alive(self) -> bool:
        """Guesses whether the contender is running. The guess decides only whether to give up, never who holds."""
        return self.was_renewed or abs(self.entry.age) < self.entry.lease


class Contender:
    """The protocol state of one acquisition. Only one thread or task uses it at a time."""

    def __init__(self, table: AsyncTable, key: bytes, entry: Entry) -> None:
        # A renewal starts after a third of the lease, and can use the rest.
        self._table = table._with_timeout(entry.lease * 2 / 3)
        self._runtime = table._endpoint.transport.runtime
        self._key = key
        self._entry = entry
        self._queue: dict[int, ObservedEntry] = {}
        self._context = ""
        self._revision = 0
        self._wakeups: Wakeups | None = None
        self._watch_retry = WATCH_RETRY_MIN
        self._token: int | None = None
        self._renewed_at = -math.inf
        self._has_written = False

    @property
    def expiry(self) -> float:
        return -math.inf if self._token is None else self._renewed_at + self._entry.lease

    @property
    def renewal_time(self) -> float:
        return self._renewed_at + self._entry.lease / 3

    async def wait(self, deadline: float) -> int:
        """Waits until the lock is granted, and returns the fencing token."""
        while True:
            try:
                await self._read()
                # A stream of short acquisitions could otherwise outrun every renewal of a more distant holder.
                if any(it.entry.lease / 2 <= it.entry.age < it.entry.lease for it in self._queue.values()):
                    await self._runtime.sleep(LATE_RENEWAL_PAUSE)
                    await self._read()
                token = await self._poll(deadline)
                # Renewals must not queue behind the client's other requests.
                self._table = type(self._table)(replace(self._table._endpoint, is_urgent=True))
                return token
            except (Unavailable, Indeterminate) as error:
                delay = max(RETRY_DELAY, error.retry_after)
                if time.monotonic() + delay >= deadline:
                    raise Unavailable(f"failed to acquire the lock: {error}")._with(code=error.code) from error
                await self._runtime.sleep(delay)
            finally:
                await self._close_wakeups()

    async def send_heartbeat(self) -> bool:
        """Renews the entry, or appends it if it has no token. Returns whether the write applied."""
        self._entry = replace(self._entry, heartbeat=max(time.time_ns() // 1_000_000, self._entry.heartbeat + 1))
        sent, queue = time.monotonic(), self._unexpired()
        if self._token is None:
            queue.pop(self._entry.id, None)
        revision = await self._write(queue | {self._entry.id: self._entry})
        if revision is not None:
            self._token, self._renewed_at = self._token or revision, sent
        return revision is not None

    async def leave(self) -> None:
        """Removes the entry. Writes even if it is not in the queue, so that a delayed write cannot add it."""
        deadline = time.monotonic() + min(self._entry.lease, LEAVE_TIMEOUT)
        try:
            while self._has_written:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise LockBusy("other contenders kept changing the queue")
                self._table, queue = self._table._with_timeout(remaining), self._unexpired()
                queue.pop(self._entry.id, None)
                if await self._write(queue) is not None:
                    return
        except Error as error:
            LOG.warning("failed to release the lock %r, so waiters must outlast its lease: %s", self._key, error)

    async def _poll(self, deadline: float) -> int:
        lease, advanced_at, ahead, setbacks = self._entry.lease, time.monotonic(), 0, 0
        while True:
            now, blockers = time.monotonic(), self._blockers()
            if len(blockers) != ahead:
                ahead, advanced_at = len(blockers), now
            # The holder needs enough of its lease for the next renewal.
            if self._token is not None and now < self._renewed_at + lease / 2:
                setbacks = 0
                if not blockers:
                    return self._token
            if now >= deadline and (setbacks == SETBACKS_MAX or any(it.appears_alive() for it in blockers)):
                raise LockBusy(f"the lock {self._key!r} is busy; try again or wait longer")
            if self._token is not None:
                write_at = min([self.renewal_time, *(it.removable_at for it in blockers)])
            elif len(self._unexpired().keys() - {self._entry.id}) < ENTRIES_MAX:
                write_at = now
            elif all(it.appears_alive() for it in self._queue.values()):
                raise LockBusy(f"the lock {self._key!r} has {ENTRIES_MAX} holders and waiters; try again later")
            else:
                write_at = now + POLL_MAX
            if now < write_at:
                end = min(write_at, now + SILENCE_MAX, deadline if now < deadline else math.inf)
                # The write is conditional, so it needs no read unless it is likely to fail.
                if not await self._wait_for_change(now - advanced_at, end) and end == write_at:
                    continue
            else:
                setbacks = min(setbacks + 1, SETBACKS_MAX)
                if await self.send_heartbeat():
                    continue
                # Waiters back off and holders do not, so that waiters cannot crowd out a renewal.
                await self._runtime.sleep(RANDOM.random() * min((time.monotonic() - now) * 2 * setbacks, lease / 10))
            await self._read()

    async def _wait_for_change(self, standstill: float, end: float) -> bool:
        """Waits until the next read is due, at most until `end`. Returns false if the feed has shown no change."""
        now, ahead = time.monotonic(), self._waiters_ahead()
        intervals = min(ahead, PAUSE_INTERVALS_MAX)
        interval = min(standstill / 8, POLL_MAX)
        pause = max(interval * intervals, POLL_MIN / 2 * ahead)
        read_at = min(now + max(interval, POLL_MIN, pause), end)
        if self._wakeups is not None and now >= self._wakeups.ended_at + self._watch_retry:
            self._watch_retry = min(2 * self._watch_retry, WATCH_RETRY_MAX)
            await self._close_wakeups()
        if sum(3 / it.entry.lease for it in self._queue.values()) * POLL_MAX * intervals >= 1:
            await self._close_wakeups()
        elif self._wakeups is None and standstill >= WATCH_DELAY:
            watch = AsyncWatch(self._table._endpoint, self._key, None, snapshot=False, low_priority=True)
            self._wakeups = Wakeups(self._runtime, watch, self._key)
        may_have_changed = True
        if self._wakeups is not None:
            may_have_changed = await self._wakeups.wait(self._revision, read_at, end)
            read_at = min(now + pause, end)
        await self._runtime.sleep(max(0, read_at - time.monotonic()))
        return may_have_changed

    async def _close_wakeups(self) -> None:
        if (wakeups := self._wakeups) is not None:
            self._wakeups = None
            await wakeups.close()

    def _waiters_ahead(self) -> int:
        """Returns the number of earlier entries that do not hold the lock."""
        ahead = list(takewhile(lambda it: it.entry.id != self._entry.id, self._queue.values()))
        holders = max(1, len(list(takewhile(lambda it: it.entry.mode == "shared", ahead))))
        return len(ahead[holders:])

    def _blockers(self) -> list[ObservedEntry]:
        ahead = takewhile(lambda it: it.entry.id != self._entry.id, self._queue.values())
        return [it for it in ahead if "exclusive" in (it.entry.mode, self._entry.mode)]

    def _unexpired(self) -> dict[int, Entry]:
        """Returns the queue without the expired entries of other contenders."""
        now = time.monotonic()
        return {id: it.entry for id, it in self._queue.items() if id == self._entry.id or now < it.removable_at}

    async def _write(self, queue: dict[int, Entry]) -> int | None:
        """Writes `queue` and returns the new revision, or learns the current queue if the item has changed."""
        had_written, self._has_written = self._has_written, True
        try:
            if queue:
                value = json.dumps({"queue": [asdict(it) for it in queue.values()]}, separators=(",", ":"))
                result = await self._table.put(self._key, value, context=self._context, ttl=QUEUE_TTL)
            else:
                result = await self._table.delete(self._key, context=self._context)
        except NotApplied as error:
            self._has_written = had_written
            if not isinstance(error, ConditionFailed):
                raise
            self._decode(error.current)
            return None
        self._observe(list(queue.values()), result.context, result.revision)
        return result.revision

    async def _read(self) -> None:
        self._decode(await self._table.get(self._key))

    def _decode(self, item: Item) -> None:
        try:
            match json.loads(item.values[0]) if item else {"queue": []}:
                case {"queue": list(queue), **rest} if not rest and len(queue) <= ENTRIES_MAX:
                    self._observe([Entry(**fields) for fields in queue], item.context, item.revision)
                case _:
                    raise ValueError("invalid queue")
        except (ValueError, TypeError, RecursionError) as error:
            self._token = None
            raise Rejected(f"the item {self._key!r} is not a lock; use another key or delete the item") from error

    def _observe(self, entries: list[Entry], context: str, revision: int | None) -> None:
        now, queue = time.monotonic(), {}
        for entry in entries:
            observed = self._queue.get(entry.id)
            if observed is None or observed.entry != entry:
                observed = ObservedEntry(entry, now + 1.1 * entry.lease, was_renewed=observed is not None)
            queue[entry.id] = observed
        self._queue, self._context = queue, context
        self._revision = revision or 0
        if self._entry.id not in queue:
            self._token = None
