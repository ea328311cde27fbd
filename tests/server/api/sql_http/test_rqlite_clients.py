"""Tests with rqlite's own client libraries, unmodified."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from typing import Any, Final

import pytest

from harness import REPOSITORY
from harness.processes import Cluster, run
from harness.toolchains import go_program, npm_packages, python_packages
from tests.interop.clients import INTEROP

pytestmark = pytest.mark.process

TIMEOUT_S: Final = 120.0
BIG: Final = (1 << 53) + 1  # too large for the numbers of the Go and JavaScript clients
REFUSED: Final = "UNIQUE constraint failed"


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[list[str]]:
    """Three servers with the leader last, so that clients must find it; one in a quick run."""
    size = 3 if request.config.getoption("--long") else 1
    with Cluster(size=size, directory=tmp_path_factory.mktemp("rqlite")) as cluster:
        cluster.start().wait_voters()
        leader = cluster.wait_leader().address.client
        yield sorted(cluster.endpoints, key=lambda one: one == leader)


def outcome(*command: str, **env: str) -> Any:
    """Run a program, and return the JSON on the last line of its output."""
    done = run(command, TIMEOUT_S, env={**os.environ, **env})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_the_python_clients_work(endpoints: list[str]) -> None:
    path = os.pathsep.join([str(python_packages("pip/rqlite", beside=INTEROP)), str(REPOSITORY)])
    program = sys.executable, "-m", "tests.server.api.sql_http.python_program", endpoints[0]
    seen = outcome(*program, PYTHONPATH=path)
    assert REFUSED in seen.pop("refused")
    rows = [[1, "lamp", 3], [2, "Stühle", BIG]]
    assert seen == {"ids": [1, 2], "rows": rows, "names": ["lamp"]}


@pytest.mark.long
def test_the_go_client_works(endpoints: list[str]) -> None:
    seen = outcome(str(go_program("rqlite_go", ".", build=True, beside=INTEROP)), endpoints[0])
    assert REFUSED in seen.pop("refused")
    assert seen == {"servers": 3, "ids": [1, 2], "rows": [[1, "lamp", 3], [2, "Stühle", 4]]}


@pytest.mark.long
def test_the_javascript_client_works(endpoints: list[str]) -> None:
    program = str(npm_packages("npm/rqlite-js", beside=INTEROP) / "program.js")
    seen = outcome("node", program, ",".join(endpoints))
    assert REFUSED in seen.pop("refused")
    assert seen == {"ids": [1, 2], "rows": [[1, "lamp", 3], [2, "Stühle", 4]]}
