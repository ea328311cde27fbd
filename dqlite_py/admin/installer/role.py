"""Changes an installed service from creating a cluster to joining one, and keeps all its other settings."""

from __future__ import annotations

import socket
import stat
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.flags import Flags, read_flags
from dqlite_py.admin.installer.installed import ONE_TIME_FLAGS, config_file_of
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.service_unit import SystemdUnit, systemctl
from dqlite_py.admin.installer.steps import Step, carry_out, run, warn, write
from dqlite_py.admin.installer.unit_syntax import find_commands
from dqlite_py.admin.installer.units import with_flags
from dqlite_py.lib.text_files import read_text

_AUTOMATIC: Final = ("auto-restore", "auto-rejoin")  # the server refuses these beside --server
_ROLE: Final = ("cluster-init", "server", *_AUTOMATIC, *ONE_TIME_FLAGS)


def has_generated_command(layout: Layout, unit: SystemdUnit) -> bool:
    """Return whether the server's flags are the installer's, and no drop-in or configuration file replaces them."""
    commands = find_commands(systemctl("cat", unit.name))
    is_original = len(commands) == 1 and " server \\\n" in commands[0][1]
    return is_original and layout.flags_file.exists() and not config_file_of(unit)


def joining_flags(layout: Layout, unit: SystemdUnit, server: str) -> Flags:
    """Return the flags that take effect after ``make_joiner``."""
    return Flags(unit.flags).without(*_ROLE).plus(_new_flags(layout, unit, server))


def make_joiner(layout: Layout, unit: SystemdUnit, server: str) -> None:
    """Make ``--server`` replace the flags that create a cluster, in the saved flags and then in the unit.

    The unit must have a generated command. The call can be repeated after an interruption. Raises StartRefused.
    """
    saved, new = read_flags(layout.flags_file), _new_flags(layout, unit, server)
    for word in saved.only(*_AUTOMATIC):
        warn(f"--server replaces the saved setting {word}")
    steps = [
        _rewrite(layout.flags_file, new.only("server").plus(saved.without(*_ROLE)).as_text()),
        _rewrite(unit.path, with_flags(read_text(unit.path), _ROLE, new)),
        run("systemctl", "daemon-reload"),
    ]
    carry_out(steps, is_dry_run=False)


def _new_flags(layout: Layout, unit: SystemdUnit, server: str) -> Flags:
    """A default name becomes the present host name, because a clone has that of its original."""
    is_chosen = read_flags(layout.flags_file).only("name", "initial-cluster") or not Flags(unit.flags).only("name")
    return Flags((f"--server={server}",)).plus([] if is_chosen else [f"--name={socket.gethostname()}"])


def _rewrite(path: Path, text: str) -> Step:
    return write(path, text, stat.S_IMODE(path.stat().st_mode))
