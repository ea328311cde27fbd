"""Result sets: the rows of one statement, either buffered or still streaming from a server."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Self

from dqlite_py.client.exceptions import OperationalError, from_statement, interrupted
from dqlite_py.client.values import from_rows
from dqlite_py.client.wire import CallFailed, Interrupted, Stream
from dqlite_py.pb import sql_pb2

INSERTS = {"INSERT", "REPLACE"}
CHANGES = INSERTS | {"UPDATE", "DELETE"}


# PEP 249's description: the name of each column, and its declared type if it has one.
Description = tuple[tuple[str, str | None, None, None, None, None, None], ...]


class Rows:
    """The result of one statement. Its rows are fetched in order, each once.

    ``description`` is None if the statement returns no columns.
    """

    __slots__ = ("_failure", "_here", "_stream", "changed", "description", "last_insert_rowid")

    def __init__(
        self,
        columns: Sequence[sql_pb2.Column] = (),
        rows: Iterable[tuple[Any, ...]] = (),
        *,
        changed: int = -1,
        last_insert_rowid: int | None = None,
        stream: Stream | None = None,
    ) -> None:
        self.description: Description | None = None
        if columns:
            self.description = tuple(
                [
                    (one.name, one.declared_type or None, None, None, None, None, None)
                    for one in columns
                ]
            )
        self.changed = changed
        self.last_insert_rowid = last_insert_rowid
        self._here = deque(rows)
        self._stream = stream
        self._failure = ""  # once the stream has broken, every fetch fails

    @classmethod
    def found(cls, description: Description, rows: Iterable[tuple[Any, ...]]) -> Rows:
        """Return a result set for rows that are already in memory."""
        self = cls()
        self.description = description or None
        self._here = deque(rows)
        return self

    async def take(self, count: int | None = None) -> list[tuple[Any, ...]]:
        """Return the next ``count`` rows, or all if it is None; fewer if the result ends.

        Raises OperationalError if the stream breaks, or the statement's own error. The rows that
        were fetched before are then invalid.
        """
        if count is not None and count < 0:  # as in sqlite3's fetchmany()
            count = None
        await self.arrive(count)
        here = self._here
        if count is None or count >= len(here):
            taken = list(here)
            here.clear()
            return taken
        return [here.popleft() for _ in range(count)]

    async def arrive(self, count: int | None = None) -> None:
        """Wait until ``count`` rows, or all, are buffered. Raises the same errors as ``fetch``."""
        if self._failure:
            raise OperationalError(self._failure)
        while self._stream is not None and (count is None or len(self._here) < count):
            try:
                await self._receive(self._stream)
            except BaseException:
                if self._stream is not None:
                    self._stream.cancel()  # a chunk may be missing, so the next fetch must fail
                raise

    def take_here(self) -> tuple[Any, ...] | None:
        """Return the next row if it is already buffered, else None."""
        return self._here.popleft() if self._here else None

    def rest_here(self) -> list[tuple[Any, ...]] | None:
        """Return all remaining rows if the stream has ended successfully, else None."""
        if self._stream is not None or self._failure:
            return None
        rest = list(self._here)
        self._here.clear()
        return rest

    def close(self) -> None:
        """Discard the buffered rows and cancel the stream."""
        self._here.clear()
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None

    async def _receive(self, stream: Stream) -> None:
        try:
            response = await stream.receive()
        except Interrupted:
            self.close()
            raise interrupted() from None
        except CallFailed as failure:
            self.close()
            self._failure = f"the rows broke off, read again: {failure.detail or failure.code}"
            raise OperationalError(self._failure) from None
        if response is None:
            self._stream = None
        elif response.HasField("error"):
            self.close()
            raise from_statement(response.error)
        else:
            self._here.extend(from_rows(response))


NO_ROWS = Rows()  # shared by all cursors that have not run a statement


def of_result(result: sql_pb2.Result, verb: str) -> Rows:
    """Return the result set of a statement that ran on the leader, with its change counters."""
    return Rows(
        result.columns,
        from_rows(result),
        changed=result.rows_affected if verb in CHANGES else -1,
        last_insert_rowid=result.last_insert_rowid if verb in INSERTS else None,
    )


class Row(tuple[Any, ...]):
    """A tuple whose values can also be accessed by column name, like ``sqlite3.Row``.

    Assign this class to ``connection.row_factory``. Names are case-insensitive, and ``dict(row)``
    works.
    """

    _description: tuple[tuple[Any, ...], ...]
    _places: dict[str, int] | None = None  # built at the first lookup by name

    def __new__(cls, cursor: Any, values: tuple[Any, ...]) -> Self:
        """Create a row with the column names of ``cursor.description``."""
        row = super().__new__(cls, values)
        row._description = cursor.description
        return row

    def keys(self) -> list[str]:
        """Return the names of the columns."""
        return [column[0] for column in self._description]

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)
        if self._places is None:  # names ignore case; the first duplicate wins
            self._places = {
                column[0].lower(): place
                for place, column in reversed(list(enumerate(self._description)))
            }
        try:
            return super().__getitem__(self._places[key.lower()])
        except KeyError:
            raise IndexError(f"no column {key!r}") from None
