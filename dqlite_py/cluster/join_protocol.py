"""The join protocol: both sides prove that they know the cluster key, without sending it.

    joiner                                   member
      | -- Challenge: nonce, token id ------->  |   stores both nonces for a while
      | <- nonce, cluster id, member id, MAC -  |   proves that the member knows the key
      | -- Redeem: name, URLs, MAC ---------->  |   proves that the joiner knows the key
      | <- ids, members or refusal, MAC ------  |   authenticates the response

Each proof is an HMAC-SHA-256 over both nonces and a canonical encoding of all values. Each has its
own label, so that one proof cannot be substituted for another. A member's nonce is valid for one
Redeem. This module is pure: it has no clock, randomness or transport.
"""

from __future__ import annotations

import hmac
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from dqlite_py.cluster.canonical import Field, canonical_encode
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import AuthenticationFailed, InvalidSetting
from dqlite_py.lib.endpoint import TCP_SCHEMES, Endpoint
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import pack_member

JOIN_PROTOCOL_VERSION = 1
NONCE_BYTES = 32
CHALLENGE_TTL_S = 30.0
MAX_PENDING_CHALLENGES = 256
NAME_MAX_LENGTH = 128
MAX_URLS = 16

_LABEL_CHALLENGE = b"dqlite-py join 1: member answers challenge"
_LABEL_REDEEM = b"dqlite-py join 1: joiner redeems"
_LABEL_RESPONSE = b"dqlite-py join 1: member answers redeem"


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The name and URLs with which a server requests to become a member."""

    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_read_replica: bool = False  # the server is to stay a learner

    @property
    def is_witness(self) -> bool:
        """Whether the server joins as a witness, which it signals by having no client URLs."""
        return not self.client_urls


@dataclass(frozen=True, slots=True)
class JoinResponse:
    """The response to a join request: the new member id and the member list, or a refusal."""

    cluster_id: int
    member_id: int  # 0 when refused
    members: tuple[Member, ...] = ()
    refusal: str = ""
    retry: bool = False  # the refusal is temporary


@dataclass(frozen=True, slots=True)
class JoinNonces:
    """The joiner's and the member's random values, which make each join exchange unique."""

    client: bytes
    server: bytes

    def __post_init__(self) -> None:
        if len(self.client) != NONCE_BYTES or len(self.server) != NONCE_BYTES:
            raise AuthenticationFailed(detail="the nonce has the wrong length")


@dataclass(frozen=True, slots=True)
class JoinProver:
    """Computes and verifies the three proofs of the join protocol.

    ``check_*`` raise AuthenticationFailed.
    """

    key: bytes = field(repr=False)
    token_id: str
    cluster_id: int
    member_id: int  # of the responding member

    def member_challenge_proof(self, nonces: JoinNonces) -> bytes:
        """Return the HMAC by which a member proves to a joiner that it knows the cluster token."""
        return self._mac(_LABEL_CHALLENGE, nonces)

    def joiner_request_proof(self, nonces: JoinNonces, request: JoinRequest) -> bytes:
        """Return the HMAC by which a joining server authenticates ``request``.

        It proves that the server knows the cluster token and sent exactly this request.
        """
        return self._mac(_LABEL_REDEEM, nonces, _request_fields(request))

    def member_response_proof(self, nonces: JoinNonces, request: JoinRequest, response: JoinResponse) -> bytes:
        """Return the member's proof that it sent exactly ``response`` in reply to ``request``."""
        return self._mac(_LABEL_RESPONSE, nonces, _request_fields(request), _response_fields(response))

    def verify_member_challenge_proof(self, nonces: JoinNonces, proof: bytes) -> None:
        """On the joining server, verify the member's proof that it knows the cluster token."""
        self._check(self.member_challenge_proof(nonces), proof, "the server has a different token")

    def verify_joiner_request_proof(self, nonces: JoinNonces, request: JoinRequest, proof: bytes) -> None:
        """On the member, verify that the joiner knows the cluster token and sent ``request``."""
        self._check(self.joiner_request_proof(nonces, request), proof, "the joining server has a different token")

    def verify_member_response_proof(
        self, nonces: JoinNonces, request: JoinRequest, response: JoinResponse, proof: bytes
    ) -> None:
        """On the joiner, verify that the response was not forged or modified in transit."""
        expected = self.member_response_proof(nonces, request, response)
        self._check(expected, proof, "the response was modified in transit")
        if response.cluster_id != self.cluster_id:
            raise AuthenticationFailed(detail="the response is from a different cluster")

    def _mac(self, label: bytes, nonces: JoinNonces, *fields: Field) -> bytes:
        bound: Field = (label, nonces.client, nonces.server, self.token_id, self.cluster_id, self.member_id, *fields)
        return hmac.digest(self.key, canonical_encode(bound), "sha256")

    @staticmethod
    def _check(expected: bytes, proof: bytes, detail: str) -> None:
        if not hmac.compare_digest(expected, proof):
            raise AuthenticationFailed(detail=detail)


def make_join_prover(token: ClusterToken, cluster_id: int, member_id: int) -> JoinProver:
    """Return the object that computes and verifies join proofs with ``token``, for one member of
    one cluster.
    """
    return JoinProver(token.key, token.id, cluster_id, member_id)


class PendingChallenges:
    """A member's outstanding join challenges, each redeemable once, limited in number and age.

    At the limit the oldest challenge is dropped, and its joiner is refused and has to try again.
    """

    def __init__(self, limit: int = MAX_PENDING_CHALLENGES, ttl_s: float = CHALLENGE_TTL_S) -> None:
        self._limit = limit
        self._ttl_s = ttl_s
        # The issue time of each challenge, in monotonic seconds.
        self._issued: OrderedDict[JoinNonces, float] = OrderedDict()

    def issue(self, nonces: JoinNonces, now_s: float) -> None:
        """Store a challenge that was issued at ``now_s`` (monotonic seconds)."""
        self._expire(before_s=now_s - self._ttl_s)
        while len(self._issued) >= self._limit:
            self._issued.popitem(last=False)
        self._issued[nonces] = now_s

    def redeem(self, nonces: JoinNonces, now_s: float) -> None:
        """Consume a challenge; raise AuthenticationFailed if it is unknown, used or expired."""
        self._expire(before_s=now_s - self._ttl_s)
        if self._issued.pop(nonces, None) is None:
            raise AuthenticationFailed(detail="the join challenge is unknown or has expired; retry")

    def _expire(self, before_s: float) -> None:
        while self._issued and next(iter(self._issued.values())) < before_s:
            self._issued.popitem(last=False)


def join_request_error(request: JoinRequest) -> str:
    """Return why ``request`` is malformed, or an empty string."""
    if not 0 < len(request.name) <= NAME_MAX_LENGTH or not request.name.isprintable():
        return f"the member name must have 1 to {NAME_MAX_LENGTH} printable characters"
    if not 0 < len(request.peer_urls) <= MAX_URLS:
        return f"a member must have 1 to {MAX_URLS} peer URLs"
    if request.is_read_replica and request.is_witness:
        return "a read replica must have a client URL"
    if len(request.client_urls) > MAX_URLS:
        return f"a member can have at most {MAX_URLS} client URLs"
    try:
        for url in request.peer_urls:  # every member will dial them
            Endpoint.parse("peer URL", url, TCP_SCHEMES)
    except InvalidSetting as error:
        return error.reason
    return ""


def _request_fields(request: JoinRequest) -> Field:
    # A member that does not know the flag rejects the proof, so it cannot admit a read replica as a voter.
    return (request.name, request.peer_urls, request.client_urls, *(["read replica"] * request.is_read_replica))


def _response_fields(response: JoinResponse) -> Field:
    return (
        response.cluster_id,
        response.member_id,
        _member_fields(response.members),
        response.refusal,
        int(response.retry),
    )


def _member_fields(members: Iterable[Member]) -> Field:
    return tuple(
        (member.id, member.name, member.peer_urls, member.client_urls, int(member.is_learner)) for member in members
    )


# --- member records in join responses -------------------------------------------------------------
def member_to_pb(member: Member) -> rpc_pb2.Member:
    """Convert a member record to etcd's Member message."""
    return rpc_pb2.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
        isWitness=member.is_witness,
    )


def member_from_pb(message: rpc_pb2.Member) -> Member:
    """Convert etcd's Member message to a member record."""
    return Member(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner)


def portable_member_record(member: Member) -> list[object]:
    """Return a member's record as a list of plain values, for a join response.

    The flags ``stays_learner``, ``is_self_joined``, ``is_witness`` and ``is_leaving`` are cleared,
    because the response's HMAC does not cover them.
    """
    return pack_member(replace(member, stays_learner=False, is_self_joined=False, is_witness=False, is_leaving=False))
