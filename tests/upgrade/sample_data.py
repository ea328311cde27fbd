"""Writes and reads every kind of data, and adds a witness, on any release."""

from __future__ import annotations

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import Options
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import UserClient, enable_auth_with_users

QUICK = Options(extra=("--bcrypt-cost=4",))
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
    (changed,) = client.range(b"changed").kvs  # linearizable, so the member has caught up afterwards
    assert client.leases() == [LEASE]
    assert client.time_to_live(LEASE, keys=True).keys == [b"leased"]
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
