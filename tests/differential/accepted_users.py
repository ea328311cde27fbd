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
        name="words of refused upkeep",
        calls=UPKEEP,
        etcd="Answers UNKNOWN, auth: permission denied.",
        ours="PERMISSION_DENIED, etcdserver: permission denied, and so for the other reasons.",
        reason="So does etcd from 3.6 on.",
        covers=_upkeep_in_other_words,
        versions=(OLDER,),
    ),
    Accepted(
        name="which of two reasons to refuse is told",
        calls=tuple(METHODS),
        etcd="Looks at most requests before it looks at who asks.",
        ours="Who asks comes first.",
        reason="Whoever may not ask learns nothing about the request either.",
        covers=_refused_for_two_reasons,
    ),
    Accepted(
        name="calls that need no user in 3.5.1",
        calls=UNCHECKED_BY_3_5,
        etcd=(
            "Serves anybody, with authentication on: leases of other users' keys, "
            "compaction, status, alarms, members, judging a downgrade; of transactions it looks at "
            "puts without prev_kv and without lease, at deletions and at ranges, and not into "
            "nested ones."
        ),
        ours="Refused unless the user may do it.",
        reason="Later versions close these one by one; a call that anybody may make is a hole.",
        covers=_only_ours_is_not_allowed,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="transaction without operations",
        calls=("Txn",),
        etcd="Answers anybody, with authentication on.",
        ours="Answers users.",
        reason="The answer's revision tells how busy the store is.",
        covers=_nothing_done_by_nobody,
        versions=(NEWER,),
    ),
    Accepted(
        name="users while an alarm is raised",
        calls=tuple(METHODS),
        etcd="Does not look at users any more: everybody may do everything.",
        ours="What the user may not do is refused, with an alarm or without.",
        reason="A full disk must not open the store to everybody; fixed in later versions.",
        covers=_unchecked_with_an_alarm,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="AuthStatus without root",
        calls=("AuthStatus",),
        etcd="Tells root only.",
        ours="Anybody may ask.",
        reason="So does etcd from 3.7 on: clients ask it to find out whether to log in.",
        covers=_status_is_told,
        versions=(OLDER,),
    ),
    Accepted(
        name="a token while authentication is off",
        calls=tuple(METHODS),
        etcd="Refuses a token that it does not know, though it asks for none.",
        ours="Not looked at.",
        reason="So does etcd from 3.5.2 on: clients may be configured before it is enabled.",
        covers=_token_of_before,
        apart=True,
        versions=(OLDER,),
    ),
    Accepted(
        name="watch that is not permitted",
        calls=("Watch",),
        etcd=(
            "Answers with the watch id that was asked for, 0 if none was, and says "
            "PermissionDenied whatever the reason."
        ),
        ours="Watch id -1, and the reason itself.",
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
            "Permitted where the user may begin, unless the search among several permissions "
            "misses that one."
        ),
        ours="Permitted where the user may begin.",
        reason="There is nothing in it.",
        covers=_reads_nothing,
    ),
    Accepted(
        name="permissions of the role root",
        calls=("RoleGet",),
        etcd="Tells none that was not granted.",
        ours="Tells that it may read and write everything.",
        reason="So does etcd from 3.6 on.",
        covers=_role_root,
        versions=(OLDER,),
    ),
)
