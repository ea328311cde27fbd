"""A scenario that damages a random page on each path by which data leaves a member.

The damage hits one member of three, in a database file or in a temporary copy of its content. Each
request to that member must return what a model has, or fail. No damage may reach another member.

``python -m tests.simulation.damaged_pages FIRST COUNT`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import apsw

from dqlite_py.errors import CorruptFile, DqliteError, StatementFailed
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import DatabaseCopy
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, put, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, SqlReplica, execute, plain, statement
from tests.simulation.checkpoints import run_seeds

_ROUNDS = 3  # repetitions of each path
_KEYS = 60
_SIZES = (200, 900, 3000)  # of values; the largest need overflow pages
_ALL_KEYS = rpc.RangeRequest(key=b"k", range_end=b"l")
_COPIES = ("/export/", "/staging/", "/healing/")
_REQUEST_LIMIT_S = 200.0
_MAX_RESTARTS = 8


class DamagedPages:
    """One seeded run of the damaged-pages scenario."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed}/damaged pages")
        self._victim, *self._sound = cluster.members
        self._keys: dict[bytes, bytes] = {}
        self._rows: dict[int, bytes] = {}
        self.did: Counter[str] = Counter()

    async def run(self) -> None:
        """Exercise every path several times under damage, then compare all members."""
        await leader_of(self._cluster).replica.databases.create(NAME)
        await execute(leader_of(self._cluster), "CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        for number in range(_KEYS):
            await self._write(leader_of(self._cluster), number)
        paths = [
            *(self._list, self._stream, self._hash, self._query, self._snapshot, self._backup),
            *(self._copy_all, self._defragment, self._update, self._send_pages, self._reuse_pages),
        ] * _ROUNDS
        self._rng.shuffle(paths)
        for path in paths:
            await self._prepare()
            await self._take(path)
        await self._prepare()
        await self._victim.parts.scrubber.scrub_all()
        await self._repaired()
        await assert_identical(self._cluster)
        for member in self._cluster.members:
            await self._list(member)
            await self._query(member)
        assert not any(member.parts.counters.damaged_pages for member in self._sound)

    async def _prepare(self) -> None:
        """Move all data into the victim's files, and out of SQLite's caches."""
        await self._settle()
        await self._repaired()
        await self._write(await self._lead(self._sound[0]), self._rng.randrange(_KEYS))
        await self._settle()
        await self._victim.replica.checkpoint()
        if self._rng.random() < 0.3:
            await self._lead(self._victim)

    async def _settle(self) -> None:
        """Wait until all members have applied the same; restart the victim whenever it stops."""
        for _ in range(_MAX_RESTARTS):
            settled = asyncio.ensure_future(self._cluster.settle())
            await asyncio.sleep(0.1)
            while not (settled.done() or self._victim.stopped_by):
                await asyncio.sleep(0.1)
            if self._victim.stopped_by is None:
                return settled.result()
            assert isinstance(self._victim.stopped_by, CorruptFile), self._victim.stopped_by
            self.did["stopped over damage"] += 1
            settled.cancel()
            await asyncio.gather(settled, return_exceptions=True)
        raise AssertionError("the damaged member stops again and again")

    async def _repaired(self) -> None:
        await self._cluster.wait_for(
            lambda: not any(one.damage.page_numbers for one in self._victim.hosted), "a sound file"
        )

    async def _lead(self, member: SimReplica) -> SimReplica:
        """Try to make ``member`` the leader, and return the actual leader."""
        leader: SimReplica = await self._cluster.wait_for(lambda: self._cluster.leader, "a leader")
        if leader is not member:
            with suppress(DqliteError):
                await leader.replica.transfer_leadership(member.number)
        await self._cluster.wait_for(lambda: self._cluster.leader, "a leader")
        return leader_of(self._cluster)

    async def _take(self, path: Callable[[SimReplica], Awaitable[None]]) -> None:
        name = path.__name__.lstrip("_")
        self._victim.disk.fault = self._damaging()
        try:
            async with asyncio.timeout(_REQUEST_LIMIT_S):
                await path(self._victim)
            self.did[f"{name} correct"] += 1
        except DqliteError:
            self.did[f"{name} failed"] += 1
        finally:
            self._victim.disk.fault = None

    def _damaging(self) -> Callable[[str, str], None]:
        """Return a fault that damages a file at a few of the first operations on such files."""
        rng, disk = self._rng, self._victim.disk
        moments = {rng.randrange(rng.choice((1, 5, 30, 200))) for _ in range(4)}
        spares_databases, count = rng.random() < 0.4, -1

        def fault(operation: str, path: str) -> None:
            nonlocal count
            is_copy = any(folder in path for folder in _COPIES)
            is_target = is_copy or (path.endswith(".sqlite") and not spares_databases)
            if operation not in ("pread", "pwrite") or not is_target:
                return
            count += 1
            if count in moments and (size_bytes := len(disk.files().get(path, b""))):
                disk.flip(path, rng.randrange(size_bytes), 1 << rng.randrange(8))
                self.did["copies damaged" if is_copy else "databases damaged"] += 1

        return fault

    # --- writes ----------------------------------------------------------------------------------
    async def _write(self, member: SimReplica, number: int) -> None:
        """Change one key and one row. The write is repeated until it is acknowledged."""
        key, value = b"k%02d" % number, self._rng.randbytes(self._rng.choice(_SIZES))
        for _ in range(100):
            with suppress(DqliteError):
                await put(member, key, value)
                change = statement("INSERT OR REPLACE INTO t VALUES(?, ?)", (number, value))
                if not (await execute(member, change)).HasField("error"):
                    self._keys[key] = self._rows[number] = value
                    return
            await asyncio.sleep(0.5)
            member = self._sound[0]
        raise AssertionError("the cluster accepts no write")

    async def _update(self, member: SimReplica) -> None:
        """Write through a leader or a follower whose pages are the base of deltas."""
        if self._rng.random() < 0.5:
            await self._lead(member)
        for _ in range(5):
            await self._write(member, self._rng.randrange(_KEYS))

    async def _defragment(self, member: SimReplica) -> None:
        await self._lead(member)
        compaction = rpc.CompactionRequest(revision=member.machine.revision, physical=True)
        await member.kv.compact(compaction)
        await KeyspaceMaintenance(member.replica, member.machine, cluster_version="3.6.0").defragment()

    # --- reads -----------------------------------------------------------------------------------
    async def _list(self, member: SimReplica) -> None:
        response = await member.kv.range(_ALL_KEYS)
        assert {kv.key: kv.value for kv in response.kvs} == self._keys

    async def _stream(self, member: SimReplica) -> None:
        keys = {}

        async def receive(piece: EncodedRangeResponse) -> None:
            response = rpc.RangeStreamResponse.FromString(piece.serialize_for_stream()).range_response
            assert all(self._keys.get(kv.key) == kv.value for kv in response.kvs)
            keys.update((kv.key, kv.value) for kv in response.kvs)

        await member.kv.range_stream(_ALL_KEYS, None, receive)
        assert keys == self._keys

    async def _hash(self, member: SimReplica) -> None:
        expected = await self._sound[0].kv.hash_kv(rpc.HashKVRequest())
        assert (await member.kv.hash_kv(rpc.HashKVRequest())).hash == expected.hash

    async def _query(self, member: SimReplica) -> None:
        assert isinstance(member, SqlReplica)
        request = pb.QueryRequest(database=NAME, statement=statement("SELECT a, b FROM t"))
        with closing(await member.sql.query(request, None)) as result:
            pieces = [piece async for piece in result.responses()]
        rows = dict(plain(row) for piece in pieces for row in piece.rows)
        assert rows.items() <= self._rows.items(), "a row is damaged"
        if pieces[-1].HasField("error"):
            raise StatementFailed(detail=str(pieces[-1].error))
        assert len(rows) == len(self._rows), "rows are missing"

    # --- copies ----------------------------------------------------------------------------------
    async def _snapshot(self, member: SimReplica) -> None:
        await self._compare("etcd", await _download(await member.replica.copy_primary_database()))

    async def _backup(self, member: SimReplica) -> None:
        await self._compare(NAME, await _download(await member.replica.databases.copy(NAME)))

    async def _copy_all(self, member: SimReplica) -> None:
        copy = await member.replica.copy_all()
        try:
            images = [(record.name, file.pread(file.size(), 0)) for record, file in copy.files]
        finally:
            copy.close()
        for name, image in images:
            await self._compare(name, image)

    async def _compare(self, name: str, image: bytes) -> None:
        """Require that ``image`` equals the file of an intact member, and matches the model."""
        sound = self._sound[0].replica
        await sound.read_barrier()
        copy = await (sound.copy_primary_database() if name == "etcd" else sound.databases.copy(name))
        assert image == await _download(copy), f"the copy of {name} is damaged"
        if name == NAME:
            with closing(apsw.Connection(":memory:")) as connection:
                connection.deserialize("main", image[:18] + b"\1\1" + image[20:])  # without a WAL
                assert dict(connection.execute("SELECT a, b FROM t")) == self._rows

    # --- snapshots between members ---------------------------------------------------------------
    async def _send_pages(self, member: SimReplica) -> None:
        await self._catch_up(self._sound[1], member)

    async def _reuse_pages(self, member: SimReplica) -> None:
        await self._catch_up(member, self._sound[0])

    async def _catch_up(self, behind: SimReplica, sender: SimReplica) -> None:
        """Make a member miss entries that the others trim, so that it needs a snapshot."""
        fault, self._victim.disk.fault = self._victim.disk.fault, None
        await self._lead(sender)
        await behind.crash()
        for _ in range(3):
            await self._write(self._sound[0], self._rng.randrange(_KEYS))
        await asyncio.sleep(11)  # the log is retained for a while after a snapshot
        for member in self._cluster.members:
            if member.up:
                await member.replica.checkpoint()
        await behind.start()
        self._victim.disk.fault = fault
        await self._settle()
        self.did["snapshots"] += behind.snapshots_received
        await self._list(behind)
        await self._query(behind)


async def _download(copy: DatabaseCopy) -> bytes:
    with closing(copy):
        return b"".join([chunk async for chunk in copy.chunks()])


def run(seed: int, folder: Path) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    page_size = random.Random(f"{seed}/page size").choice((512, 1024, 4096))
    limits = replace(
        SMALL_LIMITS,
        page_size=page_size,
        catch_up_entries=0,
        catch_up_bytes=0,
        scrub_pause_s=1e6,  # so that requests find the damage before the scrubber
    )
    did: Counter[str] = Counter()

    async def scene(cluster: SimCluster) -> None:
        course = DamagedPages(cluster, seed)
        await course.run()
        did.update(course.did)

    small: dict[str, Any] = {"MAX_BUFFER_BYTES": 8 << 10, "MAX_CHUNK_BYTES": 8 << 10}
    with (
        # Query results are spooled to a file.
        patch.multiple("dqlite_py.sql.service.result_stream", **small),
        patch("dqlite_py.etcd.kv.ranges.RANGE_CHUNK_BYTES", 8 << 10),  # lists are read in many chunks
    ):
        run_scenario(folder, scene, seed=seed, limits=limits, kind=SqlCluster)
    return did


if __name__ == "__main__":
    sys.exit(run_seeds(run))
