"""Restore on the client: take a consistent copy of a SQLite database, and upload it."""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import (
    FailoverClient,
    Idempotency,
)
from dqlite_py.sql.session.queries import QueryRunner
from dqlite_py.sql.session.server_errors import describe_failure
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.transport import (
    TRANSIENT_CODES,
    UNEXPLAINED_CODES,
    CallFailed,
    CallMetadata,
    CallStream,
    RpcMethod,
    Transport,
)

Request = sql_pb2.RestoreRequest
RestoreSource = sqlite3.Connection | str | os.PathLike[str]

RESTORE_RPC: Final = RpcMethod("/dqlite.v1.SQL/Restore", sql_pb2.RestoreResponse)
CHUNK_BYTES: Final = 256 << 10
CHUNKS_IN_FLIGHT: Final = 8
MAX_ATTEMPTS: Final = 5  # each uploads the whole file
SOURCE_LOCK_TIMEOUT_S: Final = 10.0  # to wait for a source that another connection has locked
_JOURNAL_SUFFIXES: Final = ("-wal", "-journal")
_ANY_TABLE_QUERY: Final = """SELECT name FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB '_dqlite_*' LIMIT 1"""


# --- the source ---------------------------------------------------------------------------------
@contextmanager
def temporary_database_copy(source: RestoreSource) -> Iterator[str]:
    """Yield the path of a temporary file with the committed content of ``source``.

    The source is not modified. Raises DatabaseError if it cannot be read.
    """
    is_connection = isinstance(source, sqlite3.Connection)
    with tempfile.TemporaryDirectory(prefix="dqlite-py-") as directory:
        copy = os.path.join(directory, "copy.sqlite")
        try:
            if isinstance(source, sqlite3.Connection):
                _copy_connection(source, copy)
            else:
                _copy_file(os.path.realpath(source), copy)
        except exceptions.Error:
            raise
        except (sqlite3.Error, OSError) as error:
            which = "the source database" if is_connection else source
            reason = getattr(error, "strerror", None) or error
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_CORRUPT:
                reason = f"{reason}. Use another backup, or salvage the file with `.recover` in sqlite3"
            raise exceptions.DatabaseError(f"cannot read {which}: {reason}") from error
        yield copy


async def refuse_empty_file(source: RestoreSource, queries: QueryRunner) -> None:
    """Raise DatabaseError if ``source`` is a file of 0 bytes, and the database of ``queries`` has tables.

    SQLite takes such a file for an empty database, but usually a failed copy has left it.
    """
    if isinstance(source, sqlite3.Connection) or os.path.getsize(source):  # noqa: ASYNC240 - restores block
        return
    with closing(await queries.run_internal(_ANY_TABLE_QUERY, Consistency())) as tables:
        if await tables.fetch():
            raise exceptions.DatabaseError(
                f"{source} is empty, so restoring it would erase all tables. "
                "To clear the database, drop it and create it again"
            )


def _copy_connection(source: sqlite3.Connection, copy: str) -> None:
    if source.in_transaction:  # its backup() would wait for the transaction to end
        raise exceptions.ProgrammingError("the source connection has an open transaction: commit it first")
    deadline_s = time.monotonic() + SOURCE_LOCK_TIMEOUT_S

    def give_up_if_locked(status: int, _remaining: int, _total: int) -> None:
        is_locked = status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
        if is_locked and time.monotonic() > deadline_s:
            raise sqlite3.OperationalError("database is locked")

    with closing(sqlite3.connect(copy)) as target:
        target.execute("PRAGMA synchronous=OFF")  # the copy does not outlive this process
        source.backup(target, progress=give_up_if_locked)


def _copy_file(path: str, copy: str) -> None:
    with closing(sqlite3.connect(f"{Path(path).as_uri()}?mode=ro", uri=True)) as source:
        try:
            _copy_whole_pages(source, path, copy)
        except sqlite3.OperationalError as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code not in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN):
                raise
        else:
            return
    # SQLite has to write to roll back a hot journal or to index a WAL: let it recover a copy.
    recovered = f"{copy}.source"
    shutil.copyfile(path, recovered)
    for suffix in _JOURNAL_SUFFIXES:
        with suppress(FileNotFoundError):
            shutil.copyfile(path + suffix, recovered + suffix)
    with closing(sqlite3.connect(recovered)) as source:
        _copy_whole_pages(source, recovered, copy)
    os.remove(recovered)


def _copy_whole_pages(source: sqlite3.Connection, path: str, copy: str) -> None:
    """Copy a database file, and raise DatabaseError if the file is truncated in the middle of a
    page.

    SQLite itself would silently fill the rest of that page with zeros.
    """
    source.execute("PRAGMA schema_version").fetchall()  # recovers the file without loading a schema
    _copy_connection(source, copy)
    ((page_size,),) = source.execute("PRAGMA page_size")
    size_bytes = os.path.getsize(path)
    if size_bytes % page_size and size_bytes < os.path.getsize(copy):
        raise sqlite3.DatabaseError(f"the file is truncated ({size_bytes} bytes)")


# --- the upload ---------------------------------------------------------------------------------
async def upload_database(
    servers: FailoverClient, database: str, path: str, key: str, progress: Callable[[int], Any]
) -> int:
    """Replace a database with the SQLite file at ``path``, and return the database's new version.

    The file must not change meanwhile. ``progress`` receives how many bytes have been uploaded.
    After a leader change the upload is repeated under the same idempotency ``key``. Raises
    OutcomeUnknown if the restore may have taken effect. After any other error of the driver, the
    database is unchanged.
    """
    attempt = _RestoreUpload(servers, Request.Begin(database=database, idempotency_key=key), path, progress)
    for attempts_left in reversed(range(MAX_ATTEMPTS)):
        try:
            return await attempt.run()
        except CallFailed as failure:
            is_transient = (
                failure.code in TRANSIENT_CODES or failure.was_not_executed or failure.reason == sql_pb2.LOGIN_EXPIRED
            )
            reason = describe_failure(failure)
            if not (is_transient and attempts_left):
                error: exceptions.Error = exceptions.OperationalError(f"restore failed: {reason}")
                break
        except exceptions.Error as refusal:
            error = refusal
            break
    if attempt.may_have_committed:
        raise exceptions.OutcomeUnknown(f"the restore may or may not have taken effect: {error}")
    raise error


class _RestoreUpload:
    """The upload of one file for a restore, with the state that its retries share."""

    def __init__(
        self, servers: FailoverClient, begin: Request.Begin, path: str, progress: Callable[[int], Any]
    ) -> None:
        self._servers = servers
        self._begin = Request(begin=begin)
        self._begin.begin.size_bytes = os.path.getsize(path)
        self._path = path
        self._progress = progress
        self._reported_bytes = 0
        self._interruptions = servers.interruptions
        self.may_have_committed = False

    async def run(self) -> int:
        """Upload and commit the file once.

        Raises CallFailed, or a DatabaseError from the server.
        """
        stream = await self._servers.call_with_failover(self._open, Idempotency.IDEMPOTENT)
        try:
            sha256 = await self._send_file(stream)
            try:
                await stream.send(Request(commit=Request.Commit(sha256=sha256)))
                return int((await _receive(stream)).version)
            except CallFailed as failure:
                is_unsure = failure.code in TRANSIENT_CODES | UNEXPLAINED_CODES
                self.may_have_committed |= is_unsure and not failure.was_not_executed
                raise
        finally:
            stream.cancel()

    async def _open(self, transport: Transport, metadata: CallMetadata, _left_s: float) -> CallStream:
        stream = await transport.open_bidi_stream(RESTORE_RPC, [self._begin], metadata)
        try:
            await _receive(stream)
        except BaseException:
            stream.cancel()
            raise
        return stream

    async def _send_file(self, stream: CallStream) -> bytes:
        """Send all chunks and wait for their responses; return the SHA-256 of the file."""
        digest, in_flight = hashlib.sha256(), 0
        with open(self._path, "rb") as file:  # noqa: ASYNC230 - only blocking connections restore
            while chunk := file.read(CHUNK_BYTES):
                digest.update(chunk)
                with suppress(CallFailed):  # the stream has ended; the next response says why
                    await stream.send(Request(data=chunk))
                in_flight += 1
                if in_flight == CHUNKS_IN_FLIGHT:
                    await self._await_acknowledgement(stream)
                    in_flight -= 1
        for _ in range(in_flight):
            await self._await_acknowledgement(stream)
        return digest.digest()

    async def _await_acknowledgement(self, stream: CallStream) -> None:
        received_bytes = (await _receive(stream)).received_bytes
        if received_bytes > self._reported_bytes:  # a repeated upload does not count twice
            self._reported_bytes = received_bytes
            self._progress(received_bytes)
        if self._servers.interruptions != self._interruptions:
            raise exceptions.interrupted_error()


async def _receive(stream: CallStream) -> Any:
    """Return the next response. Raises CallFailed, or a DatabaseError that the server reports."""
    response = await stream.receive()
    if response is None:
        raise CallFailed("UNAVAILABLE", "the server ended the stream")
    if response.HasField("error"):
        raise exceptions.from_statement_error(response.error)
    return response
