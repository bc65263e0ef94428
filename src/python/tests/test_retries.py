"""Lost replies, overload, and nodes that are killed or suspended."""

import json
import pickle
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from email.utils import formatdate
from itertools import takewhile

import pytest
import urllib3
from support import Bridge, error_body, lose_reply, respond, wait_for

import quorate

DENIED = respond(403, error_body("not_allowed", False))


def test_retry_after_a_lost_reply_makes_no_sibling(proxy, table):
    proxy.faults += [lose_reply(), lose_reply()]
    proxy.db.table(table.name).put("k", "v", context=table.get("k").context)
    assert table.get("k").values == [b"v"] and len(proxy.bodies) == 3


@pytest.mark.parametrize(
    ("write", "read"),
    [
        (lambda t, v: t.put("k", v), lambda t: t.get("k").values),
        (lambda t, v: t.delete("k") if v == "old" else t.put("k", v), lambda t: t.get("k").values),
        (lambda t, v: t.set("k").add("x") if v == "old" else t.set("k").discard("x"), lambda t: "x" in t.set("k")),
        (lambda t, v: t.record("k").put({"a": v}), lambda t: t.record("k").get()),
        (lambda t, v: t.record("k").update({"a": v}), lambda t: t.record("k").get()),
        (lambda t, v: t.row("k").put("f", "c", v), lambda t: t.row("k").get("f", "c")),
        (lambda t, v: t.row("k").put("f", "c", v, versions=5), lambda t: t.row("k").get("f", "c", versions=5)),
    ],
    ids=["put", "delete", "set", "record_put", "record_update", "cell", "versioned_cell"],
)
def test_retry_does_not_undo_a_newer_write(proxy, table, write, read):
    states = []

    def overwrite():
        states.append(read(table))
        write(table, "new")
        states.append(read(table))

    proxy.faults.append(lose_reply(then=overwrite))
    write(proxy.db.table(table.name, strict=True), "old")
    assert states[0] != states[1] == read(table)


def touch_in_a_batch(db, name):
    with db.batch() as batch:
        batch.touch(db.table(name), "k", 3600)


@pytest.mark.parametrize("touch", [lambda db, name: db.table(name).touch("k", 3600), touch_in_a_batch])
def test_abandoned_attempt_of_a_touch_does_not_expire_a_later_put(proxy, table, touch):
    table.put("k", "old")
    held = []
    proxy.faults.append(held.append)
    touch(proxy.db, table.name)
    table.put("k", "new")
    held[0]()
    assert table.get("k").expires_at is None


@pytest.mark.parametrize("answered", [0, 1])
def test_abandoned_attempt_of_a_cas_touch_does_not_expire_a_later_put(proxy, cas, answered):
    cas.put("k", "old")
    held = []
    proxy.faults += [proxy.default] * answered + [held.append]
    assert proxy.db.table(cas.name).touch("k", 3600) and cas.get("k").expires_at
    cas.put("k", "new")
    held[0]()
    assert cas.get("k").expires_at is None


def test_cas_touch_in_a_batch_reports_an_abandoned_attempt(proxy, cas):
    cas.put("k", "old")
    proxy.faults.append(lose_reply())
    with pytest.raises(quorate.BatchError, match="may have taken effect"):
        touch_in_a_batch(proxy.db, cas.name)


def test_only_a_write_that_may_have_been_sent_is_marked_as_a_retry(proxy, table):
    remote = proxy.db.table(table.name)
    proxy.faults += [respond(429, "too many requests"), lose_reply(), lose_reply(), DENIED]
    with pytest.raises(quorate.Indeterminate) as caught:
        remote.put("k", "v")
    assert int(caught.value.write_id[:12], 16) / 1000 == pytest.approx(time.time(), abs=3600)
    remote.put("k", "v", write_id=caught.value.write_id)
    proxy.faults.append(lose_reply())
    with proxy.db.batch() as batch:
        batch.put(remote, "k", "v")
    assert proxy.attempts == ["1", "1", "2", "3", "2", "1", "2"]


def test_reused_connection_that_breaks_does_not_repeat_the_first_attempt(monkeypatch, proxy, table):
    monkeypatch.setattr(proxy.RequestHandlerClass, "protocol_version", "HTTP/1.1")
    proxy.faults += [proxy.default, lose_reply()]
    proxy.db.table(table.name).update("k", lambda _: "v")
    assert proxy.attempts == [None, "1", "2"]


def test_unmarked_write_that_a_proxy_sends_again_does_not_undo_a_delete(connect, cluster, proxy, table):
    def resend(forward):
        forward()
        table.delete("k")
        return forward()

    proxy.faults.append(resend)
    with connect(proxy.url, token=cluster.token, mark_attempts=False) as db:
        db.table(table.name, strict=True).put("k", "v", sibling=True)
    assert (proxy.attempts, table.get("k").values) == ([None], [])


@pytest.mark.parametrize("seconds", [-3600, 3600])
def test_cas_writes_need_no_correct_clock(monkeypatch, db, cas, seconds):
    now = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now() + seconds * 10**9)
    with db.batch() as batch:
        total = batch.add(cas, "k")
    assert (total.result(), cas.add("k"), cas.add("k")) == (1, 2, 3)


def test_retry_of_a_deleted_cell_neither_adds_it_again_nor_trims_the_column(monkeypatch, proxy, table):
    row, now = table.row("k"), time.time_ns

    def replace_column():
        row.delete()
        for value in "1", "2":
            row.put("f", "c", value, versions=2, time_micros=int(value))

    proxy.faults.append(lose_reply(then=replace_column))
    proxy.db.table(table.name, strict=True).row("k").put("f", "c", "retried", versions=2)
    assert [cell.value for cell in row.get("f", "c", versions=9)] == [b"2", b"1"]

    row.put("f", "c", "right clock", versions=2)
    monkeypatch.setattr(time, "time_ns", lambda: now() - 60 * 10**9)
    row.put("f", "c", "slow clock", versions=2)
    assert [cell.value for cell in row.get("f", "c", versions=9)] == [b"slow clock", b"right clock"]


def test_row_delete_is_not_repeated(proxy, table):
    proxy.faults.append(lose_reply(then=lambda: table.row("k").put("f", "c", "new")))
    with pytest.raises(quorate.Indeterminate):
        proxy.db.table(table.name).row("k").delete()
    assert table.row("k").get("f", "c")


def test_retried_cas_writes_return_their_first_outcome(proxy, cas):
    remote = proxy.db.table(cas.name)
    proxy.faults.append(lose_reply())
    remote.put("k", "1", if_absent=True)
    proxy.faults += [lose_reply(then=lambda: cas.add("k", 10)), respond(504, error_body("outcome_unknown", False))]
    assert remote.add("k") == 2 and cas.get("k").value == b"12"


def test_batch_repeats_only_failed_operations_under_their_ids(proxy, table, cas):
    def fail_second(forward):
        return respond(200, [forward().json()[0], error_body("timed_out", True)])(forward)

    proxy.faults += [lose_reply(), fail_second]
    with proxy.db.batch() as batch:
        batch.put(proxy.db.table(table.name), "k", "v", sibling=True)
        total = batch.add(proxy.db.table(cas.name), "k")
    assert (table.get("k").values, total.result()) == ([b"v"], 1)
    assert [len(json.loads(body)) for body in proxy.bodies] == [2, 2, 1]


@pytest.mark.parametrize("name", ["t", "t.cas"])
@pytest.mark.parametrize(
    "first", [lose_reply(), respond(502, "bad gateway"), respond(504, error_body("timed_out", True))]
)
def test_rejection_after_an_unknown_outcome_is_indeterminate(proxy, name, first):
    remote = proxy.db.table(name)
    proxy.faults += [DENIED, first, DENIED, DENIED, first, DENIED]
    with pytest.raises(quorate.NotApplied):
        remote.put("k", "v")
    with pytest.raises(quorate.Indeterminate, match="injected not_allowed") as caught:
        remote.put("k", "v")
    with pytest.raises(quorate.Indeterminate):
        remote.put("k", "v", write_id=caught.value.write_id)
    with pytest.raises(quorate.BatchError) as caught, proxy.db.batch() as batch:
        batch.put(remote, "k", "v")
        batch.get(remote, "k")
    assert list(map(type, caught.value.errors.values())) == [quorate.Indeterminate, quorate.AccessDenied]


@pytest.mark.parametrize("arrives", [True, False])
def test_indeterminate_write_is_resolved_after_later_writes(proxy, cas, arrives):
    remote = proxy.db.table(cas.name)
    proxy.faults += [lose_reply() if arrives else lambda _: None, DENIED]
    with pytest.raises(quorate.Indeterminate) as caught:
        remote.add("k")
    assert remote.add("k", 10) == 10 + arrives
    assert remote.resolve("k", pickle.loads(pickle.dumps(caught.value)).write_id).applied == arrives


def test_response_cut_off_within_its_headers_is_retried(proxy, cas):
    def cut_off(forward):
        response = forward()
        headers = takewhile(lambda it: it[0] != "content-length", response.headers.items())
        return urllib3.HTTPResponse(b"", dict(headers), response.status)

    cas.put("k", "1")
    proxy.faults += [cut_off, proxy.default, proxy.default, cut_off]
    assert proxy.db.table(cas.name).update("k", lambda values: values[0] + b"0") == b"10"
    assert proxy.db.table(cas.name).add("k") == 11


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("kind", ["table", "cas"])
def test_indeterminate_update_is_resumed_and_applies_once(request, proxy, kind, arrives):
    def append(values):
        return b"".join(values) + b"x"

    table = request.getfixturevalue(kind)
    proxy.faults += [proxy.default, lose_reply() if arrives else lambda _: None, DENIED]
    with pytest.raises(quorate.Indeterminate) as caught:
        proxy.db.table(table.name, strict=True).update("k", append, ttl=60)
    table.update("k", lambda values: b"".join(values) + b"y")
    with pytest.raises(ValueError, match="cannot resume"):
        table.update("other", append, resume=caught.value)
    assert table.update("k", append, ttl=60, resume=pickle.loads(pickle.dumps(caught.value))).endswith(b"x")
    assert bytes(sorted(b"".join(table.get("k").values))) == b"xy"


@pytest.mark.parametrize("rejections", [0, 1])
def test_write_of_an_interrupted_batch_is_indeterminate(request, proxy, cas, rejections):
    # A background process may have inherited an ignored SIGINT.
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, previous))
    proxy.faults += [respond(429, error_body("overloaded", True))] * rejections
    proxy.faults.append(lose_reply(then=lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)))
    with pytest.raises(KeyboardInterrupt), proxy.db.batch() as batch:
        total = batch.add(proxy.db.table(cas.name), "k")
    assert cas.get("k").value == b"1"
    with pytest.raises(quorate.Indeterminate) as caught:
        total.result()
    assert cas.add("k", write_id=caught.value.write_id) == 1


def test_retry_after_is_honored_within_the_timeout(proxy, cas):
    remote, started = proxy.db.table(cas.name), time.monotonic()
    proxy.faults.append(respond(429, error_body("overloaded", True, retry_after_ms=300), {"Retry-After": "1"}))
    assert remote.add("k") == 1 and time.monotonic() - started >= 0.3
    for header in "3600", formatdate(time.time() + 3600, usegmt=True):
        proxy.faults.append(respond(429, error_body("overloaded", True), {"Retry-After": header}))
        with pytest.raises(quorate.Unavailable) as caught:
            remote.add("k")
        assert caught.value.retry_after == pytest.approx(3600, abs=60)


def test_empty_page_does_not_end_an_iteration(cluster, proxy, table):
    table.set("k").add("a")
    table.set("k").add("b")
    url = f"{cluster.urls[0]}/v1/values/{table.name}/k?limit=1"
    after = urllib3.request("GET", url, headers={"Authorization": f"Bearer {cluster.token}"}).json()["next"]
    proxy.faults.append(respond(200, {"values": [], "next": after}))
    assert proxy.db.table(table.name).set("k").first_match().value == b"b"


def test_one_answer_about_a_set_reads_few_values(proxy, db, table, cas):
    with db.batch() as batch:
        for number in range(1_100):
            batch.put(table, "k", b"", sort=b"v%04d" % number)
    edges = [b"", b"/../", b"x" * 1_023, b"x" * 1_024]
    for value in edges:
        table.set("k").add(value)
    table.put("k", b"not a member", sort=b"vitem")
    values, replies = proxy.db.table(table.name, strict=True).set("k"), []

    def record(forward):
        replies.append(response := forward())
        return response

    proxy.default = record
    for value in [*edges, b"1099"]:
        assert value in values
    for value in b"109", b"item", b"y" * 1_024:
        assert value not in values
    assert len(proxy.bodies) == 8 and max(len(reply.data) for reply in replies) < 4_000
    assert values.first_match().value == b"" and len(replies[-1].json()["values"]) == 16
    with pytest.raises(quorate.Rejected):
        cas.set("k").contains("a")


def test_hung_node_is_skipped_and_its_late_attempt_has_no_effect(connect, cluster, db, cas):
    cas.add("k")
    cluster.suspend(node := cluster.node_of(db))
    assert db.table(cas.name, timeout=4).add("k") == 2 and cluster.node_of(db) != node
    timeout, started = 1, time.monotonic()
    with pytest.raises(quorate.Indeterminate):
        connect(cluster.urls[node], token=cluster.token, timeout=timeout).table("t").put("k", "v")
    assert time.monotonic() - started < 2 * timeout
    cluster.recover()
    assert cas.add("k") == 3


def test_node_killed_while_paging(cluster, db, table):
    """Runs the textbook getFirstMatch/getNextMatch loop, with a range iterator in progress as well."""
    # The bridge changes threads for every value.
    expected = [b"%05d" % number for number in range(2_500 if isinstance(db, Bridge) else 10_000)]
    with db.batch() as batch:
        for value in expected:
            # This is how a set stores a value, and is faster than 10,000 requests.
            batch.put(table, "k", b"", sort=b"v" + value)
    values, items, found = table.set("k"), table.range("k"), []

    cursor = values.first_match()
    while cursor is not None:
        found.append(cursor.value)
        assert next(items)[0] == b"v" + cursor.value
        if len(found) == 1_500:
            cluster.kill(cluster.node_of(db))
        cursor = values.next_match(cursor)

    assert found == expected == list(values)
    assert len(list(table.range("k", limit=1_500))) == 1_500


def test_threads_count_exactly_once_while_their_node_is_killed(cluster, db, cas):
    sums, stop = [], threading.Event()

    def count():
        while not stop.is_set():
            sums.append(cas.add("k"))

    with ThreadPoolExecutor(8) as pool:
        threads = [pool.submit(count) for _ in range(8)]
        try:
            wait_for(lambda: len(sums) > 100)
            cluster.kill(cluster.node_of(db))
            goal = len(sums) + 100
            wait_for(lambda: len(sums) > goal)
        finally:
            stop.set()
    for thread in threads:
        thread.result()
    assert sorted(sums) == list(range(1, int(cas.get("k").value) + 1))


def test_failures_without_a_quorum_say_whether_the_write_may_apply(connect, cluster, table, cas):
    cluster.kill(1)
    cluster.kill(2)
    db = connect(cluster.urls, token=cluster.token, timeout=1)
    with pytest.raises(quorate.Indeterminate):
        db.table(table.name).put("k", "v")

    def is_not_applied():
        # The outcome is unknown until the node has noticed that its peers are down.
        with pytest.raises(quorate.Error) as caught:
            db.table(cas.name).add("k")
        return isinstance(caught.value, quorate.Unavailable) and caught.value.code == "not_applied"

    wait_for(is_not_applied)
    # The error is that of the last attempt, which gets a tenth of the timeout.
    with pytest.raises(quorate.Unavailable, match="refused"):
        connect(cluster.urls[1:], timeout=5).table(table.name).put("k", "v")
