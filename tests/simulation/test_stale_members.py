"""Every call is sent to a member that has missed changes, and must not use its stale state.

One member is partitioned, the majority changes the state, and then all requests of a table go to
that member. Each request is chosen so that the old and the new state give different results. No
request may get a definite result during the partition; afterwards each must get that of the new
state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from dqlite_py import errors
from dqlite_py.cluster.join_protocol import (
    JOIN_PROTOCOL_VERSION,
    NONCE_BYTES,
    JoinNonces,
    JoinRequest,
    make_join_prover,
)
from dqlite_py.etcd.auth import refusals
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import admin_pb2, join_pb2, lock_pb2, restore_pb2
from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.pb import webhook_pb2 as webhook
from dqlite_py.sql.webhooks import delivery
from dqlite_py.sql.webhooks.refusals import WebhookNotFound
from dqlite_py.version import CLUSTER_VERSION
from tests.kit.clients.users import add_user, grant, grant_role
from tests.kit.simulation.cluster import CLUSTER_ID, SMALL_LIMITS
from tests.kit.simulation.scenarios import outcome_of, run_scenario
from tests.kit.simulation.served_cluster import ServedCluster, ServedReplica, cluster_token
from tests.simulation.stale_members import PARTITION_S, STALE_MEMBERS, change_auth, cut_off

LIMITS = replace(SMALL_LIMITS, max_learners=8)
OLD_LEASE, NEW_LEASE, LEASE_TTL_S = 11, 12, 600
ATTEMPTS = 5
UNDECIDED = (*(errors.OutcomeUnknown, errors.NoLeader), *(errors.UnhealthyCluster, errors.TransactionEnded))

# Routes that are served from local state on purpose; replica/DESIGN.md gives the reasons.
LOCAL_ROUTES = {
    *("Maintenance/Status", "Maintenance/Hash", "Maintenance/HashKV", "Maintenance/Snapshot", "Usage/ScanUsage"),
    *("Maintenance/Defragment", "Lease/LeaseLeases", "Watch/Watch", "SQL/Interrupt", "SQL/KeepAlive"),
    *("Admin/Check", "Admin/Checkpoint", "Admin/Describe", "Admin/Overview", "Admin/Snapshot", "Join/Challenge"),
    *("Health/Check", "Health/Watch", "ServerReflection/ServerReflectionInfo"),
}


@dataclass(frozen=True)
class Row:
    """A request, and the error or the property of the response that the new state gives."""

    route: str
    request: Any  # or a coroutine function that makes one for each attempt
    expected: type[Exception] | Callable[[Any], Any] = lambda _: True
    token: str = ""

    def accepts(self, outcome: Any) -> bool:
        if isinstance(self.expected, type):
            return isinstance(outcome, self.expected)
        return not isinstance(outcome, Exception) and bool(self.expected(outcome))


# Changes the state through a member of the majority; returns the table for the stale member.
Change = Callable[[ServedReplica, ServedReplica], Awaitable[Sequence[Row]]]
# Builds the old state through the leader.
Scenario = Callable[[ServedReplica], Awaitable[Change]]


def execute(database: str, sql: str, key: str = "") -> pb.ExecuteRequest:
    statements = [pb.Statement(sql=sql)]
    return pb.ExecuteRequest(database=database, statements=statements, idempotency_key=key)


def query(database: str, sql: str = "SELECT 1") -> pb.QueryRequest:
    return pb.QueryRequest(database=database, statement=pb.Statement(sql=sql))


def begin(database: str, key: str = "") -> pb.TransactRequest:
    return pb.TransactRequest(begin=pb.TransactRequest.Begin(database=database, idempotency_key=key))


def restore(database: str) -> pb.RestoreRequest:
    return pb.RestoreRequest(begin=pb.RestoreRequest.Begin(database=database))


def succeeded(response: Any) -> bool:
    return not response.HasField("error")


async def create(member: ServedReplica, *names: str) -> None:
    for name in names:
        await member.call("SQL/CreateDatabase", pb.CreateDatabaseRequest(name=name))


def database_rows(insert, inserted, position):
    missing = errors.DatabaseNotFound
    return [
        Row("SQL/CreateDatabase", pb.CreateDatabaseRequest(name="gone-1")),
        Row("SQL/CreateDatabase", pb.CreateDatabaseRequest(name="gone-2", if_absent=True)),
        Row("SQL/CreateDatabase", pb.CreateDatabaseRequest(name="new"), errors.DatabaseExists),
        Row("SQL/DropDatabase", pb.DropDatabaseRequest(name="new-1")),
        Row("SQL/DropDatabase", pb.DropDatabaseRequest(name="new-2", if_exists=True)),
        Row("SQL/DropDatabase", pb.DropDatabaseRequest(name="gone"), missing),
        Row("SQL/SetQuota", pb.SetQuotaRequest(name="new", quota_bytes=1 << 30)),
        Row("SQL/SetQuota", pb.SetQuotaRequest(name="gone"), missing),
        Row("SQL/Execute", execute("new", "SELECT 1"), succeeded),
        Row("SQL/Execute", execute("gone", "SELECT 1"), missing),
        Row("SQL/Execute", execute("kept", "DELETE FROM later"), succeeded),
        Row("SQL/Execute", insert, lambda got: got.results == inserted.results),
        Row("SQL/Execute", execute("kept", "SELECT 1", "0:insert"), errors.RequestRefused),
        Row("SQL/Execute", execute("etcd", "DROP INDEX added"), succeeded),
        Row("SQL/Execute", execute("etcd", "CREATE INDEX dropped ON kv (trim(key))"), succeeded),
        Row("SQL/Transact", begin("new-3"), lambda got: got.open),
        Row("SQL/Transact", begin("gone"), missing),
        Row("SQL/Transact", begin("kept", "0:insert"), errors.RequestRefused),
        Row("SQL/HoldTemporary", pb.HoldTemporaryRequest(database="new"), lambda got: got.temporary_id),
        Row("SQL/Query", query("new"), succeeded),
        Row("SQL/Query", query("gone"), missing),
        Row("SQL/Snapshot", query("kept", "SELECT * FROM later"), succeeded),
        Row("SQL/Snapshot", query("gone"), missing),
        Row("SQL/Read", query("kept", "SELECT * FROM later"), succeeded),
        Row("SQL/Read", query("gone"), missing),
        Row("SQL/Backup", pb.BackupRequest(database="new"), lambda got: got.data),
        Row("SQL/Backup", pb.BackupRequest(database="gone"), missing),
        Row("SQL/Restore", restore("new-4"), succeeded),
        Row("SQL/Restore", restore("gone"), missing),
        Row("SQL/Changes", pb.ChangesRequest(database="new")),
        Row("SQL/Changes", pb.ChangesRequest(database="new", since=position)),
        Row(
            "SQL/ListDatabases",
            pb.ListDatabasesRequest(),
            lambda got: {one.name for one in got.databases} & {"new", "gone"} == {"new"},
        ),
    ]


async def databases(leader: ServedReplica) -> Change:
    await create(leader, "gone", "gone-1", "gone-2", "kept")
    await leader.call("SQL/Execute", execute("kept", "CREATE TABLE t(a)"))
    await leader.call("SQL/Execute", execute("etcd", "CREATE INDEX dropped ON kv (length(key))"))

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        await create(member, "new", "new-1", "new-2", "new-3", "new-4")
        for name in ("gone", "gone-1", "gone-2"):
            await member.call("SQL/DropDatabase", pb.DropDatabaseRequest(name=name))
        insert = execute("kept", "INSERT INTO t VALUES (random()) RETURNING a", "0:insert")
        inserted = await member.call("SQL/Execute", insert)
        for request in (
            execute("kept", "CREATE TABLE later(a)"),
            execute("etcd", "DROP INDEX dropped"),
            execute("etcd", "CREATE INDEX added ON kv (length(value))"),
            execute("new", "PRAGMA change_log=ON"),
        ):
            assert succeeded(await member.call("SQL/Execute", request))
        position = (await member.call("SQL/Changes", pb.ChangesRequest(database="new"))).position
        return database_rows(insert, inserted, position)

    return change


async def members(leader: ServedReplica) -> Change:
    async def add(member: ServedReplica, host: str) -> int:
        request = rpc.MemberAddRequest(peerURLs=[f"http://{host}:2380"], isLearner=True)
        return int((await member.call("Cluster/MemberAdd", request)).member.ID)

    removed = [await add(leader, host) for host in ("gone", "moved", "joining")]
    gone = removed[0]

    async def change(member: ServedReplica, stale: ServedReplica) -> Sequence[Row]:
        for member_id in removed:
            await member.call("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=member_id))
        new, to_remove = await add(member, "new"), await add(member, "to-remove")
        missing, moved = errors.MemberNotFound, ["http://moved:2380"]
        return [
            Row("Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=["http://gone:2380"])),
            Row("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=to_remove)),
            Row("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=gone), missing),
            Row("Cluster/MemberPromote", rpc.MemberPromoteRequest(ID=new), errors.LearnerNotReady),
            Row("Cluster/MemberUpdate", rpc.MemberUpdateRequest(ID=new, peerURLs=moved)),
            Row("Cluster/MemberUpdate", rpc.MemberUpdateRequest(ID=new), errors.MemberBadUrls),
            Row("Cluster/MemberUpdate", rpc.MemberUpdateRequest(ID=gone), missing),
            Row(
                "Cluster/MemberList",
                rpc.MemberListRequest(linearizable=True),
                lambda got: {one.ID for one in got.members} & {new, gone} == {new},
            ),
            Row("Join/Redeem", partial(redeem, stale, "joining"), lambda got: got.member_id),
        ]

    return change


async def redeem(member: ServedReplica, name: str) -> join_pb2.RedeemRequest:
    """Return a server's join request, with its proof for a challenge from ``member``."""
    token, nonce = cluster_token(), bytes(NONCE_BYTES)
    request = join_pb2.ChallengeRequest(version=JOIN_PROTOCOL_VERSION, token_id=token.id, client_nonce=nonce)
    nonces = JoinNonces(nonce, (await member.call("Join/Challenge", request)).server_nonce)
    # The second peer URL makes it conflict with a learner that has the first, not match it.
    peer_urls = f"http://{name}:2380", f"http://{name}:2381"
    joiner = JoinRequest(name, peer_urls, (f"http://{name}:2379",))
    return join_pb2.RedeemRequest(
        client_nonce=nonces.client,
        server_nonce=nonces.server,
        name=name,
        peer_urls=joiner.peer_urls,
        client_urls=joiner.client_urls,
        proof=make_join_prover(token, CLUSTER_ID, member.number).joiner_request_proof(nonces, joiner),
    )


def put(key: bytes, **fields: Any) -> rpc.PutRequest:
    return rpc.PutRequest(key=key, value=b"v", **fields)


def alarm(action: Any) -> rpc.AlarmRequest:
    return rpc.AlarmRequest(action=action, memberID=9, alarm=rpc.NOSPACE)


async def grant_lease(member: ServedReplica, lease: int) -> None:
    await member.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=LEASE_TTL_S))


async def keys_and_leases(leader: ServedReplica) -> Change:
    await grant_lease(leader, OLD_LEASE)
    await leader.call("KV/Put", put(b"gone", lease=OLD_LEASE))

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        await member.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=OLD_LEASE))
        for lease in (NEW_LEASE, NEW_LEASE + 100):
            await grant_lease(member, lease)
        await member.call("KV/Put", put(b"to-delete"))
        revision = (await member.call("KV/Put", put(b"new"))).header.revision
        absent = rpc.Compare(key=b"new", target=rpc.Compare.VERSION, version=0)
        if_absent = restore_pb2.RestoreKeysRequest(conditions=[{"key": b"new"}])
        renew, time_to_live = rpc.LeaseKeepAliveRequest, rpc.LeaseTimeToLiveRequest
        return [
            Row("KV/Range", rpc.RangeRequest(key=b"new"), lambda got: got.count == 1),
            Row("KV/Range", rpc.RangeRequest(key=b"gone"), lambda got: got.count == 0),
            Row("KeyRestore/ReadHistory", restore_pb2.ReadHistoryRequest(key=b"new"), lambda got: got.versions),
            Row("KeyRestore/RestoreKeys", if_absent, lambda got: got.conflict == b"new"),
            Row("KV/RangeStream", rpc.RangeRequest(key=b"new", revision=revision)),
            Row("KV/Put", put(b"leased", lease=NEW_LEASE)),
            Row("KV/Put", put(b"leased", lease=OLD_LEASE), errors.LeaseNotFound),
            Row("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"to-delete"), lambda r: r.deleted),
            Row("KV/Txn", rpc.TxnRequest(compare=[absent]), lambda got: not got.succeeded),
            Row("KV/Compact", rpc.CompactionRequest(revision=revision)),
            Row("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=NEW_LEASE), errors.LeaseExists),
            Row("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=NEW_LEASE + 100)),
            Row("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=OLD_LEASE), errors.LeaseNotFound),
            Row("Lease/LeaseKeepAlive", renew(ID=NEW_LEASE), lambda got: got.TTL == LEASE_TTL_S),
            Row("Lease/LeaseKeepAlive", renew(ID=OLD_LEASE), lambda got: got.TTL == 0),
            Row("Lease/LeaseTimeToLive", time_to_live(ID=NEW_LEASE), lambda got: got.TTL > 0),
            Row("Lease/LeaseTimeToLive", time_to_live(ID=OLD_LEASE), lambda got: got.TTL == -1),
        ]

    return change


async def maintenance(leader: ServedReplica) -> Change:
    del leader

    async def change(member: ServedReplica, stale: ServedReplica) -> Sequence[Row]:
        actions, downgrades = rpc.AlarmRequest, rpc.DowngradeRequest
        await member.call("Maintenance/Alarm", alarm(actions.ACTIVATE))
        major, minor = CLUSTER_VERSION.split(".")[:2]
        version = f"{major}.{int(minor) - 1}"
        await member.call("Maintenance/Downgrade", downgrades(action=downgrades.ENABLE, version=version))
        rows = [
            Row("Maintenance/Alarm", alarm(actions.GET), lambda got: len(got.alarms) == 1),
            Row("KV/Put", put(b"k"), errors.NoSpace),
            Row("Maintenance/Downgrade", downgrades(version=version), errors.DowngradeInProgress),
        ]
        leader_id = member.replica.leader_id  # a stale member must not report success for its own leader
        transfer = admin_pb2.TransferLeadershipRequest(member_id=leader_id)
        rows.append(Row("Admin/TransferLeadership", transfer, lambda _got: stale.replica.leader_id == leader_id))
        if stale.replica.is_leader:  # a follower refuses the call at once, as in etcd
            to_itself = rpc.MoveLeaderRequest(targetID=stale.number)
            rows.append(Row("Maintenance/MoveLeader", to_itself, errors.NotLeader))
        return rows

    return change


async def locks_and_elections(leader: ServedReplica) -> Change:
    await grant_lease(leader, OLD_LEASE)
    request = election.CampaignRequest(name=b"lost", lease=OLD_LEASE)
    lost = (await leader.call("Election/Campaign", request)).leader

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        await member.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=OLD_LEASE))
        await grant_lease(member, NEW_LEASE)
        won, resigning = [
            await member.call("Election/Campaign", election.CampaignRequest(name=name, lease=NEW_LEASE))
            for name in (b"won", b"resigning")
        ]
        held = await member.call("Lock/Lock", lock_pb2.LockRequest(name=b"held", lease=NEW_LEASE))
        leader_of_won = election.LeaderRequest(name=b"won")
        return [
            Row("Lock/Lock", lock_pb2.LockRequest(name=b"lost", lease=OLD_LEASE), GrpcError),
            Row("Lock/Unlock", lock_pb2.UnlockRequest(key=held.key)),
            Row("Election/Campaign", request, GrpcError),
            Row("Election/Proclaim", election.ProclaimRequest(leader=lost), GrpcError),
            Row("Election/Proclaim", election.ProclaimRequest(leader=won.leader)),
            Row("Election/Resign", election.ResignRequest(leader=resigning.leader)),
            Row("Election/Leader", election.LeaderRequest(name=b"lost"), GrpcError),
            Row("Election/Leader", leader_of_won, lambda got: got.kv.key == won.leader.key),
            Row("Election/Observe", leader_of_won, lambda got: got.kv.key == won.leader.key),
        ]

    return change


async def log_in(member: ServedReplica, name: str, password: str = "old") -> str:
    request = rpc.AuthenticateRequest(name=name, password=password)
    return str((await member.call("Auth/Authenticate", request)).token)


async def enable_auth(member: ServedReplica) -> None:
    await change_auth(member, add_user("root", "old"), grant_role("root", "root"), rpc.AuthEnableRequest())


def user_rows(root, fresh, ended, promoted, demoted):
    login, denied = rpc.AuthenticateRequest, refusals.PermissionDenied
    no_user, no_role = refusals.UserNotFound, refusals.RoleNotFound
    invalid = refusals.InvalidAuthToken
    revoke_role = rpc.AuthUserRevokeRoleRequest(name="gone", role="writer")
    revoke_permission = rpc.AuthRoleRevokePermissionRequest(role="gone", key=b"k")
    new_password = rpc.AuthUserChangePasswordRequest(name="gone", password="new")
    return [
        Row("Auth/Authenticate", login(name="admin", password="old"), refusals.WrongPassword),
        Row("Auth/UserAdd", add_user("new", "new"), refusals.UserAlreadyExists, root),
        Row("Auth/UserGet", rpc.AuthUserGetRequest(name="new"), token=fresh),
        Row("Auth/UserList", rpc.AuthUserListRequest(), lambda got: "new" in got.users, root),
        Row("Auth/UserDelete", rpc.AuthUserDeleteRequest(name="gone"), no_user, root),
        Row("Auth/UserChangePassword", new_password, no_user, root),
        Row("Auth/UserGrantRole", grant_role("demoted", "gone"), no_role, root),
        Row("Auth/UserRevokeRole", revoke_role, no_user, root),
        Row("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="new"), refusals.AuthRefusal, root),
        Row("Auth/RoleGet", rpc.AuthRoleGetRequest(role="gone"), no_role, root),
        Row("Auth/RoleList", rpc.AuthRoleListRequest(), lambda got: "new" in got.roles, root),
        Row("Auth/RoleDelete", rpc.AuthRoleDeleteRequest(role="gone"), no_role, root),
        Row("Auth/RoleGrantPermission", grant("gone", b"k"), no_role, root),
        Row("Auth/RoleRevokePermission", revoke_permission, no_role, root),
        Row("SQL/Execute", execute("app", "SELECT 1"), succeeded, promoted),
        Row("SQL/Execute", execute("app", "SELECT 1"), denied, demoted),
        Row("SQL/Transact", begin("app"), lambda got: got.open, promoted),
        Row("SQL/Query", query("app"), denied, demoted),
        Row("KV/Range", rpc.RangeRequest(key=b"k"), invalid, ended),
        Row("KV/Compact", rpc.CompactionRequest(revision=1), invalid, ended),
        Row("Auth/UserList", rpc.AuthUserListRequest(), invalid, ended),
        Row("Auth/AuthDisable", rpc.AuthDisableRequest(), invalid, ended),
    ]


async def users(leader: ServedReplica) -> Change:
    await create(leader, "app")
    await change_auth(
        leader,
        *(add_user(name, "old") for name in ("admin", "promoted", "demoted", "gone")),
        *(rpc.AuthRoleAddRequest(name=name) for name in ("writer", "gone")),
        grant("writer", b"dqlite/sql/app"),
        grant_role("admin", "root"),
        grant_role("demoted", "writer"),
    )
    await enable_auth(leader)
    root, ended, promoted, demoted = [await log_in(leader, name) for name in ("root", "admin", "promoted", "demoted")]

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        await change_auth(
            member,
            rpc.AuthUserChangePasswordRequest(name="admin", password="new"),
            grant_role("promoted", "writer"),
            rpc.AuthUserRevokeRoleRequest(name="demoted", role="writer"),
            rpc.AuthUserDeleteRequest(name="gone"),
            rpc.AuthRoleDeleteRequest(role="gone"),
            add_user("new", "new"),
            rpc.AuthRoleAddRequest(name="new"),
            token=root,
        )
        fresh = await log_in(member, "new", "new")
        return user_rows(root, fresh, ended, promoted, demoted)

    return change


async def bearer_tokens(leader: ServedReplica) -> Change:
    await create(leader, "app")
    await grant_lease(leader, OLD_LEASE)
    await enable_auth(leader)
    root, issue = await log_in(leader, "root"), bearer.IssueTokenRequest(user="root")
    old = await leader.call("BearerTokens/IssueToken", issue, root)

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        revoke = bearer.RevokeTokenRequest(id=old.info.id)
        await member.call("BearerTokens/RevokeToken", revoke, root)
        new = await member.call("BearerTokens/IssueToken", issue, root)
        requests = {
            "SQL/Execute": execute("app", "SELECT 1"),
            "SQL/Read": query("app"),
            "SQL/ListDatabases": pb.ListDatabasesRequest(),
            "KV/Put": put(b"k"),
            "KV/Range": rpc.RangeRequest(key=b"k"),
            "Lease/LeaseGrant": rpc.LeaseGrantRequest(TTL=LEASE_TTL_S),
            "Lease/LeaseRevoke": rpc.LeaseRevokeRequest(ID=OLD_LEASE),
            "Auth/UserList": rpc.AuthUserListRequest(),
            "BearerTokens/IssueToken": issue,
        }
        return [
            *(Row(route, request, refusals.InvalidAuthToken, old.token) for route, request in requests.items()),
            Row("SQL/Transact", begin("app"), refusals.InvalidAuthToken, old.token),
            # A query that is already waiting ends with PermissionDenied.
            *(Row("SQL/Query", query(name), refusals.AuthRefusal, old.token) for name in ("app", "etcd")),
            Row("SQL/Query", query("app"), succeeded, new.token),
            Row("BearerTokens/RevokeToken", revoke, refusals.BearerTokenNotFound, root),
            Row("BearerTokens/ListTokens", bearer.ListTokensRequest(), lambda got: got.tokens == [new.info], root),
        ]

    return change


@pytest.fixture(autouse=True)
def _webhooks_without_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "HttpSender", lambda _url, _ca: Mock(post=AsyncMock()))


async def set_webhook(member: ServedReplica, name: str) -> Any:
    await create(member, name)
    await member.call("SQL/Execute", execute(name, "PRAGMA change_log=ON"))
    request = webhook.SetWebhookRequest(database=name, url="http://receiver.invalid")
    return request, await member.call("Webhooks/SetWebhook", request)


async def webhooks(leader: ServedReplica) -> Change:
    await set_webhook(leader, "gone")

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        remove = webhook.RemoveWebhookRequest(database="gone")
        await member.call("Webhooks/RemoveWebhook", remove)
        request, response = await set_webhook(member, "new")
        return [
            Row("Webhooks/SetWebhook", request, lambda got: got == response),
            Row("Webhooks/ResetWebhook", webhook.ResetWebhookRequest(database="new")),
            Row("Webhooks/RemoveWebhook", remove, WebhookNotFound),
            Row("Webhooks/ListWebhooks", webhook.ListWebhooksRequest(), lambda got: got.webhooks[0].database == "new"),
        ]

    return change


async def enabling_auth(leader: ServedReplica) -> Change:
    del leader

    async def change(member: ServedReplica, _stale: ServedReplica) -> Sequence[Row]:
        await create(member, "new")
        await enable_auth(member)
        anonymous = refusals.UserEmpty
        return [
            Row("Auth/AuthStatus", rpc.AuthStatusRequest(), lambda got: got.enabled),
            Row("Auth/Authenticate", rpc.AuthenticateRequest(name="root", password="old")),
            Row("Auth/AuthEnable", rpc.AuthEnableRequest(), anonymous),
            Row("SQL/DropDatabase", pb.DropDatabaseRequest(name="new"), anonymous),
            Row("SQL/Execute", execute("new", "SELECT 1"), anonymous),
        ]

    return change


SCENARIOS = (
    *(databases, members, keys_and_leases, maintenance),
    *(locks_and_elections, users, enabling_auth),
    *(bearer_tokens, webhooks),
)


def is_undecided(outcome: Any) -> bool:
    return isinstance(outcome, UNDECIDED) or getattr(outcome, "retry", False)


async def send_until_decided(member: ServedReplica, row: Row) -> Any:
    """Retry a request, as a client does, until it has a definite result."""
    for _ in range(ATTEMPTS):
        request = await row.request() if callable(row.request) else row.request
        outcome = await outcome_of(member.call(row.route, request, row.token))
        if not is_undecided(outcome):
            break
        await asyncio.sleep(PARTITION_S)
    return outcome


async def wrong_results(cluster: ServedCluster, stale: Any, rows: Sequence[Row]) -> list[str]:
    """Send all rows to the stale member and heal the partition; describe each wrong result."""
    calls = [asyncio.ensure_future(send_until_decided(stale, row)) for row in rows]
    await asyncio.sleep(PARTITION_S)
    early = [call.done() for call in calls]
    for member in cluster.members:
        member.release_role()
    cluster.network.heal()
    outcomes = await asyncio.gather(*calls)
    return [
        " ".join(f"{row.route}({row.request}): {outcome!r}{' (partitioned)' * was_early}".split())
        for row, outcome, was_early in zip(rows, outcomes, early, strict=True)
        if was_early or not row.accepts(outcome)
    ]


def run(folder: Path, scenario: Scenario, role: str, seed: int, older: str = "") -> None:
    """Run a scenario. The ``older`` member, "leader" or "follower", rechecks no refusals."""

    async def scene(cluster: Any) -> None:
        deposed = cluster.leader
        change = await scenario(deposed)
        stale, leader = await cut_off(cluster, role)
        if older:
            router = (deposed if older == "leader" else stale).parts.router
            router._recheck = lambda attempt, accepted_term=0: attempt()
        rows = await change(leader, stale)
        assert stale.replica.is_leader == (role == "deposed leader")
        wrong = await wrong_results(cluster, stale, rows)
        assert not wrong, "\n".join(wrong)

    size = 5 if role == "follower of a deposed leader" else 3
    run_scenario(folder, scene, seed=seed, size=size, limits=LIMITS, kind=ServedCluster)


@pytest.mark.sampled("ci")
@pytest.mark.parametrize("role", STALE_MEMBERS)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_stale_member_gives_no_result_from_its_old_state(tmp_path: Path, scenario: Scenario, role: str) -> None:
    run(tmp_path, scenario, role, seed=1)


@pytest.mark.sampled("ci")
@pytest.mark.parametrize("older", ["leader", "follower"])
def test_one_upgraded_member_on_the_request_path_is_enough(tmp_path: Path, older: str) -> None:
    run(tmp_path, databases, "follower of a deposed leader", seed=1, older=older)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 12))
@pytest.mark.parametrize("role", STALE_MEMBERS)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_stale_member_gives_no_result_from_its_old_state_with_other_timings(
    tmp_path: Path, scenario: Scenario, role: str, seed: int
) -> None:
    run(tmp_path, scenario, role, seed)


def test_every_route_is_in_a_table_or_local_on_purpose(tmp_path: Path) -> None:
    covered, served = set(LOCAL_ROUTES), set()
    for scenario in SCENARIOS:

        async def scene(cluster: Any, scenario: Scenario = scenario) -> None:
            (member,) = cluster.members
            change = await scenario(member)
            covered.update(row.route for row in await change(member, member))
            served.update(member.routes)

        folder = tmp_path / scenario.__name__
        folder.mkdir()
        run_scenario(folder, scene, size=1, limits=LIMITS, kind=ServedCluster)
    assert served == covered
