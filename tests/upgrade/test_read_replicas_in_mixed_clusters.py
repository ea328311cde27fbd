"""No member of release 0.3.0 turns a read replica into a voter."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import START_TIMEOUT_S, Cluster
from harness.released import THIRD

pytestmark = pytest.mark.process


def test_an_old_member_or_leader_refuses_a_replica_and_does_not_promote_one_that_has_joined() -> None:
    with Cluster(released_server(THIRD), size=4) as cluster:
        old, new, replica, voter = cluster.members
        for member in new, replica, voter:
            runs_as(cluster, member, CURRENT_SERVER)
        old.start()
        new.start()
        for through in old, new:
            replica.start(wait=False, command=[*replica.command, "--replica", f"--server={through.address.client_url}"])
            assert replica.wait_exit(START_TIMEOUT_S) != 0
            assert b"--replica needs release 0.4.0" in replica.log()
            assert len(old.client.members().members) == 2

        cluster.move_leader_to(new)
        replica.start(command=[*replica.command, "--replica", f"--server={new.address.client_url}"])
        cluster.move_leader_to(old)
        voter.start()  # returns after the old leader has promoted all learners that are due
        assert [one.name for one in old.client.members().members if one.isLearner] == [replica.name]
        url = f"dqlite://{replica.address.client}/shop?create=true&consistency=local"
        with closing(dqlite_py.connect(url, timeout=60)) as connection:
            connection.executescript("CREATE TABLE item (name); INSERT INTO item VALUES ('lamp')")
            assert connection.execute("SELECT name FROM item").fetchall() == [("lamp",)]
