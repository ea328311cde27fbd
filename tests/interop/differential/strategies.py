"""Hypothesis strategies for sequences of valid and invalid requests, for every call and field.

The fields come from the protobuf descriptors, so none is missed, and their values come from the
tables here. Most requests are valid, because a rejected request changes nothing and reveals little.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from hypothesis import strategies as st

from tests.interop.differential.methods import METHODS, METHODS_BY_SERVICE
from tests.interop.differential.steps import INTEGERS, Step

Strategy = st.SearchStrategy[Any]

BIG = 2**63 - 1
KEYS = st.sampled_from(["a", "b", "a0", "a\0", "b\xff", "c/1", "c/2", "c/3", "\0", "\xff", "~", ""])
ENDS = st.sampled_from(["b", "\0", "c0", "c/3", "a", "\xff", "c/", "\0\0", "", "\xff\xff"])
VALUES = st.sampled_from(["", "x", "y", "\0\xff", "value", {"of": "v", "times": 3000}])
NEAR = ["base", "base+1", "base+2", "base+3", "base+5", "now", "now-1", "now-2"]
REVISIONS = st.sampled_from([*NEAR, *NEAR, "base-1", "now+1", "now+7", 0, 1, -1, BIG, -BIG - 1])
SMALL = st.sampled_from([0, 1, 2, 3, 100, -1, BIG])
LEASES = st.sampled_from([7, 11, 7, 11, "lease0", 0, 99, BIG, -5])
TTLS = st.sampled_from([600, 1000, 86_400, 600, 9_000_000_000, 9_000_000_001, BIG, 5, 0, -1])
USERS = st.sampled_from(["root", "alice", "bob", "root", "alice", "", "b\xf6b"])
ROLES = st.sampled_from(["root", "reader", "writer", "root", "reader", "", "missing"])
PASSWORDS = st.sampled_from(["one", "two", "one", ""])
NAMES = st.sampled_from(["n", "m", "", "n/x"])

BY_FIELD: dict[str, Strategy] = {
    "etcdserverpb.Compare.version": SMALL,
    "etcdserverpb.Compare.range_end": ENDS,
    "etcdserverpb.CompactionRequest.revision": st.sampled_from(["now", "now-1", "base+1", *NEAR]),
    "etcdserverpb.WatchCreateRequest.watch_id": st.sampled_from([0, 0, 1, 2, 5, -3, BIG]),
    "etcdserverpb.WatchCancelRequest.watch_id": st.sampled_from([0, 1, 2, 5, 77, -1]),
    "etcdserverpb.AlarmRequest.memberID": st.sampled_from(["member", "member", 0, 99]),
    # etcd 3.5.1 crashes on a negative sort target or an unknown action.
    "etcdserverpb.AlarmRequest.alarm": st.sampled_from([0, 1, 2]),  # other values crash etcd
    "etcdserverpb.RangeRequest.sort_target": st.sampled_from([0, 1, 2, 3, 4] * 4 + [17]),
    "etcdserverpb.AlarmRequest.action": st.sampled_from([0, 1, 2]),
    "etcdserverpb.MoveLeaderRequest.targetID": st.sampled_from([0, 99, BIG]),
    "etcdserverpb.MemberAddRequest.peerURLs": st.sampled_from(["", "nothing", "http://", "x://a:1"]),
    "etcdserverpb.MemberUpdateRequest.peerURLs": st.sampled_from(["", "nothing", "http://"]),
    "etcdserverpb.DowngradeRequest.version": st.sampled_from(["", "3", "3.4.0", "3.5.0", "a.b.c", "9.9.9"]),
    "etcdserverpb.AuthRoleGetRequest.role": ROLES,
    "etcdserverpb.AuthRoleAddRequest.name": ROLES,
    "etcdserverpb.AuthRoleGrantPermissionRequest.name": ROLES,
    "v3electionpb.LeaderKey.rev": REVISIONS,
}
BY_NAME: dict[str, Strategy] = {
    "key": KEYS,
    "range_end": ENDS,
    "value": VALUES,
    "limit": SMALL,
    "lease": LEASES,
    "ID": LEASES,
    "TTL": TTLS,
    "role": ROLES,
    "user": USERS,
    "password": PASSWORDS,
    "hashedPassword": st.sampled_from(["", "no base64"]),
}
REVISION_FIELDS = {"revision", "start_revision"}
# A request is meaningless without these fields. Other fields are usually omitted.
REQUIRED_FIELDS: dict[str, tuple[str, ...]] = {
    "etcdserverpb.RangeRequest": ("key",),
    "etcdserverpb.PutRequest": ("key", "value"),
    "etcdserverpb.DeleteRangeRequest": ("key",),
    "etcdserverpb.CompactionRequest": ("revision",),
    "etcdserverpb.WatchCreateRequest": ("key",),
    "etcdserverpb.WatchCancelRequest": ("watch_id",),
    "etcdserverpb.LeaseGrantRequest": ("TTL", "ID"),
    "etcdserverpb.LeaseRevokeRequest": ("ID",),
    "etcdserverpb.LeaseKeepAliveRequest": ("ID",),
    "etcdserverpb.LeaseTimeToLiveRequest": ("ID",),
    "etcdserverpb.AlarmRequest": ("action", "memberID", "alarm"),
    "etcdserverpb.AuthUserAddRequest": ("name", "password"),
    "etcdserverpb.AuthenticateRequest": ("name", "password"),
    "etcdserverpb.AuthUserGrantRoleRequest": ("user", "role"),
    "etcdserverpb.AuthUserRevokeRoleRequest": ("name", "role"),
    "etcdserverpb.AuthUserChangePasswordRequest": ("name", "password"),
    "etcdserverpb.AuthUserGetRequest": ("name",),
    "etcdserverpb.AuthUserDeleteRequest": ("name",),
    "etcdserverpb.AuthRoleAddRequest": ("name",),
    "etcdserverpb.AuthRoleGetRequest": ("role",),
    "etcdserverpb.AuthRoleDeleteRequest": ("role",),
    "etcdserverpb.AuthRoleGrantPermissionRequest": ("name", "perm"),
    "etcdserverpb.AuthRoleRevokePermissionRequest": ("role", "key"),
    "authpb.Permission": ("permType", "key"),
    "v3lockpb.LockRequest": ("name", "lease"),
    "v3electionpb.CampaignRequest": ("name", "lease", "value"),
    "v3electionpb.ProclaimRequest": ("leader", "value"),
    "v3electionpb.ResignRequest": ("leader",),
}
MAX_OPERATIONS = 4
MAX_OPTIONAL_FIELDS = 3
DEPTH = 2  # of nested transactions


def value_of(descriptor: FieldDescriptor, depth: int) -> Strategy:
    """Return the strategy for one value of a field."""
    known = BY_FIELD.get(f"{descriptor.containing_type.full_name}.{descriptor.name}")
    if known is None:
        known = BY_NAME.get(descriptor.name)
    if known is not None:
        return known
    if descriptor.name.endswith("_revision") or descriptor.name in REVISION_FIELDS:
        return REVISIONS
    if descriptor.message_type is not None:
        if descriptor.message_type.name == "LeaderKey":
            return st.sampled_from(["won0", "won0", "won1"]) | message(descriptor.message_type, depth)
        return message(descriptor.message_type, depth)
    if descriptor.enum_type is not None:
        numbers = [value.number for value in descriptor.enum_type.values]
        return st.sampled_from([*numbers * 8, 17, -1])
    if descriptor.type == FieldDescriptor.TYPE_BOOL:
        return st.just(True) | st.booleans()
    if descriptor.type == FieldDescriptor.TYPE_STRING:
        return USERS
    if descriptor.type == FieldDescriptor.TYPE_BYTES:
        return NAMES
    assert descriptor.cpp_type in INTEGERS, descriptor.full_name
    return SMALL


@st.composite
def message(draw: st.DrawFn, descriptor: Descriptor, depth: int = DEPTH) -> dict[str, Any]:
    """Draw a message with its required fields, a few optional ones, and one field per oneof."""
    needed = REQUIRED_FIELDS.get(descriptor.full_name, ())
    spec: dict[str, Any] = {}
    chosen = [descriptor.fields_by_name[name] for name in needed]
    chosen += [_one_of(draw, oneof, depth) for oneof in descriptor.oneofs_by_name.values()]
    others = [field.name for field in descriptor.fields if field.name not in needed and field.containing_oneof is None]
    if others:
        names = draw(st.lists(st.sampled_from(others), max_size=MAX_OPTIONAL_FIELDS, unique=True))
        chosen += [descriptor.fields_by_name[name] for name in sorted(names)]
    for field in chosen:
        if field is None:
            continue
        deeper = depth - (descriptor.name == "RequestOp")
        one = value_of(field, deeper)
        if field.is_repeated:
            most = MAX_OPERATIONS if field.message_type is not None else 2
            spec[field.name] = draw(st.lists(one, max_size=most))
        else:
            spec[field.name] = draw(one)
    return spec


def _one_of(draw: st.DrawFn, oneof: Any, depth: int) -> FieldDescriptor | None:
    fields = [field for field in oneof.fields if depth > 0 or field.name != "request_txn"]
    number = draw(st.integers(0, 8 * len(fields)))
    return fields[(number - 1) % len(fields)] if number else None


CALL_WEIGHTS = {
    "Put": 12,
    "Range": 10,
    "Txn": 12,
    "DeleteRange": 5,
    "LeaseGrant": 4,
    "LeaseRevoke": 2,
    "Watch": 5,
    "Compact": 2,
    "HashKV": 2,
    "Lock": 2,
    "Campaign": 2,
}
# Bytes that a faulty or newer client might append to a message.
SUFFIXES = ["", "f8ff0301", "ff", "0a05", "08", "0a0161", "0d00000000", "000000"]
METADATA: list[dict[str, str]] = [{"hasleader": "true"}, {"client-api-version": "3.5"}, {}]


@st.composite
def step(draw: st.DrawFn, calls: list[str], members: int, *, users: bool = False) -> Step:
    """Draw one step: one of ``calls``, sent to one of ``members`` members."""
    do = draw(st.sampled_from(calls))
    fields: dict[str, Any] = {}
    rare = draw(st.integers(0, 60))
    if rare == 60:
        fields["suffix"] = draw(st.sampled_from(SUFFIXES))
    elif rare == 59:
        fields["metadata"] = draw(st.sampled_from(METADATA))
    if do == "Watch":
        fields["stream"] = draw(st.integers(0, 1))
    if users:
        fields["user"] = draw(st.sampled_from(["", "root", "root", "alice", "bob", "?"]))
    at = 0 if do == "MoveLeader" else draw(st.integers(0, members - 1))
    spec = draw(message(METHODS[do].request.DESCRIPTOR))
    return Step(do, spec, at, **fields)


# Two users with passwords, root and alice. alice's role has few permissions.
AUTH_SETUP = (
    Step("UserAdd", {"name": "root", "password": "one"}),
    Step("UserGrantRole", {"user": "root", "role": "root"}),
    Step("UserAdd", {"name": "alice", "password": "one"}),
    Step("RoleAdd", {"name": "reader"}),
    Step("RoleGrantPermission", {"name": "reader", "perm": {"key": "a", "range_end": "c"}}),
    Step("RoleGrantPermission", {"name": "reader", "perm": {"key": "c/1", "permType": 2}}),
    Step("UserGrantRole", {"user": "alice", "role": "reader"}),
    Step("LeaseGrant", {"TTL": 600, "ID": 7}),
    Step("Put", {"key": "a", "value": "x", "lease": 7}),
    Step("AuthEnable"),
    Step("Authenticate", {"name": "root", "password": "one"}),
    Step("Authenticate", {"name": "alice", "password": "one"}),
)
AUTH_CALLS = METHODS_BY_SERVICE["Auth"]


def _grouped(one: Strategy) -> Strategy:
    """Return a strategy that draws steps in groups, so that shrinking can drop many at once."""
    return st.lists(st.lists(one, min_size=1, max_size=12), min_size=1, max_size=8).map(
        lambda found: [one for several in found for one in several]
    )


def _weighted(calls: list[str]) -> list[str]:
    return [name for name in calls for _ in range(CALL_WEIGHTS.get(name, 1))]


def sequences(calls: list[str], members: int) -> st.SearchStrategy[list[Step]]:
    """Return a strategy for sequences of steps. Some first create users and then run as them."""
    anybody = _grouped(step(_weighted(calls), members))
    if "Authenticate" not in calls:
        return anybody
    of_users = [name for name in calls if name in AUTH_CALLS]
    somebody = step(_weighted(calls) + of_users, members, users=True)
    by_users = _grouped(somebody).map(lambda found: [*AUTH_SETUP, *found])
    return anybody | by_users
