"""The writer connections of one database: a shared one, and a private one for each client with temporary tables.

SQLite ties temporary tables to a connection. A transaction that creates one therefore keeps the
connection that it runs on, and a new shared connection takes its place. All of them write to the
same WAL, one transaction at a time. Writer thread only.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final
from weakref import WeakSet

import apsw

from dqlite_py.replica.sqlite.supervisor import roll_back_transaction

MAX_TEMPORARY_DATABASE_BYTES = 1 << 30  # of one connection
_TEMPORARY_CACHE_KIB: Final = 1024
_BOTH_SCHEMAS: Final = "(SELECT * FROM main.sqlite_schema UNION ALL SELECT * FROM temp.sqlite_schema)"
_private_connections: WeakSet[apsw.Connection] = WeakSet()


def is_private(connection: object) -> bool:
    """Return whether ``connection`` belongs to one client, and may therefore have temporary objects."""
    return connection in _private_connections


def schema_source(connection: object) -> str:
    """Return the FROM clause for the definitions of all objects that ``connection`` sees."""
    return _BOTH_SCHEMAS if is_private(connection) else "main.sqlite_schema"


class PrivateWriter:
    """A writer connection that belongs to one client.

    It is closed when its transaction ends, unless ``retain_on_commit`` was set for its last commit.
    ``on_idle`` runs after each transaction that it survives, and returns whether it may stay open.
    """

    def __init__(self, connection: apsw.Connection, on_idle: Callable[[], bool], on_close: Callable[[], None]) -> None:
        self.connection = connection
        self.on_idle, self.on_close = on_idle, on_close
        self.retain_on_commit = self.is_retained = self.is_discarded = False
        self.is_closed = False  # any thread reads it

    def flush(self) -> int:
        """Write the changed pages out before a commit, and return the temporary database's size in bytes.

        COMMIT finishes the main database first. It must have no temporary page left to write, because
        a full disk would then fail a commit that has already taken effect. Raises apsw.Error.
        """
        self.connection.cache_flush()
        return self._size_bytes()

    @property
    def has_written(self) -> bool:
        """Whether the open transaction may have changed the temporary database."""
        return self.connection.txn_state("temp") == apsw.SQLITE_TXN_WRITE

    def image(self, max_bytes: int) -> bytes:
        """Return the pages of the temporary database, or nothing if it is too large. Raises apsw.Error."""
        return b"" if self._size_bytes() > max_bytes else self.connection.serialize("temp") or b""

    def _size_bytes(self) -> int:
        connection = self.connection
        return int(connection.pragma("page_count", schema="temp") * connection.pragma("page_size", schema="temp"))


class WriterConnections:
    """The writer connections of one database. ``current`` is the one on which statements run."""

    def __init__(self, connect: Callable[[], apsw.Connection]) -> None:
        """Open the shared connection by calling ``connect``. Raises apsw.Error."""
        self._connect = connect
        self.current = self._shared = connect()
        self._active: PrivateWriter | None = None  # of the open transaction
        self.private: dict[PrivateWriter, None] = {}
        self._is_abandoned = False

    def replace_after_transaction(self) -> None:
        """Ensure that no other client ever uses the open transaction's connection. Raises apsw.Error."""
        if self.current is self._shared:
            self._shared = self._connect()

    def make_private(self, on_idle: Callable[[], bool], on_close: Callable[[], None], image: bytes) -> PrivateWriter:
        """Give the shared connection to the client of the open transaction. Raises apsw.Error.

        A non-empty ``image`` becomes its temporary database. It must be trusted, and the transaction
        must not have run a client's statement yet.
        """
        connection = self.current
        assert self._active is None
        self.replace_after_transaction()
        if image:
            with closing(apsw.Connection(":memory:")) as source:
                source.deserialize("main", image)
                with connection.backup("temp", source, "main") as backup:
                    backup.step()
            connection.authorizer = connection.authorizer  # this recompiles statements whose tables are now shadowed
        page_bytes = connection.pragma("page_size", schema="temp")
        connection.pragma("max_page_count", MAX_TEMPORARY_DATABASE_BYTES // page_bytes, schema="temp")
        connection.pragma("cache_size", -_TEMPORARY_CACHE_KIB, schema="temp")
        self._active = PrivateWriter(connection, on_idle, on_close)
        self.private[self._active] = None
        _private_connections.add(connection)
        return self._active

    def resume(self, writer: PrivateWriter) -> bool:
        """Move the open transaction, which has not written yet, to ``writer``.

        Returns False if that connection has been closed. Raises apsw.Error.
        """
        if writer not in self.private:
            return False
        roll_back_transaction(self.current)
        self.current, self._active, writer.retain_on_commit = writer.connection, writer, False
        self.current.execute("BEGIN")
        return True

    def end_transaction(self, *, is_committed: bool) -> None:
        """Return to the shared connection, after the open transaction has ended in SQLite."""
        if self.current is self._shared:
            return
        connection, writer, self._active, self.current = self.current, self._active, None, self._shared
        if writer is None:
            connection.close()
            return
        if is_committed:
            writer.is_retained = writer.retain_on_commit
        if writer.is_discarded or not (writer.is_retained and writer.on_idle()):
            self._close(writer)

    def discard(self, writer: PrivateWriter) -> None:
        """Close a private connection: now, or when its open transaction ends. Idempotent."""
        writer.is_discarded = True
        if writer in self.private and writer is not self._active:
            self._close(writer)

    def close(self) -> None:
        """Close all connections."""
        if self._is_abandoned:
            return
        if self._active is not None:
            self._active.is_discarded = True
        self.end_transaction(is_committed=False)
        for writer in list(self.private):
            self._close(writer)
        self._shared.close()

    def abandon_current(self) -> None:
        """Close all connections but ``current``, on which an abandoned thread still runs a statement.

        That thread closes it. Its client's temporary tables are lost at once.
        """
        if self._active is not None:
            del self.private[self._active]
            self._active.is_closed = True
            self._active.on_close()
        for writer in list(self.private):
            self._close(writer)
        if self._shared is not self.current:
            self._shared.close()
        self._is_abandoned = True

    def _close(self, writer: PrivateWriter) -> None:
        del self.private[writer]
        writer.is_closed = True
        writer.connection.close(True)  # an error from a temporary file no longer matters
        writer.on_close()
