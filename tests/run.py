"""The test runner of ``make test`` and ``make check``: ``python -m tests.run``.

By default it runs all quick tests. It leaves out those of jepsen/ and bench/ if neither these
directories nor anything that they import has changed since their tests last passed.

With ``--changed`` it runs the tests that a change may affect, starting with the changed package's
own tests and continuing by distance in the import graph. Tests that would start after ``--seconds``
are skipped.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
SOURCE_DIRECTORIES: Final = ("dqlite_py", "tests", "jepsen", "bench", "harness")
SERVER: Final = "dqlite_py/__main__.py"
SERVER_LAUNCHER: Final = "harness/products.py"
SMOKE_TEST: Final = "tests/server/test_start_and_stop.py"  # a smoke test, which always runs first
# It saturates the CPUs and forbids elections and timeouts, so no other test may run beside it.
EXCLUSIVE_TEST: Final = "tests/jepsen/test_harness_noisy.py"
TOOL_DIRECTORIES: Final = ("jepsen", "bench")
PASSED_DIGESTS_FILE: Final = Path(sys.prefix) / "tools-passed.json"
PROCESSES: Final = 4  # two per core on a small machine, since server tests wait half of the time


def import_graph(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """Return, for each Python file, the files among ``sources`` that it imports."""
    by_module = {path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): path for path in sources}
    return {
        path: {by_module[name] for name in _names(ast.parse(text)) if name in by_module} - {path}
        for path, text in sources.items()
        if path.endswith(".py")
    }


def _names(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def reachable(start: Iterable[str], graph: Mapping[str, set[str]]) -> list[str]:
    """Return the nodes of ``graph`` that are reachable from ``start``, nearest first."""
    visited: dict[str, None] = {}
    frontier = set(start)
    while frontier:
        visited |= dict.fromkeys(sorted(frontier))
        frontier = {one for path in frontier for one in graph.get(path, ())} - visited.keys()
    return list(visited)


def affected_tests(changed: Iterable[str], sources: Mapping[str, str]) -> list[str]:
    """Return the test modules that a change may concern, the nearest first.

    A changed data file under tests/ affects the tests of its directory. Any other non-Python file
    affects the modules that mention its name.
    """
    importers = defaultdict(set)
    for path, imported in import_graph(sources).items():
        for one in imported | ({SERVER} if path == SERVER_LAUNCHER else set()):
            importers[one].add(path)
    start = set()
    for path in changed:
        folder = "/".join(path.split("/")[:2]) + "/"
        if path.endswith(".py"):
            start.add(path)
        elif path.startswith("tests/"):
            start |= {one for one in sources if one.startswith(folder)}
        else:
            start |= {one for one, text in sources.items() if Path(path).name in text}
    own = {f"tests/{Path(path).parts[1]}/" for path in start if path.startswith("dqlite_py/")}
    tests = [path for path in reachable(start, importers) if is_test(path)]

    def rank(path: str) -> int:
        return 0 if path == SMOKE_TEST else 1 if path in start or path.startswith(tuple(own)) else 2

    return sorted(tests, key=rank)


def is_test(path: str) -> bool:
    return Path(path).name.startswith("test_") and path.endswith(".py")


def changed_files() -> list[str]:
    """Return the files that differ from the merge base with main, and untracked files."""

    def git(*arguments: str) -> list[str]:
        run = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
        return run.stdout.splitlines()

    since = next(iter(git("merge-base", "HEAD", "main")), "HEAD")
    new = git("ls-files", "--others", "--exclude-standard")
    return [*git("diff", "--name-only", since), *new]


def tool_digests(sources: Mapping[str, str]) -> dict[str, str]:
    """Return, for each tool, a digest of its sources, its tests and everything they import."""
    imported = import_graph(sources)
    digest_by_tool = {}
    for tool in TOOL_DIRECTORIES:
        own = (f"{tool}/", f"tests/{tool}/")
        files = reachable((path for path in sources if path.startswith(own)), imported)
        content = hashlib.sha256()
        for path in sorted(files):
            content.update(f"{path}\0{sources[path]}\0".encode())
        digest_by_tool[tool] = content.hexdigest()
    return digest_by_tool


def run(tests: Sequence[str], *more: str) -> int:
    """Run these test modules in their order and return pytest's exit code."""
    command = [sys.executable, "-m", "pytest", "--numprocesses", str(PROCESSES), *more]
    command += ["--dist", "loadfile", "--no-loadscope-reorder", *tests]
    return subprocess.run(command, cwd=ROOT, check=False).returncode


def run_all(sources: Mapping[str, str], options: Sequence[str]) -> int:
    """Run all tests. Those that start servers go first, because they take longest."""
    now = tool_digests(sources)
    passed = json.loads(PASSED_DIGESTS_FILE.read_text()) if PASSED_DIGESTS_FILE.exists() else {}
    left_out = tuple(f"tests/{tool}/" for tool in TOOL_DIRECTORIES if passed.get(tool) == now[tool])
    tests = [path for path in sources if is_test(path) and not path.startswith(left_out)]
    alone_code = run([EXCLUSIVE_TEST], "--numprocesses", "0", *options) if EXCLUSIVE_TEST in tests else 0
    tests = [path for path in tests if path != EXCLUSIVE_TEST]
    code = run(sorted(tests, key=lambda path: "pytest.mark.process" not in sources[path]), *options)
    code = code or alone_code
    if code == 0:
        PASSED_DIGESTS_FILE.write_text(json.dumps(now))
    return code


def main() -> int:
    """Return the exit code of pytest, or 0 if there is nothing to run."""
    parser = argparse.ArgumentParser(prog="python -m tests.run", description=__doc__)
    parser.add_argument("--changed", action="store_true", help="only what changed since main")
    parser.add_argument("--seconds", type=int, default=100, help="for what changed (100)")
    parser.add_argument("--allowed-skips", metavar="FILE", help="see tests/kit/requirements.py")
    arguments = parser.parse_args()
    options = [f"--allowed-skips={arguments.allowed_skips}"] if arguments.allowed_skips else []
    sources = {
        str(path.relative_to(ROOT)): path.read_text(errors="replace")
        for folder in SOURCE_DIRECTORIES
        for pattern in ("*.py", "*.gz")
        for path in sorted((ROOT / folder).rglob(pattern))
    }
    if not arguments.changed:
        return run_all(sources, options)
    tests = [path for path in affected_tests(changed_files(), sources) if path != EXCLUSIVE_TEST]
    return run(tests, "-q", "--seconds", str(arguments.seconds), *options) if tests else 0


if __name__ == "__main__":
    sys.exit(main())
