"""Knex over Hrana, whose migrations read and restore ``PRAGMA foreign_keys`` around the rebuild of a table."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable

import pytest

import dqlite_py
from harness.processes import Cluster
from harness.toolchains import npm_packages
from tests.interop.clients import INTEROP

pytestmark = [pytest.mark.process, pytest.mark.long]  # it installs packages


def test_migrations_keep_child_rows_across_a_failover(cluster: Cluster, kill_leader: Callable[[], None]) -> None:
    script = npm_packages("npm/knex", beside=INTEROP) / "program.js"
    leader = cluster.wait_leader()
    address = next(member for member in cluster.members if member is not leader).address.client
    dqlite_py.connect(f"dqlite://{address}/knex?create=true").close()
    command = ["node", script, f"http://{address}/hrana/knex/"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline() == "rebuilt once\n"
            kill_leader()
            output, _ = program.communicate(timeout=120)
        finally:
            program.kill()
    assert json.loads(output) == {"authors": [{"id": 1}], "books": 2, "booksAfterDeletion": 0}
