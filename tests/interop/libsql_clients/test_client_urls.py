"""Python's libsql-client works over HTTP, and real clients show the right URL after a wrong one."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.pki import Authority
from harness.processes import Cluster
from harness.tls_servers import tls_server
from harness.toolchains import npm_packages, python_packages
from tests.interop.clients import INTEROP
from tests.server.api.sql_http.http_client import send_request

pytestmark = [pytest.mark.long, pytest.mark.process]

TIMEOUT_S = 120
LIBSQL_CLIENT_PROGRAM = """
import sys
from libsql_client import LibsqlError, create_client_sync

with create_client_sync(sys.argv[1]) as db:
    db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, value UNIQUE)")
    values = [None, 2**63 - 1, 0.5, "Stühle", b"\\xff"]
    insert = "INSERT INTO t (value) VALUES (?)"
    assert [result.last_insert_rowid for result in db.batch([(insert, [value]) for value in values])] == [1, 2, 3, 4, 5]
    for refused in (lambda: db.execute(insert, [0.5]), lambda: db.batch([(insert, ["undone"]), (insert, [0.5])])):
        try:
            refused()
        except LibsqlError as error:
            print(error.code)
    assert [row["value"] for row in db.execute("SELECT value FROM t WHERE id > :id ORDER BY id", {"id": 0})] == values
"""
JAVASCRIPT_SYNC = "createClient({url: 'file:' + file, syncUrl: url, offline: %s}).sync()"
# The package, the scheme of the URL, and the statement that fails.
WRONG_USES = {
    "libsql-client-websocket": ("libsql-client", "ws", "libsql_client.create_client_sync(url).execute('SELECT 1')"),
    "libsql-replica": ("libsql", "http", "libsql.connect(file, sync_url=url).sync()"),
    "javascript-websocket": ("npm", "ws", "createClient({url}).execute('SELECT 1')"),
    "javascript-replica": ("npm", "http", JAVASCRIPT_SYNC % "false"),
    "javascript-offline-replica": ("npm", "http", JAVASCRIPT_SYNC % "true"),
}


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a server that has the database shop."""
    with Cluster(size=1, directory=tmp_path_factory.mktemp("urls")) as cluster:
        (address,) = cluster.start().endpoints
        assert send_request(address, "/db/execute?database=shop&create", [""]).status == 200
        yield address


def run_program(package: str, program: str, *arguments: str, **env: str) -> subprocess.CompletedProcess[str]:
    """Run a program with the clients of npm, or with a Python package."""
    if package == "npm":
        folder, command = npm_packages("npm/libsql", beside=INTEROP), ["node", "--input-type=module", "-e"]
    else:
        folder, command = python_packages(f"pip/{package}", beside=INTEROP), [sys.executable, "-S", "-c"]
    return subprocess.run(
        [*command, program, *arguments],
        cwd=folder,
        env={**os.environ, **env},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def failure_of(use: str, url: str, folder: Path, **env: str) -> str:
    """Return the output of a program that must fail."""
    package, _, statement = WRONG_USES[use]
    if package == "npm":
        program = (
            f"import {{createClient}} from '@libsql/client'; const [, url, file] = process.argv; await {statement}"
        )
    else:
        # The thread of libsql-client would keep the process alive after an exception.
        exit_hook = "sys.excepthook = lambda _, error, __: (print(error, flush=True), os._exit(1))"
        program = f"import os, sys, {package.replace('-', '_')}; {exit_hook}; _, url, file = sys.argv; {statement}"
    # JavaScript's replica reports only a timeout, and logs the server's error as a warning.
    done = run_program(package, program, url, str(folder / "replica.db"), RUST_LOG="warn", **env)
    assert done.returncode == 1
    return done.stdout + done.stderr


@pytest.mark.parametrize("path", ["", "/hrana/shop/"])
def test_libsql_client_for_python_runs_statements_and_atomic_batches(endpoint: str, path: str) -> None:
    done = run_program("libsql-client", LIBSQL_CLIENT_PROGRAM, f"http://{endpoint}{path}")
    assert (done.returncode, done.stdout.split()) == (0, ["SQLITE_CONSTRAINT"] * 2), done.stderr


@pytest.mark.parametrize("path", ["", "/hrana/shop/"])
@pytest.mark.parametrize("use", WRONG_USES)
def test_a_client_shows_the_url_that_works(endpoint: str, use: str, path: str, tmp_path: Path) -> None:
    shown = failure_of(use, f"{WRONG_USES[use][1]}://{endpoint}{path}", tmp_path)
    assert f" http://{endpoint}{path}" in shown


@pytest.mark.parametrize("use", ["libsql-client-websocket", "javascript-websocket"])
def test_a_websocket_under_tls_shows_the_url_with_https(use: str, tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    with tls_server(tmp_path, ca.issue("server")) as server:
        address = server.address.client
        trust = dict.fromkeys(("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"), str(ca.path))
        assert f" https://{address}" in failure_of(use, f"wss://{address}", tmp_path, **trust)
