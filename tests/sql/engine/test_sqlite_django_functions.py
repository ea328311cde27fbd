"""The server's versions of Django's SQL functions give the same results, within limits."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import product
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine import server_functions
from dqlite_py.sql.engine.app_functions import AppFunctions
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.client_functions import Kind, Registration
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.direct_query import DirectQueryResult
from tests.kit.collecting_runner import CollectingRunner
from tests.kit.requirements import require_module
from tests.sql.engine.inline_batches import run_inline_query

MOMENTS = ["2026-03-29 02:30:00", "2024-12-30 23:59:59.123456", "1999-01-03", "0999-05-06 07:08:09"]
ZONES = [(None, None), ("UTC", "UTC"), ("Europe/Berlin", "UTC"), ("UTC+03:00", "UTC")]
ZONES += [("Asia/Kolkata", "America/New_York"), ("-04:30", "UTC"), ("-10", "UTC")]
DATES = ["year", "quarter", "month", "week", "day"]
TIMES = ["hour", "minute", "second"]


@pytest.fixture(scope="module")
def djangos() -> Iterator[sqlite3.Connection]:
    made = require_module("django.db.backends.sqlite3._functions")
    connection = sqlite3.connect(":memory:")
    made.register(connection)
    yield connection
    connection.close()


@pytest.fixture
def ours() -> Iterator[CollectingRunner]:
    connection = apsw.Connection(":memory:")
    yield CollectingRunner(connection, is_late=lambda: False)
    connection.close(True)


def compare(djangos: sqlite3.Connection, ours: CollectingRunner, calls: Any) -> None:
    for name, arguments in calls:
        marks = ", ".join("?" * len(arguments))
        sql = f"SELECT {name}({marks})"
        try:
            expected = djangos.execute(sql, arguments).fetchall()
        except sqlite3.OperationalError:
            continue  # the hour of a date, for example
        assert ours.run(sql, [arguments]).rows == expected, (name, arguments)


def test_extracting_parts_of_timestamps(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    parts = [*DATES, *TIMES, "week_day", "iso_week_day", "iso_year"]
    compare(djangos, ours, (("django_date_extract", pair) for pair in product(parts, MOMENTS)))
    texts = [None, "no time", *MOMENTS]
    calls = [(part, text, *zone) for part, text, zone in product(parts, texts, ZONES)]
    compare(djangos, ours, (("django_datetime_extract", one) for one in calls))
    clocks = ["10:20:30", "23:59:59.5", None, "x"]
    compare(djangos, ours, (("django_time_extract", one) for one in product(TIMES, clocks)))


def test_truncating_timestamps(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    texts = [None, "no time", *MOMENTS]
    for name, parts in (
        ("django_date_trunc", DATES),
        ("django_datetime_trunc", DATES + TIMES),
        ("django_time_trunc", TIMES),
    ):
        calls = [(part, text, *zone) for part, text, zone in product(parts, texts, ZONES)]
        compare(djangos, ours, ((name, one) for one in calls))
    for name in ("django_datetime_cast_date", "django_datetime_cast_time"):
        compare(djangos, ours, ((name, (text, *zone)) for text, zone in product(texts, ZONES)))


def test_arithmetic_with_timestamps(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    pairs = [(one, other) for one, other in product([*MOMENTS[:2], None], repeat=2)]
    compare(djangos, ours, (("django_timestamp_diff", pair) for pair in pairs))
    clocks = ["10:20:30", "23:59:59.5", None]
    compare(djangos, ours, (("django_time_diff", pair) for pair in product(clocks, repeat=2)))
    sums = product("+-", MOMENTS, [0, 1_500_000, 86_400_000_000, None])
    compare(djangos, ours, (("django_format_dtdelta", one) for one in sums))
    sums = [("+", 1_500_000, MOMENTS[0]), ("*", 1_500_000, 2), ("/", 1_500_000, 4)]
    compare(djangos, ours, (("django_format_dtdelta", one) for one in sums))


def test_texts_and_numbers(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    for name in ("lpad", "rpad"):
        calls = product(["", "añb", None], [0, 2, 7], ["xyz", "", None])
        compare(djangos, ours, ((name, one) for one in calls))
    digests = ("md5", "sha1", "sha224", "sha256", "sha384", "sha512", "reverse")
    compare(djangos, ours, ((name, (text,)) for name in digests for text in ("", "añb", None)))
    compare(djangos, ours, (("repeat", one) for one in product(["", "ab", None], [-1, 0, 3])))
    assert ours.run("SELECT lpad(x'61', 2, 'b'), reverse(x'6162')").rows == [("ba", "ba")]
    compare(djangos, ours, [("bitxor", (12, 10)), ("bitxor", (None, 1)), ("cot", (0.5,))])


def test_regular_expressions(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    patterns = ["^a.c$", "(?i)AÑ", "b+|x", r"\d{3}", r"^\w+$", "", None]
    texts = ["abc", "xañb", "4711", 4711, "Málaga", "", None]
    compare(djangos, ours, (("regexp", pair) for pair in product(patterns, texts)))
    assert ours.run("SELECT 'abc' REGEXP 'b'").rows == [(1,)]


def test_aggregates(djangos: sqlite3.Connection, ours: CollectingRunner) -> None:
    values = "WITH t(x) AS (VALUES (2), (4.5), (-1), (1e3))"
    for name in ("stddev_pop", "stddev_samp", "var_pop", "var_samp"):
        ((expected,),) = djangos.execute(f"{values} SELECT {name}(x) FROM t").fetchall()
        ((found,),) = ours.run(f"{values} SELECT {name}(x) FROM t").rows
        assert found == pytest.approx(expected, rel=1e-12)
    nothing = "WITH t(x) AS (VALUES (NULL), (5)) SELECT var_samp(x), var_pop(x), any_value(x) FROM t"
    assert ours.run(nothing).rows == [(None, 0.0, 5)]
    bits = "WITH t(x) AS (VALUES (12), (NULL), (10)) SELECT bit_and(x), bit_or(x), bit_xor(x) FROM t"
    assert ours.run(bits).rows == [(8, 14, 6)]
    ((chance, name),) = ours.run("SELECT rand(), uuidv4()").rows
    assert isinstance(chance, float)
    assert 0 <= chance < 1
    assert len(str(name)) == 32


@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("SELECT repeat('ab', 1 << 40)", "too big"),
        ("SELECT lpad('ab', 1 << 40, 'x')", "too big"),
        ("SELECT rpad('ab', 1 << 40, 'x')", "too big"),
        ("SELECT bitxor('a', 1)", "bitxor()"),
        ("SELECT var_pop('a')", "var_pop()"),
        ("SELECT django_date_extract('eon', '2026-01-01')", "'eon'"),
        ("SELECT django_datetime_cast_date('2026-01-01', 'Mars/North', 'UTC')", "'Mars/North'"),
        ("SELECT django_datetime_cast_date('2026-01-01', '../../etc/passwd', 'UTC')", "time zone"),
        ("SELECT django_datetime_cast_date('2026-01-01', 'America', 'UTC')", "time zone"),
        ("SELECT django_datetime_cast_date('2026-01-01', 'America+01', 'UTC')", "django_datetime_cast_date(): "),
        ("SELECT django_format_dtdelta('*', 'a', 1 << 40)", "only numbers"),
        ("SELECT django_format_dtdelta('*', 1 << 40, x'00')", "only numbers"),
        ("SELECT 'a' REGEXP '('", "missing )"),
        ("SELECT 'a' REGEXP '(?=a)'", "RE2"),
        ("SELECT 'a' REGEXP '" + "(?:" * 100 + "a" + "){2}" * 100 + "'", "RE2"),
        ("SELECT repeat('a', 1 << 21) REGEXP 'b'", "at most 1048576"),
        ("SELECT x'61' REGEXP 'b'", "CAST(value AS TEXT)"),
    ],
)
def test_a_failing_function_fails_only_its_statement(ours: CollectingRunner, sql: str, reason: str) -> None:
    require_module("re2")
    with pytest.raises(StatementError) as caught:
        ours.run(sql)
    assert reason in caught.value.message
    assert "/zoneinfo" not in caught.value.message  # a path on the server
    assert ours.run("SELECT 1").rows == [(1,)]


def test_a_search_ends_with_its_statement() -> None:
    require_module("re2")
    connection, searched = apsw.Connection(":memory:"), []
    late = CollectingRunner(connection, is_late=lambda: len(searched) > 3)
    connection.create_scalar_function("seen", lambda text: searched.append(text) or text, 1)
    rows = "WITH t(x) AS (VALUES (1), (2), (3), (4), (5), (6)) SELECT x FROM t"
    with pytest.raises(StatementError, match="took too long"):
        late.run(f"{rows} WHERE seen(x) REGEXP 'a'")
    assert searched == [1, 2, 3, 4]
    connection.close(True)


def test_regular_expressions_never_run_on_the_event_loop() -> None:
    connection = apsw.Connection(":memory:")
    assert run_inline_query(connection, "SELECT 'a' REGEXP 'a'", ()) is None
    assert run_inline_query(connection, "SELECT md5('a')", ()) is not None
    connection.close(True)


def test_an_application_function_of_the_same_name_overrides_for_one_query() -> None:
    connection = apsw.Connection(":memory:")
    functions = AppFunctions([Registration(Kind.SCALAR, "MD5", 1, True)], lambda *_: "mine")
    result = functions.run_query(connection, "SELECT md5('a')", (), ConnectionState())
    assert isinstance(result, DirectQueryResult)
    assert result.rows == [("mine",)]
    assert connection.execute("SELECT length(md5('a'))").fetchall() == [(32,)]
    connection.close(True)


def test_the_functions_are_not_allowed_in_a_schema() -> None:
    connection = apsw.Connection(":memory:")
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)  # as in ``connections``
    server_functions.register_functions(connection, Authorizer.for_connection(connection))
    connection.execute("CREATE TABLE t(x)")
    for sql in ("CREATE INDEX i ON t(md5(x))", "CREATE TABLE u(x, y AS (md5(x)) STORED)"):
        with pytest.raises(apsw.SQLError, match="unsafe use of md5"):
            connection.execute(sql)
    connection.close(True)
