"""The tables with which ``make check`` selects the tests for a change."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Final

from tests.run.levels import TOOL_TESTS

ALWAYS: Final = ("tests/test_imports.py", "tests/server/test_start_and_stop.py")
"""The smoke tests of every check: each module imports, and a server starts."""

TESTS_BY_PACKAGE: Final[Mapping[str, str]] = {
    "__init__.py": "test_public_package.py",
    "__main__.py": "cli",
    "api": "api auth",
    "auth": "auth",
    "backup": "backup",
    "callees.py": "sqlite",
    "cli": "cli config backup",
    "client": "client",
    "cluster": "cluster",
    "concurrency": "concurrency",
    "config": "config",
    "crc32.py": "test_crc32.py journal",
    "django": "django",
    "embedded": "embedded",
    "errors.py": "test_errors.py api",
    "http": "http",
    "inserts.py": "client",
    "journal": "journal",
    "kv": "kv watch lease",
    "lease": "lease",
    "loop": "loop",
    "metrics": "metrics",
    "pb": "api",
    "peers": "peers",
    "py.typed": "test_public_package.py",
    "raft": "raft simulation",
    "redirection": "redirection",
    "replica": "replica simulation",
    "requirements": "install",
    "seams.py": "journal system",
    "server": "server",
    "sql": "sql",
    "sqlite": "sqlite vfs",
    "sqltext.py": "client sqlite",
    "status": "status",
    "system": "system",
    "transaction_control.py": "client",
    "transfer": "transfer",
    "version.py": "test_public_package.py",
    "vfs": "vfs sqlite",
    "watch": "watch",
    "webhooks": "webhooks",
}
"""For each entry of dqlite_py/, the directories and files of tests/ that test it."""

TESTS_BY_TOP_LEVEL: Final[Mapping[str, str]] = {
    "bench": "bench",
    "deploy": "install",
    "docs": "docs",
    "harness": "harness conformance",
    "install.sh": "install",
    "jepsen": "jepsen",
    "mkdocs.yml": "docs",
    "onefile": "install",
    "proto": "api",
    "pyproject.toml": "test_public_package.py",
}
"""The same for the rest of the repository. Markdown files are tested by tests/docs."""

EVERYTHING_DEPENDS_ON: Final = ("tests/kit/", "tests/conftest.py", "tests/__init__.py")


class CannotSelect(Exception):
    """The tests for a change cannot be determined."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Prefixes of paths: the core tests below ``core`` run, and all quick tests below ``whole``."""

    core: tuple[str, ...]
    whole: tuple[str, ...]


def select(root: Path, changed: Iterable[str]) -> Selection:
    """Return the tests for the changed files. Raises CannotSelect if a package is not in the table."""
    packages = {path.relative_to(root).parts[1] for path in (root / "dqlite_py").rglob("*.py")}
    if unlisted := sorted(packages - TESTS_BY_PACKAGE.keys()):
        raise CannotSelect(
            f"no tests are assigned to dqlite_py/{', dqlite_py/'.join(unlisted)}; "
            "add an entry to TESTS_BY_PACKAGE in tests/run/changes.py"
        )
    core, whole = set(ALWAYS), set()
    for path in changed:
        if path.startswith("tests/") and PurePosixPath(path).match("test_*.py"):
            whole.add(path)
        else:
            core.update(prefixes_for(path))
    # The tools have no core tests.
    whole.update(prefix for prefix in core if prefix.startswith(TOOL_TESTS))
    return Selection(tuple(sorted(core)), tuple(sorted(whole)))


def prefixes_for(path: str) -> list[str]:
    """Return the prefixes of the paths of the tests for a file that is not itself a test."""
    if path.endswith(".md"):
        return ["tests/docs/"]
    if path.startswith(EVERYTHING_DEPENDS_ON):
        return ["tests/"]
    top, *below = path.split("/")
    if top == "tests":
        return [f"tests/{below[0]}/"]
    names = TESTS_BY_PACKAGE.get(below[0], "") if top == "dqlite_py" else TESTS_BY_TOP_LEVEL.get(top, "")
    return [f"tests/{name}" if name.endswith(".py") else f"tests/{name}/" for name in names.split()]


def changed_files(root: Path) -> list[str]:
    """Return the files that differ from the merge base with main, and the untracked files.

    Raises CannotSelect if Git cannot tell.
    """
    differing = _git(root, "diff", "--name-only", "--no-renames", "-z", "--merge-base", "main")
    return [*differing, *_git(root, "ls-files", "-z", "--others", "--exclude-standard")]


def _git(root: Path, *arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        reason = done.stderr.partition("\n")[0]
        raise CannotSelect(f"cannot compare this directory with the branch main ({reason}); run `make test` instead")
    return done.stdout.split("\0")[:-1]
