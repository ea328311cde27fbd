"""The CPU time of ``CREATE TABLE`` in a large schema: ``python -m bench.schema_changes TABLES ROUNDS``.

Each table has two indexes, like one of Django. The time includes the driver and an embedded member.
"""

from __future__ import annotations

import sqlite3
import sys
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from dqlite_py.client import Connection
from harness.embedded import node

STATEMENTS_PER_ROUND: Final = 20
CREATE_TABLE: Final = """CREATE TABLE "{}" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT,
    "name" varchar(150) NOT NULL UNIQUE, "password" varchar(128) NOT NULL, "created" datetime NULL,
    "owner_id" bigint NULL REFERENCES "old0" ("id") DEFERRABLE INITIALLY DEFERRED)"""


def _cpu_ms_per_table(connection: Connection | sqlite3.Connection) -> float:
    """Time the statements of one migration, and roll it back."""
    connection.execute("BEGIN IMMEDIATE")
    connection.execute(CREATE_TABLE.format("first"))  # it reloads the schema after the last rollback
    start_s = time.process_time()
    for number in range(STATEMENTS_PER_ROUND):
        connection.execute(CREATE_TABLE.format(f"new{number}"))
    taken_s = time.process_time() - start_s
    connection.rollback()
    return 1000 * taken_s / STATEMENTS_PER_ROUND


def main(tables: int = 200, rounds: int = 5) -> None:
    """Print the median and the range of the rounds, for a SQLite file and for a member."""
    schema = "".join(
        f"{CREATE_TABLE.format(f'old{n}')}; CREATE INDEX by_owner{n} ON old{n} (owner_id);" for n in range(tables)
    )
    samples_ms = defaultdict(list)
    with (
        TemporaryDirectory() as place,
        node(Path(place)) as member,
        closing(member.connect("app", create=True)) as replicated,
        closing(sqlite3.connect(Path(place, "app.db"))) as file,
    ):
        file.executescript(f"BEGIN; {schema} COMMIT")
        replicated.restore(str(Path(place, "app.db")))
        for _ in range(rounds):
            samples_ms["sqlite3"].append(_cpu_ms_per_table(file))
            samples_ms["dqlite_py"].append(_cpu_ms_per_table(replicated))
    for name, samples in samples_ms.items():
        print(f"{name}: {median(samples):.2f} ms ({min(samples):.2f} to {max(samples):.2f})")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
