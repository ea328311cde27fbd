"""Write commands of the key-value store, and the wire formats of commands and entry metadata.

A member forwards a command to the leader and gets the response back. The leader attaches metadata
to each log entry, from which every member learns the new revision and other effects of the batch.

The metadata includes operation counts for metrics. In etcd every member executes every request and
can count them itself. Here only the leader executes, so the counts are replicated with each batch.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError, Message

from dqlite_py import errors
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import bearer_pb2, restore_pb2, sql_pb2
from dqlite_py.pb import rpc_pb2 as rpc


class KvCommandKind(IntEnum):
    """The type of a write command. The value is the first byte of a forwarded command."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    COMPACT_STEP = 5
    LEASE_GRANT = 6
    LEASE_REVOKE = 7
    ALARM = 8
    LEASE_EXPIRE = 9  # revokes a lease that expired by the leader's clock; never forwarded
    DEFRAGMENT_STEP = 10
    DOWNGRADE = 11
    CREATE_INDEX = 12
    DROP_INDEX = 13
    LEASE_EXPIRE_PART = 14  # deletes some keys of a very large expired lease; never forwarded
    COMPACT_HASH = 15  # stores the HashKV result for a compact revision; never forwarded
    COMPACT_ROWS = 16  # deletes rows that the compactor found in advance; never forwarded
    WEBHOOK_UPDATE = 17  # changes the table of webhooks; never forwarded
    RESTORE_KEYS = 18
    RAISE_REVISION = 19  # after a cluster reset; never forwarded
    # All kinds from here on concern authentication. ``permissions`` authorizes the caller.
    AUTH_ENABLE = 32
    AUTH_DISABLE = 33
    USER_ADD = 34
    USER_DELETE = 35
    USER_CHANGE_PASSWORD = 36
    USER_GRANT_ROLE = 37
    USER_REVOKE_ROLE = 38
    ROLE_ADD = 39
    ROLE_DELETE = 40
    ROLE_GRANT_PERMISSION = 41
    ROLE_REVOKE_PERMISSION = 42
    AUTHENTICATE = 43  # stores a token that a member has issued
    TOKEN_EXPIRE = 44  # deletes tokens that expired by the leader's clock; never forwarded
    BEARER_TOKEN_STORE = 45
    BEARER_TOKEN_REVOKE = 46


_LEADER_BOUND_KINDS = frozenset(
    (
        KvCommandKind.LEASE_EXPIRE,
        KvCommandKind.LEASE_EXPIRE_PART,
        KvCommandKind.COMPACT_HASH,
        KvCommandKind.COMPACT_ROWS,
        KvCommandKind.TOKEN_EXPIRE,
        KvCommandKind.WEBHOOK_UPDATE,
        KvCommandKind.RAISE_REVISION,
    )
)
_BACKGROUND_STEP_KINDS = frozenset(
    (KvCommandKind.COMPACT_STEP, KvCommandKind.COMPACT_ROWS, KvCommandKind.DEFRAGMENT_STEP)
)
_DELETING_KINDS = frozenset((KvCommandKind.DELETE_RANGE, KvCommandKind.TXN))
_REVOKING_KINDS = frozenset((KvCommandKind.LEASE_REVOKE, KvCommandKind.LEASE_EXPIRE))
_MAX_QUICK_TXN_OPS = 16
_HAS_CALLER_FLAG = 0x80  # set in the first byte of a forwarded command
# Auth revision, then the length of the user name that follows.
_CALLER_HEADER = struct.Struct(">qI")
# Precedes the forwarded request of a ``PrevKvCommand``. It is protobuf's field 2047, which
# no request has.
_MAY_OMIT_PREV_KVS_FIELD = b"\xf8\x7f\x01"


class ExpireTokensRequest(NamedTuple):
    """The request of a TOKEN_EXPIRE command: the hashes of tokens that have expired."""

    hashes: tuple[bytes, ...]

    def ByteSize(self) -> int:  # noqa: N802 (mimics a protobuf message)
        """Return the request's size in bytes, like the protobuf method of the same name."""
        return sum(map(len, self.hashes))


class TableUpdate(NamedTuple):
    """The request of a command for a table that a higher layer owns.

    The writer calls ``apply`` with its connection, possibly again after a rollback. The function may
    raise RequestRefused only before it writes.
    """

    apply: Callable[[Any], None]
    size_bytes: int

    def ByteSize(self) -> int:  # noqa: N802 (mimics a protobuf message)
        """Return the request's size in bytes, like the protobuf method of the same name."""
        return self.size_bytes


class CompactRowsRequest(NamedTuple):
    """The request of a COMPACT_ROWS command: the ids of history rows that compaction deletes.

    No read at ``revision`` or later needs these rows.
    """

    revision: int
    row_ids: Sequence[int]
    is_final: bool  # all earlier batches are deleted and none follows

    def ByteSize(self) -> int:  # noqa: N802 (mimics a protobuf message)
        """Return the request's size in bytes, like the protobuf method of the same name."""
        return 8 * len(self.row_ids)


# A transaction with one compare and one put. Apart from deletes, Kubernetes writes only these, so
# they have a fast path: the request is recognized once, on arrival, and skips the general
# validation and execution of transactions.
CompareAndPut = tuple[rpc.Compare, rpc.PutRequest]


def as_compare_and_put(request: rpc.TxnRequest) -> CompareAndPut | None:
    """Recognize a valid transaction that is a simple compare-and-put, and return those two parts.

    Such a transaction has one compare of a single key, one plain put on success, and at most one
    read of a single key on failure. Returns None for any other transaction.
    """
    compares, success, failure = request.compare, request.success, request.failure
    if len(compares) != 1 or len(success) != 1 or len(failure) > 1:
        return None
    compare, put = compares[0], success[0].request_put  # the put is empty for other operations
    if not (compare.key and put.key) or compare.range_end:
        return None
    if put.prev_kv or put.ignore_value or put.ignore_lease:
        return None
    if failure:
        read = failure[0].request_range
        if not read.key or read.range_end or read.sort_order or read.sort_target:
            return None
    return compare, put


@dataclass(slots=True, init=False)
class KvCommand:
    """A write request to the key-value store, to be executed on the leader."""

    kind: KvCommandKind
    request: Any  # the protobuf message type that ``kind`` requires
    # Only for a lease expiry. The writer thread calls it just before execution, and skips the
    # command if it returns False.
    guard: Callable[[], bool] | None
    caller: Caller | None  # the authenticated user; None if anonymous or internal
    size_bytes: int  # serialized size, counted against queue and batch limits
    is_leader_bound: bool  # depends on this member's clock and leadership, so it is never forwarded
    is_maintenance_step: bool  # a step of long background work, which should not delay client writes
    has_small_result: bool  # at most one value, so forwarded commands can share a response
    compare_and_put: CompareAndPut | None  # set if the transaction qualifies for the fast path

    def __init__(
        self,
        kind: KvCommandKind,
        request: Any,
        guard: Callable[[], bool] | None = None,
        caller: Caller | None = None,
        size_bytes: int = 0,
        update: CompareAndPut | None = None,
    ) -> None:
        """Wrap ``request`` as a command of the given kind.

        Pass ``size_bytes`` if the request's serialized size is already known. For a transaction
        that is a simple compare-and-put, ``update`` is its compare and its put.
        """
        self.kind = kind
        self.request = request
        self.guard = guard
        self.caller = caller
        self.size_bytes = size_bytes or request.ByteSize()
        self.is_leader_bound = kind in _LEADER_BOUND_KINDS
        self.is_maintenance_step = kind in _BACKGROUND_STEP_KINDS
        self.has_small_result = update is not None or kind is KvCommandKind.PUT
        self.compare_and_put = update

    @property
    def may_run_long(self) -> bool:
        """Whether the command can delete any number of keys, and may therefore take minutes."""
        kind = self.kind
        if kind in _DELETING_KINDS and self.compare_and_put is None:
            return any(deletion.range_end for deletion in deletions_in(self.request))
        return kind in _REVOKING_KINDS


class PrevKvCommand(KvCommand):
    """A deletion or transaction whose response may lack the previous values of large deletions.

    The member that submitted the command reads them from its own history; see ``deleted_values``.
    """

    __slots__ = ()


def deletions_in(request: rpc.DeleteRangeRequest | rpc.TxnRequest) -> Iterator[rpc.DeleteRangeRequest]:
    """Yield the deletions of a request, including those of both branches and of nested transactions."""
    if isinstance(request, rpc.DeleteRangeRequest):
        yield request
        return
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind == "request_delete_range":
            yield operation.request_delete_range
        elif kind == "request_txn":
            yield from deletions_in(operation.request_txn)


def touches_few_rows(command: KvCommand) -> bool:
    """Return whether a write command touches only a few rows, and so executes quickly.

    This is true for a put, a lease grant, and a transaction with a few operations on single keys,
    such as Kubernetes sends.

    It is false for reading or deleting a key range, which can take arbitrarily long. With
    authentication on, it is also false for attaching a key to a lease, because the caller's
    permission is then checked for every key of that lease.
    """
    kind, request = command.kind, command.request
    needs_authorization = command.caller is not None
    if kind is KvCommandKind.PUT:
        return not (needs_authorization and request.lease)
    if kind is not KvCommandKind.TXN:
        return kind is KvCommandKind.LEASE_GRANT
    if command.compare_and_put is not None:
        return not (needs_authorization and command.compare_and_put[1].lease)
    operations = (*request.success, *request.failure)
    if len(request.compare) + len(operations) > _MAX_QUICK_TXN_OPS:
        return False
    for compare in request.compare:
        if compare.range_end:
            return False
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                slow = needs_authorization and operation.request_put.lease
            case "request_range":
                slow = operation.request_range.range_end
            case "request_delete_range":
                slow = operation.request_delete_range.range_end
            case other:
                slow = other is not None
        if slow:
            return False
    return True


# The request and response types of each kind that can be forwarded.
_MESSAGE_TYPES: dict[int, tuple[type[Message], type[Message]]] = {
    KvCommandKind.PUT: (rpc.PutRequest, rpc.PutResponse),
    KvCommandKind.DELETE_RANGE: (rpc.DeleteRangeRequest, rpc.DeleteRangeResponse),
    KvCommandKind.TXN: (rpc.TxnRequest, rpc.TxnResponse),
    KvCommandKind.COMPACT: (rpc.CompactionRequest, rpc.CompactionResponse),
    KvCommandKind.COMPACT_STEP: (rpc.CompactionRequest, rpc.CompactionResponse),
    KvCommandKind.LEASE_GRANT: (rpc.LeaseGrantRequest, rpc.LeaseGrantResponse),
    KvCommandKind.LEASE_REVOKE: (rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse),
    KvCommandKind.ALARM: (rpc.AlarmRequest, rpc.AlarmResponse),
    KvCommandKind.DEFRAGMENT_STEP: (rpc.DefragmentRequest, rpc.DefragmentResponse),
    KvCommandKind.DOWNGRADE: (rpc.DowngradeRequest, rpc.DowngradeResponse),
    KvCommandKind.CREATE_INDEX: (sql_pb2.Statement, sql_pb2.ExecuteResponse),
    KvCommandKind.DROP_INDEX: (sql_pb2.Statement, sql_pb2.ExecuteResponse),
    KvCommandKind.RESTORE_KEYS: (restore_pb2.RestoreKeysRequest, restore_pb2.RestoreKeysResponse),
    KvCommandKind.AUTH_ENABLE: (rpc.AuthEnableRequest, rpc.AuthEnableResponse),
    KvCommandKind.AUTH_DISABLE: (rpc.AuthDisableRequest, rpc.AuthDisableResponse),
    KvCommandKind.USER_ADD: (rpc.AuthUserAddRequest, rpc.AuthUserAddResponse),
    KvCommandKind.USER_DELETE: (rpc.AuthUserDeleteRequest, rpc.AuthUserDeleteResponse),
    KvCommandKind.USER_CHANGE_PASSWORD: (rpc.AuthUserChangePasswordRequest, rpc.AuthUserChangePasswordResponse),
    KvCommandKind.USER_GRANT_ROLE: (rpc.AuthUserGrantRoleRequest, rpc.AuthUserGrantRoleResponse),
    KvCommandKind.USER_REVOKE_ROLE: (rpc.AuthUserRevokeRoleRequest, rpc.AuthUserRevokeRoleResponse),
    KvCommandKind.ROLE_ADD: (rpc.AuthRoleAddRequest, rpc.AuthRoleAddResponse),
    KvCommandKind.ROLE_DELETE: (rpc.AuthRoleDeleteRequest, rpc.AuthRoleDeleteResponse),
    KvCommandKind.ROLE_GRANT_PERMISSION: (rpc.AuthRoleGrantPermissionRequest, rpc.AuthRoleGrantPermissionResponse),
    KvCommandKind.ROLE_REVOKE_PERMISSION: (rpc.AuthRoleRevokePermissionRequest, rpc.AuthRoleRevokePermissionResponse),
    KvCommandKind.AUTHENTICATE: (rpc.AuthenticateRequest, rpc.AuthenticateResponse),
    # These need a response only for its header.
    KvCommandKind.BEARER_TOKEN_STORE: (bearer_pb2.StoreTokenRequest, rpc.AuthenticateResponse),
    KvCommandKind.BEARER_TOKEN_REVOKE: (bearer_pb2.RevokeTokenRequest, rpc.AuthenticateResponse),
}
KIND_BY_REQUEST_TYPE = {request: KvCommandKind(kind) for kind, (request, _) in reversed(_MESSAGE_TYPES.items())}
_KIND_BY_NUMBER = {int(kind): kind for kind in KvCommandKind}
_KIND_BY_RESPONSE_TYPE = {response: kind for kind, (_, response) in reversed(_MESSAGE_TYPES.items())}


def empty_response(kind: KvCommandKind) -> Any:
    """Return an empty protobuf response of the type that belongs to a kind of command.

    This works only for the kinds that can be forwarded to the leader.
    """
    return _MESSAGE_TYPES[kind][1]()


def encode_command(command: KvCommand) -> bytes:
    """Serialize a write command so that it can be forwarded to the leader.

    The format is one byte for the kind of command, then the authenticated user if there is one,
    then the request.

    Raises LeaderChanged for a command that only the leader may issue, such as a lease expiry. Such
    a command must not be forwarded after this member has lost leadership, because the new leader
    may have renewed the lease.
    """
    if command.is_leader_bound:
        raise errors.LeaderChanged
    message: bytes = command.request.SerializeToString()
    if type(command) is PrevKvCommand:
        message = _MAY_OMIT_PREV_KVS_FIELD + message
    if command.caller is None:
        return b"%c%b" % (command.kind, message)
    name = command.caller.name.encode()
    head = _CALLER_HEADER.pack(command.caller.revision, len(name))
    return bytes((command.kind | _HAS_CALLER_FLAG,)) + head + name + message


def decode_command(data: bytes) -> KvCommand:
    """Parse a forwarded command that ``encode_command`` serialized.

    Raises NotCapable for a command that this version does not know, so that a newer member cannot
    crash an older one.
    """
    caller, start = None, 1
    try:
        kind = _KIND_BY_NUMBER[data[0] & ~_HAS_CALLER_FLAG]
        if data[0] & _HAS_CALLER_FLAG:
            revision, size = _CALLER_HEADER.unpack_from(data, 1)
            start += _CALLER_HEADER.size + size
            if len(data) < start:
                raise errors.NotCapable
            caller = Caller(data[start - size : start].decode(), revision)
        request: Any = _MESSAGE_TYPES[kind][0].FromString(data[start:])
    except (IndexError, ValueError, KeyError, DecodeError, struct.error) as error:
        raise errors.NotCapable from error
    if data.startswith(_MAY_OMIT_PREV_KVS_FIELD, start):
        return PrevKvCommand(kind, request, caller=caller)
    update = as_compare_and_put(request) if kind is KvCommandKind.TXN else None
    return KvCommand(kind, request, None, caller, len(data) - start, update)


def encode_response(response: Any) -> bytes:
    """Serialize a write command's response, so that the leader can send it to another member.

    The format is one byte that identifies the response type, then the protobuf message.
    """
    message: bytes = response.SerializeToString()
    return bytes((_KIND_BY_RESPONSE_TYPE[type(response)],)) + message


def decode_response(data: bytes) -> Any:
    """Parse a response that ``encode_response`` serialized."""
    return _MESSAGE_TYPES[data[0]][1].FromString(data[1:])


# --- entry metadata -------------------------------------------------------------------------------
METADATA_VERSION = 3
MAX_LISTED_LEASES = 40  # if a batch changes more leases, members reload the lease table instead
REVOKED_TTL = -1  # takes the place of the TTL in a list of lease changes

# Format version, revision, compact revision, finished compact revision, downgrade target, lease
# count, "reload all leases" flag, alarm count. The operation counts follow.
_METADATA_HEADER = struct.Struct(">BqqqIBBB")
_ACTIVITY = struct.Struct(">IIIQII")
_FIXED_BYTES = _METADATA_HEADER.size + _ACTIVITY.size
_LEASE = struct.Struct(">qq")
_ALARM = struct.Struct(">QB")
_ALARMS_UNCHANGED = 0xFF  # takes the place of the alarm count

AlarmSet = frozenset[tuple[int, int]]  # (member id, alarm type)

# A batch lists its operations as integers: the size in bytes for a put, or one of these markers.
DELETE_OP_MARKER = -1
TXN_OP_MARKER = -2


class OperationCounts(NamedTuple):
    """Counts of executed operations, for metrics.

    As in etcd, a transaction is counted only if it runs two or more operations.
    """

    puts: int = 0
    deletes: int = 0  # delete requests, even if they matched no key, and keys deleted with a lease
    txns: int = 0
    put_bytes: int = 0  # size of keys and values
    leases_granted: int = 0
    leases_revoked: int = 0


ZERO_COUNTS = OperationCounts()


def count_operations(operations: Sequence[int], leases: Sequence[tuple[int, int]]) -> OperationCounts:
    """Count the puts, deletes, transactions and lease changes of one write batch, for metrics.

    Args:
        operations: the size in bytes of each put, or a marker for a delete or a transaction.
        leases: (id, TTL in seconds) of each lease change; the TTL of a revoked lease is negative.
    """
    granted = len([ttl_s for _, ttl_s in leases if ttl_s >= 0]) if leases else 0
    deletes, txns = operations.count(DELETE_OP_MARKER), operations.count(TXN_OP_MARKER)
    puts, put_bytes = len(operations) - deletes - txns, sum(operations) + deletes - TXN_OP_MARKER * txns
    return tuple.__new__(OperationCounts, (puts, deletes, txns, put_bytes, granted, len(leases) - granted))


def has_multiple_operations(response: rpc.TxnResponse) -> bool:
    """Return whether a transaction ran two or more operations, including nested ones."""
    responses = response.responses
    if len(responses) == 1 and responses[0].WhichOneof("response") == "response_txn":
        return has_multiple_operations(responses[0].response_txn)
    return len(responses) > 1


class KvEntryMetadata(NamedTuple):
    """A summary of the key-value store's state after a write batch, sent with its Raft log entry.

    ``leases`` lists the batch's lease changes in order, each as (id, TTL in seconds); a revoked
    lease has ``REVOKED_TTL``. It is None if there were too many to list. ``alarms`` is the complete
    set of alarms if that set changed, otherwise None. ``downgrade_target`` is 0 unless a downgrade
    is in progress.
    """

    revision: int
    compact_revision: int
    finished_compact_revision: int
    leases: tuple[tuple[int, int], ...] | None = ()
    alarms: AlarmSet | None = None
    downgrade_target: int = 0
    auth_version: bytes | None = None  # eight bytes; set only if users or roles changed
    operation_counts: OperationCounts = ZERO_COUNTS


def encode_kv_metadata(metadata: KvEntryMetadata) -> bytes:
    """Serialize the key-value store's metadata for a Raft log entry. The result is at most 1 KiB."""
    listed = metadata.leases or ()
    alarms = sorted(metadata.alarms) if metadata.alarms else ()
    parts = [
        _METADATA_HEADER.pack(
            METADATA_VERSION,
            metadata.revision,
            metadata.compact_revision,
            metadata.finished_compact_revision,
            metadata.downgrade_target,
            len(listed),
            metadata.leases is None,
            _ALARMS_UNCHANGED if metadata.alarms is None else len(alarms),
        ),
        _ACTIVITY.pack(*metadata.operation_counts),
    ]
    if listed or alarms:
        parts += [_LEASE.pack(*lease) for lease in listed]
        parts += [_ALARM.pack(*alarm) for alarm in alarms]
    if metadata.auth_version is not None:
        parts.append(metadata.auth_version)
    return b"".join(parts)


@lru_cache(maxsize=4)  # the same metadata is decoded before and after its entry is applied
def decode_kv_metadata(data: bytes) -> KvEntryMetadata:
    """Parse serialized entry metadata. Raises ValueError for an unknown format version."""
    head = _METADATA_HEADER.unpack_from(data)
    version, revision, compact, finished, downgrade, leases, every_lease, alarms = head
    if version != METADATA_VERSION:
        raise ValueError(f"unsupported entry metadata version {version}")
    middle = _FIXED_BYTES + leases * _LEASE.size
    changed = tuple(_LEASE.iter_unpack(data[_FIXED_BYTES:middle])) if leases else ()
    end = middle + (0 if alarms == _ALARMS_UNCHANGED else alarms * _ALARM.size)
    raised = None if alarms == _ALARMS_UNCHANGED else frozenset(_ALARM.iter_unpack(data[middle:end]))
    listed = None if every_lease else changed
    auth = data[end:] or None
    activity = tuple.__new__(OperationCounts, _ACTIVITY.unpack_from(data, _METADATA_HEADER.size))
    return tuple.__new__(KvEntryMetadata, (revision, compact, finished, listed, raised, downgrade, auth, activity))
