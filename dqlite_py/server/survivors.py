"""Probes of the other members before a reset or a rollback, and the decision whether it is safe.

A member counts as lost only if nothing accepts a TCP connection at any of its peer URLs. A failed
TLS or peer handshake proves the opposite: a process is running there, possibly in a healthy
cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from random import SystemRandom
from typing import Final

from dqlite_py.cluster.reset import Survivor
from dqlite_py.cluster.tokens import Token
from dqlite_py.errors import DqliteError
from dqlite_py.journal.datadir import Identity
from dqlite_py.peers.contract import PeerIdentity, TransportLimits
from dqlite_py.peers.frames import FrameKind, decode_body, encode_frame, read_body
from dqlite_py.peers.handshake import INCARNATION_BYTES, Epoch, Handshaker, why
from dqlite_py.peers.outbound import address_of
from dqlite_py.records import dataclass
from dqlite_py.replica import log_extent
from dqlite_py.replica.contract import Member
from dqlite_py.replica.log_extent import LogExtent
from dqlite_py.seams import Network, Stream
from dqlite_py.system.network import split_scheme

# Long enough for a lost SYN to be retransmitted twice, after 1 s and after 3 s.
TIMEOUT_S: Final = 4.0
_CALL_ID: Final = 1


class State(Enum):
    """The outcome of a probe. If a member has several URLs, the highest value counts."""

    UNREACHABLE = 0  # nothing accepts connections
    UNIDENTIFIED = 1  # a process accepts connections, but the handshake fails
    RUNNING = 2  # the member has proven its identity
    MOVED_ON = 3  # the member reports that the probing server is no longer in its cluster


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of probing one member."""

    member: Member
    url: str
    state: State
    error: str = ""  # why the connection or the handshake failed
    log: LogExtent | None = None  # None unless the member runs and reports its log

    @property
    def label(self) -> str:
        """The member's name and id, for messages."""
        return label_of(self.member)


def label_of(member: Member) -> str:
    """Return a member's name and id, for messages."""
    return f"{member.name or 'without a name'} ({member.id:x})"


class Prober:
    """Connects to other members with the identity and the token of a stopped member."""

    def __init__(self, identity: Identity, token: Token, network: Network) -> None:
        self._network = network
        self._random = SystemRandom()
        self._handshaker = Handshaker(
            PeerIdentity(identity.cluster_id, identity.member_id),
            token.key,
            self._random,
            TransportLimits().handshake_frame_bytes,
            b"" if token.former is None else token.former.key,
        )

    async def probe_all(
        self, members: Iterable[Member], more_urls: Mapping[str, Sequence[str]]
    ) -> list[Probe]:
        """Probe members concurrently, at their recorded URLs and at ``more_urls`` (by name)."""

        async def probe(member: Member) -> Probe:
            urls = dict.fromkeys((*member.peer_urls, *more_urls.get(member.name, ())))
            results = await asyncio.gather(*(self._probe_url(member, url) for url in urls))
            return max(results, key=lambda result: result.state.value)

        return list(await asyncio.gather(*map(probe, members)))

    async def _probe_url(self, member: Member, url: str) -> Probe:
        address = address_of(url)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                # Plain TCP first, so that no TLS problem on either side can hide a listener.
                (await self._network.connect(split_scheme(address)[1])).close()
        except OSError as error:
            return Probe(member, url, State.UNREACHABLE, why(error))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                stream = await self._network.connect(address)
                try:
                    epoch = Epoch(self._random.randbytes(INCARNATION_BYTES), 1)
                    if (await self._handshaker.greet(stream, member.id, epoch)).says_removed:
                        return Probe(member, url, State.MOVED_ON)
                    return Probe(member, url, State.RUNNING, log=await _request_extent(stream))
                finally:
                    stream.close()
        except (OSError, DqliteError) as error:
            return Probe(member, url, State.UNIDENTIFIED, why(error))


async def _request_extent(stream: Stream) -> LogExtent | None:
    """Return the extent of the peer's log; None if its version does not know the call."""
    stream.write(encode_frame([FrameKind.CALL.value, _CALL_ID, log_extent.METHOD, b""]))
    while True:  # other frames may come first; the caller bounds the time
        match decode_body(await read_body(stream, TransportLimits().frame_bytes)):
            case [FrameKind.REPLY, int(call_id), bytes(response)] if call_id == _CALL_ID:
                return log_extent.decode(response)
            case [FrameKind.FAILURE, *_]:
                return None


# --- the decision ---------------------------------------------------------------------------------
def objection_to_rollback(probes: Sequence[Probe]) -> str:
    """Return why the cluster must not be rolled back now; empty if no other member is alive."""
    alive = [
        f"{probe.label} at {probe.url}" + (f" ({probe.error})" if probe.error else "")
        for probe in probes
        if probe.state is not State.UNREACHABLE
    ]
    if not alive:
        return ""
    return (
        f"other members still accept connections: {', '.join(alive)}. They could continue as a "
        "second cluster. Stop every other server and witness, then repeat this command"
    )


def objection_to_reset(survivor: Survivor, probes: Sequence[Probe]) -> str:
    """Return why ``survivor`` must not be reset, and the safe next step; empty if it may be."""
    for probe in probes:
        if probe.state is State.MOVED_ON:
            return (
                f"{probe.label} is running and reports that this server is no longer a member: "
                "it was removed, or the cluster was already reset there. Move this server's data "
                "directory away and let it join that cluster"
            )
    if unidentified := [probe for probe in probes if probe.state is State.UNIDENTIFIED]:
        return _handshakes_fail(unidentified)
    running = [probe for probe in probes if probe.state is State.RUNNING]
    voters = {member.id for member in survivor.members if not member.is_learner}
    present = voters & {survivor.identity.member_id, *(probe.member.id for probe in running)}
    has_majority = len(present) > len(voters) // 2
    servers = [probe for probe in running if not probe.member.is_witness]
    server_logs = [survivor.log, *(probe.log for probe in servers if probe.log is not None)]
    witness = next((probe for probe in running if probe.member.is_witness), None)
    if witness is not None and witness.log is not None and all(one.log for one in servers):
        is_ahead = all(witness.log.position > log.position for log in server_logs)
        hands_over = any(_can_catch_up(log, witness.log) for log in server_logs)
        if is_ahead and not (has_majority and hands_over):
            return _only_witness_has_more(survivor, witness, witness.log)
    if has_majority:
        return _majority_is_there(running, len(voters), witness)
    return _better_survivor(survivor, servers) or _unknown_logs(running)


def _can_catch_up(server: LogExtent, witness: LogExtent) -> bool:
    """Return whether the witness still has every entry that the server lacks.

    If the server's log ends in an older term than the witness's log starts in, the server's tail
    has diverged.
    """
    return server.last_index >= witness.start_index and server.last_term >= witness.start_term


def _handshakes_fail(probes: Sequence[Probe]) -> str:
    failures = "; ".join(f"{probe.label} at {probe.url}: {probe.error}" for probe in probes)
    return (
        f"members accept connections, but the handshake fails: {failures}. They may be running as "
        "a healthy cluster, which a reset would split. Repair the cause (peer certificates, TLS "
        "flags, token) and start this server as usual. If the process at such an address has no "
        "data, stop it and repeat this command"
    )


def _only_witness_has_more(survivor: Survivor, witness: Probe, log: LogExtent) -> str:
    return (
        f"the witness {witness.label} has the log up to index {log.last_index}, but cannot bring "
        f"this server up to date, whose log ends at {survivor.last_index}. If a server that is "
        "down can be started again, start it and nothing is lost. Otherwise stop the witness and "
        f"repeat this command, which loses the writes after index {survivor.last_index}"
    )


def _majority_is_there(running: Sequence[Probe], voters: int, witness: Probe | None) -> str:
    names = ", ".join(probe.label for probe in running if not probe.member.is_learner)
    reason = (
        f"{names} can be reached, which makes a majority of {voters} voters with this server, so "
        "no reset is needed: start this server as usual. Once the cluster takes writes, `dqlite-py "
        "member remove` removes a member that is permanently lost"
    )
    if witness is not None and witness.log is None:
        reason += (
            ". If the witness logs that a server lacks more than it keeps, and the other server "
            "is permanently lost, stop the witness and repeat this command"
        )
    return reason


def _better_survivor(survivor: Survivor, servers: Sequence[Probe]) -> str:
    logs = [(probe.log, probe) for probe in servers if probe.log is not None]
    if not logs:
        return ""
    log, best = max(logs, key=lambda pair: pair[0].position)
    if log.position <= survivor.log.position:
        return ""
    return (
        f"{best.label} is running and has a more recent log: it ends at index {log.last_index} in "
        f"term {log.last_term}, and this server's at index {survivor.last_index} in term "
        f"{survivor.last_term}. A reset here would lose writes. Stop {best.member.name} and run "
        "--cluster-reset there"
    )


def _unknown_logs(running: Sequence[Probe]) -> str:
    names = ", ".join(probe.label for probe in running if probe.log is None)
    return names and (
        f"{names} is running an older version that does not report the length of its log, so a "
        "reset here might lose writes. Compare the survivors with `dqlite-py status --endpoints "
        "URL,URL`, stop all of them, and reset the one with the most recent log"
    )
