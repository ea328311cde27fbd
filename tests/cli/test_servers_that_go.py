"""``dqlite-py sql`` whose servers go while it is connected: it says so, and ends soon."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.kit.processes import Cluster, ServerProcess
from tests.kit.products import Dqlite

pytestmark = pytest.mark.process

LONG = """
    WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 12000000)
    SELECT count(*) FROM n;
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), size=1, directory=tmp_path_factory.mktemp("lone")) as cluster:
        yield cluster.start().members[0]


@contextmanager
def shell(server: ServerProcess) -> Iterator[subprocess.Popen[str]]:
    """A shell in a pipe that has had an answer."""
    command = [sys.executable, "-m", "dqlite_py", "sql", "shop", "--create", "-m", "csv"]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [*command, "--endpoints", server.address.client],
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        text=True,
    ) as process:
        try:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("CREATE TABLE IF NOT EXISTS item (name);\nSELECT 1 AS one;\n")
            process.stdin.flush()
            assert [process.stdout.readline() for _ in range(2)] == ["one\n", "1\n"]
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("statement", ["SELECT 2;", "INSERT INTO item VALUES (2);", ".tables"])
def test_it_says_what_it_waits_for_and_ends(server: ServerProcess, statement: str) -> None:
    with shell(server) as process:
        server.terminate()
        try:
            printed, errors = process.communicate(f"{statement}\n", timeout=60)
        finally:
            server.start()
    assert (process.returncode, printed) == (1, "")
    waits, reason = errors.splitlines()
    where = server.address.client
    assert where in waits
    assert where in reason


def test_a_write_under_way_may_have_happened(server: ServerProcess) -> None:
    with shell(server) as process:
        assert process.stdin is not None
        server.pause()  # it has the request, and no answer comes
        process.stdin.write("UPDATE item SET name = 3;\n")
        process.stdin.flush()
        assert process.stderr is not None
        assert "still trying" in process.stderr.readline()
        server.kill()
        try:
            _, errors = process.communicate(timeout=60)
        finally:
            server.start()
    (reason,) = errors.splitlines()
    assert "it is not known whether this took effect" in reason
    assert "nothing listens there" in reason


def test_it_goes_on_with_a_server_that_comes_back(server: ServerProcess) -> None:
    with shell(server) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        server.terminate()
        process.stdin.write("SELECT 2 AS two;\n")
        process.stdin.flush()
        assert "still trying" in process.stderr.readline()
        server.start()
        assert process.communicate(timeout=60) == ("two\n2\n", "")


def test_what_a_living_server_works_on_goes_on_in_silence(server: ServerProcess) -> None:
    with shell(server) as process:
        printed, errors = process.communicate(LONG, timeout=120)
    assert (printed, errors, process.returncode) == ("count(*)\n12000000\n", "", 0)
