"""Fixtures. `tests/it/python.rs` installs the package and passes the options."""

import uuid
from contextlib import ExitStack, closing

import pytest
from support import Bridge, Cluster, FaultProxy

import quorate


def pytest_addoption(parser):
    parser.addoption("--program", required=True, help="the absolute path of the quorate binary")
    parser.addoption("--base-port", required=True, type=int, help="the first of 100 free ports")


def pytest_configure(config):
    config.addinivalue_line("markers", "soak: too slow for the system tier; `make soak` runs it")


@pytest.fixture(scope="session")
def cluster(pytestconfig, tmp_path_factory):
    options = pytestconfig.option
    with closing(Cluster(options.program, options.base_port, tmp_path_factory.mktemp("cluster"))) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture(params=[quorate.Client, quorate.AsyncClient], ids=["blocking", "asyncio"])
def connect(request):
    """Returns a function that creates a client of either kind, from URLs or from a `profile`."""

    def connect(*urls, profile=None, **options):
        client = request.param.from_profile(profile) if profile else request.param(*urls, **options)
        return clients.enter_context(client if request.param is quorate.Client else Bridge(client))

    with ExitStack() as clients:
        yield connect


@pytest.fixture
def db(cluster, connect):
    cluster.recover()
    return connect(cluster.urls, token=cluster.token)


@pytest.fixture
def table(db):
    return db.table(uuid.uuid4().hex, strict=True)


@pytest.fixture
def cas(db):
    return db.table(uuid.uuid4().hex + ".cas")


@pytest.fixture
def proxy(cluster, connect, db):
    with closing(FaultProxy(cluster, connect)) as proxy:
        yield proxy
