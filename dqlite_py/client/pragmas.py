"""SQLite's per-connection state, stored in the client because any member may run the next
statement.

The state is sent with every write, and with every query that may depend on it. A connection's
pragmas therefore survive a failover, and setting one needs no server.
"""

from __future__ import annotations

import re
from typing import Any

from dqlite_py.client.exceptions import OperationalError
from dqlite_py.client.rows import CHANGES, INSERTS, Rows
from dqlite_py.client.statements import require_single
from dqlite_py.pb import sql_pb2
from dqlite_py.sqltext import is_on, parted, remembered

# Boolean pragmas that change how statements behave. All but foreign_keys are off by default.
SWITCHES = ("foreign_keys", "recursive_triggers", "ignore_check_constraints", "legacy_alter_table")
QUERY_ONLY = "query_only"
ERROR = 1
READONLY = 8
TOO_LARGE = 18
_ASKS = re.compile(
    rf"\bpragma(?:_(?:data_version|{'|'.join(SWITCHES)}))?\b|\blast_insert_rowid\b|changes\s*\(",
    re.IGNORECASE,
)


@remembered
def asks_connection(sql: str) -> bool:
    """Return whether a statement's result may depend on connection state; True if in doubt."""
    small = sql.lower()  # these searches are far faster than the regular expression
    may_ask = "pragma" in small or "changes" in small or "last_insert_rowid" in small
    return may_ask and _ASKS.search(sql) is not None


def changed_last(result: sql_pb2.Result) -> int:
    """Return the number of rows that the last execution of a statement has changed."""
    return result.changes if result.HasField("changes") else result.rows_affected


class Kept:
    """The pragmas and change counters that SQLite would store for one connection."""

    def __init__(self, foreign_keys: bool | None) -> None:
        self.state = sql_pb2.Connection(foreign_keys=foreign_keys)
        self.counts: sql_pb2.Connection | None = None  # the counters alone, once any is set
        self.query_only = False
        self._changed = False  # whether the open transaction's leader has an outdated state

    def asked_by(self, sql: str) -> sql_pb2.Connection | None:
        """Return the state to send with a query.

        Counters are always sent, as a view may read them.
        """
        return self.state if asks_connection(sql) else self.counts

    def news(self) -> sql_pb2.Connection | None:
        """Return the state if it has changed during the open transaction since the last call."""
        changed, self._changed = self._changed, False
        return self.state if changed else None

    def pragma(self, sql: str, *, in_transaction: bool) -> Rows | None:
        """Set or read a pragma that the client stores. Return None if a server must handle it."""
        name, value = parted(sql)
        if name != QUERY_ONLY and name not in SWITCHES:
            return None
        require_single(sql)
        if value is None:
            if name == SWITCHES[0] and not self.state.HasField("foreign_keys"):
                return None
            held = self.query_only if name == QUERY_ONLY else getattr(self.state, name)
            return Rows.found(((name, None, None, None, None, None, None),), [(int(held),)])
        if name == QUERY_ONLY:
            self.query_only = is_on(value)
        elif name != SWITCHES[0] or not in_transaction:  # a no-op in a transaction
            setattr(self.state, name, is_on(value))
            self._changed = in_transaction
        return Rows()

    def check_writes(self) -> None:
        """Raise OperationalError if ``PRAGMA query_only`` is on."""
        if self.query_only:
            text = "attempt to write a readonly database"
            raise OperationalError(text, READONLY, "SQLITE_READONLY")

    def committed(self, previous_version: int, version: int) -> None:
        """Record that this connection's own commit moved the database between two versions."""
        self.state.own_versions += max(0, version - previous_version)

    def refused(self, verb: str) -> None:
        """Update the counters after a constraint violation has undone a statement."""
        if verb in CHANGES:
            self.state.changes = 0
            self._count()

    def ran(self, verb: str, result: Any) -> None:
        """Update changes(), total_changes() and last_insert_rowid() from a statement's result."""
        state = self.state
        state.total_changes += max(result.total_changes, result.rows_affected)
        if verb in CHANGES:
            state.changes = changed_last(result)
            if verb in INSERTS:
                state.last_insert_rowid = result.last_insert_rowid
        if verb in CHANGES or result.total_changes:  # creating a virtual table inserts rows
            self._count()

    def snapshot(self) -> bytes:
        """Return the serialized state, for ``restore_snapshot``."""
        packed: bytes = self.state.SerializeToString()
        return packed

    def go_back(self, snapshot: bytes) -> None:
        """Restore the state from ``snapshot``, after the statements since then were rolled back."""
        self.state.ParseFromString(snapshot)
        self._count()

    def _count(self) -> None:
        state = self.state
        self.counts = sql_pb2.Connection(
            last_insert_rowid=state.last_insert_rowid,
            changes=state.changes,
            total_changes=state.total_changes,
        )
