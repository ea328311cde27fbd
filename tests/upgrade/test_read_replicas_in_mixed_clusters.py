"""No member of the previous release turns a read replica into a voter."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster

pytestmark = pytest.mark.process


def test_an_old_leader_admits_a_replica_and_does_not_promote_it() -> None:
    with Cluster(released_server(), size=4) as cluster:
        old, new, replica, voter = cluster.members
        for member in new, replica, voter:
            runs_as(cluster, member, CURRENT_SERVER)
        old.start()
        new.start()
        replica.start(command=[*replica.command, "--replica", f"--server={new.address.client_url}"])
        voter.start()  # returns after the old leader has promoted all learners that are due
        assert [one.name for one in old.client.members().members if one.isLearner] == [replica.name]
        url = f"dqlite://{replica.address.client}/shop?create=true&consistency=local"
        with closing(dqlite_py.connect(url, timeout=60)) as connection:
            connection.executescript("CREATE TABLE item (name); INSERT INTO item VALUES ('lamp')")
            assert connection.execute("SELECT name FROM item").fetchall() == [("lamp",)]
