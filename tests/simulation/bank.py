"""The bank workload: SQL transfers happen exactly once and preserve the total, under any fault."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from dqlite_py.errors import DatabaseExists, DqliteError, OutcomeUnknown, RequestRefused, RequestTooLarge
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, plain, query, run_query_request, statement
from tests.simulation.consensus import require
from tests.simulation.member import MemberGone, SimServer
from tests.simulation.world import World

ACCOUNTS, AMOUNT = 6, 50
SHEETS = 12
_TRIES = 40  # per transfer, all with the same idempotency key
_MAKE = (
    "CREATE TABLE IF NOT EXISTS accounts(id INTEGER PRIMARY KEY, amount INTEGER)",
    "CREATE TABLE IF NOT EXISTS transfers(name TEXT)",
    f"""INSERT OR IGNORE INTO accounts SELECT value, {AMOUNT}
    FROM json_each('{list(range(ACCOUNTS))}')""",
    "CREATE TABLE IF NOT EXISTS sheets(id INTEGER PRIMARY KEY, number INTEGER, text BLOB)",
    f"""INSERT OR IGNORE INTO sheets SELECT value, 0, zeroblob(700)
    FROM json_each('{list(range(SHEETS))}')""",
)
_TAKE = "UPDATE accounts SET amount = amount - ? WHERE id = ?"
_NOTE = "INSERT INTO transfers VALUES(?)"
_REWRITE = "UPDATE sheets SET number = number + 1, text = randomblob(700)"  # many pages at once
_TOTAL = "SELECT sum(amount) FROM accounts"
_LATEST = "SELECT name FROM transfers ORDER BY rowid DESC LIMIT 1"
_WRITTEN = "SELECT min(number) || ' ' || max(number) FROM sheets"


class BankClients:
    """All clients of the bank in one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._done: set[str] = set()
        self._seen: set[str] = set()  # the transfers that the auditor has read
        self._open = False

    async def run(self) -> None:
        rng = random.Random(f"{self._world.seed}/bank")
        while self._world.active and not self._open:
            try:
                await self._found(self._member(rng))
            except (MemberGone, DqliteError):
                await asyncio.sleep(rng.uniform(0, 0.5))
        async with asyncio.TaskGroup() as tasks:
            for number in range(3):
                tasks.create_task(self._banker(number))
            tasks.create_task(self._founder())
            tasks.create_task(self._clerk())
            tasks.create_task(self._auditor())
            tasks.create_task(self._rush_hours())

    def _member(self, rng: random.Random) -> SimServer:
        members = self._world.responsive_members()
        if not members:
            raise MemberGone
        return rng.choice(members)

    def _require_done(self, answer: pb.ExecuteResponse, what: str) -> None:
        """Require success. Raise RequestTooLarge if the write was refused for lack of disk space."""
        if answer.error.message.startswith(PowerCut.__name__):
            raise MemberGone  # the leader's simulated disk has lost power, and a real machine would not respond
        is_full = answer.error.name == "SQLITE_FULL" and self._world.disk_capacity_bytes
        if is_full or answer.error.name == "SQLITE_TOOBIG":
            self._world.coverage.hit("SQL writes without space")
            raise RequestTooLarge
        require(not answer.HasField("error"), f"{what}: {answer.error}")

    async def _found(self, member: SimServer) -> None:
        with suppress(DatabaseExists):  # created by an attempt with an unknown outcome
            await member.request(member.replica.databases.create(NAME))
        answer = await member.request(execute(member, *_MAKE))
        self._require_done(answer, "the bank is not founded")
        self._open = True

    async def _founder(self) -> None:
        """Create and drop another database repeatedly."""
        rng = random.Random(f"{self._world.seed}/founder")
        while self._world.active:
            try:
                member = self._member(rng)
                databases = member.replica.databases
                await member.request(rng.choice((databases.create, databases.drop))("other"))
                self._world.coverage.hit("databases made or dropped")
            except (MemberGone, DqliteError):
                await asyncio.sleep(rng.uniform(0, 0.5))
            await asyncio.sleep(rng.uniform(0, 2))

    async def _clerk(self) -> None:
        """Repeatedly rewrite all sheets in one large transaction, and check that it is atomic."""
        rng = random.Random(f"{self._world.seed}/clerk")
        written = 0
        while self._world.active:
            try:
                if rng.random() < 0.5:
                    answer = await self._execute_on_any_member(rng, _REWRITE)
                    self._require_done(answer, "sheets")
                    written += 1
                    self._world.coverage.hit("sheets rewritten")
                else:
                    await self._compare(self._member(rng), written)
            except (MemberGone, DqliteError):
                await asyncio.sleep(rng.uniform(0, 0.2))
            await asyncio.sleep(rng.uniform(0, 0.3))

    async def _auditor(self) -> None:
        """Read in a pipelined transaction while the one before it commits. What it reads must be durable."""
        rng = random.Random(f"{self._world.seed}/auditor")
        serial = 0
        while self._world.active:
            serial += 1
            with suppress(MemberGone, DqliteError):
                leaders = [member for member in self._world.responsive_members() if member.replica.is_leader]
                member = rng.choice(leaders) if leaders else self._member(rng)
                await member.request(self._audit(member, f"audit/{serial}"))
            await asyncio.sleep(rng.uniform(0, 0.5))

    async def _audit(self, member: SimServer, name: str) -> None:
        writer, reader = SimTransaction(member), SimTransaction(member)

        async def read() -> None:
            if (await reader.begin(pipelined=True, timeout_ms=500)).open:
                # The writer does not change the total, so this read need not wait for its commit.
                totals = [*map(plain, (await reader.execute(_TOTAL)).result.rows)]
                require(totals in ([], [ACCOUNTS * AMOUNT]), f"a pipelined transaction counts {totals}")
                if totals:
                    self._seen.update(map(plain, (await reader.execute(_LATEST)).result.rows))
                await reader.give_up()

        if (await writer.begin(pipelined=True, timeout_ms=500)).open and (await writer.execute(_NOTE, (name,))).open:
            for outcome in await asyncio.gather(writer.commit(), read(), return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _execute_on_any_member(self, rng: random.Random, sql: str) -> pb.ExecuteResponse:
        member = self._member(rng)
        answer: pb.ExecuteResponse = await member.request(execute(member, sql))
        return answer

    async def _compare(self, member: SimServer, written: int) -> None:
        (found,), _ = await member.request(query(member, _WRITTEN))
        least, most = map(int, found.split())
        require(least == most, f"{member.name} has sheets {least} beside sheets {most}")
        require(least >= written, f"{member.name} has sheets {least}, {written} were written")

    async def _banker(self, number: int) -> None:
        rng = random.Random(f"{self._world.seed}/banker/{number}")
        serial = 0
        while self._world.active:
            serial += 1
            try:
                if rng.random() < 0.4:
                    await self._look(rng)
                else:
                    await self._transfer(rng, f"{number}/{serial}")
            except (MemberGone, DqliteError):
                await asyncio.sleep(rng.uniform(0, 0.2))
            await asyncio.sleep(rng.uniform(0, 0.3))

    async def _rush_hours(self) -> None:
        """Start several pipelined transfers at once, so that they read early and share replication rounds."""
        rng = random.Random(f"{self._world.seed}/rush")
        work, serial = partial(self._step_by_step, pipelined=True), 0

        async def transfer(name: str) -> None:
            with suppress(MemberGone, DqliteError):
                await self._transfer(rng, name, work)

        while self._world.active:
            serial += 1
            await asyncio.gather(*(transfer(f"rush/{serial}/{number}") for number in range(5)))
            await asyncio.sleep(rng.uniform(0, 6))

    async def _look(self, rng: random.Random) -> None:
        member = self._member(rng)
        consistency = rng.choice((pb.LINEARIZABLE, pb.BOUNDED, pb.LOCAL))
        request = pb.QueryRequest(
            database=NAME,
            statement=statement(_TOTAL),
            consistency=consistency,
            max_staleness_ms=1000,
        )
        rows, head = await member.request(run_query_request(member, request))
        # A lagging member may not have applied the creation of the tables yet.
        lags = consistency != pb.LINEARIZABLE and head.error.message == "no such table: accounts"
        require(lags or rows == [ACCOUNTS * AMOUNT], f"{member.name} counts {rows} {head.error}")
        self._world.coverage.hit("totals read")

    async def _transfer(
        self, rng: random.Random, name: str, work: Callable[..., Awaitable[None]] | None = None
    ) -> None:
        """Make one transfer, retrying with the same idempotency key until the outcome is known."""
        member = self._member(rng)
        _, version = await member.request(query(member, "SELECT 1"))
        key = f"{version}:{name}"
        source, target = rng.sample(range(ACCOUNTS), 2)
        if work is None:
            work = self._at_once if rng.random() < 0.6 else partial(self._step_by_step, pipelined=rng.random() < 0.5)
        for _ in range(_TRIES):
            try:
                await work(self._member(rng), key, name, source, target)
                self._done.add(name)
                self._world.coverage.hit("transfers of money")
                return
            except (MemberGone, OutcomeUnknown, RequestRefused):
                await asyncio.sleep(rng.uniform(0, 0.3))
            if not self._world.active:
                return

    async def _at_once(self, member: SimServer, key: str, name: str, source: int, target: int) -> None:
        moves = statement(_TAKE, (1, source), (-1, target))
        request = execute(member, moves, statement(_NOTE, (name,)), idempotency_key=key)
        answer = await member.request(request)
        self._require_done(answer, name)

    async def _step_by_step(
        self, member: SimServer, key: str, name: str, source: int, target: int, *, pipelined: bool
    ) -> None:
        talk = SimTransaction(member)
        begun = await member.request(talk.begin(idempotency_key=key, timeout_ms=500, pipelined=pipelined))
        if begun.HasField("error"):
            raise MemberGone  # nothing has begun, so retry
        if not begun.open:
            return  # an earlier attempt was committed
        balance = await member.request(talk.execute("SELECT amount FROM accounts WHERE id = ?", (source,)))
        require(balance.error.name != "SQLITE_INTERNAL", f"{name}: {balance.error}")
        if balance.HasField("error"):
            raise MemberGone
        (amount,) = map(plain, balance.result.rows)  # a stale value would change the total
        for step in (
            partial(talk.execute, "UPDATE accounts SET amount = ? WHERE id = ?", (amount - 1, source)),
            partial(talk.execute, _TAKE, (-1, target)),
            partial(talk.execute, _NOTE, (name,)),
            talk.commit,
        ):
            answer = await member.request(step())
            if answer.HasField("error"):
                raise MemberGone  # rolled back, so retry

    async def check(self, member: SimServer) -> None:
        """After the last fault, check that each acknowledged transfer exists exactly once."""
        if not self._open:
            return
        names, _ = await member.request(query(member, "SELECT name FROM transfers"))
        require(len(names) == len(set(names)), f"{member.name}: a transfer was made twice")
        require(self._done <= set(names), f"{member.name} lost {self._done - set(names)}")
        require(self._seen <= set(names), f"a transaction read {self._seen - set(names)}, which was rolled back")
        (total,), _ = await member.request(query(member, _TOTAL))
        require(total == ACCOUNTS * AMOUNT, f"{member.name} ends with {total}")
        await self._compare(member, 0)
