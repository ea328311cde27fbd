"""The tables with which ``make check`` selects the tests for a change."""

from __future__ import annotations

import subprocess
from collections.abc import Collection, Iterable, Mapping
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
    "cli": "cli config backup",
    "client": "client",
    "cluster": "cluster operators",
    "concurrency": "concurrency",
    "config": "config",
    "crc32.py": "test_crc32.py journal",
    "django": "django",
    "embedded": "embedded",
    "errors.py": "test_errors.py api",
    "http": "http",
    "journal": "journal",
    "kubernetes": "test_kubernetes_storage.py cli",
    "kv": "kv watch lease",
    "lease": "lease",
    "loop": "loop",
    "metrics": "metrics",
    "pb": "api",
    "peers": "peers",
    "py.typed": "test_public_package.py",
    "raft": "raft simulation",
    "redirection": "redirection",
    "released_errors.py": "session",
    "replica": "replica simulation",
    "requirements": "install",
    "seams.py": "journal system",
    "server": "server",
    "session": "session client api/hrana",
    "sql": "sql",
    "sqlite": "sqlite user_sql vfs",
    "sqltext": "sqltext client user_sql",
    "status": "status",
    "system": "system",
    "transfer": "transfer",
    "user_sql": "user_sql sqlite sql",
    "version.py": "test_public_package.py",
    "vfs": "vfs sqlite",
    "watch": "watch",
    "webhooks": "webhooks",
}
"""For each entry of dqlite_py/, the directories and files of tests/ that test it."""

TESTS_BY_TOP_LEVEL: Final[Mapping[str, str]] = {
    ".github": "install run",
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
BASE_BRANCHES: Final = ("main", "origin/main")  # a clone of another branch has no local main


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
        if _is_test_file(path) and (root / path).exists():
            whole.add(path)
        elif _is_test_data(path):  # a case of any level may read it
            whole.update(prefixes_for(path))
        else:  # this includes a deleted test file, which its neighbours may import
            core.update(prefixes_for(path))
    # The tools have no core tests.
    whole.update(prefix for prefix in core if prefix.startswith(TOOL_TESTS))
    return Selection(tuple(sorted(core)), tuple(sorted(whole)))


def untested(root: Path, changed: Iterable[str], tested: Collection[str]) -> list[str]:
    """Return the changed files for which none of the test files in ``tested`` was selected."""

    def is_tested(path: str) -> bool:
        prefixes = (path,) if _is_test_file(path) else tuple(prefixes_for(path))
        return any(file.startswith(prefixes) for file in tested)

    return [path for path in changed if (root / path).exists() and not is_tested(path)]


def _is_test_file(path: str) -> bool:
    return path.startswith("tests/") and PurePosixPath(path).match("test_*.py")


def _is_test_data(path: str) -> bool:
    return (
        path.startswith("tests/") and not path.startswith(EVERYTHING_DEPENDS_ON) and not path.endswith((".py", ".md"))
    )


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
    base = next((name for name in BASE_BRANCHES if _git(root, "merge-base", name, "HEAD").returncode == 0), None)
    if base is None:
        raise CannotSelect(
            f"cannot tell what has changed: {root} is not a Git checkout that shares a commit with "
            f"{' or '.join(BASE_BRANCHES)}; run `make test` instead"
        )
    differing = _git(root, "diff", "--name-only", "--no-renames", "-z", "--merge-base", base)
    untracked = _git(root, "ls-files", "-z", "--others", "--exclude-standard")
    if differing.returncode or untracked.returncode:
        raise CannotSelect(f"cannot tell what has changed: {(differing.stderr + untracked.stderr).strip()}")
    return (differing.stdout + untracked.stdout).split("\0")[:-1]


def _git(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
