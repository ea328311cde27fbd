"""Programs that open connections and then fork, as web servers do with --preload.

Each program runs in a process of its own, because pytest's process has threads, which make a fork
warn.
"""

from __future__ import annotations

import sys

import pytest

from harness.ports import free_ports
from harness.processes import Cluster, run

pytestmark = pytest.mark.process

START = """
import asyncio, os, sys
import dqlite_py

URL = sys.argv[1]

def in_children(work, count=3):
    children = []
    for number in range(count):
        child = os.fork()
        if not child:
            work(number)
            sys.exit(0)  # not os._exit(): Python takes down all that it inherited
        children.append(child)
    return children

def ended_well(children):
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children)
"""

BLOCKING = """
connection = dqlite_py.connect(URL, create=True)
connection.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (-1)")

def work(number):
    for _ in range(20):
        with connection:
            connection.execute("INSERT INTO t VALUES (?)", (number,))
        assert connection.execute("SELECT ?", (number,)).fetchall() == [(number,)]

children = in_children(work)
work(3)
ended_well(children)
found = connection.execute("SELECT a, count(*) FROM t GROUP BY a ORDER BY a").fetchall()
assert found == [(-1, 1), (0, 20), (1, 20), (2, 20), (3, 20)], found
"""

TRANSACTION = """
connection = dqlite_py.connect(URL, create=True)
connection.executescript("CREATE TABLE u (a); CREATE TABLE many (a)")
connection.executemany("INSERT INTO many VALUES (?)", [("x" * 1000,)] * 5000)
connection.commit()
rows = dqlite_py.connect(URL).execute("SELECT a FROM many")
connection.execute("INSERT INTO u VALUES ('parent')")

def work(number):
    try:
        rows.fetchall()
        raise AssertionError("the parent's rows")
    except dqlite_py.OperationalError as error:
        assert "forked" in str(error), error
    for use in (lambda: connection.execute("INSERT INTO u VALUES ('child')"), connection.commit):
        try:
            use()
            raise AssertionError("the parent's transaction")
        except dqlite_py.TransactionLost:
            pass
    connection.rollback()
    assert connection.execute("SELECT * FROM u").fetchall() == []

ended_well(in_children(work))
assert len(rows.fetchall()) == 5000
connection.commit()
assert connection.execute("SELECT * FROM u").fetchall() == [("parent",)]
"""

ASYNCIO = """
async def used(connection, number):
    await connection.execute("INSERT INTO v VALUES (?)", (number,))
    return await (await connection.execute("SELECT ?", (number,))).fetchall()

async def opened():
    connection = await dqlite_py.aconnect(URL, create=True, autocommit=True)
    await connection.execute("CREATE TABLE v (a)")
    return connection

with asyncio.Runner() as runner:
    connection = runner.run(opened())

    def work(number):
        asyncio.set_event_loop(None)
        with asyncio.Runner() as own:
            assert own.run(used(connection, number)) == [(number,)]
            own.run(connection.close())

    ended_well(in_children(work))
    assert runner.run(used(connection, 3)) == [(3,)]
    runner.run(connection.close())
"""

POOL = """
import multiprocessing
from sqlalchemy import create_engine, text

engine = create_engine(URL + "?create=true", pool_size=2)
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE w (a)"))

def work(number):
    for _ in range(5):
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO w VALUES (:a)"), {"a": number})

started = [
    multiprocessing.get_context("fork").Process(target=work, args=(number,)) for number in range(3)
]
for process in started:
    process.start()
work(3)
for process in started:
    process.join()
    assert process.exitcode == 0
with engine.connect() as connection:
    assert connection.scalar(text("SELECT count(*) FROM w")) == 20
engine.dispose()
"""

MEMBER = """
client, peer, directory = sys.argv[2:]
node = dqlite_py.Node(directory, listen_client_urls=client, listen_peer_urls=peer)
with node:
    connection = node.connect("app", create=True, autocommit=True)
    connection.execute("CREATE TABLE t (a)")

    def work(number):
        uses = [lambda: node.connect("app")]
        for level in ("local", "linearizable"):
            uses.append(lambda level=level: connection.execute("SELECT 1", consistency=level))
        for use in uses:
            try:
                use()
                raise AssertionError("the parent's member")
            except dqlite_py.OperationalError as error:
                assert "forked" in str(error), error
        with dqlite_py.connect(client.replace("http", "dqlite") + "/app") as own:
            own.execute("INSERT INTO t VALUES (?)", (number,))

    ended_well(in_children(work))
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (3,)
"""


@pytest.mark.parametrize(
    "program", [BLOCKING, TRANSACTION, ASYNCIO, POOL], ids=["blocking", "transaction", "asyncio", "sqlalchemy"]
)
def test_parent_and_children_have_working_connections(
    shared_cluster: Cluster, database_name: str, program: str
) -> None:
    url = f"dqlite://{shared_cluster.endpoints[0]}/{database_name}"
    done = run([sys.executable, "-c", START + program, url], timeout_s=60)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not done.stderr


def test_a_member_stays_with_the_process_that_started_it(tmp_path) -> None:
    ports = free_ports()
    urls = [f"http://127.0.0.1:{next(ports)}" for _ in range(2)]
    command = [sys.executable, "-c", START + MEMBER, "", *urls, str(tmp_path / "data")]
    done = run(command, timeout_s=60)
    assert done.returncode == 0, done.stdout + done.stderr
