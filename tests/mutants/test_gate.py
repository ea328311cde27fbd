"""Tests of the mutation gate itself, on a minimal project."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.mutants.consistency import disagreements
from tests.mutants.gate import ProjectCopy, Verdict, gate
from tests.mutants.invariants import Invariant
from tests.mutants.mutant import Mutant, NotApplicable, Sources

CODE = "def double(number):\n    return number * 2\n"
TESTS = """
import pytest
from dqlite_py.raft.sums import double

@pytest.mark.process  # a test that a mutant names runs even if it starts servers
def test_four():
    assert double(2) == 4

def test_that_fails_anyway():
    assert double(0) == 1
"""


def mutant(new: str, *, old: str = "number * 2", within: str = "double") -> Mutant:
    return Mutant(f"by {new}", within, old, new, "a slip", "a promise", "code", ("test_four",))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    root = tmp_path / "project"
    for path, text in (("dqlite_py/raft/sums.py", CODE), ("tests/raft/test_sums.py", TESTS)):
        (root / path).parent.mkdir(parents=True)
        (root / path).write_text(text)
    (root / "dqlite_py/__init__.py").touch()
    return root


def test_a_mutant_is_killed_only_by_a_test_that_passes_without_it(project: Path) -> None:
    mutants = [mutant("number * 3"), mutant("number ** 2")]
    reported: list[Verdict] = []
    with gate(project, jobs=1) as opened:
        noticed, unnoticed = opened.run_all(mutants, reported.append)
    assert noticed.killed
    assert noticed.killer == "tests/raft/test_sums.py::test_four"
    assert not unnoticed.killed
    assert unnoticed.killer == "tests/raft/test_sums.py::test_that_fails_anyway"
    assert unnoticed.run_problem.endswith("fails without the breakage too")
    assert [verdict.mutant for verdict in reported] == mutants
    assert (project / "dqlite_py/raft/sums.py").read_text() == CODE


def test_the_copy_has_no_access_to_the_raft_transcripts(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFT_TESTDATA", str(project))
    (project / "test_probe.py").write_text("import os\ndef test_unset():\n    assert not os.getenv('RAFT_TESTDATA')\n")
    assert ProjectCopy(project, project.with_name("copy")).failures(["test_probe.py"]) == set()


MODULE = '''
from os import path, sep

LIMIT = 3

class Shop:
    """Sells."""

    def sell(self, count):
        if count > LIMIT:  # too many
            raise ValueError(
                count,
            )
        self.notify(); self.sold += count
        return count

    def give_back(self, count):
        self.sold -= count
        return count
'''


@pytest.mark.parametrize(
    ("within", "old", "new", "line"),
    [
        ("Shop.sell", "count > LIMIT", "False", "if False:"),
        ("Shop.sell", "if count > LIMIT: raise ValueError(count)", "", ""),
        ("sell", "self.notify()\nself.sold += count", "self.sold = 1", "self.sold = 1"),
        ("sums.Shop.give_back", "return count", "", ""),
        ("LIMIT", "3", "4", "LIMIT = 4"),
        ("raft.sums", "from os import path, sep", "sep = 1", "sep = 1"),
    ],
)
def test_a_place_is_found_by_its_name_and_its_syntax(project: Path, within: str, old: str, new: str, line: str) -> None:
    (project / "dqlite_py/raft/sums.py").write_text(MODULE)
    breakage = Sources(project).broken_by(mutant(new, old=old, within=within))
    assert breakage.file == "raft/sums.py"
    lines = [text.strip() for text in breakage.text.splitlines()]
    assert not line or line in lines
    assert len(lines) < len(ast.unparse(ast.parse(MODULE)).splitlines()) + 1
    ast.parse(breakage.text)


@pytest.mark.parametrize(
    ("within", "old"), [("Shop.sell", "count > 4"), ("Shop", "return count"), ("Shop.buy", "count"), ("ell", "count")]
)
def test_code_that_does_not_occur_exactly_once_is_refused(project: Path, within: str, old: str) -> None:
    (project / "dqlite_py/raft/sums.py").write_text(MODULE)
    with pytest.raises(NotApplicable):
        Sources(project).broken_by(mutant("x", old=old, within=within))


def test_names_in_the_tables_that_do_not_exist_are_reported(project: Path) -> None:
    (project / "dqlite_py/raft/DESIGN.md").write_text(
        "| invariant | why |\n|---|---|\n| four is four | so |\n| five is five | so |\n"
    )
    kept = Invariant("four is four", ("test_four",), ("by number * 3",))
    lost = Invariant("six is six", ("test_six",), ("no-mutant",))
    found = list(disagreements(project, [mutant("number * 3"), mutant("x", old="gone")], {"raft": (kept, lost)}))
    assert found == [
        "by x: 0 places to change in double",
        "raft/DESIGN.md does not say: six is six",
        "six is six: no test_six",
        "six is six: no no-mutant",
        "raft/DESIGN.md lists what has no test: five is five",
    ]
