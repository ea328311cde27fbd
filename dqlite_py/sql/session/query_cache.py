"""A cache of request messages and result columns for repeated queries, as an ORM sends them.

The cache saves more time than a microbenchmark of the skipped code would suggest. If client and
server share a CPU, they evict each other's code from the CPU caches. Every step of the driver then
runs several times slower than in a tight loop.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dqlite_py.lib.sqltext import Analysis
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.rows import Description, ResultSet
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.values import SEQUENCE_TYPES, decode_rows, encode_parameters_into


class CachedQuery:
    """The cached request and columns of a short query that ran outside a transaction."""

    __slots__ = ("_callbacks", "_connection", "_description", "_head", "_level", "_request", "analysis")

    def __init__(self, analysis: Analysis, request: sql_pb2.QueryRequest) -> None:
        """Cache ``request`` for reuse, without its parameters.

        The caller must not use that message again.
        """
        self.analysis = analysis
        request.ClearField("connection")
        request.ClearField("callbacks")
        self._callbacks: sql_pb2.Callbacks | None = None  # those in the request
        request.statement.ClearField("parameters")
        self._request = request
        self._level: Consistency | None = None  # the consistency in the request
        self._connection: sql_pb2.Connection | None = None  # the connection state in the request
        self._head = b""  # the encoded columns with which responses begin
        self._description: Description = ()  # decoded from those columns

    def encode_request(
        self,
        values: Sequence[Any] | Mapping[str, Any],
        consistency: Consistency,
        connection: sql_pb2.Connection | None,
        callbacks: sql_pb2.Callbacks | None,
    ) -> bytes:
        """Return the serialized request with these parameters, consistency and connection state."""
        request = self._request
        if consistency is not self._level:
            self._level = consistency
            request.consistency, request.max_staleness_ms = (consistency.level, consistency.max_staleness_ms)
        if connection is not self._connection:
            self._connection = connection
            request.ClearField("connection")
            if connection is not None:
                request.connection.CopyFrom(connection)
        if callbacks is not self._callbacks:
            self._callbacks = callbacks
            request.ClearField("callbacks")
            if callbacks is not None:
                request.callbacks.CopyFrom(callbacks)
        if type(values) is tuple and not values:
            return request.SerializeToString()
        parameters = request.statement.parameters
        names = () if type(values) in SEQUENCE_TYPES else self.analysis.parameter_keys
        try:
            encode_parameters_into(parameters.add(), values, names)
            return request.SerializeToString()
        finally:
            del parameters[:]  # parameters may be large

    def decode_rows(self, data: bytes, response: sql_pb2.QueryResponse) -> ResultSet:
        """Return the rows of a query response as a result set.

        The column description from the query's previous run is reused if the columns are unchanged.
        To check that, the method compares the first bytes of ``data``, the serialized response.
        """
        columns = response.columns
        if len(columns) != len(self._description) or not data.startswith(self._head):
            self._description = ResultSet(columns).description or ()
            self._head = sql_pb2.QueryResponse(columns=columns).SerializeToString()
        return ResultSet.from_local_rows(self._description, decode_rows(response))
