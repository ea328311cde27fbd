"""Checkpoints that readers or rollbacks delay, and their effect on other requests."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.lib.loop.tenants import CURRENT_TENANT, Tenant
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.replica.sqlite.supervisor import DETACH_ON_ABANDONMENT, ThreadAbandoned
from dqlite_py.replica.sqlite.temporary_files import TemporaryFiles
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    put,
    run_scenario,
    slow_down,
)
from tests.kit.simulation.slow_reader import SlowReader
from tests.replica.user_databases import create_database, rows, write

LIMITS = replace(SMALL_LIMITS, wal_soft_limit_bytes=64 << 10, wal_hard_limit_bytes=192 << 10)
INSERT = "INSERT INTO t(b) VALUES(1)"
FILL_WALS = f"INSERT INTO t(b) VALUES(zeroblob({2 * LIMITS.wal_hard_limit_bytes}))"


class AbandonedReader(SlowReader):
    """A read that is detached from its database, as the watchdog does with one that it cannot stop."""

    def _run(self, database: Database) -> None:
        with suppress(ThreadAbandoned):
            database.read(self._query, stop=ReadCancellation())

    def _query(self, session: apsw.Connection) -> None:
        detach = DETACH_ON_ABANDONMENT.get()
        assert detach is not None
        detach(session)
        super()._query(session)


def hosted_on(member: SimReplica, name: str = "app") -> HostedDatabase:
    hosted = member.database(name)
    assert hosted is not None
    return hosted


@contextmanager
def open_read(member: SimReplica, kind: type[SlowReader] = SlowReader) -> Iterator[SlowReader]:
    """Hold the current snapshot of the database ``app``, regardless of interrupts."""
    reader = kind(hosted_on(member).db, stubborn=True)
    try:
        yield reader
    finally:
        reader.end()


def test_a_slow_sql_reader_suspends_its_databases_queries_but_not_etcds_checkpoints(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        with open_read(leader):
            await write(leader, "app", INSERT)
            for _ in range(5):
                await put(leader, b"k", bytes(LIMITS.wal_soft_limit_bytes))
                await asyncio.sleep(0.6)
                assert hosted_on(leader, "etcd").base_index == leader.replica.applied_index
            CURRENT_TENANT.set(Tenant("", "app"))
            query = asyncio.ensure_future(rows(leader, "app"))
            await asyncio.sleep(0.1)
            assert not query.done()
        assert await query == [1]

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_running_query_restarts_after_a_suspension(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader, attempts_s = await create_database(cluster), list[float]()
        numbers = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 100000)"

        def count(session: apsw.Connection) -> Any:
            if not attempts_s:
                hosted_on(leader).readers.suspend_sql_client_reads()
            attempts_s.append(asyncio.get_running_loop().time())
            return session.execute(f"{numbers} SELECT count(*) FROM n").get

        CURRENT_TENANT.set(Tenant("", "app"))
        assert (await leader.replica.databases.read("app", count))[0] == 100_000
        first_s, second_s = attempts_s
        assert second_s - first_s >= 1.0

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_slow_reader_does_not_block_writes_to_another_database_that_fills_the_wals(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await create_database(cluster, "other")
        with open_read(leader):
            await write(leader, "app", INSERT)
            leader.parts.checkpointer.request_checkpoint()
            await asyncio.sleep(0.5)
            async with leader.parts.checkpointer.exclusive():
                await write(leader, "other", FILL_WALS)
                await cluster.wait_for(leader.replica.do_writes_wait_for_checkpoint, "full WALs", 1.0)
            await write(leader, "other", INSERT)
            assert not leader.replica.do_writes_wait_for_checkpoint()

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_checkpointed_pages_stay_in_memory_until_their_reader_ends(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        hosted = hosted_on(leader)
        with open_read(leader) as reader:
            await leader.replica.checkpoint()
            assert hosted.db.checkpointed_wal_bytes > 0
            asyncio.get_running_loop().call_later(0.02, reader.end)
            await hosted.free_wal(interrupt_after_s=0.0, insist=True)
            assert hosted.db.wal_bytes == 0
        assert await rows(leader, "app") == []

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_checkpoint_completes_despite_an_abandoned_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        # SQLite maps the new wal-index into memory, so its file cannot be on the simulated disk.
        index_file = tmp_path / "index"
        index_file.touch()
        monkeypatch.setattr(TemporaryFiles, "create_named", lambda _self: str(index_file))
        leader = await create_database(cluster)
        with open_read(leader, AbandonedReader):
            await write(leader, "app", INSERT)
            await asyncio.wait_for(leader.replica.checkpoint(), 5.0)
            assert hosted_on(leader).base_index == leader.replica.applied_index
            await write(leader, "app", INSERT)
        assert await rows(leader, "app") == [1, 1]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_tenants_copy_waits_for_a_reader_without_blocking_other_copies(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        with open_read(leader):
            await write(leader, "app", INSERT)
            token = CURRENT_TENANT.set(Tenant("", "app"))
            copying = asyncio.ensure_future(leader.replica.databases.copy("app"))
            CURRENT_TENANT.reset(token)
            await asyncio.sleep(0.2)
            (await leader.replica.copy_primary_database()).close()
            assert not copying.done()
        with closing(await copying) as copy:
            assert copy.index == leader.replica.applied_index

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_drained_checkpoint_waits_for_a_rollback_that_begins_after_the_drain(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        hosted = hosted_on(leader)
        async with leader.parts.applied.lock:
            checkpoint = asyncio.ensure_future(leader.parts.checkpointer.checkpoint(drained=True))
            await asyncio.sleep(0.1)
            slow_down(leader, "writer", 1.0)
            leader.leadership.roll_back_speculation(hosted)
        assert await checkpoint == leader.replica.applied_index
        assert hosted.rollback_count == 1

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)


def test_a_large_transaction_waits_while_both_the_wals_and_the_disk_are_full(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        async with leader.parts.checkpointer.exclusive():
            await write(leader, "app", FILL_WALS)
            free_bytes, leader.disk.free = leader.disk.free, 0
            waiting = asyncio.ensure_future(leader.parts.databases.wait_for_wal_spill_space())
            await asyncio.sleep(2.0)
            assert not waiting.done()
            leader.disk.free = free_bytes
            await asyncio.wait_for(waiting, 2.0)

    run_scenario(tmp_path, scene, size=1, limits=LIMITS)
