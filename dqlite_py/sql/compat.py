"""Compatibility with leaders that run the first release, which ignores a client's connection state.

The connection state consists of pragmas such as ``foreign_keys`` and counters such as
``last_insert_rowid()``. An old leader always enforces foreign keys, for example, so it would
cascade deletes even though the program has switched them off.

A request with connection state is therefore forwarded under a new RPC name, which an old leader
rejects. After a rejection, the request is sent again under the old name if the state makes no
difference to it. Otherwise it is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from typing import Final

from dqlite_py.errors import PeerFailed
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.sql import values
from dqlite_py.sql.machine import whole_request_error
from dqlite_py.sqlite.user.connection_state import BOOLEAN_PRAGMAS
from dqlite_py.sqlite.user.statements import SQLITE_ERROR, StatementRunner

CONNECTION_STATE_SUFFIX: Final = ".as_connection"  # appended to the name of a peer call
_UNKNOWN: Final = "unknown call "  # every release rejects an unknown call with this text
_READS_COUNTERS: Final = re.compile(r"\blast_insert_rowid\b|changes\s*\(", re.IGNORECASE)
_DECLARES_FOREIGN_KEY: Final = re.compile(r"\breferences\b", re.IGNORECASE)
_HAS_FOREIGN_KEYS: Final = """SELECT EXISTS (
    SELECT 1 FROM sqlite_schema AS t, temp.pragma_foreign_key_list(t.name) WHERE t.type = 'table')"""
_IGNORED_MESSAGE: Final = (
    "the leader ({0}) runs an older version that would ignore {1}: upgrade it, or move the "
    "leadership to an upgraded server with `dqlite-py leader move`"
)
_RESULT_BYTES: Final = 1 << 10


class LegacyLeaderGuard:
    """A check that refuses statements which depend on a client's pragmas or change counters.

    It is used when the leader runs the first release, which ignores both.
    """

    def __init__(self, name: str, connection: pb.Connection, *, foreign_keys_off: bool) -> None:
        """Create a check for statements that a leader of the first release would run incorrectly.

        Such a leader ignores the client's pragmas and change counters, which ``connection`` holds.
        ``name`` is the leader's name. ``foreign_keys_off`` means that the client has disabled
        foreign keys. Statements that declare a foreign key are then refused.
        """
        self._name = name
        self._connection = connection
        self._foreign_keys_off = foreign_keys_off
        self._has_run = False  # after one statement the leader has its own counters

    def require_supported(self, statements: Iterable[str], connection: pb.Connection | None = None) -> None:
        """Raise StatementError if a leader of the first release would run the statements wrongly.

        That is the case if they depend on the client's pragmas or change counters, which such a
        leader ignores. ``connection`` holds the new pragmas and counters, if they have changed.
        """
        self._connection = connection or self._connection
        for name in BOOLEAN_PRAGMAS:
            if getattr(self._connection, name):
                raise self.unsupported_error(f"PRAGMA {name}=ON")
        for sql in statements:
            if self._foreign_keys_off and _DECLARES_FOREIGN_KEY.search(sql):
                raise self.unsupported_error("PRAGMA foreign_keys=OFF")
            counts = self._connection.last_insert_rowid or self._connection.total_changes
            if counts and not self._has_run and (counter := _READS_COUNTERS.search(sql)):
                raise self.unsupported_error(f"this connection's value of {counter[0].strip('(')}()")
            self._has_run = True

    def unsupported_error(self, ignored: str) -> Exception:
        """Return the error for a statement that depends on a setting which an old leader ignores.

        ``ignored`` describes the setting, such as a pragma, for the error message.
        """
        return whole_request_error(SQLITE_ERROR, _IGNORED_MESSAGE.format(self._name, ignored))


async def call_leader_with_connection_state(
    replica: Replica,
    method: str,
    payload: bytes,
    timeout_s: float,
    database: str,
    connection: pb.Connection,
    statements: Iterable[str] = (),
) -> tuple[bytes, LegacyLeaderGuard | None]:
    """Forward a request to the leader, together with the client's pragmas and change counters.

    Return a pair: the response, and a ``LegacyLeaderGuard`` or None.

    A leader of the first release ignores the pragmas and counters. If such a leader would run
    ``statements`` incorrectly, StatementError is raised and nothing takes effect. Otherwise the
    guard is returned, and the caller must check later statements with it. With a newer leader the
    guard is None.
    """
    try:
        return await replica.call_leader(method + CONNECTION_STATE_SUFFIX, payload, timeout_s), None
    except PeerFailed as error:
        if not error.detail.startswith(_UNKNOWN):
            raise
    await replica.read_barrier()
    enforced, declared = (await replica.databases.read(database, partial(_foreign_key_state, connection)))[0]
    leader_id = replica.status().leader_id
    name = next((one.name for one in replica.members() if one.id == leader_id), "name unknown")
    leader = LegacyLeaderGuard(name, connection, foreign_keys_off=not enforced)
    if declared and not enforced:
        raise leader.unsupported_error("PRAGMA foreign_keys=OFF")
    leader.require_supported(statements)
    return await replica.call_leader(method, payload, timeout_s), leader


def _foreign_key_state(connection: pb.Connection, session: SqlConnection) -> tuple[bool, bool]:
    """(on a reader thread) Return a pair: whether the client's connection enforces foreign keys, and whether
    the schema declares any.
    """
    state = values.decode_connection_state(connection)
    run = StatementRunner(session, is_late=bool, max_result_bytes=_RESULT_BYTES, state=state).run
    ((hold,),), ((declared,),) = (run(sql, [()]).rows for sql in ("PRAGMA foreign_keys", _HAS_FOREIGN_KEYS))
    return bool(hold), bool(declared)
