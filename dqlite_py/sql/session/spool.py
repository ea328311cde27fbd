"""A queue of query responses in a temporary file, for rows that arrive before their cursor needs them."""

from __future__ import annotations

import weakref
from collections import deque
from typing import IO

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import forks
from dqlite_py.sql.session.transport import CallFailed

MAX_SPOOL_BYTES = 4 << 30


class ResponseSpool:
    """The responses of one query, first in, first out. The file exists only while it has some.

    If a response cannot be stored, all are discarded, and ``pop`` raises the reason.
    """

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._close_file: weakref.finalize[[], ResponseSpool] | None = None
        self._extents: deque[tuple[int, int]] = deque()  # the offset and size of each response
        self._end = 0
        self._failure: CallFailed | None = None

    def append(self, response: sql_pb2.QueryResponse) -> None:
        """Store a response, unless an earlier one could not be stored."""
        if self._failure is not None:
            return
        data = response.SerializeToString()
        if self._end + len(data) > MAX_SPOOL_BYTES:
            self._fail(f"more than {MAX_SPOOL_BYTES >> 30} GiB of its rows were unread when the next query began")
            return
        try:
            file, rest = self._file or self._open(), memoryview(data)
            file.seek(self._end)
            while rest:
                rest = rest[file.write(rest) :]
        except OSError as error:
            if error.errno is None:  # a signal handler has raised TimeoutError
                raise
            self._fail(f"cannot store its unread rows in the temporary directory ({error.strerror})")
            return
        self._extents.append((self._end, len(data)))
        self._end += len(data)

    def pop(self) -> sql_pb2.QueryResponse | None:
        """Remove and return the oldest response, or None if there is none. Raises CallFailed."""
        if self._failure is not None:
            raise self._failure.copy()
        if self._file is None or not self._extents:
            return None
        offset, size_bytes = self._extents.popleft()
        try:
            self._file.seek(offset)
            data = self._file.read(size_bytes)
        except OSError as error:
            if error.errno is None:
                raise
            self._fail(f"cannot read its rows from the temporary directory ({error.strerror})")
            return self.pop()
        if not self._extents:
            self.clear()
        return sql_pb2.QueryResponse.FromString(data)

    def clear(self) -> None:
        """Discard all responses, and delete the file."""
        self._extents.clear()
        self._file, self._end = None, 0
        if self._close_file is not None:
            self._close_file()

    def leave_behind(self) -> None:
        """In a forked child, give up the file, because the parent shares its position."""
        if self._file is not None:
            self._failure = forks.CallOwnedByParent()
            self.clear()

    def _open(self) -> IO[bytes]:
        import tempfile  # not at the top, because a server imports this module too

        file = tempfile.TemporaryFile(prefix="dqlite-py-", buffering=0)  # noqa: SIM115 (``clear`` closes it)
        self._close_file, self._file = weakref.finalize(self, file.close), file
        forks.register_fork_listener(self)
        return file

    def _fail(self, reason: str) -> None:
        self._failure = CallFailed("RESOURCE_EXHAUSTED", reason)
        self.clear()
