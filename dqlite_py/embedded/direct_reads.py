"""Queries that run in the application's own thread, on a read connection of the embedded member."""

from __future__ import annotations

from concurrent.futures import CancelledError
from functools import partial
from typing import Final

from dqlite_py.embedded.thread import MemberThread
from dqlite_py.errors import DqliteError
from dqlite_py.pb import sql_pb2
from dqlite_py.session.exceptions import interrupted_error
from dqlite_py.session.rows import ResultSet
from dqlite_py.session.session import Session
from dqlite_py.session.settings import Consistency
from dqlite_py.session.statements import ParameterValues
from dqlite_py.session.values import has_adapter
from dqlite_py.sql.values import decode_connection_state
from dqlite_py.sqlite.user.statements import DEFAULT_CONNECTION_STATE, run_direct_query
from dqlite_py.sqltext import Analysis

# Types that SQLite binds directly. The session converts or refuses all others.
NATIVE_VALUE_TYPES: Final = frozenset((int, float, str, bytes, type(None)))
NATIVE_CONTAINER_TYPES: Final = frozenset((tuple, list, dict))


def read_directly(
    member: MemberThread, session: Session, analysis: Analysis, values: ParameterValues, level: Consistency
) -> ResultSet | None:
    """Run a query outside a transaction in the calling thread, as ``Policy.read_directly``.

    Return None if the query cannot run here or fails. The session then passes it to the member's thread.
    """
    if level.level == sql_pb2.BOUNDED or analysis.mentions_pragma or member.is_in_forked_child:
        return None
    if session.queries.tracks_reads or session.functions.callbacks is not None or not _are_native(values):
        return None
    if level.level == sql_pb2.LINEARIZABLE and not _try_read_barrier(member):
        return None
    counters, interruptions = session.session_state.counters, session.servers.interruptions  # a view may read them
    state = DEFAULT_CONNECTION_STATE if counters is None else decode_connection_state(counters)
    query = partial(run_direct_query, sql=analysis.sql, parameters=values, state=state)
    if (result := member.databases.read_on_caller_thread(session.settings.database, query)) is not None:
        return ResultSet.from_local_rows(result.columns, result.rows)
    if session.servers.interruptions != interruptions:
        raise interrupted_error()
    return None


def _are_native(values: ParameterValues) -> bool:
    if type(values) not in NATIVE_CONTAINER_TYPES:
        return False
    types = set(map(type, values.values() if type(values) is dict else values))
    return NATIVE_VALUE_TYPES.issuperset(types) and not any(map(has_adapter, types))


def _try_read_barrier(member: MemberThread) -> bool:
    """Block until all acknowledged writes are visible on this member. Return False on failure."""
    try:
        member.submit(member.read_barrier()).result()
    except (DqliteError, CancelledError):
        return False  # the regular path reports the error
    return True
