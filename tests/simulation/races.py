"""A scenario in which all users of a database's files race, on interleaved threads.

Clients query, write, copy, create and drop a few SQL databases, while checkpoints, the scrubber and the
closing of idle connections run constantly. Members restart, need snapshots and repair damaged files.
No member may stop by itself, no request may get an internal error or a torn result, and every database
must work afterwards.

``python -m tests.simulation --races`` runs any number of seeds.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import apsw
import msgpack

from dqlite_py.errors import CorruptFile, DatabaseExists, DatabaseNotFound, DqliteError, Fatal, ServerStopped
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.sql_cluster import SimTransaction, statement
from tests.simulation.clients import KeyValueClients
from tests.simulation.consensus import Violation, require
from tests.simulation.member import MemberGone, SimServer
from tests.simulation.nemesis import Nemesis
from tests.simulation.runner import SeedResult, run_world, verify_members
from tests.simulation.world import World

NAMES = ("stable", "quiet", "brief-1", "brief-2")  # the first two are never dropped
ROWS = 48
DURATION_S = 10.0
_MAX_PAUSE_S = 0.5
_PUTS_PER_S = 10
# Every write gives all rows the next version, so any mix of two states shows.
_WRITE = (
    "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, version INTEGER, text TEXT)",
    f"INSERT OR IGNORE INTO t SELECT value, 0, '' FROM json_each('{list(range(ROWS))}')",
    "UPDATE t SET version = version + 1, text = format('%.*c', 100 + version % 3 * 200, char(65 + version % 26))",
)
_ALL_ROWS = "SELECT id, version, text FROM t"
_LARGE_RESULT = "SELECT id, version, text FROM t, (VALUES (1), (2), (3))"
_VERSION_COUNT = "SELECT count(DISTINCT version) FROM t"
_EXPECTED_ERRORS = ("no such table", "interrupted", "database is locked")
# These make events frequent that need large data or minutes otherwise.
_SMALL_CONSTANTS = {
    "dqlite_py.sql.service.result_stream.MAX_BUFFER_BYTES": 8 << 10,
    "dqlite_py.sql.service.result_stream.MAX_CHUNK_BYTES": 8 << 10,
    "dqlite_py.sql.service.result_stream.BACKPRESSURE_AFTER_BYTES": 24 << 10,
    "dqlite_py.replica.copy.scrubber._START_DELAY_S": 0.1,
    "dqlite_py.replica.copy.snapshot_sender._RETRY_STREAM_S": 0.2,
    "dqlite_py.replica.copy.snapshot_sender._STAGE_CHECK_S": 0.1,
}


class RacesWorld(World):
    """A cluster that checkpoints, trims its log and scrubs all the time."""

    sizes = (1, 3, 3, 3, 3, 3, 3, 3)

    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(seed, folder)
        self.mangled = 0.0
        self.limits = replace(
            self.limits,
            idle_database_s=0.02,
            tick_interval_s=0.05,
            catch_up_entries=0,
            catch_up_bytes=0,
            checkpoint_interval_entries=self.rng.choice((3, 7)),
            scrub_pause_s=self.rng.choice((0.03, 0.2)),
            snapshot_chunk_bytes=max(self.limits.snapshot_chunk_bytes, 16 << 10),
            max_part_frames_bytes=max(self.limits.max_part_frames_bytes, 8 << 10),
        )


def _require_one_version(rows: Iterable[Any], copies: int = 1) -> None:
    """Require that ``rows`` are the whole table, ``copies`` times, as one write has left it."""
    rows = sorted(map(tuple, rows))
    version = rows[0][1] if rows else 0
    text = chr(65 + (version - 1) % 26) * (100 + (version - 1) % 3 * 200)
    expected = sorted([(number, version, text) for number in range(ROWS)] * copies)
    require(rows == expected, f"{len(rows)} rows of the versions {sorted({row[1] for row in rows})} are torn")


def _has_succeeded(response: Any) -> bool:
    """Return whether a response has no error. Raises Violation for an error that a client must not get."""
    message = response.error.message
    require(not response.HasField("error") or message.startswith(_EXPECTED_ERRORS), f"a client got {response.error}")
    return not response.HasField("error")


def _request(name: str, sql: str, consistency: Any = pb.LOCAL) -> pb.QueryRequest:
    return pb.QueryRequest(database=name, statement=statement(sql), consistency=consistency, packs_rows=True)


async def _fetch(responses: AsyncIterator[pb.QueryResponse], pause_s: float = 0.0) -> list[Any] | None:
    """Return the rows of a query, or None after an expected error."""
    rows: list[Any] = []
    async for response in responses:
        if not _has_succeeded(response):
            return None
        rows += msgpack.unpackb(response.packed_rows) if response.packed_rows else []
        await asyncio.sleep(pause_s)
    return rows


def _require_intact(image: bytes, name: str) -> None:
    with closing(apsw.Connection(":memory:")) as connection:
        connection.deserialize("main", image[:18] + b"\1\1" + image[20:])  # without a WAL
        require(connection.pragma("integrity_check") == "ok", f"a copy of {name} is damaged")
        if name in NAMES and connection.table_exists("main", "t"):
            _require_one_version(connection.execute(_ALL_ROWS))


Action = Callable[[SimServer, str, random.Random], Awaitable[None]]


class Races:
    """The SQL clients and the faults of one seed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}/races")
        self._nemesis = Nemesis(world, 0)
        self.did: Counter[str] = Counter()

    async def run(self, duration_s: float) -> None:
        """Run clients and faults for ``duration_s``, then check every database on every member."""
        world = self._world
        await world.start()
        leader = await world.wait_for(lambda: world.leader, "a first leader")
        for name in NAMES[:2]:
            await leader.replica.databases.create(name)
            await self._write(leader, name, self._rng)
        keys = KeyValueClients(world, int(_PUTS_PER_S * duration_s), duration_s)
        world.active = True
        async with asyncio.TaskGroup() as tasks:
            for work in (world.run_operator(), keys.run(), self._disturb(), *self._clients()):
                tasks.create_task(work)
            for name in NAMES[2:]:
                tasks.create_task(self._create_and_drop(name))
            await asyncio.sleep(duration_s)
            world.active = False
        await world.settle()
        await asyncio.sleep(1.0)  # requests that a partition has held back may still create or drop a database
        await world.settle()
        for member in world.members:
            for database in member.replica.databases.list_databases():
                await self._require_usable(member, database.name)
        await world.settle()
        await verify_members(world, keys)

    async def _require_usable(self, member: SimServer, name: str) -> None:
        await member.request(self._write(member, name, self._rng))
        with closing(await member.request(member.sql.query(_request(name, _ALL_ROWS, pb.LINEARIZABLE), None))) as rows:
            _require_one_version(await _fetch(rows.responses()) or [])

    # --- clients ---------------------------------------------------------------------------------
    def _clients(self) -> list[Coroutine[Any, Any, None]]:
        """Return the clients. Readers do not write, so they continue while the cluster has no leader."""
        writer = (self._write, self._write, self._write_in_steps)
        reader = (self._short_queries, self._short_queries, self._large_query, self._read_transaction)
        roles = (writer, writer, writer, reader, reader, reader, (self._copy, self._copy_all), (self._stage,))
        return [self._client(number, actions) for number, actions in enumerate(roles)]

    async def _client(self, number: int, actions: Sequence[Action]) -> None:
        rng = random.Random(f"{self._world.seed}/races/{number}")
        while self._world.active:
            await asyncio.sleep(rng.uniform(0, 0.2))
            (name,) = rng.choices(NAMES, (4, 1, 3, 3))
            await self._attempt(rng.choice(actions), None, name, rng)

    async def _create_and_drop(self, name: str) -> None:
        rng = random.Random(f"{self._world.seed}/races/{name}")
        while self._world.active:
            await self._attempt(self._create, None, name, rng)
            if rng.random() < 0.4:
                await self._attempt(self._write, None, name, rng)
            await asyncio.sleep(rng.uniform(0, rng.choice((0.05, 0.3, 1.0))))
            readers = [self._read_soon(member, name, rng) for member in self._world.members]
            await asyncio.gather(self._attempt(self._drop, None, name, rng), *readers)

    async def _read_soon(self, member: SimServer, name: str, rng: random.Random) -> None:
        """Use a database at about the time when ``member`` applies its drop."""
        await asyncio.sleep(rng.uniform(0, rng.choice((0.005, 0.02, 0.1))))
        action = rng.choice((self._short_queries, self._large_query, self._read_transaction, self._copy))
        await self._attempt(action, member, name, rng)

    async def _attempt(self, action: Action, member: SimServer | None, name: str, rng: random.Random) -> None:
        """Send one request through ``member`` or a random one. Some clients give up early."""
        member = member or rng.choice(self._world.members)
        if not member.answers:
            await asyncio.sleep(0.05)
            return
        life, patience_s = member.lives, rng.choice((rng.uniform(0, 0.02), 0.3, 1.0, 1.0, 1.0, 3.0))
        try:
            async with asyncio.timeout(patience_s):
                await member.request(action(member, name, rng))
            self.did[action.__name__.strip("_").replace("_", " ")] += 1
        except (MemberGone, TimeoutError, CorruptFile):
            return  # the member's own checker knows whether a file may be damaged
        except DqliteError as error:
            if isinstance(error, Fatal | ServerStopped) and member.answers and member.lives == life:
                raise Violation(f"{member.name} is running, but a request failed with {error!r}") from error

    async def _create(self, member: SimServer, name: str, _rng: random.Random) -> None:
        with suppress(DatabaseExists):
            await member.replica.databases.create(name)

    async def _drop(self, member: SimServer, name: str, _rng: random.Random) -> None:
        with suppress(DatabaseNotFound):
            await member.replica.databases.drop(name)

    async def _write(self, member: SimServer, name: str, _rng: random.Random) -> None:
        request = pb.ExecuteRequest(database=name, statements=map(statement, _WRITE))
        _has_succeeded(await member.sql.execute(request, None))

    async def _write_in_steps(self, member: SimServer, name: str, rng: random.Random) -> None:
        transaction = SimTransaction(member)
        begin = partial(transaction.begin, database=name, timeout_ms=500, pipelined=rng.random() < 0.5)
        try:
            for step in (begin, *(partial(transaction.execute, sql) for sql in _WRITE), transaction.commit):
                if (await step()).HasField("error"):
                    return
        finally:
            await transaction.give_up()

    async def _short_queries(self, member: SimServer, name: str, rng: random.Random) -> None:
        """Repeat a query, so that it runs on the event loop too."""
        for _ in range(4):
            response = await member.sql.query_unary(_request(name, _VERSION_COUNT), None)
            if _has_succeeded(response) and not response.unfinished:
                require(msgpack.unpackb(response.packed_rows) == [[1]], f"{member.name} mixes versions of {name}")
            await asyncio.sleep(rng.uniform(0, 0.01))

    async def _large_query(self, member: SimServer, name: str, rng: random.Random) -> None:
        """Fetch a result that does not fit in memory, sometimes slowly."""
        with closing(await member.sql.query(_request(name, _LARGE_RESULT), None)) as result:
            if (rows := await _fetch(result.responses(), rng.choice((0.0, 0.0, 0.03)))) is not None:
                _require_one_version(rows, copies=3)

    async def _read_transaction(self, member: SimServer, name: str, rng: random.Random) -> None:
        results = []
        with closing(member.sql.create_read_transaction()) as transaction:
            for _ in range(2):
                with closing(await transaction.query(_request(name, _ALL_ROWS), None)) as result:
                    if (rows := await _fetch(result.responses())) is None:
                        return
                transaction.end_query()
                _require_one_version(rows)
                results.append(rows)
                await asyncio.sleep(rng.uniform(0, 0.2))
        require(results[0] == results[1], f"a read transaction on {member.name} saw two versions of {name}")

    async def _copy(self, member: SimServer, name: str, rng: random.Random) -> None:
        with closing(await member.replica.databases.copy(name)) as copy:
            await asyncio.sleep(rng.uniform(0, 0.3))
            _require_intact(b"".join([chunk async for chunk in copy.chunks()]), name)

    async def _copy_all(self, member: SimServer, _name: str, rng: random.Random) -> None:
        """Read all files on another thread, as a backup does."""
        with (
            closing(await member.replica.copy_all()) as copy,
            closing(member.replica.databases.new_scratch_directory()) as scratch,
        ):
            for record, file in copy.files:
                await asyncio.sleep(rng.uniform(0, 0.1))
                _require_intact(await scratch.run(partial(file.pread, file.size(), 0)), record.name)

    async def _stage(self, member: SimServer, _name: str, rng: random.Random) -> None:
        """Make a leader replace its snapshot, as a member does for which the last one is too old."""
        if member.replica.is_leader:
            member.want_snapshot()
            await asyncio.sleep(rng.uniform(0, 0.5))

    # --- faults ----------------------------------------------------------------------------------
    async def _disturb(self) -> None:
        world, rng = self._world, self._rng
        faults = (self._restart, self._restart, self._cut_off, self._nemesis.transfer, self._damage)
        pace_s = rng.choice((0.5, 2.0))
        while world.active:
            await asyncio.sleep(rng.uniform(0, pace_s))
            victim, fault = rng.choice(world.members), rng.choice(faults)
            if victim.answers and not victim.busy:
                world.trace(f"nemesis {fault.__name__} {victim.name}")
                victim.busy = True
                await fault(victim)
                victim.busy = False

    async def _restart(self, victim: SimServer) -> None:
        """Crash a member. Its clients all repeat their queries as soon as it is back."""
        await victim.crash(killed=self._rng.random() < 0.5)
        await asyncio.sleep(self._rng.uniform(0, 1.5))
        await victim.start()
        await asyncio.gather(*(self._attempt(self._large_query, victim, name, self._rng) for name in NAMES[:2] * 2))

    async def _damage(self, victim: SimServer) -> None:
        """Flip a bit in a database file of ``victim``, and give the scrubber time to start the repair."""
        await self._nemesis.rot_page(victim)
        await asyncio.sleep(self._rng.uniform(0, 0.5))

    async def _cut_off(self, victim: SimServer) -> None:
        others = [member.name for member in self._world.members if member is not victim]
        self._world.network.partition([victim.name], others)
        await asyncio.sleep(self._rng.uniform(0.3, 2.0))
        self._world.network.heal()


def simulate_races(seed: int, folder: Path, duration_s: float = DURATION_S) -> SeedResult:
    """Run one seed. The directory must not exist yet."""

    async def work(world: World) -> None:
        races = Races(world)
        await races.run(duration_s)
        world.coverage.update(races.did)

    with ExitStack() as patches:
        for name, value in _SMALL_CONSTANTS.items():
            patches.enter_context(patch(name, value))
        return run_world(seed, folder, RacesWorld, work, limit_s=duration_s + 600, max_pause_s=_MAX_PAUSE_S)


def run(seed: int, folder: Path, duration_s: float = DURATION_S) -> Counter[str]:
    """Run one seed and return its event counts. Raises Violation if it fails."""
    outcome = simulate_races(seed, folder / "run", duration_s)
    require(not outcome.failure, "\n".join([f"seed {seed}", *outcome.transcript, outcome.failure]))
    return outcome.coverage
