"""Copies of the backup from which a new cluster starts.

The sandbox hides homes and /tmp, and the service's user cannot read root's files. The server
therefore gets copies of the snapshot and of its key, which are deleted after the first start.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path

from dqlite_py.admin.installer.data_import import import_data
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, delete, make_durable
from dqlite_py.vfs.file_header import SQLITE_MAGIC


def snapshot_copy(layout: Layout) -> Path:
    """Return the path of the copy of a snapshot file."""
    return layout.state / "restore.zip"


def copies(layout: Layout) -> tuple[Path, Path, Path]:
    """Return the paths of the copies of a snapshot file, a backup directory and a key."""
    return snapshot_copy(layout), layout.state / "restore.d", layout.state / "restore.key"


def local_sources(settings: Settings) -> dict[str, str]:
    """Return the paths that must be copied, by the name of their flag."""
    if settings.values.restores_automatically:  # it needs its key at later starts too
        return {}
    given = {name: settings.command_line.value(name) for name in ("restore-identity", "restore")}
    return {name: path for name, path in given.items() if path and not path.lower().startswith("s3://")}


def use_copies(settings: Settings, directories: Collection[str]) -> tuple[Settings, list[Step]]:
    """Return the settings with the paths of the copies, and the steps that make them. This function is pure."""
    file, directory, key = copies(settings.layout)
    flags, steps = settings.flags, []
    for name, source in local_sources(settings).items():
        copy = key if name == "restore-identity" else directory if source in directories else file
        flags = flags.without(name).plus([f"--{name}={copy}"])
        steps.append(Step(f"copy {source} to {copy}", partial(_copy, source, copy, settings)))
    return replace(settings, flags=flags), steps


def _copy(source: str, copy: Path, settings: Settings) -> None:
    if copy == snapshot_copy(settings.layout) and (kind := foreign_format(source)):
        import_data(settings, kind, source, copy)
        return
    delete(copy)
    if os.path.isdir(source):
        shutil.copytree(source, copy)
    else:
        shutil.copy(source, copy)
    for path in (copy, *copy.rglob("*")):
        shutil.chown(path, settings.layout.name)
    make_durable(copy)  # after a power cut, the server would skip incomplete files and restore an older state


def foreign_format(path: str) -> str:
    """Return the source kind with which `dqlite-py import` converts a file; "" if it needs no conversion."""
    from dqlite_py.admin.transfer.etcd_file import is_snapshot  # it needs installed packages

    with open(path, "rb") as file:
        is_sqlite = file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
    return "kine" if is_sqlite else "etcd" if is_snapshot(path) else ""
