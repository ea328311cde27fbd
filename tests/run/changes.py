"""The tables with which ``make check`` and ``.ci/run`` select the tests for a change."""

from __future__ import annotations

import subprocess
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final

from tests.run.durations import ROOT
from tests.run.levels import TOOL_TESTS

ALWAYS: Final = ("tests/test_imports.py", "tests/server/test_start_and_stop.py")
"""The smoke tests of every check: each module imports, and a server starts."""

INSTALLATION: Final = (
    "admin/installer scenarios/operators scenarios/sites cli/test_*service*.py cli/test_help.py cli/test_manual.py"
)
ALERTS: Final = "lib/metrics/test_alerts.py lib/metrics/test_fleet.py"
SQLITE: Final = "replica/sqlite sql/engine vfs"

TESTS_BY_PACKAGE: Final[Mapping[str, str]] = {
    "__init__.py": "test_public_package.py",
    "__main__.py": "cli",
    "admin": "cli",
    "admin/installer": f"{INSTALLATION} cli/test_status_findings.py",
    "admin/installer/provision.py": f"{INSTALLATION} cluster/test_enrollment.py cluster/test_ca_rotation.py",
    "admin/recovery": f"{INSTALLATION} cli/test_recovery_*.py",
    "admin/undo": "scenarios/accidents",
    "admin/undo/kubernetes": "scenarios/accidents interop/kubernetes",
    "backup": "scenarios/sites upgrade/test_upgrade_files.py",
    "backup/past": "admin/undo",
    "cli": "lib/config backup",
    "cli/installer": f"{INSTALLATION} server/proxy",
    "cli/provision.py": INSTALLATION,
    "cli/service.py": INSTALLATION,
    "cli/status.py": "server/status",
    "cli/transfer.py": "admin/transfer",
    "cli/undo_*.py": "admin/undo",
    "cli/webhook.py": "sql/webhooks",
    "client": "interop/libraries sql/service/changes/test_feed_under_faults.py",
    "cluster": "scenarios/operators",
    "errors.py": "test_errors.py server/api",
    "etcd/auth": "simulation/test_revocation.py",
    "etcd/kubernetes": "cli interop/kubernetes",
    "etcd/kv": "etcd interop/conformance interop/differential simulation/test_filling.py",
    "lib/config": "server/test_flags_on_servers.py",
    "lib/crc32.py": "replica/journal",
    "lib/disk_activity.py": "replica",
    "lib/go_flags.py": "cli",
    "lib/http": "scenarios/abuse",
    "lib/key_range.py": "etcd/concurrency etcd/kv",
    "lib/loop": "sql/service/test_bulkheads.py",
    "lib/seams.py": "replica/journal",
    "lib/sqltext": "client sql/engine",
    "lib/system/disk.py": "simulation/test_races.py",
    "lib/system/handoff.py": "server/proxy",
    "lib/system/tls": "cluster/test_ca_rotation.py cluster/test_enrollment.py",
    "pb": "server/api",
    "py.typed": "test_public_package.py",
    "raft": "simulation",
    "replica": "simulation sql/service/test_bulkheads.py sql/service/test_fair_shares.py",
    "replica/journal": "replica/test_replica_full_disk.py simulation/test_failed_syncs.py",
    "replica/peers": "upgrade/test_upgrade.py",
    "replica/sqlite": (
        f"{SQLITE} sql/service/test_bulkheads.py sql/service/restore/test_restore_rules.py simulation/test_races.py"
    ),
    "replica/write": (
        "simulation sql/service/test_sql_locks.py sql/service/test_sql_pipelining.py "
        "sql/service/test_sql_disk_space.py server/api/hrana/test_hrana_faults.py"
    ),
    "requirements": "admin/installer",
    "server/api": "etcd/auth simulation/test_stale_members.py simulation/test_revocation.py",
    "server/api/hrana": "interop/libsql_clients sql/session/interleaving",
    "server/failures.py": "cli",
    "server/logs.py": "cli",
    "sql/engine": (
        f"{SQLITE} sql/service server/api/hrana/test_hrana_programs.py client/programs/test_programs_on_a_cluster.py"
    ),
    "sql/service": "etcd/auth/test_auth_hardening.py simulation/test_revocation.py",
    "sql/session": "client server/api/hrana",
    "version.py": "test_public_package.py server/api/test_product_version.py",
    "vfs": (
        f"{SQLITE} replica/test_replica_full_disk.py simulation/test_damaged_pages.py "
        "sql/service/test_sql_disk_space.py"
    ),
}
"""The directories and files of tests/ that test a part of dqlite_py/, in addition to the directory that mirrors it.

The longest key that matches a path decides. Keys and file names may contain ``*``.
"""

TESTS_BY_TOP_LEVEL: Final[Mapping[str, str]] = {
    ".github": "admin/installer/test_release_files.py run",
    "bench": "tools/bench",
    "deploy": "admin/installer",
    "deploy/ansible": "admin/installer/test_*ansible*.py scenarios/sites",
    "deploy/grafana-dashboard.json": f"{ALERTS} lib/metrics/test_prometheus_stack.py",
    "deploy/haproxy.cfg": "interop/libsql_clients/test_load_balancing.py",
    "deploy/prometheus-alerts.yaml": f"{ALERTS} admin/installer/test_chart_objects.py",
    "docs": "docs",
    "harness": "tools/harness interop/conformance",
    "install.sh": "admin/installer scenarios/sites",
    "jepsen": "tools/jepsen",
    "mkdocs.yml": "docs",
    "proto": "server/api",
    "pyproject.toml": "test_public_package.py",
}
"""The same for the rest of the repository. Markdown files are tested by tests/docs."""

EVERYTHING_DEPENDS_ON: Final = ("tests/kit/", "tests/conftest.py", "tests/__init__.py")
GROUPS: Final = ("admin", "etcd", "interop", "lib", "scenarios", "sql", "tools")  # their directories are independent
BASE_BRANCHES: Final = ("main", "origin/main")  # a clone of another branch has no local main


class CannotSelect(Exception):
    """The tests for a change cannot be determined."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Prefixes of paths: the tests of the run's levels below ``core``, and all quick tests below ``whole``."""

    core: tuple[str, ...]
    whole: tuple[str, ...]


def select(root: Path, changed: Iterable[str]) -> Selection:
    """Return the tests for the changed files. Raises CannotSelect if a package has no tests."""
    packages = {path.relative_to(root).parts[1] for path in (root / "dqlite_py").rglob("*.py")}
    if unlisted := sorted(name for name in packages - TESTS_BY_PACKAGE.keys() if not _mirror(root, [name])):
        raise CannotSelect(
            f"no tests are assigned to dqlite_py/{', dqlite_py/'.join(unlisted)}; "
            "create its directory in tests/, or add an entry to TESTS_BY_PACKAGE in tests/run/changes.py"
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
        return _mirror(ROOT, below[: 1 + (below[0] in GROUPS)])
    table, name = (TESTS_BY_PACKAGE, "/".join(below)) if top == "dqlite_py" else (TESTS_BY_TOP_LEVEL, path)
    keys = [key for key in table if fnmatchcase(name, key) or name.startswith(f"{key}/")]
    own = _mirror(ROOT, below[:2]) if top == "dqlite_py" else []
    return own + (prefixes_of(table[max(keys, key=len)]) if keys else [])


def _mirror(root: Path, parts: list[str]) -> list[str]:
    """Return the prefix of the deepest directory of tests/ that a path begins with, if there is one."""
    prefixes = (f"tests/{'/'.join(parts[:depth])}/" for depth in range(len(parts), 0, -1))
    return [prefix for prefix in prefixes if (root / prefix).is_dir()][:1]


def prefixes_of(names: str) -> list[str]:
    """Return the prefixes for a list of directories and files of tests/. A pattern without a match stays as it is."""
    prefixes = []
    for name in names.split():
        files = sorted(str(file.relative_to(ROOT)) for file in ROOT.glob(f"tests/{name}")) if "*" in name else []
        prefixes += files or [f"tests/{name}" if name.endswith(".py") else f"tests/{name}/"]
    return prefixes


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


def has_own_commits(root: Path) -> bool:
    """Return whether the checkout has a commit that main lacks. It has none in a fresh clone of main."""
    codes = (_git(root, "merge-base", "--is-ancestor", "HEAD", name).returncode for name in BASE_BRANCHES)
    return 0 not in codes


def _git(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
