"""Replay of the datastore calls of kube-apiserver, recorded with etcd in ``calls.jsonl``.

Replayed in order on a new server, the calls must get the same responses, because revisions count
writes. Lease ids differ between servers, and are matched by the order of their grants.
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import text_format
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS, Stream, to_rpc_failed

FILE = Path(__file__).parent / "calls.jsonl"
TIMEOUT_S = 60.0
WATCH = "Watch/Watch"
SERVICES = rpc.DESCRIPTOR.services_by_name


@dataclass
class RecordedCall:
    """One recorded call: its method (such as KV/Txn), request, and response or error.

    A streamed response is merged into one message, because servers may split it differently.
    """

    method: str
    request: Any
    response: Any = None
    error: str = ""

    def line(self) -> str:
        """Return the call as a line of ``calls.jsonl``."""
        answer = None if self.response is None else _text(self.response)
        return json.dumps([self.method, _text(self.request), answer, self.error])


def read_recorded_calls() -> list[RecordedCall]:
    """Return the calls recorded in ``calls.jsonl``."""
    found = []
    for line in FILE.read_text().splitlines():
        method, request, answer, error = json.loads(line)
        request_type, response_type = types(method)
        response = None if answer is None else text_format.Parse(answer, response_type())
        found.append(RecordedCall(method, text_format.Parse(request, request_type()), response, error))
    return found


def types(method: str) -> tuple[Any, Any]:
    """Return the types of a method's request and response."""
    if method == WATCH:  # a request creates one watcher, and the response has its events
        return rpc.WatchCreateRequest, rpc.WatchResponse
    service, name = method.split("/")
    described = SERVICES[service].methods_by_name[name]
    return GetMessageClass(described.input_type), GetMessageClass(described.output_type)


def _text(message: Any) -> str:
    return text_format.MessageToString(message, as_one_line=True)


class Replayer:
    """Replays recorded calls on a server, translating revisions and lease ids."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._former = [0]  # recorded revisions; the next list has this server's
        self._here = [1]
        self._granted: dict[int, int] = {}  # recorded lease id -> grant number
        self._ids: dict[int, int] = {}  # this server's lease id -> grant number
        self._watches: list[tuple[RecordedCall, Stream]] = []

    def replay(self, calls: Sequence[RecordedCall]) -> list[RecordedCall]:
        """Return the calls with this server's responses, and with leases as grant numbers."""
        with self._channel, ExitStack() as watching:
            found = [self._one(call, watching) for call in calls]
            # A watch from the next revision gets no progress notification until that revision
            # exists.
            merge_parts(self._stub("KV/Put")(iter([rpc.PutRequest(key=b"end")]), timeout=TIMEOUT_S))
            for call, stream in self._watches:
                call.response = self._clean(_events(stream))
        return found

    def _one(self, call: RecordedCall, watching: ExitStack) -> RecordedCall:
        made = RecordedCall(call.method, _copy(call.request))
        self._translate(made.request)
        request = _copy(made.request)
        ids = {number: one for one, number in self._ids.items()}
        for part in _parts(request):
            if getattr(part, "lease", 0):
                part.lease = ids[part.lease]
        if call.method == WATCH:
            stream = watching.enter_context(Stream(self._stub(call.method), TIMEOUT_S, ""))
            stream.send(rpc.WatchRequest(create_request=request))
            assert next(stream).created
            self._watches.append((made, stream))
            return made
        try:
            parts = self._stub(call.method)(iter([request]), timeout=TIMEOUT_S)
            made.response = merge_parts(parts)
        except grpc.RpcError as error:
            refused = to_rpc_failed(error)
            made.error = f"{refused.code}: {refused.text}"
            return made
        if call.response is not None:
            self._learn(made.response, call.response)
        self._clean(made.response)
        return made

    def _stub(self, method: str) -> Any:
        # Unary and streaming calls are the same on the wire.
        return self._channel.stream_stream(
            f"/etcdserverpb.{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=types(method)[1].FromString,
        )

    def _learn(self, answer: Any, former: Any) -> None:
        """Map the revision or lease id of a recorded response to that of this server."""
        if isinstance(answer, rpc.LeaseGrantResponse):
            number = len(self._ids) + 1
            self._granted[former.ID], self._ids[answer.ID] = number, number
        elif not isinstance(answer, rpc.RangeStreamResponse):
            revision = former.header.revision
            if revision > self._former[-1]:
                self._former.append(revision)
                self._here.append(answer.header.revision)

    def _revision(self, former: int) -> int:
        """Return this server's revision that corresponds to a recorded one."""
        return self._here[bisect.bisect_right(self._former, former) - 1]

    def _translate(self, request: Any) -> None:
        for part in _parts(request):
            if isinstance(part, rpc.Compare) and part.mod_revision:
                part.mod_revision = self._revision(part.mod_revision)
            elif isinstance(part, rpc.PutRequest) and part.lease:
                part.lease = self._granted[part.lease]
            elif isinstance(part, rpc.WatchCreateRequest) and part.start_revision:
                part.start_revision = self._revision(part.start_revision - 1) + 1
            elif isinstance(part, rpc.RangeRequest | rpc.CompactionRequest) and part.revision:
                part.revision = self._revision(part.revision)

    def _clean(self, answer: Any) -> Any:
        """Normalize a response by removing server-specific ids and the term."""
        for part in _parts(answer):
            if isinstance(part, rpc.ResponseHeader):
                part.cluster_id = part.member_id = part.raft_term = 0
            elif isinstance(part, rpc.LeaseGrantResponse):
                part.ID = self._ids[part.ID]
            elif getattr(part, "lease", 0):
                part.lease = self._ids[part.lease]
        return answer


def merge_parts(parts: Iterable[Any]) -> Any:
    """Merge the parts of a streamed response into one message."""
    first, *others = parts
    for part in others:
        first.MergeFrom(part)
    return first


def _events(stream: Stream) -> Any:
    """Return all events up to now in one message."""
    stream.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
    found = rpc.WatchResponse()
    for response in stream:
        found.events.extend(response.events)
        found.canceled = response.canceled
        found.compact_revision = response.compact_revision
        if response.canceled or response.watch_id == -1:
            return found
    raise AssertionError("the stream ended")


def _copy(message: Any) -> Any:
    made = type(message)()
    made.CopyFrom(message)
    return made


def _parts(message: Any) -> Iterator[Any]:
    """Yield a message and, recursively, all messages nested in it."""
    yield message
    for described, value in message.ListFields():
        if described.type == described.TYPE_MESSAGE:
            for one in value if described.is_repeated else [value]:
                yield from _parts(one)
