"""Members of the previous release and of the current version form one cluster and share their data."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from functools import partial

import pytest

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as, runs_as
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import Options, Product
from harness.released import OLDEST_PEER, PREVIOUS
from tests.backup.test_disasters import run_repeatedly
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.kit.clients.workload import Writers, assert_same_hash, assert_writes_durable

pytestmark = pytest.mark.process

QUICK = Options(extra=("--bcrypt-cost=4",))
A_FEW = 30  # writes
CHANGE_OF_LEADER_S = 10.0  # enough for a few writes on a busy machine; an outage is longer
LEASE, LEASE_TTL_S = 77, 3_000


def write_everything(member: ServerProcess) -> None:
    """Store one of each kind of data: keys, history, a lease, a database and users."""
    client, sql = member.client, SqlClient(member.address.client)
    client.grant(LEASE_TTL_S, LEASE)
    client.put(b"leased", b"v", lease=LEASE)
    client.put(b"changed", b"1")
    client.put(b"changed", b"2")
    sql.call("CreateDatabase", pb.CreateDatabaseRequest(name="shop"))
    sql.execute("shop", "CREATE TABLE t(a)", "INSERT INTO t VALUES('old')")
    sql.close()
    with UserClient(member.address.client) as users:
        token = enable_auth_with_users(users)
        users.call(rpc.AuthDisableRequest(), token)


def read_everything(member: ServerProcess) -> None:
    """Assert that the member has everything that ``write_everything`` stored."""
    client, sql = member.client, SqlClient(member.address.client)
    assert client.leases() == [LEASE]
    assert client.time_to_live(LEASE, keys=True).keys == [b"leased"]
    (changed,) = client.range(b"changed").kvs
    assert (changed.value, changed.version) == (b"2", 2)
    assert client.get(b"changed", revision=changed.mod_revision - 1) == b"1"
    assert sql.query("shop", "SELECT a FROM t") == ["old"]
    sql.close()
    with UserClient(member.address.client) as users:
        assert users.call(rpc.AuthUserListRequest()).users == ["alice", "root"]


def join_as_witness(cluster: Cluster, witness: ServerProcess) -> None:
    """Start the other members, join ``witness`` to them, and wait until it votes."""
    servers = [member for member in cluster.members if member is not witness]
    for member in servers:
        member.start()
    cluster.wait_voters()
    witness.start(wait=False, command=[*witness.command, "--witness"])

    def voters() -> int:
        return sum(not member.isLearner for member in servers[0].client.members().members)

    eventually(lambda: voters() == len(cluster.members), "the witness votes", START_TIMEOUT_S)


def insert(connection: dqlite_py.Connection, number: int) -> int:
    """Commit one row in an interactive transaction, which survives a change of leader."""
    connection.execute("INSERT INTO numbers VALUES (?, randomblob(100))", (number,))
    connection.commit()
    return number


@pytest.mark.parametrize("commit", [pytest.param(PREVIOUS, marks=pytest.mark.core), OLDEST_PEER])
def test_a_rolling_upgrade_and_one_downgrade_lose_no_write(commit: str) -> None:
    released = released_server(commit)
    upgrade_while_writing(released, [(0, CURRENT_SERVER), (1, CURRENT_SERVER), (2, CURRENT_SERVER), (1, released)])


@pytest.mark.long
def test_a_full_upgrade_rollback_and_second_upgrade_lose_no_write() -> None:
    released = released_server()
    products = (CURRENT_SERVER, released, CURRENT_SERVER)
    upgrade_while_writing(released, [(number, to) for to in products for number in range(3)])


def upgrade_while_writing(released: Product, steps: Sequence[tuple[int, Product]]) -> None:
    """Restart members of a released cluster as other versions; assert that no write is lost.

    Each restarted member follows first and then leads, so both versions lead a mixed cluster.
    """
    with Cluster(released, options=QUICK) as cluster:
        cluster.start()
        write_everything(cluster.members[0])
        url = f"dqlite://{','.join(cluster.endpoints)}/shop"
        with closing(dqlite_py.connect(url, check_same_thread=False)) as connection:
            connection.executescript("CREATE TABLE numbers(n, data)")
            with (
                Writers(cluster, b"upgrade/", count=3) as writers,
                run_repeatedly(partial(insert, connection)) as inserted,
            ):
                for number, product in steps:
                    wait_for_writes(writers, inserted)
                    restart_as(cluster, cluster.members[number], product)
                    wait_for_writes(writers, inserted)
                    cluster.move_leader_to(cluster.members[number])
                wait_for_writes(writers, inserted)
        assert_same_hash(cluster)
        assert_writes_durable(writers.outcomes, writers.prefix, [member.client for member in cluster.members])
        for member in cluster.members:
            read_everything(member)
            with closing(SqlClient(member.address.client)) as sql:
                assert sql.query("shop", "SELECT n FROM numbers ORDER BY n") == inserted
            assert b"Traceback" not in member.log()


def wait_for_writes(writers: Writers, inserted: Sequence[int]) -> None:
    before = len(inserted)
    writers.wait_for(A_FEW, CHANGE_OF_LEADER_S)
    eventually(lambda: len(inserted) > before + 1, "SQL writes", CHANGE_OF_LEADER_S)


@pytest.mark.parametrize("joiner_is_new", [True, False])
def test_a_member_of_one_version_joins_a_cluster_of_the_other(joiner_is_new: bool) -> None:
    released = released_server()
    others, joining = (released, CURRENT_SERVER) if joiner_is_new else (CURRENT_SERVER, released)
    with Cluster(others, options=QUICK) as cluster:
        runs_as(cluster, cluster.members[2], joining)
        cluster.members[0].start()
        write_everything(cluster.members[0])
        for member in cluster.members[1:]:
            member.start()
        cluster.wait_voters()
        cluster.members[2].client.put(b"k", b"from the joiner")
        for member in cluster.members:
            read_everything(member)
        assert_same_hash(cluster)


@pytest.mark.parametrize("witness_is_new", [True, False])
def test_a_witness_of_one_version_votes_for_servers_of_the_other(witness_is_new: bool) -> None:
    released = released_server()
    servers, voting = (released, CURRENT_SERVER) if witness_is_new else (CURRENT_SERVER, released)
    with Cluster(servers, options=QUICK) as cluster:
        first, second, witness = cluster.members
        runs_as(cluster, witness, voting)
        join_as_witness(cluster, witness)
        write_everything(first)
        first.kill()
        eventually(lambda: second.client.put(b"k", b"v"), "a write with the witness's vote")
        read_everything(second)
