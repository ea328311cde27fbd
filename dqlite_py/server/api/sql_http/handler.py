"""The request handler of SQL over HTTP: /db/execute, /db/query and rqlite's other endpoints.

Every endpoint is implemented with calls of the route table, so permissions, limits and metrics are
those of the same calls over gRPC. A SQLite error for a statement is part of a response with status
200. Any other status means that nothing was changed, and some clients then retry on the next
server.
"""

from __future__ import annotations

import asyncio
import gzip
import io
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.auth.grants import cancel_on_revocation
from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import BodyTooLarge, WebRequest, WebResponse
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.sqltext import analyze
from dqlite_py.lib.system.audit import AuditOutcome
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.audit import LOAD_EVENT, CallAuditor
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import Code, grpc_status_of
from dqlite_py.server.api.gateway import OFFLOAD_THRESHOLD_BYTES
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.routes import CallContext, MethodKind, Route
from dqlite_py.server.api.sql_http import change_feed, cluster_admin, cluster_info, script_parser, scripts
from dqlite_py.server.api.sql_http import options as rqlite_options
from dqlite_py.server.api.sql_http.backup import send_backup
from dqlite_py.server.api.sql_http.json_codec import get_json_writer, parse_statements
from dqlite_py.server.api.sql_http.load import GZIP_MAGIC, MAX_CONCURRENT_DUMP_LOADS, NOT_A_FILE_MESSAGE, DatabaseLoader
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.paths import ALLOWED_METHODS, UNIMPLEMENTED_PATH_HINTS
from dqlite_py.server.api.sql_http.response import BufferedResponse, ResultsWriter
from dqlite_py.server.api.sql_http.scripts import HttpScriptRunner, SingleStatementRunner
from dqlite_py.server.api.sql_http.single_read import SERVED, serve_single_read
from dqlite_py.server.api.sql_http.statements import (
    READ_PATH,
    SQL_GRPC_PREFIX,
    HttpStatementRunner,
    execute_single_write,
    replay_first_call,
)
from dqlite_py.server.api.sql_http.temp_files import TempFileDirectory
from dqlite_py.server.api.transport import InProcessRpcCaller
from dqlite_py.sql.service.access import require_read_permission

# The default for a dump; its URL can override it.
FOREIGN_KEYS_OFF_OPTION: Final = "foreign_keys=off"


class _Endpoint(NamedTuple):
    options: frozenset[str]  # the URL options that the endpoint accepts
    handle: Callable[[_RequestContext], Awaitable[None]]


class _Body(NamedTuple):
    """The parsed body of a request."""

    strings: Sequence[pb.Statement]
    is_script: bool  # see ``script_parser.needs_script_runner``


class SqlHttpHandler:
    """Serves the endpoints under /db/, and rqlite's endpoints that describe or change the cluster."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        dispatcher: CallInstrumentation,
        authenticator: HttpAuthenticator,
        *,
        max_message_bytes: int,
        scratch_directory: str,
    ) -> None:
        self._routes = routes
        self._dispatcher = dispatcher
        self._authenticator = authenticator
        self._max_message_bytes = max_message_bytes
        self._executor = BoundedExecutor(1, for_tenants=True)
        self._changes = change_feed.ChangeFeedHandler(routes, dispatcher, authenticator)
        self._scratch = TempFileDirectory(scratch_directory)
        self._dump_loads = asyncio.Semaphore(MAX_CONCURRENT_DUMP_LOADS)
        self._endpoints = {
            "/db/execute": _Endpoint(rqlite_options.STATEMENT_OPTIONS, self._execute),
            "/db/query": _Endpoint(rqlite_options.QUERY_OPTIONS, self._query),
            "/db/request": _Endpoint(rqlite_options.STATEMENT_OPTIONS, self._mixed),
            "/db/load": _Endpoint(rqlite_options.STATEMENT_OPTIONS, self._load),
            "/boot": _Endpoint(rqlite_options.BOOT_OPTIONS, self._load),
            "/db/backup": _Endpoint(rqlite_options.BACKUP_OPTIONS, self._backup),
            "/status": _Endpoint(rqlite_options.STATUS_OPTIONS, _status),
            "/nodes": _Endpoint(rqlite_options.NODES_OPTIONS, _nodes),
            "/leader": _Endpoint(rqlite_options.LEADER_OPTIONS, _leader),
            "/remove": _Endpoint(rqlite_options.MEMBER_CHANGE_OPTIONS, partial(_change, cluster_admin.remove_member)),
            "/promote": _Endpoint(rqlite_options.MEMBER_CHANGE_OPTIONS, partial(_change, cluster_admin.promote_member)),
            "/snapshot": _Endpoint(rqlite_options.SNAPSHOT_OPTIONS, _snapshot),
        }
        assert self._endpoints.keys() == ALLOWED_METHODS.keys()

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request to an rqlite-compatible endpoint, and send any refusal as a JSON
        error.

        Raises BodyReadError if the body cannot be read, or to abort a response that has already
        started.
        """
        buffered = BufferedResponse(response)
        try:
            self._authenticator.reject_cross_origin(request)
            if request.path == change_feed.CHANGES_URL_PATH:
                await self._changes(request, response)
            elif request.path != "/db/query":
                await self._dispatch(request, buffered)
            else:
                outcome = await serve_single_read(request, response, self._dispatcher, self._routes[READ_PATH])
                if outcome is not SERVED:
                    await self._dispatch(request, buffered, outcome)
        except BodyTooLarge as error:
            await buffered.send_error(413, f"{error}: split the request, or raise --max-request-bytes")
        except GrpcError as refused:
            await buffered.send_refusal(refused)
        except DqliteError as error:
            refusal = GrpcError(*grpc_status_of(error))
            refusal.__cause__ = error
            await buffered.send_refusal(refusal)
        finally:
            buffered.unsent_results.close()

    async def _dispatch(self, request: WebRequest, response: BufferedResponse, first_outcome: object = None) -> None:
        """Run a request's endpoint. ``first_outcome`` is that of its first call, if a fast path has made it."""
        endpoint, methods = self._find_endpoint(request.path), ALLOWED_METHODS[request.path]
        if request.method not in methods.split(", "):
            text = f"method not allowed: {request.path} accepts only {methods}"
            await response.send_error(405, text, [("allow", methods)])
            return
        options = UrlOptions.parse(request.query, endpoint.options)
        now_s, timeout_s = asyncio.get_running_loop().time, options.timeout_s
        started_s = now_s()
        call = await self._authenticator.make_call_context(request, timeout_s, response.unsent_results)

        async def run(path: str, *arguments: Any) -> Any:
            nonlocal call
            if timeout_s is not None:  # one deadline covers all calls of the request
                call = replace(call, time_to_deadline_s=started_s + timeout_s - now_s())
            try:
                return await self._dispatcher.run(self._routes[path], call, *arguments)
            except GrpcError as refused:
                # Log in again if users have changed since the cached login.
                is_stale = isinstance(refused.__cause__, AuthOldRevision)
                if not is_stale or not self._authenticator.drop_cached_token(request):
                    raise
                # A request stream cannot be replayed.
                if self._routes[path].kind is MethodKind.BIDI:
                    raise
            call = await self._authenticator.make_call_context(request, call.time_to_deadline_s, call.unsent_results)
            return await self._dispatcher.run(self._routes[path], call, *arguments)

        caller = run if first_outcome is None else replay_first_call(first_outcome, run)
        await endpoint.handle(_RequestContext(request, options, caller, response, self._executor, call))

    def _find_endpoint(self, path: str) -> _Endpoint:
        if path in self._endpoints:
            return self._endpoints[path]
        if path in UNIMPLEMENTED_PATH_HINTS:
            raise GrpcError(Code.UNIMPLEMENTED, f"{path} is not implemented: {UNIMPLEMENTED_PATH_HINTS[path]}")
        known = ", ".join((*self._endpoints, change_feed.CHANGES_URL_PATH))
        raise GrpcError(Code.NOT_FOUND, f"unknown path: the SQL endpoints are {known}")

    # --- statements -----------------------------------------------------------------------------
    async def _execute(self, context: _RequestContext) -> None:
        strings, is_script = await self._read_body(context)
        if context.options.allows_fast_path and len(strings) == 1 and not (is_script or analyze(strings[0].sql).pragma):
            run = await execute_single_write(context.run, context.options, context.response, strings)
            if run is None:
                return
            context = context._replace(run=run)
        elif await _redirect_to_leader(context):
            return
        if is_script:
            await _respond_to_script(context, HttpStatementRunner.write_each, strings)
        else:
            together = context.options.is_enabled("transaction") and strings
            await _respond_to_statements(
                context, HttpStatementRunner.write_atomically if together else HttpStatementRunner.write_each, strings
            )

    async def _mixed(self, context: _RequestContext) -> None:
        strings, is_script = await self._read_body(context)
        if await _redirect_to_leader(context):
            return
        await _confirm_leader(context)
        is_atomic = context.options.is_enabled("transaction")
        together = is_atomic and len(strings) > 1
        # Programs may rely on the script path's higher limit on results with qualify_columns.
        if not (is_script or (together and context.options.is_enabled("qualify_columns"))):
            run = (
                HttpStatementRunner.run_reads_and_writes_atomically
                if together
                else HttpStatementRunner.run_reads_and_writes
            )
            await _respond_to_statements(context, run, strings)
        elif await self._executor.run(scripts.is_read_only_script, script_parser.split_into_steps(strings), is_atomic):
            await _respond_to_read_script(context, strings)
        else:
            await _respond_to_script(context, HttpStatementRunner.run_reads_and_writes, strings)

    async def _query(self, context: _RequestContext) -> None:
        if context.request.method == "POST":
            if "q" in context.options.params:
                raise GrpcError(
                    Code.INVALID_ARGUMENT, "the option q applies only to GET: with POST, send the query in the body"
                )
            strings, is_script = await self._read_body(context)
        elif context.options.is_enabled("create"):
            # Following a link must not create a database.
            raise GrpcError(
                Code.INVALID_ARGUMENT, "the option create applies only to POST: a GET request cannot create a database"
            )
        elif query := context.options.params.get("q"):
            strings = [pb.Statement(sql=query)]
            is_script = script_parser.needs_script_runner(strings)
        else:
            raise GrpcError(Code.INVALID_ARGUMENT, "missing query: add the option q, as in /db/query?q=SELECT+1")
        await _confirm_leader(context)
        if is_script:
            await _respond_to_read_script(context, strings)
            return
        together = context.options.is_enabled("transaction") and len(strings) > 1
        await _respond_to_statements(
            context, HttpStatementRunner.read_atomically if together else HttpStatementRunner.read_each, strings
        )

    async def _read_body(self, context: _RequestContext) -> _Body:
        body = context.request.inline_body
        if body is None or len(body) > self._max_message_bytes:
            body = await context.request.read(self._max_message_bytes)
        if body.startswith(GZIP_MAGIC):
            body = await self._executor.run(_decompress, body, self._max_message_bytes)
        if len(body) < OFFLOAD_THRESHOLD_BYTES:
            return _parse_body(body, context.options)
        return await self._executor.run(_parse_body, body, context.options)

    # --- whole databases ------------------------------------------------------------------------
    async def _load(self, context: _RequestContext) -> None:
        """Serve /db/load, which takes a SQLite file or a dump, and /boot, which takes a file."""
        if await _redirect_to_leader(context):
            return
        options = UrlOptions.parse(f"{context.request.query}&{FOREIGN_KEYS_OFF_OPTION}")
        await _respond(context._replace(options=options), 1, partial(self._audited_load, context, options))

    async def _audited_load(self, context: _RequestContext, options: UrlOptions, results: ResultsWriter) -> None:
        users = self._authenticator.auth_service
        caller = await self._authenticator.resolve_caller(context.call)
        trail = CallAuditor(users.audit, users.cache, context.request.path, context.call.client_address)
        trail.user = "" if caller is None else caller.name
        record = partial(trail.record_end, LOAD_EVENT, {"database": options.database})
        try:
            await self._run_load(context, options, results)
        except BaseException as error:
            record(None, error)
            raise
        record(AuditOutcome.FAILED if results.has_error else AuditOutcome.OK, None)

    async def _run_load(self, context: _RequestContext, options: UrlOptions, results: ResultsWriter) -> None:
        async with self._scratch.for_request() as scratch:
            load = DatabaseLoader(context.run, options, results, scratch)
            upload = await load.receive_body(context.request)
            if await load.is_sqlite_file(upload):
                await load.restore_file(upload)
            elif context.request.path == "/boot":
                raise GrpcError(Code.INVALID_ARGUMENT, NOT_A_FILE_MESSAGE)
            else:
                async with self._dump_loads:
                    await load.execute_uploaded_dump(upload, self._max_message_bytes)

    async def _backup(self, context: _RequestContext) -> None:
        """Serve /db/backup.

        The download is aborted if the user's read permission is revoked before it ends.
        """
        auth_cache = self._authenticator.auth_service.cache
        caller = await self._authenticator.resolve_caller(context.call)
        require = partial(require_read_permission, database=context.options.database)
        async with self._scratch.for_request() as scratch, cancel_on_revocation(auth_cache, caller, require):
            await send_backup(context.run, context.options, context.response, scratch)


def _parse_body(body: bytes, options: UrlOptions) -> _Body:
    # An empty array is how rqlite's clients wait for their queued writes.
    strings = parse_statements(body, may_be_empty=options.is_enabled("queue") and options.is_enabled("wait"))
    return _Body(strings, script_parser.needs_script_runner(strings, is_atomic=options.is_enabled("transaction")))


def _decompress(body: bytes, max_bytes: int) -> bytes:
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:
            data = file.read(max_bytes + 1)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise GrpcError(Code.INVALID_ARGUMENT, f"cannot decompress the body: {error}") from error
    if len(data) > max_bytes:
        raise BodyTooLarge(max_bytes)
    return data


class _RequestContext(NamedTuple):
    """The state of one SQL-over-HTTP request: the request, its URL options and its response.

    It also holds a function that calls this server's gRPC handlers with the client's credentials.
    """

    request: WebRequest
    options: UrlOptions
    run: InProcessRpcCaller
    response: BufferedResponse
    executor: BoundedExecutor
    call: CallContext

    def statements(self, results: ResultsWriter, *, stores_pragmas: bool = True) -> HttpStatementRunner:
        """Return an object that runs this request's SQL statements and writes their results to
        ``results``.
        """
        return HttpStatementRunner(self.run, self.options, results, self.executor, stores_pragmas=stores_pragmas)

    async def send_json(self, value: Any) -> None:
        """Send one JSON value as the whole response."""
        text = get_json_writer(pretty=self.options.is_enabled("pretty")).encode_value(value, 0)
        await self.response.write(f"{text}\n".encode())
        await self.response.end()


async def _respond(context: _RequestContext, count: int, run: Callable[[ResultsWriter], Awaitable[None]]) -> None:
    """Call ``run`` to execute a request's SQL and write the results, then finish the response.

    ``count`` is the number of SQL strings in the request; each needs one result. If ``run`` raises
    GrpcError, the error normally propagates. That is no longer possible once the database may have
    changed or the response has started. Each remaining SQL string then gets the error as its
    result.
    """
    results = ResultsWriter(context.response, context.options)
    try:
        await run(results)
    except GrpcError as refused:
        await results.end_with_grpc_error(refused, count)
    else:
        await results.end()


async def _respond_to_statements(
    context: _RequestContext, run: SingleStatementRunner, strings: Sequence[pb.Statement]
) -> None:
    """Respond to a request in which each SQL string is a single statement."""
    # A client that only sets foreign_keys expects that to last. The server's refusal names the URL option.
    stores = not all(script_parser.sets_foreign_keys(string.sql) for string in strings)
    await _respond(
        context, len(strings), lambda results: run(context.statements(results, stores_pragmas=stores), strings)
    )


async def _respond_to_script(
    context: _RequestContext, run_singles: SingleStatementRunner, strings: Sequence[pb.Statement]
) -> None:
    """Run a script that may write, and send its results.

    A script is a request that contains transaction control, or several statements in one SQL
    string.
    """
    steps = script_parser.split_into_steps(strings)
    is_atomic = context.options.is_enabled("transaction")
    if is_atomic:
        steps = scripts.adapt_to_transaction_option(steps)

    def run(results: ResultsWriter) -> Awaitable[None]:
        script = HttpScriptRunner(context.run, context.options, results, context.executor, steps)
        return script.run_atomically() if is_atomic else script.run(run_singles)

    await _respond(context, len(strings), run)


async def _respond_to_read_script(context: _RequestContext, strings: Sequence[pb.Statement]) -> None:
    """Run a read-only script on one snapshot of the database, and send its results.

    A script is a request that contains transaction control, or several statements in one SQL
    string.
    """
    steps = await context.executor.run(script_parser.list_steps, strings)
    run = partial(scripts.run_read_only_script, steps=steps, is_atomic=context.options.is_enabled("transaction"))
    await _respond(context, len(strings), lambda results: run(context.statements(results), results))


async def _confirm_leader(context: _RequestContext) -> None:
    """Enforce the URL option `linearizable_timeout`, if given: raise GrpcError unless a quorum
    confirms the leader within that time.
    """
    options = context.options
    if not options.linearizable_timeout_ms or options.consistency != pb.LINEARIZABLE:
        return
    try:
        async with asyncio.timeout(options.linearizable_timeout_ms / 1000):
            await context.run(SQL_GRPC_PREFIX + "ListDatabases", pb.ListDatabasesRequest())
    except TimeoutError:
        text = "no quorum confirmed the leader within linearizable_timeout: retry"
        raise GrpcError(Code.DEADLINE_EXCEEDED, text) from None


async def _redirect_to_leader(context: _RequestContext, http_status: int = 301) -> bool:
    """Redirect the client to the leader if this member is a follower and the URL has the option
    `redirect`.

    Returns whether a redirect was sent.
    """
    if not context.options.is_enabled("redirect"):
        return False
    status = await context.run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    if status.leader == status.header.member_id:
        return False
    leader = await cluster_info.find_leader(context.run)
    location = f"{leader['api_addr']}{context.request.path}?{context.request.query}"
    await context.response.send_error(http_status, f"the leader is at {location}", [("location", location)])
    return True


async def _status(context: _RequestContext) -> None:
    status: Any = await cluster_info.node_status(context.run)
    key = context.options.params.get("key", "")
    for name in key.split(".") if key else ():
        if not isinstance(status, Mapping) or name not in status:
            raise GrpcError(Code.NOT_FOUND, f"/status has no key {key!r}")
        status = status[name]
    await context.send_json(status)


async def _nodes(context: _RequestContext) -> None:
    members = await cluster_info.list_nodes(context.run)
    nodes = [node for node in members if node["voter"] or context.options.is_enabled("nonvoters")]
    is_list = context.options.params.get("ver") == "2"  # version 1 returns an object keyed by id
    await context.send_json({"nodes": nodes} if is_list else {node["id"]: node for node in nodes})


async def _leader(context: _RequestContext) -> None:
    if context.request.method == "POST":
        await _change(cluster_admin.step_down, context)
    else:
        await context.send_json(await cluster_info.find_leader(context.run))


async def _change(change: Callable[[InProcessRpcCaller, bytes], Awaitable[None]], context: _RequestContext) -> None:
    """Serve a request that changes the cluster, and whose body may name a member."""
    try:
        body = await context.request.read(cluster_admin.MAX_BODY_BYTES)
    except BodyTooLarge as error:
        await context.response.send_error(413, f"{error}: send only the member's id")
        return
    # Clients follow a 301 with GET, and GET /leader succeeds without changing anything.
    if not await _redirect_to_leader(context, http_status=307):
        await change(context.run, body)
        await context.send_json({})


async def _snapshot(context: _RequestContext) -> None:
    await cluster_admin.snapshot(context.run, context.options)
    await context.send_json({})
