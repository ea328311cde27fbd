"""The checks of ``make release-check`` and of ``make nightly``."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

K3S_FILES: Final = "tests/admin/installer/test_real_k3s*.py"  # `make k3s` runs them
MACHINE_FILES: Final = "tests/scenarios/machines/test_*.py"  # `make machines` runs them
OUTSIDE_FILES: Final = "tests/interop/outside/test_*.py"  # `make outside` runs them
FILES_OF_TARGETS: Final = (K3S_FILES, MACHINE_FILES, OUTSIDE_FILES)
DIRECTORIES_BY_GROUP: Final = {
    "tests/replication": "raft vfs replica simulation",
    "tests/recovery": "admin backup cluster upgrade scenarios/accidents scenarios/operators",
    "tests/sql": "sql client lib/sqltext",
    "tests/clients": "interop django client/redirection",
    "tests/install": "admin/installer scenarios/sites",
    "tests/tools": "tools mutants run interop/surface",
}
"""Each group is one check, and is large enough to keep several processes busy. The deeper directory decides."""
OTHER_GROUP: Final = "tests/other"
MANUAL_GROUP: Final = "tests/manual"  # it takes the files that read Markdown from the other groups
MARKDOWN_GROUPS: Final = (MANUAL_GROUP, "tests/install")  # a wheel contains the README
TARGETS_WITHOUT_MARKDOWN: Final = ("alchemy", "diff", "django", "jepsen", "noisy", "outside", "sim")
# The verdict of the noisy neighbours needs two idle cores, and installations boot several machines.
NIGHTLY_PROCESSES: Final = {"tests/tools": 1, "tests/install": 2}
# With --long, some quick tests also do more, so the quick tests run here too.
RUNNER: Final = (sys.executable, "-m", "tests.run", "--long", "--allowed-skips=tests/run/release-skips")
# Jepsen's stored outcomes include failures, and outlast changes to the tester and uncommitted changes to the server.
WHOLE_MATRIX: Final = "--no-resume --require-all"

_MARKDOWN: Final = re.compile(r"""\.md["']|mkdocs""")
_FROM_IMPORT: Final = re.compile(r"^\s*from (tests[\w.]*) import (\([^)]*|.*)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Check:
    """A command. Its result outlasts a change to Markdown files unless ``reads_markdown`` is set.

    If ``lists_passed_files`` is set, the command accepts the runner's option ``--passed``.
    """

    command: Sequence[str]
    reads_markdown: bool = True
    lists_passed_files: bool = False


Checks = Mapping[str, Check]
"""The checks by name, in the order in which they run."""


def release_checks(root: Path) -> Checks:
    """Return the checks that a release must pass: all quick tests, and a sample of the long checks."""
    # The generators of programs begin with seeds that have found defects.
    variables = ("PROGRAM_MINUTES=1", "PROGRAM_SEED=131", "CANCELLATION_MINUTES=1", "CANCELLATION_SEED=148")
    return {
        **_targets("lint", "docs"),
        **_tests(root, variables, ("--seeds=3", "--no-nightly"), {}),
        **_target("k3s", "K3S=--no-nightly", "K3S_STEPS=failover"),
        **_target("jepsen", "SECONDS_A_CELL=30", f"MATRIX={WHOLE_MATRIX}"),
        **_target("diff", "DIFF=--minutes=1 --seed=1"),
        **_targets("lowest", "alchemy", "kubernetes"),
    }


def nightly_checks(root: Path, seed: int) -> Checks:
    """Return every long check at its full length. The randomized ones start from ``seed``."""
    variables = (f"PROGRAM_SEED={seed}", f"CANCELLATION_SEED={seed}")
    return {
        **_tests(root, variables, (f"--seed-offset={seed}",), NIGHTLY_PROCESSES),
        **_target("k3s", "K3S=", "K3S_STEPS="),
        **_target("conformance", f"CONFORMANCE=--seed={seed}"),
        "conformance-faults": Check(("make", "conformance", f"CONFORMANCE=--faults --seed={seed}")),
        **_target("outside", f"OUTSIDE=--seed-offset={seed}"),
        **_target("machines", "MACHINE_TESTS="),
        **_target("jepsen", f"MATRIX=--seed={seed} {WHOLE_MATRIX}"),
        **_target("diff", f"DIFF=--seed={seed}"),
        **_target("sim", f"FIRST_SEED={seed}"),
        **_target("noisy", f"NOISY=--seed={seed}"),
        **_targets("lowest", "alchemy", "kubernetes", "django", "mutants", "surface", "coverage"),
        **_targets("bench", "bench-sql", "soak"),
    }


def recording(checks: Checks) -> Checks:
    """Return the same checks, with the groups of tests set to record their durations."""
    return {
        name: replace(check, command=(*check.command, "--record")) if name.startswith("tests/") else check
        for name, check in checks.items()
    }


def _target(name: str, *variables: str) -> Checks:
    return {name: Check(("make", name, *variables), name not in TARGETS_WITHOUT_MARKDOWN)}


def _targets(*names: str) -> Checks:
    return {name: _target(name)[name] for name in names}


def _tests(root: Path, variables: Sequence[str], options: Sequence[str], processes: Mapping[str, int]) -> Checks:
    checks = {}
    for group, files in _files_by_group(root).items():
        limit = [f"--processes={processes[group]}"] if group in processes else []
        command = ("env", *variables, *RUNNER, *options, *limit, *files)
        checks[group] = Check(command, reads_markdown=group in MARKDOWN_GROUPS, lists_passed_files=True)
    return checks


def _files_by_group(root: Path) -> dict[str, list[str]]:
    group_by_directory = {name: group for group, names in DIRECTORIES_BY_GROUP.items() for name in names.split()}
    readers, groups = markdown_readers(root), dict[str, list[str]]()
    for file in sorted(str(path.relative_to(root)) for path in (root / "tests").rglob("test_*.py")):
        _, top, below, *_ = *file.split("/"), ""
        group = group_by_directory.get(f"{top}/{below}") or group_by_directory.get(top, OTHER_GROUP)
        if file in readers and group not in MARKDOWN_GROUPS:
            group = MANUAL_GROUP
        if not any(fnmatchcase(file, pattern) for pattern in FILES_OF_TARGETS):
            groups.setdefault(group, []).append(file)
    return groups


def markdown_readers(root: Path) -> set[str]:
    """Return the files of tests/ that name a Markdown file, or whose imports or conftest files do."""
    texts = {str(path.relative_to(root)): path.read_text() for path in (root / "tests").rglob("*.py")}
    dependencies = {file: _possible_dependencies(file, text) for file, text in texts.items()}
    readers = {file for file, text in texts.items() if _MARKDOWN.search(text)}
    while more := {file for file in texts.keys() - readers if dependencies[file] & readers}:
        readers |= more
    return readers


def _possible_dependencies(file: str, text: str) -> set[str]:
    files = {str(parent / "conftest.py") for parent in Path(file).parents if Path(file).match("test_*.py")}
    for module, names in _FROM_IMPORT.findall(text):
        path = module.replace(".", "/")
        files |= {f"{path}.py", *(f"{path}/{name}.py" for name in re.findall(r"\w+", names))}
    return files
