"""Creates, writes and reads user databases on simulated members."""

from __future__ import annotations

from typing import Any

from dqlite_py.replica.storage.hosted_database import HostedDatabase
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of

MAKE = "CREATE TABLE t(a INTEGER PRIMARY KEY, b)"


async def write(member: SimReplica, name: str, statement: str) -> Any:
    return await member.replica.databases.submit(name, statement, len(statement))


async def rows(member: SimReplica, name: str, query: str = "SELECT b FROM t ORDER BY a") -> Any:
    found, _ = await member.replica.databases.read(name, lambda s: list(s.execute(query)))
    return [row[0] for row in found]


def hosted_by(member: SimReplica, name: str) -> HostedDatabase:
    hosted = member.database(name)
    assert hosted is not None
    return hosted


async def create_database(cluster: SimCluster, name: str = "app") -> SimReplica:
    """Create a database with one table; return the leader."""
    leader = leader_of(cluster)
    await leader.replica.databases.create(name)
    await write(leader, name, MAKE)
    return leader
