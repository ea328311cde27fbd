"""Random programs behave on a cluster with leader changes as they do on sqlite3.

``PROGRAM_SEED`` sets the first seed of the long run, ``PROGRAM_MINUTES`` its duration.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from itertools import count

import pytest

from dqlite_py.pb import sql_pb2 as pb
from tests.client.programs.comparison import Comparison
from tests.kit.clients.sql_client import SqlClient

pytestmark = pytest.mark.process

STEPS = 300


def drop_databases(cluster, seed):
    with closing(SqlClient(cluster.endpoints[0])) as client:
        for name in (f"p{seed}", f"p{seed}copy"):
            client.call("DropDatabase", pb.DropDatabaseRequest(name=name))


@pytest.mark.parametrize("seed", range(4))
def test_a_random_program_matches_sqlite3(cluster, tmp_path, seed):
    Comparison(cluster, tmp_path, seed, kills=False).run(STEPS)


def test_a_random_program_with_temporary_objects_matches_sqlite3(cluster, tmp_path):
    Comparison(cluster, tmp_path, 4, kills=False, temporary=True).run(STEPS)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10, 16))
def test_a_random_program_with_python_functions_matches_sqlite3(cluster, tmp_path, seed):
    Comparison(cluster, tmp_path, seed, kills=True, temporary=seed % 3 == 0, functions=True).run(STEPS)
    drop_databases(cluster, seed)  # in a nightly run, the next test reaches the same seeds


@pytest.mark.long
def test_many_random_programs_match_sqlite3_while_leaders_are_killed(cluster, tmp_path):
    end_s = time.monotonic() + 60 * float(os.environ.get("PROGRAM_MINUTES", "5"))
    for seed in count(int(os.environ.get("PROGRAM_SEED", "100"))):
        print(f"seed {seed}")
        Comparison(cluster, tmp_path, seed, kills=True, temporary=seed % 2 == 1, functions=seed % 4 >= 2).run(STEPS)
        drop_databases(cluster, seed)
        if time.monotonic() > end_s:
            break
