"""Names with several addresses, nodes that fail in different ways, and credentials that change."""

import itertools
import os
import shutil
import socket
import threading
import types
from contextlib import ExitStack, closing, nullcontext

import pytest
from support import DEADLINE, FaultProxy, error_body, respond, wait_for

import quorate
from quorate import _balancer, _credentials


@pytest.fixture(autouse=True)
def first_address_first(monkeypatch):
    monkeypatch.setattr(_balancer, "RANDOM", types.SimpleNamespace(random=lambda: 0, sample=lambda items, _: items))


@pytest.fixture
def dns(monkeypatch):
    """Returns a map from names to lists of IP addresses, or to functions that return one."""
    names = {}
    resolve = socket.getaddrinfo

    def getaddrinfo(name, *arguments, **options):
        ips = names.get(name, [name])
        return [entry for ip in (ips() if callable(ips) else ips) for entry in resolve(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return names


@pytest.fixture
def proxies(cluster, connect, db, dns):
    """Returns three proxies at the addresses of one name. The client of the last one has that name as its URL."""
    ips = dns["localhost"] = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    with ExitStack() as stack:
        first = stack.enter_context(closing(FaultProxy(cluster, connect, ips[0])))
        others = [FaultProxy(cluster, connect, ip, first.server_port) for ip in ips[1:]]
        yield [first, *(stack.enter_context(closing(proxy)) for proxy in others)]


def counts(proxies):
    return [len(proxy.bodies) for proxy in proxies]


def test_name_with_dead_addresses_is_served_and_verified(cluster, connect, dns, table):
    """The dead addresses drop packets, accept but never answer, or refuse. More hang than a timeout has attempts."""
    port = int(cluster.tls_urls[0].rpartition(":")[2])
    dns["kv.test"] = dns["other.test"] = [f"127.0.0.{number}" for number in range(2, 7)] + ["::ffff:127.0.0.1"]
    options = {"ca": cluster.directory / "certs/ca.crt", "token": cluster.token}
    with ExitStack() as stack:
        for ip in dns["kv.test"][:4]:
            stack.enter_context(socket.create_server((ip, port), backlog=0))
        for ip in dns["kv.test"][:2]:
            # Linux ignores further connections once the backlog is full.
            stack.enter_context(socket.create_connection((ip, port)))
        db = connect(f"https://kv.test:{port}", **options)
        db.table(table.name).put("k", "v")
        assert [it.failed_at is None for it in db._transport.balancer.addresses()] == [False] * 5 + [True]
    dns["other.test"] = ["127.0.0.1"]
    with pytest.raises(quorate.Rejected, match="Hostname mismatch"):
        connect(f"https://other.test:{port}", **options).table(table.name).get("k")


def test_node_with_a_bad_certificate_is_skipped(cluster, connect, table):
    urls = [cluster.tls_urls[0].replace("127.0.0.1", "[::ffff:127.0.0.1]"), cluster.tls_urls[1]]
    db = connect(urls, ca=cluster.directory / "certs/ca.crt", token=cluster.token)
    db.table(table.name).put("k", "v")
    assert [it.failed_at is None for it in db._transport.balancer.addresses()] == [False, True]


NODE_FAULTS = {
    "no response": lambda _: None,
    "not ready": respond(503, error_body("not_ready", True)),
    "uninitialized": respond(503, error_body("uninitialized", True)),
    "full disk": respond(507, error_body("disk_full", True)),
    "unknown token": respond(401, error_body("not_authenticated", False)),
    "missing grant or host name": respond(403, error_body("not_allowed", False)),
    "unknown method": respond(405, error_body("no_such_method", False)),
    "maintenance": respond(503, "", {"Retry-After": "3600"}),
    "other server": respond(404, ""),
    "other server that accepts anything": respond(200, "", {"Content-Type": "text/html"}),
}


def test_node_that_fails_alone_gets_only_one_request(cluster, connect, proxies, table):
    for name, proxies[0].default in NODE_FAULTS.items():
        for is_batch in False, True:
            proxies[0].bodies.clear()
            db = connect(proxies[-1].url, token=cluster.token)
            if is_batch:
                with db.batch() as batch:
                    batch.put(db.table(table.name), name, "v")
            db.table(table.name).put(name, "v")
            db.table(table.name).put(name, "v")
            assert len(proxies[0].bodies) == 1, name


def test_operation_that_one_node_denies_is_sent_to_another(proxies, table):
    db = proxies[-1].db
    proxies[0].default = respond(200, [error_body("not_allowed", False)])
    for _ in range(2):
        with db.batch() as batch:
            batch.put(db.table(table.name), "k", "v")
    assert counts(proxies) == [1, 2, 0]


def test_write_that_is_not_retried_still_moves_the_client(proxies, table):
    row = proxies[-1].db.table(table.name).row("k")
    proxies[0].default = lambda _: None
    with pytest.raises(quorate.Indeterminate):
        row.delete()
    assert row.delete() == 0


def test_fault_of_the_request_marks_no_node(proxies, table, cas):
    db = proxies[-1].db
    with pytest.raises(quorate.Rejected):
        db.table(table.name).put("k" * 2000, "v")
    with pytest.raises(quorate.ConditionFailed):
        db.table(cas.name).put("k", "v", if_present=True)
    assert counts(proxies) == [2, 0, 0]
    proxies[0].default = proxies[1].default = NODE_FAULTS["missing grant or host name"]
    proxies[2].default = NODE_FAULTS["not ready"]
    for _ in range(2):
        with pytest.raises(quorate.AccessDenied):
            db.table(table.name).get("k")
    assert counts(proxies) == [4, 2, 1]


def test_failed_address_returns_once_a_probe_succeeds(monkeypatch, proxies, table):
    for name in "ROTATION_INTERVAL", "MAINTENANCE_INTERVAL", "PROBE_DELAY_MIN":
        monkeypatch.setattr(_balancer, name, 0)
    remote = proxies[-1].db.table(table.name)
    healthy = proxies[0].default
    failures = []
    proxies[0].default = lambda _: failures.append(None)

    def after_get(condition):
        return lambda: remote.get("k") is not None and condition()

    wait_for(after_get(lambda: len(failures) > 3))
    assert len(proxies[0].bodies) == 1
    proxies[0].default = healthy
    wait_for(after_get(lambda: len(proxies[0].bodies) > 1))


def test_name_is_resolved_again_and_outlasts_its_resolver(monkeypatch, proxies, dns, table):
    monkeypatch.setattr(_balancer, "LOOKUP_INTERVAL_MIN", 0)
    monkeypatch.setattr(_balancer, "MAINTENANCE_INTERVAL", 0)
    remote = proxies[-1].db.table(table.name)
    dns["localhost"] = ["127.0.0.2"]
    remote.put("k", "v")
    proxies[0].default = NODE_FAULTS["other server"]
    dns["localhost"] = ["127.0.0.3"]
    assert remote.get("k") and counts(proxies) == [2, 1, 0]

    monkeypatch.setattr(_balancer, "LOOKUP_INTERVAL", 0)
    dns["localhost"] = ["127.0.0.4"]
    wait_for(lambda: remote.get("k") and proxies[2].bodies)

    lookups = []
    may_fail = threading.Event()

    def fail():
        lookups.append(None)
        may_fail.wait(DEADLINE)
        raise socket.gaierror("injected")

    dns["localhost"] = fail
    wait_for(lambda: remote.get("k") and lookups)
    assert remote.get("k") and len(lookups) == 1
    may_fail.set()
    wait_for(lambda: remote.get("k") and len(lookups) > 1)
    with pytest.raises(quorate.Unavailable, match="failed to resolve .*injected"):
        proxies[1].db.table(table.name, timeout=5).put("k", "v")


def test_name_is_resolved_even_if_no_thread_can_start(monkeypatch, cluster, dns):
    def fail(_):
        raise RuntimeError("can't start new thread")

    cluster.recover()
    dns["localhost"] = ["127.0.0.1"]
    monkeypatch.setattr(threading.Thread, "start", fail)
    with quorate.Client(cluster.urls[0].replace("127.0.0.1", "localhost"), token=cluster.token) as db:
        assert not db.table("t").get("absent")


def test_replaced_token_is_used_after_a_denial(monkeypatch, cluster, connect, table, tmp_path):
    monkeypatch.setattr(_credentials, "RELOAD_INTERVAL", 3600)
    file = tmp_path / "token"
    for options in {"token_file": file}, {"token": lambda: file.read_text().strip()}:
        file.write_text(cluster.token + "0\n")
        remote = connect(cluster.urls, **options).table(table.name)
        with pytest.raises(quorate.AccessDenied):
            remote.put("k", "v")
        file.write_text(cluster.token + "\n")
        remote.put("k", "v")


def test_token_is_reloaded_without_a_denial_and_kept_while_its_file_is_missing(monkeypatch, cluster, connect, table):
    monkeypatch.setattr(_credentials, "RELOAD_INTERVAL", 0)
    file = cluster.directory / "token"
    file.write_text(cluster.token)
    remote = connect(cluster.urls, token_file=file).table(table.name)
    for change in file.unlink, file.touch:
        change()
        remote.put("k", "v")
    file.write_text(cluster.token + "0")
    with pytest.raises(quorate.AccessDenied):
        remote.put("k", "v")


def test_replaced_certificates_are_used(monkeypatch, cluster, connect, table, tmp_path):
    def install(directory, source, *suffixes):
        for suffix in suffixes:
            shutil.copy(directory / f"{source}.{suffix}", tmp_path / "new")
            os.replace(tmp_path / "new", tmp_path / f"{'ca' if source == 'ca' else 'app'}.{suffix}")

    ours = cluster.directory / "certs"
    foreign = tmp_path / "foreign"
    for arguments in "ca", "client app":
        cluster.run(f"cert --dir {foreign} {arguments}")
    cluster.run("cert --dir certs client other --force")
    install(foreign, "ca", "crt")
    install(foreign, "app", "crt", "key")
    db = connect(cluster.tls_urls, ca=tmp_path / "ca.crt", certificate=tmp_path / "app.crt", key=tmp_path / "app.key")
    remote = db.table(table.name)
    with pytest.raises(quorate.Rejected, match="certificate verify failed"):
        remote.get("k")
    install(ours, "ca", "crt")
    with pytest.raises(quorate.AccessDenied, match="check the client certificate"):
        remote.get("k")
    monkeypatch.setattr(_credentials, "RELOAD_INTERVAL", 0)
    install(ours, "app", "crt", "key")
    remote.put("k", "v")
    # Half of a new pair changes nothing, and the whole pair replaces the open connection.
    install(ours, "other", "crt")
    remote.put("k", "v")
    install(ours, "other", "key")
    with pytest.raises(quorate.AccessDenied, match="other"):
        remote.put("k", "v")


@pytest.mark.parametrize("discover", [True, False])
def test_client_survives_its_only_url_if_it_discovers_members(cluster, connect, table, discover):
    db = connect(cluster.tls_urls[0], ca=cluster.directory / "certs/ca.crt", token=cluster.token, discover=discover)
    hosts = lambda: {host.url for host in db._transport.balancer.hosts}  # noqa: E731
    db.table(table.name).put("k", "v")
    wait_for(lambda: db.table(table.name).get("k") and hosts() == set(cluster.tls_urls[: 3 if discover else 1]))
    cluster.kill(0)
    with nullcontext() if discover else pytest.raises(quorate.Error):
        db.table(table.name).put("k", "w")


def test_discovered_members_are_used_only_while_the_given_url_fails(monkeypatch, cluster, connect, table):
    # This order makes the last address the best of equals.
    draws = itertools.count(0, -1)
    monkeypatch.setattr(_balancer.RANDOM, "random", lambda: next(draws))
    monkeypatch.setattr(_balancer, "MAINTENANCE_INTERVAL", 0)
    monkeypatch.setattr(_balancer, "ROTATION_INTERVAL", 0)
    db = connect(cluster.tls_urls[0], ca=cluster.directory / "certs/ca.crt", token=cluster.token)
    balancer = db._transport.balancer
    db.table(table.name).put("k", "v")
    wait_for(lambda: db.table(table.name).get("k") and len(balancer.hosts) == 3)
    used = lambda: db.table(table.name).get("k") and balancer._current  # noqa: E731
    given = used()
    assert given.host.url == cluster.tls_urls[0]
    given.mark_failed()
    assert used() is not given
    wait_for(lambda: used() is given)


def test_member_is_dropped_once_its_url_is_no_longer_listed(monkeypatch, cluster, connect, table):
    monkeypatch.setattr(_balancer, "MAINTENANCE_INTERVAL", 0)
    monkeypatch.setattr(_balancer, "LOOKUP_INTERVAL", 0)
    db = connect(cluster.tls_urls[0], ca=cluster.directory / "certs/ca.crt", token=cluster.token)
    balancer = db._transport.balancer
    db.table(table.name).put("k", "v")
    wait_for(lambda: db.table(table.name).get("k") and len(balancer.hosts) == 3)
    [dropped] = next(host for host in balancer.hosts if host.url == cluster.tls_urls[2]).addresses

    async def ask(*_):
        nodes = [{"url": cluster.tls_urls[0]}, {"url": None}]
        return types.SimpleNamespace(status=200, json=lambda: {"nodes": nodes})

    monkeypatch.setattr(_balancer.Address, "ask", ask)
    wait_for(lambda: db.table(table.name).get("k") and len(balancer.hosts) == 1)
    # A request that was in flight succeeds.
    balancer._current = dropped
    dropped.mark_healthy()
    db.table(table.name).get("k")
    assert balancer._current is not dropped


def test_removed_member_that_lists_only_itself_is_outvoted(monkeypatch, connect):
    balancer = connect("https://127.0.0.1:1")._transport.balancer
    urls = [f"https://127.0.0.1:{port}" for port in (2, 3, 4)]
    balancer._members = {url: _balancer.Host(url, balancer._runtime, is_discovered=True) for url in urls}
    balancer.hosts = [*balancer._members.values()]

    async def ask(address, *_):
        listed = urls[:1] if address.host.url == urls[0] else urls[1:]
        return types.SimpleNamespace(json=lambda: {"nodes": [{"url": url} for url in listed]})

    monkeypatch.setattr(_balancer.Address, "ask", ask)
    _balancer.run(balancer._discover(balancer.addresses()))
    assert [host.url for host in balancer.hosts] == urls[1:]
