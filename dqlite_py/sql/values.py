"""Conversion between SQLite's values, results and errors and their protobuf messages."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

import msgpack

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqltext import fold_case
from dqlite_py.system.time_slices import wait_if_slice_expired
from dqlite_py.user_sql.connection_state import ConnectionState
from dqlite_py.user_sql.programs import RegisteredNames
from dqlite_py.user_sql.statements import (
    DEFAULT_CONNECTION_STATE,
    SQLITE_BUSY,
    ExecutionResult,
    Parameters,
    Row,
    StatementError,
    Value,
)
from dqlite_py.user_sql.table_access import TableSet

_VALUES_PER_SLICE: Final = 1000
ROWS_PER_PACKED_CHUNK: Final = 1000  # packing holds the GIL, which blocks all other threads


def decode_parameters(statement: pb.Statement) -> list[Parameters]:
    """Decode a statement's parameter sets, one for each execution.

    A set of positional parameters becomes a tuple, and a set of named parameters becomes a dict.
    """
    runs: list[Parameters] = []
    for run in statement.parameters:
        positional = run.positional
        if not positional and run.named:
            runs.append(_named_values(run))
        else:
            runs.append(tuple([decode_value(value) for value in positional]))
    return runs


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
    if not connection.ByteSize():
        return ConnectionState(data_version=version) if version else DEFAULT_CONNECTION_STATE
    return ConnectionState(
        foreign_keys=connection.foreign_keys if connection.HasField("foreign_keys") else None,
        recursive_triggers=connection.recursive_triggers,
        ignore_check_constraints=connection.ignore_check_constraints,
        legacy_alter_table=connection.legacy_alter_table,
        last_insert_rowid=connection.last_insert_rowid,
        changes=connection.changes,
        total_changes=connection.total_changes,
        qualify_columns=connection.qualify_columns,
        data_version=version - connection.own_versions,
    )


def decode_query_connection_state(request: pb.QueryRequest, version: int) -> ConnectionState:
    """Decode the client's pragmas and change counters from a query.

    The driver of 0.1.0 sends no state, and does not accept packed rows. ``is_legacy_client`` is
    true only if such a query may concern foreign keys, because a change of that setting makes
    SQLite recompile all statements.
    """
    is_legacy = not (request.packs_rows or request.HasField("connection"))
    if is_legacy and "foreign_keys" in request.statement.sql.lower():
        return ConnectionState(data_version=version, is_legacy_client=True)
    return decode_connection_state(request.connection, version)


def decode_write_connection_state(
    request: pb.ExecuteRequest | pb.TransactRequest.Begin, version: int
) -> ConnectionState:
    """Decode the client's pragmas and change counters from a write request.

    Older drivers do not send this state. For them the result has default values, and
    ``is_legacy_client`` is true.
    """
    if request.HasField("connection"):
        return decode_connection_state(request.connection, version)
    return ConnectionState(data_version=version, is_legacy_client=True)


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
            size_bytes += len(value)
        elif type(value) is bytes:
            add().blob = value
            size_bytes += len(value)
        elif type(value) is float:
            add().real = value
        else:
            add()
    return size_bytes


def encode_result(result: ExecutionResult, *, packs_rows: bool = False) -> pb.Result:
    """Encode the result of a statement as a message."""
    message = pb.Result(
        rows_affected=result.rows_affected,
        last_insert_rowid=result.last_insert_rowid,
        total_changes=result.total_changes,
    )
    if result.changes != result.rows_affected:
        message.changes = result.changes
    if result.columns:
        message.columns.extend(encode_columns(result.columns))
    if packs_rows:
        for at in range(0, len(result.rows), ROWS_PER_PACKED_CHUNK):
            message.packed_rows.append(msgpack.packb(result.rows[at : at + ROWS_PER_PACKED_CHUNK]))
        return message
    for row in result.rows:
        encode_row_into(message.rows.add(), row)
    return message


def encode_error(error: StatementError) -> pb.StatementError:
    """Encode the error of a statement as a message."""
    return pb.StatementError(
        code=error.code,
        name=error.name,
        message=error.message,
        statement=error.statement,
        offset=error.offset,
        # The wait for the write lock is the only source of this code, which may come from another member.
        reason=pb.Reason.LOCK_TIMEOUT if error.code == SQLITE_BUSY else error.reason,
        counters=None if error.counters is None else encode_result(error.counters),
    )
