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

INSTALLATION: Final = "install operators sites cli/test_*service*.py cli/test_help.py cli/test_manual.py"

TESTS_BY_PACKAGE: Final[Mapping[str, str]] = {
    "__init__.py": "test_public_package.py",
    "__main__.py": "cli",
    "api": "api auth simulation/test_stale_members.py simulation/test_revocation.py",
    "api/hrana": "api/hrana libsql_clients session/interleaving",
    "auth": "auth simulation/test_revocation.py",
    "backup": "backup sites upgrade/test_upgrade_files.py",
    "cli": "cli config backup",
    "cli/demo": "cli/test_demo*.py",
    "cli/installer": INSTALLATION,
    "cli/installer/proxy.py": f"{INSTALLATION} proxy",
    "cli/installer/k3s_findings.py": f"{INSTALLATION} cli/test_status_findings.py",
    "cli/key_restore": "cli/key_restore accidents",
    "cli/provision.py": f"{INSTALLATION} cluster/test_enrollment.py cluster/test_ca_rotation.py",
    "cli/recovery": f"{INSTALLATION} cli/test_recovery_*.py cli/test_stopped_services.py",
    "cli/service*.py": INSTALLATION,
    "cli/status.py": "cli status",
    "cli/transfer.py": "cli transfer",
    "cli/unit_syntax.py": INSTALLATION,
    "cli/webhook.py": "cli webhooks",
    "client": "client libraries sql/changes/test_feed_under_faults.py",
    "cluster": "cluster operators",
    "concurrency": "concurrency",
    "config": "config server/test_flags_on_servers.py",
    "key_range.py": "concurrency kv",
    "crc32.py": "test_crc32.py journal",
    "disk_activity.py": "test_disk_activity.py system replica",
    "django": "django",
    "embedded": "embedded",
    "errors.py": "test_errors.py api",
    "http": "http abuse",
    "journal": "journal replica/test_replica_full_disk.py simulation/test_failed_syncs.py",
    "kubernetes": "test_kubernetes_storage.py cli kubernetes",
    "kubernetes/restore": "cli/key_restore accidents kubernetes",
    "kv": "kv watch lease auth conformance differential simulation/test_filling.py",
    "lease": "lease",
    "loop": "loop sql/test_bulkheads.py",
    "metrics": "metrics",
    "pb": "api",
    "peers": "peers upgrade/test_upgrade.py",
    "proxy": "proxy",
    "py.typed": "test_public_package.py",
    "raft": "raft simulation",
    "redirection": "redirection",
    "replica": "replica simulation sql/test_bulkheads.py sql/test_fair_shares.py",
    "replica/write": (
        "replica simulation sql/test_sql_locks.py sql/test_sql_pipelining.py sql/test_sql_disk_space.py "
        "api/hrana/test_hrana_faults.py"
    ),
    "requirements": "install",
    "seams.py": "journal system",
    "server": "server",
    "server/proxy_*.py": "server proxy",
    "session": "session client api/hrana",
    "sql": "sql auth/test_auth_hardening.py simulation/test_revocation.py",
    "sqlite": "sqlite user_sql vfs sql/test_bulkheads.py sql/restore/test_restore_rules.py simulation/test_races.py",
    "sqltext": "sqltext client user_sql",
    "status": "status",
    "system": "system",
    "system/disk.py": "system simulation/test_races.py",
    "system/handoff.py": "system proxy",
    "system/tls": "system cluster/test_ca_rotation.py cluster/test_enrollment.py",
    "text_files.py": "test_text_files.py config system",
    "transfer": "transfer",
    "user_sql": "user_sql sqlite sql api/hrana/test_hrana_programs.py client/programs/test_programs_on_a_cluster.py",
    "version.py": "test_public_package.py api/test_product_version.py",
    "vfs": ("vfs sqlite replica/test_replica_full_disk.py simulation/test_damaged_pages.py sql/test_sql_disk_space.py"),
    "watch": "watch",
    "webhooks": "webhooks",
}
"""For the packages, subpackages and modules of dqlite_py/, the directories and files of tests/ that test them.

The longest key that matches a path decides. Keys and file names may contain ``*``.
"""

TESTS_BY_TOP_LEVEL: Final[Mapping[str, str]] = {
    ".github": "install/test_release_files.py run",
    "bench": "bench",
    "deploy": "install",
    "deploy/ansible": "install/test_*ansible*.py sites",
    "deploy/grafana-dashboard.json": "metrics/test_alerts.py metrics/test_fleet.py metrics/test_prometheus_stack.py",
    "deploy/haproxy.cfg": "libsql_clients/test_load_balancing.py",
    "deploy/prometheus-alerts.yaml": "metrics/test_alerts.py metrics/test_fleet.py install/test_chart_objects.py",
    "docs": "docs",
    "harness": "harness conformance",
    "install.sh": "install sites",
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
    """Prefixes of paths: the tests of the run's levels below ``core``, and all quick tests below ``whole``."""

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
    table, name = (TESTS_BY_PACKAGE, "/".join(below)) if top == "dqlite_py" else (TESTS_BY_TOP_LEVEL, path)
    keys = [key for key in table if fnmatchcase(name, key) or name.startswith(f"{key}/")]
    return prefixes_of(table[max(keys, key=len)]) if keys else []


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
