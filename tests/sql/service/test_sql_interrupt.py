"""An interrupted or abandoned statement ends, so that other clients can write."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from queue import Queue
from typing import Any

import grpc
import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.kit.clients.scraping import scrape
from tests.kit.clients.sql_client import SERVICE, SqlClient
from tests.kit.simulation.sql_cluster import statement
from tests.sql.service.table_scenes import ENDLESS

pytestmark = pytest.mark.process

NAME = "interrupted"
CPU = "process_cpu_seconds_total"
READS = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT count(*) FROM r"


@pytest.fixture(scope="module")
def cluster(shared_cluster: Cluster) -> Cluster:
    with closing(SqlClient(shared_cluster.endpoints[0])) as client:
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
        assert not client.execute(NAME, "CREATE TABLE t(a INTEGER PRIMARY KEY, b)").error.code
    return shared_cluster


def wait_until_running(leader: ServerProcess, cpu_s: float) -> None:
    """Wait until the leader has used ``cpu_s`` more CPU time, which shows that an endless statement runs."""
    before_s = scrape(leader).value(CPU)
    eventually(lambda: scrape(leader).value(CPU) > before_s + cpu_s, "the statement runs")


def interrupted(clients: list[SqlClient], key: str, running: Future[Any]) -> Any:
    """Interrupt the request with ``key`` repeatedly until it ends; it may not have begun yet."""
    request = pb.InterruptRequest(database=NAME, idempotency_key=key)

    def ended() -> bool:
        for client in clients:
            client.call("Interrupt", request)
        return running.done()

    eventually(ended, "the end of the statement")
    return running.result()


def test_a_request_is_interrupted_by_its_key_through_any_member(cluster: Cluster) -> None:
    clients = [SqlClient(endpoint) for endpoint in cluster.endpoints]
    for number, client in enumerate(clients):
        key = f"0:{number}"
        request = pb.ExecuteRequest(database=NAME, statements=[statement(ENDLESS)], idempotency_key=key)
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(client.call, "Execute", request)
            answer = interrupted(clients, key, running)
        assert (answer.error.code, answer.error.message) == (SQLITE_INTERRUPT, "interrupted")
        assert not client.execute(NAME, "INSERT INTO t(b) VALUES(1)").error.code
    for client in clients:
        client.close()


def test_a_statement_of_a_transaction_is_interrupted(cluster: Cluster) -> None:
    clients = [SqlClient(endpoint) for endpoint in cluster.endpoints]
    begin = pb.TransactRequest.Begin(database=NAME, idempotency_key="0:talk")
    requests: Queue[pb.TransactRequest | None] = Queue()
    answers = clients[0].transact(iter(requests.get, None))
    requests.put(pb.TransactRequest(begin=begin))
    assert next(answers).open
    for sql, goes_on in ((READS, True), ("SELECT 1", True), (ENDLESS, False)):
        requests.put(pb.TransactRequest(execute=statement(sql)))
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(next, answers)
            if sql == "SELECT 1":
                # The earlier interrupt does not carry over.
                assert not running.result().HasField("error")
                continue
            if not goes_on:  # SQLite rolls nothing back if a write is interrupted while it is compiled
                wait_until_running(cluster.wait_leader(), 0.2)
            answer = interrupted(clients, "0:talk", running)
        assert (answer.error.message, answer.open) == ("interrupted", goes_on)
    requests.put(None)
    for client in clients:
        client.close()


def test_a_request_whose_client_disconnects_does_not_block_other_writers(cluster: Cluster) -> None:
    request = pb.ExecuteRequest(database=NAME, statements=[statement(ENDLESS)], idempotency_key="0:gone")
    for endpoint in cluster.endpoints:
        with grpc.insecure_channel(endpoint) as channel:
            call = channel.unary_unary(f"/{SERVICE.full_name}/Execute")
            with pytest.raises(grpc.RpcError, match="DEADLINE_EXCEEDED"):
                call(request.SerializeToString(), timeout=0.5)
        with closing(SqlClient(endpoint)) as client:
            assert not client.execute(NAME, "INSERT INTO t(b) VALUES(1)").error.code


def write_endlessly(client: SqlClient, in_transaction: bool) -> object:
    if not in_transaction:
        return client.execute(NAME, ENDLESS)
    begin = pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME))
    return list(client.transact(iter([begin, pb.TransactRequest(execute=statement(ENDLESS))])))


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_statement_whose_member_fails_does_not_block_other_writers(in_transaction: bool) -> None:
    """The other writer gives up each attempt sooner than the leader can detect the failure."""
    impatient = pb.Connection(busy_timeout_ms=100)
    with ThreadPoolExecutor(1) as thread, Cluster(size=3, options=Options(election_ms=5000)) as servers:
        leader = servers.start().wait_leader()
        follower = next(member for member in servers.members if member is not leader)
        with closing(SqlClient(leader.address.client)) as staying, closing(SqlClient(follower.address.client)) as lost:
            staying.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
            assert not staying.execute(NAME, "CREATE TABLE t(a INTEGER PRIMARY KEY, b)").error.code
            running = thread.submit(write_endlessly, lost, in_transaction)
            wait_until_running(leader, 0.5)
            follower.kill()
            with pytest.raises(RpcFailed):
                running.result()
            insert = "INSERT INTO t(b) VALUES(1)"
            eventually(lambda: not staying.execute(NAME, insert, connection=impatient).error.code, "the lock is free")
            assert staying.query(NAME, "SELECT b FROM t") == [1]
