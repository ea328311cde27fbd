"""A client in another time zone is refused exactly the statements whose effect in SQLite depends on the zone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import apsw
import pytest

from dqlite_py.lib.system.time_zone import local_zone_checksum
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.direct_query import run_direct_query
from dqlite_py.sql.engine.statements import never_late
from tests.kit.collecting_runner import CollectingRunner
from tests.kit.time_zones import BERLIN, TOKYO, UTC, in_zone
from tests.sql.engine.inline_batches import run_inline_query

AT = "'2026-06-01 20:00:00'"
SCHEMA = (
    "CREATE TABLE event(at, period, zone)",
    f"INSERT INTO event VALUES ({AT}, '+1 day', 'UTC')",
    f"CREATE TABLE user(zone, created DEFAULT (datetime({AT}, 'LocalTime')))",
    "CREATE TABLE time(zone, created)",
    "CREATE TABLE source(at)",
    "CREATE TRIGGER copy AFTER INSERT ON source BEGIN INSERT INTO time VALUES (1, time(new.at, 'utc')); END",
    "CREATE TABLE indirect(at)",
    "CREATE TRIGGER relay AFTER INSERT ON indirect BEGIN INSERT INTO user(zone) VALUES (new.at); END",
    "CREATE TABLE rule(at, modifier)",
    "CREATE TABLE setting(modifier, half, until AS (date('2026-01-01', half)), CHECK (date(1, half) ISNULL))",
    "INSERT INTO setting VALUES ('LOCALTIME', 'local')",
    f"CREATE VIEW configured AS WITH c AS (SELECT 1 FROM setting WHERE time({AT}, modifier) > '19') SELECT 1 FROM c",
    "CREATE VIEW outermost AS SELECT 1 FROM configured",
    f"CREATE TABLE assembled(at DEFAULT (time({AT}, 'local' || 'time')))",
    "CREATE TRIGGER apply AFTER INSERT ON rule BEGIN INSERT INTO time VALUES (1, time(new.at, new.modifier)); END",
    "CREATE VIEW shown AS SELECT at, datetime(at, 'localtime') AS local FROM event",
    "CREATE VIEW nested AS SELECT local FROM shown",
    "CREATE VIEW evening AS WITH c AS (SELECT * FROM event WHERE time(at, 'localtime') > '19') SELECT 1 FROM c",
)
ROWS = [f"SELECT * FROM {table}" for table in ("event", "user", "time")]
ZONE_DEPENDENT = [
    (f"SELECT datetime({AT}, 'localtime')", ()),
    (f"SELECT TIME /* , */ ({AT}, '+1 day', 'UTC')", ()),
    (f';SELECT "date"({AT}, "LOCALTIME");', ()),
    (f"VALUES (julianday({AT}, ('utc')))", ()),
    (f"SELECT time({AT}, {', '.join(40 * [repr('+1 day')])}, 'utc')", ()),
    ("SELECT strftime('%H', at, 'localtime') FROM event", ()),
    ("SELECT max(unixepoch(at, 'utc')) OVER () FROM event", ()),
    ("SELECT count(*), date(at, 'localtime') FROM event GROUP BY 2", ()),
    ("SELECT time(time(at, 'localtime'), '+1 hour') FROM event", ()),
    ("SELECT time(at, ?) FROM event", ("Localtime",)),
    ("SELECT ?, time(at, ?3, ?2) FROM event", (1, b"utc", "+1 hour")),
    ("SELECT time(at, :zone) FROM event WHERE :other", {"other": 1, "zone": "utc"}),
    ("SELECT time(at, iif(period > '', 'localtime', '+0 days')) FROM event", ()),
    ("SELECT time(at, coalesce(?, '+0 days')) FROM event", ("localtime",)),
    ("WITH m(name) AS (VALUES ('localtime')) SELECT time(at, name) FROM event, m", ()),
    ("SELECT time(at, zone) FROM event", ()),
    ("SELECT time(at, half || 'time' /* , */), 1 FROM event, setting", ()),
    ("SELECT time(at, printf('%9s', modifier)) FROM event, setting", ()),
    ("SELECT time(at, ?) FROM event", ("utc\0",)),
    ("SELECT time(at, (SELECT iif(time(at, period) > '', modifier, 0) FROM setting)) FROM event", ()),
    ("UPDATE event SET at = datetime(at, zone)", ()),
    ("SELECT count(*) FROM outermost", ()),
    ("INSERT INTO assembled DEFAULT VALUES RETURNING at", ()),
    ("SELECT local FROM shown", ()),
    ("SELECT * FROM nested", ()),
    ("SELECT count(*) FROM evening", ()),
    ("UPDATE event SET at = datetime(at, 'localtime')", ()),
    ("DELETE FROM event RETURNING time(at, ?)", ("utc",)),
    ("INSERT INTO user(zone) VALUES ('x')", ()),
    ("INSERT INTO user DEFAULT VALUES", ()),
    (f"INSERT INTO source VALUES ({AT})", ()),
    ("INSERT INTO indirect VALUES (1)", ()),
    (f"INSERT INTO rule VALUES ({AT}, ?)", ("localtime",)),
]
ZONE_INDEPENDENT = [
    (f"INSERT INTO user(zone, created) VALUES ('UTC', datetime({AT}))", ()),
    (f"INSERT INTO user(zone, created) VALUES (?, datetime({AT}, ?))", ("UTC", "+1 day")),
    (f"INSERT INTO time(zone, created) VALUES ('UTC', datetime({AT}))", ()),
    ("SELECT date(at), 'localtime', strftime('utc', at) FROM event WHERE zone = 'UTC'", ()),
    ("SELECT date(at, '-' || ? || ' days'), date(at, printf('%d days', 2)) FROM event WHERE zone = ?", (3, "UTC")),
    ("SELECT date(at, period) FROM event", ()),
    ("SELECT 'date(at, ''localtime'')' -- date(at, 'localtime')", ()),
    ("SELECT datetime('now', 'utc') = datetime('now')", ()),
    ("SELECT at FROM shown", ()),
    ("DELETE FROM source", ()),
    ("SELECT date(at, period) FROM event WHERE zone = 'UTC' GROUP BY date(at, period)", ()),
    ("WITH a AS (SELECT 1), time(b, c) AS (SELECT 1, 2) SELECT CAST(c AS time(3, 4)) FROM time", ()),
    (f"UPDATE setting SET modifier = date({AT})", ()),
    ("CREATE TABLE other(at DEFAULT (datetime('now', 'localtime')))", ()),
    ("CREATE VIEW other AS SELECT date('now', 'localtime')", ()),
    ("CREATE TRIGGER other AFTER DELETE ON event BEGIN SELECT date('now', 'localtime'); END", ()),
    ("ALTER TABLE source ADD COLUMN other", ()),
    ("DROP VIEW nested", ()),
]

with in_zone(TOKYO):
    IN_TOKYO = ConnectionState(time_zone=local_zone_checksum())


@pytest.fixture
def server() -> Iterator[apsw.Connection]:
    """A connection in Berlin, whose schema a client in Tokyo has created."""
    with in_zone(BERLIN), closing(apsw.Connection(":memory:")) as connection:
        connection.execute("BEGIN")
        for sql in SCHEMA:
            run(connection, sql)
        yield connection


def run(connection: apsw.Connection, sql: str, *runs: Any, state: ConnectionState = IN_TOKYO) -> list[Any]:
    return CollectingRunner(connection, is_late=never_late, state=state).run(sql, runs).rows


def effect_in_sqlite(zone: str, sql: str, values: Any) -> list[Any]:
    # The server's SQLite is the reference, because older versions apply 'utc' to 'now' too.
    with in_zone(zone), closing(apsw.Connection(":memory:")) as reference:
        reference.execute(";".join(SCHEMA))
        return [reference.execute(sql, values).fetchall(), *(reference.execute(one).fetchall() for one in ROWS)]


def assert_refused(connection: apsw.Connection, sql: str, *runs: Any) -> None:
    with pytest.raises(StatementError, match=r"'localtime'.*TZ") as caught:
        run(connection, sql, *runs)
    assert caught.value.code == apsw.SQLITE_ERROR


@pytest.mark.parametrize(("sql", "values"), ZONE_DEPENDENT)
def test_a_statement_that_depends_on_the_zone_runs_only_in_the_servers_zone(
    server: apsw.Connection, sql: str, values: Any
) -> None:
    expected = effect_in_sqlite(BERLIN, sql, values)
    assert expected != effect_in_sqlite(TOKYO, sql, values)
    assert_refused(server, sql, values)
    rows = run(server, sql, values, state=ConnectionState(time_zone=local_zone_checksum()))
    assert [rows, *(run(server, one) for one in ROWS)] == expected
    assert_refused(server, sql, values)  # although it is now cached


@pytest.mark.parametrize(("sql", "values"), ZONE_INDEPENDENT)
def test_other_statements_have_the_clients_result(server: apsw.Connection, sql: str, values: Any) -> None:
    effect = [run(server, sql, values), *(run(server, one) for one in ROWS)]
    assert effect == effect_in_sqlite(TOKYO, sql, values) == effect_in_sqlite(UTC, sql, values)


def test_a_client_without_a_zone_gets_only_one_that_the_operator_has_set(
    server: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(server, "SELECT local FROM shown", state=ConnectionState()) == [("2026-06-01 22:00:00",)]
    with monkeypatch.context() as patch:
        patch.delenv("TZ")
        with pytest.raises(StatementError, match="sets TZ"):
            run(server, "SELECT local FROM shown", state=ConnectionState())
        assert run_direct_query(server, "SELECT local FROM shown", ()) is None


def test_a_computed_modifier_in_a_trigger_is_refused_because_it_cannot_be_checked(server: apsw.Connection) -> None:
    with pytest.raises(StatementError, match="' days'"):
        run(server, f"INSERT INTO rule VALUES ({AT}, '+1 hour')")


def test_a_checked_modifier_keeps_the_column_names_and_error_offsets(server: apsw.Connection) -> None:
    runner, sql = CollectingRunner(server, is_late=never_late, state=IN_TOKYO), "SELECT date(at, period) FROM event"
    assert runner.run(sql).columns == runner.run(f"EXPLAIN COLUMNS {sql}").columns == [("date(at, period)", "")]
    with pytest.raises(StatementError) as caught:
        runner.run(f"{sql} WHERE missing")
    assert caught.value.offset == len(f"{sql} WHERE ")
    assert run_direct_query(server, "SELECT time(at, zone) FROM event", (), IN_TOKYO) is None


def test_djangos_functions_may_get_the_name_of_a_zone(server: apsw.Connection) -> None:
    sql = "SELECT django_datetime_cast_date(at, ?, 'UTC'), strftime('%Y', at), date(at) FROM event"
    assert run(server, sql, ("UTC",)) == [("2026-06-01", "2026", "2026-06-01")]


def test_a_table_is_not_created_from_a_query_that_depends_on_the_zone(server: apsw.Connection) -> None:
    assert_refused(server, "CREATE TABLE copied AS SELECT * FROM shown")
    assert_refused(server, "CREATE TABLE copied AS SELECT time(at, zone) FROM event")


def test_a_later_parameter_set_refuses_all(server: apsw.Connection) -> None:
    assert_refused(server, f"INSERT INTO time VALUES (1, date({AT}, ?))", ("+1 day",), ("utc",))
    assert run(server, "SELECT * FROM time") == []


@pytest.mark.parametrize("values", [(), ("+1 day", 2), {"other": 1}])
def test_wrong_parameters_keep_their_error(server: apsw.Connection, values: Any) -> None:
    run(server, "SELECT date('now', :offset)", {"offset": "+1 day"})
    with pytest.raises(StatementError) as caught:
        run(server, "SELECT date('now', :offset)", values)
    assert caught.value.code == apsw.SQLITE_RANGE


def test_the_verdict_follows_the_schema(server: apsw.Connection) -> None:
    for default in ("1", "(date('now', 'localtime'))", "2", "(date('now', 'u' || 'tc'))"):
        run(server, f"CREATE TABLE changing(at DEFAULT {default})")
        if default.isdigit():
            assert run(server, "INSERT INTO changing DEFAULT VALUES RETURNING at") == [(int(default),)]
        else:
            assert_refused(server, "INSERT INTO changing DEFAULT VALUES RETURNING at")
        run(server, "DROP TABLE changing")


def test_a_direct_query_notices_a_new_view(server: apsw.Connection) -> None:
    assert run_direct_query(server, "SELECT * FROM time", (), IN_TOKYO) is not None
    server.execute("DROP TABLE time; CREATE VIEW time AS SELECT * FROM shown")
    assert run_direct_query(server, "SELECT * FROM time", (), IN_TOKYO) is None


def test_an_inline_query_is_examined_once_and_its_parameters_each_time(server: apsw.Connection) -> None:
    sql = "SELECT time(at, ?) FROM event"
    assert run_inline_query(server, sql, ("+1 hour",), IN_TOKYO).rows == [("21:00:00",)]
    calls = Authorizer.for_connection(server).call_count
    assert run_inline_query(server, sql, ("localtime",), IN_TOKYO) is None
    assert run_inline_query(server, sql, ("+2 hours",), IN_TOKYO).rows == [("22:00:00",)]
    assert Authorizer.for_connection(server).call_count == calls
