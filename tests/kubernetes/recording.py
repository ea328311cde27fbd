"""``python -m tests.kubernetes.recording``: regenerate ``calls.jsonl``.

A proxy records the calls between an API server and the real etcd during a tiny workload. The calls
for a few keys are selected, so that every kind of call is included. They are then replayed in order
on a new etcd, whose responses go into the file.
"""

from __future__ import annotations

import asyncio
import tempfile
import threading
from collections import Counter
from collections.abc import AsyncIterator, Hashable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.etcd_client import CHANNEL_OPTIONS
from tests.kit.pki import Authority
from tests.kit.ports import free_ports
from tests.kit.processes import Cluster, ServerProcess
from tests.kubernetes.__main__ import say
from tests.kubernetes.asking import MERGE
from tests.kubernetes.datastore import newest_etcd, real_etcd
from tests.kubernetes.day import (
    DEFAULT,
    STEPS,
    Day,
    Size,
    config_map,
    doubled,
    killed,
    replaced,
    restarted,
    spread,
    upgraded,
)
from tests.kubernetes.plane import Plane
from tests.kubernetes.programs import programs
from tests.kubernetes.recorded import FILE, WATCH, Again, Call, joined, types

TINY = Size(2, 4, 4, 2, 16, 3, 1, 20, 2, 4, page=7)
LEFT_OUT = (upgraded, doubled, restarted, killed, replaced)
ANY_PINGS = ("grpc.http2.max_ping_strikes", 0)  # an API server pings twice a minute
COMPACT = "--etcd-compaction-interval=30s"
CHANGES = 40
RECORDED = ("KV", "Lease", "Watch")  # Status describes a server, not its data
PER_KIND = 2  # calls selected, each with the history of its key
UNDER_A_PREFIX = 2  # keys selected for a range read or watch
TOLD = 3  # writes per key for a watch: create, update, delete
VALUE_BYTES = 24  # values are truncated, since their content is irrelevant
LEASE_S = 3600  # no lease may expire during a replay on a busy machine


class Recorder(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    """A gRPC proxy that forwards every call unchanged and records it."""

    def __init__(self, target: ServerProcess) -> None:
        self._target = target
        self._channel: Any = None
        self.calls: list[Call] = []  # in the order of their responses

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        method = details.method.removeprefix("/etcdserverpb.")

        async def forward(
            requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext[bytes, bytes]
        ) -> AsyncIterator[bytes]:
            if self._channel is None:  # the channel must be created on the serving loop
                assert self._target.credentials is not None
                self._channel = grpc.aio.secure_channel(
                    self._target.address.client, self._target.credentials, options=CHANNEL_OPTIONS
                )
            sent: list[bytes] = []
            got: list[bytes] = []

            async def noted() -> AsyncIterator[bytes]:
                async for request in requests:
                    sent.append(request)
                    if method == WATCH:
                        self._note_watch(request)
                    yield request

            try:
                async for answer in self._channel.stream_stream(details.method)(noted()):
                    got.append(answer)
                    yield answer
                self._note(method, sent, got)
            except grpc.aio.AioRpcError as error:
                self._note(method, sent, got)
                await context.abort(error.code(), error.details() or "")

        return grpc.stream_stream_rpc_method_handler(forward)

    def _note_watch(self, sent: bytes) -> None:
        request = rpc.WatchRequest.FromString(sent)
        if request.HasField("create_request"):
            self.calls.append(Call(WATCH, request.create_request))

    def _note(self, method: str, sent: Sequence[bytes], got: Sequence[bytes]) -> None:
        if method.split("/")[0] in RECORDED and method != WATCH and sent:
            ask, answer = types(method)
            told = joined(answer.FromString(one) for one in got) if got else None
            self.calls.append(Call(method, ask.FromString(sent[0]), told))


@contextmanager
def recording(target: ServerProcess) -> Iterator[tuple[str, Recorder]]:
    """Run a recording proxy for ``target``; yield its address and the recorder."""
    recorder = Recorder(target)
    address = f"127.0.0.1:{next(free_ports())}"
    ended: Future[None] = Future()

    async def serve() -> None:
        server = grpc.aio.server(options=[*CHANNEL_OPTIONS, ANY_PINGS])
        server.add_generic_rpc_handlers((recorder,))
        server.add_insecure_port(address)
        await server.start()
        await asyncio.wrap_future(ended)
        await server.stop(1.0)

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        yield address, recorder
    finally:
        ended.set_result(None)
        thread.join()


# --- extra steps for the recording ----------------------------------------------------------------
def contended(day: Day) -> None:
    """Patch one object concurrently, so that most transactions fail their comparison."""
    path = f"{DEFAULT}/configmaps"
    day.call("POST", path, config_map("contended"))
    spread(lambda number: day.call("PATCH", f"{path}/contended", _entry(number), MERGE), CHANGES)


def _entry(number: int) -> dict[str, object]:
    return {"data": {f"k{number}": "v"}}


def looked_back(day: Day) -> None:
    """List at a revision from before the API server's start, which is not in its cache."""
    path = f"{DEFAULT}/configmaps"
    former = day.api.get(path)["metadata"]["resourceVersion"]
    day.call("POST", path, config_map("later"))
    day.plane.end(0)
    day.plane.serve(0)
    exactly = f"{path}?limit=2&resourceVersion={former}&resourceVersionMatch=Exact"
    page = day.api.get(exactly)
    day.api.get(f"{path}?limit=2&continue={page['metadata']['continue']}")


# --- selecting representative calls ---------------------------------------------------------------
def kind(call: Call) -> Hashable:
    """Return a signature that is equal for calls that differ only in keys, values and numbers."""
    answer, told = call.answer, None
    if answer is not None:
        found = getattr(answer, "range_response", answer)
        told = tuple(bool(getattr(found, name, None)) for name in ("succeeded", "more", "kvs"))
    return call.method, _shape(call.request), told


def _shape(message: Any) -> Hashable:
    found: list[Hashable] = []
    for described, value in message.ListFields():
        if described.type == described.TYPE_MESSAGE:
            ones = value if described.is_repeated else [value]
            found.append((described.name, tuple(_shape(one) for one in ones)))
        elif described.type in (described.TYPE_ENUM, described.TYPE_BOOL):
            found.append((described.name, value))
        else:
            found.append((described.name, None))
    return tuple(found)


def reduced(calls: Sequence[Call]) -> list[Call]:
    """Return a few calls of each kind, and all earlier writes to their keys."""
    seen: Counter[Hashable] = Counter()
    wanted: set[int] = set()
    writes: dict[bytes, list[int]] = {}
    granted = {call.answer.ID: at for at, call in enumerate(calls) if _grants(call)}
    for at, call in enumerate(calls):
        if isinstance(call.request, rpc.TxnRequest) and call.answer and call.answer.succeeded:
            writes.setdefault(call.request.compare[0].key, []).append(at)
    for at, call in enumerate(calls):
        what = kind(call)
        seen[what] += 1
        if seen[what] <= PER_KIND:
            wanted.add(at)
            for key in _keys(call.request, writes):
                # A watch needs the writes that follow it; other calls need the earlier ones.
                before = [one for one in writes[key] if one <= at]
                wanted.update(writes[key][:TOLD] if call.method == WATCH else before)
    for at in sorted(wanted):
        if isinstance(calls[at].request, rpc.TxnRequest):
            for op in calls[at].request.success:
                if op.request_put.lease:
                    wanted.add(granted[op.request_put.lease])
    return [_shortened(calls[at]) for at in sorted(wanted)]


def _grants(call: Call) -> bool:
    return isinstance(call.request, rpc.LeaseGrantRequest) and call.answer is not None


def _keys(request: Any, written: dict[bytes, list[int]]) -> list[bytes]:
    """Return the written keys that a request touches; for a range, only the first few."""
    if isinstance(request, rpc.TxnRequest):
        return [key for key in (request.compare[0].key,) if key in written]
    if not isinstance(request, rpc.RangeRequest | rpc.WatchCreateRequest):
        return []
    if not request.range_end:
        return [key for key in (request.key,) if key in written]
    within = [key for key in written if request.key <= key < request.range_end]
    return within[:UNDER_A_PREFIX]


def _shortened(call: Call) -> Call:
    if isinstance(call.request, rpc.LeaseGrantRequest):
        call.request.TTL = LEASE_S
    if isinstance(call.request, rpc.TxnRequest):
        for op in call.request.success:
            if op.HasField("request_put"):
                op.request_put.value = op.request_put.value[:VALUE_BYTES]
    return call


def main() -> None:
    found = programs(0, say)
    etcd = newest_etcd(build=True)
    steps = {title: step for title, step in STEPS.items() if step not in LEFT_OUT}
    steps |= {"one object changed from all sides": contended, "looked back": looked_back}
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        store = real_etcd(etcd, Authority(scratch / "certificates"), scratch)
        with store.cluster:
            store.cluster.start()
            with recording(store.cluster.members[0]) as (address, recorder):
                flags = [f"--etcd-servers=http://{address}", COMPACT]
                with Plane(found, flags, scratch / "plane") as plane:
                    Day(plane, store, TINY, say).live(steps)
    with Cluster(etcd, 1) as alone:
        alone.start()
        calls = Again(alone.endpoints[0]).ask(reduced(recorder.calls))
    FILE.write_text("".join(f"{call.line()}\n" for call in calls))
    say(f"{len(calls)} of {len(recorder.calls)} calls are in {FILE.name}")


if __name__ == "__main__":
    main()
