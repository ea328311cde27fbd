"""A real server under hostile SQL stays small, serves keys, and stops on request."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.kit.models import hostile_sql

pytestmark = pytest.mark.process

CAP_BYTES = 512 << 20
FLAGS = (f"--sql-memory-limit={CAP_BYTES // 8}", "--sql-query-timeout=300ms")


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    options = Options(extra=(*FLAGS, "--sql-statement-timeout=300ms"))
    with Cluster(Dqlite(), 1, options=options) as cluster:
        yield cluster.start().members[0]


def connect(server: ServerProcess, name: str) -> dqlite_py.Connection:
    url = f"dqlite://{server.address.client}/{name}?create=true&timeout_s=120"
    return dqlite_py.connect(url, autocommit=True)


def status_field(server: ServerProcess, name: str) -> str:
    return Path(f"/proc/{server.pid}/status").read_text().split(f"{name}:")[1].split()[0]


def has_free_memory(server: ServerProcess, name: str) -> bool:
    with closing(connect(server, name)) as connection:
        try:
            return connection.execute("SELECT length(hex(zeroblob(9000000)))").fetchall() == [(18e6,)]
        except dqlite_py.OperationalError as error:
            if error.sqlite_errorname != "SQLITE_NOMEM":
                raise
            return False


def attack(server: ServerProcess, seed: int, rounds: int) -> None:
    """Send hostile statements as queries, as writes, and within transactions."""
    random = Random(seed)
    with closing(connect(server, f"app{seed}")) as connection:
        for sql in hostile_sql.SCHEMA:
            with suppress(dqlite_py.OperationalError):  # other clients may have used up the memory
                connection.execute(sql)
        for _ in range(rounds):
            hostile = random.choice(list(hostile_sql.KINDS.values()))(random)
            writing = f"INSERT INTO sink SELECT 1 FROM ({hostile.sql})"
            begins = random.choice(((), ("BEGIN IMMEDIATE", "INSERT INTO sink VALUES(0)")))
            with suppress(dqlite_py.DatabaseError):
                for sql in (*hostile.setup, *begins):
                    connection.execute(sql)
                sql = random.choice((hostile.sql, writing))
                connection.execute(sql, hostile.parameters).fetchall()
            connection.rollback()


@pytest.mark.parametrize(
    ("seed", "users", "rounds"),
    [(0, 3, 2), *(pytest.param(seed, 8, 15, marks=pytest.mark.long) for seed in (100, 200, 300))],
)
def test_keys_are_served_while_users_send_hostile_sql(
    server: ServerProcess, seed: int, users: int, rounds: int
) -> None:
    client, value = server.client, b"v" * 200_000
    with ThreadPoolExecutor(users) as threads:
        attacks = [threads.submit(attack, server, seed + user, rounds) for user in range(users)]
        while not all(one.done() for one in attacks):
            client.call(rpc.PutRequest(key=b"key", value=value))
            assert client.get(b"key") == value
            time.sleep(0.02)
    for one in attacks:
        one.result()
    assert int(status_field(server, "VmHWM")) << 10 < CAP_BYTES
    # A call that has timed out keeps its memory until it returns, and runs at a low priority.
    eventually(lambda: has_free_memory(server, f"app{seed}"), "the memory is released", 600.0, 0.5)
    assert server.terminate() == 0
