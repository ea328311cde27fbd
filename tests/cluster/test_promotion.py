"""An admitted learner is promoted once it is stable, or removed if it never starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, cast

import pytest

from dqlite_py.cluster.promotion import MIN_STABLE_S, LearnerPromoter
from dqlite_py.errors import LearnerNotReady, NotLeader
from dqlite_py.replica.contract import Member
from tests.cluster.member_list_replica import MemberListReplica
from tests.kit.simulation.loop import run_virtual

ABANDONED_AFTER_S = 60.0


def learner(
    member_id: int, client_urls: tuple[str, ...] = ("http://a:1",), *, stays: bool = False, let_in: bool = False
) -> Member:
    name, urls = f"n{member_id}", (f"http://p:{member_id}",)
    return Member(member_id, name, urls, client_urls, True, stays_learner=stays, is_self_joined=let_in)


def run_promoter(replica: MemberListReplica, scene: Callable[[LearnerPromoter], Awaitable[None]]) -> MemberListReplica:
    """Run a leader's promoter on virtual time until the scenario has finished."""

    async def main() -> None:
        promoter = LearnerPromoter(cast(Any, replica), abandoned_after_s=ABANDONED_AFTER_S)
        promoter.leadership_started(3)
        task = asyncio.ensure_future(promoter.run())
        await scene(promoter)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run_virtual(main, limit_s=3600.0)
    return replica


def test_learners_are_promoted_once_caught_up_and_only_while_leading() -> None:
    replica = MemberListReplica()
    replica.records.append(learner(2))
    replica.raised = [LearnerNotReady(), NotLeader()]

    async def scene(promoter: LearnerPromoter) -> None:
        await replica.promotion.wait()
        promoter.leadership_stopped()
        await asyncio.sleep(1.0)
        replica.records.append(learner(3))
        await asyncio.sleep(10.0)

    assert run_promoter(replica, scene).promoted == [2]


def test_a_learner_that_never_served_is_not_promoted() -> None:
    replica = MemberListReplica()
    replica.records.append(learner(2, client_urls=()))
    asyncio.run(LearnerPromoter(cast(Any, replica)).promote_ready_learners())
    assert replica.promoted == []


def test_a_permanent_learner_is_not_promoted() -> None:
    replica = MemberListReplica()
    replica.records += [learner(2, stays=True), learner(3)]
    asyncio.run(LearnerPromoter(cast(Any, replica)).promote_ready_learners())
    assert replica.promoted == [3]


def test_a_learner_that_is_not_ready_does_not_block_another() -> None:
    replica = MemberListReplica()
    replica.records += [learner(2), learner(3)]
    replica.raised = [LearnerNotReady()]
    asyncio.run(LearnerPromoter(cast(Any, replica)).promote_ready_learners())
    assert replica.promoted == [3]


def test_a_flapping_learner_is_not_promoted_until_it_is_stable() -> None:
    replica = MemberListReplica()
    replica.records.append(learner(2))

    async def scene(_: LearnerPromoter) -> None:
        for _ in range(10):
            replica.away = {2}
            await asyncio.sleep(MIN_STABLE_S / 2)
            replica.away = set()
            await asyncio.sleep(MIN_STABLE_S / 2)
        assert replica.promoted == []
        await asyncio.sleep(MIN_STABLE_S)
        assert replica.promoted == [2]

    run_promoter(replica, scene)


def test_a_joiner_that_is_too_old_is_removed_at_once_but_no_other_member_is() -> None:
    replica = MemberListReplica()
    replica.records += [learner(2, (), let_in=True), learner(3, ()), learner(4, let_in=True)]
    replica.away = replica.too_old = {2, 3, 4}
    asyncio.run(LearnerPromoter(cast(Any, replica)).promote_ready_learners())
    assert (replica.removed, replica.promoted) == ([2], [])


def test_an_abandoned_join_is_removed_but_a_member_added_by_an_operator_is_not(
    caplog: pytest.LogCaptureFixture,
) -> None:
    replica = MemberListReplica()
    replica.records += [
        learner(2, (), let_in=True),
        learner(3, ()),
        learner(4, (), let_in=True),
        learner(5, (), stays=True),
    ]
    replica.away = {2, 3, 5}
    replica.raised = [NotLeader()]

    async def scene(_: LearnerPromoter) -> None:
        await asyncio.sleep(ABANDONED_AFTER_S - 1.0)
        assert replica.removed == []
        await asyncio.sleep(2.0)
        assert replica.removed == [2]
        await asyncio.sleep(10 * ABANDONED_AFTER_S)

    with caplog.at_level("INFO"):
        assert run_promoter(replica, scene).removed == [2]
    (record,) = (one for one in caplog.records if one.msg == "learner removed")
    assert vars(record)["learner_name"] == "n2"


def test_a_responding_witness_is_promoted_without_client_urls() -> None:
    replica = MemberListReplica()
    replica.records.append(replace(learner(2, (), let_in=True), is_witness=True))
    replica.away.add(2)

    async def scene(_: LearnerPromoter) -> None:
        await asyncio.sleep(10.0)
        assert replica.promoted == []
        replica.away.clear()
        await replica.promotion.wait()

    assert run_promoter(replica, scene).promoted == [2]
