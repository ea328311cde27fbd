"""Recording and validating a history with the Go program in ``checker/``."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from harness.toolchains import go_program

MIN_SUCCESSES_BY_GENERATOR: Final = {
    "EtcdPut": {"txn": 400, "range": 200, "pastRange": 50},
    "EtcdPutDeleteLease": {"txn": 400, "range": 200, "pastRange": 50, "leaseGrant": 5, "leaseRevoke": 5},
    "EtcdDelete": {"txn": 400, "range": 10},
    "Kubernetes": {"txn": 400, "range": 50, "pastRange": 5},
    "KubernetesCreateDelete": {"txn": 400, "range": 50, "pastRange": 5},
}
"""All of etcd's generators. The history records a put or a deletion as a transaction."""
MIN_EVENTS: Final = 1500
FINISH_TIMEOUT_S: Final = 240.0  # longer than the checker's own limits together
VALIDATION_TIMEOUT_S: Final = 300.0  # as in etcd's tests


def _checker() -> Path:
    return go_program("checker", ".", build=True, beside=Path(__file__).parent)


class Traffic:
    """A running generator."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def stop_compacting(self) -> None:
        """Return once the generator sends no further compaction."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print("stop compacting", file=self._process.stdin, flush=True)
        assert self._process.stdout.readline(), "the checker has exited"


@contextmanager
def recording(generator: str, endpoints: Sequence[str], history: Path) -> Iterator[Traffic]:
    """Send traffic to an empty cluster during the block, and save the history even if the block fails."""
    command = [_checker(), "record", generator, history, *endpoints]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Traffic(process)
        finally:
            try:
                process.communicate(timeout=FINISH_TIMEOUT_S)
            finally:
                process.kill()
    assert process.returncode == 0, "the recording failed; the checker printed the reason on standard error"


@dataclass(frozen=True)
class Verdict:
    """The result of each validator, and what the history contains."""

    results: dict[str, str]  # empty for a validator that did not run
    successes: dict[str, int]  # by the kind of request
    errors: dict[str, int]  # by their text
    events: int

    def objections(self) -> dict[str, str]:
        """Return the result of each validator that failed, timed out or did not run."""
        return {name: result or "Skipped" for name, result in self.results.items() if result != "Success"}

    def shortfalls(self, generator: str) -> dict[str, int]:
        """Return the counts that are too low for the validators' success to mean anything."""
        counts = {**self.successes, "events": self.events}
        minimums = {**MIN_SUCCESSES_BY_GENERATOR[generator], "compact": 1, "events": MIN_EVENTS}
        return {kind: counts.get(kind, 0) for kind, minimum in minimums.items() if counts.get(kind, 0) < minimum}


def validate(history: Path, timeout_s: float = VALIDATION_TIMEOUT_S) -> Verdict:
    """Run etcd's validators, which print the details of a violation."""
    command = [_checker(), "validate", history, f"{timeout_s:.9f}s"]
    subprocess.run(command, check=True, timeout=timeout_s + FINISH_TIMEOUT_S)
    return Verdict(**json.loads((history / "verdict.json").read_text()))
