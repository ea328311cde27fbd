"""Values that travel in parts, in a cluster with a member of the previous release."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster
from harness.released import FIFTH

pytestmark = pytest.mark.process

INSERT, LARGE = "INSERT INTO t VALUES (?)", (bytes(3 << 20),)


def test_a_large_value_is_written_under_a_leader_of_either_version() -> None:
    with Cluster(released_server(FIFTH), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start().move_leader_to(old)
        with closing(dqlite_py.connect(f"dqlite://{new.address.client}/app?create=true")) as connection:
            connection.execute("CREATE TABLE t(a)")
            connection.execute(INSERT, LARGE)
            cluster.move_leader_to(new)
            connection.execute(INSERT, LARGE)
            connection.commit()
        with closing(dqlite_py.connect(f"dqlite://{old.address.client}/app", autocommit=True)) as connection:
            connection.executemany(INSERT, [(bytes(1 << 20),)] * 2)
            assert connection.execute("SELECT count(*), max(length(a)) FROM t").fetchone() == (4, 3 << 20)
        for leader, proxy in (new, old), (old, new):
            cluster.move_leader_to(leader)
            with closing(dqlite_py.connect(f"dqlite://{proxy.address.client}/app")) as connection:
                values = [bytes([number]) * 30_000 for number in range(100)]
                connection.execute(INSERT + ", (?)" * 99, values)
                stored = connection.execute("SELECT a FROM t WHERE rowid > 4")
                assert [values.index(value) for (value,) in stored] == list(range(100))
