"""A dump recreates the database, whatever it contains."""

from __future__ import annotations

import math
import sqlite3
import struct
import subprocess
from contextlib import closing
from random import Random

import apsw
import pytest

import dqlite_py
from dqlite_py.sql.session import dump
from tests.client.programs.contents import assert_same, contents
from tests.client.programs.shell import shell

pytestmark = pytest.mark.process

WORDS = ("apple", "banana", "cherry")
FRUIT = """CREATE TABLE fruit(name); INSERT INTO fruit VALUES ('apple'), ('banana'), ('cherry');
    DELETE FROM fruit WHERE rowid = 1;"""
INDEXED = f"""{FRUIT} CREATE VIRTUAL TABLE search USING fts5(name, content=fruit);
    INSERT INTO search(search) VALUES ('rebuild');"""
WIDE = ",".join(f"c{number} DEFAULT {number}" for number in range(2000))
# Servers can load the dumps of these.
PORTABLE = {
    "comments": """CREATE TABLE t(a); CREATE VIEW v AS SELECT a FROM t -- all\n;
        CREATE INDEX i ON t(a) -- why\n; CREATE VIEW w AS SELECT * FROM v /* closed */;
        CREATE VIEW x AS SELECT 1 /* open""",
    "gaps in rowids": f"{FRUIT} INSERT INTO fruit(rowid, name) VALUES (-5, 'fig'), (4, 'kiwi')",
    "a covering index": f"{FRUIT} CREATE INDEX backwards ON fruit(name DESC)",
    "a column named rowid": "CREATE TABLE t(rowid); INSERT INTO t(oid, rowid) VALUES (9, 'a')",
    "a key that is not the rowid": """CREATE TABLE t(a INT PRIMARY KEY);
        INSERT INTO t(rowid, a) VALUES (7, 1)""",
    "external content": INDEXED,
    "a partial index": f"{INDEXED} INSERT INTO fruit VALUES ('apple')",
    "content named like a shadow table": """CREATE TABLE docs_content(body);
        INSERT INTO docs_content VALUES ('banana');
        CREATE VIRTUAL TABLE docs USING fts5(body, content='docs_content');
        INSERT INTO docs(docs) VALUES ('rebuild')""",
    "a vocabulary": f"{INDEXED} CREATE VIRTUAL TABLE terms USING fts5vocab(search, row)",
    "an R*Tree": """CREATE VIRTUAL TABLE r USING rtree(id, low, high, +label);
        INSERT INTO r VALUES (5, 0.1, 0.7, 'x')""",
    "a dropped counter": """CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT);
        INSERT INTO t VALUES (3); DROP TABLE t; CREATE TABLE u(a)""",
    "a counter": """CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT);
        INSERT INTO t VALUES (3), (8); DELETE FROM t WHERE a = 8""",
    "2000 columns": f"CREATE TABLE t({WIDE}); INSERT INTO t DEFAULT VALUES",
    "control characters": r"""CREATE TABLE t(a); INSERT INTO t VALUES (char(97, 13, 10, 98)),
        (char(27) || '[0m'), (char(97, 0, 98)), ('\r' || char(13)), (''), (x''), (x'00ff')""",
}
# Only SQLite itself can load the dumps of these.
SQLITE_ONLY = {
    "a contentless index": """CREATE VIRTUAL TABLE search USING fts5(name, content='');
        INSERT INTO search(rowid, name) VALUES (4, 'banana')""",
    "an abbreviated option": """CREATE VIRTUAL TABLE search USING fts5(name, cont='');
        INSERT INTO search(rowid, name) VALUES (4, 'banana')""",
    "an outdated index": f"{INDEXED} UPDATE fruit SET name = 'apple'",
}


def loaded(script):
    copy = sqlite3.connect(":memory:")
    copy.executescript(script)
    return closing(copy)


@pytest.mark.parametrize("name", [*PORTABLE, *SQLITE_ONLY])
def test_a_dump_recreates_the_database(shared_url, name):
    copy_url = shared_url.replace("?", "copy?")
    with closing(dqlite_py.connect(shared_url)) as source, closing(dqlite_py.connect(copy_url)) as target:
        source.executescript({**PORTABLE, **SQLITE_ONLY}[name])
        expected = contents(source, WORDS)
        script = "\n".join(source.iterdump())
        source.execute("BEGIN")
        assert "\n".join(source.iterdump()) == script
        with loaded(script) as copy:
            found = contents(copy, WORDS)
        if name == "comments":  # the dump has to close the comment
            found["schema"][-1] = expected["schema"][-1]
        assert_same(found, expected)
        if name in SQLITE_ONLY:
            with pytest.raises(dqlite_py.Error, match=r"\.restore"):
                target.executescript(script)
        elif name != "comments":
            target.executescript(script)
            assert_same(contents(target, WORDS), expected)


@pytest.mark.core
def test_a_dump_keeps_settings_statistics_languages_and_invalid_text(shared_url):
    questions = (
        "SELECT * FROM search_config ORDER BY k",
        "SELECT * FROM sqlite_stat1 WHERE tbl = 'fruit'",
        "SELECT docid FROM old WHERE old MATCH 'fig' AND language = 3",
        "SELECT typeof(name), hex(name) FROM fruit",
    )
    with closing(dqlite_py.connect(shared_url)) as source:
        source.executescript(f"""{FRUIT} INSERT INTO fruit VALUES (CAST(x'ff41' AS TEXT));
            CREATE VIRTUAL TABLE search USING fts5(name);
            INSERT INTO search(search, rank) VALUES ('rank', 'bm25(7.0)');
            CREATE VIRTUAL TABLE old USING fts4(body, languageid=language);
            INSERT INTO old(docid, body, language) VALUES (6, 'fig', 3); ANALYZE""")
        with loaded("\n".join(source.iterdump())) as copy:
            for sql in questions:
                assert copy.execute(sql).fetchall() == source.execute(sql).fetchall() != []


def test_a_dump_in_a_transaction_has_more_uncommitted_rows_than_one_result_holds(shared_url):
    with closing(dqlite_py.connect(shared_url)) as source:
        source.row_factory = lambda _cursor, _row: None
        source.executescript("CREATE TABLE t(a); CREATE TABLE u(k PRIMARY KEY, a) WITHOUT ROWID")
        source.execute("""WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 17)
            INSERT INTO t(rowid, a) SELECT 2 * i, zeroblob(1000000) FROM n""")
        source.execute("INSERT INTO u SELECT rowid, a FROM t")
        with loaded("\n".join(source.iterdump())) as copy:
            for table, key in (("t", "rowid"), ("u", "k")):
                found = copy.execute(f"SELECT {key}, length(a) FROM {table}").fetchall()
                assert found == [(2 * number, 1_000_000) for number in range(1, 18)]
        assert source.in_transaction


def test_the_shell_dumps_uncommitted_rows_and_tables_by_pattern(shared_cluster, shared_url):
    script = f"{FRUIT} {PORTABLE['a counter']}; {PORTABLE['an R*Tree']};"
    shell(shared_cluster, shared_url, "--create", typed=script)
    steps = ("-c", "BEGIN", "-c", "INSERT INTO fruit VALUES ('needle')", "-c", ".dump")
    assert "needle" in shell(shared_cluster, shared_url, *steps, "-c", "ROLLBACK")
    with pytest.raises(subprocess.CalledProcessError):
        shell(shared_cluster, shared_url, "-c", ".dump --data-only")
    with loaded(shell(shared_cluster, shared_url, "-c", ".dump --preserve-rowids fr% t")) as copy:
        assert copy.execute("SELECT rowid FROM fruit").fetchall() == [(2,), (3,)]
        assert copy.execute("SELECT * FROM sqlite_sequence").fetchall() == [("t", 8)]


def test_a_file_with_unknown_modules_and_collations_is_dumped(tmp_path):
    path = str(tmp_path / "foreign.sqlite")
    with closing(apsw.Connection(path)) as file:
        file.create_collation("mine", lambda left, right: (left > right) - (left < right))
        file.execute("""CREATE TABLE t(a COLLATE mine PRIMARY KEY) WITHOUT ROWID;
            INSERT INTO t VALUES ('x'); PRAGMA writable_schema=ON; INSERT INTO sqlite_schema
            VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING unknown(a)')""")
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.create_collation("mine", lambda left, right: (left > right) - (left < right))
        copy.executescript("\n".join(dump.dump_file(path)))
        assert copy.execute("SELECT * FROM t").fetchall() == [("x",)]
        assert copy.execute("SELECT name FROM sqlite_schema").fetchall() == [("t",), ("v",)]


@pytest.mark.core
@pytest.mark.parametrize("seed", [1])
def test_floats_survive_a_dump_exactly(shared_url, seed):
    random = Random(seed)
    floats = [struct.unpack("d", random.randbytes(8))[0] for _ in range(3000)]
    floats = [value for value in floats if not math.isnan(value)]
    floats += [random.random() for _ in range(3000)] + [math.inf, -math.inf, 5e-324, 1.0, 1e22]
    with closing(dqlite_py.connect(shared_url)) as source, closing(apsw.Connection("")) as copy:
        source.execute("CREATE TABLE t(a)")
        source.executemany("INSERT INTO t VALUES (?)", [(value,) for value in floats])
        copy.execute("\n".join(source.iterdump()))
        assert [value for (value,) in copy.execute("SELECT a FROM t")] == floats
