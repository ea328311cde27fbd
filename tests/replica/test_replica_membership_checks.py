"""Invalid membership changes are refused with the same errors as in etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.errors import (
    ConfChangeInProgress,
    DqliteError,
    LearnerNotReady,
    MemberExists,
    MemberNotEnoughStarted,
    MemberNotFound,
    MemberNotLearner,
    NotLeader,
    PeerUrlExists,
    RequestTimeout,
    TooManyLearners,
    UnhealthyCluster,
)
from dqlite_py.lib.loop.deadlines import RequestDeadline
from dqlite_py.raft import ConfChange, ConfChangeKind, ProposalDropped
from dqlite_py.replica.consensus.member_changes import (
    MemberChangeContext,
    apply_member_change,
    as_new_learner,
    validate_add,
    validate_remove,
)
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog, decode, encode, pack_member, unpack_member
from dqlite_py.replica.members.membership import MembershipChanger
from tests.kit.simulation.loop import run_virtual
from tests.replica.replica_env import partial_env


def member(member_id: int, *, name: str = "n", learner: bool = False, stays: bool = False) -> Member:
    urls = (f"http://{member_id}:1",)
    return Member(member_id, name, urls, (), is_learner=learner or stays, stays_learner=stays)


def catalog(*members: Member, removed: tuple[int, ...] = ()) -> Catalog:
    return Catalog(cluster_id=1, members=members, removed_member_ids=removed)


def everyone(_: int) -> bool:
    return True


STARTED = (member(1), member(2), member(3))
UNSTARTED = member(9, name="")
NEWCOMERS = tuple(member(number, name="", learner=True) for number in range(10, 42))
READ_REPLICAS = tuple(member(number, stays=True) for number in range(10, 42))


@pytest.mark.parametrize(
    ("there", "new", "error"),
    [
        (catalog(*STARTED), member(3), MemberExists),
        (catalog(*STARTED, removed=(4,)), member(4), MemberExists),
        (catalog(*STARTED), replace(member(4), peer_urls=("http://2:1",)), PeerUrlExists),
        (catalog(*STARTED, member(4, name="", stays=True)), member(5, name="", stays=True), TooManyLearners),
        (catalog(*STARTED, member(4, name="", stays=True)), member(5, stays=True), None),
        (catalog(member(1), *READ_REPLICAS[:31]), member(5, stays=True), None),
        (catalog(member(1), *READ_REPLICAS), member(5, stays=True), TooManyLearners),
        (catalog(member(1), *READ_REPLICAS), member(5, name="", stays=True), None),
        (catalog(member(1), *READ_REPLICAS), member(5, learner=True), None),
        (catalog(*STARTED, member(4, stays=True)), member(5, learner=True), None),
        (catalog(*STARTED, member(4, learner=True)), member(5, stays=True), None),
        (catalog(member(1), *NEWCOMERS[:31]), member(5, learner=True), None),
        (catalog(member(1), *NEWCOMERS), member(5, learner=True), TooManyLearners),
        (catalog(member(1), UNSTARTED), member(5, learner=True), None),
        (catalog(*STARTED), member(5, stays=True), None),
    ],
)
def test_a_member_is_added_as_etcd_would(there: Catalog, new: Member, error: type[DqliteError] | None) -> None:
    if error is None:
        validate_add(there, new, max_learners=1)
        return
    with pytest.raises(error):
        validate_add(there, new, max_learners=1)


@pytest.mark.parametrize(
    ("there", "gone", "reachable", "error"),
    [
        (catalog(*STARTED), 7, everyone, MemberNotFound),
        (catalog(member(1)), 1, everyone, MemberNotEnoughStarted),
        (catalog(member(1), UNSTARTED), 1, everyone, MemberNotEnoughStarted),
        (catalog(*STARTED), 3, lambda each: each == 1, UnhealthyCluster),
        (catalog(*STARTED, member(4, learner=True)), 4, lambda _: False, None),
        (catalog(*STARTED), 3, everyone, None),
        (catalog(*STARTED), 3, lambda each: each != 3, None),
        (catalog(*STARTED), 2, lambda each: each != 3, UnhealthyCluster),
        (catalog(*STARTED, UNSTARTED), 9, lambda each: each != 9, None),
    ],
)
def test_a_member_is_removed_as_etcd_would(
    there: Catalog, gone: int, reachable: Callable[[int], bool], error: type[DqliteError] | None
) -> None:
    if error is None:
        validate_remove(there, gone, reachable)
        return
    with pytest.raises(error):
        validate_remove(there, gone, reachable)


@pytest.mark.parametrize(
    ("requested", "stays", "let_in"),
    [
        (member(4, name=""), False, False),
        (member(4, name="n4", learner=True), False, True),
        (member(4, name="", learner=True), True, False),
    ],
)
def test_every_new_member_starts_as_a_learner_and_only_an_added_learner_stays_one(
    requested: Member, stays: bool, let_in: bool
) -> None:
    newcomer = as_new_learner(requested)
    assert newcomer.is_learner
    assert (newcomer.stays_learner, newcomer.is_self_joined) == (stays, let_in)


def test_older_releases_read_every_kind_of_learner_as_a_learner() -> None:
    stays, plain, voter = member(4, stays=True), member(5, learner=True), member(6)
    there = catalog(stays, plain, replace(plain, id=7, is_self_joined=True), voter)
    assert decode(encode(there)) == there
    assert [unpack_member(pack_member(each)) for each in there.members] == list(there.members)
    as_earlier_versions_read_it = [bool(pack_member(each)[4]) for each in there.members]
    assert as_earlier_versions_read_it == [True, True, True, False]
    assert replace(stays, id=6, is_learner=False) == replace(voter, peer_urls=stays.peer_urls)


def test_an_update_by_a_leader_of_an_earlier_version_does_not_make_a_learner_vote() -> None:
    there = catalog(*STARTED, member(4, stays=True))
    context = MemberChangeContext(b"", member(4, name="new", learner=True), "")
    after = apply_member_change(there, ConfChange(ConfChangeKind.UPDATE_NODE, 4), context)
    assert after.member(4) == member(4, name="new", stays=True)


def test_an_update_after_a_removal_does_not_restore_the_member() -> None:
    there = catalog(*STARTED[:2], removed=(3,))
    context = MemberChangeContext(b"", member(3), "")
    assert apply_member_change(there, ConfChange(ConfChangeKind.UPDATE_NODE, 3), context) == there


def test_a_repeated_removal_records_the_id_once() -> None:
    once = catalog(*STARTED).without_member(3)
    assert once.without_member(3) == once
    assert once.removed_member_ids == (3,)


@dataclass
class FakeCore:
    """The part of the Raft core that ``MembershipChanger`` uses."""

    has_pending_conf_change: bool = False
    drops: bool = False
    last_index: int = 100
    election_tick: int = 10
    progress: dict[int, Any] = field(default_factory=dict)
    proposed: list[ConfChange] = field(default_factory=list)
    nominated: list[int] = field(default_factory=list)

    def request_responses(self) -> None:
        for progress in self.progress.values():
            progress.heartbeat_responses += progress.recent_active

    def nominate(self, member_id: int) -> None:
        self.nominated.append(member_id)

    def propose_conf_change(self, change: ConfChange) -> None:
        if self.drops:
            raise ProposalDropped("no")
        self.proposed.append(change)


def membership(core: FakeCore, there: Catalog, reachable: Callable[[int], bool]) -> MembershipChanger:
    around: Any = SimpleNamespace(
        is_serving=True,
        schedule_outputs=lambda: None,
        latest=SimpleNamespace(catalog=there),
        counters=SimpleNamespace(peers={each.id: SimpleNamespace(inbound_input_s=1.0) for each in there.members}),
        advertised_urls=lambda _: (),
        connected_peers=lambda: {each.id for each in there.members if reachable(each.id)},
    )
    raw: Any = core
    env = partial_env(history=around, random=Random(1))
    return MembershipChanger(env, raw, around, around, around)


LEARNER = member(4, learner=True)
BEHIND = {4: SimpleNamespace(recent_active=True, match=99)}
SILENT = {4: SimpleNamespace(recent_active=False, match=100)}
READY = {4: SimpleNamespace(recent_active=True, match=100)}
ALL_HEARD = {each: SimpleNamespace(recent_active=True, match=100, heartbeat_responses=5) for each in (1, 2, 3)}
TWO_SILENT = ALL_HEARD | {2: SimpleNamespace(recent_active=False, match=100, heartbeat_responses=5)}
WITH_LEARNER = catalog(*STARTED, LEARNER)


@pytest.mark.parametrize(
    ("act", "core", "there", "reachable", "error"),
    [
        (lambda m: m.promote(7), FakeCore(), WITH_LEARNER, everyone, MemberNotFound),
        (lambda m: m.promote(3), FakeCore(), WITH_LEARNER, everyone, MemberNotLearner),
        (lambda m: m.promote(4), FakeCore(), WITH_LEARNER, everyone, LearnerNotReady),
        (lambda m: m.promote(4), FakeCore(progress=SILENT), WITH_LEARNER, everyone, LearnerNotReady),
        (lambda m: m.promote(4), FakeCore(progress=BEHIND), WITH_LEARNER, everyone, LearnerNotReady),
        (lambda m: m.promote(4), FakeCore(progress=READY), WITH_LEARNER, everyone, RequestTimeout),
        (lambda m: m.promote(4), FakeCore(progress=READY), WITH_LEARNER, lambda each: each == 4,
         UnhealthyCluster),
        (lambda m: m.promote(4), FakeCore(progress=READY), catalog(member(1), UNSTARTED, LEARNER),
         everyone, RequestTimeout),
        (lambda m: m.promote(4), FakeCore(progress=READY),
         catalog(member(1), UNSTARTED, member(8, name=""), LEARNER), everyone,
         MemberNotEnoughStarted),
        (lambda m: m.remove(3), FakeCore(progress=TWO_SILENT), catalog(*STARTED), everyone,
         UnhealthyCluster),
        (lambda m: m.remove(2), FakeCore(progress=TWO_SILENT), catalog(*STARTED), everyone,
         RequestTimeout),
        (lambda m: m.update(7, lambda r: r), FakeCore(), WITH_LEARNER, everyone, MemberNotFound),
        (
            lambda m: m.update(3, lambda r: replace(r, peer_urls=("http://1:1",))),
            FakeCore(),
            WITH_LEARNER,
            everyone,
            PeerUrlExists,
        ),
        (lambda m: m.remove(1), FakeCore(), catalog(*STARTED), everyone, UnhealthyCluster),
        (lambda m: m.add(member(5), ""), FakeCore(), catalog(*STARTED), lambda _: False,
         UnhealthyCluster),
        (lambda m: m.remove(3), FakeCore(has_pending_conf_change=True, progress=ALL_HEARD),
         catalog(*STARTED), everyone, ConfChangeInProgress),
        (lambda m: m.remove(3), FakeCore(drops=True, progress=ALL_HEARD), catalog(*STARTED), everyone,
         NotLeader),
        (lambda m: m.remove(3), FakeCore(progress=ALL_HEARD), catalog(*STARTED), everyone,
         RequestTimeout),
    ],
)  # fmt: skip
def test_a_change_is_refused_before_it_is_proposed_or_its_outcome_is_unknown(
    act: Callable[[MembershipChanger], Any],
    core: FakeCore,
    there: Catalog,
    reachable: Callable[[int], bool],
    error: type[DqliteError],
) -> None:
    core = replace(core, proposed=[])

    async def main() -> None:
        with pytest.raises(error):
            await act(membership(core, there, reachable))

    run_virtual(main, limit_s=60)
    assert bool(core.proposed) is (error is RequestTimeout)


def test_an_expired_removal_does_not_wait_for_silent_voters() -> None:
    async def main() -> None:
        changer = membership(FakeCore(progress=TWO_SILENT), catalog(*STARTED), everyone)
        async with asyncio.timeout(0.001):  # of virtual time
            with RequestDeadline(0), pytest.raises(RequestTimeout):
                await changer.remove(3)

    run_virtual(main, limit_s=60)


@pytest.mark.parametrize("connected", [[], [2], [3]])
def test_only_a_connected_server_is_nominated_as_successor(connected: list[int]) -> None:
    core = FakeCore()
    membership(core, catalog(*STARTED), connected.__contains__).nominate_successor({2, 3})
    assert core.nominated == connected
