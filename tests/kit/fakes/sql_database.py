"""One database of the fake SQL service: a SQLite file under the real server's rules.

Authorization of statements, results and idempotency keys use the product's code. Everything that a
cluster adds is missing: the log, other members and speculation.
"""

from __future__ import annotations

import threading
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import apsw

from dqlite_py.pb import sql_pb2
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.restore import UPLOAD_FILE, RestoreImage
from dqlite_py.sql.engine.statements import Row, StatementRunner
from dqlite_py.sql.service import idempotency, values
from dqlite_py.sql.service.machine import MAX_RESULT_BYTES, SqlCommand, SqlMachine
from tests.kit.simulation.scratch import scratch_files

CHUNK_ROWS = 50


class FakeDatabase:
    """A database of the fake service. Writers hold ``writer``; each commit is a log entry."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.writer = threading.Lock()
        self.entry = 1
        self._moment = threading.Lock()  # no commit happens between a snapshot and its version
        self._readers: SimpleQueue[apsw.Connection] = SimpleQueue()
        self._machine = SqlMachine(0)
        self._machine.on_results([], self.entry, own=True)
        self._session = self._connect()
        self._session.execute("PRAGMA journal_mode = WAL")
        self._session.set_wal_hook(self._committed)

    def _connect(self) -> apsw.Connection:
        session = apsw.Connection(str(self.path))
        session.set_busy_timeout(5000)
        session.execute("PRAGMA synchronous = OFF")
        return session

    def _committed(self, *_: Any) -> int:
        self.entry += 1
        return 0

    @property
    def version(self) -> int:
        return 2 * self.entry

    def execute(self, request: sql_pb2.ExecuteRequest) -> sql_pb2.ExecuteResponse:
        """Run a request atomically. Raises StatementError, InvalidKey or KeyForgotten."""
        self.begin()
        mark = self._machine.capture_savepoint_state()
        try:
            outcome = self._machine.execute(self._session, SqlCommand(request))
            self._machine.before_commit(self._session)
            self.commit()
        finally:
            self.rollback()
            self._machine.restore_savepoint_state(mark)
        self._machine.on_results([outcome], self.entry, own=True)
        return outcome.response

    def begin(self, begin_request: sql_pb2.TransactRequest.Begin | None = None) -> None:
        self._session.execute("BEGIN IMMEDIATE")
        if begin_request is not None:
            state = values.decode_write_connection_state(begin_request, 2 * self.entry)
            StatementRunner(self._session, is_late=bool, state=state)

    @property
    def open(self) -> bool:
        return self._session.in_transaction

    def commit(self) -> None:
        with self._moment:
            self._session.execute("COMMIT")

    def rollback(self) -> None:
        # The server may have shut down while a cancelled call was still running.
        with suppress(apsw.ConnectionClosedError):
            if self.open:
                self._session.execute("ROLLBACK")

    def is_known(self, key: str) -> bool:
        """Return whether a transaction with this idempotency key has been committed."""
        return idempotency.find_record(self._session, key, b"") is not None

    def remember(self, key: str) -> None:
        """Store the idempotency key of the open transaction."""
        idempotency.store_record(self._session, key, self.entry, b"", b"")

    def step(self, request: sql_pb2.TransactRequest) -> sql_pb2.Result:
        """Run a statement, or write to a blob, in the open transaction. Raises StatementError."""
        statements = StatementRunner(
            self._session,
            is_late=bool,
            savepoints=True,
            state=values.decode_connection_state(request.connection) if request.HasField("connection") else None,
        )
        if request.HasField("write_blob"):
            blob = request.write_blob
            statements.write_blob(blob.table, blob.column, blob.rowid, blob.offset, blob.data)
            return sql_pb2.Result(rows_affected=1)
        return values.ResultEncoder(MAX_RESULT_BYTES).run(statements, request.execute)[1]

    def end(self) -> None:
        """Raise StatementError if a deferred foreign key constraint is violated."""
        StatementRunner(self._session, is_late=bool).end()

    def query(self, request: sql_pb2.QueryRequest) -> list[sql_pb2.QueryResponse]:
        """Run a read-only statement on one snapshot, and return its rows in chunks."""
        try:
            session = self._readers.get_nowait()
        except Empty:
            session = self._connect()
            session.execute("PRAGMA query_only = ON")
        with self._moment:
            session.execute("BEGIN; SELECT 1 FROM sqlite_schema")
            version = self.version
        try:
            found = _rows(session, request.statement, request.connection)
        except StatementError as error:
            found = [sql_pb2.QueryResponse(error=values.encode_error(error))]
        session.execute("ROLLBACK")
        self._readers.put(session)
        found[0].version = version
        return found

    def content(self) -> bytes:
        """Return a consistent copy of the database file."""
        copy, session = apsw.Connection(":memory:"), self._connect()
        with copy.backup("main", session, "main") as backup:
            backup.step()
        session.close()
        return copy.serialize("main")

    def restore(self, content: bytes, key: str) -> sql_pb2.RestoreResponse:
        """Replace the database with a file, unless that was done under this key."""
        files = scratch_files()
        files.create(UPLOAD_FILE).pwrite(content, 0)
        image = RestoreImage(files, is_over=bool)
        with self.writer:
            try:
                if not self.is_known(key):
                    image.prepare(self._session.pragma("page_size"))
                    image.copy_server_tables(self._session)
                    with closing(apsw.Connection(":memory:")) as source:
                        source.deserialize("main", b"".join(image.read_chunks(1 << 20)))
                        with self._session.backup("main", source, "main") as backup:
                            backup.step()
                    self.remember(key)
            except StatementError as error:
                return sql_pb2.RestoreResponse(error=values.encode_error(error))
        return sql_pb2.RestoreResponse(version=self.version)

    def close(self) -> None:
        with self.writer:  # the call of a disconnected client may still be rolling back
            self._session.close()
        while not self._readers.empty():
            self._readers.get().close()


def _rows(
    session: apsw.Connection, statement: sql_pb2.Statement, connection: sql_pb2.Connection
) -> list[sql_pb2.QueryResponse]:
    chunks = [sql_pb2.QueryResponse()]

    def take(_columns: list[tuple[str, str]], rows: list[Row]) -> None:
        for row in rows:
            if len(chunks[-1].rows) == CHUNK_ROWS:
                chunks.append(sql_pb2.QueryResponse())
            values.encode_row_into(chunks[-1].rows.add(), row)

    state = values.decode_connection_state(connection)
    statements = StatementRunner(session, is_late=bool, state=state)
    result = statements.run(statement.sql, values.decode_parameters(statement), take)
    chunks[0].columns.extend(values.encode_columns(result.columns))
    return chunks
