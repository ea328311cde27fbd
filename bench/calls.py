"""``python -m bench calls``: the Python calls, SQLite statements and thread handoffs of each kind of request.

Three members run in this process, and a profile hook records every call of a product function that a
request causes. The table shows the median repetition, which excludes timers and heartbeats. A jump is a
call from one file into another. ``--way put`` prints the calls of one request, indented by depth.

The ways whose names begin with ``further-`` send 64 requests at once, and report the cost of one further
request in such a batch.
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, count, islice
from types import FrameType
from typing import Any, Final, NamedTuple

import apsw

import dqlite_py
from bench.batch_client import BatchClient
from dqlite_py.etcd.auth.state import SQL_KEY_PREFIX
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, Login, prefix_end
from harness.ports import free_ports
from harness.processes import eventually

PRODUCT: Final = "/dqlite_py/"
GENERATED: Final = "/dqlite_py/pb/"
REPETITIONS: Final = 40
SETTLE_S: Final = 0.02  # after a response, for the work that follows it, such as the commit on the followers
START_S: Final = 60.0
CLIENT: Final = "client"
WITH_AUTHENTICATION: Final = "-with-auth"
_HANDOFF: Final = "ThreadWorker.start"
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>")  # they are calls only on Python 3.11
_PERIODIC_THREAD: Final = "sql-watchdog"
_LOGIN: Final = Login("app", "password")
_FLAGS: Final = {"heartbeat-interval": 300, "election-timeout": 3000, "bcrypt-cost": 4}
_WARM_UP_REQUESTS: Final = 4
_BATCH_REQUESTS: Final = 64
_VALUE: Final = b"v" * 256


@dataclass
class CallTrace:
    """The calls that one member, or the client, made for one request."""

    calls: list[tuple[int, str, str]] = field(default_factory=list)  # depth, file, function
    jumps: int = 0
    statements: int = 0  # that SQLite has started, including those of triggers

    @property
    def files(self) -> int:
        return len({file for _, file, _ in self.calls})

    @property
    def handoffs(self) -> int:
        """The number of jobs that were handed to another thread."""
        return sum(function == _HANDOFF for _, _, function in self.calls)

    def per_request(self, requests: int) -> CallTrace:
        """Return the share of one request in this trace of several.

        Each function's count is rounded separately. This leaves out the work that is done once per
        batch, so the result does not depend on whether the server formed one batch or a few.
        """
        calls = self.calls[:]  # a thread that was preempted in the profile hook may still append one
        totals = Counter(call[1:] for call in calls)
        remaining = {function: round(total / requests) for function, total in totals.items()}
        share = CallTrace(jumps=round(self.jumps / requests), statements=round(self.statements / requests))
        for call in calls:
            if remaining[call[1:]]:
                remaining[call[1:]] -= 1
                share.calls.append(call)
        return share


class CallRecorder:
    """Records the product's function calls on all threads started while it is installed."""

    def __init__(self) -> None:
        self._traces: dict[str, CallTrace] | None = None
        self._start = threading.Thread.start

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Install the profile hook on new threads, and tag each with the member that starts it."""
        start = self._start

        def begin(thread: threading.Thread) -> None:
            parent = threading.current_thread()
            vars(thread)["member"] = vars(parent).get("member") or thread.name
            start(thread)

        threading.Thread.start = begin  # type: ignore[method-assign]
        threading.setprofile(self._on_profile_event)
        apsw.connection_hooks.append(self._count_statements)
        try:
            yield
        finally:
            apsw.connection_hooks.remove(self._count_statements)
            threading.setprofile(None)
            threading.Thread.start = start  # type: ignore[method-assign]

    def _current_trace(self) -> CallTrace | None:
        traces, thread = self._traces, threading.current_thread()
        if traces is None or thread.name == _PERIODIC_THREAD:
            return None
        return traces.setdefault(vars(thread).get("member", CLIENT).removesuffix("-member"), CallTrace())

    def _count_statements(self, connection: apsw.Connection) -> None:
        def count_one(_event: object) -> None:
            if (trace := self._current_trace()) is not None:
                trace.statements += 1

        connection.trace_v2(apsw.SQLITE_TRACE_STMT, count_one, id=self)

    def _on_profile_event(self, frame: FrameType, event: str, _argument: Any) -> None:
        file = frame.f_code.co_filename
        if event != "call" or PRODUCT not in file or GENERATED in file or (way := self._current_trace()) is None:
            return
        if frame.f_code.co_name in _COMPREHENSIONS:
            return
        depth, caller = _depth(frame)
        way.calls.append((depth, _relative_path(file), frame.f_code.co_qualname))
        way.jumps += caller != file

    def record(self, request: Callable[[], object], members: Collection[str] = ()) -> dict[str, CallTrace]:
        """Run ``request`` and return the calls of each member and of the client on this thread.

        The recording lasts until all ``members`` have run, because a response waits only for a majority.
        """
        traces: dict[str, CallTrace] = {}
        self._traces = traces
        sys.setprofile(self._on_profile_event)
        try:
            request()
            sys.setprofile(None)
            eventually(lambda: all(member in traces for member in members), "each member runs", START_S)
            time.sleep(SETTLE_S)
        finally:
            sys.setprofile(None)
            self._traces = None
        return traces


def _depth(frame: FrameType) -> tuple[int, str]:
    """Return the number of product frames above ``frame``, and the file of the nearest one."""
    depth, nearest = 0, ""
    above = frame.f_back
    while above is not None:
        file = above.f_code.co_filename
        if PRODUCT in file:
            depth += 1
            nearest = nearest or file
        above = above.f_back
    return depth, nearest


def _relative_path(file: str) -> str:
    return file.rpartition(PRODUCT)[2]


class Way(NamedTuple):
    """One kind of request, and the roles of the members whose work is reported for it."""

    name: str
    request: Callable[[], object]
    roles: dict[str, str]  # by member
    concurrent_requests: int = 1  # that ``request`` sends


def _update_request(key: bytes, revision: int) -> rpc.TxnRequest:
    """Return the transaction with which kube-apiserver updates an object."""
    return rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=revision)],
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=_VALUE))],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))],
    )


def _statement(text: str, parameter: sql.Value) -> sql.Statement:
    return sql.Statement(sql=text, parameters=[sql.Parameters(positional=[parameter])])


_LEADER: Final = {"n1": "leader"}
_WRITERS: Final = {**_LEADER, "n2": "a follower"}


class TracedCluster:
    """Three members in this process, of which n1 leads."""

    def __init__(self, stack: ExitStack, recorder: CallRecorder) -> None:
        self.recorder, self._stack = recorder, stack
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        urls = [f"http://127.0.0.1:{port}" for port in islice(free_ports(), 6)]
        self._addresses = [url.removeprefix("http://") for url in urls[:3]]
        nodes = [
            dqlite_py.Node(
                f"{folder}/{name}",
                name=name,
                listen_client_urls=client,
                listen_peer_urls=peer,
                server="" if name == "n1" else urls[0],
                token="secret",
                flags={**_FLAGS, "cluster-init": name == "n1"},
            )
            for name, client, peer in zip(("n1", "n2", "n3"), urls[:3], urls[3:], strict=True)
        ]
        self.start = recorder.record(partial(self._start, nodes[0]))["n1"]
        self._start(nodes[1])
        self.join = recorder.record(partial(self._start, nodes[2]))
        leader = self._client(0, None)
        eventually(lambda: not any(one.isLearner for one in leader.members().members), "all members vote", START_S)
        with closing(self._connect("", create=True)) as connection:
            connection.execute("CREATE TABLE one (a INTEGER PRIMARY KEY, b TEXT)")
            connection.execute("CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)")
            connection.execute("INSERT INTO account VALUES (1, 0), (2, 0)")

    def _start(self, node: dqlite_py.Node) -> None:
        self._stack.enter_context(node)
        if not node.ready(START_S):
            raise TimeoutError("a member is not ready")

    def _client(self, member: int, login: Login | None) -> EtcdClient:
        client = self._stack.enter_context(closing(EtcdClient(self._addresses[member])))
        if login is not None:
            client.use_token(client.log_in(login))
        return client

    def _connect(self, credentials: str, **settings: Any) -> dqlite_py.Connection:
        return dqlite_py.connect(f"dqlite://{credentials}{self._addresses[0]}/calls", autocommit=True, **settings)

    def _enable_authentication(self) -> None:
        client = self._client(0, None)
        for user in ("root", _LOGIN.name):
            client.call(rpc.AuthUserAddRequest(name=user, password=_LOGIN.password))
            client.call(rpc.AuthRoleAddRequest(name=user))
            client.call(rpc.AuthUserGrantRoleRequest(user=user, role=user))
        for key in (b"/registry/", SQL_KEY_PREFIX):
            permission = auth_pb2.Permission(permType="READWRITE", key=key, range_end=prefix_end(key))
            client.call(rpc.AuthRoleGrantPermissionRequest(name=_LOGIN.name, perm=permission))
        client.call(rpc.AuthEnableRequest())

    def ways(self) -> Iterator[Way]:
        """Yield each kind of request, first without and then with authentication. Call this only once."""
        yield from self._key_ways(None)
        yield from self._sql_ways("")
        yield from self._django_blocks()
        yield from self._batched_updates()
        yield from self._batched_inserts()
        yield from self._concurrent_selects()
        self._enable_authentication()
        for way in chain(self._key_ways(_LOGIN), self._sql_ways(f"{_LOGIN.name}:{_LOGIN.password}@")):
            yield way._replace(name=way.name + WITH_AUTHENTICATION)

    def _key_ways(self, login: Login | None) -> Iterator[Way]:
        leader, follower, key = self._client(0, login), self._client(1, login), b"/registry/key"
        yield Way("put", partial(leader.put, key, _VALUE), _WRITERS)
        yield Way("put-to-follower", partial(follower.put, key, _VALUE), {**_LEADER, "n2": "that follower"})
        yield Way("read", partial(leader.range, key), _LEADER)
        revision = leader.put(key, _VALUE).header.revision
        with follower.watch(None) as events:
            events.watch_key(key, prev_kv=True, start_revision=revision + 1)

            def update() -> None:
                nonlocal revision
                revision = leader.txn(_update_request(key, revision)).header.revision
                assert next(events).events[0].kv.mod_revision == revision

            yield Way("update", update, {**_LEADER, "n2": "the watching follower"})

    def _sql_ways(self, credentials: str) -> Iterator[Way]:
        roles = {CLIENT: "driver", **_LEADER}
        with closing(self._connect(credentials, consistency="local")) as connection:
            execute, numbers = connection.execute, count()
            yield Way("insert", partial(execute, "INSERT INTO one (b) VALUES (?)", ("some text",)), roles)
            yield Way("select", lambda: execute("SELECT balance FROM account WHERE id = ?", (1,)).fetchall(), roles)

            def transfer() -> None:
                execute("BEGIN IMMEDIATE")
                execute("SELECT balance FROM account WHERE id = ?", (1,)).fetchall()
                for account in (1, 2):
                    execute("UPDATE account SET balance = ? WHERE id = ?", (next(numbers), account))
                execute("COMMIT")

            yield Way("transaction", transfer, roles)

    def _django_blocks(self) -> Iterator[Way]:
        with closing(dqlite_py.connect(f"dqlite://{self._addresses[1]}/calls", autocommit=True)) as connection:
            connection.session.policy = connection.session.policy._replace(advances_snapshots=True)

            def block() -> None:
                for text in ("BEGIN", *["SELECT balance FROM account"] * 4, "COMMIT"):
                    connection.execute(text).fetchall()

            yield Way("django-block", block, {CLIENT: "driver", "n2": "that follower"})

    def _batched_updates(self) -> Iterator[Way]:
        prefix = b"/registry/pods/"
        revisions = {prefix + b"%d" % number: 0 for number in range(_BATCH_REQUESTS)}
        with (
            closing(BatchClient(self._addresses[1], "/etcdserverpb.KV/Txn")) as client,
            self._client(2, None).watch(None) as events,
        ):
            events.watch_key(prefix, range_end=prefix_end(prefix), prev_kv=True)

            def update() -> None:
                client.send(_update_request(key, revision) for key, revision in revisions.items())
                for key, response in zip(revisions, map(rpc.TxnResponse.FromString, client.receive()), strict=True):
                    assert response.succeeded
                    revisions[key] = response.header.revision
                while next(events).events[-1].kv.mod_revision < max(revisions.values()):
                    pass

            roles = {**_LEADER, "n2": "the forwarding follower", "n3": "the watching follower"}
            yield Way("further-update", update, roles, _BATCH_REQUESTS)

    def _batched_inserts(self) -> Iterator[Way]:
        statement, numbers = _statement("INSERT INTO one (b) VALUES (?)", sql.Value(text="some text")), count(1)
        request = partial(sql.ExecuteRequest, database="calls", statements=[statement], connection=sql.Connection())
        with closing(BatchClient(self._addresses[0], "/dqlite.v1.SQL/Execute")) as client:
            client.send([request()])
            version = sql.ExecuteResponse.FromString(client.receive()[0]).version

            def insert() -> None:
                number = next(numbers)
                keys = (f"{version}:seq:{driver:032x}:{number:016x}" for driver in range(_BATCH_REQUESTS))
                client.send(request(idempotency_key=key) for key in keys)
                assert all(sql.ExecuteResponse.FromString(response).results for response in client.receive())

            yield Way("further-insert", insert, _LEADER, _BATCH_REQUESTS)

    def _concurrent_selects(self) -> Iterator[Way]:
        statement = _statement("SELECT balance FROM account WHERE id = ?", sql.Value(integer=1))
        with ExitStack() as stack:
            clients = [
                stack.enter_context(closing(BatchClient(self._addresses[0], "/dqlite.v1.SQL/Read")))
                for _ in range(_BATCH_REQUESTS)
            ]

            def select(request: sql.QueryRequest) -> None:
                for client in clients:
                    client.send([request])
                for client in clients:
                    assert not sql.QueryResponse.FromString(client.receive()[0]).HasField("error")

            for level in ("local", "linearizable"):
                query = sql.QueryRequest(
                    database="calls", statement=statement, consistency=level.upper(), packs_rows=True
                )
                yield Way(f"further-{level}-select", partial(select, query), _LEADER, _BATCH_REQUESTS)

    def repeat(self, way: Way) -> Iterator[dict[str, CallTrace]]:
        """Send a request endlessly, after a warm-up, and yield the trace of each role."""
        for _ in range(_WARM_UP_REQUESTS):
            self.recorder.record(way.request)
        while True:
            traces = self.recorder.record(way.request, way.roles)
            yield {
                role: traces.get(member, CallTrace()).per_request(way.concurrent_requests)
                for member, role in way.roles.items()
            }


@contextmanager
def traced_cluster() -> Iterator[TracedCluster]:
    """Run a cluster whose calls can be recorded."""
    recorder = CallRecorder()
    with recorder.installed(), ExitStack() as stack:
        yield TracedCluster(stack, recorder)


def median_traces(site: TracedCluster, repetitions: int) -> Iterator[tuple[str, str, CallTrace]]:
    """Yield the name of each kind of request, the role of a member, and its trace of median length."""
    for way in site.ways():
        repeated = list(islice(site.repeat(way), repetitions))
        for role in way.roles.values():
            ordered = sorted((traces[role] for traces in repeated), key=lambda trace: len(trace.calls))
            yield way.name, role, ordered[(repetitions - 1) // 2]


def format_table(traces: list[tuple[str, str, CallTrace]]) -> str:
    lines = ["| way | who | calls | statements | handoffs | files | jumps |", "|---|---|---|---|---|---|---|"]
    for name, who, way in traces:
        counts = len(way.calls), way.statements, way.handoffs, way.files, way.jumps
        lines.append(f"| {name} | {who} | {' | '.join(map(str, counts))} |")
    return "\n".join(lines)


def format_call_tree(way: CallTrace) -> str:
    """Format the calls in order, indented by depth. Each thread starts again at the margin."""
    return "\n".join(f"{'  ' * depth}{name}  [{file}]" for depth, file, name in way.calls)


def call_report(way: str = "", repetitions: int = REPETITIONS) -> str:
    """Return the table of all traces, preceded by the call tree of the request named ``way``."""
    with traced_cluster() as site:
        traces = list(median_traces(site, repetitions))
    traces.append(("start", "a lone member", site.start))
    traces += [("join", "the joining member", site.join["n3"]), ("join", "leader", site.join["n1"])]
    trees = [
        f"# {name}, {who}: {len(calls.calls)} calls\n{format_call_tree(calls)}\n"
        for name, who, calls in traces
        if name == way
    ]
    return "\n".join([*trees, format_table(traces)])
