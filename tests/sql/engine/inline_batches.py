"""Runs a query under the limits of the event loop."""

from __future__ import annotations

from contextlib import closing

from dqlite_py.sql.engine.connection_state import DEFAULT_CONNECTION_STATE, ConnectionState
from dqlite_py.sql.engine.direct_query import DirectQueryResult, InlineBatch
from dqlite_py.sql.engine.statements import Parameters


def run_inline_query(
    connection: object, sql: str, parameters: Parameters, state: ConnectionState = DEFAULT_CONNECTION_STATE
) -> DirectQueryResult | None:
    with closing(InlineBatch(connection, is_late=bool)) as batch:
        return batch.run(sql, parameters, state, None)
