"""What ``service uninstall --data`` deletes, and what it keeps: the backups, and everything that they need."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from dqlite_py.admin.installer import restore
from dqlite_py.admin.installer.credentials import has_user
from dqlite_py.admin.installer.deletion import delete, is_backup_file, is_mount_point
from dqlite_py.admin.installer.installed import PROXY_CACHE_FILE
from dqlite_py.admin.installer.k3s.configuration import read_k3s
from dqlite_py.admin.installer.k3s_token import keep_secret, secrets_file
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.paths import backup_directories, resolved
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, remove, warn
from dqlite_py.errors import StartRefused


def data_removal_steps(settings: Settings) -> Iterator[Step]:
    """Yield the steps that delete the data and the settings of a stopped service.

    The user stays. It may own backups anywhere, which the next user with its ID could read.
    """
    layout, state = settings.layout, settings.layout.state
    kept = {*backup_directories(settings), resolved(secrets_file(layout))}
    kept |= {resolved(state / name) for name in settings.configured.values("restore-identity")}
    yield from _keep_k3s_secret(settings)
    if state.is_symlink():
        yield remove(state)
    elif state.exists():
        for directory in filter(
            partial(_is_inside_state, layout), dict.fromkeys([settings.data_directory, layout.data])
        ):
            text = f"remove {directory}, except for backups and mount points"
            yield Step(text, partial(_delete_data, directory, kept, layout), is_needed=directory.exists)
        links = [path for path in (settings.data_directory, layout.data) if path.parent == state and path.is_symlink()]
        records = [*state.glob(".*.cluster.json*"), *state.glob(f"{PROXY_CACHE_FILE}*")]
        yield remove(*links, *records, *restore.copies(layout))
        if not is_mount_point(resolved(state)):
            text = f"remove {state} if it is empty, or else give it to root"
            yield Step(text, partial(_close, state), is_needed=state.exists)
    yield Step(
        f"remove {layout.settings_directory}, except for the keys of the backups",
        partial(_delete_except, layout.settings_directory, kept),
    )


def _keep_k3s_secret(settings: Settings) -> Iterator[Step]:
    """A k3s that still runs may have a rotated token, which its unit would record only at its stop."""
    try:
        if not settings.layout.instance and (k3s := read_k3s()).uses(settings.layout, [settings.client_url]):
            yield keep_secret(settings.layout, k3s.stored_secret())
    except (StartRefused, OSError) as error:
        warn(f"cannot read k3s's current token, which its backups need: {getattr(error, 'reason', error)}")


def _is_inside_state(layout: Layout, directory: Path) -> bool:
    """Return whether a path leads to the service's own directory, or below it, without a symbolic link."""
    state = resolved(layout.state.parent) / layout.state.name
    return directory.is_relative_to(layout.state) and resolved(directory) == state / directory.relative_to(layout.state)


def _delete_data(directory: Path, kept: set[Path], layout: Layout) -> None:
    """A disk that is mounted as the data directory may also have the files of other users."""
    if is_mount_point(directory := resolved(directory)):
        owner = pwd.getpwnam(layout.name).pw_uid if has_user(layout.name) else None
        kept = kept | {path for path in directory.iterdir() if is_mount_point(path) or path.lstat().st_uid != owner}
    _delete_except(directory, kept - {directory})


def _delete_except(directory: Path, kept: set[Path]) -> None:
    delete(directory, keeps=lambda path: path in kept or is_backup_file(path), may_be_mounted=True)


def _close(state: Path) -> None:
    """Root's ownership protects the remaining files even if the operator deletes the user."""
    if os.listdir(state):
        os.chown(state, 0, 0)
    else:
        state.rmdir()


def find_backups(settings: Settings) -> list[str]:
    """Return the places with backups. Call this before the removal. It accesses no place that a setting names."""
    named = settings.values.destinations
    places = [place if "://" in place else str(settings.layout.state / place) for place in named]
    default = backup_directories(settings)[0]
    has_default = is_mount_point(default) or os.path.exists(default)
    return list(dict.fromkeys([*places, *([str(default)] if has_default else [])]))


def describe_remains(layout: Layout, backups: list[str], data: Path, *, is_dry_run: bool) -> Iterator[str]:
    """Yield the sentences about the files that stay. ``data`` was the real path of the data directory."""
    if backups:
        yield f"The backups stay in {' and '.join(backups)}."
    if os.path.exists(tokens := secrets_file(layout)):
        yield f"Backups need k3s's token, which stays in {tokens}. For a rebuild, pass its first line in K3S_TOKEN."
    if not is_dry_run:
        entries = (path for top in (layout.state, layout.settings_directory) for path in sorted(top.glob("*")))
        others = [path for path in dict.fromkeys([*entries, data]) if path != tokens and str(path) not in backups]
        if names := [str(path) for path in others if os.path.lexists(path)]:
            yield f"These paths stay too, because of a mount, a link or files that are not the data: {', '.join(names)}"
    yield f"The user {layout.name} stays, so that no later user gets its ID and can read its backups."
