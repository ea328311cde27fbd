"""The quota refuses writes that grow the database, and activates the NOSPACE alarm."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv.quota import StorageQuota, put_cost_bytes, txn_cost_bytes
from dqlite_py.etcd.lease.service import LeaseStore
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd, op_delete, op_put, op_range, op_txn

MEMBER = 0xA1
OWN_ALARM = frozenset({(MEMBER, int(rpc.NOSPACE))})


class SmallEtcd(SingleEtcd):
    """A store whose quota is ``room_bytes`` above its current size."""

    def __init__(self, room_bytes: int) -> None:
        super().__init__()
        self.limit(self.replica.db_size_bytes + room_bytes)

    def limit(self, limit_bytes: int) -> None:
        quota = StorageQuota(self.replica, self.machine, limit_bytes)
        self.kv._quota = quota
        self.leases = LeaseStore(self.replica, self.machine, quota)

    def grant_lease(self, lease: int) -> None:
        asyncio.run(self.leases.grant(rpc.LeaseGrantRequest(ID=lease, TTL=60)))

    def alarm(self, action: str, **fields: Any) -> list[tuple[int, int]]:
        request = rpc.AlarmRequest(action=action, **fields)  # type: ignore[arg-type]
        answer = asyncio.run(self.kv.alarm(request))
        return [(member.memberID, member.alarm) for member in answer.alarms]


def test_request_costs_match_etcd() -> None:
    assert put_cost_bytes(rpc.PutRequest(key=b"abc", value=b"12345")) == 256 + 8
    small, large = op_put(b"a", b"1"), op_put(b"b", bytes(100))
    nested = op_txn(success=[small, small], failure=[large])
    request = rpc.TxnRequest(success=[small, op_range(b"x"), nested], failure=[large])
    assert txn_cost_bytes(request) == 258 + 2 * 258
    assert txn_cost_bytes(rpc.TxnRequest(success=[op_delete(b"a"), op_range(b"b")])) == 0


def test_only_requests_that_would_reach_the_quota_are_refused() -> None:
    etcd = SmallEtcd(room_bytes=256 + 4)
    etcd.put(b"k", b"ab")  # 256 + 3 bytes: one below
    assert etcd.machine.alarms == frozenset()
    etcd.limit(etcd.replica.db_size_bytes + 256 + 4)
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k", b"abc")
    assert etcd.machine.alarms == OWN_ALARM
    assert etcd.range(b"k").kvs[0].value == b"ab"


def test_little_is_admitted_without_checking_the_database_size() -> None:
    replica: Any = SimpleNamespace(db_size_bytes=0)
    quota = StorageQuota(replica, None, 1 << 30)  # type: ignore[arg-type]
    assert quota.has_space_for(300)
    replica.db_size_bytes = 1 << 30  # writes through other members have filled it
    passed = 0
    while quota.has_space_for(300):
        passed += 300
    assert passed <= (1 << 30) // 1000


def test_deletes_and_reads_still_work_over_the_quota() -> None:
    etcd = SmallEtcd(room_bytes=1 << 20)
    for number in range(4):
        etcd.put(b"k%d" % number, bytes(1000))
    etcd.grant(7)
    etcd.limit(0)
    for refused in (
        lambda: etcd.put(b"k"),
        lambda: etcd.txn(success=[op_put(b"k")]),
        lambda: etcd.txn(failure=[op_txn(success=[op_put(b"k")])]),
        lambda: etcd.grant_lease(8),
    ):
        with pytest.raises(errors.NoSpace):
            refused()
    assert etcd.delete(b"k0").deleted == 1
    assert etcd.txn(success=[op_delete(b"k1")]).succeeded
    assert etcd.keys(b"k", b"l") == [b"k2", b"k3"]
    etcd.revoke(7)
    etcd.compact_fully(6)
    assert etcd.hash().compact_revision == 6


def test_the_alarm_stays_until_cleared_and_returns_while_over_the_quota() -> None:
    etcd = SmallEtcd(room_bytes=0)
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k")
    etcd.limit(-1)  # as on a member with another quota: the alarm alone refuses
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k")
    own = {"memberID": MEMBER, "alarm": rpc.NOSPACE}
    assert etcd.alarm("DEACTIVATE", **own) == [(MEMBER, rpc.NOSPACE)]
    etcd.put(b"k")
    etcd.limit(0)
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k")
    assert etcd.alarm("GET") == [(MEMBER, rpc.NOSPACE)]


def test_an_active_alarm_is_not_raised_again_by_each_refusal() -> None:
    etcd = SmallEtcd(room_bytes=0)

    async def crowd() -> list[BaseException | Any]:
        puts = (etcd.kv.put(rpc.PutRequest(key=b"k")) for _ in range(20))
        return await asyncio.gather(*puts, return_exceptions=True)

    assert {type(answer) for answer in asyncio.run(crowd())} == {errors.NoSpace}
    assert {type(answer) for answer in asyncio.run(crowd())} == {errors.NoSpace}
    assert len(etcd.replica.written) == 1


def test_the_request_is_refused_even_without_a_leader() -> None:
    etcd = SmallEtcd(room_bytes=0)
    etcd.replica.fail_writes = errors.RequestTimeout()
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k")
    etcd.replica.fail_writes = None
    with pytest.raises(errors.NoSpace):
        etcd.put(b"k")
    assert etcd.machine.alarms == OWN_ALARM


def test_a_negative_quota_means_no_limit() -> None:
    etcd = SmallEtcd(room_bytes=0)
    etcd.limit(-1)
    etcd.put(b"k", bytes(1 << 20))
    assert etcd.machine.alarms == frozenset()
