"""A real server serves all its databases within a small limit of threads, and survives when it gets none."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite
from tests.kit.check import check
from tests.kit.requirements import ROOT_USER, program, requires

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

MAX_TASKS = 300
DATABASES = 500
MAX_IDLE_THREADS = 20


def thread_count(server: ServerProcess) -> int:
    return len(os.listdir(f"/proc/{server.pid}/task"))


def as_own_user(*command: str) -> list[str]:
    """Return ``command`` for a user without other processes. The limit counts a user's threads, and spares root."""
    capability = "+dac_override"
    user = f"--reuid={2_000_000 + os.getpid()}"
    access = [f"--inh-caps={capability}", f"--ambient-caps={capability}", "--securebits=+no_setuid_fixup"]
    return ["setpriv", user, *access, *command]


def use_databases(server: ServerProcess, count: int, client_count: int = 8) -> None:
    def use(number: int) -> None:
        url = f"dqlite://{server.address.client}/app{number}?create=true"
        with closing(dqlite_py.connect(url, autocommit=True)) as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY)")
            connection.execute("REPLACE INTO t VALUES (?)", (number,))
            assert connection.execute("SELECT n, length(zeroblob(1000000)) FROM t").fetchall() == [(number, 1000000)]

    with ThreadPoolExecutor(client_count) as clients:
        for number, _ in enumerate(clients.map(use, range(count))):
            server.client.put(b"progress", b"%d" % number)


def test_all_databases_work_within_a_limit_of_tasks(tmp_path: Path) -> None:
    requires(ROOT_USER, program("setpriv", "util-linux"))
    with Cluster(Dqlite(), size=1, directory=tmp_path) as cluster:
        (server,) = cluster.members
        server.command[:0] = as_own_user("prlimit", f"--nproc={MAX_TASKS}")
        cluster.start()
        use_databases(server, DATABASES)
        check(server.client, checkpoint=True)
        eventually(lambda: thread_count(server) <= MAX_IDLE_THREADS, "the end of the idle threads")
        assert b"cannot start a thread" not in server.log()

        use_databases(server, 1)
        assert run(as_own_user("prlimit", f"--pid={server.pid}", "--nproc=1:")).returncode == 0

        def has_lacked_a_thread() -> bool:
            use_databases(server, 40, client_count=2 * MAX_IDLE_THREADS)  # they share the threads that exist
            return b"cannot start a thread" in server.log()

        eventually(has_lacked_a_thread, "a load that needs a further thread")
        assert server.running
