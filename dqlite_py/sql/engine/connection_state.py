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

from dqlite_py.lib.sqltext.date_modifiers import is_zone_chosen
from dqlite_py.lib.system.time_zone import local_zone_checksum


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
    # The client sends no state and expects foreign keys to be enforced.
    is_stateless_client: bool = False
    qualify_columns: bool = False  # result columns that come from a table are named table.column
    has_read_default_keys: bool = False  # so ``foreign_keys`` may only restore the default
    secure_delete: bool = False  # ON instead of FAST
    time_zone: int = 0  # its checksum; 0 if the client sends none


BOOLEAN_PRAGMAS = ConnectionState._fields[1:4]  # pragmas that are off unless a client enables them


# SQLite has no call to set the result of changes(); only a statement that changes rows can.
_COUNTER: Final = "_dqlite_counter"
_COUNT: Final = f"""WITH RECURSIVE rows(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM rows)
    INSERT INTO {_COUNTER} SELECT n FROM rows LIMIT ?"""  # noqa: S608
# Inserting this many rows takes a millisecond; unlikely as a real count.
_MAX_SEEDED_CHANGES: Final = 1009


class _Counter:
    """A virtual table through which the server sets the value of SQLite's changes() counter.

    Inserting n rows sets changes() to n, and the rows are discarded. The object also serves as its
    own virtual table module.
    """

    def Connect(self, *_: object) -> tuple[str, Any]:  # noqa: N802 - apsw's names
        return "CREATE TABLE counter(n)", self

    def UpdateInsertRow(self, *_: object) -> int:  # noqa: N802
        return 1

    def Disconnect(self) -> None:  # noqa: N802
        """Do nothing: the table has no resources."""


DATA_VERSION_TABLE: Final = "pragma_data_version"


class _PragmaTable:
    """A virtual table that makes a function such as ``pragma_data_version`` return a given row.

    SQLite's own table of that name would describe the server's connection. This one class
    serves as the module, the table and its one-row cursor.
    """

    def __init__(self, name: str, row: dict[str, int | str]) -> None:
        self.name, self.row = name, row
        self._is_at_end = False

    def install(self, connection: apsw.Connection) -> None:
        """Replace SQLite's table on ``connection``."""
        module: Any = self  # apsw's types require methods that are never called here
        connection.create_module(f"pragma_{self.name}", module, eponymous=True, eponymous_only=True, read_only=True)

    def Connect(self, *_: object) -> tuple[str, Any]:  # noqa: N802 - apsw's names
        return f"CREATE TABLE pragma({', '.join(self.row)}, schema HIDDEN)", self

    def BestIndex(self, *_: object) -> None:  # noqa: N802
        """Leave all constraints to SQLite."""

    def Open(self) -> _PragmaTable:  # noqa: N802
        return _PragmaTable(self.name, dict(self.row))

    def Filter(self, *_: object) -> None:  # noqa: N802
        self._is_at_end = False

    def Eof(self) -> bool:  # noqa: N802
        return self._is_at_end

    def Next(self) -> None:  # noqa: N802
        self._is_at_end = True

    def Rowid(self) -> int:  # noqa: N802
        return 1

    def Column(self, number: int) -> int | str:  # noqa: N802
        return (*self.row.values(), "main")[number]

    def Close(self) -> None:  # noqa: N802
        """Do nothing: the table has no resources."""

    Disconnect = Close


class ConnectionStateEmulator:
    """Makes a shared server connection behave like the connection of the client being served."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._default_foreign_keys = connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1) == 1
        # The pragmas that affect how SQLite compiles a statement.
        self.settings = (self._default_foreign_keys, *(False for _ in BOOLEAN_PRAGMAS))
        self._secure_delete = False  # not among ``settings``, because it recompiles nothing
        self.changes = 0
        # The value that SQLite reports in place of ``_changes``, if any.
        self._seeded_changes: int | None = None
        self._has_counter = False
        self._changes_before = 0
        # If the client did not enable foreign keys itself, DROP TABLE must not delete rows of other
        # tables. Programs that alter a table by copying it would not expect that.
        self.drops_without_cascade = False
        self.qualify_columns = False
        self.is_stateless_client = False
        self.is_in_other_zone = False
        self._data_version = _PragmaTable("data_version", {"data_version": 0})
        self._data_version.install(connection)
        # SQLite would reveal the path of the file on this member.
        _PragmaTable("database_list", {"seq": 0, "name": "main", "file": ""}).install(connection)
        if connection.pragma("journal_mode") == "delete":  # a read snapshot is a file without a WAL
            _PragmaTable("journal_mode", {"journal_mode": "wal"}).install(connection)
        for name, function in (("changes", self._sql_changes), ("total_changes", self.total_changes)):
            connection.create_scalar_function(name, function, 0, flags=apsw.SQLITE_INNOCUOUS)

    def apply(self, state: ConnectionState) -> None:
        """Apply a client's connection state to the shared connection."""
        keys = state.foreign_keys
        self.drops_without_cascade = keys is None or (state.has_read_default_keys and self._default_foreign_keys)
        self.qualify_columns = state.qualify_columns
        self.is_stateless_client = state.is_stateless_client
        self.is_in_other_zone = state.time_zone != local_zone_checksum() if state.time_zone else not is_zone_chosen()
        if keys is None:
            keys = self._default_foreign_keys or state.is_stateless_client
        wanted = (keys, *state[1:4])
        if wanted != self.settings:  # changing a setting makes SQLite recompile all statements
            self.set_foreign_keys(keys)
            for name, value, current in zip(BOOLEAN_PRAGMAS, wanted[1:], self.settings[1:], strict=True):
                if value != current:
                    self._connection.execute(f"PRAGMA {name}={value:d}")
            self.settings = wanted
        if state.secure_delete != self._secure_delete:
            mode = "ON" if state.secure_delete else "FAST"
            self._connection.execute(f"PRAGMA secure_delete={mode}", can_cache=False).fetchall()
            self._secure_delete = state.secure_delete
        self._connection.set_last_insert_rowid(state.last_insert_rowid)
        self.changes = state.changes
        self._data_version.row["data_version"] = state.data_version
        self._changes_before = state.total_changes - self._connection.total_changes()

    @property
    def enforces_foreign_keys(self) -> bool:
        """Whether foreign keys are currently enforced."""
        return self.settings[0]

    def set_foreign_keys(self, value: bool) -> None:
        """Enable or disable foreign keys. Unlike the pragma, this works inside a transaction."""
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(value))

    @contextmanager
    def preserve_client_counters(self) -> Iterator[None]:
        """Run server statements without affecting the client's last rowid and total changes."""
        connection = self._connection
        rowid = connection.last_insert_rowid()
        before = connection.total_changes()
        yield
        connection.set_last_insert_rowid(rowid)
        self._changes_before -= connection.total_changes() - before

    def record_changed_row_count(self, changes: int) -> None:
        """Record that the client's last INSERT, UPDATE or DELETE changed ``changes`` rows."""
        self.changes = changes
        if self._seeded_changes is not None:
            self._seeded_changes = self._connection.changes()

    def set_sqlite_changes_counter(self) -> None:
        """Make SQLite's own changes() counter match the current client's before a statement runs.

        The server normally answers changes() from the client's state. But inside a trigger,
        changes() must count the trigger's own statements, and only SQLite's counter tracks that.
        """
        self._seeded_changes = min(self.changes, _MAX_SEEDED_CHANGES)
        if self._connection.changes() == self._seeded_changes:
            return
        if not self._has_counter:
            module: Any = _Counter()  # apsw's types require methods that are never called here
            self._connection.create_module(_COUNTER, module, eponymous=True, eponymous_only=True, read_only=False)
            self._has_counter = True
        with self.preserve_client_counters():
            self._connection.execute(_COUNT, (self._seeded_changes,))

    def use_saved_changes_count(self) -> None:
        """Make changes() return the client's saved count again, instead of SQLite's own counter.

        Other clients share the connection, and their statements will overwrite SQLite's counter.
        """
        self._seeded_changes = None

    def _sql_changes(self, *_: object) -> int:
        if self._seeded_changes is None:
            return self.changes
        reported = self._connection.changes()
        return self.changes if reported == self._seeded_changes else reported

    def total_changes(self, *_: object) -> int:
        """Return the result of total_changes() for the current client."""
        return self._changes_before + self._connection.total_changes()


DEFAULT_CONNECTION_STATE: Final = ConnectionState()
