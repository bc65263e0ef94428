"""Watches."""

import json
import math
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice, takewhile

import pytest
import urllib3
from support import DEADLINE, error_body, respond, wait_for

import quorate
from quorate import _watch


def next_change(watch):
    """Returns the next change. Checkpoints are a second apart, so they measure the deadline."""
    for _, event in zip(range(DEADLINE), watch, strict=False):
        if isinstance(event, quorate.Change):
            return event
    raise AssertionError("no change arrived")


def node_of(cluster, watch):
    return cluster.urls.index(inner(watch)._reader.address.host.url)


def inner(watch):
    return watch._inner if isinstance(watch, quorate.Watch) else watch.target


def stream(*events):
    """Returns a fault that responds with these events, and then ends the stream."""
    data = "".join(f": comment\nevent: {name}\ndata: {json.dumps(it)}\n\n" for name, it in events).encode()
    return lambda _: urllib3.HTTPResponse(data + b"event: change\nda", {"Content-Type": "text/event-stream"}, 200)


def checkpoint(cursor, lag_ms, *, cut_off=False):
    return "checkpoint", {"cursor": cursor, "snapshot": False, "lag_ms": lag_ms, "cut_off": cut_off, "elapsed_ms": 0}


CHECKPOINT = checkpoint("AQ", 0)


def test_watch_yields_a_snapshot_and_changes_and_resumes_from_a_cursor(table):
    large = bytes(500_000)
    table.put(b"\xff/old", large, sort=b"\xfe", ttl=3600)
    table.put("other", "x")
    with table.watch(prefix=b"\xff/", snapshot=True) as watch:
        events = takewhile(lambda it: not isinstance(it, quorate.Checkpoint) or it.snapshot, watch)
        changes = [it for it in events if isinstance(it, quorate.Change)]
        assert {(it.key, it.sort, it.item.value) for it in changes} == {(b"\xff/old", b"\xfe", large)}
        assert changes[0].item.expires_at is not None and not changes[0].deleted
    assert list(watch) == []
    table.delete(b"\xff/old", sort=b"\xfe")
    with table.watch(prefix=b"\xff/", cursor=watch.cursor, snapshot=True) as resumed:
        assert next_change(resumed).deleted
    with pytest.raises(quorate.Rejected, match="another prefix"):
        next(table.watch(cursor=watch.cursor))


def test_change_of_a_linearizable_item_can_be_used_for_a_write(cas):
    with cas.watch() as watch:
        written = cas.put("k", "one")
        item = next_change(watch).item
        assert item.revision == written.revision
        cas.put("k", "two", context=item.context)


@contextmanager
def curl(cluster, node, table, *options):
    """Yields the fields of the events that curl receives."""
    command = ["curl", "-sN", "-m", str(DEADLINE), "-H", f"Authorization: Bearer {cluster.token}", *options]
    with subprocess.Popen([*command, f"{cluster.urls[node]}/v1/watch/{table.name}"], stdout=subprocess.PIPE) as process:
        try:
            yield (line.decode().strip().partition(": ")[::2] for line in process.stdout)
        finally:
            process.kill()


def test_curl_and_python_resume_on_another_node_after_a_kill(cluster, table):
    with table.watch() as watch:
        node = node_of(cluster, watch)
        with curl(cluster, node, table) as fields:
            cursor = next(value for name, value in fields if name == "id")
            cluster.kill(node)
            cursor = [cursor, *(value for name, value in fields if name == "id")][-1]
        table.put("missed", "x")
        assert next_change(watch).key == b"missed"
        assert node_of(cluster, watch) != node
    with curl(cluster, (node + 1) % 3, table, "-H", f"Last-Event-ID: {cursor}") as fields:
        events = (json.loads(value) for name, value in fields if name == "data")
        assert next(it["key"] for it in events if "key" in it) == "missed"


def test_watch_leaves_a_node_that_sends_no_checkpoints(cluster, table, monkeypatch):
    monkeypatch.setattr(_watch, "SILENCE_MAX", 1.5)
    with table.watch() as watch:
        node = node_of(cluster, watch)
        table.put("k", "1")
        assert next_change(watch).item.value == b"1"
        cluster.suspend(node)
        other = f"{cluster.urls[(node + 1) % 3]}/v1/kv/{table.name}/k?timeout_ms=10000"
        assert (
            urllib3.request("PUT", other, body="2", headers={"Authorization": f"Bearer {cluster.token}"}).status == 200
        )
        wait_for(lambda: next_change(watch).item.value == b"2")
        assert node_of(cluster, watch) != node


def test_close_ends_a_waiting_iteration_and_frees_the_node(cluster, connect, table):
    def watches():
        lines = urllib3.request("GET", f"{cluster.urls[0]}/metrics").data.decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith("quorate_http_watches"))

    db = connect(cluster.tls_urls[0], token=cluster.token, ca=cluster.directory / "certs/ca.crt")
    with ThreadPoolExecutor() as threads, db.table(table.name).watch() as watch:
        events = threads.submit(list, watch)
        wait_for(lambda: inner(watch)._first is None)
        abandoned = db.table(table.name).watch()
        next(abandoned)
        wait_for(lambda: watches() == 2)
        del abandoned
        watch.close()
        assert isinstance(events.result(DEADLINE)[0], quorate.Checkpoint)
    wait_for(lambda: watches() == 0)


def test_revoked_token_ends_an_idle_watch(cluster, connect, table):
    principal = uuid.uuid4().hex[:16]
    cluster.run(f"access grant {principal} read table:{table.name} --admin ops")
    token = json.loads(cluster.run(f"access token add {principal} --admin ops --json"))
    with connect(cluster.urls, token=token["token"]).table(table.name).watch() as watch:
        cluster.run(f"access token revoke {token['id']} --admin ops")
        with pytest.raises(quorate.AccessDenied):
            next_change(watch)


def test_expired_cursor_is_raised_from_a_status_and_from_an_event(proxy):
    expired = error_body("cursor_expired", False)
    for fault in respond(410, expired), stream(CHECKPOINT, ("error", expired)):
        proxy.faults.append(fault)
        with pytest.raises(quorate.CursorExpired):
            list(proxy.db.table("t").watch())
    assert len(proxy.bodies) == 2


@pytest.mark.parametrize("events", [[], [("change", {})], [CHECKPOINT, ("error", error_body("quorum_not_met", True))]])
def test_watch_reports_streams_that_keep_failing_and_can_continue(proxy, events, monkeypatch):
    monkeypatch.setattr(_watch, "BACKOFF_MAX", _watch.BACKOFF_MIN)
    change = "change", {"key": "k", "sort": "", "context": "", "versions": []}
    # Streams that merely end are no reason to give up.
    proxy.faults += [stream(CHECKPOINT)] * _watch.STALLS_MAX + [stream(*events)] * _watch.STALLS_MAX
    proxy.default = stream(("unknown", 1), change)
    watch = proxy.db.table("t").watch()
    with pytest.raises(quorate.Unavailable):
        list(watch)
    assert not proxy.faults
    assert next(watch).key == b"k"


@pytest.mark.parametrize(
    ("lag_ms", "cut_off", "expected"),
    [(3000, False, "abcde"), (None, False, "abcde"), (9000, False, "aaabc"), (0, True, "aaaab")],
)
def test_watch_leaves_a_limited_number_of_lagging_nodes(proxy, lag_ms, cut_off, expected):
    proxy.default = stream(*(checkpoint(it, lag_ms, cut_off=cut_off) for it in "abcde"))
    assert "".join(it.cursor for it in islice(proxy.db.table("t").watch(), 5)) == expected


def test_watch_that_was_current_again_leaves_further_nodes(proxy):
    proxy.default = stream(checkpoint("a", 0), checkpoint("b", 9000), checkpoint("c", 9000))
    assert "".join(it.cursor for it in islice(proxy.db.table("t").watch(), 8)) == "ab" * 4


def test_watch_is_unavailable_if_all_nodes_stay_cut_off(proxy, monkeypatch):
    monkeypatch.setattr(_watch, "SILENCE_MAX", 0.3)
    proxy.default = stream(*[checkpoint("a", None, cut_off=True)] * 100)
    with pytest.raises(quorate.Unavailable, match="cannot reach most members"):
        for _ in islice(proxy.db.table("t").watch(), 200):
            time.sleep(0.02)


def test_lag_includes_the_time_for_which_a_checkpoint_has_waited(proxy):
    proxy.default = stream(checkpoint("a", 1000), checkpoint("b", 1000), checkpoint("c", None))
    with proxy.db.table("t").watch() as watch:
        time.sleep(0.11)
        first, second, unknown = (it.lag for it in islice(watch, 3))
    assert 1.1 < first < DEADLINE and 1.1 < second < DEADLINE and unknown == math.inf
