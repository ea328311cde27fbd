"""Result sets: the rows of one statement, either buffered or still streaming from a server."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import repeat, starmap
from typing import Any, Self, SupportsIndex, overload

from dqlite_py.lib.sqltext import DML_VERBS, INSERT_VERBS
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import OperationalError, from_statement_error, interrupted_error
from dqlite_py.sql.session.server_errors import describe_failure
from dqlite_py.sql.session.transport import CallFailed, CallInterrupted, CallStream
from dqlite_py.sql.session.values import decode_rows

# PEP 249's description: the name of each column, and its declared type if it has one.
Description = tuple[tuple[str, str | None, None, None, None, None, None], ...]


class ResultSet:
    """The result of one statement. Its rows are fetched in order, each once.

    ``description`` is None if the statement returns no columns.
    """

    __slots__ = ("__weakref__", "_buffer", "_failure", "_stream", "description", "last_insert_rowid", "rowcount")

    def __init__(
        self,
        columns: Sequence[sql_pb2.Column] = (),
        rows: Iterable[tuple[Any, ...]] = (),
        *,
        rowcount: int = -1,
        last_insert_rowid: int | None = None,
        stream: CallStream | None = None,
    ) -> None:
        self.description: Description | None = None
        if columns:
            self.description = tuple(
                [(column.name, column.declared_type or None, None, None, None, None, None) for column in columns]
            )
        self.rowcount = rowcount
        self.last_insert_rowid = last_insert_rowid
        self._buffer = deque(rows)
        self._stream = stream
        self._failure = ""  # once the stream has broken, every fetch fails

    @classmethod
    def from_local_rows(cls, description: Description, rows: Iterable[tuple[Any, ...]]) -> ResultSet:
        """Return a result set for rows that are already in memory."""
        self = cls((), rows)
        self.description = description or None
        return self

    @property
    def is_streaming(self) -> bool:
        """Whether a fetch may have to wait for a server."""
        return self._stream is not None

    @property
    def has_rows_left(self) -> bool:
        """Whether rows are buffered or may still arrive."""
        return bool(self._buffer) or self._stream is not None

    async def fetch(self, count: int | None = None) -> list[tuple[Any, ...]]:
        """Return the next ``count`` rows, or all if it is None; fewer if the result ends.

        Raises OperationalError if the stream breaks, or the statement's own error. The rows that
        were fetched before are then invalid.
        """
        if count is not None and count < 0:  # as in sqlite3's fetchmany()
            count = None
        await self.prefetch(count)
        buffer = self._buffer
        if count is None or count >= len(buffer):
            taken = list(buffer)
            buffer.clear()
            return taken
        return self.pop_buffered_rows(count)

    async def prefetch(self, count: int | None = None) -> None:
        """Wait until ``count`` rows, or all, are buffered. Raises the same errors as ``fetch``."""
        if self._failure:
            raise OperationalError(self._failure)
        while self._stream is not None and (count is None or len(self._buffer) < count):
            try:
                await self._receive(self._stream)
            except BaseException:
                if self._stream is not None:
                    self._stream.cancel()  # a chunk may be missing, so the next fetch must fail
                raise

    def pop_buffered_row(self) -> tuple[Any, ...] | None:
        """Return the next row if it is already buffered, else None."""
        return self._buffer.popleft() if self._buffer else None

    def pop_buffered_rows(self, count: int) -> list[tuple[Any, ...]]:
        """Return at most ``count`` of the rows that are already buffered."""
        return list(starmap(self._buffer.popleft, repeat((), min(count, len(self._buffer)))))

    def pop_all_if_complete(self) -> list[tuple[Any, ...]] | None:
        """Return all remaining rows if the stream has ended successfully, else None."""
        if self._stream is not None or self._failure:
            return None
        rest = list(self._buffer)
        self._buffer.clear()
        return rest

    def close(self) -> None:
        """Discard the buffered rows and cancel the stream."""
        self._buffer.clear()
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None

    def abort_stream(self, reason: str) -> None:
        """If rows are still streaming, discard them, and make every later fetch fail with ``reason``."""
        if self._stream is not None:
            self.close()
            self._failure = reason

    async def _receive(self, stream: CallStream) -> None:
        try:
            response = await stream.receive()
        except CallInterrupted:
            self.close()
            raise interrupted_error() from None
        except CallFailed as failure:
            self.close()
            self._failure = f"the query result is incomplete: {describe_failure(failure)}. Run the query again"
            raise OperationalError(self._failure) from None
        if self._failure:  # another task has aborted the stream meanwhile
            raise OperationalError(self._failure)
        if response is None:
            self._stream = None
        elif response.HasField("error"):
            self.close()
            raise from_statement_error(response.error)
        else:
            self._buffer.extend(decode_rows(response))


NO_ROWS = ResultSet()  # shared by all cursors that have not run a statement


class _PackedChunks:
    """The packed rows of a result as a stream, because decoded rows take many times as much memory."""

    def __init__(self, result: sql_pb2.Result) -> None:
        self._chunks = iter(result.packed_rows)

    async def send(self, message: object) -> None:
        raise AssertionError(f"a cursor has sent {message!r}")

    async def receive(self) -> sql_pb2.QueryResponse | None:
        chunk = next(self._chunks, None)
        return None if chunk is None else sql_pb2.QueryResponse(packed_rows=chunk)

    def cancel(self) -> None:
        self._chunks = iter(())


def to_result_set(result: sql_pb2.Result, verb: str, *, is_lazy: bool = False) -> ResultSet:
    """Return the result set of a statement that ran on the leader, with its change counters.

    With ``is_lazy``, packed rows are decoded as they are fetched.
    """
    stream = _PackedChunks(result) if is_lazy and result.packed_rows else None
    return ResultSet(
        result.columns,
        decode_rows(result) if stream is None else (),
        stream=stream,
        rowcount=result.rows_affected if verb in DML_VERBS else -1,
        last_insert_rowid=result.last_insert_rowid if verb in INSERT_VERBS else None,
    )


class Row(tuple[Any, ...]):
    """A tuple whose values can also be accessed by column name, like ``sqlite3.Row``.

    Assign this class to ``connection.row_factory``. Names are case-insensitive, and ``dict(row)``
    works.
    """

    _description: tuple[tuple[Any, ...], ...]
    _index_by_name: dict[str, int] | None = None  # built at the first lookup by name

    def __new__(cls, cursor: Any, values: tuple[Any, ...]) -> Self:
        """Create a row with the column names of ``cursor.description``."""
        row = super().__new__(cls, values)
        try:
            row._description = cursor.description
        except AttributeError:
            raise TypeError(f"a row needs a cursor, not {type(cursor).__name__}") from None
        return row

    def keys(self) -> list[str]:
        """Return the names of the columns."""
        return [column[0] for column in self._description]

    @overload
    def __getitem__(self, key: SupportsIndex | str) -> Any: ...

    @overload
    def __getitem__(self, key: slice) -> tuple[Any, ...]: ...

    def __getitem__(self, key: SupportsIndex | str | slice) -> Any:
        if not isinstance(key, str):
            try:
                return super().__getitem__(key)
            except TypeError:
                raise IndexError("Index must be int or string") from None  # sqlite3's text
        if self._index_by_name is None:  # names ignore case; the first duplicate wins
            self._index_by_name = {
                column[0].lower(): place for place, column in reversed(list(enumerate(self._description)))
            }
        try:
            return super().__getitem__(self._index_by_name[key.lower()])
        except KeyError:
            raise IndexError(f"the row has no column named {key!r}") from None
