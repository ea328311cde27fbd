"""A connection to a fake service that has one table."""

from __future__ import annotations

from typing import Any

from tests.kit.clients.sql_drivers import Driver
from tests.kit.fakes.sql import FakeSql

DriverAndFake = tuple[Driver, FakeSql]


def connect_with_table(own: DriverAndFake, **settings: Any) -> Any:
    if "timeout_s" in settings:
        own[0].connect().close()  # creating the database may take longer than that timeout
    connection = own[0].connect(**settings)
    connection.executescript("CREATE TABLE t (a INTEGER PRIMARY KEY)")
    return connection


def count(connection: Any) -> int:
    return connection.execute("SELECT count(*) FROM t").fetchone()[0]  # type: ignore[no-any-return]
