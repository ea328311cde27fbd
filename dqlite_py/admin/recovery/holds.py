"""The record of an unfinished recovery, and the drop-ins that keep units stopped while it exists.

A stopped unit would return at the next boot, and k3s's unit starts the service whenever it restarts.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT
from dqlite_py.admin.installer.layout import Layout, read_record
from dqlite_py.admin.installer.service_unit import systemctl
from dqlite_py.admin.installer.steps import write_file
from dqlite_py.admin.recovery.decisions import Operation, Peer, Progress
from dqlite_py.errors import DiskFailed, StartRefused
from dqlite_py.lib.system.disk import OsDisk

# Once both units are released, the machine works even if the command is killed and never repeated.
# Its record must not turn a later recovery into the completion of that one.
_RELEASED_RECORD_LIFETIME_S: Final = 3600.0


class Holds:
    """The record and the drop-ins of one service. Deleting the record releases all units."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.record_file = layout.recovery_file

    def load(self) -> Progress | None:
        """Return the record of an unfinished command. Raises StartRefused if it is damaged."""
        if not (fields := read_record(self.record_file)):
            return None
        is_old = abs(time.time() - self.record_file.stat().st_mtime) > _RELEASED_RECORD_LIFETIME_S
        if is_old and not self.held_units():
            return None
        try:
            peers = [Peer(**peer) for peer in fields["peers"]]
            return replace(Progress(**fields), operation=Operation(fields["operation"]), peers=peers)
        except (LookupError, TypeError, ValueError):
            raise StartRefused(reason=f"{self.record_file} is damaged; delete it, and repeat the command") from None

    def save(self, progress: Progress) -> None:
        """Store the record durably. Raises DiskFailed."""
        if not self.record_file.exists():
            self.clear()  # drop-ins remain if the operator has deleted a record
        _write(self.record_file, json.dumps(asdict(progress)) + "\n")

    def held_units(self) -> list[str]:
        """Return the units that cannot be started."""
        units = (self._layout.unit, K3S_UNIT) if self.record_file.exists() else ()
        return [unit for unit in units if self._drop_in(unit).exists()]

    def hold(self, unit: str) -> None:
        """Stop a unit, and make every start fail. Raises DiskFailed and StartRefused."""
        comment = "# `dqlite-py service restore`, `reset` or `rejoin` is unfinished. Repeat that command."
        _write(self._drop_in(unit), f"{comment}\n[Unit]\nAssertPathExists=!{self.record_file}\n")
        systemctl("daemon-reload")
        systemctl("stop", unit)

    def release(self, *units: str) -> None:
        """Allow units to start."""
        for unit in units:
            self._remove_drop_in(unit)
        systemctl("daemon-reload")
        if self.record_file.exists():
            self.record_file.touch()

    def clear(self) -> None:
        """Release all units, and delete the record."""
        if units := [unit for unit in (self._layout.unit, K3S_UNIT) if self._drop_in(unit).exists()]:
            self.release(*units)
        self.record_file.unlink(missing_ok=True)
        OsDisk().sync_dir(str(self.record_file.parent))

    def _drop_in(self, unit: str) -> Path:
        return self._layout.unit_directory / f"{unit}.d/{self._layout.name}.recovery.conf"

    def _remove_drop_in(self, unit: str) -> None:
        self._drop_in(unit).unlink(missing_ok=True)
        with suppress(OSError):  # it has other drop-ins
            self._drop_in(unit).parent.rmdir()


def _write(path: Path, text: str) -> None:
    try:
        write_file(path, text)
    except OSError as error:
        raise DiskFailed(path=str(path), detail=str(error)) from error
