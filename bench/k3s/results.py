"""The result files of runs that share a directory, and their combination into one report."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench.failures import CannotMeasure
from bench.report import Result


def claim_suffix(directory: Path, stem: str) -> str:
    """Create an empty JSON file that no other run uses, and return what its name adds to ``stem``."""
    for suffix in ("", *(f"-{number}" for number in range(2, 100))):
        try:
            (directory / f"{stem}{suffix}.json").touch(exist_ok=False)
        except FileExistsError:
            continue
        return suffix
    raise CannotMeasure(f"{directory} has too many results named {stem}; choose another directory with --out")


def combine(runs: Sequence[Result]) -> Result:
    """Gather the rounds of several runs, including the failed ones. Raises CannotMeasure."""
    if not all("k3s" in run for run in runs):
        raise CannotMeasure("only the results of `python -m bench k3s` can be combined")
    plans = [run["plan"] for run in runs if run["k3s"]] or [runs[0]["plan"]]
    for key in ("sync_ms", "compaction_seconds"):
        if len({plan[key] for plan in plans}) > 1:
            raise CannotMeasure(f"cannot combine rounds that differ in --{key.replace('_', '-')}")
    combined = {key: value for run in runs for key, value in run.items()}
    for key, separator in (("command", "`, `"), ("machine", "; "), ("versions", "; "), ("settings", "; ")):
        combined[key] = separator.join(dict.fromkeys(run[key] for run in runs))
    for key in ("k3s", "release", "faults", "failed"):
        combined[key] = [item for run in runs for item in run.get(key, ())]
    return combined | {"plan": plans[0], "file_suffix": "-combined"}
