"""``python -m bench calls``: the number of Python function calls that each kind of request needs.

Three members run in this process, and a profile hook records every call of a product function
between a request and its response. The repetition with the fewest calls is reported, to exclude
timers and heartbeats as far as possible. A jump is a call from one file into another. ``--way put``
prints the calls of one request, indented by depth.
"""

from __future__ import annotations

import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

import grpc

import dqlite_py
from dqlite_py.pb import rpc_pb2

PRODUCT: Final = "/dqlite_py/"
GENERATED: Final = "/dqlite_py/pb/"
REPETITIONS: Final = 40
PAUSE_S: Final = 0.03  # between repetitions, so that leftover work does not count for the next one
START_S: Final = 60.0
CLIENT: Final = "client"


@dataclass
class CallTrace:
    """The calls that one member, or the client, made for one request."""

    calls: list[tuple[int, str, str]] = field(default_factory=list)  # depth, file, function
    jumps: int = 0

    @property
    def files(self) -> int:
        return len({file for _, file, _ in self.calls})


class CallRecorder:
    """Records the product's function calls on all threads started while it is installed."""

    def __init__(self, repetitions: int) -> None:
        self._repetitions = repetitions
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
        try:
            yield
        finally:
            threading.setprofile(None)
            threading.Thread.start = start  # type: ignore[method-assign]

    def _on_profile_event(self, frame: FrameType, event: str, _argument: Any) -> None:
        ways = self._traces
        if ways is None or event != "call":
            return
        file = frame.f_code.co_filename
        if PRODUCT not in file or GENERATED in file:
            return
        member = vars(threading.current_thread()).get("member", CLIENT).removesuffix("-member")
        way = ways.setdefault(member, CallTrace())
        depth, caller = _depth(frame)
        way.calls.append((depth, _relative_path(file), frame.f_code.co_qualname))
        way.jumps += caller != file

    def record(self, request: Callable[[], object]) -> dict[str, CallTrace]:
        """Run ``request`` and return the calls of each member and of the client on this thread."""
        traces: dict[str, CallTrace] = {}
        self._traces = traces
        sys.setprofile(self._on_profile_event)
        try:
            request()
        finally:
            sys.setprofile(None)
            self._traces = None
        return traces

    def shortest_traces(self, request: Callable[[], object]) -> dict[str, CallTrace]:
        """Repeat ``request`` and return the shortest trace of each member."""
        best: dict[str, CallTrace] = {}
        for _ in range(self._repetitions):
            time.sleep(PAUSE_S)
            for member, way in self.record(request).items():
                if member not in best or len(way.calls) < len(best[member].calls):
                    best[member] = way
        return best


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


def free_urls(count: int) -> list[str]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [f"http://127.0.0.1:{one.getsockname()[1]}" for one in sockets]


class TracedCluster:
    """Three members in this process, with methods that trace one kind of request each."""

    def __init__(self, stack: ExitStack, recorder: CallRecorder) -> None:
        self.recorder = recorder
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        urls = free_urls(6)
        self.clients, peers = urls[:3], urls[3:]
        nodes = [
            dqlite_py.Node(
                f"{folder}/{name}",
                name=name,
                listen_client_urls=client,
                listen_peer_urls=peer,
                server="" if name == "n1" else urls[0],
                token="secret",
                flags={"cluster-init": True} if name == "n1" else {},
            )
            for name, client, peer in zip(("n1", "n2", "n3"), self.clients, peers, strict=True)
        ]
        self.start = recorder.record(lambda: self._started(stack, nodes[0]))["n1"]
        self._started(stack, nodes[1])
        self.join = recorder.record(lambda: self._started(stack, nodes[2]))
        self.channels = [
            stack.enter_context(grpc.insecure_channel(url.removeprefix("http://"))) for url in self.clients
        ]
        time.sleep(1.0)

    @staticmethod
    def _started(stack: ExitStack, node: dqlite_py.Node) -> None:
        stack.enter_context(node)
        if not node.ready(START_S):
            raise TimeoutError("a member is not ready")

    def put(self, member: int) -> dict[str, CallTrace]:
        """Trace a put to the member with this index; member 0 is the leader."""
        put = self.channels[member].unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc_pb2.PutRequest.SerializeToString,
            response_deserializer=rpc_pb2.PutResponse.FromString,
        )
        request = rpc_pb2.PutRequest(key=b"/registry/key", value=b"v" * 256)
        return self.recorder.shortest_traces(lambda: put(request))

    def txn(self) -> dict[str, CallTrace]:
        """Trace the transaction with which kube-apiserver updates a key."""
        txn = self.channels[0].unary_unary(
            "/etcdserverpb.KV/Txn",
            request_serializer=rpc_pb2.TxnRequest.SerializeToString,
            response_deserializer=rpc_pb2.TxnResponse.FromString,
        )
        revision = 0

        def update() -> None:
            nonlocal revision
            key = b"/registry/pods/one"
            request = rpc_pb2.TxnRequest(
                compare=[rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.MOD, mod_revision=revision)],
                success=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=b"v" * 256))],
                failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key))],
            )
            response = txn(request)
            assert response.succeeded
            revision = response.header.revision

        return self.recorder.shortest_traces(update)

    def read(self) -> dict[str, CallTrace]:
        """Trace a linearizable read of one key."""
        read = self.channels[0].unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=rpc_pb2.RangeRequest.SerializeToString,
            response_deserializer=rpc_pb2.RangeResponse.FromString,
        )
        request = rpc_pb2.RangeRequest(key=b"/registry/key")
        return self.recorder.shortest_traces(lambda: read(request))

    def insert(self) -> dict[str, CallTrace]:
        """Trace an INSERT through the SQL driver."""
        url = self.clients[0].replace("http://", "dqlite://") + "/calls"
        with dqlite_py.connect(url, create=True, autocommit=True) as connection:
            connection.execute("CREATE TABLE one (a INTEGER PRIMARY KEY, b TEXT)")
            return self.recorder.shortest_traces(
                lambda: connection.execute("INSERT INTO one (b) VALUES (?)", ("some text",))
            )

    def event(self) -> dict[str, CallTrace]:
        """Trace a put to the leader together with its watch event on a follower."""
        watch = self.channels[1].stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=rpc_pb2.WatchRequest.SerializeToString,
            response_deserializer=rpc_pb2.WatchResponse.FromString,
        )
        ending = threading.Event()

        def wanted() -> Iterator[rpc_pb2.WatchRequest]:
            yield rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"/registry/key"))
            ending.wait()

        events = watch(wanted())
        next(events)
        put = self.channels[0].unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc_pb2.PutRequest.SerializeToString,
            response_deserializer=rpc_pb2.PutResponse.FromString,
        )
        request = rpc_pb2.PutRequest(key=b"/registry/key", value=b"v" * 256)
        try:
            return self.recorder.shortest_traces(lambda: (put(request), next(events)))
        finally:
            ending.set()
            events.cancel()


def trace_all(site: TracedCluster) -> Iterator[tuple[str, str, CallTrace]]:
    """Yield the name of each traced request, the role of the member, and the trace."""
    put = site.put(0)
    yield "put", "leader", put["n1"]
    yield "put", "a follower", min(put["n2"], put["n3"], key=lambda way: len(way.calls))
    there = site.put(1)
    yield "put-to-follower", "that follower", there["n2"]
    yield "put-to-follower", "leader", there["n1"]
    yield "txn", "leader", site.txn()["n1"]
    yield "read", "leader", site.read()["n1"]
    insert = site.insert()
    yield "insert", "driver", insert[CLIENT]
    yield "insert", "leader", insert["n1"]
    yield "watch-event", "a follower", site.event()["n2"]
    yield "start", "a lone member", site.start
    yield "join", "the joining member", site.join["n3"]
    yield "join", "leader", site.join["n1"]


def format_table(traces: list[tuple[str, str, CallTrace]]) -> str:
    lines = ["| way | who | calls | files | jumps |", "|---|---|---|---|---|"]
    for name, who, way in traces:
        lines.append(f"| {name} | {who} | {len(way.calls)} | {way.files} | {way.jumps} |")
    return "\n".join(lines)


def format_call_tree(way: CallTrace) -> str:
    """Format the calls in order, indented by depth. Each thread starts again at the margin."""
    return "\n".join(f"{'  ' * depth}{name}  [{file}]" for depth, file, name in way.calls)


def call_report(way: str = "", repetitions: int = REPETITIONS) -> str:
    """Return the table of all traces, preceded by the call tree of the request named ``way``."""
    recorder = CallRecorder(repetitions)
    with recorder.installed(), ExitStack() as stack:
        traces = list(trace_all(TracedCluster(stack, recorder)))
    trees = [
        f"# {name}, {who}: {len(calls.calls)} calls\n{format_call_tree(calls)}\n"
        for name, who, calls in traces
        if name == way
    ]
    return "\n".join([*trees, format_table(traces)])
