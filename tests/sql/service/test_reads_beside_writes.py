"""Readers get the committed state without waiting for a writer, and local reads need no leader."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from harness.mixed_versions import CURRENT_SERVER
from harness.processes import Cluster, addresses, eventually
from tests.cli.piped_shell import sql as run_shell
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, outcome_of, slow_down
from tests.kit.simulation.sql_cluster import NAME, execute, query, run_query_request, statement
from tests.sql.service.read_transactions import COUNT, UNAVAILABLE
from tests.sql.service.stream_scenes import play_sql

SCHEMA = "CREATE TABLE item (name); INSERT INTO item VALUES ('lamp')"
NAMES = "SELECT name FROM item"
ENDLESS = "INSERT INTO item WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT 1 FROM c) SELECT sum(n) FROM c"


def test_reads_wait_neither_for_a_slow_write_nor_for_its_rollback(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        version = (await execute(leader, "INSERT INTO t VALUES(1, 1)")).version
        undo = slow_down(leader, f"{NAME}-writer", 30)
        slow = asyncio.ensure_future(outcome_of(execute(leader, "INSERT INTO t VALUES(2, 2)")))
        assert await query(leader, COUNT) == ([1], version)
        assert not slow.done()
        undo()
        isolate(cluster, leader)
        await cluster.wait_for(lambda: leader.database(NAME).is_rolling_back, "the loss of leadership")
        assert await query(leader, COUNT, consistency=pb.LOCAL) == ([1], version)
        assert leader.database(NAME).is_rolling_back
        await slow

    play_sql(tmp_path, scene)


def test_a_read_does_not_wait_for_the_replication_of_a_large_commit(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        version = (await execute(leader, "INSERT INTO t VALUES(1, 1)")).version
        hosted = leader.database(NAME)
        write = asyncio.ensure_future(outcome_of(execute(leader, "INSERT INTO t VALUES(2, randomblob(6000000))")))
        isolate(cluster, leader)
        await cluster.wait_for(lambda: hosted.db.size_bytes > 6_000_000, "an uncommitted large write")
        assert await query(leader, COUNT, consistency=pb.LOCAL) == ([1], version)
        assert hosted.db.size_bytes > 6_000_000
        assert not write.done()
        await write

    play_sql(tmp_path, scene)


def test_every_pragma_reports_the_same_beside_an_uncommitted_write(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)

        async def report(name: str) -> Any:
            request = pb.QueryRequest(database=NAME, statement=statement(f"PRAGMA {name}"), consistency=pb.LOCAL)
            rows, head = await run_query_request(leader, request)
            return sorted(map(repr, rows)), head.error.message

        # The lists of functions and modules grow as a connection is used.
        names = sorted(set((await query(leader, "PRAGMA pragma_list"))[0]) - {"function_list", "module_list"})
        before = {name: await report(name) for name in names}
        assert before["mmap_size"] == (["0"], "")
        isolate(cluster, leader)
        write = asyncio.ensure_future(outcome_of(execute(leader, "CREATE TABLE later (a)")))
        await cluster.wait_for(lambda: leader.database(NAME).speculation, "an uncommitted write")
        assert {name: await report(name) for name in names} == before
        assert leader.database(NAME).speculation
        await write

    play_sql(tmp_path, scene)


def test_a_read_of_an_idle_database_uses_the_connections_that_a_slow_write_opens(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        database = leader.database(NAME).db
        database.close_idle_connections()
        undo = slow_down(leader, f"{NAME}-writer", 30)
        reading = asyncio.ensure_future(query(leader, COUNT))
        await asyncio.sleep(0.1)
        undo()
        database.ensure_connections()  # a write does this first
        assert (await asyncio.wait_for(reading, 1))[0] == [0]

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("seed", range(4))
def test_reads_return_prefixes_of_the_final_history_across_leader_changes(tmp_path: Path, seed: int) -> None:
    random, acknowledged, seen = Random(seed), set[int](), list[list[int]]()
    history = "SELECT b + 0 FROM t ORDER BY a"

    async def write(cluster: SimCluster, number: int) -> None:
        with suppress(*UNAVAILABLE):
            await execute(random.choice(cluster.members), f"INSERT INTO t(b) VALUES(format('%-3000d', {number}))")
            acknowledged.add(number)

    async def read(member: Any, level: Any) -> None:
        required = set(acknowledged) if level == pb.LINEARIZABLE else set()
        with suppress(*(UNAVAILABLE if level == pb.LINEARIZABLE else ())):
            rows, _ = await query(member, history, consistency=level)
            assert required <= set(rows)
            seen.append(rows)

    async def scene(cluster: SimCluster) -> None:
        await cluster.settle()
        async with asyncio.TaskGroup() as tasks:
            for number in range(100):
                if number % 50 == 10 and cluster.leader is not None:
                    isolate(cluster, cluster.leader)
                elif number % 50 == 35:
                    cluster.network.heal()
                tasks.create_task(write(cluster, number))
                await asyncio.sleep(random.choice((0, 0.001, 0.003, 0.5)))
                for member in cluster.members:
                    tasks.create_task(read(member, random.choice((pb.LOCAL, pb.LINEARIZABLE))))
        await cluster.settle()
        final, _ = await query(leader_of(cluster), history)
        assert all(rows == final[: len(rows)] for rows in seen)

    play_sql(tmp_path, scene)


def fetch(address: str, path: str, body: Any = None) -> bytes:
    with closing(HTTPConnection(address, timeout=60)) as client:
        client.request("POST" if body else "GET", path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = client.getresponse()
        assert response.status == 200, response.read()
        return response.read()


def check_connection(connection: Any) -> None:
    with closing(connection), closing(sqlite3.connect(":memory:")) as copy:
        assert connection.execute(NAMES).fetchall() == [("lamp",)]
        assert "lamp" in "".join(connection.iterdump())
        assert b"lamp" in connection.serialize()
        connection.backup(copy)
        assert copy.execute(NAMES).fetchall() == [("lamp",)]
        for pragma in ("table_info(item)", "user_version", "integrity_check", "journal_mode", "journal_mode = WAL"):
            assert connection.execute(f"PRAGMA {pragma}").fetchall()
        connection.executescript(f"BEGIN; {NAMES}; COMMIT")
        connection.execute("BEGIN")
        assert connection.execute(NAMES).fetchall() == [("lamp",)]
        assert "lamp" in "".join(connection.iterdump())
        connection.commit()


def check_all_readers(address: str, level: str, directory: Path) -> None:
    """Read the committed row through the driver, the shell and HTTP."""
    check_connection(dqlite_py.connect(f"dqlite://{address}/main", consistency=level))
    server: Any = SimpleNamespace(address=address)
    for arguments, expected in (
        (["main", ".dump"], "lamp"),
        (["main", ".dump item"], "lamp"),
        (["main", f".backup {directory}/copy.db", ".tables"], "item"),
        (["main", f".explain {NAMES}"], "item"),
        (["etcd", ".tables"], "leases"),
        (["-c", ".databases"], "main"),
    ):
        result = run_shell(server, f"--consistency={level}", *arguments)
        assert expected in result.stdout, result
    assert b"lamp" in (directory / "copy.db").read_bytes()
    assert "item" in run_shell(server, typed=f".consistency {level}\n.open main\n.schema\n").stdout
    option = "level=none" if level == "local" else "level=linearizable"
    for path in ("query?", "query?transaction&", "request?", "request?transaction&"):
        assert b'[["lamp"]]' in fetch(address, f"/db/{path}{option}", [NAMES, NAMES])
    assert b'[["lamp"]]' in fetch(address, f"/db/request?{option}", ["BEGIN", NAMES, "COMMIT"])
    for path in ("backup?", "backup?fmt=sql&", "backup?vacuum&"):
        assert b"lamp" in fetch(address, f"/db/{path}{option}")


@pytest.mark.process
@pytest.mark.parametrize("autocommit", [True, -1])
def test_every_api_reads_during_an_endless_write(tmp_path: Path, autocommit: bool) -> None:
    (own,) = addresses(1, tmp_path, proxied=False)
    urls = {"listen_client_urls": f"http://{own.client}", "listen_peer_urls": f"http://{own.host}:{own.real_peer_port}"}
    url = f"dqlite://{own.client}/main?create=true"
    with (
        dqlite_py.Node(str(own.data_dir), **urls) as node,
        closing(dqlite_py.connect(url, autocommit=autocommit, check_same_thread=False)) as writer,
        ThreadPoolExecutor() as pool,
    ):
        writer.executescript(SCHEMA)
        writer.commit()
        writing = pool.submit(writer.execute, ENDLESS)
        try:
            check_all_readers(own.client, "linearizable", tmp_path)
            check_connection(node.connect("main"))
            for texts in ([NAMES], ["BEGIN", NAMES, "COMMIT"], ["BEGIN TRANSACTION READONLY", NAMES, "COMMIT"]):
                requests = [*({"type": "execute", "stmt": {"sql": text}} for text in texts), {"type": "close"}]
                assert b"lamp" in fetch(own.client, "/v2/pipeline", {"requests": requests})
            assert not writing.done()
        finally:
            writer.interrupt()


@pytest.mark.process
def test_local_reads_work_on_a_leader_that_has_lost_its_quorum_and_after_its_restart(tmp_path: Path) -> None:
    with Cluster(CURRENT_SERVER, 3) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.start().wait_leader()
        address = leader.address.client
        fetch(address, "/db/execute", SCHEMA.split(";"))
        for member in set(cluster.members) - {leader}:
            member.kill()
        pool.submit(fetch, address, "/db/execute", ["INSERT INTO item VALUES ('never')"])
        check_all_readers(address, "local", tmp_path)
        leader.kill()
        leader.start(wait=False)

        def has_started() -> bool:
            with suppress(OSError, AssertionError):
                return b"lamp" in fetch(address, "/db/query?level=none", [NAMES])
            return False

        eventually(has_started, "the restart")
        check_all_readers(address, "local", tmp_path)
