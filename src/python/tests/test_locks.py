"""Locks: exclusion, leases, forks, and compatibility with `quorate lock`."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import DEADLINE, fork, lose_reply, wait_for

import quorate
from quorate import _lock, _wakeups


def test_holders_exclude_each_other_and_get_rising_tokens(table, cas):
    tokens = []

    def increment(_):
        with cas.lock("k") as lock:
            table.put("k", str(int(table.get("k").value or 0) + 1))
            tokens.append(lock.token)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(16)))
    assert table.get("k").value == b"16" and tokens == sorted(set(tokens)) and not cas.get("k")


def test_lock_is_shared_with_the_command_line(cluster, cas):
    command = f"lock k --table {cas.name}"
    with cas.lock("k", shared=True) as lock:
        cluster.run(f"{command} --nonblock -- true", code=6)
        assert int(cluster.run(f"{command} --shared -- printenv QUORATE_FENCE")) > lock.token
    with cluster.spawn(f"{command} --shared -- cat", stdin=subprocess.PIPE):
        wait_for(lambda: cas.get("k"))
        with pytest.raises(quorate.LockBusy), cas.lock("k", wait=0.1):
            pass
        with cas.lock("k", shared=True, wait=0):
            pass
    assert not cas.get("k")


@pytest.fixture
def waiter(monkeypatch):
    """Returns the contenders' reads so far, and a function that returns whether a waiter relies on its watch."""
    reads, waiting = [], []
    read, wait = _lock.Contender._read, _wakeups.Wakeups.wait

    async def record_read(self):
        reads.append(time.monotonic())
        await read(self)

    async def record_wait(self, *arguments):
        waiting.append(self)
        return await wait(self, *arguments)

    monkeypatch.setattr(_lock.Contender, "_read", record_read)
    monkeypatch.setattr(_wakeups.Wakeups, "wait", record_wait)
    return reads, lambda: waiting[-1] if waiting and waiting[-1]._first is not None else None


def acquire(table, **options):
    with table.lock("k", **options):
        pass


def test_waiter_reads_only_when_its_watch_reports_a_change(monkeypatch, cluster, cas, waiter):
    reads, wakeups = waiter
    # Only the watch can end a wait, and a waiter that polls would do so all the time.
    monkeypatch.setattr(_lock, "SILENCE_MAX", 2 * DEADLINE)
    monkeypatch.setattr(_lock, "POLL_MAX", _lock.POLL_MIN)
    monkeypatch.setattr(_wakeups, "CHECKPOINT_AGE_MAX", 2 * DEADLINE)
    with ThreadPoolExecutor(1) as pool:
        with cas.lock("k", lease=600):
            granted = pool.submit(acquire, cas, lease=600, wait=2 * DEADLINE)
            wait_for(wakeups)
            count, cursor_time = len(reads), wakeups()._live_until
            cas.put("k2", "another key with the prefix")
            wait_for(lambda: wakeups()._live_until > cursor_time)
            assert len(reads) == count
            cluster.kill(cluster.urls.index(wakeups()._watch._reader.address.host.url))
        granted.result(DEADLINE)
    assert len(reads) <= count + 2


@pytest.mark.parametrize("fault", ["refused", "expired", "stalled", "silent", "lagging", "flooded"])
def test_waiter_gets_the_lock_although_its_watch_fails(monkeypatch, cas, waiter, fault):
    reads, wakeups = waiter
    events = []

    async def next_event(self):
        if fault == "refused" or fault == "expired" and events:
            raise quorate.Rejected() if fault == "refused" else quorate.CursorExpired()
        while events and fault == "stalled" and not self._is_closed:
            await self._endpoint.transport.runtime.sleep(0.01)
        await self._endpoint.transport.runtime.sleep(0.002)
        is_change = events and fault == "flooded"
        checkpoint = quorate.Checkpoint("", False, 60 if fault == "lagging" else 0)
        events.append(quorate.Change(b"k2", b"", quorate.Item([], "")) if is_change else checkpoint)
        return None if self._is_closed else events[-1]

    monkeypatch.setattr(quorate.AsyncWatch, "_next", next_event)
    monkeypatch.setattr(_wakeups, "CHECKPOINT_AGE_MAX", 0.1)
    monkeypatch.setattr(_lock, "SILENCE_MAX", 2 * DEADLINE)
    with ThreadPoolExecutor(1) as pool:
        with cas.lock("k", lease=600):
            # A silent watch is exposed by the waiter's heartbeat. The others need none.
            granted = pool.submit(acquire, cas, lease=1.5 if fault == "silent" else 600, wait=2 * DEADLINE)
            wait_for(wakeups)
            count = len(reads)
            wait_for(lambda: len(reads) > count + 2)
        granted.result(DEADLINE)


def test_waiter_replaces_a_failed_watch(monkeypatch, cas, waiter):
    _, wakeups = waiter
    connect, watches = quorate.AsyncWatch._connect, []

    async def fail_once(self):
        watches.append(self)
        if len(watches) == 1:
            raise quorate.Unavailable("injected")
        return await connect(self)

    monkeypatch.setattr(quorate.AsyncWatch, "_connect", fail_once)
    monkeypatch.setattr(_lock, "WATCH_RETRY_MIN", _lock.POLL_MIN)
    with ThreadPoolExecutor(1) as pool:
        with cas.lock("k", lease=600):
            granted = pool.submit(acquire, cas, lease=600, wait=2 * DEADLINE)
            wait_for(lambda: wakeups() and wakeups()._live_until > 0)
        granted.result(DEADLINE)
    assert watches[-1]._query["low_priority"]


def test_lease_is_renewed_and_ends_before_a_takeover(cluster, proxy, cas):
    cluster.run(f"table create {cas.name} --ttl 1s --admin ops")
    proxy.faults += [proxy.default, lose_reply(), proxy.default, lose_reply()]
    with pytest.raises(quorate.LockLost), proxy.db.table(cas.name).lock("k", lease=1.5) as first:
        with pytest.raises(quorate.LockBusy), cas.lock("k", wait=1.8):
            pass
        assert first.remaining > 0
        healthy, proxy.default = proxy.default, lambda _: None
        with cas.lock("k") as second:
            assert first.remaining == 0 and second.token > first.token
        proxy.default = healthy


def test_lease_counts_from_the_request_and_not_from_its_reply(proxy, cas):
    arrivals = []

    def record_arrival(forward):
        arrivals.append(time.monotonic())
        return forward()

    proxy.default = record_arrival
    with proxy.db.table(cas.name).lock("k", lease=60) as lock:
        assert time.monotonic() + lock.remaining <= arrivals[-1] + 60


def test_overwritten_lock_is_lost_and_the_value_is_kept(cas):
    with pytest.raises(quorate.LockLost), cas.lock("k", lease=1) as lock:
        cas.put("k", "other")
        wait_for(lambda: lock.remaining == 0)
    with pytest.raises(quorate.Rejected, match="not a lock"), cas.lock("k"):
        pass
    assert cas.get("k").value == b"other"


def test_item_beyond_pythons_limits_is_not_a_lock(cas):
    entry = {"id": 1, "mode": "shared", "lease_ms": 1000, "heartbeat": 0}
    for value in "[" * 100_000, *(json.dumps({"queue": [entry | {it: 10**400}]}) for it in ("lease_ms", "heartbeat")):
        cas.put("k", value)
        with pytest.raises(quorate.Rejected, match="not a lock"), cas.lock("k"):
            pass


def test_forked_child_neither_holds_nor_releases_the_lock(cas):
    def child():
        assert lock.remaining == 0
        lock.__exit__(None, None, None)
        with pytest.raises(quorate.LockBusy), cas.lock("k", wait=0):
            pass

    with cas.lock("k") as lock:
        with (getattr(lock, "_inner", None) or lock)._mutex:
            join = fork(child)
        join()
