"""Interactive transactions through any member, under crashes and leader changes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import OutcomeUnknown
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ABORT_ROLLBACK
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    block_inbound,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    slow_down,
)
from tests.kit.simulation.sql_cluster import SimTransaction, execute, query
from tests.sql.service.table_scenes import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES(?)"
INSERT_LATER = "INSERT INTO t(b) VALUES('later')"


def test_a_transaction_through_a_follower_is_like_one_of_sqlite(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        talk = SimTransaction(follower)
        begun = await talk.begin()
        assert begun.open
        assert begun.version == (await query(follower, COUNT))[1]
        assert (await talk.execute(INSERT, (1,), (2,))).result.rows_affected == 2
        refused = await talk.execute("INSERT INTO t VALUES(1, 3)")
        assert refused.open
        assert refused.error.name == "SQLITE_CONSTRAINT_PRIMARYKEY"
        for sql in ("SAVEPOINT s", "DELETE FROM t", "ROLLBACK TO s", "RELEASE s"):
            assert not (await talk.execute(sql)).HasField("error")
        assert (await talk.execute("COMMIT")).error.name == "SQLITE_AUTH"
        assert (await query(leader, COUNT))[0] == [0]
        done = await talk.commit()
        assert not done.open
        assert (await query(follower, COUNT, consistency=pb.LOCAL)) == ([2], done.version)
        assert (await talk.execute("SELECT 1")).error.code == SQLITE_ABORT_ROLLBACK
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize(("megabytes", "lets_timers_run"), [(1, False), (5, True)])
def test_timers_run_between_the_copies_of_a_large_result(tmp_path: Path, monkeypatch, megabytes, lets_timers_run):
    async def scene(cluster: SimCluster) -> None:
        leader, timer = leader_of(cluster), asyncio.Event()
        talk, call_member = SimTransaction(leader), leader.replica.call_member

        async def call_and_start_timer(*arguments):
            reply = await call_member(*arguments)
            asyncio.get_running_loop().call_later(0.001, timer.set)  # like a heartbeat that is due
            return reply

        await talk.begin(packs_rows=True)
        monkeypatch.setattr(leader.replica, "call_member", call_and_start_timer)
        response = await talk.execute("VALUES " + ",".join(["(zeroblob(1000000))"] * megabytes))
        assert timer.is_set() is lets_timers_run
        assert sum(map(len, response.result.packed_rows)) // 1_000_000 == megabytes
        assert not (await talk.commit()).HasField("error")

    play_sql(tmp_path, scene)


def test_a_blob_is_written_in_chunks(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        talk = SimTransaction(others_than(cluster, leader)[0])
        await talk.begin()
        await talk.execute("INSERT INTO t(b) VALUES(zeroblob(6))")
        blob = {"table": "t", "column": "b", "rowid": 1}
        for offset in (0, 3):
            response = await talk.send(write_blob={**blob, "offset": offset, "data": b"abc"})
            assert not response.HasField("error")
        for offset in (4, -1, 2**40):
            beyond = await talk.send(write_blob={**blob, "offset": offset, "data": b"abc"})
            assert beyond.open
            assert beyond.HasField("error")
        missing = await talk.send(write_blob={**blob, "rowid": 9, "data": b"abc"})
        assert missing.error.message == "no such rowid: 9"
        await talk.commit()
        assert (await query(leader, "SELECT b FROM t"))[0] == [b"abcabc"]

    play_sql(tmp_path, scene)


def test_a_vanished_client_blocks_writers_no_longer_than_its_idle_limit(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away, other = others_than(cluster, leader)
        talk = SimTransaction(away)
        await talk.begin(timeout_ms=500)
        await talk.execute(INSERT, (1,))
        await away.crash()  # with its client
        began_s = asyncio.get_running_loop().time()
        assert not (await execute(other, "INSERT INTO t(b) VALUES('next')")).HasField("error")
        assert asyncio.get_running_loop().time() - began_s < 1
        talk = SimTransaction(other)
        await talk.begin()
        await talk.give_up()  # as when the stream ends
        began_s = asyncio.get_running_loop().time()
        await execute(leader, "INSERT INTO t(b) VALUES('and next')")
        assert asyncio.get_running_loop().time() - began_s < 0.2
        await assert_identical(cluster)
        assert (await query(leader, COUNT))[0] == [2]

    play_sql(tmp_path, scene)


def test_a_transaction_whose_member_crashed_does_not_block_writers(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        away, other = others_than(cluster, leader)
        for again in (False, True):
            await SimTransaction(away).begin()
            waiting = asyncio.ensure_future(execute(other, "INSERT INTO t(b) VALUES('next')"))
            await asyncio.sleep(1)
            assert not waiting.done()  # its client may only be slow
            began_s = loop.time()
            await away.crash()
            if again:
                await away.start()  # the restarted member has forgotten the transaction
            assert not (await waiting).HasField("error")
            assert loop.time() - began_s < 2
            if not again:
                await away.start()
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


def test_queued_transactions_of_a_crashed_member_do_not_block_writers(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        loop, leader = asyncio.get_running_loop(), leader_of(cluster)
        away = others_than(cluster, leader)[0]
        talk = SimTransaction(leader)
        await talk.begin()
        waiting = [asyncio.ensure_future(outcome_of(SimTransaction(away).begin())) for _ in range(5)]
        await asyncio.sleep(0.5)
        await away.crash()
        last = asyncio.ensure_future(SimTransaction(leader).begin())  # queued behind those five
        await asyncio.sleep(1.5)
        await talk.commit()
        began_s = loop.time()
        assert (await last).open
        assert loop.time() - began_s < 0.5
        for one in waiting:
            one.cancel()

    play_sql(tmp_path, scene)


def test_a_replayed_transaction_has_priority_on_the_new_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await old.crash()
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        order = []

        async def insert(who: str, *, anew: bool) -> None:
            talk = SimTransaction(new)
            assert (await talk.begin(anew=anew)).open
            order.append(who)
            assert not (await talk.execute(INSERT, (who,))).HasField("error")
            assert not (await talk.commit()).HasField("error")

        others = [asyncio.ensure_future(insert("other", anew=False)) for _ in range(2)]
        await asyncio.sleep(0.05)
        await insert("lost", anew=True)
        await asyncio.gather(*others)
        assert order == ["lost", "other", "other"]
        await insert("nobody is waited for", anew=False)

    play_sql(tmp_path, scene)


def test_no_transaction_overtakes_a_replay_while_the_new_leader_opens_the_keyspace(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        survivors, order = others_than(cluster, old), []
        for member in survivors:
            slow_down(member, f"{PRIMARY_DATABASE}-writer", 2.0)

        async def take_lock(member, *, anew: bool) -> None:
            talk = SimTransaction(member)
            assert (await talk.begin(anew=anew)).open
            order.append(anew)
            assert not (await talk.commit()).HasField("error")

        await old.crash()
        await asyncio.sleep(0.1)  # the survivors notice that the connections have closed
        others = [asyncio.ensure_future(take_lock(member, anew=False)) for member in survivors]
        new = await cluster.wait_for(
            lambda: next((one for one in survivors if one.replica.leading_term), None), "another leader"
        )
        await asyncio.sleep(0.15)  # the others have arrived
        assert not new.replica.is_leader
        await take_lock(new, anew=True)
        await asyncio.gather(*others)
        assert order == [True, False, False]
        assert not new.replica.is_leader, "the transactions must not wait for the keyspace, which may be damaged"

    play_sql(tmp_path, scene)


def test_a_slow_client_keeps_its_transaction_while_others_wait(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away, other = others_than(cluster, leader)
        talk = SimTransaction(away)
        await talk.begin()
        await talk.execute(INSERT, ("slow",))
        waiting = [asyncio.ensure_future(execute(one, INSERT_LATER)) for one in (leader, other)]
        await asyncio.sleep(4)  # they wait for 7 s
        assert not (await talk.commit()).HasField("error")
        for response in await asyncio.gather(*waiting):
            assert not response.HasField("error")
        assert (await query(leader, COUNT))[0] == [3]

    play_sql(tmp_path, scene)


def test_a_statement_ends_when_the_transaction_is_over(tmp_path: Path) -> None:
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"

    async def scene(cluster: SimCluster) -> None:
        talk = SimTransaction(leader_of(cluster))
        await talk.begin()
        response = await talk.execute(f"SELECT count(*) FROM ({endless} LIMIT 10000)")
        assert response.result.rows[0].values[0].integer == 10_000
        assert (await talk.execute(endless)).error.name == "SQLITE_TOOBIG"
        assert talk.open
        assert (await talk.execute("INSERT OR ROLLBACK INTO t VALUES(1, 1), (1, 1)")).error.code
        assert not talk.open
        assert (await talk.commit()).error.code == SQLITE_ABORT_ROLLBACK

    play_sql(tmp_path, scene)


def test_a_transaction_repeated_under_its_key_is_committed_once(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        _, version = await query(old, COUNT)
        key = f"{version}:one"
        talk = SimTransaction(old)
        await talk.begin(idempotency_key=key)
        await talk.execute(INSERT, (1,))
        block_inbound(cluster, old)  # the entry gets out, but no acknowledgement comes back
        assert isinstance(await outcome_of(talk.commit()), OutcomeUnknown)
        assert not talk.open
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        again = await SimTransaction(new).begin(idempotency_key=key)
        assert not again.open  # it is committed
        assert not again.HasField("error")
        assert (await query(new, COUNT))[0] == [1]
        cluster.network.heal()
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("cut_off", [True, False])
def test_a_transaction_does_not_outlive_its_leader(tmp_path: Path, cut_off: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        follower = others_than(cluster, old)[0]
        talk = SimTransaction(follower)
        await talk.begin()
        await talk.execute(INSERT, (1,))
        if cut_off:
            isolate(cluster, old)
        else:
            await old.replica.transfer_leadership(follower.number)
        await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        assert (await talk.execute(INSERT, (2,))).error.code == SQLITE_ABORT_ROLLBACK
        assert not talk.open
        assert (await query(follower, COUNT))[0] == [0]
        cluster.network.heal()
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("users_settle_s", [0.0, 0.2])
def test_a_transaction_cancelled_while_queued_does_not_block_writers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, users_settle_s: float
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        first, second = SimTransaction(leader), SimTransaction(others_than(cluster, leader)[0])
        await first.begin()
        book = leader.machine.auth

        async def known() -> AuthState:
            await asyncio.sleep(users_settle_s)  # as while a change of users is read back
            return book.state

        with monkeypatch.context() as users:
            users.setattr(book, "committed_state", known)
            waits = asyncio.ensure_future(second.begin())
            await asyncio.sleep(0.1)
            waits.cancel()
            assert isinstance(await outcome_of(waits), asyncio.CancelledError)
            await asyncio.sleep(0.2)
        await first.commit()
        began_s = asyncio.get_running_loop().time()
        await execute(leader, "INSERT INTO t(b) VALUES('next')")
        assert asyncio.get_running_loop().time() - began_s < 0.2

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("broken", ["StatementRunner.run", "StatementRunner.end"])
def test_a_transaction_that_hits_a_bug_is_rolled_back_without_stopping_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    def fail(*_: object) -> None:
        raise RecursionError("deep")

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        talk = SimTransaction(others_than(cluster, leader)[0])
        await talk.begin()
        await talk.execute(INSERT, (1,))
        with monkeypatch.context() as defects:
            defects.setattr(f"dqlite_py.sql.service.transactions.{broken}", fail)
            ends = talk.execute("SELECT 1") if broken.endswith("run") else talk.commit()
            assert (await ends).error.name == "SQLITE_INTERNAL"
        assert not talk.open
        assert (await query(leader, COUNT))[0] == [0]
        assert not (await execute(leader, "INSERT INTO t(b) VALUES('next')")).HasField("error")
        assert leader_of(cluster) is leader

    play_sql(tmp_path, scene)
