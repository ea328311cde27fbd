"""Interactive transactions on the leader.

A transaction holds the write lock of its database from begin to commit, and runs one request at a
time. The requests arrive from a ``TransactionProxy`` on the member that the client is connected to.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from functools import partial
from typing import Final

import msgpack

from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.grants import Grant
from dqlite_py.errors import (
    NotLeader,
    RequestTooLarge,
    TransactionEnded,
)
from dqlite_py.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import Session
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.write_turns import Transaction
from dqlite_py.sql import keys, values
from dqlite_py.sql.access import (
    INDEX_BYTES,
    may_read,
    packed_caller,
    require_write,
    write_grant,
)
from dqlite_py.sql.admission import tenant_of
from dqlite_py.sql.clients import Clients, Looking
from dqlite_py.sql.limits import SqlLimits, Work
from dqlite_py.sql.machine import (
    DEFECTS,
    RESULT_BYTES_MAX,
    TOO_MUCH,
    Outcome,
    SqlMachine,
    defect,
    refusal,
    require_quota,
)
from dqlite_py.sql.older_leaders import AS_CONNECTION
from dqlite_py.sql.writer_shares import WriterShares
from dqlite_py.sqlite.connection_state import ConnectionState
from dqlite_py.sqlite.statements import (
    ENDED,
    INTERNAL,
    MISUSE,
    TOO_LARGE,
    StatementError,
    Statements,
)
from dqlite_py.sqlite.touched import NONE, Tables, joined

BEGIN: Final = "sql.begin"
STEP: Final = "sql.step"
PACKED_BYTES_MAX: Final = 16 << 20  # per result; Python needs several times as much
RETURN_S: Final = 0.2  # time for a client to find the new leader after a failover
_BATCH_RESULT_BYTES: Final = 256 << 10


@dataclass(slots=True)
class _Open:
    """The leader's state for one open transaction, whose client may be connected to any member."""

    held: Transaction
    grant: Grant  # closed when the transaction is forgotten
    name: str
    key: str
    state: ConnectionState | None  # passed to the first statement, then None
    work: Work
    may_read: bool  # whether the client may receive rows
    packs_rows: bool
    version: int  # the database's version when the transaction began
    is_tentative: bool  # it ends if its first statement does not compile
    user: str = ""  # the owner of the idempotency record
    writes: bool = False
    tables: Tables = NONE  # the tables that may have changed

    def news(self, request: pb.TransactRequest) -> ConnectionState | None:
        """Return the client's connection state if it is new with this request, else None."""
        state, self.state = self.state, None
        if request.HasField("connection"):
            return values.state(request.connection, self.version)
        return state

    def wrote(self, tables: Tables) -> None:
        """Record that the transaction may have changed these tables."""
        self.writes = True
        self.tables = joined(self.tables, tables)


class Returning:
    """Priority for the replay of the transaction that was open when the leader changed.

    New transactions wait briefly. Otherwise they could change the data that the lost transaction
    has read, and its client could not replay it transparently.
    """

    def __init__(self) -> None:
        self._ends_s = 0.0
        self._back: dict[str, asyncio.Event] = {}  # by database; set once the replay has begun

    def leadership_started(self, term: int) -> None:  # noqa: ARG002 (the contract's shape)
        """Start the period in which replayed transactions have priority."""
        self._ends_s = asyncio.get_running_loop().time() + RETURN_S
        self._back.clear()

    def leadership_stopped(self) -> None:
        """End the period in which replayed transactions have priority."""
        self._ends_s = 0.0

    async def others_first(self, name: str) -> None:
        """Wait until the database's replayed transaction has begun or its priority has ended."""
        left_s = self._ends_s - asyncio.get_running_loop().time()
        if left_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._back.setdefault(name, asyncio.Event()).wait()

    def is_back(self, name: str) -> None:
        """Release the transactions that wait for the replay on this database."""
        if asyncio.get_running_loop().time() < self._ends_s:  # otherwise none is waiting
            self._back.setdefault(name, asyncio.Event()).set()


class Transactions:
    """The interactive transactions that this member holds as leader. Event loop only.

    The transaction of a client that has vanished stays open until another writer waits for the
    database. A transaction whose user loses a permission that it began with is rolled back at once.
    """

    def __init__(
        self,
        replica: Replica,
        book: AuthBook,
        clients: Clients,
        limits: SqlLimits,
        shares: WriterShares,
    ) -> None:
        self._shares = shares
        self._clients = clients
        self._replica = replica
        self._book = book
        self._limits = limits
        self._open: dict[bytes, _Open] = {}
        self._wanted: set[bytes] = set()  # transactions that wait to begin and still have a client
        self._looked_at: set[int] = set()  # members with a liveness poll in flight
        self._returning = Returning()
        # While a writer waits for a database, this ends the transactions of disconnected clients.
        self.waiting = Looking(self._end_abandoned)
        replica.add_leadership_listener(self._returning)
        replica.register_call(BEGIN, self._begin)
        replica.register_call(BEGIN + AS_CONNECTION, self._begin)
        replica.register_call(STEP, self._step)

    async def _end_abandoned(self) -> None:
        """End the transactions, open or queued, whose clients have disconnected."""
        by_member: dict[int, list[bytes]] = {}
        for number in {*self._open, *self._wanted}:
            by_member.setdefault(self._clients.member_of(number), []).append(number)
        for member_id, numbers in by_member.items():
            if not member_id or member_id in self._looked_at:
                continue  # one poll serves all waiters
            self._looked_at.add(member_id)
            try:
                left = await self._clients.left(member_id, numbers)
            finally:
                self._looked_at.discard(member_id)
            for number in left:
                self._wanted.discard(number)
                self._abandon(number)
                self._forget(number)

    def _abandon(self, number: bytes) -> None:
        """Roll a transaction back if it is open. This interrupts its running statement."""
        if (found := self._open.get(number)) is not None:
            found.held.abandon()

    def _forget(self, number: bytes) -> None:
        if (found := self._open.pop(number, None)) is not None:
            found.grant.close()

    async def _begin(self, payload: bytes) -> bytes:
        """Begin a transaction for a proxy. Return this member's ID and the response, encoded."""
        caller, number, data = msgpack.unpackb(payload)
        asked = pb.TransactRequest.Begin.FromString(data)
        self._wanted.add(number)  # before any await: the client may abort meanwhile
        grant = None
        try:
            state, who = await self._book.known(), packed_caller(caller)
            require_write(state, who, asked.database)
            for gone in [key for key, one in self._open.items() if one.held.over]:
                self._forget(gone)
            grant = write_grant(self._book, who, asked.database, partial(self._abandon, number))
            sees_rows, tenant = may_read(state, who, asked.database), tenant_of(who, asked.database)
            user = keys.owner(state, who)
            response = await self._begun(number, asked, sees_rows, grant, tenant, user)
        finally:
            self._wanted.discard(number)
            opened = self._open.get(number)
            if grant is not None and (opened is None or opened.grant is not grant):
                grant.close()
        answer: bytes = msgpack.packb([self._replica.member_id, response.SerializeToString()])
        return answer

    async def _hold(self, asked: pb.TransactRequest.Begin, tenant: Tenant) -> Transaction:
        """Wait for the write lock of the database."""
        limit_s = min(asked.timeout_ms / 1000 or self._limits.idle_s, self._limits.idle_s)
        if not asked.anew:
            await self._returning.others_first(asked.database)
        try:
            with self.waiting:
                async with self._shares.queue_place(tenant) if tenant.user else nullcontext():
                    return await self._replica.databases.hold(asked.database, limit_s)
        finally:
            if asked.anew:
                self._returning.is_back(asked.database)

    async def _begun(
        self,
        number: bytes,
        asked: pb.TransactRequest.Begin,
        sees_rows: bool,
        grant: Grant,
        tenant: Tenant,
        user: str,
    ) -> pb.TransactResponse:
        held = await self._hold(asked, tenant)
        newest, known = held.database.newest_frames, None
        try:
            if asked.idempotency_key:
                known = await held.run(
                    lambda session: keys.find(session, asked.idempotency_key, b"", user)
                )
            grant.check()
            if number not in self._wanted:
                raise TransactionEnded  # the client aborted while the transaction was queued
        except BaseException:
            held.abandon()
            raise
        if known is not None:  # a transaction with this key has already been committed
            held.abandon()
            return pb.TransactResponse(version=2 * known[0] + 1)
        self._forget(number)  # the request may have been sent before
        self._open[number] = _Open(
            held,
            grant,
            asked.database,
            asked.idempotency_key,
            values.writing_state(asked, 2 * newest),
            Work(0, self._limits.statements_s, tenant=tenant.name),
            sees_rows,
            asked.packs_rows,
            2 * newest,
            asked.implicit,
            user=user,
        )
        assert isinstance(held.machine, SqlMachine)
        holds = bool(asked.reads) and held.machine.changes.hold(asked.reads)
        return pb.TransactResponse(version=2 * newest, open=True, reads_hold=holds)

    async def _step(self, payload: bytes) -> bytes:
        """Run one request of an open transaction. Return the applied index and the response."""
        caller, number, data = msgpack.unpackb(payload)
        request = pb.TransactRequest.FromString(data)
        found = self._open.get(number)
        if found is None:
            self._wanted.discard(number)
            response = ended()
        elif request.WhichOneof("request") == "rollback":
            self._abandon(number)
            self._forget(number)
            response = pb.TransactResponse()
        elif request.WhichOneof("request") == "commit":
            # These checks raise before any effect, so the commit may be retried.
            require_write(await self._book.known(), packed_caller(caller), found.name)
            found.grant.check()
            self._forget(number)
            response = await self._commit(found)
        else:
            found.grant.check()
            response = await self._run(found, request)
            found.grant.check()
        index = self._replica.applied_index.to_bytes(INDEX_BYTES, "big")
        packed: bytes = response.SerializeToString()
        return index + packed

    async def _run(self, found: _Open, request: pb.TransactRequest) -> pb.TransactResponse:
        held, work = found.held, found.work
        work.stopped = False  # an earlier interrupt was for a finished statement

        batch: list[pb.Result] = []  # the results of a batch's successful statements

        def job(session: Session) -> pb.Result | None:
            try:
                work.begin()
                if not request.HasField("batch"):
                    return _run_one(session, found, request)
                _run_batch(session, found, request, batch)
            except DEFECTS as error:
                raise defect(error) from error
            return None

        try:
            return pb.TransactResponse(result=await held.run(job), results=batch, open=True)
        except StatementError as error:
            # After an internal error, the effects of the statement are unknown.
            if error.code == INTERNAL or found.is_tentative:
                held.abandon()
            told = values.statement_error(work.why(error))
            return pb.TransactResponse(error=told, results=batch, open=not held.over)
        except TransactionEnded:
            return ended()
        except RequestTooLarge:
            return ended(TOO_MUCH, TOO_LARGE)

    def interrupt(self, name: str, key: str) -> None:
        """Interrupt the running statement of the transaction with this idempotency key, if any."""
        for one in self._open.values():
            if (one.name, one.key) == (name, key):
                one.work.stopped = True

    async def _commit(self, found: _Open) -> pb.TransactResponse:
        database = found.held.database

        def last(session: Session) -> Outcome:
            try:
                statements = Statements(session, is_late=bool, result_bytes_max=0, may_write=True)
                statements.end()
                machine = found.held.machine
                assert isinstance(machine, SqlMachine)
                if found.writes:
                    sizes = database.quota_bytes, database.size_bytes, statements.log_bytes
                    require_quota(session, *sizes, deletes=machine.intent.only_deletes)
                if found.tables is None:
                    machine.see_schema(session)
                if found.key:
                    keys.store(session, found.key, database.newest_frames, b"", b"", found.user)
            except DEFECTS as error:
                raise defect(error) from error
            return Outcome(pb.ExecuteResponse(), found.writes or bool(found.key), found.tables)

        try:
            outcome = await found.held.commit(last)
        except StatementError as error:
            return pb.TransactResponse(error=values.statement_error(error))
        except (TransactionEnded, NotLeader):
            return ended()
        except RequestTooLarge:
            return ended(TOO_MUCH, TOO_LARGE)
        return pb.TransactResponse(version=outcome.response.version)


def _run_one(session: Session, found: _Open, request: pb.TransactRequest) -> pb.Result:
    """(writer) Run a statement or write a blob; raises StatementError."""
    held, work = found.held, found.work
    statements = Statements(
        session,
        is_late=lambda: held.over or work.is_over(),
        deadline=work,
        result_bytes_max=PACKED_BYTES_MAX if found.packs_rows else RESULT_BYTES_MAX,
        savepoints=True,
        shows_rows=found.may_read,
        state=found.news(request),
        may_write=True,
    )
    assert isinstance(held.machine, SqlMachine)
    held.machine.intent.starts(session, statements, request.execute.sql)
    if request.HasField("write_blob"):
        blob = request.write_blob
        found.wrote(frozenset((blob.table.lower(),)))
        statements.write_blob(blob.table, blob.column, blob.rowid, blob.offset, blob.data)
        return pb.Result(rows_affected=1)
    if not request.HasField("execute"):
        raise refusal(MISUSE, "a transaction begins once, and a request says what it wants")
    try:
        result = statements.run(request.execute.sql, values.parameters(request.execute))
    except StatementError:
        if statements.failed_halfway:  # earlier parameter sets have taken effect
            found.wrote(statements.touched().writes)
        found.is_tentative = found.is_tentative and not statements.compiles(request.execute.sql)
        raise
    found.is_tentative = False
    held.machine.intent.ended(writes=result.writes)
    if result.writes:
        found.wrote(result.tables)
    return values.result(result, packs_rows=found.packs_rows)


def _run_batch(
    session: Session, found: _Open, request: pb.TransactRequest, results: list[pb.Result]
) -> None:
    """(writer) Run a batch of statements and append their results, until these get too large.

    Raises StatementError at the first statement that fails.
    """
    connection = request.connection if request.HasField("connection") else None
    size_bytes = 0
    for statement in request.batch.statements:
        single = pb.TransactRequest(execute=statement, connection=connection)
        results.append(_run_one(session, found, single))
        connection = None
        size_bytes += results[-1].ByteSize()
        if size_bytes > _BATCH_RESULT_BYTES or found.held.over:
            return


def ended(
    reason: str = "others waited, or its leader is gone", code: int = ENDED
) -> pb.TransactResponse:
    """Return the response to a request whose transaction has been rolled back.

    The default ``code`` promises the client that the transaction may succeed if it is retried.
    """
    error = refusal(code, f"the transaction was rolled back: {reason}")
    return pb.TransactResponse(error=values.statement_error(error))
