"""Emulation of SQLite's per-connection state on a connection that many clients share.

Any member may serve a request, and all clients share one writer connection. Each client therefore
keeps its own state and sends it with every request. No request ends with an unresolved deferred
foreign key, so the requests of one batch may use different settings.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import apsw


class ConnectionState(NamedTuple):
    """The pragma settings and counters of one client's connection, named as in SQLite."""

    foreign_keys: bool | None = None  # None: use the database's default
    recursive_triggers: bool = False
    ignore_check_constraints: bool = False
    legacy_alter_table: bool = False
    last_insert_rowid: int = 0
    changes: int = 0
    total_changes: int = 0
    data_version: int = 0
    is_older: bool = False  # the client sends no state and expects foreign keys to be enforced
    qualify_columns: bool = False  # result columns that come from a table are named table.column


SWITCHES = ConnectionState._fields[1:4]  # pragmas that are off unless a client enables them


# SQLite has no call to set the result of changes(); only a statement that changes rows can.
_COUNTER: Final = "_dqlite_counter"
_COUNT: Final = f"""WITH RECURSIVE rows(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM rows)
    INSERT INTO {_COUNTER} SELECT n FROM rows LIMIT ?"""  # noqa: S608
_HANDED_MAX: Final = 1009  # inserting this many rows takes a millisecond; unlikely as a real count


class _Counter:
    """A virtual table that discards inserted rows. The object is also its own module."""

    def Connect(self, *_: object) -> tuple[str, Any]:  # noqa: N802 - apsw's names
        return "CREATE TABLE counter(n)", self

    def UpdateInsertRow(self, *_: object) -> int:  # noqa: N802
        return 1

    def Disconnect(self) -> None:  # noqa: N802
        """Do nothing: the table has no resources."""


DATA_VERSION: Final = "pragma_data_version"


class _DataVersion:
    """Replaces SQLite's table of this name, which describes the server's own connection.

    One object is the module, the table and its one-row cursor.
    """

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._is_at_end = False

    def Connect(self, *_: object) -> tuple[str, Any]:  # noqa: N802 - apsw's names
        return "CREATE TABLE version(data_version)", self

    def BestIndex(self, *_: object) -> None:  # noqa: N802
        """Leave all constraints to SQLite."""

    def Open(self) -> _DataVersion:  # noqa: N802
        return _DataVersion(self.value)

    def Filter(self, *_: object) -> None:  # noqa: N802
        self._is_at_end = False

    def Eof(self) -> bool:  # noqa: N802
        return self._is_at_end

    def Next(self) -> None:  # noqa: N802
        self._is_at_end = True

    def Rowid(self) -> int:  # noqa: N802
        return 1

    def Column(self, _number: int) -> int:  # noqa: N802
        return self.value

    def Close(self) -> None:  # noqa: N802
        """Do nothing: the table has no resources."""

    Disconnect = Close


class StateInForce:
    """Makes a shared server connection behave like the connection of the client being served."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._keys_hold = connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1) == 1
        self._settings = (self._keys_hold, *(False for _ in SWITCHES))
        self._changes = 0
        # The value that SQLite reports in place of ``_changes``, if any.
        self._handed: int | None = None
        self._has_counter = False
        self._changes_before = 0
        # If the client did not enable foreign keys itself, DROP TABLE must not delete rows of other
        # tables. Programs that alter a table by copying it would not expect that.
        self.drops_alone = False
        self.qualify_columns = False
        self._data_version = _DataVersion()
        module: Any = self._data_version  # apsw's types require methods that are never called here
        connection.create_module(
            DATA_VERSION, module, eponymous=True, eponymous_only=True, read_only=True
        )
        for name, answer in (("changes", self._tell), ("total_changes", self.total_changes)):
            connection.create_scalar_function(name, answer, 0, flags=apsw.SQLITE_INNOCUOUS)

    def put(self, state: ConnectionState) -> None:
        """Apply a client's connection state to the shared connection."""
        keys = state.foreign_keys
        self.drops_alone = keys is None
        self.qualify_columns = state.qualify_columns
        if keys is None:
            keys = self._keys_hold or state.is_older
        wanted = (keys, *state[1:4])
        if wanted != self._settings:  # changing a setting makes SQLite recompile all statements
            self.enforce_keys(keys)
            for name, value, held in zip(SWITCHES, wanted[1:], self._settings[1:], strict=True):
                if value != held:
                    self._connection.execute(f"PRAGMA {name}={value:d}")
            self._settings = wanted
        self._connection.set_last_insert_rowid(state.last_insert_rowid)
        self._changes = state.changes
        self._data_version.value = state.data_version
        self._changes_before = state.total_changes - self._connection.total_changes()

    @property
    def keys_hold(self) -> bool:
        """Whether foreign keys are currently enforced."""
        return self._settings[0]

    def enforce_keys(self, value: bool) -> None:
        """Enable or disable foreign keys. Unlike the pragma, this works inside a transaction."""
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(value))

    @contextmanager
    def unseen(self) -> Iterator[None]:
        """Run server statements without affecting the client's last rowid and total changes."""
        connection = self._connection
        rowid = connection.last_insert_rowid()
        before = connection.total_changes()
        yield
        connection.set_last_insert_rowid(rowid)
        self._changes_before -= connection.total_changes() - before

    def counted(self, changes: int) -> None:
        """Record that the client's last INSERT, UPDATE or DELETE changed ``changes`` rows."""
        self._changes = changes
        if self._handed is not None:
            self._handed = self._connection.changes()

    def hand_over(self) -> None:
        """Make SQLite's own changes() counter match the client's before a statement runs.

        Inside a trigger, changes() counts the trigger's own statements, and returns to the earlier
        value afterwards. Only SQLite knows whether a call comes from inside a trigger.
        """
        self._handed = min(self._changes, _HANDED_MAX)
        if self._connection.changes() == self._handed:
            return
        if not self._has_counter:
            module: Any = _Counter()  # apsw's types require methods that are never called here
            self._connection.create_module(
                _COUNTER, module, eponymous=True, eponymous_only=True, read_only=False
            )
            self._has_counter = True
        with self.unseen():
            self._connection.execute(_COUNT, (self._handed,))

    def take_back(self) -> None:
        """Stop using SQLite's changes() counter, which other clients will change next."""
        self._handed = None

    def _tell(self, *_: object) -> int:
        if self._handed is None:
            return self._changes
        told = self._connection.changes()
        return self._changes if told == self._handed else told

    def total_changes(self, *_: object) -> int:
        """Return the result of total_changes() for the current client."""
        return self._changes_before + self._connection.total_changes()
