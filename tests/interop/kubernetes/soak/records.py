"""The raw results of a soak test: a file with one JSON record per line.

Each record has a ``side`` (the datastore), a ``kind``, and the time ``t`` in seconds since the start
of the measurement, which is null during set-up.
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

Record = dict[str, Any]
DATE_FORMAT = "%Y-%m-%d-%H%M"
OURS = "dqlite_py"
SIDES = (OURS, "etcd")


class Recorder:
    """Appends one side's records to a file that the other side also appends to. It is thread-safe."""

    def __init__(self, path: Path, side: str) -> None:
        self._path = path
        self.side = side
        self._began_s: float | None = None

    def start_clock(self) -> None:
        self._began_s = time.monotonic()

    def elapsed_s(self) -> float:
        assert self._began_s is not None
        return time.monotonic() - self._began_s

    def add(self, kind: str, **fields: Any) -> None:
        """Append a record with a single write, so that the lines of two writers never mix."""
        at_s = None if self._began_s is None else round(self.elapsed_s(), 2)
        line = json.dumps({"side": self.side, "kind": kind, "t": at_s, **fields}, separators=(",", ":"))
        with self._path.open("ab", buffering=0) as output:
            output.write(f"{line}\n".encode())

    def announce(self, kind: str, **fields: Any) -> None:
        """Append a record and also print it."""
        self.add(kind, **fields)
        print(f"{time.strftime('%H:%M:%S')} {self.side}: {kind} {json.dumps(fields)}", flush=True)

    def violation(self, check: str, detail: str) -> None:
        self.announce("violation", check=check, detail=detail)


def complete_lines(paths: Sequence[Path]) -> list[str]:
    """Return the lines of these files, without a last line that is still being written."""
    return [line for path in paths for line in path.read_text().split("\n")[:-1]]


def read_records(*paths: Path) -> dict[str, list[Record]]:
    """Return the records of each side. Raises ValueError unless each side that appears has one run."""
    sides = defaultdict(list)
    for line in complete_lines(paths):
        record = json.loads(line)
        sides[record["side"]].append(record)
    plans = [of_kind(records, "plan") for records in sides.values()]
    if not plans or any(len(runs) != 1 or _workload(runs[0]) != _workload(plans[0][0]) for runs in plans):
        raise ValueError("the samples must contain one run per datastore, with the same size and intervals")
    return {side: sides[side] for side in SIDES if side in sides}


def _workload(header: Record) -> Record:
    """Return the settings that must be equal for the windows of two runs to be comparable."""
    return {name: value for name, value in header["plan"].items() if name != "windows"}


def of_kind(records: list[Record], kind: str) -> list[Record]:
    return [record for record in records if record["kind"] == kind]
