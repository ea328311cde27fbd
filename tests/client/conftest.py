"""Fixtures that give each driver test a fresh database, through each interface of the driver."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.clients.sql_drivers import Driver, sqlite3_driver
from tests.kit.fakes.sql import FakeSql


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
