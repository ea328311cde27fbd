"""Automatic leadership transfers away from a leader that is holding up the cluster."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from dqlite_py.errors import BadLeaderTransferee, NotLeader, RequestTimeout
from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.reachability import PATIENCE_S, Neighbours
from dqlite_py.replica.space import SpaceReport

_ALL_FULL_PAUSE_S: Final = 60.0  # between transfers; reports do not show an exhausted disk quota
_STANDS_STILL_S: Final = 3.0  # shorter than the request timeout


class FullLeader:
    """Transfers leadership when the leader's full disk blocks work that another server could do."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        driver: Driver,
        checkpointer: Checkpointer,
        databases: DatabaseSet,
        membership: Membership,
        reports: Callable[[], Mapping[int, SpaceReport]],
    ) -> None:
        """``reports`` returns the latest free-space report of each member."""
        self._env = env
        self._raw = raw
        self._driver = driver
        self._reports = reports
        self._checkpointer = checkpointer
        self._databases = databases
        self._membership = membership
        self._tried_s = -math.inf

    def check(self) -> None:
        """Start a leadership transfer if it may help. Call this every tick."""
        raw = self._raw
        if raw.role is not Role.LEADER:
            return
        is_blocked = self._checkpointer.lacks_space and not self._databases.room.is_set()
        cannot_log = self._driver.is_log_full and raw.stable_commit < raw.commit
        cannot_apply = self._databases.waiting_for_space and raw.applied < raw.commit
        if cannot_log or cannot_apply:
            pause_s = _STANDS_STILL_S
        elif is_blocked and not self._without_space().issuperset(self._membership.other_servers()):
            pause_s = _ALL_FULL_PAUSE_S
        else:
            return
        if self._env.clock.now_s() - self._tried_s >= pause_s:
            self._tried_s = self._env.clock.now_s()
            self._env.tasks.spawn(self._hand_over())

    def _without_space(self) -> set[int]:
        return {key for key, report in self._reports().items() if report.available_bytes <= 0}

    async def _hand_over(self) -> None:
        await self._membership.lead_elsewhere(0, avoid=self._without_space())


class StandingDisk:
    """Transfers leadership when the leader's disk has stalled and blocks the whole cluster.

    The followers can commit without the leader's disk until its virtual WALs are full, or until a
    change of members or databases must be applied. Both need the leader's own log. An earlier
    transfer would gain nothing, because this member's clients would still wait for its disk.
    """

    def __init__(
        self, env: ReplicaEnv, raw: RawNode, room: asyncio.Event, membership: Membership
    ) -> None:
        self._env = env
        self._raw = raw
        self._room = room
        self._membership = membership
        self._written = 0
        self._since_s = 0.0

    def check(self) -> None:
        """Start a leadership transfer if the log has stalled for too long. Call this every tick."""
        raw, now_s = self._raw, self._env.clock.now_s()
        written = raw.stable_commit
        is_behind = raw.role is Role.LEADER and written == self._written < raw.commit
        if not is_behind or (self._room.is_set() and self._env.applied.index == raw.commit):
            self._written, self._since_s = written, now_s
        elif now_s - self._since_s >= _STANDS_STILL_S:
            self._since_s = now_s  # retry later if the transfer fails
            self._env.warn("the disk of the leader stands still", {"log_ends": written})
            self._env.tasks.spawn(self._lead_elsewhere())

    async def _lead_elsewhere(self) -> None:
        await self._membership.lead_elsewhere(0)


class UnansweredLeader:
    """Transfers leadership when a follower receives the leader's messages but cannot respond.

    A follower of an older release dials a leader that has moved at its old address. The new address
    is in the log, but the follower cannot apply that entry while its acknowledgements are lost. It
    catches up under a leader that it can reach.
    """

    def __init__(
        self,
        env: ReplicaEnv,
        neighbours: Neighbours,
        leadership: Leadership,
        membership: Membership,
    ) -> None:
        self._env = env
        self._neighbours = neighbours
        self._leadership = leadership
        self._membership = membership
        self._since_s: dict[int, float] = {}
        # One transfer per member, as the next leader may have moved too.
        self._helped: set[int] = set()

    def check(self) -> None:
        """Start a leadership transfer if a link stays one-way. Call this every tick."""
        deaf = self._unanswering() if self._leadership.serving else set()
        now_s = self._env.clock.now_s()
        self._since_s = {one: self._since_s.get(one, now_s) for one in deaf}
        for member_id, since_s in self._since_s.items():
            if now_s - since_s >= PATIENCE_S and member_id not in self._helped:
                self._helped.add(member_id)
                self._env.tasks.spawn(self._step_aside(member_id))
                return

    def _unanswering(self) -> set[int]:
        transport = self._neighbours.transport
        silent = transport.connected() - transport.inbound_members()
        if not silent or self._neighbours.spoken_by_all() >= FeatureVersion.INTRODUCTIONS:
            return set()
        return set(silent)

    async def _step_aside(self, member_id: int) -> None:
        progress = self._neighbours.raw.progress
        answering = self._neighbours.transport.inbound_members()
        heirs = [
            member.id
            for member in self._neighbours.catalog.members
            if not (member.is_learner or member.is_witness)
            and member.id in answering
            and member.id in progress
        ]
        if not heirs:  # pragma: no cover - no reachable voter
            return
        self._env.report(
            "leadership is offered: a member of an older version can not answer this one",
            {"peer": f"{member_id:x}"},
        )
        with suppress(NotLeader, BadLeaderTransferee, RequestTimeout):
            await self._membership.hand_over(max(heirs, key=lambda heir: progress[heir].match))
