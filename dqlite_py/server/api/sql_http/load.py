"""POST /db/load and /boot: a SQLite file or a SQL dump, applied completely or not at all.

The upload goes to a temporary file first, so that a slow client does not block other writers.
"""

from __future__ import annotations

import codecs
import gzip
import math
import sys
import time
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import IO, Final

from dqlite_py.backup.formats.database_file import MAX_DUMP_STATEMENT_BYTES, apply_dump, writable_schema_pragma
from dqlite_py.lib import sqltext
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.web import WebRequest
from dqlite_py.lib.sqltext import inserts
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY_SNAPSHOT, SQLITE_FULL, StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.server.api.sql_http.backup import copy_database_to_temp_file
from dqlite_py.server.api.sql_http.connection import StatusCall, check_control, new_offline_session
from dqlite_py.server.api.sql_http.error_messages import outcome_unknown_message
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import ResultsWriter, is_outcome_unknown
from dqlite_py.server.api.sql_http.script_parser import ScriptStep, sets_foreign_keys, statement_error
from dqlite_py.server.api.sql_http.scripts import HttpScriptRunner
from dqlite_py.server.api.sql_http.statements import (
    EXECUTE_PATH,
    READ_PATH,
    SQL_GRPC_PREFIX,
    create_database,
    reraise_unless_can_create_database,
)
from dqlite_py.server.api.sql_http.temp_files import CHUNK_BYTES, RequestTempFiles
from dqlite_py.server.api.transport import InProcessRpcCaller
from dqlite_py.sql.engine.authorizer import MAX_STATEMENT_BYTES
from dqlite_py.sql.service import values
from dqlite_py.vfs.file_header import SQLITE_MAGIC

MAX_CONCURRENT_DUMP_LOADS: Final = 6  # each takes up to 15 MiB, plus its long statements
GZIP_MAGIC: Final = b"\x1f\x8b"
NOT_A_FILE_MESSAGE: Final = "the body is not a SQLite database file: send a SQL dump to /db/load instead"
EMPTY_BODY_MESSAGE: Final = "the body has no statements: send a SQL dump or a SQLite database file"
NO_COMMIT_MESSAGE: Final = "the dump begins a transaction but has no COMMIT, so it may be truncated. Nothing was loaded"
STATEMENT_TOO_LONG_MESSAGE: Final = (
    f"a statement of the dump is longer than {MAX_DUMP_STATEMENT_BYTES >> 20} MiB, or a quote is "
    "not closed. Nothing was loaded"
)
MEMORY_LIMIT_MESSAGE: Final = (
    "a statement of the dump needs more than half of --sql-memory-limit, or a quote is not closed. "
    "Nothing was loaded: send a SQLite database file instead"
)
TOO_MANY_LOADS_MESSAGE: Final = (
    "other loads with long statements are using the available memory. Nothing was loaded: retry later"
)
CONCURRENT_WRITE_MESSAGE: Final = (
    "another client wrote to the database during the load. Nothing was loaded: pause other writers and retry"
)
_UNCOUNTED_BYTES: Final = 1 << 20
_SAVEPOINT: Final = '"transaction of the dump"'


class _NeedsCopy(Exception):
    """Raised if a SQL dump has a statement that cannot run on a replicated database.

    The loader then applies the dump to a local copy of the database, and replaces the database with
    that copy.
    """


class UploadedBody:
    """The body of a request, decompressed if it is gzip. All methods block."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        file.seek(0)
        self._reader = gzip.GzipFile(fileobj=file, mode="rb") if file.read(2) == GZIP_MAGIC else file
        file.seek(0)

    def read(self, size_bytes: int = CHUNK_BYTES) -> bytes:
        """Return the next chunk, which is empty at the end. Raises GrpcError for damaged gzip."""
        try:
            return self._reader.read(size_bytes)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            text = f"cannot decompress the body, so nothing was changed: {error}"
            raise GrpcError(Code.INVALID_ARGUMENT, text) from error

    def peek(self, size_bytes: int) -> bytes:
        """Return up to ``size_bytes`` from the start of the body, and rewind."""
        self._reader.seek(0)
        data = self.read(size_bytes)
        self._reader.seek(0)
        return data

    def iter_dump_statements(self) -> Iterator[str]:
        """Yield the statements of a dump, from its start. Raises GrpcError."""
        self._reader.seek(0)
        decoder, text, at_end = codecs.getincrementaldecoder("utf-8")(), "", False
        while not at_end:
            # Reading in proportion to the leftover text keeps the total scan time of a long
            # statement linear.
            data = self.read(max(CHUNK_BYTES, len(text) // 2))
            at_end = not data
            try:
                text += decoder.decode(data, final=at_end)
            except UnicodeDecodeError:
                raise GrpcError(Code.INVALID_ARGUMENT, "the statements are not UTF-8") from None
            start = 0
            while (end := sqltext.statement_end(text, start)) is not None:
                if not sqltext.is_empty(sql := text[start:end]):
                    yield sql.strip()
                start = end
            text = text[start:]
            if len(text) > MAX_DUMP_STATEMENT_BYTES:
                raise GrpcError(Code.INVALID_ARGUMENT, STATEMENT_TOO_LONG_MESSAGE)
            try:
                self._reserve(sys.getsizeof(text))
            except GrpcError:
                del text, data  # the traceback would keep them
                raise
        if not sqltext.is_empty(text):
            yield text.strip()

    def _reserve(self, size_bytes: int) -> None:
        """Reserve ``size_bytes`` of memory for a long SQL statement in the uploaded dump.

        All uploads share one memory limit. Raises GrpcError if the reservation would exceed it. The
        reservation lasts until ``release_memory_reservation`` is called.
        """
        if size_bytes <= _longest_bytes.get(self, _UNCOUNTED_BYTES):
            return
        bytes_max = STATEMENT_SUPERVISOR.budget_bytes // 2
        if size_bytes > bytes_max:
            raise GrpcError(Code.INVALID_ARGUMENT, MEMORY_LIMIT_MESSAGE)
        _longest_bytes[self] = size_bytes
        if sum(_longest_bytes.copy().values()) > bytes_max:
            self.release_memory_reservation()
            raise GrpcError(Code.RESOURCE_EXHAUSTED, TOO_MANY_LOADS_MESSAGE)

    def release_memory_reservation(self) -> None:
        """Release this upload's share of the memory limit for long SQL statements. Idempotent."""
        _longest_bytes.pop(self, None)


# The longest statement of each upload in this process. Each access is one atomic dict operation.
_longest_bytes: Final[dict[UploadedBody, int]] = {}


class DatabaseLoader:
    """Executes one request to /db/load or /boot. Every method may raise GrpcError."""

    def __init__(
        self, run: InProcessRpcCaller, options: UrlOptions, results: ResultsWriter, scratch: RequestTempFiles
    ) -> None:
        self._run = run
        self._options = options
        self._results = results
        self._scratch = scratch
        self._exists = True  # whether the target database exists

    async def receive_body(self, request: WebRequest) -> UploadedBody:
        """Check the client's write permission, then store the body in a temporary file."""
        try:
            await self._run(EXECUTE_PATH, pb.ExecuteRequest(database=self._options.database))
        except GrpcError as refused:
            reraise_unless_can_create_database(refused, self._options)
            self._exists = False
        scratch = self._scratch
        file = await scratch.run(scratch.new_file)
        pending = bytearray()
        async for chunk in request.chunks:
            pending += chunk
            if len(pending) >= CHUNK_BYTES:
                await scratch.run(scratch.append, file, bytes(pending))
                pending.clear()
        await scratch.run(scratch.append, file, bytes(pending))
        upload = await scratch.run(UploadedBody, file)
        scratch.on_close(upload.release_memory_reservation)
        return upload

    async def is_sqlite_file(self, upload: UploadedBody) -> bool:
        """Return whether the upload is a SQLite file rather than a dump."""
        return await self._scratch.run(upload.peek, len(SQLITE_MAGIC)) == SQLITE_MAGIC

    async def restore_file(self, upload: UploadedBody, expected_version: int | None = None) -> None:
        """Replace the database with an uploaded SQLite file.

        Every failure is reported as an HTTP error status, because rqlite's clients ignore the
        response body after uploading a file.
        """
        async with self._ensured_database():
            await self._replace(upload, expected_version)

    async def _replace(self, upload: UploadedBody, expected_version: int | None) -> None:
        begin = pb.RestoreRequest.Begin(database=self._options.database, expected_version=expected_version)
        async with aclosing(StatusCall(self._run, SQL_GRPC_PREFIX + "Restore")) as stream:
            _require_accepted(await stream.exchange(pb.RestoreRequest(begin=begin)))
            while data := await self._scratch.run(upload.read):
                _require_accepted(await stream.exchange(pb.RestoreRequest(data=data)))
            try:
                commit = pb.RestoreRequest(commit=pb.RestoreRequest.Commit())
                response = await stream.exchange(commit)
            except GrpcError as refused:
                if is_outcome_unknown(refused):
                    raise GrpcError(refused.code, outcome_unknown_message(refused)) from refused
                raise
        _require_accepted(response)
        self._results.observe_version(response.version)

    async def execute_uploaded_dump(self, upload: UploadedBody, itemized_bytes_max: int) -> None:
        """Run the statements of an uploaded SQL dump on the database, atomically.

        If the dump is at most ``itemized_bytes_max`` bytes long, the response has one result for
        each statement. A larger dump gets a single result. If the dump fails, its error is the only
        result.
        """
        scratch = self._scratch
        size_bytes = len(await scratch.run(upload.peek, itemized_bytes_max + 1))
        steps = _require_replicable(_steps(upload, itemized=size_bytes <= itemized_bytes_max))
        script = HttpScriptRunner(self._run, self._options, self._results, scratch.executor, steps)
        with suppress(_NeedsCopy):
            await script.run_atomically(error_alone=True)
            return
        try:
            async with self._ensured_database():
                await self._run_on_copy(upload)
        except StatementError as error:
            await self._results.add_error(values.encode_error(error))
        else:
            await self._results.add_result({})

    async def _run_on_copy(self, upload: UploadedBody) -> None:
        """Apply a SQL dump to a temporary copy of the database, then replace the database with that
        copy.

        Raises GrpcError if another client has written to the database in the meantime.
        """
        scratch, database = self._scratch, self._options.database
        version = await self._read_version()
        path = await copy_database_to_temp_file(self._run, pb.BackupRequest(database=database), scratch)
        # Half is for the journal.
        growth_bytes_max = await scratch.run(scratch.require_space, CHUNK_BYTES) // 2
        dump = map(_sql_or_error, _steps(upload, itemized=False))
        ends_s = time.monotonic() + (self._options.db_timeout_ms / 1000 or math.inf)

        def is_late() -> bool:
            return scratch.is_closed or time.monotonic() > ends_s

        state = values.decode_connection_state(self._options.connection)
        await scratch.run_slow_job_in_thread(apply_dump, path, dump, state, growth_bytes_max, is_late)
        copy = await scratch.run(lambda: UploadedBody(scratch.open(path, "rb")))
        await self._replace(copy, version)

    async def _read_version(self) -> int:
        """Return the version of the database. Raises StatementError if the read fails as a whole."""
        query = pb.QueryRequest(database=self._options.database, statement=pb.Statement(sql="SELECT 1"))
        response: pb.QueryResponse = await self._run(READ_PATH, query)
        if response.HasField("error") and not response.version:
            raise StatementError(code=response.error.code, message=response.error.message, statement=0, offset=-1)
        return response.version

    @asynccontextmanager
    async def _ensured_database(self) -> AsyncIterator[None]:
        """A context manager that creates the target database of an upload if it is missing.

        If the ``async with`` block fails, the newly created database is dropped again, unless a
        client has written to it.
        """
        name = self._options.database
        is_created = not self._exists and await create_database(self._run, name)
        try:
            yield
        except (GrpcError, StatementError):
            if is_created:
                request = pb.DropDatabaseRequest(name=name, if_exists=True, if_unwritten=True)
                with suppress(GrpcError):  # the client needs the error of the load, not this one
                    await self._run(SQL_GRPC_PREFIX + "DropDatabase", request)
            raise


def _require_accepted(response: pb.RestoreResponse) -> None:
    if response.error.code == SQLITE_BUSY_SNAPSHOT:
        raise GrpcError(Code.ABORTED, CONCURRENT_WRITE_MESSAGE)
    if response.HasField("error"):
        code = Code.RESOURCE_EXHAUSTED if response.error.code == SQLITE_FULL else Code.INVALID_ARGUMENT
        raise GrpcError(code, response.error.message)


def _steps(upload: UploadedBody, *, itemized: bool) -> Iterator[ScriptStep]:
    """Yield the statements of a SQL dump, adapted to run inside one enclosing transaction.

    The dump's own transactions become savepoints.
    """
    session, is_empty = new_offline_session(), True
    for sql in upload.iter_dump_statements() if itemized else inserts.merge_inserts(upload.iter_dump_statements()):
        is_empty = False
        control, was_open = sqltext.analyze(sql).control, session.in_transaction
        if control is None:
            # This setting has no effect in a transaction, and gets no result.
            if not sets_foreign_keys(sql):
                yield ScriptStep(sql, ends_string=itemized)
            continue
        if (error := check_control(session, sql)) is not None:
            yield ScriptStep(sql, ends_string=True, error=error)
            return
        if not was_open:
            yield ScriptStep(f"SAVEPOINT {_SAVEPOINT}", ends_string=False)
        if control.verb == "ROLLBACK":
            yield ScriptStep(f"ROLLBACK TO {_SAVEPOINT}", ends_string=False)
        elif control.verb not in {"BEGIN", "COMMIT"}:
            yield ScriptStep(sql, ends_string=False)
        if not session.in_transaction:
            yield ScriptStep(f"RELEASE {_SAVEPOINT}", ends_string=False)
    if is_empty:
        raise GrpcError(Code.INVALID_ARGUMENT, EMPTY_BODY_MESSAGE)
    if session.in_transaction:
        yield ScriptStep("", ends_string=True, error=statement_error(NO_COMMIT_MESSAGE))
    elif not itemized:
        yield ScriptStep("", ends_string=True)


def _require_replicable(steps: Iterator[ScriptStep]) -> Iterator[ScriptStep]:
    """Yield the statements of a dump unchanged, but raise _NeedsCopy at one that cannot run on a
    replicated database.

    Such a statement either enables PRAGMA writable_schema or exceeds the size limit.
    """
    for step in steps:
        if writable_schema_pragma(step.sql) or len(step.sql.encode()) > MAX_STATEMENT_BYTES:
            raise _NeedsCopy
        yield step


def _sql_or_error(step: ScriptStep) -> str:
    if (error := step.error) is not None:
        raise StatementError(code=error.code, message=error.message, statement=0, offset=-1)
    return step.sql
