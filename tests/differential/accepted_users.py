"""The accepted differences that concern users and permissions."""

from __future__ import annotations

from tests.differential.meant import Accepted, Found
from tests.differential.methods import METHODS
from tests.kit.products import NEWER, OLDER

NOT_ALLOWED = (
    "etcdserver: user name is empty",
    "etcdserver: permission denied",
    "etcdserver: invalid auth token",
)
UNCHECKED_BY_3_5 = (
    *("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"),
    *("Compact", "Status", "Alarm", "MemberList", "Txn", "Downgrade"),
)
UPKEEP = ("Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade")


def _ours_is_not_allowed(found: Found) -> bool:
    return any(found.refused(found.ours, text=text) for text in NOT_ALLOWED)


def _only_ours_is_not_allowed(found: Found) -> bool:
    ours_only = not any(found.refused(found.theirs, text=text) for text in NOT_ALLOWED)
    return ours_only and _ours_is_not_allowed(found)


def _refused_for_two_reasons(found: Found) -> bool:
    return _only_ours_is_not_allowed(found) and found.refused(found.theirs)


def _nothing_done_by_nobody(found: Found) -> bool:
    asked = found.step.message
    branches = (asked.get("compare"), asked.get("success"), asked.get("failure"))
    return not any(branches) and _only_ours_is_not_allowed(found)


def _unchecked_with_an_alarm(found: Found) -> bool:
    # etcd did not authorize the caller, but rejected an empty name with the same message.
    denied = found.refused(found.ours, "PERMISSION_DENIED", "etcdserver: permission denied")
    empty = found.refused(found.theirs, text="etcdserver: user name is empty")
    return found.alarm and (_only_ours_is_not_allowed(found) or (denied and empty))


def _status_is_told(found: Found) -> bool:
    return found.refused(found.theirs) and not found.refused(found.ours)


def _token_of_before(found: Found) -> bool:
    if found.step.do == "Watch":
        sides = (found.ours, found.theirs)
        only_theirs = ["PermissionDenied" in str(side) for side in sides] == [False, True]
        return bool(found.step.user) and only_theirs and not found.users
    return bool(
        found.step.user
        and found.refused(found.theirs, text=": invalid auth token")
        and not found.refused(found.ours, "UNAUTHENTICATED")
    )


def _permission_for_nothing(found: Found) -> bool:
    permission = found.step.message.get("perm")
    if permission is None:
        return False
    key, end = permission.get("key", ""), permission.get("range_end", "")
    nothing = key == "" or (end not in ("", "\0") and end <= key)
    return nothing and found.refused(found.ours, text="etcdserver: invalid auth management")


def _reads_nothing(found: Found) -> bool:
    key, end = found.step.message.get("key", ""), found.step.message.get("range_end", "")
    return (
        end not in ("", "\0")
        and end <= key
        and found.refused(found.theirs, "PERMISSION_DENIED")
        and not found.refused(found.ours)
    )


def _role_root(found: Found) -> bool:
    return found.step.message.get("role") == "root" and "perm" not in found.theirs


def _upkeep_in_other_words(found: Found) -> bool:
    if not found.refused(found.theirs, "UNKNOWN", "auth: ") or not found.refused(found.ours):
        return False
    words = str(found.theirs["text"]).removeprefix("auth: ")
    return bool(found.ours["text"] == f"etcdserver: {words}")


def _watch_denied(found: Found) -> bool:
    """Return whether both servers denied the watch; etcd uses the requested watch ID."""
    return all("PermissionDenied" in str(side) for side in (found.ours, found.theirs)) or (
        "Unauthenticated" in str(found.ours) and "PermissionDenied" in str(found.theirs)
    )


ACCEPTED_OF_USERS: tuple[Accepted, ...] = (
    Accepted(
        name="errors of denied maintenance calls",
        calls=UPKEEP,
        etcd="Returns UNKNOWN, auth: permission denied.",
        ours=(
            "PERMISSION_DENIED, etcdserver: permission denied, and likewise for the other auth "
            "errors."
        ),
        reason="So does etcd from 3.6 on.",
        covers=_upkeep_in_other_words,
        versions=(OLDER,),
    ),
    Accepted(
        name="which of two errors is reported",
        calls=tuple(METHODS),
        etcd="Validates most requests before it authorizes the caller.",
        ours="Authorizes the caller first.",
        reason="An unauthorized caller learns nothing about the request.",
        covers=_refused_for_two_reasons,
    ),
    Accepted(
        name="calls that need no user in 3.5.1",
        calls=UNCHECKED_BY_3_5,
        etcd=(
            "Serves any client even with authentication enabled: leases of other users' keys, "
            "compaction, status, alarms, members and downgrade validation. In a transaction it "
            "authorizes deletions, ranges and puts, but not a put's prev_kv or lease, and not "
            "nested transactions."
        ),
        ours="Rejects the call unless the user has the permission.",
        reason=(
            "Later versions fix these one by one, because an unauthorized call is a security hole."
        ),
        covers=_only_ours_is_not_allowed,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="transaction without operations",
        calls=("Txn",),
        etcd="Serves any client even with authentication enabled.",
        ours="Serves only authenticated users.",
        reason="The revision in the response reveals how busy the store is.",
        covers=_nothing_done_by_nobody,
        versions=(NEWER,),
    ),
    Accepted(
        name="users while an alarm is raised",
        calls=tuple(METHODS),
        etcd="Skips authorization, so any client may do anything.",
        ours="Enforces permissions with or without an alarm.",
        reason="A full disk must not open the store to every client. Later versions fix this.",
        covers=_unchecked_with_an_alarm,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="AuthStatus without root",
        calls=("AuthStatus",),
        etcd="Responds only to root.",
        ours="Responds to any client.",
        reason="So does etcd from 3.7 on: clients call it to find out whether to log in.",
        covers=_status_is_told,
        versions=(OLDER,),
    ),
    Accepted(
        name="a token while authentication is off",
        calls=tuple(METHODS),
        etcd="Rejects an unknown token, although it requires none.",
        ours="Ignores the token.",
        reason="So does etcd from 3.5.2 on: clients may be configured before it is enabled.",
        covers=_token_of_before,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="watch that is not permitted",
        calls=("Watch",),
        etcd=(
            "Responds with the requested watch ID, or 0 if there is none, and reports "
            "PermissionDenied for any reason."
        ),
        ours="Responds with watch ID -1 and the actual reason.",
        reason="So does etcd from 3.5.5 on: 0 may be the id of another watcher of the stream.",
        covers=_watch_denied,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="permission for no keys",
        calls=("RoleGrantPermission",),
        etcd="Grants a permission whose key is empty or whose end is not after its key.",
        ours="INVALID_ARGUMENT, etcdserver: invalid auth management.",
        reason="So does etcd from 3.5.5 on.",
        covers=_permission_for_nothing,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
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
    Accepted(
        name="permissions of the role root",
        calls=("RoleGet",),
        etcd="Returns only explicitly granted permissions.",
        ours="Returns read and write permission for all keys.",
        reason="So does etcd from 3.6 on.",
        covers=_role_root,
        versions=(OLDER,),
    ),
)
