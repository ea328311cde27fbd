"""The access level of every route, and its enforcement on a lagging member."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dqlite_py.etcd.auth.refusals import CredentialRequired, UserEmpty
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.etcd.auth.strangers import MAX_REFUSED_ADDRESSES, REFUSAL_LIFETIME_S, Strangers
from dqlite_py.lib.system.audit import AuditLog
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api import (
    admin,
    auth,
    bearer_tokens,
    cluster,
    concurrency,
    health,
    join,
    kv,
    lease,
    maintenance,
    reflection,
    sql,
    usage,
    watch,
    webhooks,
)
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.routes import Access, CallContext, Route, make_route, routes_by_path

EXPECTED = {
    Access.PUBLIC: {
        "etcdserverpb.Auth/Authenticate",
        "etcdserverpb.Auth/AuthStatus",
        *(f"grpc.health.v1.Health/{name}" for name in ("Check", "Watch")),
        *(f"dqlite.v1.Join/{name}" for name in ("Challenge", "Redeem")),
        "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    },
    Access.DELEGATED: {
        "etcdserverpb.Watch/Watch",
        "etcdserverpb.Lease/LeaseKeepAlive",
        *(f"dqlite.v1.SQL/{name}" for name in ("Query", "Snapshot", "Transact", "HoldTemporary", "Backup", "Changes")),
        "dqlite.v1.SQL/Restore",
        *(f"v3lockpb.Lock/{name}" for name in ("Lock", "Unlock")),
        *(f"v3electionpb.Election/{name}" for name in ("Campaign", "Proclaim", "Leader")),
        *(f"v3electionpb.Election/{name}" for name in ("Observe", "Resign")),
    },
    Access.SERVICE_AUTHORIZES: {
        *(f"etcdserverpb.KV/{name}" for name in ("Range", "RangeStream", "Put", "DeleteRange", "Txn")),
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
        "dqlite.v1.SQL/KeepAlive",
        "dqlite.v1.SQL/ListDatabases",
    },
    Access.ANY_USER: {"etcdserverpb.Cluster/MemberList", "etcdserverpb.Maintenance/Status"},
    Access.USER_LOCAL: {"dqlite.v1.Admin/Describe", "dqlite.v1.Admin/Overview", "dqlite.v1.Usage/ScanUsage"},
    Access.ROOT: {
        "etcdserverpb.KV/Compact",
        "etcdserverpb.Maintenance/MoveLeader",
        "dqlite.v1.Admin/TransferLeadership",
    },
    Access.ROOT_LOCAL: {
        *(f"etcdserverpb.Maintenance/{name}" for name in ("Hash", "HashKV", "Snapshot")),
        "etcdserverpb.Maintenance/Defragment",
        "dqlite.v1.Admin/Check",
        "dqlite.v1.Admin/Checkpoint",
        "dqlite.v1.Admin/Snapshot",
    },
    Access.ROOT_GATE_ONLY: {
        *(f"etcdserverpb.Cluster/Member{name}" for name in ("Add", "Remove", "Update", "Promote")),
        "etcdserverpb.Maintenance/Downgrade",
        *(f"dqlite.v1.SQL/{name}" for name in ("CreateDatabase", "SetQuota", "DropDatabase")),
        *(f"dqlite.v1.BearerTokens/{name}" for name in ("IssueToken", "ListTokens", "RevokeToken")),
        *(f"dqlite.v1.KeyRestore/{name}" for name in ("ReadHistory", "RestoreKeys")),
        *(f"dqlite.v1.Webhooks/{name}" for name in ("SetWebhook", "ResetWebhook", "RemoveWebhook", "ListWebhooks")),
    },
}
ALARM = "/etcdserverpb.Maintenance/Alarm"


def every_route() -> dict[str, Route]:
    some = Mock()
    served = [
        *kv.routes(some, some),
        *kv.restore_routes(some),
        *lease.routes(some, some),
        *cluster.routes(some, some),
        *maintenance.MaintenanceHandlers(some, some, some, some, some, quota_bytes=0).routes(),
        *health.routes(),
        *watch.routes(some),
        *auth.routes(some, some),
        *bearer_tokens.routes(some),
        *usage.routes(some),
        *webhooks.routes(some),
        *join.join_routes(some),
        *admin.AdminHandlers(some, "", some, some, some, some, some).routes(),
        *sql.routes(some, some),
        *concurrency.routes({}),
    ]
    return routes_by_path([*served, *reflection.routes(route.path for route in served)])


def test_each_route_has_the_expected_access_level() -> None:
    levels = {path: route.access for path, route in every_route().items() if path != ALARM}
    assert levels == {f"/{path}": access for access, paths in EXPECTED.items() for path in paths}


def test_every_etcd_method_has_a_route() -> None:
    described = rpc.DESCRIPTOR.services_by_name.items()
    methods = {f"/etcdserverpb.{name}/{one.name}" for name, has in described for one in has.methods}
    assert methods <= every_route().keys()


def test_any_user_may_list_alarms_and_only_root_may_change_them() -> None:
    access: Any = every_route()[ALARM].access
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.GET)) is Access.ANY_USER
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE)) is Access.ROOT
    assert access(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE)) is Access.ROOT


def test_a_route_requires_an_access_level() -> None:
    incomplete: Any = make_route
    with pytest.raises(TypeError, match="access"):
        incomplete("/etcdserverpb.KV/Put", None)


class LaggingAuth:
    """The auth service of a lagging member, whose stale state has authentication enabled."""

    is_auth_disabled = False

    def __init__(self, *, enabled: bool) -> None:
        self.cache = self
        self.audit = AuditLog()
        self.state = self.heard = AuthState(enabled=True)
        self.truth = AuthState(enabled=enabled)

    async def committed_state(self) -> AuthState:
        return self.heard

    async def linearizable_state(self) -> AuthState:
        self.heard = self.truth
        self.is_auth_disabled = not self.truth.enabled
        return self.truth

    state_for_authorizing_change = linearizable_state

    async def identify_caller(self, _metadata: Any, _name: Any) -> None:
        return None

    def known_caller(self, _metadata: Any, _name: Any) -> None:
        return None


@pytest.mark.parametrize("method", ["KV/Put", "Cluster/MemberList", "Cluster/MemberAdd"])
def test_a_lagging_member_allows_anonymous_calls_once_auth_is_disabled(method: str) -> None:
    async def handler(_request: Any, _call: CallContext) -> str:
        return "done"

    def call_route(*, enabled: bool) -> Any:
        path = f"/etcdserverpb.{method}"
        one = make_route(path, handler, every_route()[path].access)
        gate: Any = AccessGate(LaggingAuth(enabled=enabled))  # type: ignore[arg-type]
        return asyncio.run(gate.guard_routes([one])[0].handler(one.request_type(), CallContext({}, None)))

    assert call_route(enabled=False) == "done"
    with pytest.raises(UserEmpty):
        call_route(enabled=True)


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
def test_gate_only_routes_are_denied_on_a_member_unaware_that_auth_is_enabled(method: str) -> None:
    async def handler(_request: Any, _call: CallContext) -> str:
        return "done"

    def call_route(*, enabled: bool) -> Any:
        one = make_route(f"/{method}", handler, every_route()[f"/{method}"].access)
        member = LaggingAuth(enabled=enabled)
        member.is_auth_disabled, member.heard = True, AuthState()
        gate: Any = AccessGate(member)  # type: ignore[arg-type]
        return asyncio.run(gate.guard_routes([one])[0].handler(one.request_type(), CallContext({}, None)))

    assert call_route(enabled=False) == "done"
    with pytest.raises(UserEmpty):
        call_route(enabled=True)


@pytest.mark.parametrize("method", ["KV/Put", "Cluster/MemberList", "Cluster/MemberAdd"])
def test_a_lagging_member_refuses_a_stranger_once_auth_is_disabled(method: str) -> None:
    path = f"/etcdserverpb.{method}"
    one = make_route(path, Mock(), every_route()[path].access)
    gate: Any = AccessGate(LaggingAuth(enabled=False))  # type: ignore[arg-type]
    with pytest.raises(CredentialRequired):
        asyncio.run(gate.guard_routes([one])[0].handler(one.request_type(), CallContext(client_address="10.0.0.9")))


@pytest.mark.parametrize(
    ("address", "certificate_name", "settings", "is_stranger"),
    [
        *((address, None, {}, False) for address in ("127.0.0.1", "127.4.5.6", "::1", "unix", "")),
        *((address, None, {"has_client_ca": True}, True) for address in ("10.0.0.1", "::10", "fe80::1%eth0")),
        ("unknown", None, {}, True),  # it has reset its connection
        ("10.0.0.1", "billing", {"has_client_ca": True}, False),
        ("10.0.0.1", "", {"has_client_ca": True}, False),  # a certificate needs no common name
        ("10.0.0.1", "anybody.example", {}, True),  # a public CA has signed it
        ("10.0.0.1", None, {"allows_anonymous": True}, False),
    ],
)
def test_a_stranger_is_neither_on_loopback_nor_certified(address, certificate_name, settings, is_stranger) -> None:
    assert Strangers(**settings).is_stranger(address, certificate_name) is is_stranger


def test_a_flood_of_strangers_fills_neither_the_log_nor_the_status(caplog: pytest.LogCaptureFixture) -> None:
    clock = Mock(return_value=0.0)
    strangers, addresses = Strangers(now_s=clock), [f"10.0.0.{number}" for number in range(200)]
    for address in addresses * 2:
        strangers.refusal(address)
    assert strangers.recently_refused() == addresses[:MAX_REFUSED_ADDRESSES]
    assert len(caplog.records) == MAX_REFUSED_ADDRESSES
    clock.return_value = REFUSAL_LIFETIME_S
    strangers.refusal("10.0.1.1")
    assert strangers.recently_refused() == ["10.0.1.1"]
