"""The control of the generator: a search for the known faults of release 0.3.0.

The test runs this module with that release on the module path. It takes the programs of an ordinary
long run. Programs are independent, so it saves time by skipping those that cannot have a fault. The
same patterns attribute a fault: they must still match after shrinking.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from itertools import islice
from pathlib import Path

import dqlite_py
from tests.sql.service.unusual.campaign import find_fault, shrink
from tests.sql.service.unusual.grammar import program_of
from tests.sql.service.unusual.servers import Servers
from tests.sql.service.unusual.trial import Tally

SEEDS = range(100, 2100)  # the first seeds of the long run
PROGRAMS_PER_FAULT = 15
SHRINK_RUNS = 6
STEP = r"[^\n]*(\n    [^\n]*)*"  # the rest of a step
# A pattern for the fault, and patterns for the program.
FAULTS = {
    "an empty pragma value affects other clients": ("^leak", r"(?i)column_names\W* ?[=(] ?(''|\"\"|\[\])"),
    "a renamed virtual table makes backups unrestorable": (
        *("^(restore|backup)", "USING (fts|rtree|geopoly)"),
        r"(?i)RENAME TO \W?_dqlite\W?\n",
    ),
    "a Python function named like one of FTS5 cannot be called": (
        "^function",
        r'call.*\n *SELECT "(highlight|snippet)',
    ),
    "a foreign key to the server's table stops the server": (
        *("^exit.*FOREIGN KEY", "foreign_keys=True", r"\nchildren(.|\n)*\n(transaction|pipelined)"),
        r"(?i)REFERENCES \W?_dqlite_requests[^,\n]*INITIALLY DEFERRED",
    ),
    "an associative result exceeds the cap": ("^memory", rf"\nassociative{STEP}< 3000\) SELECT i AS n\{{\d00000"),
    "a script of queries exceeds the cap": ("^memory", r"\nexecutescript.*2000 times", r"n\{\d00000"),
    "a constraint that fails at COMMIT stops the server": (
        *("^exit.*(CHECK|NOT NULL|UNIQUE)", r"(?i)CREATE TABLE \S*_stat\W.*(CHECK|NOT NULL|UNIQUE)"),
        *("automerge", "24 times"),
    ),
}


def search(servers, symptom, *causes):
    """Return the first shrunk program that shows a fault, or None."""

    def has_causes(program):
        text = f"{program}\n"
        return all(re.search(cause, text) for cause in causes)

    def shows_fault(finding):
        return finding and re.search(symptom, str(finding.fault), re.DOTALL) and has_causes(finding.program)

    for program in islice(filter(has_causes, map(program_of, SEEDS)), PROGRAMS_PER_FAULT):
        finding = find_fault(servers, program, Tally())
        if shows_fault(finding) and shows_fault(finding := shrink(servers, finding, SHRINK_RUNS)):
            return str(finding)
    return None


def main(names):
    print(dqlite_py.__file__)
    with tempfile.TemporaryDirectory() as directory, Servers(Path(directory)) as servers:
        for name in names or FAULTS:
            print(json.dumps([name, search(servers, *FAULTS[name])]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
