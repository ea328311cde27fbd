"""GET /db/backup: a database as a SQLite file or as a SQL dump, streamed in bounded memory."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.backup.formats.database_file import SupervisedConnection, vacuum_into
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_FULL, StatementError
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import BufferedResponse
from dqlite_py.server.api.sql_http.statements import SQL_GRPC_PREFIX
from dqlite_py.server.api.sql_http.temp_files import CHUNK_BYTES, RequestTempFiles
from dqlite_py.server.api.transport import InProcessRpcCaller
from dqlite_py.sql.session import dump
from dqlite_py.sql.session.exceptions import DatabaseError

BINARY_CONTENT_TYPE: Final = "application/octet-stream"
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS
# Bytes 18 and 19 of the header select the journal: 1 is the rollback journal, and 2 is WAL.
_JOURNAL_OFFSET: Final = 18
_ROLLBACK_JOURNAL: Final = b"\1\1"
_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view')"


async def send_backup(
    run: InProcessRpcCaller, options: UrlOptions, http_response: BufferedResponse, scratch: RequestTempFiles
) -> None:
    """Send a database to the HTTP client, as a SQLite file or as a SQL dump according to the URL
    options.

    An error after the first byte has been sent aborts the response.
    """
    form = options.params.get("fmt", "").lower()
    tables = [name for table in options.params.get("tables", "").split(",") if (name := table.strip())]
    if tables and form != "sql":
        raise GrpcError(Code.INVALID_ARGUMENT, "tables applies only to a SQL dump: add fmt=sql")
    if options.is_enabled("vacuum") and form == "sql":
        raise GrpcError(Code.INVALID_ARGUMENT, "vacuum does not apply to a SQL dump: remove it")
    is_text = form == "sql" and not options.is_enabled("compress")
    http_response.set_content_type("application/sql" if is_text else BINARY_CONTENT_TYPE)
    local = options.is_enabled("noleader") or options.consistency == pb.LOCAL
    request = pb.BackupRequest(database=options.database, local=local)
    output = _BackupBody(http_response, scratch, compress=options.is_enabled("compress"), no_wal=form == "delete")
    if form == "sql":
        await _send_dump(await copy_database_to_temp_file(run, request, scratch), tables, output, scratch)
    elif options.is_enabled("vacuum"):
        await _send_vacuumed(await copy_database_to_temp_file(run, request, scratch), output, scratch)
    else:
        await run(SQL_GRPC_PREFIX + "Backup", request, lambda response: output.write(response.data))
    await output.end()


async def copy_database_to_temp_file(
    run: InProcessRpcCaller, request: pb.BackupRequest, scratch: RequestTempFiles
) -> str:
    """Copy a database into a temporary file, and return the file's path."""
    path = await scratch.run(scratch.new_path)
    await scratch.run(scratch.require_space, 1)  # ``append`` does not check a small file
    file = await scratch.run(scratch.open, path, "wb")
    await run(SQL_GRPC_PREFIX + "Backup", request, lambda part: scratch.run(scratch.append, file, part.data))
    return path


class _BackupBody:
    """Writes a database backup into the body of an HTTP response.

    On request, it compresses the backup with gzip. It can also mark a SQLite file as using a
    rollback journal instead of WAL, by rewriting the file's header.
    """

    def __init__(self, response: BufferedResponse, scratch: RequestTempFiles, *, compress: bool, no_wal: bool) -> None:
        self._response = response
        self._scratch = scratch
        self._compressor = zlib.compressobj(1, wbits=_GZIP_FORMAT) if compress else None
        self._changes_header = no_wal

    async def write(self, data: bytes) -> None:
        """Send one chunk of the backup.

        The first chunk of a SQLite file must hold the file's whole header, because the journal mode
        may be rewritten there.
        """
        if self._changes_header:
            self._changes_header = False
            after = _JOURNAL_OFFSET + len(_ROLLBACK_JOURNAL)
            data = data[:_JOURNAL_OFFSET] + _ROLLBACK_JOURNAL + data[after:]
        if self._compressor is not None:
            data = await self._scratch.run(self._compressor.compress, data)
        await self._response.write(data)

    async def write_all(self, read: Callable[[], bytes]) -> None:
        """Send the chunks that the blocking ``read`` returns, until it returns an empty one."""
        while data := await self._scratch.run(read):
            await self.write(data)

    async def end(self) -> None:
        """Complete the response."""
        if self._compressor is not None:
            self._response.buffer(self._compressor.flush())
        await self._response.end()


async def _send_vacuumed(path: str, output: _BackupBody, scratch: RequestTempFiles) -> None:
    await scratch.run(lambda: scratch.require_space(Path(path).stat().st_size))
    target = await scratch.run(scratch.new_path)
    try:
        await scratch.run_slow_job_in_thread(vacuum_into, path, target, lambda: scratch.is_closed)
    except StatementError as error:
        code = Code.RESOURCE_EXHAUSTED if error.code == SQLITE_FULL else Code.FAILED_PRECONDITION
        raise GrpcError(code, f"cannot vacuum the backup: {error.message}") from error
    file = await scratch.run(scratch.open, target, "rb")
    await output.write_all(partial(file.read, CHUNK_BYTES))


async def _send_dump(path: str, tables: list[str], output: _BackupBody, scratch: RequestTempFiles) -> None:
    file = SupervisedConnection(partial(dump.open_database_read_only, path), lambda: scratch.is_closed)
    lines = _dump_lines(file.query, tables)
    scratch.on_close(file.close)
    scratch.on_close(lines.close)
    try:
        await output.write_all(partial(file.run, partial(_next_chunk, lines)))
    except DatabaseError as error:
        raise GrpcError(Code.FAILED_PRECONDITION, str(error)) from error
    except StatementError as error:
        text = f"cannot dump the database: {error.message}"
        raise GrpcError(Code.FAILED_PRECONDITION, text) from error


def _dump_lines(query: dump.QueryFunction, tables: list[str]) -> Generator[str, None, None]:
    existing = {name.lower() for (name,) in query(_TABLES, ())}
    for name in tables:
        if name.lower() not in existing:
            raise GrpcError(Code.NOT_FOUND, f"cannot dump {name!r}: there is no such table")
    yield from dump.dump_statements(query, tables, with_dependents=True)


def _next_chunk(lines: Iterator[str]) -> bytes:
    chunk = bytearray()
    for line in lines:
        chunk += f"{line}\n".encode()
        if len(chunk) >= CHUNK_BYTES:
            break
    return bytes(chunk)
