"""The control of the comparison: a search for the known faults of releases 0.3.0 and 0.4.0.

The test runs this module with a release on the module path. For each fault it runs the first
generated programs that have the fault's features. The patterns only attribute a difference to a
fault: they must match a shrunk program, in which every step is needed.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from itertools import islice
from pathlib import Path

import dqlite_py
from tests.sql.session.interleaving.campaign import find_difference, shrink
from tests.sql.session.interleaving.comparison import Tally, program_of
from tests.sql.session.interleaving.interfaces import Product

PROGRAMS_PER_FAULT, MAX_SEEDS = 40, 20_000
_BOTH_DEFERRED = r"(level=(None|'DEFERRED').*){2}"
# The interface, the features, a pattern for the difference, and patterns for the program.
FAULTS = {
    "autocommit=False opens no transaction": ("redirected", "", "^in_transaction", "level='ALWAYS'"),
    "database_list has no path": ("redirected", "", "^rows at: c. path"),
    "WITH begins a transaction": (
        "redirected",
        "with",
        r"(?i)^in_transaction at: c. write.*with\s",
        "level='(?!ALWAYS)",
    ),
    "a collation's __index__ is ignored": ("blocking", "collations", "^rows.*COLLATE boxed"),
    "a column named like a function is refused": ("asyncio", "schema replaced", "^error at: c. ddl.*cannot use"),
    "executemany refuses a cursor": ("blocking", "many", "^error at: c. copy.*ProgrammingError"),
    "executemany writes rows twice": ("asyncio", "many fts functions", "^(rows|contents)", "many.*MATCH", "page_text"),
    "a function after a blob write aborts": ("blocking", "blobs functions", "^conflict without", "c. blob"),
    "a replaced built-in runs": ("asyncio", "replaced fts", "^(rows|contents)", "page_text AS.*(?i:upper|lower)"),
    "a join with USING is not a read": ("blocking", "joins levels", "^write after an outdated read.*(USING|NATURAL)"),
    "SERIALIZABLE ignores weak reads": (
        *("blocking", "levels", "^write after an outdated read(?!.*(USING|NATURAL))"),
        "'SERIALIZABLE', consistency='(local|bounded)",
    ),
    "a replay ignores total_changes": ("blocking", "views leaders", "^replay with other results.*shelf"),
    "a temporary FTS index loses a row": ("blocking", "temporary fts leaders", "^rows.*jot_", "cluster leader"),
    "a restore recomputes values": ("asyncio", "copies replaced", "^(rows|contents|integrity).*folded", "restore"),
    "rqlite's API has its own counters": ("rqlite", "", r"^rows at: c. counters.*rows=\[\((\d+),.*rows=\[\((?!\1,)"),
    ".read commits the transaction": ("shell", "scripts", "^contents", r"c. (begin|savepoint)[^$]*c. script"),
    ".read applies half of a file": ("shell", "files", r"^contents at: c. script \(?(?!large|latin).*nowhere"),
    ".read ignores a pragma in a large file": ("shell", "files", r"^contents at: c. script \(large.*rows of pet"),
    ".read garbles text after one bad byte": ("shell", "files", r"^contents at: c. script \(latin-1.*Ã"),
}
ADAPTER_FAULTS = {  # of 0.4.0
    "a migration deletes child rows": (
        *("sqlalchemy", "ddl migrate", "^(rows at: c. read|contents)"),
        r"(c.): Settings\(level='SERIALIZABLE'.*\1 ddl[^\n]*\n\1 pragma PRAGMA foreign_keys = OFF\n\1 migrate",
    ),
    "foreign_keys is ignored after a query": (
        *("sqlite3", "migrate", "^(rows|contents)"),
        r"(c.): Settings\(level='IMMEDIATE'.*\1 read[^\n]*\n\1 pragma PRAGMA foreign_keys = OFF",
    ),
    "atomic() has no snapshot": (
        "django",
        "report",
        "^rows at: c. read",
        _BOTH_DEFERRED,
        r"(c.) begin\n\1 read.*\1 read",
    ),
    "a nested read-only block conflicts": (
        *("django", "report", "^conflict without a cause at: c. begin.*517", _BOTH_DEFERRED),
        r"c0 begin\nc0 read[^\n]*\n(c1 [^\n]*\n)+c0 begin",
    ),
    "Ctrl-C in executemany drops rows": ("sqlite3", "many", "^(rows|contents)", r"many \(KeyboardInterrupt"),
}


def search(product, interface, features, symptom, *causes):
    """Return the first shrunk program that shows a fault, or None."""

    def has_causes(program):
        return all(re.search(cause, str(program), re.DOTALL) for cause in causes)

    def shows_fault(finding):
        return re.search(symptom, str(finding.difference), re.DOTALL) and has_causes(finding.program)

    programs = filter(has_causes, (program_of(seed, interface) for seed in range(MAX_SEEDS)))
    for program in islice((one for one in programs if one.features >= {*features.split()}), PROGRAMS_PER_FAULT):
        finding = find_difference(product, program, Tally())
        if finding and shows_fault(finding) and shows_fault(finding := shrink(product, finding)):
            return str(finding)
    return None


def main(names):
    print(dqlite_py.__file__)
    with tempfile.TemporaryDirectory() as directory, Product.started(Path(directory)) as product:
        for name in names:
            print(json.dumps([name, search(product, *(FAULTS | ADAPTER_FAULTS)[name])]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
