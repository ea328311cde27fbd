"""Fixtures that give each driver test a fresh database, through each interface of the driver."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import dqlite_py
from harness.processes import addresses
from harness.products import TOKEN
from tests.kit.clients.sql_drivers import Driver, Opener, sqlite3_driver
from tests.kit.fakes.sql import FakeSql

_NUMBERS = count()


@pytest.fixture(scope="session")
def service() -> Iterator[FakeSql]:
    with FakeSql() as fake:
        yield fake


@pytest.fixture(params=["sqlite3", "sync", "asyncio"])
def driver(request: pytest.FixtureRequest, tmp_path: Path, service: FakeSql) -> Iterator[Driver]:
    """A driver (sqlite3, blocking or asyncio) with a database that only this test uses."""
    if request.param == "sqlite3":
        opened = sqlite3_driver(tmp_path)
    else:
        opened = Driver(request.param, service.url(f"test{len(service.calls)}"))
    yield opened
    opened.close()
    service.forget()


@pytest.fixture(params=["sync", "asyncio"])
def own(request: pytest.FixtureRequest) -> Iterator[tuple[Driver, FakeSql]]:
    """A driver with a private fake service, for tests that inject faults or count calls."""
    with FakeSql() as fake:
        opened = Driver(request.param, fake.url())
        yield opened, fake
        opened.close()


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[dqlite_py.Node, str]]:
    own = addresses(1, tmp_path_factory.mktemp("node"), proxied=False)[0]
    urls = {"listen_client_urls": f"http://{own.client}", "listen_peer_urls": f"http://127.0.0.1:{own.real_peer_port}"}
    node = dqlite_py.Node(str(own.data_dir), name=own.name, token=TOKEN, **urls).start()
    yield node, own.client
    node.stop()


@pytest.fixture
def url(member: tuple[dqlite_py.Node, str]) -> str:
    return f"dqlite://{member[1]}/app{next(_NUMBERS)}?create=true"


@pytest.fixture(params=["network", "embedded"])
def connect(request: pytest.FixtureRequest, member: tuple[dqlite_py.Node, str], url: str) -> Iterator[Opener]:
    name = f"inside{next(_NUMBERS)}"

    def opened(**settings: Any) -> Any:
        if request.param == "network":
            return stack.enter_context(closing(dqlite_py.connect(database=url, **settings)))
        return stack.enter_context(closing(member[0].connect(name, create=True, **settings)))

    with ExitStack() as stack:
        yield opened
