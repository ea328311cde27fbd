"""The ``backup-disk-full`` nemesis, which makes a server's archive fill the disk that also holds its data."""

from __future__ import annotations

import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from harness import REPOSITORY
from harness.etcd_client import RpcFailed
from jepsen.checkers.rewind import FILLED
from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.backups import COMMAND_TIMEOUT_S, DIRECTORY
from jepsen.nodes.node_setup import NemesisNeeds, free_bytes

DATABASE = "churn"
ROW_BYTES = 1_000_000
WRITE_TIMEOUT_S = 10.0
RETRY_PAUSE_S = 0.3
RESUME_TIMEOUT_S = 75.0  # includes a scheduled snapshot
AFTERMATH_S = 8.0  # of ordinary writes, which must be recoverable again
REPORT_PATTERN = re.compile(r'"given_up":\s*"')  # the field is null if no backup was given up


class BackupDiskFull(Nemesis):
    """Overwrites one row until as many bytes were archived as the disk had free.

    The data stays small, and nothing else frees any space. Writes may be refused meanwhile, but they
    must resume, which requires the server to delete backups before they expire.
    """

    name = "backup-disk-full"
    needs = NemesisNeeds(members=1, backups=True, backups_on_data_disk=True)

    @property
    def _directory(self) -> Path:
        return self.cluster.directory / DIRECTORY

    def start(self) -> Any:
        longest_s = 0.0
        for _ in range(free_bytes(self._directory) // ROW_BYTES):
            began_s = time.monotonic()
            while not self._try_write() and time.monotonic() - began_s < RESUME_TIMEOUT_S:
                time.sleep(RETRY_PAUSE_S)
            longest_s = max(longest_s, time.monotonic() - began_s)
            if longest_s >= RESUME_TIMEOUT_S:
                break
        detail = {
            "has_resumed": longest_s < RESUME_TIMEOUT_S,
            "refused_s": round(longest_s, 1),
            "archive_bytes": self._archive_bytes(),
            "is_reported": REPORT_PATTERN.search(self._status()) is not None,
            "ended_s": time.time(),
        }
        self.record(FILLED, detail)
        time.sleep(AFTERMATH_S)
        return detail

    def _try_write(self) -> bool:
        client = self.cluster.servers[0].client
        statements = [
            sql.Statement(sql="CREATE TABLE IF NOT EXISTS item(id INTEGER PRIMARY KEY, filler)"),
            sql.Statement(sql=f"REPLACE INTO item VALUES(1, randomblob({ROW_BYTES}))"),
        ]
        try:
            client.call(sql.CreateDatabaseRequest(name=DATABASE, if_absent=True), WRITE_TIMEOUT_S)
            response = client.call(sql.ExecuteRequest(database=DATABASE, statements=statements), WRITE_TIMEOUT_S)
        except RpcFailed:
            return False
        return not response.HasField("error")

    def _archive_bytes(self) -> int:
        size_bytes = 0
        for path in self._directory.iterdir():
            with suppress(FileNotFoundError):  # the server has just deleted it
                size_bytes += path.stat().st_size
        return size_bytes

    def _status(self) -> str:
        """Return the output of ``dqlite-py status``, whose exit code is not 0 while it has a finding."""
        node = self.cluster.servers[0]
        command = [*self.cluster.product.program, "status", "-ojson", f"--endpoints={node.address.client_url}"]
        done = subprocess.run(
            command, cwd=REPOSITORY, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
        return done.stdout
