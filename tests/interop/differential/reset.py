"""Reset of both servers to the same state: an empty store, compacted at the same revision."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from tests.interop.differential.methods import METHODS, METHODS_BY_SERVICE
from tests.interop.differential.side import ObservedState, Side
from tests.interop.differential.watches import FENCE

T = TypeVar("T")

NOT_ENABLED = "etcdserver: authentication is not enabled"
PASSWORDS = ("one", "two", "")
MAX_FILL_REVISIONS = 2_000
FILL_KEY = b"~filling"
LEASE_CREATING_CALLS = frozenset({"LeaseGrant", "Lock", "Campaign", "Proclaim", "Resign"})


class ResetFailed(Exception):
    """A server cannot be reset, so it must be replaced."""


def reset_servers(sides: Sequence[Side], touched: frozenset[str] = frozenset(METHODS)) -> None:
    """Empty both servers and reset their observed state. Raises ``ResetFailed``.

    ``touched`` has the calls that were made since the last reset.
    """
    _each(sides, lambda side: _empty(side, touched))
    newest = _each(sides, _emptied)
    if len(set(newest)) > 1:
        _each(sides, lambda side: _fill(side, max(newest)))
    _each(sides, _begin)


def _each(sides: Sequence[Side], act: Callable[[Side], T]) -> list[T]:
    def one(side: Side) -> T:
        try:
            return act(side)
        except RpcFailed as refused:
            raise ResetFailed(f"{side.name}: {refused}") from refused

    with ThreadPoolExecutor(len(sides)) as pool:
        return list(pool.map(one, sides))


def _empty(side: Side, touched: frozenset[str]) -> None:
    if touched & METHODS_BY_SERVICE["Auth"]:
        _clear_users(side)
    if "Alarm" in touched:
        _clear_alarms(side)
    if touched & LEASE_CREATING_CALLS:
        _clear_leases(side)
    if "Downgrade" in touched:
        with suppress(RpcFailed):  # 3.5.1 rejects it if no downgrade is in progress
            side.call("Downgrade", rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL))


def _emptied(side: Side) -> int:
    request = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0")
    return int(side.call("DeleteRange", request).header.revision)


def _put_and_compact(side: Side, puts: int) -> int:
    revision = max(side.call("Put", rpc.PutRequest(key=FENCE)).header.revision for _ in range(puts))
    side.call("Compact", rpc.CompactionRequest(revision=revision, physical=True))
    return int(revision)


def _begin(side: Side) -> None:
    # A server keeps the hash of the history that it compacts, which has the previous sequence's lease IDs.
    # The second compaction moves that hash beyond "now-2", the earliest revision that a sequence derives.
    _put_and_compact(side, 1)
    base = _put_and_compact(side, 3)
    side.observed = ObservedState(base=base, now=base, member_id=side.observed.member_id)
    if not side.observed.member_id:
        side.refresh_leader()
    with suppress(RpcFailed):
        answer = side.call("AuthStatus", rpc.AuthStatusRequest())
        side.observed.auth_revision = answer.authRevision


def _fill(side: Side, newest: int) -> None:
    """Advance the store to revision ``newest + 2``, and leave it empty."""
    missing = newest - side.revision()
    if missing > MAX_FILL_REVISIONS:
        raise ResetFailed(f"{side.name} is {missing} revisions behind")
    for _ in range(missing + 1):
        side.call("Put", rpc.PutRequest(key=FILL_KEY))
    _emptied(side)


def _clear_alarms(side: Side) -> None:
    found = side.call("Alarm", rpc.AlarmRequest())
    for alarm in found.alarms:
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
        side.call("Alarm", request)


def _clear_leases(side: Side) -> None:
    side.revision(0)  # the list is served from local state
    for lease in side.call("LeaseLeases", rpc.LeaseLeasesRequest()).leases:
        with suppress(RpcFailed):  # it may have expired
            side.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease.ID))


def root_token(side: Side) -> str:
    """Return a token of the user root, or an empty string if authentication is disabled.

    Raises ``ResetFailed`` if none of the known passwords works.
    """
    for password in PASSWORDS:
        request = rpc.AuthenticateRequest(name="root", password=password)
        try:
            return str(side.call("Authenticate", request).token)
        except RpcFailed as refused:
            if refused.text == NOT_ENABLED:
                return ""
    raise ResetFailed(f"{side.name}: root's password is not known")


def _clear_users(side: Side) -> None:
    # Do this first: during an alarm, 3.5.1 skips authorization, but still tracks users.
    token = root_token(side)
    if token:
        side.call("AuthDisable", rpc.AuthDisableRequest(), token=token)
    for user in side.call("UserList", rpc.AuthUserListRequest()).users:
        side.call("UserDelete", rpc.AuthUserDeleteRequest(name=user))
    for role in side.call("RoleList", rpc.AuthRoleListRequest()).roles:
        side.call("RoleDelete", rpc.AuthRoleDeleteRequest(role=role))
