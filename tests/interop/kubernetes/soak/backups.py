"""Scheduled backups: dqlite_py saves its own, and etcd's are saved with etcdctl."""

from __future__ import annotations

import sys
import time
from pathlib import Path

from harness.processes import run
from harness.products import Etcd, etcd_binary
from tests.interop.kubernetes.datastore import Datastore
from tests.interop.kubernetes.soak.plan import BACKUP_RETENTION, Plan

TIMEOUT_S = 300.0
ETCDCTL_FLAGS = {
    "--etcd-cafile": "--cacert",
    "--etcd-certfile": "--cert",
    "--etcd-keyfile": "--key",
}


def _run(command: list[str]) -> None:
    done = run(command, TIMEOUT_S)
    assert done.returncode == 0, f"{' '.join(command)}: exit code {done.returncode}: {done.stdout}{done.stderr}"


class Backups:
    """The backups of one datastore, in a directory that all members share. ``etcd`` is None for ours."""

    def __init__(self, store: Datastore, etcd: Etcd | None, plan: Plan, folder: Path) -> None:
        """Configure the members, which must not have started yet."""
        folder.mkdir()
        self.folder = folder
        self._store = store
        self._etcd = etcd
        self._interval_s = 60 * plan.backup_minutes
        self._last_interval = time.time() // self._interval_s
        if etcd is None:
            schedule = f"--snapshot-schedule=*/{plan.backup_minutes} * * * *"
            for member in store.cluster.members:
                member.command += [schedule, f"--snapshot-retention={BACKUP_RETENTION}", f"--snapshot-dir={folder}"]

    def files(self) -> list[Path]:
        """Return the complete backups."""
        return sorted(self.folder.glob("*.db" if self._etcd else "*.zip"))

    def save_if_due(self) -> None:
        """Do for etcd what a cron job would do: save a snapshot of the last member, and apply retention."""
        interval = time.time() // self._interval_s
        if self._etcd is None or interval == self._last_interval:
            return
        self._last_interval = interval
        given = dict(flag.split("=", 1) for flag in self._store.apiserver_flags())
        tls = [f"{flag}={given[source]}" for source, flag in ETCDCTL_FLAGS.items()]
        endpoint = f"--endpoints=https://{self._store.cluster.endpoints[-1]}"
        path = self.folder / f"etcd-{time.time():.0f}.db"
        _run([etcd_binary("etcdctl", self._etcd.version), endpoint, *tls, "snapshot", "save", str(path)])
        for old in self.files()[:-BACKUP_RETENTION]:
            old.unlink()

    def verify(self) -> None:
        """Restore the retained backups; raise AssertionError if there is none or one is damaged."""
        assert self.files(), f"{self.folder} has no backup"
        if self._etcd is None:
            _run([sys.executable, "-m", "dqlite_py", "snapshot", "verify", f"--dir={self.folder}"])
            return
        for path in self.files():
            target = f"--data-dir={self.folder.parent / 'restored' / path.stem}"
            _run([etcd_binary("etcdutl", self._etcd.version), "snapshot", "restore", str(path), target])
