"""Queries outside a transaction, which run on the connected member at the requested consistency."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from dqlite_py.lib.sqltext import MAX_CACHED_SQL_CHARS, Analysis
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.deferred import DeferredTransaction, SnapshotUnsupported
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.functions import ConnectionFunctions
from dqlite_py.sql.session.idempotency_keys import IdempotencyKeyGenerator
from dqlite_py.sql.session.query_cache import CachedQuery
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session_state import SessionState
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.statements import ParameterValues
from dqlite_py.sql.session.transaction import MAX_REPLAYS
from dqlite_py.sql.session.transport import QUERY_RPC, READ_RPC, CallStream
from dqlite_py.sql.session.unfinished_queries import UnfinishedQueries
from dqlite_py.sql.session.values import decode_rows

MAX_KNOWN_ROUTES: Final = 256
MAX_CACHED_QUERIES = 256
_LOST_MESSAGE: Final = "the query lost its snapshot repeatedly, in failovers or after too many writes. Run it again"


class _Route(Enum):
    """The calls that can run a query, cheapest first. Each can run what the earlier ones can."""

    READ = auto()
    QUERY = auto()  # for a large or slow result
    SNAPSHOT = auto()  # for callbacks


class QueryRunner:
    """Runs the queries of one session while it has no transaction.

    - ``cache``: the queries with short results, by text. An entry is dropped when its request fails.
    - ``reads``: the tables that were read while ``tracks_reads`` was set. The next transaction
      depends on them.
    - ``unfinished``: the results on which writes depend, or None if the protocol has no cursors.
    """

    def __init__(
        self,
        servers: FailoverClient,
        database: str,
        state: SessionState,
        functions: ConnectionFunctions,
        keys: IdempotencyKeyGenerator,
        *,
        caches: bool,
    ) -> None:
        self.cache: dict[str, CachedQuery] = {}
        self.reads = ReadSet()
        self.tracks_reads = False
        self.unfinished: UnfinishedQueries | None = None
        self._servers, self._database = servers, database
        self._state, self._functions, self._keys = state, functions, keys
        self._caches = caches
        self._routes: dict[int, _Route] = {}  # by the hash of the text; a stale entry only costs time

    async def run_cached(
        self, cached: CachedQuery, values: ParameterValues, level: Consistency
    ) -> ResultSet | sql_pb2.Statement:
        """Run a query from its cached request. If that fails, return the statement, which ``run`` must get."""
        try:
            callbacks = self._functions.callbacks
            request = cached.encode_request(values, level, self._state.counters, callbacks)
            if (data := await self._servers.try_fast_path_read(READ_RPC, request)) is not None:
                reply = sql_pb2.QueryResponse.FromString(data)
                if not reply.unfinished and (callbacks is None or reply.needs_no_callbacks):
                    self._record(reply, level)
                    return self.remember(cached.decode_rows(data, reply), reply)
        except BaseException:
            self.cache.pop(cached.analysis.sql, None)  # an interruption may have left it half updated
            raise
        self.cache.pop(cached.analysis.sql, None)
        return sql_pb2.QueryRequest.FromString(request).statement

    async def run(self, analysis: Analysis, statement: sql_pb2.Statement, level: Consistency) -> ResultSet | None:
        """Run a query and return its result, or None if only a transaction on the leader can run it."""
        request = self._request(statement, level)
        if (state := self._state.state_for_query(analysis)) is not None:
            request.connection.CopyFrom(state)
        if (callbacks := self._functions.callbacks) is not None:
            request.callbacks.CopyFrom(callbacks)
        key = hash(analysis.sql)
        route = _Route.SNAPSHOT if self._functions.apply_to_all_statements else self._routes.get(key, _Route.READ)
        if route is not _Route.SNAPSHOT:
            response, stream = await self._send(request, key, route)
            if self._state.defers_keys and analysis.verb == "SELECT" and not response.HasField("error"):
                # A query of a table is a transaction, whose end resets the pragma.
                self._state.defers_keys = response.HasField("tables") and not response.tables.names
            if callbacks is None or response.needs_no_callbacks:
                self._record(response, level)
                if stream is None and self._caches:
                    self._add_to_cache(analysis, request)
                return self.remember(ResultSet(response.columns, decode_rows(response), stream=stream), response)
            if stream is not None:
                stream.cancel()
            self._remember_route(key, _Route.SNAPSHOT)
        return await self._run_with_callbacks(statement, level)

    async def run_internal(self, sql: str, level: Consistency) -> ResultSet:
        """Run a query of the session itself, without the program's functions and without tracking its reads."""
        request = self._request(sql_pb2.Statement(sql=sql), level)
        response, stream = await self._send(request, hash(sql), _Route.READ)
        self._record(response, level, is_internal=True)
        return ResultSet(response.columns, decode_rows(response), stream=stream)

    def _request(self, statement: sql_pb2.Statement, level: Consistency) -> sql_pb2.QueryRequest:
        return sql_pb2.QueryRequest(
            database=self._database,
            statement=statement,
            consistency=level.level,
            max_staleness_ms=level.max_staleness_ms,
            packs_rows=True,
        )

    async def _send(
        self, request: sql_pb2.QueryRequest, key: int, route: _Route
    ) -> tuple[sql_pb2.QueryResponse, CallStream | None]:
        """Return the first response to a query, and its stream if it has needed one."""
        if route is _Route.READ:
            response = await self._servers.call_unary(READ_RPC, request, Idempotency.IDEMPOTENT)
            if not response.unfinished:
                return response, None
            self._remember_route(key, _Route.QUERY)
        if_empty = "INTERNAL", "the server sent no response"
        stream, response = await self._servers.call_server_stream(QUERY_RPC, request, if_empty)
        return response, stream

    async def _run_with_callbacks(self, statement: sql_pb2.Statement, level: Consistency) -> ResultSet | None:
        """Run a query on a snapshot of its own, whose stream carries the callbacks."""
        for _ in range(MAX_REPLAYS):
            snapshot = DeferredTransaction(self._servers, self._database)
            try:
                rows = await snapshot.read(statement, self._state.state, level, self._functions.new_evaluator())
                return self.remember(rows, snapshot.reads)
            except SnapshotUnsupported:
                return None
            except exceptions.TransactionLost:
                continue
            finally:
                snapshot.close()
                if self.tracks_reads:
                    self.reads.update(snapshot.reads)
        raise exceptions.OperationalError(_LOST_MESSAGE)

    def _record(self, response: sql_pb2.QueryResponse, level: Consistency, *, is_internal: bool = False) -> None:
        """Record the version and the tables of a query's first response, then raise its error if it has one."""
        if self.tracks_reads and not is_internal:  # even "no such table" is a read
            self.reads.add(response)
        if response.HasField("error"):
            raise exceptions.from_statement_error(response.error)
        if level.level == sql_pb2.LINEARIZABLE:
            self._keys.observe_database_version(response.version)

    def remember(self, rows: ResultSet, reads: ReadSet | sql_pb2.QueryResponse) -> ResultSet:
        """Record that writes depend on ``reads`` until ``rows`` is finished, and return ``rows``."""
        if self.unfinished is not None:
            self.unfinished[rows] = reads
        return rows

    def forget(self, rows: ResultSet) -> ResultSet:
        """Let no write depend on ``rows``, even while it is unfinished, and return ``rows``."""
        if self.unfinished is not None:
            self.unfinished.pop(rows, None)
        return rows

    def _add_to_cache(self, analysis: Analysis, request: sql_pb2.QueryRequest) -> None:
        if len(analysis.sql) <= MAX_CACHED_SQL_CHARS and not analysis.mentions_pragma:
            if len(self.cache) >= MAX_CACHED_QUERIES:
                del self.cache[next(iter(self.cache))]
            self.cache[analysis.sql] = CachedQuery(analysis, request)

    def _remember_route(self, key: int, route: _Route) -> None:
        if len(self._routes) >= MAX_KNOWN_ROUTES:
            self._routes.clear()
        self._routes[key] = route
