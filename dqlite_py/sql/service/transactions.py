"""Interactive transactions on the leader.

A transaction holds the write lock of its database from begin to commit, and runs one request at a
time. The requests arrive from a ``TransactionProxy`` on the member that the client is connected to.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import msgpack

from dqlite_py.errors import NotLeader, RequestTooLarge, TransactionEnded
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.grants import PermissionRevocationMonitor
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.statement_errors import (
    SQLITE_ABORT,
    SQLITE_ABORT_ROLLBACK,
    SQLITE_AUTH,
    SQLITE_FULL,
    SQLITE_INTERNAL,
    SQLITE_MISUSE,
    SQLITE_TOOBIG,
    StatementError,
)
from dqlite_py.replica.sqlite.supervisor import roll_back_transaction
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed
from dqlite_py.replica.sqlite.writers import is_private
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from dqlite_py.sql.engine.authorizer import writing_server_tables
from dqlite_py.sql.engine.client_functions import guarded, has_client_functions
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.programs import NeedsCallbacks, RegisteredNames
from dqlite_py.sql.engine.statements import StatementRunner, never_late
from dqlite_py.sql.engine.table_access import NO_TABLES, TableSet, union_tables
from dqlite_py.sql.service import early_reads, idempotency, values
from dqlite_py.sql.service.access import (
    encode_write_reply,
    may_read,
    monitor_write_permission,
    require_write_permission,
    unpack_caller,
)
from dqlite_py.sql.service.admission import SqlAdmission, tenant_of
from dqlite_py.sql.service.callbacks import UNEXPECTED_RESULT_ERROR, CallingStatement
from dqlite_py.sql.service.client_liveness import ClientLiveness, PollWhileWaiting
from dqlite_py.sql.service.large_values import LargeValues
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits, busy_timeout_s
from dqlite_py.sql.service.machine import (
    MAX_RESULT_BYTES,
    TRANSACTION_TOO_LARGE_MESSAGE,
    SqlMachine,
    SqlOutcome,
    call_with_bugs_as_sql_errors,
    enforce_quota,
    whole_request_error,
)
from dqlite_py.sql.service.temporary_tables import TemporaryTables, TransactionTemporaries
from dqlite_py.sql.service.versions import version_at
from dqlite_py.sql.service.writer_shares import WriterFairness

T = TypeVar("T")

TRANSACTION_BEGIN_CALL: Final = "sql.begin"
TRANSACTION_STEP_CALL: Final = "sql.step"
KEEP_ALIVE_CALL: Final = "sql.keep_alive"
MAX_PACKED_RESULT_BYTES: Final = 18 << 20  # per result, which can have a row of large values
REPLAY_PRIORITY_S: Final = 0.2  # time for a client to find the new leader after a failover
_MAX_REMEMBERED_TIMEOUTS: Final = 1000
_BATCH_RESULT_BYTES: Final = 256 << 10
_CALLBACK_REQUESTS: Final = ("execute_with_callbacks", "function_result")
_CALLBACKS_NEED_READ: Final = whole_request_error(
    SQLITE_AUTH, "a client's function would see stored values, but this user has no read permission on the database"
)


@dataclass(slots=True)
class _OpenTransaction:
    """The leader's state for one open transaction, whose client may be connected to any member."""

    writer: InteractiveTransaction
    grant: PermissionRevocationMonitor  # closed when the transaction is forgotten
    database: str
    idempotency_key: str
    state: ConnectionState | None  # passed to the first statement, then None
    cpu_deadline: CpuDeadline
    may_read: bool  # whether the client may receive rows
    packs_rows: bool
    version: int  # the database's version when the transaction began
    is_tentative: bool  # it ends if its first statement does not compile
    temporaries: TransactionTemporaries
    tenant: Tenant
    large_values: LargeValues | None = None  # for the next statement
    user: str = ""  # the owner of the idempotency record
    has_written: bool = False
    tables: TableSet = NO_TABLES  # the tables that may have changed
    has_committed_rows: bool = False  # the latest request is a query with the same rows on the committed state
    has_functions: bool = False  # a statement has needed the client's functions, so all later ones get them
    calling: CallingStatement[pb.TransactResponse] | None = None  # the statement that waits for the client

    def take_connection_state(self, request: pb.TransactRequest) -> ConnectionState | None:
        """Return the client's pragmas and change counters if they must be applied before this
        request, else None.

        They must be applied for the transaction's first statement, and whenever a request carries
        new values.
        """
        state, self.state = self.state, None
        if request.HasField("connection"):
            return values.decode_connection_state(request.connection, self.version)
        return state

    def record_write(self, tables: TableSet) -> None:
        """Record that the transaction may have changed these tables."""
        self.has_written = True
        self.tables = union_tables(self.tables, tables)


class TransactionReplayGate:
    """A gatekeeper that briefly delays new transactions after a leader change.

    A leader change aborts the open transaction of each database, and the client's driver then runs
    that transaction again (a replay). The delay lets the replay go first. Otherwise a new
    transaction could change data that the aborted one had read, and the replay would fail.
    """

    def __init__(self) -> None:
        self._term = 0  # the latest term for which the delay has started
        self._ends_s = 0.0
        self._replayed: dict[str, asyncio.Event] = {}  # by database; set once the replay has begun

    def leadership_started(self, term: int) -> None:
        """Start delaying new transactions for a short time, because this member has become leader.

        Only the first call for a term has an effect.
        """
        if term > self._term:
            self._term, self._ends_s = term, asyncio.get_running_loop().time() + REPLAY_PRIORITY_S
            self._replayed.clear()

    def leadership_stopped(self) -> None:
        """Stop delaying new transactions, because this member is no longer the leader."""
        self._ends_s = 0.0

    async def wait_for_replay(self, name: str) -> None:
        """Shortly after an election, delay a new transaction on the database ``name``.

        The delay lets a client first rerun the transaction that the leader change has aborted. It
        ends when that rerun begins, or a fixed time after the election.
        """
        left_s = self._ends_s - asyncio.get_running_loop().time()
        if left_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._replayed.setdefault(name, asyncio.Event()).wait()

    def mark_replayed(self, name: str) -> None:
        """Stop delaying new transactions on the database ``name`` after a leader change.

        Call this when a client begins to rerun the transaction that the leader change aborted. The
        delay exists only to let that client go first.
        """
        if asyncio.get_running_loop().time() < self._ends_s:  # otherwise none is waiting
            self._replayed.setdefault(name, asyncio.Event()).set()


class LeaderTransactions:
    """The interactive transactions that this member holds as leader. Event loop only.

    The leader ends the transaction of a lost client if that transaction is running a statement, or
    if a writer waits for any database.

    A transaction whose user loses a permission that it began with is rolled back at once.
    """

    def __init__(
        self,
        replica: Replica,
        auth_cache: AuthCache,
        liveness: ClientLiveness,
        limits: SqlTimeLimits,
        shares: WriterFairness,
        temporary_tables: TemporaryTables,
        admission: SqlAdmission,
    ) -> None:
        self._admission = admission
        self._temporary_tables = temporary_tables
        self._shares = shares
        self._liveness = liveness
        self._replica = replica
        self._auth_cache = auth_cache
        self._limits = limits
        self._open: dict[bytes, _OpenTransaction] = {}
        self._queued: set[bytes] = set()  # transactions that wait to begin and still have a client
        self._timed_out = deque[bytes](maxlen=_MAX_REMEMBERED_TIMEOUTS)  # the latest that have left ``_open``
        self._executing: list[bytes] = []  # the transaction of each running statement
        self._polled_members: set[int] = set()  # members with a liveness poll in flight
        self._replay_priority = TransactionReplayGate()
        # While a writer waits or a statement runs, this ends the transactions of disconnected clients.
        self.liveness_poller = PollWhileWaiting(self._end_abandoned)
        replica.add_leadership_listener(self._replay_priority)
        replica.register_call(TRANSACTION_BEGIN_CALL, self._serve_begin)
        replica.register_call(TRANSACTION_STEP_CALL, self._serve_step)
        replica.register_call(KEEP_ALIVE_CALL, self._serve_keep_alive)

    async def _end_abandoned(self) -> None:
        """End the transactions, open or queued, whose clients have disconnected."""
        by_member: dict[int, list[bytes]] = {}
        # An idle transaction may outlast an outage of its member, as long as no writer waits.
        is_writer_waiting = self.liveness_poller.waiters > len(self._executing)
        for transaction_id in sorted({*self._open, *self._queued} if is_writer_waiting else self._executing):
            by_member.setdefault(self._liveness.proxy_member_id(transaction_id), []).append(transaction_id)
        for member_id, numbers in by_member.items():
            if not member_id or member_id in self._polled_members:
                continue  # one poll serves all waiters
            self._polled_members.add(member_id)
            try:
                left = await self._liveness.ask_member_for_lost_clients(member_id, numbers)
            finally:
                self._polled_members.discard(member_id)
            for transaction_id in left:
                self._queued.discard(transaction_id)
                self._abandon(transaction_id)
                self._forget(transaction_id)

    def _abandon(self, transaction_id: bytes) -> None:
        """Roll a transaction back if it is open. This interrupts its running statement."""
        if (transaction := self._open.get(transaction_id)) is not None:
            transaction.writer.roll_back()

    def _forget(self, transaction_id: bytes) -> None:
        if (transaction := self._open.pop(transaction_id, None)) is not None:
            transaction.grant.close()
            if transaction.writer.has_timed_out:
                self._timed_out.append(transaction_id)
            if transaction.large_values is not None:
                transaction.large_values.close()
            if transaction.calling is not None:
                transaction.calling.close()

    async def _serve_begin(self, payload: bytes) -> bytes:
        """Handle a forwarded request to begin a transaction.

        Return this member's ID and the response, packed with MessagePack.
        """
        caller, transaction_id, data = msgpack.unpackb(payload)
        begin = pb.TransactRequest.Begin.FromString(data)
        self._queued.add(transaction_id)  # before any await: the client may abort meanwhile
        grant = None
        try:
            state, identity = await self._auth_cache.committed_state(), unpack_caller(caller)
            require_write_permission(state, identity, begin.database)
            for gone in [key for key, other in self._open.items() if other.writer.has_ended]:
                self._forget(gone)
            grant = monitor_write_permission(
                self._auth_cache, identity, begin.database, partial(self._abandon, transaction_id)
            )
            sees_rows, tenant = (may_read(state, identity, begin.database), tenant_of(identity, begin.database))
            user = idempotency.owner_name_for_records(state, identity)
            response = await self._open_transaction(transaction_id, begin, sees_rows, grant, tenant, user)
        finally:
            self._queued.discard(transaction_id)
            opened = self._open.get(transaction_id)
            if grant is not None and (opened is None or opened.grant is not grant):
                grant.close()
        reply: bytes = msgpack.packb([self._replica.member_id, response.SerializeToString()])
        return reply

    async def _acquire_writer(self, begin: pb.TransactRequest.Begin, tenant: Tenant) -> InteractiveTransaction:
        """Wait for the write lock of the database; raises StatementError after the busy timeout."""
        limit_s = min(begin.timeout_ms / 1000 or self._limits.transaction_idle_s, self._limits.transaction_idle_s)
        # A replay, or the lookup of a commit's outcome, is not the program's own request for the lock.
        wait_s = math.inf if begin.anew else busy_timeout_s(begin.connection)
        # The responses to these report a verdict, which must not be provisional.
        is_pipelined = begin.pipelined and not (begin.anew or begin.reads)
        # The listeners are notified when the keyspace has opened, but this database may open sooner.
        self._replay_priority.leadership_started(self._replica.leading_term)
        if not begin.anew:
            await self._replay_priority.wait_for_replay(begin.database)
        try:
            with self.liveness_poller:
                slot = self._shares.transaction_queue_slot(tenant, wait_s) if tenant.user else nullcontext(wait_s)
                async with slot as left_s:
                    return await self._replica.databases.begin_transaction(
                        begin.database, limit_s, left_s, is_pipelined=is_pipelined
                    )
        finally:
            if begin.anew:
                self._replay_priority.mark_replayed(begin.database)

    async def _open_transaction(
        self,
        transaction_id: bytes,
        begin: pb.TransactRequest.Begin,
        sees_rows: bool,
        grant: PermissionRevocationMonitor,
        tenant: Tenant,
        user: str,
    ) -> pb.TransactResponse:
        writer = await self._acquire_writer(begin, tenant)
        version, known = version_at(writer.database.last_write_index) + writer.began_between_entries, None
        temporaries = TransactionTemporaries(self._temporary_tables, writer, tenant, user, begin.temporary_id)
        try:
            if begin.idempotency_key:
                known = await _find_record(writer, begin.idempotency_key, user)
            # Only now, because a client's functions can make its own connection report a malformed schema.
            if begin.temporary_id and known is None:
                await temporaries.resume(begin.temporary_copy)
            grant.raise_if_revoked()
            if transaction_id not in self._queued:
                raise TransactionEnded  # the client aborted while the transaction was queued
        except BaseException:
            writer.roll_back()
            raise
        if known is not None:  # a transaction with this key has already been committed
            writer.roll_back()
            return pb.TransactResponse(version=version_at(known[0]) + 1)
        self._forget(transaction_id)  # the request may have been sent before
        self._open[transaction_id] = _OpenTransaction(
            writer,
            grant,
            begin.database,
            begin.idempotency_key,
            values.decode_write_connection_state(begin, version),
            CpuDeadline(0, self._limits.write_cpu_s, tenant=tenant.name, has_ended=lambda: writer.has_ended),
            sees_rows,
            begin.packs_rows,
            version,
            begin.implicit,
            temporaries,
            tenant,
            user=user,
        )
        assert isinstance(writer.machine, SqlMachine)
        holds = bool(begin.reads) and writer.machine.write_history.are_reads_current(begin.reads)
        response = pb.TransactResponse(version=version, open=True, reads_hold=holds, accepts_more_parts=True)
        temporaries.add_to_response(response)
        return response

    async def _serve_step(self, payload: bytes) -> bytes:
        """Handle a forwarded statement, commit or rollback of an open transaction.

        Return the serialized response, prefixed with this member's applied log index.
        """
        caller, transaction_id, data = msgpack.unpackb(payload)
        request = pb.TransactRequest.FromString(data)
        transaction = self._open.get(transaction_id)
        if transaction is None:
            self._queued.discard(transaction_id)
            response = self._timed_out_response() if transaction_id in self._timed_out else rolled_back_response()
        elif request.WhichOneof("request") == "rollback":
            self._abandon(transaction_id)
            self._forget(transaction_id)
            response = pb.TransactResponse()
        elif transaction.calling is not None and not request.HasField("function_result"):
            self._abandon(transaction_id)
            self._forget(transaction_id)
            response = rolled_back_response("its statement was waiting for the result of a function", SQLITE_MISUSE)
        elif request.WhichOneof("request") == "commit":
            # These checks raise before any effect, so the commit may be retried.
            require_write_permission(
                await self._auth_cache.committed_state(), unpack_caller(caller), transaction.database
            )
            transaction.grant.raise_if_revoked()
            self._forget(transaction_id)
            response = await self._commit(transaction, request.commit.temporary_id)
        else:
            transaction.grant.raise_if_revoked()
            transaction.has_committed_rows = False
            run = self._run_with_callbacks if request.WhichOneof("request") in _CALLBACK_REQUESTS else self._run
            if transaction.large_values is not None or request.HasField("value_part"):
                run = self._run_with_large_values
            self._executing.append(transaction_id)
            try:
                with self.liveness_poller:  # waiting writers may give up before a poll of theirs has ended
                    response = await run(transaction, request)
            finally:
                self._executing.remove(transaction_id)
            transaction.temporaries.add_to_response(response)
            if transaction.writer.is_pipelined and not _may_be_provisional(response):
                try:
                    if transaction.has_committed_rows:
                        await transaction.writer.wait_until_leader_confirmed()
                    else:
                        await transaction.writer.wait_until_confirmed()
                except TransactionEnded:
                    response = rolled_back_response()
            transaction.grant.raise_if_revoked()
        if transaction is not None and transaction.writer.has_timed_out and response.HasField("error"):
            response = self._timed_out_response()
        return encode_write_reply(self._replica, response)

    def _timed_out_response(self) -> pb.TransactResponse:
        # A client that does not know the reason would replay the transaction after SQLITE_ABORT_ROLLBACK.
        reason = f"it was idle for {self._limits.transaction_idle_s:g} s, so a waiting writer got its lock"
        return rolled_back_response(f"{reason}. Nothing was committed: retry", SQLITE_ABORT, pb.IDLE_TIMEOUT)

    async def _serve_keep_alive(self, payload: bytes) -> bytes:
        caller, name, key = msgpack.unpackb(payload)
        require_write_permission(await self._auth_cache.committed_state(), unpack_caller(caller), name)
        if self._limits.transaction_pause_s == math.inf:
            for transaction in self._with_key(name, key):
                transaction.writer.keep_alive()
        return b""

    def _with_key(self, name: str, key: str) -> list[_OpenTransaction]:
        return [one for one in self._open.values() if (one.database, one.idempotency_key) == (name, key)]

    async def _run_with_large_values(
        self, transaction: _OpenTransaction, request: pb.TransactRequest
    ) -> pb.TransactResponse:
        """Store parts of parameters, or run the statement that the stored parts belong to."""
        large = transaction.large_values or LargeValues(self._admission.request_quota, transaction.tenant)
        transaction.large_values = None
        try:
            if not request.HasField("value_part"):
                large.move_into(request)
                run = self._run_with_callbacks if request.WhichOneof("request") in _CALLBACK_REQUESTS else self._run
                return await run(transaction, request)
            large.add(request.value_part)
            await transaction.writer.run(bool)  # the transaction is not idle
            transaction.large_values = None if transaction.writer.has_ended else large
            return rolled_back_response() if transaction.writer.has_ended else pb.TransactResponse(open=True)
        except StatementError as error:
            return pb.TransactResponse(error=values.encode_error(error), open=not transaction.writer.has_ended)
        except TransactionEnded:
            return rolled_back_response()
        finally:
            if transaction.large_values is None:
                large.close()

    async def _run_with_callbacks(
        self, transaction: _OpenTransaction, request: pb.TransactRequest
    ) -> pb.TransactResponse:
        """Start or resume a statement that has callbacks. Return its next calls, or its result."""
        calling = transaction.calling
        if request.HasField("execute_with_callbacks"):
            plain = pb.TransactRequest()
            plain.CopyFrom(request)
            plain.execute.CopyFrom(request.execute_with_callbacks.statement)
            if more := request.execute_with_callbacks.more:
                plain.batch.statements.extend([request.execute_with_callbacks.statement, *more])
                transaction.has_functions = True
            if not transaction.has_functions:
                with suppress(NeedsCallbacks):
                    names = values.decode_registered_names(request.execute_with_callbacks)
                    return await self._run(transaction, plain, names)
                transaction.has_functions = True
            try:
                await transaction.writer.wait_until_confirmed()  # the arguments of a call are rows too
            except TransactionEnded:
                return rolled_back_response()
            calling = transaction.calling = CallingStatement(request.execute_with_callbacks.callbacks, self._limits)
            calling.start(self._run_until_timeout(transaction, plain, calling))
        elif calling is None or not calling.resume(request.function_result):
            return pb.TransactResponse(error=values.encode_error(UNEXPECTED_RESULT_ERROR), open=True)
        while (calls := await calling.next_calls()) is not None:
            if transaction.may_read:
                return pb.TransactResponse(function_calls=calls, open=True)
            calling.resume(pb.FunctionResult(failed=True))
        transaction.calling, response = None, calling.outcome()
        if calling.has_called and not transaction.may_read and response.HasField("error"):
            response.error.CopyFrom(values.encode_error(_CALLBACKS_NEED_READ))
        return response

    async def _run_until_timeout(
        self, transaction: _OpenTransaction, request: pb.TransactRequest, calling: CallingStatement[pb.TransactResponse]
    ) -> pb.TransactResponse:
        """Run a statement with callbacks. If its client is too slow, release the write lock at once."""
        response = await self._run(transaction, request)
        if not calling.timeout_reason:
            return response
        transaction.writer.roll_back()
        return rolled_back_response(f"{calling.timeout_reason}. Nothing was committed")

    async def _run(
        self, transaction: _OpenTransaction, request: pb.TransactRequest, registered: RegisteredNames | None = None
    ) -> pb.TransactResponse:
        """Run a request. Raises NeedsCallbacks, without effect, if it may need one of the ``registered`` functions."""
        writer, cpu_deadline = transaction.writer, transaction.cpu_deadline
        cpu_deadline.stopped = False  # an earlier interrupt was for a finished statement

        batch: list[pb.Result] = []  # the results of a batch's successful statements
        may_return_early = writer.is_pipelined and early_reads.may_be_query(request.execute)
        snapshot = writer.committed_snapshot() if may_return_early else None

        def job(session: SqlConnection) -> pb.Result | None:
            cpu_deadline.start_lazily()
            if request.HasField("copy_temporary"):
                if transaction.may_read:  # the copy may contain rows of the main database
                    transaction.temporaries.make_copy(
                        session, cpu_deadline, transaction.version, transaction.idempotency_key
                    )
                return None
            try:
                if request.uses_temporary:
                    transaction.temporaries.require_database()
                if request.HasField("batch"):
                    _run_batch(session, transaction, request, batch)
                    return None
                result = _run_one(session, transaction, request, registered)
            finally:
                transaction.temporaries.end_request(session)
            transaction.has_committed_rows = snapshot is not None and early_reads.has_same_rows(
                snapshot, session, request.execute, result, packs_rows=transaction.packs_rows, limit=cpu_deadline
            )
            return result

        try:
            result = await writer.run(partial(_run_job, transaction, transaction.calling, job, registered=registered))
            return _success_response(result, batch)
        except StatementError as error:
            # After an internal error, the effects of the statement are unknown.
            if error.code == SQLITE_INTERNAL or transaction.is_tentative:
                writer.roll_back()
            message = values.encode_error(cpu_deadline.reword_error_if_cancelled(error))
            return pb.TransactResponse(error=message, results=batch, open=not writer.has_ended)
        except TransactionEnded:
            return rolled_back_response()
        except RequestTooLarge:
            return rolled_back_response(TRANSACTION_TOO_LARGE_MESSAGE, SQLITE_TOOBIG, pb.TRANSACTION_TOO_LARGE)

    def interrupt(self, name: str, key: str) -> None:
        """Interrupt the running statement of the transaction with this idempotency key, if any."""
        for transaction in self._with_key(name, key):
            transaction.cpu_deadline.stopped = True

    async def _commit(self, transaction: _OpenTransaction, temporary_id: bytes) -> pb.TransactResponse:
        database, tenant = transaction.writer.database, transaction.cpu_deadline.tenant
        deadline = CpuDeadline(
            0, self._limits.write_cpu_s, tenant=tenant, has_ended=lambda: transaction.writer.has_pipeline_stopped
        )

        def last(session: SqlConnection) -> SqlOutcome:
            deadline.start_lazily()
            statements = StatementRunner(session, is_late=never_late, deadline=deadline, may_write=True)
            statements.end()
            machine = transaction.writer.machine
            assert isinstance(machine, SqlMachine)
            if transaction.has_written:
                enforce_quota(session, machine.write_intent, database.size_bytes, statements.change_log_growth_bytes)
            if transaction.tables is None:
                machine.stamp_sqlite_version_after_ddl(session)
            with writing_server_tables(session):
                if key := transaction.idempotency_key:
                    idempotency.store_record(session, key, database.last_write_index, b"", b"", transaction.user)
                transaction.temporaries.prepare_commit(session, temporary_id, transaction.version)
            return SqlOutcome(
                pb.ExecuteResponse(), transaction.has_written or bool(transaction.idempotency_key), transaction.tables
            )

        try:
            transaction.temporaries.retain(temporary_id)
            outcome = await transaction.writer.commit(partial(_run_job, transaction, None, last))
        except StatementError as error:
            transaction.writer.roll_back()
            return pb.TransactResponse(error=values.encode_error(error))
        except (TransactionEnded, NotLeader):
            return rolled_back_response()
        except RequestTooLarge:
            return rolled_back_response(TRANSACTION_TOO_LARGE_MESSAGE, SQLITE_TOOBIG, pb.TRANSACTION_TOO_LARGE)
        return pb.TransactResponse(version=outcome.response.version)


def _run_job(
    transaction: _OpenTransaction,
    calling: CallingStatement[pb.TransactResponse] | None,
    job: Callable[[SqlConnection], T],
    session: SqlConnection,
    registered: RegisteredNames | None = None,
) -> T:
    """(on the writer thread) Run a job of a transaction, with the client's callbacks if ``calling`` is given."""
    if registered is not None and has_client_functions(session):
        raise NeedsCallbacks  # an earlier transaction has installed functions, which may be outdated

    def run() -> T:
        if calling is not None:
            transaction.writer.writer_connections.replace_after_transaction()
        with guarded(session) if calling is None else calling.installed_on(session):
            return job(session)

    try:
        return call_with_bugs_as_sql_errors(run)
    except TemporaryFileFailed as error:
        if not is_private(session):
            raise
        # A replay would fail too: SQLite needs space to finish the rollback of the temporary tables.
        roll_back_transaction(session)  # type: ignore[arg-type]
        raise whole_request_error(SQLITE_FULL, f"{error}. Nothing was committed") from error


async def _find_record(writer: InteractiveTransaction, key: str, user: str) -> tuple[int, bytes] | None:
    """Look up a transaction's idempotency key. Only the result None may be provisional."""
    try:
        known = await writer.run(lambda session: idempotency.find_record(session, key, b"", user))
    except (idempotency.InvalidKey, idempotency.KeyForgotten):
        await writer.wait_until_confirmed()
        raise
    if known is not None:
        await writer.wait_until_confirmed()
    return known


def _may_be_provisional(response: pb.TransactResponse) -> bool:
    """Return whether a pipelined transaction may get this response before earlier writes are committed.

    That holds only for a statement that has changed rows and returns none, because a program acts on
    such a result after its commit. It may act at once on rows, on an error, or on a count of 0.
    """
    if response.HasField("error"):
        return False
    return all(result.rows_affected and not result.columns for result in response.results or [response.result])


def _run_one(
    session: SqlConnection,
    transaction: _OpenTransaction,
    request: pb.TransactRequest,
    registered: RegisteredNames | None = None,
) -> pb.Result:
    """(on the writer thread) Run a statement or write a blob; raises StatementError or NeedsCallbacks."""
    writer, cpu_deadline = transaction.writer, transaction.cpu_deadline
    statements = StatementRunner(
        session,
        is_late=cpu_deadline.is_expired,
        deadline=cpu_deadline,
        savepoints=True,
        may_return_rows=transaction.may_read,
        state=transaction.take_connection_state(request),
        may_write=True,
        registered=registered,
    )
    assert isinstance(writer.machine, SqlMachine)
    writer.machine.write_intent.before_statement(session, statements, request.execute.sql)
    if request.HasField("write_blob"):
        blob = request.write_blob
        transaction.record_write(frozenset((blob.table.lower(),)))
        statements.write_blob(blob.table, blob.column, blob.rowid, blob.offset, blob.data)
        return pb.Result(rows_affected=1)
    if not request.HasField("execute"):
        message = "a transaction begins once, and a request says what it wants"
        raise whole_request_error(SQLITE_MISUSE, message, pb.Reason.UNKNOWN_REQUEST)
    max_bytes = MAX_PACKED_RESULT_BYTES if transaction.packs_rows else MAX_RESULT_BYTES
    try:
        result, encoded = values.ResultEncoder(max_bytes, packs_rows=transaction.packs_rows).run(
            statements, request.execute
        )
    except NeedsCallbacks:
        writer.machine.write_intent.after_statement(writes=False)
        raise
    except StatementError as error:
        if (tables := statements.tables_written_despite(error)) != NO_TABLES:
            transaction.record_write(tables)
        transaction.is_tentative = transaction.is_tentative and not statements.last_statement_compiles(
            request.execute.sql
        )
        raise
    transaction.is_tentative = False
    writer.machine.write_intent.after_statement(writes=result.may_have_written)
    if result.may_have_written:
        transaction.record_write(result.written_tables)
    return encoded


def _run_batch(
    session: SqlConnection, transaction: _OpenTransaction, request: pb.TransactRequest, results: list[pb.Result]
) -> None:
    """(on the writer thread) Run a batch of statements, and append the result of each to ``results``.

    The batch stops early once the results exceed a size limit, or a statement has called the client,
    whose limits and cached results hold for one statement. The client then sends the remaining
    statements again. Raises StatementError at the first statement that fails.
    """
    connection = request.connection if request.HasField("connection") else None
    size_bytes = 0
    for statement in request.batch.statements:
        single = pb.TransactRequest(execute=statement, connection=connection)
        results.append(_run_one(session, transaction, single))
        connection = None
        size_bytes += results[-1].ByteSize()
        has_called = transaction.calling is not None and transaction.calling.has_called
        if size_bytes > _BATCH_RESULT_BYTES or has_called or transaction.writer.has_ended:
            return


def _success_response(result: pb.Result | None, batch: list[pb.Result]) -> pb.TransactResponse:
    # The constructor would serialize and parse each result, which takes four times the memory of a copy.
    response = pb.TransactResponse(open=True)
    if result is not None:
        response.result.CopyFrom(result)
    for each in batch:
        response.results.add().CopyFrom(each)
    return response


def rolled_back_response(
    reason: str = "the leader changed, or lost contact with this server. Nothing was committed: retry",
    code: int = SQLITE_ABORT_ROLLBACK,
    reason_code: pb.Reason.ValueType = pb.NO_REASON,
) -> pb.TransactResponse:
    """Return the error response to a request whose transaction has been rolled back.

    The default SQLite result ``code``, SQLITE_ABORT_ROLLBACK, tells the client that a retry of the
    transaction may succeed.
    """
    error = whole_request_error(code, f"transaction rolled back: {reason}", reason_code)
    return pb.TransactResponse(error=values.encode_error(error))
