"""The cluster's side of joining: admitting servers as learners, and promoting them."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from dqlite_py.cluster.beginning import Origin
from dqlite_py.cluster.gathering import ASK, ENTER, Newcomer
from dqlite_py.cluster.join import (
    NONCE_BYTES,
    VERSION,
    JoinAnswer,
    JoinRequest,
    Nonces,
    PendingChallenges,
    Prover,
    check_shape,
    member_to_pb,
    plain_record,
    prover,
)
from dqlite_py.cluster.tokens import Token
from dqlite_py.cluster.visits import CERTIFICATES, Key, key_of, receive
from dqlite_py.errors import (
    AuthenticationFailed,
    ConfChangeInProgress,
    DqliteError,
    LearnerNotReady,
    MemberNotEnoughStarted,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PeerFailed,
    PeerUnreachable,
    RequestRefused,
    TooManyLearners,
    TooManyRequests,
    UnhealthyCluster,
)
from dqlite_py.pb import join_pb2
from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.peers.frames import FrameError
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import unpack_member
from dqlite_py.replica.contract import Member, ReplicaPort
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock, Stream, until_next
from dqlite_py.system import audit

log = logging.getLogger(__name__)


# --- the admission decision, a pure function of the member list -----------------------------------
@dataclass(frozen=True, slots=True)
class Admit:
    """Admission decision: no member conflicts with the request, so add a new member."""


@dataclass(frozen=True, slots=True)
class Resume:
    """Admission decision: the server is listed but has never served, so admit it again."""

    member: Member


@dataclass(frozen=True, slots=True)
class Refuse:
    """Admission decision: the server may not join.

    ``reason`` is one line with the cause and the remedy.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class Replace:
    """Admission decision: replace a conflicting member that never served, if it is gone."""

    member: Member
    reason: str  # the rejection to send if that member is alive


Decision = Admit | Resume | Refuse | Replace


def decide(members: Sequence[Member], request: JoinRequest) -> Decision:
    """Decide how to handle a join request, given the applied member list.

    A server that crashed before it stored the response returns with the same name and peer URLs,
    and is admitted again. A member that has served must not return under its old id without its
    data, because it has forgotten votes and entries that other members rely on.
    """
    wanted = frozenset(request.peer_urls)
    for member in members:
        same_urls = frozenset(member.peer_urls) == wanted
        if same_urls and member.name in {"", request.name}:
            return _known(member)
        if member.name == request.name:
            return _in_the_way(
                member,
                f"duplicate node name found, please use a unique name for this node: "
                f"{member.name} is member {member.id:x} at {','.join(member.peer_urls)}",
            )
        if taken := sorted(wanted & frozenset(member.peer_urls)):
            return _in_the_way(
                member,
                f"peer URL {taken[0]} belongs to member {member.id:x} "
                f"({member.name or 'unnamed'}); advertise another one or remove that member",
            )
    return Admit()


def has_run(member: Member) -> bool:
    """Return whether a member has ever served.

    A server publishes its client URLs when it first does.

    A witness has no client URLs; it counts as having served once it has been promoted to a voter.
    """
    return bool(member.client_urls) or (member.is_witness and not member.is_learner)


def why_no_witness(members: Sequence[Member], older: Sequence[Member]) -> str:
    """Return why a witness may not join and what to do, or an empty string if it may join.

    ``older`` are the members that are not known to support witnesses.
    """
    if older:
        names = ", ".join(one.name or f"{one.id:x}" for one in older)
        return f"upgrade {names} first, or start it: all members must know what a witness is"
    if there := next((one for one in members if one.is_witness), None):
        return (
            f"the cluster has the witness {there.name} already, and a second one would bring "
            f"nothing; if that one is gone, run `dqlite-py member remove {there.id:x}` before"
        )
    servers = sum(not one.stays_learner for one in members)
    if servers == 1:
        return "a witness needs two servers, and there is one: let the second server join first"
    if servers % 2:
        return (
            f"a witness brings nothing to {servers} servers: they go on without {servers // 2} as "
            "they are"
        )
    return ""


def _in_the_way(member: Member, reason: str) -> Refuse | Replace:
    """Decide on a join request whose name or peer URL belongs to ``member``.

    A member that was admitted but never started is usually the same server, before its flags were
    corrected.
    """
    if has_run(member) or not member.let_in:
        return Refuse(reason)
    return Replace(member, f"{reason}; it was let in and is about to serve")


def _known(member: Member) -> Resume | Refuse:
    if has_run(member):
        return Refuse(
            f"member {member.id:x} ({member.name}) has run before and its data is not here; "
            f"if that data is lost, run `dqlite-py member remove {member.id:x}` on another member "
            "and start again"
        )
    return Resume(member)


# --- joining through the client port --------------------------------------------------------------

ADMIT_CALL = "cluster.admit"
ADMIT_TIMEOUT_S = 10.0
# Errors that block a membership change only temporarily. Any other error needs an operator.
PASSING: dict[type[DqliteError], str] = {
    NoLeader: "the cluster has no leader",
    NotLeader: "leadership is moving",
    PeerUnreachable: "the leader can not be reached",
    ConfChangeInProgress: "another membership change is in progress",
    TooManyLearners: "32 new members have not become voters yet",
    UnhealthyCluster: "too few members are healthy",
    MemberNotEnoughStarted: "too few members have started",
    TooManyRequests: "the cluster is overloaded",
}


class JoinService:
    """Serves ``dqlite.v1.Join`` on any member; the leader admits the servers one at a time.

    ``random_bytes`` must be cryptographically secure (``secrets.token_bytes``).
    """

    def __init__(
        self,
        replica: ReplicaPort,
        token: Token,
        clock: Clock,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._replica = replica
        self._token = token
        self._clock = clock
        self._random_bytes = random_bytes
        self._pending = PendingChallenges()
        self._admitting = asyncio.Lock()
        self._let_in_s: dict[int, float] = {}  # by member id, when this leader admitted it
        replica.register_call(ADMIT_CALL, self._on_admit)

    async def challenge(
        self, request: join_pb2.ChallengeRequest, _call: object = None
    ) -> join_pb2.ChallengeResponse:
        """Respond to a challenge; raise AuthenticationFailed for an unknown token or version."""
        if request.version != VERSION:
            raise AuthenticationFailed(detail=f"join protocol {request.version} is not known here")
        token = next((one for one in self._token.accepted if one.id == request.token_id), None)
        if token is None:
            raise AuthenticationFailed(detail="unknown token")
        nonces = Nonces(request.client_nonce, self._random_bytes(NONCE_BYTES))
        self._pending.issue(nonces, self._clock.now_s())
        own = self._replica.member_id
        return join_pb2.ChallengeResponse(
            version=VERSION,
            server_nonce=nonces.server,
            cluster_id=self._replica.cluster_id,
            member_id=own,
            proof=self._prover(token).challenge_proof(nonces),
            peer_urls=[
                url for one in self._replica.members() if one.id == own for url in one.peer_urls
            ],
        )

    async def redeem(
        self, request: join_pb2.RedeemRequest, _call: object = None
    ) -> join_pb2.RedeemResponse:
        """Verify the joiner's proof, then add it as a learner or refuse it.

        The response is sent after the membership change is committed. Raises AuthenticationFailed
        if the joiner does not prove that it knows the token.
        """
        nonces = Nonces(request.client_nonce, request.server_nonce)
        asked = JoinRequest(request.name, tuple(request.peer_urls), tuple(request.client_urls))
        proofs = self._proven(nonces, asked, request.proof)
        self._pending.redeem(nonces, self._clock.now_s())
        answer = await self.admit(asked)
        log.info(
            "join request answered",
            extra={
                "joiner": asked.name,
                "joiner_id": f"{answer.member_id:x}",
                "refusal": answer.refusal,
            },
        )
        return join_pb2.RedeemResponse(
            cluster_id=answer.cluster_id,
            member_id=answer.member_id,
            members=[member_to_pb(member) for member in answer.members],
            refusal=answer.refusal,
            retry=answer.retry,
            proof=proofs.answer_proof(nonces, asked, answer),
        )

    def _prover(self, token: Token) -> Prover:
        return prover(token, self._replica.cluster_id, self._replica.member_id)

    def _proven(self, nonces: Nonces, asked: JoinRequest, proof: bytes) -> Prover:
        """Return the prover of the token that the joiner used; raise AuthenticationFailed."""
        newest, *former = map(self._prover, self._token.accepted)
        for one in former:
            with suppress(AuthenticationFailed):
                one.check_redeem(nonces, asked, proof)
                return one
        newest.check_redeem(nonces, asked, proof)
        return newest

    async def admit(self, asked: JoinRequest) -> JoinAnswer:
        """Request the admission of an authenticated server, and return the leader's decision."""
        if malformed := check_shape(asked):
            return self._refused(malformed, retry=False)
        if asked.is_witness and (older := self._replica.members_before(FeatureVersion.WITNESSES)):
            # Checked before forwarding, because an older leader would admit the witness as a
            # server. A retry may succeed: a member whose version is not known yet may be current.
            return self._refused(why_no_witness((), older), retry=True)
        if (partner := self._awaited_partner(asked)) is not None:
            members = tuple(self._replica.members())
            return JoinAnswer(self._replica.cluster_id, partner.id, members)
        payload = msgpack.packb([asked.name, asked.peer_urls, asked.client_urls])
        try:
            data = await self._replica.call_leader(ADMIT_CALL, payload, ADMIT_TIMEOUT_S)
        except (RequestRefused, OutcomeUnknown) as error:
            if isinstance(error, OutcomeUnknown):
                # A retry is safe, because admission is idempotent.
                return self._refused(f"no answer from the leader: {error}", retry=True)
            passing = PASSING.get(type(error))
            return self._refused(passing or str(error), retry=passing is not None)
        member_id, members, refusal, *retry = msgpack.unpackb(data)
        return JoinAnswer(
            self._replica.cluster_id,
            member_id,
            tuple(unpack_member(member) for member in members),
            refusal,
            bool(retry),
        )

    def _awaited_partner(self, asked: JoinRequest) -> Member | None:
        """Return the other of two voters, if it is the requester and has never served.

        Nothing can commit without that voter, so no leader could admit it. Admitting it here is
        safe: nothing has committed without this member either, so this member will lead, and no
        vote can have been lost.
        """
        members, own = self._replica.members(), self._replica.member_id
        others = [one for one in members if not one.is_learner and one.id != own]
        decision = decide(members, asked) if len(others) == 1 else None
        if not isinstance(decision, Resume) or decision.member != others[0]:
            return None
        return decision.member if self._replica.leader_id != decision.member.id else None

    def _refused(self, reason: str, *, retry: bool) -> JoinAnswer:
        return JoinAnswer(self._replica.cluster_id, 0, (), reason, retry)

    async def _on_admit(self, payload: bytes) -> bytes:
        """Handle an admission request on the leader.

        A lock keeps two joiners with one name from racing.
        """
        if not self._replica.is_leader:
            raise NotLeader
        name, peer_urls, client_urls = msgpack.unpackb(payload)
        asked = JoinRequest(name, tuple(peer_urls), tuple(client_urls))
        if self._admitting.locked():
            raise ConfChangeInProgress
        async with self._admitting:
            await self._replica.barrier()
            decision = decide(self._replica.members(), asked)
            if asked.is_witness and isinstance(decision, Admit):
                older = self._replica.members_before(FeatureVersion.WITNESSES)
                if refusal := why_no_witness(self._replica.members(), older):
                    return _packed(0, [], refusal, retry=bool(older))
            while isinstance(decision, Replace):
                if not await self._is_lost(decision.member):
                    return _packed(0, [], decision.reason)
                await self._replica.remove_member(decision.member.id)
                decision = decide(self._replica.members(), asked)
            match decision:
                case Refuse():
                    return _packed(0, [], decision.reason)
                case Resume(member):
                    member_id = await self._resume(member, asked)
                case Admit():
                    member_id = await self._add(asked, asked.name)
                    self._warn_of_idle_witness()
            members = [plain_record(member) for member in self._replica.members()]
            return _packed(member_id, members, "")

    def _warn_of_idle_witness(self) -> None:
        """Log a warning if the number of servers is now odd, which makes the witness useless."""
        members = self._replica.members()
        witness = next((one for one in members if one.is_witness), None)
        if witness is not None and len(members) % 2 == 0:
            log.warning(
                "the witness brings nothing to an odd number of servers",
                extra={"remedy": f"run `dqlite-py member remove {witness.id:x}`"},
            )

    async def _is_lost(self, member: Member) -> bool:
        """Return whether a member that was admitted but never served does not respond to a ping.

        Raises ConfChangeInProgress if it was admitted so recently that it may still be starting;
        the joiner then retries.
        """
        if await gives_sign(self._replica, member.id):
            return False
        if self._clock.now_s() - self._let_in_s.get(member.id, -math.inf) < STEADY_S:
            raise ConfChangeInProgress
        return True

    async def _resume(self, member: Member, asked: JoinRequest) -> int:
        """Return the id for a server that matches a member that has never served.

        A member with a name was admitted before. It may have stored entries that the leader relies
        on, and then lost them with its disk. Such a member is therefore replaced by one with a new
        id.
        """
        member_id = member.id
        if member.name:
            await self._replica.remove_member(member.id)
            # A learner that is added without a name is not promoted automatically.
            name = "" if member.stays_learner else asked.name
            member_id = await self._add(asked, name)
        if member.stays_learner or not member.name:
            await self._replica.update_member(member_id, name=asked.name)
        return member_id

    async def _add(self, asked: JoinRequest, name: str) -> int:
        added = await self._replica.add_member(
            asked.peer_urls,
            is_learner=True,
            name=name,
            token_id=self._token.id,
            is_witness=asked.is_witness,
        )
        members = {one.id for one in self._replica.members()}
        self._let_in_s = {one: at_s for one, at_s in self._let_in_s.items() if one in members}
        self._let_in_s[added.id] = self._clock.now_s()
        return added.id


def _packed(
    member_id: int, members: list[list[Any]], refusal: str, *, retry: bool = False
) -> bytes:
    data: bytes = msgpack.packb([member_id, members, refusal, *([True] if retry else [])])
    return data


# --- joining through the peer port ----------------------------------------------------------------


class VisitService:
    """Serves peer probes on a running member's peer port, for servers that have no data yet.

    Args:
        origin: how the cluster was created, if this member knows.
        by_certificate: whether every connection to the peer port has presented a certificate
            of the peer CA. If the cluster was created without a given token, that certificate
            is enough to join.
        random_bytes: must be cryptographically secure.
    """

    def __init__(
        self,
        replica: Replica,
        joins: JoinService,
        token: Token,
        origin: Origin | None,
        *,
        by_certificate: bool,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._replica = replica
        self._joins = joins
        self._origin = origin
        self._random_bytes = random_bytes
        self._token = token
        self._keys = [*map(key_of, token.accepted)]
        if by_certificate and origin is not None and origin.by_certificate:
            self._keys.append(CERTIFICATES)
        replica.serve_visits(self.serve)

    async def serve(self, stream: Stream, first: bytes) -> None:
        """Serve one peer probe, whose first frame is ``first``. The peer transport calls this."""
        await receive(stream, first, self._keys, self._random_bytes, self._answer)

    async def _answer(self, key: Key, request: list[Any]) -> list[Any]:
        # A server that authenticated by certificate needs the token, and TLS protects it in
        # transit.
        token = self._token.text if key is CERTIFICATES else ""
        match request:
            case [str(wish), values] if wish == ASK:
                return self._introduction(Newcomer.from_list(values), token)
            case [str(wish), values] if wish == ENTER:
                return await self._enter(Newcomer.from_list(values), token)
            case _:
                raise FrameError("a visitor asks for what is not known here")

    def _introduction(self, visitor: Newcomer, token: str) -> list[Any]:
        replica, origin = self._replica, self._origin
        has_place = origin is not None and origin.place_of(visitor.mark) is not None
        return [
            "settled",
            replica.cluster_id,
            replica.member_id,
            replica.applied_index,
            [one.id for one in replica.members()],
            origin.to_list() if origin is not None and has_place else None,
            token if has_place else "",
        ]

    async def _enter(self, visitor: Newcomer, token: str) -> list[Any]:
        asked = JoinRequest(visitor.name, visitor.peer_urls, visitor.client_urls)
        answer = await self._joins.admit(asked)
        if not answer.retry:  # the joiner logs a temporary rejection itself
            log.info(
                "visitor asked to be let in",
                extra={
                    "visitor": visitor.name,
                    "visitor_id": f"{answer.member_id:x}",
                    "refusal": answer.refusal,
                },
            )
        if answer.refusal:
            return ["refused", answer.refusal, answer.retry]
        audit.write("member.join", member_name=visitor.name, member=f"{answer.member_id:x}")
        return [
            "entered",
            answer.cluster_id,
            answer.member_id,
            [plain_record(one) for one in answer.members],
            None if self._origin is None else self._origin.to_list(),
            token,
        ]


# --- promotion of learners by the leader ----------------------------------------------------------

RETRY_S = 0.5
GIVEN_UP_AFTER_S = 300.0  # without a reply to a ping; k3s waits as long
STEADY_S = 5.0  # etcd also requires 5 s of connectivity before it adds a member
SIGN_CALL = "cluster.sign-of-life"
SIGN_TIMEOUT_S = 1.0


async def _give_sign(_payload: bytes) -> bytes:
    """Reply to the leader's liveness check."""
    return b""


async def gives_sign(replica: ReplicaPort, member_id: int) -> bool:
    """Return whether a member responds on its peer port, whether or not it serves clients yet."""
    try:
        await replica.call_member(member_id, SIGN_CALL, b"", SIGN_TIMEOUT_S)
    except PeerFailed:
        return True  # an earlier version replies that it does not know the call
    except (RequestRefused, OutcomeUnknown):
        return False
    return True


@dataclass(slots=True)
class _Newcomer:
    """The leader's observations of a learner that is due for promotion.

    Times are on the event loop's clock.
    """

    heard_s: float  # the last reply to a ping, or else when pinging began
    missed_s: float = -math.inf  # the last missed ping since it first served
    told: str = ""  # why it is not promoted yet, as last logged


class Promoter:
    """Promotes learners to voters while this member is the leader. ``run`` is its only task.

    - A learner that has not published its client URLs has not served yet and is not promoted,
      because it would count towards the quorum without running.
    - If such a learner was admitted through a join and misses all pings for ``abandoned_after_s``,
      it is removed. A member that an operator added is never removed.
    - A learner that was unreachable must be stable for a while first, because in a small cluster
      writes would stall whenever it drops out.
    - A member that was explicitly added as a learner is left for the operator to promote.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        retry_s: float = RETRY_S,
        given_up_after_s: float = GIVEN_UP_AFTER_S,
    ) -> None:
        self._replica = replica
        self._retry_s = retry_s
        self._given_up_after_s = given_up_after_s
        self._leading = asyncio.Event()
        self._newcomers: dict[int, _Newcomer] = {}
        replica.register_call(SIGN_CALL, _give_sign)
        replica.add_leadership_listener(self)

    def leadership_started(self, term: int) -> None:
        """Start checking learners, discarding the observations of earlier terms."""
        del term
        self._newcomers.clear()
        self._leading.set()

    def leadership_stopped(self) -> None:
        """Stop checking learners."""
        self._leading.clear()

    async def run(self) -> None:
        """Check the learners periodically while this member is the leader, until cancelled."""
        while True:
            await self._leading.wait()
            await self.promote_ready()
            now_s = asyncio.get_running_loop().time()
            await asyncio.sleep(until_next(now_s, self._retry_s))

    async def promote_ready(self) -> None:
        """Check each learner that is due for promotion once, and promote those that are ready."""
        now_s = asyncio.get_running_loop().time()
        learners = [m for m in self._replica.members() if m.is_learner and not m.stays_learner]
        known = self._newcomers
        self._newcomers = {m.id: known.get(m.id) or _Newcomer(now_s) for m in learners}
        if not learners:  # the common case
            return
        # An unresponsive learner must not delay the others.
        async with asyncio.TaskGroup() as tasks:
            for member in learners:
                tasks.create_task(self._look_after(member, self._newcomers[member.id]))

    async def _look_after(self, member: Member, newcomer: _Newcomer) -> None:
        there = await gives_sign(self._replica, member.id)
        now_s = asyncio.get_running_loop().time()
        if there:
            newcomer.heard_s = now_s
        elif has_run(member):
            newcomer.missed_s = now_s
        if not has_run(member) and not (member.is_witness and there):
            waits_for = "it has not served yet" if there else "it has not come yet"
            given_up = now_s - newcomer.heard_s >= self._given_up_after_s
            if given_up and member.let_in:
                await self._let_go(member)
                return
        elif not there:
            waits_for = "it does not answer"
        elif now_s - newcomer.missed_s < STEADY_S:
            waits_for = f"it was away, and has to be there for {STEADY_S:g} s"
        else:
            waits_for = await self._promote(member)
        if waits_for and waits_for != newcomer.told:
            log.info("learner does not vote yet", extra=_about(member, waits_for))
        newcomer.told = waits_for

    async def _promote(self, member: Member) -> str:
        """Promote the learner. Return the reason if that fails, and an empty string otherwise."""
        try:
            await self._replica.promote_member(member.id)
        except LearnerNotReady:
            return "it has not caught up"
        except (RequestRefused, OutcomeUnknown) as error:
            # Retried in the next round, by whichever member is the leader then.
            return str(error)
        log.info("learner promoted", extra={"learner": f"{member.id:x}"})
        audit.write("member.promote", member=f"{member.id:x}")
        return ""

    async def _let_go(self, member: Member) -> None:
        why = f"it was let in and gave no sign of life for {self._given_up_after_s:g} s"
        try:
            await self._replica.remove_member(member.id)
        except (RequestRefused, OutcomeUnknown) as error:
            log.info("learner not removed", extra=_about(member, str(error)))
        else:
            log.warning("learner removed", extra=_about(member, why))
            audit.write("member.remove", member=f"{member.id:x}")


def _about(member: Member, reason: str) -> dict[str, str]:
    return {"learner": f"{member.id:x}", "learner_name": member.name, "reason": reason}
