"""The data models, credentials, threads and forks, on a healthy cluster."""

import pickle
import ssl
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from support import fork, wait_for

import quorate


def test_any_bytes_as_key(db, table):
    keys = [b".", b"..", b"../..", b"a/./b", b"/", b"%2E", b"%", b"+ ?#&=", b"\r\n", b"\0", bytes(range(256)) * 4]
    for key in keys:
        table.put(key, key, sort=key)
    assert sorted(table.keys()) == sorted(keys)
    with db.batch() as batch:
        reads = [batch.get(table, key, sort=key) for key in keys]
    assert [read.result().value for read in reads] == [table.get(key, sort=key).value for key in keys] == keys
    for key in keys:
        assert [(sort, item.value) for sort, item in table.range(key, prefix=key)] == [(key, key)]
        table.delete(key, sort=key)
        table.set(key).add(key)
        assert list(table.set(key)) == [key]
        table.row(key).put("f", key[:256], key)
        assert [(cell.column, cell.value) for cell in table.row(key).cells("f")] == [(key[:256], key)]


def test_empty_absent_expired_and_concurrent_values_differ(table):
    absent = table.get("k")
    assert not absent and absent.value is None
    table.put("k", b"", context=absent.context)
    assert table.get("k") and table.get("k").value == b""
    assert table.put("k", b"x", sibling=True).versions == 2
    with pytest.raises(quorate.Siblings) as caught:
        _ = table.get("k").value
    assert sorted(pickle.loads(pickle.dumps(caught.value)).item.values) == [b"", b"x"]
    assert table.update("k", lambda _: None) is None and not table.get("k")
    table.put("k", "v", ttl=timedelta(milliseconds=20))
    wait_for(lambda: not table.get("k"))


def test_range_obeys_its_bounds(table):
    for sort in "abcd":
        table.put("k", "", sort=sort)
    for options, expected in [
        ({"start": "b", "stop": "d"}, b"bc"),
        ({"reverse": True, "limit": 3}, b"dcb"),
        ({"limit": 0}, b""),
        ({"stop": ""}, b""),
    ]:
        assert b"".join(sort for sort, _ in table.range("k", **options)) == expected


def test_record_attributes_hold_any_json_value(table):
    record, values = table.record("k"), {"a": None, "b": [1.5, 2**70, True], "c": {"base64": "/w=="}, "\xe9": "\xe9"}
    assert record.get() is None
    record.put({"old": 1, "kept": "1"})
    record.update(values, remove=["old"])
    assert record.get() == values | {"kept": "1"}


def test_row_selects_and_deletes_by_family_and_column(table):
    row = table.row("k")
    for family, column in ("f", "aa"), ("f", "ab"), ("f", "b"), ("g", "a"):
        row.put(family, column, "v", versions=2, time_micros=7)
    assert row.get("g", "a") == [quorate.Cell("g", b"a", b"v", 7)]
    assert [cell.column for cell in row.cells("f", prefix="a")] == [b"aa", b"ab"]
    assert [row.delete("f", "b"), row.delete("f"), row.delete(), list(row.cells())] == [1, 2, 1, []]


def test_failed_conditions_report_the_current_item(cas):
    with pytest.raises(quorate.ConditionFailed):
        cas.put("k", "1", if_present=True)
    revision = cas.put("k", "1", if_absent=True).revision
    for write in (
        lambda: cas.put("k", "", if_absent=True),
        lambda: cas.delete("k", if_revision=0),
        lambda: cas.add("k", -2, min=0),
    ):
        with pytest.raises(quorate.ConditionFailed) as caught:
            write()
        assert pickle.loads(pickle.dumps(caught.value)).current == cas.get("k")
    assert cas.delete("k", if_revision=revision).revision > revision


def test_batch_reports_each_failure_and_sends_nothing_after_an_exception(db, table, cas):
    with pytest.raises(quorate.BatchError, match="1 of 2") as caught, db.batch() as batch:
        written, bounded = batch.put(table, "k", "v"), batch.add(cas, "k", -1, min=0)
    assert pickle.loads(pickle.dumps(caught.value)).errors[1].outcome == "out_of_bounds"
    assert written.result().versions == 1
    with pytest.raises(quorate.ConditionFailed):
        bounded.result()
    with pytest.raises(RuntimeError, match="not been sent"), db.batch() as batch:
        batch.delete(table, "k").result()
    assert table.get("k")


def test_errors_carry_the_message_of_the_server(table):
    for key, value, code, text in ("", b"", "bad_input", "empty"), ("k", bytes(9 << 20), "too_large", "9437184"):
        with pytest.raises(quorate.Rejected) as caught:
            table.put(key, value)
        error = pickle.loads(pickle.dumps(caught.value))
        assert error.code == code and text in str(error)
    with pytest.raises(TypeError):
        table.put("k", 3)


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (lambda t: list(t.range("k", start=5)), TypeError),
        (lambda t: list(t.range("k", stop=0)), TypeError),
        (lambda t: t.record("k").put({1: "a", "1": "b"}), TypeError),
        (lambda t: t.record("k").update({None: "a"}), TypeError),
        (lambda t: t.resolve("k", "0" * 32), ValueError),
        (lambda t: t.add("k"), ValueError),
        (lambda t: t.put("k", "v", context="AA\r\nX-Injected: 1"), ValueError),
    ],
)
def test_invalid_arguments_are_rejected_by_the_client(table, call, kind):
    with pytest.raises(kind):
        call(table)


def test_tls_verifies_the_node_and_accepts_a_token_or_certificate(connect, cluster, table):
    ca = cluster.directory / "certs/ca.crt"
    connect(cluster.tls_urls, ca=ca, token=cluster.token).table(table.name).put("k", "v")
    assert connect(profile=cluster.directory / "client.toml").table(table.name).get("k").value == b"v"
    with pytest.raises(quorate.AccessDenied):
        connect(cluster.tls_urls, ca=ca).table(table.name).put("k", "v")
    for url, trusted in (cluster.tls_urls[0], None), (cluster.tls_urls[0].replace("127.0.0.1", "localhost"), ca):
        with pytest.raises(quorate.Rejected, match="certificate verify failed"):
            connect(url, ca=trusted, token=cluster.token).table(table.name).put("k", "v")


def test_tls_arguments_are_refused_with_an_unencrypted_url(connect, cluster):
    with pytest.raises(ValueError, match="unencrypted; use https"):
        connect([*cluster.tls_urls, cluster.urls[0]], ca=cluster.directory / "certs/ca.crt")


def test_token_appears_in_no_repr_error_or_pickle(connect, cluster, db, table):
    token = cluster.token
    assert token not in repr([db, vars(db), table, vars(table)])
    for kind, call in [
        (quorate.AccessDenied, lambda: connect(cluster.urls, token=token + "0").table("t").get("k")),
        (ValueError, lambda: connect(cluster.urls, token=token + "\n").table("t").get("k")),
        (ValueError, lambda: connect(f"https://app:{token}@n1")),
        (ValueError, lambda: connect("http://n1", token=token)),
        (TypeError, lambda: pickle.dumps(table)),
    ]:
        with pytest.raises(kind) as caught:
            call()
        assert token not in "".join(traceback.format_exception(caught.value))


def test_concurrent_updates_of_a_cas_item_are_all_applied(cas):
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: cas.update("k", lambda values: b"".join(values) + b"x"), range(40)))
    assert cas.get("k").value == b"x" * 40


def test_works_after_fork(connect, cluster, table, cas):
    """Parent and children must share neither TLS sessions nor write IDs, even if a thread is busy at the fork."""
    db = connect(cluster.tls_urls[0], ca=cluster.directory / "certs/ca.crt", token=cluster.token)

    def work():
        for _ in range(10):
            db.table(cas.name).add("k")
            db.table(table.name).put("k", "same", sibling=True)

    def child():
        assert db._transport.new_cas_id()[16:] not in callers
        work()

    with db.batch() as batch:
        for key in "ab":
            batch.add(db.table(cas.name), key)
    callers = {write_id[16:] for write_id in db._transport._decided_ids}
    assert len(callers) == 2
    joins = [fork(child), fork(child)]
    with ThreadPoolExecutor() as pool:
        busy = pool.submit(work)
        joins.append(fork(child))
        busy.result()
    for join in joins:
        join()
    work()
    assert int(cas.get("k").value) == len(table.get("k").values) == 50


def test_fork_waits_for_a_step_of_a_tls_handshake(cluster, monkeypatch):
    """The mutex stands for OpenSSL's global locks, on which the child's own handshakes would hang."""
    cluster.recover()
    mutex = threading.Lock()
    entered = threading.Event()
    do_handshake = ssl.SSLSocket.do_handshake

    def slow_handshake(sock):
        with mutex:
            entered.set()
            time.sleep(0.2)
            do_handshake(sock)

    def child():
        assert not mutex.locked()

    monkeypatch.setattr(ssl.SSLSocket, "do_handshake", slow_handshake)
    db = quorate.Client(cluster.tls_urls[0], ca=cluster.directory / "certs/ca.crt", token=cluster.token)
    with db, ThreadPoolExecutor() as pool:
        busy = pool.submit(db.table("forks").put, "k", "v")
        wait_for(entered.is_set)
        fork(child)()
        busy.result()


def test_empty_context_cursor_or_family_is_refused_and_changes_nothing(db, table):
    table.put("k", "kept")
    with db.batch() as batch:
        for call in [
            lambda: table.put("k", "lost", context=""),
            lambda: table.delete("k", context=""),
            lambda: batch.put(table, "k", "lost", context=""),
            lambda: batch.delete(table, "k", context=""),
            lambda: table.watch(cursor=""),
            lambda: table.rows(""),
        ]:
            with pytest.raises(ValueError, match="is empty"):
                call()
    assert table.get("k").values == [b"kept"]


def test_messages_are_one_short_line(db, table):
    huge = "a\n" * 500_000
    for call, remedy in [
        (lambda: db.table(huge).get("k"), "use a-z"),
        (lambda: db.table(huge).add("k"), "ends in .cas"),
        (lambda: table.put("k", "v", write_id=huge), "32 hexadecimal digits"),
    ]:
        with pytest.raises((quorate.Error, ValueError), match=remedy) as caught:
            call()
        assert len(str(caught.value)) < 400 and "\n" not in str(caught.value)
    message = str(pickle.loads(pickle.dumps(quorate.Rejected(f"bad {huge}; remedy"))))
    assert message.startswith(r"bad a\na\n") and message.endswith("; remedy") and len(message) <= 2500


def test_token_file_and_profile_may_be_windows_text(connect, cluster, table, tmp_path):
    table.put("k", "v")
    (tmp_path / "token").write_text(f"{cluster.token}\n", encoding="utf-8-sig", newline="\r\n")
    assert connect(cluster.urls, token_file=tmp_path / "token").table(table.name).get("k").value == b"v"
    profile = cluster.directory / "windows.toml"
    profile.write_text((cluster.directory / "client.toml").read_text(), encoding="utf-8-sig", newline="\r\n")
    assert connect(profile=profile).table(table.name).get("k").value == b"v"
