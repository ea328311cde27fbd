"""Run every long check, and print one table of the results.

The results are saved after each check. A later run on the same sources skips the checks that have
passed, so it resumes an interrupted run and repeats the failures.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DIRECTORY: Final = Path("build/release-check")
GENERATED: Final = ("bench/results/",)  # the checks add reports here, which must not restart the run
MAKE_TARGETS: Final = (
    *("lint", "docs", "lowest", "mutants", "surface", "coverage", "sim", "diff", "alchemy", "django"),
    *("jepsen", "noisy", "k3s", "kubernetes", "soak", "bench", "bench-sql"),
)
# With --long, some quick tests also do more, so the quick tests run here too.
LONG_PYTEST: Final = (
    *(sys.executable, "-m", "pytest", "--long", "--allowed-skips=tests/run/release-skips"),
    "--ignore-glob=tests/install/test_real_k3s*.py",  # `make k3s` runs them
    # Dumping the stack of a running thread can crash Python, so only a test that hangs may reach this limit.
    "--override-ini=faulthandler_timeout=1800",
)

Checks = Mapping[str, Sequence[str]]
"""The command of each check, by its name."""


@dataclass(frozen=True, slots=True)
class Result:
    """How a check ended, and the digest of the sources that it ran on."""

    exit_code: int
    duration_s: float
    sources: str


def all_checks(root: Path) -> Checks:
    """Return a check for each directory of tests, followed by the long targets of the Makefile."""
    files = sorted(path.relative_to(root) for path in (root / "tests").rglob("test_*.py"))
    checks = {"tests": [*LONG_PYTEST, *(str(file) for file in files if len(file.parts) == 2)]}
    directories = ("/".join(file.parts[:2]) for file in files if len(file.parts) > 2)
    checks |= {directory: [*LONG_PYTEST, directory] for directory in directories}
    return checks | {target: ["make", target] for target in MAKE_TARGETS}


def sources_digest(root: Path) -> str:
    """Return a digest of the files that Git tracks or does not ignore."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(listing, cwd=root, text=True).split("\0")[:-1]):
        if not name.startswith(GENERATED) and (root / name).is_file():
            digest.update(name.encode() + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


class ReleaseCheck:
    """The checks of one checkout, and their saved results for its current sources."""

    def __init__(self, root: Path, checks: Checks) -> None:
        self._root, self._checks = root, checks
        self._sources = sources_digest(root)  # renewed after each check
        (root / DIRECTORY).mkdir(parents=True, exist_ok=True)

    def result(self, name: str) -> Result | None:
        """Return the result of a check, or None if it has not finished on these sources."""
        path = self._root / _file_of(name, ".json")
        result = Result(**json.loads(path.read_text())) if path.exists() else None
        return result if result is not None and result.sources == self._sources else None

    def has_passed(self, name: str) -> bool:
        result = self.result(name)
        return result is not None and result.exit_code == 0

    def run(self, name: str) -> None:
        """Run one check and save its result. An interrupted check has no result."""
        log, saved = _file_of(name, ".log"), self._root / _file_of(name, ".json")
        saved.unlink(missing_ok=True)
        print(f"{time.strftime('%H:%M:%S')} Running {name}; its output goes to {log}.", flush=True)
        # These directories hold the programs that .ci/tools installs.
        environment = {**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin:{self._root}/build/tools"}
        started_s = time.monotonic()
        with (self._root / log).open("wb") as output:
            process = subprocess.Popen(
                self._checks[name],
                cwd=self._root,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            process.wait()
        finally:
            process.wait()  # Ctrl-C reaches the check too, which needs time to stop its servers
        partial = saved.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(Result(process.returncode, time.monotonic() - started_s, self._sources))))
        partial.replace(saved)
        if (sources := sources_digest(self._root)) != self._sources:
            print(f"The sources changed during {name}, so all results up to here are void; see `git status`.")
            self._sources = sources

    def table(self) -> str:
        """Return a Markdown table with a row for every check."""
        rows = [("Check", "Result", "Minutes", "Log"), ("---",) * 4]
        for name in self._checks:
            if (result := self.result(name)) is None:
                rows.append((name, "not run", "", ""))
            else:
                verdict = "FAILED" if result.exit_code else "passed"
                rows.append((name, verdict, f"{result.duration_s / 60:.1f}", str(_file_of(name, ".log"))))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join("| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in rows)


def _file_of(name: str, suffix: str) -> Path:
    return DIRECTORY / (name.replace("/", "-") + suffix)


def main(root: Path, checks: Checks, command_line: Sequence[str]) -> int:
    """Return 0 if all selected checks have passed, 1 if not, and 130 after an interrupt."""
    parser = argparse.ArgumentParser(prog="python -m tests.run.release", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="CHECK", help="run only these checks; wildcards are allowed")
    parser.add_argument("--status", action="store_true", help="run nothing, and print the table")
    arguments = parser.parse_args(command_line)
    patterns = [pattern.rstrip("/") for pattern in arguments.patterns] or ["*"]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in checks):
            parser.error(f"no check is named {pattern}; --status lists them")
    selected = [name for name in checks if any(fnmatchcase(name, one) for one in patterns)]
    try:
        release = ReleaseCheck(root, checks)
    except subprocess.CalledProcessError:
        parser.error(f"Git cannot list the sources in {root}; run the checks in a clone of the repository")
    try:
        for name in [] if arguments.status else selected:
            if not release.has_passed(name):
                release.run(name)
    except KeyboardInterrupt:
        print("\nThe run was interrupted. The same command resumes it.")
        return 130
    finally:
        print(release.table())
        print(f"{sum(map(release.has_passed, checks))} of {len(checks)} checks have passed on these sources.")
    return 0 if all(map(release.has_passed, selected)) else 1


if __name__ == "__main__":
    sys.exit(main(ROOT, all_checks(ROOT), sys.argv[1:]))
