"""Patroni nodes with real PostgreSQL, and clients that write to them and observe their roles."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import psycopg

from harness.ports import free_ports
from harness.processes import WAIT_TIMEOUT_S
from harness.toolchains import python_packages
from tests.kit.requirements import require_program

SCOPE: Final = "shop"
TTL_S: Final = 30
POLL_S: Final = 0.2
# The timeouts are Patroni's defaults. In strict mode, each commit waits for the replica.
CLUSTER_SETTINGS: Final = {
    "ttl": TTL_S,
    "loop_wait": 10,
    "retry_timeout": 10,
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "postgresql": {"use_pg_rewind": True, "parameters": {"wal_keep_size": "256MB"}},
}


def install(directory: Path) -> dict[str, Any]:
    """Put Patroni into ``directory``, and return the arguments of Popen with which it runs there.

    PostgreSQL refuses to run as root, so root uses the user postgres, who cannot read root's cache.
    """
    pg_ctl = require_program("pg_ctl", "postgresql", sorted(Path("/usr/lib/postgresql").glob("*/bin")))
    shutil.copytree(python_packages("patroni", beside=Path(__file__).parent), directory / "packages")
    path = f"{Path(pg_ctl).resolve().parent}:{os.defpath}"
    arguments = {"cwd": directory, "env": {"PYTHONPATH": str(directory / "packages"), "PATH": path}}
    if os.geteuid() == 0:
        shutil.chown(directory, "postgres")
        arguments |= {"user": "postgres", "group": "postgres", "extra_groups": []}
    return arguments


class Node:
    """One Patroni process and its PostgreSQL, on loopback ports."""

    def __init__(self, name: str, endpoints: Sequence[str], popen_arguments: dict[str, Any]) -> None:
        ports = free_ports()
        self.name, self.port, self._api_port = name, next(ports), next(ports)
        self._popen_arguments = popen_arguments
        self._directory: Path = popen_arguments["cwd"]
        self._log = self._directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None
        (self._directory / f"{name}.yml").write_text(json.dumps(self._configuration(endpoints)))

    def _configuration(self, endpoints: Sequence[str]) -> dict[str, Any]:
        api, database = f"127.0.0.1:{self._api_port}", f"127.0.0.1:{self.port}"
        return {
            "scope": SCOPE,
            "name": self.name,
            "etcd3": {"hosts": list(endpoints)},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": CLUSTER_SETTINGS, "initdb": ["data-checksums", "no-sync", {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": str(self._directory / self.name),
                "pgpass": str(self._directory / f"{self.name}.pgpass"),
                "parameters": {"unix_socket_directories": str(self._directory), "shared_buffers": "16MB"},
                "basebackup": {"checkpoint": "fast"},
                "pg_hba": [f"host {name} all 127.0.0.1/32 trust" for name in ("all", "replication")],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }

    def start(self) -> None:
        command = [str(Path(sys.executable).resolve()), "-m", "patroni", f"{self.name}.yml"]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, start_new_session=True, **self._popen_arguments
            )

    def crash(self) -> None:
        """End Patroni and PostgreSQL without a checkpoint, and without releasing the leader key."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait(WAIT_TIMEOUT_S)
            self._process = None
        # PostgreSQL has its own session. The command fails if it does not run.
        stop = ["pg_ctl", "stop", "--mode=immediate", f"--pgdata={self.name}"]
        subprocess.run(stop, capture_output=True, check=False, **self._popen_arguments)

    def log(self) -> str:
        return self._log.read_text() if self._log.exists() else ""

    def datastore_url(self) -> str:
        """Return the client URL of the member that Patroni currently uses."""
        return re.findall(r"Selected new etcd server (\S+)", self.log())[-1]

    def query(self, sql: str) -> list[tuple[Any, ...]] | None:
        """Return the rows of a query, or None if PostgreSQL is unavailable."""
        try:
            with connect([self]) as connection:
                return connection.execute(sql).fetchall()
        except psycopg.OperationalError:
            return None

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == [(False,)]


def connect(nodes: Sequence[Node], role: str = "any") -> psycopg.Connection[Any]:
    """Connect to the first of ``nodes`` that has the role, which is a value of target_session_attrs."""
    return psycopg.connect(
        host=",".join("127.0.0.1" for _ in nodes),
        port=",".join(str(node.port) for node in nodes),
        user="postgres",
        target_session_attrs=role,
        connect_timeout=int(WAIT_TIMEOUT_S),
        autocommit=True,
    )


class Clients:
    """Two loops, which run until ``stopping`` is set, and what they have recorded."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self.stopping = threading.Event()
        self.acknowledged: list[int] = []
        self.primary_counts: list[int] = []

    def write(self) -> None:
        """Insert rows on the primary. A commit has no timeout, because a cancelled one can report success."""
        row = 0
        while not self.stopping.wait(POLL_S):
            try:
                with connect(self._nodes, "primary") as connection:
                    connection.execute("CREATE TABLE IF NOT EXISTS sales (id integer PRIMARY KEY)")
                    while not self.stopping.wait(POLL_S):
                        row += 1
                        connection.execute("INSERT INTO sales VALUES (%s)", [row])
                        self.acknowledged.append(row)
            except psycopg.OperationalError:
                continue  # there is no primary, or the outcome is unknown

    def count_primaries(self) -> None:
        """Sample the number of primaries. The first node is checked twice, so that a failover counts as one."""
        first, second = self._nodes
        while not self.stopping.wait(2 * POLL_S):
            before, other = first.is_primary(), second.is_primary()
            self.primary_counts.append(other + (before and (not other or first.is_primary())))
