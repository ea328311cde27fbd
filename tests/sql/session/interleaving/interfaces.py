"""A cluster, and its interfaces. Only public ones are used, so a release can take the checkout's place."""

from __future__ import annotations

import asyncio
import base64
import inspect
import json
import os
import pickle
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property, partial

import apsw
import grpc

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2
from harness import REPOSITORY
from harness.embedded import url as free_url
from harness.etcd_client import CHANNEL_OPTIONS, EtcdClient
from harness.processes import Cluster, eventually
from harness.products import TOKEN, Dqlite, Options
from tests.sql.session.interleaving.steps import Client, Outcome, ordered, script_text

TIMEOUT_S = 60
# The leader checks busy timeouts at each heartbeat. A loaded machine must not cause elections or lose locks.
FLAGS = {"heartbeat-interval": 40, "election-timeout": 5000, "sql-idle-timeout": "600s"}
WORKER = (sys.executable, "-m", "tests.sql.session.interleaving.worker")
REDIRECTED_DATABASE = "redirected"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
RESULT_CODES = {**apsw.mapping_result_codes, **apsw.mapping_extended_result_codes}


class Worker:
    """A process that runs ``worker.py``."""

    def __init__(self, command):
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(REPOSITORY)]))
        environment = {**os.environ, "PYTHONPATH": path, "PYTHONUTF8": "1"}
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)

    def call(self, name, *arguments):
        pickle.dump((name, arguments), self._process.stdin)
        self._process.stdin.flush()
        result, error = pickle.load(self._process.stdout)
        if error:
            raise RuntimeError(error)
        return result

    def close(self):
        with self._process:
            self._process.kill()


class Product:
    """Two server processes and an embedded member, which form one cluster.

    ``server`` starts the servers, and ``shell_worker`` is the command of the process that runs the shell.
    """

    def __init__(self, stack, directory, server=None, shell_worker=WORKER):
        self._stack, self.directory, self._shell_worker = stack, directory, shell_worker
        options = Options(extra=tuple(f"--{name}={value}" for name, value in FLAGS.items()))
        cluster = stack.enter_context(Cluster(server, 2, options=options, directory=directory)).start()
        own_url = free_url()
        self.node = dqlite_py.Node(
            directory / "embedded",
            name="embedded",
            listen_client_urls=own_url,
            listen_peer_urls=free_url(),
            server=cluster.members[0].address.client_url,
            token=TOKEN,
            flags=FLAGS,
        )
        stack.enter_context(self.node)
        assert self.node.ready(TIMEOUT_S)
        self.endpoints = [*cluster.endpoints, own_url.removeprefix("http://")]
        self._members = [stack.enter_context(closing(EtcdClient(one))) for one in self.endpoints]
        self._ids = [member.status().header.member_id for member in self._members]
        self._channel = stack.enter_context(grpc.insecure_channel(self.endpoints[0], options=CHANNEL_OPTIONS))

    @classmethod
    @contextmanager
    def started(cls, directory):
        with ExitStack() as stack:
            yield cls(stack, directory)

    def url(self, database, first=0):
        endpoints = self.endpoints[first % 3 :] + self.endpoints[: first % 3]
        return f"dqlite://{','.join(endpoints)}/{database}?create=true&timeout_s={TIMEOUT_S}"

    def drop(self, database):
        call = self._channel.unary_unary(f"/{sql_pb2.DESCRIPTOR.services_by_name['SQL'].full_name}/DropDatabase")
        call(sql_pb2.DropDatabaseRequest(name=database).SerializeToString(), timeout=TIMEOUT_S)

    def leader(self):
        """Return the number of the leader, once all members agree."""

        def agreed():
            named = {member.status().leader for member in self._members}
            return len(named) == 1 and named.pop()

        return self._ids.index(eventually(agreed, "agreement on a leader", TIMEOUT_S, 0.005))

    def move_leader(self, target):
        def has_moved():
            if (leader := self.leader()) != target:
                self._members[leader].call(rpc.MoveLeaderRequest(targetID=self._ids[target]))
            return self.leader() == target

        eventually(has_moved, "a leader change", TIMEOUT_S)

    def post(self, member, path, body):
        return json.loads(self.request(member, path, json.dumps(body).encode()))

    def request(self, member, path, body=None):
        with OPENER.open(f"http://{self.endpoints[member % 3]}{path}", body, TIMEOUT_S) as response:
            return response.read()

    @cached_property
    def _shell(self):
        return self._stack.enter_context(closing(Worker(self._shell_worker)))

    def run_shell(self, member, database, text):
        """Run ``dqlite-py sql`` on an input. Return its exit code, its output and its errors."""
        (self.directory / "stdin").write_text(text, encoding="utf-8")
        arguments = ["sql", database, "--endpoints", self.endpoints[member % 3], "-m", "json"]
        code = self._shell.call("shell", arguments, str(self.directory))
        return code, *((self.directory / name).read_text(encoding="utf-8") for name in ("stdout", "stderr"))

    @cached_property
    def redirected(self):
        mapping = f"{self.directory / 'app.db'}={self.url(REDIRECTED_DATABASE)}"
        command = [*Dqlite.program, "run", "--database", mapping, "--", *WORKER]
        return self._stack.enter_context(closing(Worker(command)))

    def connect(self, interface, database, number, settings):
        """Return a client that runs steps."""
        if interface == "hrana":
            return HranaClient(self, database, number)
        if interface == "redirected":
            self.redirected.call("connect", number, str(self.directory / "app.db"), settings)
            return RedirectedClient(self.redirected, number)
        given = {"autocommit": False} if settings.level == "ALWAYS" else {"isolation_level": settings.level}
        given |= {"consistency": settings.consistency, "busy_timeout_s": 0}
        if interface == "asyncio":
            loop = asyncio.Runner()
            connection = Awaited(loop.run(awaited(dqlite_py.aconnect(self.url(database, number), **given))), loop)
            return AsyncioClient(connection, settings.functions, loop)
        if interface == "embedded":
            return Client(self.node.connect(database, timeout_s=TIMEOUT_S, **given), settings.functions)
        return Client(dqlite_py.connect(self.url(database, number), **given), settings.functions)


async def awaited(awaitable):
    return await awaitable


class Awaited:
    """A blocking view of a connection, a cursor or a blob for asyncio."""

    def __init__(self, target, loop):
        self._target, self._loop = target, loop

    def __getattr__(self, name):
        value = getattr(self._target, name)
        return partial(self._call, name) if callable(value) else value

    def _call(self, name, *arguments, **keywords):
        if name == "executemany":  # a cursor for asyncio is no iterable
            arguments = (arguments[0], iter(list(arguments[1])))
        result = getattr(self._target, name)(*arguments, **keywords)
        result = self._loop.run(awaited(result)) if inspect.isawaitable(result) else result
        return Awaited(result, self._loop) if name.startswith(("execute", "blobopen")) else result

    def __iter__(self):
        return iter(self.fetchall())

    def __len__(self):
        return len(self._target)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class AsyncioClient(Client):
    def __init__(self, connection, functions, loop):
        super().__init__(connection, functions)
        self._loop = loop

    def close(self):
        with self._loop:
            super().close()


class RedirectedClient:
    def __init__(self, worker, number):
        self.run, self.close = partial(worker.call, "run", number), partial(worker.call, "close", number)


def _to_hrana(value):
    if isinstance(value, bytes):
        return {"type": "blob", "base64": base64.b64encode(value).decode()}
    kind = {type(None): "null", int: "integer", float: "float", str: "text"}[type(value)]
    return {"type": kind, "value": str(value) if kind == "integer" else value}


def _from_hrana(value):
    if value["type"] == "blob":
        return base64.b64decode(value["base64"] + "==")
    return {"null": lambda _: None, "integer": int, "float": float, "text": str}[value["type"]](value.get("value"))


class HranaClient:
    """One stream, whose requests go to each member in turn."""

    def __init__(self, product, database, number):
        self._product, self._path, self._member = product, f"/hrana/{database}/v3/pipeline", number
        self._baton, self._in_transaction = None, False
        self._send({"type": "execute", "stmt": {"sql": "PRAGMA busy_timeout = 0"}})

    def _send(self, *requests):
        response = self._product.post(self._member, self._path, {"baton": self._baton, "requests": requests})
        self._baton, self._member = response["baton"], self._member + 1
        return response["results"]

    def close(self):
        self._send({"type": "close"})

    def run(self, step):
        if step.kind == "script":
            request = {"type": "sequence", "sql": script_text(step.values)}
        elif step.sql or self._in_transaction:
            request = {
                "type": "execute",
                "stmt": {"sql": step.sql or step.kind, "args": [*map(_to_hrana, step.values)]},
            }
        else:
            if step.kind == "rollback":  # it fails, but it also acknowledges a commit that has failed
                self._send({"type": "execute", "stmt": {"sql": "ROLLBACK"}})
            return Outcome(in_transaction=False)
        response, state = self._send(request, {"type": "get_autocommit"})
        self._in_transaction = not state["response"]["is_autocommit"]
        outcome = Outcome(in_transaction=self._in_transaction)
        if error := response.get("error"):
            name = error.get("extended_code") or error["code"]
            outcome.error, outcome.message = RESULT_CODES.get(name, name), error["message"]
            outcome.is_lost = error["code"] == "TRANSACTION_LOST"
        elif step.sql:
            result = response["response"]["result"]
            outcome.columns = [column["name"] for column in result["cols"]]
            outcome.rows = ordered(step, [map(_from_hrana, row) for row in result["rows"]])
            outcome.rowcount = result["affected_row_count"]
            if step.kind == "write" and result["last_insert_rowid"] is not None:
                outcome.lastrowid = int(result["last_insert_rowid"])
        return outcome
