"""Transactions that begin with a plain BEGIN, on real servers, compared with SQLite's WAL mode."""

from __future__ import annotations

import os
import sqlite3
import sys
import tempfile
from contextlib import ExitStack, closing
from io import FileIO
from random import Random

import pytest
from sqlalchemy import create_engine, event, text

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.sql.session import deferred, spool
from dqlite_py.sql.session.states import State
from harness.embedded import node
from harness.processes import Cluster, run
from harness.products import Dqlite
from tests.kit.clients.sql_drivers import Driver, sqlite3_driver
from tests.kit.clients.users import READ, UserClient, enable_auth_with_users, grant

pytestmark = pytest.mark.process
SCHEMA = "CREATE TABLE t(k INTEGER PRIMARY KEY, v); CREATE TABLE u(v); INSERT INTO t VALUES (1, 0), (2, 0);"
FIRST, TOTAL = "SELECT v FROM t WHERE k = 1", "SELECT sum(v) FROM t"
ROWS = """WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT 600)
    SELECT x, (SELECT sum(v) FROM t), zeroblob(1000) FROM r"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(Dqlite(), 1) as started:
        yield started.start()


def connect_pair(driver):
    """Return two connections in autocommit mode, to a database that has the schema."""
    reader, writer = (driver.connect(isolation_level=None) for _ in range(2))
    writer.execute("PRAGMA journal_mode = WAL").fetchall()
    writer.executescript(SCHEMA)
    return reader, writer


@pytest.fixture(params=["sqlite3", "sync", "asyncio"])
def any_pair(request, url, tmp_path):
    with closing(sqlite3_driver(tmp_path) if request.param == "sqlite3" else Driver(request.param, url)) as driver:
        yield connect_pair(driver)


@pytest.fixture
def pair(url):
    with closing(Driver("sync", url)) as driver:
        yield connect_pair(driver)


def value(connection, sql):
    return connection.execute(sql).fetchall()[0][0]


def assert_outdated(connection, sql="UPDATE t SET v = 99"):
    with pytest.raises(sqlite3.OperationalError, match="database is locked") as raised:
        connection.execute(sql)
    assert raised.value.sqlite_errorname == "SQLITE_BUSY_SNAPSHOT"


def assert_snapshot_is_stable(reader, writer):
    reader.execute("BEGIN DEFERRED")
    writer.execute("UPDATE t SET v = 1")  # before the first read, so it is visible
    assert value(reader, TOTAL) == 2
    writer.executescript("UPDATE t SET v = 5; DROP TABLE u")
    assert (value(reader, TOTAL), value(reader, "SELECT count(*) FROM u")) == (2, 0)
    for sql in (
        "PRAGMA journal_mode",
        "SELECT * FROM pragma_journal_mode",
        "SELECT * FROM pragma_journal_mode('main')",
    ):
        assert reader.execute(sql).fetchall() == [("wal",)]
    assert_outdated(reader)
    assert (reader.in_transaction, value(reader, TOTAL)) == (True, 2)
    reader.commit()
    assert (reader.in_transaction, value(reader, TOTAL)) == (False, 10)


def lose_snapshot(connection):
    connection.session._transaction._stream.cancel()


def test_a_transaction_that_only_reads_holds_up_no_writer(any_pair):
    assert_snapshot_is_stable(*any_pair)


def test_savepoints_from_before_the_first_write_stay_in_effect(any_pair):
    reader, writer = any_pair
    for sql in ("BEGIN", 'SAVEPOINT "a""b"', FIRST, "SAVEPOINT gone", "RELEASE GONE", "SAVEPOINT c", "ROLLBACK TO c"):
        reader.execute(sql).fetchall()
    for sql in ("RELEASE gone", "BEGIN", "BEGIN IMMEDIATE"):
        with pytest.raises(sqlite3.OperationalError, match=r"no such savepoint: gone|within a transaction"):
            reader.execute(sql)
    for sql in ("UPDATE t SET v = 1", 'ROLLBACK TO "A""b"', "INSERT INTO u VALUES (1)", 'RELEASE "a""b"'):
        reader.execute(sql)
    assert value(writer, "SELECT count(*) FROM u") == 0
    reader.commit()
    assert (value(writer, TOTAL), value(writer, "SELECT count(*) FROM u")) == (0, 1)


@pytest.mark.core
@pytest.mark.parametrize(
    ("read", "write"),
    [
        ("PRAGMA user_version", "PRAGMA user_version = 1"),
        ("SELECT count(*) FROM sqlite_schema", "CREATE TABLE added(a)"),
        ("PRAGMA table_info(u)", "ALTER TABLE u ADD COLUMN w"),
        ("SELECT count(*) FROM u", "INSERT INTO u VALUES (1)"),
    ],
)
def test_a_write_after_an_outdated_read_fails(pair, read, write):
    reader, writer = pair
    reader.execute("BEGIN")
    reader.execute(read)
    writer.execute(write)
    assert_outdated(reader)
    writer.execute("DELETE FROM u")
    assert_outdated(reader)


@pytest.mark.parametrize("write", ["INSERT INTO u VALUES (1)", "UPDATE t SET v = 7 WHERE k = 2"])
def test_a_write_succeeds_if_other_writers_have_not_changed_what_was_read(pair, write):
    reader, writer = pair
    reader.execute("BEGIN")
    with pytest.raises(sqlite3.OperationalError, match="integer overflow"):
        reader.execute("SELECT abs(-9223372036854775807 - 1 + v) FROM t WHERE k = 1")
    assert value(reader, FIRST) == 0
    writer.execute(write)
    reader.execute("UPDATE t SET v = 1 WHERE k = 1")
    reader.commit()
    assert value(writer, FIRST) == 1


@pytest.mark.parametrize(("key", "commits"), [(2, True), (1, False)])
def test_a_replay_checks_the_reads_from_before_the_first_write(pair, key, commits):
    reader, writer = pair
    for sql in ("INSERT INTO u VALUES (0)", "BEGIN", FIRST, "INSERT INTO u VALUES (1)"):
        reader.execute(sql)
    reader.session._transaction._stream.cancel()
    writer.execute("UPDATE t SET v = 7 WHERE k = ?", (key,))
    with ExitStack() if commits else pytest.raises(dqlite_py.TransactionLost):
        reader.commit()
    assert value(writer, "SELECT sum(v) FROM u") == commits


@pytest.mark.core
def test_a_lost_snapshot_is_replaced_if_the_reads_agree(pair):
    reader, writer = pair
    for sql in ("BEGIN", "SELECT * FROM u", FIRST):
        reader.execute(sql)
    writer.execute("UPDATE t SET v = 7 WHERE k = 2")
    lose_snapshot(reader)
    assert value(reader, "SELECT count(*) FROM t WHERE v") == 1
    writer.execute("UPDATE t SET v = 7 WHERE k = 1")
    lose_snapshot(reader)
    for call in (lambda: reader.execute(TOTAL), lambda: reader.execute("DELETE FROM t"), reader.commit):
        with pytest.raises(dqlite_py.TransactionLost):
            call()
    reader.rollback()
    assert value(reader, TOTAL) == 14


@pytest.mark.parametrize(
    ("write", "read", "is_served"),
    [
        ("INSERT INTO t VALUES (3, randomblob(5000000))", "SELECT count(*) FROM u", True),
        ("INSERT INTO u VALUES (randomblob(5000000))", "SELECT count(*) FROM u", False),
        ("INSERT INTO t VALUES (3, zeroblob(50000))", "PRAGMA page_count", False),
        ("ALTER TABLE u ADD COLUMN w", "SELECT * FROM u", False),
        ("PRAGMA user_version = 1", "PRAGMA user_version", False),
    ],
)
def test_a_lost_snapshot_with_outdated_reads_serves_only_unchanged_data(pair, write, read, is_served):
    reader, writer = pair
    for sql in ("BEGIN", FIRST):
        reader.execute(sql)
    for sql in ("UPDATE t SET v = 7", write):
        writer.execute(sql)
    lose_snapshot(reader)
    if is_served:
        assert value(reader, read) == 0
        writer.execute("INSERT INTO u VALUES (1)")
        assert value(reader, read) == 0
        assert_outdated(reader)
    with pytest.raises(dqlite_py.TransactionLost):
        reader.execute(FIRST if is_served else read)


@pytest.mark.parametrize("kind", ["sync", "asyncio"])
def test_a_large_result_streams_beside_later_queries_and_past_the_commit(url, kind, monkeypatch):
    monkeypatch.setattr(deferred, "MAX_BUFFERED_RESULT_BYTES", 10_000)
    expected = [(x, 0, bytes(1000)) for x in range(1, 601)]
    with closing(Driver(kind, url)) as driver:
        reader, writer = connect_pair(driver)
        reader.execute("BEGIN")
        overtaken = reader.execute(ROWS)
        writer.execute("UPDATE t SET v = 1")
        reader.execute(ROWS).close()
        assert value(reader, TOTAL) == 0
        last = reader.execute(ROWS)
        assert_outdated(reader)
        reader.commit()
        assert overtaken.fetchall() == last.fetchall() == expected


def test_unread_rows_wait_on_disk_instead_of_in_memory(url, monkeypatch):
    monkeypatch.setattr(deferred, "MAX_BUFFERED_RESULT_BYTES", 10_000)
    with closing(Driver("sync", url)) as driver:
        reader, _ = connect_pair(driver)
        reader.execute("BEGIN")
        overtaken = reader.execute(ROWS)
        backlog = reader.session._transaction._streaming._backlog
        assert value(reader, TOTAL) == 0
        file = backlog._file
        assert os.fstat(file.fileno()).st_size > 300_000
        assert len(overtaken.fetchall()) == 600
        assert file.closed


@pytest.mark.parametrize(("obstacle", "reason"), [("limit", "GiB"), ("full disk", "No space"), ("fork", "forked")])
def test_rows_that_cannot_be_spooled_fail_only_their_cursor(url, monkeypatch, obstacle, reason):
    monkeypatch.setattr(deferred, "MAX_BUFFERED_RESULT_BYTES", 10_000)
    if obstacle == "limit":
        monkeypatch.setattr(spool, "MAX_SPOOL_BYTES", 100_000)
    elif obstacle == "full disk":
        monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: FileIO("/dev/full", "w"))
    with closing(Driver("sync", url)) as driver:
        reader, _ = connect_pair(driver)
        reader.execute("BEGIN")
        overtaken = reader.execute(ROWS)
        backlog = reader.session._transaction._streaming._backlog
        assert value(reader, TOTAL) == 0
        if obstacle == "fork":
            backlog.leave_behind()
        for _ in range(2):
            with pytest.raises(dqlite_py.OperationalError, match=reason):
                overtaken.fetchall()
        assert len(reader.execute(ROWS).fetchall()) == 600
        reader.commit()


def test_reads_that_are_too_large_to_record_are_checked_by_table(pair, monkeypatch):
    monkeypatch.setattr("dqlite_py.sql.session.transaction.MAX_REPLAY_BYTES", 0)
    reader, writer = pair
    for sql in ("BEGIN", FIRST):
        reader.execute(sql)
    lose_snapshot(reader)  # the new one has the same version
    assert value(reader, TOTAL) == 0
    writer.execute("INSERT INTO u VALUES (1)")
    for sql in ("UPDATE t SET v = 1", "COMMIT", "BEGIN", FIRST):
        reader.execute(sql)
    writer.execute("UPDATE t SET v = 7 WHERE k = 2")
    assert_outdated(reader)


@pytest.mark.parametrize(
    ("level", "statements", "locks"),
    [
        (None, ["BEGIN TRANSACTION immediate"], False),  # the name of the transaction
        (None, ["begin /* now */ immediate"], True),
        (None, ["BEGIN EXCLUSIVE TRANSACTION"], True),
        ("IMMEDIATE", ["BEGIN"], False),
        ("SERIALIZABLE", [FIRST, "BEGIN"], True),
    ],
)
def test_which_forms_of_begin_take_the_write_lock(pair, level, statements, locks):
    connection = pair[0]
    connection.isolation_level = level
    for sql in statements:
        connection.execute(sql)
    assert (connection.session.state is State.WRITING) == locks


def test_sqlalchemy_reads_a_snapshot_if_it_emits_begin(pair, url):
    engine = create_engine(url)
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with engine.begin() as connection, connection.begin_nested():
        assert connection.scalar(text(FIRST)) == 0
        pair[1].execute("UPDATE t SET v = 7 WHERE k = 2")
        assert connection.scalar(text("SELECT count(*) FROM u")) == 0
        connection.execute(text("UPDATE t SET v = 1 WHERE k = 1"))
    engine.dispose()
    assert value(pair[1], TOTAL) == 8


def test_an_embedded_member_serves_snapshots(tmp_path):
    with node(tmp_path) as member, ExitStack() as stack:
        reader, writer = (
            stack.enter_context(closing(member.connect("app", create=True, autocommit=True))) for _ in range(2)
        )
        writer.executescript(SCHEMA)
        assert_snapshot_is_stable(reader, writer)


FORK = """
import os, sys, dqlite_py
connection = dqlite_py.connect(sys.argv[1], autocommit=True)
connection.execute("BEGIN")
before = connection.execute("SELECT * FROM t").fetchall()
if not os.fork():
    assert connection.execute("SELECT * FROM t").fetchall() == before
    connection.execute("DELETE FROM t")
    connection.commit()
    sys.exit(0)
assert os.wait()[1] == 0
assert connection.execute("SELECT * FROM t").fetchall() == before
"""


@pytest.mark.usefixtures("pair")
def test_a_forked_child_continues_on_a_snapshot_of_its_own(url):
    done = run([sys.executable, "-c", FORK, url])
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_reader_needs_no_write_permission_and_loses_access_when_it_is_revoked():
    key = b"dqlite/sql/app"
    with (
        Cluster(Dqlite(), 1) as cluster,
        UserClient(cluster.start().endpoints[0]) as admin,
        closing(Driver("sync", f"dqlite://{cluster.endpoints[0]}/app?create=true")) as driver,
    ):
        connect_pair(driver)
        root = enable_auth_with_users(admin)
        admin.call(grant("as", key, kind=READ), root)
        reader = driver.connect(user="alice", password="wonder")
        reader.execute("BEGIN")
        assert value(reader, TOTAL) == 0
        with pytest.raises(dqlite_py.OperationalError, match="permission denied"):
            reader.execute("DELETE FROM t")
        driver.connect(user="root", password="secret", autocommit=True).execute("UPDATE t SET v = 1")
        admin.call(grant("as", b"unrelated"), root)
        assert value(reader, TOTAL) == 0
        admin.call(rpc.AuthRoleRevokePermissionRequest(role="as", key=key), root)
        with pytest.raises(dqlite_py.OperationalError, match="permission denied"):
            reader.execute(TOTAL)


class InterleavedTransaction:
    """A random transaction that runs one statement at a time, and records what it saw."""

    def __init__(self, connection, random):
        self.connection, self.history = connection, []
        reads = [f"SELECT v FROM t WHERE k = {random.randint(1, 2)}", TOTAL, "SELECT count(*) FROM u", "SAVEPOINT s"]
        self.reads = [FIRST, *random.choices(reads, k=random.randint(0, 3))]
        random.shuffle(self.reads)
        write = random.choice((f"UPDATE t SET v = v + 1 WHERE k = {random.randint(1, 2)}", "INSERT INTO u VALUES (1)"))
        self.writes = [write, TOTAL] if random.random() < 0.6 else []
        connection.execute("BEGIN")

    def run(self, sql):
        self.history.append((sql, self.connection.execute(sql).fetchall()))

    def matches(self, model):
        return all(model.execute(sql).fetchall() == rows for sql, rows in self.history)


def copy_of(model):
    copy = sqlite3.connect(":memory:", isolation_level=None)
    model.backup(copy)
    return copy


def finish(transaction, states, first_state):
    """Commit a transaction, and check it against the states of a sqlite3 database, oldest first."""
    with closing(copy_of(states[-1])) as current:
        is_current = transaction.matches(current)
    if transaction.writes and not is_current:
        assert_outdated(transaction.connection, transaction.writes[0])
    elif transaction.writes:
        for sql in transaction.writes:
            transaction.run(sql)
        states.append(copy_of(states[-1]))
        states[-1].execute("BEGIN")
        assert transaction.matches(states[-1])
        states[-1].commit()
    transaction.connection.commit()
    if not (transaction.writes and is_current):
        with ExitStack() as stack:
            copies = (stack.enter_context(closing(copy_of(state))) for state in states[first_state:])
            assert any(map(transaction.matches, copies))


def run_interleaved(url, seed, steps, fault):
    """Interleave the transactions of four connections; ``fault`` may destroy their snapshots."""
    random, states, running = Random(seed), [sqlite3.connect(":memory:", isolation_level=None)], {}
    states[0].executescript(SCHEMA)
    with closing(Driver("sync", url)) as driver:
        connections = [*connect_pair(driver), *(driver.connect(isolation_level=None) for _ in range(2))]
        faults = 0
        for _ in range(steps):
            number = random.randrange(len(connections))
            if number not in running:
                running[number] = InterleavedTransaction(connections[number], random), len(states) - 1, faults
            transaction, first_state, earlier_faults = running[number]
            if not transaction.reads:
                finish(running.pop(number)[0], states, first_state)
                continue
            try:
                transaction.run(transaction.reads.pop())
            except dqlite_py.TransactionLost:
                assert faults > earlier_faults
                with closing(copy_of(states[-1])) as current:
                    assert not transaction.matches(current)
                running.pop(number)[0].connection.rollback()
            faults += fault(random, transaction.connection)
    for state in states:
        state.close()


def test_interleaved_transactions_are_serializable(url):
    def fault(random, connection):
        transaction = connection.session._transaction
        if random.random() < 0.2 and connection.session.state is State.READING and transaction._stream is not None:
            lose_snapshot(connection)
            return True
        return False

    run_interleaved(url, 1, 200, fault)


@pytest.mark.long
def test_interleaved_transactions_are_serializable_while_members_are_killed():
    with Cluster(Dqlite(), 3) as cluster:

        def fault(random, _connection):
            if random.random() > 0.015:
                return False
            member = random.choice(cluster.members)
            member.kill()
            member.start()
            return True

        run_interleaved(f"dqlite://{','.join(cluster.start().endpoints)}/app?create=true", 2, 800, fault)
