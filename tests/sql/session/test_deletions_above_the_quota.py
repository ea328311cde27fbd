"""Transactions that mix deletions with other writes, in a database that exceeds its quota."""

from __future__ import annotations

import sqlite3
from contextlib import nullcontext
from random import Random

import pytest

from dqlite_py.sql.session import admin


@pytest.mark.parametrize("has_feed", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_beside_deletions_a_statement_is_charged_only_for_its_own_growth(connect, seed, has_feed):
    connection, random = connect(autocommit=True), Random(seed)
    connection.execute(f"PRAGMA change_log = {'ON' if has_feed else 'OFF'}")
    connection.executescript("""CREATE VIRTUAL TABLE search USING fts5(text, content=''); CREATE TABLE link (target);
        CREATE VIEW note AS SELECT 1; INSERT INTO link VALUES (5); CREATE TRIGGER gone INSTEAD OF DELETE ON note
        BEGIN INSERT INTO search VALUES (hex(randomblob(9000))); INSERT INTO link VALUES (zeroblob(9000)); END""")
    # A merge would free pages, which any statement may use.
    connection.execute("INSERT INTO search (search, rank) VALUES ('automerge', 0), ('crisismerge', 1000)")
    connection.run(admin.set_quota(connection.session.servers, connection.session.settings.database, 10_000))
    harmless = ["DELETE FROM note", "UPDATE link SET target = 3 WHERE rowid = 1", "UPDATE link SET target = 3 WHERE 0"]
    words = random.randbytes(90_000).hex(" ", 50)
    growing = ["INSERT INTO link VALUES (zeroblob(200000))", f"INSERT INTO search VALUES ('{words}')"]
    for _ in range(10):
        added = random.sample(growing, random.randrange(2))
        statements = [harmless[0], *random.choices(harmless, k=2), *added]
        random.shuffle(statements)
        with pytest.raises(sqlite3.OperationalError, match="quota") if added else nullcontext():
            connection.executescript(random.choice(["{}", "BEGIN; {}; COMMIT"]).format(";".join(statements)))
        connection.rollback()
    with pytest.raises(sqlite3.OperationalError, match="quota"):
        connection.executescript("""BEGIN IMMEDIATE; SAVEPOINT a; DELETE FROM note; DELETE FROM note;
            DELETE FROM note; DELETE FROM note; UPDATE link SET target = 3 WHERE 0; ROLLBACK TO a;
            INSERT INTO link VALUES (zeroblob(90000)); COMMIT""")


def test_a_quota_does_not_change_the_count_of_full_text_writes(connect):
    counts = []
    for quota_bytes in (0, 1 << 30):
        connection = connect(autocommit=True)
        connection.run(admin.set_quota(connection.session.servers, connection.session.settings.database, quota_bytes))
        connection.executescript("""CREATE VIRTUAL TABLE search USING fts5(text); CREATE TABLE queue (text);
            BEGIN; INSERT INTO search VALUES ('word'); DELETE FROM queue; COMMIT""")
        counts.append(connection.total_changes)
        connection.executescript("DROP TABLE search; DROP TABLE queue")
    assert counts[0] == counts[1]
