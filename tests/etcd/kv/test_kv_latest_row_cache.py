"""The writer's cache of latest rows always agrees with the tables."""

from __future__ import annotations

import random

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind, touches_few_rows
from dqlite_py.etcd.kv.store import UNBOUNDED_ID, KeyRow, LatestRowCache
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd

KEYS = [b"a", b"b", b"c", b"d"]


def random_command(rng: random.Random) -> KvCommand:
    key = rng.choice(KEYS)
    put = rpc.PutRequest(key=key, value=rng.randbytes(3), prev_kv=rng.random() < 0.2)
    delete = rpc.DeleteRangeRequest(key=key, range_end=rng.choice((b"", b"", b"\0")))
    compare = rpc.Compare(target=rpc.Compare.VERSION, result=rpc.Compare.EQUAL, key=key, version=rng.randrange(3))
    txn = rpc.TxnRequest(
        compare=[compare],
        success=[rpc.RequestOp(request_put=put)],
        failure=[rpc.RequestOp(request_delete_range=delete)],
    )
    kinds = [
        KvCommand(KvCommandKind.PUT, put),
        KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=key, lease=99)),  # no such lease: refused
        KvCommand(KvCommandKind.DELETE_RANGE, delete),
        KvCommand(KvCommandKind.TXN, txn),
    ]
    return rng.choices(kinds, weights=(5, 1, 2, 4))[0]


@pytest.mark.parametrize("seed", range(20))
def test_the_cache_matches_the_tables_after_writes_refusals_and_rollbacks(seed: int) -> None:
    etcd, rng = SingleEtcd(), random.Random(seed)
    machine, session = etcd.machine, etcd.replica.session
    known = 0
    for _ in range(120):
        before = machine.capture_savepoint_state()
        session.execute("SAVEPOINT one")
        try:
            machine.execute(session, random_command(rng))
            undo = rng.random() < 0.15
        except errors.LeaseNotFound:
            undo = True
        if undo:
            session.execute("ROLLBACK TO one")
            machine.restore_savepoint_state(before)
            assert machine.capture_savepoint_state() == before
        session.execute("RELEASE one")
        for key in KEYS:
            remembered = machine._keys.latest_rows.get(key)
            row = store.find_latest_key_row(session, key, UNBOUNDED_ID, with_value=False)
            if remembered is not None:
                known += 1
                assert row is not None
                assert remembered == row
    assert known > 50


def test_the_cache_is_bounded_and_evicts_the_oldest_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_MAX_CACHED_KEYS", 2)
    rows = LatestRowCache()
    for number, key in enumerate((b"a", b"b", b"a", b"c")):
        rows.record(KeyRow(key, number, 1, 1, 0, None))
    assert rows.get(b"a") is None
    assert rows.get(b"b") == KeyRow(b"b", 1, 1, 1, 0, None)
    assert rows.get(b"c") == KeyRow(b"c", 3, 1, 1, 0, None)
    rows.record(KeyRow(b"x" * 1000, 4, 1, 1, 0, None))
    assert rows.get(b"x" * 1000) is None


def test_kubernetes_writes_are_quick_and_unbounded_commands_are_not() -> None:
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"k"))
    get = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))
    listing = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k", range_end=b"l"))
    deleting = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
    compare = rpc.Compare(key=b"k", target=rpc.Compare.MOD)
    interval = rpc.Compare(key=b"k", range_end=b"l", target=rpc.Compare.MOD)
    nested = rpc.RequestOp(request_txn=rpc.TxnRequest(success=[put]))

    def txn(**fields: list[rpc.RequestOp] | list[rpc.Compare]) -> KvCommand:
        return KvCommand(KvCommandKind.TXN, rpc.TxnRequest(**fields))  # type: ignore[arg-type]

    assert touches_few_rows(KvCommand(KvCommandKind.PUT, rpc.PutRequest()))
    assert touches_few_rows(txn(compare=[compare], success=[put], failure=[get]))
    assert not touches_few_rows(txn(compare=[interval], success=[put]))
    for operation in (listing, deleting, nested):
        assert not touches_few_rows(txn(success=[operation]))
        assert not touches_few_rows(txn(failure=[operation]))
    assert not touches_few_rows(txn(success=[put] * 17))
    assert not touches_few_rows(KvCommand(KvCommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k")))
