"""Simulated clusters whose members serve Hrana, and a client for them, on virtual time."""

from __future__ import annotations

import asyncio
import json
import secrets
from random import Random
from types import SimpleNamespace
from unittest.mock import patch
from uuid import UUID

from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server import ports
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.sql.service.access import SQL_KEY_PREFIX
from dqlite_py.sql.session import failover, idempotency_keys, writes
from tests.kit.clients.users import add_user, grant, grant_role
from tests.kit.clients.web_client import call_handler, request
from tests.kit.simulation.scenarios import run_scenario
from tests.kit.simulation.served_cluster import ServedCluster, ServedReplica
from tests.server.api.hrana.hrana_client import decode_rows, execute
from tests.simulation.full_disks import ReservingMember
from tests.simulation.stale_members import change_auth

CREATE, INSERT, COUNT = "CREATE TABLE t (a)", "INSERT INTO t VALUES (1)", "SELECT count(*) FROM t"


class HranaReplica(ServedReplica, ReservingMember):
    """A member with the handler of Hrana. ``bugs`` collects the internal errors of its handlers."""

    def services(self):
        services, self.bugs = super().services(), []
        routes = {route.path: route for route in self.routes.values()}
        dispatcher = CallInstrumentation(routes.values(), lambda _path, error: self.bugs.append(error))
        parts = routes, dispatcher, HttpAuthenticator(self.served.auth_service, ()), self.served.gate.run_as_caller
        self.hrana = ports.LazyHranaHandler(lambda handler_class: handler_class(*parts, self.replica, 2 << 20))
        self.hrana.register_calls(self.replica)
        return [*services, self._close_at_exit(self.hrana)]

    async def _close_at_exit(self, hrana):
        try:
            await asyncio.Event().wait()
        finally:
            await hrana.close()
            assert not self.bugs


class HranaCluster(ServedCluster):
    def make_member(self, number):
        return HranaReplica(self, number)


class SimStream:
    """One stream on the database app. Like Rust's client, it retains its baton after an HTTP error."""

    def __init__(self, member, token=""):
        self.member, self.token, self.baton = member, token, None

    async def post(self, endpoint, **fields):
        body = json.dumps({"baton": self.baton, **fields}).encode()
        headers = {"authorization": f"Bearer {self.token}"}
        response = await call_handler(self.member.hrana, request(f"/hrana/app/v3/{endpoint}", body, headers=headers))
        first, *entries = map(json.loads, response.body.removesuffix(b"\n").split(b"\n"))
        self.baton = first.get("baton", self.baton)
        return response.status, first, entries

    async def request(self, message):
        """Return the response to one request, or the error with the HTTP status under ``status``."""
        status, body, _ = await self.post("pipeline", requests=[message])
        if status != 200:
            return {**body, "status": status}
        (result,) = body["results"]
        return result.get("response") or result["error"]

    async def run(self, sql, args=()):
        """Return the rows of a statement, or the code of its error."""
        response = await self.request(execute(sql, args))
        return response.get("code") or decode_rows(response["result"])

    async def run_each(self, *statements):
        return [await self.run(sql) for sql in statements]


async def _import_inline(work, _name):
    return work()


def run_hrana_scenario(folder, scene, **options):
    """Run ``scene(cluster)`` on a cluster that has the empty database app."""

    async def prepared(cluster):
        clock = SimpleNamespace(monotonic=asyncio.get_running_loop().time)
        random = Random(f"{cluster.seed}/secrets")
        with (
            patch.object(secrets, "token_bytes", random.randbytes),
            patch.object(idempotency_keys, "uuid4", lambda: UUID(bytes=random.randbytes(16))),
            patch.object(failover, "time", clock),
            patch.object(writes, "time", clock),
            patch.object(idempotency_keys, "time", clock),
            patch.object(ports, "run_in_daemon_thread", lambda *job: asyncio.ensure_future(_import_inline(*job))),
        ):
            await cluster.leader.call("SQL/CreateDatabase", pb.CreateDatabaseRequest(name="app"))
            await scene(cluster)

    run_scenario(folder, prepared, kind=HranaCluster, **options)


def error_codes(response):
    return [error and error["code"] for error in response["result"]["step_errors"]]


async def replace_leader(cluster):
    leader = cluster.leader
    await leader.crash(killed=True)
    await cluster.wait_for(lambda: cluster.leader, "a new leader")
    await leader.start()


async def enable_auth(member):
    """Add root, and alice, who may only read app. Return a bearer token of each."""
    role = rpc.AuthRoleAddRequest(name="readers"), grant("readers", SQL_KEY_PREFIX + b"app", kind=0)
    await change_auth(member, add_user("root", "secret"), grant_role("root", "root"), add_user("alice", "wonder"))
    await change_auth(member, *role, grant_role("alice", "readers"), rpc.AuthEnableRequest())
    login = await member.call("Auth/Authenticate", rpc.AuthenticateRequest(name="root", password="secret"))
    requests = [bearer.IssueTokenRequest(user=user) for user in ("root", "alice")]
    return [await member.call("BearerTokens/IssueToken", request, login.token) for request in requests]
