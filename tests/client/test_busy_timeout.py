"""The driver's busy timeout: its settings, its pragma, and its retries."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py import client
from dqlite_py.pb import sql_pb2
from dqlite_py.replica.write.write_queue import database_locked_error
from dqlite_py.sql.session import writes
from tests.client.single_table import DriverAndFake, connect_with_table, count
from tests.kit.clients.sql_drivers import Driver
from tests.kit.fakes.sql_database import FakeDatabase


def lock_database(monkeypatch: pytest.MonkeyPatch, attempts: range) -> list[int]:
    """Refuse the given attempts to write, each after its busy timeout of simulated time.

    Return a list that receives the busy timeouts of the refused attempts.
    """
    execute, waits_ms, numbers = FakeDatabase.execute, [], iter(range(1000))

    def refuse(database: FakeDatabase, request: sql_pb2.ExecuteRequest) -> sql_pb2.ExecuteResponse:
        if next(numbers) not in attempts:
            return execute(database, request)
        waits_ms.append(request.connection.busy_timeout_ms)
        raise database_locked_error()

    monkeypatch.setattr(FakeDatabase, "execute", refuse)
    monkeypatch.setattr(writes, "time", SimpleNamespace(monotonic=lambda: sum(waits_ms) / 1000))
    return waits_ms


def test_the_pragma_reads_and_sets_the_timeout(driver: Driver) -> None:
    connection = driver.connect(timeout=0.25)
    cursor = connection.execute("PRAGMA busy_timeout")
    assert (cursor.description[0][0], cursor.fetchall()) == ("timeout", [(250,)])
    cases = {"= 60000": 60000, "= -5": 0, "(7)": 7, "= soon": 0, "= '12'": 12, "= 1.9": 1, "= 0x10": 16}
    for value, expected in (cases | {"= 99999999999": 0, "= +3": 3}).items():
        if driver.kind == "sqlite3":  # for an invalid value, SQLite 3.40 sets 0, and 3.54 keeps the timeout
            connection.execute("PRAGMA busy_timeout = 0")
        assert connection.execute(f"PRAGMA main.busy_timeout {value}").fetchall() == [(expected,)]
    connection.executescript("CREATE TABLE t(a); PRAGMA busy_timeout = 40; INSERT INTO t VALUES (1)")
    assert connection.execute("PRAGMA busy_timeout").fetchall() == [(40,)]


@pytest.mark.parametrize(
    ("settings", "expected_ms"),
    [
        ({"timeout": 0}, [0]),
        ({"timeout": 7}, [3500] * 2),
        ({"busy_timeout_s": 0.5}, [500]),
        ({}, [5000] * 6),
    ],
)
def test_a_write_waits_for_its_busy_timeout_in_total(
    own: DriverAndFake, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any], expected_ms: list[int]
) -> None:
    connection = connect_with_table(own, autocommit=True, **settings)
    waits_ms = lock_database(monkeypatch, range(1000))
    with pytest.raises(client.OperationalError) as caught:
        connection.execute("INSERT INTO t DEFAULT VALUES")
    assert (type(caught.value), str(caught.value)) == (client.OperationalError, "database is locked")
    assert caught.value.sqlite_errorname == "SQLITE_BUSY"
    assert waits_ms == expected_ms


def test_a_lock_does_not_hide_that_an_earlier_attempt_was_committed(
    own: DriverAndFake, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection, fake = connect_with_table(own, autocommit=True, timeout=0, timeout_s=60), own[1]
    with monkeypatch.context() as patch:
        lock_database(patch, range(1, 3))
        fake.fail_next("Execute", done=True)
        assert connection.execute("INSERT INTO t DEFAULT VALUES").lastrowid == 1
    connection = own[0].connect(autocommit=True, timeout=0, timeout_s=0.5)
    lock_database(monkeypatch, range(1, 1000))
    fake.fail_next("Execute", done=True)
    with pytest.raises(client.OutcomeUnknown):
        connection.execute("INSERT INTO t DEFAULT VALUES")
    assert count(connection) == 2
