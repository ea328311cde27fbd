"""Clients fill small disks of unequal size with SQL and keys, while the leader changes.

SQL must leave the reserve free on every member, and keys on a quorum. No member may stop, an
acknowledged write is never lost, a refused one has no effect, and writes resume once data has been deleted.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dqlite_py.errors import DqliteError, OutcomeUnknown, RequestRefused
from dqlite_py.pb import rpc_pb2
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from tests.kit.simulation.cluster import SMALL_LIMITS, SMALL_STORAGE, SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, put, run_scenario
from tests.kit.simulation.sql_cluster import SimTransaction, SqlCluster, SqlReplica, run_query_request, statement

MIB: Final = 1 << 20
DATABASES: Final = ("a", "b", "c")
LIMITS: Final = replace(
    SMALL_LIMITS,
    multi_part_threshold_bytes=128 << 10,
    max_part_frames_bytes=32 << 10,
    max_entry_frames_bytes=MIB,
    scrub_bytes_per_s=0,
)
_ROW_BYTES: Final = (100, 10_000, 30_000, 30_000, 80_000, 150_000, 300_000, 1_500_000)
_BALLAST_BYTES: Final = 64 << 10
_MAX_KEY_ROUNDS: Final = 6  # enough to fill the largest disk
FULL: Final = "SQLITE_FULL"
# A kind of write and its number, for example ("a", 7) or ("key", 8).
Write = tuple[str, int]


async def run_sql(member: SimReplica, database: str, *statements: str | pb.Statement) -> Any:
    """Execute statements as one request, and return the response."""
    assert isinstance(member, SqlReplica)
    listed = [statement(each) if isinstance(each, str) else each for each in statements]
    return await member.sql.execute(pb.ExecuteRequest(database=database, statements=listed), None)


async def column(member: SimReplica, database: str, sql: str) -> list[Any]:
    """Return the rows of a linearizable query."""
    assert isinstance(member, SqlReplica)
    rows, head = await run_query_request(member, pb.QueryRequest(database=database, statement=statement(sql)))
    assert not head.HasField("error"), head.error
    return rows


class _ReservingMember(SqlReplica):
    """A member with preallocated space, as on a real server. It needs that to drop a database on a full disk."""

    def settings(self) -> ReplicaSettings:
        return replace(super().settings(), storage_limits=replace(SMALL_STORAGE, reserve_bytes=_BALLAST_BYTES))


class _ReservingCluster(SqlCluster):
    def make_member(self, number: int) -> SqlReplica:
        return _ReservingMember(self, number)


class Filling:
    """One seeded run. ``seen`` counts outcomes, so that a test can verify that the disks filled."""

    def __init__(self, cluster: SimCluster, steps: int) -> None:
        self._cluster = cluster
        self._steps = steps
        self._random = random.Random(f"{cluster.seed}/filling")
        self._numbers = iter(range(1, 1 << 30))
        self._present: set[Write] = set()  # acknowledged, and no deletion has been sent
        self._absent: set[Write] = set()  # refused, or deleted with an acknowledgement
        self._max_full_members = 0
        self.seen: Counter[str] = Counter()

    async def run(self) -> None:
        cluster, leader = self._cluster, leader_of(self._cluster)
        for name in DATABASES:
            await leader.replica.databases.create(name)
            await run_sql(leader, name, "CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        for member in cluster.members:
            member.disk.capacity = self._random.randrange(4 * MIB, 6 * MIB)
        await asyncio.sleep(2)
        background = [asyncio.create_task(work) for work in (self._nemesis(), self._watch_disks())]
        await asyncio.gather(*(self._client(self._write_sql) for _ in range(6)))
        self._assert_keys_unaffected()
        self._max_full_members = len(cluster.members) // 2
        for _ in range(_MAX_KEY_ROUNDS):
            await asyncio.gather(*map(self._client, [self._write_sql] * 2 + [self._write_key] * 4))
            if self.seen["NoSpace"]:
                break
        for task in background:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        await self._check()

    def _assert_keys_unaffected(self) -> None:
        assert not self.seen["alarm"], "SQL writes took the space of the keys"

    def _member(self) -> SimReplica:
        return self._random.choice(self._cluster.members)

    async def _client(self, write: Any) -> None:
        for _ in range(self._steps):
            await write()
            await asyncio.sleep(self._random.expovariate(20))

    async def _nemesis(self) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(0.3, 1.5))
            with suppress(DqliteError):
                await self._member().replica.transfer_leadership(self._member().number)
                self.seen["leader change"] += 1

    async def _watch_disks(self) -> None:
        while True:
            full = {}
            for member in self._cluster.members:
                assert member.stopped_by is None, member.stopped_by
                reserve_bytes = FreeSpaceFloors.for_capacity(member.disk.capacity).reserve_bytes
                free_bytes = member.disk.capacity - member.disk.used_bytes()
                if free_bytes <= reserve_bytes // 2:
                    full[member.name] = free_bytes
                self.seen["alarm"] += bool(member.machine.alarms)
            assert len(full) <= self._max_full_members, f"free bytes: {full}"
            await asyncio.sleep(0.01)

    # --- writes ---------------------------------------------------------------------------------
    async def _write_sql(self) -> None:
        database, dice = self._random.choice(DATABASES), self._random.random()
        mine = sorted(write for write in self._present if write[0] == database)
        size_bytes = self._random.choice(_ROW_BYTES)
        value = self._random.randbytes(size_bytes)
        if dice < 0.1 and mine:
            await self._delete_row(self._random.choice(mine))
        elif dice < 0.2 and mine:
            _, number = self._random.choice(mine)
            update = statement("UPDATE t SET v = substr(?, 1, length(v)) WHERE id = ?", (value, number))
            with suppress(DqliteError):
                await run_sql(self._member(), database, update)
        else:
            write = database, next(self._numbers)
            insert = self._insert_in_transaction if dice < 0.45 else self._insert
            try:
                self._record(write, await insert(write, value))
            except OutcomeUnknown:
                self.seen["unknown"] += 1
            except RequestRefused:
                self._absent.add(write)

    async def _insert(self, write: Write, value: bytes) -> Any:
        insert = statement("INSERT INTO t VALUES (?, ?)", (write[1], value))
        return await run_sql(self._member(), write[0], insert)

    async def _insert_in_transaction(self, write: Write, value: bytes) -> Any:
        """A deletion comes first, which must not lend its allowance to the insert."""
        talk = SimTransaction(self._member())
        response = await talk.begin(database=write[0])
        for sql, *runs in (("DELETE FROM t WHERE id = 0",), ("INSERT INTO t VALUES (?, ?)", (write[1], value))):
            if response.HasField("error"):
                break
            response = await talk.execute(sql, *runs)
        if response.HasField("error"):
            await talk.give_up()
            return response
        return await talk.commit()

    def _record(self, write: Write, response: Any) -> None:
        (self._absent if response.HasField("error") else self._present).add(write)
        self.seen[response.error.name or "inserted"] += 1

    async def _delete_row(self, write: Write) -> None:
        self._present.remove(write)
        with suppress(DqliteError):
            response = await run_sql(self._member(), write[0], f"DELETE FROM t WHERE id = {write[1]}")
            assert not response.HasField("error"), response.error
            self._absent.add(write)

    async def _write_key(self) -> None:
        write = "key", next(self._numbers)
        value = self._random.randbytes(self._random.choice((100, 10_000, 30_000)))
        try:
            await put(self._member(), b"%d" % write[1], value)
        except OutcomeUnknown:
            self.seen["unknown"] += 1
        except RequestRefused as refusal:
            self._absent.add(write)
            self.seen[type(refusal).__name__] += 1
        else:
            self._present.add(write)

    # --- final checks -----------------------------------------------------------------------------
    async def _check(self) -> None:
        cluster = self._cluster
        await asyncio.sleep(10)
        assert [member.stopped_by for member in cluster.members] == [None] * 3
        # A member whose log is full cannot serve. It is compared with the others after the deletions.
        serving = [member for member in cluster.members if not member.driver.is_log_full]
        assert len(serving) >= len(cluster.members) - self._max_full_members
        for member in serving:
            stored = await self._stored(member)
            assert self._present - stored == set(), "acknowledged writes were lost"
            assert self._absent & stored == set(), "refused writes took effect"
        leader = leader_of(cluster)
        await leader.replica.databases.drop(DATABASES[0])
        for name in DATABASES[1:]:
            for sql in ("DELETE FROM t", "VACUUM"):
                response = await run_sql(leader, name, sql)
                assert not response.HasField("error"), response.error
                await asyncio.sleep(4)  # for the checkpoint that frees the log's space
        deleted = await leader.kv.delete_range(rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        await leader.kv.compact(rpc_pb2.CompactionRequest(revision=deleted.header.revision, physical=True))
        await cluster.wait_for(lambda: not any(m.driver.is_log_full for m in cluster.members), "space in all logs", 120)
        await asyncio.sleep(10)
        assert [member.machine.alarms for member in cluster.members] == [frozenset()] * 3
        await put(self._member(), b"resumed")
        response = await self._insert((DATABASES[1], next(self._numbers)), bytes(20_000))
        assert not response.HasField("error"), response.error
        await assert_identical(cluster)

    async def _stored(self, member: SimReplica) -> set[Write]:
        listed = await member.kv.range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True))
        stored = {("key", int(pair.key)) for pair in listed.kvs}
        for name in DATABASES:
            stored |= {(name, number) for number in await column(member, name, "SELECT id FROM t")}
        return stored


def fill(folder: Path, seed: int, steps: int) -> Counter[str]:
    """Run one seed; return how often each outcome occurred."""
    seen: Counter[str] = Counter()

    async def scene(cluster: SimCluster) -> None:
        filling = Filling(cluster, steps)
        await filling.run()
        seen.update(filling.seen)

    run_scenario(folder, scene, seed=seed, limits=LIMITS, kind=_ReservingCluster)
    return seen
