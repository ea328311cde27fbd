"""The matrix of all meaningful pairs of a workload and a nemesis. A matrix run can be resumed."""

from __future__ import annotations

import json
import math
import os
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

from jepsen.cell_runner import CellRunner
from jepsen.nemesis import all_nemeses
from jepsen.nodes.node_setup import NO_BACKUPS, NO_CERTIFICATES, NOT_ONLY_SQL, WRITES_LOST
from jepsen.run import Options, last_commit, results_directory
from jepsen.workloads import TLS, all_workloads, find_workload, under_tls

EXCLUDED_PAIRS = {
    ("membership", "member"): "the nemesis changes the member list that the workload checks",
    ("membership", "corrupt"): "a damaged member is replaced, which changes the list",
    ("membership", "corrupt-db"): "a damaged member may be replaced, which changes the list",
    ("membership", "lost-disk"): "a member without data is replaced, which changes the list",
    ("membership", "old-copy"): "a member with old data is replaced, which changes the list",
    ("rewind", "clock-jump"): "a majority of clocks may be wrong by the same amount",
    ("rewind", "clock-drift"): "a majority of clocks may be wrong by the same amount",
}
"""The pairs that are left out, with or without TLS, and the reason for each."""
PARALLEL = min(8, 2 * (os.cpu_count() or 1))
"""How many cells run at once. With the default load, a cell uses almost half a CPU core."""
CORE_PAIRS = tuple(
    (workload, nemesis)
    for workload, nemeses in {
        "alchemy-bank": ("kill-one",),
        "append": ("lossy", "partition-one-way", "clock-jump"),
        "auth": ("partition-leader", "kill-all", "member"),
        "availability": ("sick-disk", "sick-process", "sick-link"),
        "databases": ("deposed-leader", "snapshot", "kill-majority"),
        "driver-append": ("kill-one", "partition-leader", "replica-partition", "replica-snapshot"),
        "driver-large": ("pause",),
        "feed-append": ("kill-one",),
        "feed-resume": ("partition-long", "partition-leader", "mixed"),
        "hrana-append": ("kill-one", "partition-leader"),
        "hrana-bank": ("kill-one", "pause-leader", "replica-partition"),
        "http-append": ("kill-one", "replica-snapshot"),
        "http-bank": ("pause-leader",),
        "http-feed": ("partition-leader",),
        "kv": ("mixed", "snapshot", "partition-ring", "upgrade", "old-copy"),
        "kv-tls": ("kill-one",),
        "lease": ("kill-one", "clock-drift", "leader"),
        "lock": ("pause", "pause-leader", "kill-one"),
        "membership": ("none", "kill-minority", "slow"),
        "prefix": ("restore", "reset"),
        "register": ("partition-leader", "partition-bridge", "slow-fsync", "moved"),
        "register-tls": ("certificates",),
        "rewind": (
            "disasters",
            "outage",
            "clock-skew",
            "restore-directory",
            "stopped-snapshot",
            "old-copies",
            "backup-disk-full",
        ),
        "set": ("lost-writes", "disk-full", "corrupt", "corrupt-db", "lost-disk"),
        "sql-append": ("partition-leader", "lost-writes", "upgrade", "replica-partition"),
        "sql-bank": ("kill-one", "pause-leader", "replica-snapshot"),
        "watch": ("compact", "partition-halves", "member"),
        "webhook": ("mixed",),
        "wr": ("pause-leader", "kill-majority", "partition-leader"),
    }.items()
    for nemesis in nemeses
)
"""The pairs of ``make jepsen``. They include every workload and every nemesis."""


@dataclass(frozen=True)
class Cell:
    """One workload under one nemesis. ``reason`` is set if the pair is left out."""

    workload: str
    nemesis: str
    reason: str | None = None

    @property
    def name(self) -> str:
        """The name of the cell's outcome file, without the suffix."""
        return f"{self.workload}.{self.nemesis}"

    def seed(self, of_matrix: int) -> int:
        """Derive the cell's seed from that of the matrix, so that cells get different faults."""
        return zlib.crc32(f"{of_matrix}.{self.name}".encode())


def select_cells(workloads: Iterable[str] = (), nemeses: Iterable[str] = (), *, core: bool = False) -> list[Cell]:
    """Return the cells of the given workloads and nemeses (default: all), or only those in CORE."""
    selected_workloads = list(workloads) or all_workloads()
    pairs = [(w, n) for n in list(nemeses) or all_nemeses() for w in selected_workloads]
    if core:
        pairs = [pair for pair in CORE_PAIRS if pair in pairs]
    return [Cell(workload, nemesis, _exclusion_reason(workload, nemesis)) for workload, nemesis in pairs]


def _exclusion_reason(workload: str, nemesis: str) -> str | None:
    """Return the reason why a pair is left out, or None."""
    needs = all_nemeses()[nemesis].needs
    if needs.certificates and not under_tls(workload):
        return NO_CERTIFICATES
    if needs.loses_writes and not find_workload(workload).may_lose_writes:
        return WRITES_LOST
    if needs.backups and not find_workload(workload).archives:
        return NO_BACKUPS
    if needs.read_replica and not find_workload(workload).uses_only_sql:
        return NOT_ONLY_SQL
    return EXCLUDED_PAIRS.get((workload.removesuffix(TLS), nemesis))


def matrix_directory(product: str, commit: str, *, aged: bool) -> Path:
    """Return the directory of a matrix's outcomes. Each starting state has its own."""
    return results_directory() / "matrix" / f"{product}-{commit}{'-aged' * aged}"


@dataclass
class Matrix:
    """Runs the cells for one product and commit, and stores their outcomes.

    Each outcome is a JSON file in a directory named after the product and the commit. A retry never
    hides an outcome: with ``again_failed``, the cells that are not valid run again, and the new
    outcome lists the previous ones under ``earlier``.
    """

    options: Options
    parallel: int
    resume: bool
    again_failed: bool
    log: Callable[[str], None]
    commit: str = field(default_factory=last_commit)

    @property
    def directory(self) -> Path:
        """The directory of the outcome files."""
        return matrix_directory(self.options.product, self.commit, aged=self.options.aged)

    def run(self, chosen: Iterable[Cell]) -> list[dict[str, Any]]:
        """Run the cells, ``parallel`` at a time, and return their outcomes in the given order.

        The cells start in a seeded random order, so that concurrent cells differ.
        """
        (self.directory / "runs").mkdir(parents=True, exist_ok=True)
        wanted = list(chosen)
        known = {cell: outcome for cell in wanted if (outcome := self._stored_outcome(cell)) is not None}
        todo = [cell for cell in wanted if cell not in known]
        Random(self.options.seed).shuffle(todo)
        progress = Progress(len(wanted), known.values(), self.parallel)
        self.log(f"{len(known)} of {len(wanted)} cells known, {len(todo)} to run: {self.directory}")
        with ThreadPoolExecutor(self.parallel) as pool, CellRunner() as children:
            runs = {pool.submit(self._run, children, cell): cell for cell in todo}
            try:
                for ended in as_completed(runs):
                    known[runs[ended]] = ended.result()
                    self.log(progress.record(ended.result()))
            finally:
                pool.shutdown(wait=False, cancel_futures=True)
        outcomes = [known[cell] for cell in wanted]
        (self.directory / "summary.md").write_text(summary(outcomes))
        return outcomes

    def _stored_outcome(self, cell: Cell) -> dict[str, Any] | None:
        if cell.reason is not None:
            fields = {"workload": cell.workload, "nemesis": cell.nemesis}
            return {**fields, "skipped": cell.reason}
        file = self.directory / f"{cell.name}.json"
        if not self.resume or not file.exists():
            return None
        outcome: dict[str, Any] = json.loads(file.read_text())
        if "skipped" in outcome or outcome["time_limit_s"] < self.options.time_limit_s:
            return None
        again = self.again_failed and outcome["verdict"] != "valid"
        return None if again else outcome

    def _run(self, children: CellRunner, cell: Cell) -> dict[str, Any]:
        options = replace(self.options, workload=cell.workload, nemesis=cell.nemesis, seed=cell.seed(self.options.seed))
        file = self.directory / f"{cell.name}.json"
        earlier = self._archive_earlier(cell, file)
        outcome = children.run(options, self.directory / "runs" / cell.name)
        if earlier:
            outcome["earlier"] = earlier
        if outcome.get("commit", self.commit) != self.commit:
            outcome["errors"].append(f"the server was changed during the matrix of {self.commit}")
            outcome["verdict"] = "failed"
        fresh = file.with_suffix(".new")
        fresh.write_text(json.dumps(outcome, indent=1) + "\n")
        fresh.replace(file)
        return outcome

    def _archive_earlier(self, cell: Cell, file: Path) -> list[dict[str, Any]]:
        """Preserve the files of an earlier run that was not valid, and return all such outcomes."""
        if not file.exists():
            return []
        old = json.loads(file.read_text())
        earlier: list[dict[str, Any]] = old.get("earlier", [])
        if old.get("verdict", "valid") == "valid":
            return earlier
        number = len(earlier) + 1
        kept = self.directory / "runs" / f"{cell.name}.earlier-{number}"
        left = self.directory / "runs" / cell.name
        if left.exists():
            left.rename(kept)
        excerpt = {name: old.get(name) for name in ("verdict", "errors", "crashes", "operations")}
        return [*earlier, {**excerpt, "kept": str(kept)}]


class Progress:
    """Formats a progress line after each cell."""

    def __init__(self, total: int, known: Iterable[Mapping[str, Any]], parallel: int) -> None:
        self._total = total
        self._parallel = parallel
        self._began_s = time.monotonic()
        self._fresh = 0
        self._outcomes = list(known)

    def record(self, outcome: Mapping[str, Any]) -> str:
        """Count an outcome and return its progress line."""
        self._outcomes.append(outcome)
        self._fresh += 1
        done = len(self._outcomes)
        ran = [each for each in self._outcomes if "skipped" not in each]
        operations = sum(each["operations"]["total"] for each in ran)
        bad = sum(each["verdict"] != "valid" for each in ran)
        each_s = (time.monotonic() - self._began_s) / self._fresh
        left_min = math.ceil(each_s * (self._total - done) / 60)
        return (
            f"[{done:3}/{self._total}] {progress_bar(done, self._total)} {operations:,} operations, "
            f"{bad} not valid, {left_min} min left | {outcome_line(outcome)}"
        )


def progress_bar(done: int, total: int, width: int = 20) -> str:
    """Return a textual progress bar."""
    full = width * done // total
    return "#" * full + "." * (width - full)


def outcome_line(outcome: Mapping[str, Any]) -> str:
    """Return a one-line summary of a cell's outcome."""
    title = f"{outcome['workload']} under {outcome['nemesis']}"
    if "skipped" in outcome:
        return f"{title}: left out, {outcome['skipped']}"
    counted = outcome["operations"]
    return (
        f"{title}: {outcome['verdict']}, {counted['total']} operations "
        f"({counted['ok']} ok, {counted['fail']} fail, {counted['info']} info)"
    )


def all_valid(outcomes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether every cell that ran is valid."""
    return all("skipped" in each or each["verdict"] == "valid" for each in outcomes)


def summary(outcomes: Iterable[Mapping[str, Any]]) -> str:
    """Return the outcomes as a Markdown table, followed by totals and the cells left out."""
    ran = [each for each in outcomes if "skipped" not in each]
    left_out = [each for each in outcomes if "skipped" in each]
    titles = ["workload", "nemesis", "verdict", "operations", "ok", "fail", "info"]
    titles += ["ok during faults", "recovery median s", "max s"]
    rows = ["| " + " | ".join(titles) + " |", "|---" * len(titles) + "|"]
    for each in ran:
        counted, available = each["operations"], each["availability"]
        cells_of_row = [
            each["workload"],
            each["nemesis"],
            each["verdict"],
            counted["total"],
            counted["ok"],
            counted["fail"],
            counted["info"],
            available.get("ok_share_during_faults"),
            available.get("recovery_median_s"),
            available.get("recovery_max_s"),
        ]
        rows.append("| " + " | ".join("" if c is None else str(c) for c in cells_of_row) + " |")
    total = sum(each["operations"]["total"] for each in ran)
    bad = sum(each["verdict"] != "valid" for each in ran)
    rows += ["", f"{len(ran)} cells, {total} operations, {bad} cells not valid.", ""]
    rows += [f"- {outcome_line(each)}" for each in left_out]
    return "\n".join(rows) + "\n"
