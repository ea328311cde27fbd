"""Python functions, collations, authorizers and limits, which a server calls in the client."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, suppress
from queue import SimpleQueue
from typing import Any

import pytest

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from tests.client.programs.functions import Total, register_functions
from tests.client.programs.generator import COMMIT, Step, run_step
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.sql_drivers import Opener

pytestmark = pytest.mark.process

NUMBERS = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {})"
SCHEMA = """
CREATE TABLE indexed(a);
CREATE INDEX by_size ON indexed(size(a));
CREATE TABLE checked(a CHECK (size(a) < 5));
CREATE TABLE computed(a, b AS (size(a)), c AS (size(a)) STORED);
CREATE TABLE sorted(a TEXT COLLATE backwards UNIQUE);
CREATE TABLE keyed(a TEXT COLLATE backwards PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE defaulted(a, b DEFAULT (size('abc')));
CREATE TABLE triggering(a);
CREATE TRIGGER copy AFTER INSERT ON triggering BEGIN INSERT INTO defaulted VALUES (size(new.a), 0); END;
CREATE VIEW sizes AS SELECT size(a) FROM indexed;
"""
TABLES = ("indexed", "checked", "computed", "sorted", "keyed", "defaulted", "triggering")


@pytest.fixture
def connection(url: str) -> Iterator[dqlite_py.Connection]:
    with closing(dqlite_py.connect(url)) as opened:
        opened.execute("CREATE TABLE t(a)")
        yield opened


def assert_same(real: Any, model: Any, *statements: str) -> None:
    for sql in statements:
        assert run_step(real, Step(sql)) == run_step(model, Step(sql)), sql


@pytest.mark.core
def test_a_schema_with_functions_behaves_as_in_sqlite3_with_and_without_them(connect: Opener, tmp_path: Any) -> None:
    def open_model() -> Any:
        return closing(sqlite3.connect(tmp_path / "model", isolation_level=None))

    owner, other = connect(isolation_level=None), connect(isolation_level=None)
    owner.execute("PRAGMA change_log = ON")
    uses = [
        sql.format(table)
        for table in TABLES
        for sql in (
            "INSERT INTO {}(a) VALUES ('ab'), ('ba')",
            "SELECT * FROM {} ORDER BY a",
            "DELETE FROM {} WHERE a = 'ab'",
        )
    ]
    with open_model() as model:
        for end in (owner, model):
            register_functions(end)
            end.executescript(SCHEMA)
        assert_same(owner, model, *uses, "SELECT * FROM sizes", "REINDEX backwards", "PRAGMA integrity_check")
    with open_model() as model:
        for sql in (*uses, "SELECT * FROM sizes"):  # SQLite's texts depend on its version
            assert run_step(other, Step(sql))[0] == run_step(model, Step(sql))[0], sql
    other.execute("VACUUM")
    copy = connect()
    with closing(sqlite3.connect(":memory:")) as local:
        other.backup(local)
        register_functions(local)
        assert local.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        copy.restore(local)
    assert owner.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert owner.execute("SELECT a FROM keyed").fetchall() == [("ba",)]


@pytest.mark.parametrize("begin", ["", "BEGIN", "BEGIN IMMEDIATE"])
def test_other_connections_never_reach_a_function(connection: Any, url: str, begin: str) -> None:
    with closing(dqlite_py.connect(url)) as other:
        connection.create_function("own", 0, lambda: "first")
        for end, expected in ((connection, "first"), (other, None), (other, "second"), (connection, "first")):
            if expected == "second":
                other.create_function("own", -1, lambda: "second")
            end.execute(begin)
            if expected is None:
                with pytest.raises(sqlite3.OperationalError, match="no such function: own"):
                    end.execute("SELECT own()")
            else:
                assert end.execute("SELECT own()").fetchall() == [(expected,)]
            end.commit()


def test_a_function_can_change_within_a_transaction_and_with_temporary_tables(connection: Any) -> None:
    connection.execute("CREATE TEMP TABLE scratch(a)")
    for end_transaction in (bool, bool, connection.commit, connection.commit):
        value = repr(connection.total_changes)
        connection.create_function("own", 0, lambda value=value: value)
        assert connection.execute("INSERT INTO scratch VALUES (own()) RETURNING a").fetchall() == [(value,)]
        end_transaction()
    connection.create_function("own", 0, None)
    with pytest.raises(sqlite3.OperationalError, match="own"):
        connection.execute("INSERT INTO scratch VALUES (own())")


def test_statements_that_call_no_function_need_no_callbacks(connection: Any) -> None:
    connection.isolation_level = None
    connection.execute("CREATE TABLE u(size)")
    register_functions(connection)
    connection.create_function("floor", 1, int)
    connection.executescript("INSERT INTO u VALUES (1); INSERT INTO u VALUES (2)")
    connection.executemany("INSERT INTO t VALUES (?)", [(1,), (2,)])
    connection.commit()
    assert connection.execute("SELECT count(size) FROM t, u").fetchall() == [(4,)]
    assert not connection.session.functions.were_sent


def test_each_call_runs_once_unless_the_function_is_deterministic(connection: Any) -> None:
    calls: list[int] = []
    for deterministic, expected in ((False, [1, 0, 1, 0]), (True, [1, 0])):
        connection.create_function("record", 1, calls.append, deterministic=deterministic)
        connection.execute(f"{NUMBERS.format(4)} SELECT record(i % 2) FROM n")
        assert calls == expected
        calls.clear()
    connection.create_aggregate("total_of", 1, Total)
    assert connection.execute(f"{NUMBERS.format(200)} SELECT total_of(1) FROM n").fetchall() == [(200,)]


@pytest.mark.parametrize("sql", ["SELECT f()", "INSERT INTO t VALUES (1), (f())"])
def test_a_failed_function_fails_only_its_statement(connection: Any, sql: str) -> None:
    for function, error, cause in (
        (lambda: 1 // 0, sqlite3.OperationalError, ZeroDivisionError),
        (lambda: connection.execute("SELECT 1"), sqlite3.OperationalError, sqlite3.ProgrammingError),
        (lambda: bytes(2 << 20), sqlite3.DataError, OverflowError),
        (list, sqlite3.OperationalError, TypeError),
    ):
        connection.create_function("f", 0, function)
        for _ in range(2):  # outside and inside a transaction
            with pytest.raises(error) as raised:
                connection.execute(sql)
            assert isinstance(raised.value.__cause__, cause)
            connection.execute("INSERT INTO t VALUES (0)")
        connection.commit()
    assert connection.execute("SELECT count(*), sum(a) FROM t").fetchall() == [(8, 0)]


def test_a_function_can_interrupt_or_close_its_connection(connection: Any) -> None:
    connection.create_function("stop", 1, lambda _: connection.interrupt())
    connection.create_function("close", 0, connection.close)
    for verb in ("", "INSERT INTO t"):
        with pytest.raises(sqlite3.OperationalError, match="interrupted"):
            connection.execute(f"{NUMBERS.format(1 << 40)} {verb} SELECT stop(i) FROM n")
        connection.rollback()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("INSERT INTO t VALUES (close())")


def test_an_interrupted_function_releases_the_write_lock(connection: Any, url: str) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    connection.create_function("f", 0, interrupted)
    with pytest.raises(KeyboardInterrupt):
        connection.execute("INSERT INTO t VALUES (f())")
    with closing(dqlite_py.connect(url, autocommit=True)) as other:
        assert other.execute("INSERT INTO t VALUES (1) RETURNING rowid").fetchall() == [(1,)]
    with pytest.raises(dqlite_py.TransactionLost):
        connection.commit()


@pytest.mark.parametrize("conflict", ["", "OR FAIL", "OR IGNORE"])
def test_a_failed_collation_leaves_no_misplaced_row(connection: Any, conflict: str) -> None:
    connection.create_collation("picky", lambda one, other: int(one) - int(other))
    connection.executescript("CREATE TABLE u(a TEXT COLLATE picky UNIQUE); INSERT INTO u VALUES (1)")
    for value in ("'x'", "CAST(x'ff' AS TEXT)"):
        with pytest.raises(sqlite3.DatabaseError):
            connection.execute(f"INSERT {conflict} INTO u VALUES (2), ({value}), (3)")
        assert not connection.session.has_usable_transaction or connection.execute("SELECT * FROM u").fetchall() == [
            ("1",)
        ]
        connection.rollback()
    assert connection.execute("SELECT * FROM u").fetchall() == [("1",)]


def test_unsuitable_functions_in_a_schema_do_not_stop_the_member(connection: Any, url: str) -> None:
    results = iter(range(1000))
    connection.create_function("f", 1, lambda _: next(results), deterministic=True)
    connection.executescript("CREATE INDEX i ON t(f(a)); INSERT INTO t VALUES (1), (2)")
    with suppress(sqlite3.DatabaseError):  # the index has other values, which older SQLites report
        connection.execute("DELETE FROM t WHERE a = 1")
    connection.rollback()
    connection.create_aggregate("f", 1, Total)
    connection.create_collation("unused", print)  # this makes the server read the schema again
    for sql in ("SELECT f(a) FROM t", "INSERT INTO t VALUES (3)"):
        with pytest.raises(sqlite3.DatabaseError, match="malformed database schema"):
            connection.execute(sql)
        connection.rollback()
    with closing(dqlite_py.connect(url, autocommit=True)) as other:
        other.execute("DROP INDEX i")
        assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_a_definition_cannot_use_a_replaced_function(connection: Any) -> None:
    connection.create_function("md5", 1, str, deterministic=True)
    connection.create_function("lower", 2, max, deterministic=True)
    connection.execute("INSERT INTO t VALUES (1)")
    for sql in (
        "CREATE INDEX i ON t(md5(a))",
        "ALTER TABLE t ADD b CHECK (lower(a, 1))",
        "CREATE TABLE u(a, b AS ([md5](a)))",
    ):
        with pytest.raises(sqlite3.OperationalError, match="another name"):
            connection.execute(sql)
    connection.execute("CREATE VIEW v AS SELECT md5(a) FROM t")
    connection.commit()
    assert connection.execute("SELECT * FROM v").fetchall() == [("1",)]


@pytest.mark.parametrize(("name", "table"), [("affinity", "t"), ("lower", "temporary_t")])
def test_internal_functions_and_temporary_definitions_are_no_exception(connection: Any, name: str, table: str) -> None:
    connection.create_function(name, 2, max, deterministic=True)
    connection.execute("CREATE TEMP TABLE temporary_t(a)")  # from now on, each statement here has callbacks
    connection.execute("BEGIN IMMEDIATE")
    connection.execute("SELECT * FROM temporary_t")
    with pytest.raises(sqlite3.OperationalError, match="another name"):
        connection.execute(f"CREATE INDEX i ON {table}({name}(a, 1))")


def test_a_function_that_no_longer_fits_the_schema_fails_only_its_connection(connection: Any, url: str) -> None:
    connection.create_function("f", 2, max)
    connection.execute("CREATE TEMP TABLE u AS SELECT f(1, 2)")
    with closing(dqlite_py.connect(url, autocommit=True)) as other:
        other.create_function("f", 1, abs, deterministic=True)
        other.execute("CREATE INDEX i ON t(f(a))")
        with pytest.raises(sqlite3.DatabaseError, match="malformed database schema"):
            connection.execute("INSERT INTO t SELECT * FROM u")
        connection.rollback()
        other.execute("INSERT INTO t VALUES (1)")
    connection.create_function("f", 2, None)
    assert connection.execute("SELECT * FROM u").fetchall() == [(2,)]


def test_a_table_cannot_shadow_the_list_of_functions_or_modules(connection: Any) -> None:
    connection.executescript("""
        CREATE TABLE pragma_function_list(a); CREATE TABLE pragma_module_list(a); CREATE VIRTUAL TABLE v USING fts5(a)
    """)
    connection.create_function("lower", 1, len)
    assert connection.execute("SELECT lower('AB')").fetchall() == [(2,)]


def test_the_servers_own_statements_do_not_call_a_replacement(connection: Any) -> None:
    calls: list[Any] = []
    connection.execute("PRAGMA change_log = ON")
    for name in ("like", "glob", "length", "substr", "coalesce", "ifnull", "lower", "instr"):
        connection.create_function(name, -1, lambda *values: calls.append(values))
    connection.create_collation("nocase", lambda *texts: calls.append(texts))
    connection.execute("INSERT INTO t VALUES (instr(?, ?))", ("a" * 5000, "b" * 5000))
    connection.execute("CREATE TABLE u(a)")
    connection.commit()
    assert calls == [("a" * 5000, "b" * 5000)]


def test_registrations_and_arguments_are_bounded(connection: Any) -> None:
    for name, count in (("f" * 256, 1), ("f", 128)):
        with pytest.raises(sqlite3.OperationalError):
            connection.create_function(name, count, print)
    with pytest.raises(sqlite3.NotSupportedError, match="count"):
        connection.create_aggregate("count", 1, Total)
    for number in range(500):
        connection.create_function(f"f{number}", 1, len)
    with pytest.raises(sqlite3.OperationalError, match="500"):
        connection.create_function("further", 1, len)
    assert connection.execute("SELECT f499(zeroblob(3 << 20))").fetchall() == [(3 << 20,)]
    with pytest.raises(sqlite3.DataError, match="4 MiB"):
        connection.execute("SELECT f0(zeroblob(5 << 20))")


@pytest.mark.parametrize("sql", ["SELECT f({})", "INSERT INTO t VALUES (f({}))"])
def test_oversized_arguments_are_neither_encoded_nor_retained(connection: Any, sql: str) -> None:
    connection.create_function("f", -1, print)
    gc.disable()
    tracemalloc.start()  # the member runs in this process
    try:
        with pytest.raises(sqlite3.DataError, match="4 MiB"):
            connection.execute(sql.format(", ".join(["?1"] * 100)), (bytes(400_000),))
        current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert current_bytes < 20 << 20
    assert peak_bytes < 60 << 20


def test_invalid_requests_get_an_error(member: Any, connection: Any) -> None:
    def execute(*functions: pb.Function, **limits: Any) -> pb.TransactRequest:
        callbacks = pb.Callbacks(functions=functions, **limits)
        statement = pb.Statement(sql="INSERT INTO t VALUES (f())")
        return pb.TransactRequest(execute_with_callbacks={"statement": statement, "callbacks": callbacks})

    invalid = [
        pb.TransactRequest(function_result={}),
        execute(pb.Function(name="f", kind=9)),
        execute(pb.Function(name="f\0")),
        execute(pb.Function(name="f", argument_count=-2)),
        execute(pb.Function(name="BINARY", kind=pb.Function.COLLATION)),
        execute(*[pb.Function(name="f")] * 1001),
        execute(limits={sqlite3.SQLITE_LIMIT_VDBE_OP: 1}),
    ]
    requests: SimpleQueue[Any] = SimpleQueue()
    begin = pb.TransactRequest(begin={"database": connection.session.settings.database})
    for request in (begin, *invalid, execute(pb.Function(name="f")), pb.TransactRequest(commit={}), None):
        requests.put(request)
    with closing(SqlClient(member[1])) as client:
        _, *refusals, calling, committed = client.transact(iter(requests.get, None))
    assert [(one.error.name, one.open) for one in refusals] == [("SQLITE_MISUSE", True)] * len(invalid)
    assert len(calling.function_calls.calls) == 1
    assert (committed.error.name, committed.open) == ("SQLITE_MISUSE", False)
    assert connection.execute("SELECT * FROM t").fetchall() == []


def test_asyncio_connections_run_functions(url: str) -> None:
    async def main() -> None:
        async with dqlite_py.aconnect(url) as connection:
            register_functions(connection)
            with pytest.raises(TypeError, match="coroutine"):
                connection.create_function("later", 0, main)
            await connection.executescript(SCHEMA)
            await connection.executemany("INSERT INTO sorted VALUES (size(?))", [("a",), ("abc",)])
            for _ in range(2):
                cursor = await connection.execute("SELECT a, total_of(a) OVER (ORDER BY a) FROM sorted")
                assert await cursor.fetchall() == [("5", 3), ("3", 6)]
                await connection.commit()
            connection.create_function("cancel", 0, lambda: task.cancel())
            task = asyncio.ensure_future(connection.execute("INSERT INTO sorted VALUES (cancel())"))
            with pytest.raises(asyncio.CancelledError):
                await task
            await connection.rollback()
            assert await (await connection.execute("SELECT count(*) FROM sorted")).fetchall() == [(2,)]

    asyncio.run(main())


def test_the_authorizer_decides_as_in_sqlite3(connect: Opener) -> None:
    def authorize(action: int, first: str | None, second: str | None, *_: object) -> int:
        if action == sqlite3.SQLITE_READ:
            return {"secret": sqlite3.SQLITE_DENY, "hidden": sqlite3.SQLITE_IGNORE}.get(second or "", sqlite3.SQLITE_OK)
        is_denied = action in {sqlite3.SQLITE_DELETE, sqlite3.SQLITE_PRAGMA, sqlite3.SQLITE_SAVEPOINT}
        return sqlite3.SQLITE_DENY if is_denied or first == "ROLLBACK" else sqlite3.SQLITE_OK

    statements = (
        "SELECT a, hidden FROM t", "SELECT secret FROM t", "PRAGMA foreign_keys = ON", "PRAGMA user_version", "BEGIN",
        "SELECT secret FROM t", "SAVEPOINT s", "INSERT INTO t VALUES (4, 5, 6)", "DELETE FROM t WHERE a", "ROLLBACK",
        "SELECT a, hidden FROM t", COMMIT,
    )  # fmt: skip
    real = connect(isolation_level=None)
    with closing(sqlite3.connect(":memory:", isolation_level=None, cached_statements=0)) as model:
        assert_same(real, model, "CREATE TABLE t(a, hidden, secret)", "INSERT INTO t VALUES (1, 2, 3)")
        for authorizer in (None, authorize, None):
            for end in (real, model):
                end.set_authorizer(authorizer)
            for sql in statements:  # the driver raises a subclass of sqlite3's DatabaseError
                assert run_step(real, Step(sql))[1:] == run_step(model, Step(sql))[1:], sql
        real.set_authorizer(authorize)
        with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
            real.executescript("INSERT INTO t VALUES (7, 8, 9); DELETE FROM t")


@pytest.mark.parametrize(
    "sql",
    [
        "DROP TABLE t",
        *(
            pytest.param(sql, marks=pytest.mark.long)
            for sql in (
                "CREATE TABLE u(a UNIQUE, b INTEGER PRIMARY KEY AUTOINCREMENT)", "CREATE INDEX j ON t(abs(a)) WHERE b",
                "DROP INDEX i", "DROP TRIGGER g", "ALTER TABLE t RENAME TO u", "ALTER TABLE t RENAME a TO c",
                "ALTER TABLE t ADD c", "ALTER TABLE t DROP b", "ANALYZE", "REINDEX",
                "CREATE VIRTUAL TABLE v USING fts5(a)",
            )
        ),
    ],
)  # fmt: skip
def test_no_ignored_operation_damages_the_schema(connection: Any, url: str, sql: str) -> None:
    connection.executescript("""
        ALTER TABLE t ADD b; CREATE INDEX i ON t(a); CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; END;
        INSERT INTO t VALUES (1, 2); CREATE TABLE last(a)
    """)
    operations: dict[Any, None] = {}
    original = connection.serialize()

    def run(authorizer: Any) -> None:
        connection.set_authorizer(authorizer)
        with suppress(sqlite3.OperationalError):
            connection.execute(sql)
        connection.set_authorizer(None)

    run(lambda *operation: operations.setdefault(operation[:3]) or sqlite3.SQLITE_OK)
    assert operations
    with closing(sqlite3.connect(":memory:")) as source, closing(dqlite_py.connect(url)) as other:
        source.deserialize(original)
        connection.restore(source)
        for ignored in operations:
            run(lambda *operation, ignored=ignored: sqlite3.SQLITE_IGNORE * (operation[:3] == ignored))
            assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)], ignored


def test_limits_apply_only_to_the_statements_of_their_connection(connection: Any, url: str) -> None:
    connection.execute("PRAGMA change_log = ON")
    with closing(sqlite3.connect(":memory:")) as model, closing(dqlite_py.connect(url)) as other:
        model.execute("CREATE TABLE t(a)")
        for category, limit, sql in (
            (sqlite3.SQLITE_LIMIT_LENGTH, 100, "SELECT hex(zeroblob(60))"),
            (sqlite3.SQLITE_LIMIT_SQL_LENGTH, 30, "SELECT 'a statement that is too long'"),
            (sqlite3.SQLITE_LIMIT_COMPOUND_SELECT, 2, "SELECT 1 UNION SELECT 2 UNION SELECT 3"),
            (sqlite3.SQLITE_LIMIT_COLUMN, 20, f"SELECT {'1, ' * 20} 1"),
        ):
            previous = [end.setlimit(category, limit) for end in (connection, model)]
            assert_same(connection, model, sql, "INSERT INTO t VALUES (1)", sql, COMMIT)
            other.execute(sql)
            other.rollback()
            assert [end.setlimit(category, old) for end, old in zip((connection, model), previous, strict=True)] == [
                limit
            ] * 2
            assert_same(connection, model, sql, COMMIT)


def test_an_expanded_trace_has_the_values_and_no_internal_statements(connect: Opener) -> None:
    traces: list[list[str]] = [[], []]
    with closing(sqlite3.connect(":memory:")) as model:
        for end, trace in zip((connect(), model), traces, strict=True):
            end.execute("CREATE TABLE t(a)")
            register_functions(end)
            end.set_trace_callback(trace.append, **({} if end is model else {"expanded": True}))
            for _ in range(2):
                end.execute("SELECT ?2, '?', ?, ?1 AS a$b -- ?", ("it's", b"\0", 0.5))
                end.execute("SELECT :a, @b, size(:a)", {"a": None, "b": -1})
            end.executemany("INSERT INTO t VALUES (size(?))", [(1,), (2,)])
            end.commit()
    assert traces[0] == [text.strip() for text in traces[1]]


def test_the_default_trace_reveals_no_values(connection: Any) -> None:
    trace: list[str] = []
    connection.set_trace_callback(trace.append)
    connection.executemany("INSERT INTO t VALUES (?)", [("secret",), ("another",)])
    assert trace == ["BEGIN", "INSERT INTO t VALUES (?)"]


def test_serialize_returns_a_database_that_sqlite3_can_load(connection: Any) -> None:
    connection.execute("INSERT INTO t VALUES (1)")
    with pytest.raises(sqlite3.OperationalError, match="transaction"):
        connection.serialize()
    connection.commit()
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.deserialize(connection.serialize())
        assert copy.execute("SELECT name, a FROM sqlite_schema, t").fetchall() == [("t", 1)]
