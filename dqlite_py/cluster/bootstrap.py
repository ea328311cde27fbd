"""Cluster bootstrap: the servers of one ``--initial-cluster`` create or find their cluster.

Each server listens on its peer port and polls all the others. It continues until it finds an
existing member, or until all servers respond. Only the server with the smallest member id (the
founder) may create a cluster. It does so when every listed server reports in two consecutive rounds
that it has no data. Each server must also report the same disk id in both rounds. The disk id is a
random value stored in the data directory.

The two rounds prove that there was a moment at which no server had data. A server that had data
would either still have it, or would have lost its disk id along with its disk. A server that was
about to enter another cluster abandons that attempt when the founder polls it. So even if one list
creates several clusters over time, at most one of them can win a majority of the listed servers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Any

from dqlite_py.cluster import ids, peer_probe
from dqlite_py.cluster.canonical import canonical_encode
from dqlite_py.cluster.initial_state import ClusterOrigin, InitialState, founder_state, joiner_state
from dqlite_py.cluster.peer_probe import ProbeKey
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.seams import Network, Stream
from dqlite_py.lib.system.listening import describe_socket_error
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import unpack_member
from dqlite_py.replica.journal.datadir import MemberIdentity
from dqlite_py.replica.peers.frames import FrameError, read_frame_body
from dqlite_py.replica.peers.outbound import peer_url_to_address

log = logging.getLogger(__name__)


# --- messages and decisions (pure) ----------------------------------------------------------------
@dataclass(frozen=True)
class BootstrapRoster:
    """The servers that ``--initial-cluster`` names, with their peer URLs."""

    servers: tuple[tuple[str, tuple[str, ...]], ...]
    cluster_token: str  # etcd's initial-cluster-token
    may_create_cluster: bool = True  # false with ``--initial-cluster-state=existing``

    @cached_property
    def member_ids(self) -> Mapping[str, int]:
        """The member id that each listed server gets in a new cluster, by server name.

        The ids are computed as in etcd.
        """
        return {name: ids.derive_member_id(urls, self.cluster_token) for name, urls in self.servers}

    @cached_property
    def founder_name(self) -> str:
        """The name of the server that may create the cluster: the one with the smallest id."""
        return min(self.member_ids, key=lambda name: (self.member_ids[name], name))

    @cached_property
    def digest(self) -> bytes:
        """A hash of the server list and bootstrap flags, to check that all servers agree on them.

        The order of the list does not affect the hash.
        """
        listed = sorted((name, tuple(sorted(urls))) for name, urls in self.servers)
        fields = (self.cluster_token, int(self.may_create_cluster), tuple(listed))
        return sha256(canonical_encode(fields)).digest()

    def validate(self) -> None:
        """Raise StartRefused if two listed servers would get the same member id."""
        if len(set(self.member_ids.values())) < len(self.servers):
            raise StartRefused(
                reason="--initial-cluster lists the same peer URLs for two servers; give each server its own"
            )


@dataclass(frozen=True, slots=True)
class BootstrapCandidate:
    """The name, URLs and disk id that a server without data sends during cluster bootstrap."""

    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    disk_id: bytes
    roster_digest: bytes  # see ``BootstrapRoster.digest``

    def to_list(self) -> list[Any]:
        """Return the description as plain values for msgpack."""
        return [self.name, self.peer_urls, self.client_urls, self.disk_id, self.roster_digest]

    @classmethod
    def from_list(cls, values: Any) -> BootstrapCandidate:
        """Build a candidate from the plain values that ``to_list`` returns.

        Raises FrameError for malformed input.
        """
        match values:
            case [str(name), [*peer_urls], [*client_urls], bytes(disk_id), bytes(roster)] if all(
                isinstance(url, str) for url in (*peer_urls, *client_urls)
            ):
                return cls(name, tuple(peer_urls), tuple(client_urls), disk_id, roster)
            case _:
                raise FrameError("malformed server description in a peer probe")


@dataclass(frozen=True, slots=True)
class ExistingMemberReply:
    """The reply to a bootstrap probe from a server that already belongs to a cluster."""

    cluster_id: int
    member_id: int
    applied_index: int
    member_ids: frozenset[int]  # as of ``applied_index``
    origin: ClusterOrigin | None  # only if it contains the prober's disk id
    token: str  # only for a founding member that authenticated by certificate


ProbeReply = BootstrapCandidate | ExistingMemberReply | str
"""The reply of one listed server, or a string with the reason why it gave none."""


@dataclass(frozen=True, slots=True)
class CreateCluster:
    """Bootstrap step: no server has data, so create the cluster if a second round of probes
    confirms that.
    """

    other_candidates: Mapping[str, BootstrapCandidate]


@dataclass(frozen=True, slots=True)
class StartAsFoundingMember:
    """Bootstrap step: the cluster was created with this server in it, so start as that member."""

    origin: ClusterOrigin
    own_member: Member
    token: str


@dataclass(frozen=True, slots=True)
class RequestAdmission:
    """Bootstrap step: request admission through existing members, the most up to date first."""

    via_servers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WaitAndRetry:
    """Bootstrap step: nothing can be done yet. ``reason`` says what is missing, and the remedy."""

    reason: str


BootstrapStep = CreateCluster | StartAsFoundingMember | RequestAdmission | WaitAndRetry


def next_bootstrap_step(
    own: BootstrapCandidate, roster: BootstrapRoster, replies: Mapping[str, ProbeReply]
) -> BootstrapStep:
    """Decide the next step of a server without data, given the other servers' replies."""
    members = {name: one for name, one in replies.items() if isinstance(one, ExistingMemberReply)}
    if members:
        return _step_into_cluster(own, members)
    unreachable = {name: one for name, one in replies.items() if isinstance(one, str)}
    if not roster.may_create_cluster:
        return WaitAndRetry(
            "this server may only join an existing cluster (as with --initial-cluster-state=existing), but "
            "found no running member: "
            f"{_format_unreachable(unreachable) or 'none of the listed servers has data'}"
        )
    if unreachable:
        return WaitAndRetry(
            "bootstrapping a cluster needs every server in --initial-cluster; missing: "
            f"{_format_unreachable(unreachable)}; start them with the same --initial-cluster and --token"
        )
    candidates = {name: one for name, one in replies.items() if isinstance(one, BootstrapCandidate)}
    others = [name for name, one in candidates.items() if one.roster_digest != own.roster_digest]
    if others:
        return WaitAndRetry(
            "--initial-cluster, --initial-cluster-state or --initial-cluster-token differs between this "
            f"server and {', '.join(others)}; use the same values on all servers"
        )
    if len({own.disk_id, *(one.disk_id for one in candidates.values())}) <= len(candidates):
        return WaitAndRetry(
            "two servers use copies of the same data directory; stop one of them, empty its data directory "
            "and start it again"
        )
    if roster.founder_name == own.name:
        return CreateCluster(candidates)
    return WaitAndRetry(f"all servers are reachable; waiting for {roster.founder_name} to bootstrap the cluster")


def _step_into_cluster(own: BootstrapCandidate, members: Mapping[str, ExistingMemberReply]) -> BootstrapStep:
    """Decide how to enter the existing cluster whose members have replied."""
    clusters = {reply.cluster_id: name for name, reply in members.items()}
    if len(clusters) > 1:
        listing = ", ".join(f"{name} in cluster {cluster:x}" for cluster, name in sorted(clusters.items()))
        return WaitAndRetry(
            f"the servers in --initial-cluster belong to different clusters ({listing}); list the servers of "
            "only one cluster"
        )
    best_first = sorted(members, key=lambda name: -members[name].applied_index)
    newest = members[best_first[0]]
    for reply in members.values():
        founding_member = reply.origin.founder_with_disk_id(own.disk_id) if reply.origin is not None else None
        # Do not start as a founding member that has been removed, according to the newest reply.
        if reply.origin is not None and founding_member is not None and founding_member.id in newest.member_ids:
            return StartAsFoundingMember(reply.origin, founding_member, reply.token)
    return RequestAdmission(tuple(best_first))


def _format_unreachable(unreachable: Mapping[str, str]) -> str:
    return ", ".join(f"{name} ({reason})" for name, reason in sorted(unreachable.items()))


# --- probing and responding -----------------------------------------------------------------------

DESCRIBE_REQUEST = "ask"
ADMISSION_REQUEST = "enter"
REPLACEMENT_REQUEST = "replace"  # admission in place of the member whose data the server has lost
INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 2.0
DESCRIBE_TIMEOUT_S = 3.0
ADMISSION_TIMEOUT_S = 15.0  # longer than the leader may take to admit
LOG_WAIT_AFTER_S = 1.0  # shorter waits are not logged
MAX_INCOMING_PROBES = 64
FIRST_FRAME_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class BootstrapCredential:
    """The credential with which a server without data authenticates to the other servers' peer
    ports.

    It is ``token`` or, if that is None, the server's TLS certificate.
    """

    token: ClusterToken | None

    @property
    def probe_key(self) -> ProbeKey:
        """The HMAC key that authenticates this server's bootstrap requests to other servers."""
        return peer_probe.CERTIFICATE_PROBE_KEY if self.token is None else peer_probe.derive_probe_key(self.token)

    def cluster_token(self, received: str) -> ClusterToken:
        """Return the configured cluster token, or else the one received from a member."""
        return ClusterToken.parse(received) if self.token is None else self.token


class ClusterBootstrap:
    """Runs the bootstrap protocol for one server without data. Call ``run`` once.

    With ``replaces_lost_member``, a server that the cluster rejects asks it to remove the member
    that has this server's name and peer URLs.
    """

    def __init__(
        self,
        own: BootstrapCandidate,
        roster: BootstrapRoster,
        credential: BootstrapCredential,
        network: Network,
        listen_urls: Sequence[str],
        random_bytes: Callable[[int], bytes],
        *,
        replaces_lost_member: bool = False,
    ) -> None:
        self._own = own
        self._replaces_lost_member = replaces_lost_member
        self._roster = roster
        self._credential = credential
        self._network = network
        self._listen_addresses = [peer_url_to_address(url) for url in listen_urls]
        self._random_bytes = random_bytes
        self._is_open = False
        self._incoming_probes = 0
        # How often this server has reported to the founder that it has no data. A result obtained
        # before such a report may belong to a cluster that the founder does not know, and must be
        # discarded.
        self._founder_probe_count = 0
        self._wait_logger = WaitReasonLogger()

    async def run(self) -> InitialState:
        """Probe the other servers until this one is a member, and return its initial state.

        After returning, the server no longer reports that it has no data. There is no timeout, but
        the reason for waiting is logged. Raises StartRefused if the cluster rejects this server, or
        if a peer URL cannot be listened on.
        """
        stop = await self._network.listen(self._listen_addresses, self._accept)
        self._is_open = True
        backoff_s = INITIAL_BACKOFF_S
        try:
            while True:
                founder_probes = self._founder_probe_count
                state = await self._attempt()
                if state is not None and founder_probes == self._founder_probe_count:
                    return state
                # Jitter keeps servers that started together from invalidating each other's rounds
                # forever.
                await asyncio.sleep(backoff_s * (1 + self._random_bytes(1)[0] / 255) / 2)
                backoff_s = min(backoff_s * 1.2, MAX_BACKOFF_S)
        finally:
            self._is_open = False
            stop()

    # --- incoming probes --------------------------------------------------------------------------
    async def _accept(self, stream: Stream) -> None:
        """Handle one incoming connection to the peer port during cluster bootstrap.

        A bootstrap request from another server without data gets a response. A regular peer
        connection from a running member is closed without one.
        """
        self._incoming_probes += 1
        try:
            if self._is_open and self._incoming_probes <= MAX_INCOMING_PROBES:
                with suppress(TimeoutError, OSError):
                    async with asyncio.timeout(FIRST_FRAME_TIMEOUT_S):
                        first = await read_frame_body(stream, peer_probe.MAX_FIRST_FRAME_BYTES)
                    keys = [self._credential.probe_key]
                    await peer_probe.serve_probe(stream, first, keys, self._random_bytes, self._respond)
        finally:
            self._incoming_probes -= 1
            stream.close()

    async def _respond(self, _key: ProbeKey, request: list[Any]) -> list[Any]:
        match request:
            case [str(_), values]:
                candidate = BootstrapCandidate.from_list(values)
            case _:
                raise FrameError("unknown request in a peer probe")
        if not self._is_open:
            raise ConnectionError("this server is becoming a member and accepts no more probes")
        if candidate.name == self._roster.founder_name:
            self._founder_probe_count += 1
        return ["newcomer", self._own.to_list()]

    # --- outgoing probes --------------------------------------------------------------------------
    async def _attempt(self) -> InitialState | None:
        """Query all other listed servers once, and act on their replies.

        Returns this server's initial state as a member, or None if it has to try again.
        """
        replies = await self._probe_all()
        step = next_bootstrap_step(self._own, self._roster, replies)
        match step:
            case CreateCluster():
                second_step = next_bootstrap_step(self._own, self._roster, await self._probe_all())
                return self._create_cluster(step.other_candidates) if second_step == step else None
            case StartAsFoundingMember():
                token = self._credential.cluster_token(step.token)
                log.info("starting as an initial member of the new cluster")
                return founder_state(step.own_member, step.origin, token)
            case RequestAdmission():
                await self._require_supported_releases(replies)
                return await self._request_admission(step.via_servers)
            case WaitAndRetry():
                self._wait_logger.update(step.reason)
                return None

    async def _probe_all(self) -> Mapping[str, ProbeReply]:
        others = [server for server in self._roster.servers if server[0] != self._own.name]
        async with asyncio.TaskGroup() as tasks:
            probes = {name: tasks.create_task(self._probe_server(name, urls)) for name, urls in others}
        return {name: task.result() for name, task in probes.items()}

    async def _probe_server(self, name: str, urls: Sequence[str]) -> ProbeReply:
        """Probe the server ``name``, and return its reply or the reason why there is none."""
        try:
            match await self._probe_any_url(urls, DESCRIBE_REQUEST, DESCRIBE_TIMEOUT_S):
                case ["newcomer", values]:
                    candidate = BootstrapCandidate.from_list(values)
                    if candidate.name != name:
                        return f"the server at {urls[0]} is named {candidate.name}"
                    return candidate
                case ["settled", *values]:
                    return _parse_member_reply(values)
                case _:
                    return f"{urls[0]}: unrecognized response"
        except OSError as error:
            return f"{urls[0]}: {describe_socket_error(error) or 'no response'}"
        except (ValueError, TypeError):
            return f"{urls[0]}: unrecognized response"

    async def _probe_any_url(self, urls: Sequence[str], kind: str, timeout_s: float) -> list[Any]:
        """Send a probe to each of ``urls`` until one responds; else raise the last OSError."""
        request = [kind, self._own.to_list()]
        for url in urls[:-1]:
            with suppress(OSError):
                return await self._probe_url(url, request, timeout_s)
        return await self._probe_url(urls[-1], request, timeout_s)

    async def _probe_url(self, url: str, request: list[Any], timeout_s: float) -> list[Any]:
        async with asyncio.timeout(timeout_s):
            return await peer_probe.send_probe(
                self._network, url, self._credential.probe_key, request, self._random_bytes
            )

    def _create_cluster(self, others: Mapping[str, BootstrapCandidate]) -> InitialState:
        """Return the initial state of a new cluster, which exists once that state is stored."""
        roster = self._roster
        everyone = {self._own.name: self._own, **others}
        members = tuple(
            sorted(
                (
                    Member(roster.member_ids[name], name, urls, everyone[name].client_urls, False)
                    for name, urls in roster.servers
                ),
                key=lambda one: one.id,
            )
        )
        disk_ids = {roster.member_ids[name]: one.disk_id for name, one in everyone.items()}
        by_certificate = self._credential.token is None
        origin = ClusterOrigin(ids.new_cluster_id(self._random_bytes), members, disk_ids, by_certificate)
        token = self._credential.token or ClusterToken.generate(self._random_bytes)
        own = next(one for one in members if one.name == self._own.name)
        return founder_state(own, origin, token)

    async def _require_supported_releases(self, replies: Mapping[str, ProbeReply]) -> None:
        """Raise StartRefused if a member that has replied runs a release that is too old. Needs the token."""
        token = self._credential.token
        for name, urls in self._roster.servers:
            if token and isinstance(reply := replies.get(name), ExistingMemberReply):
                await peer_probe.require_supported_release(
                    self._network, urls, reply.cluster_id, reply.member_id, token
                )

    async def _request_admission(self, via_servers: Sequence[str]) -> InitialState | None:
        """Request admission through each member in turn; return None if not admitted yet."""
        urls, reasons = dict(self._roster.servers), []
        for name in via_servers:
            try:
                reply = await self._probe_any_url(urls[name], ADMISSION_REQUEST, ADMISSION_TIMEOUT_S)
                if self._replaces_lost_member and reply[::2] == ["refused", False]:
                    reply = await self._probe_any_url(urls[name], REPLACEMENT_REQUEST, ADMISSION_TIMEOUT_S)
                match reply:
                    case ["entered", *values]:
                        return self._admitted_state(*values)
                    case ["refused", str(reason), False]:
                        raise StartRefused(reason=f"the cluster of {name} rejected this server: {reason}")
                    case ["refused", str(reason), _]:
                        reasons.append(f"{name}: {reason}")
                    case _:
                        raise ValueError(reply)
            except OSError as error:
                reasons.append(f"{name} at {urls[name][0]}: {describe_socket_error(error) or 'no response'}")
            except (ValueError, TypeError):
                reasons.append(f"{name}: unrecognized response")
        self._wait_logger.update(f"the cluster has not admitted this server yet; {'; '.join(reasons)}")
        return None

    def _admitted_state(
        self, cluster_id: int, member_id: int, members: list[Any], origin: Any, token: str
    ) -> InitialState:
        return joiner_state(
            MemberIdentity(cluster_id, member_id, self._own.name),
            [unpack_member(member) for member in members],
            self._credential.cluster_token(token),
            None if origin is None else ClusterOrigin.from_list(origin),
        )


class WaitReasonLogger:
    """Logs why the bootstrap is waiting, whenever a new reason has lasted a while."""

    def __init__(self) -> None:
        self._reason = self._logged = ""
        self._since_s = 0.0

    def update(self, reason: str) -> None:
        """Record the reason for waiting, and log it if it is new and has lasted long enough."""
        now_s = asyncio.get_running_loop().time()
        if reason != self._reason:
            self._reason, self._since_s = reason, now_s
        if reason != self._logged and now_s - self._since_s >= LOG_WAIT_AFTER_S:
            self._logged = reason
            log.warning("not a member yet", extra={"reason": reason})


def _parse_member_reply(values: list[Any]) -> ExistingMemberReply:
    match values:
        case [int(cluster_id), int(member_id), int(applied_index), [*ids], origin, str(token)]:
            known = None if origin is None else ClusterOrigin.from_list(origin)
            return ExistingMemberReply(cluster_id, member_id, applied_index, frozenset(ids), known, token)
        case _:
            raise FrameError("unrecognized response to a peer probe")
