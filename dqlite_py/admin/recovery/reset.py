"""``service reset``: a new cluster with this server's data. ``procedures.NewCluster`` has the contracts."""

from __future__ import annotations

from dqlite_py.admin.installer.steps import say
from dqlite_py.admin.recovery import member_files
from dqlite_py.admin.recovery.decisions import Announcement, Operation, Progress
from dqlite_py.admin.recovery.machine import InstalledMachine
from dqlite_py.admin.recovery.server_command import ServerCommand
from dqlite_py.errors import StartRefused
from dqlite_py.replica.journal.datadir import RESET_FILE, RESET_FLAG_FILE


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
        """Finish a reset that was interrupted. The server raises the revision when it starts."""
        if member_files.state_file(self._machine.directory, RESET_FILE).get("done") is False:
            say(self._server.run([]))

    def _has(self, name: str) -> bool:
        return (self._machine.directory / name).exists()
