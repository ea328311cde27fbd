"""The first snapshot of a new k3s cluster, which would otherwise wait for the schedule."""

from __future__ import annotations

import json
import os
from contextlib import suppress

from dqlite_py.cli.installer.installed import backup_destinations, installed_settings
from dqlite_py.cli.installer.layout import Layout, Program
from dqlite_py.cli.installer.settings import Settings
from dqlite_py.cli.installer.steps import Step, capture, warn
from dqlite_py.errors import DqliteError, StartRefused


def first_snapshot(layout: Layout, program: Program) -> Step:
    """Return the step that saves it among the scheduled ones, with which it expires. A failure is only a warning."""

    def apply() -> None:
        try:
            _save(installed_settings(layout), program)
        except (DqliteError, OSError) as error:
            warn(f"cannot save a first snapshot: {getattr(error, 'reason', error)}. See `dqlite-py status`")

    return Step("save a first snapshot", apply)


def _save(settings: Settings, program: Program) -> None:
    layout, destination = settings.layout, backup_destinations(settings)[0]
    is_directory = "://" not in destination
    if is_directory and not os.path.isdir(destination):  # only the server may decide to create it
        raise StartRefused(reason=f"{destination} does not exist")
    words = [program.command, "snapshot", "save", "--name=scheduled", f"--dir={destination}", "--output=json"]
    files = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
    words += [
        f"--endpoints={settings.local_url}",
        *(f"--{name}={layout.settings / one}" for name, one in files.items()),
    ]
    words += [f"--recipient={one}" for one in settings.flags.values("snapshot-recipients")]
    (saved,) = json.loads(capture(words, settings.environment))
    if is_directory:
        owner = layout.state.stat()
        with suppress(PermissionError):  # FAT and SMB have no owners
            os.chown(os.path.join(destination, saved["name"]), owner.st_uid, owner.st_gid, follow_symlinks=False)
