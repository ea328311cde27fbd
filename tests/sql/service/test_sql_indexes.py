"""Users' indexes on etcd's keyspace: queries use them, they replicate, and etcd is unaffected."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoSpace
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import EMBEDDING_PROGRAM_CALLER, AuthState, Caller, User
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than, put, put_many
from tests.kit.simulation.sql_cluster import SimTransaction, SqlReplica, run_query_request, statement
from tests.sql.service.keyspace_scenes import play_keys, query_keyspace

BY_N = "json_extract(json, '$.n')"
CREATE = f"CREATE INDEX by_n ON kv ({BY_N})"


async def change(member: SimReplica, *statements: str, caller: Caller | None = None) -> str:
    """Run statements that change the keyspace; return the error, empty if there is none."""
    assert isinstance(member, SqlReplica)
    said = [statement(one) for one in statements]
    request = pb.ExecuteRequest(database="etcd", statements=said)
    return str((await member.sql.execute(request, caller)).error.message)


async def hashes(cluster: SimCluster) -> list[int]:
    """Return etcd's hash of the same history on every member."""
    await cluster.settle()
    request = rpc.HashKVRequest(revision=10)
    return [(await member.kv.hash_kv(request)).hash for member in cluster.members]


def test_an_index_returns_the_same_rows_as_a_scan(tmp_path: Path) -> None:
    terms = [
        *(f"{{}} {operator} 3" for operator in ("=", "<", "<=", ">", ">=", "<>")),
        *("{} = '3'", "{} = 'x'", "{} > 'a'", "{} = x'78'", "{} < x'78'", "{} >= x'00'"),
        *("{} = NULL", "{} IS NULL", "{} IS 3", "NOT {} = 3", "{} IN (3, 'x', 9)"),
        *("{} BETWEEN 1 AND 3", "{} = 'X' COLLATE NOCASE", "{} LIKE 'X'", "3 = {}"),
        *("{} = 3 OR key = '/other'", "{} = 3 AND key = '/pods/3'", "{} > 1 AND key > '/pods/3'"),
        "{} IN (SELECT json ->> 'n' FROM kv_at(6))",
    ]
    queries = [
        f"SELECT key, {BY_N} FROM {table} WHERE {term.format(BY_N)} ORDER BY 1, 2"
        for table in ("kv", "kv_at(6)", "kv_history")
        for term in terms
    ]

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put(leader, b"/pods/5", b'{"n": "x"}')
        scanned = [await query_keyspace(leader, query) for query in queries]
        assert await change(others_than(cluster, leader)[0], CREATE) == ""
        assert [await query_keyspace(leader, query) for query in queries] == scanned
        of_kv = queries[: len(terms)]
        plans = [str(await query_keyspace(leader, f"EXPLAIN QUERY PLAN {query}")) for query in of_kv]
        assert sum("index_by_n:" in plan for plan in plans) > len(terms) / 2
        assert "index_by_n:2" in plans[0]
        assert await query_keyspace(leader, "SELECT name, expression FROM indexes") == [("by_n", BY_N)]
        wrong = f"SELECT key FROM kv WHERE {BY_N} = 1 AND nothing = 2"
        request = pb.QueryRequest(database="etcd", statement=statement(wrong))
        assert isinstance(leader, SqlReplica)
        assert (await run_query_request(leader, request))[1].error.offset == wrong.index("nothing")

    play_keys(tmp_path, scene)


def test_an_index_is_replicated_and_changes_nothing_for_etcd(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        before = await hashes(cluster)
        revision = leader.machine.revision
        assert await change(leader, CREATE) == ""
        assert leader.machine.revision == revision
        assert await hashes(cluster) == before
        await behind.crash()
        await put_many(leader, "k", 200)
        await put(leader, b"/new", b'{"n": 77}')
        await behind.start()
        await assert_identical(cluster)
        assert behind.snapshots_received == 1
        await leader.kv.compact(rpc.CompactionRequest(revision=leader.machine.revision))
        await cluster.wait_for(
            lambda: leader.machine.finished_compact_revision == leader.machine.revision, "the compaction"
        )
        for member in cluster.members:
            await member.crash()
        await cluster.settle()
        await assert_identical(cluster)
        for member in cluster.members:
            assert await query_keyspace(member, f"SELECT key FROM kv WHERE {BY_N} > 4") == ["/pods/1", "/new"]
        assert await change(behind, "DROP INDEX by_n") == ""
        assert await query_keyspace(behind, f"SELECT key FROM kv WHERE {BY_N} = 77") == ["/new"]

    play_keys(tmp_path, scene)


def test_creating_an_index_needs_root_space_and_a_single_statement(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert "one index statement" in await change(leader, CREATE, CREATE)
        assert "CREATE INDEX name ON kv" in await change(leader, "DELETE FROM kv")
        talk = SimTransaction(leader)
        assert "use autocommit" in (await talk.begin(database="etcd")).error.message
        assert await change(leader, CREATE.replace("by_n", "old")) == ""
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=leader.replica.member_id, alarm=rpc.NOSPACE)
        await leader.replica.write(KvCommand(KvCommandKind.ALARM, alarm))
        with pytest.raises(NoSpace):
            await change(leader, CREATE)
        assert await change(leader, "DROP INDEX old") == ""
        alarm.action = rpc.AlarmRequest.DEACTIVATE
        await leader.replica.write(KvCommand(KvCommandKind.ALARM, alarm))
        users: Any = {"ann": User(b"", True, ()), "root": User(b"", True, ("root",))}
        state = AuthState(version=b"1", enabled=True, users=users, roles={})
        leader.machine.auth.writer_state = state
        with pytest.raises(PermissionDenied):
            await change(leader, CREATE, caller=Caller("ann", 1))
        assert await change(leader, CREATE, caller=Caller("root", 1)) == ""
        assert await change(leader, "DROP INDEX by_n", caller=EMBEDDING_PROGRAM_CALLER) == ""

    play_keys(tmp_path, scene)
