from __future__ import annotations

from dataclasses import replace

from dqlite_py.cluster.admission import (
    AddMember,
    ReadmitUnstartedMember,
    RejectJoin,
    ReplaceMember,
    decide_admission,
    witness_rejection_reason,
)
from dqlite_py.cluster.join_protocol import JoinRequest
from dqlite_py.replica.contract import Member

URLS = ("http://a:1", "http://b:1")
REQUEST = JoinRequest("n2", URLS, ("http://a:2",))


def member(name: str = "n2", peer_urls: tuple[str, ...] = URLS, client_urls: tuple[str, ...] = ()) -> Member:
    return Member(5, name, peer_urls, client_urls, is_learner=True)


def test_a_new_server_is_admitted() -> None:
    assert decide_admission([], REQUEST) == AddMember()
    assert decide_admission([member("n1", ("http://c:1",), ("http://c:2",))], REQUEST) == AddMember()


def test_a_joiner_that_crashed_before_storing_its_id_resumes() -> None:
    assert decide_admission([member()], REQUEST) == ReadmitUnstartedMember(member())
    reversed_urls = member(peer_urls=URLS[::-1])
    assert decide_admission([reversed_urls], REQUEST) == ReadmitUnstartedMember(reversed_urls)


def test_an_unnamed_member_is_claimed_by_the_server_with_its_peer_urls() -> None:
    unnamed = member(name="")
    assert decide_admission([unnamed], REQUEST) == ReadmitUnstartedMember(unnamed)


def test_a_member_that_has_served_cannot_return_without_its_data() -> None:
    decision = decide_admission([member(client_urls=("http://a:2",))], REQUEST)
    assert isinstance(decision, RejectJoin)
    assert "member remove 5" in decision.reason


def test_a_name_in_use_is_refused() -> None:
    decision = decide_admission([member(peer_urls=("http://c:1",))], REQUEST)
    assert isinstance(decision, RejectJoin)
    assert "duplicate" in decision.reason


def test_an_address_in_use_is_refused() -> None:
    for other in (member("n1"), member("n1", URLS[1:]), member("", URLS[:1])):
        decision = decide_admission([other], REQUEST)
        assert isinstance(decision, RejectJoin), other
        assert "member 5" in decision.reason


def test_an_admitted_member_that_never_started_can_be_replaced() -> None:
    for other in (member(peer_urls=("http://c:1",)), member("n1")):
        in_the_way = replace(other, is_self_joined=True)
        decision = decide_admission([in_the_way], REQUEST)
        assert isinstance(decision, ReplaceMember)
        assert decision.member == in_the_way
        assert isinstance(decide_admission([other], REQUEST), RejectJoin)  # added by an operator


def test_one_witness_may_join_an_even_number_of_servers() -> None:
    first, second = (Member(number, f"n{number}", (f"http://{number}:1",), ("http://c:2",), False) for number in (1, 2))
    witness = Member(3, "w", ("http://w:1",), (), False, is_witness=True)
    assert witness_rejection_reason([first, second]) == ""
    assert "second server" in witness_rejection_reason([first])
    third = replace(first, id=4)
    assert "3 servers" in witness_rejection_reason([first, second, third])
    assert "member remove 3" in witness_rejection_reason([first, second, witness])


def test_a_witness_that_was_a_voter_cannot_return_without_its_data() -> None:
    request = JoinRequest("n2", URLS, ())
    assert request.is_witness
    witness = replace(member(), is_witness=True)
    assert decide_admission([witness], request) == ReadmitUnstartedMember(witness)
    assert isinstance(decide_admission([replace(witness, is_learner=False)], request), RejectJoin)
