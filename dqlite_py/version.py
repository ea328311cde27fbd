"""The version of this program, and that of etcd which it presents to clients.

Clients choose features by etcd's. Plain ``X.Y.Z``: some clients parse the parts as integers and
fail on any suffix.

This program's has the commit that it was built of behind the release, as ``0.1.0+g907b57e``, so
that an upgrade from commit to commit can be followed. The package is built with what ``of_source``
returns: this module needs the standard library alone.
"""

from __future__ import annotations

import os
from typing import Final

RELEASE: Final = "0.1.0"
COMMIT_LENGTH: Final = 7
SOURCE: Final = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
PROJECT: Final = 'name = "dqlite_py"'


def of_source(root: str | os.PathLike[str] = SOURCE) -> str:
    """Return the version of the source in ``root``: with its commit, if that is a checkout."""
    commit = _commit(root)
    return f"{RELEASE}+g{commit[:COMMIT_LENGTH]}" if commit else RELEASE


def _commit(root: str | os.PathLike[str]) -> str:
    """Return what is checked out in ``root``, empty if it is no checkout of this project.

    Git itself may be missing, and refuses to read what belongs to another user.
    """
    try:
        if PROJECT not in _text(root, "pyproject.toml"):
            return ""
        git = os.path.join(root, ".git")
        if os.path.isfile(git):  # a worktree of another checkout
            git = os.path.join(root, _text(git).removeprefix("gitdir:").strip())
        shared = os.path.join(git, "commondir")
        common = os.path.join(git, _text(shared)) if os.path.exists(shared) else git
        head = _text(git, "HEAD")
        if not head.startswith("ref:"):
            return head
        name = head.removeprefix("ref:").strip()
        if os.path.exists(os.path.join(common, name)):
            return _text(common, name)
        packed = _text(common, "packed-refs").splitlines()
        return next((line.split()[0] for line in packed if line.endswith(f" {name}")), "")
    except OSError:  # an installed package, or an archive of the source
        return ""


def _text(*path: str | os.PathLike[str]) -> str:
    with open(os.path.join(*path), encoding="utf-8") as file:
        return file.read().strip()


def _running() -> str:
    """Return the version of the code that runs; a checkout may be newer than its installation."""
    found = of_source()
    return installed(SOURCE) if found == RELEASE else found


def installed(folder: str | os.PathLike[str]) -> str:
    """Return the version of the package in ``folder``, by the record that pip lays beside it.

    ``importlib.metadata`` would tell the same for a tenth of the time that a start takes.
    """
    try:
        records = [one for one in os.listdir(folder) if one.endswith(".dist-info")]
    except OSError:  # a copy within another program, as PyInstaller makes them
        return RELEASE
    own = next((one for one in records if one.startswith("dqlite_py-")), "")
    return own.removeprefix("dqlite_py-").removesuffix(".dist-info") or RELEASE


PRODUCT_VERSION: Final = _running()

SERVER_VERSION = "3.6.14"
CLUSTER_VERSION = "3.6.0"
STORAGE_VERSION = "3.6.0"
