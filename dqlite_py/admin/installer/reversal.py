"""Reverses an installation that has failed: it restores the service's files, or withdraws a member that has joined."""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dqlite_py.admin.installer import restore
from dqlite_py.admin.installer.credentials import has_user, system_tool
from dqlite_py.admin.installer.deletion import delete, is_backup_file
from dqlite_py.admin.installer.departure import Departure, decide
from dqlite_py.admin.installer.facts import Facts
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.leaving import leave
from dqlite_py.admin.installer.paths import backup_directories
from dqlite_py.admin.installer.removal import remove_units
from dqlite_py.admin.installer.service_unit import find_unit_file
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import carry_out, execute, say, showing_progress, warn, write_file
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.system.disk import atomic_write

_MAX_FILE_BYTES = 1 << 20  # the installer writes no larger file


class _File(NamedTuple):
    content: bytes
    mode: int
    owner: tuple[int, int]


@contextmanager
def reverted_on_failure(layout: Layout) -> Iterator[None]:
    """If the block fails, restore the settings directory, and remove the user and directories that it created."""
    files, had_user = _read_files(layout.settings_directory), has_user(layout.name)
    created = [path for path in (*restore.copies(layout), layout.state) if not os.path.lexists(path)]
    try:
        yield
    except (DqliteError, KeyboardInterrupt):
        try:
            os.chdir("/")
            delete(*created)
            _restore_files(layout.settings_directory, files)
            if not had_user and has_user(layout.name) and not os.path.lexists(layout.state):
                execute([system_tool("userdel") or "deluser", layout.name])
        except (OSError, StartRefused) as error:
            warn(f"cannot restore the previous state of {layout.settings_directory}: {error}")
        raise


def _read_files(directory: Path) -> dict[Path, _File]:
    found = {path: path.stat() for path in directory.iterdir() if path.is_file()}
    return {
        path: _File(path.read_bytes(), stat.S_IMODE(status.st_mode), (status.st_uid, status.st_gid))
        for path, status in found.items()
        if status.st_size <= _MAX_FILE_BYTES
    }


def _restore_files(directory: Path, files: Mapping[Path, _File]) -> None:
    current = _read_files(directory)
    delete(*(path for path in current if path not in files))
    for path, old in files.items():
        if current.get(path) != old:
            with atomic_write(str(path), f"{path}.new", old.mode) as file:
                os.fchown(file.fileno(), *old.owner)
                file.write(old.content)
    if os.listdir(directory) == ["lock"] and not directory.is_symlink():
        delete(directory, may_be_mounted=True)


@contextmanager
def withdrawn_on_failure(facts: Facts, settings: Settings) -> Iterator[None]:
    """If the block fails before the join is complete, remove the member from the cluster and from this machine."""
    from click import ClickException  # it needs installed packages

    layout = settings.layout
    try:
        yield
    except (DqliteError, KeyboardInterrupt):
        try:
            if layout.join_marker.exists():
                with showing_progress("withdraw the join"):
                    _withdraw(facts, settings)
        except (DqliteError, OSError, ClickException) as error:
            name = shlex.quote(settings.values.name)
            warn(
                f"cannot withdraw the join: {error}. This machine may count toward the quorum, so keep it running. "
                f"Repeat the command, or run `{layout.name} member remove {name}` on another server"
            )
        raise


def _withdraw(facts: Facts, settings: Settings) -> None:
    from dqlite_py.admin.installer.old_data import set_aside  # it needs installed packages

    layout = settings.layout
    say("The installation did not complete, so the join is withdrawn.")
    if facts.sets_up_k3s and find_unit_file(K3S_UNIT) and not (facts.k3s and facts.k3s.config.stored_secret()):
        execute(["systemctl", "disable", "--now", "--quiet", K3S_UNIT])
    if not settings.has_data and find_unit_file(layout.unit):  # a retry could still succeed
        execute(["systemctl", "stop", layout.unit])
    if settings.has_data:
        _leave(settings)
    carry_out(remove_units(layout), is_dry_run=False)
    backups = backup_directories(settings)
    if settings.has_data and (copy := set_aside(settings.data_directory, "before-withdrawal", backups)):
        delete(copy, keeps=is_backup_file)  # the remaining members have committed the removal, so they have the data
    write_file(layout.flags_file, facts.service.saved.as_text())  # the next attempt may join another cluster
    delete(layout.join_marker)
    say(f"This machine is not a member, and {layout.unit} is removed. Its files stay in {layout.settings_directory}.")


def _leave(settings: Settings) -> None:
    from dqlite_py.admin.installer.own_cluster import own_cluster  # it needs installed packages

    with own_cluster(settings) as cluster:
        membership = cluster.read()
        departure = decide(membership, with_data=True)
        if own := tuple(one for one in departure.removals if one.id == membership.own_id):
            departure = leave(cluster, Departure(must_start=departure.must_start, removals=own), settings.layout)
        if departure.stays_member or not any(one.id != membership.own_id for one in cluster.read().members):
            raise StartRefused(reason="the other members have not confirmed the removal")
