"""Authorization of key-value requests against one state of users and roles.

The leader's writer authorizes a command against the same state on which it executes the command, so
permissions cannot change in between. A read is authorized by the member that serves it, both before
and after reading.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.kv import leases
from dqlite_py.kv.commands import Command, Kind
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import Session

AttachedKeys = Callable[[int], Iterable[bytes]]

# Internal commands of the members, and logging in, which is checked by password instead.
_UNJUDGED = frozenset(
    (
        Kind.LEASE_EXPIRE,
        Kind.LEASE_EXPIRE_PART,
        Kind.COMPACT_STEP,
        Kind.COMPACT_HASH,
        Kind.COMPACT_ROWS,
        Kind.AUTHENTICATE,
        Kind.TOKEN_EXPIRE,
    )
)
# A client's request always has a caller, even an anonymous one. Without a caller, these commands
# are a member's own maintenance.
_UPKEEP = frozenset((Kind.COMPACT, Kind.ALARM, Kind.DEFRAGMENT_STEP, Kind.DOWNGRADE))


def check_command(state: AuthState, session: Session, command: Command) -> None:
    """Raise an AuthRefusal unless the command's caller has permission to execute it.

    ``session`` is used to look up the keys attached to leases. Any command kind without a rule of
    its own requires the root role.
    """
    kind, request, caller = command.kind, command.request, command.caller
    if kind in _UNJUDGED or (kind in _UPKEEP and caller is None):
        return
    attached: AttachedKeys = lambda lease: leases.keys(session, lease)  # noqa: E731
    match kind:
        case Kind.PUT:
            _check_put(state, caller, request, attached)
        case Kind.DELETE_RANGE:
            _check_delete_range(state, caller, request)
        case Kind.TXN:
            check_txn(state, caller, request, attached)
        case Kind.LEASE_GRANT:
            state.require_user(caller)
        case Kind.LEASE_REVOKE:
            state.require_user(caller)
            check_lease_write(state, caller, attached(request.ID))
        case _:
            state.require_root(caller)


def check_range(state: AuthState, caller: Caller | None, request: rpc_pb2.RangeRequest) -> None:
    """Raise an AuthRefusal unless the caller may read the requested key range."""
    state.require_read(caller, request.key, request.range_end)


def check_txn(
    state: AuthState,
    caller: Caller | None,
    request: rpc_pb2.TxnRequest,
    attached: AttachedKeys,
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
                check_range(state, caller, op.request_range)
            case "request_put":
                _check_put(state, caller, op.request_put, attached)
            case "request_delete_range":
                _check_delete_range(state, caller, op.request_delete_range)
            case "request_txn":
                check_txn(state, caller, op.request_txn, attached)


def check_lease_write(state: AuthState, caller: Caller | None, keys: Iterable[bytes]) -> None:
    """Raise an AuthRefusal unless the caller may write all of ``keys``, the keys of a lease."""
    for key in keys:
        state.require_write(caller, key, b"")


def check_lease_read(state: AuthState, caller: Caller | None, keys: Iterable[bytes]) -> None:
    """Raise an AuthRefusal unless the caller may read all of ``keys``, the keys of a lease."""
    for key in keys:
        state.require_read(caller, key, b"")


def nothing_attached(_lease: int) -> Iterable[bytes]:
    """Return no keys: the lease lookup for read-only requests, which cannot name a lease."""
    return ()


def _check_put(
    state: AuthState,
    caller: Caller | None,
    request: rpc_pb2.PutRequest,
    attached: AttachedKeys,
) -> None:
    state.require_write(caller, request.key, b"")
    if request.lease and not state.is_root(caller):
        # Revoking a lease deletes all its keys, so using a lease needs write permission on all of
        # them.
        check_lease_write(state, caller, attached(request.lease))
    if request.prev_kv:
        state.require_read(caller, request.key, b"")


def _check_delete_range(state: AuthState, caller: Caller | None, request: Any) -> None:
    state.require_write(caller, request.key, request.range_end)
    if request.prev_kv:
        state.require_read(caller, request.key, request.range_end)
