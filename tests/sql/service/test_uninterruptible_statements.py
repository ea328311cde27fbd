"""A statement in one long function call times out, and holds up nothing while its thread keeps running."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import dqlite_py
from dqlite_py.sql.engine.statements import MAX_ABANDONED_REPEATS, MAX_ABANDONED_STATEMENTS
from harness.embedded import url as free_url
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.kit.models import hostile_sql

pytestmark = pytest.mark.process

TIMEOUTS = ("--sql-query-timeout=300ms", "--sql-statement-timeout=300ms")
DEMOTED_CALL_TIMEOUT_S = 900  # on a busy machine, a thread with a low priority gets about 1 % of a CPU
LONG_TIMEOUTS = tuple(f"--sql-{kind}-timeout={DEMOTED_CALL_TIMEOUT_S}s" for kind in ("query", "statement"))
ELECTION_MS = 5000  # such a thread stalls its server if it is preempted while it holds the GIL
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
MEGABYTES = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT ?) SELECT randomblob(1000000) FROM n"


def call(size: int = 40_000_000) -> str:
    """Return one call of trim(), which takes a second for each 5,000 to 17,000 characters, depending on the CPU."""
    return f"length(ltrim(printf('%.*c', {size} + random() % 2, 'a'), printf('%.*c', 40000, 'b') || 'a'))"


def connect(*members: ServerProcess, name: str = "app", timeout_s: int = 60, **settings) -> dqlite_py.Connection:
    addresses = ",".join(member.address.client for member in members)
    create = "" if name == "etcd" else "&create=true"
    url = f"dqlite://{addresses}/{name}?timeout_s={timeout_s}{create}"
    return dqlite_py.connect(url, autocommit=True, **settings)


def post(member: ServerProcess, path: str, body: object) -> str:
    request = Request(f"http://{member.address.client}{path}", json.dumps(body).encode())
    with build_opener(ProxyHandler({})).open(request, timeout=300) as response:
        return response.read().decode()


def demoted_threads(member: ServerProcess) -> int:
    """Count the threads of a server that have a lower priority than its first."""
    priorities = []
    for thread in Path(f"/proc/{member.pid}/task").iterdir():
        with suppress(ProcessLookupError):  # it has just ended
            priorities.append(os.getpriority(os.PRIO_PROCESS, int(thread.name)))
    return sum(priority > priorities[0] for priority in priorities)


def times_out(connection: dqlite_py.Connection, sql: str) -> None:
    with pytest.raises(sqlite3.OperationalError, match="cannot stop") as failure:
        connection.execute(sql).fetchall()
    assert failure.value.sqlite_errorname == "SQLITE_INTERRUPT"


def query(member: ServerProcess, sql: str) -> None:
    with closing(connect(member)) as connection:
        times_out(connection, f"SELECT {sql} FROM t")


def query_after_rows(member: ServerProcess, sql: str) -> None:
    with closing(connect(member)) as connection:
        rows = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n)"
        times_out(connection, f"{rows} SELECT iif(i < 30000, i, i + {sql}) FROM n")


def query_in_snapshot(member: ServerProcess, sql: str) -> None:
    with closing(connect(member)) as connection:
        connection.execute("BEGIN")
        times_out(connection, f"SELECT {sql} FROM t")
        assert connection.execute("SELECT count(*) > 0 FROM t").fetchall() == [(1,)]


def query_of_keys(member: ServerProcess, sql: str) -> None:
    with closing(connect(member, name="etcd")) as connection:
        times_out(connection, f"SELECT {sql} FROM kv")


def write(member: ServerProcess, sql: str) -> None:
    with closing(connect(member)) as connection:
        times_out(connection, f"INSERT INTO t VALUES ('lost'), ({sql})")


def write_in_large_transaction(member: ServerProcess, sql: str) -> None:
    with closing(connect(member)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("CREATE TEMP TABLE scratch AS SELECT 'lost' AS a")
        connection.execute("INSERT INTO t SELECT a FROM scratch")
        for _ in range(4):  # the pages spill into the WAL, and from there into files
            connection.execute(f"INSERT INTO filler {MEGABYTES}", (2,))
        times_out(connection, f"INSERT INTO t VALUES ({sql})")
        with pytest.raises(sqlite3.OperationalError):
            connection.execute("COMMIT")


def write_over_http(member: ServerProcess, sql: str) -> None:
    assert "cannot stop" in post(member, "/db/execute?database=app", [f"INSERT INTO t VALUES ('lost'), ({sql})"])


def query_over_hrana(member: ServerProcess, sql: str) -> None:
    requests = [{"type": "execute", "stmt": {"sql": f"SELECT {sql} FROM t"}}, {"type": "close"}]
    assert "cannot stop" in post(member, "/hrana/app/v2/pipeline", {"requests": requests})


KINDS = (
    query, query_after_rows, query_in_snapshot, query_of_keys, query_over_hrana,
    write, write_in_large_transaction, write_over_http,
)  # fmt: skip


def prepare(cluster: Cluster) -> None:
    cluster.wait_leader().client.put(b"key", b"value")
    for name in ("app", "other"):
        with closing(connect(*cluster.members, name=name)) as connection:
            connection.executescript("CREATE TABLE t(a); INSERT INTO t VALUES ('kept'); CREATE TABLE filler(a)")


@pytest.fixture
def member() -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), 1, options=Options(extra=TIMEOUTS)) as cluster:
        prepare(cluster.start())
        yield cluster.members[0]


def churn(member: ServerProcess, name: str, megabytes: int) -> None:
    with closing(connect(member, name=name)) as connection:
        for _ in range(megabytes // 2):
            connection.execute("DELETE FROM filler")
            connection.execute(f"INSERT INTO filler {MEGABYTES}", (2,))


def require_intact(member: ServerProcess, rows: list[tuple[object]]) -> None:
    with closing(connect(member)) as connection:
        assert connection.execute("SELECT a FROM t ORDER BY rowid").fetchall() == rows
    with closing(connect(member)) as connection, closing(sqlite3.connect(":memory:")) as copy:
        connection.backup(copy)
        assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=[pytest.mark.ci] * (kind is write)) for kind in KINDS])
def test_an_endless_call_holds_up_neither_checkpoints_nor_a_snapshot_nor_sigterm(member: ServerProcess, kind) -> None:
    kind(member, call())
    churn(member, "app", 60)  # more than the WALs may hold
    churn(member, "other", 4)
    for _ in range(50):
        member.client.put(b"key", bytes(1 << 20))
    assert sum(map(len, member.client.download(SNAPSHOT, b"", 60))) > 1 << 20
    require_intact(member, [("kept",)])
    assert demoted_threads(member) == 1
    assert member.terminate(60) == 0
    member.start()
    require_intact(member, [("kept",)])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("kind", hostile_sql.UNINTERRUPTIBLE_KINDS)
def test_every_kind_of_long_call_times_out(member: ServerProcess, kind: str, seed: int) -> None:
    hostile = hostile_sql.UNINTERRUPTIBLE_KINDS[kind](Random(seed))
    with closing(connect(member)) as connection:
        for sql in hostile_sql.SCHEMA:
            connection.execute(sql)
        with pytest.raises(sqlite3.DatabaseError, match=r"took too long|too complex"):
            [connection.execute(*one).fetchall() for one in (*zip(hostile.setup), (hostile.sql, hostile.parameters))]
    require_intact(member, [("kept",)])
    assert member.terminate(60) == 0


@pytest.mark.parametrize(
    ("path", "before", "after"),
    [("query?transaction&", [], []), ("request?transaction&", [], []), ("query?", ["BEGIN"], ["COMMIT"])],
    ids=["query", "request", "script"],
)
def test_each_query_of_an_abandoned_snapshot_reports_the_error_over_http(member, path, before, after) -> None:
    body = [*before, "SELECT a FROM t", f"SELECT {call()}", *after]
    results = json.loads(post(member, f"/db/{path}database=app", body))["results"]
    assert ["cannot stop" in one.get("error", "") for one in results] == [sql.startswith("SELECT") for sql in body]


def test_a_users_abandoned_statements_are_limited_and_do_not_count_against_others(member: ServerProcess) -> None:
    with closing(connect(member)) as connection:
        for _ in range(MAX_ABANDONED_REPEATS):
            write(member, call(1_000_000))
        with pytest.raises(sqlite3.OperationalError, match="2 statements of database app"):
            connection.execute(f"INSERT INTO t VALUES ('lost'), ({call(1_000_000)})")
        for number in range(MAX_ABANDONED_REPEATS, MAX_ABANDONED_STATEMENTS):
            (query, write)[number % 2](member, call(1_000_000 + number))
        for sql in (f"SELECT {call()}", f"INSERT INTO t VALUES ({call()})"):
            with pytest.raises(sqlite3.OperationalError, match="8 statements of database app"):
                connection.execute(sql)
    assert "8 statements of" in post(member, "/db/execute?database=app", ["INSERT INTO t VALUES ('lost')"])
    assert demoted_threads(member) == MAX_ABANDONED_STATEMENTS
    churn(member, "other", 2)


def test_a_long_call_finishes_at_a_low_priority_and_its_transaction_continues_at_the_normal_one() -> None:
    with Cluster(Dqlite(), 1, options=Options(extra=LONG_TIMEOUTS)) as cluster:
        (member,) = cluster.start().members
        connection = connect(member, timeout_s=DEMOTED_CALL_TIMEOUT_S, check_same_thread=False)
        with closing(connection), ThreadPoolExecutor(1) as pool:
            connection.execute("CREATE TABLE t(a)")
            connection.execute("BEGIN IMMEDIATE")
            running = pool.submit(connection.execute, f"INSERT INTO t VALUES ({call(10_000)})")
            eventually(lambda: demoted_threads(member) == 1, "a thread with a low priority")
            running.result()
            eventually(lambda: demoted_threads(member) == 0, "the end of that thread")
            connection.execute("INSERT INTO t VALUES (1)")
            connection.execute("COMMIT")
            assert connection.execute("SELECT a FROM t").fetchall() == [(0,), (1,)]
        assert member.terminate(60) == 0


def test_many_short_queries_of_one_snapshot_keep_the_normal_priority() -> None:
    with Cluster(Dqlite(), 1) as cluster, ThreadPoolExecutor(1) as pool:
        prepare(cluster.start())
        (member,) = cluster.members
        queries = [f"SELECT {number} + {call(50)}" for number in range(200)]
        running = pool.submit(post, member, "/db/query?transaction&database=app", queries)
        while wait([running], 0.02).not_done:
            assert demoted_threads(member) == 0
        assert [one["values"] for one in json.loads(running.result())["results"]] == [[[n]] for n in range(200)]


def test_an_endless_call_times_out_while_a_virtual_table_stores_its_buffers(member: ServerProcess) -> None:
    with closing(connect(member)) as connection, closing(sqlite3.connect(":memory:")) as copy:
        connection.backup(copy)
        copy.execute("CREATE VIRTUAL TABLE docs USING fts4(body)")
        copy.execute(f"CREATE INDEX slow ON docs_segdir({call().replace('random()', 'level')})")
        connection.restore(copy)
        times_out(connection, "INSERT INTO docs VALUES ('lost')")
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("INSERT INTO docs VALUES ('lost')")
        times_out(connection, "COMMIT")
        connection.rollback()
        assert connection.execute("SELECT * FROM docs").fetchall() == []
    churn(member, "app", 2)


def test_large_transactions_commit_while_an_abandoned_query_holds_its_lock(member: ServerProcess) -> None:
    query(member, call())
    with closing(connect(member)) as connection:
        for _ in range(4):  # a checkpoint begins while the parts of one are proposed
            connection.execute("BEGIN IMMEDIATE")
            for _ in range(5):
                connection.execute(f"INSERT INTO filler {MEGABYTES}", (2,))
            connection.execute("COMMIT")
        assert connection.execute("SELECT count(*) FROM filler").fetchall() == [(40,)]
    require_intact(member, [("kept",)])


def test_an_abandoned_query_beside_a_long_write_does_not_block_another_database() -> None:
    endless = "INSERT INTO t WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
    options = Options(extra=("--sql-query-timeout=200ms",))
    with ThreadPoolExecutor(1) as threads, Cluster(Dqlite(), 1, options=options) as cluster:
        prepare(cluster.start())
        member = cluster.members[0]
        query(member, call())
        post(member, "/db/execute?database=app", ["INSERT INTO t VALUES (1)"])
        writing = threads.submit(post, member, "/db/execute?database=app", [endless])
        churn(member, "other", 90)
        assert not writing.done()


def test_an_integrity_check_of_an_endless_column_holds_up_neither_writes_nor_sigterm(member: ServerProcess) -> None:
    column = call().replace("random()", "length(a)")
    assert "error" not in post(member, "/db/execute?database=app", [f"ALTER TABLE t ADD COLUMN g TEXT AS ({column})"])
    with ThreadPoolExecutor(1) as threads:
        checking = threads.submit(lambda: b"".join(member.client.download("/dqlite.v1.Admin/Check", b"", 120)))
        for _ in range(200):
            member.client.put(b"key", bytes(1 << 20))
            if checking.done():
                break
        assert "timed out" in str(checking.exception())
    assert demoted_threads(member) == 1
    assert member.terminate(60) == 0


def test_only_the_abandoned_statement_of_a_request_fails(member: ServerProcess) -> None:
    body = ["INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)", f"INSERT INTO t VALUES ({call()})"]
    results = json.loads(post(member, "/db/execute?database=app", body))["results"]
    assert ["error" in result for result in results] == [False, False, True]
    require_intact(member, [("kept",), (1,), (2,)])


def test_a_slow_call_within_the_time_limit_returns_its_result() -> None:
    with (
        Cluster(Dqlite(), 1, options=Options(extra=LONG_TIMEOUTS)) as cluster,
        closing(connect(cluster.start().members[0], timeout_s=DEMOTED_CALL_TIMEOUT_S)) as connection,
    ):
        assert connection.execute(f"SELECT {call(8000)}").fetchall() == [(0,)]
        assert b"abandoned" not in cluster.members[0].log()


def test_a_deposed_leader_applies_new_entries_while_its_write_and_its_query_still_run() -> None:
    with Cluster(Dqlite(), 3, options=Options(election_ms=ELECTION_MS)) as cluster, ThreadPoolExecutor(2) as threads:
        prepare(cluster.start())
        old = cluster.wait_leader()
        new = next(member for member in cluster.members if member is not old)
        with closing(connect(old, check_same_thread=False)) as writer:
            writer.execute("BEGIN IMMEDIATE")
            writer.execute("INSERT INTO t VALUES (random())")  # this cannot be replayed
            writer.execute("SELECT a FROM t").fetchall()
            stuck = threads.submit(query, old, call()), threads.submit(writer.execute, f"SELECT {call()}")
            eventually(lambda: demoted_threads(old) == 2, "the statements run", 60)
            cluster.move_leader_to(new)
            stuck[0].result()
            with pytest.raises(sqlite3.OperationalError):
                stuck[1].result()
        with closing(connect(new)) as connection:
            connection.execute("INSERT INTO t VALUES ('new')")
        new.client.put(b"key", b"new")
        assert old.client.get(b"key") == b"new"
        require_intact(old, [("kept",), ("new",)])
        assert demoted_threads(old) == 2


RESTARTING_PROGRAM = """
import os, sqlite3, sys
import dqlite_py

urls = {"listen_client_urls": sys.argv[3], "listen_peer_urls": sys.argv[4]}
for attempt in range(2):
    with dqlite_py.Node(sys.argv[1], **urls, flags={"sql-statement-timeout": "300ms"}) as node:
        connection = node.connect("app", create=True, autocommit=True)
        connection.execute("CREATE TABLE IF NOT EXISTS t(a)")
        connection.execute("INSERT INTO t VALUES (1)")
        try:
            connection.execute("BEGIN")
            connection.execute(f"INSERT INTO t VALUES ({sys.argv[2]})")
        except sqlite3.OperationalError:
            connection.rollback()
        print(connection.execute("SELECT count(*) FROM t").fetchone()[0], flush=True)
        connection.close()
os._exit(0)  # Python would wait for the abandoned threads
"""


UPGRADING_PROGRAM = """
import logging, os, sys
import dqlite_py
from dqlite_py.sql.service import machine
from dqlite_py.sql.engine import reindex

logging.basicConfig()
machine.MAX_REBUILD_CPU_S = 0.3
urls = {"listen_client_urls": sys.argv[3], "listen_peer_urls": sys.argv[4]}
column = f"ALTER TABLE t ADD COLUMN g TEXT AS ({sys.argv[2]})"
for script in (f"CREATE TABLE t(a); CREATE INDEX i ON t(a || ''); INSERT INTO t VALUES (1); {column}", "DROP TABLE t"):
    with dqlite_py.Node(sys.argv[1], **urls, flags={"sql-memory-limit": str(16 << 20)}) as node:
        connection = node.connect("app", create=True, autocommit=True)
        connection.executescript(script)
        print("written", flush=True)
        connection.close()
    reindex.SQLITE_VERSION = "9.9.9"
os._exit(0)  # Python would wait for the abandoned thread
"""


@pytest.mark.parametrize("column", [call().replace("random()", "length(a)"), "hex(zeroblob(a * 30000000))"])
def test_writes_go_on_if_the_indexes_of_another_version_are_too_expensive_to_check(tmp_path: Path, column: str) -> None:
    command = [sys.executable, "-c", UPGRADING_PROGRAM, str(tmp_path / "data"), column, free_url(), free_url()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["written", "written"], done.stderr
    assert done.stderr.count("REINDEX") == 1, done.stderr


def test_an_embedded_member_restarts_while_its_abandoned_statement_still_runs(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RESTARTING_PROGRAM, str(tmp_path / "data"), call(), free_url(), free_url()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["1", "2"], done.stderr


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_abandoned_statements_that_end_during_other_writes_change_nothing(seed: int) -> None:
    random, done, acknowledged = Random(seed), threading.Event(), [("kept",)]

    def keep_writing(cluster: Cluster) -> None:
        with closing(connect(*cluster.members, timeout=60)) as connection:
            while not done.wait(0.01):
                connection.execute("INSERT INTO t VALUES (?)", row := (len(acknowledged),))
                acknowledged.append(row)
                connection.execute("REPLACE INTO filler(rowid, a) VALUES (1, randomblob(200000))")

    options = Options(election_ms=ELECTION_MS, extra=TIMEOUTS)
    with Cluster(Dqlite(), 3, options=options) as cluster, ThreadPoolExecutor(1) as threads:
        prepare(cluster.start())
        writing = threads.submit(keep_writing, cluster)
        try:
            for _ in range(4):
                random.choice(KINDS)(random.choice(cluster.members), call(random.randrange(36_000, 40_000)))
                if random.random() < 0.5:
                    cluster.move_leader_to(random.choice(cluster.members))
                time.sleep(random.random())
            eventually(lambda: not any(map(demoted_threads, cluster.members)), "the calls end", DEMOTED_CALL_TIMEOUT_S)
        finally:
            done.set()
        writing.result()
        for member in cluster.members:
            require_intact(member, acknowledged)
        assert [member.terminate() for member in cluster.members] == [0, 0, 0]
