"""The fuzzer's client for one of the two servers, and the state observed in its responses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import Message

from dqlite_py.pb import election_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from tests.differential.methods import METHODS
from tests.differential.steps import Step, build
from tests.kit.etcd_client import CHANNEL_OPTIONS, Refused, translated

TIMEOUT_S = 15.0
WAITING_TIMEOUT_S = 0.4  # for calls that may block on another client
# These calls choose a lease ID if it is given as 0.
CHOOSING = frozenset({"LeaseGrant", "Lock", "Campaign", "Proclaim"})
WAITING = frozenset({"Lock", "Campaign"})
NO_LEASE = 4_242_424_242  # stands for a lease that was not granted
NO_TOKEN = "none.0"
GO_TOO_LATE = ("UNKNOWN", "context deadline exceeded")

Answer = Message | Refused


@dataclass
class Known:
    """The state that one server's responses have revealed during the current sequence."""

    base: int = 0
    now: int = 0
    leases: list[int] = field(default_factory=list)
    tokens: dict[str, str] = field(default_factory=dict)
    won: list[Message] = field(default_factory=list)
    member_id: int = 0
    auth_revision: int = 0
    chose: bool = False  # a lease may have an id that the server chose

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

    def learn(self, step: Step, request: Any, answer: Answer) -> None:
        """Update the observed state from a response."""
        if step.do in CHOOSING:
            self.chose = self.chose or 0 in (
                getattr(request, "ID", 1),
                getattr(getattr(request, "leader", request), "lease", 1),
            )
        if isinstance(answer, Refused):
            return
        header = getattr(answer, "header", None)
        if header is not None:
            self.now = max(self.now, header.revision)
        if step.do == "LeaseGrant" and request.ID == 0:
            self.leases.append(answer.ID)
        elif step.do == "Lock" and request.lease == 0:
            self.leases.append(int(answer.key.rpartition(b"/")[2], 16))
        elif step.do == "Authenticate":
            self.tokens[request.name] = answer.token
        elif step.do == "Campaign":
            self.won.append(answer.leader)
            if request.lease == 0:
                self.leases.append(answer.leader.lease)


class Side:
    """A client for the members at ``addresses`` (host:port). Each sequence resets ``observed``.

    If ``streams_ranges`` is false, the server has no RangeStream and Range is used instead.
    ``leader`` is the index of the last known leader.
    """

    def __init__(self, name: str, addresses: list[str], *, streams_ranges: bool) -> None:
        self.name = name
        self.streams_ranges = streams_ranges
        self.known = Known()
        self.leader = 0
        self._channels = [
            grpc.insecure_channel(address, options=CHANNEL_OPTIONS) for address in addresses
        ]

    def __len__(self) -> int:
        return len(self._channels)

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def begin(self, step: Step) -> Callable[[], Answer]:
        """Send a step's request, and return a one-shot function that waits for the response."""
        method = step.method
        request = build(method.request, step.message, self.known.resolve)
        data = step.request(self.known.resolve)
        collect = self._send(step, data)

        def finish() -> Answer:
            try:
                answer: Answer = method.response.FromString(collect())
            except grpc.RpcError as error:
                answer = _refusal(error)
            self.known.learn(step, request, answer)
            return answer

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
        timeout_s = WAITING_TIMEOUT_S if step.do in WAITING else TIMEOUT_S
        path = step.method.path
        future = channel.unary_unary(path).future(data, timeout=timeout_s, metadata=metadata)
        return lambda: bytes(future.result())

    def _send_range(
        self, channel: grpc.Channel, data: bytes, metadata: list[tuple[str, str]]
    ) -> Callable[[], bytes]:
        """Request a streamed range if the server supports it, and concatenate the chunks."""
        if not self.streams_ranges:
            path = METHODS["Range"].path
            future = channel.unary_unary(path).future(data, timeout=TIMEOUT_S, metadata=metadata)

            def whole() -> bytes:
                answer = rpc.RangeResponse.FromString(future.result())
                return rpc.RangeStreamResponse(range_response=answer).SerializeToString()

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
            found.append(("token", self.known.tokens.get(step.user, NO_TOKEN)))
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
            raise translated(error) from None
        return about.response.FromString(data)

    def look(self, token: str = "") -> None:
        """Update the member ID and the index of the leader from Status calls."""
        told = [self.call("Status", rpc.StatusRequest(), at, token) for at in range(len(self))]
        ids = [status.header.member_id for status in told]
        self.known.member_id = ids[0]
        if told[0].leader in ids:
            self.leader = ids.index(told[0].leader)

    def revision(self, at: int = 0, token: str = "") -> int:
        """Return the revision as a linearizable read through one member sees it."""
        request = rpc.RangeRequest(key=b"\0", count_only=True)
        return int(self.call("Range", request, at, token).header.revision)


def _refusal(error: grpc.RpcError) -> Refused:
    """Translate a gRPC error, mapping all forms of a timeout to DEADLINE_EXCEEDED.

    A Go server may report the deadline before the client does. It may also report a cancellation,
    although no client cancels before its deadline.
    """
    found = translated(error)
    is_late = (found.code, found.text) == GO_TOO_LATE or found.code == "CANCELLED"
    return Refused("DEADLINE_EXCEEDED", "") if is_late else found


def _only(answers: list[bytes]) -> bytes:
    assert len(answers) == 1, answers
    return answers[0]
