"""The steps that access the backup destinations as the service does: as its user, and with its environment."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping

from dqlite_py.cli.installer.credentials import store_variables
from dqlite_py.cli.installer.installed import installed_settings, usable_unit
from dqlite_py.cli.installer.layout import Layout, Program, has_systemd
from dqlite_py.cli.installer.settings import PREFIXES, Settings, read_variables
from dqlite_py.cli.installer.steps import Step, capture, warn
from dqlite_py.cli.service_unit import default_environment
from dqlite_py.config.inheritance import PROXY_VARIABLES, s3_variables
from dqlite_py.errors import DqliteError, StartRefused


def check_settings(settings: Settings, program: Program, earlier_variables: Mapping[str, str]) -> None:
    """Run the server's own check, and repeat its warnings. Raises StartRefused.

    A shell's proxy may be meant for other hosts, so it is discarded if only the earlier variables reach the bucket.
    """
    layout, words = settings.layout, [program.command, "server", "--check-config", *settings.command_line]
    warnings = _run(layout, words)
    proxy = {*s3_variables(settings.variables, PROXY_VARIABLES), *s3_variables(earlier_variables, PROXY_VARIABLES)}
    earlier = {name: earlier_variables.get(name, "") for name in proxy}
    is_new = not earlier.items() <= settings.variables.items()
    if warnings and is_new and len(fewer := _run(layout, words, earlier)) < len(warnings):
        store_variables(layout.environment_file, earlier)
        warnings = [*fewer, "the service does not use the given HTTP proxy, which does not lead to the bucket"]
    for text in warnings:
        warn(text)


def first_snapshot(layout: Layout, program: Program) -> Step:
    """Return the step that saves a snapshot among the scheduled ones. A failure is only a warning."""

    def apply() -> None:
        try:
            _save(installed_settings(layout), program)
        except (DqliteError, OSError) as error:
            warn(f"cannot save a first snapshot: {getattr(error, 'reason', error)}. See `dqlite-py status`")

    return Step("save a first snapshot", apply)


def _save(settings: Settings, program: Program) -> None:
    layout, destination = settings.layout, settings.backup_directory
    if "://" not in destination and not os.path.isdir(destination):  # only the server may decide to create it
        raise StartRefused(reason=f"{destination} does not exist")
    words = [program.command, "snapshot", "save", "--name=scheduled", f"--dir={destination}"]
    files = {"cacert": "ca.crt", "cert": "server.crt", "key": "server.key"}  # only root can read the client's key
    words += [f"--{name}={layout.settings / one}" for name, one in files.items()]
    words += [f"--recipient={one}" for one in settings.configured.values("snapshot-recipients")]
    _run(layout, [*words, f"--endpoints={settings.local_url}"])


def _run(layout: Layout, words: list[str], changes: Mapping[str, str] | None = None) -> list[str]:
    """Run a command, and return its warnings. Raises StartRefused with its error message."""
    unit = usable_unit(layout)
    # Without systemd, the operator prepares the paths for the service's user later.
    user = unit.user if unit else pwd.getpwnam(layout.name) if has_systemd() else pwd.getpwuid(0)
    groups = unit.groups if unit else [user.pw_gid, *os.getgrouplist(user.pw_name, user.pw_gid)]
    variables = unit.environment if unit else default_environment(user) | read_variables(layout)
    # Only a setting of the server can have an empty value.
    env = {name: one for name, one in {**variables, **(changes or {})}.items() if one or name.startswith(PREFIXES)}
    warnings: list[str] = []
    capture(words, warnings.append, env=env, cwd=layout.state, user=user.pw_uid, group=groups[0], extra_groups=groups)
    return warnings
