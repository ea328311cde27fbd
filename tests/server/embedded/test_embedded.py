"""Members that are embedded in this process, with real threads, files and sockets."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import date
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text

import dqlite_py
from dqlite_py.errors import DataDirInUse, DiskFailed, InvalidSetting, StartRefused
from dqlite_py.server import server
from harness.embedded import node, url
from harness.processes import eventually

pytestmark = pytest.mark.process


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[dqlite_py.Node]:
    with node(tmp_path) as started:
        yield started


@pytest.mark.core
def test_a_node_behaves_like_sqlite3(alone: dqlite_py.Node) -> None:
    connection = alone.connect("app", create=True)
    with connection:
        connection.execute("CREATE TABLE t (a INTEGER PRIMARY KEY, b TEXT NOT NULL)")
        connection.executemany("INSERT INTO t (b) VALUES (?)", [("x",), ("y",)])
    with pytest.raises(dqlite_py.IntegrityError), connection:
        connection.execute("INSERT INTO t (b) VALUES ('z')")
        connection.execute("INSERT INTO t (b) VALUES (NULL)")
    for consistency in ("linearizable", "bounded(1)", "local"):
        cursor = connection.execute("SELECT * FROM t ORDER BY a", consistency=consistency)
        assert [column[:2] for column in cursor.description or ()] == [("a", "INTEGER"), ("b", "TEXT")]
        assert cursor.fetchall() == [(1, "x"), (2, "y")]
        with pytest.raises(dqlite_py.OperationalError, match="no such table: u"):
            connection.execute("SELECT * FROM u", consistency=consistency)
    connection.execute("DELETE FROM t")
    within = connection.execute("SELECT count(*) FROM t", consistency="local").fetchone()
    assert within == (0,), "a transaction sees its own writes"
    connection.rollback()
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"
    assert connection.execute(endless).fetchone() == (1,)
    large = connection.execute("SELECT zeroblob(40000000) UNION ALL SELECT zeroblob(40000000)")
    assert [len(row[0]) for row in large] == [40_000_000] * 2
    connection.close()
    with pytest.raises(dqlite_py.ProgrammingError, match="closed"):
        connection.execute("SELECT 1", consistency="local")


def test_direct_reads_are_traced_and_validated_like_other_reads(alone: dqlite_py.Node) -> None:
    with closing(alone.connect("app", create=True)) as connection:
        recorded: list[str] = []
        connection.set_trace_callback(recorded.append)
        connection.execute("SELECT 1")
        assert recorded == ["SELECT 1"]
        with pytest.raises(sqlite3.ProgrammingError):
            connection.execute("SELECT ?", 5)  # type: ignore[arg-type]


@pytest.mark.filterwarnings("ignore:The default date converter is deprecated")  # sqlite3 warns since Python 3.12
def test_connections_take_the_arguments_of_sqlite3(alone: dqlite_py.Node) -> None:
    class Own(dqlite_py.Connection):
        pass

    recorded = {"create": True, "detect_types": dqlite_py.PARSE_DECLTYPES, "timeout": 10}
    with alone.connect("app", factory=Own, foreign_keys=True, **recorded) as connection:
        assert isinstance(connection, Own)
        connection.execute("CREATE TABLE t (day DATE)")
        connection.execute("INSERT INTO t VALUES (?)", (date(2026, 6, 1),))
        assert connection.execute("SELECT day FROM t").fetchone() == (date(2026, 6, 1),)
        assert connection.execute("PRAGMA foreign_keys").fetchone() == (1,)
    connection.close()


@pytest.mark.core
def test_an_asyncio_connection_does_not_block_its_event_loop(alone: dqlite_py.Node) -> None:
    slow = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)
        SELECT * FROM n LIMIT 300000"""

    async def use() -> None:
        async with alone.aconnect("app", create=True, consistency="local") as connection:
            await connection.execute("CREATE TABLE t (a)")
            await connection.executemany("INSERT INTO t VALUES (?)", [(1,), (2,)])
            await connection.commit()
            assert await (await connection.execute("SELECT a FROM t")).fetchall() == [(1,), (2,)]
            scan = asyncio.ensure_future(connection.execute(slow))
            await asyncio.sleep(0)
            assert not scan.done()
            scan.cancel()
            with pytest.raises(asyncio.CancelledError):
                await scan
            assert await (await connection.execute("SELECT max(a) FROM t")).fetchone() == (2,)
            alone.stop()
            with pytest.raises(dqlite_py.OperationalError, match="stopped"):
                await connection.execute("SELECT 1")

    asyncio.run(use())


def test_set_quota_changes_the_quota_of_a_database(alone: dqlite_py.Node) -> None:
    connection = alone.connect("app", create=True, autocommit=True)
    connection.execute("CREATE TABLE t (a)")
    alone.set_quota("app", 1)
    with pytest.raises(dqlite_py.OperationalError, match=" 1 bytes"):
        connection.execute("INSERT INTO t VALUES (zeroblob(100000))")
    alone.set_quota("app", 0)
    connection.execute("INSERT INTO t VALUES (zeroblob(100000))")
    with pytest.raises(dqlite_py.OperationalError, match="no such database"):
        alone.set_quota("other", 1)
    connection.close()


@pytest.mark.ci
def test_sqlalchemy_accepts_in_process_connections(alone: dqlite_py.Node) -> None:
    alone.connect("app", create=True).close()
    engine = create_engine("dqlite://", creator=lambda: alone.connect("app", isolation_level="SERIALIZABLE"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE t (a)"))
        connection.execute(text("INSERT INTO t VALUES (:a)"), {"a": 1})
    with engine.connect() as connection:
        assert connection.execute(text("SELECT a FROM t")).all() == [(1,)]
    engine.dispose()


def test_local_reads_do_not_wait_for_the_member(alone: dqlite_py.Node) -> None:
    connection = alone.connect("app", create=True, consistency="local", autocommit=True)
    connection.execute("CREATE TABLE t (a)")
    connection.execute("INSERT INTO t VALUES (1)")
    busy, go_on = threading.Event(), threading.Event()

    def hold() -> None:
        busy.set()
        go_on.wait(30.0)

    member = alone._member
    assert member is not None
    assert member._loop is not None
    eventually(lambda: connection.execute("SELECT a FROM t").fetchall(), "connections are open")
    member._loop.call_soon_threadsafe(hold)
    assert busy.wait(30.0)
    try:
        assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]
    finally:
        go_on.set()


@pytest.mark.ci
def test_three_nodes_in_one_process_keep_serving_while_their_leader_is_stopped(tmp_path: Path) -> None:
    first = node(tmp_path).start()
    joined = first._config.member.listen_client_urls[0]
    nodes = [first, *(node(tmp_path, name, server=joined).start() for name in ("n2", "n3"))]
    assert all(one.ready(60.0) for one in nodes)
    connections = [one.connect("app", create=True, autocommit=True) for one in nodes]
    connections[0].execute("CREATE TABLE t (a INTEGER PRIMARY KEY)")
    half, over = threading.Event(), threading.Event()
    recorded: list[int] = []
    seen: list[int] = []

    def write() -> None:
        number = 0
        while not over.is_set():
            number += 1
            connections[1].execute("INSERT INTO t VALUES (?)", (number,))
            seen.append(connections[2].execute("SELECT max(a) FROM t").fetchone()[0])
            recorded.append(number)
            if number == 50:
                half.set()

    writing = threading.Thread(target=write)
    writing.start()
    assert half.wait(60.0)
    first.stop()  # it bootstrapped the cluster and is the leader
    reached = len(recorded)
    eventually(lambda: len(recorded) > reached + 50, "writes go on", 60.0)
    first.start()
    reached = len(recorded)
    eventually(lambda: len(recorded) > reached + 20, "and on", 60.0)
    over.set()
    writing.join(60.0)
    assert seen == recorded, "what is acknowledged by one is seen by the others"
    assert first.ready(60.0)
    again = first.connect("app")
    assert [row[0] for row in again.execute("SELECT a FROM t ORDER BY a")] == recorded
    with pytest.raises(dqlite_py.OperationalError, match="stopped"):
        connections[0].execute("SELECT 1")  # opened before the restart
    for one in nodes:
        one.stop()
    for one in nodes:  # a majority is not needed to start, so one thread can start them all
        one.start()
    assert all(one.ready(60.0) for one in nodes)
    for one in nodes:
        one.stop()


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_starting_and_stopping_leaks_neither_thread_nor_file(tmp_path: Path) -> None:
    one = node(tmp_path)
    counts = []
    for number in range(6):
        with one:
            connection = one.connect("app", create=True, autocommit=True)
            connection.execute("CREATE TABLE IF NOT EXISTS t (a)")
            connection.execute("INSERT INTO t VALUES (?)", (number,))
            assert connection.execute("SELECT count(*) FROM t").fetchone() == (number + 1,)
            connection.autocommit = False
            connection.execute("INSERT INTO t VALUES ('never committed')")
        counts.append((threading.active_count(), open_files()))
    threads, files = zip(*counts[1:], strict=True)
    # Threads and files that other tests have left in this process may disappear at any moment.
    eventually(lambda: threading.active_count() <= threads[0], "the worker threads exit")
    eventually(lambda: open_files() <= files[0], "the files are closed")


def test_start_errors_are_raised_to_the_caller(
    tmp_path: Path, alone: dqlite_py.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "STOP_TIMEOUT_S", 0.1)  # for a node that is still joining
    with pytest.raises(DataDirInUse):
        node(tmp_path).start()
    (taken,) = alone._config.member.listen_client_urls
    with pytest.raises(StartRefused, match="listen-client-urls"):
        dqlite_py.Node(str(tmp_path / "x"), listen_client_urls=taken, listen_peer_urls=url()).start()
    with pytest.raises(StartRefused, match="within"):
        node(tmp_path, "n2", server=url()).start(timeout_s=0.2)
    with pytest.raises(StartRefused, match="running"):
        alone.start()
    with pytest.raises(InvalidSetting, match="force_new_cluster"):
        node(tmp_path, flags={"cluster_reset": True})
    with pytest.raises(InvalidSetting, match="no-such-flag"):
        node(tmp_path, flags={"no_such_flag": 1})
    members = [one.name for one in threading.enumerate() if one.name.endswith("-member")]
    assert members == ["n1-member"]


@pytest.mark.parametrize("has_callback", [False, True])
def test_a_failure_is_reported_to_the_application(tmp_path: Path, has_callback: bool) -> None:
    recorded: list[BaseException] = []

    def failed(error: BaseException) -> None:
        recorded.append(error)
        one.stop()  # allowed in the callback, but not required

    one = node(tmp_path, failed=failed if has_callback else None).start()
    connection = one.connect("app", create=True)
    connection.execute("CREATE TABLE t (a)")  # leaves a transaction open
    member = one._member
    assert member is not None
    assert member._loop is not None
    error = DiskFailed(path="wal", detail="made up")
    member._loop.call_soon_threadsafe(member.databases._env.tasks.fail, error)
    eventually(lambda: not member._thread.is_alive(), "the member ends")
    with pytest.raises(dqlite_py.OperationalError):
        connection.execute("SELECT 1")
    if has_callback:
        assert recorded == [error]
    else:
        with pytest.raises(DiskFailed):
            one.connect("app")
        one.stop()
    with one:
        assert one.ready(60.0)


def test_a_node_changes_no_process_settings_and_exits_without_stop(tmp_path: Path) -> None:
    program = f"""if True:
        import gc, logging, signal, sys
        import dqlite_py
        assert "apsw" not in sys.modules and "asyncio" not in sys.modules
        before = signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
        node = dqlite_py.Node({str(tmp_path / "n")!r}, listen_client_urls={url()!r},
                              listen_peer_urls={url()!r}).start()
        connection = node.connect("app", create=True)
        connection.execute("CREATE TABLE t (a)")
        assert before == (signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM))
        assert not logging.getLogger().handlers and not gc.get_freeze_count()
        assert "grpc" not in sys.modules
        import google.protobuf.internal.python_message  # which we load for its users only
        assert google.protobuf.internal.python_message.GeneratedProtocolMessageType
    """
    found = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60.0)
    load_warnings = ("took too long", "slow request", "the disk is slow", "this server is overloaded")
    recorded = [line for line in found.stderr.splitlines() if not any(text in line for text in load_warnings)]
    assert (found.returncode, found.stdout, recorded) == (0, "", [])


def test_log_lines_show_their_fields_with_any_logging_configuration(tmp_path: Path) -> None:
    program = f"""
        import logging, sys
        import dqlite_py
        if sys.argv[1:]:
            logging.basicConfig()
        dqlite_py.Node({str(tmp_path / "data")!r}, flags={{"enable-v2": "true"}})
    """
    for more in ([], ["set up"]):
        command = [sys.executable, "-c", textwrap.dedent(program), *more]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60.0)
        assert done.returncode == 0, done.stderr
        (line,) = done.stderr.splitlines()
        assert 'setting=--enable-v2 reason="' in line


def test_a_bundled_copy_works_without_package_metadata() -> None:
    bundled = """
import importlib.metadata as metadata

def version(name):
    raise metadata.PackageNotFoundError(name)

metadata.version = version
import dqlite_py
from dqlite_py.server import server
print(dqlite_py.Node)
"""
    done = subprocess.run([sys.executable, "-c", bundled], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
