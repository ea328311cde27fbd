"""``python -m tests.lib.http.rules_table``: print the rules of HTTP/2, each with its test.

A rule is a test whose name starts with a section number, such as ``test_5_1_1_...``. Its
description is the first paragraph of the docstring, or else the test's name.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
SOURCES = {"9113": ("test_rfc9113_*.py",), "7541": ("test_hpack_decoder_rules.py", "test_hpack_encoder_rules.py")}
NAME = re.compile(r"test_(?:(9113|7541)_)?(\d+(?:_\d+)*)_([a-z]\w*)")
INTRODUCTION = """# The rules of HTTP/2, each with its test

A rule is one that RFC 9113 (HTTP/2) or RFC 7541 (HPACK) puts to a server
with MUST or MUST NOT, in our words. What concerns clients only is left out, and so is what a server
that never pushes cannot break. Each test talks to the state machine frame by frame; h2spec asks the
whole server (`tests/interop/clients/test_h2spec.py`).
"""
HEADS = {"9113": "## RFC 9113: HTTP/2", "7541": "## RFC 7541: HPACK"}


@dataclass(frozen=True)
class Rule:
    """One rule of an RFC with its test: a row of the table."""

    document: str
    section: tuple[int, ...]
    demand: str
    test: str

    @property
    def number(self) -> str:
        return ".".join(map(str, self.section))


def rules() -> list[Rule]:
    """Return every tested rule, sorted by RFC and section."""
    found = [
        rule
        for document, patterns in SOURCES.items()
        for pattern in patterns
        for path in sorted(HERE.glob(pattern))
        for rule in _rules_of(path, document)
    ]
    return sorted(found, key=lambda rule: (rule.document != "9113", rule.section))


def _rules_of(path: Path, document: str) -> Iterator[Rule]:
    for node in ast.parse(path.read_text()).body:
        if not isinstance(node, ast.FunctionDef):
            continue
        match = NAME.fullmatch(node.name)
        if match is None:
            continue
        section = tuple(map(int, match[2].split("_")))
        text = ast.get_docstring(node) or match[3].replace("_", " ")
        demand = text.split("\n\n")[0].replace("\n", " ").replace("|", "\\|").rstrip(".")
        yield Rule(match[1] or document, section, demand, f"{path.name}::{node.name}")


def table() -> str:
    """Return the table of rules as a Markdown page."""
    lines = [INTRODUCTION.rstrip()]
    document = ""
    for rule in rules():
        if rule.document != document:
            document = rule.document
            lines += ["", HEADS[document], "", "| section | rule | test |", "|---|---|---|"]
        demand = rule.demand[0].upper() + rule.demand[1:]
        lines.append(f"| {rule.number} | {demand} | `{rule.test}` |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(table(), end="")
