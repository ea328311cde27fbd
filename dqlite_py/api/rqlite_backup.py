"""GET /db/backup: a database as a SQLite file or as a SQL dump, streamed in bounded memory."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.api.rqlite_answer import Answer
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.rqlite_scratch import CHUNK_BYTES, Scratch
from dqlite_py.api.rqlite_statements import SQL, Run
from dqlite_py.backup.database_file import SupervisedFile, vacuum_into
from dqlite_py.client import dump
from dqlite_py.client.exceptions import DatabaseError
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqlite.statements import FULL, StatementError

BINARY: Final = "application/octet-stream"
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS
# Bytes 18 and 19 of the header select the journal: 1 is the rollback journal, and 2 is WAL.
_JOURNAL_OFFSET: Final = 18
_ROLLBACK_JOURNAL: Final = b"\1\1"
_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view')"


async def send_backup(run: Run, options: Options, answer: Answer, scratch: Scratch) -> None:
    """Send the backup that the URL options describe.

    An error after the first byte aborts the response.
    """
    form = options.said.get("fmt", "").lower()
    tables = [name for one in options.said.get("tables", "").split(",") if (name := one.strip())]
    if tables and form != "sql":
        raise Refused(Code.INVALID_ARGUMENT, "tables applies only to a SQL dump: add fmt=sql")
    if options.has("vacuum") and form == "sql":
        raise Refused(Code.INVALID_ARGUMENT, "vacuum does not apply to a SQL dump: remove it")
    is_text = form == "sql" and not options.has("compress")
    answer.be_file("application/sql" if is_text else BINARY)
    local = options.has("noleader") or options.consistency == pb.LOCAL
    request = pb.BackupRequest(database=options.database, local=local)
    output = _Output(answer, scratch, compress=options.has("compress"), no_wal=form == "delete")
    if form == "sql":
        await _send_dump(await download(run, request, scratch), tables, output, scratch)
    elif options.has("vacuum"):
        await _send_vacuumed(await download(run, request, scratch), output, scratch)
    else:
        await run(SQL + "Backup", request, lambda response: output.write(response.data))
    await output.end()


async def download(run: Run, request: pb.BackupRequest, scratch: Scratch) -> str:
    """Copy a database into a temporary file, and return the file's path."""
    path = await scratch.run(scratch.new_path)
    file = await scratch.run(scratch.open, path, "wb")
    await run(SQL + "Backup", request, lambda part: scratch.run(scratch.append, file, part.data))
    return path


class _Output:
    """Writes a backup response's body, with optional gzip and change of journal mode."""

    def __init__(self, answer: Answer, scratch: Scratch, *, compress: bool, no_wal: bool) -> None:
        self._answer = answer
        self._scratch = scratch
        self._compressor = zlib.compressobj(1, wbits=_GZIP_FORMAT) if compress else None
        self._changes_header = no_wal

    async def write(self, data: bytes) -> None:
        """Send a chunk. The first chunk of a SQLite file must hold the whole header."""
        if self._changes_header:
            self._changes_header = False
            after = _JOURNAL_OFFSET + len(_ROLLBACK_JOURNAL)
            data = data[:_JOURNAL_OFFSET] + _ROLLBACK_JOURNAL + data[after:]
        if self._compressor is not None:
            data = await self._scratch.run(self._compressor.compress, data)
        await self._answer.put(data)

    async def write_all(self, read: Callable[[], bytes]) -> None:
        """Send the chunks that the blocking ``read`` returns, until it returns an empty one."""
        while data := await self._scratch.run(read):
            await self.write(data)

    async def end(self) -> None:
        """Complete the response."""
        if self._compressor is not None:
            self._answer.hold(self._compressor.flush())
        await self._answer.end()


async def _send_vacuumed(path: str, output: _Output, scratch: Scratch) -> None:
    await scratch.run(lambda: scratch.require_space(Path(path).stat().st_size))
    target = await scratch.run(scratch.new_path)
    try:
        await scratch.run_long(vacuum_into, path, target, lambda: scratch.is_closed)
    except StatementError as error:
        code = Code.RESOURCE_EXHAUSTED if error.code == FULL else Code.FAILED_PRECONDITION
        raise Refused(code, f"cannot vacuum the backup: {error.message}") from error
    file = await scratch.run(scratch.open, target, "rb")
    await output.write_all(partial(file.read, CHUNK_BYTES))


async def _send_dump(path: str, tables: list[str], output: _Output, scratch: Scratch) -> None:
    file = SupervisedFile(partial(dump.open_file, path), lambda: scratch.is_closed)
    lines = _dump_lines(file.query, tables)
    scratch.on_close(file.close)
    scratch.on_close(lines.close)
    try:
        await output.write_all(partial(file.run, partial(_next_chunk, lines)))
    except DatabaseError as error:
        raise Refused(Code.FAILED_PRECONDITION, str(error)) from error
    except StatementError as error:
        text = f"cannot dump the database: {error.message}"
        raise Refused(Code.FAILED_PRECONDITION, text) from error


def _dump_lines(query: dump.Query, tables: list[str]) -> Generator[str, None, None]:
    existing = {name.lower() for (name,) in query(_TABLES, ())}
    for name in tables:
        if name.lower() not in existing:
            raise Refused(Code.NOT_FOUND, f"cannot dump {name!r}: there is no such table")
    yield from dump.in_transaction(dump.statements(query, tables, whole=True))


def _next_chunk(lines: Iterator[str]) -> bytes:
    chunk = bytearray()
    for line in lines:
        chunk += f"{line}\n".encode()
        if len(chunk) >= CHUNK_BYTES:
            break
    return bytes(chunk)
