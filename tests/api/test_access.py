"""Who may make which call."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dqlite_py.api import (
    admin,
    auth,
    cluster,
    concurrency,
    dqlite_v1,
    health,
    kv,
    lease,
    maintenance,
    reflection,
    sql,
    watch,
)
from dqlite_py.api.gate import Gate
from dqlite_py.api.routes import Access, Call, Route, route, table
from dqlite_py.auth.refusals import UserEmpty
from dqlite_py.auth.state import AuthState
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.system.audit import AuditLog

EXPECTED = {
    Access.ANYBODY: {
        "etcdserverpb.Auth/Authenticate",
        "etcdserverpb.Auth/AuthStatus",
        "etcdserverpb.Watch/Watch",
        "etcdserverpb.Lease/LeaseKeepAlive",
        *(f"grpc.health.v1.Health/{name}" for name in ("Check", "Watch")),
        *(f"dqlite.v1.Join/{name}" for name in ("Challenge", "Redeem")),
        *(f"dqlite.v1.SQL/{name}" for name in ("Query", "Transact", "Backup", "Changes")),
        "dqlite.v1.SQL/Restore",
        *(f"v3lockpb.Lock/{name}" for name in ("Lock", "Unlock")),
        *(f"v3electionpb.Election/{name}" for name in ("Campaign", "Proclaim", "Leader")),
        *(f"v3electionpb.Election/{name}" for name in ("Observe", "Resign")),
        "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    },
    Access.JUDGED: {
        *(
            f"etcdserverpb.KV/{name}"
            for name in ("Range", "RangeStream", "Put", "DeleteRange", "Txn")
        ),
        *(f"etcdserverpb.Lease/Lease{name}" for name in ("Grant", "Revoke")),
        *(f"etcdserverpb.Lease/Lease{name}" for name in ("TimeToLive", "Leases")),
        *(f"etcdserverpb.Auth/User{name}" for name in ("Add", "Get", "List", "Delete")),
        *(f"etcdserverpb.Auth/User{name}" for name in ("ChangePassword", "GrantRole")),
        "etcdserverpb.Auth/UserRevokeRole",
        *(f"etcdserverpb.Auth/Role{name}" for name in ("Add", "Get", "List", "Delete")),
        *(f"etcdserverpb.Auth/Role{name}" for name in ("GrantPermission", "RevokePermission")),
        "etcdserverpb.Auth/AuthEnable",
        "etcdserverpb.Auth/AuthDisable",
        "dqlite.v1.SQL/Execute",
        "dqlite.v1.SQL/Read",
        "dqlite.v1.SQL/Interrupt",
        "dqlite.v1.SQL/ListDatabases",
    },
    Access.USER: {"etcdserverpb.Cluster/MemberList", "etcdserverpb.Maintenance/Status"},
    Access.USER_HERE: {"dqlite.v1.Admin/Describe", "dqlite.v1.Admin/Overview"},
    Access.ROOT: {"etcdserverpb.KV/Compact", "etcdserverpb.Maintenance/MoveLeader"},
    Access.ROOT_HERE: {
        *(f"etcdserverpb.Maintenance/{name}" for name in ("Hash", "HashKV", "Snapshot")),
        "etcdserverpb.Maintenance/Defragment",
        "dqlite.v1.Admin/Check",
        "dqlite.v1.Admin/Snapshot",
    },
    Access.ROOT_UNJUDGED: {
        *(f"etcdserverpb.Cluster/Member{name}" for name in ("Add", "Remove", "Update", "Promote")),
        "etcdserverpb.Maintenance/Downgrade",
        *(f"dqlite.v1.SQL/{name}" for name in ("CreateDatabase", "SetQuota", "DropDatabase")),
    },
}
ALARM = "/etcdserverpb.Maintenance/Alarm"


def every_route() -> dict[str, Route]:
    some = Mock()
    served = [
        *kv.routes(some, some),
        *lease.routes(some, some),
        *cluster.routes(some, some),
        *maintenance.routes(some, some, some, some, some, quota_bytes=0),
        *health.routes(),
        *watch.routes(some),
        *auth.routes(some, some),
        *dqlite_v1.join_routes(some),
        *admin.AdminHandlers(some, "", some, some, some, some).routes(),
        *sql.routes(some, some),
        *concurrency.routes({}),
    ]
    return table([*served, *reflection.routes(route.path for route in served)])


def test_each_call_is_open_to_whom_it_should_be() -> None:
    found = {path: route.access for path, route in every_route().items() if path != ALARM}
    assert found == {f"/{path}": access for access, paths in EXPECTED.items() for path in paths}


def test_every_method_of_etcd_is_among_them() -> None:
    described = rpc.DESCRIPTOR.services_by_name.items()
    methods = {f"/etcdserverpb.{name}/{one.name}" for name, has in described for one in has.methods}
    assert methods <= every_route().keys()


def test_alarms_are_for_any_user_to_see_and_for_root_to_change() -> None:
    access: Any = every_route()[ALARM].access
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.GET)) is Access.USER
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE)) is Access.ROOT
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE)) is Access.ROOT


def test_a_call_of_which_nobody_says_who_may_make_it_can_not_be_served() -> None:
    incomplete: Any = route
    with pytest.raises(TypeError, match="access"):
        incomplete("/etcdserverpb.KV/Put", None)


class Lagging:
    """What a member knows of users that has not heard the latest: here they are switched on."""

    is_off = False

    def __init__(self, *, enabled: bool) -> None:
        self.book = self
        self.audit = AuditLog()
        self.state = self.heard = AuthState(enabled=True)
        self.truth = AuthState(enabled=enabled)

    async def known(self) -> AuthState:
        return self.heard

    async def newest(self) -> AuthState:
        self.heard = self.truth
        self.is_off = not self.truth.enabled
        return self.truth

    before_change = newest

    async def caller(self, _metadata: Any, _name: Any) -> None:
        return None


@pytest.mark.parametrize("method", ["KV/Put", "Cluster/MemberList", "Cluster/MemberAdd"])
def test_nobody_is_refused_for_users_that_are_switched_off_already(method: str) -> None:
    async def handler(_request: Any, _call: Call) -> str:
        return "done"

    def asked(*, enabled: bool) -> Any:
        path = f"/etcdserverpb.{method}"
        one = route(path, handler, every_route()[path].access)
        gate: Any = Gate(Lagging(enabled=enabled))  # type: ignore[arg-type]
        return asyncio.run(gate.guard([one])[0].handler(one.request_type(), Call({}, None)))

    assert asked(enabled=False) == "done"
    with pytest.raises(UserEmpty):
        asked(enabled=True)


@pytest.mark.parametrize(
    "method",
    [
        *(f"etcdserverpb.Cluster/Member{name}" for name in ("Add", "Remove", "Update", "Promote")),
        "etcdserverpb.Maintenance/Downgrade",
        "dqlite.v1.SQL/CreateDatabase",
        "dqlite.v1.SQL/SetQuota",
        "dqlite.v1.SQL/DropDatabase",
    ],
)
def test_what_nobody_judges_later_is_not_open_where_users_are_not_known_to_be_on(
    method: str,
) -> None:
    async def handler(_request: Any, _call: Call) -> str:
        return "done"

    def asked(*, enabled: bool) -> Any:
        one = route(f"/{method}", handler, every_route()[f"/{method}"].access)
        member = Lagging(enabled=enabled)
        member.is_off, member.heard = True, AuthState()
        gate: Any = Gate(member)  # type: ignore[arg-type]
        return asyncio.run(gate.guard([one])[0].handler(one.request_type(), Call({}, None)))

    assert asked(enabled=False) == "done"
    with pytest.raises(UserEmpty):
        asked(enabled=True)
