"""``service reset``: a new cluster with this server's data. ``procedures.NewCluster`` has the contracts."""

from __future__ import annotations

from contextlib import ExitStack

import click

from dqlite_py.backup import offline, scratch
from dqlite_py.cli.installer.steps import delete, say, warn
from dqlite_py.cli.recovery import member_files
from dqlite_py.cli.recovery.decisions import Announcement, Operation, Progress
from dqlite_py.cli.recovery.machine import InstalledMachine
from dqlite_py.cli.recovery.server_command import ServerCommand
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.journal.datadir import RESET_FILE, RESET_FLAG_FILE, ROLLBACK_FILE
from dqlite_py.system.ownership import as_owner_of
from dqlite_py.version import PRODUCT_VERSION


class Reset:
    """The reset of the installed service."""

    operation = Operation.RESET
    request = ""

    def __init__(self, machine: InstalledMachine, server: ServerCommand, flags: list[str]) -> None:
        self._machine = machine
        self._server = server
        self._flags = flags

    def check(self, _progress: Progress, /) -> None:
        """Validate the flags. The server also refuses a cluster of one, but only after it was stopped."""
        if len(self._machine.running_members()) == 1 and not self._machine.replaced_ids:
            raise StartRefused(reason="this server is already the only voter of its cluster, so no reset is needed")
        self._server.run([*self._flags, "--check-config"])

    def prepare(self, _progress: Progress, /) -> Announcement:
        """Return the announcement."""
        return Announcement(self.operation)

    def commit(self, progress: Progress, /) -> None:
        """Run the server's reset, which contacts the other members and compares their logs."""
        if self._has(RESET_FLAG_FILE) and not progress.was_running:
            say("An earlier attempt has already reset the cluster.")
        else:
            say(self._server.run(self._flags))

    def complete(self) -> None:
        """Raise the revision for Kubernetes, whose watchers may have seen writes that this server lacks.

        A failure is only a warning, because the reset itself needs neither free space nor intact pages.
        """
        if member_files.state_file(self._machine.directory, RESET_FILE).get("done") is False:
            say(self._server.run([]))
        if self._machine.k3s is None or not self._has(RESET_FLAG_FILE) or self._has(ROLLBACK_FILE):
            return
        try:
            self._restore_own_snapshot()
        except (DqliteError, OSError, click.exceptions.Exit) as error:
            cause = "see the error above" if isinstance(error, click.exceptions.Exit) else error
            warn(
                f"cannot raise the revision ({cause}), so Kubernetes' caches may keep lost writes. Restart k3s-agent "
                "on every agent, and the pods that watch the Kubernetes API"
            )
        else:
            cluster_id = member_files.cluster_id(self._machine.directory)
            say(f"Raised the revision if Kubernetes has data here. The cluster's final id is {cluster_id:x}.")

    def _restore_own_snapshot(self) -> None:
        """The log holds database pages, so only a restore can change the revision of a stopped member."""
        directory = self._machine.directory
        earlier = set(directory.glob("before-restore-*"))
        with ExitStack() as stack:
            with as_owner_of(str(directory)):
                path = f"{stack.enter_context(scratch.temporary_directory(str(directory)))}/reset.zip"
                offline.save_offline_snapshot(str(directory), path, product=PRODUCT_VERSION, warn=warn)
            self._server.run([f"--cluster-reset-restore-path={path}"])
        delete(*set(directory.glob("before-restore-*")) - earlier)  # it has the same data

    def _has(self, name: str) -> bool:
        return (self._machine.directory / name).exists()
