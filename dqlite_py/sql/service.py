"""The SQL service of a member: it forwards writes to the leader and serves queries locally."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgpack

from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.refusals import PermissionDenied
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.errors import (
    DatabaseExists,
    DatabaseNotFound,
    DqliteError,
    NotCapable,
    NotLeader,
    OutcomeUnknown,
    PeerFailed,
    RequestTooLarge,
)
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.tenants import Tenant, charged_to
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.replica.contract import DatabaseCopy, Session
from dqlite_py.replica.replica import Replica
from dqlite_py.sql import keys, reads, values
from dqlite_py.sql.access import (
    INDEX_BYTES,
    Freshness,
    may_read,
    own_write_applied,
    packed_caller,
    require_query,
    require_read,
    require_write,
    write_grant,
)
from dqlite_py.sql.admission import Admission, mark_connection, tenant_of
from dqlite_py.sql.clients import Clients
from dqlite_py.sql.feed import Feeds
from dqlite_py.sql.keyspace import KEYSPACE, KeyspaceTables
from dqlite_py.sql.limits import SqlLimits, Work
from dqlite_py.sql.machine import TOO_MUCH, Asked, Outcome, refusal
from dqlite_py.sql.older_leaders import AS_CONNECTION, call_as_connection
from dqlite_py.sql.pieces import Pieces
from dqlite_py.sql.restore import Restores
from dqlite_py.sql.short import ShortQueries
from dqlite_py.sql.transaction_proxy import Conversation
from dqlite_py.sql.transactions import Transactions
from dqlite_py.sql.vacuum import Submit, is_vacuum, vacuum_in_steps
from dqlite_py.sql.writer_shares import Postponed, WriterShares
from dqlite_py.sqlite import change_log
from dqlite_py.sqlite.matching import with_indexes
from dqlite_py.sqlite.offered import Offered, offering
from dqlite_py.sqlite.readers import stop_with_current_read
from dqlite_py.sqlite.statements import (
    ERROR,
    FULL,
    MISUSE,
    TOO_LARGE,
    StatementError,
)

EXECUTE: Final = "sql.execute"
INTERRUPT: Final = "sql.interrupt"
READ: Final = "sql.read"
_LEADERS_ANSWER_BYTES: Final = 16 << 20  # for a query that another member has forwarded
_INTERRUPT_S: Final = 1.0


class SqlService:
    """The entry point for all SQL requests of one member's clients. Event loop only.

    A request is authorized against the committed users and roles of the member that executes it.
    For a write that is the leader. For a query it is this member, after it has caught up as far as
    the query's consistency level requires.
    """

    def __init__(
        self,
        replica: Replica,
        book: AuthBook,
        now_s: Callable[[], float],
        *,
        new_id: Callable[[int], bytes],
        request_timeout_s: float,
        keyspace: KeyspaceTables,
        limits: SqlLimits | None = None,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """``new_id(n)`` returns ``n`` random bytes. ``pause`` makes a reader thread sleep."""
        self._replica = replica
        self._book = book
        self._keyspace = keyspace
        self._now_s = now_s
        self._clients = Clients(replica, new_id)
        self._timeout_s = request_timeout_s
        self._limits = limits or SqlLimits()
        # The leader's writes in flight, by database and idempotency key. A retry is queued behind
        # the original request.
        self._running: dict[tuple[str, str], dict[Work, None]] = {}
        self._pause = pause
        self.admission = Admission()
        self._shares = WriterShares(now_s, request_timeout_s)
        self._freshness = Freshness(replica, now_s)
        self.feeds = Feeds(replica, book, self.admission)
        self._short = ShortQueries(replica, now_s, lambda: book.is_off)
        self._transactions = Transactions(replica, book, self._clients, self._limits, self._shares)
        self.restores = Restores(
            replica,
            book,
            self._limits,
            self._transactions.waiting,
            new_id=new_id,
            request_timeout_s=request_timeout_s,
        )
        replica.databases.interrupt_writes = self._interrupt_all
        replica.register_call(EXECUTE, self._serve_execute)
        replica.register_call(EXECUTE + AS_CONNECTION, self._serve_execute)
        replica.register_call(INTERRUPT, self._serve_interrupt)
        replica.register_call(READ, self._serve_read)

    @property
    def book(self) -> AuthBook:
        """The cached users and roles by which requests are authorized."""
        return self._book

    # --- writing ----------------------------------------------------------------------------
    async def execute(
        self, request: pb.ExecuteRequest, caller: Caller | None
    ) -> pb.ExecuteResponse:
        """Run statements in one transaction on the leader, and return after the commit.

        A statement's error is part of the response. Raises DatabaseNotFound, InvalidKey, an
        AuthRefusal, TooManyRequests or OutcomeUnknown. After OutcomeUnknown, only a request with an
        idempotency key may be retried.
        """
        mark_connection(caller, request.database)
        size_bytes = request.ByteSize()
        with self.admission.admit(caller, request.database, size_bytes):
            return await self._execute(request, caller, size_bytes)

    async def _execute(
        self, request: pb.ExecuteRequest, caller: Caller | None, size_bytes: int
    ) -> pb.ExecuteResponse:
        try:
            if request.database == KEYSPACE:
                return await self._change_keyspace(request.statements, caller)
            if self._replica.is_leader:
                try:
                    return await self._execute_here(request, caller, size_bytes)
                except (NotLeader, DatabaseNotFound, PermissionDenied):
                    pass  # no effect so far; ``call_leader`` confirms which member leads
            payload = msgpack.packb([caller, request.SerializeToString()])
            timeout_s = self._timeout_s + self._limits.statements_s
            if request.HasField("connection"):
                wanted = request.database, request.connection, (s.sql for s in request.statements)
                answer, _ = await call_as_connection(
                    self._replica, EXECUTE, payload, timeout_s, *wanted
                )
            else:  # the client uses an older driver
                answer = await self._replica.call_leader(EXECUTE, payload, timeout_s)
        except asyncio.CancelledError:
            with suppress(DqliteError):  # the statement's own time limit still applies
                await self.interrupt(request.database, request.idempotency_key, caller)
            raise
        except StatementError as error:
            return pb.ExecuteResponse(error=values.statement_error(error))
        except RequestTooLarge:
            refused = refusal(TOO_LARGE, f"the request is refused: {TOO_MUCH}")
            return pb.ExecuteResponse(error=values.statement_error(refused))
        index = int.from_bytes(answer[:INDEX_BYTES], "big")
        await own_write_applied(self._replica, index, self._timeout_s)
        return pb.ExecuteResponse.FromString(answer[INDEX_BYTES:])

    async def _change_keyspace(
        self, statements: Sequence[pb.Statement], caller: Caller | None
    ) -> pb.ExecuteResponse:
        if len(statements) != 1:
            raise refusal(MISUSE, "one statement at a time changes etcd's keyspace")
        revision = await self._keyspace.change(statements[0].sql, caller)
        return pb.ExecuteResponse(results=[pb.Result()], version=revision)

    async def _serve_execute(self, payload: bytes) -> bytes:
        caller, data = msgpack.unpackb(payload)
        request = pb.ExecuteRequest.FromString(data)
        caller = packed_caller(caller)
        with self.admission.admit(caller, request.database, len(data)):
            response = await self._execute_here(request, caller, len(data))
        index = self._replica.applied_index.to_bytes(INDEX_BYTES, "big")
        packed: bytes = response.SerializeToString()
        return index + packed

    async def _execute_here(
        self, request: pb.ExecuteRequest, caller: Caller | None, size_bytes: int
    ) -> pb.ExecuteResponse:
        """Run a write request on this member, which is the leader."""
        database, sees_rows, user = request.database, True, ""
        if not self._book.is_off:
            state = await self._book.known()
            require_write(state, caller, database)
            sees_rows, user = may_read(state, caller, database), keys.owner(state, caller)
        tenant = tenant_of(caller, database)
        work = Work(request.timeout_ms, self._limits.statements_s, tenant=tenant.name)
        asked = Asked(request, work, sees_rows, self._kept_bytes(request.statements), user=user)
        asked.memory = memory = self.admission.memory_for_write(tenant)
        named = database, request.idempotency_key
        self._running.setdefault(named, {})[work] = None
        grant = write_grant(self._book, caller, database, partial(setattr, work, "stopped", True))
        submit: Submit = partial(self._replica.databases.submit, database, size_bytes=size_bytes)
        if tenant.user:
            submit = partial(self._submit_in_turn, tenant, size_bytes=size_bytes)
        try:
            with self._transactions.waiting:
                try:
                    outcome = await submit(asked)
                except StatementError as error:
                    if error.code != FULL or not is_vacuum(request):
                        raise
                    outcome = await vacuum_in_steps(submit, asked)
        except StatementError:
            grant.check()  # report a revocation instead of the interrupt that it caused
            raise
        finally:
            grant.close()
            memory.close()
            work.stopped = True  # the caller may have been cancelled
            del self._running[named][work]
            if not self._running[named]:
                del self._running[named]
        response: pb.ExecuteResponse = outcome.response
        return response

    async def _submit_in_turn(self, tenant: Tenant, asked: Asked, size_bytes: int) -> Outcome:
        """Submit a request, and resubmit it whenever it is postponed for another user."""
        with self._shares.turn(tenant) as asked.turn:
            while True:
                with suppress(Postponed):
                    outcome: Outcome = await self._replica.databases.submit(
                        tenant.database, asked, size_bytes
                    )
                    return outcome

    def _kept_bytes(self, statements: Sequence[pb.Statement]) -> int | None:
        """Return the size that a ``PRAGMA change_log`` request sets; None for other requests."""
        if len(statements) != 1:
            return None
        try:
            kept_bytes = change_log.wanted(statements[0].sql)
        except ValueError as error:
            raise refusal(MISUSE, str(error)) from None
        if kept_bytes and self._replica.peer_protocol() < FeatureVersion.CHANGE_LOG:
            raise refusal(ERROR, "PRAGMA change_log waits for a server that is missing or older")
        return kept_bytes

    async def interrupt(self, name: str, key: str, caller: Caller | None) -> None:
        """Ask the leader to interrupt the statement that runs under this idempotency key, if any.

        Raises an AuthRefusal. Only the statement's own response shows whether it was interrupted.
        """
        if key:
            with suppress(OutcomeUnknown):  # an older leader does not know this call
                payload = msgpack.packb([caller, name, key])
                await self._replica.call_leader(INTERRUPT, payload, _INTERRUPT_S)

    async def _serve_interrupt(self, payload: bytes) -> bytes:
        caller, name, key = msgpack.unpackb(payload)
        require_write(await self._book.known(), packed_caller(caller), name)
        if key and (running := self._running.get((name, key))):
            next(iter(running)).stopped = True
        self._transactions.interrupt(name, key)
        return b""

    def _interrupt_all(self, name: str) -> None:
        """Interrupt every write request of a database that is being dropped."""
        for (database, _), running in self._running.items():
            if database == name:
                for work in running:
                    work.stopped = True

    def conversation(self) -> Conversation:
        """Return a proxy for a client's new interactive transaction."""
        return Conversation(
            self._replica,
            self._clients,
            self.admission,
            timeout_s=self._timeout_s,
            statements_s=self._limits.statements_s,
        )

    # --- reading ----------------------------------------------------------------------------
    async def query(self, request: pb.QueryRequest, caller: Caller | None) -> Pieces:
        """Run a read-only statement on this member, and return a stream that the caller must close.

        Returns once the first rows may be sent. The query sees only committed data. Raises
        DatabaseNotFound, an AuthRefusal, CopyRefused if the disk has no free space for unsent rows,
        or the errors of the read barrier.
        """
        mark_connection(caller, request.database)
        spool, limit_s = self._replica.databases.spool(), self._limits.query_s
        ticket = self.admission.admit(caller, request.database, request.ByteSize())
        found = Pieces(request, spool, self._now_s, self._pause, limit_s, self.admission, ticket)
        try:
            await self._query(request, caller, found)
        except BaseException:
            found.close()
            raise
        return found

    def read(self, request: pb.QueryRequest, caller: Caller | None) -> Awaitable[pb.QueryResponse]:
        """Run a short query and return its result in one response.

        If the query is too slow or its result too large, the response is marked ``unfinished`` and
        the client must use ``query``.
        """
        mark_connection(caller, request.database)
        level = request.consistency
        if level == pb.BOUNDED or not (self._book.is_off and self._short.takes(request)):
            return self._read(request, caller, partial(self._fresh, request))
        passed = self._replica.barrier() if level == pb.LINEARIZABLE else None
        if not isinstance(passed, Answer | None):
            return self._read(request, caller, lambda: passed)
        otherwise = partial(self._read, request, caller, lambda: passed)
        return self._short.ask(request, passed, otherwise)

    def read_encoded(
        self, message: bytes, _call: object = None
    ) -> bytes | Awaitable[pb.QueryResponse]:
        """The fast path of ``query_unary`` for an encoded request. Authentication must be off.

        A local read that can run immediately returns the encoded response instead of an awaitable.
        """
        request = pb.QueryRequest.FromString(message)
        if request.consistency == pb.LOCAL:
            answer = self._short.now(request)
            if answer is not None:
                mark_connection(None, request.database)
                return answer
        return self.read(request, None)

    async def _read(
        self,
        request: pb.QueryRequest,
        caller: Caller | None,
        catch_up: Callable[[], Awaitable[None] | None],
    ) -> pb.QueryResponse:
        """Run a short query on a reader thread, after ``catch_up`` has ensured its consistency."""
        with self.admission.admit(caller, request.database, request.ByteSize()) as tenant:
            if (fresh := catch_up()) is not None:
                await fresh
            return await self._read_admitted(request, caller, tenant)

    async def _read_admitted(
        self, request: pb.QueryRequest, caller: Caller | None, tenant: Tenant
    ) -> pb.QueryResponse:
        if request.database == KEYSPACE:
            return pb.QueryResponse(unfinished=True)
        book = self._book
        before = book.state if book.is_off else await book.known()
        require_query(before, caller, request)
        version = self._version(request.database)
        query = partial(reads.read, request=request, version=version, tenant=tenant.name)
        if request.more:
            query = partial(reads.read_together, **query.keywords, limit_s=self._limits.query_s)
        with charged_to(tenant):
            found, newest = await self._replica.databases.read(request.database, query)
        response, is_short = found
        if not (book.is_off and before is book.state):
            require_query(await book.known(), caller, request)
        response.version = 2 * newest
        if is_short:
            self._short.proved(request)
        return response

    def _version(self, name: str) -> int:
        """Return the committed version of a database on this member; 0 if it does not exist."""
        return 2 * max(0, self._replica.databases.newest(name))

    async def _fresh(self, request: pb.QueryRequest) -> None:
        if request.consistency == pb.LINEARIZABLE:
            await self._freshness.newest()
        elif request.consistency == pb.BOUNDED:
            await self._freshness.behind_at_most(request.max_staleness_ms / 1000)

    async def _query(self, request: pb.QueryRequest, caller: Caller | None, found: Pieces) -> None:
        await self._fresh(request)
        state = await self._book.known()
        if request.database == KEYSPACE:
            await self._query_keyspace(request, state, caller, found)
            return
        require_query(state, caller, request)
        databases = self._replica.databases
        found.version = self._version(request.database)
        try:
            await found.follow(databases.stream(request.database, found.run))
        except NotCapable:
            await self._ask_leader(request, caller, found)
        # Check again: the result may be newer than the permissions checked above.
        require_query(await self._book.known(), caller, request)

    async def _ask_leader(
        self, request: pb.QueryRequest, caller: Caller | None, found: Pieces
    ) -> None:
        """Forward a query that uses an index which the leader's other SQLite version has filled."""
        payload = msgpack.packb([caller, request.SerializeToString()])
        try:
            timeout_s = self._timeout_s + self._limits.query_s
            answer = await self._replica.call_leader(READ, payload, timeout_s)
        except PeerFailed:  # the leader is older and does not know this call
            databases = self._replica.databases
            await found.follow_anyway(databases.stream(request.database, found.run))
        else:
            found.answered(pb.QueryResponse.FromString(answer))

    async def _serve_read(self, payload: bytes) -> bytes:
        caller, data = msgpack.unpackb(payload)
        request = pb.QueryRequest.FromString(data)
        caller = packed_caller(caller)
        require_read(await self._book.known(), caller, request.database)
        with self.admission.admit(caller, request.database, len(data)) as tenant:
            return await self._read_as_leader(request, tenant)

    async def _read_as_leader(self, request: pb.QueryRequest, tenant: Tenant) -> bytes:
        databases = self._replica.databases
        work = Work(request.timeout_ms, self._limits.query_s, tenant=tenant.name)
        # An empty write makes this leader rebuild version-dependent indexes, if it has not yet.
        await databases.submit(request.database, Asked(pb.ExecuteRequest()), 0)
        await self._freshness.newest()
        version = self._version(request.database)

        def query(session: Session) -> pb.QueryResponse | None:
            work.begin()
            return reads.read_all(
                session, request, version, work.is_over, _LEADERS_ANSWER_BYTES, work
            )

        with charged_to(tenant):
            response, newest = await databases.read(request.database, query)
        if response is None:
            raise NotLeader  # a leader with another SQLite version has taken over
        response.version = 2 * newest
        answer: bytes = response.SerializeToString()
        return answer

    async def _query_keyspace(
        self, request: pb.QueryRequest, state: AuthState, caller: Caller | None, found: Pieces
    ) -> None:
        def run(tables: Mapping[str, Offered]) -> None:
            with offering(tables) as session:
                stop_with_current_read(session)
                found.run(session, sql=with_indexes(request.statement.sql, tables))

        while True:
            _, revision = await self._keyspace.read(run, state, caller)
            before, state = state, await self._book.known()
            # Otherwise the permissions changed during the read: retry.
            if before.version == state.version:
                found.version = revision
                return

    async def backup(
        self, name: str, caller: Caller | None, *, local: bool = False
    ) -> DatabaseCopy:
        """Return a copy of a database with all acknowledged writes. The caller must close it.

        A ``local`` copy needs no leader, but may lack the latest writes.
        """
        if not local:
            await self._freshness.newest()
        state = await self._book.known()
        require_read(state, caller, name)
        if state.enabled and state.is_root(caller):
            return await self._replica.databases.copy(name)
        mark_connection(caller, name)
        with charged_to(tenant_of(caller, name)):
            return await self._replica.databases.copy(name)

    # --- databases --------------------------------------------------------------------------
    async def create(self, request: pb.CreateDatabaseRequest) -> pb.CreateDatabaseResponse:
        """Create a database. Raises DatabaseExists, InvalidDatabaseName or TooManyDatabases."""
        try:
            await self._replica.databases.create(
                request.name, max(0, request.quota_bytes), foreign_keys=request.foreign_keys
            )
        except DatabaseExists:
            if not request.if_absent:
                raise
        return pb.CreateDatabaseResponse()

    async def set_quota(self, request: pb.SetQuotaRequest) -> pb.SetQuotaResponse:
        """Change the size limit of a database. Raises DatabaseNotFound."""
        await self._replica.databases.set_quota(request.name, max(0, request.quota_bytes))
        return pb.SetQuotaResponse()

    async def drop(self, request: pb.DropDatabaseRequest) -> pb.DropDatabaseResponse:
        """Drop a database and all its data. Raises DatabaseNotFound."""
        databases = self._replica.databases
        drop = databases.drop_if_unwritten if request.if_unwritten else databases.drop
        try:
            await drop(request.name)
        except DatabaseNotFound:
            if not request.if_exists:
                raise
        return pb.DropDatabaseResponse()

    async def listed(self, caller: Caller | None) -> pb.ListDatabasesResponse:
        """Return the databases that the caller may read, ordered by name."""
        await self._freshness.newest()
        state = await self._book.known()
        response = pb.ListDatabasesResponse()
        for status in self._replica.databases.listed():
            with suppress(PermissionDenied):
                require_read(state, caller, status.name)
                response.databases.add(
                    name=status.name,
                    size_bytes=status.size_bytes,
                    quota_bytes=status.quota_bytes,
                    version=2 * status.newest_frames,
                )
        return response
