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
from contextlib import asynccontextmanager, suppress
from typing import IO, Final

from dqlite_py import inserts, sqltext
from dqlite_py.api import rqlite_stream
from dqlite_py.api.rqlite_answer import UNKNOWN, Results, is_outcome_unknown, plain
from dqlite_py.api.rqlite_backup import download
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.rqlite_scratch import CHUNK_BYTES, Scratch
from dqlite_py.api.rqlite_scripts import Script
from dqlite_py.api.rqlite_statements import (
    EXECUTE,
    READ,
    SQL,
    Run,
    create_database,
    require_creatable,
)
from dqlite_py.api.rqlite_steps import SETS_FOREIGN_KEYS, Nesting, Step, statement_error
from dqlite_py.backup.database_file import STATEMENT_BYTES_MAX, WRITABLE_SCHEMA, apply_dump
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.http.web import WebRequest
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql import values
from dqlite_py.sqlite.guard import TEXT_BYTES_MAX
from dqlite_py.sqlite.statements import BUSY_SNAPSHOT, FULL, StatementError
from dqlite_py.sqlite.supervisor import SUPERVISOR
from dqlite_py.transaction_control import control_of

DUMP_LOADS_MAX: Final = 6  # each takes up to 15 MiB, plus its long statements
FILE_HEAD: Final = b"SQLite format 3\0"
GZIP_HEAD: Final = b"\x1f\x8b"
NOT_A_FILE: Final = "the body is not a SQLite database file: send a SQL dump to /db/load instead"
EMPTY: Final = "the body has no statements: send a SQL dump or a SQLite database file"
NO_COMMIT: Final = (
    "the dump begins a transaction but has no COMMIT, so it may be truncated. Nothing was loaded"
)
TOO_LONG: Final = (
    f"a statement of the dump is longer than {STATEMENT_BYTES_MAX >> 20} MiB, or a quote is not "
    "closed. Nothing was loaded"
)
TOO_MUCH_MEMORY: Final = (
    "a statement of the dump needs more than half of --sql-memory-limit, or a quote is not closed. "
    "Nothing was loaded: send a SQLite database file instead"
)
TOO_MANY_LOADS: Final = (
    "other loads with long statements use the available memory. Nothing was loaded: retry later"
)
WRITTEN_MEANWHILE: Final = (
    "another client wrote to the database during the load. Nothing was loaded: pause other writers "
    "and retry"
)
_UNCOUNTED_BYTES: Final = 1 << 20
_SAVEPOINT: Final = '"transaction of the dump"'


class _NeedsCopy(Exception):
    """The dump has a statement that a replicated database cannot run."""


class Upload:
    """The body of a request, decompressed if it is gzip. All methods block."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        file.seek(0)
        self._reader = gzip.GzipFile(fileobj=file, mode="rb") if file.read(2) == GZIP_HEAD else file
        file.seek(0)

    def read(self, size_bytes: int = CHUNK_BYTES) -> bytes:
        """Return the next chunk, which is empty at the end. Raises Refused for damaged gzip."""
        try:
            return self._reader.read(size_bytes)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            text = f"cannot decompress the body, so nothing was changed: {error}"
            raise Refused(Code.INVALID_ARGUMENT, text) from error

    def start(self, size_bytes: int) -> bytes:
        """Return up to ``size_bytes`` from the start of the body, and rewind."""
        self._reader.seek(0)
        data = self.read(size_bytes)
        self._reader.seek(0)
        return data

    def statements(self) -> Iterator[str]:
        """Yield the statements of a dump, from its start. Raises Refused."""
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
                raise Refused(Code.INVALID_ARGUMENT, "the statements are not UTF-8") from None
            start = 0
            while (end := sqltext.statement_end(text, start)) is not None:
                if not sqltext.is_empty(sql := text[start:end]):
                    yield sql.strip()
                start = end
            text = text[start:]
            if len(text) > STATEMENT_BYTES_MAX:
                raise Refused(Code.INVALID_ARGUMENT, TOO_LONG)
            try:
                self._reserve(sys.getsizeof(text))
            except Refused:
                del text, data  # the traceback would keep them
                raise
        if not sqltext.is_empty(text):
            yield text.strip()

    def _reserve(self, size_bytes: int) -> None:
        """Reserve memory for the copies of a long statement, until ``release_memory``."""
        if size_bytes <= _longest_bytes.get(self, _UNCOUNTED_BYTES):
            return
        bytes_max = SUPERVISOR.budget_bytes // 2
        if size_bytes > bytes_max:
            raise Refused(Code.INVALID_ARGUMENT, TOO_MUCH_MEMORY)
        _longest_bytes[self] = size_bytes
        if sum(_longest_bytes.copy().values()) > bytes_max:
            self.release()
            raise Refused(Code.RESOURCE_EXHAUSTED, TOO_MANY_LOADS)

    def release(self) -> None:
        """Give up the memory that was reserved for long statements. Idempotent."""
        _longest_bytes.pop(self, None)


# The longest statement of each upload in this process. Each access is one atomic dict operation.
_longest_bytes: Final[dict[Upload, int]] = {}


class Load:
    """Executes one request to /db/load or /boot. Every method may raise Refused."""

    def __init__(self, run: Run, options: Options, results: Results, scratch: Scratch) -> None:
        self._run = run
        self._options = options
        self._results = results
        self._scratch = scratch
        self._exists = True  # whether the target database exists

    async def receive(self, request: WebRequest) -> Upload:
        """Check the client's write permission, then store the body in a temporary file."""
        try:
            await self._run(EXECUTE, pb.ExecuteRequest(database=self._options.database))
        except Refused as refused:
            require_creatable(refused, self._options)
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
        upload = await scratch.run(Upload, file)
        scratch.on_close(upload.release)
        return upload

    async def is_file(self, upload: Upload) -> bool:
        """Return whether the upload is a SQLite file rather than a dump."""
        return await self._scratch.run(upload.start, len(FILE_HEAD)) == FILE_HEAD

    async def restore(self, upload: Upload, expected_version: int | None = None) -> None:
        """Replace the database with an uploaded SQLite file.

        Every failure becomes an HTTP error status, because rqlite's clients read no results for a
        file.
        """
        async with self._ensured_database():
            await self._replace(upload, expected_version)

    async def _replace(self, upload: Upload, expected_version: int | None) -> None:
        begin = pb.RestoreRequest.Begin(
            database=self._options.database, expected_version=expected_version
        )
        async with rqlite_stream.opened(self._run, SQL + "Restore") as stream:
            _require_accepted(await stream.exchange(pb.RestoreRequest(begin=begin)))
            while data := await self._scratch.run(upload.read):
                _require_accepted(await stream.exchange(pb.RestoreRequest(data=data)))
            try:
                commit = pb.RestoreRequest(commit=pb.RestoreRequest.Commit())
                response = await stream.exchange(commit)
            except Refused as refused:
                if is_outcome_unknown(refused):
                    raise Refused(refused.code, f"{UNKNOWN}: {plain(refused.text)}") from refused
                raise
        _require_accepted(response)
        self._results.saw(response.version)

    async def run_dump(self, upload: Upload, itemized_bytes_max: int) -> None:
        """Add a dump to the database.

        A dump of up to ``itemized_bytes_max`` gets a result for each statement, a larger one a
        single result. A dump that fails gets its error as the only result.
        """
        scratch = self._scratch
        size_bytes = len(await scratch.run(upload.start, itemized_bytes_max + 1))
        steps = _for_replica(_steps(upload, itemized=size_bytes <= itemized_bytes_max))
        script = Script(self._run, self._options, self._results, scratch.worker, steps)
        with suppress(_NeedsCopy):
            await script.run_atomically(error_alone=True)
            return
        try:
            async with self._ensured_database():
                await self._run_on_copy(upload)
        except StatementError as error:
            await self._results.fail(values.statement_error(error))
        else:
            await self._results.add({})

    async def _run_on_copy(self, upload: Upload) -> None:
        """Apply a dump to a copy, then restore the copy unless the database has changed."""
        scratch, database = self._scratch, self._options.database
        query = pb.QueryRequest(database=database, statement=pb.Statement(sql="SELECT 1"))
        version = (await self._run(READ, query)).version
        path = await download(self._run, pb.BackupRequest(database=database), scratch)
        # Half is for the journal.
        growth_bytes_max = await scratch.run(scratch.require_space, CHUNK_BYTES) // 2
        dump = map(_sql_or_error, _steps(upload, itemized=False))
        ends_s = time.monotonic() + (self._options.work_ms / 1000 or math.inf)

        def is_late() -> bool:
            return scratch.is_closed or time.monotonic() > ends_s

        state = values.state(self._options.connection)
        await scratch.run_long(apply_dump, path, dump, state, growth_bytes_max, is_late)
        copy = await scratch.run(lambda: Upload(scratch.open(path, "rb")))
        await self._replace(copy, version)

    @asynccontextmanager
    async def _ensured_database(self) -> AsyncIterator[None]:
        """Create a missing database, and drop it again if the load fails and it is still unused."""
        name = self._options.database
        is_created = not self._exists and await create_database(self._run, name)
        try:
            yield
        except (Refused, StatementError):
            if is_created:
                request = pb.DropDatabaseRequest(name=name, if_exists=True, if_unwritten=True)
                with suppress(Refused):  # the client needs the error of the load, not this one
                    await self._run(SQL + "DropDatabase", request)
            raise


def _require_accepted(response: pb.RestoreResponse) -> None:
    if response.error.code == BUSY_SNAPSHOT:
        raise Refused(Code.ABORTED, WRITTEN_MEANWHILE)
    if response.HasField("error"):
        code = Code.RESOURCE_EXHAUSTED if response.error.code == FULL else Code.INVALID_ARGUMENT
        raise Refused(code, response.error.message)


def _steps(upload: Upload, *, itemized: bool) -> Iterator[Step]:
    """Yield the steps of a dump. Its transactions become savepoints of the load's transaction."""
    nesting, is_empty = Nesting(), True
    for sql in upload.statements() if itemized else inserts.merged(upload.statements()):
        is_empty = False
        control, was_open = control_of(sql), nesting.is_open
        if control is None:
            if not SETS_FOREIGN_KEYS.match(sql):
                yield Step(sql, is_last=itemized)
            continue
        if (error := nesting.apply(control)) is not None:
            yield Step(sql, is_last=True, error=error)
            return
        if not was_open:
            yield Step(f"SAVEPOINT {_SAVEPOINT}", is_last=False)
        if control.verb == "ROLLBACK":
            yield Step(f"ROLLBACK TO {_SAVEPOINT}", is_last=False)
        elif control.verb not in {"BEGIN", "COMMIT"}:
            yield Step(sql, is_last=False)
        if not nesting.is_open:
            yield Step(f"RELEASE {_SAVEPOINT}", is_last=False)
    if is_empty:
        raise Refused(Code.INVALID_ARGUMENT, EMPTY)
    if nesting.is_open:
        yield Step("", is_last=True, error=statement_error(NO_COMMIT))
    elif not itemized:
        yield Step("", is_last=True)


def _for_replica(steps: Iterator[Step]) -> Iterator[Step]:
    """Yield the steps; raise _NeedsCopy for one that enables writable_schema or is too long."""
    for step in steps:
        if WRITABLE_SCHEMA.fullmatch(step.sql) or len(step.sql.encode()) > TEXT_BYTES_MAX:
            raise _NeedsCopy
        yield step


def _sql_or_error(step: Step) -> str:
    if (error := step.error) is not None:
        raise StatementError(code=error.code, message=error.message, statement=0, offset=-1)
    return step.sql
