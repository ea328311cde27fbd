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

from dqlite_py.api import changes, rqlite_cluster, rqlite_options, rqlite_scripts, rqlite_steps
from dqlite_py.api.audit import LOAD, Trail
from dqlite_py.api.calls import Calls
from dqlite_py.api.gateway import ASIDE_BYTES
from dqlite_py.api.routes import Call, Kind, Route
from dqlite_py.api.rqlite_answer import Answer, Results
from dqlite_py.api.rqlite_backup import send_backup
from dqlite_py.api.rqlite_json import statements, writer
from dqlite_py.api.rqlite_load import DUMP_LOADS_MAX, GZIP_HEAD, NOT_A_FILE, Load
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.rqlite_scratch import ScratchSpace
from dqlite_py.api.rqlite_scripts import RunSingles, Script
from dqlite_py.api.rqlite_statements import SQL, Run, Statements, write_one
from dqlite_py.api.sql_http.paths import ALLOWED_METHODS, NOT_IMPLEMENTED
from dqlite_py.api.status import Code, status_of
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.auth.grants import until_revoked
from dqlite_py.auth.refusals import AuthOldRevision
from dqlite_py.errors import DqliteError
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.web import BodyTooLarge, WebRequest, WebResponse
from dqlite_py.loop.aside import Aside
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.access import require_read
from dqlite_py.system.audit import Outcome

KEYS_OFF: Final = "foreign_keys=off"  # the default for a dump; its URL can override it
MOVE_LEADER: Final = "POST /leader is not implemented: run `dqlite-py leader move`"


class _Page(NamedTuple):
    options: frozenset[str]  # the URL options that the endpoint accepts
    handle: Callable[[_Asked], Awaitable[None]]


class _Body(NamedTuple):
    """The parsed body of a request."""

    strings: Sequence[pb.Statement]
    is_script: bool  # see ``script_parser.is_script``


class SqlOverHttp:
    """Serves the endpoints under /db/, and rqlite's endpoints that describe the cluster."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        calls: Calls,
        callers: WebCallers,
        *,
        most_message_bytes: int,
        scratch_directory: str,
    ) -> None:
        self._routes = routes
        self._calls = calls
        self._callers = callers
        self._most_message_bytes = most_message_bytes
        self._aside = Aside(1, for_tenants=True)
        self._changes = changes.ChangesPage(routes, calls, callers)
        self._scratch = ScratchSpace(scratch_directory)
        self._dump_loads = asyncio.Semaphore(DUMP_LOADS_MAX)
        self._pages = {
            "/db/execute": _Page(rqlite_options.FOR_STATEMENTS, self._execute),
            "/db/query": _Page(rqlite_options.FOR_URL_QUERY, self._query),
            "/db/request": _Page(rqlite_options.FOR_STATEMENTS, self._mixed),
            "/db/load": _Page(rqlite_options.FOR_STATEMENTS, self._load),
            "/boot": _Page(rqlite_options.FOR_BOOT, self._load),
            "/db/backup": _Page(rqlite_options.FOR_BACKUP, self._backup),
            "/status": _Page(rqlite_options.FOR_STATUS, _status),
            "/nodes": _Page(rqlite_options.FOR_NODES, _nodes),
            "/leader": _Page(rqlite_options.FOR_NODES, _leader),
        }
        assert self._pages.keys() == ALLOWED_METHODS.keys()

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request; see ``WebHandler``. Raises BodyUnusable."""
        answer = Answer(response)
        try:
            self._callers.refuse_foreign(request)
            if request.path == changes.PATH:
                await self._changes(request, response)
            else:
                await self._answer(request, answer)
        except BodyTooLarge as error:
            await answer.fail(413, f"{error}: send less at once")
        except Refused as refused:
            await answer.refuse(refused)
        except DqliteError as error:
            told = Refused(*status_of(error))
            told.__cause__ = error
            await answer.refuse(told)

    async def _answer(self, request: WebRequest, answer: Answer) -> None:
        page, methods = self._page(request.path), ALLOWED_METHODS[request.path]
        if request.method not in methods.split(", "):
            is_step_down = (request.method, request.path) == ("POST", "/leader")
            text = MOVE_LEADER if is_step_down else f"{request.path} takes {methods}"
            await answer.fail(405, text, [("allow", methods)])
            return
        options = Options.of(request.query, page.options)
        now_s, timeout_s = asyncio.get_running_loop().time, options.timeout_s
        began_s = now_s()
        call = await self._callers.call(request, timeout_s)

        async def run(path: str, *arguments: Any) -> Any:
            nonlocal call
            if timeout_s is not None:  # one deadline covers all calls of the request
                call = replace(call, remaining_s=began_s + timeout_s - now_s())
            try:
                return await self._calls.run(self._routes[path], call, *arguments)
            except Refused as refused:  # log in again if users have changed since the cached login
                old = isinstance(refused.__cause__, AuthOldRevision)
                if not old or not self._callers.forget(request):
                    raise
                if self._routes[path].kind is Kind.BIDI:  # a request stream cannot be replayed
                    raise
            call = await self._callers.call(request, call.remaining_s)
            return await self._calls.run(self._routes[path], call, *arguments)

        await page.handle(_Asked(request, options, run, answer, self._aside, call))

    def _page(self, path: str) -> _Page:
        if path in self._pages:
            return self._pages[path]
        if path in NOT_IMPLEMENTED:
            raise Refused(Code.UNIMPLEMENTED, f"{path} is not implemented: {NOT_IMPLEMENTED[path]}")
        known = ", ".join((*self._pages, changes.PATH))
        raise Refused(Code.NOT_FOUND, f"there is no such path, but {known}")

    # --- statements -----------------------------------------------------------------------------
    async def _execute(self, asked: _Asked) -> None:
        said, is_script = await self._body(asked)
        if asked.options.is_plain and len(said) == 1 and not is_script:
            run = await write_one(asked.run, asked.options, asked.answer, said)
            if run is None:
                return
            asked = asked._replace(run=run)
        elif await _redirected(asked):
            return
        if is_script:
            await _answer_script(asked, Statements.write, said)
        else:
            together = asked.options.has("transaction") and said
            await _answer(asked, Statements.write_together if together else Statements.write, said)

    async def _mixed(self, asked: _Asked) -> None:
        said, is_script = await self._body(asked)
        if await _redirected(asked):
            return
        await _confirm_leader(asked)
        is_atomic = asked.options.has("transaction")
        together = is_atomic and len(said) > 1
        # Only the script path detects an older leader, which would ignore qualify_columns.
        if not (is_script or (together and asked.options.has("qualify_columns"))):
            run = Statements.read_and_write_together if together else Statements.read_and_write
            await _answer(asked, run, said)
        elif await self._aside.run(rqlite_scripts.only_reads, rqlite_steps.steps(said), is_atomic):
            await _answer_read_script(asked, said)
        else:
            await _answer_script(asked, Statements.read_and_write, said)

    async def _query(self, asked: _Asked) -> None:
        if asked.request.method == "POST":
            if "q" in asked.options.said:
                raise Refused(Code.INVALID_ARGUMENT, "q is for GET: send the query in the body")
            said, is_script = await self._body(asked)
        elif asked.options.has("create"):
            # So that following a link cannot.
            raise Refused(Code.INVALID_ARGUMENT, "a database is made by POST")
        elif query := asked.options.said.get("q"):
            said = [pb.Statement(sql=query)]
            is_script = rqlite_steps.is_script(said)
        else:
            raise Refused(Code.INVALID_ARGUMENT, "say what to read, as in /db/query?q=SELECT+1")
        await _confirm_leader(asked)
        if is_script:
            await _answer_read_script(asked, said)
            return
        together = asked.options.has("transaction") and len(said) > 1
        await _answer(asked, Statements.read_together if together else Statements.read_all, said)

    async def _body(self, asked: _Asked) -> _Body:
        body = asked.request.whole
        if body is None or len(body) > self._most_message_bytes:
            body = await asked.request.read(self._most_message_bytes)
        if body.startswith(GZIP_HEAD):
            body = await self._aside.run(_decompressed, body, self._most_message_bytes)
        if len(body) < ASIDE_BYTES:
            return _parsed(body, asked.options)
        return await self._aside.run(_parsed, body, asked.options)

    # --- whole databases ------------------------------------------------------------------------
    async def _load(self, asked: _Asked) -> None:
        """Serve /db/load, which takes a SQLite file or a dump, and /boot, which takes a file."""
        if await _redirected(asked):
            return
        options = Options.of(f"{asked.request.query}&{KEYS_OFF}")
        results = Results(asked.answer, options)
        try:
            await self._audited_load(asked, options, results)
        except Refused as refused:
            await results.refuse(refused, 1)
        else:
            await results.end()

    async def _audited_load(self, asked: _Asked, options: Options, results: Results) -> None:
        users, caller = self._callers.users, await self._callers.caller(asked.call)
        trail = Trail(users.audit, users.book, asked.request.path, asked.call.client)
        trail.user = "" if caller is None else caller.name
        record = partial(trail.record_end, LOAD, {"database": options.database})
        try:
            await self._run_load(asked, options, results)
        except BaseException as error:
            record(None, error)
            raise
        record(Outcome.FAILED if results.has_error else Outcome.OK, None)

    async def _run_load(self, asked: _Asked, options: Options, results: Results) -> None:
        async with self._scratch.for_request() as scratch:
            load = Load(asked.run, options, results, scratch)
            upload = await load.receive(asked.request)
            if await load.is_file(upload):
                await load.restore(upload)
            elif asked.request.path == "/boot":
                raise Refused(Code.INVALID_ARGUMENT, NOT_A_FILE)
            else:
                async with self._dump_loads:
                    await load.run_dump(upload, self._most_message_bytes)

    async def _backup(self, asked: _Asked) -> None:
        """Serve /db/backup, watching for revoked permissions until the whole dump is sent."""
        book, caller = self._callers.users.book, await self._callers.caller(asked.call)
        require = partial(require_read, database=asked.options.database)
        async with self._scratch.for_request() as scratch, until_revoked(book, caller, require):
            await send_backup(asked.run, asked.options, asked.answer, scratch)


def _parsed(body: bytes, options: Options) -> _Body:
    # An empty array is how rqlite's clients wait for their queued writes.
    strings = statements(body, may_be_empty=options.has("queue") and options.has("wait"))
    return _Body(strings, rqlite_steps.is_script(strings))


def _decompressed(body: bytes, max_bytes: int) -> bytes:
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:
            data = file.read(max_bytes + 1)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise Refused(Code.INVALID_ARGUMENT, f"cannot decompress the body: {error}") from error
    if len(data) > max_bytes:
        raise BodyTooLarge(max_bytes)
    return data


class _Asked(NamedTuple):
    """One HTTP request with its options, its response, and a way to call routes as its user."""

    request: WebRequest
    options: Options
    run: Run
    answer: Answer
    aside: Aside
    call: Call

    def statements(self, results: Results) -> Statements:
        """Return a runner for this request's single statements, which writes to ``results``."""
        return Statements(self.run, self.options, results, self.aside)

    async def say(self, said: Any) -> None:
        """Send one JSON value as the whole response."""
        text = writer(pretty=self.options.has("pretty")).text(said, 0)
        await self.answer.put(f"{text}\n".encode())
        await self.answer.end()


async def _respond(asked: _Asked, count: int, run: Callable[[Results], Awaitable[None]]) -> None:
    """Call ``run`` to write the results of ``count`` SQL strings, then end the response."""
    results = Results(asked.answer, asked.options)
    try:
        await run(results)
    except Refused as refused:
        await results.refuse(refused, count)
    else:
        await results.end()


async def _answer(asked: _Asked, run: RunSingles, said: Sequence[pb.Statement]) -> None:
    """Respond to a request in which each SQL string is a single statement."""
    await _respond(asked, len(said), lambda results: run(asked.statements(results), said))


async def _answer_script(
    asked: _Asked, run_singles: RunSingles, said: Sequence[pb.Statement]
) -> None:
    """Respond to a script that may write."""
    steps, is_atomic = rqlite_steps.steps(said), asked.options.has("transaction")
    if is_atomic:
        steps = rqlite_scripts.inside_transaction(steps)

    def run(results: Results) -> Awaitable[None]:
        script = Script(asked.run, asked.options, results, asked.aside, steps)
        return script.run_atomically() if is_atomic else script.run(run_singles)

    await _respond(asked, len(said), run)


async def _answer_read_script(asked: _Asked, said: Sequence[pb.Statement]) -> None:
    """Respond to a script that may only read."""
    steps: list[rqlite_steps.Step] = await asked.aside.run(list, rqlite_steps.steps(said))
    await _respond(
        asked,
        len(said),
        lambda results: rqlite_scripts.read_script(asked.statements(results), results, steps),
    )


async def _confirm_leader(asked: _Asked) -> None:
    """Enforce linearizable_timeout: raise Refused unless a quorum confirms the leader in time."""
    options = asked.options
    if not options.linearizable_ms or options.consistency != pb.LINEARIZABLE:
        return
    try:
        async with asyncio.timeout(options.linearizable_ms / 1000):
            await asked.run(SQL + "ListDatabases", pb.ListDatabasesRequest())
    except TimeoutError:
        text = "no quorum confirmed the leader within linearizable_timeout: retry"
        raise Refused(Code.DEADLINE_EXCEEDED, text) from None


async def _redirected(asked: _Asked) -> bool:
    """Redirect to the leader if this is a follower and the URL has `redirect`; True if so."""
    if not asked.options.has("redirect"):
        return False
    status = await asked.run("/etcdserverpb.Maintenance/Status", rpc.StatusRequest())
    if status.leader == status.header.member_id:
        return False
    leader = await rqlite_cluster.leader(asked.run)
    place = f"{leader['api_addr']}{asked.request.path}?{asked.request.query}"
    await asked.answer.fail(301, f"the leader is at {place}", [("location", place)])
    return True


async def _status(asked: _Asked) -> None:
    status: Any = await rqlite_cluster.status(asked.run)
    key = asked.options.said.get("key", "")
    for name in key.split(".") if key else ():
        if not isinstance(status, Mapping) or name not in status:
            raise Refused(Code.NOT_FOUND, f"/status has no key {key!r}")
        status = status[name]
    await asked.say(status)


async def _nodes(asked: _Asked) -> None:
    found = await rqlite_cluster.nodes(asked.run)
    nodes = [one for one in found if one["voter"] or asked.options.has("nonvoters")]
    is_list = asked.options.said.get("ver") == "2"  # version 1 returns an object keyed by id
    await asked.say({"nodes": nodes} if is_list else {one["id"]: one for one in nodes})


async def _leader(asked: _Asked) -> None:
    await asked.say(await rqlite_cluster.leader(asked.run))
