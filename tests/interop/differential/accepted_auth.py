"""The accepted differences that concern users and permissions."""

from __future__ import annotations

from harness.products import NEWER_ETCD, OLDER_ETCD
from tests.interop.differential.accepted_types import AcceptedDifference, Mismatch
from tests.interop.differential.methods import METHODS

NOT_ALLOWED = ("etcdserver: user name is empty", "etcdserver: permission denied", "etcdserver: invalid auth token")
UNCHECKED_BY_3_5 = (
    *("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"),
    *("Compact", "Status", "Alarm", "MemberList", "Txn", "Downgrade"),
)
MAINTENANCE_CALLS = ("Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade")


def _ours_is_not_allowed(mismatch: Mismatch) -> bool:
    return any(mismatch.is_error(mismatch.ours, text=text) for text in NOT_ALLOWED)


def _only_ours_is_not_allowed(mismatch: Mismatch) -> bool:
    ours_only = not any(mismatch.is_error(mismatch.theirs, text=text) for text in NOT_ALLOWED)
    return ours_only and _ours_is_not_allowed(mismatch)


def _refused_for_two_reasons(mismatch: Mismatch) -> bool:
    return _only_ours_is_not_allowed(mismatch) and mismatch.is_error(mismatch.theirs)


def _is_anonymous_empty_txn(mismatch: Mismatch) -> bool:
    request = mismatch.step.message
    branches = (request.get("compare"), request.get("success"), request.get("failure"))
    return not any(branches) and _only_ours_is_not_allowed(mismatch)


def _unchecked_with_an_alarm(mismatch: Mismatch) -> bool:
    # etcd did not authorize the caller, but rejected an empty name with the same message.
    denied = mismatch.is_error(mismatch.ours, "PERMISSION_DENIED", "etcdserver: permission denied")
    empty = mismatch.is_error(mismatch.theirs, text="etcdserver: user name is empty")
    return mismatch.has_alarm and (_only_ours_is_not_allowed(mismatch) or (denied and empty))


def _only_etcd_rejects(mismatch: Mismatch) -> bool:
    return mismatch.is_error(mismatch.theirs) and not mismatch.is_error(mismatch.ours)


def _has_stale_token(mismatch: Mismatch) -> bool:
    if mismatch.step.do == "Watch":
        sides = (mismatch.ours, mismatch.theirs)
        only_theirs = ["PermissionDenied" in str(side) for side in sides] == [False, True]
        return bool(mismatch.step.user) and only_theirs and not mismatch.is_auth_enabled
    return bool(
        mismatch.step.user
        and mismatch.is_error(mismatch.theirs, text=": invalid auth token")
        and not mismatch.is_error(mismatch.ours, "UNAUTHENTICATED")
    )


def _grants_empty_range(mismatch: Mismatch) -> bool:
    permission = mismatch.step.message.get("perm")
    if permission is None:
        return False
    key, end = permission.get("key", ""), permission.get("range_end", "")
    nothing = key == "" or (end not in ("", "\0") and end <= key)
    return nothing and mismatch.is_error(mismatch.ours, text="etcdserver: invalid auth management")


def _reads_nothing(mismatch: Mismatch) -> bool:
    key, end = mismatch.step.message.get("key", ""), mismatch.step.message.get("range_end", "")
    return (
        end not in ("", "\0")
        and end <= key
        and mismatch.is_error(mismatch.theirs, "PERMISSION_DENIED")
        and not mismatch.is_error(mismatch.ours)
    )


def _role_root(mismatch: Mismatch) -> bool:
    return mismatch.step.message.get("role") == "root" and "perm" not in mismatch.theirs


def _differs_in_maintenance_error(mismatch: Mismatch) -> bool:
    if not mismatch.is_error(mismatch.theirs, "UNKNOWN", "auth: ") or not mismatch.is_error(mismatch.ours):
        return False
    words = str(mismatch.theirs["text"]).removeprefix("auth: ")
    return bool(mismatch.ours["text"] == f"etcdserver: {words}")


def _watch_denied(mismatch: Mismatch) -> bool:
    """Return whether both servers denied the watch; etcd uses the requested watch ID."""
    return all("PermissionDenied" in str(side) for side in (mismatch.ours, mismatch.theirs)) or (
        "Unauthenticated" in str(mismatch.ours) and "PermissionDenied" in str(mismatch.theirs)
    )


ACCEPTED_AUTH: tuple[AcceptedDifference, ...] = (
    AcceptedDifference(
        name="errors of denied maintenance calls",
        calls=MAINTENANCE_CALLS,
        etcd="Returns UNKNOWN, auth: permission denied.",
        ours=("PERMISSION_DENIED, etcdserver: permission denied, and likewise for the other auth errors."),
        reason="So does etcd from 3.6 on.",
        covers=_differs_in_maintenance_error,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="which of two errors is reported",
        calls=tuple(METHODS),
        etcd="Validates most requests before it authorizes the caller.",
        ours="Authorizes the caller first.",
        reason="An unauthorized caller learns nothing about the request.",
        covers=_refused_for_two_reasons,
    ),
    AcceptedDifference(
        name="calls that need no user in 3.5.1",
        calls=UNCHECKED_BY_3_5,
        etcd=(
            "Serves any client even with authentication enabled: leases of other users' keys, "
            "compaction, status, alarms, members and downgrade validation. In a transaction it "
            "authorizes deletions, ranges and puts, but not a put's prev_kv or lease, and not "
            "nested transactions."
        ),
        ours="Rejects the call unless the user has the permission.",
        reason=("Later versions fix these one by one, because an unauthorized call is a security hole."),
        covers=_only_ours_is_not_allowed,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="transaction without operations",
        calls=("Txn",),
        etcd="Serves any client even with authentication enabled.",
        ours="Serves only authenticated users.",
        reason="The revision in the response reveals how busy the store is.",
        covers=_is_anonymous_empty_txn,
        versions=(NEWER_ETCD,),
    ),
    AcceptedDifference(
        name="users while an alarm is raised",
        calls=tuple(METHODS),
        etcd="Skips authorization, so any client may do anything.",
        ours="Enforces permissions with or without an alarm.",
        reason="A full disk must not open the store to every client. Later versions fix this.",
        covers=_unchecked_with_an_alarm,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="AuthStatus without root",
        calls=("AuthStatus",),
        etcd="Responds only to root.",
        ours="Responds to any client.",
        reason="So does etcd from 3.7 on: clients call it to find out whether to log in.",
        covers=_only_etcd_rejects,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="a token while authentication is off",
        calls=tuple(METHODS),
        etcd="Rejects an unknown token, although it requires none.",
        ours="Ignores the token.",
        reason="So does etcd from 3.5.2 on: clients may be configured before it is enabled.",
        covers=_has_stale_token,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="watch that is not permitted",
        calls=("Watch",),
        etcd=(
            "Responds with the requested watch ID, or 0 if there is none, and reports PermissionDenied for any reason."
        ),
        ours="Responds with watch ID -1 and the actual reason.",
        reason="So does etcd from 3.5.5 on: 0 may be the id of another watcher of the stream.",
        covers=_watch_denied,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="permission for no keys",
        calls=("RoleGrantPermission",),
        etcd="Grants a permission whose key is empty or whose end is not after its key.",
        ours="INVALID_ARGUMENT, etcdserver: invalid auth management.",
        reason="So does etcd from 3.5.5 on.",
        covers=_grants_empty_range,
        diverges=True,
        versions=(OLDER_ETCD,),
    ),
    AcceptedDifference(
        name="range without keys",
        calls=("Range", "RangeStream", "DeleteRange"),
        etcd=(
            "Permits it if the user may access the start key, unless its search among several "
            "permissions misses that one."
        ),
        ours="Permits it if the user may access the start key.",
        reason="The range is empty.",
        covers=_reads_nothing,
    ),
    AcceptedDifference(
        name="permissions of the role root",
        calls=("RoleGet",),
        etcd="Returns only explicitly granted permissions.",
        ours="Returns read and write permission for all keys.",
        reason="So does etcd from 3.6 on.",
        covers=_role_root,
        versions=(OLDER_ETCD,),
    ),
)
