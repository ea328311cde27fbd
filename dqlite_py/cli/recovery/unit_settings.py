"""The settings of the installed unit, and their change from creating a cluster to joining one."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dqlite_py.cli.installer.flags import Flags, read_flags
from dqlite_py.cli.installer.layout import Layout
from dqlite_py.cli.installer.steps import warn
from dqlite_py.cli.process import read_settings_file
from dqlite_py.cli.service_unit import SystemdUnit, systemctl
from dqlite_py.config import ENV_PREFIX, ETCD_ENV_PREFIX, Endpoint, ServerConfig, load
from dqlite_py.errors import DiskFailed, StartRefused
from dqlite_py.system.disk import atomic_write

# Flags that a unit may still have from the cluster's first start or an earlier recovery.
_ONE_TIME: Final = "restore(-[a-z]+)?|bump-revision|mark-compacted|force-new-cluster"
_AUTOMATIC: Final = "auto-restore|auto-rejoin"  # the server refuses these beside --server
_ROLE: Final = f"cluster-init|server|{_AUTOMATIC}|{_ONE_TIME}"


def lasting_flags(unit: SystemdUnit) -> list[str]:
    """Return the unit's flags without those of a first start or an earlier recovery."""
    return _without(_ONE_TIME, unit.flags)


def _without(names: str, flags: Sequence[str]) -> list[str]:
    """Return ``flags`` without the flags whose name matches the regular expression ``names``."""
    return [flag for flag in flags if not re.match(rf'\s*"?--({names})(=|\s|$)', flag)]


def _settings_file(unit: SystemdUnit) -> str:
    given = [flag.partition("=")[2] for flag in unit.flags if flag.startswith("--config-file=")]
    names = (f"{prefix}CONFIG_FILE" for prefix in (ENV_PREFIX, ETCD_ENV_PREFIX))
    return next(filter(None, [*given[-1:], *map(unit.environment.get, names)]), "")


def load_config(unit: SystemdUnit, flags: Sequence[str]) -> ServerConfig:
    """Return the configuration that the systemd service's server would load from ``flags``.

    As a side effect, this process changes to the service's working directory. Relative paths then
    resolve as they do for the service.
    """
    os.chdir(unit.working_directory)
    given = dict(flag.removeprefix("--").partition("=")[::2] for flag in flags)
    path = _settings_file(unit)
    return load(given, unit.environment, read_settings_file(path) if path else {})


def has_generated_command(layout: Layout, unit: SystemdUnit) -> bool:
    """Return whether the systemd unit still uses the command line that the installer generated.

    This is false if a drop-in overrides the command line, or if the server uses a settings file.
    """
    commands = re.findall(r"^\s*ExecStart\s*=.*", systemctl("cat", unit.name), re.MULTILINE)
    is_original = len(commands) == 1 and commands[0].endswith(" server \\")
    return is_original and layout.flags_file.exists() and not _settings_file(unit)


def joining_config(layout: Layout, unit: SystemdUnit, server: str) -> ServerConfig:
    """Return the configuration with which the systemd service will rejoin a cluster.

    ``server`` holds that cluster's URLs, separated by commas. If it is empty, the service's
    configured URLs are used. Raises StartRefused if no URL is known. Also raises it if the user
    must edit the service's settings, because the installer did not generate them.
    """
    is_generated = has_generated_command(layout, unit)
    if server and is_generated:
        return load_config(unit, [*_without(_ROLE, unit.flags), f"--server={server}", *_default_name(layout, unit)])
    config = load_config(unit, unit.flags)
    wanted = {str(Endpoint.parse("server", url)) for url in server.split(",") if url}
    if config.join.server and wanted <= {*config.join.server}:
        return config
    if is_generated:
        raise StartRefused(reason="pass --server URL with the client URL of the server that was reset or restored")
    raise StartRefused(
        reason=f"in {_settings_file(unit) or 'the ExecStart= of ' + unit.name}, set `server` to "
        f"{server or 'the URL of the recovered server'} and remove `cluster-init`; then repeat "
        "this command"
    )


def _default_name(layout: Layout, unit: SystemdUnit) -> list[str]:
    """Return the flag with the present host name, if the unit's is a default. A clone has that of its original."""
    is_default = Flags(tuple(unit.flags)).only("name") and not read_flags(layout.flags_file).only(
        "name|initial-cluster"
    )
    return [f"--name={socket.gethostname()}"] if is_default else []


def make_joiner(layout: Layout, unit: SystemdUnit, config: ServerConfig) -> None:
    """Rewrite the service's flags so that the server joins a cluster instead of creating one.

    ``--server`` replaces ``--cluster-init``, ``--auto-rejoin`` and any restore flags. The change is
    made in the systemd unit, and in the flags that the installer saves for upgrades.
    """
    for word in read_flags(layout.flags_file).only(_AUTOMATIC):
        warn(f"--server replaces the saved setting {word}")
    role = f"--server={','.join(config.join.server)}"
    saved = [role, *_without(_ROLE, layout.flags_file.read_text().splitlines())]
    _replace(layout.flags_file, saved)
    name = _default_name(layout, unit)
    lines = _without(f"{_ROLE}|name" if name else _ROLE, unit.path.read_text().splitlines())
    command = next(number for number, line in enumerate(lines) if line.startswith("ExecStart="))
    lines[command + 1 : command + 1] = (f'    "{word.replace("%", "%%")}" \\' for word in (role, *name))
    _replace(unit.path, lines)
    systemctl("daemon-reload")


def _replace(path: Path, lines: Sequence[str]) -> None:
    """Atomically and durably replace a text file with ``lines``. Raises DiskFailed on failure."""
    try:
        with atomic_write(str(path), f"{path}.new") as file:
            os.fchmod(file.fileno(), path.stat().st_mode)
            file.write(os.fsencode("".join(f"{line}\n" for line in lines)))
    except OSError as error:
        raise DiskFailed(path=str(path), detail=str(error)) from error
