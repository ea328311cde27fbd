"""Every pragma of SQLite is honoured, refused, or ignored with a warning."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy

import dqlite_py
from dqlite_py.sql.session.session_state import warn_of_ignored_pragma
from tests.kit import dialects
from tests.sql.session.interleaving.adapter_grammar import SCHEMA
from tests.sql.session.interleaving.interfaces import Product
from tests.sql.session.interleaving.steps import Client, Step

# Their argument selects what they report or do, and sets nothing.
COMMANDS = {
    *("foreign_key_check", "foreign_key_list", "incremental_vacuum", "index_info", "index_list", "index_xinfo"),
    *("integrity_check", "optimize", "quick_check", "table_info", "table_list", "table_xinfo", "wal_checkpoint"),
}
HONOURED = {
    *("application_id", "busy_timeout", "defer_foreign_keys", "foreign_keys", "ignore_check_constraints"),
    *("legacy_alter_table", "query_only", "recursive_triggers", "secure_delete", "user_version"),
}
UNREADABLE = {"case_sensitive_like"}  # see test_case_sensitive_like.py
OTHER_VALUES = {"encoding": "utf16", "journal_mode": "delete", "locking_mode": "exclusive", "secure_delete": 1}
DEFER, CHILD, PARENT = (
    "PRAGMA defer_foreign_keys = ON", "INSERT INTO book VALUES (9, 1)", "INSERT INTO author VALUES (9, 1)",
)  # fmt: skip


def change_every_pragma(connection, caplog, begin, disturb):
    """Set each pragma to another value. ``disturb`` runs before an accepted value is read again."""
    warn_of_ignored_pragma.cache_clear()
    honoured = set()
    for name in sorted({name for (name,) in connection.execute("PRAGMA pragma_list")} - COMMANDS - UNREADABLE):
        connection.execute(begin)
        try:
            before = connection.execute(f"PRAGMA {name}").fetchone() or (0,)
            value = OTHER_VALUES.get(name, int(not before[0]))
            connection.execute(f"PRAGMA {name} = {value}")
        except sqlite3.DatabaseError as error:
            refusal = error.sqlite_errorcode
        else:
            refusal = None
        assert refusal in (None, sqlite3.SQLITE_AUTH), name
        if refusal is None and f"PRAGMA {name} " not in caplog.text:
            disturb()
            is_no_op = name == "foreign_keys" and connection.in_transaction  # as in SQLite
            assert connection.execute(f"PRAGMA {name}").fetchone() == (before if is_no_op else (value,)), name
            connection.execute(f"PRAGMA {name} = {'FAST' if name == 'secure_delete' else before[0]}")
            honoured.add(name)
        connection.rollback()
    assert honoured == HONOURED


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_no_pragma_is_ignored_silently(connect, caplog, begin):
    change_every_pragma(connect(), caplog, begin, lambda: None)


@pytest.mark.process
def test_pragmas_survive_a_leader_change(tmp_path, caplog):
    with Product.started(tmp_path) as product, closing(dqlite_py.connect(product.url("pragmas"))) as connection:
        for begin in ("SELECT 1", "BEGIN IMMEDIATE"):
            change_every_pragma(connection, caplog, begin, lambda: product.move_leader((product.leader() + 1) % 3))


def test_only_a_pragma_that_would_change_something_causes_a_warning(member, caplog):
    warn_of_ignored_pragma.cache_clear()
    dialects.register()
    engine = sqlalchemy.create_engine(f"sqlite+{member.url('warnings')}", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        for setting in ("journal_mode = WAL", "secure_delete = OFF", "case_sensitive_like = ON", "cache_size = 9") * 2:
            connection.exec_driver_sql(f"PRAGMA {setting}")
    assert [one.args for one in caplog.records if "PRAGMA" in one.msg] == [("cache_size",)]


@pytest.mark.parametrize("first", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_secure_delete_is_on_or_fast_for_one_connection(connect, first):
    connection, other = connect(), connect()
    connection.execute(first)
    for value, mode in ("ON", 1), ("FAST", 2), ("2", 1), ("OFF", 2):
        assert connection.execute(f"PRAGMA secure_delete = {value}").fetchall() == [(mode,)]
        connection.execute("PRAGMA temp.secure_delete = OFF")
        for read in ("PRAGMA main.secure_delete", "SELECT * FROM pragma_secure_delete"):
            assert [one.execute(read).fetchall() for one in (connection, other)] == [[(mode,)], [(2,)]]


@pytest.mark.parametrize("first", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE", "CREATE TEMP TABLE memo (a)"])
def test_tuning_the_temporary_schema_is_ignored_with_a_warning(connect, caplog, first):
    warn_of_ignored_pragma.cache_clear()
    connection = connect()
    connection.execute(first)
    for name, value in ("cache_size", 100), ("journal_mode", "off"), ("max_page_count", 100_000_000):
        before = connection.execute(f"PRAGMA temp.{name}").fetchall()
        connection.execute(f"PRAGMA TEMP.{name} = {value}")
        assert connection.execute(f"PRAGMA temp.{name}").fetchall() == before
        assert f"PRAGMA {name} " in caplog.text


@pytest.mark.parametrize(
    "program",
    [
        [DEFER, CHILD, PARENT, "COMMIT"],
        [DEFER, CHILD, "COMMIT", PARENT, "COMMIT"],
        [DEFER, "BEGIN", "SELECT * FROM book", CHILD, "ROLLBACK", CHILD],
        [DEFER, "BEGIN IMMEDIATE", CHILD],
        ["BEGIN", DEFER, "COMMIT", CHILD],
        [DEFER, "SELECT * FROM book", CHILD],
        [DEFER, "SELECT 1", CHILD],
        [DEFER, "CREATE TABLE tag (name)", CHILD],
        ["PRAGMA query_only = ON", DEFER],
        [PARENT, "PRAGMA query_only = ON", DEFER],
    ],
)
def test_defer_foreign_keys_lasts_until_the_end_of_the_next_transaction(connect, program):
    with closing(sqlite3.connect(":memory:", cached_statements=0)) as model:
        clients = [Client(one, ()) for one in (connect(), model)]
        for client in clients:
            client.connection.executescript(f"{SCHEMA} PRAGMA foreign_keys = ON")
        for sql in (one for statement in program for one in (statement, "PRAGMA defer_foreign_keys")):
            found, expected = (client.run(Step(0, "read", sql)) for client in clients)
            assert found.differences(expected) == [], sql


@pytest.mark.parametrize(("level", "first"), [("DEFERRED", "BEGIN"), ("SERIALIZABLE", "SELECT 1")])
def test_a_transaction_that_defers_foreign_keys_makes_other_writers_wait(connect, level, first):
    connection, other = connect(isolation_level=level, foreign_keys=True), connect(busy_timeout_s=0)
    connection.executescript(SCHEMA)
    for sql in (first, DEFER, "SELECT * FROM book"):
        connection.execute(sql)
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        other.execute("DELETE FROM book")
    for sql in (CHILD, PARENT, "COMMIT"):
        connection.execute(sql)


@pytest.mark.parametrize(("level", "first"), [("DEFERRED", "BEGIN"), ("SERIALIZABLE", "SELECT 1")])
def test_foreign_keys_can_be_deferred_while_the_database_is_locked(connect, level, first):
    connection, other = connect(isolation_level=level, foreign_keys=True, busy_timeout_s=0), connect()
    other.executescript(f"{SCHEMA} BEGIN IMMEDIATE")
    for sql in (first, DEFER, "PRAGMA busy_timeout = 30000"):
        connection.execute(sql)
    other.rollback()
    for sql in (CHILD, PARENT, "COMMIT"):
        connection.execute(sql)
