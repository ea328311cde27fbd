"""An interruption, an oversized value or an exceeded quota fails only its own statement."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from random import Random

import pytest

import dqlite_py
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.transaction import ClientTransaction
from tests.kit.single_member import SingleMember
from tests.sql.session.interleaving.adapter_grammar import ENDLESS
from tests.sql.session.interleaving.adapters import interrupting
from tests.sql.session.interleaving.interfaces import OPENER, Product

TABLE, INSERT = "CREATE TABLE file (name, data)", "INSERT INTO file VALUES (?, ?)"
MIB = 1 << 20


def names(connection):
    return [name for (name,) in connection.execute("SELECT name FROM file")]


def run_interrupted_query(connection):
    with interrupting(connection), pytest.raises(sqlite3.OperationalError, match=r"^interrupted$"):
        connection.execute(ENDLESS)


def break_stream(connection):
    connection.session._transaction._stream.cancel()


def set_quota(connection, quota_bytes):
    connection.run(admin.set_quota(connection.session.servers, connection.session.settings.database, quota_bytes))


@pytest.mark.ci
def test_a_snapshot_outlasts_an_interrupted_and_an_oversized_query(connect):
    report, writer = connect(), connect(autocommit=True)
    writer.execute(TABLE)
    report.execute("BEGIN")
    assert names(report) == []
    writer.execute(INSERT, ("later", None))
    run_interrupted_query(report)
    with pytest.raises(sqlite3.DataError):
        report.execute("SELECT ?", (bytes(3 * MIB),))
    assert names(report) == []


@pytest.mark.ci
def test_a_replay_skips_interrupted_and_oversized_statements_but_not_their_pragmas(connect):
    connection = connect()
    connection.execute("CREATE TABLE file (name, data CHECK (data))")
    connection.execute(INSERT, ("first", 1))
    connection.execute("PRAGMA ignore_check_constraints = ON")
    run_interrupted_query(connection)
    for arguments in ([INSERT, ("huge", bytes(18 * MIB))], [f"DELETE FROM file WHERE name <> '{'x' * 3 * MIB}'"]):
        with pytest.raises(sqlite3.DataError, match="--max-request-bytes"):
            connection.execute(*arguments)
    connection.execute(INSERT, ("last", 0))
    break_stream(connection)
    connection.commit()
    assert names(connection) == ["first", "last"]


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("autocommit", [-1, True])
def test_a_value_of_16_mib_is_stored(connect, autocommit):
    connection, data = connect(autocommit=autocommit), Random(1).randbytes(16 * MIB)
    connection.execute(TABLE)
    connection.execute(INSERT, ("large", data))
    assert [stored == data for (stored,) in connection.execute("SELECT data FROM file")] == [True]
    connection.commit()


@pytest.mark.ci
def test_large_values_work_by_name_in_executemany_and_with_functions(connect):
    connection, text = connect(), "€" * 700_000
    connection.create_function("same", 1, lambda value: value)
    connection.execute(TABLE)
    sets = [{"name": 1, "data": "short"}, {"name": 2, "data": text}, {"name": 3, "data": text.encode()}]
    connection.executemany("INSERT INTO file VALUES (same(:name), :data)", sets)
    assert connection.execute("SELECT name FROM file WHERE data = ?", (text,)).fetchall() == [(2,)]


@pytest.mark.ci
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
def test_the_requests_of_a_large_statement_depend_on_its_bytes_and_not_on_its_parameters(connect, monkeypatch, seed):
    connection, random, send, sent = connect(), Random(seed), ClientTransaction._send, []
    connection.execute(TABLE)
    sizes = [random.randrange(2 * MIB), 0, *(random.randrange(5000) for _ in range(1500))]
    random.shuffle(sizes)
    values = [random.choice((random.randbytes(size), "€" * (size // 3))) for size in sizes] + [None, 1, 2.5]
    named = {f"p{number}": value for number, value in enumerate(values)}
    rows = ",".join(f"(:{name})" if seed % 2 else "(?)" for name in named)
    monkeypatch.setattr(ClientTransaction, "_send", lambda self, request: sent.append(request) or send(self, request))
    connection.execute(f"INSERT INTO file (name) VALUES {rows}", named if seed % 2 else values)
    assert 1 < len(sent) <= 2 * sum(sizes) // MIB
    assert list(map(hash, names(connection))) == list(map(hash, values))


@pytest.mark.process
@pytest.mark.parametrize("seed", range(2))
def test_a_large_value_is_stored_once_if_the_leader_changes_between_its_parts(tmp_path, monkeypatch, seed):
    random, send = Random(seed), ClientTransaction._send
    with Product.started(tmp_path) as product, closing(dqlite_py.connect(product.url("large"))) as connection:

        async def send_after_failover(transaction, request):
            if failovers and failovers.pop():
                product.move_leader((product.leader() + 1) % 3)
            await send(transaction, request)

        connection.execute(TABLE)
        monkeypatch.setattr(ClientTransaction, "_send", send_after_failover)
        rows = [(number, random.randbytes(random.randrange(2 * MIB, 3 * MIB))) for number in range(4)]
        for row in rows:
            failovers = [True] + [False] * random.randrange(7)
            with connection:
                connection.execute(INSERT, row)
        assert [row in rows and row[0] for row in connection.execute("SELECT * FROM file")] == [0, 1, 2, 3]


@pytest.mark.parametrize("autocommit", [-1, True])
@pytest.mark.parametrize("table", ["search", "note"])
def test_a_full_text_index_accepts_deletions_above_the_quota(connect, table, autocommit):
    connection, random = connect(autocommit=autocommit), Random(1)
    connection.executescript("""CREATE VIRTUAL TABLE search USING fts5(text); CREATE TABLE note (id);
        CREATE TRIGGER gone AFTER DELETE ON note BEGIN DELETE FROM search WHERE rowid = old.id; END""")
    connection.executemany("INSERT INTO search VALUES (?)", [(random.randbytes(150).hex(" ", 3),) for _ in range(400)])
    connection.executescript("INSERT INTO note SELECT rowid FROM search; VACUUM")
    set_quota(connection, 50_000)
    for condition, left in ("rowid % 4 = 0", 300), ("true", 0):
        with connection:
            connection.execute(f"DELETE FROM {table} WHERE {condition}")
        assert connection.execute("SELECT count(*) FROM search").fetchone() == (left,)
    with pytest.raises(sqlite3.OperationalError, match="quota"):
        connection.executescript("DELETE FROM note; INSERT INTO note VALUES (zeroblob(900000))")


def test_repeated_deletions_cannot_enlarge_a_database_without_a_limit(connect):
    connection = connect(autocommit=True)
    connection.executescript(f"""{TABLE}; CREATE VIEW one AS SELECT 1;
        CREATE TRIGGER grows INSTEAD OF DELETE ON one BEGIN INSERT INTO file VALUES (1, zeroblob(700000)); END""")
    set_quota(connection, 100_000)
    connection.execute("DELETE FROM one")
    with pytest.raises(sqlite3.OperationalError, match="quota"):
        connection.execute("DELETE FROM one")


def test_a_raised_quota_applies_to_an_open_transaction(connect):
    connection, operator = connect(), connect()
    connection.execute(TABLE)
    set_quota(operator, 100_000)
    connection.execute(INSERT, ("first", None))
    set_quota(operator, 10 * MIB)
    connection.execute(INSERT, ("large", bytes(300_000)))
    connection.commit()
    assert names(operator) == ["first", "large"]


@pytest.mark.extended
def test_a_connection_logs_in_once_authentication_is_enabled(tmp_path):
    root = {"user": "root", "password": "secret"}
    with SingleMember(tmp_path) as member, closing(dqlite_py.connect(member.url("shop"), **root)) as connection:
        connection.execute(TABLE)
        assert names(connection) == []
        for path, body in (
            ("user/add", {"name": "root", "password": "secret"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            OPENER.open(f"{member.http_url}/v3/auth/{path}", json.dumps(body).encode()).close()
        assert names(connection) == []
        connection.execute(INSERT, ("first", None))
        connection.commit()
