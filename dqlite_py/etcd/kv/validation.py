"""Validation of key-value requests, done by the receiving member before anything is executed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from dqlite_py import errors
from dqlite_py.pb import rpc_pb2

# The request header in etcd's log, which mostly has an id of nine bytes.
ETCD_REQUEST_HEADER_BYTES = 13
CALLER_OVERHEAD_BYTES = 4  # in addition to the length of the user name

_SORT_ORDERS = frozenset(rpc_pb2.RangeRequest.SortOrder.values())
_SORT_TARGETS = frozenset(rpc_pb2.RangeRequest.SortTarget.values())


def validate_range(request: rpc_pb2.RangeRequest) -> None:
    """Raise EmptyKey or InvalidSortOption for a malformed range."""
    if not request.key:
        raise errors.EmptyKey
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.InvalidSortOption


def validate_put(request: rpc_pb2.PutRequest) -> None:
    """Raise EmptyKey, ValueProvided or LeaseProvided for a malformed put."""
    if not request.key:
        raise errors.EmptyKey
    if request.ignore_value and request.value:
        raise errors.ValueProvided
    if request.ignore_lease and request.lease:
        raise errors.LeaseProvided


def validate_delete_range(request: rpc_pb2.DeleteRangeRequest) -> None:
    """Raise EmptyKey for a malformed delete."""
    if not request.key:
        raise errors.EmptyKey


def validate_txn(request: rpc_pb2.TxnRequest, max_ops: int) -> None:
    """Raise an error for a malformed transaction, checking nested transactions too.

    Each of the compare, success and failure lists may have at most ``max_ops`` items. For a nested
    transaction, the limit is reduced by the length of its parent's longest list. Raises TooManyOps,
    EmptyKey, DuplicateKey, KeyNotFound for an empty operation (etcd behaviour), and the validation
    errors of the individual requests.
    """
    _check_shape(request, max_ops)
    for operations in (request.success, request.failure):
        # A single operation cannot touch a key twice.
        if len(operations) > 1 or (operations and operations[0].HasField("request_txn")):
            _footprint(operations)


def is_read_only(request: rpc_pb2.TxnRequest) -> bool:
    """Return whether both branches of a transaction contain only Range requests.

    A nested transaction counts as a write.
    """
    return all(op.WhichOneof("request") == "request_range" for op in (*request.success, *request.failure))


def is_serializable(request: rpc_pb2.TxnRequest) -> bool:
    """Return whether a read-only transaction may be served from local state, without a quorum.

    It must contain at least one Range request, and all of them must set ``serializable``. This is
    stricter than etcd, which also evaluates a transaction that has only compares on possibly stale
    state.
    """
    ranges = [op.request_range for op in (*request.success, *request.failure)]
    return bool(ranges) and all(request.serializable for request in ranges)


def has_put(request: rpc_pb2.TxnRequest) -> bool:
    """Return whether any branch of a transaction, including nested ones, contains a put."""
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_put" or (kind == "request_txn" and has_put(op.request_txn)):
            return True
    return False


def _check_shape(request: rpc_pb2.TxnRequest, max_ops: int) -> None:
    longest = max(len(request.compare), len(request.success), len(request.failure))
    if longest > max_ops:
        raise errors.TooManyOps
    for compare in request.compare:
        if not compare.key:
            raise errors.EmptyKey
    for op in (*request.success, *request.failure):
        match op.WhichOneof("request"):
            case "request_range":
                validate_range(op.request_range)
            case "request_put":
                validate_put(op.request_put)
            case "request_delete_range":
                validate_delete_range(op.request_delete_range)
            case "request_txn":
                _check_shape(op.request_txn, max_ops - longest)
            case _:
                raise errors.KeyNotFound


@dataclass(slots=True)
class _Footprint:
    """The keys that a list of operations may put, and the ranges that it may delete."""

    puts: set[bytes] = field(default_factory=set)
    deletes: list[tuple[bytes, bytes]] = field(default_factory=list)

    def add_puts(self, keys: Collection[bytes], shared_with: frozenset[bytes] = frozenset()) -> None:
        """Record that a transaction puts ``keys``, and check for conflicts with its other writes.

        Raises DuplicateKey if the transaction already puts or deletes one of these keys.

        An earlier put of a key in ``shared_with`` is not a conflict. That put is in the other
        branch of the same nested transaction, and only one of the two branches runs.
        """
        if not self.deletes and not shared_with:
            before = len(self.puts)
            self.puts.update(keys)
            if len(self.puts) != before + len(keys):
                raise errors.DuplicateKey
            return
        for key in keys:
            if key in self.puts and key not in shared_with:
                raise errors.DuplicateKey
            if any(_covers(interval, key) for interval in self.deletes):
                raise errors.DuplicateKey
            self.puts.add(key)


def _footprint(operations: Sequence[rpc_pb2.RequestOp]) -> _Footprint:
    """Return the keys that a branch of a transaction may put, and the ranges that it may delete.

    Raises DuplicateKey if the branch could put a key twice, or both put and delete it.
    """
    result = _Footprint()
    own_puts, children = [], []
    for op in operations:
        match op.WhichOneof("request"):
            case "request_put":
                own_puts.append(op.request_put.key)
            case "request_delete_range":
                delete = op.request_delete_range
                result.deletes.append((delete.key, delete.range_end))
            case "request_txn":
                children.append(op.request_txn)
    for child in children:
        success, failure = _footprint(child.success), _footprint(child.failure)
        result.add_puts(success.puts)
        result.add_puts(failure.puts, shared_with=frozenset(success.puts))
        result.deletes += success.deletes + failure.deletes
    result.add_puts(own_puts)
    return result


def _covers(interval: tuple[bytes, bytes], key: bytes) -> bool:
    start, end = interval
    if not end:
        return key == start
    # etcd behaviour: an open-ended delete (range end of one zero byte) conflicts with no put. It
    # deletes keys put earlier in the list and leaves those put later.
    return start <= key < end


def request_overhead_bytes(limit_bytes: int) -> int:
    """Return how many bytes etcd adds to a request when it wraps the request in a log entry.

    The result applies to requests of about ``limit_bytes`` bytes. etcd counts the added bytes
    against its request size limit. This server subtracts them from its own limit, so that it
    accepts the same requests.
    """
    length_bytes = max(1, -(-limit_bytes.bit_length() // 7))
    return ETCD_REQUEST_HEADER_BYTES + 1 + length_bytes
