"""Simulated members that have only a peer transport and a recording handler."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from dqlite_py.raft.messages import Message, MessageKind
from dqlite_py.replica.peers.contract import (
    SUPPORTED_VERSIONS,
    PeerCallResult,
    PeerIdentity,
    TransportLimits,
    VersionRange,
)
from dqlite_py.replica.peers.transport import PeerTransport
from tests.kit.simulation.loop import SimClock
from tests.kit.simulation.network import SimNetwork

SECRET = b"the secret of the test cluster"
CLUSTER_ID = 0xC1


def address(member_id: int) -> str:
    return f"member{member_id}:2380"


def heartbeat(from_id: int, to_id: int, commit: int, context: bytes = b"") -> Message:
    return Message(MessageKind.HEARTBEAT, to_id, from_id, term=1, commit=commit, context=context)


class RecordingHandler:
    """A ``PeerHandler`` that records every event, and serves calls with a replaceable function."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.unreachable: list[int] = []
        self.connected: list[int] = []
        self.disconnected: list[tuple[int, str]] = []
        self.rejected: list[str] = []
        self.removed: set[int] = set()
        self.removal_notices: list[int] = []
        self.errors: list[BaseException] = []
        self.answer: Callable[[int, str, bytes], PeerCallResult] = lambda _, method, payload: method.encode() + payload

    def on_message(self, message: Message) -> None:
        self.messages.append(message)

    def on_input_drained(self) -> None:
        """Do nothing: this handler does not batch."""

    def on_call(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        return self.answer(from_id, method, payload)

    def on_unreachable(self, member_id: int) -> None:
        self.unreachable.append(member_id)

    def on_connected(self, member_id: int) -> None:
        self.connected.append(member_id)

    def on_disconnected(self, member_id: int, reason: str) -> None:
        self.disconnected.append((member_id, reason))

    def is_removed(self, member_id: int) -> bool:
        return member_id in self.removed

    def on_removed_from_cluster(self, member_id: int) -> None:
        self.removal_notices.append(member_id)

    def on_rejected(self, address: str, reason: str) -> None:
        self.rejected.append(reason)

    def on_error(self, error: BaseException) -> None:
        self.errors.append(error)


class SimMember:
    """One member: its transport, handler and the task that runs it."""

    def __init__(
        self,
        network: SimNetwork,
        member_id: int,
        peers: Sequence[int],
        *,
        secret: bytes = SECRET,
        cluster_id: int = CLUSTER_ID,
        limits: TransportLimits | None = None,
        life: int = 0,
        at: str = "",
        versions: VersionRange = SUPPORTED_VERSIONS,
        product: str = "",
        former_clusters: frozenset[int] = frozenset(),
        former_secret: bytes = b"",
    ) -> None:
        self.name = f"member{member_id}"
        at = at or address(member_id)
        self.member_id = member_id
        self.handler = RecordingHandler()
        self.transport = PeerTransport(
            network.node(self.name),
            PeerIdentity(
                cluster_id,
                member_id,
                product or f"1.{member_id}",
                (f"http://{at}",),
                versions,
                sqlite_version=f"3.{member_id}",
                former_cluster_ids=former_clusters,
            ),
            secret,
            SimClock(network.loop),
            random.Random(f"{network.seed}/{self.name}/{life}"),
            limits or TransportLimits(),
            self.handler,
            listen_addresses=[at],
        )
        self.transport.accept_former_secret(former_secret)
        self.transport.set_peers({peer: [f"http://{address(peer)}"] for peer in peers})

    async def until_connected(self, peers: int = 1) -> None:
        await until(lambda: len(self.transport.connected_peers()) >= peers)


async def until(condition: Callable[[], Any]) -> None:
    """Wait until ``condition`` holds, polling every virtual millisecond."""
    async with asyncio.timeout(600):
        while not condition():
            await asyncio.sleep(1e-3)


@asynccontextmanager
async def running(*members: SimMember) -> Any:
    """Run the members' transports for the duration of the block."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(member.transport.run()) for member in members]
        yield tasks
        for task in tasks:
            task.cancel()
