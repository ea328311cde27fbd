"""The ``membership`` workload: clients add and remove learners and list the members.

The learners never start. They do not affect the quorum, so any number of changes can be requested.
Voters are changed by the ``member`` nemesis instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.linearizable import check_membership
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Aborted, Reply, Session
from jepsen.workloads.workload import RunSize, Workload

SETUP_TIMEOUT_S = 20.0
UNUSED_ADDRESS_PREFIX = "192.0.2."
"""The prefix of TEST-NET-1, an address range reserved for documentation."""


class Members(Workload):
    """Adds, removes and lists learners that never start."""

    name = "membership"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._numbers = itertools.count(1)
        self._known: list[str] = []

    def open(self, session: Session) -> None:
        if not session.retry_until(lambda: self._list(session) is not None, within_s=SETUP_TIMEOUT_S):
            raise RpcFailed("UNAVAILABLE", "no list of members before the start")

    def step(self, session: Session) -> None:
        kind = session.random.random()
        known = self._known
        if kind < 0.2 and not known:
            number = next(self._numbers)
            _add(session, f"http://{UNUSED_ADDRESS_PREFIX}{1 + number % 250}:{10_000 + number}")
        elif kind < 0.4 and known:
            _remove(session, session.random.choice(known))
        else:
            self._list(session)

    def _list(self, session: Session) -> Reply | None:
        response = _list(session)
        if response is not None:
            peers = [member["peer"] for member in response.value]
            self._known = [peer for peer in peers if peer.startswith(f"http://{UNUSED_ADDRESS_PREFIX}")]
        return response

    def close(self, session: Session) -> None:
        session.retry_until(lambda: self._list(session) is not None, within_s=SETUP_TIMEOUT_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_membership(operations, time_limit_s=self.scale.check_limit_s)]


def _members(client: EtcdClient) -> Any:
    request = rpc.MemberListRequest(linearizable=True)
    return client.call(request, TIMEOUT_S).members


def _list(session: Session) -> Reply | None:
    def call(client: EtcdClient) -> Reply:
        listed = [{"peer": ",".join(member.peerURLs), "learner": member.isLearner} for member in _members(client)]
        return Reply(listed)

    return session.perform("list", call, reads_only=True)


def _add(session: Session, peer: str) -> None:
    def call(client: EtcdClient) -> Reply:
        request = rpc.MemberAddRequest(peerURLs=[peer], isLearner=True)
        client.call(request, TIMEOUT_S)
        return Reply({"peer": peer, "learner": True})

    session.perform("add", call, value={"peer": peer, "learner": True})


def _remove(session: Session, peer: str) -> None:
    """Look up a member's id by its peer URL and remove it. Aborts if it is not listed."""

    def call(client: EtcdClient) -> Reply:
        try:
            member_ids = [member.ID for member in _members(client) if peer in member.peerURLs]
        except RpcFailed as error:
            raise Aborted(f"not requested: {error}") from error
        if not member_ids:
            raise Aborted("not a member")
        client.call(rpc.MemberRemoveRequest(ID=member_ids[0]), TIMEOUT_S)
        return Reply({"peer": peer})

    session.perform("remove", call, value={"peer": peer})
