"""The fuzzer's client for one of the two servers, and the state observed in its responses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import Message

from dqlite_py.pb import election_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS, RpcFailed, to_rpc_failed
from tests.interop.differential.methods import METHODS
from tests.interop.differential.steps import Step, build_message

TIMEOUT_S = 15.0
BLOCKING_TIMEOUT_S = 0.4  # for calls that may block on another client
# These calls choose a lease ID if it is given as 0.
LEASE_CHOOSING_CALLS = frozenset({"LeaseGrant", "Lock", "Campaign", "Proclaim"})
BLOCKING_CALLS = frozenset({"Lock", "Campaign"})
NO_LEASE = 4_242_424_242  # stands for a lease that was not granted
NO_TOKEN = "none.0"
GO_DEADLINE_ERROR = ("UNKNOWN", "context deadline exceeded")

CallResult = Message | RpcFailed


@dataclass
class ObservedState:
    """The state that one server's responses have revealed during the current sequence."""

    base: int = 0
    now: int = 0
    leases: list[int] = field(default_factory=list)
    tokens: dict[str, str] = field(default_factory=dict)
    won: list[Message] = field(default_factory=list)
    member_id: int = 0
    auth_revision: int = 0
    has_chosen_lease: bool = False  # a lease may have an id that the server chose

    def resolve(self, text: str) -> Any:
        """Return the concrete value of a symbolic value on this server."""
        if text.startswith(("base", "now")):
            name = "base" if text.startswith("base") else "now"
            return getattr(self, name) + int(text[len(name) :] or 0)
        if text.startswith("lease"):
            number = int(text[5:])
            return self.leases[number] if number < len(self.leases) else NO_LEASE
        if text.startswith("won"):
            number = int(text[3:])
            return self.won[number] if number < len(self.won) else election_pb2.LeaderKey()
        if text == "member":
            return self.member_id
        raise ValueError(text)

    def record(self, step: Step, request: Any, response: CallResult) -> None:
        """Update the observed state from a response."""
        if step.do in LEASE_CHOOSING_CALLS:
            self.has_chosen_lease = self.has_chosen_lease or 0 in (
                getattr(request, "ID", 1),
                getattr(getattr(request, "leader", request), "lease", 1),
            )
        if isinstance(response, RpcFailed):
            return
        header = getattr(response, "header", None)
        if header is not None:
            self.now = max(self.now, header.revision)
        if step.do == "LeaseGrant" and request.ID == 0:
            self.leases.append(response.ID)
        elif step.do == "Lock" and request.lease == 0:
            self.leases.append(int(response.key.rpartition(b"/")[2], 16))
        elif step.do == "Authenticate":
            self.tokens[request.name] = response.token
        elif step.do == "Campaign":
            self.won.append(response.leader)
            if request.lease == 0:
                self.leases.append(response.leader.lease)


class Side:
    """A client for the members at ``addresses`` (host:port). Each sequence resets ``observed``.

    If ``streams_ranges`` is false, the server has no RangeStream and Range is used instead.
    ``leader`` is the index of the last known leader.
    """

    def __init__(self, name: str, addresses: list[str], *, streams_ranges: bool) -> None:
        self.name = name
        self.streams_ranges = streams_ranges
        self.observed = ObservedState()
        self.leader = 0
        self._channels = [grpc.insecure_channel(address, options=CHANNEL_OPTIONS) for address in addresses]

    def __len__(self) -> int:
        return len(self._channels)

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def begin(self, step: Step) -> Callable[[], CallResult]:
        """Send a step's request, and return a one-shot function that waits for the response."""
        method = step.method
        request = build_message(method.request, step.message, self.observed.resolve)
        data = step.request(self.observed.resolve)
        collect = self._send(step, data)

        def finish() -> CallResult:
            try:
                response: CallResult = method.response.FromString(collect())
            except grpc.RpcError as error:
                response = _refusal(error)
            self.observed.record(step, request, response)
            return response

        return finish

    def _send(self, step: Step, data: bytes) -> Callable[[], bytes]:
        channel = self.channel(self.leader if step.do == "MoveLeader" else step.at)
        metadata = self.metadata(step)
        if step.do == "LeaseKeepAlive":
            stream = channel.stream_stream(step.method.path)
            call = stream(iter([data]), timeout=TIMEOUT_S, metadata=metadata)
            return lambda: _only(list(call))
        if step.do == "RangeStream":
            return self._send_range(channel, data, metadata)
        timeout_s = BLOCKING_TIMEOUT_S if self._may_block(step) else TIMEOUT_S
        path = step.method.path
        future = channel.unary_unary(path).future(data, timeout=timeout_s, metadata=metadata)
        return lambda: bytes(future.result())

    def _may_block(self, step: Step) -> bool:
        """Return whether the step requests a lock or a leadership that may have a holder."""
        if step.do not in BLOCKING_CALLS:
            return False
        name = build_message(step.method.request, step.message, self.observed.resolve).name
        holders = rpc.RangeRequest(key=name + b"/", range_end=name + b"0", count_only=True)
        try:
            return bool(self.call("Range", holders, self.leader).count)
        except RpcFailed:  # for example, because authentication is enabled
            return True

    def _send_range(self, channel: grpc.Channel, data: bytes, metadata: list[tuple[str, str]]) -> Callable[[], bytes]:
        """Request a streamed range if the server supports it, and concatenate the chunks."""
        if not self.streams_ranges:
            path = METHODS["Range"].path
            future = channel.unary_unary(path).future(data, timeout=TIMEOUT_S, metadata=metadata)

            def whole() -> bytes:
                response = rpc.RangeResponse.FromString(future.result())
                return rpc.RangeStreamResponse(range_response=response).SerializeToString()

            return whole
        stream = channel.unary_stream(METHODS["RangeStream"].path)
        return lambda: b"".join(stream(data, timeout=TIMEOUT_S, metadata=metadata))

    def channel(self, at: int) -> grpc.Channel:
        """Return the channel to member ``at``, modulo the number of members."""
        return self._channels[at % len(self._channels)]

    def metadata(self, step: Step) -> list[tuple[str, str]]:
        """Return the metadata of a step's call."""
        found = list(step.metadata.items())
        if step.user:
            found.append(("token", self.observed.tokens.get(step.user, NO_TOKEN)))
        return found

    def call(self, method: str, request: Message, at: int = 0, token: str = "") -> Any:
        """Make a call for the harness itself, outside of a sequence. Raises ``Refused``."""
        about = METHODS[method]
        metadata = [("token", token)] if token else []
        try:
            data = self.channel(at).unary_unary(about.path)(
                request.SerializeToString(), timeout=TIMEOUT_S, metadata=metadata
            )
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        return about.response.FromString(data)

    def refresh_leader(self, token: str = "") -> None:
        """Update the member ID and the index of the leader from Status calls."""
        statuses = [self.call("Status", rpc.StatusRequest(), at, token) for at in range(len(self))]
        ids = [status.header.member_id for status in statuses]
        self.observed.member_id = ids[0]
        if statuses[0].leader in ids:
            self.leader = ids.index(statuses[0].leader)

    def revision(self, at: int = 0, token: str = "") -> int:
        """Return the revision as a linearizable read through one member sees it."""
        request = rpc.RangeRequest(key=b"\0", count_only=True)
        return int(self.call("Range", request, at, token).header.revision)


def _refusal(error: grpc.RpcError) -> RpcFailed:
    """Translate a gRPC error, mapping all forms of a timeout to DEADLINE_EXCEEDED.

    A Go server may report the deadline before the client does. It may also report a cancellation,
    although no client cancels before its deadline.
    """
    found = to_rpc_failed(error)
    is_late = (found.code, found.text) == GO_DEADLINE_ERROR or found.code == "CANCELLED"
    return RpcFailed("DEADLINE_EXCEEDED", "") if is_late else found


def _only(answers: list[bytes]) -> bytes:
    assert len(answers) == 1, answers
    return answers[0]
