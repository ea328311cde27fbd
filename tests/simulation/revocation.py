"""A scenario that changes permissions at random, with a model of revocations and audit logs."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

from dqlite_py.etcd.auth.refusals import InvalidAuthToken, PermissionDenied, WrongPassword
from dqlite_py.lib.system import audit
from dqlite_py.lib.system.log_fields import extra_fields
from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.routes import CallContext, MethodKind
from tests.kit.clients.users import READ, READWRITE, WRITE, add_user, grant, grant_role
from tests.kit.simulation.scenarios import leader_of, outcome_of
from tests.kit.simulation.sql_cluster import plain, statement

USERS, DATABASES = ("ann", "bob"), ("one", "two")
RIGHTS = {READ: {"read"}, WRITE: {"write"}, READWRITE: {"read", "write"}}
SECRET = "hush"  # in every password and every SQL value
SETTLE_S = 0.3  # for every member to apply a change; far below the idle limit of a transaction
STEPS = 80


def key_of(database: str) -> bytes:
    return f"dqlite/sql/{database}".encode()


def address_of(user: str) -> str:
    """Return a loopback address for each user, because the run begins with authentication disabled."""
    return f"127.0.1.{('root', 'anonymous', *USERS).index(user) + 1}"


class Stream:
    """A streaming call. A client that sends one request never reads past the first response."""

    def __init__(self, member: Any, method: str, request: Any, call: CallContext) -> None:
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        route = member.routes[method]
        self._stalls = route.kind is not MethodKind.BIDI
        self._requests.put_nowait(request)
        sent = request if self._stalls else self._each_request()
        self.task = asyncio.ensure_future(route.handler(sent, self._send, call))
        self.task.add_done_callback(self._ended)

    async def _each_request(self) -> AsyncIterator[Any]:
        while True:
            yield await self._requests.get()

    async def _send(self, response: Any) -> None:
        self._responses.put_nowait(response)
        if self._stalls:
            await asyncio.Event().wait()

    def _ended(self, task: asyncio.Future[None]) -> None:
        self._responses.put_nowait(None if task.cancelled() else task.exception())

    async def receive(self) -> Any:
        """Return the next response, or the error that ended the call."""
        return await self._responses.get()

    def send(self, request: Any) -> None:
        self._requests.put_nowait(request)

    async def exchange(self, **request: Any) -> Any:
        self.send(pb.TransactRequest(**request))
        return await self.receive()

    async def close(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


@dataclass
class Operation:
    """A running operation, and the rights on which it depends."""

    method: str
    user: str
    database: str
    needs: set[str]
    stream: Stream
    inserted: list[str] = field(default_factory=list)


class RevocationScenario:
    """Performs random steps on a cluster and on the model."""

    def __init__(self, cluster: Any, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.granted = {(user, database): {"read", "write"} for user in USERS for database in DATABASES}
        self.has_role = dict.fromkeys(USERS, True)
        self.passwords = {user: f"{SECRET}-{user}" for user in ("root", *USERS)}
        self.tokens: dict[str, str] = {}
        self.bearer_ids: dict[str, str] = {}  # for the users that use a bearer token now
        self.secrets = {SECRET, "$2a$"}
        self.running: dict[tuple[str, str], Operation] = {}  # by method and database
        self.rows: dict[str, list[str]] = {database: [] for database in DATABASES}
        self.changes: list[dict[str, Any]] = []  # the lines expected for administrative changes
        self.others: Counter[tuple[str, str, str]] = Counter()  # by event, outcome and user
        self.revoked: Counter[str] = Counter()

    def rights(self, user: str, database: str) -> set[str]:
        return self.granted[user, database] if self.has_role[user] else set()

    def call_of(self, user: str) -> CallContext:
        metadata = {"token": self.tokens[user]} if user in self.tokens else {}
        return CallContext(metadata, client_address=address_of(user))

    async def call(self, user: str, method: str, request: Any, member: Any = None) -> Any:
        member = member or self.rng.choice(self.cluster.members)
        return await member.routes[method].handler(request, self.call_of(user))

    async def administer(self, method: str, request: Any, event: str, **fields: Any) -> Any:
        member = leader_of(self.cluster) if event == "leader.move" else None
        response = await self.call("root", method, request, member)
        user = "root" if self.tokens else ""
        self.changes.append({"event": event, "outcome": "ok", "user": user, "client": address_of("root"), **fields})
        return response

    async def log_in(self, user: str) -> None:
        request = rpc.AuthenticateRequest(name=user, password=self.passwords[user])
        self.tokens[user] = (await self.call(user, "Auth/Authenticate", request)).token
        self.secrets.add(self.tokens[user].partition(".")[0])
        self.others["login", "ok", user] += 1

    async def switch_to_bearer_token(self, user: str) -> None:
        request = bearer.IssueTokenRequest(user=user)
        issued = await self.administer(
            "BearerTokens/IssueToken", request, "bearer-token.issue", target_user=user, ttl_s=0
        )
        self.tokens[user], self.bearer_ids[user] = issued.token, issued.info.id
        self.secrets.add(issued.token.rpartition("_")[2])

    async def add_user(self, user: str) -> None:
        request = add_user(user, self.passwords[user])
        await self.administer("Auth/UserAdd", request, "user.add", target_user=user)
        await self.grant_role(user)

    async def grant_role(self, user: str) -> None:
        fields = {"target_user": user, "role": user}
        await self.administer("Auth/UserGrantRole", grant_role(user, user), "user.grant-role", **fields)
        self.has_role[user] = True

    async def grant(self, user: str, database: str, kind: int) -> None:
        request, key = grant(user, key_of(database), kind=kind), key_of(database).decode()
        fields = {"role": user, "permission": "".join(sorted(RIGHTS[kind])), "key": key}
        method, event = "Auth/RoleGrantPermission", "role.grant-permission"
        await self.administer(method, request, event, **fields, range_end="")
        self.granted[user, database] = RIGHTS[kind]

    async def set_up(self) -> None:
        for name in DATABASES:
            request = pb.CreateDatabaseRequest(name=name)
            await self.administer("SQL/CreateDatabase", request, "database.create", database=name, quota_bytes=0)
            await self.as_root(name, "CREATE TABLE t(a)")
        await self.add_user("root")
        for user in USERS:
            await self.administer("Auth/RoleAdd", rpc.AuthRoleAddRequest(name=user), "role.add", role=user)
            await self.add_user(user)
            for database in DATABASES:
                await self.grant(user, database, READWRITE)
        for method in ("SQL/Transact", "SQL/Query"):
            await self.start(method, "anonymous", DATABASES[0])
        await self.administer("Auth/AuthEnable", rpc.AuthEnableRequest(), "auth.enable")
        await asyncio.sleep(SETTLE_S)
        for user in ("root", *USERS):
            await self.log_in(user)
        await self.expect_revocations(all_of="anonymous")

    async def as_root(self, database: str, sql: str) -> list[Any]:
        request = pb.ExecuteRequest(database=database, statements=[statement(sql)])
        response = await self.call("root", "SQL/Execute", request)
        assert not response.HasField("error"), response.error
        return [plain(row) for row in response.results[0].rows]

    def expect_denial(self, method: str, user: str) -> None:
        event = {"SQL/Backup": "database.download", "SQL/Restore": "database.restore"}
        self.others[event.get(method, "request"), "denied", user if user in USERS else ""] += 1

    async def start(self, method: str, user: str, database: str) -> None:
        request = {
            "SQL/Transact": pb.TransactRequest(begin={"database": database}),
            "SQL/Query": pb.QueryRequest(database=database, statement=statement("SELECT a FROM t")),
            "SQL/Backup": pb.BackupRequest(database=database),
            "SQL/Restore": pb.RestoreRequest(begin={"database": database}),
        }[method]
        rights = self.rights(user, database) if self.tokens else {"read", "write"}
        needs = {"read"} if method in {"SQL/Query", "SQL/Backup"} else {"write"}
        stream = Stream(self.rng.choice(self.cluster.members), method, request, self.call_of(user))
        first = await stream.receive()
        if not needs <= rights:
            assert isinstance(first, PermissionDenied), (method, first)
            self.expect_denial(method, user)
            return
        assert not isinstance(first, Exception), (method, first)
        needs = rights if method == "SQL/Transact" else needs
        self.running[method, database] = Operation(method, user, database, needs, stream)

    async def start_any(self) -> None:
        method = self.rng.choice(["SQL/Transact"] * 2 + ["SQL/Query", "SQL/Backup", "SQL/Restore"])
        # A member serves few downloads at a time.
        database = DATABASES[0] if method == "SQL/Backup" else self.rng.choice(DATABASES)
        if (method, database) not in self.running:
            await self.start(method, self.rng.choice(USERS), database)

    async def use_transaction(self) -> None:
        database = self.rng.choice(DATABASES)
        operation = self.running.get(("SQL/Transact", database))
        if operation is None:
            return
        value = f"{SECRET}-{self.rng.random()}"
        response = await operation.stream.exchange(execute=statement("INSERT INTO t VALUES(?)", [value]))
        assert response.result.rows_affected == 1, response
        operation.inserted.append(value)
        if self.rng.random() < 0.3:
            assert (await operation.stream.exchange(commit={})).version
            self.rows[database] += self.running.pop(("SQL/Transact", database)).inserted

    async def change_rights(self) -> None:
        user, database = self.rng.choice(USERS), self.rng.choice(DATABASES)
        choice, loses_login = self.rng.randrange(7), False
        if not self.has_role[user]:
            await self.grant_role(user)
        elif choice == 0:
            request: Any = rpc.AuthUserRevokeRoleRequest(name=user, role=user)
            fields = {"target_user": user, "role": user}
            await self.administer("Auth/UserRevokeRole", request, "user.revoke-role", **fields)
            self.has_role[user] = False
        elif choice == 1 and self.granted[user, database]:
            request = rpc.AuthRoleRevokePermissionRequest(role=user, key=key_of(database))
            fields = {"role": user, "key": key_of(database).decode(), "range_end": ""}
            await self.administer("Auth/RoleRevokePermission", request, "role.revoke-permission", **fields)
            self.granted[user, database] = set()
        elif choice == 2:
            self.passwords[user], loses_login = f"{SECRET}-{self.rng.random()}", user not in self.bearer_ids
            request = rpc.AuthUserChangePasswordRequest(name=user, password=self.passwords[user])
            await self.administer("Auth/UserChangePassword", request, "user.change-password", target_user=user)
        elif choice == 3:
            request, loses_login = rpc.AuthUserDeleteRequest(name=user), True
            await self.administer("Auth/UserDelete", request, "user.delete", target_user=user)
            await self.add_user(user)
        elif choice == 4 and user in self.bearer_ids:
            request, loses_login = bearer.RevokeTokenRequest(id=self.bearer_ids[user]), True
            await self.administer("BearerTokens/RevokeToken", request, "bearer-token.revoke", token_id=request.id)
        else:
            await self.grant(user, database, self.rng.choice([READ, WRITE, READWRITE, READWRITE]))
        await self.expect_revocations(all_of=user if loses_login else "")
        if loses_login:
            self.bearer_ids.pop(user, None)
            await self.rng.choice([self.log_in, self.switch_to_bearer_token])(user)

    async def expect_revocations(self, all_of: str = "") -> None:
        """Require that exactly the operations whose rights are gone have ended."""
        revoked = [
            self.running.pop(key)
            for key, one in list(self.running.items())
            if one.user == all_of or not one.needs <= self.rights(one.user, one.database)
        ]
        for operation in revoked:
            self.revoked[operation.method] += 1
            if operation.method == "SQL/Transact":
                await self.expect_rollback(operation, loses_login=operation.user == all_of)
        await asyncio.sleep(SETTLE_S)
        for operation in revoked:
            if operation.method != "SQL/Transact":
                assert operation.stream.task.done(), operation
                assert isinstance(operation.stream.task.exception(), PermissionDenied)
                if operation.method == "SQL/Backup":  # its only response has been sent
                    self.others["database.download", "ok", operation.user] += 1
                else:
                    self.expect_denial(operation.method, operation.user)
        for operation in self.running.values():
            assert not operation.stream.task.done(), operation

    async def expect_rollback(self, operation: Operation, *, loses_login: bool) -> None:
        if loses_login or self.rng.random() < 0.5:  # the client stays idle
            async with asyncio.timeout(1.0):
                rows = await self.as_root(operation.database, "SELECT a FROM t")
            assert rows == self.rows[operation.database]
        else:
            outcome = await operation.stream.exchange(execute=statement("SELECT a FROM t"))
            assert isinstance(outcome, PermissionDenied), outcome
            self.expect_denial(operation.method, operation.user)
        await operation.stream.close()

    async def fail(self) -> None:
        """Send a request that must be denied, and whose secrets must not be logged."""
        user, choice = self.rng.choice(USERS), self.rng.randrange(4)
        expected: type[Exception] = WrongPassword
        request: Any = rpc.AuthenticateRequest(name=user, password=f"{SECRET}-wrong")
        method, call, line = "Auth/Authenticate", self.call_of(user), ("login", "denied", user)
        if choice == 0:  # name and password are swapped
            request = rpc.AuthenticateRequest(name=self.passwords[user], password=user)
            line = "login", "denied", audit.UNKNOWN_USER
        elif choice == 1:
            method, request, expected = ("Auth/UserDelete", rpc.AuthUserDeleteRequest(name=SECRET), PermissionDenied)
            line = "user.delete", "denied", user
        elif choice == 2:
            method, request, expected = "KV/Put", rpc.PutRequest(key=b"k"), InvalidAuthToken
            call, line = CallContext({"token": f"{SECRET}.1"}), ("request", "denied", "")
        route = self.rng.choice(self.cluster.members).routes[method]
        assert isinstance(await outcome_of(route.handler(request, call)), expected)
        self.others[line] += 1

    async def close(self, *methods: str) -> None:
        for key in [key for key in self.running if key[0] in methods]:
            operation = self.running.pop(key)
            await operation.stream.close()
            if operation.method == "SQL/Restore":
                self.others["database.restore", "unknown", operation.user] += 1
            elif operation.method == "SQL/Backup":  # the file fits into the one response
                self.others["database.download", "ok", operation.user] += 1

    async def move_leader(self) -> None:
        await self.close("SQL/Transact", "SQL/Restore")
        target = self.rng.choice(self.cluster.members)
        request = rpc.MoveLeaderRequest(targetID=target.number)
        await self.administer("Maintenance/MoveLeader", request, "leader.move", member=f"{target.number:x}")
        await asyncio.sleep(SETTLE_S)

    async def run(self) -> None:
        await self.set_up()
        await self.switch_to_bearer_token(USERS[0])
        steps = [self.start_any, self.use_transaction, self.change_rights, self.fail, self.move_leader]
        for step in self.rng.choices(steps, [10, 5, 6, 2, 0.5], k=STEPS):
            await step()
        await self.close("SQL/Transact", "SQL/Restore", "SQL/Query", "SQL/Backup")
        for database, rows in self.rows.items():
            assert await self.as_root(database, "SELECT a FROM t") == rows

    def check_audit_log(self, records: list[logging.LogRecord]) -> None:
        lines = [extra_fields(record) for record in records if record.name == audit.log.name]
        is_change = lambda line: line["client"] == address_of("root") and line["event"] != "login"  # noqa: E731
        assert [line for line in lines if is_change(line)] == self.changes
        others: Counter[tuple[str, str, str]] = Counter()
        for line in lines:
            if not is_change(line):
                others[line["event"], line["outcome"], line["user"]] += line.get("suppressed", 1)
            if line["user"] in USERS:
                assert line["client"] == address_of(line["user"])
        assert others == self.others
        assert not [secret for secret in self.secrets if secret in repr(lines)]
