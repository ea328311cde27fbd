"""The driver's retries and replays, and the errors that it raises when an outcome is uncertain."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

import grpc
import pytest

from dqlite_py import client
from dqlite_py.lib.sqltext import analyze
from dqlite_py.sql.service import values
from dqlite_py.sql.session import statements, transaction
from harness.ports import free_ports
from tests.client.single_table import DriverAndFake, connect_with_table, count
from tests.kit.clients.sql_drivers import Driver
from tests.kit.fakes.sql import FakeSql

MANY_ROWS = "WITH RECURSIVE r AS (SELECT 1 AS a UNION ALL SELECT a + 1 FROM r LIMIT 500) SELECT * FROM r"


def test_a_read_is_retried(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    fake.fail_next("Read")
    fake.fail_next("Read", detail="etcdserver: request timed out")
    assert count(connection) == 0


@pytest.mark.ci
def test_a_broken_result_stream_is_an_error(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.executemany("INSERT INTO t VALUES (?)", [(number,) for number in range(200)])
    connection.commit()
    fake.fail_next("Query", done=True)
    with pytest.raises(client.OperationalError, match="incomplete"):
        connection.execute("SELECT * FROM t").fetchall()


@pytest.mark.parametrize("done", [True, False])
def test_a_write_is_retried_under_its_key_and_happens_once(own: DriverAndFake, done: bool) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    fake.fail_next("Execute", done=done)
    cursor = connection.execute("INSERT INTO t DEFAULT VALUES")
    assert (cursor.rowcount, cursor.lastrowid) == (1, 1)
    assert count(connection) == 1


def test_an_error_after_a_lost_attempt_has_an_unknown_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    with pytest.raises(client.IntegrityError):
        connection.execute("INSERT INTO t VALUES (1)")
    fake.fail_next("Execute")  # that attempt could still succeed if row 1 were deleted
    with pytest.raises(client.OutcomeUnknown, match=r"earlier attempt.*UNIQUE constraint"):
        connection.execute("INSERT INTO t VALUES (1)")


@pytest.mark.ci
def test_a_write_without_a_response_has_an_unknown_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True, timeout_s=0.1), own[1]
    for _ in range(20):
        fake.fail_next("Execute", done=True)
    with pytest.raises(client.OutcomeUnknown, match="not known"):
        connection.execute("INSERT INTO t DEFAULT VALUES")


def test_a_write_on_which_the_server_fails_has_an_unknown_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    fake.fail_next("Execute", done=True, code=grpc.StatusCode.INTERNAL, detail="internal error")
    with pytest.raises(client.OutcomeUnknown):
        connection.execute("INSERT INTO t VALUES (1)")
    assert count(connection) == 1
    fake.fail_next("Read", code=grpc.StatusCode.INTERNAL, detail="internal error")
    with pytest.raises(client.InternalError):
        count(connection)


def test_a_write_on_which_a_proxy_fails_has_an_unknown_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    fake.fail_next("Execute", done=True, code=grpc.StatusCode.UNKNOWN, detail="HTTP status 500")
    with pytest.raises(client.OutcomeUnknown):
        connection.execute("INSERT INTO t VALUES (1)")
    assert count(connection) == 1


def test_a_refused_write_has_a_known_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True, timeout_s=1.0), own[1]
    for _ in range(20):
        fake.fail_next("Execute", detail="etcdserver: no leader")
    with pytest.raises(client.OperationalError, match="dqlite-py status") as caught:
        connection.execute("INSERT INTO t DEFAULT VALUES")
    assert type(caught.value) is client.OperationalError


def test_servers_that_are_down_are_skipped(own: DriverAndFake) -> None:
    _, fake = own
    down = f"127.0.0.1:{next(free_ports())}"
    url = f"dqlite://{down},{fake.address}/app"
    driver = Driver(own[0].kind, url)
    assert driver.connect(create=True).execute("SELECT 1").fetchone() == (1,)
    driver.close()


@pytest.mark.ci
def test_connecting_fails_in_time_if_no_server_is_up() -> None:
    with pytest.raises(client.OperationalError, match=r"failed to connect to .*: start the server"):
        client.connect(f"dqlite://127.0.0.1:{next(free_ports())}/app", timeout_s=0.2)


def test_connecting_to_a_missing_database_fails(own: DriverAndFake) -> None:
    with pytest.raises(client.OperationalError, match=r"'nowhere'.*create=true"):
        own[0].connect(database="nowhere", create=False)


def fail_repeatedly(fake: FakeSql, method: str) -> None:
    """Make ``method`` fail more often than the driver replays a transaction."""
    for _ in range(30):
        fake.fail_next(method)


def test_a_lost_transaction_must_be_rolled_back_before_anything_else(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    fail_repeatedly(fake, "Transact.execute")
    with pytest.raises(client.TransactionLost, match="retry"):
        connection.execute("INSERT INTO t VALUES (2)")
    fake.faults.clear()
    for use in (lambda: connection.execute("INSERT INTO t VALUES (3)"), lambda: count(connection)):
        with pytest.raises(client.TransactionLost):
            use()
    connection.rollback()
    assert count(connection) == 0


def test_a_lost_transaction_cannot_be_committed(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (0)")
    fail_repeatedly(fake, "Transact.execute")
    with pytest.raises(client.TransactionLost):
        connection.execute("INSERT INTO t VALUES (1)")
    fake.faults.clear()
    with pytest.raises(client.TransactionLost):
        connection.commit()
    assert count(connection) == 0


def test_a_commit_whose_response_is_lost_is_looked_up(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    fake.fail_next("Transact.commit", done=True)
    connection.commit()
    assert count(connection) == 1


def test_a_transaction_of_one_write_is_replayed(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (7)")
    connection.commit()
    for method in ("Transact.execute", "Transact.commit"):
        fake.fail_next(method)
        # The replay must use the last rowid from before the first attempt.
        connection.execute("INSERT INTO t VALUES (last_insert_rowid() + 1)")
        connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(7,), (8,), (9,)]
    assert connection.total_changes == 3


def test_a_replay_fails_if_a_write_has_a_different_result(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    connection.commit()
    fake.transaction_max_s = 0.05
    connection.execute("UPDATE t SET a = 2 WHERE a = 1")
    own[0].connect(autocommit=True).execute("UPDATE t SET a = 9")  # waits for the first connection
    with pytest.raises(client.TransactionLost):
        connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(9,)]


def test_a_serializable_write_is_replayed_only_without_other_writes(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, isolation_level="SERIALIZABLE"), own[1]
    assert count(connection) == 0
    connection.execute("INSERT INTO t VALUES (1)")
    fake.fail_next("Transact.commit")
    connection.commit()
    assert count(connection) == 1
    connection.execute("INSERT INTO t VALUES (2)")
    fake.transaction_max_s = 0.05
    own[0].connect(autocommit=True).execute("INSERT INTO t VALUES (3)")
    with pytest.raises(client.TransactionLost):
        connection.commit()
    assert count(connection) == 2


def test_a_commit_that_did_not_happen_raises_transaction_lost(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (0)")
    fail_repeatedly(fake, "Transact.commit")
    with pytest.raises(client.TransactionLost):
        connection.commit()
    fake.faults.clear()
    assert count(connection) == 0


def test_a_transaction_continues_when_its_leader_is_lost(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    assert connection.execute("INSERT INTO t(a) SELECT 2 RETURNING a").fetchall() == [(2,)]
    with pytest.raises(client.IntegrityError):
        connection.execute("INSERT INTO t VALUES (1)")
    fake.fail_next("Transact.execute")
    assert count(connection) == 2
    connection.executemany("INSERT INTO t VALUES (?)", [(3,), (4,)])
    fake.fail_next("Transact.execute", done=True)
    connection.execute("DELETE FROM t WHERE a = 4")
    fake.fail_next("Transact.commit")
    fake.fail_next("Transact.execute")
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,), (2,), (3,)]


def test_a_transaction_continues_under_a_leader_of_another_version(
    own: DriverAndFake, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    assert count(connection) == 1
    monkeypatch.setattr(values, "ResultEncoder", partial(values.ResultEncoder, packs_rows=True))
    fake.fail_next("Transact.execute")
    connection.execute("INSERT INTO t VALUES (2)")
    assert count(connection) == 2
    connection.commit()


@pytest.mark.parametrize("seen", ["SELECT max(a) FROM t", "INSERT INTO t VALUES (5)"])
def test_a_replay_fails_if_a_statement_sees_different_data(own: DriverAndFake, seen: str) -> None:
    connection, fake = connect_with_table(own), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    connection.execute(seen)
    fake.transaction_max_s = 0.05
    other = own[0].connect(autocommit=True)
    other.execute("INSERT INTO t VALUES (5)")  # waits for the first connection
    with pytest.raises(client.TransactionLost, match="different results"):
        connection.execute("INSERT INTO t VALUES (3)")
    connection.rollback()
    assert connection.execute("SELECT a FROM t").fetchall() == [(5,)]


def test_a_transaction_too_large_to_replay_is_lost(own: DriverAndFake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "MAX_REPLAY_BYTES", 300)
    connection, fake = connect_with_table(own), own[1]
    connection.execute("CREATE TABLE text (a)")
    for size, kept in ((10, True), (400, False)):
        connection.execute("INSERT INTO text VALUES (?)", ("x" * size,))
        fake.fail_next("Transact.commit")
        if kept:
            connection.commit()
        else:
            with pytest.raises(client.TransactionLost):
                connection.commit()
    assert connection.execute("SELECT count(*) FROM text").fetchone() == (1,)


@pytest.mark.ci
def test_a_commit_that_cannot_be_looked_up_has_an_unknown_outcome(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, timeout_s=0.1), own[1]
    connection.execute("INSERT INTO t VALUES (1)")
    fake.fail_next("Transact.commit", done=True)
    for _ in range(20):
        fake.fail_next("Transact")
    with pytest.raises(client.OutcomeUnknown):
        connection.commit()


@pytest.mark.ci
def test_an_idle_transaction_that_timed_out_is_replayed_after_the_waiting_writer(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    fake.transaction_max_s = 0.05
    connection.execute("INSERT INTO t VALUES (0)")
    connection.execute("INSERT INTO t VALUES (1)")
    # Waits for the first connection.
    own[0].connect(autocommit=True).execute("INSERT INTO t VALUES (2)")
    fake.transaction_max_s = 60  # the replay must not time out too
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(0,), (1,), (2,)]


def test_reads_before_a_deferred_write_cause_no_conflict(own: DriverAndFake) -> None:
    connection = connect_with_table(own)
    assert count(connection) == 0
    own[0].connect(autocommit=True).execute("INSERT INTO t VALUES (1)")
    connection.execute("INSERT INTO t VALUES (2)")
    connection.commit()
    assert count(connection) == 2


def test_a_serializable_write_fails_if_its_reads_are_stale(own: DriverAndFake) -> None:
    connection = connect_with_table(own, isolation_level="SERIALIZABLE")
    other = own[0].connect(autocommit=True)
    found = count(connection)
    other.execute("INSERT INTO t VALUES (1)")
    with pytest.raises(client.TransactionLost) as caught:
        connection.execute("INSERT INTO t VALUES (?)", (found + 1,))
    assert caught.value.sqlite_errorname == "SQLITE_BUSY_SNAPSHOT"
    connection.rollback()
    connection.execute("INSERT INTO t VALUES (?)", (count(connection) + 1,))
    connection.commit()
    assert count(connection) == 2


@pytest.mark.parametrize("consistency", ["local", "bounded(5)"])
def test_a_read_at_any_consistency_causes_a_conflict(own: DriverAndFake, consistency: str) -> None:
    connection = connect_with_table(own, isolation_level="SERIALIZABLE")
    connection.execute("SELECT * FROM t", consistency=consistency).fetchall()
    own[0].connect(autocommit=True).execute("INSERT INTO t VALUES (1)")
    with pytest.raises(client.TransactionLost, match="another writer"):
        connection.execute("INSERT INTO t VALUES (2)")
    connection.rollback()
    assert count(connection) == 1


def test_under_immediate_only_a_write_begins_a_transaction(own: DriverAndFake) -> None:
    connection = connect_with_table(own, isolation_level="IMMEDIATE")
    assert count(connection) == 0
    assert not connection.in_transaction
    connection.execute("INSERT INTO t VALUES (1)")
    assert connection.in_transaction
    connection.commit()
    assert count(connection) == 1


def test_a_read_has_the_requested_consistency(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, consistency="bounded(1.5)"), own[1]
    for wanted in (None, "linearizable", "local"):
        connection.execute("SELECT 1", consistency=wanted)
    seen = [(query.consistency, query.max_staleness_ms) for query in fake.queries[-3:]]
    assert seen == [(1, 1500), (0, 0), (2, 0)]
    with pytest.raises(client.InterfaceError):
        connection.execute("SELECT 1", consistency="eventual")


@pytest.mark.ci
def test_executemany_is_one_request_unless_it_is_large(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    before = len(fake.calls)
    connection.executemany("INSERT INTO t VALUES (?)", [(number,) for number in range(5000)])
    assert fake.calls[before:] == ["Execute"]
    large = [{"size": "x" * 400_000}] * 7
    cursor = connection.executemany("INSERT INTO t SELECT NULL WHERE length(:size) > 9", large)
    assert cursor.rowcount == 7
    assert fake.calls[before:] == ["Execute", "Transact"]
    with pytest.raises(client.IntegrityError):
        connection.executemany("INSERT INTO t VALUES (?)", [(6000,), (1,)])
    assert count(connection) == 5007


@pytest.mark.ci
@pytest.mark.parametrize("run", [(), (None,), (1,)])
def test_many_small_parameter_sets_respect_the_request_limit(
    monkeypatch: pytest.MonkeyPatch, run: tuple[Any, ...]
) -> None:
    monkeypatch.setattr(statements, "MAX_REQUEST_BYTES", 10_000)
    encoder = statements.ChunkEncoder(analyze("INSERT INTO t VALUES (?)"))
    for _ in range(6000):
        encoder.add(run)
    pieces = encoder.take()
    assert sum(len(piece.parameters) for piece in pieces) == 6000
    assert max(piece.ByteSize() for piece in pieces) < 10_100


@pytest.mark.ci
def test_a_large_script_is_one_transaction_too(own: DriverAndFake) -> None:
    connection = connect_with_table(own)
    large = f"INSERT INTO t VALUES (1); -- {'x' * 300_000}\n"
    with pytest.raises(client.IntegrityError):
        connection.executescript(large * 2)
    assert (count(connection), connection.in_transaction) == (0, False)
    connection.executescript(large)
    assert (count(connection), connection.emulation.level) == (1, "DEFERRED")


def test_users_log_in_and_again_when_their_token_has_expired() -> None:
    with FakeSql(users={"ann": "p@ss/word"}) as fake:
        host, path = fake.url().removeprefix("dqlite://").split("/")
        connection = client.connect(f"dqlite://ann:p%40ss%2Fword@{host}/{path}")
        connection.execute("CREATE TABLE t (a)")
        fake.tokens.clear()
        connection.commit()  # a transaction that began under the old token continues
        fake.tokens.clear()
        assert count(connection) == 0
        connection.close()
        with pytest.raises(client.OperationalError, match="password"):
            client.connect(fake.url(), user="ann", password="wrong")
        with pytest.raises(client.OperationalError, match="token"):
            client.connect(fake.url())


@pytest.mark.ci
def test_a_timeout_waiting_for_the_write_lock_is_database_is_locked(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, timeout_s=0.1), own[1]
    for _ in range(20):
        fake.fail_next("Transact", detail="etcdserver: request timed out")
    with pytest.raises(client.OperationalError, match="database is locked") as caught:
        connection.execute("INSERT INTO t VALUES (1)")
    assert caught.value.sqlite_errorname == "SQLITE_BUSY"
    fake.faults.clear()
    assert count(connection) == 0


def test_a_login_is_not_needed_where_there_are_no_users(own: DriverAndFake) -> None:
    connection = own[0].connect(user="ann", password="any")
    assert connection.execute("SELECT 1").fetchone() == (1,)


def test_permission_denied_is_not_retried(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own), own[1]
    fake.fail_next("Read", code=grpc.StatusCode.PERMISSION_DENIED, detail="permission denied")
    before = len(fake.calls)
    with pytest.raises(client.OperationalError, match="permission denied"):
        count(connection)
    assert len(fake.calls) == before + 1


def test_tasks_can_share_a_connection(service: FakeSql) -> None:
    async def run_queries() -> list[int]:
        async with client.aconnect(service.url(f"turns{len(service.calls)}")) as connection:
            await connection.execute("CREATE TABLE t (a)")  # the transaction stays open

            async def double(number: int) -> int:
                cursor = await connection.execute("SELECT ? * 2", (number,))
                (found,) = await cursor.fetchone()
                return int(found)

            return await asyncio.gather(*map(double, range(50)))

    assert asyncio.run(run_queries()) == [number * 2 for number in range(50)]


def test_a_connection_reports_what_a_cancelled_task_has_lost(service: FakeSql) -> None:
    async def interrupted(work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.ensure_future(work)
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def scene() -> None:
        async with client.aconnect(service.url("cancelled")) as connection:
            # More rows than the flow control window holds.
            rows = await connection.execute(MANY_ROWS.replace("500", "400000"))
            await interrupted(rows.fetchall())
            with pytest.raises(client.OperationalError, match="incomplete"):
                await rows.fetchall()
            await connection.execute("CREATE TABLE t (a)")
            await connection.execute("INSERT INTO t VALUES (0)")
            await interrupted(connection.execute("INSERT INTO t VALUES (1)"))
            with pytest.raises(client.TransactionLost):
                await connection.execute("INSERT INTO t VALUES (2)")
            await connection.rollback()

    asyncio.run(scene())


def test_closing_a_connection_fails_its_waiting_write_with_an_unknown_outcome(service: FakeSql) -> None:
    async def scene() -> None:
        url = service.url("closed")
        async with client.aconnect(url) as other:
            await other.execute("CREATE TABLE t (a)")
            await other.execute("INSERT INTO t VALUES (0)")  # takes the write lock
            connection = await client.aconnect(url, autocommit=True)
            calls = len(service.calls)
            write = asyncio.ensure_future(connection.execute("INSERT INTO t VALUES (1)"))
            while len(service.calls) == calls:  # until the server has received the write
                await asyncio.sleep(0.001)
            await connection.close()
            with pytest.raises(client.OutcomeUnknown):
                await write
            assert service.calls[calls:] == ["Execute"]

    asyncio.run(scene())


def test_a_blob_shares_its_connection_with_other_tasks(service: FakeSql) -> None:
    async def scene() -> None:
        async with client.aconnect(service.url("blob")) as connection:
            await connection.execute("CREATE TABLE t (a)")
            await connection.execute("INSERT INTO t VALUES (zeroblob(9))")
            blob = await connection.blobopen("t", "a", 1)

            async def select(number: int) -> Any:
                return await (await connection.execute("SELECT ?", (number,))).fetchone()

            answers = await asyncio.gather(blob.write(b"abc"), select(1), blob.write(b"def"), select(2))
            assert answers == [None, (1,), None, (2,)]
            blob.seek(0)
            assert await blob.read() == b"abcdef\0\0\0"

    asyncio.run(scene())


@pytest.mark.ci
def test_a_large_blob_write_is_one_transaction(own: DriverAndFake) -> None:
    connection, fake = connect_with_table(own, autocommit=True), own[1]
    connection.execute("CREATE TABLE b (a)")
    connection.execute("INSERT INTO b VALUES (zeroblob(3000000))")
    blob = connection.blobopen("b", "a", 1)
    calls = len(fake.calls)
    blob.write(b"x" * 3_000_000)
    assert fake.calls[calls:] == ["Transact"]
    blob.seek(0)
    assert blob.read() == b"x" * 3_000_000


def test_a_callback_cannot_reenter_its_connection(service: FakeSql) -> None:
    connection = client.connect(service.url(f"callback{len(service.calls)}"))
    refusals = []

    def commit(_sql: str) -> None:
        with pytest.raises(client.ProgrammingError) as refusal:
            connection.commit()
        refusals.append(refusal)

    connection.set_trace_callback(commit)
    connection.execute("SELECT 1")
    assert refusals[0].match("separate connection")
    connection.set_trace_callback(None)
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.close()


def test_a_failed_commit_that_cannot_be_replayed_requires_a_rollback(
    own: DriverAndFake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "MAX_REPLAY_REQUESTS", 0)
    connection = connect_with_table(own, foreign_keys=True)
    connection.execute("CREATE TABLE late (a REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    connection.execute("INSERT INTO late VALUES (5)")
    with pytest.raises(client.IntegrityError):
        connection.commit()
    with pytest.raises(client.TransactionLost):
        connection.execute("INSERT INTO t VALUES (5)")
    connection.rollback()
    assert count(connection) == 0


def test_a_query_on_a_missing_table_counts_as_a_read(own: DriverAndFake) -> None:
    connection = connect_with_table(own, isolation_level="SERIALIZABLE")
    with pytest.raises(client.OperationalError, match="no such table"):
        connection.execute("SELECT * FROM absent")
    own[0].connect(autocommit=True).execute("CREATE TABLE absent (a)")
    with pytest.raises(client.TransactionLost):
        connection.execute("INSERT INTO t VALUES (1)")
    connection.rollback()
    connection.execute("INSERT INTO t VALUES (1)")
    connection.commit()
    assert count(connection) == 1
