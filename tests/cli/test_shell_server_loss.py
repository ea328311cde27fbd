"""``dqlite-py sql`` reports servers that are lost while it is connected, and exits soon."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from select import select

import pytest

from harness.processes import Cluster, ServerProcess
from harness.products import Dqlite

pytestmark = pytest.mark.process

LONG = """
    WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 12000000)
    SELECT count(*) FROM n;
"""
# The command, with enough time for a server to restart on a busy machine.
PATIENT_COMMAND = """
from dqlite_py.cli import connection_monitor
from dqlite_py.cli.main import main
connection_monitor.RESTART_GRACE_S = 120
raise SystemExit(main())
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), size=1, directory=tmp_path_factory.mktemp("lone")) as cluster:
        yield cluster.start().members[0]


@contextmanager
def shell(server: ServerProcess, program: tuple[str, str] = ("-m", "dqlite_py")) -> Iterator[subprocess.Popen[str]]:
    """A shell that reads from a pipe and has already received one response."""
    command = [sys.executable, *program, "sql", "shop", "--create", "-m", "csv"]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [*command, "--endpoints", server.address.client], stdin=pipe, stdout=pipe, stderr=pipe, text=True
    ) as process:
        try:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("CREATE TABLE IF NOT EXISTS item (name);\nSELECT 1 AS one;\n")
            process.stdin.flush()
            assert [process.stdout.readline() for _ in range(2)] == ["one\n", "1\n"]
            assert process.stderr is not None
            if select([process.stderr], [], [], 0)[0]:  # creating the database took more than a second
                assert "still trying" in process.stderr.readline()
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO item VALUES (2);",
        *(pytest.param(read, marks=pytest.mark.long) for read in ("SELECT 2;", ".tables")),
    ],
)
def test_the_shell_reports_a_lost_server_and_exits(server: ServerProcess, statement: str) -> None:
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


def test_a_write_in_flight_is_reported_as_unknown(server: ServerProcess) -> None:
    with shell(server) as process:
        assert process.stdin is not None
        server.pause()  # the request arrives, but gets no response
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
    assert "connection refused" in reason


def test_the_shell_continues_when_the_server_returns(server: ServerProcess) -> None:
    with shell(server, ("-c", PATIENT_COMMAND)) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        server.terminate()
        process.stdin.write("SELECT 2 AS two;\n")
        process.stdin.flush()
        assert "still trying" in process.stderr.readline()
        server.start()
        assert process.communicate(timeout=60) == ("two\n2\n", "")


def test_a_long_statement_on_a_live_server_prints_no_notice(server: ServerProcess) -> None:
    with shell(server) as process:
        printed, errors = process.communicate(LONG, timeout=120)
    assert (printed, errors, process.returncode) == ("count(*)\n12000000\n", "", 0)
