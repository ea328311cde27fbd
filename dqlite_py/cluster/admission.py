"""The cluster's side of joining: admitting servers as learners, and promoting them."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import msgpack

from dqlite_py import errors
from dqlite_py.cluster import join_protocol
from dqlite_py.cluster.bootstrap import ADMISSION_REQUEST, DESCRIBE_REQUEST, REPLACEMENT_REQUEST, BootstrapCandidate
from dqlite_py.cluster.initial_state import ClusterOrigin
from dqlite_py.cluster.join_protocol import (
    JoinNonces,
    JoinProver,
    JoinRequest,
    JoinResponse,
    PendingChallenges,
    join_request_error,
)
from dqlite_py.cluster.peer_probe import CERTIFICATE_PROBE_KEY, ProbeKey, derive_probe_key, serve_probe
from dqlite_py.cluster.refusals import RecentRefusals
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.pb import join_pb2
from dqlite_py.peers.contract import PREVIOUS_RELEASE
from dqlite_py.peers.frames import FrameError
from dqlite_py.replica.contract import Member, ReplicaPort
from dqlite_py.replica.core.catalog import unpack_member
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock, Stream, delay_to_next_multiple
from dqlite_py.system import audit

log = logging.getLogger(__name__)


# --- the admission decision, a pure function of the member list -----------------------------------
@dataclass(frozen=True, slots=True)
class AddMember:
    """Admission decision: no member conflicts with the request, so add a new member."""


@dataclass(frozen=True, slots=True)
class ReadmitUnstartedMember:
    """Admission decision: the server is in the member list but has never served clients, so admit
    it again.
    """

    member: Member


@dataclass(frozen=True, slots=True)
class RejectJoin:
    """Admission decision: the server may not join.

    ``reason`` is one line with the cause and the remedy.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class ReplaceMember:
    """Admission decision: the joining server should replace an existing member.

    That member has the same name or peer URL, but has never served clients. It is replaced only if
    it is unreachable.
    """

    member: Member
    reason: str  # the rejection to send if that member is alive


AdmissionDecision = AddMember | ReadmitUnstartedMember | RejectJoin | ReplaceMember


def decide_admission(members: Sequence[Member], request: JoinRequest) -> AdmissionDecision:
    """Decide how to handle a join request, given the applied member list.

    A server that crashed before it stored the response returns with the same name and peer URLs,
    and is admitted again. A member that has served must not return under its old id without its
    data, because it has forgotten votes and entries that other members rely on.
    """
    wanted = frozenset(request.peer_urls)
    for member in members:
        same_urls = frozenset(member.peer_urls) == wanted
        if same_urls and member.name in {"", request.name}:
            return _decide_known_member(member)
        if member.name == request.name:
            return _decide_conflict(
                member,
                request,
                f"duplicate node name found, please use a unique name for this node: "
                f"{member.name} is member {member.id:x} at {','.join(member.peer_urls)}",
            )
        if taken := sorted(wanted & frozenset(member.peer_urls)):
            return _decide_conflict(
                member,
                request,
                f"peer URL {taken[0]} belongs to member {member.id:x} ({member.name or 'unnamed'}); advertise "
                "a different peer URL, or remove that member if this server replaces it",
            )
    return AddMember()


def find_replaced_member(members: Sequence[Member], request: JoinRequest) -> Member | None:
    """Return the member that has served under the name and peer URLs of a server without data.

    A permanent learner is left to the operator, because its replacement would become a voter.
    """
    wanted = request.name, frozenset(request.peer_urls)
    same = (one for one in members if (one.name, frozenset(one.peer_urls)) == wanted)
    return next((one for one in same if has_ever_served_clients(one) and not one.stays_learner), None)


def has_ever_served_clients(member: Member) -> bool:
    """Return whether a member has ever started to serve clients.

    A member publishes its client URLs at that moment. A witness (a member that stores only the log)
    has no client URLs. It counts once it has been promoted to a voter.
    """
    return bool(member.client_urls) or (member.is_witness and not member.is_learner)


def witness_rejection_reason(members: Sequence[Member]) -> str:
    """Return why a witness may not join and what to do, or an empty string if it may join."""
    if witness := next((member for member in members if member.is_witness), None):
        return (
            f"the cluster already has the witness {witness.name} and cannot have a second one; to replace it, "
            f"first run `dqlite-py member remove {witness.id:x}`"
        )
    servers = sum(not member.stays_learner for member in members)
    if servers == 1:
        return "a witness needs two servers, but the cluster has only one; add the second server first"
    if servers % 2:
        return (
            f"a witness adds no fault tolerance to {servers} servers, which already tolerate the loss of {servers // 2}"
        )
    return ""


def _decide_conflict(member: Member, request: JoinRequest, reason: str) -> RejectJoin | ReplaceMember:
    """Decide on a join request whose name or peer URL already belongs to ``member``.

    The request is normally rejected. However, ``member`` may be replaced if it came from an earlier
    join request and never served clients. It is then usually the same server, which has been
    restarted with corrected flags.
    """
    has_joined = member.is_self_joined or (request.is_read_replica and member.stays_learner and member.name)
    if has_ever_served_clients(member) or not has_joined:
        return RejectJoin(reason)
    return ReplaceMember(member, f"{reason}; that member has just joined and is still starting")


def _decide_known_member(member: Member) -> ReadmitUnstartedMember | RejectJoin:
    if has_ever_served_clients(member):
        return RejectJoin(
            f"member {member.id:x} ({member.name}) has run before, but its data is not in this data directory; "
            f"check --data-dir. If the data is lost, run `dqlite-py member remove {member.id:x}` on another "
            "member, then start this server again"
        )
    return ReadmitUnstartedMember(member)


# --- joining through the client port --------------------------------------------------------------

ADMIT_PEER_CALL = "cluster.admit"
# A call of its own, so that a leader of 0.3.0 refuses it instead of adding a future voter.
ADMIT_READ_REPLICA_PEER_CALL = "cluster.admit-read-replica"
ADMIT_TIMEOUT_S = 10.0
# Errors that block a membership change only temporarily. Any other error needs an operator.
TRANSIENT_ERRORS: dict[type[errors.DqliteError], str] = {
    errors.NoLeader: "the cluster has no leader",
    errors.NotLeader: "the leader is changing",
    errors.PeerUnreachable: "the leader is unreachable",
    errors.ConfChangeInProgress: "another membership change is in progress",
    errors.TooManyLearners: "the cluster already has the maximum of 32 learners",
    errors.UnhealthyCluster: "too few members are healthy",
    errors.MemberNotEnoughStarted: "too few members have started",
    errors.TooManyRequests: "the cluster is overloaded",
}


class JoinService:
    """Serves ``dqlite.v1.Join`` on any member; the leader admits the servers one at a time.

    ``random_bytes`` must be cryptographically secure (``secrets.token_bytes``).
    """

    def __init__(
        self, replica: ReplicaPort, token: ClusterToken, clock: Clock, random_bytes: Callable[[int], bytes]
    ) -> None:
        self._replica = replica
        self._token = token
        self._clock = clock
        self._random_bytes = random_bytes
        self._pending = PendingChallenges()
        self._admitting = asyncio.Lock()
        self.refusals = RecentRefusals(clock)
        self._admitted_at_s: dict[int, float] = {}  # by member id, when this leader admitted it
        replica.register_call(ADMIT_PEER_CALL, self._on_admit)
        replica.register_call(ADMIT_READ_REPLICA_PEER_CALL, partial(self._on_admit, is_read_replica=True))

    async def challenge(self, request: join_pb2.ChallengeRequest, _call: object = None) -> join_pb2.ChallengeResponse:
        """Handle the first step of a join: return a nonce and proof of knowing the cluster token.

        Raises AuthenticationFailed if the joining server's token id or protocol version is unknown.
        """
        if request.version != join_protocol.JOIN_PROTOCOL_VERSION:
            raise errors.AuthenticationFailed(detail=f"unsupported join protocol version {request.version}")
        token = next((one for one in self._token.accepted_tokens if one.id == request.token_id), None)
        if token is None:
            raise errors.AuthenticationFailed(detail="unknown token")
        nonces = JoinNonces(request.client_nonce, self._random_bytes(join_protocol.NONCE_BYTES))
        self._pending.issue(nonces, self._clock.now_s())
        own = self._replica.member_id
        return join_pb2.ChallengeResponse(
            version=join_protocol.JOIN_PROTOCOL_VERSION,
            server_nonce=nonces.server,
            cluster_id=self._replica.cluster_id,
            member_id=own,
            proof=self._prover(token).member_challenge_proof(nonces),
            peer_urls=[url for one in self._replica.members() if one.id == own for url in one.peer_urls],
            admits_read_replicas=True,
        )

    async def redeem(self, request: join_pb2.RedeemRequest, _call: object = None) -> join_pb2.RedeemResponse:
        """Verify the joiner's proof, then add it as a learner or refuse it.

        The response is sent after the membership change is committed. Raises AuthenticationFailed
        if the joiner does not prove that it knows the token.
        """
        nonces = JoinNonces(request.client_nonce, request.server_nonce)
        join_request = JoinRequest(
            request.name, tuple(request.peer_urls), tuple(request.client_urls), request.is_read_replica
        )
        proofs = self._verify_redeem(nonces, join_request, request.proof)
        self._pending.redeem(nonces, self._clock.now_s())
        response = await self.admit(join_request)
        log.info(
            "handled a join request on the client port",
            extra={"joiner": join_request.name, "joiner_id": f"{response.member_id:x}", "refusal": response.refusal},
        )
        return join_pb2.RedeemResponse(
            cluster_id=response.cluster_id,
            member_id=response.member_id,
            members=[join_protocol.member_to_pb(replace(one, is_witness=False)) for one in response.members],
            refusal=response.refusal,
            retry=response.retry,
            proof=proofs.member_response_proof(nonces, join_request, response),
        )

    def _prover(self, token: ClusterToken) -> JoinProver:
        return join_protocol.make_join_prover(token, self._replica.cluster_id, self._replica.member_id)

    def _verify_redeem(self, nonces: JoinNonces, request: JoinRequest, proof: bytes) -> JoinProver:
        """Check a joining server's proof against each accepted token; raise AuthenticationFailed if
        none matches.

        Returns the ``JoinProver`` for the matching token, which computes the proof for the
        response.
        """
        newest, *former = map(self._prover, self._token.accepted_tokens)
        for candidate in former:
            with suppress(errors.AuthenticationFailed):
                candidate.verify_joiner_request_proof(nonces, request, proof)
                return candidate
        newest.verify_joiner_request_proof(nonces, request, proof)
        return newest

    async def admit(self, request: JoinRequest) -> JoinResponse:
        """Request the admission of an authenticated server, and return the leader's decision."""
        return self.refusals.record(request.name, await self._request_admission(request))

    async def _request_admission(self, request: JoinRequest) -> JoinResponse:
        if malformed := join_request_error(request):
            return self._rejection(malformed, retry=False)
        if (partner := self._unstarted_second_voter(request)) is not None:
            members = tuple(self._replica.members())
            return JoinResponse(self._replica.cluster_id, partner.id, members)
        payload = msgpack.packb([request.name, request.peer_urls, request.client_urls])
        method = ADMIT_READ_REPLICA_PEER_CALL if request.is_read_replica else ADMIT_PEER_CALL
        try:
            data = await self._replica.call_leader(method, payload, ADMIT_TIMEOUT_S)
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            if request.is_read_replica and isinstance(error, errors.PeerFailed) and "unknown call" in error.detail:
                return self._rejection(join_protocol.READ_REPLICAS_UNSUPPORTED, retry=False)
            if isinstance(error, errors.OutcomeUnknown):
                # A retry is safe, because admission is idempotent.
                return self._rejection(f"no response from the leader: {error}", retry=True)
            transient = TRANSIENT_ERRORS.get(type(error))
            return self._rejection(transient or str(error), retry=transient is not None)
        # A leader of 0.3.0 appends a flag if its refusal is temporary.
        member_id, members, refusal, *retry = msgpack.unpackb(data)
        return JoinResponse(
            self._replica.cluster_id,
            member_id,
            tuple(unpack_member(member) for member in members),
            refusal,
            bool(retry),
        )

    async def admit_as_replacement(self, request: JoinRequest) -> JoinResponse:
        """Remove the member whose data an authenticated server has lost, and then ``admit`` the server.

        A member that still responds is kept, so the server is rejected. The removal is refused, as
        any other, if the remaining voters would have no reachable quorum; the server then retries.
        """
        replica = self._replica
        try:
            await replica.read_barrier()
            lost = find_replaced_member(replica.members(), request)
            if lost is not None and lost.id != replica.member_id and not await ping_member(replica, lost.id):
                await replica.remove_member(lost.id)
                log.warning("removed a member that has lost its data", extra={"lost": f"{lost.id:x}"})
                audit.log_event("member.remove", member=f"{lost.id:x}")
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            reason = TRANSIENT_ERRORS.get(type(error), str(error))
            rejection = self._rejection(f"cannot remove this server's former member yet: {reason}", retry=True)
            return self.refusals.record(request.name, rejection)
        return await self.admit(request)

    def _unstarted_second_voter(self, request: JoinRequest) -> Member | None:
        """Return the member record of a joining server that can be admitted without a leader.

        This applies only if the cluster has two voters, and the joining server is the second one
        and has never served. Otherwise the result is None.

        Such a cluster has no quorum until the second voter runs, so no leader could admit it.
        Admitting it here is safe. Every commit needed this member, so this member will become the
        leader, and no vote can have been lost.
        """
        members, own = self._replica.members(), self._replica.member_id
        others = [member for member in members if not member.is_learner and member.id != own]
        decision = decide_admission(members, request) if len(others) == 1 and not request.is_read_replica else None
        if not isinstance(decision, ReadmitUnstartedMember) or decision.member != others[0]:
            return None
        return decision.member if self._replica.leader_id != decision.member.id else None

    def _rejection(self, reason: str, *, retry: bool) -> JoinResponse:
        return JoinResponse(self._replica.cluster_id, 0, (), reason, retry)

    async def _on_admit(self, payload: bytes, *, is_read_replica: bool = False) -> bytes:
        """Handle an admission request on the leader.

        A lock keeps two joiners with one name from racing.
        """
        if not self._replica.is_leader:
            raise errors.NotLeader
        name, peer_urls, client_urls = msgpack.unpackb(payload)
        request = JoinRequest(name, tuple(peer_urls), tuple(client_urls), is_read_replica)
        if self._admitting.locked():
            raise errors.ConfChangeInProgress
        async with self._admitting:
            await self._replica.read_barrier()
            decision = decide_admission(self._replica.members(), request)
            is_new_witness = request.is_witness and isinstance(decision, AddMember)
            if is_new_witness and (refusal := witness_rejection_reason(self._replica.members())):
                return _pack_decision(0, [], refusal)
            while isinstance(decision, ReplaceMember):
                if not await self._is_abandoned(decision.member):
                    return _pack_decision(0, [], decision.reason)
                await self._replica.remove_member(decision.member.id)
                decision = decide_admission(self._replica.members(), request)
            match decision:
                case RejectJoin():
                    return _pack_decision(0, [], decision.reason)
                case ReadmitUnstartedMember(member):
                    member_id = await self._resume(member, request)
                case AddMember():
                    member_id = await self._add(request)
                    self._warn_if_witness_redundant()
            members = [join_protocol.portable_member_record(member) for member in self._replica.members()]
            return _pack_decision(member_id, members, "")

    def _warn_if_witness_redundant(self) -> None:
        """Log a warning if the cluster has a witness (a voter that stores only the log) and an odd
        number of other members.

        The witness then adds no fault tolerance.
        """
        members = [member for member in self._replica.members() if not member.stays_learner]
        witness = next((member for member in members if member.is_witness), None)
        if witness is not None and len(members) % 2 == 0:
            log.warning(
                "the witness adds no fault tolerance to an odd number of servers",
                extra={"remedy": f"run `dqlite-py member remove {witness.id:x}`"},
            )

    async def _is_abandoned(self, member: Member) -> bool:
        """Return whether a member that was admitted but never served does not respond to a ping.

        Raises ConfChangeInProgress if it was admitted so recently that it may still be starting;
        the joiner then retries.
        """
        if await ping_member(self._replica, member.id):
            return False
        if self._clock.now_s() - self._admitted_at_s.get(member.id, -math.inf) < MIN_STABLE_S:
            raise errors.ConfChangeInProgress
        return True

    async def _resume(self, member: Member, request: JoinRequest) -> int:
        """Admit a joining server that is already in the member list but has never served.

        Returns its member id. If the listed member has no name yet, the server takes over its id.
        If the listed member has a name, the server was admitted before and may have lost
        acknowledged log entries since. The member is then removed and added again with a new id.
        So is a future voter whose server joins as a read replica.
        """
        if not member.name and (member.stays_learner or not request.is_read_replica):
            await self._replica.update_member(member.id, name=request.name)
            return member.id
        await self._replica.remove_member(member.id)
        return await self._add(replace(request, is_read_replica=request.is_read_replica or member.stays_learner))

    async def _add(self, request: JoinRequest) -> int:
        name, token_id = request.name, self._token.id
        if request.is_read_replica:
            added = await self._replica.add_read_replica(request.peer_urls, name=name, token_id=token_id)
        else:
            added = await self._replica.add_member(
                request.peer_urls, is_learner=True, name=name, token_id=token_id, is_witness=request.is_witness
            )
        members = {one.id for one in self._replica.members()}
        self._admitted_at_s = {one: at_s for one, at_s in self._admitted_at_s.items() if one in members}
        self._admitted_at_s[added.id] = self._clock.now_s()
        return added.id


def _pack_decision(member_id: int, members: list[list[Any]], refusal: str) -> bytes:
    data: bytes = msgpack.packb([member_id, members, refusal])
    return data


# --- joining through the peer port ----------------------------------------------------------------


class PeerProbeService:
    """Serves requests on a member's peer port from servers that are not members yet.

    Such a request (a peer probe) asks for a description of the cluster, or for admission.

    Args:
        origin: how the cluster was created, if this member knows.
        by_certificate: whether the peer port requires a certificate of the peer CA. Such a
            certificate is enough to join, unless the cluster was created with ``--token``.
        random_bytes: must be cryptographically secure.
    """

    def __init__(
        self,
        replica: Replica,
        joins: JoinService,
        token: ClusterToken,
        origin: ClusterOrigin | None,
        *,
        by_certificate: bool,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._replica = replica
        self._joins = joins
        self._origin = origin
        self._random_bytes = random_bytes
        self._token = token
        self._keys = [*map(derive_probe_key, token.accepted_tokens)]
        if by_certificate and origin is not None and origin.admits_by_certificate:
            self._keys.append(CERTIFICATE_PROBE_KEY)
        replica.serve_peer_probes(self.serve)

    async def serve(self, stream: Stream, first: bytes) -> None:
        """Serve one peer probe: a single request from a server that is not a member yet.

        The peer transport calls this, and passes the frame that it has already read as ``first``.
        """
        await serve_probe(stream, first, self._keys, self._random_bytes, self._respond)

    async def _respond(self, key: ProbeKey, request: list[Any]) -> list[Any]:
        # A server that authenticated by certificate needs the token, and TLS protects it in
        # transit.
        token = self._token.text if key is CERTIFICATE_PROBE_KEY else ""
        match request:
            case [str(kind), values] if kind == DESCRIBE_REQUEST:
                return self._describe_cluster(BootstrapCandidate.from_list(values), token)
            case [str(kind), values] if kind == ADMISSION_REQUEST:
                return await self._admit(self._joins.admit, BootstrapCandidate.from_list(values), token)
            case [str(kind), values] if kind == REPLACEMENT_REQUEST:
                return await self._admit(self._joins.admit_as_replacement, BootstrapCandidate.from_list(values), token)
            case _:
                raise FrameError("unknown request in a peer probe")

    def _describe_cluster(self, candidate: BootstrapCandidate, token: str) -> list[Any]:
        replica, origin = self._replica, self._origin
        is_founding_member = origin is not None and origin.founder_with_disk_id(candidate.disk_id) is not None
        return [
            "settled",
            replica.cluster_id,
            replica.member_id,
            replica.applied_index,
            [member.id for member in replica.members()],
            origin.to_list() if origin is not None and is_founding_member else None,
            token if is_founding_member else "",
        ]

    async def _admit(
        self, admit: Callable[[JoinRequest], Awaitable[JoinResponse]], candidate: BootstrapCandidate, token: str
    ) -> list[Any]:
        response = await admit(JoinRequest(candidate.name, candidate.peer_urls, candidate.client_urls))
        if not response.retry:  # the joiner logs a temporary rejection itself
            log.info(
                "handled a join request on the peer port",
                extra={"visitor": candidate.name, "visitor_id": f"{response.member_id:x}", "refusal": response.refusal},
            )
        if response.refusal:
            return ["refused", response.refusal, response.retry]
        audit.log_event("member.join", member_name=candidate.name, member=f"{response.member_id:x}")
        return [
            "entered",
            response.cluster_id,
            response.member_id,
            [join_protocol.portable_member_record(member) for member in response.members],
            None if self._origin is None else self._origin.to_list(),
            token,
        ]


# --- promotion of learners by the leader ----------------------------------------------------------

PROMOTION_INTERVAL_S = 0.5
ABANDONED_LEARNER_TIMEOUT_S = 300.0  # without a reply to a ping; k3s waits as long
MIN_STABLE_S = 5.0  # etcd also requires 5 s of connectivity before it adds a member
PING_PEER_CALL = "cluster.sign-of-life"
PING_TIMEOUT_S = 1.0


async def _handle_ping(_payload: bytes) -> bytes:
    """Reply to the leader's liveness check."""
    return b""


async def ping_member(replica: ReplicaPort, member_id: int) -> bool:
    """Return whether a member responds on its peer port, whether or not it serves clients yet."""
    try:
        await replica.call_member(member_id, PING_PEER_CALL, b"", PING_TIMEOUT_S)
    except (errors.RequestRefused, errors.OutcomeUnknown):
        return False
    return True


@dataclass(slots=True)
class _LearnerState:
    """The leader's observations of a learner that is due for promotion.

    Times are on the event loop's clock.
    """

    last_seen_s: float  # the last reply to a ping, or else when pinging began
    last_missed_s: float = -math.inf  # the last missed ping since it first served
    logged_reason: str = ""  # why it is not promoted yet, as last logged


class LearnerPromoter:
    """Promotes learners to voters while this member is the leader. ``run`` is its only task.

    - A learner that has not published its client URLs has not served yet and is not promoted,
      because it would count towards the quorum without running.
    - If such a learner was admitted through a join and misses all pings for ``abandoned_after_s``,
      it is removed. A member that an operator added is never removed.
    - It is removed at once if its release is too old. A join request does not show the release.
    - A learner that was unreachable must be stable for a while first, because in a small cluster
      writes would stall whenever it drops out.
    - A learner waits while ``would_stop_writes`` reports that its disk is too full for a voter.
    - A read replica, or a member that was explicitly added as a learner, is left for the operator to promote.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        interval_s: float = PROMOTION_INTERVAL_S,
        abandoned_after_s: float = ABANDONED_LEARNER_TIMEOUT_S,
        would_stop_writes: Callable[[int], Awaitable[bool]] | None = None,
    ) -> None:
        self._would_stop_writes = would_stop_writes
        self._replica = replica
        self._interval_s = interval_s
        self._abandoned_after_s = abandoned_after_s
        self._leading = asyncio.Event()
        self._learners: dict[int, _LearnerState] = {}
        replica.register_call(PING_PEER_CALL, _handle_ping)
        replica.add_leadership_listener(self)

    def leadership_started(self, term: int) -> None:
        """Start checking learners, discarding the observations of earlier terms."""
        del term
        self._learners.clear()
        self._leading.set()

    def leadership_stopped(self) -> None:
        """Stop checking learners."""
        self._leading.clear()

    async def run(self) -> None:
        """Check the learners periodically while this member is the leader, until cancelled."""
        while True:
            await self._leading.wait()
            await self.promote_ready_learners()
            now_s = asyncio.get_running_loop().time()
            await asyncio.sleep(delay_to_next_multiple(now_s, self._interval_s))

    async def promote_ready_learners(self) -> None:
        """Check each learner that is due for promotion once, and promote those that are ready."""
        now_s = asyncio.get_running_loop().time()
        learners = [m for m in self._replica.members() if m.is_learner and not m.stays_learner]
        known = self._learners
        self._learners = {m.id: known.get(m.id) or _LearnerState(now_s) for m in learners}
        if not learners:  # the common case
            return
        # An unresponsive learner must not delay the others.
        async with asyncio.TaskGroup() as tasks:
            for member in learners:
                tasks.create_task(self._check_learner(member, self._learners[member.id]))

    async def _check_learner(self, member: Member, state: _LearnerState) -> None:
        if member.is_leaving:
            await self._remove(member, "its removal had been interrupted")
            return
        is_joining = member.is_self_joined and not has_ever_served_clients(member)
        if is_joining and member.id in self._replica.too_old_members():
            await self._remove(member, f"it runs a release before {PREVIOUS_RELEASE}; upgrade it, and join it again")
            return
        is_alive = await ping_member(self._replica, member.id)
        now_s = asyncio.get_running_loop().time()
        if is_alive:
            state.last_seen_s = now_s
        elif has_ever_served_clients(member):
            state.last_missed_s = now_s
        if not has_ever_served_clients(member) and not (member.is_witness and is_alive):
            blocker = "it is still starting" if is_alive else "it has not connected yet"
            is_abandoned = now_s - state.last_seen_s >= self._abandoned_after_s
            if is_abandoned and member.is_self_joined:
                reason = f"it never finished joining and was unreachable for {self._abandoned_after_s:g} s"
                await self._remove(member, reason)
                return
        elif not is_alive:
            blocker = "it is unreachable"
        elif now_s - state.last_missed_s < MIN_STABLE_S:
            blocker = f"it was unreachable and must stay connected for {MIN_STABLE_S:g} s"
        else:
            blocker = await self._promote(member)
        if blocker and blocker != state.logged_reason:
            log.info("learner not promoted yet", extra=_log_fields(member, blocker))
        state.logged_reason = blocker

    async def _promote(self, member: Member) -> str:
        """Promote the learner. Return the reason if that fails, and an empty string otherwise."""
        if self._would_stop_writes is not None and await self._would_stop_writes(member.id):
            return "its disk is full"
        try:
            await self._replica.promote_member(member.id)
        except errors.LearnerNotReady:
            return "it has not caught up"
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            # Retried in the next round, by whichever member is the leader then.
            return str(error)
        log.info("learner promoted", extra={"learner": f"{member.id:x}"})
        audit.log_event("member.promote", member=f"{member.id:x}")
        return ""

    async def _remove(self, member: Member, reason: str) -> None:
        try:
            await self._replica.remove_member(member.id)
        except errors.MemberNotFound:
            return  # a request that was still running has removed it
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            log.info("cannot remove a learner", extra=_log_fields(member, str(error)))
        else:
            log.warning("learner removed", extra=_log_fields(member, reason))
            audit.log_event("member.remove", member=f"{member.id:x}")


def _log_fields(member: Member, reason: str) -> dict[str, str]:
    return {"learner": f"{member.id:x}", "learner_name": member.name, "reason": reason}
