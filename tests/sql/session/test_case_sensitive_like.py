"""``PRAGMA case_sensitive_like`` applies to its own connection, as on a file."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from random import Random

import pytest

from tests.sql.session.interleaving.steps import Client, Step

ON = "PRAGMA case_sensitive_like = true"
SCHEMA = """CREATE TABLE person (name TEXT CHECK (name NOT LIKE 'X%')); CREATE TABLE log (matches);
    CREATE INDEX by_name ON person (name COLLATE NOCASE);
    CREATE VIEW capital AS SELECT * FROM person WHERE name LIKE 'A%';
    CREATE TRIGGER added AFTER INSERT ON person BEGIN INSERT INTO log VALUES (new.name LIKE 'a%'); END;
    INSERT INTO person VALUES ('Ann'), ('ann'), ('a_n'), ('Änn'), (NULL), (1.5)"""
STATEMENTS = (
    *(ON, ON, "pragma main.CASE_SENSITIVE_LIKE(0)", "SELECT * FROM capital", "SELECT * FROM log"),
    *("SELECT * FROM person WHERE name LIKE '{}'", "SELECT name LIKE '{}' ESCAPE '!' FROM person"),
    *("INSERT INTO person VALUES ('{}')", "UPDATE person SET name = name || 'N' WHERE name LIKE '{}'"),
    *("SELECT 'a' LIKE 'a' ESCAPE 'long'", "CREATE TEMP TABLE IF NOT EXISTS memo (a)"),
    "SELECT CAST(x'41ff' AS TEXT) LIKE '{}'",
)
PATTERNS = ("A%", "a%", "%N", "a!_n", "ä%", "x", "1._")


@pytest.mark.parametrize("seed", range(4))
def test_like_follows_the_pragma_of_its_connection(connect, member, tmp_path, seed):
    random, remote, options = Random(seed), connect(isolation_level=None), {"isolation_level": None}
    with (
        closing(member.node.connect(remote.session.settings.database, **options)) as embedded,
        closing(sqlite3.connect(tmp_path / "file", cached_statements=0, **options)) as first,
        closing(sqlite3.connect(tmp_path / "file", cached_statements=0, **options)) as second,
    ):
        for connection in (remote, first):
            connection.executescript(f"{ON}; {SCHEMA}")
        for _ in range(12):
            clients = [Client(one, ()) for one in random.choice([(remote, first), (embedded, second)])]
            texts = [sql.format(random.choice(PATTERNS)) for sql in random.choices(STATEMENTS, k=5)]
            for sql in random.choice([texts, ["BEGIN", *texts, "COMMIT"]]):
                found, expected = (client.run(Step(0, "read", sql)) for client in clients)
                assert (found.error, found.rows) == (expected.error, expected.rows), (sql, found)


@pytest.mark.parametrize("autocommit", [-1, True])
def test_the_pragma_cannot_make_an_index_inconsistent(connect, autocommit):
    plain, sensitive = connect(autocommit=True), connect(autocommit=autocommit)
    index, insert = "CREATE INDEX capital ON t (name) WHERE name LIKE 'A%'", "INSERT INTO t VALUES ('ann')"
    sensitive.executescript(f"{ON}; CREATE TABLE t (name)")
    for sql in (index, insert, "SELECT * FROM t WHERE name LIKE 'A%'"):
        with pytest.raises(sqlite3.DatabaseError, match="non-deterministic") as raised, sensitive:
            sensitive.execute(sql)
        assert "REINDEX" not in str(raised.value)
        plain.execute(sql)
    sensitive.executescript(f"PRAGMA case_sensitive_like = OFF; {insert}")
    assert plain.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_a_prefix_is_found_through_an_index_only_with_the_pragma(connect):
    sensitive, plain = connect(autocommit=True), connect(autocommit=True)
    sensitive.executescript(f"{ON}; CREATE TABLE t (name TEXT UNIQUE)")
    explain = "EXPLAIN QUERY PLAN SELECT * FROM t WHERE name LIKE 'A%'"
    assert [one.execute(explain).fetchone()[3].split()[0] for one in (sensitive, plain)] == ["SEARCH", "SCAN"]


def test_text_need_not_be_valid_utf8(connect):
    sensitive = connect(autocommit=True)
    sensitive.execute(ON)
    query = "SELECT x LIKE 'A%', x LIKE 'a%' FROM (SELECT CAST(x'41ff' AS TEXT) AS x)"
    assert sensitive.execute(query).fetchall() == [(1, 0)]
