"""SQL over etcd's keyspace: committed, at any revision, and only what the caller may read."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import Compacted, FutureRevision
from dqlite_py.etcd.auth.state import READ, AuthState, Caller, RangePermission, User
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.keyspace import _json
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, outcome_of, put
from tests.sql.service.keyspace_scenes import play_keys, query_keyspace


def test_keys_and_their_json_at_any_revision(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        assert await query_keyspace(member, "SELECT key, value FROM kv WHERE json IS NULL") == [
            ("/other", "plain"),
            (b"\xff", b"\xfe"),
        ]
        assert _json(b"[" * 100_000) is None  # nested too deeply
        assert _json('{"ä": 1}'.encode("utf-16-le")) is None
        total = "SELECT sum(json ->> 'n') FROM {} WHERE key GLOB '/pods/*'"
        assert await query_keyspace(member, total.format("kv")) == [10 + 0 + 3 + 4]
        assert await query_keyspace(member, total.format("kv_at(6)")) == [0 + 1 + 2 + 3 + 4]
        changes = "SELECT revision, deleted, version FROM kv_history WHERE key = '/pods/2'"
        assert await query_keyspace(member, changes) == [(4, 0, 1), (10, 1, 0)]
        joined = """SELECT old.key FROM kv_at(6) AS old LEFT JOIN kv USING (key)
            WHERE kv.key IS NULL"""
        assert await query_keyspace(member, joined) == ["/pods/2"]
        with pytest.raises(FutureRevision):
            await query_keyspace(member, "SELECT * FROM kv_at(99)")
        await leader_of(cluster).kv.compact(rpc.CompactionRequest(revision=8))
        with pytest.raises(Compacted):
            await query_keyspace(member, "SELECT * FROM kv_at(6)")
        assert "argument" in await query_keyspace(member, "SELECT * FROM kv_at")
        assert [len(row) for row in await query_keyspace(member, "SELECT * FROM members")] == [6, 6, 6]
        assert await query_keyspace(member, "SELECT name FROM members WHERE is_leader") == [leader_of(cluster).name]
        plan = await query_keyspace(member, "EXPLAIN QUERY PLAN SELECT * FROM kv WHERE key = '/other'")
        assert "VIRTUAL TABLE" in plan[0][-1]

    play_keys(tmp_path, scene)


@pytest.mark.parametrize(
    "term",
    [
        "key = '/pods/3'",
        "key >= '/pods/1' AND key < '/pods/4'",
        "key > '/pods/1'",
        "key <= '/pods/1'",
        "key BETWEEN '/o' AND '/pods/0'",
        "key GLOB '/pods/[13]'",
        "key GLOB '*3'",
        "key LIKE '/PODS/%'",
        "key = '/PODS/3' COLLATE NOCASE",
        "key = x'ff'",
        "key > 5",
        "key IN ('/other', '/pods/4', 7)",
        "key IS NULL",
    ],
)
def test_a_condition_on_the_key_returns_the_same_rows_as_a_scan(tmp_path: Path, term: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        scanned = f"WITH every AS MATERIALIZED (SELECT key FROM kv) SELECT key FROM every WHERE {term}"
        assert await query_keyspace(leader, f"SELECT key FROM kv WHERE {term}") == await query_keyspace(leader, scanned)

    play_keys(tmp_path, scene)


def test_etcds_internal_tables_are_not_accessible(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for table in ("auth_users", "revisions", "meta", "main.auth_tokens"):
            assert "no such table" in await query_keyspace(leader, f"SELECT * FROM {table}")
        assert await query_keyspace(leader, "SELECT name FROM sqlite_schema") == []
        assert "readonly" in await query_keyspace(leader, "CREATE TABLE t(a)")
        assert "may not be modified" in await query_keyspace(leader, "DELETE FROM kv")
        assert "ATTACH is not supported" in await query_keyspace(leader, "ATTACH 'etcd.sqlite' AS x")

    play_keys(tmp_path, scene)


def test_a_user_sees_the_keys_that_it_may_read(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        state = AuthState(
            version=b"1",
            enabled=True,
            users={"ann": User(b"", True, ("some",)), "root": User(b"", True, ("root",))},
            roles={"some": (RangePermission(b"/pods/3", b"/pods/9", READ),)},
        )
        for lease, key in ((1, b"/pods/3"), (2, b"/other")):
            granted = rpc.LeaseGrantRequest(ID=lease, TTL=60)
            await leader.replica.write(KvCommand(KvCommandKind.LEASE_GRANT, granted))
            await leader.kv.put(rpc.PutRequest(key=key, lease=lease))
        leader.machine.auth._install(state)
        query = "SELECT id FROM leases"
        for name, found in (("ann", [1]), ("root", [1, 2])):  # the same rule as for LeaseLeases
            assert await query_keyspace(leader, query, Caller(name, 1), consistency=pb.LOCAL) == found
        for name, count in (("ann", 2), ("root", 6)):
            for table in ("kv", "kv_at(10)"):
                query = f"SELECT count(*) FROM {table}"
                assert await query_keyspace(leader, query, Caller(name, 1), consistency=pb.LOCAL) == [count]

    play_keys(tmp_path, scene)


def test_uncommitted_keys_are_never_visible(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        writing = asyncio.ensure_future(outcome_of(put(old, b"/lost")))
        lost = "SELECT key FROM kv_history WHERE key = '/lost'"
        for _ in range(20):
            assert await query_keyspace(old, lost, consistency=pb.LOCAL) == []
            await asyncio.sleep(0.05)
        await writing

    play_keys(tmp_path, scene)
