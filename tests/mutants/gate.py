"""The runner that applies one mutant at a time to a copy of the tree and runs the tests on it.

The copy has no access to etcd-io/raft's transcripts, which are stored outside the project. Every
mutant must therefore be killed by one of the project's own tests.
"""

from __future__ import annotations

import os
import queue
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.mutants.consistency import IndexOfTests
from tests.mutants.mutant import SOURCES, Mutant, MutatedFile, Sources

TEST_TIMEOUT_S: Final = 120  # per test, because a mutant can make a test hang
RUN_TIMEOUT_S: Final = 900
_NOT_COPIED: Final = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "dist")
_FAILED: Final = re.compile(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result for one mutant. ``killer`` is a failing test's node ID, or None if all passed."""

    mutant: Mutant
    killer: str | None
    seconds: float
    run_problem: str = ""

    @property
    def killed(self) -> bool:
        """Whether a test failed with the mutant and passes without it."""
        return self.killer is not None and not self.run_problem


class ProjectCopy:
    """A copy of the project to which mutants are applied."""

    def __init__(self, root: Path, path: Path) -> None:
        shutil.copytree(root, path, ignore=_NOT_COPIED)
        self.path = path
        self.sources = Sources(path)
        self.tests = IndexOfTests(path)

    @contextmanager
    def broken_by(self, mutant: Mutant) -> Iterator[MutatedFile]:
        """Apply ``mutant`` for the duration of the block. Raises NotApplicable."""
        breakage = self.sources.broken_by(mutant)
        path = self.path / SOURCES / breakage.file
        whole = path.read_text()
        self._write(path, breakage.text)
        try:
            yield breakage
        finally:
            self._write(path, whole)

    @staticmethod
    def _write(path: Path, text: str) -> None:
        path.write_text(text)
        # Python detects a changed source by size and mtime in seconds; both may be equal here.
        for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
            compiled.unlink()

    def first_failure(self, targets: Sequence[str]) -> tuple[str | None, str]:
        """Run tests until one fails. Return its node ID, and any problem with the run itself."""
        failed, trouble = self._run(["-x", *targets])
        return (failed[0] if failed else None), trouble

    def failures(self, targets: Sequence[str]) -> set[str]:
        """Run all of these tests and return those that fail."""
        failed, trouble = self._run(targets)
        return {*failed, *(targets if trouble else ())}

    def _run(self, arguments: Sequence[str]) -> tuple[list[str], str]:
        command = [sys.executable, "-m", "pytest", "-q", "--tb=line"]
        command += ["--timeout", str(TEST_TIMEOUT_S), *arguments]
        try:
            run = subprocess.run(
                command,
                cwd=self.path,
                env=dict(os.environ, PYTHONPATH=str(self.path), RAFT_TESTDATA=""),
                capture_output=True,
                text=True,
                timeout=RUN_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return [], f"the tests took more than {RUN_TIMEOUT_S} s"
        failed = _FAILED.findall(run.stdout)
        if failed or run.returncode in (0, 5):  # 5: every test was deselected
            return failed, ""
        return [], (run.stdout + run.stderr)[-400:]


class MutationGate:
    """Tests mutants in parallel, on several copies of the tree."""

    def __init__(self, root: Path, scratch: Path, jobs: int) -> None:
        self._trees: queue.SimpleQueue[ProjectCopy] = queue.SimpleQueue()
        for number in range(jobs):
            self._trees.put(ProjectCopy(root, scratch / f"tree-{number}"))
        self._sound = ProjectCopy(root, scratch / "sound")
        self._jobs = jobs

    def run_all(self, mutants: Iterable[Mutant], on_verdict: Callable[[Verdict], None]) -> list[Verdict]:
        """Test every mutant, and return the verdicts in the given order.

        The callback receives each verdict as it is reached. At the end, all killing tests run once
        without any mutant. A test that fails then does not count as a killer.
        """
        ordered = list(mutants)
        found = {}
        with ThreadPoolExecutor(self._jobs) as pool:
            for future in as_completed([pool.submit(self._run_mutant, one) for one in ordered]):
                verdict = future.result()
                found[verdict.mutant.name] = verdict
                on_verdict(verdict)
        verdicts = [found[mutant.name] for mutant in ordered]
        killers = sorted({verdict.killer for verdict in verdicts if verdict.killer is not None})
        unsound = self._sound.failures(killers) if killers else set()
        return [
            replace(verdict, run_problem=f"{verdict.killer} fails without the breakage too")
            if verdict.killer in unsound
            else verdict
            for verdict in verdicts
        ]

    def _run_mutant(self, mutant: Mutant) -> Verdict:
        tree = self._trees.get()
        started_s = time.monotonic()
        try:
            with tree.broken_by(mutant) as breakage:
                killer, trouble = self._find_killer(tree, tree.tests.named(mutant.likely), breakage.suites)
        finally:
            self._trees.put(tree)
        return Verdict(mutant, killer, time.monotonic() - started_s, trouble)

    def _find_killer(self, tree: ProjectCopy, likely: Sequence[str], suites: Sequence[str]) -> tuple[str | None, str]:
        """Run the likely tests first, then one suite after another, without its tests on servers."""
        if likely:
            killer, trouble = tree.first_failure(likely)
            if killer is not None or trouble:
                return killer, trouble
        for suite in suites:
            paths = sorted(str(path.relative_to(tree.path)) for path in tree.path.glob(suite))
            killer, trouble = tree.first_failure(["-m", "not process", *paths]) if paths else (None, "")
            if killer is not None and tree.first_failure([killer])[0] is None:
                # This test was not expected to fail, so rule out that it is flaky.
                return killer, f"{killer} does not always fail"
            if killer is not None or trouble:
                return killer, trouble
        return None, ""


@contextmanager
def gate(root: Path, jobs: int) -> Iterator[MutationGate]:
    """Open a gate on copies of ``root`` in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="mutants-") as scratch:
        yield MutationGate(root, Path(scratch), jobs)
