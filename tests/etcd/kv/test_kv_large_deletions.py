"""Deletions in batches, and previous values that the responding member reads from its history."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import commands, deleted_values, store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, SingleEtcd, op_delete, op_put, op_range, op_txn


def filled(seed: int) -> SingleEtcd:
    """Return a store in which keys of all sizes have been put, replaced and deleted."""
    rng, etcd = random.Random(seed), SingleEtcd()
    etcd.replica.forwards = True
    etcd.grant(7)
    for _ in range(150):
        key = bytes([rng.choice(b"abcd"), rng.randrange(20)]) + b"\0" * rng.randrange(2)
        if rng.random() < 0.2:
            etcd.delete(key)
        else:
            etcd.put(key, rng.randbytes(rng.choice((0, 10, 200, 5000))), lease=rng.choice((0, 7)))
    return etcd


def random_txn(rng: random.Random) -> rpc.TxnRequest:
    def deletion(key: bytes, end: bytes) -> rpc.RequestOp:
        return op_delete(key, end, prev_kv=rng.random() < 0.8)

    nested = op_txn(success=[op_put(b"1"), deletion(b"b", b"c"), op_txn(), deletion(b"c\x05", b"")])
    operations = [op_put(b"0"), deletion(b"a", b"b"), nested, op_range(**ALL), deletion(b"a", b"d"), op_put(b"z")]
    rng.shuffle(operations)
    operations.append(deletion(b"d", b"\0"))  # an open-ended deletion also deletes the key "z" just put
    fails = [rpc.Compare(key=b"absent", target=rpc.Compare.VERSION, version=1)]
    return rng.choice((rpc.TxnRequest(success=operations), rpc.TxnRequest(compare=fails, failure=operations)))


@pytest.mark.parametrize("seed", range(20))
def test_the_response_does_not_depend_on_batches_or_on_who_reads_the_values(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, whole, batched = random.Random(seed), filled(seed), filled(seed)
    request: Any = random_txn(rng) if seed % 4 else rpc.DeleteRangeRequest(**ALL, prev_kv=True)
    (expected,) = whole.replica.write_batch([KvCommand(commands.KIND_BY_REQUEST_TYPE[type(request)], request)])
    monkeypatch.setattr(store, "MAX_PREV_KVS_BYTES", rng.choice((0, 30_000)))
    monkeypatch.setattr(store, "_DELETE_BATCH_KEYS", rng.randrange(1, 10))
    monkeypatch.setattr(store, "_DELETE_BATCH_BYTES", rng.choice((0, 6000)))
    monkeypatch.setattr(deleted_values, "CHUNK_BYTES", rng.choice((1, 9000)))

    async def write() -> Any:
        method = batched.kv.txn if seed % 4 else batched.kv.delete_range
        message = (await method(request, allow_lazy=True)).serialize()
        data = b"".join([chunk async for part in message.parts for chunk in part])
        assert len(data) == message.size_bytes
        return expected.FromString(data)

    assert asyncio.run(write()) == expected
    assert batched.hash() == whole.hash()
    assert batched.revoke(7) == whole.revoke(7)
    assert batched.stored_revisions() == whole.stored_revisions()


def test_a_member_that_cannot_read_omitted_values_gets_all_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_PREV_KVS_BYTES", 0)
    etcd = filled(1)
    expected = list(etcd.range(**ALL).kvs)
    sent_by_older_member = (
        bytes([KvCommandKind.DELETE_RANGE]) + rpc.DeleteRangeRequest(**ALL, prev_kv=True).SerializeToString()
    )
    (response,) = etcd.replica.write_batch([commands.decode_command(sent_by_older_member)])
    assert list(response.prev_kvs) == expected


def test_values_lost_to_a_compaction_make_the_outcome_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_PREV_KVS_BYTES", 0)
    etcd = filled(1)
    lazy = asyncio.run(etcd.kv.delete_range(rpc.DeleteRangeRequest(**ALL, prev_kv=True), allow_lazy=True))
    etcd.compact_fully(etcd.machine.revision)

    async def consume() -> list[Any]:
        return [part async for part in lazy.serialize().parts]

    with pytest.raises(errors.RequestTimeout):
        asyncio.run(consume())


@pytest.mark.parametrize("by_lease", [False, True])
def test_too_many_keys_for_a_revision_are_refused_before_any_is_deleted(
    by_lease: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = SingleEtcd()
    etcd.grant(7)
    etcd.txn(success=[op_put(b"%d" % number, lease=7) for number in range(10)])
    monkeypatch.setattr(store, "_DELETE_BATCH_KEYS", 3)
    monkeypatch.setattr(store, "SUB_REVISION_LIMIT", 9)
    changes = etcd.replica.session.total_changes()
    with pytest.raises(errors.RequestTooLarge):
        etcd.revoke(7) if by_lease else etcd.delete(**ALL)
    assert etcd.replica.session.total_changes() == changes
    monkeypatch.setattr(store, "SUB_REVISION_LIMIT", 10)
    etcd.revoke(7) if by_lease else etcd.delete(**ALL)
    assert (etcd.keys(**ALL), etcd.machine.revision) == ([], 3)
