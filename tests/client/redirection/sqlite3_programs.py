"""Small programs that print what they observe. The output must not depend on whether app.db is redirected."""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing
from itertools import product

PATH = "app.db"
INSERT = "INSERT INTO t VALUES (?)"
ALL = "SELECT a FROM t ORDER BY a"
# Writers may wait: a server releases the lock of a closed connection or a failed transaction asynchronously.
observer = sqlite3.connect(PATH, isolation_level=None, timeout=5)


def connect(**arguments):
    observer.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES (1), (2)")
    return closing(sqlite3.connect(PATH, **arguments))


def show(connection, method, *arguments):
    """Call a method of a new cursor or of the connection, and print all its visible effects."""
    cursor = connection.cursor()
    try:
        getattr(cursor if method.startswith("execute") else connection, method)(*arguments)
        outcome = cursor.rowcount, cursor.fetchall(), cursor.rowcount, cursor.lastrowid
    except (sqlite3.Error, ZeroDivisionError) as error:
        outcome = next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ in {"sqlite3", "builtins"})
    state = connection.in_transaction, connection.total_changes, observer.execute(ALL).fetchall()
    print(method, ascii(arguments[:1]), outcome, *state)


def failing_sets():
    yield (30,)
    yield (1 // 0,)


def sets_that_read(connection):
    for _ in range(3):
        print(connection.in_transaction, connection.total_changes)
        yield connection.execute("SELECT max(a) + 1 FROM t").fetchone()


def sets_that_commit(connection):
    yield (40,)
    connection.commit()
    yield (41,)


def statements(connection):
    for sql in (
        "WITH v(a) AS (VALUES (3)) INSERT INTO t SELECT a FROM v", "; INSERT INTO t VALUES (4)",
        "/* c */ -- c\n replace INTO t VALUES (5)", "INSERT INTO t VALUES (6) RETURNING a",
        "UPDATE t SET a = 7 WHERE 0", "INSERT OR FAIL INTO t VALUES (8), (1)", "INSERT OR ROLLBACK INTO t VALUES (1)",
        "INSERT INTO missing VALUES (1)", "SELECT 1", "CREATE INDEX i ON t (a)", "COMMIT", "ROLLBACK", INSERT,
    ):  # fmt: skip
        yield "execute", sql
    yield "execute", INSERT, [object()]
    yield "executemany", "INSERT INTO missing VALUES (?)", [[object()]]
    yield "executemany", INSERT, []
    yield "executemany", "INSERT INTO missing VALUES (:a)", []
    yield "executemany", INSERT, [(10,), (11,), (12,), (1,), (13,)]
    yield "executemany", "INSERT OR ROLLBACK INTO t VALUES (?)", [(14,), (1,)]
    yield "executemany", INSERT, [(20,), (object(),)]
    yield "executemany", "WITH v AS (SELECT 1) " + INSERT, [(21,), (22,)]
    yield "executemany", INSERT, failing_sets()
    yield "executemany", INSERT, sets_that_commit(connection)
    yield "executemany", INSERT, sets_that_read(connection)
    yield "executemany", INSERT, connection.execute("SELECT 100 UNION ALL SELECT 101")
    yield "executescript", "INSERT INTO t VALUES (200); INSERT INTO t VALUES (1); INSERT INTO t VALUES (201)"


def each_kind_of_statement():
    for level in ("", "IMMEDIATE", None):
        with connect(isolation_level=level) as connection:
            for call in statements(connection):
                show(connection, *call)
                show(connection, "commit")


def locks_and_savepoints():
    for level in ("", "EXCLUSIVE"):
        with connect(isolation_level=level, timeout=0) as connection:
            show(connection, "execute", "SAVEPOINT s")
            observer.execute("BEGIN IMMEDIATE")
            show(connection, "execute", "RELEASE s")
            show(connection, "execute", INSERT, [3])
            observer.execute("COMMIT")
            show(connection, "rollback")
            for sql in ("PRAGMA query_only = 1", "DELETE FROM t", "PRAGMA query_only = 0", "DELETE FROM t", "VACUUM"):
                show(connection, "execute", sql)
    with closing(sqlite3.connect(PATH)) as connection:
        show(connection, "execute", "PRAGMA busy_timeout")


def blobs():
    with connect() as connection:
        observer.execute("ALTER TABLE t ADD COLUMN b")
        with connection.blobopen("t", "b", observer.execute("INSERT INTO t VALUES (3, x'00')").lastrowid) as blob:
            blob.write(b"x")
        print(connection.in_transaction, observer.execute("SELECT b FROM t").fetchall())


def unfinished_queries():
    for level, begin in product(("", None), ("SELECT 1", "BEGIN")):
        with connect(isolation_level=level) as connection:
            for (a,) in connection.execute("SELECT 1 FROM t WHERE a < 3 UNION ALL SELECT 1"):
                show(connection, "execute", INSERT, [a])
                show(connection, "execute", "INSERT INTO t SELECT max(a) + 10 FROM t")
                connection.commit()
            cursor = connection.execute(ALL)
            cursor.fetchone()
            observer.execute(INSERT, [3])
            try:
                connection.execute(begin)
                connection.execute("DELETE FROM t")
            except sqlite3.OperationalError as error:
                print(error.sqlite_errorname)
            connection.rollback()
            cursor.close()
            show(connection, "execute", INSERT, [4])


def paths():
    with connect() as connection:
        for sql in (
            "PRAGMA database_list", "pragma Main.[DATABASE_LIST];", "PRAGMA temp.database_list(1)",
            "SELECT * FROM pragma_database_list", "SELECT d.file FROM main.'pragma_database_list'() AS d",
            "WITH RECURSIVE v AS (SELECT file FROM pragma_database_list WHERE name = 'main') SELECT * FROM v",
            "INSERT INTO t SELECT file FROM pragma_database_list WHERE seq = 0 RETURNING a",
        ):  # fmt: skip
            cursor = connection.execute(sql)
            print([column[0] for column in cursor.description], repr(cursor.fetchone()).replace(os.getcwd(), "."))
            cursor.close()
        connection.execute("CREATE TABLE files AS SELECT file FROM pragma_database_list() WHERE seq = 0")
        print(repr(connection.execute("SELECT * FROM files").fetchall()).replace(os.getcwd(), "."))


def autocommit():
    for value in (False, True):
        with connect(autocommit=value) as connection:
            for call in statements(connection):
                show(connection, *call)
                show(connection, "commit")
                connection.autocommit = value
            show(connection, "execute", "PRAGMA foreign_keys = ON")
            show(connection, "execute", "PRAGMA foreign_keys")
            for new in (False, -1, True):
                connection.autocommit = new
                with connection:
                    show(connection, "execute", "INSERT INTO t SELECT max(a) + 1 FROM t")
                show(connection, "rollback")
                print(connection.autocommit)


observer.execute("PRAGMA journal_mode = WAL").fetchall()
globals()[sys.argv[1]]()
