"""Fixtures. `tests/it/python.rs` installs the package and passes the options."""

import uuid
from contextlib import closing

import pytest
from support import Cluster, FaultProxy

import quorate


def pytest_addoption(parser):
    parser.addoption("--program", required=True, help="the absolute path of the quorate binary")
    parser.addoption("--base-port", required=True, type=int, help="the first of 100 free ports")


@pytest.fixture(scope="session")
def cluster(pytestconfig, tmp_path_factory):
    options = pytestconfig.option
    with closing(Cluster(options.program, options.base_port, tmp_path_factory.mktemp("cluster"))) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture
def db(cluster):
    cluster.recover()
    with quorate.Client(cluster.urls, token=cluster.token) as client:
        yield client


@pytest.fixture
def table(db):
    return db.table(uuid.uuid4().hex, strict=True)


@pytest.fixture
def cas(db):
    return db.table(uuid.uuid4().hex + ".cas")


@pytest.fixture
def proxy(cluster, db):
    with closing(FaultProxy(cluster)) as proxy:
        yield proxy
