"""The version of dqlite-py, and the etcd version that it reports to clients.

Clients choose features by the etcd version. It is a plain ``X.Y.Z``, because some clients parse the
parts as integers and fail on any suffix.

The dqlite-py version follows PEP 440. ``RELEASE`` is a semantic version such as ``0.7.0`` in a
release, and the next one with ``.dev0`` between releases. A Git checkout appends its commit, as in
``0.8.0.dev0+g907b57e``, so that upgrades between commits are visible. The package build calls
``source_version``, so this module may import only the standard library.
"""

from __future__ import annotations

import os
from typing import Final

RELEASE: Final = "0.8.0"
PREVIOUS_RELEASE: Final = "0.7.0"
"""The oldest release that can form a cluster with this one."""

UPGRADE_ADVICE: Final = (
    f"upgrade all members to {PREVIOUS_RELEASE} first, "
    "or stop all members and upgrade them together (see docs/upgrading.md)"
)
COMMIT_LENGTH: Final = 7
SOURCE_ROOT: Final = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
PROJECT_NAME_LINE: Final = 'name = "dqlite_py"'


def source_version(root: str | os.PathLike[str] = SOURCE_ROOT) -> str:
    """Return the version of the source tree ``root``, with the commit if it is a Git checkout."""
    commit = _head_commit(root)
    return f"{RELEASE}+g{commit[:COMMIT_LENGTH]}" if commit else RELEASE


def _head_commit(root: str | os.PathLike[str]) -> str:
    """Return the commit checked out in ``root``; empty if it is not a checkout of this project.

    This reads Git's files directly, because Git may be missing and refuses to read another user's
    repository.
    """
    try:
        if PROJECT_NAME_LINE not in _read_text(root, "pyproject.toml"):
            return ""
        git = os.path.join(root, ".git")
        if os.path.isfile(git):  # a linked worktree
            git = os.path.join(root, _read_text(git).removeprefix("gitdir:").strip())
        shared = os.path.join(git, "commondir")
        common = os.path.join(git, _read_text(shared)) if os.path.exists(shared) else git
        head = _read_text(git, "HEAD")
        if not head.startswith("ref:"):
            return head
        name = head.removeprefix("ref:").strip()
        if os.path.exists(os.path.join(common, name)):
            return _read_text(common, name)
        packed = _read_text(common, "packed-refs").splitlines()
        return next((line.split()[0] for line in packed if line.endswith(f" {name}")), "")
    except OSError:  # an installed package, or a source archive
        return ""


def _read_text(*path: str | os.PathLike[str]) -> str:
    with open(os.path.join(*path), encoding="utf-8") as file:
        return file.read().strip()


def _running_version() -> str:
    """Return the version of the running code.

    It comes from the Git checkout if the code runs from one, and otherwise from the installed
    package's metadata.
    """
    version = source_version()
    return installed_version(SOURCE_ROOT) if version == RELEASE else version


def installed_version(directory: str | os.PathLike[str]) -> str:
    """Return the version of the package installed in ``directory``, from its .dist-info name.

    ``importlib.metadata`` would give the same result, but importing it makes startup 10 % slower.
    """
    try:
        records = [name for name in os.listdir(directory) if name.endswith(".dist-info")]
    except OSError:  # bundled into another program, as by PyInstaller
        return RELEASE
    own = next((name for name in records if name.startswith("dqlite_py-")), "")
    return own.removeprefix("dqlite_py-").removesuffix(".dist-info") or RELEASE


PRODUCT_VERSION: Final = _running_version()

SERVER_VERSION = "3.6.14"
CLUSTER_VERSION = "3.6.0"
STORAGE_VERSION = "3.6.0"
