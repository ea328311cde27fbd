"""Adapters and ``__conform__`` apply to parameters exactly as in sqlite3."""

from __future__ import annotations

import enum
import sqlite3
from contextlib import closing

import pytest

from harness.embedded import node


class Text(str):
    __slots__ = ()


class Number(int):
    def __int__(self):
        return 0


class Colour(enum.IntEnum):
    RED = 5


class Conforming(str):
    __slots__ = ()

    def __conform__(self, protocol):
        assert protocol is sqlite3.PrepareProtocol
        if self == "refuses":
            raise TypeError
        return None if self == "declines" else len(self)


VALUES = (
    *("a", 4, 1.5, b"b", bytearray(b"c"), memoryview(b"d"), True, None),
    *(Text("e"), Number(6), Colour.RED, *map(Conforming, ("conforms", "declines", "refuses"))),
)
KINDS = tuple(dict.fromkeys(map(type, VALUES)))


@pytest.fixture(autouse=True)
def registry():
    before = dict(sqlite3.adapters)
    yield
    sqlite3.adapters.clear()
    sqlite3.adapters.update(before)


def bound(connection):
    """Return the value and type that SQLite receives for each value, by position and by name."""
    return [
        connection.execute(sql, parameters).fetchall()
        for value in VALUES
        for sql, parameters in (
            ("SELECT ?1, typeof(?1)", (value,)),
            ("SELECT :v, typeof(:v)", {"v": value, "unused": 0}),
        )
    ]


def assert_binds_as_sqlite3(connection):
    with closing(sqlite3.connect(":memory:")) as model:
        assert bound(connection) == bound(model)
        for kind in KINDS:  # each is registered after the statements have been used
            calls = []

            def adapter(_value, kind=kind, calls=calls):
                calls.append(kind)
                return f"adapted {kind.__name__}" if kind is not float else None

            sqlite3.register_adapter(kind, adapter)
            expected, expected_calls = bound(model), len(calls)
            assert bound(connection) == expected, kind
            assert len(calls) == 2 * expected_calls > 0, kind


def test_every_type_is_adapted_once_and_by_its_exact_type(driver):
    assert_binds_as_sqlite3(driver.connect())


def test_writes_are_adapted(driver):
    connection = driver.connect()
    connection.execute("CREATE TABLE t(a)")
    sqlite3.register_adapter(str, str.strip)
    connection.execute("INSERT INTO t VALUES (?)", (" a ",))
    connection.executemany("INSERT INTO t VALUES (:a)", [{"a": " b "}, {"a": " c "}])
    assert connection.execute("SELECT a FROM t").fetchall() == [("a",), ("b",), ("c",)]


def test_an_adapter_that_raises_leaves_the_transaction_open(driver):
    connection = driver.connect()
    connection.execute("CREATE TABLE t(a)")
    connection.execute("INSERT INTO t VALUES (1)")
    sqlite3.register_adapter(str, int)
    with pytest.raises(ValueError, match="invalid literal"):
        connection.execute("INSERT INTO t VALUES (?)", ("x",))
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]


def test_adapters_do_not_apply_to_the_positions_in_a_blob(driver):
    connection = driver.connect()
    connection.execute("CREATE TABLE t(a)")
    connection.execute("INSERT INTO t VALUES (x'010203')")
    sqlite3.register_adapter(int, lambda number: number + 1)
    blob = connection.blobopen("t", "a", 1)
    assert blob.read(2) == b"\1\2"
    blob.close()


@pytest.mark.process
def test_reads_in_the_thread_of_an_embedding_application_are_adapted(tmp_path):
    with node(tmp_path) as member, closing(member.connect("app", create=True)) as connection:
        assert_binds_as_sqlite3(connection)
        connection.create_function("same", 1, lambda value: value)
        assert connection.execute("SELECT same(?)", (1,)).fetchall() == [("adapted int",)]
