"""The requests that need the write lock. Each has an idempotency key, so that it takes effect at most once."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from sqlite3 import SQLITE_BUSY_SNAPSHOT
from typing import Any, Final, TypeVar

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.idempotency_keys import IdempotencyKeyGenerator, earlier_write_in_flight_error
from dqlite_py.sql.session.queries import QueryRunner
from dqlite_py.sql.session.restore import upload_database
from dqlite_py.sql.session.session_state import SessionState
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.temporary_tables import TemporaryTables
from dqlite_py.sql.session.transaction import MAX_REPLAYS, ClientTransaction, Request
from dqlite_py.sql.session.transport import EXECUTE_RPC, INTERRUPT_RPC

T = TypeVar("T")

BUSY_TOLERANCE_S: Final = 0.05  # a leader's timer may fire slightly early; that is not worth another attempt


class Writer:
    """Sends the writes of one session, one at a time and in order."""

    def __init__(
        self,
        servers: FailoverClient,
        database: str,
        state: SessionState,
        temporary_tables: TemporaryTables,
        queries: QueryRunner,
        keys: IdempotencyKeyGenerator,
    ) -> None:
        self.uses_keys = True  # see ``Policy.uses_idempotency_keys``
        self._servers, self._database = servers, database
        self._state, self._temporary_tables, self._queries, self._keys = state, temporary_tables, queries, keys

    async def commit_statements(
        self, statements: Sequence[sql_pb2.Statement], callbacks: sql_pb2.Callbacks | None, *, each: bool = False
    ) -> sql_pb2.ExecuteResponse:
        """Run statements as one transaction in one request, and return its response. ``each`` is its field.

        After any error but OutcomeUnknown, nothing has taken effect. The error is
        SQLITE_BUSY_SNAPSHOT if a statement may need ``callbacks``.
        """

        async def write(key: str) -> Any:
            request = sql_pb2.ExecuteRequest(
                database=self._database,
                statements=statements,
                idempotency_key=key,
                connection=self._state.state,
                each=each,
            )
            if callbacks is not None:
                request.callbacks.CopyFrom(callbacks)
            has_earlier_attempt = False

            def refusal_of_retry(response: sql_pb2.ExecuteResponse) -> sql_pb2.StatementError | None:
                nonlocal has_earlier_attempt
                has_earlier_attempt = response.error.code == SQLITE_BUSY_SNAPSHOT
                return response.error if response.HasField("error") and not has_earlier_attempt else None

            with self._keys.remember_key_if_outcome_unknown(key):
                reply = await self._servers.call_unary(EXECUTE_RPC, request, Idempotency.KEYED, refusal_of_retry)
                if has_earlier_attempt:
                    await self._fence_earlier_attempt(key)
            if reply.HasField("error"):
                raise exceptions.from_statement_error(reply.error)
            return reply

        response: sql_pb2.ExecuteResponse = await self.with_new_key(write)
        self._keys.observe_database_version(response.version)
        if response.HasField("previous_version"):
            self._state.record_own_version_advance(response.previous_version, response.version)
        return response

    def begin(self, begin: Request.Begin, first: Request | None) -> Awaitable[ClientTransaction]:
        """Begin a transaction on the leader. ``first`` is sent together with ``begin``, to save a round trip."""
        return self.with_new_key(lambda key: self._start(begin, key, first))

    async def restore(self, path: str, progress: Callable[[int], Any]) -> None:
        """Replace the database with the file at ``path``."""
        self._keys.renew_client_id()  # an evicted client ID would waste the upload
        key = await self._new_key()
        with self._keys.remember_key_if_outcome_unknown(key):
            version = await upload_database(self._servers, self._database, path, key, progress)
        self._keys.observe_database_version(version)

    async def interrupt(self) -> None:
        """Make the leader interrupt the latest write, over a connection of its own. Thread-safe."""
        if self._keys.latest_key:
            side_client = self._servers.clone()
            request = sql_pb2.InterruptRequest(database=self._database, idempotency_key=self._keys.latest_key)
            try:
                await side_client.call_unary(INTERRUPT_RPC, request, Idempotency.IDEMPOTENT)
            finally:
                await side_client.close()

    async def probe_database(self, level: Consistency) -> None:
        """Check that the database exists and that a server responds.

        If ``level`` is linearizable, this also yields the version that later idempotency keys include.
        """
        (await self._queries.run_internal("SELECT 1", level)).close()

    async def with_new_key(self, write: Callable[[str], Awaitable[T]]) -> T:
        """Call ``write`` with a new idempotency key, and return its result.

        If the server refuses the key as too old, retry once with a key that has a new client ID. If
        the database is locked, retry until the busy timeout has passed. Neither refusal has had an
        effect, so a new key is safe.
        """
        busy_deadline_s = time.monotonic() + self._state.busy_timeout_ms / 1000
        interruptions, has_renewed = self._servers.interruptions, False
        while True:
            try:
                return await write(await self._new_key())
            except exceptions.OperationalError as error:
                if error.reason_code == sql_pb2.KEY_FORGOTTEN and not has_renewed:
                    self._keys.renew_client_id()
                    has_renewed = True
                elif not exceptions.is_locked(error) or time.monotonic() >= busy_deadline_s - BUSY_TOLERANCE_S:
                    raise
                elif self._servers.interruptions != interruptions:
                    raise exceptions.interrupted_error() from None

    async def _new_key(self) -> str:
        """Return the key for the next write, once no earlier write with an unknown outcome can follow it."""
        if not self.uses_keys:
            return ""
        await self._temporary_tables.settle_abandoned_commit()
        if self._keys.abandoned_key:
            await self._fence_abandoned_write()
        if self._keys.is_database_version_stale:
            await self.probe_database(Consistency())
        return self._keys.next_key()

    async def _start(self, begin: Request.Begin, key: str, first: Request | None = None) -> ClientTransaction:
        begin.idempotency_key, begin.temporary_id = key, self._temporary_tables.hold_id
        started_s = time.monotonic()
        try:
            transaction = await ClientTransaction.start(self._servers, begin, first, self._temporary_tables.copy)
        except exceptions.OperationalError as error:
            if error.reason_code == sql_pb2.TIMED_OUT:  # the leader did not get the write lock in time
                raise exceptions.locked_error(time.monotonic() - started_s) from None
            raise
        transaction.is_replayable = self.uses_keys
        if not begin.pipelined:  # a key must not contain a version that may be rolled back
            self._keys.observe_database_version(transaction.version)
        return transaction

    async def _fence_earlier_attempt(self, key: str) -> None:
        """Ensure that no attempt of a write that needs a transaction has taken effect, or can. Raises OutcomeUnknown.

        A leader with another schema or of another release may accept the request that this one has refused.
        """
        try:
            await self._commit_fence(key)
        except exceptions.Error as error:
            raise exceptions.outcome_unknown_error(f"an earlier attempt could not be cancelled: {error}") from error

    async def _fence_abandoned_write(self) -> None:
        """Ensure that an earlier write with an unknown outcome cannot take effect after the next write.

        A stalled server may still hold the earlier request. This method commits an empty
        transaction under that request's idempotency key, so the leader will refuse the request if
        it arrives later.
        """
        try:
            await self._commit_fence(self._keys.abandoned_key)
        except exceptions.Error as error:
            # A refusal of the key means that the write has happened, or is too old to be accepted.
            is_too_old = error.reason_code in {sql_pb2.KEY_FORGOTTEN, sql_pb2.RESPONSE_EVICTED}
            if not (is_too_old or isinstance(error, exceptions.ProgrammingError)):
                raise earlier_write_in_flight_error(error) from error
        self._keys.abandoned_key = ""
        self._keys.renew_client_id()  # the age of the key may have been the cause

    async def _commit_fence(self, key: str) -> None:
        """Commit an empty transaction under a write's key, and retry it if a leader change aborts it."""
        for left in reversed(range(MAX_REPLAYS)):
            fence = await self._start(Request.Begin(database=self._database), key)
            try:
                self._state.record_own_version_advance(fence.version, await fence.commit_as_fence())
                return
            except exceptions.TransactionLost:
                if not left:
                    raise
