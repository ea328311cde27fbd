"""Queries that run in the application's own thread, on a read connection of the embedded member."""

from __future__ import annotations

from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from dqlite_py.errors import DqliteError
from dqlite_py.lib.sqltext import Analysis
from dqlite_py.pb import sql_pb2
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.embedded.thread import MemberThread
from dqlite_py.sql.engine.app_functions import AppFunctions
from dqlite_py.sql.engine.connection_state import DEFAULT_CONNECTION_STATE, ConnectionState
from dqlite_py.sql.engine.direct_query import DirectQueryResult, run_direct_query
from dqlite_py.sql.engine.programs import NeedsCallbacks
from dqlite_py.sql.service.callbacks import decode_registrations
from dqlite_py.sql.service.values import decode_callback_names, decode_serialized_state, encode_error
from dqlite_py.sql.service.versions import version_at
from dqlite_py.sql.session.exceptions import from_statement_error, interrupted_error
from dqlite_py.sql.session.function_calls import CallEvaluator
from dqlite_py.sql.session.functions import ConnectionFunctions
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.statements import ParameterValues
from dqlite_py.sql.session.values import has_adapter

# Types that SQLite binds directly. The session converts or refuses all others.
NATIVE_VALUE_TYPES: Final = frozenset((int, float, str, bytes, type(None)))
NATIVE_CONTAINER_TYPES: Final = frozenset((tuple, list, dict))


def read_directly(
    member: MemberThread, session: Session, analysis: Analysis, values: ParameterValues, level: Consistency
) -> ResultSet | None:
    """Run a query outside a transaction in the calling thread, as ``Policy.read_directly``.

    Return None if the query cannot run here, or fails without Python functions. The session then passes
    it to the member's thread.
    """
    if level.level == sql_pb2.BOUNDED or analysis.mentions_pragma or member.is_in_forked_child:
        return None
    if session.queries.tracks_reads or session.functions.apply_to_all_statements or not _are_native(values):
        return None
    if level.level == sql_pb2.LINEARIZABLE and not _try_read_barrier(member):
        return None
    counters, interruptions = session.session_state.counters, session.servers.interruptions  # a view may read them
    state = DEFAULT_CONNECTION_STATE if counters is None else decode_serialized_state(counters.SerializeToString())
    run = run_direct_query if session.functions.callbacks is None else partial(_run_with_functions, session.functions)

    def query(connection: object) -> DirectQueryResult | Exception | None:
        return run(connection, analysis.sql, cast(Any, values), state)

    reads = ReadSet(version_at(member.databases.last_write_index(session.settings.database)))  # before the query
    if (result := member.databases.read_on_caller_thread(session.settings.database, query)) is not None:
        if isinstance(result, Exception):
            raise from_statement_error(encode_error(result)) if isinstance(result, StatementError) else result
        return session.queries.remember(ResultSet.from_local_rows(result.columns, result.rows), reads)
    if session.servers.interruptions != interruptions:
        raise interrupted_error()
    return None


def _run_with_functions(
    functions: ConnectionFunctions, connection: object, sql: str, parameters: Any, state: ConnectionState
) -> DirectQueryResult | Exception | None:
    """Run a query of a connection that has registrations, and install them only if SQLite may call one.

    A query that has called a function returns its error, because the general path would repeat the calls.
    """
    callbacks = functions.callbacks
    assert callbacks is not None
    with suppress(NeedsCallbacks):
        return run_direct_query(connection, sql, parameters, state, registered=decode_callback_names(callbacks))
    evaluator = CallEvaluator(functions.implementations, callbacks)
    return AppFunctions(decode_registrations(callbacks), evaluator.call).run_query(connection, sql, parameters, state)


def _are_native(values: ParameterValues) -> bool:
    if type(values) not in NATIVE_CONTAINER_TYPES:
        return False
    for value in values.values() if type(values) is dict else values:
        if type(value) not in NATIVE_VALUE_TYPES or has_adapter(type(value)):
            return False
    return True


def _try_read_barrier(member: MemberThread) -> bool:
    """Block until all acknowledged writes are visible on this member. Return False on failure."""
    try:
        member.submit(member.read_barrier()).result()
    except (DqliteError, CancelledError):
        return False  # the regular path reports the error
    return True
