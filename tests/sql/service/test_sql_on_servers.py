"""SQL on real servers: bank transfers under leader kills, permissions, quotas and backups."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from queue import Queue
from random import Random
from typing import Any

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb import sql_pb2 as pb
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options
from tests.kit.clients.scraping import scrape
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import UserClient, enable_auth_with_users, grant

pytestmark = pytest.mark.process

ACCOUNTS, AMOUNT = 5, 100
TRANSFERS = 25  # per client
KILLS = 2
CREATE = pb.CreateDatabaseRequest(name="bank")
CPU = "process_cpu_seconds_total"


def client_of(cluster: Cluster, number: int, token: str | None = None) -> SqlClient:
    return SqlClient(cluster.members[number].address.client, token)


def transfer(clients: list[SqlClient], random: Random, name: str) -> None:
    """Make one transfer exactly once, retrying with an idempotency key."""
    source, target = random.sample(range(ACCOUNTS), 2)
    (newest,) = clients[0].call("ListDatabases", pb.ListDatabasesRequest()).databases
    for client in cycle(clients):
        try:
            answer = client.execute(
                "bank",
                ("UPDATE accounts SET amount = amount - 1 WHERE id = ?", (source,)),
                ("UPDATE accounts SET amount = amount + 1 WHERE id = ?", (target,)),
                ("INSERT INTO transfers VALUES(?)", (name,)),
                idempotency_key=f"{newest.version}:{name}",
            )
        except RpcFailed as refused:
            assert refused.outcome_unknown, refused
            continue
        assert not answer.HasField("error"), answer.error
        return


def test_no_transfer_is_lost_or_doubled_while_leaders_are_killed() -> None:
    with Cluster(Dqlite(), 3) as cluster:
        cluster.start()
        first = client_of(cluster, 0)
        first.call("CreateDatabase", CREATE)
        first.execute(
            "bank",
            "CREATE TABLE accounts(id INTEGER PRIMARY KEY, amount INTEGER CHECK(amount >= 0))",
            # No unique key, so a duplicate would show.
            "CREATE TABLE transfers(name TEXT NOT NULL)",
            *(("INSERT INTO accounts VALUES(?, ?)", (n, AMOUNT)) for n in range(ACCOUNTS)),
        )

        def work(number: int) -> None:
            random, clients = Random(number), [client_of(cluster, n) for n in range(3)]
            for serial in range(TRANSFERS):
                random.shuffle(clients)
                while True:
                    try:
                        transfer(clients, random, f"{number}/{serial}")
                        break
                    except RpcFailed as refused:  # from the ListDatabases call
                        assert refused.outcome_unknown, refused

        with ThreadPoolExecutor(4) as threads:
            working = [threads.submit(work, number) for number in range(3)]
            for _ in range(KILLS):
                leader = cluster.wait_leader()
                leader.kill_after(1.0)
                rest = [member for member in cluster.members if member is not leader]
                cluster.wait_leader(rest)
                total = SqlClient(rest[0].address.client).query("bank", "SELECT sum(amount) FROM accounts")
                assert total == [ACCOUNTS * AMOUNT]
                leader.restart()
            for one in working:
                one.result()
        wanted = sorted(f"{number}/{serial}" for number in range(3) for serial in range(TRANSFERS))
        for number in range(3):
            client = client_of(cluster, number)
            assert client.query("bank", "SELECT name FROM transfers ORDER BY name") == wanted


@pytest.fixture(scope="module")
def member() -> Iterator[Cluster]:
    with Cluster(Dqlite(), 1, options=Options(extra=("--bcrypt-cost=4",))) as cluster:
        yield cluster.start()


def test_a_backup_is_a_database_that_sqlite_opens(member: Cluster, tmp_path: Path) -> None:
    client = client_of(member, 0)
    client.call("CreateDatabase", CREATE)
    client.execute("bank", "CREATE TABLE t(a)", "INSERT INTO t VALUES(zeroblob(300000))")
    pieces = list(client.stream("Backup", pb.BackupRequest(database="bank")))
    image = b"".join(piece.data for piece in pieces)
    assert pieces[-1].sha256 == sha256(image).digest()
    (tmp_path / "copy").write_bytes(image)
    with closing(sqlite3.connect(tmp_path / "copy")) as connection:
        assert connection.execute("SELECT length(a) FROM t").fetchall() == [(300_000,)]
    client.call("DropDatabase", pb.DropDatabaseRequest(name="bank"))
    with pytest.raises(RpcFailed, match="NOT_FOUND"):
        client.query("bank", "SELECT 1")


def test_failed_calls_have_specific_status_codes(member: Cluster) -> None:
    client = client_of(member, 0)
    create = pb.CreateDatabaseRequest(name="again")
    client.call("CreateDatabase", create)
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name="again", if_absent=True))
    with pytest.raises(RpcFailed, match="ALREADY_EXISTS"):
        client.call("CreateDatabase", create)
    with pytest.raises(RpcFailed, match=r"INVALID_ARGUMENT: .*64"):
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name="etcd"))
    with pytest.raises(RpcFailed, match="NOT_FOUND"):
        client.execute("nowhere", "SELECT 1")
    client.call("DropDatabase", pb.DropDatabaseRequest(name="nowhere", if_exists=True))
    with pytest.raises(RpcFailed, match=r"INVALID_ARGUMENT: .*idempotency key"):
        client.execute("again", "SELECT 1", idempotency_key="unversioned")


def test_a_database_above_a_new_quota_shrinks_but_does_not_grow(member: Cluster) -> None:
    client = client_of(member, 0)
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name="large"))
    insert = "INSERT INTO t VALUES(zeroblob(50000))"
    assert not client.execute("large", "CREATE TABLE t(a)", insert).HasField("error")
    client.call("SetQuota", pb.SetQuotaRequest(name="large", quota_bytes=20_000))
    listed = client.call("ListDatabases", pb.ListDatabasesRequest()).databases
    assert {one.name: one.quota_bytes for one in listed}["large"] == 20_000
    answer = client.execute("large", insert)
    assert "20000 bytes" in answer.error.message
    assert not client.execute("large", "DELETE FROM t").HasField("error")
    assert not client.execute("large", insert).HasField("error"), "there is room in the file"
    client.call("SetQuota", pb.SetQuotaRequest(name="large"))
    assert not client.execute("large", insert).HasField("error")


def test_an_index_on_the_keyspace_survives_a_restart(member: Cluster, capsys: Any) -> None:
    (server,) = member.members
    url = f"dqlite://{server.address.client}/etcd"
    for number in range(30):
        server.client.put(b"/pods/%d" % number, b'{"spec": {"nodeName": "n%d"}}' % (number % 3))
    revision, known = server.client.revision(), server.client.hash_kv().hash
    find = "SELECT key FROM kv WHERE json_extract(value, '$.spec.nodeName') = ? ORDER BY key"
    create = "CREATE INDEX by_node ON kv (json_extract(value, '$.spec.nodeName'))"
    with closing(dqlite_py.connect(url)) as connection:
        scanned = connection.execute(find, ("n1",)).fetchall()
        connection.execute(create)
        assert (server.client.revision(), server.client.hash_kv().hash) == (revision, known)
        server.client.put(b"/pods/new", b'{"spec": {"nodeName": "n1"}}')
        server.client.put(b"/pods/broken", b'{"spec": {"nodeName')
        server.kill()
        server.restart()
        assert connection.execute(find, ("n1",)).fetchall() == [*scanned, ("/pods/new",)]
    endpoints = ["--endpoints", server.address.client]
    explain = ".explain " + find.replace("?", "'n1'")
    assert main(["sql", "etcd", *endpoints, "-c", explain]) == 0
    assert "INDEX 0:index_by_node:2" in capsys.readouterr().out
    assert main(["sql", "etcd", *endpoints, "-c", ".tables", "-c", ".schema leases"]) == 0
    tables = ["indexes", "kv", "kv_at", "kv_history", "leases", "members"]
    assert capsys.readouterr().out.splitlines() == [*tables, "leases(id, ttl_s)"]
    for command in ("DROP INDEX by_node", "SELECT count(*) FROM indexes"):
        assert main(["sql", "etcd", *endpoints, "-m", "csv", "-c", command]) == 0
    assert capsys.readouterr().out.split()[-1] == "0"


def test_a_disconnect_releases_the_clients_transaction(member: Cluster) -> None:
    staying, leaving = client_of(member, 0), client_of(member, 0)
    staying.call("CreateDatabase", pb.CreateDatabaseRequest(name="shared"))
    staying.execute("shared", "CREATE TABLE t(a)")
    begin = pb.TransactRequest.Begin(database="shared")
    requests: Queue[pb.TransactRequest] = Queue()
    answers = leaving.transact(iter(requests.get, None))
    for request in (
        pb.TransactRequest(begin=begin),
        pb.TransactRequest(execute=pb.Statement(sql="INSERT INTO t VALUES(1)")),
    ):
        requests.put(request)
        assert next(answers).open
    leaving.close()
    assert not staying.execute("shared", "INSERT INTO t VALUES(2)").HasField("error")
    assert staying.query("shared", "SELECT a FROM t") == [2]


def test_a_disconnect_interrupts_the_clients_running_statement(member: Cluster) -> None:
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT max(x) FROM r"
    (server,) = member.members
    staying, leaving = client_of(member, 0), client_of(member, 0)
    staying.call("CreateDatabase", pb.CreateDatabaseRequest(name="left"))
    requests: Queue[pb.TransactRequest] = Queue()
    answers = leaving.transact(iter(requests.get, None))
    requests.put(pb.TransactRequest(begin=pb.TransactRequest.Begin(database="left")))
    assert next(answers).open
    before_s = scrape(server).value(CPU)
    requests.put(pb.TransactRequest(execute=pb.Statement(sql=endless)))
    eventually(lambda: scrape(server).value(CPU) > before_s + 0.5, "the statement runs")
    leaving.close()
    assert not staying.execute("left", "CREATE TABLE t(a)").HasField("error")
    assert b"Traceback" not in server.log()


def test_permissions_on_the_key_of_a_database_control_access_to_it(member: Cluster) -> None:
    users = UserClient(member.members[0].address.client)
    token = enable_auth_with_users(users)  # enables authentication
    root = client_of(member, 0, token)
    for name in ("apples", "other"):
        root.call("CreateDatabase", pb.CreateDatabaseRequest(name=name))
        assert not root.execute(name, "CREATE TABLE t(a)").HasField("error")
    alice = client_of(member, 0, users.log_in("alice", "wonder"))

    def may(database: str) -> tuple[bool, bool]:
        allowed = []
        for send_request in (
            lambda: alice.query(database, "SELECT * FROM t"),
            lambda: alice.execute(database, "INSERT INTO t VALUES(1)"),
        ):
            try:
                send_request()
                allowed.append(True)
            except RpcFailed as refused:
                assert refused.code == "PERMISSION_DENIED"
                allowed.append(False)
        return allowed[0], allowed[1]

    assert may("apples") == (False, False)
    users.call(grant("as", b"dqlite/sql/apples", kind=0), token)
    assert may("apples") == (True, False)
    users.call(grant("as", b"dqlite/sql/apples", kind=2), token)
    assert may("apples") == (True, True)
    assert may("other") == (False, False)
    listed = alice.call("ListDatabases", pb.ListDatabasesRequest()).databases
    assert [database.name for database in listed] == ["apples"]
    for request in (
        ("CreateDatabase", pb.CreateDatabaseRequest(name="more")),
        ("SetQuota", pb.SetQuotaRequest(name="apples")),
        ("DropDatabase", pb.DropDatabaseRequest(name="apples")),
    ):
        with pytest.raises(RpcFailed, match="PERMISSION_DENIED"):
            alice.call(*request)
    create = "CREATE INDEX by_case ON kv (lower(key))"
    with pytest.raises(RpcFailed, match="PERMISSION_DENIED"):
        alice.execute("etcd", create)
    assert not root.execute("etcd", create).HasField("error")
    with pytest.raises(RpcFailed, match="user name is empty"):
        client_of(member, 0).query("apples", "SELECT 1")
