"""Conversion between SQLite's values, results and errors and their protobuf messages."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import msgpack

from dqlite_py.lib.sqltext import fold_case
from dqlite_py.lib.system.time_slices import wait_if_slice_expired
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY, ChangeCounters, StatementError
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.programs import RegisteredNames
from dqlite_py.sql.engine.statements import ExecutionResult, Parameters, Row, StatementRunner, Value
from dqlite_py.sql.engine.table_access import TableSet

_VALUES_PER_SLICE: Final = 1000
PACKED_CHUNK_BYTES: Final = 64 << 10
MAX_COLUMNS_BYTES: Final = 2 << 20  # the names and declared types of one result
_ITEM_BYTES: Final = 8  # counted for each row and each column, in addition to its contents
_VALUE_MEMORY_BYTES: Final = 40  # of a ``pb.Value``, even an empty one
MAX_MEMORY_FACTOR: Final = 1 + _VALUE_MEMORY_BYTES // 2  # of ``memory_bytes`` to the encoding, 2 bytes a value at least
_ARRAY_HEADER: Final = struct.Struct(">BI")
_SHORT_ARRAY, _ARRAY_32 = 0x90, 0xDD  # MessagePack's tags for up to 15 items, and for any number


def decode_parameters(statement: pb.Statement) -> list[Parameters]:
    """Decode a statement's parameter sets, one for each execution."""
    return list(map(decode_parameter_set, statement.parameters))


def decode_parameter_set(run: pb.Parameters) -> Parameters:
    """Decode positional parameters into a tuple, or named parameters into a dict."""
    # An unset field is false, and reading it is much cheaper than asking which field is set. Iterating over a
    # slice avoids the IndexError that ends the iteration over a repeated field.
    positional = [one.integer or one.text or one.real or one.blob or decode_value(one) for one in run.positional[:]]
    return tuple(positional) or _named_values(run) or ()


def _named_values(run: pb.Parameters) -> dict[str, Value]:
    """Decode named SQL parameters into a dict.

    Decoding thousands of them takes milliseconds, so the thread periodically lets the scheduler run
    other users' statements.
    """
    named = {}
    for count, (name, value) in enumerate(run.named.items(), 1):
        named[name] = decode_value(value)
        if not count % _VALUES_PER_SLICE:
            wait_if_slice_expired()
    return named


def decode_value(message: pb.Value) -> Value:
    """Decode one SQL value."""
    kind = message.WhichOneof("kind")
    value: Value = None if kind is None else getattr(message, kind)
    return value


def decode_connection_state(connection: pb.Connection, version: int = 0) -> ConnectionState:
    """Decode a client's pragmas and change counters from their protobuf message.

    ``version`` is the database's current version, from which ``PRAGMA data_version`` is computed.
    """
    return ConnectionState(  # keyword arguments would double the time
        connection.foreign_keys if connection.HasField("foreign_keys") else None,
        connection.recursive_triggers,
        connection.ignore_check_constraints,
        connection.legacy_alter_table,
        connection.last_insert_rowid,
        connection.changes,
        connection.total_changes,
        version - connection.own_versions,
        False,
        connection.qualify_columns,
        connection.has_read_default_keys,
        connection.secure_delete,
        connection.time_zone,
    )


@lru_cache(maxsize=64)
def decode_serialized_state(serialized: bytes) -> ConnectionState:
    """Decode a ``pb.Connection`` without a database version. The queries of a client mostly repeat the same one."""
    return decode_connection_state(pb.Connection.FromString(serialized))


def decode_query_connection_state(request: pb.QueryRequest, version: int) -> ConnectionState:
    """Decode the client's pragmas and change counters from a query.

    A stateless client sends neither state nor ``packs_rows``. ``is_stateless_client`` is
    true only if such a query may concern foreign keys, because a change of that setting makes
    SQLite recompile all statements.
    """
    is_stateless = not (request.packs_rows or request.HasField("connection"))
    if is_stateless and "foreign_keys" in request.statement.sql.lower():
        return ConnectionState(data_version=version, is_stateless_client=True)
    return decode_connection_state(request.connection, version)


def decode_write_connection_state(
    request: pb.ExecuteRequest | pb.TransactRequest.Begin, version: int
) -> ConnectionState:
    """Decode the client's pragmas and change counters from a write request.

    A client may omit this state. Then the result has default values, and
    ``is_stateless_client`` is true.
    """
    if request.HasField("connection"):
        return decode_connection_state(request.connection, version)
    return ConnectionState(data_version=version, is_stateless_client=True)


def decode_registered_names(
    request: pb.QueryRequest | pb.ExecuteRequest | pb.TransactRequest.ExecuteWithCallbacks,
) -> RegisteredNames | None:
    """Return the names in the callbacks of a request, or None if it has no callbacks."""
    return decode_callback_names(request.callbacks) if request.HasField("callbacks") else None


def decode_callback_names(callbacks: pb.Callbacks) -> RegisteredNames:
    """Return the names that a client has registered."""
    encoded = callbacks.SerializeToString()
    return (_cached_names if len(encoded) <= _MAX_CACHED_CALLBACKS_BYTES else _decode_names)(encoded)


def _decode_names(encoded: bytes) -> RegisteredNames:
    callbacks = pb.Callbacks.FromString(encoded)
    return RegisteredNames(
        frozenset(fold_case(one.name) for one in callbacks.functions if one.kind < pb.Function.COLLATION),
        frozenset(fold_case(one.name) for one in callbacks.functions if one.kind == pb.Function.COLLATION),
        bool(callbacks.limits) or any(one.kind > pb.Function.COLLATION for one in callbacks.functions),
    )


_MAX_CACHED_CALLBACKS_BYTES: Final = 16 << 10
_cached_names: Final = lru_cache(64)(_decode_names)  # a client sends the same message with each statement


def encode_tables_read(read: TableSet) -> pb.Tables | None:
    """Encode the tables that a query has read. None stands for all tables."""
    return None if read is None else pb.Tables(names=sorted(read))


def encode_columns(described: Iterable[tuple[str, str]]) -> list[pb.Column]:
    """Return a result's columns as messages."""
    return [pb.Column(name=name, declared_type=declared) for name, declared in described]


def encode_row_into(message: pb.Row, row: Row) -> int:
    """Encode a row into an empty ``message``, and return its approximate size in bytes.

    A large query spends most of its time here. For speed, the function fills the message in place
    and compares exact types instead of calling ``isinstance``.
    """
    add = message.values.add
    size_bytes = 8 * len(row)
    for value in row:
        if type(value) is int:
            add().integer = value
        elif type(value) is str:
            add().text = value
            size_bytes += len(value) - 4  # its framing is shorter than a number
        elif type(value) is bytes:
            add().blob = value
            size_bytes += len(value) - 4
        elif type(value) is float:
            add().real = value
        else:
            add()
    return size_bytes


def encode_counters(result: ChangeCounters, message: pb.Result) -> pb.Result:
    """Encode the change counters of a statement into ``message``, and return it."""
    message.rows_affected, message.total_changes = result.rows_affected, result.total_changes
    message.last_insert_rowid = result.last_insert_rowid
    if result.changes != result.rows_affected:
        message.changes = result.changes
    return message


def columns_bytes(runner: StatementRunner, columns: Iterable[tuple[str, str]]) -> int:
    """Return the size of a result's columns. Raises StatementError if it exceeds MAX_COLUMNS_BYTES."""
    size_bytes = sum([len(name) + len(declared) + _ITEM_BYTES for name, declared in columns])
    if size_bytes > MAX_COLUMNS_BYTES:
        error = runner.result_too_large_error()
        message = f"the names and types of the result's columns exceed {MAX_COLUMNS_BYTES >> 20} MiB: use shorter ones"
        raise StatementError(code=error.code, message=message, statement=error.statement, offset=-1)
    return size_bytes


def memory_bytes(response: pb.ExecuteResponse | pb.TransactResponse) -> int:
    """Return the memory that a response holds, which exceeds its encoded size if its rows are not packed."""
    value_count = sum([len(result.rows) * width for result in response.results if (width := len(result.columns))])
    return response.ByteSize() + _VALUE_MEMORY_BYTES * value_count


class ResultEncoder:
    """Runs the statements of a response that is sent whole, and encodes their results within one size limit.

    Each row is encoded as soon as SQLite has produced it. Columns count like rows. A statement that
    exceeds the limit fails with SQLITE_TOOBIG before it has ended, so its changes can be rolled back.
    """

    __slots__ = ("_chunk", "_chunk_rows", "_message", "_packs_rows", "_rows_left", "_runner", "left_bytes")

    def __init__(self, max_bytes: int, *, packs_rows: bool = False) -> None:
        self.left_bytes = max_bytes
        self._packs_rows = packs_rows

    def run(self, runner: StatementRunner, statement: pb.Statement) -> tuple[ExecutionResult, pb.Result]:
        """Run a statement, and return its outcome and its encoded result. Raises like ``StatementRunner.run``."""
        message = pb.Result()
        outcome = self._run_into(message, runner, statement, -1)
        if self._chunk_rows:
            message.packed_rows.append(self._take_chunk())
        return outcome, encode_counters(outcome, message)

    def query(self, runner: StatementRunner, request: pb.QueryRequest) -> pb.QueryResponse:
        """Run a query, and return its columns and rows. Raises like ``StatementRunner.run``."""
        message = pb.QueryResponse()
        self._run_into(message, runner, request.statement, request.max_rows or -1)
        if self._packs_rows:
            message.packed_rows = self._take_chunk()
        return message

    def count(self, runner: StatementRunner, size_bytes: int) -> None:
        """Count another part of the response, such as an error. Raises StatementError if it does not fit."""
        if size_bytes > self.left_bytes:
            raise runner.result_too_large_error()
        self.left_bytes -= size_bytes

    def _run_into(
        self, message: pb.Result | pb.QueryResponse, runner: StatementRunner, statement: pb.Statement, max_rows: int
    ) -> ExecutionResult:
        self._message, self._runner, self._rows_left = message, runner, max_rows
        self._chunk, self._chunk_rows, left_bytes = bytearray(), 0, self.left_bytes
        try:
            return runner.run(statement.sql, decode_parameters(statement), self._add_rows)
        except StatementError:
            self.left_bytes = left_bytes  # the result is discarded
            raise

    def _add_rows(self, columns: list[tuple[str, str]], rows: Iterable[Row]) -> None:
        message, runner = self._message, self._runner
        if columns and not message.columns:  # all parameter sets of a statement share them
            self.count(runner, columns_bytes(runner, columns))
            message.columns.extend(encode_columns(columns))
        pack = msgpack.Packer().pack if self._packs_rows and columns else msgpack.packb
        for row in rows:
            if not self._rows_left:
                self.count(runner, _ITEM_BYTES)
                continue
            self._rows_left -= 1
            if self._packs_rows:
                self._add_packed(pack(row))
            else:
                self.count(runner, encode_row_into(message.rows.add(), row) + _ITEM_BYTES)

    def _add_packed(self, row: bytes) -> None:
        self.count(self._runner, len(row) + _ITEM_BYTES)
        self._chunk += row
        self._chunk_rows += 1
        if len(self._chunk) > PACKED_CHUNK_BYTES and isinstance(self._message, pb.Result):
            self._message.packed_rows.append(self._take_chunk())

    def _take_chunk(self) -> bytes:
        packed = pack_array(self._chunk_rows, (self._chunk,))
        self._chunk, self._chunk_rows = bytearray(), 0
        return packed


def pack_array(count: int, parts: Iterable[bytes | bytearray]) -> bytes:
    """Return the MessagePack array of ``count`` items, whose encodings the ``parts`` contain."""
    return b"".join((_ARRAY_HEADER.pack(_ARRAY_32, count) if count > 15 else bytes((_SHORT_ARRAY | count,)), *parts))


def encode_error(error: StatementError) -> pb.StatementError:
    """Encode the error of a statement as a message."""
    return pb.StatementError(
        code=error.code,
        name=error.name,
        message=error.message,
        statement=error.statement,
        offset=error.offset,
        # This code may come from another member without a reason. It always means that nothing ran, and that
        # waiting for the write lock helps.
        reason=pb.Reason.LOCK_TIMEOUT if error.code == SQLITE_BUSY else error.reason,
        counters=None if error.counters is None else encode_counters(error.counters, pb.Result()),
    )
