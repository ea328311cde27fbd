"""Permission checks for key-value requests.

The leader checks a write immediately before it executes the write, on the same thread, so
permissions cannot change in between. A read is checked by the member that serves it, both before
and after reading.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from dqlite_py.etcd.auth.state import SQL_KEY_PREFIX, AuthState, Caller
from dqlite_py.etcd.kv import leases
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import SqlConnection

LeaseKeysLookup = Callable[[int], Iterable[bytes]]

# Internal commands of the members, and logging in, which is checked by password instead.
_UNCHECKED_KINDS = frozenset(
    (
        KvCommandKind.LEASE_EXPIRE,
        KvCommandKind.LEASE_EXPIRE_PART,
        KvCommandKind.COMPACT_STEP,
        KvCommandKind.COMPACT_HASH,
        KvCommandKind.COMPACT_ROWS,
        KvCommandKind.AUTHENTICATE,
        KvCommandKind.TOKEN_EXPIRE,
        KvCommandKind.RAISE_REVISION,
    )
)
# A client's request always has a caller, even an anonymous one. Without a caller, these commands
# are a member's own maintenance.
_MAINTENANCE_KINDS = frozenset(
    (
        KvCommandKind.COMPACT,
        KvCommandKind.ALARM,
        KvCommandKind.DEFRAGMENT_STEP,
        KvCommandKind.DOWNGRADE,
        KvCommandKind.WEBHOOK_UPDATE,
    )
)


def authorize_command(state: AuthState, session: SqlConnection, command: KvCommand) -> None:
    """Raise an AuthRefusal unless the command's caller has permission to execute it.

    ``session`` is used to look up the keys attached to leases. Any command kind without a rule of
    its own requires the root role.
    """
    kind, request, caller = command.kind, command.request, command.caller
    if kind in _UNCHECKED_KINDS or (kind in _MAINTENANCE_KINDS and caller is None):
        return
    attached: LeaseKeysLookup = partial(leases.iterate_keys_of_lease, session)
    match kind:
        case KvCommandKind.PUT:
            _authorize_put(state, caller, request, attached)
        case KvCommandKind.DELETE_RANGE:
            _authorize_delete_range(state, caller, request)
        case KvCommandKind.TXN:
            authorize_txn(state, caller, request, attached)
        case KvCommandKind.LEASE_GRANT:
            state.require_user(caller)
        case KvCommandKind.LEASE_REVOKE:
            state.require_user(caller)
            if not state.is_root_or_auth_disabled(caller):
                authorize_write_of_lease_keys(state, caller, attached(request.ID))
        case _:
            state.require_root(caller)


def authorize_range(state: AuthState, caller: Caller | None, request: rpc_pb2.RangeRequest) -> None:
    """Raise an AuthRefusal unless the caller may read the requested key range."""
    state.require_read(caller, request.key, request.range_end)


def authorize_txn(
    state: AuthState, caller: Caller | None, request: rpc_pb2.TxnRequest, attached: LeaseKeysLookup
) -> None:
    """Raise an AuthRefusal unless every compare and every operation of both branches is permitted.

    The branch that is not taken is checked too (etcd behaviour). Otherwise a refusal would leak the
    result of the compares.
    """
    if not request.compare and not request.success and not request.failure:
        state.require_user(caller)
    for compare in request.compare:
        state.require_read(caller, compare.key, compare.range_end)
    for op in (*request.success, *request.failure):
        match op.WhichOneof("request"):
            case "request_range":
                authorize_range(state, caller, op.request_range)
            case "request_put":
                _authorize_put(state, caller, op.request_put, attached)
            case "request_delete_range":
                _authorize_delete_range(state, caller, op.request_delete_range)
            case "request_txn":
                authorize_txn(state, caller, op.request_txn, attached)


def authorize_write_of_lease_keys(state: AuthState, caller: Caller | None, keys: Iterable[bytes]) -> None:
    """Raise an AuthRefusal unless the caller may write all of ``keys``, the keys of a lease."""
    for key in keys:
        state.require_write(caller, key, b"")


def authorize_read_of_lease_keys(state: AuthState, caller: Caller | None, keys: Iterable[bytes]) -> None:
    """Raise an AuthRefusal unless the caller may read all of ``keys``, the keys of a lease."""
    for key in keys:
        state.require_read(caller, key, b"")


def empty_lease_key_lookup(_lease: int) -> Iterable[bytes]:
    """Return an empty list, as a stand-in for the function that looks up a lease's keys.

    The permission check for a transaction takes such a lookup function. Read-only transactions
    never refer to a lease, so they pass this stand-in.
    """
    return ()


def _authorize_put(
    state: AuthState, caller: Caller | None, request: rpc_pb2.PutRequest, attached: LeaseKeysLookup
) -> None:
    state.require_write(caller, request.key, b"")
    if request.key.startswith(SQL_KEY_PREFIX):
        # A permission on such a key is meant for an SQL database. If it also allowed puts, a tenant
        # could fill the keyspace, which its database's quota does not cover.
        state.require_root(caller)
    if request.lease and not state.is_root_or_auth_disabled(caller):
        # Revoking a lease deletes all its keys, so using a lease needs write permission on all of
        # them.
        authorize_write_of_lease_keys(state, caller, attached(request.lease))
    if request.prev_kv:
        state.require_read(caller, request.key, b"")


def _authorize_delete_range(state: AuthState, caller: Caller | None, request: Any) -> None:
    state.require_write(caller, request.key, request.range_end)
    if request.prev_kv:
        state.require_read(caller, request.key, request.range_end)
