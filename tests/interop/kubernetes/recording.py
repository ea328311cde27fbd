"""``python -m tests.interop.kubernetes.recording``: regenerate ``calls.jsonl``.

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
from harness.etcd_client import CHANNEL_OPTIONS
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess
from tests.interop.kubernetes.__main__ import say
from tests.interop.kubernetes.api_client import MERGE
from tests.interop.kubernetes.datastore import etcd_datastore, newest_etcd
from tests.interop.kubernetes.local_control_plane import ControlPlane
from tests.interop.kubernetes.programs import programs
from tests.interop.kubernetes.replay import FILE, WATCH, RecordedCall, Replayer, merge_parts, types
from tests.interop.kubernetes.workload import (
    DEFAULT,
    STEPS,
    WorkloadRun,
    WorkloadSize,
    add_api_server,
    config_map,
    kill_leader,
    replace_member,
    restart_api_servers,
    run_parallel,
    upgrade_datastore,
)

TINY = WorkloadSize(2, 4, 4, 2, 16, 3, 1, 20, 2, 4, page=7)
LEFT_OUT = (upgrade_datastore, add_api_server, restart_api_servers, kill_leader, replace_member)
ANY_PINGS = ("grpc.http2.max_ping_strikes", 0)  # an API server pings twice a minute
COMPACT = "--etcd-compaction-interval=30s"
CHANGES = 40
RECORDED = ("KV", "Lease", "Watch")  # Status describes a server, not its data
PER_KIND = 2  # calls selected, each with the history of its key
UNDER_A_PREFIX = 2  # keys selected for a range read or watch
WRITES_PER_WATCHED_KEY = 3  # writes per key for a watch: create, update, delete
VALUE_BYTES = 24  # values are truncated, since their content is irrelevant
LEASE_S = 3600  # no lease may expire during a replay on a busy machine


class Recorder(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    """A gRPC proxy that forwards every call unchanged and records it."""

    def __init__(self, target: ServerProcess) -> None:
        self._target = target
        self._channel: Any = None
        self.calls: list[RecordedCall] = []  # in the order of their responses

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
            self.calls.append(RecordedCall(WATCH, request.create_request))

    def _note(self, method: str, sent: Sequence[bytes], got: Sequence[bytes]) -> None:
        if method.split("/")[0] in RECORDED and method != WATCH and sent:
            request_type, response_type = types(method)
            response = merge_parts(response_type.FromString(one) for one in got) if got else None
            self.calls.append(RecordedCall(method, request_type.FromString(sent[0]), response))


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
def patch_concurrently(day: WorkloadRun) -> None:
    """Patch one object concurrently, so that most transactions fail their comparison."""
    path = f"{DEFAULT}/configmaps"
    day.call("POST", path, config_map("contended"))
    run_parallel(lambda number: day.call("PATCH", f"{path}/contended", _entry(number), MERGE), CHANGES)


def _entry(number: int) -> dict[str, object]:
    return {"data": {f"k{number}": "v"}}


def list_at_old_revision(day: WorkloadRun) -> None:
    """List at a revision from before the API server's start, which is not in its cache."""
    path = f"{DEFAULT}/configmaps"
    former = day.api.get(path)["metadata"]["resourceVersion"]
    day.call("POST", path, config_map("later"))
    day.plane.stop_api_server(0)
    day.plane.start_api_server(0)
    exactly = f"{path}?limit=2&resourceVersion={former}&resourceVersionMatch=Exact"
    page = day.api.get(exactly)
    day.api.get(f"{path}?limit=2&continue={page['metadata']['continue']}")


# --- selecting representative calls ---------------------------------------------------------------
def kind(call: RecordedCall) -> Hashable:
    """Return a signature that is equal for calls that differ only in keys, values and numbers."""
    answer, response_shape = call.response, None
    if answer is not None:
        found = getattr(answer, "range_response", answer)
        response_shape = tuple(bool(getattr(found, name, None)) for name in ("succeeded", "more", "kvs"))
    return call.method, _shape(call.request), response_shape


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


def select_calls(calls: Sequence[RecordedCall]) -> list[RecordedCall]:
    """Return a few calls of each kind, and all earlier writes to their keys."""
    seen: Counter[Hashable] = Counter()
    wanted: set[int] = set()
    writes: dict[bytes, list[int]] = {}
    granted = {call.response.ID: at for at, call in enumerate(calls) if _grants(call)}
    for at, call in enumerate(calls):
        if isinstance(call.request, rpc.TxnRequest) and call.response and call.response.succeeded:
            writes.setdefault(call.request.compare[0].key, []).append(at)
    for at, call in enumerate(calls):
        what = kind(call)
        seen[what] += 1
        if seen[what] <= PER_KIND:
            wanted.add(at)
            for key in _keys(call.request, writes):
                # A watch needs the writes that follow it; other calls need the earlier ones.
                before = [one for one in writes[key] if one <= at]
                wanted.update(writes[key][:WRITES_PER_WATCHED_KEY] if call.method == WATCH else before)
    for at in sorted(wanted):
        if isinstance(calls[at].request, rpc.TxnRequest):
            for op in calls[at].request.success:
                if op.request_put.lease:
                    wanted.add(granted[op.request_put.lease])
    return [_shortened(calls[at]) for at in sorted(wanted)]


def _grants(call: RecordedCall) -> bool:
    return isinstance(call.request, rpc.LeaseGrantRequest) and call.response is not None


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


def _shortened(call: RecordedCall) -> RecordedCall:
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
    steps |= {"one object changed from all sides": patch_concurrently, "looked back": list_at_old_revision}
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        store = etcd_datastore(etcd, Authority(scratch / "certificates"), scratch)
        with store.cluster:
            store.cluster.start()
            with recording(store.cluster.members[0]) as (address, recorder):
                flags = [f"--etcd-servers=http://{address}", COMPACT]
                with ControlPlane(found, flags, scratch / "plane") as plane:
                    WorkloadRun(plane, store, TINY, say).run_steps(steps)
    with Cluster(etcd, 1) as alone:
        alone.start()
        calls = Replayer(alone.endpoints[0]).replay(select_calls(recorder.calls))
    FILE.write_text("".join(f"{call.line()}\n" for call in calls))
    say(f"{len(calls)} of {len(recorder.calls)} calls are in {FILE.name}")


if __name__ == "__main__":
    main()
