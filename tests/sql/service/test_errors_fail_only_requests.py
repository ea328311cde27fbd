"""Whatever SQLite reports in a user's database fails the request that caused it, and nothing else."""

from __future__ import annotations

import asyncio
from pathlib import Path

import apsw
import pytest

from dqlite_py.errors import BatchTooLarge, DiskFailed, InvariantBroken
from dqlite_py.replica.sqlite.statement_errors import StatementError, request_error
from tests.kit.simulation import replicated
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster, execute, query

# FTS3 adopts the first table, and writes its row 1 when it merges segments during COMMIT.
FAILS_AT_COMMIT = (
    "CREATE TABLE docs_stat (id INTEGER PRIMARY KEY, value BLOB, CHECK (id <> 1))",
    "CREATE VIRTUAL TABLE docs USING fts3(body)",
    "INSERT INTO docs (docs) VALUES ('automerge=2')",
)
MANY_DOCUMENTS = """WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 8000)
    INSERT INTO docs SELECT hex(randomblob(20)) FROM n"""


def play(directory: Path, scene) -> None:
    async def with_table(cluster) -> None:
        await leader_of(cluster).replica.databases.create(NAME)
        await execute(leader_of(cluster), "CREATE TABLE t(a)")
        await scene(cluster)

    run_scenario(directory, with_table, kind=SqlCluster)


@pytest.mark.extended
def test_a_failure_at_commit_is_not_blamed_on_the_other_requests_of_its_batch(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, *FAILS_AT_COMMIT)
        for inserted in range(4, 160, 4):
            requests = ["INSERT INTO t VALUES (1)"] * 4
            requests.insert(3, MANY_DOCUMENTS)
            responses = await asyncio.gather(*(execute(leader, sql) for sql in requests))
            culprit = responses.pop(3)
            assert not any(response.HasField("error") for response in responses)
            assert (await query(leader, "SELECT count(*) FROM t"))[0] == [inserted]
            if culprit.HasField("error"):
                break
        assert culprit.error.code & 0xFF == apsw.SQLITE_CONSTRAINT
        transaction = SimTransaction(others_than(cluster, leader)[0])
        await transaction.begin()
        await transaction.execute("INSERT INTO t VALUES (2)")
        assert not (await transaction.execute(MANY_DOCUMENTS)).HasField("error")
        assert (await transaction.commit()).error.code & 0xFF == apsw.SQLITE_CONSTRAINT
        assert not (await execute(leader, "DROP TABLE docs")).HasField("error")
        assert (await query(leader, "SELECT count(*) FROM t"))[0] == [inserted]
        await assert_identical(cluster)

    play(tmp_path, scene)


def failing_at_commit(error: Exception):
    """Return a job whose transaction raises ``error`` when it commits."""

    def fail() -> bool:
        raise error

    def job(session: apsw.Connection) -> None:
        session.execute("CREATE TABLE IF NOT EXISTS lost(a)")
        session.set_commit_hook(fail)

    return job


@pytest.mark.parametrize(
    "error",
    [
        *(apsw.exception_for(code) for code in (apsw.SQLITE_CORRUPT, apsw.SQLITE_NOTADB, apsw.SQLITE_FULL)),
        *(apsw.exception_for(code) for code in (apsw.SQLITE_LOCKED, apsw.SQLITE_NOMEM, apsw.SQLITE_IOERR_NOMEM)),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        MemoryError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_any_error_at_commit_fails_a_single_request_and_splits_a_batch(tmp_path: Path, error: Exception) -> None:
    database = replicated.create(tmp_path, "app", refuse=request_error)
    outcome = replicated.execute(database, failing_at_commit(error))
    assert (outcome.batch, type(outcome.results[0])) == (None, StatementError)
    with pytest.raises(BatchTooLarge):
        replicated.execute(database, replicated.statement("SELECT 1"), failing_at_commit(error))
    assert database.read(replicated.statement("SELECT name FROM sqlite_schema")) == []
    database.close()


@pytest.mark.parametrize(
    ("refuse", "code", "fatal"),
    [(request_error, apsw.SQLITE_IOERR_WRITE, DiskFailed), (None, apsw.SQLITE_CONSTRAINT, InvariantBroken)],
)
def test_an_io_error_or_a_failure_of_the_servers_own_database_is_fatal(tmp_path: Path, refuse, code, fatal) -> None:
    database = replicated.create(tmp_path, "app", refuse=refuse)
    with pytest.raises(fatal):
        replicated.execute(database, failing_at_commit(apsw.exception_for(code)))
    database.close()


def test_a_database_with_a_malformed_schema_opens_and_fails_only_its_statements(tmp_path: Path) -> None:
    def damage_schema(session: apsw.Connection) -> None:
        session.execute("CREATE TABLE t(a)")
        session.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
        session.execute("PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE t('")

    database = replicated.create(tmp_path, "app", refuse=request_error)
    database.set_committed(replicated.execute(database, damage_schema).position)
    database.rollback_to_committed()  # this opens new connections
    with pytest.raises(StatementError, match="malformed database schema"):
        database.read(replicated.statement("SELECT * FROM t"))
    (result,) = replicated.execute(database, replicated.statement("UPDATE sqlite_schema SET sql = ''")).results
    assert "malformed database schema" in result.message
    assert database.checkpoint().complete
    database.close()
