"""Bearer tokens: their life cycle on a simulated cluster, and their commands on real servers.

tests/simulation/test_revocation.py covers running operations, and test_stale_members.py lagging members.
"""

from __future__ import annotations

import asyncio
import json
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.etcd.auth import refusals, tables
from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options
from tests.kit.clients.users import UserClient, add_user, enable_auth_with_users
from tests.kit.simulation.scenarios import run_scenario
from tests.kit.simulation.served_cluster import ServedCluster
from tests.simulation.revocation import RevocationScenario

READ = rpc.RangeRequest(key=b"dqlite/sql/one")


async def set_up(cluster: Any) -> RevocationScenario:
    scene = RevocationScenario(cluster, 1)
    await scene.set_up()
    return scene


async def issue(scene: RevocationScenario, **fields: Any) -> Any:
    return await scene.call("root", "BearerTokens/IssueToken", bearer.IssueTokenRequest(**{"user": "ann", **fields}))


async def is_accepted(member: Any, token: str) -> bool:
    try:
        await member.call("KV/Range", READ, token)
    except refusals.InvalidAuthToken:
        return False
    return True


def test_a_token_lasts_until_it_expires_or_its_user_is_deleted(tmp_path: Path) -> None:
    async def scenario(cluster: Any) -> None:
        scene, (member,) = await set_up(cluster), cluster.members
        lasting, brief = (await issue(scene)).token, (await issue(scene, ttl_s=2)).token
        assert await is_accepted(member, brief)
        assert not await is_accepted(member, lasting[:-64] + brief[-64:])
        await asyncio.sleep(3.1)
        assert not await is_accepted(member, brief)
        await scene.call("root", "Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="ann", password="x"))
        await scene.call("root", "Auth/AuthDisable", rpc.AuthDisableRequest())
        await member.call("Auth/AuthEnable", rpc.AuthEnableRequest())
        assert await is_accepted(member, lasting)
        await scene.log_in("root")
        assert len((await member.replica.read_committed(tables.load_state)).bearer_tokens) == 2
        await scene.call("root", "Auth/UserDelete", rpc.AuthUserDeleteRequest(name="ann"))
        await scene.add_user("ann")
        assert not await is_accepted(member, lasting)
        assert not (await member.replica.read_committed(tables.load_state)).bearer_tokens

    run_scenario(tmp_path, scenario, size=1, kind=ServedCluster)


def test_an_expiry_ends_only_the_operations_of_that_token(tmp_path: Path) -> None:
    async def scenario(cluster: Any) -> None:
        scene = await set_up(cluster)
        for user, ttl_s in (("bob", 100), ("ann", 2)):
            scene.tokens[user] = (await issue(scene, user=user, ttl_s=ttl_s)).token
        for user, database in (("ann", "one"), ("bob", "two")):
            for method in ("SQL/Backup", "SQL/Transact"):
                await scene.start(method, user, database)
        await asyncio.sleep(3.1)
        assert isinstance(scene.running["SQL/Backup", "one"].stream.task.exception(), refusals.PermissionDenied)
        async with asyncio.timeout(1.0):  # the transaction no longer holds the write lock
            await scene.as_root("one", "INSERT INTO t VALUES(1)")
        assert not scene.running["SQL/Backup", "two"].stream.task.done()
        assert (await scene.running["SQL/Transact", "two"].stream.exchange(execute={"sql": "SELECT 1"})).open
        await scene.close("SQL/Backup", "SQL/Transact")

    run_scenario(tmp_path, scenario, kind=ServedCluster)


def test_refused_requests_store_no_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MAX_BEARER_TOKENS", 1)

    async def scenario(cluster: Any) -> None:
        scene = await set_up(cluster)
        with pytest.raises(refusals.UserNotFound):
            await issue(scene, user="unknown")
        with pytest.raises(refusals.TokenDescriptionTooLong):
            await issue(scene, description="x" * 201)
        issued = await issue(scene)
        with pytest.raises(refusals.TooManyBearerTokens):
            await issue(scene)
        for method, request in {
            "IssueToken": bearer.IssueTokenRequest(user="ann"),
            "ListTokens": bearer.ListTokensRequest(),
            "RevokeToken": bearer.RevokeTokenRequest(id=issued.info.id),
        }.items():
            with pytest.raises(refusals.PermissionDenied):
                await cluster.members[0].call(f"BearerTokens/{method}", request, issued.token)
        assert (await scene.call("root", "BearerTokens/ListTokens", bearer.ListTokensRequest())).tokens == [issued.info]

    run_scenario(tmp_path, scenario, size=1, kind=ServedCluster)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("login_tokens", ["simple", "jwt,sign-method=HS256,priv-key={}"])
def test_a_revocation_ends_only_the_watch_of_that_token_and_the_commands_leak_nothing(
    tmp_path: Path, login_tokens: str
) -> None:
    (tmp_path / "key").write_text("k" * 64)
    options = Options(extra=(f"--auth-token={login_tokens.format(tmp_path / 'key')}",))
    with (
        Cluster(Dqlite(), 1, options=options) as cluster,
        UserClient(cluster.start().members[0].address.client) as client,
    ):
        (member,) = cluster.members
        enable_auth_with_users(client)
        issued = json.loads(command(member, "issue", "alice", "--ttl", "1h", "-o", "json").stdout)
        token, other = issued.pop("token"), command(member, "issue", "alice").stdout.strip()
        assert issued in json.loads(command(member, "list", "-o", "json").stdout)
        with client.watch(token) as ended, client.watch(other) as lasting:
            for watch in (ended, lasting):
                watch.send(rpc.WatchRequest(create_request={"key": b"a"}))
                assert next(watch).created
            assert command(member, "revoke", token).returncode == 0
            client.call(rpc.PutRequest(key=b"a"), other)
            assert next(ended).canceled
            assert next(lasting).events
        assert (http_status(member, token), http_status(member, other)) == (401, 200)
        with client.watch(command(member, "issue", "alice", "--ttl", "10s").stdout.strip()) as expiring:
            expiring.send(rpc.WatchRequest(create_request={"key": b"a"}))
            assert (next(expiring).canceled, next(expiring).canceled) == (False, True)
        stored = b"".join(path.read_bytes() for path in member.address.directory.rglob("*") if path.is_file())
        assert not [secret for secret in (token, other) if secret[-64:].encode() in member.log() + stored]


@pytest.mark.long
@pytest.mark.process
def test_a_released_leader_deletes_the_tokens_of_a_deleted_user() -> None:
    with Cluster(released_server(), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start().move_leader_to(new)
        with UserClient(new.address.client) as client:
            (old_id,) = (m.ID for m in client.call(rpc.MemberListRequest()).members if m.name == old.address.name)
            root = enable_auth_with_users(client)
            token, roots = (command(new, "issue", name).stdout.strip() for name in ("alice", "root"))
            new.restart()
            eventually(lambda: http_status(new, token) == 200, "the token to work after a restart")
            eventually(lambda: http_status(old, token) == 200, "the token to work on the released member")
            if client.call(rpc.StatusRequest(), root).leader != old_id:
                client.call(rpc.MoveLeaderRequest(targetID=old_id), root)
            assert http_status(new, token) == 200
            client.call(rpc.AuthUserChangePasswordRequest(name="root", password="secret"), roots)
            client.call(rpc.AuthUserDeleteRequest(name="alice"), roots)
            client.call(add_user("alice", "other"), roots)
            assert http_status(new, token) == 401
            assert [row["user"] for row in json.loads(command(new, "list", "-o", "json").stdout)] == ["root"]


def command(member: ServerProcess, *arguments: str) -> Any:
    options = ["--endpoints", member.address.client, "--user", "root:secret"]
    return run([sys.executable, "-m", "dqlite_py", "bearer-token", *arguments, *options])


def http_status(member: ServerProcess, token: str) -> int:
    url = f"http://{member.address.client}/db/query?database=etcd&q=SELECT+1"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code
