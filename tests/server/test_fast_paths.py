"""Every fast path gives clients the same results as the general path.

Two servers get the same seeded requests, one of them with a fast path turned off by the switches
of ``bench.fast_path_switch``. A new switch fails here until it is assigned a program.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from random import Random
from typing import Any
from urllib.parse import quote

import pytest

import dqlite_py
from bench.blocking_client import BlockingGrpcClient
from bench.fast_path_switch import PATCHES, Switch
from bench.fast_paths import SwitchableDqlite, Switches
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from harness.processes import Cluster, ServerProcess

pytestmark = pytest.mark.process

TIMEOUT_S = 60.0
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, a CHECK (a IS NOT 13))"
VALUES = (None, 0, 13, -1, 1 << 62, 2.5, "", "it's", "\u00e9" * 200)
QUERIES = (
    "SELECT * FROM t WHERE id = ?",
    "SELECT a, typeof(a) FROM t WHERE id < ? ORDER BY id",
    "SELECT count(*) FROM t WHERE id > ?",
    "SELECT abs(-9223372036854775807 - ? % 2)",  # overflows for every other parameter
)
WRITES = (
    "INSERT INTO t(a) VALUES (?)",
    "INSERT INTO t(a) VALUES (?) RETURNING id, a",
    "INSERT OR IGNORE INTO t(id, a) VALUES (1, ?)",
    "UPDATE t SET a = ? WHERE id % 3 = 0",
    "DELETE FROM t WHERE a IS ?",
    "INSERT INTO missing VALUES (?)",
)
KEYS = (b"k/a", b"k/b", b"k/" + b"c" * 130, b"k/\xff", *(b"k/%d" % number for number in range(20)))
ALL_KEYS = {"key": b"k/", "range_end": b"k0"}
VALUE_SIZES = (0, 1, 127, 128, 300, 5000)

# Sends seeded requests to a server, and yields everything that its client sees.
Program = Callable[[ServerProcess, Random], Iterator[object]]
TYPED_TABLE = (
    "CREATE TABLE typed (day DATE, flag BOOLEAN, other)",
    "INSERT INTO typed VALUES ('2020-01-02', 1, x'00ff'), (0, NULL, 9e999)",
)
HTTP_QUERIES = (
    "SELECT * FROM typed",
    "SELECT * FROM typed ORDER BY rowid DESC",
    "SELECT * FROM typed WHERE 0",
    "SELECT zeroblob(5000)",
    "SELECT zeroblob(100000)",
    "SELECT 1; SELECT 2",
    "SELECT ?",
    "PRAGMA foreign_keys",
    "DELETE FROM typed",
)


def driver_program(server: ServerProcess, rng: Random) -> Iterator[object]:
    url = f"dqlite://{server.address.client}/db{rng.getrandbits(32)}"
    with closing(dqlite_py.connect(url, autocommit=True, create=True, consistency="local")) as db:
        db.execute(TABLE)
        for step in range(150):
            try:
                if step % 30 == 0:
                    values = rng.choices(["NULL", "7", "'it''s'", "x'00'", "1 + 1"], k=100)
                    values[rng.randrange(100)] = rng.choice(["13", "14"])
                    db.executescript("".join(f"INSERT INTO t(a) VALUES({v});" for v in values))
                elif step % 50 == 0:
                    db.execute(f"ALTER TABLE t ADD COLUMN c{step} DEFAULT {step}")
                elif rng.random() < 0.2:
                    yield db.execute(rng.choice(WRITES), (rng.choice(VALUES),)).fetchall()
                else:
                    cursor = db.execute(rng.choice(QUERIES), (rng.randrange(300),))
                    yield cursor.description, cursor.fetchall()
            except dqlite_py.Error as error:
                yield type(error), str(error)
        yield db.execute("SELECT * FROM t").fetchall(), db.total_changes


def http_program(server: ServerProcess, rng: Random) -> Iterator[object]:
    database = f"database=db{rng.getrandbits(32)}"
    with closing(HTTPConnection(server.address.client, timeout=TIMEOUT_S)) as connection:

        def post(path: str, body: str | None) -> object:
            connection.request("GET" if body is None else "POST", path, body)
            response = connection.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            return response.status, headers | {"date": ""}, response.read()

        yield post(f"/db/execute?{database}&create", json.dumps([TABLE]))
        for _ in range(100):
            path, statement = rng.choice(
                [
                    ("execute", [rng.choice(WRITES), rng.choice(VALUES)]),
                    ("query", [rng.choice(QUERIES), rng.randrange(30)]),
                ]
            )
            options = rng.choice(["", "", "&transaction", "&associative", "&pretty"])
            body = json.dumps([statement])
            yield post(f"/db/{path}?{database}{options}", body[:-1] if rng.random() < 0.1 else body)
        yield post(f"/db/execute?{database}", json.dumps(TYPED_TABLE))
        for sql in HTTP_QUERIES * 2:  # the second run is inline, and has a cached encoder
            for options in (database, f"{database}&associative", "database=missing", "database=etcd"):
                yield post(f"/db/query?{options}&q={quote(sql)}", None)


def comparable(response: Any) -> bytes:
    """Serialize a response without the header fields that identify its server."""
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    return bytes(response.SerializeToString())


def random_write(client: EtcdClient, rng: Random, lease: int) -> Any:
    key = rng.choice(KEYS)
    if rng.random() < 0.15:
        return client.delete(key)
    value = rng.randbytes(rng.choice(VALUE_SIZES))
    put = rpc.PutRequest(key=key, value=value, lease=rng.choice([0, 0, lease]))
    current = client.range(key).kvs
    seen = current[0].mod_revision if current and rng.random() < 0.8 else 0
    return client.txn(
        rpc.TxnRequest(
            compare=[rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=seen)],
            success=[rpc.RequestOp(request_put=put)],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))],
        )
    )


def past_events(client: EtcdClient, first: int, last: int) -> list[Any]:
    events: list[Any] = []
    with client.watch(TIMEOUT_S) as watch:
        watch.watch_key(*ALL_KEYS.values(), start_revision=first)
        while not events or events[-1].kv.mod_revision < last:
            events += next(watch).events
    return events


def etcd_program(server: ServerProcess, rng: Random) -> Iterator[object]:
    client, lease = server.client, rng.randrange(1, 1 << 62)
    first = client.grant(3600, lease).header.revision + 1
    # grpcio sends a different timeout header with each call, which the gRPC fast path declines.
    with BlockingGrpcClient(server.address.client, TIMEOUT_S) as plain_client:
        for _ in range(60):
            yield comparable(random_write(client, rng, lease))
            get = rpc.RangeRequest(key=rng.choice(KEYS), serializable=rng.random() < 0.7)
            data = plain_client.call("/etcdserverpb.KV/Range", get.SerializeToString()).first_message
            yield comparable(rpc.RangeResponse.FromString(data))
            yield comparable(client.call(rpc.RangeRequest(limit=rng.randrange(30), **ALL_KEYS)))
    last = client.revision()
    yield past_events(client, first, last)
    yield comparable(client.hash_kv())
    client.compact(rng.randrange(first, last))
    yield comparable(client.hash_kv())


PROGRAMS: dict[Program, set[str]] = {
    driver_program: {"grpc", "inline-query", "query-cache", "merged-inserts"},
    http_program: {"http1", "single-read", "single-write"},
    etcd_program: {
        "grpc",
        "point-reads",
        "compare-and-put",
        "bulk-range",
        "row-cache",
        "bulk-hash",
        "bulk-events",
        "index-scan",
    },
}


@pytest.fixture(scope="module")
def servers() -> Iterator[list[Switches]]:
    with ExitStack() as stack:
        clusters = [stack.enter_context(Cluster(SwitchableDqlite(), size=1)) for _ in range(2)]
        yield [stack.enter_context(closing(Switches(each.start().members[0]))) for each in clusters]


@pytest.mark.parametrize("name", PATCHES)
def test_a_fast_path_gives_the_results_of_the_general_path(servers: list[Switches], name: str) -> None:
    fast, general = servers
    programs = [program for program, names in PROGRAMS.items() if name in names]
    assert programs, "no program exercises this fast path"
    for program in programs:
        seed = f"{name} {program.__name__}"  # the programs share the servers, and each needs its own lease ID
        fast_results = list(program(fast.server, Random(seed)))
        general.call(Switch.disable, name, True)
        try:
            general_results = list(program(general.server, Random(seed)))
            assert any(general.call(Switch.was_reached))
        finally:
            general.call(Switch.disable, None)
        assert fast_results == general_results
