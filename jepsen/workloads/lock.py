"""The ``lock`` workload: locks and elections on leases, and writes by their holders.

Half of the names belong to the lock service and half to the election service. A holder writes both
with and without a fence. A fenced write compares the create revision of the holder's key, or is a
Proclaim. Some holders never renew their lease, and all keep writing for a while after they lost or
released their lock. The fence must refuse those writes.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import lock_pb2 as lock
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.locks import check_locks
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.lease import grant, keep_alive, revoke
from jepsen.workloads.session import TIMEOUT_S, Aborted, Reply, Session, put
from jepsen.workloads.workload import RunSize, Workload

LOCKS = ("l0", "l1")
ELECTIONS = ("o0", "o1")
TTLS_S = (2, 3, 5)
NEVER_RENEW_SHARE = 0.3
WRITES_AFTER_THE_END = 4
NOT_LEADER = "election: not leader"


@dataclass
class Hold:
    """A lock or leadership that a client believes it holds."""

    name: str
    key: str
    token: int
    writes_left: int | None = None
    """The number of writes still to attempt after the hold has ended; None while it lasts."""


@dataclass
class Contender:
    """The state of one client: its lease and, if it has one, its hold."""

    lease: int = 0
    ttl_s: int = 0
    renewed_s: float = 0.0
    skips_renewals: bool = False
    hold: Hold | None = None


class Locks(Workload):
    """Makes clients compete for a few locks and elections."""

    name = "lock"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._leases = itertools.count(random.randrange(1 << 40) + 1)
        self._values = itertools.count()
        self._contenders = [Contender() for _ in range(scale.clients)]

    def step(self, session: Session) -> None:
        contender = self._contenders[session.number]
        process = session.process
        if not contender.lease:
            self._begin(session, contender)
        elif not contender.skips_renewals and (time.monotonic() - contender.renewed_s > contender.ttl_s / 3):
            _renew(session, contender)
        elif contender.hold is None:
            _acquire(session, contender)
        else:
            self._use(session, contender, contender.hold)
        if session.process != process and contender.hold is None:
            # A request of unknown outcome may still acquire or release a lock on this lease.
            contender.lease = 0

    def _begin(self, session: Session, contender: Contender) -> None:
        lease, ttl_s = next(self._leases), session.random.choice(TTLS_S)
        requested_s = time.monotonic()
        if grant(session, lease, ttl_s) is not None:
            contender.lease, contender.ttl_s, contender.renewed_s = lease, ttl_s, requested_s
            contender.skips_renewals = session.random.random() < NEVER_RENEW_SHARE

    def _use(self, session: Session, contender: Contender, hold: Hold) -> None:
        if hold.writes_left is not None:
            hold.writes_left -= 1
            if hold.writes_left < 0:
                contender.hold, contender.lease = None, 0
                return
        kind = session.random.random()
        if kind < 0.75 or hold.writes_left is not None:
            value = {
                "lock": hold.name,
                "lock_key": hold.key,
                "token": hold.token,
                "lease": contender.lease,
                "value": next(self._values),
            }
            if kind < 0.2:
                _write_unfenced(session, hold.name, value)
            elif not _write_fenced(session, hold, value) and hold.writes_left is None:
                hold.writes_left = WRITES_AFTER_THE_END
        elif kind < 0.95:
            _release(session, hold, contender.lease)
            hold.writes_left = WRITES_AFTER_THE_END
        else:
            revoke(session, contender.lease)
            hold.writes_left = WRITES_AFTER_THE_END

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_locks(operations, events)]


def _renew(session: Session, contender: Contender) -> None:
    requested_s = time.monotonic()
    response = keep_alive(session, contender.lease)
    if response is None:
        return
    if response.value["ttl_s"] > 0:
        contender.renewed_s = requested_s
        return
    contender.skips_renewals = True  # the lease has expired
    if contender.hold is None:
        contender.lease = 0
    elif contender.hold.writes_left is None:
        contender.hold.writes_left = WRITES_AFTER_THE_END


def _acquire(session: Session, contender: Contender) -> None:
    """Wait for a random lock or election. A timeout leaves the outcome unknown."""
    name = session.random.choice((*LOCKS, *ELECTIONS))

    def call(client: EtcdClient) -> Reply:
        if name in ELECTIONS:
            campaign = election.CampaignRequest(name=name.encode(), lease=contender.lease)
            leader = client.call(campaign, TIMEOUT_S).leader
            return Reply({"lock_key": leader.key.decode(), "token": leader.rev})
        request = lock.LockRequest(name=name.encode(), lease=contender.lease)
        key = client.call(request, TIMEOUT_S).key
        kvs = client.range(key, timeout_s=TIMEOUT_S).kvs
        if not kvs:
            raise Aborted("the lock was lost before its token was known")
        return Reply({"lock_key": key.decode(), "token": kvs[0].create_revision})

    response = session.perform("acquire", call, key=name, value={"lease": contender.lease})
    if response is None:
        contender.lease = 0
    else:
        contender.hold = Hold(name, response.value["lock_key"], response.value["token"])


def _leader(value: dict[str, Any]) -> election.LeaderKey:
    return election.LeaderKey(
        name=value["lock"].encode(), key=value["lock_key"].encode(), rev=value["token"], lease=value["lease"]
    )


def _write_fenced(session: Session, hold: Hold, value: dict[str, Any]) -> bool:
    """Attempt a fenced write. Returns False only if the fence is known to have refused it."""

    def compare(client: EtcdClient) -> Reply:
        guard = rpc.Compare(
            key=hold.key.encode(), target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=hold.token
        )
        write = put(f"fenced/{hold.name}", str(value["value"]))
        response = client.call(rpc.TxnRequest(compare=[guard], success=[write]), TIMEOUT_S)
        return Reply(value, {"revision": response.header.revision, "succeeded": response.succeeded})

    def proclaim(client: EtcdClient) -> Reply:
        request = election.ProclaimRequest(leader=_leader(value), value=b"%d" % value["value"])
        try:
            response = client.call(request, TIMEOUT_S)
        except RpcFailed as error:
            if error.text != NOT_LEADER:
                raise
            return Reply(value, {"succeeded": False})
        return Reply(value, {"revision": response.header.revision, "succeeded": True})

    proclaims = hold.name in ELECTIONS and session.random.random() < 0.5
    call, key = (proclaim, hold.key) if proclaims else (compare, f"fenced/{hold.name}")
    response = session.perform("fenced", call, key=key, value=value)
    return response is None or bool((response.extra or {})["succeeded"])


def _write_unfenced(session: Session, name: str, value: dict[str, Any]) -> None:
    key = f"unfenced/{name}"

    def call(client: EtcdClient) -> Reply:
        response = client.put(key.encode(), str(value["value"]).encode(), timeout_s=TIMEOUT_S)
        return Reply(value, {"revision": response.header.revision})

    session.perform("unfenced", call, key=key, value=value)


def _release(session: Session, hold: Hold, lease: int) -> None:
    value = {"lock": hold.name, "lock_key": hold.key, "token": hold.token, "lease": lease}

    def call(client: EtcdClient) -> Reply:
        if hold.name in ELECTIONS:
            client.call(election.ResignRequest(leader=_leader(value)), TIMEOUT_S)
        else:
            client.call(lock.UnlockRequest(key=hold.key.encode()), TIMEOUT_S)
        return Reply(value)

    session.perform("release", call, key=hold.name, value=value)
