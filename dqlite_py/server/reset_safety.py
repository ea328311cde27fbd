"""The safety checks before a cluster is reset to one member or rolled back to a backup.

The checks probe whether the other members are still running. A member counts as lost only if
nothing accepts a TCP connection at any of its peer URLs. If a connection is accepted but the TLS or
peer handshake fails, a process is running there, possibly in a healthy cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from random import SystemRandom
from typing import Final

from dqlite_py.cluster.reset import SurvivingMember
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, PeerTooOld
from dqlite_py.journal.datadir import MemberIdentity
from dqlite_py.peers.contract import PeerIdentity, TransportLimits
from dqlite_py.peers.frames import FrameKind, decode_error, decode_frame_body, encode_frame, read_frame_body
from dqlite_py.peers.handshake import INCARNATION_BYTES, ConnectionEpoch, Handshaker, describe_peer_error
from dqlite_py.peers.outbound import peer_url_to_address
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.replica.contract import Member
from dqlite_py.seams import Network, Stream
from dqlite_py.system.network import split_scheme

# Long enough for a lost SYN to be retransmitted twice, after 1 s and after 3 s.
PROBE_TIMEOUT_S: Final = 4.0
_CALL_ID: Final = 1


class ProbeOutcome(Enum):
    """The outcome of an attempt to connect to another member.

    Higher values are stronger evidence that the member is running. If a member has several URLs,
    the highest outcome counts.
    """

    UNREACHABLE = 0  # nothing accepts connections
    UNIDENTIFIED = 1  # a process accepts connections, but the handshake fails
    RUNNING = 2  # the member has proven its identity
    REPORTS_REMOVAL = 3  # the member reports that the probing server is no longer in its cluster


@dataclass(frozen=True, slots=True)
class MemberProbeResult:
    """The result of probing one member."""

    member: Member
    url: str
    state: ProbeOutcome
    error: str = ""  # why the connection, the handshake or the request for the log's extent failed
    log_extent: LogIndexRange | None = None  # None unless the member is running and has reported it

    @property
    def label(self) -> str:
        """The member's name and id, for messages."""
        return member_label(self.member)


def member_label(member: Member) -> str:
    """Return a member's name and id, for messages."""
    return f"{member.name or 'unnamed member'} ({member.id:x})"


class MemberProber:
    """Checks whether other members are running, by connecting to their peer ports.

    The prober authenticates as the local member, which is stopped, using that member's id and the
    cluster token.
    """

    def __init__(self, identity: MemberIdentity, token: ClusterToken, network: Network) -> None:
        self._network = network
        self._random = SystemRandom()
        self._handshaker = Handshaker(
            PeerIdentity(identity.cluster_id, identity.member_id),
            token.key,
            self._random,
            TransportLimits().max_handshake_frame_bytes,
            b"" if token.former is None else token.former.key,
        )

    async def probe_all(
        self, members: Iterable[Member], more_urls: Mapping[str, Sequence[str]]
    ) -> list[MemberProbeResult]:
        """Try to connect to all ``members`` concurrently, and return one result for each.

        Each member is tried at its recorded peer URLs, and at any further URLs that ``more_urls``
        lists under its name.
        """

        async def probe(member: Member) -> MemberProbeResult:
            urls = dict.fromkeys((*member.peer_urls, *more_urls.get(member.name, ())))
            results = await asyncio.gather(*(self._probe_url(member, url) for url in urls))
            return max(results, key=lambda result: (result.state.value, result.log_extent is not None))

        return list(await asyncio.gather(*map(probe, members)))

    async def _probe_url(self, member: Member, url: str) -> MemberProbeResult:
        address = peer_url_to_address(url)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                # Plain TCP first, so that no TLS problem on either side can hide a listener.
                (await self._network.connect(split_scheme(address)[1])).close()
        except OSError as error:
            return MemberProbeResult(member, url, ProbeOutcome.UNREACHABLE, describe_peer_error(error))
        state = ProbeOutcome.UNIDENTIFIED
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                stream = await self._network.connect(address)
                try:
                    epoch = ConnectionEpoch(self._random.randbytes(INCARNATION_BYTES), 1)
                    if (await self._handshaker.initiate(stream, member.id, epoch)).is_dialer_removed:
                        return MemberProbeResult(member, url, ProbeOutcome.REPORTS_REMOVAL)
                    state = ProbeOutcome.RUNNING
                    return MemberProbeResult(member, url, state, log_extent=await _request_extent(stream))
                finally:
                    stream.close()
        except PeerTooOld as error:  # the member has proven its identity
            return MemberProbeResult(member, url, ProbeOutcome.RUNNING, error.detail)
        except (OSError, DqliteError) as error:
            return MemberProbeResult(member, url, state, describe_peer_error(error))


async def _request_extent(stream: Stream) -> LogIndexRange:
    """Ask a peer for the index and term at which its Raft log starts and ends."""
    stream.write(encode_frame([FrameKind.CALL.value, _CALL_ID, log_extent.LOG_EXTENT_CALL, b""]))
    while True:  # other frames may come first; the caller bounds the time
        match decode_frame_body(await read_frame_body(stream, TransportLimits().max_frame_bytes)):
            case [FrameKind.REPLY, int(call_id), bytes(response)] if call_id == _CALL_ID:
                return log_extent.decode(response)
            case [FrameKind.FAILURE, _, error]:
                raise decode_error(error)


# --- the decision ---------------------------------------------------------------------------------
def rollback_refusal_reason(probes: Sequence[MemberProbeResult]) -> str:
    """Return why the cluster must not be rolled back to a backup now, or an empty string if no
    other member is running.
    """
    alive = [
        f"{probe.label} at {probe.url}" + (f" ({probe.error})" if probe.error else "")
        for probe in probes
        if probe.state is not ProbeOutcome.UNREACHABLE
    ]
    if not alive:
        return ""
    return (
        f"other members still accept connections: {', '.join(alive)}. They could continue as a "
        "second cluster. Stop every other server and witness, then repeat this command"
    )


def reset_refusal_reason(survivor: SurvivingMember, probes: Sequence[MemberProbeResult]) -> str:
    """Return why ``survivor`` must not be reset to a single-member cluster, with the safe next step
    for the operator.

    Returns an empty string if the reset is safe.
    """
    for probe in probes:
        if probe.state is ProbeOutcome.REPORTS_REMOVAL:
            return (
                f"{probe.label} is running and reports that this server is no longer a member: "
                "it was removed, or the cluster was already reset there. Move this server's data "
                "directory away and let it join that cluster"
            )
    if unidentified := [probe for probe in probes if probe.state is ProbeOutcome.UNIDENTIFIED]:
        return _handshakes_fail(unidentified)
    running = [probe for probe in probes if probe.state is ProbeOutcome.RUNNING]
    if without_extent := [probe for probe in running if probe.log_extent is None]:
        return _logs_unknown(without_extent)
    voters = {member.id for member in survivor.members if not member.is_learner}
    present = voters & {survivor.identity.member_id, *(probe.member.id for probe in running)}
    has_majority = len(present) > len(voters) // 2
    servers = [probe for probe in running if not probe.member.is_witness]
    server_logs = [survivor.log_extent, *(probe.log_extent for probe in servers if probe.log_extent is not None)]
    witness = next((probe for probe in running if probe.member.is_witness), None)
    if witness is not None and witness.log_extent is not None:
        is_ahead = all(witness.log_extent.recency_key > log.recency_key for log in server_logs)
        can_catch_up = any(_can_catch_up(log, witness.log_extent) for log in server_logs)
        if is_ahead and not (has_majority and can_catch_up):
            return _only_witness_has_more(survivor, witness, witness.log_extent)
    if has_majority:
        return _majority_running_message(running, len(voters))
    return _better_survivor(survivor, servers)


def _can_catch_up(server: LogIndexRange, witness: LogIndexRange) -> bool:
    """Return whether a server can catch up from the Raft log of a witness.

    A witness is a voter that stores the log but no databases. Catching up is impossible in two
    cases:

    - The server's log ends before the witness's log starts, so entries are missing.
    - The server's last term is older than the term at the start of the witness's log, so the logs
      have diverged.
    """
    return server.last_index >= witness.start_index and server.last_term >= witness.start_term


def _handshakes_fail(probes: Sequence[MemberProbeResult]) -> str:
    failures = "; ".join(f"{probe.label} at {probe.url}: {probe.error}" for probe in probes)
    return (
        f"members accept connections, but the handshake fails: {failures}. They may be running as "
        "a healthy cluster, which a reset would split. Repair the cause (peer certificates, TLS "
        "flags, token) and start this server as usual. If the process at such an address has no "
        "data, stop it and repeat this command"
    )


def _logs_unknown(probes: Sequence[MemberProbeResult]) -> str:
    failures = "; ".join(f"{probe.label} at {probe.url}: {probe.error}" for probe in probes)
    return (
        f"members are running, but their logs cannot be compared with this server's: {failures}. A reset could "
        "lose writes or split the cluster. Repair the cause, and repeat this command if there is still no quorum"
    )


def _only_witness_has_more(survivor: SurvivingMember, witness: MemberProbeResult, log: LogIndexRange) -> str:
    return (
        f"the witness {witness.label} has the log up to index {log.last_index}, but cannot bring "
        f"this server up to date, whose log ends at {survivor.last_index}. If a server that is "
        "down can be started again, start it and nothing is lost. Otherwise stop the witness and "
        f"repeat this command, which loses the writes after index {survivor.last_index}"
    )


def _majority_running_message(running: Sequence[MemberProbeResult], voters: int) -> str:
    names = ", ".join(probe.label for probe in running if not probe.member.is_learner)
    return (
        f"{names} can be reached, which makes a majority of {voters} voters with this server, so "
        "no reset is needed: start this server as usual. Once the cluster takes writes, `dqlite-py "
        "member remove` removes a member that is permanently lost"
    )


def _better_survivor(survivor: SurvivingMember, servers: Sequence[MemberProbeResult]) -> str:
    logs = [(probe.log_extent, probe) for probe in servers if probe.log_extent is not None]
    if not logs:
        return ""
    log, best = max(logs, key=lambda pair: pair[0].recency_key)
    if log.recency_key <= survivor.log_extent.recency_key:
        return ""
    return (
        f"{best.label} is running and has a more recent log: it ends at index {log.last_index} in "
        f"term {log.last_term}, and this server's at index {survivor.last_index} in term "
        f"{survivor.last_term}. A reset here would lose writes. Stop {best.member.name} and run "
        "--cluster-reset there"
    )
