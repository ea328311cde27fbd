"""A leader of the first release honours a client's connection state, or the request is refused."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import OutcomeUnknown, PeerFailed
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.compat import CONNECTION_STATE_SUFFIX
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.kit.simulation.sql_cluster import SimTransaction, execute, query
from tests.sql.test_sql_service import COUNT, play_sql

KEYS_OFF = pb.Connection(foreign_keys=False)
LOOSE = pb.Connection(foreign_keys=True, recursive_triggers=True)
DECLARES = "CREATE TABLE c(t REFERENCES t ON DELETE CASCADE)"
OLDER = "dqlite-py leader move"


def calls_of(member: SimReplica) -> dict[str, Callable[[bytes], Awaitable[bytes]]]:
    return member.replica._components.router._handlers


def make_older(leader: SimReplica) -> None:
    """Remove the peer calls that the first release did not have from the leader."""
    calls = calls_of(leader)
    for name in [name for name in calls if name.endswith(CONNECTION_STATE_SUFFIX)]:
        del calls[name]


def test_connection_state_that_an_older_leader_would_ignore_is_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        make_older(leader)
        insert = "INSERT INTO t(b) VALUES (1)"
        assert not (await execute(follower, insert, connection=KEYS_OFF)).HasField("error")
        for sql, asked in ((DECLARES, KEYS_OFF), (insert, LOOSE)):
            answer = await execute(follower, sql, connection=asked)
            assert OLDER in answer.error.message
        await execute(leader, DECLARES, "INSERT INTO c VALUES (1)")
        assert OLDER in (await execute(follower, "DELETE FROM t", connection=KEYS_OFF)).error.message
        assert OLDER in (await SimTransaction(follower).begin(connection=KEYS_OFF)).error.message
        assert (await query(leader, "SELECT t FROM c"))[0] == [1]

    play_sql(tmp_path, scene)


def test_a_transaction_on_an_older_leader_continues_after_a_refusal(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        make_older(leader)
        talk = SimTransaction(others_than(cluster, leader)[0])
        assert (await talk.begin(connection=KEYS_OFF)).open
        refused = await talk.execute(DECLARES)
        assert (OLDER in refused.error.message, refused.open) == (True, True)
        insert = pb.Statement(sql="INSERT INTO t(b) VALUES (1)")
        assert OLDER in (await talk.send(execute=insert, connection=LOOSE)).error.message
        assert not (await talk.send(execute=insert, connection=KEYS_OFF)).HasField("error")
        await talk.commit()
        assert (await query(leader, COUNT))[0] == [1]

    play_sql(tmp_path, scene)


def test_a_call_that_failed_for_another_reason_is_not_resent(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)

        async def fails(_: bytes) -> Any:
            raise PeerFailed(detail="KeyError")

        calls_of(leader)["sql.execute" + CONNECTION_STATE_SUFFIX] = fails
        with pytest.raises(OutcomeUnknown):
            await execute(others_than(cluster, leader)[0], "INSERT INTO t(b) VALUES (1)", connection=KEYS_OFF)
        assert (await query(leader, COUNT))[0] == [0]

    play_sql(tmp_path, scene)
