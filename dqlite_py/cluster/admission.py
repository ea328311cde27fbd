"""The cluster's side of joining: admitting servers as learners."""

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
from dqlite_py.cluster.presence import own_process_id
from dqlite_py.cluster.promotion import MIN_STABLE_S, has_ever_served_clients, ping_member
from dqlite_py.cluster.refusals import RecentRefusals
from dqlite_py.cluster.survey import SurveyResponder, serve_survey
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.seams import Clock, Stream
from dqlite_py.lib.system import audit
from dqlite_py.pb import join_pb2
from dqlite_py.replica.contract import Member, ReplicaPort
from dqlite_py.replica.core.catalog import unpack_member
from dqlite_py.replica.replica import Replica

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

    ``random_bytes`` must be cryptographically secure (``secrets.token_bytes``). With a ``refusal``, every
    server is refused for that reason.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        token: ClusterToken,
        clock: Clock,
        random_bytes: Callable[[int], bytes],
        *,
        refusal: str = "",
    ) -> None:
        self._replica = replica
        self._refusal = refusal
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
            process_id=own_process_id(),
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
        if refusal := self._refusal or join_request_error(request):
            return self._rejection(refusal, retry=False)
        if (partner := self._unstarted_second_voter(request)) is not None:
            members = tuple(self._replica.members())
            return JoinResponse(self._replica.cluster_id, partner.id, members)
        payload = msgpack.packb([request.name, request.peer_urls, request.client_urls])
        method = ADMIT_READ_REPLICA_PEER_CALL if request.is_read_replica else ADMIT_PEER_CALL
        try:
            data = await self._replica.call_leader(method, payload, ADMIT_TIMEOUT_S)
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            if isinstance(error, errors.OutcomeUnknown):
                # A retry is safe, because admission is idempotent.
                return self._rejection(f"no response from the leader: {error}", retry=True)
            transient = TRANSIENT_ERRORS.get(type(error))
            return self._rejection(transient or str(error), retry=transient is not None)
        member_id, members, refusal = msgpack.unpackb(data)
        return JoinResponse(
            self._replica.cluster_id,
            member_id,
            tuple(unpack_member(member) for member in members),
            refusal,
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

    Such a request (a peer probe) asks for a description of the cluster or for admission, or is a survey.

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
        respond_to_survey: SurveyResponder | None = None,
    ) -> None:
        self._replica = replica
        self._joins = joins
        self._respond_to_survey = respond_to_survey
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
                return await serve_survey(self._respond_to_survey, key, request)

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
