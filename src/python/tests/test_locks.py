"""Locks: exclusion, leases, forks, and compatibility with `quorate lock`."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import fork, lose_reply, wait_for

import quorate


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
