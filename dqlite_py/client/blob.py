"""Incremental blob I/O, like ``sqlite3.Blob``. A blob cannot change its size."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext
from operator import index
from sqlite3 import SQLITE_READONLY
from typing import Any, Self, overload

from dqlite_py.client.emulation import Sqlite3Emulation
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import CLOSED_MESSAGE, OperationalError, ProgrammingError, generic_sqlite_error
from dqlite_py.sql.session.statements import MAX_REQUEST_BYTES
from dqlite_py.sql.session.values import UnadaptedValue

NO_LOCK: AbstractAsyncContextManager[None] = nullcontext()
_MAX_OFFSET = (1 << 31) - 1


def _contiguous_bytes(buffer: Any) -> bytes:
    """Return the bytes of a buffer, whose items may be larger than one byte."""
    with memoryview(buffer) as view:
        if not view.c_contiguous:
            raise BufferError("the buffer is not contiguous")
        return buffer if type(buffer) is bytes else view.tobytes()


class AsyncBlob:
    """A file-like handle to one blob in a table, for asyncio.

    The handle holds no server resources between calls: a read sees what the connection's next
    statement would see. A write joins the open transaction, or begins one like any other write.
    """

    def __init__(
        self,
        emulation: Sqlite3Emulation,
        table: str,
        column: str,
        rowid: int,
        lock: AbstractAsyncContextManager[Any] = NO_LOCK,
        *,
        readonly: bool = False,
    ) -> None:
        """Create a handle to the blob in ``column`` of one row.

        ``lock`` is held during each read or write of the database.
        """
        self._readonly = readonly
        self._closed = False
        self._emulation, self._session = emulation, emulation.session
        self._lock = lock
        self._target = sql_pb2.TransactRequest.WriteBlob(table=table, column=column, rowid=rowid)
        self._query = f"FROM main.{quote_identifier(table)} WHERE rowid = ?"
        # Qualify the column, because SQLite takes an unknown quoted name for a string.
        self._value = f"{quote_identifier(table)}.{quote_identifier(column)}"
        self._column = f"CAST({self._value} AS BLOB)"
        self._size = 0
        self._position = 0

    async def open(self) -> Self:
        """Fetch the blob's size.

        Raises OperationalError if the value is neither a blob nor text.
        """
        query = f"SELECT typeof({self._value}), length({self._column})"
        kind, size = await self._fetch_row(query, self._target.rowid)
        if kind not in {"blob", "text"}:
            raise generic_sqlite_error(f"cannot open value of type {kind}")
        self._size = size
        return self

    async def read(self, length: int = -1) -> bytes:
        """Read ``length`` bytes from the current position, or all remaining bytes if it is
        negative.
        """
        self._check_open()
        left = self._size - self._position
        end = self._position + (left if length < 0 else min(length, left))
        chunks = []
        for start in range(self._position, end, MAX_REQUEST_BYTES):
            count = min(end - start, MAX_REQUEST_BYTES)
            query = f"SELECT substr({self._column}, ?, ?)"
            (chunk,) = await self._fetch_row(query, start + 1, count, self._target.rowid)
            chunks.append(chunk)
        data = b"".join(chunks)
        self._position = end  # last, so that an interrupted read can be repeated
        return data

    async def write(self, data: bytes) -> None:
        """Write ``data`` at the current position.

        Raises ValueError if it does not fit in the blob.
        """
        self._check_open()
        data = _contiguous_bytes(data)
        if self._readonly:
            raise OperationalError(
                "cannot write to a blob that was opened with readonly=True", SQLITE_READONLY, "SQLITE_READONLY"
            )
        if self._position + len(data) > self._size:
            raise ValueError("data longer than blob length")
        if data:
            async with self._lock:
                await self._emulation.write_blob(self._write_requests(data))
        self._position += len(data)

    def seek(self, offset: int, origin: int = io.SEEK_SET) -> None:
        """Set the position, relative to ``origin``. Raises ValueError if it is outside the blob."""
        self._check_open()
        starts = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}
        if origin not in starts:
            raise ValueError("'origin' should be os.SEEK_SET, os.SEEK_CUR, or os.SEEK_END")
        start = starts[origin]
        if start + offset > _MAX_OFFSET:
            raise OverflowError("seek offset results in overflow")  # sqlite3's text
        if not 0 <= start + offset <= self._size:
            raise ValueError("offset out of blob range")
        self._position = start + offset

    def tell(self) -> int:
        """Return the current position in the blob."""
        self._check_open()
        return self._position

    def close(self) -> None:
        """Close the handle, so that further use raises ProgrammingError. No server is contacted."""
        self._closed = True

    def __len__(self) -> int:
        self._check_open()
        return self._size

    def _check_open(self) -> None:
        if self._closed:
            raise ProgrammingError("Cannot operate on a closed blob.")  # sqlite3's text
        if self._session.closed:
            raise ProgrammingError(CLOSED_MESSAGE)

    def _write_requests(self, data: bytes) -> Iterator[sql_pb2.TransactRequest.WriteBlob]:
        for start in range(0, len(data), MAX_REQUEST_BYTES):
            chunk = data[start : start + MAX_REQUEST_BYTES]
            request = sql_pb2.TransactRequest.WriteBlob(offset=self._position + start, data=chunk)
            request.MergeFrom(self._target)
            yield request

    async def _fetch_row(self, query: str, *values: Any) -> tuple[Any, ...]:
        parameters = [UnadaptedValue(value) for value in values]
        async with self._lock:
            rows = await self._emulation.execute(f"{query} {self._query}", parameters)
            fetched = await rows.fetch()
        if not fetched or fetched[0][0] is None:
            raise generic_sqlite_error(f"no such rowid: {self._target.rowid}")
        return fetched[0]


class Blob:
    """A file-like handle to one blob in a table, like ``sqlite3.Blob``.

    It supports ``read``, ``write``, ``seek``, ``tell``, ``close``, ``len()``, indexing and slicing,
    and closes itself when used as a context manager. A read sees what the connection's next
    statement would see. A write joins the open transaction, or begins one like any other write.
    """

    def __init__(self, blob: AsyncBlob, run: Any) -> None:
        self._blob = blob
        self._run = run

    def seek(self, offset: int, origin: int = io.SEEK_SET) -> None:
        """Set the position, relative to ``origin``. Raises ValueError if it is outside the blob."""
        self._blob.seek(offset, origin)

    def tell(self) -> int:
        """Return the current position in the blob."""
        return self._blob.tell()

    def close(self) -> None:
        """Close the handle, so that further use raises ProgrammingError."""
        self._blob.close()

    def read(self, length: int = -1) -> bytes:
        """Read ``length`` bytes from the current position, or all remaining bytes if it is
        negative.
        """
        return self._run(self._blob.read(length))  # type: ignore[no-any-return]

    def write(self, data: bytes) -> None:
        """Write ``data`` at the current position.

        Raises ValueError if it does not fit in the blob.
        """
        self._run(self._blob.write(data))

    def __len__(self) -> int:
        return len(self._blob)

    @overload
    def __getitem__(self, position: int) -> int: ...

    @overload
    def __getitem__(self, position: slice) -> bytes: ...

    def __getitem__(self, position: int | slice) -> int | bytes:
        if isinstance(position, slice):
            positions = range(*position.indices(len(self)))
            if not positions:
                return b""
            first = min(positions[0], positions[-1])
            data = self._at_offset(first, lambda: self.read(abs(positions[-1] - positions[0]) + 1))
            return bytes(data[offset - first] for offset in positions)
        return self._at_offset(self._index(position), lambda: self.read(1))[0]  # type: ignore[no-any-return]

    def __setitem__(self, position: int | slice, value: Any) -> None:
        self.tell()  # raises if the handle is closed
        if not isinstance(position, slice):
            offset = self._index(position)
            if not 0 <= index(value) <= 0xFF:
                raise ValueError("byte must be in range(0, 256)")  # sqlite3's text
            self._at_offset(offset, lambda: self.write(bytes([value])))
            return
        positions = range(*position.indices(len(self)))
        data = _contiguous_bytes(value)
        if len(data) != len(positions):
            raise IndexError(
                f"Blob slice assignment is wrong size: the slice has {len(positions)} bytes, and the value {len(data)}"
            )
        if positions.step == 1 and positions:
            self._at_offset(positions[0], lambda: self.write(data))
            return
        for offset, byte in zip(positions, data, strict=True):
            self[offset] = byte

    def __delitem__(self, position: int | slice) -> None:
        raise TypeError("Blob doesn't support item deletion")  # sqlite3's text

    def _index(self, position: Any) -> int:
        if not hasattr(position, "__index__"):
            raise TypeError("Blob indices must be integers")  # sqlite3's text
        offset = index(position)
        size = len(self)
        if not -size <= offset < size:
            raise IndexError("Blob index out of range")
        return offset % size

    def _at_offset(self, position: int, action: Callable[[], Any]) -> Any:
        """Run ``action`` at another position in the blob, then restore the current position."""
        before = self.tell()
        self.seek(position)
        try:
            return action()
        finally:
            self.seek(before)

    def __enter__(self) -> Self:
        self.tell()  # raises if the handle is closed
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
