"""Operations are counted as in etcd, and only after they are committed."""

from __future__ import annotations

from dqlite_py.etcd.kv.commands import (
    DELETE_OP_MARKER,
    TXN_OP_MARKER,
    ZERO_COUNTS,
    KvEntryMetadata,
    OperationCounts,
    count_operations,
    decode_kv_metadata,
    encode_kv_metadata,
    has_multiple_operations,
)
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd


def test_operations_of_a_batch_are_summed() -> None:
    operations = [3, DELETE_OP_MARKER, 10, 0, TXN_OP_MARKER, DELETE_OP_MARKER, TXN_OP_MARKER]
    assert count_operations(operations, ((1, 60), (2, -1), (3, 5))) == OperationCounts(3, 2, 2, 13, 2, 1)
    assert count_operations([], ()) == ZERO_COUNTS


def test_operation_counts_are_replicated_with_the_batch() -> None:
    activity = OperationCounts(1, 2, 3, 1 << 40, 5, 6)
    note = KvEntryMetadata(
        7, 1, 1, ((1, 60),), frozenset({(1 << 63, 1)}), auth_version=b"12345678", operation_counts=activity
    )
    assert decode_kv_metadata(encode_kv_metadata(note)) == note
    etcd = SingleEtcd()
    etcd.put(b"a", b"12")
    etcd.put(b"b", b"3")
    assert etcd.machine.operation_counts == OperationCounts(puts=2, put_bytes=5)


def test_a_transaction_is_counted_only_with_two_or_more_operations() -> None:
    one = rpc.TxnResponse()
    one.responses.add().response_put.SetInParent()
    nested = rpc.TxnResponse()
    nested.responses.add().response_txn.CopyFrom(one)
    assert not has_multiple_operations(rpc.TxnResponse())
    assert not has_multiple_operations(one)
    assert not has_multiple_operations(nested)
    nested.responses[0].response_txn.responses.add().response_range.SetInParent()
    assert has_multiple_operations(nested)
    one.responses.add().response_range.SetInParent()
    assert has_multiple_operations(one)
