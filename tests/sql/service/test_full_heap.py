"""While statements fill SQLite's heap, SQL requests may fail, but no server exits and etcd keeps working."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import sys
from collections import Counter
from contextlib import closing, contextmanager
from http.client import IncompleteRead
from pathlib import Path
from random import Random
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from harness.processes import Cluster
from harness.products import Dqlite, Options

pytestmark = pytest.mark.process

NAMES = ("one", "two", "three")
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, a)",
    "CREATE INDEX IF NOT EXISTS i ON t(length(a))",
    "CREATE VIRTUAL TABLE IF NOT EXISTS docs USING fts5(body)",
)
STATEMENTS = (
    *SCHEMA,
    "INSERT INTO t(a) VALUES (randomblob(100))",
    "INSERT INTO t(a) VALUES (randomblob(3000000))",
    "INSERT INTO docs VALUES ('some words')",
    "SELECT count(*), max(length(a)) FROM t",
    "SELECT * FROM t WHERE id = 1",
    "DELETE FROM t",
    "CREATE TEMP TABLE IF NOT EXISTS scratch AS SELECT 1",
    "PRAGMA change_log = ON",
    "PRAGMA change_log = OFF",
    "VACUUM",
)


class Clients:
    """The methods of ``ACTIONS`` may raise the errors that ``counting_errors`` catches, and nothing else."""

    def __init__(self, cluster, random, directory):
        self._cluster, self._random, self._directory = cluster, random, directory
        self.errors = Counter()

    @contextmanager
    def counting_errors(self):
        try:
            yield
        except (sqlite3.Error, MemoryError, IncompleteRead) as error:  # the server aborts a response that has begun
            self.errors[getattr(error, "sqlite_errorname", type(error).__name__), str(error)[:100]] += 1

    @property
    def _member(self):
        return self._random.choice(self._cluster.members)

    def _connect(self):
        url = f"dqlite://{self._member.address.client}/{self._random.choice(NAMES)}?create=true&timeout_s=20"
        return closing(dqlite_py.connect(url, autocommit=True))

    def _http(self, path, body=None):
        url = f"http://{self._member.address.client}{path}database={self._random.choice(NAMES)}"
        request = Request(url, body and json.dumps(body).encode())
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
                response.read()
        except HTTPError as refusal:
            refusal.close()

    def statements(self):
        with self._connect() as connection:
            for sql in self._random.sample(STATEMENTS, 8):
                with self.counting_errors():
                    connection.execute(sql).fetchall()

    def transaction(self):
        with self._connect() as connection:
            for sql in ("BEGIN", *SCHEMA, *self._random.sample(STATEMENTS[:-3], 3), "COMMIT"):
                connection.execute(sql).fetchall()

    def function(self):
        with self._connect() as connection:
            connection.create_function("own", 1, abs)
            connection.execute("INSERT INTO t(a) VALUES (own(-1))")

    def backup_and_restore(self):
        with self._connect() as connection, closing(sqlite3.connect(":memory:")) as copy:
            connection.backup(copy)
            connection.restore(copy)

    def request_over_http(self):
        self._http("/db/request?", self._random.sample(STATEMENTS, 4))

    def dump_over_http(self):
        self._http(self._random.choice(("/db/backup?fmt=sql&", "/db/backup?vacuum&")))

    def shell(self):
        name, other = self._random.sample(NAMES, 2)
        command = self._random.choice((f".drop {other}", f".quota {other} 90000000", ".databases"))
        main(["sql", name, command, "--endpoints", self._member.address.client])

    def keys(self):
        client = self._member.client
        for number in range(8):
            revision = client.put(b"key%d" % number, bytes(self._random.choice((1, 1 << 20)))).header.revision
        assert self._member.client.prefix(b"key").count == 8
        client.revoke(client.grant(60).ID)
        client.hash_kv()
        client.status()
        client.compact(revision)

    def snapshot(self):
        path = self._directory / f"{self._random.getrandbits(32)}.snapshot"
        assert main(["snapshot", "save", str(path), "--endpoints", self._member.address.client]) == 0
        path.unlink()

    def leader_change(self):
        self._cluster.move_leader_to(self._member)


ACTIONS = (
    *("statements", "transaction", "function", "backup_and_restore", "request_over_http", "dump_over_http"),
    *("shell", "keys", "snapshot", "leader_change"),
)


@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 2), *(pytest.param(seed, 12, marks=pytest.mark.long) for seed in range(1, 9))]
)
def test_no_server_exits_whenever_the_heap_is_full(seed: int, rounds: int, tmp_path: Path) -> None:
    random, done = Random(seed), Counter()
    with Cluster(Dqlite(), 3, options=Options(election_ms=5000, extra=("--snapshot-count=20",))) as cluster:
        for member in cluster.members:
            arguments = member.command[member.command.index("server") :]
            member.command = [sys.executable, "-m", "tests.sql.service.full_heap", f"{seed}{member.name}", *arguments]
        for member in cluster.start().members:
            os.kill(member.pid, signal.SIGRTMIN)
        clients = Clients(cluster, random, tmp_path)
        for name in random.sample(ACTIONS * rounds, len(ACTIONS) * rounds):
            with clients.counting_errors():
                getattr(clients, name)()
                done[name] += 1
            assert len(cluster.running()) == 3, name
        print(f"seed {seed}: {dict(done)}, errors: {clients.errors}")
        assert any("memory" in message for _, message in clients.errors)
        assert done["keys"] == rounds
        for member in cluster.members:
            assert b"Traceback" not in member.log()
            assert member.terminate(60) == 0
