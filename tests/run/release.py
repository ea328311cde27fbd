"""Run the checks that a release must pass, and print one table of the results.

The results are saved after each check. A later run on the same sources skips the checks that have
passed, so it resumes an interrupted run and repeats the failures. Of a failed group of tests, it
repeats only the files that have not passed.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from tests.run.checks import Checks, recording, release_checks

ROOT: Final = Path(__file__).resolve().parents[2]
DIRECTORY: Final = Path("build/release-check")
GENERATED: Final = ("bench/results/", "tests/run/durations.csv")  # checks write these, which must not void them


@dataclass(frozen=True, slots=True)
class Result:
    """How a check ended, and the digest of the sources that it ran on."""

    exit_code: int
    duration_s: float
    sources: str


def sources_digest(root: Path, *, with_markdown: bool) -> str:
    """Return a digest of the files that Git tracks or does not ignore."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(listing, cwd=root, text=True).split("\0")[:-1]):
        if not name.startswith(GENERATED) and (with_markdown or not name.endswith(".md")) and (root / name).is_file():
            digest.update(name.encode() + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


class CheckRun:
    """The checks of one checkout, and their saved results for its current sources."""

    def __init__(self, root: Path, checks: Checks, directory: Path) -> None:
        self._root, self._checks, self._directory = root, checks, directory
        self._sources = self._digests()  # renewed after each check
        (root / directory).mkdir(parents=True, exist_ok=True)

    def _digests(self) -> dict[bool, str]:
        return {markdown: sources_digest(self._root, with_markdown=markdown) for markdown in (False, True)}

    def _sources_of(self, name: str) -> str:
        return self._sources[self._checks[name].reads_markdown]

    def result(self, name: str) -> Result | None:
        """Return the result of a check, or None if it has not finished on these sources."""
        path = self._root / self._file_of(name, ".json")
        result = Result(**json.loads(path.read_text())) if path.exists() else None
        return result if result is not None and result.sources == self._sources_of(name) else None

    def has_passed(self, name: str) -> bool:
        result = self.result(name)
        return result is not None and result.exit_code == 0

    def execute(self, name: str) -> None:
        """Run one check and save its result. An interrupted check has no result.

        The log and the duration of a resumed group of tests include its earlier attempts.
        """
        log, saved = self._file_of(name, ".log"), self._root / self._file_of(name, ".json")
        passed = self._file_of(name, f".{self._sources_of(name)[:16]}.passed")
        command = [*self._checks[name].command, *[f"--passed={passed}"] * self._checks[name].lists_passed_files]
        is_resumed, earlier = (self._root / passed).exists(), self.result(name)
        saved.unlink(missing_ok=True)
        print(f"{time.strftime('%H:%M:%S')} Running {name}; its output goes to {log}.", flush=True)
        # These directories hold the programs that .ci/tools installs.
        environment = {**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin:{self._root}/build/tools"}
        started_s = time.monotonic() - (earlier.duration_s if earlier and is_resumed else 0.0)
        with (self._root / log).open("a" if is_resumed else "w") as output:
            print("$", shlex.join(command), file=output, flush=True)
            process = subprocess.Popen(
                command,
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
        result = Result(process.returncode, time.monotonic() - started_s, self._sources_of(name))
        partial.write_text(json.dumps(asdict(result)))
        partial.replace(saved)
        if (sources := self._digests()) != self._sources:
            print(f"The sources changed during {name}, so the results that depend on them are void; see `git status`.")
            self._sources = sources

    def table(self) -> str:
        """Return a Markdown table with a row for every check."""
        rows = [("Check", "Result", "Minutes", "Log"), ("---",) * 4]
        for name in self._checks:
            if (result := self.result(name)) is None:
                rows.append((name, "not run", "", ""))
            else:
                verdict = "FAILED" if result.exit_code else "passed"
                rows.append((name, verdict, f"{result.duration_s / 60:.1f}", str(self._file_of(name, ".log"))))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join("| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in rows)

    def _file_of(self, name: str, suffix: str) -> Path:
        return self._directory / (name.replace("/", "-") + suffix)


def argument_parser(program: str, description: str | None) -> argparse.ArgumentParser:
    """Return a parser of the arguments that ``run_checks`` needs."""
    parser = argparse.ArgumentParser(prog=program, description=description)
    parser.add_argument("patterns", nargs="*", metavar="CHECK", help="run only these checks; wildcards are allowed")
    parser.add_argument("--status", action="store_true", help="run nothing, and print the table")
    return parser


def run_checks(
    root: Path, checks: Checks, directory: Path, parser: argparse.ArgumentParser, arguments: argparse.Namespace
) -> int:
    """Return 0 if all selected checks have passed, 1 if not, and 130 after an interrupt."""
    patterns = [pattern.rstrip("/") for pattern in arguments.patterns] or ["*"]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in checks):
            parser.error(f"no check is named {pattern}; the checks are {', '.join(checks)}")
    selected = [name for name in checks if any(fnmatchcase(name, one) for one in patterns)]
    try:
        run = CheckRun(root, checks, directory)
    except subprocess.CalledProcessError:
        parser.error(f"Git cannot list the sources in {root}; run the checks in a clone of the repository")
    try:
        for name in [] if arguments.status else selected:
            if not run.has_passed(name):
                run.execute(name)
    except KeyboardInterrupt:
        print("\nThe run was interrupted. The results of its finished checks are kept.")
        return 130
    finally:
        print(run.table())
        print(f"{sum(map(run.has_passed, checks))} of {len(checks)} checks have passed on these sources.")
    return 0 if all(map(run.has_passed, selected)) else 1


def main(root: Path, checks: Checks, command_line: Sequence[str]) -> int:
    parser = argument_parser("python -m tests.run.release", __doc__)
    parser.add_argument("--record", action="store_true", help="record the durations of the long tests that pass")
    arguments = parser.parse_args(command_line)
    return run_checks(root, recording(checks) if arguments.record else checks, DIRECTORY, parser, arguments)


if __name__ == "__main__":
    sys.exit(main(ROOT, release_checks(ROOT), sys.argv[1:]))
