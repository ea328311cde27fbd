from __future__ import annotations

from dataclasses import replace

import pytest

from dqlite_py.cluster.canonical import canonical_encode
from dqlite_py.cluster.join_protocol import (
    JoinNonces,
    JoinProver,
    JoinRequest,
    JoinResponse,
    PendingChallenges,
    join_request_error,
    make_join_prover,
)
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import AuthenticationFailed
from dqlite_py.replica.contract import Member

NONCES = JoinNonces(b"c" * 32, b"s" * 32)
REQUEST = JoinRequest("n2", ("http://127.0.0.1:2",), ("http://127.0.0.1:3",))
MEMBER = Member(7, "n1", ("http://127.0.0.1:1",), ("http://127.0.0.1:4",), False)
RESPONSE = JoinResponse(99, 8, (MEMBER,))
TOKEN = ClusterToken.parse("open-sesame")
PROOFS = make_join_prover(TOKEN, 99, 7)


def test_the_three_proofs_are_accepted_by_the_other_side() -> None:
    PROOFS.verify_member_challenge_proof(NONCES, PROOFS.member_challenge_proof(NONCES))
    PROOFS.verify_joiner_request_proof(NONCES, REQUEST, PROOFS.joiner_request_proof(NONCES, REQUEST))
    PROOFS.verify_member_response_proof(
        NONCES, REQUEST, RESPONSE, PROOFS.member_response_proof(NONCES, REQUEST, RESPONSE)
    )


@pytest.mark.parametrize(
    "other",
    [
        make_join_prover(ClusterToken.parse("another-token"), 99, 7),
        make_join_prover(TOKEN, 98, 7),
        make_join_prover(TOKEN, 99, 6),
    ],
    ids=["token", "cluster", "member"],
)
def test_proofs_of_another_token_cluster_or_member_are_refused(other: JoinProver) -> None:
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_member_challenge_proof(NONCES, other.member_challenge_proof(NONCES))
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_joiner_request_proof(NONCES, REQUEST, other.joiner_request_proof(NONCES, REQUEST))
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_member_response_proof(
            NONCES, REQUEST, RESPONSE, other.member_response_proof(NONCES, REQUEST, RESPONSE)
        )


def test_a_proof_cannot_be_reflected_or_substituted_for_another() -> None:
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_joiner_request_proof(NONCES, REQUEST, PROOFS.member_challenge_proof(NONCES))
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_member_challenge_proof(NONCES, PROOFS.joiner_request_proof(NONCES, REQUEST))
    swapped = JoinNonces(NONCES.server, NONCES.client)
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_member_challenge_proof(swapped, PROOFS.member_challenge_proof(NONCES))


@pytest.mark.parametrize(
    "changed",
    [
        replace(REQUEST, name="n3"),
        replace(REQUEST, peer_urls=("http://evil:1",)),
        replace(REQUEST, client_urls=()),
        replace(REQUEST, peer_urls=REQUEST.peer_urls + REQUEST.client_urls, client_urls=()),
    ],
)
def test_no_field_of_the_request_can_be_modified_in_transit(changed: JoinRequest) -> None:
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_joiner_request_proof(NONCES, changed, PROOFS.joiner_request_proof(NONCES, REQUEST))


@pytest.mark.parametrize(
    "changed",
    [
        replace(RESPONSE, member_id=9),
        replace(RESPONSE, members=()),
        replace(RESPONSE, members=(replace(MEMBER, peer_urls=("http://evil:1",)),)),
        replace(RESPONSE, members=(replace(MEMBER, is_learner=True),)),
        replace(RESPONSE, refusal="no"),
        replace(RESPONSE, retry=True),
        replace(RESPONSE, cluster_id=98),
    ],
)
def test_no_field_of_the_response_can_be_modified_in_transit(changed: JoinResponse) -> None:
    with pytest.raises(AuthenticationFailed):
        PROOFS.verify_member_response_proof(
            NONCES, REQUEST, changed, PROOFS.member_response_proof(NONCES, REQUEST, RESPONSE)
        )


def test_the_canonical_encoding_distinguishes_different_values() -> None:
    values = [b"ab", "ab", ("a", "b"), ("ab",), (("a",), "b"), ("a", ("b",)), (), "", b"", 0, ("", ())]
    assert len({canonical_encode(value) for value in values}) == len(values)


def test_a_challenge_is_valid_once_and_expires() -> None:
    pending = PendingChallenges(limit=2, ttl_s=10.0)
    pending.issue(NONCES, now_s=0.0)
    pending.redeem(NONCES, now_s=10.0)
    with pytest.raises(AuthenticationFailed):
        pending.redeem(NONCES, now_s=10.0)
    pending.issue(NONCES, now_s=20.0)
    with pytest.raises(AuthenticationFailed):
        pending.redeem(NONCES, now_s=30.1)


def test_a_flood_of_challenges_is_bounded_and_drops_the_oldest() -> None:
    pending = PendingChallenges(limit=2, ttl_s=10.0)
    flood = [JoinNonces(bytes([number]) * 32, b"s" * 32) for number in range(3)]
    for nonces in flood:
        pending.issue(nonces, now_s=0.0)
    with pytest.raises(AuthenticationFailed):
        pending.redeem(flood[0], now_s=0.0)
    pending.redeem(flood[1], now_s=0.0)
    pending.redeem(flood[2], now_s=0.0)


def test_short_nonces_are_refused() -> None:
    with pytest.raises(AuthenticationFailed):
        JoinNonces(b"", b"s" * 32)


@pytest.mark.parametrize(
    "bad",
    [
        replace(REQUEST, name=""),
        replace(REQUEST, name="a\nb"),
        replace(REQUEST, peer_urls=()),
        replace(REQUEST, peer_urls=("http://[::1",)),
        replace(REQUEST, peer_urls=("http://two..dots:2380",)),
        replace(REQUEST, client_urls=("http://a:1",) * 17),
    ],
)
def test_malformed_requests_are_detected(bad: JoinRequest) -> None:
    assert join_request_error(bad)
    assert not join_request_error(REQUEST)
