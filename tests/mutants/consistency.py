"""A check that the catalogue and the invariants match the current code, tests and documents."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.mutants.invariants import Invariant
from tests.mutants.mutant import SOURCES, Mutant, NotApplicable, Sources

_TEST: Final = re.compile(r"^(?:async )?def (test_\w+)\(", re.MULTILINE)


class IndexOfTests:
    """An index from the name of each test function or test module to its pytest node IDs."""

    def __init__(self, tree: Path) -> None:
        self._node_ids: dict[str, list[str]] = {}
        for path in sorted((tree / "tests").rglob("test_*.py")):
            module = str(path.relative_to(tree))
            self._node_ids.setdefault(path.stem, []).append(module)
            for name in _TEST.findall(path.read_text()):
                self._node_ids.setdefault(name, []).append(f"{module}::{name}")

    def named(self, names: Sequence[str]) -> list[str]:
        """Return the pytest node ids; raises KeyError for a name that no test has."""
        return [node_id for name in names for node_id in self._node_ids[name]]

    def missing(self, names: Sequence[str]) -> list[str]:
        """Return the names that no test has."""
        return [name for name in names if name not in self._node_ids]


def disagreements(
    tree: Path, mutants: Sequence[Mutant], invariants: Mapping[str, Sequence[Invariant]]
) -> Iterator[str]:
    """Yield a line for each code location, test, mutant or invariant that is named but missing.

    Also yield one for each invariant that a DESIGN.md lists and ``invariants`` lacks.
    """
    sources, tests = Sources(tree), IndexOfTests(tree)
    for mutant in mutants:
        try:
            sources.broken_by(mutant)
        except NotApplicable as error:
            yield str(error)
        yield from (f"{mutant.name}: no {name}" for name in tests.missing(mutant.likely))
    known = {mutant.name for mutant in mutants}
    for package, rows in invariants.items():
        design = (tree / SOURCES / package / "DESIGN.md").read_text()
        for row in rows:
            if " ".join(row.text.split()) not in " ".join(design.split()):
                yield f"{package}/DESIGN.md does not say: {row.text}"
            yield from (f"{row.text}: no {name}" for name in tests.missing(row.tests))
            yield from (f"{row.text}: no {name}" for name in set(row.mutants) - known)
        for text in _listed(design):
            if not any(text.startswith(row.text) or row.text.startswith(text) for row in rows):
                yield f"{package}/DESIGN.md lists what has no test: {text}"


def _listed(design: str) -> list[str]:
    """Return the invariants in the table or the numbered list of a DESIGN.md."""
    table = re.search(r"^\| *invariant *\|.*\n\|---.*\n((?:\|.*\n)+)", design, re.MULTILINE | re.IGNORECASE)
    if table:
        return [row.split("|")[1].strip() for row in table[1].splitlines()]
    return re.findall(r"^(\d+\. .+)", design.partition("## Invariants\n")[2], re.MULTILINE)
