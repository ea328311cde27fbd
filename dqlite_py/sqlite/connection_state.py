"""What SQLite keeps for a connection, in force on one that many users' connections share.

Each client keeps its own and sends it along, since any member may answer and all of them share one
writer. A request ends with no deferred foreign key open, so those of one transaction may differ.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import apsw


class ConnectionState(NamedTuple):
    """The pragmas and functions of these names, as they are for one user's connection."""

    foreign_keys: bool | None = None  # None: as the database says
    recursive_triggers: bool = False
    ignore_check_constraints: bool = False
    legacy_alter_table: bool = False
    last_insert_rowid: int = 0
    changes: int = 0
    total_changes: int = 0
    data_version: int = 0
    is_older: bool = False  # the client knows no such state, and that foreign keys always hold
    qualify_columns: bool = False  # result columns that come from a table are named table.column


SWITCHES = ConnectionState._fields[1:4]  # pragmas that are off unless a connection asks for them


# No call sets what changes() tells in SQLite, only a statement that changes so many rows.
_COUNTER: Final = "_dqlite_counter"
_COUNT: Final = f"""WITH RECURSIVE rows(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM rows)
    INSERT INTO {_COUNTER} SELECT n FROM rows LIMIT ?"""  # noqa: S608
_HANDED_MAX: Final = 1009  # rows, a millisecond; no number that is likely


class _Counter:
    """A virtual table that takes rows and keeps none, and the module that it is of."""

    def Connect(self, *_: object) -> tuple[str, Any]:  # noqa: N802 - apsw's names
        return "CREATE TABLE counter(n)", self

    def UpdateInsertRow(self, *_: object) -> int:  # noqa: N802
        return 1

    def Disconnect(self) -> None:  # noqa: N802
        """Nothing is held."""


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
        """Nothing is held."""

    Disconnect = Close


class StateInForce:
    """Lets a connection of ours behave as the one of whoever is served."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._keys_hold = connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1) == 1
        self._settings = (self._keys_hold, *(False for _ in SWITCHES))
        self._changes = 0
        self._handed: int | None = None  # what SQLite tells in place of ``_changes``, if it does
        self._has_counter = False
        self._changes_before = 0
        # Tables of foreign keys that nobody asked for lose no rows with another table: programs
        # that copy a table to alter it would not expect it.
        self.drops_alone = False
        self.qualify_columns = False
        self._data_version = _DataVersion()
        module: Any = self._data_version  # apsw's types want methods that are never called here
        connection.create_module(
            DATA_VERSION, module, eponymous=True, eponymous_only=True, read_only=True
        )
        for name, answer in (("changes", self._tell), ("total_changes", self.total_changes)):
            connection.create_scalar_function(name, answer, 0, flags=apsw.SQLITE_INNOCUOUS)

    def put(self, state: ConnectionState) -> None:
        """Make ``state`` hold from now on."""
        keys = state.foreign_keys
        self.drops_alone = keys is None
        self.qualify_columns = state.qualify_columns
        if keys is None:
            keys = self._keys_hold or state.is_older
        wanted = (keys, *state[1:4])
        if wanted != self._settings:  # SQLite compiles all statements anew then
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
        """Whether foreign keys are enforced now."""
        return self._settings[0]

    def enforce_keys(self, value: bool) -> None:
        """Enforce foreign keys or not; unlike the pragma, this works inside a transaction."""
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(value))

    @contextmanager
    def unseen(self) -> Iterator[None]:
        """Statements within it are ours: what the user's functions answer stays as it is."""
        connection = self._connection
        rowid = connection.last_insert_rowid()
        before = connection.total_changes()
        yield
        connection.set_last_insert_rowid(rowid)
        self._changes_before -= connection.total_changes() - before

    def counted(self, changes: int) -> None:
        """A statement has run that changes rows, and changed so many."""
        self._changes = changes
        if self._handed is not None:
            self._handed = self._connection.changes()

    def hand_over(self) -> None:
        """Let SQLite itself know the number for the statement that is to begin.

        Within triggers it tells what their own statements have changed, and the number from before
        again when they have ended. Nobody else can know which of them asks.
        """
        self._handed = min(self._changes, _HANDED_MAX)
        if self._connection.changes() == self._handed:
            return
        if not self._has_counter:
            module: Any = _Counter()  # apsw's types want methods that are never called here
            self._connection.create_module(
                _COUNTER, module, eponymous=True, eponymous_only=True, read_only=False
            )
            self._has_counter = True
        with self.unseen():
            self._connection.execute(_COUNT, (self._handed,))

    def take_back(self) -> None:
        """The statement has ended: what SQLite tells may be another user's from now on."""
        self._handed = None

    def _tell(self, *_: object) -> int:
        if self._handed is None:
            return self._changes
        told = self._connection.changes()
        return self._changes if told == self._handed else told

    def total_changes(self, *_: object) -> int:
        """Return what the function of this name tells the user."""
        return self._changes_before + self._connection.total_changes()
