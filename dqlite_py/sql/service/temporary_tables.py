"""Temporary tables, views, indexes and triggers, which the leader retains for a client's connection.

They live in a private writer connection (``sqlite/writers``), so only interactive transactions can
use them. Between transactions they belong to a *hold*: a stream that the client keeps open on any
member. The leader frees them when the hold or its own leadership ends. If they are small, the client
has a copy from which a leader can restore them (``temporary_copies``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ABORT, SQLITE_FULL, SQLITE_MISUSE, StatementError
from dqlite_py.replica.sqlite.supervisor import roll_back_transaction
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed
from dqlite_py.replica.sqlite.writers import PrivateWriter
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from dqlite_py.sql.engine.authorizer import SQLITE_TABLE_PREFIX, schema_hash
from dqlite_py.sql.engine.idle_connections import shrink_idle_connection, used_schema_bytes
from dqlite_py.sql.engine.statements import StatementRunner, never_late
from dqlite_py.sql.service import temporary_copies
from dqlite_py.sql.service.admission import SqlAdmission, mark_connection_as_sql_client
from dqlite_py.sql.service.client_liveness import ClientLiveness, PollWhileWaiting
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.machine import whole_request_error

RELEASE_CALL: Final = "sql.release_temporary"
CONNECTION_BYTES: Final = 256 << 10  # the memory of an idle connection, without its schema
_CHARGE_STEP_BYTES: Final = 64 << 10  # so that a small change of a size needs no free quota
_RELEASE_TIMEOUT_S: Final = 1.0
_OBJECTS: Final = "SELECT type, CAST(name AS BLOB) FROM temp.sqlite_schema"
_LOST: Final = (
    "the temporary tables of this connection were lost in a failover or a disconnection, and this "
    "statement may depend on them. Open a new connection, and create them again"
)
_OVER_QUOTA: Final = (
    "the temporary tables of this user's connections need too much {0} on the leader. Nothing was "
    "committed: drop temporary tables, or close connections that have some"
)


class TemporaryDatabase:
    """The temporary objects of one client, and what its tenant is charged for them.

    The methods run on the database's writer thread, inside the client's transaction.
    """

    def __init__(
        self, transaction: InteractiveTransaction, tenant: Tenant, admission: SqlAdmission, copy: pb.TemporaryCopy
    ) -> None:
        """Make the connection of ``transaction`` private to its client, and restore ``copy`` unless it is empty."""
        self.tenant = tenant
        self.copy_key = copy.key  # of the client's latest copy
        self.writer_thread = transaction.writer_thread
        self._memory, self._disk = admission.temporary_table_counters(tenant)
        self.writers = transaction.writer_connections
        self.writer: PrivateWriter = self.writers.make_private(self._on_idle, self._on_close, copy.image)

    def prepare_commit(self) -> None:
        """Retain the objects beyond the coming commit. Raises StatementError if a quota is used up."""
        if not self._charge_memory():
            raise whole_request_error(SQLITE_FULL, _OVER_QUOTA.format("memory"))
        if not self._disk.try_resize(_round_up(self.flush())):
            raise whole_request_error(SQLITE_FULL, _OVER_QUOTA.format("disk space"))
        self.writer.retain_on_commit = True

    def flush(self) -> int:
        """Write the temporary pages out, and return their total size. Raises StatementError on a full disk."""
        try:
            return self.writer.flush()
        except TemporaryFileFailed as error:
            raise whole_request_error(SQLITE_FULL, f"{error}. Nothing was committed") from error

    def _charge_memory(self) -> bool:
        return self._memory.try_resize(_round_up(CONNECTION_BYTES + used_schema_bytes(self.writer.connection)))

    def _on_idle(self) -> bool:
        # Even a transaction that is rolled back may have loaded a larger schema.
        return shrink_idle_connection(self.writer.connection) and self._charge_memory()

    def _on_close(self) -> None:
        self._memory.close()
        self._disk.close()


def _round_up(size_bytes: int) -> int:
    return size_bytes + -size_bytes % _CHARGE_STEP_BYTES


class TemporaryTables:
    """The holds of this member's clients and, on the leader, all retained objects. Event loop only."""

    def __init__(self, replica: Replica, liveness: ClientLiveness, admission: SqlAdmission) -> None:
        self.admission = admission
        self.read_barrier = replica.read_barrier
        self._replica = replica
        self._liveness = liveness
        self._retained: dict[bytes, TemporaryDatabase] = {}  # by hold ID
        self._poller = PollWhileWaiting(self._free_abandoned)
        self._polling = ExitStack()  # inside the poller while anything is retained
        replica.add_leadership_listener(self)
        replica.register_call(RELEASE_CALL, self._serve_release)

    @asynccontextmanager
    async def hold(self, caller: Caller | None, database: str) -> AsyncIterator[bytes]:
        """Yield a new hold ID, which is valid inside the block. Raises TooManyRequests."""
        mark_connection_as_sql_client(caller, database)
        hold_id = self._liveness.new_transaction_id()
        with self.admission.admit_temporary_hold(caller, database):
            self._liveness.set_connected(hold_id, True)
            try:
                yield hold_id
            finally:
                self._liveness.set_connected(hold_id, False)
                with suppress(DqliteError):  # the leader also polls this member
                    await self._replica.call_leader(RELEASE_CALL, hold_id, _RELEASE_TIMEOUT_S)

    def find(self, hold_id: bytes, tenant: Tenant) -> TemporaryDatabase | None:
        """Return the objects that this user has retained in this database under ``hold_id``."""
        retained = self._retained.get(hold_id)
        return retained if retained is not None and retained.tenant == tenant else None

    def retain(self, hold_id: bytes, database: TemporaryDatabase) -> None:
        """Associate a client's objects with its hold. Raises StatementError if the hold has others."""
        other = self._retained.get(hold_id, database)
        if other is not database and not other.writer.is_closed:
            raise whole_request_error(SQLITE_MISUSE, "this temporary_id already has temporary tables")
        if not self._retained:
            self._polling.enter_context(self._poller)
        self._retained[hold_id] = database

    def leadership_started(self, term: int) -> None:
        """Do nothing: a new leader has no temporary objects."""

    def leadership_stopped(self) -> None:
        """Free all objects, because only a leader can use them."""
        for hold_id in list(self._retained):
            self._free(hold_id)

    async def _serve_release(self, hold_id: bytes) -> bytes:
        self._free(hold_id)
        return b""

    async def _free_abandoned(self) -> None:
        """Free the objects whose hold has ended without notice, for example with its member."""
        by_member: dict[int, list[bytes]] = {}
        for hold_id, database in list(self._retained.items()):
            member_id = self._liveness.proxy_member_id(hold_id)
            if database.writer.is_closed or not (member_id or self._liveness.is_connected(hold_id)):
                self._free(hold_id)
            elif member_id:
                by_member.setdefault(member_id, []).append(hold_id)
        polls = (self._liveness.ask_member_for_lost_clients(*holds) for holds in by_member.items())
        for lost in await asyncio.gather(*polls):
            for hold_id in lost:
                self._free(hold_id)

    def _free(self, hold_id: bytes) -> None:
        database = self._retained.pop(hold_id, None)
        if database is None:
            return
        if not database.writer.is_closed:
            closed = database.writer_thread.run(partial(database.writers.discard, database.writer))
            # The job fails only if the database is closing, which closes the connection too.
            closed.add_done_callback(lambda done: done.cancelled() or done.exception())
        if not self._retained:
            self._polling.close()


class TransactionTemporaries:
    """The access of one interactive transaction to its client's temporary objects."""

    # The defaults are on the class, because most transactions never change them.
    _database: TemporaryDatabase | None = None
    _is_restored = False
    _reported_schema: int | None = None
    _report: pb.TransactResponse | None = None  # the fields to add to the latest request's response
    _copy: pb.TemporaryCopy | None = None  # set if the latest request has returned one

    def __init__(
        self, tables: TemporaryTables, transaction: InteractiveTransaction, tenant: Tenant, user: str, hold_id: bytes
    ) -> None:
        """Prepare the access. ``hold_id`` is empty unless the client already has objects.

        ``user`` owns the transaction's idempotency records.
        """
        self._tables, self._transaction, self._hold_id = tables, transaction, hold_id
        self._tenant, self._user = tenant, user

    @property
    def are_lost(self) -> bool:
        """Whether the client has objects that this transaction cannot use."""
        return bool(self._hold_id) and self._database is None

    async def resume(self, copy: pb.TemporaryCopy) -> None:
        """Move the new transaction to its client's connection, or else restore the objects from ``copy``.

        If neither is possible, the transaction can still run statements that need no temporary object.
        """
        retained, transaction = self._tables.find(self._hold_id, self._tenant), self._transaction

        def job(session: SqlConnection) -> None:
            if retained is not None and transaction.writer_connections.resume(retained.writer):
                self._database = retained
            elif copy.image and temporary_copies.is_genuine(session, copy, self._user):
                self._database = TemporaryDatabase(transaction, self._tenant, self._tables.admission, copy)
                self._is_restored = True

        await transaction.run(job)
        self._report = pb.TransactResponse(supports_temporary=True, temporary_lost=self.are_lost)

    def require_database(self) -> None:
        """(on the writer thread) Allow temporary objects. Raises StatementError if the client's are lost."""
        if self.are_lost:
            raise whole_request_error(SQLITE_ABORT, _LOST, pb.Reason.TEMPORARY_LOST)
        if self._database is None:
            empty = pb.TemporaryCopy()
            self._database = TemporaryDatabase(self._transaction, self._tenant, self._tables.admission, empty)

    def end_request(self, session: SqlConnection) -> None:
        """(on the writer thread) Find out what a request has changed, for ``add_to_response``."""
        if self._database is None:
            return
        if self._report is not None:  # the request has started again with callbacks, so that report is never sent
            self._reported_schema = None
        self._report = self._copy = None
        if not self._database.writer.connection.in_transaction:
            return
        self._report = pb.TransactResponse(temporary_written=self._database.writer.has_written)
        if (schema := schema_hash(session)) != self._reported_schema:
            rows = [(kind, name.decode(errors="replace")) for kind, name in session.execute(_OBJECTS)]
            self._reported_schema, objects = schema, self._report.temporary_objects
            objects.SetInParent()
            if not all(name.startswith(SQLITE_TABLE_PREFIX) for _, name in rows):
                objects.names.extend(name for _, name in rows)
                objects.has_triggers = any(kind == "trigger" for kind, _ in rows)

    def make_copy(self, session: SqlConnection, deadline: CpuDeadline, version: int, transaction_key: str) -> None:
        """(on the writer thread) Copy the temporary database for ``add_to_response``, if it is small.

        Raises StatementError, and ends the transaction, if a virtual table cannot store its buffered writes.
        """
        self._report = self._copy = None
        if self._database is None:
            return
        try:
            statements = StatementRunner(session, is_late=never_late, deadline=deadline, may_write=True)
            statements.flush_virtual_tables()
        except StatementError:
            roll_back_transaction(self._database.writer.connection)  # the table may have discarded them
            raise
        if image := self._database.writer.image(temporary_copies.MAX_COPY_BYTES):
            key = temporary_copies.choose_key(session, self._database.copy_key, self._user, version, transaction_key)
            if key:
                self._copy = pb.TemporaryCopy(key=key, image=image)
                self._report = pb.TransactResponse(temporary_copy=self._copy)

    def add_to_response(self, response: pb.TransactResponse) -> None:
        """Add the outcome of ``resume``, ``end_request`` or ``make_copy`` to the response of its request."""
        if self._report is not None:
            response.MergeFrom(self._report)
            self._report = None

    def retain(self, hold_id: bytes) -> None:
        """Before the commit, associate the objects with the client's hold. Raises StatementError."""
        if self._database is None or not hold_id:
            return
        if self._hold_id not in {b"", hold_id} and not self._is_restored:
            raise whole_request_error(SQLITE_MISUSE, "`commit` has another temporary_id than `begin`")
        self._tables.retain(hold_id, self._database)

    def prepare_commit(self, session: SqlConnection, hold_id: bytes, version: int) -> None:
        """(on the writer thread) Run as the last step before COMMIT. Raises StatementError."""
        if self._database is None:
            return
        if not hold_id:
            self._database.flush()
            return
        if self._copy is not None:
            temporary_copies.record(session, self._copy, self._user, version)
            self._database.copy_key = self._copy.key
        elif self._database.copy_key and self._database.writer.has_written:
            temporary_copies.revoke(session, self._database.copy_key, self._user, version)
        self._database.prepare_commit()
