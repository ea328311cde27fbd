"""The decision of ``service uninstall``, for every cluster of up to five members."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations_with_replacement, permutations, product

import pytest

from dqlite_py.admin.installer.departure import Member, Membership, decide

STATES = list(product(("voter", "witness", "learner"), (True, False)))


def situations() -> Iterator[Membership]:
    for size, own, can_start in product(range(1, 5), STATES, (True, False)):
        for others in combinations_with_replacement(STATES, size):
            members = tuple(Member(number, f"n{number}", *state) for number, state in enumerate((own, *others), 1))
            roles = [one.role for one in members]
            if "voter" in roles and roles.count("witness") <= 1:
                yield Membership(1, members, members[0].is_up, can_start)


def can_write(members: set[Member], running: set[Member]) -> bool:
    votes = {one for one in members if one.role in ("voter", "witness")}
    return len(votes & running) >= len(votes) // 2 + 1 and "voter" in {one.role for one in votes & running}


@pytest.mark.parametrize(("with_data", "may_remove"), [(True, True), (True, False), (False, True)])
def test_there_is_a_warning_exactly_if_the_others_end_without_a_quorum(with_data: bool, may_remove: bool) -> None:
    for facts in situations():
        departure = decide(facts, with_data=with_data, may_remove=may_remove)
        own, members = facts.members[0], {*facts.members}
        running = {one for one in members if one.is_up} | ({own} if departure.must_start else set())
        assert facts.can_start or not departure.must_start, facts
        for member in departure.removals:
            assert (with_data, may_remove) == (True, True), facts
            assert member == own or member.role == "witness", facts
            assert can_write(members, running), facts
            members.remove(member)
        assert bool(departure.warning) != can_write(members, running - {own}), facts
        assert departure.stays_member == (own in members), facts


def test_a_member_whose_data_is_deleted_leaves_whenever_the_cluster_can_remove_it() -> None:
    for facts in situations():
        own, members = facts.members[0], {*facts.members}
        running = {one for one in members if one.is_up or (one == own and facts.can_start)}
        if can_write(members, running) and can_write(members - {own}, running):
            assert own in decide(facts, with_data=True).removals, facts


@pytest.mark.parametrize("third", ["voter", "witness", "learner"])
def test_three_machines_are_reduced_to_one_in_any_order_without_a_warning(third: str) -> None:
    survivor = Member(1, "n1")
    for leavers in permutations([Member(2, "n2"), Member(3, "n3", third)]):
        members = {survivor, *leavers}
        for leaver in (*leavers, survivor):
            departure = decide(Membership(leaver.id, tuple(members)), with_data=True)
            assert not departure.warning
            members -= {*departure.removals}
        assert members == {survivor}


def test_a_member_that_was_moved_to_another_machine_is_not_removed() -> None:
    facts = Membership(1, (Member(1, "n1"), Member(2, "n2")), runs_here=False)
    departure = decide(facts, with_data=True)
    assert (departure.removals, "n1" in departure.warning) == ((), True)


def test_an_unreachable_cluster_causes_a_warning() -> None:
    assert "service reset" in decide(Membership(1, ()), with_data=True).warning
