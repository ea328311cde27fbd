"""The paths that a server's settings name, and the access of the service's user to them."""

from __future__ import annotations

import os
import pwd
import re
import shlex
import shutil
import subprocess
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from dqlite_py.admin.installer.flags import LISTEN_FLAGS, family
from dqlite_py.admin.installer.layout import Program
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import warn
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.data_directory import default_snapshot_directory
from dqlite_py.lib.system.mount_table import innermost, mount_points
from dqlite_py.lib.system.ownership import as_owner_of


@dataclass(frozen=True, slots=True)
class ServerPaths:
    """Absolute paths, whose symbolic links are not resolved."""

    state: Path
    data: Path
    backups: Sequence[Path]
    outputs: Sequence[Path]  # the directories of log files and Unix sockets
    inputs: Sequence[Path]  # the files that the server reads

    def outside_state(self, paths: Iterable[Path]) -> list[Path]:
        """Return the targets of those ``paths`` that lead out of the service's own directory."""
        return [path for path in map(resolved, paths) if not path.is_relative_to(resolved(self.state))]


def resolved(path: Path | str) -> Path:
    """Return the path that the symbolic links in ``path`` lead to; it need not exist."""
    return Path(os.path.realpath(path))


def server_paths(settings: Settings) -> ServerPaths:
    """Return the paths that the server will use. Relative ones start at its working directory."""
    state, flags = settings.layout.state, settings.configured
    backups = [state / place for place in settings.values.destinations if "://" not in place]
    if not flags.value("snapshot-dir") and flags.values("snapshot-schedule", "snapshot-changes"):
        backups.append(Path(settings.backup_directory))
    files = [name for name in flags.items("log-outputs") if not re.fullmatch("default|stderr|stdout|/dev/.*", name)]
    files += [url.partition("://")[2] for url in flags.items(*LISTEN_FLAGS) if url.startswith("unix")]
    outputs = [(state / name).parent for name in files]
    return ServerPaths(state, settings.data_directory, backups, outputs, [state / name for name in _inputs(settings)])


def backup_directories(settings: Settings) -> list[Path]:
    """Return the default directory for backups, which an earlier setting may have filled, and then the named ones.

    No destination is accessed, because a share may hang.
    """
    named = (place for place in settings.values.destinations if "://" not in place)
    default = default_snapshot_directory(str(resolved(settings.data_directory)))
    return [Path(os.path.normpath(settings.layout.state / place)) for place in (default, *named)]


def server_inputs(settings: Settings, program: Program) -> list[Path]:
    """Return the program, and the files that the server reads at every start."""
    once = settings.configured.values("restore", "restore-identity")
    return [program.prefix, *sorted({settings.layout.state / name for name in _inputs(settings) if name not in once})]


def _inputs(settings: Settings) -> list[str]:
    flags, state = settings.configured, settings.layout.state
    names = [settings.config_file, *flags.values(*family("*-file"))]
    for name in flags.items("sql-extension"):  # as in the server, the suffix is optional
        has_suffix = os.path.isfile(state / name) or not os.path.isfile(state / f"{name}.so")
        names.append(name if has_suffix else f"{name}.so")
    names += [item for item in flags.items("snapshot-recipients") if not re.match("age1|ssh-[a-z0-9]+ |none$", item)]
    names += [item.partition("=")[2] for item in flags.items("auth-token") if re.match("(pub|priv)-key=", item)]
    if not settings.has_data or settings.values.restores_automatically:
        names += [place for place in flags.values("restore", "restore-identity") if "://" not in place]
    names += [value for key, value in settings.variables.items() if re.fullmatch("AWS_([A-Z_]+_FILE|CA_BUNDLE)", key)]
    return [name for name in names if name]


def succeeds_as(user: str, *words: str) -> bool:
    """Return whether a command succeeds when ``user`` runs it."""
    account = pwd.getpwnam(user)
    groups = os.getgrouplist(user, account.pw_gid)
    try:
        done = subprocess.run(  # noqa: S603
            words, user=user, group=account.pw_gid, extra_groups=groups, cwd="/", capture_output=True, check=False
        )
    except (FileNotFoundError, PermissionError):
        return False
    return done.returncode == 0


def prepare_paths(paths: ServerPaths, user: str, *, is_upgrade: bool) -> None:
    """Create the server's directories, and check that ``user`` can use every path. Raises StartRefused."""
    data = resolved(paths.data)
    if mount_point := _missing_mount(data):
        raise StartRefused(reason=f"the disk of the data directory {data} is not mounted; mount {mount_point}")
    # A new file system, or a new directory behind a link, belongs to root.
    if data.is_dir() and set(os.listdir(data)) <= {"lost+found"}:
        shutil.chown(data, user)
    for directory in paths.outside_state([paths.data, *paths.outputs]):
        _prepare_directory(directory, user)
    if data.is_dir():
        _require_access(user, "-w", data)
    for directory in paths.outside_state(paths.backups):
        # A directory that was made below an empty mount point would take backups to the wrong disk.
        if _missing_mount(directory) or (is_upgrade and not os.path.isdir(directory)):
            warn(f"{directory} is not available. Backups fail until its disk is mounted and {user} can write there")
        else:
            _prepare_directory(directory, user)
    for file in paths.inputs:
        _require_access(user, "-r", file)


@contextmanager
def new_data_directory(settings: Settings) -> Iterator[Path]:
    """Yield the data directory before the first start. It and the files of the block belong to the service's user.

    The directory is not locked, because the server of an interrupted run may hold the lock.
    """
    directory = settings.data_directory
    with as_owner_of(str(directory if directory.exists() else settings.layout.state)):
        directory.mkdir(0o700, parents=True, exist_ok=True)
        yield directory


def expect_mounts(settings: Settings, points: Collection[Path]) -> None:
    """Make a new member refuse to save backups below one of ``points`` until that is mounted."""
    from dqlite_py.backup.storage.mounts import MOUNT_FILES, record_mount_point  # it needs installed packages

    for name, file in MOUNT_FILES.items():
        place = settings.configured.value(name)
        if place and "://" not in place and (point := innermost(points, resolved(settings.layout.state / place))):
            with new_data_directory(settings) as directory:
                record_mount_point(directory / file, place, str(point))
            warn(f"{point} is a mount point on the other servers. Mount it here too: until then, --{name} fails")


def _may(user: str, test: str, path: Path) -> bool:
    return succeeds_as(user, "/bin/sh", "-c", 'test "$1" "$2"', "sh", test, str(path))


def _require_access(user: str, test: str, path: Path) -> None:
    """Raise StartRefused unless ``user`` may read (``test`` is -r) or write (-w) ``path``."""
    if _may(user, test, path):
        return
    parents = reversed(resolved(path).parents)
    if closed := next((one for one in parents if one.is_dir() and not _may(user, "-x", one)), None):
        reason = (
            f"the user {user} cannot reach {path}, because it has no permission to enter {closed}; choose a path "
            f"outside {closed}, or allow it with: setfacl -m u:{user}:x {_in_quotes(closed)}"
        )
    elif not path.exists():
        reason = f"{path} does not exist"
    elif test == "-r":
        quoted = _in_quotes(path)
        reason = f"the user {user} cannot read {path}; allow it with: chgrp {user} {quoted} && chmod g+r {quoted}"
    else:
        reason = (
            f"the user {user} cannot write to {path}; choose a new directory, which the installer creates, "
            "or give that user write access"
        )
    raise StartRefused(reason=reason)


def _in_quotes(path: Path) -> str:
    quoted = shlex.quote(str(path))
    return quoted if quoted.startswith("'") else f"'{quoted}'"


def _missing_mount(path: Path) -> Path | None:
    """Return the mount point at or above ``path`` that /etc/fstab lists and that is not mounted."""
    return innermost(mount_points("/etc/fstab") - mount_points("/proc/self/mounts"), path)


def _prepare_directory(directory: Path, user: str) -> None:
    if not directory.is_dir():
        if not _may(user, "-x", next(parent for parent in directory.parents if parent.is_dir())):
            _require_access(user, "-w", directory)
        # The directory gets its name after its owner, because a later run would not change an
        # existing directory that belongs to root.
        temporary = directory.with_name(f".{directory.name}.new")
        temporary.mkdir(parents=True, exist_ok=True)
        with suppress(PermissionError):  # FAT and SMB have no owners; the check below decides
            shutil.chown(temporary, user)
        temporary.rename(directory)
    _require_access(user, "-w", directory)
