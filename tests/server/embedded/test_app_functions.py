"""Python functions in the queries of an embedded member, which run in the caller's thread."""

from __future__ import annotations

import sqlite3
from array import array
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import dqlite_py
from dqlite_py.sql.session.session import Session
from harness.processes import addresses
from harness.products import TOKEN

pytestmark = pytest.mark.process


class Longest:
    """An aggregate that returns the longest text."""

    def __init__(self) -> None:
        self.found = ""

    def step(self, text: str) -> None:
        self.found = max(self.found, text, key=len)

    def finalize(self) -> str:
        return self.found


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dqlite_py.Node]:
    own = addresses(1, tmp_path_factory.mktemp("node"), proxied=False)[0]
    urls = {"listen_client_urls": f"http://{own.client}", "listen_peer_urls": f"http://127.0.0.1:{own.real_peer_port}"}
    inside = dqlite_py.Node(str(own.data_dir), name=own.name, token=TOKEN, **urls).start()
    yield inside
    inside.stop()


@pytest.fixture(params=["sqlite3", "member inside"])
def connection(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    inside = request.param == "member inside"
    opened: Any = (
        request.getfixturevalue("node").connect("app", create=True)
        if inside
        else sqlite3.connect(tmp_path / "plain.sqlite")
    )
    with closing(opened):
        opened.execute("CREATE TABLE IF NOT EXISTS word (text)")
        opened.execute("DELETE FROM word")
        opened.executemany("INSERT INTO word VALUES (?)", [("beta",), ("Al",), ("gamma",)])
        opened.commit()
        yield opened


@pytest.mark.core
def test_queries_call_functions_in_python(connection: Any) -> None:
    connection.create_function("turned", 1, lambda text: text[::-1], deterministic=True)
    connection.create_aggregate("longest", 1, Longest)
    connection.create_collation("by_length", lambda one, other: len(one) - len(other))
    query = "SELECT turned(text) FROM word ORDER BY text COLLATE by_length"
    assert connection.execute(query).fetchall() == [("lA",), ("ateb",), ("ammag",)]
    assert connection.execute("SELECT longest(text) FROM word").fetchone() == ("gamma",)
    connection.execute("INSERT INTO word VALUES ('k')")
    connection.commit()
    assert connection.execute("SELECT max(turned(text)) FROM word").fetchone() == ("lA",)


class Letters:
    """A window function that counts the letters in its current frame."""

    def __init__(self) -> None:
        self.count = 0

    def step(self, text: str) -> None:
        self.count += len(text)

    def inverse(self, text: str) -> None:
        self.count -= len(text)

    def value(self) -> int:
        return self.count

    finalize = value


def test_queries_call_window_functions_in_python(connection: Any) -> None:
    connection.create_window_function("letters", 1, Letters)
    query = "SELECT letters(text) OVER (ORDER BY text ROWS 1 PRECEDING) FROM word"
    assert connection.execute(query).fetchall() == [(2,), (6,), (9,)]


def test_a_query_with_python_functions_reports_its_real_error(connection: Any) -> None:
    connection.create_function("same", 1, lambda value: value)
    connection.create_function("listed", 0, list)
    for query, reason in (
        ("SELECT same(text), json(text) FROM word", "malformed JSON"),
        ("SELECT same(1, 2)", "wrong number of arguments"),
        ("SELECT other(same(1))", "no such function: other"),
        ("SELECT listed()", "raised exception"),
    ):
        with pytest.raises(sqlite3.OperationalError, match=reason):
            connection.execute(query).fetchall()


def test_functions_may_return_any_contiguous_buffer(connection: Any) -> None:
    for made in (bytearray(b"ab"), memoryview(b"ab"), array("B", b"ab")):
        connection.create_function("made", 0, lambda made=made: made)
        assert connection.execute("SELECT made()").fetchone() == (b"ab",)
    connection.create_function("gaps", 0, lambda: memoryview(b"abcd")[::2])
    with pytest.raises(sqlite3.OperationalError, match="raised exception"):
        connection.execute("SELECT gaps()").fetchone()


@pytest.mark.usefixtures("relaxed_query_timers")
def test_an_oversized_result_with_python_functions_raises_data_error(node: dqlite_py.Node) -> None:
    numbers = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 300000)"
    with closing(node.connect("app", create=True)) as own:
        own.create_function("same", 1, lambda value: value)
        with pytest.raises(dqlite_py.DataError, match="too large"):
            own.execute(f"{numbers} SELECT same(i) FROM n")


def test_a_view_shows_the_counters_of_the_querying_connection(connection: Any) -> None:
    connection.execute("DROP VIEW IF EXISTS counters")
    connection.execute("CREATE VIEW counters AS SELECT last_insert_rowid(), changes()")
    connection.execute("INSERT INTO word(rowid, text) VALUES (70, 'x'), (71, 'y')")
    connection.commit()
    assert connection.execute("SELECT * FROM counters").fetchall() == [(71, 2)]


def test_a_function_that_raises_fails_only_its_query(connection: Any) -> None:
    connection.create_function("broken", 0, lambda: 1 // 0)
    with pytest.raises(sqlite3.OperationalError, match="raised exception"):
        connection.execute("SELECT broken()").fetchall()
    assert connection.execute("SELECT count(*) FROM word").fetchone() == (3,)


def test_a_function_can_be_unregistered(connection: Any) -> None:
    connection.create_function("own", 1, lambda _: "mine")
    assert connection.execute("SELECT own('a')").fetchone() == ("mine",)
    connection.create_function("own", 1, None)
    with pytest.raises(sqlite3.OperationalError):
        connection.execute("SELECT own('a')")


def test_other_connections_do_not_see_a_registered_function(node: dqlite_py.Node) -> None:
    with closing(node.connect("app", create=True)) as own, closing(node.connect("app")) as other:
        own.create_function("mine", 0, lambda: 1)
        assert own.execute("SELECT mine()").fetchone() == (1,)
        with pytest.raises(dqlite_py.OperationalError, match="no such function"):
            other.execute("SELECT mine()")


def test_a_replaced_built_in_stays_available_to_other_connections(node: dqlite_py.Node) -> None:
    built_ins = "SELECT lower('A'), 'a' = 'A' COLLATE NOCASE"
    with closing(node.connect("app", create=True)) as own, closing(node.connect("app")) as other:
        own.create_function("lower", 1, lambda _: "mine")
        own.create_function("unrelated", 0, int)
        own.create_collation("nocase", lambda *_: 1)
        for _ in range(4):  # the pooled connections alternate
            assert own.execute(built_ins).fetchall() == [("mine", 0)]
            assert own.execute("SELECT unrelated()").fetchall() == [(0,)]
            assert other.execute(built_ins).fetchall() == [("a", 1)]


def test_registrations_keep_queries_in_the_calling_thread(
    node: dqlite_py.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[Any] = []
    with closing(node.connect("direct", create=True, autocommit=True)) as own:
        own.executescript("CREATE TABLE t(a); INSERT INTO t VALUES ('x'); CREATE VIEW v AS SELECT noted(a) FROM t")
        own.create_function("floor", 1, lambda _: "mine")
        own.create_function("regexp", 2, lambda *_: "mine")
        own.create_function("noted", 1, calls.append)
        with monkeypatch.context() as patched:
            patched.delattr(Session, "run")  # the general path
            assert own.execute("SELECT a AS floor FROM t").fetchall() == [("x",)]
            assert own.execute("SELECT *, 1 REGEXP 2 FROM v").fetchall() == [(None, "mine")]
            with pytest.raises(sqlite3.OperationalError, match="malformed JSON"):
                own.execute("SELECT noted(a), json(a) FROM t")
        assert own.execute("SELECT noted(1), floor(1)").fetchall() == [(None, "mine")]
    assert calls == ["x", "x", 1]


def test_a_collation_works_on_every_path_after_a_direct_query(node: dqlite_py.Node) -> None:
    query = "SELECT 'a' = 'b' COLLATE alike"
    with closing(node.connect("app", create=True)) as own:
        own.create_collation("alike", lambda *_: 0)
        for level in ("local", "local", "bounded(1)") * 4:
            assert own.execute(query, consistency=level).fetchall() == [(1,)]
        own.create_collation("alike", lambda *_: 1 // 0)
        with pytest.raises(sqlite3.OperationalError, match="collation raised"):
            own.execute(query)
