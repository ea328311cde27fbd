"""The workload that continually adds, promotes, demotes and removes members."""

from __future__ import annotations

import asyncio
import random

from dqlite_py.errors import DqliteError
from dqlite_py.raft import ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ProposalDropped, Role
from tests.simulation.member import MemberGone, SimServer
from tests.simulation.world import World

_MAX_MEMBERS = 7


class MembershipChanges:
    """Makes one random membership change after another, through any member."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}/membership")

    async def run(self) -> None:
        pace_s = self._rng.choice((1.0, 4.0, 12.0))
        while self._world.active:
            await asyncio.sleep(self._rng.uniform(0.3, 2 * pace_s))
            members = self._world.responsive_members()
            if not members or self._world.is_forgetting:
                continue  # an operator repairs one problem before making another change
            try:
                await self._change(self._rng.choice(members))
            except (DqliteError, MemberGone, ProposalDropped) as error:
                self._world.trace(f"membership change failed: {error!r}")

    async def _change(self, through: SimServer) -> None:
        view = self._world.newest_view()
        voters = [m.id for m in view if not m.is_learner]
        learners = [m.id for m in view if m.is_learner and not m.stays_learner]
        rng = self._rng
        choices = ["joint"] if len(voters) > 1 else []
        if learners:
            choices += ["promote", "promote", "promote"]
        if len(view) < _MAX_MEMBERS:
            choices += ["add voter"] if len(voters) > 1 else []
            choices += ["add learner", "add learner"] if not learners else []
        # On small disks, the others may have overwritten their files, so a removal could take the last intact copy.
        needs_all = self._world.disk_capacity_bytes and any(m.is_damaged for m in self._world.members)
        if len(voters) > 1 and not needs_all:
            choices += ["remove"] * (2 if len(view) > 3 else 1)
        if self._world.keeps_read_replica and not any(m.stays_learner for m in view):
            choices += ["add read replica"] * 2
        if not choices:
            return
        choice = rng.choice(choices)
        self._world.trace(f"membership {choice}: voters {voters}, learners {learners}")
        replica = through.replica
        if choice == "add read replica":
            url, name = self._world.new_url()
            await through.request(replica.add_read_replica([url], name=name, token_id=""))
        elif choice.startswith("add"):
            url, name = self._world.new_url()
            is_learner = choice == "add learner"
            await through.request(replica.add_member([url], is_learner=is_learner, name=name))
        elif choice == "promote":
            await through.request(replica.promote_member(rng.choice(learners)))
        elif choice == "remove":
            await through.request(replica.remove_member(rng.choice([m.id for m in view])))
        else:
            self._joint(voters, learners)

    def _joint(self, voters: list[int], learners: list[int]) -> None:
        """Change several members in one step, through a joint configuration."""
        leader = self._world.leader
        if leader is None or leader.raw.role is not Role.LEADER:
            return
        demoted = self._rng.choice(voters)
        steps = [ConfChangeSingle(ConfChangeKind.ADD_LEARNER_NODE, demoted)]
        if learners:
            promoted = self._rng.choice(learners)
            steps.append(ConfChangeSingle(ConfChangeKind.ADD_NODE, promoted))
        change = ConfChangeV2(ConfChangeTransition.JOINT_IMPLICIT, tuple(steps))
        leader.raw.propose_conf_change(change)
        leader.driver.schedule_outputs()
