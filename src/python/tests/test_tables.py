"""Expiry, table settings, deletion of keys, large batches, and proxies that rewrite paths."""

import json
import posixpath
from datetime import UTC, datetime, timedelta
from urllib.parse import quote, unquote

import pytest
from support import error_body, lose_reply, respond, wait_for

import quorate

HOUR = timedelta(hours=1)


def wait_for_ttl(connect, cluster, table, ttl):
    for url in cluster.urls:
        remote = connect(url, token=cluster.token).table(table.name)
        wait_for(lambda remote=remote: remote.settings().ttl == ttl)


@pytest.mark.parametrize("suffix", ["", ".cas"])
def test_update_keeps_the_expiry_unless_it_has_a_ttl(cluster, connect, db, table, suffix):
    def update(**options):
        table.update("k", lambda values: b"".join(values) + b"x", **options)
        return table.get("k").expires_at

    table = db.table(table.name + suffix, strict=True)
    table.create(ttl=100 * HOUR)
    wait_for_ttl(connect, cluster, table, 100 * HOUR)
    default = update()
    assert update() == default > datetime.now(UTC) + 99 * HOUR
    time = update(ttl=HOUR)
    assert update() == time < default
    assert update(ttl=quorate.NEVER) is None and update() is None
    assert update(ttl=time + HOUR) == time + HOUR
    table.put("k", "plain")
    assert table.get("k").expires_at >= default


def test_siblings_expire_with_the_last_of_them(table):
    table.put("k", "a", ttl=2 * HOUR)
    time = table.get("k").expires_at
    table.put("k", "b", ttl=HOUR, sibling=True)
    table.update("k", max)
    assert table.get("k").expires_at == time
    table.put("k", "c", sibling=True)
    assert table.get("k").expires_at is None


def test_touch_changes_only_the_expiry(proxy, table, cas):
    time = datetime.now(UTC).replace(microsecond=0) + HOUR
    for direct in table, cas:
        remote = proxy.db.table(direct.name)
        assert not remote.touch("k", HOUR)
        direct.put("k", "v", sort="s")
        proxy.faults.append(lose_reply())
        assert remote.touch("k", time, sort="s")
        assert [(item.value, item.expires_at) for _, item in direct.range("k")] == [(b"v", time)]
        with proxy.db.batch() as batch:
            touched = [batch.touch(remote, "k", quorate.NEVER, sort=sort) for sort in "st"]
        assert [it.result() for it in touched] == [True, False] and direct.get("k", sort="s").expires_at is None
    with pytest.raises(ValueError, match="time zone"):
        table.touch("k", datetime.now())


def test_records_keep_their_expiry_and_cells_report_it(table):
    time = datetime.now(UTC).replace(microsecond=0) + HOUR
    record = table.record("k")
    assert record.expires_at() is None and not record.touch(HOUR)
    record.put({"a": 1}, ttl=time)
    record.update({"b": 2})
    assert record.expires_at() == time
    assert record.touch(quorate.NEVER) and record.expires_at() is None and record.get() == {"a": 1, "b": 2}
    table.row("r").put("f", "c", "v", ttl=time)
    assert table.row("r").get("f", "c")[0].expires_at == time


def test_table_is_created_configured_listed_and_dropped(cluster, connect, table):
    db = connect(cluster.urls[0], token=cluster.token)
    table = db.table(table.name, strict=True, w=3)
    for value in "ab":
        table.put("k", value, sibling=True)
    created = table.create(ttl=HOUR, versions=3)
    assert (created.conflicts, created.ttl, created.versions) == ("siblings", HOUR, 3) and "app" in created.changed_by
    for change in table.create, table.configure:
        with pytest.raises(quorate.Rejected) as caught:
            change(conflicts="lww")
        assert caught.value.code == "conflict"
    assert (created.quorum, table.configure(quorum="strict").quorum) == ("sloppy", "strict")
    changed = table.configure(conflicts="lww", ttl=quorate.NEVER, discard_siblings=True)
    assert (changed.conflicts, changed.ttl, changed.versions) == ("lww", None, 3) and table.settings() == changed
    assert table.get("k").value == b"b"
    wait_for(lambda: db.tables()[table.name].items == 1)
    assert db.tables()[table.name].settings == changed
    assert table.drop() == quorate.Deletion(deleted=1, kept=0)
    assert not table.get("k") and table.settings().conflicts == "siblings"


def test_key_is_deleted_with_all_sort_keys(db, table):
    with db.batch() as batch:
        batch.put(table, "other", "v")
        for number in range(1_100):
            batch.put(table, "k", "v", sort=str(number))
    assert table.delete_key("k") == quorate.Deletion(deleted=1_100, kept=0)
    assert list(table.keys()) == [b"other"]


def test_deletion_that_stops_midway_is_indeterminate(proxy, table):
    for fault in respond(403, error_body("not_allowed", False)), lose_reply():
        proxy.faults += [respond(202, {"deleted": 1, "kept": 0, "next": "AA"}), fault]
        with pytest.raises(quorate.Indeterminate, match="has removed some values"):
            proxy.db.table(table.name).delete_key("k")
    assert len(proxy.bodies) == 4
    proxy.faults += [respond(202, {"deleted": 0, "kept": 0, "next": "AA"}), respond(409, error_body("conflict", False))]
    with pytest.raises(quorate.Rejected):
        proxy.db.table(table.name).drop()
    proxy.faults.append(respond(504, error_body("outcome_unknown", False)))
    with pytest.raises(quorate.Indeterminate):
        proxy.db.table(table.name).drop()


def test_batch_writes_cells_and_records_once(proxy, table):
    remote = proxy.db.table(table.name, strict=True)
    table.record("changed").put({"a": 1, "b": 2}, ttl=HOUR)
    time = table.record("changed").expires_at()
    attributes = {"a": None, "b": False}
    proxy.faults.append(lose_reply())
    with proxy.db.batch() as batch:
        batch.put_record(remote, "new", attributes, sort="s")
        attributes.clear()
        batch.update_record(remote, "changed", {"c": 3}, remove=["a"])
        batch.put_cell(remote, "row", "f", b"\xff", "v", versions=3, ttl=time)
    assert table.record("new", sort="s").get() == {"a": None, "b": False}
    assert table.record("changed").get() == {"b": 2, "c": 3} and table.record("changed").expires_at() == time
    assert [(it.column, it.value, it.expires_at) for it in table.row("row").cells(versions=3)] == [
        (b"\xff", b"v", time)
    ]


def test_cells_of_a_batch_have_distinct_times_in_order(db, table):
    with db.batch() as batch:
        for number in range(100):
            batch.put_cell(table, "row", "f", "c", str(number), versions=100)
    assert [int(it.value) for it in table.row("row").get("f", "c", versions=100)] == list(reversed(range(100)))


def test_batch_is_split_by_count_and_by_size(proxy, table):
    remote = proxy.db.table(table.name)
    with pytest.raises(quorate.BatchError) as caught, proxy.db.batch() as batch:
        for number in range(101):
            batch.get(remote, str(number))
        # The last three fail at little cost, but only if their request is accepted.
        for size in 7 << 20, 3 << 20, 3 << 20, 0:
            batch.put(remote, "", bytes(size))
    assert [len(json.loads(body)) for body in proxy.bodies] == [100, 1, 1, 1, 2]
    codes = {at: error.code for at, error in caught.value.errors.items()}
    assert codes == {101: "too_large", 102: "bad_input", 103: "bad_input", 104: "bad_input"}


def test_batch_is_split_further_for_a_proxy_with_a_lower_limit(proxy, cas):
    proxy.default = lambda forward: respond(413, "")(forward) if len(proxy.bodies[-1]) > 500 else forward()
    with proxy.db.batch() as batch:
        sums = [batch.add(proxy.db.table(cas.name), "k") for _ in range(10)]
    assert sorted(it.result() for it in sums) == list(range(1, 11))


def test_rest_of_a_batch_is_not_sent_during_an_outage(proxy, cas):
    proxy.default = respond(429, error_body("overloaded", True), {"Retry-After": "3600"})
    with pytest.raises(quorate.BatchError, match="250 of 250") as caught, proxy.db.batch() as batch:
        for _ in range(250):
            batch.add(proxy.db.table(cas.name), "k")
    assert set(map(type, caught.value.errors.values())) == {quorate.Unavailable} and len(proxy.bodies) == 1


def normalize(target):
    """Decodes and normalizes a path, as nginx does."""
    path, _, query = target.partition("?")
    return f"{quote(posixpath.normpath(unquote(path)))}?{query}"


def test_key_reaches_its_item_through_a_normalizing_proxy(proxy, table):
    keys = ["ann/", "x/../bob", "../roles/eve", ".", "..", "a%2Fb", "~2F", "~2F/", "a\\b;c"]
    remote = proxy.db.table(table.name, strict=True)
    proxy.rewrite = normalize
    for key in keys:
        remote.put(key, key, sort=key)
        assert [(sort, item.value) for sort, item in table.range(key)] == [(key.encode(), key.encode())]
    for write in lambda: remote.put("", "v", sort="ann"), lambda: remote.row("ann").delete(""):
        with pytest.raises(quorate.Rejected, match="empty"):
            write()
    proxy.rewrite = str.lower
    with pytest.raises(quorate.Rejected) as caught:
        remote.put("Ann", "v")
    assert caught.value.code == "target_rewritten"
    assert sorted(table.keys()) == sorted(key.encode() for key in keys)


def test_ordered_table_is_scanned_by_prefix_and_range(db, table):
    pages = db.table(f"{table.name}~4", strict=True)
    keys = [b"a", b"b", b"b/+ &", b"c", b"\xff\x00"]
    for key in reversed(keys):
        pages.put(key, key, ttl=HOUR)
    pages.put("b", "sibling", sibling=True)
    pages.put("b", "sorted", sort=b"\xfe")
    assert list(pages.keys()) == keys and list(pages.keys(start="b", stop=b"\xff", limit=2)) == keys[1:3]
    assert list(pages.keys(prefix="b/+ ")) == [keys[2]] and list(pages.keys(stop="")) == []
    addresses = [(b"b", b""), (b"b", b"\xfe"), (keys[2], b"")]
    assert list(pages.scan(prefix="b")) == [(key, sort, pages.get(key, sort=sort)) for key, sort in addresses]
    assert (pages.settings().stripes, table.settings().stripes) == (4, None)
    with pytest.raises(quorate.Rejected, match="greater"):
        list(pages.scan(start="b", stop="a"))


def test_other_tables_are_scanned_by_prefix_and_reject_ranges(table, cas):
    revisions = {key: cas.put(key, "v").revision for key in [b"a", b"ba", b"bb"]}
    del revisions[b"a"]
    assert {key: item.revision for key, _, item in cas.scan(prefix="b")} == revisions
    for listing in table.keys(start="a"), table.scan(stop=""), table.rows(start="a"):
        with pytest.raises(quorate.Rejected, match="ordered table"):
            list(listing)


def test_rows_are_whole_even_if_they_span_pages(db, table):
    pages = db.table(f"{table.name}~2", strict=True)
    for key, size in ("a", 1), ("b", 400_000), ("c", 1):
        for column in "c1", "c2", "d1", "d2":
            pages.row(key).put("f", column, "x" * size)
    for value in "old", "new":
        pages.row("c").put("g", "c", value, versions=2)
    rows = [(key, list(pages.row(key).cells())) for key in (b"a", b"b", b"c")]
    assert list(pages.rows()) == rows and list(pages.rows(start="b", limit=1)) == rows[1:2]
    assert list(pages.rows("f", column_prefix="d", stop="b")) == [(b"a", rows[0][1][2:])]
    assert list(pages.rows("g", "c", versions=2)) == [(b"c", pages.row("c").get("g", "c", versions=2))]
