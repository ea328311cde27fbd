"""Restore on the server: a client uploads a SQLite file, whose pages replace those of a database.

``RestoreProxy`` runs on the member that the client is connected to, and forwards the file chunk by
chunk to ``RestoreService`` on the leader. The leader stores the upload in a temporary file, checks
it, and rebuilds it. It then commits the pages as one ordinary transaction. Other writes wait only
for that last step.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Any, Final

import msgpack

from dqlite_py import errors
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.replacement import ReplacementSource
from dqlite_py.replica.sqlite.statement_errors import (
    SQLITE_BUSY_SNAPSHOT,
    SQLITE_ERROR,
    SQLITE_FULL,
    SQLITE_MISUSE,
    StatementError,
)
from dqlite_py.replica.storage.scratch import ScratchDirectory
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from dqlite_py.sql.engine.authorizer import writing_server_tables
from dqlite_py.sql.engine.restore import SQLITE_BUSY, UPLOAD_FILE, RestoreImage, as_restore_errors, restore_error
from dqlite_py.sql.service import idempotency, values
from dqlite_py.sql.service.access import require_write_permission, unpack_caller, wait_for_own_write
from dqlite_py.sql.service.admission import tenant_of
from dqlite_py.sql.service.client_liveness import PollWhileWaiting
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits
from dqlite_py.sql.service.machine import SqlOutcome, call_with_bugs_as_sql_errors
from dqlite_py.sql.service.versions import version_at

RESTORE_STEP_CALL: Final = "sql.restore"
RESTORE_ABORT_CALL: Final = "sql.restore.abort"
MAX_UPLOADS: Final = 8  # concurrent uploads on the leader; each has a thread
UPLOAD_IDLE_TIMEOUT_S: Final = 90.0  # then the leader deletes the upload
_SLOWEST_BYTES_PER_S: Final = 1 << 20  # time limits grow with the file at this rate
_SHORT_CALL_S: Final = 1.0
_ID_BYTES: Final = 16


@dataclass(eq=False)
class _SpooledUpload:
    """The state and temporary file of one upload on the leader."""

    begin: pb.RestoreRequest.Begin
    scratch: ScratchDirectory
    page_size: int
    tenant: Tenant
    size_bytes: int = 0
    digest: Any = field(default_factory=sha256)
    expiry: asyncio.TimerHandle | None = None
    cpu_deadline: CpuDeadline | None = None  # set once the commit has begun

    def create(self) -> None:
        """(on a worker thread) Create the empty file. Raises StatementError."""
        with as_restore_errors():
            self.scratch.create(UPLOAD_FILE).close()

    def append(self, data: bytes) -> None:
        """(on a worker thread) Append a chunk to the file. Raises StatementError."""
        with as_restore_errors(), closing(self.scratch.open(UPLOAD_FILE)) as file:
            file.pwrite(data, self.size_bytes)
        self.digest.update(data)
        self.size_bytes += len(data)

    def verify(self, commit: pb.RestoreRequest.Commit) -> None:
        """Raise StatementError unless the upload has the size and SHA-256 that the client sent."""
        if self.begin.size_bytes not in (0, self.size_bytes):
            sizes = f"{self.size_bytes} bytes were uploaded, but the client announced {self.begin.size_bytes}"
            raise restore_error(SQLITE_ERROR, sizes)
        if commit.sha256 not in (b"", self.digest.digest()):
            raise restore_error(SQLITE_ERROR, "the upload does not match its SHA-256")


class RestoreService:
    """The leader's side of database restores: it receives uploads and commits them.

    Event loop only.
    """

    def __init__(
        self,
        replica: Replica,
        auth_cache: AuthCache,
        limits: SqlTimeLimits,
        waiting: PollWhileWaiting,
        *,
        new_id: Callable[[int], bytes],
        request_timeout_s: float,
    ) -> None:
        """Create the restore service, and register its handlers for calls from other members.

        A restore enters the context manager ``waiting`` while it waits for a database's write lock.
        During that time, ``waiting`` rolls back the transactions of disconnected clients, because
        one of them may hold the lock.
        """
        self._replica = replica
        self._auth_cache = auth_cache
        self._limits = limits
        self._waiting = waiting
        self._new_id = new_id
        self._timeout_s = request_timeout_s
        self._uploads: dict[bytes, _SpooledUpload] = {}
        replica.register_call(RESTORE_STEP_CALL, self._serve_step)
        replica.register_call(RESTORE_ABORT_CALL, self._serve_abort)

    def create_proxy(self) -> RestoreProxy:
        """Return a proxy for a new restore by a client of this member."""
        longest_s = self._timeout_s + self._limits.transaction_idle_s + self._limits.write_cpu_s
        return RestoreProxy(self._replica, self._new_id(_ID_BYTES), self._timeout_s, longest_s)

    async def _serve_step(self, payload: bytes) -> bytes:
        """Handle one forwarded request of a restore: its begin, a chunk of data, or its commit.

        Return this member's ID, its applied log index and the response, packed with MessagePack.
        """
        caller, upload_id, data = msgpack.unpackb(payload)
        request = pb.RestoreRequest.FromString(data)
        try:
            if not self._replica.is_leader:
                raise errors.NotLeader
            if request.HasField("begin"):
                await self._begin(upload_id, request.begin, unpack_caller(caller))
            response = await self._continue(upload_id, request, unpack_caller(caller))
        except StatementError as error:
            self._discard(upload_id)
            response = pb.RestoreResponse(error=values.encode_error(error))
        replica, serialized = self._replica, response.SerializeToString()
        packed: bytes = msgpack.packb([replica.member_id, replica.applied_index, serialized])
        return packed

    async def _begin(self, upload_id: bytes, begin: pb.RestoreRequest.Begin, caller: Caller | None) -> None:
        databases = self._replica.databases
        await self._replica.read_barrier()
        require_write_permission(await self._auth_cache.committed_state(), caller, begin.database)
        page_size, _ = await databases.read(begin.database, _page_size)
        # Unless it has many free pages, the file is rebuilt at about its size.
        await self._replica.require_space_on_voters(begin.size_bytes)
        tenant, free = tenant_of(caller, begin.database), MAX_UPLOADS - len(self._uploads)
        of_user = sum(one.tenant.user == tenant.user for one in self._uploads.values())
        if free <= 0 or (tenant.user and of_user >= free):  # leave slots for other users
            raise errors.TooManyRequests
        self._discard(upload_id)
        self._uploads[upload_id] = _SpooledUpload(begin, databases.new_scratch_directory(), page_size, tenant)

    async def _continue(
        self, upload_id: bytes, request: pb.RestoreRequest, caller: Caller | None
    ) -> pb.RestoreResponse:
        upload = self._uploads.get(upload_id)
        if upload is None:  # it has expired, or this member has restarted
            raise errors.NotLeader
        if upload.expiry is not None:
            upload.expiry.cancel()
        loop = asyncio.get_running_loop()
        upload.expiry = loop.call_later(UPLOAD_IDLE_TIMEOUT_S, self._discard, upload_id)
        if not request.HasField("commit"):
            is_first = request.HasField("begin")
            job = upload.create if is_first else partial(upload.append, request.data)
            await upload.scratch.run(job)
            return pb.RestoreResponse(received_bytes=upload.size_bytes)
        # A refusal here keeps the upload: the caller may authenticate again and repeat the commit.
        state = await self._auth_cache.committed_state()
        require_write_permission(state, caller, upload.begin.database)
        if upload_id not in self._uploads:
            raise errors.NotLeader
        upload.expiry.cancel()
        try:
            upload.verify(request.commit)
            version = await self._commit(upload, idempotency.owner_name_for_records(state, caller))
        finally:
            self._discard(upload_id)
        return pb.RestoreResponse(version=version, received_bytes=upload.size_bytes)

    async def _serve_abort(self, upload_id: bytes) -> bytes:
        upload = self._uploads.get(upload_id)
        if upload is not None and upload.cpu_deadline is not None:
            upload.cpu_deadline.stopped = True  # the commit still uses the files, and deletes them
        else:
            self._discard(upload_id)
        return b""

    def _discard(self, upload_id: bytes) -> None:
        upload = self._uploads.pop(upload_id, None)
        if upload is not None:
            if upload.expiry is not None:
                upload.expiry.cancel()
            if upload.cpu_deadline is not None:
                upload.cpu_deadline.stopped = True
            upload.scratch.close()

    # --- committing -----------------------------------------------------------------------------
    async def _commit(self, upload: _SpooledUpload, user: str) -> int:
        """Replace the database with the upload; return the new version."""
        limit_s = self._limits.write_cpu_s + upload.size_bytes / _SLOWEST_BYTES_PER_S
        cpu_deadline = upload.cpu_deadline = CpuDeadline(0, limit_s, tenant=upload.tenant.name)
        image = RestoreImage(upload.scratch, cpu_deadline.is_expired, cpu_deadline, self._replica.sql_extensions)

        def prepare() -> int:
            cpu_deadline.start()
            return call_with_bugs_as_sql_errors(image.prepare, upload.page_size)

        size_bytes = await upload.scratch.run(prepare)
        await self._replica.require_space_on_voters(size_bytes)
        transaction = await self._acquire_writer(upload.begin.database)
        last = partial(_replacement, upload, user, image, transaction, cpu_deadline)
        try:
            outcome = await transaction.replace_contents_and_commit(partial(call_with_bugs_as_sql_errors, last))
        except errors.TransactionEnded:
            raise errors.NotLeader from None
        except errors.RequestTooLarge:
            raise restore_error(SQLITE_FULL, "the leader's disk is full") from None
        version: int = outcome.response.version
        return version

    async def _acquire_writer(self, name: str) -> InteractiveTransaction:
        """Acquire a database's write lock for a restore.

        The wait is long enough for an idle transaction that holds the lock to time out.
        """
        for _ in range(1 + math.ceil(self._limits.transaction_idle_s / self._timeout_s)):
            try:
                with self._waiting:
                    return await self._replica.databases.begin_transaction(name, self._limits.transaction_idle_s)
            except (errors.LeaderChanged, errors.TransactionEnded):
                raise errors.NotLeader from None
            except errors.RequestTimeout:
                continue
        raise restore_error(SQLITE_BUSY, "the database is locked by another writer")


def _page_size(session: SqlConnection) -> int:
    return int(next(iter(session.execute("PRAGMA page_size")))[0])


def _replacement(
    upload: _SpooledUpload,
    user: str,
    image: RestoreImage,
    transaction: InteractiveTransaction,
    cpu_deadline: CpuDeadline,
    session: SqlConnection,
) -> tuple[SqlOutcome, ReplacementSource | None]:
    """(on the writer thread) Run the last checks before an uploaded file replaces a database.

    Return a pair: the outcome for the client, and an object that supplies the database's new pages.
    That object is None if a restore with the same idempotency key has already been committed.
    Raises StatementError if, for example, the new database exceeds its size quota.
    """
    database, key = transaction.database, upload.begin.idempotency_key
    newest = database.last_write_index
    if key:
        fingerprint = upload.digest.digest()
        if (known := idempotency.find_record(session, key, fingerprint, user)) is not None:
            return SqlOutcome(pb.ExecuteResponse(), may_have_written=False, original_index=known[0]), None
        with writing_server_tables(session, refresh=True):
            idempotency.store_record(session, key, newest, fingerprint, b"", user)
    if upload.begin.HasField("expected_version") and upload.begin.expected_version != version_at(newest):
        raise restore_error(SQLITE_BUSY_SNAPSHOT, "another writer changed the database after it was read")
    cpu_deadline.start()
    if cpu_deadline.stopped or _page_size(session) != upload.page_size:
        raise restore_error(SQLITE_ERROR, "the restore was cancelled, or the database was dropped and created again")
    idempotency.prepare_table_for_copy(session)
    size_bytes = image.copy_server_tables(session)
    own_bytes = size_bytes - idempotency.idempotency_table_bytes(session)
    if 0 < database.quota_bytes < own_bytes and size_bytes > database.size_bytes:
        sizes = f"it needs {own_bytes} bytes, but the database may have at most {database.quota_bytes}"
        raise restore_error(SQLITE_FULL, f"{sizes}; raise the quota first")
    transaction.reserve_replacement_space(size_bytes)
    return SqlOutcome(pb.ExecuteResponse(), may_have_written=True, tables=None), image.read_chunks


class RestoreProxy:
    """A proxy that forwards the requests of one restore to the leader. Event loop only."""

    def __init__(self, replica: Replica, upload_id: bytes, timeout_s: float, commit_timeout_s: float) -> None:
        """Create the proxy for one upload.

        ``timeout_s`` limits the call that begins the restore. ``commit_timeout_s`` limits the
        commit, and is extended in proportion to the file's size.
        """
        self._replica = replica
        self._id = upload_id
        self._timeout_s = timeout_s
        self._commit_timeout_s = commit_timeout_s
        self._leader_id = 0  # the leader that holds the upload; 0 before and after it
        self._received_bytes = 0

    @property
    def is_open(self) -> bool:
        """Whether the restore has begun and accepts further requests."""
        return bool(self._leader_id)

    async def forward(self, request: pb.RestoreRequest, caller: Caller | None) -> pb.RestoreResponse:
        """Forward a request and return the leader's response.

        Raises DatabaseNotFound, an AuthRefusal, InvalidKey, TooManyRequests, NoLeader if the upload
        was lost with its leader and had no effect, or OutcomeUnknown.
        """
        kind = request.WhichOneof("request")
        if kind not in (("data", "commit") if self.is_open else ("begin",)):
            await self.abort()
            return _error_response(SQLITE_MISUSE, "the requests must be one begin, the data, and one commit")
        payload = msgpack.packb([caller, self._id, request.SerializeToString()])
        try:
            packed = await self._send(payload, commits=kind == "commit")
        except (errors.NotLeader, errors.PeerUnreachable):
            raise errors.NoLeader from None
        leader_id, index, data = msgpack.unpackb(packed)
        response = pb.RestoreResponse.FromString(data)
        self._leader_id = 0 if response.version or response.HasField("error") else leader_id
        self._received_bytes = response.received_bytes
        if response.version:
            await wait_for_own_write(self._replica, index, self._timeout_s)
        return response

    def _send(self, payload: bytes, *, commits: bool) -> Awaitable[bytes]:
        if not self.is_open:
            return self._replica.call_leader(RESTORE_STEP_CALL, payload, self._timeout_s)
        timeout_s = UPLOAD_IDLE_TIMEOUT_S
        if commits:
            timeout_s = self._commit_timeout_s + 2 * self._received_bytes / _SLOWEST_BYTES_PER_S
        return self._replica.call_member(self._leader_id, RESTORE_STEP_CALL, payload, timeout_s)

    async def abort(self) -> None:
        """Make the leader delete an unfinished upload. Does nothing after the last response."""
        leader_id, self._leader_id = self._leader_id, 0
        if leader_id:
            with suppress(errors.DqliteError):  # the upload then expires on the leader
                await self._replica.call_member(leader_id, RESTORE_ABORT_CALL, self._id, _SHORT_CALL_S)


def _error_response(code: int, reason: str) -> pb.RestoreResponse:
    return pb.RestoreResponse(error=values.encode_error(restore_error(code, reason)))
