"""The steps that access the backup destinations as the service does: as its user, and with its environment."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_ISREG

from dqlite_py.admin.installer.choices import Choices
from dqlite_py.admin.installer.credentials import has_user, store_variables
from dqlite_py.admin.installer.flags import name_of
from dqlite_py.admin.installer.installed import usable_unit
from dqlite_py.admin.installer.layout import Program, has_systemd
from dqlite_py.admin.installer.service_unit import default_environment
from dqlite_py.admin.installer.settings import PREFIXES, Settings, read_variables
from dqlite_py.admin.installer.steps import Step, capture, say, warn
from dqlite_py.lib.config.inheritance import s3_variables


def check_settings(settings: Settings, program: Program) -> None:
    """Run the server's own check, and repeat its warnings. Raises StartRefused."""
    for text in _check(settings, program):
        warn(text)


def store_proxy(choices: Choices, program: Program) -> Step:
    """Return the step that stores the chosen proxy, which is needed only if the service reaches more buckets with it.

    A shell's proxy may be temporary, or meant for other hosts, so it must not replace a route that works.
    """
    path, names = choices.settings.layout.environment_file, ", ".join(sorted(s3_variables(choices.proxy)))
    prefixes = tuple(f"--{name_of(word)}: " for word in choices.settings.values.buckets)

    def bucket_faults(proxy: Mapping[str, str]) -> list[str]:
        warnings = _check(choices.settings, program, {**choices.variables, **proxy})  # a dry run has stored nothing
        return [text for text in warnings if text.startswith(prefixes)]

    def is_needed() -> bool:
        if not has_user(choices.settings.layout.name):  # a dry run on a new machine cannot try
            return True
        if not (faults := bucket_faults({})):
            say(f"The service works without the given {names}. To use a proxy anyway, set it in {path}.")
        elif len(with_proxy := bucket_faults(choices.proxy)) < len(faults):
            return True
        else:
            warn(f"the service does not use the given {names}, which would not help: {with_proxy[0]}")
        return False

    store = partial(store_variables, path, choices.proxy)
    return Step(f"store {names} in {path}", store, is_needed=is_needed, files=[path])


def hand_over_sidecars(settings: Settings) -> Step:
    """Return the step that lets the service read the sidecar of an encrypted first snapshot.

    If that sidecar belongs to root, the server can neither check nor expire the snapshot.
    """

    def apply() -> None:
        owner = settings.layout.state.stat()
        for path in _sidecars_of_root(settings):
            # The service's user controls the directory, and must not gain another file through a link.
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                if os.fstat(file.fileno()).st_nlink == 1:
                    os.fchown(file.fileno(), owner.st_uid, owner.st_gid)

    text = f"give the sidecar of the first snapshot to {settings.layout.name}"
    return Step(text, apply, is_needed=lambda: bool(_sidecars_of_root(settings)))


def _sidecars_of_root(settings: Settings) -> list[Path]:
    state, found = settings.layout.state, []
    with suppress(OSError):  # the destination is unavailable, or a file has just expired
        for path in (state / settings.backup_directory).glob("scheduled-*.zip.age.json"):
            own, snapshot = path.lstat(), path.with_suffix("").lstat()
            if S_ISREG(own.st_mode) and own.st_nlink == 1 and own.st_uid == 0 != snapshot.st_uid == state.stat().st_uid:
                found.append(path)
    return found


def _check(settings: Settings, program: Program, changes: Mapping[str, str] | None = None) -> list[str]:
    """Run the server's own check, and return its warnings. Raises StartRefused with its error message."""
    layout, words = settings.layout, [program.command, "server", "--check-config", *settings.command_line]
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
