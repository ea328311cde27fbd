"""What SQLite keeps for a connection, kept by its client: any member may answer the next statement.

It travels with what may write, and with what asks for it. So a pragma of a connection holds for its
life, whichever server it speaks to, and needs none to be set.
"""

from __future__ import annotations

import re
from typing import Any

from dqlite_py.client.exceptions import OperationalError
from dqlite_py.client.rows import CHANGES, INSERTS, Rows
from dqlite_py.client.statements import require_single
from dqlite_py.pb import sql_pb2
from dqlite_py.sqltext import is_on, parted, remembered

# Pragmas that say how its statements work; all but the first are off unless asked for.
SWITCHES = ("foreign_keys", "recursive_triggers", "ignore_check_constraints", "legacy_alter_table")
QUERY_ONLY = "query_only"
ERROR = 1  # SQLITE_ERROR
READONLY = 8  # SQLITE_READONLY
TOO_LARGE = 18  # SQLITE_TOOBIG
_ASKS = re.compile(
    rf"\bpragma(?:_(?:data_version|{'|'.join(SWITCHES)}))?\b|\blast_insert_rowid\b|changes\s*\(",
    re.IGNORECASE,
)


@remembered
def asks_connection(sql: str) -> bool:
    """Tell whether the answer may depend on the connection; True if in doubt."""
    small = sql.lower()  # these searches are far faster than the regular expression
    may_ask = "pragma" in small or "changes" in small or "last_insert_rowid" in small
    return may_ask and _ASKS.search(sql) is not None


def changed_last(result: sql_pb2.Result) -> int:
    """Return how many rows the last run of a statement has changed."""
    return result.changes if result.HasField("changes") else result.rows_affected


class Kept:
    """The state of one connection."""

    def __init__(self, foreign_keys: bool | None) -> None:
        self.state = sql_pb2.Connection(foreign_keys=foreign_keys)
        self.counts: sql_pb2.Connection | None = None  # of the state, once there are any
        self.query_only = False
        self._changed = False  # since the open transaction's server heard of it

    def asked_by(self, sql: str) -> sql_pb2.Connection | None:
        """Return what a query's answer may rest on; it may ask by a view, too."""
        return self.state if asks_connection(sql) else self.counts

    def news(self) -> sql_pb2.Connection | None:
        """Return the state if the open transaction's server has to hear of it."""
        changed, self._changed = self._changed, False
        return self.state if changed else None

    def pragma(self, sql: str, *, in_transaction: bool) -> Rows | None:
        """Set or tell what is kept here; return None if a server has to be asked."""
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
        elif name != SWITCHES[0] or not in_transaction:  # SQLite passes over that one there
            setattr(self.state, name, is_on(value))
            self._changed = in_transaction
        return Rows()

    def check_writes(self) -> None:
        """Raise OperationalError if the connection is for queries only."""
        if self.query_only:
            text = "attempt to write a readonly database"
            raise OperationalError(text, READONLY, "SQLITE_READONLY")

    def committed(self, previous_version: int, version: int) -> None:
        """Record that this connection's own commit moved the database between two versions."""
        self.state.own_versions += max(0, version - previous_version)

    def refused(self, verb: str) -> None:
        """A constraint has kept a statement from changing anything."""
        if verb in CHANGES:
            self.state.changes = 0
            self._count()

    def ran(self, verb: str, result: Any) -> None:
        """Take from a statement's result what the functions of these names tell from now on."""
        state = self.state
        state.total_changes += max(result.total_changes, result.rows_affected)
        if verb in CHANGES:
            state.changes = changed_last(result)
            if verb in INSERTS:
                state.last_insert_rowid = result.last_insert_rowid
        if verb in CHANGES or result.total_changes:  # a virtual table is made with rows
            self._count()

    def snapshot(self) -> bytes:
        """Return the state, for ``go_back``."""
        packed: bytes = self.state.SerializeToString()
        return packed

    def go_back(self, snapshot: bytes) -> None:
        """Forget what statements that were undone have done to the counters."""
        self.state.ParseFromString(snapshot)
        self._count()

    def _count(self) -> None:
        state = self.state
        self.counts = sql_pb2.Connection(
            last_insert_rowid=state.last_insert_rowid,
            changes=state.changes,
            total_changes=state.total_changes,
        )
