"""'localtime' gives the result of sqlite3 in the program's zone, or an error, on each path to a server."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from harness.processes import Cluster
from tests.kit.clients.sql_drivers import Driver, Opener
from tests.kit.time_zones import BERLIN, LAGOS, TOKYO, UTC, in_zone
from tests.server.api.hrana.hrana_client import HranaStream

pytestmark = pytest.mark.process

AT = "2026-06-01 20:00:00"
QUERY = f"SELECT datetime('{AT}', 'localtime')"
CONVERT = f"SELECT datetime('{AT}', ?)"
INSERT = f"INSERT INTO log VALUES (datetime('{AT}', ?)) RETURNING at"
SCHEMA = f"CREATE TABLE log(at DEFAULT (datetime('{AT}', 'localtime'))); CREATE VIEW shown AS {QUERY}"
REFUSAL = "'localtime'.*TZ"
_NUMBERS = count()


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    """The address of a server in Berlin."""
    with Cluster(size=1) as cluster:
        cluster.members[0].environment["TZ"] = BERLIN
        yield cluster.start().endpoints[0]


@pytest.fixture
def kind() -> str:
    return "sync"


@pytest.fixture
def connection(kind: str, endpoint: str) -> Iterator[Any]:
    with closing(Driver(kind, f"dqlite://{endpoint}/zone{next(_NUMBERS)}?create=true")) as driver:
        opened = driver.connect(isolation_level=None)
        opened.executescript(SCHEMA)
        yield opened


def after(*statements: str, sql: str) -> Callable[[Any, str], Any]:
    def run(connection: Any, modifier: str) -> Any:
        for statement in statements:
            connection.execute(statement).fetchall()
        return connection.execute(sql, (modifier,) * sql.count("?")).fetchall()[-1]

    return run


def repeated_query(connection: Any, modifier: str) -> Any:
    for _ in range(5):  # both the driver and the server move it to their fast paths
        assert connection.execute(CONVERT, ("+0 days",)).fetchall() == [(AT,)]
    return connection.execute(CONVERT, (modifier,)).fetchall()


def streamed_query(connection: Any, modifier: str) -> Any:
    sql = f"{CONVERT}, hex(zeroblob(100000))"
    connection.execute(sql, ("+0 days",)).fetchall()  # the driver remembers that the result is large
    return connection.execute(sql, (modifier,)).fetchall()[0][0]


def query_with_function(connection: Any, modifier: str) -> Any:
    connection.create_function("same", 1, lambda value: value)
    return connection.execute(f"SELECT same(datetime('{AT}', ?))", (modifier,)).fetchall()


def many_writes(connection: Any, modifier: str) -> Any:
    connection.executemany(f"INSERT INTO log VALUES (datetime('{AT}', ?))", [("+1 day",), (modifier,)])
    return connection.execute("SELECT * FROM log").fetchall()


def script(connection: Any, modifier: str) -> Any:
    connection.executescript(f"DELETE FROM log; INSERT INTO log VALUES (datetime('{AT}', '{modifier}'))")
    return connection.execute("SELECT * FROM log").fetchall()


PATHS = {
    "read": after(sql=CONVERT),
    "inline": repeated_query,
    "query": streamed_query,
    "view": after(sql="SELECT * FROM shown"),
    "function": query_with_function,
    "snapshot": after("BEGIN", "SELECT * FROM log", sql=CONVERT),
    "execute": after(sql=INSERT),
    "default": after(sql="INSERT INTO log DEFAULT VALUES RETURNING at"),
    "transact": after("BEGIN IMMEDIATE", "DELETE FROM log", sql=INSERT),
    "upgrade": after("BEGIN", "SELECT * FROM log", sql=INSERT),
    "temporary": after(f"CREATE TEMP VIEW own AS {QUERY}", sql="SELECT * FROM own"),
    "many": many_writes,
    "script": script,
}


def in_sqlite3(path: Callable[[Any, str], Any], modifier: str) -> Any:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as reference:
        reference.executescript(SCHEMA)
        return path(reference, modifier)


@pytest.mark.parametrize(("kind", "modifier"), [("sync", "localtime"), ("asyncio", "UTC")])
@pytest.mark.parametrize("path", PATHS)
def test_a_program_in_the_servers_zone_gets_the_result_of_sqlite3(connection: Any, path: str, modifier: str) -> None:
    with in_zone(BERLIN):
        assert PATHS[path](connection, modifier) == in_sqlite3(PATHS[path], modifier)


@pytest.mark.parametrize(("kind", "zone", "modifier"), [("sync", LAGOS, "UTC"), ("asyncio", UTC, "localtime")])
@pytest.mark.parametrize("path", PATHS)
def test_a_program_in_another_zone_gets_an_error(connection: Any, path: str, zone: str, modifier: str) -> None:
    with in_zone(zone), pytest.raises(sqlite3.OperationalError, match=REFUSAL):
        PATHS[path](connection, modifier)


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_a_connection_follows_the_programs_zone_and_survives_the_error(connection: Any, begin: str) -> None:
    connection.execute(begin)
    for _ in range(3):
        with in_zone(BERLIN):
            assert connection.execute(QUERY).fetchall() == [("2026-06-01 22:00:00",)]
        with in_zone(TOKYO), pytest.raises(sqlite3.OperationalError, match=REFUSAL):
            connection.execute(QUERY)
    assert connection.in_transaction == begin.startswith("BEGIN")


@pytest.mark.parametrize("zone", [TOKYO, BERLIN])
def test_a_member_inside_the_program_has_its_zone(connect: Opener, zone: str) -> None:
    inside = connect(isolation_level=None)
    inside.executescript(SCHEMA)
    with in_zone(zone):
        for path in (PATHS["read"], PATHS["execute"]):
            assert path(inside, "localtime") == in_sqlite3(path, "localtime")


def test_a_hrana_client_has_the_zone_that_the_operator_has_set(connection: Any, endpoint: str) -> None:
    stream = HranaStream([endpoint], connection.session.settings.database)
    assert stream.rows(QUERY) == [("2026-06-01 22:00:00",)]


def assert_result_only_in_berlin(arguments: list[str], directory: Path) -> None:
    def run(zone: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "dqlite_py", *arguments]
        with in_zone(zone):
            return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=100, check=False)

    same, other = run(BERLIN), run(TOKYO)
    assert "2026-06-01 22:00:00" in same.stdout, same.stderr
    assert (other.returncode, "TZ" in other.stderr) == (1, True)


def test_the_shell_has_the_zone_of_its_user(endpoint: str, tmp_path: Path) -> None:
    assert_result_only_in_berlin(["sql", "shell", "--create", "--endpoints", endpoint, "-c", QUERY], tmp_path)


def test_a_redirected_program_has_its_own_zone(endpoint: str, tmp_path: Path) -> None:
    program = f"import sqlite3; print(*sqlite3.connect('app.db').execute({QUERY!r}).fetchone())"
    redirection = f"app.db=dqlite://{endpoint}/redirected?create=true"
    assert_result_only_in_berlin(["run", "--database", redirection, "--", sys.executable, "-c", program], tmp_path)
