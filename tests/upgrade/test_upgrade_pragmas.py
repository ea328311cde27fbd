"""The settings of a connection, in a cluster with a member of the previous release."""

from __future__ import annotations

from contextlib import closing

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster
from harness.released import FIFTH
from tests.api.hrana.hrana_client import CLOSE, HranaStream

pytestmark = pytest.mark.process

SCHEMA = """CREATE TABLE IF NOT EXISTS parent (name PRIMARY KEY); INSERT INTO parent VALUES ('Ann'), ('ann');
    CREATE TABLE IF NOT EXISTS child (name REFERENCES parent ON DELETE CASCADE); DELETE FROM child"""
CAPITAL = "SELECT name FROM parent WHERE name LIKE 'A%'"


def test_pragmas_take_effect_under_a_leader_of_either_version() -> None:
    with Cluster(released_server(FIFTH), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start()
        for leader, follower in (old, new), (new, old):
            cluster.move_leader_to(leader)
            with closing(dqlite_py.connect(f"dqlite://{follower.address.client}/app?create=true")) as connection:
                connection.executescript(f"PRAGMA case_sensitive_like = ON; {SCHEMA}; INSERT INTO child {CAPITAL}")
                assert connection.execute(CAPITAL).fetchall() == [("Ann",)]
            stream = HranaStream([new.address.client, old.address.client], "app")
            for sql in (
                "PRAGMA foreign_keys",
                "PRAGMA foreign_keys = 0",
                "PRAGMA foreign_keys = 1",
                "DROP TABLE parent",
            ):
                stream.rows(sql)
            assert stream.rows("SELECT * FROM child") == [("Ann",)]
            stream.pipeline(CLOSE)
