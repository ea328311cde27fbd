"""The ``corrupt`` nemeses, which flip bits in the files of one member and restart it.

A member may refuse to start on damaged files. It is then replaced, as an operator would do. A
member that starts must not serve wrong data.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.process import NodeProcess, NotReady

MAX_FLIPS = 3
START_TIMEOUT_S = 30.0  # includes the repair of a large database
END_BYTES = 256
LOG, DATABASE = (".seg", ".wal"), (".sqlite", ".db")
LEFTOVERS = ("staging", "damaged", "LOCK")


def _has_suffix(endings: tuple[str, ...]) -> Callable[[Path], bool]:
    return lambda path: path.suffix in endings or path.name in endings


def _is_small(path: Path) -> bool:
    return path.suffix not in (*LOG, *DATABASE, ".base", ".tmp")


KINDS: dict[str, Callable[[Path], bool]] = {
    "log": _has_suffix(LOG),
    "end of the log": _has_suffix(LOG),
    "page index": _has_suffix((".base",)),
    "small file": _is_small,
}
"""The files of each kind. The last records of a log hold the term, vote and commit index."""


class FlippedBits(Nemesis):
    """Kills a member, flips bits in one kind of file, and restarts or replaces the member.

    Each round uses every kind once, in random order. If files were drawn at random instead, most
    would be small ones.
    """

    name = "corrupt"
    kinds: ClassVar[dict[str, Callable[[Path], bool]]] = KINDS

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._remaining_kinds: list[str] = []

    def start(self) -> Any:
        (node,) = self.random.sample(self.cluster.nodes, 1)
        node.kill()
        return {"member": node.name, **self._flip(node.address.data_dir)}

    def _flip(self, data_dir: Path) -> dict[str, Any]:
        files = [
            path
            for path in sorted(data_dir.rglob("*"))
            if path.is_file() and path.stat().st_size > 0
            if not set(LEFTOVERS) & set(path.relative_to(data_dir).parts)
        ]
        for _ in self.kinds:
            kind = self._next_kind()
            chosen = [path for path in files if self.kinds[kind](path)]
            if chosen:
                flips = range(self.random.randint(1, MAX_FLIPS))
                done = [self._flip_one(self.random.choice(chosen), kind, data_dir) for _ in flips]
                return {"kind": kind, "flipped": done}
        return {"flipped": "nothing: there is no file of any kind"}

    def _next_kind(self) -> str:
        if not self._remaining_kinds:
            self._remaining_kinds = self.random.sample(list(self.kinds), len(self.kinds))
        return self._remaining_kinds.pop()

    def _flip_one(self, path: Path, kind: str, data_dir: Path) -> str:
        used = _used_bytes(path)
        lowest = max(0, used - END_BYTES) if kind == "end of the log" else 0
        offset = self.random.randrange(lowest, used)
        with path.open("r+b") as file:
            file.seek(offset)
            byte = file.read(1)
            file.seek(offset)
            file.write(bytes([byte[0] ^ (1 << self.random.randrange(8))]))
        return f"{path.relative_to(data_dir)}@{offset}"

    def stop(self) -> Any:
        verdicts = {}
        for node in self.cluster.nodes:
            if not node.running:
                verdicts[node.name] = self._restart_or_replace(node)
        return verdicts

    def _restart_or_replace(self, node: NodeProcess) -> str:
        node.start(wait=False)
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and node.running:
            if node.is_serving():
                return "started"
            time.sleep(0.1)
        why = "did not serve" if node.running else f"refused to start ({node.exit_code})"
        try:
            return f"{why}; replaced by {self.cluster.replace(node.name).name}"
        except NotReady as reason:
            return f"{why}; not replaced: {str(reason)[:300]}"


class FlippedDatabaseBits(FlippedBits):
    """Flips bits in database files instead of the log."""

    name = "corrupt-db"
    kinds: ClassVar[dict[str, Callable[[Path], bool]]] = {"database": _has_suffix(DATABASE)}


def _used_bytes(path: Path) -> int:
    """Return the file's length without trailing zeros. A flip in unused space tests nothing."""
    return max(1, len(path.read_bytes().rstrip(b"\0")))
